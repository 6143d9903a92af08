//! One phase of `benches/large.py`: `large-load raftmap|fjall|redb DIR PHASE NAME=NUMBER...`. The result is one JSON line.
//!
//! The names are the fields of [`Settings`]. The phase `load` makes the map that the others use.

mod engines;
mod keys;
mod loads;
mod meter;
mod pairs;
mod turns;
mod zipfian;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use raftmap::blocking::Map;

use engines::Engine;
use keys::KeyKind;
use pairs::Result;

type Figures = Vec<(String, f64)>;

struct Settings {
    dir: PathBuf,
    pairs: u64,
    /// Random with `random_keys=1`, which only the phases `load` and `overwrite` follow.
    keys: KeyKind,
    /// The limit of the process, in bytes.
    memory: u64,
    /// The cache of fjall or redb, in bytes.
    cache: u64,
    warm_up: Duration,
    seconds: Duration,
    /// The turns of the lock, or the items of the queue.
    count: u64,
}

fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [engine, dir, phase, numbers @ ..] = args.as_slice() else {
        return Err("large-load raftmap|fjall|redb DIR PHASE NAME=NUMBER...".into());
    };
    let numbers: BTreeMap<&str, &str> = numbers.iter().filter_map(|word| word.split_once('=')).collect();
    let number = |name: &str| -> Result<f64> { Ok(numbers.get(name).ok_or(format!("no {name}="))?.parse()?) };
    let pairs = number("pairs")? as u64;
    let settings = Settings {
        dir: dir.into(),
        pairs,
        keys: if number("random_keys")? == 0.0 { KeyKind::Numbered } else { KeyKind::random(pairs) },
        memory: number("memory")? as u64,
        cache: number("cache")? as u64,
        warm_up: Duration::try_from_secs_f64(number("warm_up")?)?,
        seconds: Duration::try_from_secs_f64(number("seconds")?)?,
        count: number("count")? as u64,
    };
    std::fs::create_dir_all(dir)?;
    let mut figures = match (engine.as_str(), phase.as_str()) {
        ("raftmap", "disk") => loads::overwrite_twice(&settings)?,
        ("raftmap", "few") => loads::overwrite_few(&settings)?,
        ("raftmap", "lock") => turns::lock(&settings)?,
        ("raftmap", "queue") => turns::queue(&settings)?,
        ("raftmap", "overwrite") => loads::overwrite_by_clerks(&settings)?,
        ("fjall", "overwrite") => loads::overwrite_in_groups::<engines::Fjall>(&settings)?,
        ("redb", "overwrite") => loads::overwrite_in_groups::<redb::Database>(&settings)?,
        ("raftmap", _) => run::<Map>(phase, &settings)?,
        ("fjall", _) => run::<engines::Fjall>(phase, &settings)?,
        ("redb", _) => run::<redb::Database>(phase, &settings)?,
        (other, _) => return Err(format!("unknown engine {other}").into()),
    };
    figures.push(("resident".into(), meter::peak_resident()? as f64));
    let fields: Vec<String> =
        figures.iter().map(|(name, figure)| format!("\"{name}\":{figure:.4}")).collect();
    println!("{{{}}}", fields.join(","));
    Ok(())
}

fn run<E: Engine>(phase: &str, settings: &Settings) -> Result<Figures> {
    let (engine, pairs) = (E::open(settings)?, settings.pairs);
    meter::rest(meter::SHORT_REST)?;
    match phase {
        "load" => loads::load(&engine, settings),
        "scan" => loads::scan(&engine, settings),
        "uniform" => loads::gets(&engine, settings, |random| random % pairs),
        "zipfian" => loads::gets(&engine, settings, zipfian::scrambled_zipfian_sampler(pairs)),
        other => Err(format!("unknown phase {other}").into()),
    }
}
