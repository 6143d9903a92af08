//! A work queue with a delayed job and retries, whose results are stored exactly once.
//!
//! Beside `raftmap serve`: `cargo run --example queue`, or with a member's address as its argument. Each process pushes four jobs
//! and then works, so start several, and kill one.

#![allow(clippy::print_stdout, reason = "an example prints")]

use std::time::Duration;

use raftmap::{Clerk, ConnectOptions, Error, Result, Transaction};

#[derive(serde::Serialize, serde::Deserialize)]
struct Chore {
    task: String,
    /// The process that has asked for it.
    owner: u32,
}

async fn run(task: &str) -> Option<String> {
    println!("working on {task}");
    tokio::time::sleep(Duration::from_millis(500)).await;
    (task != "iron").then(|| task.to_uppercase())
}

#[tokio::main]
async fn main() -> Result<()> {
    let server = std::env::args().nth(1).unwrap_or("127.0.0.1:7238".into());
    let map = Clerk::connect(&[server.parse()?], &ConnectOptions::default())?;
    let map = map.with_deadline(Duration::from_secs(600)); // outlasts an outage
    let chores = map.queue("chores").typed::<Chore>().with_ttl(Duration::from_secs(3)).with_attempts(3);

    for (task, delay) in [("wash", 0), ("dry", 0), ("iron", 0), ("fold", 2)] {
        let chore = Chore { task: task.into(), owner: std::process::id() };
        chores.push_after(&chore, Duration::from_secs(delay)).await?;
    }

    loop {
        let job = chores.take().await?;
        let Chore { task, owner } = job.value();
        let ended = match run(task).await {
            Some(result) => {
                job.done_with(Transaction::new().put(format!("done/{owner}/{task}"), result)).await.map(drop)
            }
            // There is no iron. After its third attempt, the job is set aside.
            None => job.retry_after(Duration::from_secs(1)).await,
        };

        match ended {
            Err(Error::JobLost) => println!("too late: another worker has the job"),
            ended => ended?,
        }
    }
}
