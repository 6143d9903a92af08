//! Keys with a TTL. Each has an expiry time in log time, and an entry at or after that time removes it. So all replicas agree,
//! reads need no clock, and nothing expires while there is no leader.
//!
//! A TTL has a record in two [key spaces](KeySpace) beside the pairs, so a new TTL does not copy its pair's value:
//!
//! | space        | key                              | value                          |
//! |--------------|----------------------------------|--------------------------------|
//! | expiries     | the pair's key                   | expiry time (8, little-endian) |
//! | expiry queue | expiry time (8, big-endian), key | none                           |
//!
//! From cluster version 5 on both have [layers](crate::kv::layers), as the pairs do. Before, they are in memory alone.

use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use raftmap_storage::table::{Direction, KeySpace, RECORD_OVERHEAD_BYTES, TableRecord};
use smallvec::SmallVec;

use super::key::CompactKey;
use super::pairs::PairStore;
use super::tree::PairTree;
use crate::kv::command::{LogTime, Request};
use crate::kv::layers::{LayeredSpace, MergedScan, ReadResult, StorageLayers};
use crate::kv::query::history::{KeyChangeObserver, KeyEffect};
use crate::kv::snapshot::format::StoredPair;

/// The length of an expiry time in a record.
pub(crate) const EXPIRY_TIME_BYTES: usize = 8;
/// The floor of an empty queue.
pub(in crate::kv) const FLOOR_OF_EMPTY_QUEUE: Bytes = Bytes::from_static(&[u8::MAX; EXPIRY_TIME_BYTES + 1]);
/// The memory of a record in a tree besides its key and its value.
const TREE_RECORD_OVERHEAD_BYTES: u64 = 32;

/// The maximum number of expired pairs that one write removes. Hundreds of writes are applied in a batch, and each waits for the
/// removals of all of them.
pub(in crate::kv) const KEYS_EXPIRED_PER_WRITE_MAX: usize = 1;
/// The maximum number of expired pairs that a tick removes.
pub(in crate::kv) const KEYS_EXPIRED_PER_TICK_MAX: usize = 1_024;

/// The maximum number of expired keys that an entry removes: more than it can give a TTL, so expiry keeps up with any load.
pub(in crate::kv) fn max_keys_expired_by(request: &Request) -> usize {
    match request {
        Request::Tick => KEYS_EXPIRED_PER_TICK_MAX,
        Request::Transact { transact, .. } => KEYS_EXPIRED_PER_WRITE_MAX + transact.transaction.steps.len(),
        Request::Open { .. } | Request::Close { .. } | Request::Write { .. } => KEYS_EXPIRED_PER_WRITE_MAX,
    }
}

/// The newest layer of one of the two key spaces.
#[derive(Clone, Debug, Default)]
pub(in crate::kv) struct TtlLayer {
    pub(in crate::kv) records: PairTree,
    pub(in crate::kv) tombstones: PairTree,
    pub(in crate::kv) memory_bytes: u64,
}

/// The TTLs of a map.
#[derive(Clone, Debug)]
pub(in crate::kv) struct Ttls {
    pub(in crate::kv) expiries: TtlLayer,
    pub(in crate::kv) queue: TtlLayer,
    /// The number of keys with a TTL, in all layers.
    pub(in crate::kv) count: usize,
    /// The bytes of those keys.
    pub(in crate::kv) key_bytes: u64,
    /// How often a TTL has been set since the map was loaded. No replicated state.
    pub(in crate::kv) set_count: u64,
    /// No key of the queue is below this. One that is too low costs a tick, and changes no outcome.
    pub(in crate::kv) floor: Bytes,
    /// The entry from which on TTLs go into tables. It counts as setting every TTL, so the changes since any earlier index have all.
    pub(in crate::kv) in_tables_since: Option<u64>,
    /// The keys that are [leased](crate::kv::leftovers), with their expiry times. No replicated state.
    pub(in crate::kv) leased: OrdMap<CompactKey, LogTime>,
}

