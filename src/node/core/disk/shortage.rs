//! Counts the voters that lack disk space, and decides what a leader does about them.
//!
//! | the leader's own disk | the best quorum | values                          | deletes and locks |
//! |-----------------------|-----------------|---------------------------------|-------------------|
//! | sufficient            | sufficient      | pass                            | pass              |
//! | any other             | sufficient      | wait for the handover           | pass, or wait     |
//! | any                   | low or short    | wait for a while, and then fail | pass, or wait     |
//! | any                   | full            | fail                            | fail              |
//!
//! The *best quorum* is the one whose worst [`DiskState`] is best. With three voters that are sufficient, short and
//! full, it is short.

use std::time::Duration;

use raftmap_storage::types::NodeId;

use super::DiskState;
use crate::raft::membership::configuration::Configuration;
use crate::wire::quota::NAMED_MEMBERS_MAX;

/// How long writes get `Busy` before a shortage is reported to the application. A handover takes less, and so does the
/// pause after a failed job.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// A member that is freeing space gets this much longer, plus the time for a merge of the map.
const FREEING_PERIOD: Duration = Duration::from_secs(10);
/// The bytes that a slow member merges in a millisecond.
const SLOW_MERGE_BYTES_PER_MS: u64 = 8 << 10;

/// The voters' disks, as of the latest count.
#[derive(Debug, Default)]
pub struct Shortage {
    own: DiskState,
    /// The state of the best quorum. `None` if every disk is sufficient, or if too few voters respond for any quorum.
    quorum: Option<DiskState>,
    /// The first of the voters that lack space, filled up with zeros.
    members: [u64; NAMED_MEMBERS_MAX],
    /// Since when this node has led without taking values, or `None` if it takes them.
    since: Option<Duration>,
}

impl Shortage {
    /// Counts again. `state_of` returns the state of a voter's disk, or `None` for a voter that no quorum can count on
    /// for another reason.
    pub fn count(
        &mut self,
        own: DiskState,
        configuration: &Configuration,
        state_of: impl Fn(NodeId) -> Option<DiskState>,
    ) {
        let was_own_short = self.own >= DiskState::Short;
        let was_quorum_short = self.quorum >= Some(DiskState::Short);
        self.own = own;
        self.quorum = [DiskState::Sufficient, DiskState::Low, DiskState::Short, DiskState::Full]
            .into_iter()
            .find(|worst| {
                configuration.is_quorum(|voter| state_of(voter.id).is_some_and(|state| state <= *worst))
            });

        // After deletes or a cleanup, the members recover one after another. The others get a new grace period.
        if (was_own_short && own < DiskState::Short)
            || (was_quorum_short && self.quorum == Some(DiskState::Low))
        {
            self.since = None;
        }

        let mut short: Vec<NodeId> =
            configuration.voters().chain(configuration.outgoing()).map(|voter| voter.id).collect();
        short.retain(|id| state_of(*id) >= Some(DiskState::Low));
        short.sort_unstable();
        short.dedup();
        self.members = std::array::from_fn(|nth| short.get(nth).map_or(0, |id| id.0));
    }

    /// Starts or stops the grace period, after a count.
    pub fn update_grace(&mut self, now: Duration, is_leader: bool) {
        if is_leader && self.holds_values() {
            self.since.get_or_insert(now);
        } else {
            self.since = None;
        }
    }

    /// Returns whether writes that store a value must not be proposed.
    #[inline]
    pub fn holds_values(&self) -> bool {
        self.own >= DiskState::Low || self.quorum >= Some(DiskState::Low)
    }

    /// Returns whether no quorum can take any write.
    #[inline]
    pub fn is_quorum_full(&self) -> bool {
        self.quorum == Some(DiskState::Full)
    }

    /// Returns the worst state that a successor may have, if this node lacks space and the others are a quorum that
    /// would take writes which this node does not.
    pub fn successor_state(&self) -> Option<DiskState> {
        let takes_more = |quorum: &DiskState| *quorum == DiskState::Sufficient || self.own == DiskState::Full;
        self.quorum.filter(|quorum| *quorum < self.own).filter(takes_more)
    }

    /// Returns whether the shortage of a map with `live_bytes` is so young that it may yet end by itself.
    pub fn is_in_grace(&self, now: Duration, live_bytes: u64) -> bool {
        let mut period = GRACE_PERIOD;
        if self.own == DiskState::Low || self.quorum == Some(DiskState::Low) {
            period += FREEING_PERIOD + Duration::from_millis(live_bytes / SLOW_MERGE_BYTES_PER_MS);
        }
        self.since.is_some_and(|since| now < since + period)
    }

    /// Returns the ids of the first voters that lack space, filled up with zeros.
    pub fn members(&self) -> [u64; NAMED_MEMBERS_MAX] {
        self.members
    }
}
