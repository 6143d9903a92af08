//! Money from one key to another; `raftmap put alice 100` gives her some.
//!
//! Beside `raftmap serve`: `cargo run --example transfer`, or with a member's address as its argument.

#![allow(clippy::print_stdout, reason = "an example prints")]

use std::time::Duration;

use raftmap::{Attempt, Clerk, ConnectOptions};

type Any = Box<dyn std::error::Error>;

#[tokio::main]
async fn main() -> Result<(), Any> {
    let server = std::env::args().nth(1).unwrap_or("127.0.0.1:7238".into());
    let map = Clerk::connect(&[server.parse()?], &ConnectOptions::default())?;
    let map = map.with_deadline(Duration::from_secs(60)); // outlasts a short outage
    let left = map.transact(|t| async move {
        let (alice, bob) = (balance(&t, "alice").await?, balance(&t, "bob").await?);
        if alice < 10 {
            return Err("alice has too little".into()); // nothing is written
        }
        t.put("alice", (alice - 10).to_string());
        t.put("bob", (bob + 10).to_string());
        Ok::<_, Any>(alice - 10)
    });
    println!("alice has {} left", left.await?);
    Ok(())
}

async fn balance(t: &Attempt, name: &str) -> Result<i64, Any> {
    Ok(t.get(name).await?.map_or(Ok(0), |found| String::from_utf8_lossy(&found.value).parse())?)
}
