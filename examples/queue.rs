//! A job queue. A dead worker's job is given to another worker, and each job is finished exactly once.
//!
//! Beside `raftmap serve`: `cargo run --example queue`, or with a member's address as its argument. Each process submits three jobs
//! and then works, so start several, and kill one.

#![allow(clippy::print_stdout, reason = "an example prints")]

use raftmap::{Clerk, Condition, ConnectOptions, Error, Keys, Transaction};
use std::time::Duration;

/// How long the job of a dead worker stays claimed.
const TTL: Duration = Duration::from_secs(3);

/// Runs jobs for ever. A job may run again if its worker dies or stalls, but only one result is stored.
async fn work(queue: &Clerk, run: impl AsyncFn(&[u8]) -> Vec<u8>) -> Result<(), Error> {
    let lease = queue.lease(TTL).await?;
    let mut open = queue.mirror(Keys::prefix("open/")).await?;
    loop {
        let view = open.view();
        for (job, task) in view.range(Keys::prefix("open/jobs/")) {
            let id = job.slice("open/jobs/".len()..);
            // The claim disappears with its worker, which wakes the others.
            let Some(claim) = lease.claim([&b"open/claims/"[..], &id].concat(), "").await? else { continue };
            if queue.get(job).await?.is_some() {
                let (done, result) = ([&b"done/"[..], &id].concat(), run(&task.value).await);
                let finish = Transaction::new().when(claim.held()).when(Condition::present(job));
                // Unmet: this worker stalled, and the job is another's by now.
                let _unmet = queue.commit(finish.delete(job).put(done, result)).await?;
            }
        }
        // The timeout is for a claim that came and went unseen, as this worker's own does while it stalls.
        tokio::time::timeout(TTL, open.changed()).await.ok().transpose()?;
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let server = std::env::args().nth(1).unwrap_or("127.0.0.1:7238".into());
    let map = Clerk::connect(&[server.parse()?], &ConnectOptions::default())?;
    let queue = map.within("queue/").with_deadline(Duration::from_secs(600)); // outlasts an outage
    for task in ["wash", "dry", "fold"] {
        queue.push("open/jobs/", task).await?;
    }
    let shout = async |task: &[u8]| {
        println!("working on {}", task.escape_ascii());
        tokio::time::sleep(Duration::from_millis(500)).await;
        task.to_ascii_uppercase()
    };
    Ok(work(&queue, shout).await?)
}
