//! The pure logic of locks: how long a lease is valid, and whose turn it is. No sockets or clocks, so the simulator runs it too.
//!
//! Locks, semaphores and elections are all one wait queue, a `LockWaitQueue`. Each contender inserts a key after all others, and the first
//! `permits` keys are the holders. A holder is never displaced, because later keys sort after it.

use std::time::Duration;

use bytes::Bytes;

use crate::kv::{Condition, Keys, Page, Pair, SCAN_PAGE_PAIRS_MAX, Scan, Transaction};

/// Until when a key is guaranteed to exist, after an acknowledged renewal that was first sent at `sent`. The cluster counts the
/// TTL from the log entry, which is later. The last tenth of the TTL is a margin for clock drift.
pub fn lease_valid_until(sent: Duration, ttl: Duration) -> Duration {
    sent + ttl * 9 / 10
}

/// The wait queue of one lock: the keys under its prefix.
#[derive(Clone, Debug)]
pub struct LockWaitQueue {
    prefix: Vec<u8>,
}

/// One contender's key in a queue.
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
    /// The contender cannot become a holder before one of these keys changes. So a release wakes only the next waiter.
    Waits(Keys),
    /// The contender's key no longer exists.
    Gone,
}

impl LockWaitQueue {
    /// The queue of the lock `name`.
    pub fn for_lock(name: &[u8]) -> Self {
        let mut prefix = Vec::new();
        for part in name.split(|byte| *byte == b'/') {
            // Escaped, or the keys of the lock `orders/000017` would be in the queue of `orders`.
            let looks_like_an_entry = part.starts_with(b"0000") || part.starts_with(b"~");
            prefix.extend(looks_like_an_entry.then_some(&b'~').into_iter().chain(part).chain(b"/"));
        }
        Self { prefix }
    }

    /// The queue's key range. Each key continues with its version as 16 hex digits, which begin with zeros, so the keys of
    /// `jobs/report` are not in the queue of `jobs`.
    pub fn keys(&self) -> Keys {
        Keys::Prefix(self.key_with_suffix("0000"))
    }

    fn key_with_suffix(&self, digits: &str) -> Bytes {
        [&self.prefix, digits.as_bytes()].concat().into()
    }

    /// The transaction that inserts a key with `ttl` at the end of the queue.
    pub fn join_transaction(&self, value: &[u8], ttl: Duration) -> Transaction {
        Transaction::new().push_for(&self.prefix, value, ttl)
    }

    /// The condition under which a key that joins is a holder at once: fewer than `permits` keys are ahead of it. Other keys under
    /// the queue's prefix count too, so a queue that fails it may still have a free permit.
    pub fn free_permit_condition(&self, permits: u32) -> Condition {
        Condition::Count { keys: self.keys(), pairs: 0..=permits.saturating_sub(1), since: u64::MAX }
    }

    /// The key that [`join_transaction`](Self::join_transaction) inserted in the log entry at `version`.
    pub fn contender_key_at_version(&self, version: u64) -> LeasedKey {
        LeasedKey { key: self.key_with_suffix(&format!("{version:016x}000")), version }
    }

    /// Whether the pair's key is the one that [`join_transaction`](Self::join_transaction) would have given it. An item of an application's queue under
    /// the same name also matches, and differs only by having no TTL.
    pub fn may_be_contender_key(&self, pair: &Pair) -> bool {
        self.contender_key_at_version(pair.version).key == pair.key
    }

    /// The scan of the queue up to and including `entry`.
    pub fn scan_up_to(&self, entry: &LeasedKey) -> Scan {
        Scan {
            keys: entry.range_through(self.key_with_suffix("0000")),
            after: None,
            limit: SCAN_PAGE_PAIRS_MAX,
        }
    }
}

impl LeasedKey {
    /// The condition that the key still exists.
    pub fn held_condition(&self) -> Condition {
        Condition::at(&self.key, self.version)
    }

    /// Adds this key's renewal to a transaction.
    pub fn add_renewal(&self, transaction: Transaction, ttl: Duration) -> Transaction {
        transaction.when(self.held_condition()).touch(&self.key, ttl)
    }

    /// The transaction that removes this key and no other, however late it is applied.
    pub fn removal_transaction(&self) -> Transaction {
        Transaction::new().when(self.held_condition()).delete(&self.key)
    }

    /// Evaluates the result of [`LockWaitQueue::scan_up_to`] for a lock with `permits` simultaneous holders.
    pub fn queue_state(&self, found: &Page, permits: u32) -> LockContenderState {
        let is_there = found.pairs.last().is_some_and(|pair| pair.key == self.key);
        let ahead = found.pairs.len() - usize::from(is_there);
        match found.pairs.get(ahead.saturating_sub(permits as usize)) {
            _ if is_there && ahead < permits as usize => LockContenderState::Holds,
            Some(first) if is_there || found.more => {
                LockContenderState::Waits(self.range_through(first.key.clone()))
            }
            Some(_) | None => LockContenderState::Gone,
        }
    }

    /// The range that contains only this key.
    pub fn single_key_range(&self) -> Keys {
        self.range_through(self.key.clone())
    }

    fn range_through(&self, start: Bytes) -> Keys {
        Keys::Range { start, end: Some([&self.key[..], &[0]].concat().into()) }
    }
}
