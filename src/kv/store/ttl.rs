//! Keys that expire.
//!
//! A key with a TTL has an expiry time in [log time](crate::kv::LogTime). The key is removed when an entry at or after
//! that time is applied. All members therefore agree on expiry. Each entry removes only a bounded number of keys, and
//! reads [hide](crate::kv::overdue) the others. To remove more, or if there are no writes, the leader appends *ticks*,
//! entries that only advance the time.
//!
//! TTLs are stored apart from the pairs, so that setting a TTL does not copy the pair's value. Each TTL has a record in
//! two sorted [key spaces](KeySpace). The *expiries* give the TTL of a key, and the *expiry queue* gives the keys in
//! the order in which they expire:
//!
//! | space        | key                              | value                          |
//! |--------------|----------------------------------|--------------------------------|
//! | expiries     | the pair's key                   | expiry time (8, little-endian) |
//! | expiry queue | expiry time (8, big-endian), key | none                           |
//!
//! # Layers
//!
//! A map with tables keeps its older pairs in [layers](crate::kv::layers). The layers hold both key spaces too, and
//! removing a record then leaves a [tombstone](crate::kv::layers).
//!
//! Most functions therefore have two paths, depending on whether the map has layers:
//!
//! |                       | all TTLs in memory | TTLs in layers                            |
//! |-----------------------|--------------------|-------------------------------------------|
//! | a lookup reads        | one tree           | the tree, then the older layers           |
//! | a removal             | deletes the record | also leaves a tombstone                   |
//! | the parameter `index` | is `None`          | is the log index of the entry that writes |
//!
//! # The floor
//!
//! Every entry must check for expired keys, and finding the head of the queue may need the disk. The map therefore
//! keeps a *floor*, a lower bound of the queue's keys, and looks at the queue only once the floor's time has come. For
//! example:
//!
//! 1. Key `a` expires at time 500 and key `b` at 900. The floor is `(500, a)`.
//! 2. `a` is deleted. The floor stays, because a bound that is too low does no harm.
//! 3. An entry at time 400 compares its time with the floor, and is done.
//! 4. An entry at time 600 reads the queue, finds nothing expired, and raises the floor to `(900, b)`.

use std::sync::Arc;

use bytes::Bytes;
use raftmap_storage::table::{Direction, KeySpace, RECORD_OVERHEAD_BYTES, TableRecord};
use smallvec::SmallVec;

use super::pairs::PairStore;
use super::tree::PairTree;
use crate::kv::command::{LogTime, Request};
use crate::kv::internal::is_of_lease_lock_or_job;
use crate::kv::layers::{LayeredSpace, MergedScan, ReadResult, StorageLayers};
use crate::kv::query::history::{KeyChangeObserver, KeyEffect};
use crate::kv::snapshot::format::StoredPair;

/// The length in bytes of an expiry time in a record.
pub(crate) const EXPIRY_TIME_BYTES: usize = 8;
/// The floor of an empty queue, whose expiry time is the latest possible time.
pub(in crate::kv) const FLOOR_OF_EMPTY_QUEUE: Bytes = Bytes::from_static(&[u8::MAX; EXPIRY_TIME_BYTES + 1]);
/// The memory in bytes that a record takes in a tree, in addition to its key and its value.
const TREE_RECORD_OVERHEAD_BYTES: u64 = 32;

/// The maximum number of expired pairs that one write removes. It is small because hundreds of writes are applied in a
/// batch, and each reply waits for the removals of the whole batch.
pub(in crate::kv) const KEYS_EXPIRED_PER_WRITE_MAX: usize = 1;
/// The maximum number of expired pairs that a tick removes.
pub(in crate::kv) const KEYS_EXPIRED_PER_TICK_MAX: usize = 1_024;

