//! What bounds a map with tables: its disk, and before cluster version 5 the memory for its TTLs.
//!
//! Deletes free space only through a merge, whose result needs room beside its inputs. So every member keeps room for a merge of
//! all tables: it merges before it flushes a table that would take that room, and [receives](super::intake) none that does. If no
//! merge can make room on the leader or on a quorum, writes that store a value are refused, overwrites too. Deletes go on, and
//! make that merge smaller.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmap_storage::table::Table;
use raftmap_storage::types::NodeId;

use super::merges::record_bytes;
use super::sizes::TableSizeLimits;
use super::{ReplicaView, Tables, file_bytes, tree_bytes, unpacked_bytes};
use crate::kv::StateMachine;
use crate::raft::membership::configuration::Configuration;
use crate::wire::table_report::MemberTableReport;

/// The automatic quota is this fraction of the disk: tables have up to one and a half times the map, and their merge needs it
/// once more.
const DISK_TO_QUOTA_RATIO: u64 = 3;
/// A write is refused for the disk only by a measurement that is at most this old. A client retries a `Busy` sooner.
pub(super) const MEASUREMENT_AGE_MAX: Duration = Duration::from_millis(500);

/// What is known of the disk.
#[derive(Debug, Default)]
pub(super) struct Space {
    /// The bytes that it has for tables, those that they take included.
    room: Option<u64>,
    /// The most that it has had for a map in memory during this run, that map's files included. Other programs' files come and go.
    capacity: Option<u64>,
    /// When a sweep has last measured that. Zero: none has.
    measured_at: Duration,
}

impl Space {
    pub(super) fn on_started(&mut self, capacity: Option<u64>) {
        self.capacity = capacity;
    }

    pub(super) fn room(&self) -> Option<u64> {
        self.room
    }

    pub(super) fn on_measured(&mut self, now: Duration) {
        self.measured_at = now;
    }
}

/// Rounds a disk's bytes, so that they do not follow every file of other programs. `None` for 0.
fn round_down(bytes: u64) -> Option<u64> {
    Some(bytes & u64::MAX << bytes.checked_ilog2()?.saturating_sub(6))
}

/// The most bytes of a table with these bytes of records, unless its keys are long.
pub fn table_bytes_for(record_bytes: u64) -> u64 {
    record_bytes.saturating_add(record_bytes / 8)
}

/// The bytes of one table with `kept` bytes of the records of `tables`, whose indexes are in proportion to theirs.
pub(super) fn merged_bytes(tables: &[Table], kept: u64) -> u64 {
    let records = record_bytes(tables);
    let indexes = u128::from(unpacked_bytes(tables).saturating_sub(records));
    let share = indexes * u128::from(kept.min(records)) / u128::from(records.max(1));
    kept.saturating_add(share as u64).saturating_add(kept / 64)
}

/// The room to keep for one table with the whole map. Its margin is for writes that are on their way.
pub(super) fn full_merge_bytes(map: &StateMachine) -> u64 {
    let live = map.bytes_after_full_merge();
    table_bytes_for(live).max(merged_bytes(map.tables(), live))
}

/// What a member's disk has for tables, and what it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// The bytes that are free, and those that the tables take.
    pub space: u64,
    /// The bytes of the tables, of their merge, and of what is yet to be written.
    pub needed: u64,
}

impl Room {
    /// Whether it has none to spare.
    pub fn is_low(self) -> bool {
        self.needed >= self.space
    }
}

/// The quota that a disk with this `room` allows, in a cluster whose voters have these limits on their memory.
pub fn disk_quota(room: u64, view: ReplicaView, mut memories: impl Iterator<Item = Option<u64>>) -> u64 {
    // A leader that has the map in memory sends a snapshot file, which a member keeps beside the table that it builds from it.
    let mixed = room / (DISK_TO_QUOTA_RATIO + 1);
    let is_mixed =
        !view.is_sole_member && memories.any(|memory| TableSizeLimits::for_memory(memory).map_bytes > mixed);
    if is_mixed { mixed } else { room / DISK_TO_QUOTA_RATIO }
}

/// Whether the bounds of tables apply to writes: this node has tables, or the map exceeds `map_bytes`, which a voter keeps in memory.
#[inline]
pub fn has_outgrown(map: &StateMachine, map_bytes: u64) -> bool {
    map.has_tables() || map.footprint() > map_bytes
}

