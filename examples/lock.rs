//! A job under a lock.
//!
//! Beside `raftmap serve`: `cargo run --example lock`, or with a member's address as its argument.

#![allow(clippy::print_stdout, reason = "an example prints")]

use raftmap::{Clerk, ConnectOptions, Transaction};
use std::time::Duration;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let server = std::env::args().nth(1).unwrap_or("127.0.0.1:7238".into());
    let map = Clerk::connect(&[server.parse()?], &ConnectOptions::default())?;
    let map = map.with_deadline(Duration::from_secs(60)); // outlasts a short outage
    let lease = map.lease(Duration::from_secs(10)).await?;
    let lock = lease.lock("jobs/report").await?; // waits for its turn
    let work = async { format!("written under token {}", lock.token()) };
    tokio::select! {
        report = work => {
            // Stored only if the lock is still held at that log index.
            let store = Transaction::new().when(lock.held()).put("report", report);
            println!("{:?}", map.commit(store).await?);
        }
        () = lock.lost() => println!("stopped: somebody else may hold the lock by now"),
    }
    Ok(lock.release().await?)
}
