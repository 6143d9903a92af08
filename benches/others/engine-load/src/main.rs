//! Durable writes to an embedded engine: `engine-load fjall|redb|sqlite DIR SECONDS BATCH...`.
//!
//! One thread commits BATCH random puts at a time to a map of 100,000 pairs of 16 + 256 bytes, and syncs each commit: a
//! perfect group commit of BATCH writers. One JSON line for each BATCH: puts per second, and the time of a commit in
//! microseconds, after a second of warming up.

use std::path::Path;
use std::time::{Duration, Instant};

type Failed = Box<dyn std::error::Error>;
/// Stores the value under each key, and returns once all are on disk.
type Commit = Box<dyn FnMut(&[&[u8]], &[u8]) -> Result<(), Failed>>;

const KEYS: usize = 100_000;

fn main() -> Result<(), Failed> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [engine, dir, seconds, batches @ ..] = args.as_slice() else {
        return Err("engine-load fjall|redb|sqlite DIR SECONDS BATCH...".into());
    };
    let mut commit = match engine.as_str() {
        "fjall" => fjall(Path::new(dir))?,
        "redb" => redb(Path::new(dir))?,
        "sqlite" => sqlite(Path::new(dir))?,
        other => return Err(format!("unknown engine {other}").into()),
    };
    let keys: Vec<String> = (0..KEYS).map(|number| format!("key-{number:012}")).collect();
    let keys: Vec<&[u8]> = keys.iter().map(String::as_bytes).collect();
    let mut commit = |keys: &[&[u8]]| commit(keys, values::next_value(256));
    keys.chunks(10_000).try_for_each(&mut commit)?;
    let mut random = 0x9E37_79B9_7F4A_7C15u64;
    let mut draw = || {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        keys[random as usize % KEYS]
    };
    for batch in batches {
        let batch: usize = batch.parse()?;
        let mut run = |seconds: u64| {
            let (start, mut micros) = (Instant::now(), Vec::new());
            while start.elapsed() < Duration::from_secs(seconds) {
                let drawn: Vec<&[u8]> = std::iter::repeat_with(&mut draw).take(batch).collect();
                let begun = Instant::now();
                commit(&drawn)?;
                micros.push(begun.elapsed().as_micros());
            }
            Ok::<_, Failed>(((micros.len() * batch) as f64 / start.elapsed().as_secs_f64(), micros))
        };
        run(1)?;
        let (per_s, mut micros) = run(seconds.parse()?)?;
        micros.sort_unstable();
        let at = |percent: usize| micros[(micros.len() - 1) * percent / 100];
        println!(
            "{{\"batch\":{batch},\"ops_per_s\":{per_s:.0},\"p50_us\":{},\"p99_us\":{}}}",
            at(50),
            at(99)
        );
    }
    Ok(())
}

fn fjall(dir: &Path) -> Result<Commit, Failed> {
    let database = fjall::Database::builder(dir).open()?;
    let map = database.keyspace("map", fjall::KeyspaceCreateOptions::default)?;
    Ok(Box::new(move |keys, value| {
        let mut batch = database.batch().durability(Some(fjall::PersistMode::SyncData));
        keys.iter().for_each(|key| batch.insert(&map, *key, value));
        Ok(batch.commit()?)
    }))
}

/// Its commits are durable by default.
fn redb(dir: &Path) -> Result<Commit, Failed> {
    let database = redb::Database::create(dir.join("map"))?;
    Ok(Box::new(move |keys, value| {
        let transaction = database.begin_write()?;
        let mut map = transaction.open_table(redb::TableDefinition::<&[u8], &[u8]>::new("map"))?;
        keys.iter().try_for_each(|key| map.insert(*key, value).map(drop))?;
        drop(map);
        Ok(transaction.commit()?)
    }))
}

/// With a write-ahead log, and a cache that holds the whole map.
fn sqlite(dir: &Path) -> Result<Commit, Failed> {
    let mut database = rusqlite::Connection::open(dir.join("map"))?;
    database.execute_batch(
        "pragma journal_mode = wal; pragma synchronous = full; pragma cache_size = -262144;
         create table map (key blob primary key, value blob) without rowid",
    )?;
    Ok(Box::new(move |keys, value| {
        let transaction = database.transaction()?;
        let mut put = transaction.prepare_cached("insert or replace into map values (?, ?)")?;
        keys.iter().try_for_each(|key| put.execute((key, value)).map(drop))?;
        drop(put);
        Ok(transaction.commit()?)
    }))
}