/// The first keys of the queue.
struct ExpiredKeys {
    queue_keys: Vec<Bytes>,
    /// The floor once they are removed.
    floor: Bytes,
}

impl Default for Ttls {
    fn default() -> Self {
        Self {
            expiries: TtlLayer::default(),
            queue: TtlLayer::default(),
            count: 0,
            key_bytes: 0,
            set_count: 0,
            floor: FLOOR_OF_EMPTY_QUEUE,
            in_tables_since: None,
            leased: OrdMap::new(),
        }
    }
}

impl TtlLayer {
    /// `index` is that of the entry, or `None` if there is no older layer.
    fn put(&mut self, key: &[u8], value: &[u8], index: Option<u64>) {
        if self.tombstones.get(key).is_some() {
            self.tombstones.remove(key);
            self.memory_bytes -= tree_record_bytes(key, &[]);
        }
        if self.records.put(StoredPair { key, value, version: index.unwrap_or(0) }).is_none() {
            self.memory_bytes += tree_record_bytes(key, value);
        }
    }

    /// Removes a record that some layer has, and whose value is as long as `value`.
    fn remove(&mut self, key: &[u8], value: &[u8], index: Option<u64>) {
        if index.is_none() || self.records.get(key).is_some() {
            self.memory_bytes -= tree_record_bytes(key, value);
            self.records.remove(key);
        }
        if let Some(version) = index
            && self.tombstones.put(StoredPair { key, value: &[], version }).is_none()
        {
            self.memory_bytes += tree_record_bytes(key, &[]);
        }
    }

    fn above<'a>(&'a self, layers: &'a StorageLayers, space: KeySpace) -> LayeredSpace<'a> {
        LayeredSpace { space, records: &self.records, tombstones: &self.tombstones, layers }
    }
}

impl Ttls {
    /// Changes the expiry time of `key` from `before` to `end`. `index` as for a layer.
    pub(in crate::kv) fn replace(
        &mut self,
        key: &[u8],
        before: Option<LogTime>,
        end: Option<LogTime>,
        index: Option<u64>,
    ) {
        if let Some(before) = before {
            self.queue.remove(&queue_key(before, key), &[], index);
            self.count = self.count.saturating_sub(1);
            self.key_bytes = self.key_bytes.saturating_sub(key.len() as u64);
            if self.leased.contains_key(key) {
                self.leased.remove(key);
            }
        }
        if self.count == 0 {
            self.floor = FLOOR_OF_EMPTY_QUEUE;
        }
        let Some(end) = end else { return self.expiries.remove(key, &[0; EXPIRY_TIME_BYTES], index) };
        let queue_key = queue_key(end, key);
        self.expiries.put(key, &end.0.to_le_bytes(), index);
        self.queue.put(&queue_key, &[], index);
        self.count += 1;
        self.set_count += 1;
        self.key_bytes += key.len() as u64;
        if *queue_key < *self.floor {
            self.floor = Bytes::copy_from_slice(&queue_key);
        }
    }

    /// The record bytes of all TTLs in one table; 0 while they stay in memory.
    pub(in crate::kv) fn table_bytes(&self) -> u64 {
        self.in_tables_since.map_or(0, |_| ttl_table_bytes(self.count as u64, self.key_bytes))
    }

    /// The memory that the next freeze takes along.
    pub(in crate::kv) fn unflushed_bytes(&self) -> u64 {
        self.in_tables_since.map_or(0, |_| self.expiries.memory_bytes + self.queue.memory_bytes)
    }
}

impl PairStore {
    /// The layers below the TTLs' trees, if there are any.
    #[inline]
    pub(in crate::kv) fn ttl_layers(&self) -> Option<&StorageLayers> {
        if self.ttls.in_tables_since.is_some() { self.layers.as_ref() } else { None }
    }

    /// The expiry time of `key`, if it has a TTL.
    pub(in crate::kv) fn expiry(&self, key: &[u8]) -> ReadResult<Option<LogTime>> {
        Ok(self.find_expiry(key)?.map(|(end, _)| end))
    }

