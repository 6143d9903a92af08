//! Executes Redis commands that read keys and then write, depending on what they find.
//!
//! Such commands run optimistically: the listener reads the keys, computes the writes, and commits them on the
//! condition that the keys have not changed. If many clients did that on one key at once, all but one would conflict.
//! So the commands that wait for a common key are evaluated one after another, and share a read and a commit.
//!
//! # Terms
//!
//! - A *job* is one client's commands that must be atomic: a single command, a `MULTI`, or a part of a pipeline.
//! - A *draft* ([`TransactionDraft`]) holds the keys that were read, and collects the writes. If a command uses a key
//!   that was not read, the draft records that key as *missing*, and the command must be evaluated again.
//! - A *round* is one attempt to execute some jobs: read their keys, evaluate the jobs on one draft, and commit it.
//! - A *conflict* is a commit that fails because another member or client has changed one of the keys.
//! - A *turn* ([`Turn`]) is a short time in which the leader holds back all other writes to some keys.
//! - A key is *hot* for a while after a conflict. Rounds on a hot key begin by waiting for a turn.
//!
//! # Example
//!
//! Three clients send `APPEND k x` at nearly the same time.
//!
//! 1. [`CommandBatcher::execute`] evaluates each job on an empty draft, which shows that the job needs `k`.
//! 2. The first job starts a queue for `k` (see [`KeyQueues`]), whose task runs a round with that job.
//! 3. The other two jobs arrive during that round, and wait in the queue.
//! 4. The second round reads `k` once, evaluates both jobs in order, and commits both appends in one transaction.
//! 5. If another member has written `k` since that read, the commit conflicts, and `k` becomes hot. The round is
//!    repeated within a turn.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::LuaScriptEngine;
use super::commands::{RedisCommand, RedisCommandKind};
use super::database::RedisDatabase;
use super::draft::{EvaluateFn, TransactionDraft};
use super::queues::{KeyQueueId, KeyQueues};
use super::reply::RespReply;
use crate::{Clerk, Error, Result, Transacted, Turn};

/// The least time before a job's deadline in which a commit is still started. A commit that times out has an unknown
/// outcome, which is less useful to the client than a definite failure.
pub(super) const TIME_LEFT_TO_COMMIT_MIN: Duration = Duration::from_millis(300);
/// The most jobs in one round.
const ROUND_COMMANDS_MAX: usize = 256;
/// How long a round evaluates jobs before it leaves the remaining jobs for the next round.
const ROUND_TIME_MAX: Duration = Duration::from_millis(50);
/// How long a key stays hot after a conflict.
const HOT_KEY_DURATION: Duration = Duration::from_secs(1);
/// The most keys that are remembered as hot.
const HOT_KEYS_MAX: usize = 1_024;
/// The most times that one round reads. A round may need several reads, because a script can compute the name of a key
/// from a value that it has read.
const READ_PASSES_MAX: usize = 3;

/// The reply to each command of a job, or `None` if a watched key has changed and nothing was applied.
pub(super) type Replies = Option<Vec<RespReply>>;

/// The commands of a job, and the conditions under which they may run. This part of a job is shared with the thread
/// that evaluates scripts.
struct AtomicCommands {
    commands: Vec<RedisCommand>,
    /// The versions that keys had at the client's `WATCH`, and must still have.
    watched: BTreeMap<Bytes, u64>,
    /// Identifies the cluster in which the commands must run, or is `None` if any cluster will do. The number counts
    /// how often the clerk has changed cluster, as it does after a restore.
    cluster: Option<u64>,
}

/// A job that waits for its result.
struct QueuedCommands {
    work: Arc<AtomicCommands>,
    /// The keys that the job is known to read. The set grows as evaluations find missing keys.
    keys: BTreeSet<Bytes>,
    /// The time by which the client must have its reply.
    end: Instant,
    /// Receives the job's result.
    done: oneshot::Sender<Result<Replies>>,
}

