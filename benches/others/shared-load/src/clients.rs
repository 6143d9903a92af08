//! The loads of `benches/before.py`, which also builds this file with an earlier release. Each prints one JSON line.
//!
//! - `clients-load put|get SERVERS` makes one blocking call at a time, from the first line of its input on.
//! - `clients-load host DIR` puts into a shared map, while two guests read it.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use raftmap::blocking::Map;
use raftmap::storage::random::SplitMix64;
use raftmap::{ConnectOptions, OpenOptions};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const PAIRS: u64 = 100_000;
const LOAD_TIME: Duration = Duration::from_secs(3);

fn main() -> Result<()> {
    let args = Vec::from_iter(std::env::args().skip(1));
    let [load, place] = args.as_slice() else {
        return Err("clients-load put|get SERVERS, or host DIR".into());
    };
    match load.as_str() {
        "host" => host(place),
        "guest" => guest(place),
        "put" | "get" => client(place, load == "put"),
        other => Err(format!("unknown load {other}").into()),
    }
}

fn key(number: u64) -> String {
    format!("key-{:012}", number % PAIRS)
}

fn value(random: &mut SplitMix64) -> Vec<u8> {
    Vec::from_iter((0..32).flat_map(|_| random.draw().to_le_bytes()))
}

fn client(servers: &str, is_put: bool) -> Result<()> {
    let servers = servers.split(',').map(str::parse).collect::<std::result::Result<Vec<_>, _>>()?;
    let map = Map::connect(&servers, &ConnectOptions::default())?;
    map.put(key(0), "")?;
    println!("ready");
    std::io::stdin().read_line(&mut String::new())?;
    measure(&map, is_put)
}

fn host(dir: &str) -> Result<()> {
    let map = Map::open_with(dir, OpenOptions::new().shared())?;
    let mut random = SplitMix64(1);
    map.load((0..PAIRS).map(|number| (key(number), value(&mut random))))?;

    let mut command = Command::new(std::env::current_exe()?);
    command.args(["guest", dir]).stderr(Stdio::null());
    let guests = [command.spawn()?, command.spawn()?];
    std::thread::sleep(LOAD_TIME);
    let measured = measure(&map, true);
    for mut guest in guests {
        guest.kill()?;
        guest.wait()?;
    }
    measured
}

/// Reads the same 200 keys a hundred times a second.
fn guest(dir: &str) -> Result<()> {
    let map = Map::open_with(dir, OpenOptions::new().shared().guest())?;
    loop {
        (0..200).try_for_each(|number| map.get(key(number * 499)).map(drop))?;
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn measure(map: &Map, is_put: bool) -> Result<()> {
    let mut random = SplitMix64(std::process::id().into());
    let mut times = Vec::new();
    let (begun, cpu_before) = (Instant::now(), cpu_micros()?);
    while begun.elapsed() < LOAD_TIME {
        let (key, value, at) = (key(random.draw()), value(&mut random), Instant::now());
        if is_put {
            map.put(key, value).map(drop)?
        } else {
            map.get(key).map(drop)?
        }
        times.push(at.elapsed());
    }

    times.sort_unstable();
    let calls = times.len() as f64;
    let (rate, median) = (calls / begun.elapsed().as_secs_f64(), times[times.len() / 2].as_secs_f64() * 1e6);
    println!(r#"{{"ops_per_s":{rate},"p50_us":{median},"cpu_us":{}}}"#, (cpu_micros()? - cpu_before) / calls);
    Ok(())
}

/// The CPU time of this process, whose kernel counts it in ticks of 10 ms.
fn cpu_micros() -> Result<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let ticks = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2);
    Ok(ticks.map(str::parse::<f64>).sum::<std::result::Result<f64, _>>()? * 1e4)
}
