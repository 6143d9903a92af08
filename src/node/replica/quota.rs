//! The quota: a leader refuses a write that would grow the map beyond it.
//!
//! The leader decides before it proposes, so applying an entry works alike in every version. A quota set by an operator is stored
//! in the configuration. Otherwise it is derived from the smallest memory that a voter has reported in its latest handshake,
//! which `PEERS` keeps across restarts.

use std::collections::VecDeque;

use raftmap_storage::types::Index;

use super::Replica;
use crate::kv::{Growth, Request};
use crate::wire::client::Refusal;
use crate::wire::quota::Quota;

/// Memory reserved for the process itself, its queues and its log: this much, or half of the memory if that is less.
const RESERVED_BYTES: u64 = 512 << 20;
/// Copies of the map that must fit: the map, the image that a snapshot or backup holds while every pair is overwritten, and a
/// snapshot that is being installed.
const COPIES: u64 = 3;
/// The assumed growth of the map per byte of unapplied log entries.
const GROWTH_PER_LOG_BYTE: u64 = 4;

/// The default quota, given the smallest memory of any voter.
pub fn automatic_quota(memory: u64) -> u64 {
    (memory - RESERVED_BYTES.min(memory / 2)) / COPIES
}

#[derive(Debug, Default)]
pub(super) struct Accounting {
    /// The default quota, used if none is set.
    automatic: Option<u64>,
    /// The map was found far beyond the automatic quota, after an upgrade or with less memory, so that quota is doubled.
    was_found_larger: bool,
    /// For each entry that this leader has proposed and not applied, an upper bound of the bytes that it adds.
    reservations: VecDeque<(Index, u64)>,
    /// The sum of the bytes in `reservations`.
    reserved: u64,
    has_warned: bool,
}

impl Accounting {
    /// Counts `bytes`, the most that the proposed entry at `index` can add to the map, against the quota until `release`.
    pub(super) fn reserve(&mut self, index: Index, bytes: u64) {
        self.reservations.push_back((index, bytes));
        self.reserved += bytes;
    }

    /// Frees the quota reserved for the entries up to `index`, which are applied or never will be.
    pub(super) fn release(&mut self, index: Index) {
        while let Some((_, bytes)) = self.reservations.front().copied().filter(|(at, _)| *at <= index) {
            self.reservations.pop_front();
            self.reserved -= bytes;
        }
    }
}

impl Replica {
    /// The quota and its use, as this node sees them.
    pub fn quota(&self) -> Quota {
        let (set, automatic) = (self.raft.configuration().quota, self.accounting.automatic);
        Quota { used: self.map.footprint(), limit: set.or(automatic), set, automatic }
    }

    /// Updates the automatic quota from the voters' memory, and warns once when the map has passed 80 % of its quota.
    pub(super) fn tend_quota(&mut self) {
        let (used, automatic) =
            (self.map.footprint(), self.membership.smallest_memory().map(automatic_quota));
        let (accounting, is_set) = (&mut self.accounting, self.raft.configuration().quota.is_some());
        if let Some(quota) =
            automatic.filter(|quota| !is_set && !accounting.was_found_larger && used > quota + quota / 8)
        {
            accounting.was_found_larger = true;
            tracing::warn!(
                used,
                quota,
                "the map is larger than the memory allows with a margin, so its quota is doubled: memory may run out under load; \
                 delete keys, or add memory"
            );
        }
        accounting.was_found_larger &= automatic.is_some_and(|quota| used > quota / 5 * 4);
        accounting.automatic =
            automatic.map(|quota| if accounting.was_found_larger { 2 * quota } else { quota });

        let Some(quota) = self.quota().limit else { return };
        if used > quota / 5 * 4 && !std::mem::replace(&mut self.accounting.has_warned, true) {
            tracing::warn!(
                used,
                quota,
                "the map uses more than 80 % of its quota, at which writes that grow it are refused: delete keys, add memory, or \
                 see `Clerk::set_quota`"
            );
        }
        self.accounting.has_warned &= used > quota / 10 * 7;
    }

    /// Whether this leader may propose a request that adds at most `bound` bytes. The request is needed only near the quota.
    pub(super) fn check_quota(&self, bound: u64, request: impl FnOnce() -> Request) -> Result<(), Refusal> {
        let Quota { used, limit: Some(quota), .. } = self.quota() else { return Ok(()) };
        // Of an earlier leader's entries only the size is known, until they are applied.
        let has_caught_up = self.map.applied().term == self.soft.term;
        let inherited =
            if has_caught_up { 0 } else { self.raft.status().raft_state_bytes * GROWTH_PER_LOG_BYTE };
        let expected = used + self.accounting.reserved + inherited;
        if bound == 0 || expected + bound <= quota {
            return Ok(());
        }
        if !has_caught_up {
            return Err(Refusal::Busy);
        }
        // Two transactions that free the same pair both seem to add nothing. The margin bounds the resulting overshoot.
        let Growth { net, gross } = self.map.growth(&request());
        let growth = if expected + gross <= quota.saturating_add(quota / 8) { net } else { gross };
        if growth == 0 || expected + growth <= quota {
            Ok(())
        } else if net == 0 && used + gross <= quota.saturating_add(quota / 8) || used + growth <= quota {
            sometimes!("a write near the quota waited for those before it");
            Err(Refusal::Busy)
        } else {
            sometimes!("a write was refused for the quota");
            Err(Refusal::QuotaExceeded { used, quota })
        }
    }
}
