//! Executes Redis commands that read keys and then write, depending on what they find.
//!
//! Such commands run optimistically: the listener reads the keys, computes the writes, and commits them on the
//! condition that the keys have not changed. If many clients did that on one key at once, all but one would conflict.
//! So the commands that wait for a common key are evaluated one after another, and share a read and a commit.
//!
//! A *job* is one client's commands that must be atomic: a single command, a `MULTI`, or a part of a pipeline. A
//! *round* is one attempt to execute some jobs: read their keys, evaluate the jobs in order, and commit their writes.
//!
//! # Finding the keys
//!
//! Jobs are evaluated on a *draft* ([`TransactionDraft`]), which holds the keys that were read, and collects the
//! writes. If a command uses a key that was not read, the draft records that key as *missing*.
//!
//! A new job knows none of its keys, unless it is a script that declares them. So it begins with a *discovery round*: a
//! round with an empty list of keys, which reads nothing and only collects the missing keys.
//!
//! # Conflicts
//!
//! A commit *conflicts* if another member or client has changed one of its keys. That key is then *hot* for a second. A
//! round on a hot key first waits for a [turn](crate::replica::machine::turns) ([`Turn`]) on the round's keys.
//!
//! # Example
//!
//! Three clients send `APPEND k x` at nearly the same time.
//!
//! 1. [`RoundRunner::execute`] runs a discovery round for each job, which shows that the job needs `k`.
//! 2. The first job starts a queue for `k` (see [`KeyQueues`]), whose task runs a round with that job.
//! 3. The other two jobs arrive during that round, and wait in the queue.
//! 4. The second round reads `k` once, evaluates both jobs in order, and commits both appends in one transaction.
//! 5. If another member has written `k` since that read, the commit conflicts, and `k` becomes hot. The round is
//!    repeated within a turn.
//!
//! # Call structure
//!
//! 1. [`RoundRunner::execute`] makes a job, and waits for its result.
//! 2. [`RoundRunner::run_rounds_until_done`] divides jobs into rounds, and decides what to repeat after a failure.
//! 3. [`RoundRunner::run_round`] waits for a turn if necessary, and commits.
//! 4. [`RoundRunner::read_and_evaluate`] reads the keys, and calls [`evaluate_in_order`], which does no I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use raftmap_process::runtime::boxed;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::LuaScriptEngine;
use super::commands::{RedisCommand, RedisCommandKind};
use super::database::RedisDatabase;
use super::draft::TransactionDraft;
use super::evaluation::{AtomicCommands, Evaluated, Replies, evaluate_in_order};
use super::queues::{KeyQueueId, KeyQueues};
use crate::results::WithTtl;
use crate::{Clerk, Error, Result, Transacted, Turn};

/// The least time before a job's deadline in which a commit is still started. A commit that times out has an unknown
/// outcome, which is less useful to the client than a definite failure.
pub(super) const TIME_LEFT_TO_COMMIT_MIN: Duration = Duration::from_millis(300);
/// The most jobs in one round.
const ROUND_JOBS_MAX: usize = 256;
/// The most keys that the jobs of one round are known to read. A job with more keys gets a round of its own.
const ROUND_KEYS_MAX: usize = 256;
/// How long a key stays hot after a conflict.
const HOT_KEY_DURATION: Duration = Duration::from_secs(1);
/// The most keys that are remembered as hot.
const HOT_KEYS_MAX: usize = 1_024;
/// The most times that one round reads. A round may need several reads, because a script can compute the name of a key
/// from a value that it has read.
const READ_PASSES_MAX: usize = 3;

/// A job that waits for its result.
struct Job {
    work: Arc<AtomicCommands>,
    /// The keys that the job is known to read. The set grows as evaluations find missing keys.
    keys: BTreeSet<Bytes>,
    /// The time by which the client must have its reply.
    reply_by: Instant,
    /// Receives the job's result.
    done: oneshot::Sender<Result<Replies>>,
}

