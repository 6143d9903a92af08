//! Executes commands on the map with optimistic concurrency: reads their keys, commits their draft, and retries on conflict.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

use super::commands::{Command, Kind};
use super::draft::Draft;
use super::resp::{OK, Outcome, Refusal, Reply, no_number, refusal};
use super::strings::{increment, overflow};
use crate::{AbortReason, Aborted, Clerk, Error, Reads, Transacted};

/// Clients resend a command, even `INCR`, after two seconds or more, so the reply must come sooner.
const DEADLINE: Duration = Duration::from_millis(1_500);
/// A commit is not started with less time left, because a definite failure is more useful than an unknown outcome.
const COMMIT_LEAST: Duration = Duration::from_millis(300);
const TURNS: usize = 1_024;

/// What `WATCH` has read.
#[derive(Default)]
pub(super) struct Watched {
    /// The versions that the keys had; 0: absent.
    pub(super) versions: BTreeMap<Bytes, u64>,
    /// Pinned to the cluster that the versions came from: in another cluster, equal versions do not imply equal values.
    pub(super) clerk: Option<Clerk>,
}

pub(super) struct Store {
    pub(super) clerk: Clerk,
    /// Striped locks that serialize this node's read-modify-write commands on one key. Otherwise all but one would have to retry.
    turns: Vec<Mutex<()>>,
}

impl Store {
    pub(super) fn new(clerk: &Clerk) -> Self {
        let clerk = clerk.with_reads(Reads::Newest).with_deadline(DEADLINE);
        Self { clerk, turns: (0..TURNS).map(|_| Mutex::new(())).collect() }
    }

    /// Executes one command. A command that maps to a single `Clerk` call needs no prior read and no retry.
    pub(super) async fn one(&self, command: &Command) -> Outcome {
        let clerk = &self.clerk;
        Ok(match (command.name.as_str(), &command.args[..]) {
            ("GET", [key]) => Reply::value(clerk.get(key).await?.map(|found| found.value)),
            ("SET", [key, value]) => clerk.put(key, value).await.map(|_| OK)?,
            ("DEL" | "UNLINK", [key]) => Reply::count(clerk.delete(key).await?),
            ("INCR" | "DECR" | "INCRBY" | "DECRBY", [key, ..]) => {
                Reply::Integer(clerk.add(key, increment(command)?).await?)
            }
            _ => {
                let replies = self.together(std::slice::from_ref(command), &Watched::default()).await?;
                replies.and_then(|mut replies| replies.pop()).unwrap_or(Reply::Nil)
            }
        })
    }

    /// Executes the commands atomically. Returns `None`, with nothing applied, if a watched key has changed.
    pub(super) async fn together(
        &self,
        commands: &[Command],
        watched: &Watched,
    ) -> crate::Result<Option<Vec<Reply>>> {
        let bound = watched.clerk.clone().unwrap_or_else(|| self.clerk.with_one_cluster());
        match self.together_in(&bound, commands, &watched.versions).await {
            Err(Error::ClusterChanged) if watched.clerk.is_some() => Ok(None),
            replies => replies,
        }
    }

    async fn together_in(
        &self,
        bound: &Clerk,
        commands: &[Command],
        watched: &BTreeMap<Bytes, u64>,
    ) -> crate::Result<Option<Vec<Reply>>> {
        let end = Instant::now() + DEADLINE;
        let clerk = || bound.with_deadline(end - Instant::now());
        let (mut draft, mut keys, mut turn) = (Draft::default(), BTreeSet::new(), None);
        loop {
            let changed = watched.iter().filter(|(key, version)| draft.version(key) != **version).count();
            let replies = work_out(&mut draft, commands)?;
            let writes = draft.writes();
            if !draft.lacks.is_empty() {
                keys.append(&mut draft.lacks);
            } else if changed > 0 || !writes {
                return Ok(Some(replies).filter(|_| changed == 0));
            } else if Instant::now() + COMMIT_LEAST > end {
                return Err(Error::Contended);
            } else if let Transacted::Done { .. } = clerk().commit(draft.transaction()).await? {
                return Ok(Some(replies));
            }
            if let Some(key) = keys.first().filter(|_| writes && turn.is_none()) {
                let waited = timeout_at(end, self.turns[crc32fast::hash(key) as usize % TURNS].lock()).await;
                turn = Some(waited.map_err(|_| Error::Contended)?);
            }
            let found = clerk().get_with_ttl(&keys).await?;
            draft = Draft::new(keys.iter().cloned().zip(found).collect());
        }
    }
}

fn work_out(draft: &mut Draft, commands: &[Command]) -> crate::Result<Vec<Reply>> {
    let reply = |command: &Command| {
        // The only other command in a transaction is `UNWATCH`, which does nothing there.
        let Kind::Drafted(run) = command.kind else { return Ok(OK) };
        let reply = run(draft, command).into();
        match draft.is_too_large() {
            true => Err(Error::TooLarge("these commands read and write more than 16 MiB".into())),
            false => Ok(reply),
        }
    };
    commands.iter().map(reply).collect()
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
            | Error::NotAllowed
            | Error::PermissionDenied { .. }
            | Error::Connect(_)
            | Error::RuntimeEnded => refusal(error),
            Error::NoAnswer { .. }
            | Error::NotConnected { .. }
            | Error::NoLeader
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
