//! A private map beside embedded engines: `private-load raftmap|guest|fjall|redb|lmdb DIR read|write|rare|load|open|sizes|idle`.
//!
//! Keys have 16 bytes, values 256, and every write is synced. Each read of an engine has a transaction of its own, and copies
//! no value, but a scan reads each byte. The result is one JSON line. CPU time is that of the whole process.

mod engines;
mod guest;
mod lmdb;

use std::hint::black_box;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
type Key = [u8; 16];
type Figures = Vec<(&'static str, f64)>;

/// It does not compress by itself.
const VALUE: [u8; 256] = {
    let (mut value, mut at) = ([0; 256], 0);
    while at < value.len() {
        value[at] = (at * 167) as u8;
        at += 1;
    }
    value
};
const PAIRS: u64 = 100_000;

/// A durable ordered map. Dropping it closes it.
trait Engine: Sized + Sync {
    fn open(dir: &Path) -> Result<Self>;
    fn put(&self, key: &Key, value: &[u8]) -> Result<()>;
    /// Stores `value` under each key, in the engine's fastest way that ends with all on disk.
    fn load(&self, keys: impl Iterator<Item = Key>, value: &[u8]) -> Result<()>;
    /// The length of the value.
    fn get(&self, key: &Key) -> Result<usize>;
    /// Passes the values of up to `limit` pairs to [`read_all`], from this key on, and adds up the results.
    fn scan(&self, from: &Key, limit: usize) -> Result<usize>;

    /// Counts a range of ten keys. An engine without a call for that reads them.
    fn count_ten(&self, from: &Key) -> Result<usize> {
        Ok(self.scan(from, 10)? / VALUE.len())
    }
}

/// Reads each byte of `value`, and returns its length.
fn read_all(value: &[u8]) -> usize {
    black_box(value.iter().fold(0, |sum, byte| sum ^ byte));
    value.len()
}

fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [engine, dir, load] = args.as_slice() else {
        return Err(
            "private-load raftmap|guest|fjall|redb|lmdb DIR read|write|rare|load|open|sizes|idle".into()
        );
    };
    std::fs::create_dir_all(dir)?;
    let figures = match engine.as_str() {
        "raftmap" => run::<raftmap::blocking::Map>(dir.as_ref(), load)?,
        "guest" => run::<guest::Guest>(dir.as_ref(), load)?,
        "host" => return guest::host(dir.as_ref()),
        "fjall" => run::<engines::Fjall>(dir.as_ref(), load)?,
        "redb" => run::<redb::Database>(dir.as_ref(), load)?,
        "lmdb" => run::<lmdb::Lmdb>(dir.as_ref(), load)?,
        other => return Err(format!("unknown engine {other}").into()),
    };
    let fields: Vec<String> =
        figures.iter().map(|(name, figure)| format!("\"{name}\":{figure:.2}")).collect();
    println!("{{{}}}", fields.join(","));
    Ok(())
}

fn run<E: Engine>(dir: &Path, load: &str) -> Result<Figures> {
    match load {
        "read" => read(&filled::<E>(dir)?),
        "write" => write(&filled::<E>(dir)?, Duration::ZERO, Duration::from_secs(2)),
        "rare" => write(&filled::<E>(dir)?, Duration::from_millis(100), Duration::from_secs(5)),
        "load" => bulk_load::<E>(dir),
        "open" => reopen::<E>(dir),
        "sizes" => open_at_sizes::<E>(dir),
        "idle" => idle::<E>(dir),
        other => Err(format!("unknown load {other}").into()),
    }
}

fn filled<E: Engine>(dir: &Path) -> Result<E> {
    let engine = E::open(dir)?;
    engine.load((0..PAIRS).map(key), &VALUE)?;
    // Background work that the load has started is not part of the figures.
    std::thread::sleep(Duration::from_secs(1));
    Ok(engine)
}

fn read(engine: &impl Engine) -> Result<Figures> {
    let get = |key: &Key| expect(engine.get(key)?, 1);
    mean_ns(1, get)?;
    let one = mean_ns(2, get)?;
    let two = std::thread::scope(|scope| {
        let other = scope.spawn(|| mean_ns(3, get));
        Ok::<_, Box<dyn std::error::Error + Send + Sync>>([
            mean_ns(4, get)?,
            other.join().map_err(|_| "panic")??,
        ])
    })?;
    let whole = mean_ns(5, |_| expect(engine.scan(&key(0), usize::MAX)?, PAIRS as usize))?;
    let ten = mean_ns(6, |from| expect(engine.scan(from, 10)?, 10))?;
    let count = mean_ns(7, |from| expect(engine.count_ten(from)? * VALUE.len(), 10))?;
    Ok(vec![
        ("get_ns", one),
        ("two_threads", one / two[0] + one / two[1]),
        ("scan_ns", whole / PAIRS as f64),
        ("ten_ns", ten),
        ("count_ns", count),
    ])
}

/// Puts for the time `length`, with a `pause` after each put.
fn write(engine: &impl Engine, pause: Duration, length: Duration) -> Result<Figures> {
    let (mut keys, mut value, mut times) = (random_keys(1), VALUE, Vec::new());
    let (begun, cpu) = (Instant::now(), cpu_time());
    while begun.elapsed() < length {
        value[..8].copy_from_slice(&times.len().to_le_bytes());
        let (key, begun) = (keys(), Instant::now());
        engine.put(&key, &value)?;
        times.push(begun.elapsed());
        std::thread::sleep(pause);
    }
    let cpu = (cpu_time() - cpu) / times.len() as u32;
    times.sort_unstable();
    Ok(vec![("p50_us", micros(times[times.len() / 2])), ("cpu_us", micros(cpu))])
}

