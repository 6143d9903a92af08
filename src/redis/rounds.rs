//! Commands that read keys and write by what they find. Those that wait for one key share a *round*: one read, one draft and one
//! commit. After a conflict with another member or client, a key's rounds take turns at the leader.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Scripts;
use super::commands::{Command, Kind};
use super::database::Database;
use super::draft::{Draft, Evaluate};
use super::resp::Reply;
use crate::{Clerk, Error, Result, Transacted, Turn};

/// A commit is not started with less time left, because a definite failure is more useful than an unknown outcome.
pub(super) const COMMIT_LEAST: Duration = Duration::from_millis(300);
/// A round takes in no further command once it has this many commands or keys, or has evaluated for this long.
const ROUND_MAX: (usize, Duration) = (256, Duration::from_millis(50));
/// For this long after a conflict, a key's rounds begin with a turn.
const HOT_FOR: Duration = Duration::from_secs(1);
/// Keys with the same checksum modulo this number are hot together.
const HOT_SLOTS: usize = 1_024;

/// The replies of commands that were executed atomically. `None`: a watched key has changed, and nothing was applied.
pub(super) type Replies = Option<Vec<Reply>>;

/// Commands that are executed atomically: a single one, a `MULTI`, or a part of a pipeline.
struct Work {
    commands: Vec<Command>,
    /// The versions that keys must have.
    watched: BTreeMap<Bytes, u64>,
}

/// Work that waits for its result.
struct Job {
    work: Arc<Work>,
    /// The keys that it is known to read.
    keys: BTreeSet<Bytes>,
    end: Instant,
    done: oneshot::Sender<Result<Replies>>,
}

/// How a round has ended.
enum Round {
    /// For each of its first jobs the result, or `None` if the job must read more keys.
    Done(Vec<Option<Result<Replies>>>),
    /// Nothing was applied: a key has changed, this long after the read began.
    Conflict(Duration),
    /// Nothing was applied: a job has too little time left.
    Late,
}

/// The rounds of one database.
pub(super) struct Rounds {
    /// Without the database's prefix, because a transaction may also publish.
    root: Clerk,
    database: Arc<Database>,
    scripts: Option<Arc<Scripts>>,
    /// By their first key, the jobs that wait for the next round. A key is here while a task runs its rounds.
    waiting: Mutex<BTreeMap<Bytes, Vec<Job>>>,
    /// Until when each slot is hot, and the length of its turns.
    hot: Mutex<BTreeMap<usize, (Instant, Duration)>>,
}

impl Rounds {
    pub(super) fn new(root: Clerk, database: Arc<Database>, scripts: Option<Arc<Scripts>>) -> Arc<Self> {
        Arc::new(Self { root, database, scripts, waiting: Mutex::default(), hot: Mutex::default() })
    }

    pub(super) fn runs_scripts(&self) -> bool {
        self.scripts.is_some()
    }

    /// Executes the commands atomically. With a clerk that is `bound` to one cluster, they share no round.
    pub(super) async fn execute(
        self: &Arc<Self>,
        bound: Option<&Clerk>,
        commands: &[Command],
        watched: &BTreeMap<Bytes, u64>,
        end: Instant,
    ) -> Result<Replies> {
        let (done, result) = oneshot::channel();
        let scripts = commands.iter().filter(|command| matches!(command.kind, Kind::Eval));
        let keys = scripts
            .flat_map(|script| script.keys().unwrap_or_default())
            .filter(|key| !key.is_empty())
            .collect();
        let work = Arc::new(Work { commands: commands.to_vec(), watched: watched.clone() });
        let (mut job, clerk) =
            (Job { work, keys, end, done }, bound.cloned().unwrap_or_else(|| self.root.with_one_cluster()));
        // Only scripts declare keys. A round that reads none finds out which ones are needed, or needs none.
        if job.keys.is_empty() {
            let Round::Done(mut results) = self.round(&clerk, std::slice::from_mut(&mut job), None).await?
            else {
                return Err(too_late());
            };
            if let Some(result) = results.pop().flatten() {
                return result;
            }
        }
        match job.keys.first().cloned() {
            Some(key) if may_write(&job) && bound.is_none() => self.enqueue(key, job),
            _ => self.finish(&clerk, [job].into()).await,
        }
        result.await.unwrap_or(Err(Error::RuntimeEnded))
    }