/// The results of a round, by position: element `i` belongs to the round's job `i`.
///
/// - `Some(result)`: the job is finished, and its client gets `result`.
/// - `None`, or no element because the list is shorter: the job is repeated in the next round.
///
/// An empty list therefore repeats all jobs.
type JobResults = Vec<Option<Result<Replies>>>;

/// How a round has ended.
enum RoundOutcome {
    /// The results are final: the round has committed, or had nothing to commit.
    Done(JobResults),
    /// Nothing was applied, because a key has changed.
    Conflict {
        /// The key that has changed, if it is known.
        key: Option<Bytes>,
        /// The time from the start of the read to the conflict, from which the length of the next turn is derived.
        took: Duration,
    },
    /// Nothing was applied, because at least one job has too little time left.
    Late,
}

/// A round whose jobs have been evaluated, but whose writes have not been committed.
struct EvaluatedRound {
    draft: TransactionDraft,
    results: JobResults,
    /// The keys that were read, in the order of the draft's conditions.
    keys: Vec<Bytes>,
    /// Whether the values came from a linearizable read. The values that come with a turn did not: they are the view of
    /// a leader that may have been deposed, so they may be stale.
    is_confirmed: bool,
}

/// What is remembered about a key after a conflict.
struct HotKey {
    /// The time at which the key stops being hot.
    until: Instant,
    /// The length of the turns to ask for.
    turn_length: Duration,
}

/// Runs the rounds of one database, for all connections.
pub(super) struct RoundRunner {
    /// The map's client, through which rounds read and commit. It lacks the database's key prefix, because a
    /// transaction may also publish, which writes a key of database 0.
    root: Clerk,
    database: Arc<RedisDatabase>,
    /// `None` if scripts are turned off.
    scripts: Option<Arc<LuaScriptEngine>>,
    /// The jobs that wait for a round, grouped by their keys.
    waiting: Mutex<KeyQueues<Job>>,
    /// The keys that have recently had a conflict.
    hot: Mutex<BTreeMap<Bytes, HotKey>>,
}

impl RoundRunner {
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

    /// Executes `commands` atomically as one job. The client must have its reply by `reply_by`.
    ///
    /// `watched` has the keys that the client has named in `WATCH`, each with its *version*, the log index of its last
    /// change. The job is aborted if a version has changed.
    ///
    /// Versions are comparable only within one cluster, and a restore replaces the cluster. So rounds use a *pinned*
    /// clerk, which fails with [`Error::ClusterChanged`] after such a replacement. If `pinned` is given, the job runs
    /// only in that clerk's cluster.
    pub(super) async fn execute(
        self: &Arc<Self>,
        pinned: Option<&Clerk>,
        commands: &[RedisCommand],
        watched: &BTreeMap<Bytes, u64>,
        reply_by: Instant,
    ) -> Result<Replies> {
        let (done, result) = oneshot::channel();
        let keys = keys_declared_by_scripts(commands);
        let work = Arc::new(AtomicCommands {
            commands: commands.to_vec(),
            watched: watched.clone(),
            cluster: pinned.map(Clerk::cluster_changes),
        });
        // The list holds only this job, because `run_round` takes a list.
        let mut jobs = vec![Job { work, keys, reply_by, done }];
        let clerk = pinned.cloned().unwrap_or_else(|| self.root.with_one_cluster());

        // Run the discovery round, which fills in `job.keys`. If the job reads no key, as with `MSET`, this round also
        // commits it.
        if jobs.iter().all(|job| job.keys.is_empty()) {
            let outcome = self.run_round(&clerk, &mut jobs, None, None).await?;
            let RoundOutcome::Done(mut results) = outcome else { return Err(too_late_error()) };
            if let Some(result) = results.pop().flatten() {
                return result;
            }
        }

        // A job that only reads cannot conflict, and so needs no queue.
        if jobs.iter().any(may_write) {
            for job in jobs {
                self.enqueue(job);
            }
        } else {
            self.run_rounds_until_done(&clerk, jobs.into(), None).await;
        }

        result.await.unwrap_or(Err(Error::RuntimeEnded))
    }

