//! The pure logic of locks: how long a lease is valid, and who holds a lock. It uses no sockets or clocks, so the
//! simulator runs it too.
//!
//! Locks, semaphores and elections are all one wait queue, a `LockWaitQueue`. Each *contender* inserts a key after all
//! others, and the first `permits` keys are the holders. A holder is never displaced, because later keys sort after it.
//! Each key has a TTL, which the contender's *lease* keeps renewing.
//!
//! A key consists of the lock's name, a slash, the key's version as 16 hex digits, and the number of the transaction's
//! step as 3 hex digits. The *version* is the log index of the insert. For example, the lock `jobs` with one permit may
//! have this queue:
//!
//! ```text
//! jobs/0000000000000011000   holds the lock, with the fencing token 0x11
//! jobs/0000000000000017000   waits for a change of the first key
//! jobs/000000000000002a000   waits for a change of the second key
//! ```
//!
//! The keys lie in the [internal key space](InternalSpace::Locks). A value has the contender's number of permits, and
//! then what it publishes.

use std::time::Duration;

use bytes::Bytes;

use crate::clerk::watch::cursor::Event;
use crate::kv::{
    Condition, InternalSpace, Keys, Page, Pair, SCAN_PAGE_PAIRS_MAX, Scan, Transaction, contender_value,
    split_contender_value,
};

/// Returns the time until which a key is guaranteed to exist, after an acknowledged renewal that was first sent at
/// `sent`.
///
/// The cluster counts the TTL from the renewal's log entry, which is later than `sent`. The last tenth of the TTL is a
/// margin for clock drift.
pub fn lease_valid_until(sent: Duration, ttl: Duration) -> Duration {
    sent + ttl * 9 / 10
}

/// The wait queue of one lock: the keys under its prefix.
#[derive(Clone, Debug)]
pub struct LockWaitQueue {
    /// The internal key whose name is a handle's prefix, the lock's escaped name and a slash.
    prefix: Bytes,
}

/// What a key in a queue says about its contender.
#[derive(Debug)]
pub(super) struct Contender {
    /// The version of the key's insert, even if the contender has changed its value since.
    pub(super) token: u64,
    pub(super) permits: u32,
    pub(super) published: Bytes,
}

/// A key that a lease renews, such as a contender's key in a queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeasedKey {
    /// The key.
    pub key: Bytes,
    /// The key's version, which never changes while the key exists: the holder's fencing token.
    pub version: u64,
}

/// A contender's state in a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockContenderState {
    /// The contender is a holder.
    Holds,
    /// The contender cannot become a holder before one of these keys changes. The range has only the nearest keys ahead
    /// and the contender's own key, so the release of a lock wakes only the next waiter.
    Waits(Keys),
    /// The contender's key no longer exists.
    Gone,
}

/// What a waiter must see before it reads its queue again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct QueueWait {
    /// The watched range: some keys ahead of the waiter, and its own.
    pub(super) keys: Keys,
    /// The fewest keys ahead that must change before the waiter can be a holder. At least 1.
    pub(super) changes_left: usize,
}

impl QueueWait {
    /// Returns how many keys ahead a contender reads. Each one beyond `permits` lets it pass over one more release without
    /// reading again, but is also one more whose release wakes it.
    pub(super) fn keys_to_read(permits: u32) -> u32 {
        permits + permits / 4
    }

    /// Counts an event of the watch. Returns whether the waiter, whose key is `own`, must read its queue again.
    pub(super) fn is_ended_by(&mut self, event: &Event, own: &[u8]) -> bool {
        let Event::Changes { changes, .. } = event else { return true };
        self.changes_left = self.changes_left.saturating_sub(changes.len());
        self.changes_left == 0 || changes.iter().any(|change| change.key == own)
    }
}

impl LockWaitQueue {
    /// Returns the queue of the lock `name` of a handle with `prefix`.
    pub fn for_lock(prefix: &[u8], name: &[u8]) -> Self {
        let mut prefix = prefix.to_vec();
        for part in name.split(|byte| *byte == b'/') {
            // Escape a segment that begins like a contender's key. Otherwise the keys of the lock `orders/000017` would
            // be in the queue of `orders`. The escape character is escaped too, so that different names stay different.
            if part.starts_with(b"0000") || part.starts_with(b"~") {
                prefix.push(b'~');
            }
            prefix.extend_from_slice(part);
            prefix.push(b'/');
        }
        Self { prefix: InternalSpace::Locks.key(&prefix) }
    }

    /// Returns the queue's key range. After the prefix, each key continues with its version as 16 hex digits, which
    /// begin with zeros. The range includes four of those zeros, so the keys of `jobs/report` are not in the queue of
    /// `jobs`.
    pub fn keys(&self) -> Keys {
        Keys::Prefix(self.key_with_suffix("0000"))
    }