/// Returns the maximum number of expired keys that the entry of `request` removes. This exceeds the number of TTLs that
/// the entry can set, so expiry keeps up with any load.
pub(in crate::kv) fn max_keys_expired_by(request: &Request) -> usize {
    match request {
        Request::Tick => KEYS_EXPIRED_PER_TICK_MAX,
        Request::ShortTick { keys_max } => KEYS_EXPIRED_PER_TICK_MAX.min((*keys_max).into()),
        Request::Resume { .. }
        | Request::EndPrivateLeases { .. }
        | Request::Evict { .. }
        | Request::Anchor { .. }
        | Request::ConvertJobs => 0,
        Request::Transact { transact, .. } => KEYS_EXPIRED_PER_WRITE_MAX + transact.transaction.steps.len(),
        Request::Open { .. } | Request::Close { .. } | Request::Write { .. } | Request::Cancel { .. } => {
            KEYS_EXPIRED_PER_WRITE_MAX
        }
    }
}

/// The in-memory part of the expiries or of the expiry queue. In a map with layers, this is the newest layer.
#[derive(Clone, Debug, Default)]
pub(in crate::kv) struct TtlLayer {
    pub(in crate::kv) records: PairTree,
    /// The keys that were removed, and that older layers may still hold. Empty in a map without layers.
    pub(in crate::kv) tombstones: PairTree,
    /// The approximate memory of both trees in bytes.
    pub(in crate::kv) memory_bytes: u64,
}

/// The TTLs of a map.
#[derive(Clone, Debug)]
pub(in crate::kv) struct Ttls {
    /// The expiry time of each key.
    pub(in crate::kv) expiries: TtlLayer,
    /// The keys in the order of their expiry times.
    pub(in crate::kv) queue: TtlLayer,
    /// The number of keys with a TTL, in all layers.
    pub(in crate::kv) count: usize,
    /// The total length in bytes of the keys with a TTL.
    pub(in crate::kv) key_bytes: u64,
    /// A lower bound of the keys in the queue. A floor that is too low costs a needless tick, but changes no outcome.
    pub(in crate::kv) floor: Bytes,
}

/// A TTL that a lookup has found.
#[derive(Clone, Copy)]
struct FoundExpiry {
    expires_at: LogTime,
    /// Whether the TTL was read from a table, or from the resident copy in its place.
    is_in_table: bool,
}

/// The expired keys at the head of the queue.
struct ExpiredKeys {
    /// The keys in their queue form, with the expiry time in front.
    queue_keys: Vec<Bytes>,
    /// The floor of the queue once these keys are removed.
    floor: Bytes,
}

impl ExpiredKeys {
    /// Offers the next key of the queue. Takes it and returns `true` if it has expired by `now` and fewer than
    /// `keys_max` are taken. Otherwise the key becomes the new floor, and the search is over.
    #[inline]
    fn offer(&mut self, queue_key: &[u8], now: LogTime, keys_max: usize) -> bool {
        let (expires_at, _) = split_queue_key(queue_key);
        if self.queue_keys.len() < keys_max && expires_at <= now {
            self.queue_keys.push(Bytes::copy_from_slice(queue_key));
            true
        } else {
            self.floor = Bytes::copy_from_slice(queue_key);
            false
        }
    }
}

impl Default for Ttls {
    fn default() -> Self {
        Self {
            expiries: TtlLayer::default(),
            queue: TtlLayer::default(),
            count: 0,
            key_bytes: 0,
            floor: FLOOR_OF_EMPTY_QUEUE,
        }
    }
}

impl TtlLayer {
    /// Stores a record, and drops any tombstone for its key. `index` is the log index of the current entry, which
    /// becomes the record's version. It is `None` if there are no older layers, because no version is needed then.
    fn put(&mut self, key: &[u8], value: &[u8], index: Option<u64>) {
        if self.tombstones.get(key).is_some() {
            self.tombstones.remove(key);
            self.memory_bytes -= tree_record_bytes(key, &[]);
        }

        // All values of a key space have the same length, so only a new record takes more memory.
        let replaced = self.records.put(StoredPair { key, value, version: index.unwrap_or(0) });
        if replaced.is_none() {
            self.memory_bytes += tree_record_bytes(key, value);
        }
    }

