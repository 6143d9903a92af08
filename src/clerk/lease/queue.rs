//! What a holder may be sure of, and whose turn it is: without sockets and clocks, so that simulated worlds run it too.
//!
//! Locks, permits and elections are one thing, a line. Each who wants in inserts a key behind all others, and the first
//! so many hold. That cannot change back, for whoever comes later stands behind.

use std::time::Duration;

use bytes::Bytes;

use crate::kv::{Condition, Keys, PAGE_PAIRS, Page, Pair, Scan, Transaction};

/// Until when a key is surely there whose renewal was first sent at `sent`, and answered. The cluster counts from the
/// entry, which is later; the last tenth is for clocks that run differently.
pub fn sure_until(sent: Duration, ttl: Duration) -> Duration {
    sent + ttl * 9 / 10
}

/// The keys of one lock.
#[derive(Clone, Debug)]
pub struct Line {
    prefix: Vec<u8>,
}

/// Somebody's key in a line.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    /// The key.
    pub key: Bytes,
    /// Its version, which it has for as long as it is there: the holder's token.
    pub version: u64,
}

/// How somebody stands in a line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Turn {
    /// It is among the first.
    Holds,
    /// It cannot be before one of these keys changes: so a release wakes the next in line, and not all.
    Waits(Keys),
    /// Its key is not there any more.
    Gone,
}

impl Line {
    /// That of the lock `name`.
    pub fn of(name: &[u8]) -> Self {
        let mut prefix = Vec::new();
        for part in name.split(|byte| *byte == b'/') {
            // Or `orders/000017` would stand in the line of `orders`.
            let looks_like_a_place = part.starts_with(b"0000") || part.starts_with(b"~");
            prefix.extend(looks_like_a_place.then_some(&b'~').into_iter().chain(part).chain(b"/"));
        }
        Self { prefix }
    }

    /// Where its keys lie: each goes on with the 16 hex digits of its version, which begin with zeros, so that
    /// `jobs/report` does not stand in the line of `jobs`.
    pub fn keys(&self) -> Keys {
        Keys::Prefix(self.key("0000"))
    }

    fn key(&self, digits: &str) -> Bytes {
        [&self.prefix, digits.as_bytes()].concat().into()
    }

    /// Takes the last place, for `ttl`.
    pub fn join(&self, value: &[u8], ttl: Duration) -> Transaction {
        Transaction::new().insert_for(&self.prefix, value, ttl)
    }

    /// The place that [`join`](Self::join) took by the entry at `version`.
    pub fn place(&self, version: u64) -> Place {
        Place { key: self.key(&format!("{version:016x}000")), version }
    }

    /// Whether this pair has the key that [`join`](Self::join) would have given it. So has an item of a queue under the same name,
    /// which differs only by having no TTL.
    pub fn may_be_place(&self, pair: &Pair) -> bool {
        self.place(pair.version).key == pair.key
    }

    /// Reads everybody up to `place`.
    pub fn look(&self, place: &Place) -> Scan {
        Scan { keys: place.back_to(self.key("0000")), after: None, limit: PAGE_PAIRS }
    }
}

impl Place {
    /// The key is still there.
    pub fn held(&self) -> Condition {
        Condition::at(&self.key, self.version)
    }

    /// Adds its renewal to a transaction.
    pub fn renew(&self, transaction: Transaction, ttl: Duration) -> Transaction {
        transaction.when(self.held()).touch(&self.key, ttl)
    }

    /// Removes this key and no other, however late it comes.
    pub fn leave(&self) -> Transaction {
        Transaction::new().when(self.held()).delete(&self.key)
    }

    /// What [`Line::look`] has found, where `permits` may hold at once.
    pub fn turn(&self, found: &Page, permits: u32) -> Turn {
        let is_there = found.pairs.last().is_some_and(|pair| pair.key == self.key);
        let ahead = found.pairs.len() - usize::from(is_there);
        match found.pairs.get(ahead.saturating_sub(permits as usize)) {
            _ if is_there && ahead < permits as usize => Turn::Holds,
            Some(first) if is_there || found.more => Turn::Waits(self.back_to(first.key.clone())),
            Some(_) | None => Turn::Gone,
        }
    }

    /// This key and no other.
    pub fn alone(&self) -> Keys {
        self.back_to(self.key.clone())
    }

    fn back_to(&self, start: Bytes) -> Keys {
        Keys::Range { start, end: Some([&self.key[..], &[0]].concat().into()) }
    }
}
