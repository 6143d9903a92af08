//! Service discovery: each process registers itself and follows the others.
//!
//! Beside `raftmap serve`: `cargo run --example discovery`, or with a member's address as its argument.

#![allow(clippy::print_stdout, reason = "an example prints")]

use raftmap::{Clerk, ConnectOptions, Keys};
use std::time::Duration;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let server = std::env::args().nth(1).unwrap_or("127.0.0.1:7238".into());
    let map = Clerk::connect(&[server.parse()?], &ConnectOptions::default())?;
    let map = map.with_deadline(Duration::from_secs(60)); // outlasts a short outage
    // Expires 10 s after this process dies, and is stored again after a longer outage.
    let _here = map.register("web/a", "10.0.0.7:80", Duration::from_secs(10)).await?;
    let mut web = map.mirror(Keys::prefix("web/")).await?;
    loop {
        for (name, address) in web.view()?.iter() {
            println!("{} at {:?}", String::from_utf8_lossy(name), address.value);
        }
        println!("{} servers came, left or moved", web.changed().await?.changes.len());
    }
}