    /// Removes a record that exists in some layer. `index` is the log index of the current entry, or `None` if there
    /// are no older layers.
    ///
    /// Only the length of `value` is used, to account for the freed memory. Callers pass any bytes of the right length.
    fn remove(&mut self, key: &[u8], value: &[u8], index: Option<u64>) {
        // Without older layers, the record must be in this tree.
        if index.is_none() || self.records.get(key).is_some() {
            self.memory_bytes -= tree_record_bytes(key, value);
            self.records.remove(key);
        }

        // A tombstone hides the record in the older layers.
        let Some(version) = index else { return };
        let replaced = self.tombstones.put(StoredPair { key, value: &[], version });
        if replaced.is_none() {
            self.memory_bytes += tree_record_bytes(key, &[]);
        }
    }

    /// Returns a view of the key space `space`, with this layer on top of the older `layers`.
    fn above<'a>(&'a self, layers: &'a StorageLayers, space: KeySpace) -> LayeredSpace<'a> {
        LayeredSpace { space, records: &self.records, tombstones: &self.tombstones, layers }
    }
}

impl Ttls {
    /// Changes the expiry time of `key` from `previous` to `expires_at`. `None` stands for no TTL, and at least one of
    /// the two must be a time.
    ///
    /// `index` is the log index of the current entry if older layers hold TTLs, and `None` if all TTLs are in memory.
    pub(in crate::kv) fn replace(
        &mut self,
        key: &[u8],
        previous: Option<LogTime>,
        expires_at: Option<LogTime>,
        index: Option<u64>,
    ) {
        // Take the old TTL out of the queue.
        if let Some(previous) = previous {
            self.queue.remove(&queue_key(previous, key), &[], index);
            self.count = self.count.saturating_sub(1);
            self.key_bytes = self.key_bytes.saturating_sub(key.len() as u64);
        }
        if self.count == 0 {
            self.floor = FLOOR_OF_EMPTY_QUEUE;
        }

        // Without a new TTL, only the record in the expiries is left to remove.
        let Some(expires_at) = expires_at else {
            self.expiries.remove(key, &[0; EXPIRY_TIME_BYTES], index);
            return;
        };

        // Store the new TTL in both key spaces.
        let queue_key = queue_key(expires_at, key);
        self.expiries.put(key, &expires_at.0.to_le_bytes(), index);
        self.queue.put(&queue_key, &[], index);
        self.count += 1;
        self.key_bytes += key.len() as u64;

        // The floor must stay at or below every key in the queue.
        if *queue_key < *self.floor {
            self.floor = Bytes::copy_from_slice(&queue_key);
        }
    }

    /// Returns the bytes that the records of all TTLs take in one table.
    pub(in crate::kv) fn table_bytes(&self) -> u64 {
        ttl_table_bytes(self.count as u64, self.key_bytes)
    }

    /// Returns the memory in bytes that the next flush moves to a table.
    pub(in crate::kv) fn unflushed_bytes(&self) -> u64 {
        self.expiries.memory_bytes + self.queue.memory_bytes
    }
}

impl PairStore {
    /// Returns the expiry time of `key`, or `None` if it has no TTL.
    pub(in crate::kv) fn expiry(&self, key: &[u8]) -> ReadResult<Option<LogTime>> {
        Ok(self.find_expiry(key)?.map(|found| found.expires_at))
    }

    /// Looks up the TTL of `key` in all layers. Returns `None` if the key has no TTL.
    fn find_expiry(&self, key: &[u8]) -> ReadResult<Option<FoundExpiry>> {
        if self.ttls.count == 0 {
            return Ok(None);
        }

        if let Some((_, found)) = self.ttls.expiries.records.get(key) {
            return Ok(Some(FoundExpiry { expires_at: decode_expiry(found.value), is_in_table: false }));
        }

        let Some(layers) = self.layers.as_ref() else { return Ok(None) };
        let Some(found) = layers.find_below(KeySpace::Expiries, &self.ttls.expiries.tombstones, key)? else {
            return Ok(None);
        };
        sometimes!("a TTL was found below the newest layer");
        let expires_at = decode_expiry(&found.value()?);
        Ok(Some(FoundExpiry { expires_at, is_in_table: found.is_in_table() || layers.resident.is_some() }))
    }