/// Includes the close, so that no work is left to a background thread.
fn bulk_load<E: Engine>(dir: &Path) -> Result<Figures> {
    const LOADED: u64 = 1_000_000;
    let (begun, cpu) = (Instant::now(), cpu_time());
    let engine = E::open(dir)?;
    engine.load((0..LOADED).map(key), &VALUE)?;
    expect(engine.get(&key(LOADED - 1))?, 1)?;
    drop(engine);
    Ok(vec![("cpu_ms", micros(cpu_time() - cpu) / 1e3), ("wall_ms", micros(begun.elapsed()) / 1e3)])
}

fn reopen<E: Engine>(dir: &Path) -> Result<Figures> {
    const RUNS: u32 = 20;
    let run = || E::open(dir)?.put(&key(0), &VALUE);
    run()?;
    let (begun, cpu, written) = (Instant::now(), cpu_time(), proc_field("/proc/self/io", "wchar:")?);
    (0..RUNS).try_for_each(|_| run())?;
    Ok(vec![
        ("cpu_us", micros((cpu_time() - cpu) / RUNS)),
        ("wall_us", micros(begun.elapsed() / RUNS)),
        ("written_kib", (proc_field("/proc/self/io", "wchar:")? - written) as f64 / 1024.0 / f64::from(RUNS)),
        ("directory_kib", allocated(dir)? as f64 / 1024.0),
    ])
}

/// Grows one map. At each size, takes the median CPU time of an open, one get and a close.
fn open_at_sizes<E: Engine>(dir: &Path) -> Result<Figures> {
    const SIZES: [(&str, u64); 3] = [("100k_ms", 100_000), ("1m_ms", 1_000_000), ("10m_ms", 10_000_000)];
    const RUNS: usize = 5;

    let (mut figures, mut pairs) = (Vec::new(), 0);
    for (name, size) in SIZES {
        E::open(dir)?.load((pairs..size).map(key), &VALUE)?;
        pairs = size;

        let mut times = Vec::new();
        for _ in 0..RUNS {
            let cpu = cpu_time();
            expect(E::open(dir)?.get(&key(7))?, 1)?;
            times.push(cpu_time() - cpu);
        }
        times.sort_unstable();
        figures.push((name, micros(times[RUNS / 2]) / 1e3));
    }
    Ok(figures)
}

/// Counts the main thread among the threads, but not its sleep among the wake-ups.
fn idle<E: Engine>(dir: &Path) -> Result<Figures> {
    const SECONDS: u64 = 5;
    let switches = || -> Result<Vec<u64>> {
        let threads = std::fs::read_dir("/proc/self/task")?;
        threads.map(|thread| proc_field(thread?.path().join("status"), "voluntary_ctxt_switches:")).collect()
    };
    let engine = E::open(dir)?;
    engine.put(&key(0), &VALUE)?;
    std::thread::sleep(Duration::from_secs(3));
    let before: u64 = switches()?.iter().sum();
    std::thread::sleep(Duration::from_secs(SECONDS));
    let after = switches()?;
    let wake_ups = after.iter().sum::<u64>().checked_sub(before + 1).ok_or("a thread ended meanwhile")?;
    Ok(vec![("wake_ups", wake_ups as f64 / SECONDS as f64), ("threads", after.len() as f64)])
}

/// The mean time of `call` on random keys, over half a second.
fn mean_ns(seed: u64, call: impl Fn(&Key) -> Result<()>) -> Result<f64> {
    let (mut keys, begun, mut calls) = (random_keys(seed), Instant::now(), 0_u32);
    while begun.elapsed() < Duration::from_millis(500) {
        let batch = calls.clamp(1, 1_000);
        (0..batch).try_for_each(|_| call(black_box(&keys())))?;
        calls += batch;
    }
    Ok(begun.elapsed().as_nanos() as f64 / f64::from(calls))
}

fn expect(bytes: usize, values: usize) -> Result<()> {
    if bytes == values * VALUE.len() {
        Ok(())
    } else {
        Err(format!("{bytes} bytes for {values} values").into())
    }
}

fn key(mut number: u64) -> Key {
    let mut key = *b"key-000000000000";
    for digit in key[4..].iter_mut().rev() {
        (*digit, number) = (b'0' + (number % 10) as u8, number / 10);
    }
    key
}

/// At least ten pairs follow each.
fn random_keys(seed: u64) -> impl FnMut() -> Key {
    let mut random = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    move || {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        key(random % (PAIRS - 10))
    }
}

fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

fn micros(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}

fn proc_field(path: impl AsRef<Path>, name: &str) -> Result<u64> {
    let text = std::fs::read_to_string(path)?;
    Ok(text.lines().find_map(|line| line.strip_prefix(name)).ok_or("no such field")?.trim().parse()?)
}

/// The disk space of the files below `path`.
fn allocated(path: &Path) -> Result<u64> {
    if !path.is_dir() {
        return Ok(std::os::unix::fs::MetadataExt::blocks(&path.metadata()?) * 512);
    }
    std::fs::read_dir(path)?.map(|entry| allocated(&entry?.path())).sum()
}
