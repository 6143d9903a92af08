//! The loads of `benches/sharing.py`: `shared-load ROW SYSTEM DIR` prints one figure. It starts itself as the other processes.

use std::io::{BufRead, BufReader, Lines, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use raftmap::OpenOptions;
use raftmap::blocking::Map;
use raftmap::storage::random::SplitMix64;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const PAIRS: u64 = 100_000;
const VALUE_BYTES: usize = 256;
const WRITERS: usize = 8;
const BUSY_WRITERS: u64 = 3;
const LOAD_TIME: Duration = Duration::from_secs(2);

fn main() -> Result<()> {
    let args = Vec::from_iter(std::env::args().skip(1));
    let [row, system, dir] = args.as_slice() else { return Err("shared-load ROW SYSTEM DIR".into()) };
    let dir = Path::new(dir);
    let figure = match (row.as_str(), system.as_str()) {
        ("own-get", _) => gets(&filled(dir, system)?)?,
        ("own-put", _) => puts(&filled(dir, system)?)?,
        ("slow-get", "idle") => slow_get(&filled(dir, "shared")?, 0)?,
        ("slow-get", "sync") => syncs(dir)?,
        ("slow-get", _) => slow_get(&filled(dir, system)?, BUSY_WRITERS)?,
        ("writers", _) => writers(dir, system)?,
        ("takeover", _) => takeover(dir, system)?,
        ("host", _) => return host(dir),
        ("writer", _) => return writer(dir, system),
        _ => return Err(format!("unknown row {row}").into()),
    };
    println!("{figure}");
    Ok(())
}

/// Another process, once it has said that it is ready. It is killed when this is dropped.
struct Helper {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Helper {
    fn start(role: &str, system: &str, dir: &Path) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        let mut child = command.args([role, system]).arg(dir).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let lines = BufReader::new(child.stdout.take().ok_or("no output")?).lines();
        let mut helper = Self { child, lines };
        helper.read_line()?;
        Ok(helper)
    }

    fn read_line(&mut self) -> Result<String> {
        Ok(self.lines.next().ok_or("a helper has ended")??)
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        let _ended_already = self.child.kill();
        let _reaped = self.child.wait();
    }
}

fn say_and_wait(line: impl std::fmt::Display) {
    println!("{line}");
    let _next = std::io::stdin().lines().next();
}

fn key(number: u64) -> String {
    format!("{:016}", number % PAIRS)
}

fn value(random: &mut SplitMix64) -> Vec<u8> {
    Vec::from_iter((0..VALUE_BYTES / 8).flat_map(|_| random.draw().to_le_bytes()))
}

fn open(dir: &Path, system: &str) -> Result<Map> {
    Ok(Map::open_with(dir, if system == "shared" { OpenOptions::new().shared() } else { OpenOptions::new() })?)
}

fn filled(dir: &Path, system: &str) -> Result<Map> {
    let map = open(dir, system)?;
    let mut random = SplitMix64(1);
    map.load((0..PAIRS).map(|number| (key(number), value(&mut random))))?;
    Ok(map)
}

/// The median microseconds of a call, timed in groups of `group`.
fn median_time(group: u32, mut call: impl FnMut() -> Result<()>) -> Result<f64> {
    let mut times = Vec::new();
    let end = Instant::now() + LOAD_TIME;
    while Instant::now() < end {
        let began = Instant::now();
        for _ in 0..group {
            call()?;
        }
        times.push(began.elapsed());
    }
    times.sort_unstable();
    Ok(times[times.len() / 2].as_secs_f64() * 1e6 / f64::from(group))
}

fn gets(map: &Map) -> Result<f64> {
    let mut random = SplitMix64(2);
    median_time(1_000, || Ok(map.get(key(random.draw()))?.map(drop).ok_or("a key is missing")?))
}

fn puts(map: &Map) -> Result<f64> {
    let mut random = SplitMix64(3);
    median_time(1, || Ok(map.put(key(random.draw()), value(&mut random)).map(drop)?))
}

/// The 99th percentile of a get in microseconds, while `writers` other threads put without a pause.
fn slow_get(map: &Map, writers: u64) -> Result<f64> {
    let has_ended = AtomicBool::new(false);
    let write = |seed| -> raftmap::Result<()> {
        let mut random = SplitMix64(seed);
        while !has_ended.load(Ordering::Relaxed) {
            map.put(key(random.draw()), value(&mut random))?;
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..writers).map(|seed| scope.spawn(move || write(seed))));
        let times = spaced_gets(map);
        has_ended.store(true, Ordering::Relaxed);
        for thread in threads {
            thread.join().map_err(|_| "a writer has panicked")??;
        }

        let mut times = times?;
        times.sort_unstable();
        Ok(times[times.len() * 99 / 100].as_secs_f64() * 1e6)
    })
}