/// How a round has ended.
enum AttemptOutcome {
    /// For each of its first jobs the result, or `None` if the job is left for the next round.
    Done(Vec<Option<Result<Replies>>>),
    /// Nothing was applied: this key has changed, this long after the read began.
    Conflict(Option<Bytes>, Duration),
    /// Nothing was applied, because at least one job has too little time left.
    Late,
}

/// Runs the rounds of one database, for all connections.
pub(super) struct CommandBatcher {
    /// A clerk without the database's prefix, because a transaction may also publish, which writes a key of database 0.
    root: Clerk,
    database: Arc<RedisDatabase>,
    /// `None` if scripts are turned off.
    scripts: Option<Arc<LuaScriptEngine>>,
    /// The jobs that wait for a round, grouped by their keys.
    waiting: Mutex<KeyQueues<QueuedCommands>>,
    /// Until when each key is hot, and the length of its turns.
    hot: Mutex<BTreeMap<Bytes, (Instant, Duration)>>,
}

impl CommandBatcher {
    pub(super) fn new(
        root: Clerk,
        database: Arc<RedisDatabase>,
        scripts: Option<Arc<LuaScriptEngine>>,
    ) -> Arc<Self> {
        Arc::new(Self { root, database, scripts, waiting: Mutex::default(), hot: Mutex::default() })
    }

    pub(super) fn runs_scripts(&self) -> bool {
        self.scripts.is_some()
    }

    /// Executes `commands` atomically as one job, provided that the `watched` keys still have their versions. The
    /// client must have its reply by `end`.
    ///
    /// If `bound` is given, the job runs only in the cluster that this clerk is pinned to, and otherwise fails with
    /// [`Error::ClusterChanged`].
    pub(super) async fn execute(
        self: &Arc<Self>,
        bound: Option<&Clerk>,
        commands: &[RedisCommand],
        watched: &BTreeMap<Bytes, u64>,
        end: Instant,
    ) -> Result<Replies> {
        let (done, result) = oneshot::channel();
        let scripts = commands.iter().filter(|command| matches!(command.kind, RedisCommandKind::Eval));
        let keys = scripts
            .flat_map(|script| script.keys().unwrap_or_default())
            .filter(|key| !key.is_empty())
            .collect();
        let work = Arc::new(AtomicCommands {
            commands: commands.to_vec(),
            watched: watched.clone(),
            cluster: bound.map(Clerk::cluster_changes),
        });
        let mut jobs = vec![QueuedCommands { work, keys, end, done }];
        let clerk = bound.cloned().unwrap_or_else(|| self.root.with_one_cluster());

        // Only scripts declare their keys. For other commands, a round that reads nothing finds out which keys they
        // need. If they need none, as with `MSET`, that round also commits them.
        if jobs.iter().all(|job| job.keys.is_empty()) {
            let AttemptOutcome::Done(mut results) = self.attempt_batch(&clerk, &mut jobs, None, None).await?
            else {
                return Err(too_late_error());
            };
            if let Some(result) = results.pop().flatten() {
                return result;
            }
        }

        // A job that only reads cannot conflict, and so needs no queue.
        match jobs.iter().any(may_write) {
            true => {
                for job in jobs {
                    self.enqueue(job);
                }
            }
            false => self.attempt_batches_until_done(&clerk, jobs.into(), None).await,
        }

        result.await.unwrap_or(Err(Error::RuntimeEnded))
    }

    /// Adds a job to the queue of its keys. A new queue gets a task of its own, because the queue's rounds serve other
    /// connections too, and must outlast the connection that began them.
    fn enqueue(self: &Arc<Self>, job: QueuedCommands) {
        let keys = job.keys.iter().cloned().collect();
        let Some(queue) = lock(&self.waiting).push(job, keys) else { return };

        let rounds = self.clone();
        tokio::spawn(async move {
            let next = || lock(&rounds.waiting).take_next_batch(queue);
            while let Some(jobs) = next() {
                rounds
                    .attempt_batches_until_done(&rounds.root.with_one_cluster(), jobs.into(), Some(queue))
                    .await;
            }
        });
    }