    /// Adds a job to the queue of its keys. A new queue gets a task of its own, because the queue's rounds serve other
    /// connections too, and must outlast the connection that began them.
    fn enqueue(self: &Arc<Self>, job: Job) {
        let keys = job.keys.iter().cloned().collect();
        let Some(queue) = lock(&self.waiting).push(job, keys) else { return };

        let runner = self.clone();
        tokio::spawn(boxed(async move {
            while let Some(jobs) = runner.take_next_jobs(queue) {
                let clerk = runner.root.with_one_cluster();
                runner.run_rounds_until_done(&clerk, jobs.into(), Some(queue)).await;
            }
        }));
    }

    /// Takes the jobs that wait in `queue`. Returns `None` if there are none, which ends the queue.
    fn take_next_jobs(&self, queue: KeyQueueId) -> Option<Vec<Job>> {
        lock(&self.waiting).take_next_batch(queue)
    }

    /// Returns the length of the turn to ask for if a job that may write needs a hot key, or else `None`.
    fn turn_length_for_hot_keys(&self, jobs: &VecDeque<Job>) -> Option<Duration> {
        let hot = lock(&self.hot);
        let now = Instant::now();

        for key in jobs.iter().filter(|job| may_write(job)).flat_map(|job| &job.keys) {
            if let Some(hot_key) = hot.get(key)
                && now < hot_key.until
            {
                return Some(hot_key.turn_length);
            }
        }
        None
    }

    /// Makes `key` hot, with turns of the given length, unless too many keys are hot already.
    fn mark_key_hot(&self, key: Bytes, turn_length: Duration) {
        let mut hot = lock(&self.hot);
        let now = Instant::now();

        hot.retain(|_, hot_key| now < hot_key.until);
        if hot.len() < HOT_KEYS_MAX {
            hot.insert(key, HotKey { until: now + HOT_KEY_DURATION, turn_length });
        }
    }

    /// Runs rounds until each of `jobs` has been sent its result. `clerk` is pinned to one cluster. `queue` is the
    /// queue that the jobs came from, if any.
    ///
    /// The loop adapts two things, independently of each other:
    ///
    /// - `turn_length` answers conflicts. It is `None` while no turn is needed, and is set anew after each conflict.
    /// - `jobs_max` answers errors. If one of 8 jobs makes the commit fail, the next rounds have 4, 2 and 1 jobs, until
    ///   the faulty job fails alone. Each successful round raises the limit by one.
    async fn run_rounds_until_done(&self, clerk: &Clerk, jobs: VecDeque<Job>, queue: Option<KeyQueueId>) {
        let mut jobs = fail_jobs_of_other_clusters(jobs, clerk);
        let mut turn_length = self.turn_length_for_hot_keys(&jobs);

        let mut jobs_max = ROUND_JOBS_MAX;

        while !jobs.is_empty() {
            let count = fitting_job_count(&jobs).min(jobs_max);
            let mut round: Vec<Job> = jobs.drain(..count).collect();

            // Jobs that arrive in the queue may join this round only if they overtake no older job, and if `jobs_max`
            // is not reduced.
            let joinable_queue = if jobs.is_empty() && jobs_max >= ROUND_JOBS_MAX { queue } else { None };

            let outcome = self.run_round(clerk, &mut round, turn_length, joinable_queue).await;
            let results: JobResults = match outcome {
                Ok(RoundOutcome::Done(results)) => {
                    jobs_max += 1;
                    results
                }
                // Repeat all jobs, within a turn that is longer than the last one.
                Ok(RoundOutcome::Conflict { key, took }) => {
                    let length = Turn::length_after_conflict(turn_length.unwrap_or_default(), took);
                    if let Some(key) = key {
                        self.mark_key_hot(key, length);
                    }
                    turn_length = Some(length);
                    Vec::new()
                }
                Ok(RoundOutcome::Late) => errors_for_late_jobs(&round),
                // A job that fails alone gets the error.
                Err(error) if round.len() == 1 => vec![Some(Err(error))],
                // The commit may have been applied, so no job may be repeated. Each client must be told that the
                // outcome is unknown. No session has expired here: `SessionExpired` produces the same reply as
                // `Error::Unknown`, which cannot be cloned for each job.
                Err(error) if error.is_in_doubt() => {
                    round.iter().map(|_| Some(Err(Error::SessionExpired))).collect()
                }
                // Nothing was applied. The error may concern only one of the jobs, or their size together, so try
                // again with fewer. After a timeout, the number of jobs is not the cause.
                Err(_) => {
                    if !round.iter().any(is_too_late_to_commit) {
                        jobs_max = round.len() / 2;
                    }
                    errors_for_late_jobs(&round)
                }
            };

            // The jobs without a result go first in the next round.
            let mut unfinished = send_results(round, results);
            unfinished.append(&mut jobs);
            jobs = unfinished;
        }
    }

