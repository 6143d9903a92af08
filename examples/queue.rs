//! A job queue with delayed jobs, retries, and a lease for each job.
//!
//! Jobs are sorted by the time at which they are due, so a worker reads only the first one. It takes that job by moving it to the
//! end of its lease: if the worker dies or stalls, the job is simply due again. A job may therefore run more than once, even on two
//! workers at a time, but only one outcome is stored.
//!
//! Beside `raftmap serve`: `cargo run --example queue`, or with a member's address as its argument. Each process submits four jobs
//! and then works, so start several, and kill one.

#![allow(clippy::print_stdout, reason = "an example prints")]

use raftmap::typed::TypedMap;
use raftmap::{Clerk, Condition, ConnectOptions, Error, Result, Transacted, Transaction};
use std::time::Duration;

/// A job is given up after this many attempts, whether they failed or outlasted their lease.
const ATTEMPTS_MAX: u32 = 3;
/// The wait before the first retry. It doubles with each further one.
const BACKOFF: Duration = Duration::from_secs(1);
/// The TTL with which the key `clock` starts: a hundred years.
const CLOCK_TTL: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The result of a job, or the reason for its failure.
pub type Outcome = std::result::Result<String, String>;
/// The time at which a job is due, in milliseconds of the queue's clock, and the job's id.
pub type Slot = (u64, String);

/// A job that has no outcome yet.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub struct Job {
    /// What to do.
    pub task: String,
    /// How long one attempt may take before another worker gets the job.
    lease: Duration,
    attempts: u32,
    /// Why the latest attempt has failed, unless it still succeeds.
    error: String,
}

/// Any number of processes can submit to a queue and work on it.
pub struct Queue {
    map: Clerk,
    jobs: TypedMap<Slot, Job>,
    /// By job id. The reader of an outcome should delete it.
    pub outcomes: TypedMap<String, Outcome>,
}

impl Queue {
    /// Opens the queue, and starts its clock if it is new.
    pub async fn open(map: Clerk) -> Result<Self> {
        let start = Transaction::new().when(Condition::absent("clock")).put_for("clock", "", CLOCK_TTL);
        let _started_by_anyone = map.commit(start).await?;
        Ok(Self { jobs: map.typed("jobs"), outcomes: map.typed("outcomes"), map })
    }

    /// The time on the queue's clock after `wait`. The clocks of machines differ, so the queue reads how much of one key's TTL has
    /// run. That is the same for all workers.
    async fn time_after(&self, wait: Duration) -> Result<u64> {
        let left = self.map.get_with_ttl(["clock"]).await?.pop().flatten().and_then(|clock| clock.left);
        let left = left.ok_or_else(|| Error::Other("the queue's key `clock` was changed".into()))?;
        Ok(CLOCK_TTL.saturating_sub(left).saturating_add(wait).as_millis().try_into().unwrap_or(u64::MAX))
    }

    /// Adds a job that is due after `delay`, and returns its id.
    pub async fn submit(&self, task: &str, delay: Duration, lease: Duration) -> Result<String> {
        let job = Job { task: task.into(), lease, attempts: 0, error: String::new() };
        Ok(self.jobs.within(&self.time_after(delay).await?).push(&job).await?)
    }

    /// Takes the first job if it is due. Returns `None` if it is not, or if it had no attempt left and was given up.
    pub async fn take(&self) -> Result<Option<(Slot, Job)>> {
        let taken = self.map.transact(|t| async move {
            let (jobs, outcomes) = (self.jobs.during(&t), self.outcomes.during(&t));
            let not_yet_due = (self.time_after(Duration::ZERO).await? + 1, String::new());
            let Some((slot, job)) = jobs.first(..not_yet_due, 1).await?.pop() else { return Ok(None) };

            jobs.delete(&slot);
            if job.attempts >= ATTEMPTS_MAX {
                outcomes.put(&slot.1, &Err(job.error))?;
                return Ok(None);
            }

            // The attempt counts from its start, so a job that kills its workers is given up too.
            let job = Job { attempts: job.attempts + 1, error: "the lease ran out".into(), ..job };
            let slot = (self.time_after(job.lease).await?, slot.1);
            jobs.put(&slot, &job)?;
            Ok(Some((slot, job)))
        });
        taken.await
    }

    /// Stores the result of a job from `take`, or schedules its retry. Returns false, and changes nothing, if the lease ran out and
    /// the job was taken again or given up.
    pub async fn finish(&self, slot: Slot, job: Job, outcome: Outcome) -> Result<bool> {
        let release = Transaction::new().when_holds(&self.jobs, &slot, &job)?.delete_in(&self.jobs, &slot);
        let finish = match outcome {
            Ok(result) => release.put_in(&self.outcomes, &slot.1, &Ok(result))?,
            Err(error) => {
                let retry_at = self.time_after(BACKOFF * 2_u32.pow(job.attempts - 1)).await?;
                release.put_in(&self.jobs, &(retry_at, slot.1), &Job { error, ..job })?
            }
        };
        Ok(matches!(self.map.commit(finish).await?, Transacted::Done { .. }))
    }
}

async fn run(task: &str) -> Outcome {
    println!("working on {task}");
    tokio::time::sleep(Duration::from_millis(500)).await;
    if task == "iron" { Err("there is no iron".into()) } else { Ok(task.to_uppercase()) }
}

#[tokio::main]
async fn main() -> Result<()> {
    let server = std::env::args().nth(1).unwrap_or("127.0.0.1:7238".into());
    let map = Clerk::connect(&[server.parse()?], &ConnectOptions::default())?;
    let map = map.within("queue/").with_deadline(Duration::from_secs(600)); // outlasts an outage
    let queue = Queue::open(map).await?;
    for (task, delay) in [("wash", 0), ("dry", 0), ("iron", 0), ("fold", 2)] {
        queue.submit(task, Duration::from_secs(delay), Duration::from_secs(3)).await?;
    }

    loop {
        let Some((slot, job)) = queue.take().await? else {
            tokio::time::sleep(Duration::from_millis(200)).await;
            continue;
        };
        let outcome = run(&job.task).await;
        if !queue.finish(slot, job, outcome).await? {
            println!("too late: the lease ran out");
        }
    }
}