    /// The rounds run in a task of their own, so that they outlast the connection that began them.
    fn enqueue(self: &Arc<Self>, key: Bytes, job: Job) {
        let mut waiting = lock(&self.waiting);
        if let Some(jobs) = waiting.get_mut(&key) {
            return jobs.push(job);
        }
        waiting.insert(key.clone(), vec![job]);
        let rounds = self.clone();
        tokio::spawn(async move {
            while let Some(jobs) = rounds.next_jobs(&key) {
                rounds.finish(&rounds.root.with_one_cluster(), jobs.into()).await;
            }
        });
    }

    fn next_jobs(&self, key: &Bytes) -> Option<Vec<Job>> {
        let mut waiting = lock(&self.waiting);
        let jobs = std::mem::take(waiting.get_mut(key)?);
        if jobs.is_empty() {
            waiting.remove(key);
        }
        Some(jobs).filter(|jobs| !jobs.is_empty())
    }

    /// Runs rounds until each of the jobs has its result.
    async fn finish(&self, clerk: &Clerk, mut jobs: VecDeque<Job>) {
        let first_key = jobs.front().and_then(|job| job.keys.first());
        let slot = first_key.map_or(0, |key| crc32fast::hash(key) as usize % HOT_SLOTS);
        let hot = lock(&self.hot).get(&slot).copied().filter(|_| jobs.iter().any(may_write));
        let (mut turn, mut singly) =
            (hot.filter(|(until, _)| Instant::now() < *until).map(|(_, length)| length), 0);
        while !jobs.is_empty() {
            let count = if singly > 0 { 1 } else { fitting(&jobs) };
            singly -= usize::from(singly > 0);
            let mut taken: Vec<Job> = jobs.drain(..count).collect();
            let results = match self.round(clerk, &mut taken, turn).await {
                Ok(Round::Done(results)) => results,
                Ok(Round::Conflict(took)) => {
                    let length = Turn::length_after(turn.unwrap_or_default(), took);
                    lock(&self.hot).insert(slot, (Instant::now() + HOT_FOR, length));
                    turn = Some(length);
                    Vec::new()
                }
                Ok(Round::Late) => taken.iter().map(|job| is_late(job).then(|| Err(too_late()))).collect(),
                Err(error) if count == 1 => vec![Some(Err(error))],
                // Both mean that the outcome is unknown.
                Err(Error::Unknown(_) | Error::SessionExpired) => {
                    taken.iter().map(|_| Some(Err(Error::SessionExpired))).collect()
                }
                // Nothing was applied, and the error may concern only one of them.
                Err(_) => {
                    singly = count;
                    Vec::new()
                }
            };
            let (mut results, mut left) = (results.into_iter(), VecDeque::new());
            for job in taken {
                match results.next().flatten() {
                    Some(result) => _ = job.done.send(result),
                    None => left.push_back(job),
                }
            }
            left.append(&mut jobs);
            jobs = left;
        }
    }