    /// Returns the length of the turn to ask for if a job that may write needs a hot key, or else `None`.
    fn hot_key_reservation_time(&self, jobs: &VecDeque<QueuedCommands>) -> Option<Duration> {
        let (hot, now) = (lock(&self.hot), Instant::now());

        let mut keys = jobs.iter().filter(|job| may_write(job)).flat_map(|job| &job.keys);
        keys.find_map(|key| hot.get(key).filter(|(until, _)| now < *until)).map(|(_, length)| *length)
    }

    /// Makes `key` hot, with turns of the given length, unless too many keys are hot already.
    fn mark_key_hot(&self, key: Bytes, length: Duration) {
        let (mut hot, now) = (lock(&self.hot), Instant::now());
        hot.retain(|_, (until, _)| now < *until);
        if hot.len() < HOT_KEYS_MAX {
            hot.insert(key, (now + HOT_KEY_DURATION, length));
        }
    }

    /// Runs rounds until each of `jobs` has been sent its result. `clerk` is pinned to one cluster. `queue` is the
    /// queue that the jobs came from, if any.
    async fn attempt_batches_until_done(
        &self,
        clerk: &Clerk,
        jobs: VecDeque<QueuedCommands>,
        queue: Option<KeyQueueId>,
    ) {
        let is_here =
            |job: &QueuedCommands| job.work.cluster.is_none_or(|cluster| cluster == clerk.cluster_changes());
        let (mut jobs, of_other_cluster): (VecDeque<QueuedCommands>, VecDeque<QueuedCommands>) =
            jobs.into_iter().partition(is_here);
        for job in of_other_cluster {
            _ = job.done.send(Err(Error::ClusterChanged));
        }
        let mut turn = self.hot_key_reservation_time(&jobs);
        let mut most = ROUND_COMMANDS_MAX;

        while !jobs.is_empty() {
            let count = fitting_job_count(&jobs).min(most);
            let mut taken: Vec<QueuedCommands> = jobs.drain(..count).collect();

            // New jobs may join only if they overtake no older job, and rounds have their full size.
            let open_to = if jobs.is_empty() && most >= ROUND_COMMANDS_MAX { queue } else { None };

            let results = match self.attempt_batch(clerk, &mut taken, turn, open_to).await {
                Ok(AttemptOutcome::Done(results)) => {
                    most += 1;
                    results
                }
                // Repeat all jobs, within a turn that is longer than the last one.
                Ok(AttemptOutcome::Conflict(key, took)) => {
                    let length = Turn::length_after_conflict(turn.unwrap_or_default(), took);
                    if let Some(key) = key {
                        self.mark_key_hot(key, length);
                    }
                    turn = Some(length);
                    Vec::new()
                }
                Ok(AttemptOutcome::Late) => taken
                    .iter()
                    .map(|job| is_too_late_to_commit(job).then(|| Err(too_late_error())))
                    .collect(),
                Err(error) if taken.len() == 1 => vec![Some(Err(error))],
                // The commit may have been applied, so every job's outcome is unknown. `Error::Unknown` cannot be
                // cloned, but `SessionExpired` gives the client the same reply.
                Err(error) if error.is_in_doubt() => {
                    taken.iter().map(|_| Some(Err(Error::SessionExpired))).collect()
                }
                // Nothing was applied. The error may concern only one of the jobs, or their size together, so try
                // again with fewer. After a timeout, the number of jobs is not the cause.
                Err(_) => {
                    most = if taken.iter().any(is_too_late_to_commit) { most } else { taken.len() / 2 };
                    taken
                        .iter()
                        .map(|job| is_too_late_to_commit(job).then(|| Err(too_late_error())))
                        .collect()
                }
            };
            let mut results = results.into_iter();
            let mut left = VecDeque::new();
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

    /// Runs one round: reads the jobs' keys, evaluates the jobs in order, and commits their writes.
    ///
    /// If `turn` is given, the round first waits for a turn. Jobs that arrive in the queue `open_to` during that
    /// wait are added to `jobs`, provided that they need no other keys.
    async fn attempt_batch(
        &self,
        clerk: &Clerk,
        jobs: &mut Vec<QueuedCommands>,
        turn: Option<Duration>,
        open_to: Option<KeyQueueId>,
    ) -> Result<AttemptOutcome> {
        // The round must meet the earliest deadline of its jobs.
        let Some(end) = jobs.iter().map(|job| job.end).min() else {
            return Ok(AttemptOutcome::Done(Vec::new()));
        };
        let in_time = || clerk.with_deadline(end - Instant::now());
        let in_database = || in_time().within(&self.database.prefix);
        let mut keys = sorted_keys_of(jobs);
        if !keys.is_empty() && end <= Instant::now() {
            return Ok(AttemptOutcome::Late);
        }
        // A change of a watched key ends its job, so a turn would only delay that.
        let reads_more =
            jobs.iter().any(|job| job.keys.iter().any(|key| !job.work.watched.contains_key(key)));
        let mut turn = match turn.filter(|_| reads_more) {
            Some(length) => in_database().wait_for_turn(&keys, &[], length).await?,
            None => None,
        };
        if let Some(queue) = open_to
            && turn.is_some()
        {
            let mut room = 0..ROUND_COMMANDS_MAX.saturating_sub(jobs.len());
            let is_covered = |job: &QueuedCommands| {
                job.work.cluster.is_none() && job.keys.iter().all(|key| keys.binary_search(key).is_ok())
            };
            jobs.extend(
                lock(&self.waiting)
                    .take_waiting_items_matching(queue, |job| is_covered(job) && room.next().is_some()),
            );
        }

        // A turn normally comes with the values of its keys, which saves the first read.
        let begun = Instant::now();
        let mut granted = turn.as_mut().and_then(|turn| turn.found.take());
        let needs_lua =
            jobs.iter().flat_map(|job| &job.work.commands).any(|command| command.kind.needs_lua());
        let mut reads_left = if keys.is_empty() { 1 } else { READ_PASSES_MAX };
        let (draft, results, is_confirmed) = loop {
            let is_confirmed = granted.is_none();
            let found = match granted.take() {
                Some(found) => found,
                None if keys.is_empty() => Vec::new(),
                None => in_database().get_with_ttl(&keys).await?,
            };
            let draft =
                TransactionDraft::new(self.database.clone(), keys.iter().cloned().zip(found).collect());
            reads_left -= 1;
            let works = Vec::from_iter(jobs.iter().map(|job| job.work.clone()));
            let looks_ahead = reads_left > 0;
            let (draft, evaluated) = match self.scripts.clone().filter(|_| needs_lua) {
                Some(scripts) => {
                    scripts
                        .with_interpreter(end, move |run| evaluate_in_order(draft, &works, looks_ahead, run))
                        .await?
                }
                None => evaluate_in_order(draft, &works, looks_ahead, &mut TransactionDraft::evaluate),
            };
            let missing_keys =
                evaluated.iter().any(|evaluated| evaluated.as_ref().is_err_and(|keys| !keys.is_empty()));
            let result = |(job, evaluated): (&mut QueuedCommands, Evaluated)| {
                evaluated.map_err(|keys| job.keys.extend(keys)).ok()
            };
            let results: Vec<_> = jobs.iter_mut().zip(evaluated).map(result).collect();
            if !(missing_keys && looks_ahead) {
                break (draft, results, is_confirmed);
            }
            keys = sorted_keys_of(jobs);
        };
        let is_idle = results.iter().all(Option::is_none);
        // The key from which a script derives others has changed between all reads.
        if is_idle && needs_lua && !keys.is_empty() {
            return Ok(AttemptOutcome::Conflict(None, begun.elapsed()));
        }
        // A commit without writes confirms what was read.
        if !draft.has_writes() && (is_confirmed || is_idle) {
            return Ok(AttemptOutcome::Done(results));
        }
        if jobs.iter().any(is_too_late_to_commit) {
            return Ok(AttemptOutcome::Late);
        }
        let transacted = match turn {
            Some(turn) => turn.commit(&in_time(), draft.into_transaction()?).await?,
            None => in_time().commit(draft.into_transaction()?).await?,
        };
        Ok(match transacted {
            Transacted::Done { .. } => AttemptOutcome::Done(results),
            Transacted::Unmet { condition, .. } => {
                AttemptOutcome::Conflict(keys.get(condition).cloned(), begun.elapsed())
            }
        })
    }
}

/// The result of some work, or else the keys that it must read before it is evaluated again.
type Evaluated = Result<Result<Replies>, BTreeSet<Bytes>>;

/// Evaluates jobs in order, each on top of the writes of those before it. Stops early after a failure, or when the
/// round's time is up. Returns the draft, and an entry for each of the first jobs.
///
/// Normally, only a job that gets its replies leaves its writes in the draft. `looks_ahead` is set if another read can
/// follow. A job with missing keys then also leaves its writes, as a guess at what it will write. That makes the draft
/// and all results void, but lets the later jobs show which keys they will need.
fn evaluate_in_order(
    mut draft: TransactionDraft,
    works: &[Arc<AtomicCommands>],
    looks_ahead: bool,
    run: &mut EvaluateFn<'_>,
) -> (TransactionDraft, Vec<Evaluated>) {
    let mut evaluated = Vec::new();
    let begun = Instant::now();

    for work in works {
        // Work on a copy, so that a job without replies leaves no writes behind.
        let mut own = draft.fork_for_next_client();
        let is_changed =
            |(key, version): &(&Bytes, &u64)| own.version(key) != **version || own.has_written(key);
        let changed = work.watched.iter().filter(is_changed).count();

        let replies: Result<Vec<RespReply>> =
            work.commands.iter().map(|command| run(&mut own, command)).collect();
        let has_failed = replies.is_err();
        evaluated.push(match replies {
            // The scripts before it have had a part of its time.
            Err(_) if !evaluated.is_empty() => break,
            Err(error) => Ok(Err(error)),
            Ok(_) if !own.missing_keys.is_empty() => {
                let missing_keys = std::mem::take(&mut own.missing_keys);
                draft = if looks_ahead { own } else { draft };
                Err(missing_keys)
            }
            Ok(_) if changed > 0 => Ok(Ok(None)),
            Ok(_) if own.reverts_existence_in(&draft) => Err(BTreeSet::new()),
            Ok(replies) => {
                draft = own;
                Ok(Ok(Some(replies)))
            }
        });

        if has_failed || begun.elapsed() > ROUND_TIME_MAX {
            break;
        }
    }

    (draft, evaluated)
}

/// Returns the keys of all jobs, without duplicates and in ascending order. The draft's conditions have the same order,
/// so the index of an unmet condition is an index into this list.
fn sorted_keys_of(jobs: &[QueuedCommands]) -> Vec<Bytes> {
    jobs.iter().flat_map(|job| &job.keys).cloned().collect::<BTreeSet<_>>().into_iter().collect()
}

/// Returns how many of the first jobs fit into one round, which is at least one.
fn fitting_job_count(jobs: &VecDeque<QueuedCommands>) -> usize {
    let mut keys = BTreeSet::new();
    let fits = |job: &&QueuedCommands| {
        keys.extend(job.keys.iter().cloned());
        keys.len() <= ROUND_COMMANDS_MAX
    };
    jobs.iter().take(ROUND_COMMANDS_MAX).take_while(fits).count().max(1)
}

/// Returns whether the job has a command that can write. Every script counts as such a command.
fn may_write(job: &QueuedCommands) -> bool {
    job.work
        .commands
        .iter()
        .any(|command| matches!(command.kind, RedisCommandKind::Write(_) | RedisCommandKind::Eval))
}

fn is_too_late_to_commit(job: &QueuedCommands) -> bool {
    Instant::now() + TIME_LEFT_TO_COMMIT_MIN > job.end
}

fn too_late_error() -> Error {
    Error::Busy("no time was left for the commit")
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