    /// Returns the queue's prefix, followed by `digits`.
    fn key_with_suffix(&self, digits: &str) -> Bytes {
        [&self.prefix[..], digits.as_bytes()].concat().into()
    }

    /// Returns the transaction that inserts a key with `value`, `permits` and `ttl` at the end of the queue.
    pub fn join_transaction(&self, value: &[u8], permits: u32, ttl: Duration) -> Transaction {
        Transaction::new().push_for(&self.prefix, contender_value(permits, value), ttl)
    }

    /// Returns the condition under which a key that joins is a holder at once: fewer than `permits` keys are ahead of
    /// it, all for that number of permits. The keys of another lock in the queue's range count too, so a queue that
    /// fails the condition may still have a free permit.
    pub fn free_permit_condition(&self, permits: u32) -> Condition {
        // With `since` at its maximum, the keys may have any version.
        Condition::Count { keys: self.keys(), pairs: 0..=permits.saturating_sub(1), since: u64::MAX }
    }

    /// Returns the key that [`join_transaction`](Self::join_transaction) inserted in the log entry at `version`.
    pub fn contender_key_at_version(&self, version: u64) -> LeasedKey {
        // The insert is step 0 of its transaction.
        LeasedKey { key: self.key_with_suffix(&format!("{version:016x}000")), version }
    }

    /// Returns the contender that has stored `pair`, or `None` if that is for another lock. A handle's prefix is not
    /// escaped, so a lock under the prefix `jobs/00001` has its keys in the range of the lock `jobs`.
    pub(super) fn contender(&self, pair: &Pair) -> Option<Contender> {
        let digits = pair.key.strip_prefix(&self.prefix[..])?.strip_suffix(b"000")?;
        let token = u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()?;
        let (permits, published) = split_contender_value(&pair.value);
        Some(Contender { token, permits, published: pair.value.slice_ref(published) })
    }

    /// Returns the scan of the queue up to and including `entry`.
    pub fn scan_up_to(&self, entry: &LeasedKey) -> Scan {
        Scan {
            keys: entry.range_through(self.key_with_suffix("0000")),
            after: None,
            limit: SCAN_PAGE_PAIRS_MAX,
        }
    }

    /// Returns the scan that, read backwards, finds `entry` and the `permits` keys just ahead of it. These decide its
    /// state, however long the queue is.
    pub fn scan_back_from(&self, entry: &LeasedKey, permits: u32) -> Scan {
        Scan { limit: permits.saturating_add(1), ..self.scan_up_to(entry) }
    }
}

impl LeasedKey {
    /// Returns the condition that the key still exists, with the same version.
    pub fn held_condition(&self) -> Condition {
        Condition::at(&self.key, self.version)
    }

    /// Adds this key's renewal to `transaction`: the condition that the key is still held, and a step that resets its
    /// TTL.
    pub fn add_renewal(&self, transaction: Transaction, ttl: Duration) -> Transaction {
        transaction.when(self.held_condition()).touch(&self.key, ttl)
    }

    /// Returns the transaction that removes this key. However late the transaction is applied, it never removes a later
    /// holder's key of the same name.
    pub fn removal_transaction(&self) -> Transaction {
        Transaction::new().when(self.held_condition()).delete(&self.key)
    }

    /// Returns this contender's state in a lock with `permits` simultaneous holders. `found` is the result of
    /// [`LockWaitQueue::scan_up_to`] for this key, or its last `permits + 1` pairs.
    pub fn queue_state(&self, found: &Page, permits: u32) -> LockContenderState {
        // The scan ends at this key. If the page was cut short, the key may still be on a later page.
        let is_in_page = found.pairs.last().is_some_and(|pair| pair.key == self.key);
        if !is_in_page && !found.more {
            return LockContenderState::Gone;
        }

        let ahead = found.pairs.len() - usize::from(is_in_page);
        if is_in_page && ahead < permits as usize {
            return LockContenderState::Holds;
        }

        // A waiter watches the `permits` keys just ahead of it.
        match found.pairs.get(ahead.saturating_sub(permits as usize)) {
            Some(first) => LockContenderState::Waits(self.range_through(first.key.clone())),
            None => LockContenderState::Gone,
        }
    }

    /// Returns the range that contains only this key.
    pub fn single_key_range(&self) -> Keys {
        self.range_through(self.key.clone())
    }

    /// Returns the range from `start` up to and including this key.
    pub(super) fn range_through(&self, start: Bytes) -> Keys {
        // The end is exclusive, and appending a zero byte gives the next possible key.
        Keys::Range { start, end: Some([&self.key[..], &[0]].concat().into()) }
    }
}
