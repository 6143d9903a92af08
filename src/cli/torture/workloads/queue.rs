//! The workload of a work queue: each job takes effect exactly once, and none is lost or stuck.
//!
//! Each job has a *receipt*, a key that is named in its value. The push adds [`PUSHED`] to the receipt, and the worker that
//! finishes the job adds 1. Workers also retry, release, fail and drop jobs, and those that are set aside are pushed again.

use raftmap::queue::Queue;
use raftmap::storage::random::SplitMix64;
use raftmap::{Clerk, Keys, Transaction};
use tokio::time::sleep;

use super::{CoordinationWorkloads, Problem, WORKLOAD_DEADLINE_AND_TTL, WORKLOAD_STEP_PAUSE, random_stream};

const RECEIPT_PREFIX: &str = "receipt/";
const PUSHED: i64 = 1_000;

fn queue_of(clerk: &Clerk) -> Queue {
    clerk.queue("jobs").with_ttl(WORKLOAD_DEADLINE_AND_TTL).with_attempts(2)
}

impl CoordinationWorkloads {
    /// Pushes jobs until the clients are told to stop. Then waits until the queue is empty, and checks the receipts.
    pub(super) async fn run_queue(&self, seed: u64) -> Result<(), Problem> {
        let [clerk_a, clerk_b] = &self.clerks;
        let workers = async {
            let worker = |clerk, stream| finish_jobs(queue_of(clerk), random_stream(seed, stream));
            tokio::join!(
                worker(clerk_a, 2),
                worker(clerk_a, 3),
                worker(clerk_b, 4),
                revive_jobs(queue_of(clerk_b))
            )
        };
        let pushed = tokio::select! {
            pushed = self.push_jobs_and_wait(clerk_a) => pushed?,
            (never, ..) = workers => never,
        };

        let receipts = loop {
            match clerk_a.range(Keys::prefix(RECEIPT_PREFIX)).into_vec().await {
                Ok(receipts) => break receipts,
                Err(_) => sleep(WORKLOAD_STEP_PAUSE).await,
            }
        };
        if let Some(wrong) = receipts.iter().find(|receipt| receipt.value != (PUSHED + 1).to_string()) {
            let (job, sum) = (wrong.key.escape_ascii(), wrong.value.escape_ascii());
            return Err(format!("a job was lost or took effect twice: {job} is {sum}, not {}", PUSHED + 1));
        }
        if receipts.len() as u64 != pushed {
            return Err(format!("{pushed} jobs were pushed, but {} took effect", receipts.len()));
        }
        self.observations().jobs = pushed;
        Ok(())
    }

    /// Returns the number of pushes, once the clients are told to stop and the queue is empty. Every fourth job is delayed.
    async fn push_jobs_and_wait(&self, clerk: &Clerk) -> Result<u64, Problem> {
        let (queue, mut pushed) = (queue_of(clerk), 0);
        while self.pause_and_is_running().await {
            let receipt = format!("{RECEIPT_PREFIX}{pushed}");
            let delay = WORKLOAD_STEP_PAUSE * if pushed % 4 == 0 { 4 } else { 0 };
            let push = Transaction::new().add(&receipt, PUSHED).push_job_after(&queue, &receipt, delay);
            pushed +=
                u64::from(self.commit(clerk, push.map_err(|error| error.to_string())?).await?.is_some());
        }

        while !queue.counts().await.is_ok_and(|counts| counts == raftmap::queue::Counts::default()) {
            sleep(WORKLOAD_STEP_PAUSE).await;
        }
        Ok(pushed)
    }
}

/// Takes jobs for ever, and finishes most of them. After any error, a job is either finished or comes back.
async fn finish_jobs(queue: Queue, mut random: SplitMix64) -> u64 {
    loop {
        let Ok(job) = queue.take().await else {
            sleep(WORKLOAD_STEP_PAUSE).await;
            continue;
        };

        let _may_come_back = match random.scaled_below(16) {
            0 => continue,
            1 => job.retry().await,
            2 => job.retry_after(WORKLOAD_STEP_PAUSE).await,
            4 => job.release().await,
            5 => job.fail("by chance").await,
            choice => {
                // A slow job is likely to be running when a fault begins.
                sleep(WORKLOAD_STEP_PAUSE * if choice == 3 { 8 } else { 0 }).await;
                job.done_with(Transaction::new().add(job.value(), 1)).await.map(drop)
            }
        };
    }
}

/// Pushes the jobs again that were set aside, for ever.
async fn revive_jobs(queue: Queue) {
    loop {
        sleep(WORKLOAD_STEP_PAUSE * 8).await;
        for failed in queue.failed(usize::MAX).await.unwrap_or_default() {
            let _listed_again_otherwise = failed.push_again().await;
        }
    }
}
