//! Configuration that every process mirrors.
//!
//! Beside `raftmap serve`: `cargo run --example config`, or with a member's address as its argument.

#![allow(clippy::print_stdout, reason = "an example prints")]

use std::time::Duration;

use raftmap::{Clerk, ConnectOptions, Keys};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let server = std::env::args().nth(1).unwrap_or("127.0.0.1:7238".into());
    let map = Clerk::connect(&[server.parse()?], &ConnectOptions::default())?;
    let map = map.with_deadline(Duration::from_secs(60)); // outlasts a short outage
    let mut config = map.mirror(Keys::prefix("config/")).await?; // has everything when it returns
    loop {
        let now = config.view()?; // all keys as one transaction left them
        let level = now.get("config/log-level").map(|found| found.value.clone());
        println!("log level {:?}, {} settings, as of {}", level, now.iter().count(), now.index());
        for change in config.changed().await?.changes {
            println!("{:?}: {:?} -> {:?}", change.key, change.before, change.now);
        }
    }
}