    /// Runs one round: reads the jobs' keys, evaluates the jobs in order, and commits their writes.
    ///
    /// If `turn_length` is given, the round first waits for a turn. Jobs that arrive in `joinable_queue` during that
    /// wait are added to `jobs`, provided that they need no other keys.
    async fn run_round(
        &self,
        clerk: &Clerk,
        jobs: &mut Vec<Job>,
        turn_length: Option<Duration>,
        joinable_queue: Option<KeyQueueId>,
    ) -> Result<RoundOutcome> {
        // The round must meet the earliest deadline of its jobs.
        let Some(reply_by) = jobs.iter().map(|job| job.reply_by).min() else {
            return Ok(RoundOutcome::Done(Vec::new()));
        };
        let keys = sorted_keys_of(jobs);
        // A discovery round reads nothing, so it may run even after the deadline.
        if !keys.is_empty() && reply_by <= Instant::now() {
            return Ok(RoundOutcome::Late);
        }

        // Wait for a turn, unless the jobs read only watched keys. A turn saves repetitions, and a job whose watched
        // key has changed is aborted instead of repeated.
        let mut turn = match turn_length {
            Some(length) if jobs.iter().any(reads_unwatched_key) => {
                self.database_clerk(clerk, reply_by).wait_for_turn(&keys, &[], length).await?
            }
            Some(_) | None => None,
        };
        if let Some(queue) = joinable_queue
            && turn.is_some()
        {
            self.add_waiting_jobs(queue, &keys, jobs);
        }

        // A turn normally comes with the values of its keys, which saves the first read.
        let begun = Instant::now();
        let turn_values = turn.as_mut().and_then(|turn| turn.found.take());
        let EvaluatedRound { draft, results, keys, is_confirmed } =
            self.read_and_evaluate(clerk, jobs, keys, turn_values, reply_by).await?;

        // A script can derive the name of one key from the value of another. If it still lacks keys after all reads,
        // then that value keeps changing, which counts as a conflict. A discovery round is expected to lack keys.
        let has_results = results.iter().any(Option::is_some);
        if !has_results && needs_lua(jobs) && !keys.is_empty() {
            return Ok(RoundOutcome::Conflict { key: None, took: begun.elapsed() });
        }

        // A reply must not rest on the possibly stale values of a turn. A commit checks those values, so commit even if
        // there is nothing to write.
        let needs_commit = draft.has_writes() || (has_results && !is_confirmed);
        if !needs_commit {
            return Ok(RoundOutcome::Done(results));
        }
        if jobs.iter().any(is_too_late_to_commit) {
            return Ok(RoundOutcome::Late);
        }

        // Commit. The transaction has one condition for each of `keys`, in the same order, so an unmet condition names
        // the key that has changed.
        let clerk = clerk.with_deadline(reply_by - Instant::now());
        let transacted = match turn {
            Some(turn) => turn.commit(&clerk, draft.into_transaction()?).await?,
            None => clerk.commit(draft.into_transaction()?).await?,
        };
        Ok(match transacted {
            Transacted::Done { .. } => RoundOutcome::Done(results),
            Transacted::Unmet { condition, .. } => {
                RoundOutcome::Conflict { key: keys.get(condition).cloned(), took: begun.elapsed() }
            }
        })
    }

