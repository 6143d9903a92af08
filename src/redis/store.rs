//! Executes commands on the map with optimistic concurrency: reads their keys, commits their draft, and retries on conflict.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

use super::commands::{Command, Kind};
use super::database::Database;
use super::draft::Draft;
use super::resp::{OK, Outcome, Refusal, Reply, no_number, refusal};
use super::strings::{increment, overflow};
use super::{Scripts, channels};
use crate::{AbortReason, Aborted, Clerk, Error, Reads, Transacted};

/// Clients resend a command, even `INCR`, after two seconds or more, so the reply must come sooner.
pub(super) const DEADLINE: Duration = Duration::from_millis(1_500);
/// A commit is not started with less time left, because a definite failure is more useful than an unknown outcome.
pub(super) const COMMIT_LEAST: Duration = Duration::from_millis(300);
const TURNS: usize = 1_024;
/// The commits that a pipeline's batch attempts. Its commands then run one by one, and `INCR` alone never conflicts.
const BATCH_COMMITS_MAX: usize = 3;
/// How long a pipeline's batch waits for its turn. Its commands then run one by one, and `INCR` alone needs no turn.
const BATCH_WAIT_MAX: Duration = Duration::from_millis(20);
/// The most keys that one read returns.
const PIECE_KEYS: usize = 1_024;

/// What `WATCH` has read.
#[derive(Default)]
pub(super) struct Watched {
    /// The versions that the keys had; 0: absent.
    pub(super) versions: BTreeMap<Bytes, u64>,
    /// Pinned to the cluster that the versions came from: in another cluster, equal versions do not imply equal values.
    pub(super) clerk: Option<Clerk>,
}

/// How long commands contend with others before they fail with [`Error::Contended`].
struct Effort {
    commits: usize,
    /// For the key's turn.
    wait: Duration,
}

/// The keys of one database.
pub(super) struct Store {
    /// Within the database's prefix.
    pub(super) clerk: Clerk,
    /// Without that prefix, because a transaction may also publish.
    pub(super) root: Clerk,
    pub(super) database: Arc<Database>,
    /// The time for a command: [`DEADLINE`], outside tests.
    pub(super) deadline: Duration,
    scripts: Option<Arc<Scripts>>,
    /// Striped locks that serialize this node's read-modify-write commands on one key. Otherwise all but one would have to retry.
    turns: Vec<Mutex<()>>,
}

impl Store {
    pub(super) fn new(
        clerk: &Clerk,
        database: Database,
        scripts: Option<Arc<Scripts>>,
        deadline: Duration,
    ) -> Self {
        let root = clerk.with_reads(Reads::Newest).with_deadline(deadline);
        let turns = (0..TURNS).map(|_| Mutex::new(())).collect();
        Self {
            clerk: root.within(&database.prefix),
            root,
            database: database.into(),
            deadline,
            scripts,
            turns,
        }
    }

    fn until_deadline(&self) -> Effort {
        Effort { commits: usize::MAX, wait: self.deadline }
    }

    pub(super) fn runs_scripts(&self) -> bool {
        self.scripts.is_some()
    }

    /// Executes one command. A command that maps to a single `Clerk` call needs no prior read and no retry.
    pub(super) async fn one(&self, command: &Command, end: Instant) -> Outcome {
        let clerk = self.clerk.with_deadline(end - Instant::now());
        Ok(match (command.name, &command.args[..]) {
            ("GET", [key]) => Reply::value(clerk.get(key).await?.map(|found| found.value)),
            ("SET", [key, value]) if !key.is_empty() && key != channels::KEY => {
                clerk.put(key, value).await.map(|_| OK)?
            }
            ("DEL" | "UNLINK", [key]) => Reply::count(clerk.delete(key).await?),
            ("DEL" | "UNLINK" | "EXISTS", _) => self.in_pieces(command, end).await?,
            ("INCR" | "DECR" | "INCRBY" | "DECRBY", [key, ..]) if !key.is_empty() => {
                Reply::Integer(clerk.add(key, increment(command)?).await?)
            }
            _ => self.alone(&self.root.with_one_cluster(), command, end).await?,
        })
    }

    async fn alone(&self, bound: &Clerk, command: &Command, end: Instant) -> crate::Result<Reply> {
        let commands = std::slice::from_ref(command);
        let replies = self.together(bound, commands, &BTreeMap::new(), end, self.until_deadline()).await?;
        Ok(replies.and_then(|mut replies| replies.pop()).unwrap_or(Reply::Nil))
    }

