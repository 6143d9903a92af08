//! Decides what a client is told when its write has met a lack of disk space.
//!
//! A lack that may end soon becomes `Busy`, so that the client retries. One that lasts names the members that are short.
//! A write that stores no value keeps `NoSpace`, because applications expect deletes to pass every quota.

use std::time::Duration;

use raftmap_storage::types::NodeId;

use super::DiskState;
use super::shortage::Shortage;
use super::space::{DiskSpace, MapNeeds};
use crate::wire::client::Refusal;
use crate::wire::quota::QuotaSource;

/// The facts about a leader that has refused a write for lack of disk space.
#[derive(Clone, Copy, Debug)]
pub struct RefusingNode<'a> {
    pub id: NodeId,
    pub is_sole_member: bool,
    pub state: DiskState,
    pub space: DiskSpace,
    pub needs: MapNeeds,
    pub shortage: &'a Shortage,
    /// Whether the log or a snapshot has found no free space.
    pub has_failed_write: bool,
    /// Whether a merge or a snapshot is about to free disk space, or has done so a moment ago.
    pub is_returning_space: bool,
}

/// Returns whether `refusal` is for a lack of disk space.
pub fn is_for_space(refusal: &Refusal) -> bool {
    matches!(refusal, Refusal::NoSpace | Refusal::AtQuota { set_by: QuotaSource::Merge { .. }, .. })
}

impl RefusingNode<'_> {
    /// Returns what the client is told in place of `refusal`, which must be [for space](is_for_space).
    pub fn explain(&self, now: Duration, refusal: Refusal, stores_values: bool) -> Refusal {
        let shortage = self.shortage;
        let is_full = refusal == Refusal::NoSpace;
        if is_full && self.is_returning_space && !shortage.is_quorum_full() {
            sometimes!("a write waited for the space that a job was returning");
            return Refusal::Busy;
        }
        if is_full && self.is_sole_member {
            return refusal;
        }

        // A node without peers that is short has nobody to wait for.
        let may_end_soon = if self.is_sole_member {
            self.state == DiskState::Low || (self.has_failed_write && self.is_returning_space)
        } else {
            !is_full || shortage.misses_voters() || shortage.successor_state().is_some()
        };
        if !shortage.holds_values() || (may_end_soon && shortage.is_in_grace(now, self.needs.live)) {
            if shortage.misses_voters() {
                sometimes!("a write waited while a member beside a full one seemed to have failed");
            }
            return Refusal::Busy;
        }

        if self.is_sole_member {
            sometimes!("a write was refused to keep room for a merge");
            return if self.would_deletes_help() { refusal } else { Refusal::NoSpace };
        }
        if is_full && !stores_values {
            return refusal;
        }

        sometimes!("a write was refused because too many members lacked space");
        let mut members = shortage.members();
        let budget = self.space.reserve(self.needs).unwrap_or_default();
        // A leader that is being removed is no voter.
        if members[0] == 0 {
            members[0] = self.id.0;
        }
        let space = if members[0] == self.id.0 { budget.capacity } else { 0 };
        Refusal::ShortOfSpace { members, space, needed: budget.needed(), is_full }
    }

    /// Returns whether deleting keys would give this node room. A disk that is not low has refused a snapshot for a
    /// reason that its free space does not show.
    fn would_deletes_help(&self) -> bool {
        let is_low = self.space.reserve(self.needs).is_some_and(|budget| budget.is_low());
        is_low && self.space.lets_map_shrink(self.needs)
    }
}