    /// Sets the expiry time of `key` to `expires_at`. `None`, the common case, removes any TTL.
    ///
    /// `has_existed` says whether the key existed before the current write. A new key has no old TTL to look up.
    #[inline]
    pub(in crate::kv) fn set_expiry(
        &mut self,
        key: &[u8],
        has_existed: bool,
        expires_at: Option<LogTime>,
    ) -> ReadResult<()> {
        let may_have_ttl = has_existed && self.ttls.count > 0;
        let previous = if may_have_ttl { self.find_expiry(key)? } else { None };

        // After a restart, the node applies the log since the last snapshot again, and would repeat this read from
        // disk. The layers add the read to their estimate of that work, `replay_cost`.
        let was_in_table = previous.is_some_and(|found| found.is_in_table);
        if was_in_table && let Some(layers) = &mut self.layers {
            layers.count_lookup();
        }

        if previous.is_some() || expires_at.is_some() {
            self.replace_expiry(key, previous.map(|found| found.expires_at), expires_at);
        }
        Ok(())
    }

    /// Changes the expiry time of `key` from `previous` to `expires_at`, as a change of the current entry.
    fn replace_expiry(&mut self, key: &[u8], previous: Option<LogTime>, expires_at: Option<LogTime>) {
        let index = self.layers.as_ref().map(|layers| layers.index);
        Arc::make_mut(&mut self.ttls).replace(key, previous, expires_at, index);

        let Some(layers) = &mut self.layers else { return };
        let Some(resident) = &mut layers.resident else { return };
        if let Some(previous) = previous {
            resident.tree_mut(KeySpace::ExpiryQueue).remove(&queue_key(previous, key));
        }
        let Some(expires_at) = expires_at else { return resident.tree_mut(KeySpace::Expiries).remove(key) };

        let record = |key, value| StoredPair { key, value, version: layers.index };
        let time = expires_at.0.to_le_bytes();
        let queue_key = queue_key(expires_at, key);
        resident.tree_mut(KeySpace::Expiries).put(record(key, &time));
        resident.tree_mut(KeySpace::ExpiryQueue).put(record(&queue_key, &[]));
    }

    /// Returns the earliest expiry time, or `None` if no key has a TTL. This reads no table, so with layers the result
    /// is only a lower bound.
    pub(in crate::kv) fn earliest_expiry(&self) -> Option<LogTime> {
        if self.ttls.count == 0 {
            return None;
        }

        // Without layers, the tree's first key is the head of the queue. With layers, the head may be in a table.
        let first = self.ttls.queue.records.page_for(&[]).and_then(|page| page.pairs().next());
        let queue_key = match first {
            Some(first) if self.layers.as_ref().is_none() => first.key,
            Some(_) | None => &self.ttls.floor[..],
        };
        Some(split_queue_key(queue_key).0)
    }

    /// Returns whether the floor allows that a key has expired by `now`. This is the cheap test that every entry makes.
    #[inline]
    pub(in crate::kv) fn may_have_expired_keys(&self, now: LogTime) -> bool {
        self.ttls.count > 0 && split_queue_key(&self.ttls.floor).0 <= now
    }

    /// Returns up to `keys_max` of the keys that have expired by `now`, in the order of their removal.
    pub(in crate::kv) fn expired_keys(&self, now: LogTime, keys_max: usize) -> ReadResult<Vec<Bytes>> {
        if !self.may_have_expired_keys(now) {
            return Ok(Vec::new());
        }

        let queue_keys = self.find_expired(now, keys_max)?.queue_keys;
        Ok(queue_keys.iter().map(|key| key.slice_ref(split_queue_key(key).1)).collect())
    }

    /// Returns up to `keys_max` expired keys from the head of the queue, and the floor of the keys that remain.
    fn find_expired(&self, now: LogTime, keys_max: usize) -> ReadResult<ExpiredKeys> {
        let mut expired = ExpiredKeys { queue_keys: Vec::new(), floor: FLOOR_OF_EMPTY_QUEUE };

        self.walk_queue(now, |queue_key| expired.offer(queue_key, now, keys_max))?;
        Ok(expired)
    }