    /// Returns a clerk for this database's keys, whose next call ends by `reply_by`.
    fn database_clerk(&self, clerk: &Clerk, reply_by: Instant) -> Clerk {
        clerk.with_deadline(reply_by - Instant::now()).within(&self.database.prefix)
    }

    /// Moves jobs from `queue` into the round `jobs`, until the round is full. A job can join if it needs only the
    /// round's `keys`, which are sorted, and is not tied to a cluster.
    fn add_waiting_jobs(&self, queue: KeyQueueId, keys: &[Bytes], jobs: &mut Vec<Job>) {
        let mut free_places = ROUND_JOBS_MAX.saturating_sub(jobs.len());
        let joining = lock(&self.waiting).take_waiting_items_matching(queue, |job| {
            let is_covered =
                job.work.cluster.is_none() && job.keys.iter().all(|key| keys.binary_search(key).is_ok());
            let joins = is_covered && free_places > 0;
            if joins {
                free_places -= 1;
            }
            joins
        });
        jobs.extend(joining);
    }

    /// Reads `keys`, and evaluates the jobs on their values. While jobs turn out to need further keys, reads all keys
    /// again and repeats the evaluation, up to [`READ_PASSES_MAX`] times in all. `turn_values`, if given, replace the
    /// first read.
    async fn read_and_evaluate(
        &self,
        clerk: &Clerk,
        jobs: &mut [Job],
        mut keys: Vec<Bytes>,
        mut turn_values: Option<Vec<Option<WithTtl>>>,
        reply_by: Instant,
    ) -> Result<EvaluatedRound> {
        let scripts = if needs_lua(jobs) { self.scripts.as_ref() } else { None };
        // A discovery round makes a single pass, so that its job joins the queue of its keys before it reads them.
        let mut reads_left = if keys.is_empty() { 1 } else { READ_PASSES_MAX };

        loop {
            let is_confirmed = turn_values.is_none();
            let values = match turn_values.take() {
                Some(values) => values,
                None if keys.is_empty() => Vec::new(),
                None => self.database_clerk(clerk, reply_by).get_with_ttl(&keys).await?,
            };
            reads_left -= 1;
            // If another pass can follow, a job with missing keys leaves its writes in the draft as a guess, so that
            // the later jobs reveal their keys in this pass too. Such a draft is discarded, never committed.
            let can_read_again = reads_left > 0;

            // Evaluate the jobs: on a thread for scripts if any job needs Lua, and otherwise right here.
            let draft =
                TransactionDraft::new(self.database.clone(), keys.iter().cloned().zip(values).collect());
            let works = Vec::from_iter(jobs.iter().map(|job| job.work.clone()));
            let (draft, evaluated) = match scripts.cloned() {
                Some(scripts) => {
                    scripts
                        .with_interpreter(reply_by, move |run| {
                            evaluate_in_order(draft, &works, can_read_again, run)
                        })
                        .await?
                }
                None => evaluate_in_order(draft, &works, can_read_again, &mut TransactionDraft::evaluate),
            };

            let has_missing_keys = evaluated.iter().any(|job| matches!(job, Evaluated::MissingKeys(_)));
            let results = collect_results(jobs, evaluated);
            let reads_again = has_missing_keys && can_read_again;
            if !reads_again {
                return Ok(EvaluatedRound { draft, results, keys, is_confirmed });
            }
            keys = sorted_keys_of(jobs);
        }
    }
}