/// The memory that TTLs may have, given half a share. A map that would fit in memory may have as many as it could have there.
/// `None`: they go into tables.
pub fn ttl_memory_limit(map: &StateMachine, half_share: u64) -> Option<u64> {
    let pairs = map.footprint().saturating_sub(map.ttl_bytes());
    (!map.allows_ttls_in_tables()).then(|| half_share.max(half_share.saturating_mul(2).saturating_sub(pairs)))
}

impl Tables {
    /// The log has found another number of bytes free. With tables, the sweeps measure.
    pub fn on_free_bytes_changed(&mut self, map: &StateMachine, free: u64) {
        if !map.has_tables() && free > 0 {
            self.set_room(Some(free));
            self.raise_capacity(Some(free));
        }
    }

    /// The disk was found to have at least `capacity` bytes for the directory.
    pub fn raise_capacity(&mut self, capacity: Option<u64>) {
        self.space.capacity = self.space.capacity.max(capacity);
    }

    /// What the disk has for a map in memory. `None`: that is not known, or this map writes no snapshots with all pairs.
    fn capacity_for_snapshots(&self, map: &StateMachine) -> Option<u64> {
        let writes_snapshots = self.config.max_raft_state.is_some() && self.sizes().merges_enabled;
        if writes_snapshots && !map.has_tables() { self.space.capacity } else { None }
    }

    /// The quota with which the disk holds two snapshots of a map in memory and its log, and the bytes that it follows from.
    pub fn quota_for_snapshots(&self, map: &StateMachine) -> Option<(u64, u64)> {
        let capacity = self.capacity_for_snapshots(map).and_then(round_down)?;
        Some((capacity / DISK_TO_QUOTA_RATIO, capacity))
    }

    /// The highest bound for a log beside two such snapshots. It may reach twice its bound, and has spare segments.
    pub fn log_bound_beside_snapshots(&self, map: &StateMachine, snapshot_bytes: u64) -> Option<u64> {
        let capacity = self.capacity_for_snapshots(map)?;
        let snapshot_bytes = snapshot_bytes.min(capacity / DISK_TO_QUOTA_RATIO);
        Some((capacity - 2 * snapshot_bytes) / 4)
    }

    pub(super) fn set_room(&mut self, room: Option<u64>) {
        self.space.room = room;
        self.update_sizes();
    }