    /// Reads the jobs' keys, within a turn of this length if one is given, evaluates the jobs in order, and commits.
    async fn round(&self, clerk: &Clerk, jobs: &mut [Job], turn: Option<Duration>) -> Result<Round> {
        let Some(end) = jobs.iter().map(|job| job.end).min() else { return Ok(Round::Done(Vec::new())) };
        let in_time = || clerk.with_deadline(end - Instant::now());
        let keys: BTreeSet<Bytes> = jobs.iter().flat_map(|job| &job.keys).cloned().collect();
        if !keys.is_empty() && end <= Instant::now() {
            return Ok(Round::Late);
        }
        // A change of a watched key ends its job, so a turn would only delay that.
        let reads_more =
            jobs.iter().any(|job| job.keys.iter().any(|key| !job.work.watched.contains_key(key)));
        let mut turn = match turn.filter(|_| reads_more) {
            Some(length) => {
                in_time()
                    .within(&self.database.prefix)
                    .turn(&Vec::from_iter(keys.clone()), &[], length)
                    .await?
            }
            None => None,
        };
        let (begun, granted) = (Instant::now(), turn.as_mut().and_then(|turn| turn.found.take()));
        let is_confirmed = granted.is_none();
        let found = match granted {
            Some(found) => found,
            None if keys.is_empty() => Vec::new(),
            None => in_time().within(&self.database.prefix).get_with_ttl(&keys).await?,
        };
        let draft = Draft::new(self.database.clone(), keys.into_iter().zip(found).collect());
        let works: Vec<Arc<Work>> = jobs.iter().map(|job| job.work.clone()).collect();
        let needs_lua = works.iter().flat_map(|work| &work.commands).any(|command| command.kind.needs_lua());
        let (draft, evaluated) = match self.scripts.clone().filter(|_| needs_lua) {
            Some(scripts) => scripts.interpret(end, move |run| evaluate(draft, &works, run)).await?,
            None => evaluate(draft, &works, &mut Draft::run),
        };
        let result =
            |(job, evaluated): (&mut Job, Evaluated)| evaluated.map_err(|keys| job.keys.extend(keys)).ok();
        let results: Vec<_> = jobs.iter_mut().zip(evaluated).map(result).collect();
        // A commit without writes confirms what was read.
        if !draft.writes() && (is_confirmed || results.iter().all(Option::is_none)) {
            return Ok(Round::Done(results));
        }
        if jobs.iter().any(is_late) {
            return Ok(Round::Late);
        }
        let transacted = match turn {
            Some(turn) => turn.commit(&in_time(), draft.transaction()?).await?,
            None => in_time().commit(draft.transaction()?).await?,
        };
        Ok(match transacted {
            Transacted::Done { .. } => Round::Done(results),
            Transacted::Unmet { .. } => Round::Conflict(begun.elapsed()),
        })
    }
}

/// The result of some work, or the keys that it must read first.
type Evaluated = Result<Result<Replies>, BTreeSet<Bytes>>;

/// Evaluates the first works in order, as many as there is time for. One that fails or lacks keys leaves nothing in the draft.
fn evaluate(mut draft: Draft, works: &[Arc<Work>], run: &mut Evaluate<'_>) -> (Draft, Vec<Evaluated>) {
    let (mut evaluated, begun) = (Vec::new(), Instant::now());
    for work in works {
        let mut own = draft.continued();
        let changed = work.watched.iter().filter(|(key, version)| own.version(key) != **version).count();
        let replies: Result<Vec<Reply>> =
            work.commands.iter().map(|command| run(&mut own, command)).collect();
        let has_failed = replies.is_err();
        evaluated.push(match replies {
            // The scripts before it have had a part of its time.
            Err(_) if !evaluated.is_empty() => break,
            Err(error) => Ok(Err(error)),
            Ok(_) if !own.lacks.is_empty() => Err(own.lacks),
            Ok(_) if changed > 0 => Ok(Ok(None)),
            Ok(replies) => {
                draft = own;
                Ok(Ok(Some(replies)))
            }
        });
        if has_failed || begun.elapsed() > ROUND_MAX.1 {
            break;
        }
    }
    (draft, evaluated)
}

/// How many of the first jobs share a round: at least one.
fn fitting(jobs: &VecDeque<Job>) -> usize {
    let mut keys = BTreeSet::new();
    let fits = |job: &&Job| {
        keys.extend(job.keys.iter().cloned());
        keys.len() <= ROUND_MAX.0
    };
    jobs.iter().take(ROUND_MAX.0).take_while(fits).count().max(1)
}

fn may_write(job: &Job) -> bool {
    job.work.commands.iter().any(|command| matches!(command.kind, Kind::Write(_) | Kind::Eval))
}

fn is_late(job: &Job) -> bool {
    Instant::now() + COMMIT_LEAST > job.end
}

fn too_late() -> Error {
    Error::Busy("no time was left for the commit")
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