    /// Calls `visit` with each key that has expired by `now`, and with its expiry time.
    pub(in crate::kv) fn for_each_expired(
        &self,
        now: LogTime,
        mut visit: impl FnMut(&[u8], LogTime),
    ) -> ReadResult<()> {
        self.walk_queue(now, |queue_key| {
            let (end, key) = split_queue_key(queue_key);
            if end <= now {
                visit(key, end);
            }
            end <= now
        })
    }

    /// Passes the keys of the queue to `take` in order, until it returns `false`. A key after `now` may be a removed one.
    fn walk_queue(&self, now: LogTime, mut take: impl FnMut(&[u8]) -> bool) -> ReadResult<()> {
        // Without layers, or with a resident copy of them, the whole queue is one tree.
        let Some(layers) = self.layers.as_ref().and(self.layers_to_read()) else {
            let resident = self.resident().map(|resident| resident.tree(KeySpace::ExpiryQueue));
            let queue = resident.unwrap_or(&self.ttls.queue.records);
            queue.ascending(&self.ttls.floor).all(|(_, record)| take(record.key));
            return Ok(());
        };

        // A scan normally skips removed keys, and a long run of them would make it slow. Past `now` nothing has
        // expired, and the scan only needs a new floor, for which a removed key is good enough. So from there on the
        // scan is *impatient*: after many removed keys, it returns one of them.
        let after_now = now.0.checked_add(1).map(u64::to_be_bytes);
        let impatient_from = after_now.as_ref().map(|time| &time[..]);
        let queue = self.ttls.queue.above(layers, KeySpace::ExpiryQueue);
        let mut scan = MergedScan::impatient_from(queue, &self.ttls.floor, impatient_from)?;
        while let Some((key, _)) = scan.current_key()?
            && take(key)
        {
            scan.advance()?;
        }
        Ok(())
    }

