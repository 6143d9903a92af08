//! What bounds a map with tables: its disk, and the memory for its TTLs.
//!
//! Deletes free space only through a merge, whose result needs room beside its inputs. So a leader keeps room for a merge of all
//! tables, and without that refuses every write that stores a value, overwrites too. Deletes go on, and make that merge smaller.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmap_storage::types::NodeId;

use super::sizes::TableSizeLimits;
use super::{ReplicaView, Tables, file_bytes, tree_bytes};
use crate::kv::StateMachine;
use crate::raft::membership::configuration::Configuration;
use crate::wire::client::Refusal;
use crate::wire::table_report::MemberTableReport;

/// The automatic quota is this fraction of the disk: tables have up to one and a half times the map, and their merge needs it
/// once more.
const DISK_TO_QUOTA_RATIO: u64 = 3;
/// A write is refused for the disk only by a measurement that is at most this old. A client retries a `Busy` sooner.
pub(super) const MEASUREMENT_AGE_MAX: Duration = Duration::from_millis(500);
/// Writes wait this long for the space of replaced tables. A job lets go of them soon, a read snapshot perhaps never.
pub(super) const RETIRED_SPACE_TIMEOUT: Duration = Duration::from_secs(5);

/// What is known of the disk.
#[derive(Debug, Default)]
pub(super) struct Space {
    /// The bytes that it has for tables, those that they take included.
    room: Option<u64>,
    /// When a sweep has last measured that. Zero: none has.
    measured_at: Duration,
}

impl Space {
    pub(super) fn room(&self) -> Option<u64> {
        self.room
    }

    /// Sets a figure on which no refusal may rest.
    pub(super) fn set_room(&mut self, room: Option<u64>) {
        self.room = room;
    }

    pub(super) fn on_measured(&mut self, now: Duration, room: Option<u64>) {
        *self = Self { room, measured_at: now };
    }

    /// The room, rounded down so that it does not follow every file of other programs.
    fn rounded(&self) -> Option<u64> {
        let room = self.room.filter(|room| *room > 0)?;
        Some(room & u64::MAX << room.ilog2().saturating_sub(6))
    }
}

/// The most bytes of a table with these bytes of records, unless its keys are long.
pub(super) fn table_bytes_for(record_bytes: u64) -> u64 {
    record_bytes + record_bytes / 8
}

/// The most bytes of one table with the whole map.
pub(super) fn full_merge_bytes(map: &StateMachine) -> u64 {
    table_bytes_for(map.bytes_if_merged_into_one_table())
}

/// The quota that a disk with this `room` allows, in a cluster whose voters have these limits on their memory.
pub fn disk_quota(room: u64, view: ReplicaView, mut memories: impl Iterator<Item = Option<u64>>) -> u64 {
    // A leader that has the map in memory sends a snapshot file, which a member keeps beside the table that it builds from it.
    let mixed = room / (DISK_TO_QUOTA_RATIO + 1);
    let is_mixed =
        !view.is_sole_member && memories.any(|memory| TableSizeLimits::for_memory(memory).map_bytes > mixed);
    if is_mixed { mixed } else { room / DISK_TO_QUOTA_RATIO }
}

/// Whether nothing but this node's disk bounds the map.
pub fn is_bounded_by_own_disk(map: &StateMachine, view: ReplicaView) -> bool {
    map.has_tables() && view.is_sole_member
}

/// Whether the bounds of tables apply to writes: this node has tables, or the map exceeds `map_bytes`, which a voter keeps in memory.
#[inline]
pub fn has_outgrown(map: &StateMachine, map_bytes: u64) -> bool {
    map.has_tables() || map.footprint() > map_bytes
}

/// The memory that TTLs may have, given half a share. A map that would fit in memory may have as many as it could have there.
pub fn ttl_memory_limit(map: &StateMachine, half_share: u64) -> u64 {
    let pairs = map.footprint().saturating_sub(map.ttl_bytes());
    half_share.max(half_share.saturating_mul(2).saturating_sub(pairs))
}

impl Tables {
    /// The log has found another number of bytes free. With tables, the sweeps measure.
    pub fn on_free_bytes_changed(&mut self, map: &StateMachine, free: u64) {
        if !map.has_tables() && free > 0 {
            self.space.set_room(Some(free));
        }
    }

    /// The bytes of the disk from which the quota follows. `None`: they are not known, or the map may not move to tables.
    pub fn room_for_quota(&self, map: &StateMachine, view: ReplicaView) -> Option<u64> {
        if self.are_allowed(map, view) { self.space.rounded() } else { None }
    }

