//! Predicts the keys that a batch of log entries will look up.
//!
//! If a map has [tables](crate::kv::layers), applying a write may have to read the old value from the disk. Entries are
//! applied one at a time, so these reads would wait for each other. The node therefore passes the entries to
//! [`ReadAheadKeys`] first, and reads the blocks of all resulting keys in parallel.
//!
//! An entry looks up the keys that it writes or tests, and also the expired keys that it removes. The prediction only
//! affects speed: a key that it misses is read when its entry is applied.

use bytes::Bytes;

use super::command::{LogTime, Proposal, Request};
use super::machine::StateMachine;
use super::operation::{WriteOperation, WriteRef};
use super::span::MultiWriteSpan;
use super::store::ttl::max_keys_expired_by;

/// A key that a background job is about to look up.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyLookup {
    /// The key of the pair.
    pub key: Bytes,
    /// Whether the job also looks up the pair's TTL, as a write does.
    pub(super) needs_ttl: bool,
}

impl KeyLookup {
    /// Returns a lookup of the pair alone, as for a get or for the removal of an expired key.
    pub(crate) fn of_pair(key: Bytes) -> Self {
        Self { key, needs_ttl: false }
    }
}

/// Collects the keys of consecutive entries that `map` is about to apply.
pub(crate) struct ReadAheadKeys<'a> {
    map: &'a StateMachine,
    /// The keys that the entries write or test.
    keys: Vec<KeyLookup>,
    /// The highest log time of the map and the entries. Keys that have expired by this time may be removed.
    log_time: LogTime,
    /// The maximum number of expired keys that the entries remove in total.
    expired_max: usize,
}

impl<'a> ReadAheadKeys<'a> {
    pub(crate) fn new(map: &'a StateMachine) -> Self {
        Self { map, keys: Vec::new(), log_time: map.log_time, expired_max: 0 }
    }

    /// Returns an upper bound of the number of keys that `finish` would return now. This reads no table.
    pub(crate) fn count(&self) -> usize {
        let may_expire = self.map.next_key_expiry().is_some_and(|end| end <= self.log_time);
        self.keys.len() + if may_expire { self.expired_max } else { 0 }
    }

    /// Adds the keys of an entry that holds one encoded [`Proposal`]. A malformed proposal is ignored.
    pub(crate) fn add_proposal(&mut self, bytes: &[u8]) {
        if let Some((at, write)) = WriteRef::read_proposal(bytes, &self.map.limits) {
            self.add_write(at, write.operation);
        } else if let Ok(Proposal { at, request }) = Proposal::decode(bytes, &self.map.limits) {
            self.add_expiry(at, max_keys_expired_by(&request));
            if let Request::Evict { victims } = request {
                self.keys
                    .extend(victims.into_iter().map(|victim| KeyLookup { key: victim.key, needs_ttl: true }));
            }
        }
    }

    /// Adds the keys of a span, an entry that holds several writes.
    pub(crate) fn add_span(&mut self, span: &MultiWriteSpan<'_>) {
        for write in span.writes.iter() {
            self.add_write(span.at, write.operation);
        }
    }

    fn add_write(&mut self, at: LogTime, operation: WriteOperation<'_>) {
        // No pair has an empty key. A short tick names hundreds of them.
        let keys = operation.keys_read().filter(|key| !key.is_empty());
        self.keys.extend(keys.map(|key| KeyLookup { key, needs_ttl: true }));
        self.add_expiry(at, operation.keys_expired_max());
    }

    /// Accounts for an entry with the log time `at`, which removes up to `expired_keys_max` expired keys.
    fn add_expiry(&mut self, at: LogTime, expired_keys_max: usize) {
        self.log_time = self.log_time.max(at);
        self.expired_max += expired_keys_max;
    }

    /// Returns the collected keys, followed by the keys that will expire. Finding the latter may wait for the disk. A
    /// read error is ignored, because it occurs again when the entries are applied.
    pub(crate) fn finish(mut self) -> Vec<KeyLookup> {
        let expired = self.map.pairs.expired_keys(self.log_time, self.expired_max).unwrap_or_default();
        self.keys.extend(expired.into_iter().map(KeyLookup::of_pair));
        self.keys
    }
}

impl StateMachine {
    /// Brings the blocks into the cache that tell whether the map has leases or old jobs. A new leader that cannot read them at once
    /// must write an entry to find out. May wait for the disk.
    pub(crate) fn read_ahead_for_start(&self) {
        let blocking = self.clone_allowing_blocking_reads();
        let _met_again_later = (blocking.has_private_leases(false), blocking.has_old_jobs());
    }
}