    /// Also returns whether a table has it.
    fn find_expiry(&self, key: &[u8]) -> ReadResult<Option<(LogTime, bool)>> {
        if self.ttls.count == 0 {
            return Ok(None);
        }
        if let Some((_, found)) = self.ttls.expiries.records.get(key) {
            return Ok(Some((decode_expiry(found.value), false)));
        }
        let Some(layers) = self.ttl_layers() else { return Ok(None) };
        let Some(found) = layers.find_below(KeySpace::Expiries, &self.ttls.expiries.tombstones, key)? else {
            return Ok(None);
        };
        sometimes!("a TTL was found below the newest layer");
        Ok(Some((decode_expiry(&found.value()?), found.is_in_table())))
    }

    /// Sets the expiry time of a key; `None`, the common case, removes its TTL. `has_existed`: the key may have had one.
    #[inline]
    pub(in crate::kv) fn set_expiry(
        &mut self,
        key: &[u8],
        has_existed: bool,
        end: Option<LogTime>,
    ) -> ReadResult<()> {
        let may_have_ttl = has_existed && self.ttls.count > 0;
        let before = if may_have_ttl { self.find_expiry(key)? } else { None };
        if let (Some((_, true)), Some(layers)) = (before, &mut self.layers) {
            layers.count_lookup();
        }
        if before.is_some() || end.is_some() {
            self.replace_expiry(key, before.map(|(before, _)| before), end);
        }
        Ok(())
    }

    fn replace_expiry(&mut self, key: &[u8], before: Option<LogTime>, end: Option<LogTime>) {
        let index = self.ttl_layers().map(|layers| layers.index);
        Arc::make_mut(&mut self.ttls).replace(key, before, end, index);
    }

    /// Counts a key that expires at `end` as leased, until its TTL is set again.
    pub(in crate::kv) fn mark_leased(&mut self, key: &[u8], end: LogTime) {
        Arc::make_mut(&mut self.ttls).leased.insert(CompactKey::copy(key), end);
    }

    /// The earliest expiry time; with layers, a time before which there is none. Reads no table.
    pub(in crate::kv) fn earliest_expiry(&self) -> Option<LogTime> {
        if self.ttls.count == 0 {
            return None;
        }
        let first = self.ttls.queue.records.page_for(&[]).and_then(|page| page.pairs().next());
        let exact = if self.ttl_layers().is_none() { first } else { None };
        Some(split_queue_key(exact.map_or(&self.ttls.floor[..], |first| first.key)).0)
    }

    #[inline]
    fn may_have_expired_keys(&self, now: LogTime) -> bool {
        self.ttls.count > 0 && split_queue_key(&self.ttls.floor).0 <= now
    }

    /// Up to `most` of the keys that have expired by `now`, in the order of their removal.
    pub(in crate::kv) fn expired_keys(&self, now: LogTime, most: usize) -> ReadResult<Vec<Bytes>> {
        if !self.may_have_expired_keys(now) {
            return Ok(Vec::new());
        }
        let queue_keys = self.find_expired(now, most)?.queue_keys;
        Ok(queue_keys.iter().map(|key| key.slice_ref(split_queue_key(key).1)).collect())
    }

    fn find_expired(&self, now: LogTime, most: usize) -> ReadResult<ExpiredKeys> {
        let mut expired = ExpiredKeys { queue_keys: Vec::new(), floor: FLOOR_OF_EMPTY_QUEUE };
        let mut take = |key: &[u8]| {
            let is_taken = expired.queue_keys.len() < most && split_queue_key(key).0 <= now;
            match is_taken {
                true => expired.queue_keys.push(Bytes::copy_from_slice(key)),
                false => expired.floor = Bytes::copy_from_slice(key),
            }
            is_taken
        };
        let Some(layers) = self.ttl_layers() else {
            self.ttls.queue.records.ascending(&self.ttls.floor).all(|(_, record)| take(record.key));
            return Ok(expired);
        };
        // Any key beyond `now` is a floor, also one that was removed.
        let later = now.0.checked_add(1).map(u64::to_be_bytes);
        let queue = self.ttls.queue.above(layers, KeySpace::ExpiryQueue);
        let mut scan = MergedScan::impatient_from(queue, &self.ttls.floor, later.as_ref().map(|it| &it[..]))?;
        while scan.current_key()?.is_some_and(|(key, _)| take(key)) {
            scan.advance()?;
        }
        Ok(expired)
    }

