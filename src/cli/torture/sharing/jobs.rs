//! The work queue of `raftmap torture --shared`: each job takes effect exactly once, and none is lost or stuck.
//!
//! A push stores a *receipt*, a key that is named in the job's value. The job is finished on the condition that its receipt
//! is there, and deletes it. So a second effect fails, and a lost job leaves its receipt.

use std::time::Duration;

use raftmap::queue::{Counts, Job, Queue};
use raftmap::{Clerk, Condition, Error, Keys, Transaction};

use crate::cli::exit::CliFailure;

const RECEIPT_PREFIX: &str = "receipt/";
/// The number of finished jobs.
pub(super) const FINISHED_KEY: &str = "finished jobs";
/// How long a worker holds a job. Kills and pauses then fall within a hold.
const WORK_TIME: Duration = Duration::from_millis(10);
/// How long the last check waits for a job whose worker was killed.
const STUCK_AFTER: Duration = Duration::from_secs(60);

fn queue_of(map: &Clerk) -> Queue {
    map.queue("jobs").with_ttl(Duration::from_secs(1)).with_attempts(u32::MAX)
}

/// Pushes a job, and takes and finishes the first one. Repeats until a call or a check fails.
pub(super) async fn push_and_finish(map: &Clerk, worker: u64) -> Result<(), CliFailure> {
    let queue = queue_of(map);
    for number in 0_u64.. {
        let receipt = format!("{RECEIPT_PREFIX}{worker}/{number}");
        map.apply(Transaction::new().put(&receipt, "").push_job(&queue, &receipt)?).await?;
        let job = queue.take().await?;
        tokio::time::sleep(WORK_TIME).await;
        finish(&job).await?;
    }
    Ok(())
}

/// Finishes the jobs that the workers have left. Fails if one is lost or stuck.
pub(super) async fn finish_all(map: &Clerk) -> Result<(), CliFailure> {
    let queue = queue_of(map);
    while queue.counts().await? != Counts::default() {
        let job = queue.take_timeout(STUCK_AFTER).await?;
        finish(&job.ok_or_else(|| CliFailure::not_done("a job is stuck in its queue"))?).await?;
    }

    match map.count(Keys::prefix(RECEIPT_PREFIX)).await? {
        0 => Ok(()),
        lost => Err(CliFailure::not_done(format!("{lost} jobs were lost"))),
    }
}

async fn finish(job: &Job) -> Result<(), CliFailure> {
    let receipt = job.value();
    let effect = Transaction::new().when(Condition::present(receipt)).delete(receipt).add(FINISHED_KEY, 1);
    match job.done_with(effect).await {
        // A worker that was paused may have lost its job.
        Ok(_) | Err(Error::JobLost) => Ok(()),
        Err(Error::Unmet { .. }) => Err(CliFailure::not_done(format!(
            "the job {} came back after its effect",
            receipt.escape_ascii()
        ))),
        Err(error) => Err(error.into()),
    }
}
