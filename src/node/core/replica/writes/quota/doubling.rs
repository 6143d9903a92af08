//! Doubles the automatic [quota](super) while the map is far beyond it, so that the map stays writable.
//!
//! The automatic quota is the size of map that the weakest voter can hold with a safe margin. After an upgrade, or a
//! restart with less memory, the map may already be much larger than that. Every write that grows the map would then be
//! refused. So the replica gives up part of the margin until the map has shrunk.
//!
//! For example, take voters whose memory allows a quota of 800 MiB:
//!
//! | size of the map        | event                                     | quota     |
//! |------------------------|-------------------------------------------|-----------|
//! | 850 MiB                | none: the excess is at most an eighth     | 800 MiB   |
//! | 1,000 MiB              | doubling begins                           | 1,600 MiB |
//! | shrinks to 700 MiB     | none                                      | 1,600 MiB |
//! | shrinks to 640 MiB     | doubling ends, at four fifths of 800 MiB  | 800 MiB   |
//!
//! Only what the memory allows is doubled. A limit that comes from a disk stays as it is.

use super::automatic_quota;
use crate::node::core::replica::Replica;

/// Doubling begins when the map exceeds the automatic quota by more than the quota divided by this number.
pub(in crate::node::core::replica::writes) const QUOTA_OVERRUN_DIVISOR: u64 = 8;
/// Doubling ends when the map has shrunk to this many fifths of the quota that the memory allows.
const DOUBLED_QUOTA_END_FIFTHS: u64 = 4;

/// Whether the automatic quota is doubled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Doubling {
    #[default]
    Off,
    On,
}

impl Replica {
    /// Returns the doubled quota in bytes, or `None` while doubling is off.
    pub(super) fn doubled_quota(&self) -> Option<u64> {
        match self.quota_state.doubling {
            Doubling::Off => None,
            Doubling::On => self.quota_of_least_memory().map(|quota| quota * 2),
        }
    }

    /// Begins or ends doubling, according to the size of the map.
    pub(super) fn update_doubling(&mut self) {
        if self.quota_state.doubling == Doubling::Off
            && let Some(quota) = self.far_exceeded_quota()
        {
            self.quota_state.doubling = Doubling::On;
            self.warn_of_doubling(quota);
        }

        // This also applies if doubling has just begun: the exceeded quota may be that of a disk, while the map fits
        // into memory.
        if !self.is_memory_tight() {
            self.quota_state.doubling = Doubling::Off;
        }
    }

    /// Returns the undoubled automatic quota, if it is in force and the map is far beyond it.
    fn far_exceeded_quota(&self) -> Option<u64> {
        let is_set_by_operator = self.raft.configuration().quota.is_some();
        if is_set_by_operator {
            return None;
        }

        let quota = self.weakest_voter_capacity(None)?.footprint;
        let is_far_exceeded = self.map.footprint() > quota + quota / QUOTA_OVERRUN_DIVISOR;
        if is_far_exceeded { Some(quota) } else { None }
    }

    /// Returns whether the map is still too large for doubling to end.
    fn is_memory_tight(&self) -> bool {
        let Some(quota) = self.quota_of_least_memory() else { return false };
        self.map.footprint() > quota / 5 * DOUBLED_QUOTA_END_FIFTHS
    }

    /// Returns the quota that the smallest memory of any voter allows, or `None` if no voter's memory is known.
    fn quota_of_least_memory(&self) -> Option<u64> {
        let (memory, _voter) = self.membership.smallest_voter_memory()?;
        Some(automatic_quota(memory))
    }

    /// Warns that the map exceeds `quota`, unless the map will free its memory by moving to tables on disk.
    fn warn_of_doubling(&self, quota: u64) {
        let view = self.view();
        let may_use_tables = view.cluster_allows_tables || self.tables.are_allowed(&self.map, view);
        // Only a snapshot writes a table, and a node takes regular snapshots only if the size of its log is limited.
        let takes_snapshots = self.config.max_raft_state.is_some();
        if may_use_tables && takes_snapshots {
            return;
        }

        let used = self.map.footprint();
        tracing::warn!(
            used,
            quota,
            "the map is larger than the memory allows with a margin, so its quota is doubled: memory may run out under load; \
             delete keys, or add memory"
        );
    }
}
