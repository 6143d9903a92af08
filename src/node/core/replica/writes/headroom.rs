//! The headroom: a little room beyond a bound for writes without which a full map could not be cleaned up, above all locks.
//!
//! The leader knows such a write only by its shape, which other writes may have too. So the more common a shape is, the smaller its
//! share of the headroom: a cache or a queue that has filled the map still leaves room for a lock.

use crate::kv::{Condition, FootprintGrowth, Request, TransactionWriteStep, WriteConditionState};

/// The headroom is this fraction of the quota, within [`HEADROOM_BYTES_MIN`] and [`HEADROOM_BYTES_MAX`].
const HEADROOM_DIVISOR: u64 = 16;
/// Room for some 200 locks.
const HEADROOM_BYTES_MIN: u64 = 64 << 10;
const HEADROOM_BYTES_MAX: u64 = 16 << 20;
/// The longest value of a campaign or a claim that may use the headroom.
const HEADROOM_LOCK_VALUE_BYTES_MAX: usize = 1_024;

/// The size of the headroom, and the size of the map at which it begins.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Headroom {
    /// The quota; or the map's smallest size since it was found beyond the quota and its headroom.
    start: u64,
    bytes: u64,
}

impl Headroom {
    /// Follows the map, which has `used` bytes, and at most `expected` once the pending writes are applied.
    pub(super) fn update(&mut self, used: u64, expected: u64, quota: u64, automatic: Option<u64>) {
        let usual = (quota / HEADROOM_DIVISOR).clamp(HEADROOM_BYTES_MIN, HEADROOM_BYTES_MAX);
        // Another eighth would double the automatic quota.
        self.bytes = automatic.map_or(usual, |automatic| usual.min(automatic.max(quota) / 8));
        self.start = self.start.min(expected).max(quota);
        // No write in the headroom takes the map that far: the quota was lowered, or the map was written without one.
        if used > self.start.saturating_add(self.bytes) {
            self.start = used;
        }
        if let Some(fits) = automatic.filter(|fits| quota <= *fits && used <= fits + self.bytes) {
            self.start = self.start.min(fits);
        }
    }

    /// The quota was lowered, perhaps to a little less than the map has: the whole headroom is free again.
    pub(super) fn restart_at(&mut self, used: u64) {
        self.start = used;
    }

    /// Whether `bytes` more fit into a write's share, in a map of `used` bytes.
    pub(super) fn fits(&self, share: HeadroomShare, used: u64, bytes: u64) -> bool {
        let room = self.bytes / 4 * share as u64;
        bytes <= room && used + bytes <= self.start.saturating_add(room)
    }
}

/// The quarters of the headroom that a write may fill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HeadroomShare {
    /// A claim, which is also what Redis clients lock with; a TTL for an existing key; a write that will probably not happen.
    Half = 2,
    /// A campaign in an election, or an item with a TTL for a queue.
    ThreeQuarters = 3,
    /// A lock, or a permit of a semaphore.
    All = 4,
}

impl HeadroomShare {
    /// The share of a write with this growth. `None`: it stops at the bound.
    pub(super) fn of(request: &Request, growth: &FootprintGrowth) -> Option<Self> {
        let is_harmless = growth.adds_only_ttls || growth.conditions != WriteConditionState::Met;
        Self::of_shape(request).or(is_harmless.then_some(Self::Half))
    }

    /// The share of a write that looks like one of a lock, an election or a claim.
    pub(super) fn of_shape(request: &Request) -> Option<Self> {
        let Request::Transact { transact, .. } = request else { return None };
        let (conditions, steps) = transact.transaction.parts();
        match steps {
            [TransactionWriteStep::Insert { prefix, value, ttl_ms: Some(_) }]
                if prefix.ends_with(b"/") && value.len() <= HEADROOM_LOCK_VALUE_BYTES_MAX =>
            {
                Some(if value.is_empty() { Self::All } else { Self::ThreeQuarters })
            }
            [TransactionWriteStep::Put { key, value, ttl_ms: Some(_) }]
                if value.len() <= HEADROOM_LOCK_VALUE_BYTES_MAX =>
            {
                let guards =
                    |condition: &Condition| matches!(condition, Condition::At { key: of, .. } if of == key);
                conditions.iter().any(guards).then_some(Self::Half)
            }
            _ => None,
        }
    }
}
