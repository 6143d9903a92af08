//! raftmap, fjall and redb, each set up for a map that is larger than its memory. Every commit is synced.

use std::ops::Bound;

use fjall::config::CompressionPolicy;
use raftmap::blocking::Map;
use raftmap::{Keys, OpenOptions};
use redb::{ReadableDatabase, ReadableTable};

use crate::Settings;
use crate::pairs::{Key, Result, Value, check, key};

/// The pairs of one synced commit of a load: as many as `Map::load` takes.
pub const BATCH: usize = 1_024;

/// A durable ordered map. Dropping it closes it.
pub trait Engine: Sized + Sync {
    fn open(settings: &Settings) -> Result<Self>;
    /// Stores pairs that ascend from the greatest key, with a sync after each [`BATCH`].
    fn load(&self, pairs: impl Iterator<Item = (Key, Value)>) -> Result<()>;
    /// What one thread calls to read and check the pair of a number, while nothing is written.
    fn reader(&self) -> Result<impl Fn(u64) -> Result<u64>>;
    fn scan(&self, each: impl FnMut(&[u8], &[u8]) -> Result<()>) -> Result<()>;
}

/// An engine that leaves it to its user to let concurrent writers share a sync.
pub trait Grouped: Engine {
    fn commit(&self, pairs: impl Iterator<Item = (Key, Value)>) -> Result<()>;
}

pub fn options(settings: &Settings) -> OpenOptions {
    OpenOptions::new().memory(settings.memory)
}

impl Engine for Map {
    fn open(settings: &Settings) -> Result<Self> {
        Ok(Map::open_with(&settings.dir, options(settings))?)
    }

    fn load(&self, pairs: impl Iterator<Item = (Key, Value)>) -> Result<()> {
        Ok(Map::load(self, pairs).map(drop)?)
    }

    fn reader(&self) -> Result<impl Fn(u64) -> Result<u64>> {
        Ok(|number| check(number, self.get(key(number))?.as_ref().map(|found| &found.value[..])))
    }

    fn scan(&self, mut each: impl FnMut(&[u8], &[u8]) -> Result<()>) -> Result<()> {
        self.pairs(Keys::prefix("")).try_for_each(|pair| {
            let pair = pair?;
            each(&pair.key, &pair.value)
        })
    }
}

pub struct Fjall {
    map: fjall::Keyspace,
    database: fjall::Database,
}

impl Engine for Fjall {
    /// Several memtables may wait for their flush, and an open reads the journals into memory: the defaults exceed a small limit.
    /// No value compresses, and no get misses, so the last level needs no filters.
    fn open(settings: &Settings) -> Result<Self> {
        let database = fjall::Database::builder(&settings.dir)
            .cache_size(settings.cache)
            .max_journaling_size(64 << 20)
            .open()?;
        let options = || {
            fjall::KeyspaceCreateOptions::default()
                .max_memtable_size((settings.memory / 8).min(64 << 20))
                .data_block_compression_policy(CompressionPolicy::disabled())
                .expect_point_read_hits(true)
        };
        Ok(Self { map: database.keyspace("map", options)?, database })
    }

    /// Its `Ingestion` is left out: nothing of that is durable before its end.
    fn load(&self, pairs: impl Iterator<Item = (Key, Value)>) -> Result<()> {
        let mut pairs = pairs.peekable();
        while pairs.peek().is_some() {
            self.commit(pairs.by_ref().take(BATCH))?;
        }
        Ok(())
    }

    fn reader(&self) -> Result<impl Fn(u64) -> Result<u64>> {
        Ok(|number| check(number, self.map.get(key(number))?.as_deref()))
    }

    fn scan(&self, mut each: impl FnMut(&[u8], &[u8]) -> Result<()>) -> Result<()> {
        self.map.iter().try_for_each(|pair| {
            let (key, value) = pair.into_inner()?;
            each(&key, &value)
        })
    }
}

impl Grouped for Fjall {
    fn commit(&self, pairs: impl Iterator<Item = (Key, Value)>) -> Result<()> {
        let mut batch = self.database.batch().durability(Some(fjall::PersistMode::SyncData));
        pairs.for_each(|(key, value)| batch.insert(&self.map, key, value));
        Ok(batch.commit()?)
    }
}

const TABLE: redb::TableDefinition<&Key, &[u8]> = redb::TableDefinition::new("map");

/// Without quick repair, which would cost each commit a second sync.
impl Engine for redb::Database {
    fn open(settings: &Settings) -> Result<Self> {
        Ok(redb::Builder::new().set_cache_size(settings.cache as usize).create(settings.dir.join("map"))?)
    }

    fn load(&self, pairs: impl Iterator<Item = (Key, Value)>) -> Result<()> {
        let mut pairs = pairs.peekable();
        while pairs.peek().is_some() {
            let transaction = self.begin_write()?;
            let mut table = transaction.open_table(TABLE)?;
            let mut end = table.upper_bound_mut(Bound::<&Key>::Unbounded)?;
            pairs.by_ref().take(BATCH).try_for_each(|(key, value)| end.insert_before(&key, &value[..]))?;
            end.close()?;
            drop(table);
            transaction.commit()?;
        }
        Ok(())
    }

    /// One transaction serves all gets of a thread.
    fn reader(&self) -> Result<impl Fn(u64) -> Result<u64>> {
        let table = self.begin_read()?.open_table(TABLE)?;
        Ok(move |number| {
            check(number, ReadableTable::get(&table, &key(number))?.as_ref().map(|found| found.value()))
        })
    }

    fn scan(&self, mut each: impl FnMut(&[u8], &[u8]) -> Result<()>) -> Result<()> {
        let table = self.begin_read()?.open_table(TABLE)?;
        table.iter()?.try_for_each(|pair| {
            let (key, value) = pair?;
            each(key.value(), value.value())
        })
    }
}

impl Grouped for redb::Database {
    fn commit(&self, mut pairs: impl Iterator<Item = (Key, Value)>) -> Result<()> {
        let transaction = self.begin_write()?;
        let mut table = transaction.open_table(TABLE)?;
        pairs.try_for_each(|(key, value)| table.insert(&key, &value[..]).map(drop))?;
        drop(table);
        Ok(transaction.commit()?)
    }
}