/// Times gets with pauses between them. Without pauses, a thousand quick gets would hide each one that waits.
fn spaced_gets(map: &Map) -> Result<Vec<Duration>> {
    let mut random = SplitMix64(2);
    let mut times = Vec::new();
    let end = Instant::now() + LOAD_TIME;
    while Instant::now() < end {
        std::thread::sleep(Duration::from_micros(random.draw() % 500));
        let key = key(random.draw());
        let began = Instant::now();
        map.get(key)?.ok_or("a key is missing")?;
        times.push(began.elapsed());
    }
    Ok(times)
}

/// The median microseconds of overwriting a value's bytes in a file, and syncing them.
fn syncs(dir: &Path) -> Result<f64> {
    let file = std::fs::File::create(dir.join("synced"))?;
    median_time(1, || {
        file.write_all_at(&[1; VALUE_BYTES], 0)?;
        Ok(file.sync_data()?)
    })
}

fn host(dir: &Path) -> Result<()> {
    let _map = filled(dir, "shared")?;
    say_and_wait("ready");
    Ok(())
}

fn sqlite(dir: &Path) -> Result<rusqlite::Connection> {
    let database = rusqlite::Connection::open(dir.join("sqlite"))?;
    database.busy_timeout(Duration::from_secs(60))?;
    database.execute_batch(
        "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;
         CREATE TABLE IF NOT EXISTS map (key TEXT PRIMARY KEY, value BLOB) WITHOUT ROWID",
    )?;
    Ok(database)
}

const SQLITE_PUT: &str = "INSERT OR REPLACE INTO map VALUES (?1, ?2)";

/// The puts a second of all writers.
fn writers(dir: &Path, system: &str) -> Result<f64> {
    if system == "sqlite" {
        let mut database = sqlite(dir)?;
        let filling = database.transaction()?;
        let mut random = SplitMix64(1);
        for number in 0..PAIRS {
            filling.prepare_cached(SQLITE_PUT)?.execute((key(number), value(&mut random)))?;
        }
        filling.commit()?;
    } else {
        filled(dir, system)?.close()?;
    }
    let mut helpers = (0..WRITERS).map(|_| Helper::start("writer", system, dir)).collect::<Result<Vec<_>>>()?;
    for helper in &mut helpers {
        helper.child.stdin.as_mut().ok_or("no input")?.write_all(b"\n")?;
    }
    let counts = helpers.iter_mut().map(|helper| Ok(helper.read_line()?.parse::<f64>()?));
    Ok(counts.sum::<Result<f64>>()? / LOAD_TIME.as_secs_f64())
}

fn writer(dir: &Path, system: &str) -> Result<()> {
    let put: Box<dyn Fn(String, Vec<u8>) -> Result<()>> = if system == "sqlite" {
        let database = sqlite(dir)?;
        Box::new(move |key, value| Ok(database.prepare_cached(SQLITE_PUT)?.execute((key, value)).map(drop)?))
    } else {
        let map = open(dir, system)?;
        Box::new(move |key, value| Ok(map.put(key, value).map(drop)?))
    };
    say_and_wait("ready");
    let mut random = SplitMix64(std::process::id().into());
    let end = Instant::now() + LOAD_TIME;
    let mut count = 0;
    while Instant::now() < end {
        put(key(random.draw()), value(&mut random))?;
        count += 1;
    }
    say_and_wait(count);
    Ok(())
}

/// Milliseconds from the kill of a host to a guest's next write. For a private map, those of an open after that kill.
fn takeover(dir: &Path, system: &str) -> Result<f64> {
    let mut host = Helper::start("host", "shared", dir)?;
    if system != "shared" {
        drop(host);
        let began = Instant::now();
        let _map = open(dir, system)?;
        return Ok(began.elapsed().as_secs_f64() * 1e3);
    }
    let guest = open(dir, system)?;
    guest.put("before", "")?;
    let began = Instant::now();
    host.child.kill()?;
    guest.put("after", "")?;
    Ok(began.elapsed().as_secs_f64() * 1e3)
}