/// Returns the results of the evaluated jobs, and adds to each job the keys that it was missing.
fn collect_results(jobs: &mut [Job], evaluated: Vec<Evaluated>) -> JobResults {
    let mut results = Vec::with_capacity(evaluated.len());
    for (job, evaluated) in jobs.iter_mut().zip(evaluated) {
        match evaluated {
            Evaluated::Finished(result) => results.push(Some(result)),
            Evaluated::MissingKeys(keys) => {
                job.keys.extend(keys);
                results.push(None);
            }
            Evaluated::Deferred => results.push(None),
        }
    }
    results
}

/// Sends each job its result, and returns the jobs that have none, in order.
fn send_results(jobs: Vec<Job>, results: JobResults) -> VecDeque<Job> {
    let mut results = results.into_iter();
    let mut unfinished = VecDeque::new();
    for job in jobs {
        match results.next().flatten() {
            Some(result) => _ = job.done.send(result),
            None => unfinished.push_back(job),
        }
    }
    unfinished
}

/// Fails the jobs that are tied to another cluster than that of `clerk`, and returns the other jobs.
fn fail_jobs_of_other_clusters(jobs: VecDeque<Job>, clerk: &Clerk) -> VecDeque<Job> {
    let mut remaining = VecDeque::new();
    for job in jobs {
        match job.work.cluster {
            Some(cluster) if cluster != clerk.cluster_changes() => {
                _ = job.done.send(Err(Error::ClusterChanged))
            }
            Some(_) | None => remaining.push_back(job),
        }
    }
    remaining
}

/// Returns an error for each job that has too little time left for a commit, and no result for the other jobs.
fn errors_for_late_jobs(jobs: &[Job]) -> JobResults {
    jobs.iter().map(|job| is_too_late_to_commit(job).then(|| Err(too_late_error()))).collect()
}

/// Returns the keys that the scripts among `commands` declare, except the empty key, which cannot exist.
fn keys_declared_by_scripts(commands: &[RedisCommand]) -> BTreeSet<Bytes> {
    commands
        .iter()
        .filter(|command| matches!(command.kind, RedisCommandKind::Eval))
        .flat_map(|script| script.keys().unwrap_or_default())
        .filter(|key| !key.is_empty())
        .collect()
}

/// Returns the keys of all jobs, without duplicates and in ascending order. The draft's conditions have the same order,
/// so the index of an unmet condition is an index into this list.
fn sorted_keys_of(jobs: &[Job]) -> Vec<Bytes> {
    jobs.iter().flat_map(|job| &job.keys).cloned().collect::<BTreeSet<_>>().into_iter().collect()
}

/// Returns how many of the first jobs fit into one round, which is at least one.
fn fitting_job_count(jobs: &VecDeque<Job>) -> usize {
    let mut keys = BTreeSet::new();
    let mut count: usize = 0;
    for job in jobs.iter().take(ROUND_JOBS_MAX) {
        keys.extend(job.keys.iter().cloned());
        if keys.len() > ROUND_KEYS_MAX {
            break;
        }
        count += 1;
    }
    count.max(1)
}

/// Returns whether the job reads a key that its client has not watched.
fn reads_unwatched_key(job: &Job) -> bool {
    job.keys.iter().any(|key| !job.work.watched.contains_key(key))
}

/// Returns whether any of the jobs has a command that needs the script engine.
fn needs_lua(jobs: &[Job]) -> bool {
    jobs.iter().flat_map(|job| &job.work.commands).any(|command| command.kind.needs_lua())
}

/// Returns whether the job has a command that can write. Every script counts as such a command.
fn may_write(job: &Job) -> bool {
    job.work
        .commands
        .iter()
        .any(|command| matches!(command.kind, RedisCommandKind::Write(_) | RedisCommandKind::Eval))
}

fn is_too_late_to_commit(job: &Job) -> bool {
    Instant::now() + TIME_LEFT_TO_COMMIT_MIN > job.reply_by
}

fn too_late_error() -> Error {
    Error::Busy("no time was left for the commit")
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