    /// Removes up to `keys_max` of the pairs that have expired by `now`, earliest first, and tells `observer` of each. Returns their
    /// number. Stops at a key whose expiry may have [consequences](crate::kv::expiry), removes only its TTL, and returns both too.
    pub(in crate::kv) fn remove_expired(
        &mut self,
        now: LogTime,
        keys_max: usize,
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<(usize, Option<(Bytes, LogTime)>)> {
        let mut expired = ExpiredKeys { queue_keys: Vec::new(), floor: FLOOR_OF_EMPTY_QUEUE };
        let mut keys_max = keys_max;
        self.walk_queue(now, |queue_key| {
            let is_taken = expired.offer(queue_key, now, keys_max);
            if is_of_lease_lock_or_job(split_queue_key(queue_key).1) {
                keys_max = 0;
            }
            is_taken
        })?;

        let (mut removed, mut next) = (0, None);
        for queue_key in &expired.queue_keys {
            sometimes!("a key expired");
            let (expires_at, key) = split_queue_key(queue_key);
            if is_of_lease_lock_or_job(key) {
                next = Some((queue_key.slice_ref(key), expires_at));
            } else {
                self.remove_expired_pair(key, observer)?;
                removed += 1;
            }
            self.replace_expiry(key, Some(expires_at), None);
        }

        Arc::make_mut(&mut self.ttls).floor = expired.floor;
        Ok((removed, next))
    }

    /// Returns whether a pair expires even if it lies in a damaged block.
    pub(in crate::kv) fn expires_unreadable(&self) -> bool {
        self.layers.as_ref().is_some_and(|layers| layers.expires_unreadable)
    }

    /// Removes a pair whose TTL has ended, and tells `observer`. The caller removes the TTL.
    pub(in crate::kv) fn remove_expired_pair(
        &mut self,
        key: &[u8],
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<()> {
        match self.remove_pair(key) {
            // A key with a TTL exists. Only the length of its value is unknown, and stays in the map's size.
            Err(error) if self.expires_unreadable() && error.is_damage() => {
                self.remove_existing_pair(key, 0, false)
            }
            removed => _ = removed?,
        }
        observer(key, KeyEffect::Expired);
        Ok(())
    }

    /// Returns up to `keys_max` of the keys with a TTL from `start` on, in key order, with their expiry times.
    pub(in crate::kv) fn expiries_from(
        &self,
        start: &[u8],
        keys_max: usize,
    ) -> ReadResult<Vec<(Bytes, LogTime)>> {
        let Some(layers) = self.layers.as_ref().and(self.layers_to_read()) else {
            let resident = self.resident().map(|resident| resident.tree(KeySpace::Expiries));
            let records = resident.unwrap_or(&self.ttls.expiries.records).ascending(start).take(keys_max);
            return Ok(records
                .map(|(_, record)| (Bytes::copy_from_slice(record.key), decode_expiry(record.value)))
                .collect());
        };

        let expiries = self.ttls.expiries.above(layers, KeySpace::Expiries);
        let mut scan = MergedScan::new(expiries, (start, None), Direction::Ascending)?;
        let mut found = Vec::new();

        while found.len() < keys_max
            && let Some(record) = scan.current_pair()?
        {
            found.push((record.key, decode_expiry(&record.value)));
            scan.advance()?;
        }
        Ok(found)
    }
}

/// Returns the [record bytes](raftmap_storage::table::Table::record_bytes) that `count` TTLs take in a table, if their
/// keys have `key_bytes` in total.
pub(in crate::kv) fn ttl_table_bytes(count: u64, key_bytes: u64) -> u64 {
    // The expiries and the expiry queue each hold every key and every expiry time once.
    let fixed_bytes = count.saturating_mul(EXPIRY_TIME_BYTES as u64 + RECORD_OVERHEAD_BYTES);
    let bytes_per_key_space = fixed_bytes.saturating_add(key_bytes);
    bytes_per_key_space.saturating_mul(2)
}

/// Returns the key in the expiry queue that corresponds to a record of the expiries.
pub(crate) fn queue_key_of(expiry: TableRecord<'_>) -> Box<[u8]> {
    queue_key(decode_expiry(expiry.value), expiry.key)[..].into()
}

/// Returns the length of the map's key within a table record, for validating a table that was received. Returns `None`
/// if that key is empty, or if the record does not have the form that its key space requires.
pub(crate) fn map_key_length(record: TableRecord<'_>) -> Option<usize> {
    let length = match record.part.space() {
        KeySpace::Pairs => record.key.len(),
        KeySpace::Expiries if record.part.is_tombstones() || record.value.len() == EXPIRY_TIME_BYTES => {
            record.key.len()
        }
        KeySpace::ExpiryQueue if record.value.is_empty() => {
            record.key.len().checked_sub(EXPIRY_TIME_BYTES)?
        }
        KeySpace::Expiries | KeySpace::ExpiryQueue => return None,
    };
    (length > 0).then_some(length)
}

/// Returns the key under which `key` is in the expiry queue. The time is big-endian, so that keys sort by it.
fn queue_key(expires_at: LogTime, key: &[u8]) -> SmallVec<u8, 128> {
    let mut queue_key = SmallVec::from(expires_at.0.to_be_bytes());
    queue_key.extend(key);
    queue_key
}

/// Splits a key of the expiry queue into the expiry time and the map's key. A key that is too short gives time 0.
#[inline]
pub(crate) fn split_queue_key(queue_key: &[u8]) -> (LogTime, &[u8]) {
    match queue_key.split_first_chunk::<EXPIRY_TIME_BYTES>() {
        Some((expires_at, key)) => (LogTime(u64::from_be_bytes(*expires_at)), key),
        None => (LogTime(0), &[][..]),
    }
}

/// Decodes the value of a record of the expiries. A value that is too short gives the latest possible time.
fn decode_expiry(value: &[u8]) -> LogTime {
    LogTime(value.first_chunk().map_or(u64::MAX, |expires_at| u64::from_le_bytes(*expires_at)))
}

/// Returns the memory in bytes that a record takes in a tree.
fn tree_record_bytes(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len()) as u64 + TREE_RECORD_OVERHEAD_BYTES
}
