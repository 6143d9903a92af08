//! Worker processes on one machine share a counter, and elect one of them to run a job.
//!
//! ```sh
//! cargo run --example workers -- data/workers    # in several terminals; then kill any of them
//! raftmap get requests --dir data/workers
//! ```
//! A second argument ends the worker after that many requests.

#![allow(clippy::print_stdout, reason = "an example prints what it shows")]

use std::time::Duration;

use raftmap::OpenOptions;
use raftmap::blocking::Map;

fn main() -> raftmap::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let dir = arguments.next().unwrap_or_else(|| "data/workers".into());
    let requests = arguments.next().and_then(|count| count.parse().ok()).unwrap_or(u64::MAX);
    let name = format!("worker {}", std::process::id());

    let map = Map::open_with(dir, OpenOptions::new().shared())?;
    // If this process dies, another one can have its locks after three seconds.
    let lease = map.lease(Duration::from_secs(3))?;
    let mut job = None;
    for _ in 0..requests {
        println!("{name} served request {}", map.add("requests", 1)?);

        job = match job.filter(raftmap::blocking::Lock::is_held) {
            Some(lock) => Some(lock),
            None => lease.try_lock("job")?,
        };
        if job.is_some() {
            println!("{name} is elected, and ran the job: run {}", map.add("job-runs", 1)?);
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    lease.release_all()
}