    /// Measures the disk now and then while it may set the quota of a cluster: no write shows a follower that it has room again.
    pub(super) fn watch_disk(&mut self, map: &StateMachine, view: ReplicaView) {
        let is_near = |room: u64| map.footprint() > room / DISK_TO_QUOTA_RATIO / 2;
        if !view.is_sole_member && self.room_for_quota(map, view).is_some_and(is_near) {
            self.sweeps.schedule();
        }
    }

    /// Whether the map may move to tables. On a smaller disk no delete could ever be written.
    pub(super) fn has_room_for_first_table(&self, map: &StateMachine) -> bool {
        self.space.room.is_none_or(|room| room / 2 > full_merge_bytes(map))
    }

    /// Whether the disk has room for the whole map beside the tables.
    pub(super) fn has_room_for_copy(&self, map: &StateMachine) -> bool {
        let needed = file_bytes(map.tables()) + map.bytes_if_merged_into_one_table();
        self.space.room.is_none_or(|room| room >= needed)
    }

    /// Whether the map has tables, and the disk lacks room for the two trees, the log, and a merge of all tables.
    pub(super) fn is_low_on_space(&self, map: &StateMachine, view: ReplicaView) -> bool {
        let Some(log_bound) = self.log_bound(map) else { return false };
        // The files that the log has are no part of the room.
        let log = log_bound.saturating_mul(2).saturating_sub(view.log_file_bytes).min(map.footprint());
        let needed = file_bytes(map.tables()) + full_merge_bytes(map) + tree_bytes(map) + log;
        self.space.room.is_some_and(|room| room < needed)
    }

    /// Whether a refusal may rest on what is known of the disk.
    ///
    /// # Errors
    /// `Busy`: the disk is being measured, and the client tries again.
    pub fn check_measurement(&mut self, now: Duration) -> Result<(), Refusal> {
        let measured_at = self.space.measured_at;
        if measured_at > Duration::ZERO && now.saturating_sub(measured_at) < MEASUREMENT_AGE_MAX {
            return Ok(());
        }
        if !self.sweeps.is_running() {
            self.sweeps.request();
        }
        Err(Refusal::Busy)
    }

    /// Whether this leader's disk has room for a write that stores a value.
    ///
    /// # Errors
    /// `Busy` while a merge or a sweep may make room, and otherwise `NoSpace`.
    pub fn check_room(
        &mut self,
        now: Duration,
        map: &StateMachine,
        view: ReplicaView,
    ) -> Result<(), Refusal> {
        if !self.is_low_on_space(map, view) {
            return Ok(());
        }
        self.check_measurement(now)?;
        let recorded = self.snapshots.recorded();
        let needed = file_bytes(map.tables()) + table_bytes_for(recorded.live_bytes);
        let has_retired = !self.sweeps.retired().is_empty();
        let is_pinned = has_retired && now > self.sweeps.await_retired(now) + RETIRED_SPACE_TIMEOUT;
        let may_merge = self.space.room.is_some_and(|room| room >= needed)
            && !is_pinned
            && !self.merges.has_retry_pending()
            && self.superseded_bytes(map) > recorded.live_bytes / 16;
        if may_merge {
            self.request_full_merge(map, recorded.index);
            return Err(Refusal::Busy);
        }
        let is_flushing =
            view.is_writing_snapshot || self.snapshots.awaits_record() || self.sweeps.is_running();
        if self.merges.is_running() || has_retired && !is_pinned || is_flushing && !view.is_disk_full {
            return Err(Refusal::Busy);
        }
        sometimes!("a write was refused to keep room for a merge");
        Err(Refusal::NoSpace)
    }

    /// Whether a quorum has room for its merges, by the `reports` of the connected members. Without one, not even deletes would
    /// be committed for long.
    ///
    /// # Errors
    /// `Busy` if merges will give a quorum room, and otherwise `NoSpace`.
    pub fn check_quorum_room(
        &self,
        map: &StateMachine,
        configuration: &Configuration,
        reports: &BTreeMap<NodeId, MemberTableReport>,
    ) -> Result<(), Refusal> {
        if !reports.values().any(|report| report.is_low_on_space) {
            return Ok(());
        }
        let low_report = |voter: NodeId| reports.get(&voter).filter(|report| report.is_low_on_space);
        if configuration.is_quorum(|voter| low_report(voter.id).is_none()) {
            return Ok(());
        }
        sometimes!("a write was refused because followers lacked disk space");
        let needed = full_merge_bytes(map) * 5 / 2 + self.sizes().log_bytes * 3;
        let has_room_after_merge =
            |report: &MemberTableReport| report.disk_space.is_some_and(|room| room > needed);
        let is_passing =
            configuration.is_quorum(|voter| low_report(voter.id).is_none_or(has_room_after_merge));
        Err(if is_passing { Refusal::Busy } else { Refusal::NoSpace })
    }
}
