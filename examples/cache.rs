//! A cache whose entries expire.
//!
//! Beside `raftmap serve`: `cargo run --example cache`, or with a member's address as its argument.

#![allow(clippy::print_stdout, reason = "an example prints")]

use raftmap::{Clerk, ConnectOptions};
use std::time::Duration;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let server = std::env::args().nth(1).unwrap_or("127.0.0.1:7238".into());
    let map = Clerk::connect(&[server.parse()?], &ConnectOptions::default())?;
    let map = map.with_deadline(Duration::from_secs(60)); // outlasts a short outage
    println!("{}", cached_page(&map, "/home").await?);
    Ok(())
}

async fn cached_page(map: &Clerk, path: &str) -> raftmap::Result<String> {
    let key = format!("pages{path}");
    if let Some(found) = map.get(&key).await? {
        return Ok(String::from_utf8_lossy(&found.value).into_owned());
    }
    let made = format!("<h1>{path}</h1>"); // the expensive part
    map.put_for(&key, &made, Duration::from_secs(60)).await?;
    Ok(made)
}
