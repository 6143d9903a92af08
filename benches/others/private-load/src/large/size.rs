//! The phases of `benches/size.py`: `size-load raftmap|fjall|redb DIR PHASE COUNT [FILE]`.
//!
//! A phase prints one JSON line, and then waits for the driver to kill it. The source also builds against release 0.4.0.

#[expect(dead_code)]
mod pairs;

mod size_deletes;
mod size_documents;
mod size_sessions;

use std::path::Path;

use raftmap::OpenOptions;
use raftmap::blocking::Map;
use rustix::time::{ClockId, clock_gettime};

use crate::pairs::Result;

type Figures = Vec<(&'static str, f64)>;

fn main() -> Result<()> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [engine, dir, phase, count, file @ ..] = &arguments[..] else {
        return Err("usage: size-load ENGINE DIR PHASE COUNT [FILE]".into());
    };
    let (dir, count) = (Path::new(dir), count.parse()?);
    std::fs::create_dir_all(dir)?;
    let figures = match (&engine[..], &phase[..], file) {
        ("raftmap", "load-plain", _) => size_sessions::load(dir, count, false)?,
        ("raftmap", "load-ttl", _) => size_sessions::load(dir, count, true)?,
        ("raftmap", "first-read", _) => size_sessions::read_first(dir, count)?,
        ("raftmap", "put_for" | "touch", _) => size_sessions::renew(dir, count, phase == "touch")?,
        ("redb", "load-ttl", _) => size_sessions::load_redb(dir, count)?,
        ("redb", "put_for" | "touch", _) => size_sessions::renew_in_redb(dir, count, phase == "touch")?,
        ("raftmap", "cost", _) => size_sessions::cost_of_calls(dir, count)?,
        ("raftmap", "documents", [file]) => size_documents::store(dir, file)?,
        ("fjall", "documents", [file]) => size_documents::store_in_fjall(dir, file)?,
        ("raftmap", "delete_all", _) => size_deletes::delete_all(dir, count)?,
        ("raftmap", "heads", _) => size_deletes::read_heads(dir, count)?,
        _ => return Err(format!("{engine} has no phase {phase}").into()),
    };
    let fields = Vec::from_iter(figures.iter().map(|(name, figure)| format!("\"{name}\":{figure}")));
    println!("{{{}}}", fields.join(","));
    std::io::stdin().read_line(&mut String::new())?;
    Ok(())
}

fn open(dir: &Path, memory_mib: u64) -> Result<Map> {
    Ok(Map::open_with(dir, OpenOptions::new().memory(memory_mib << 20))?)
}

/// The microseconds of CPU that the process uses during `work`, for each of `count` operations.
fn cpu_per(count: u64, work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let now = || {
        let time = clock_gettime(ClockId::ProcessCPUTime);
        time.tv_sec as f64 * 1e6 + time.tv_nsec as f64 / 1e3
    };
    let begun = now();
    work()?;
    Ok((now() - begun) / count as f64)
}