    /// The bytes of the disk from which the quota follows. `None`: they are not known, or the map may not move to tables.
    pub fn room_for_quota(&self, map: &StateMachine, view: ReplicaView) -> Option<u64> {
        if self.are_allowed(map, view) { self.space.room.and_then(round_down) } else { None }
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

    /// The bytes of the tables once the two trees are written, and of the log that may be written meanwhile.
    fn committed_bytes(&self, map: &StateMachine, view: ReplicaView) -> u64 {
        let log_bound = self.log_bound(map).unwrap_or(0);
        // The files that the log has are no part of the room.
        let log = log_bound.saturating_mul(2).saturating_sub(view.log_file_bytes).min(map.footprint());
        file_bytes(map.tables()) + tree_bytes(map) + log
    }

    /// `None`: the map is in memory, or the disk's size is not known.
    pub fn room(&self, map: &StateMachine, view: ReplicaView) -> Option<Room> {
        if !map.has_tables() {
            return None;
        }
        let space = self.space.room?;
        // Replaced tables may take the merge's room for a while, but not that of the deletes.
        let retired = self.sweeps.retired_bytes();
        let beside = full_merge_bytes(map).max(retired + retired / 8);
        Some(Room { space, needed: self.committed_bytes(map, view) + beside })
    }

    pub(super) fn is_low_on_space(&self, map: &StateMachine, view: ReplicaView) -> bool {
        self.room(map, view).is_some_and(Room::is_low)
    }

    /// Whether a merge of all tables fits, once the replaced ones are closed.
    pub(super) fn has_room_for_merge(&self, map: &StateMachine) -> bool {
        let result = merged_bytes(self.recorded_tables(map), self.snapshots.recorded().live_bytes);
        self.space.room.is_none_or(|room| room >= file_bytes(map.tables()) + result)
    }

    /// The bytes that a merge of all tables is about to free on a disk that is short of space.
    pub fn reclaimable_bytes(&self, map: &StateMachine) -> u64 {
        let will_merge =
            self.is_merge_worthwhile(map) && self.has_room_for_merge(map) && !self.merges.has_failed();
        if will_merge { self.superseded_bytes(map) } else { 0 }
    }

    /// Whether the next table would take the room of a merge that can still make more, or room that a running merge or replaced
    /// tables have for now. If neither will end, the table is written: it may hold the deletes that make the merge fit.
    pub(super) fn flush_awaits_room(&self, map: &StateMachine) -> bool {
        let is_passing = self.merges.is_running() || self.sweeps.will_free_space();
        is_passing && self.unpromised_bytes(map) < self.reserve_bytes(map)
            || !self.sweeps.is_pinned() && self.needs_merge_for_room(map)
    }

    /// Whether a merge of all tables can make room, and might not fit after the next table.
    pub(super) fn needs_merge_for_room(&self, map: &StateMachine) -> bool {
        let needed = || file_bytes(map.tables()) + self.reserve_bytes(map) + full_merge_bytes(map);
        self.space.room.is_some_and(|room| needed() >= room) && self.reclaimable_bytes(map) > 0
    }

    /// The bytes that neither a table nor the result of a running merge takes.
    pub(super) fn unpromised_bytes(&self, map: &StateMachine) -> u64 {
        let promised: u64 = self.merges.promised_sizes().map(|(_, bytes)| bytes).sum();
        let taken = file_bytes(map.tables()) + self.sweeps.retired_bytes() + promised;
        self.space.room.map_or(u64::MAX, |room| room.saturating_sub(taken))
    }

    /// The bytes that the trees and the log may take before a flush next looks for room.
    pub(super) fn reserve_bytes(&self, map: &StateMachine) -> u64 {
        tree_bytes(map) + self.log_bound(map).unwrap_or(0).saturating_mul(2).min(map.footprint())
    }

    /// The bytes that the log could take besides its own bound, beside merged tables and their next merge.
    pub(super) fn spare_bytes(&self, map: &StateMachine, view: ReplicaView) -> u64 {
        let needed = 2 * full_merge_bytes(map) + self.sizes().log_bytes.saturating_mul(4);
        self.space
            .room
            .map_or(u64::MAX, |room| room.saturating_add(view.log_file_bytes).saturating_sub(needed))
    }

    /// Whether a refusal may rest on what is known of the disk. If not, the disk is measured.
    pub fn confirm_measurement(&mut self, now: Duration) -> bool {
        let measured_at = self.space.measured_at;
        let is_fresh = measured_at > Duration::ZERO && now.saturating_sub(measured_at) < MEASUREMENT_AGE_MAX;
        if !is_fresh && !self.sweeps.is_running() {
            self.sweeps.request();
        }
        is_fresh
    }

    /// Whether a write that this disk has no room for is to wait: a merge or a sweep may make room.
    pub fn expects_room(&mut self, now: Duration, map: &StateMachine, view: ReplicaView) -> bool {
        if !self.confirm_measurement(now) || self.merges.is_running() {
            return true;
        }
        if self.sweeps.retired_bytes() > 0 {
            return !self.sweeps.is_pinned() || view.is_streaming;
        }
        let is_flushing =
            view.is_writing_snapshot || self.snapshots.awaits_record() || self.sweeps.is_running();
        self.reclaimable_bytes(map) > 0 || is_flushing && !view.is_disk_full
    }

    /// The follower for whose lack of room this leader has no quorum, and what it needs once it has merged. Without that quorum not
    /// even deletes would be committed for long. A voter that is not connected counts as one without room.
    /// While the quorum only waits for one that is behind, nothing is needed.
    pub fn follower_without_room(
        &self,
        map: &StateMachine,
        configuration: &Configuration,
        reports: &BTreeMap<NodeId, MemberTableReport>,
        is_connected: impl Fn(NodeId) -> bool,
        is_behind: impl Fn(NodeId) -> bool,
    ) -> Option<(NodeId, Room)> {
        let low_space = |voter: NodeId| {
            let report = reports.get(&voter).filter(|report| report.is_low_on_space)?;
            Some(report.disk_space.unwrap_or(0))
        };
        let voters = configuration.voters().chain(configuration.outgoing());
        let (space, id) = voters.filter_map(|voter| Some((low_space(voter.id)?, voter.id))).max()?;
        let has_room = |voter: NodeId| is_connected(voter) && low_space(voter).is_none();
        // The end of a connection may be noticed seconds later.
        if configuration.is_quorum(|voter| has_room(voter.id) && !is_behind(voter.id)) {
            return None;
        }
        if configuration.is_quorum(|voter| has_room(voter.id)) {
            return Some((id, Room { space, needed: 0 }));
        }
        let needed = 2 * full_merge_bytes(map) + 3 * self.sizes().within_disk(space).log_bytes;
        Some((id, Room { space, needed }))
    }
}
