//! raftmap, fjall and redb, each by its fastest calls.

use std::ops::ControlFlow;
use std::path::Path;

use raftmap::Keys;
use raftmap::blocking::Map;
use redb::{ReadableDatabase, ReadableTable};

use crate::{Engine, Key, Result, key, read_all};

impl Engine for Map {
    fn open(dir: &Path) -> Result<Self> {
        Ok(Map::open(dir)?)
    }

    fn put(&self, key: &Key, value: &[u8]) -> Result<()> {
        Ok(Map::put(self, key, value).map(drop)?)
    }

    fn load(&self, keys: impl Iterator<Item = Key>, value: &[u8]) -> Result<()> {
        Ok(Map::load(self, keys.map(|key| (key, value))).map(drop)?)
    }

    fn get(&self, key: &Key) -> Result<usize> {
        Ok(Map::get(self, key)?.map_or(0, |found| found.value.len()))
    }

    fn scan(&self, from: &Key, limit: usize) -> Result<usize> {
        let mut bytes = 0;
        let mut left = limit;
        self.pairs(Keys::range(&from[..]..)).try_visit(|pair| {
            bytes += read_all(pair.value);
            left -= 1;
            if left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(bytes)
    }

    fn count_ten(&self, from: &Key) -> Result<usize> {
        let end = key(str::from_utf8(&from[4..])?.parse::<u64>()? + 10);
        Ok(self.count(Keys::range(&from[..]..&end[..]))? as usize)
    }
}

/// With a cache that holds the whole map, as redb has by default.
pub struct Fjall {
    map: fjall::Keyspace,
    database: fjall::Database,
}

impl Fjall {
    fn commit(&self, keys: impl Iterator<Item = Key>, value: &[u8]) -> Result<()> {
        let mut batch = self.database.batch().durability(Some(fjall::PersistMode::SyncData));
        keys.for_each(|key| batch.insert(&self.map, key, value));
        Ok(batch.commit()?)
    }
}

impl Engine for Fjall {
    fn open(dir: &Path) -> Result<Self> {
        let database = fjall::Database::builder(dir).cache_size(1 << 30).open()?;
        Ok(Self { map: database.keyspace("map", fjall::KeyspaceCreateOptions::default)?, database })
    }

    fn put(&self, key: &Key, value: &[u8]) -> Result<()> {
        self.commit([*key].into_iter(), value)
    }

    /// In batches of about 4 MiB. Its `Ingestion` is left out: that takes only sorted keys, and bypasses the journal.
    fn load(&self, keys: impl Iterator<Item = Key>, value: &[u8]) -> Result<()> {
        let mut keys = keys.peekable();
        while keys.peek().is_some() {
            self.commit(keys.by_ref().take(16_000), value)?;
        }
        Ok(())
    }

    fn get(&self, key: &Key) -> Result<usize> {
        Ok(self.map.get(key)?.map_or(0, |value| value.len()))
    }

    fn scan(&self, from: &Key, limit: usize) -> Result<usize> {
        self.map.range(&from[..]..).take(limit).map(|pair| Ok(read_all(&pair.value()?))).sum()
    }
}

const TABLE: redb::TableDefinition<&[u8], &[u8]> = redb::TableDefinition::new("map");

impl Engine for redb::Database {
    fn open(dir: &Path) -> Result<Self> {
        Ok(Self::create(dir.join("map"))?)
    }

    fn put(&self, key: &Key, value: &[u8]) -> Result<()> {
        self.load([*key].into_iter(), value)
    }

    fn load(&self, mut keys: impl Iterator<Item = Key>, value: &[u8]) -> Result<()> {
        let transaction = self.begin_write()?;
        let mut table = transaction.open_table(TABLE)?;
        keys.try_for_each(|key| table.insert(&key[..], value).map(drop))?;
        drop(table);
        Ok(transaction.commit()?)
    }

    fn get(&self, key: &Key) -> Result<usize> {
        let table = self.begin_read()?.open_table(TABLE)?;
        Ok(ReadableTable::get(&table, &key[..])?.map_or(0, |value| value.value().len()))
    }

    fn scan(&self, from: &Key, limit: usize) -> Result<usize> {
        let table = self.begin_read()?.open_table(TABLE)?;
        ReadableTable::range(&table, &from[..]..)?.take(limit).map(|pair| Ok(read_all(pair?.1.value()))).sum()
    }
}
