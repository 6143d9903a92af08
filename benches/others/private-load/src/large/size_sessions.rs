//! A store of sessions: keys of 16 bytes with values of 64, loaded in key order and then written at random.

use std::path::Path;
use std::time::{Duration, Instant};

use raftmap::blocking::Map;
use raftmap::{Node, OpenOptions, Transaction};
use redb::{ReadableTable, TableDefinition};
use tokio::task::JoinSet;

use crate::pairs::{Key, Random, Result, key, value};
use crate::{Figures, cpu_per, open};

const MEMORY_MIB: u64 = 512;
const TTL: Duration = Duration::from_secs(86_400);
/// The pairs of one synced commit of a load.
const BATCH: u64 = 1_024;
/// The writes that may share a sync.
const WRITERS: u64 = 64;
const WARM_UP: Duration = Duration::from_secs(2);
const MEASURED: Duration = Duration::from_secs(8);

/// Each session's expiry and value; and the sessions by expiry.
const SESSIONS: TableDefinition<&Key, (u64, &[u8])> = TableDefinition::new("sessions");
const EXPIRIES: TableDefinition<(u64, &Key), ()> = TableDefinition::new("expiries");

fn session(number: u64) -> Vec<u8> {
    value(number, 0)[..64].to_vec()
}

fn batches(count: u64) -> impl Iterator<Item = std::ops::Range<u64>> {
    (0..count).step_by(BATCH as usize).map(move |first| first..count.min(first + BATCH))
}

fn put_all(map: &Map, count: u64, has_ttl: bool) -> Result<()> {
    let put = |all: Transaction, number| match has_ttl {
        true => all.put_for(key(number), session(number), TTL),
        false => all.put(key(number), session(number)),
    };
    Ok(batches(count).try_for_each(|batch| map.apply(batch.fold(Transaction::new(), put)).map(drop))?)
}

/// The map stays open, so that the driver's kill is a crash.
pub fn load(dir: &Path, count: u64, has_ttl: bool) -> Result<Figures> {
    let map = Box::leak(Box::new(open(dir, MEMORY_MIB)?));
    put_all(map, count, has_ttl)?;
    Ok(vec![("keys", map.len()? as f64)])
}

pub fn read_first(dir: &Path, count: u64) -> Result<Figures> {
    let begun = Instant::now();
    let map = Box::leak(Box::new(open(dir, MEMORY_MIB)?));
    assert_eq!(map.get(key(count / 2))?.ok_or("a key is absent")?.value, session(count / 2));
    Ok(vec![("first_read_s", begun.elapsed().as_secs_f64())])
}

pub fn renew(dir: &Path, count: u64, is_touch: bool) -> Result<Figures> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let node = Node::open_with(dir, OpenOptions::new().memory(MEMORY_MIB << 20)).await?;
        let begun = Instant::now();
        let write = |writer| {
            let (map, mut random, mut done) = (node.clerk(), Random::stream(writer), 0);
            async move {
                while begun.elapsed() < WARM_UP + MEASURED {
                    let number = random.next() % count;
                    match is_touch {
                        true => assert!(map.touch(key(number), TTL).await?),
                        false => drop(map.put_for(key(number), session(number), TTL).await?),
                    }
                    done += u64::from(begun.elapsed() > WARM_UP);
                }
                raftmap::Result::Ok(done)
            }
        };
        let done = JoinSet::from_iter((0..WRITERS).map(write)).join_all().await;
        let done: u64 = done.into_iter().sum::<raftmap::Result<_>>()?;
        node.shutdown().await?;
        Ok(vec![("per_second", done as f64 / MEASURED.as_secs_f64())])
    })
}

fn open_redb(dir: &Path) -> Result<redb::Database> {
    Ok(redb::Builder::new().set_cache_size((MEMORY_MIB << 20) as usize / 4).create(dir.join("map"))?)
}

fn commit_to_redb(
    database: &redb::Database,
    numbers: impl Iterator<Item = u64>,
    is_touch: bool,
) -> Result<()> {
    let expiry = (std::time::UNIX_EPOCH.elapsed()? + TTL).as_millis() as u64;
    let transaction = database.begin_write()?;
    let (mut sessions, mut expiries) = (transaction.open_table(SESSIONS)?, transaction.open_table(EXPIRIES)?);
    for number in numbers {
        let key = key(number);
        let value = match is_touch {
            true => ReadableTable::get(&sessions, &key)?.ok_or("a key is absent")?.value().1.to_vec(),
            false => session(number),
        };
        if let Some(old) = sessions.insert(&key, (expiry, &value[..]))? {
            expiries.remove((old.value().0, &key))?;
        }
        expiries.insert((expiry, &key), ())?;
    }
    drop((sessions, expiries));
    Ok(transaction.commit()?)
}

pub fn load_redb(dir: &Path, count: u64) -> Result<Figures> {
    let database = open_redb(dir)?;
    batches(count).try_for_each(|batch| commit_to_redb(&database, batch, false))?;
    Ok(vec![("keys", count as f64)])
}

/// One thread commits the writes of all writers together.
pub fn renew_in_redb(dir: &Path, count: u64, is_touch: bool) -> Result<Figures> {
    let database = open_redb(dir)?;
    let (begun, mut random, mut done) = (Instant::now(), Random::stream(0), 0);
    while begun.elapsed() < WARM_UP + MEASURED {
        commit_to_redb(&database, (0..WRITERS).map(|_| random.next() % count), is_touch)?;
        done += WRITERS * u64::from(begun.elapsed() > WARM_UP);
    }
    Ok(vec![("per_second", done as f64 / MEASURED.as_secs_f64())])
}

/// The CPU time of writes in batches and of gets, on a map in memory; then of gets once that map is in tables.
pub fn cost_of_calls(dir: &Path, count: u64) -> Result<Figures> {
    let gets = |map: &Map| {
        let mut random = Random::stream(0);
        let get = |_| Ok(assert!(map.get(key(random.next() % count))?.is_some()));
        cpu_per(2 * count, || (0..2 * count).try_for_each(get))
    };
    let in_memory = |has_ttl: bool| -> Result<_> {
        let map = open(&dir.join(has_ttl.to_string()), 4_096)?;
        Ok((cpu_per(3 * count, || (0..3).try_for_each(|_| put_all(&map, count, has_ttl)))?, map))
    };
    let (put_for, map) = in_memory(true)?;
    map.close()?;
    let (put, map) = in_memory(false)?;
    let get = gets(&map)?;
    map.close()?;
    let map = open(&dir.join("false"), 64)?;
    map.compact()?;
    Ok(vec![("put_us", put), ("put_for_us", put_for), ("get_us", get), ("table_get_us", gets(&map)?)])
}
