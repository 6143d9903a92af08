//! A Rust program shares a counter and a lock with Python programs, until one of them sets the key `stop`.
//!
//! ```sh
//! cargo run --example beside_python -- data/map
//! python -c 'import raftmap; print(raftmap.open("data/map").incr("hits"))'    # in another terminal
//! python -c 'import raftmap; raftmap.open("data/map")["stop"] = True'
//! ```

#![allow(clippy::print_stdout, reason = "an example prints what it shows")]

use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::{OpenOptions, Transaction};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = std::env::args().nth(1).unwrap_or_else(|| "data/map".into());
    // Python opens every map with this option.
    let map = Map::open_with(dir, OpenOptions::new().shared())?;
    let lease = map.lease(Duration::from_secs(60))?;

    while map.get("stop")?.is_none() {
        // A counter is a decimal number, which is also JSON. So this is Python's `m.incr("hits")`.
        println!("{}", map.add("hits", 1)?);

        // This is Python's `m.lock("total")`.
        let lock = lease.lock("total")?;
        let total: u64 = match map.get("total")? {
            Some(found) => String::from_utf8_lossy(&found.value).parse()?,
            None => 0,
        };
        map.apply(Transaction::new().when(lock.held()).put("total", (total + 1).to_string()))?;
        lock.release()?;
    }
    Ok(lease.release_all()?)
}