    /// Removes up to `most` expired pairs.
    #[inline]
    pub(in crate::kv) fn remove_expired(
        &mut self,
        now: LogTime,
        most: usize,
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<()> {
        if !self.may_have_expired_keys(now) {
            return Ok(());
        }
        let ExpiredKeys { queue_keys, floor } = self.find_expired(now, most)?;
        for (end, key) in queue_keys.iter().map(|key| split_queue_key(key)) {
            sometimes!("a key expired");
            self.remove_pair(key)?;
            self.replace_expiry(key, Some(end), None);
            observer(key, KeyEffect::Expired);
        }
        Arc::make_mut(&mut self.ttls).floor = floor;
        Ok(())
    }

    /// The keys with a TTL from `start` on, with their expiry times: at most `most`.
    pub(in crate::kv) fn expiries_from(
        &self,
        start: &[u8],
        most: usize,
    ) -> ReadResult<Vec<(Bytes, LogTime)>> {
        let Some(layers) = self.ttl_layers() else {
            let records = self.ttls.expiries.records.ascending(start).take(most);
            return Ok(records
                .map(|(_, it)| (Bytes::copy_from_slice(it.key), decode_expiry(it.value)))
                .collect());
        };
        let expiries = self.ttls.expiries.above(layers, KeySpace::Expiries);
        let mut scan = MergedScan::new(expiries, (start, None), Direction::Ascending)?;
        let mut found = Vec::new();
        while found.len() < most
            && let Some(record) = scan.current_pair()?
        {
            found.push((record.key, decode_expiry(&record.value)));
            scan.advance()?;
        }
        Ok(found)
    }
}

/// The [record bytes](raftmap_storage::table::Table::record_bytes) of this many TTLs, whose keys have `key_bytes`.
pub(in crate::kv) fn ttl_table_bytes(count: u64, key_bytes: u64) -> u64 {
    count
        .saturating_mul(EXPIRY_TIME_BYTES as u64 + RECORD_OVERHEAD_BYTES)
        .saturating_add(key_bytes)
        .saturating_mul(2)
}

/// The key in the queue for a record of the expiries.
pub(crate) fn queue_key_of(expiry: TableRecord<'_>) -> Box<[u8]> {
    queue_key(decode_expiry(expiry.value), expiry.key)[..].into()
}

/// The length of the map's key in a record, if the record has the form of its part.
pub(crate) fn map_key_length(record: TableRecord<'_>) -> Option<usize> {
    match record.part.space() {
        KeySpace::Pairs => Some(record.key.len()),
        KeySpace::Expiries => (record.part.is_tombstones() || record.value.len() == EXPIRY_TIME_BYTES)
            .then_some(record.key.len()),
        KeySpace::ExpiryQueue => {
            if record.value.is_empty() {
                record.key.len().checked_sub(EXPIRY_TIME_BYTES)
            } else {
                None
            }
        }
    }
    .filter(|length| *length > 0)
}

fn queue_key(end: LogTime, key: &[u8]) -> SmallVec<[u8; 128]> {
    let mut queue_key = SmallVec::from_slice(&end.0.to_be_bytes());
    queue_key.extend_from_slice(key);
    queue_key
}

#[inline]
fn split_queue_key(queue_key: &[u8]) -> (LogTime, &[u8]) {
    queue_key
        .split_first_chunk()
        .map_or((LogTime(0), &[]), |(end, key)| (LogTime(u64::from_be_bytes(*end)), key))
}

fn decode_expiry(value: &[u8]) -> LogTime {
    LogTime(value.first_chunk().map_or(u64::MAX, |end| u64::from_le_bytes(*end)))
}

fn tree_record_bytes(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len()) as u64 + TREE_RECORD_OVERHEAD_BYTES
}