    /// Executes a command that counts its keys: atomically if one transaction holds them, and otherwise in pieces that do.
    async fn in_pieces(&self, command: &Command, mut end: Instant) -> Outcome {
        let bound = self.root.with_one_cluster();
        let (mut pieces, mut sum) = (Vec::from_iter(command.args.chunks(PIECE_KEYS).rev()), 0);
        while let Some(keys) = pieces.pop() {
            match self.alone(&bound, &command.with_args(keys), end).await {
                Ok(Reply::Integer(count)) => (sum, end) = (sum + count, Instant::now() + self.deadline),
                Ok(other) => return Ok(other),
                Err(Error::TooLarge(_)) if keys.len() > 1 => {
                    pieces.extend(keys.chunks(keys.len().div_ceil(2)).rev())
                }
                // A key outside the limits does not exist.
                Err(Error::TooLarge(_)) => {}
                Err(error) if sum > 0 && matches!(command.kind, Kind::Write(_)) => {
                    return Err(halfway(error));
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(Reply::Integer(sum))
    }

    /// Executes adjacent commands of a pipeline with one commit.
    pub(super) async fn batch(&self, commands: &[Command], end: Instant) -> crate::Result<Vec<Reply>> {
        let bound = self.root.with_one_cluster();
        let effort = Effort { commits: BATCH_COMMITS_MAX, wait: BATCH_WAIT_MAX };
        Ok(self.together(&bound, commands, &BTreeMap::new(), end, effort).await?.unwrap_or_default())
    }

    /// Executes the commands atomically. Returns `None`, with nothing applied, if a watched key has changed.
    pub(super) async fn exec(
        &self,
        commands: &[Command],
        watched: &Watched,
        end: Instant,
    ) -> crate::Result<Option<Vec<Reply>>> {
        let bound = watched.clerk.clone().unwrap_or_else(|| self.root.with_one_cluster());
        match self.together(&bound, commands, &watched.versions, end, self.until_deadline()).await {
            Err(Error::ClusterChanged) if watched.clerk.is_some() => Ok(None),
            replies => replies,
        }
    }

    async fn together(
        &self,
        bound: &Clerk,
        commands: &[Command],
        watched: &BTreeMap<Bytes, u64>,
        end: Instant,
        mut effort: Effort,
    ) -> crate::Result<Option<Vec<Reply>>> {
        let clerk = || bound.with_deadline(end - Instant::now());
        // A script does not run before its keys are read, so its writes are not known in time for taking the turn.
        let may_write = commands.iter().any(|command| matches!(command.name, "EVAL" | "EVALSHA"));
        let (mut read, mut keys, mut turn) = (BTreeMap::new(), BTreeSet::new(), None);
        loop {
            let mut draft = Draft::new(self.database.clone(), read);
            let changed = watched.iter().filter(|(key, version)| draft.version(key) != **version).count();
            let (mut draft, replies) = self.work_out(draft, commands, end).await?;
            let writes = draft.writes();
            if !draft.lacks.is_empty() {
                keys.append(&mut draft.lacks);
            } else if changed > 0 || !writes {
                return Ok(Some(replies).filter(|_| changed == 0));
            } else if effort.commits == 0 || Instant::now() + COMMIT_LEAST > end {
                return Err(Error::Contended);
            } else if let Transacted::Done { .. } = clerk().commit(draft.transaction()?).await? {
                return Ok(Some(replies));
            } else {
                effort.commits -= 1;
            }
            if let Some(key) = keys.first().filter(|_| (writes || may_write) && turn.is_none()) {
                let until = end.min(Instant::now() + effort.wait);
                let waited =
                    timeout_at(until, self.turns[crc32fast::hash(key) as usize % TURNS].lock()).await;
                turn = Some(waited.map_err(|_| Error::Contended)?);
            }
            let found = clerk().within(&self.database.prefix).get_with_ttl(&keys).await?;
            read = keys.iter().cloned().zip(found).collect();
        }
    }

    async fn work_out(
        &self,
        mut draft: Draft,
        commands: &[Command],
        end: Instant,
    ) -> crate::Result<(Draft, Vec<Reply>)> {
        if let Some(scripts) = &self.scripts
            && commands.iter().any(|command| command.kind.needs_lua())
        {
            return scripts.clone().work_out(draft, commands.to_vec(), end).await;
        }
        let replies = commands.iter().map(|command| draft.run(command)).collect::<crate::Result<_>>()?;
        Ok((draft, replies))
    }
}

/// The failure of a command that removes keys in several transactions.
pub(super) fn halfway(error: Error) -> Refusal {
    refusal(format!("some keys may be left: {}", Refusal::from(error).0))
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        match error {
            Error::Unknown(_) | Error::SessionExpired => {
                refusal("unknown outcome: the write may have happened, or may still happen")
            }
            Error::Undone(Aborted { why: AbortReason::NoNumber, .. }) => no_number(),
            Error::Undone(Aborted { why: AbortReason::Overflow, .. }) => overflow(),
            Error::QuotaExceeded { .. } => Self(format!("OOM {error}")),
            Error::Undone(_)
            | Error::TooLarge(_)
            | Error::Unsupported(_)
            | Error::Protocol(_)
            | Error::NoSpace
            | Error::ReadOnly
            | Error::NotAllowed
            | Error::PermissionDenied { .. }
            | Error::NotSent
            | Error::Unfinished(_)
            | Error::Other(_)
            | Error::Connect(_)
            | Error::Forked
            | Error::ClaimLost { .. }
            | Error::RuntimeEnded => refusal(error),
            Error::NoAnswer { .. }
            | Error::NotConnected { .. }
            | Error::NoLeader
            | Error::NotReady { .. }
            | Error::LeaderUnreached { .. }
            | Error::Unreachable { .. }
            | Error::Busy(_)
            | Error::Contended
            | Error::DeadlineExceeded { .. }
            | Error::Released
            | Error::SnapshotExpired
            | Error::Unmet { .. }
            | Error::ClusterChanged
            | Error::Stopped => Self(format!("TRYAGAIN not done: {error}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise the pipelines of a hot counter would queue for one commit each, until their deadlines.
    #[tokio::test(start_paused = true)]
    async fn a_batch_gives_up_a_taken_turn_while_its_commands_have_time_to_run_singly() {
        // The turn comes before the first read, so the server need not answer.
        let server = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let clerk = Clerk::connect(&[server.local_addr().unwrap()], &Default::default()).unwrap();
        let store = Store::new(&clerk, Database::all(&[]).unwrap().remove(0), None, DEADLINE);
        let increments = [(); 2].map(|()| Command::of(vec!["INCR".into(), "n".into()]).unwrap());
        let _taken = store.turns[crc32fast::hash(b"n") as usize % TURNS].lock().await;
        let end = Instant::now() + DEADLINE;
        assert!(matches!(store.batch(&increments, end).await, Err(Error::Contended)));
        assert!(Instant::now() + COMMIT_LEAST < end);
    }
}
