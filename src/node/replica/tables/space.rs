//! What bounds a map with tables: its disk, and the memory for its TTLs.
//!
//! Deletes free space only through a merge, whose result needs room beside its inputs. So a leader keeps room for a merge of all
//! tables, and without that refuses every write that stores a value, overwrites too. Deletes go on, and make that merge smaller.

use std::time::Duration;

use raftmap_storage::types::NodeId;

use crate::kv::Operation;
use crate::node::replica::Replica;
use crate::node::tables::sizes::TableSizes;
use crate::raft::Incarnation;
use crate::wire::client::Refusal;
use crate::wire::quota::QuotaSource;
use crate::wire::table_report::TableReport;

/// The automatic quota is this fraction of the disk: tables have up to one and a half times the map, and their merge needs it
/// once more.
const DISK_SHARE: u64 = 3;
/// A write is refused for the disk only by a measurement that is at most this old. A client retries a `Busy` sooner.
const MEASURED_WITHIN: Duration = Duration::from_millis(500);

/// Writes wait this long for the space of replaced tables. A job lets go of them soon, a read snapshot perhaps never.
const RETIRED_WAIT: Duration = Duration::from_secs(5);

/// The most bytes of a table with these bytes of records, unless its keys are long.
pub(super) fn file_bytes_for(record_bytes: u64) -> u64 {
    record_bytes + record_bytes / 8
}

impl Replica {
    /// The log has found this many bytes free. With tables, the jobs measure.
    pub(in crate::node::replica) fn note_free_bytes(&mut self, free: u64) {
        if !self.map.has_tables() && free > 0 && free != self.disk.free_bytes {
            self.tables.room.0 = Some(free);
        }
    }

    /// The bytes that the disk has for tables. They are rounded down, so that they do not follow every file of other programs.
    pub(in crate::node::replica) fn disk_space(&self) -> Option<u64> {
        let room = self.tables.room.0.filter(|room| *room > 0)?;
        Some(room & u64::MAX << room.ilog2().saturating_sub(6))
    }

    /// The quota that a voter's disk allows, if its map may move to tables.
    pub(in crate::node::replica) fn disk_quota(&self, voter: NodeId) -> Option<(u64, QuotaSource)> {
        let space = match voter == self.membership.id() {
            true => self.disk_space().filter(|_| self.may_have_tables()),
            false => self.membership.disk_space_of(voter),
        }?;
        // A leader that has the map in memory sends a snapshot file, which a member keeps beside the table that it builds from it.
        let may_be_in_memory = |voter: Incarnation| {
            TableSizes::for_memory(self.membership.memory_of(voter.id)).map_bytes > space / (DISK_SHARE + 1)
        };
        let is_mixed = !self.is_alone() && self.raft.configuration().voters().any(may_be_in_memory);
        Some((
            space / (DISK_SHARE + u64::from(is_mixed)),
            QuotaSource::Disk { id: (!self.is_alone()).then_some(voter.0), space },
        ))
    }

    /// Measures the disk now and then while it may set the quota of a cluster: no write shows a follower that it has room again.
    pub(in crate::node::replica) fn watch_disk(&mut self) {
        let is_near = |space: u64| self.map.footprint() > space / DISK_SHARE / 2;
        if !self.is_alone() && self.may_have_tables() && self.disk_space().is_some_and(is_near) {
            self.tables.sweep_later();
        }
    }

    /// Whether the map may move to tables. On a smaller disk no delete could ever be written.
    pub(super) fn has_room_for_first_table(&self) -> bool {
        self.tables.room.0.is_none_or(|room| room / 2 > file_bytes_for(self.map.live_record_bytes()))
    }

    /// Whether the disk lacks room for the whole map beside the tables.
    pub(super) fn lacks_room_for_whole_map(&self) -> bool {
        self.tables.room.0.is_some_and(|room| room < self.table_bytes() + self.map.live_record_bytes())
    }

    /// The memory that TTLs may have, given half a share. A map that would fit in memory may have as many as it could have there.
    pub(super) fn ttl_limit(&self, half_share: u64) -> u64 {
        let pairs = self.map.footprint().saturating_sub(self.map.ttl_bytes());
        half_share.max(half_share.saturating_mul(2).saturating_sub(pairs))
    }

    /// Whether the disk lacks room for the two trees, the log, and a merge of all tables.
    pub(in crate::node::replica) fn is_short_of_room(&self) -> bool {
        let trees = self.map.tree_bytes() + self.map.frozen().map_or(0, |frozen| frozen.bytes());
        // The files that the log has are no part of the room.
        let log = self.log_bound().unwrap_or(0).saturating_mul(2).saturating_sub(self.disk.disk_bytes);
        let log = log.min(self.map.footprint());
        let needed = self.table_bytes() + file_bytes_for(self.map.live_record_bytes()) + trees + log;
        self.tables.room.0.is_some_and(|room| room < needed)
    }

    /// Whether a refusal may rest on what is known of the disk. If not, the disk is measured, and the client tries again.
    pub(in crate::node::replica) fn check_measured(&mut self, now: Duration) -> Result<(), Refusal> {
        let is_fresh =
            now.saturating_sub(self.tables.room.1) < MEASURED_WITHIN && self.tables.room.1 > Duration::ZERO;
        self.tables.wants_sweep |= !is_fresh && !self.tables.is_sweeping;
        if is_fresh { Ok(()) } else { Err(Refusal::Busy) }
    }

    /// Whether this leader may propose a write to a map that some voter has in tables. Returns the most memory that the write adds
    /// in TTLs.
    pub(in crate::node::replica) fn check_table_space(
        &mut self,
        now: Duration,
        operation: Operation<'_>,
    ) -> Result<u64, Refusal> {
        if operation.stores_values() {
            if self.map.has_tables() && self.is_short_of_room() {
                self.check_measured(now)?;
                return Err(self.refusal_for_room(now));
            }
            self.check_room_of_quorum()?;
        }
        let growth = self.map.ttl_growth(operation);
        let half_share = self.accounting.tightest.ttl_bytes;
        let quota = if operation.is_lock_request() { half_share * 2 } else { self.ttl_limit(half_share) };
        let used = self.map.ttl_bytes();
        if growth == 0 || used + self.accounting.reserved_for_ttls() + growth <= quota {
            return Ok(growth);
        }
        sometimes!("a TTL was refused for its memory");
        Err(if used + growth <= quota {
            Refusal::Busy
        } else {
            Refusal::AtQuota { used, quota, set_by: QuotaSource::Ttls }
        })
    }

    /// Whether a quorum has room for its merges. Without one, not even deletes would be committed for long.
    fn check_room_of_quorum(&self) -> Result<(), Refusal> {
        if !self.transfers.is_any_short_of_room() {
            return Ok(());
        }
        let (configuration, report) = (self.raft.configuration(), |id| self.transfers.report_of(id));
        if configuration.is_quorum(|voter| !report(voter.id).is_short_of_room) {
            return Ok(());
        }
        sometimes!("a write was refused for the disks of the followers");
        let merged = file_bytes_for(self.map.live_record_bytes()) * 5 / 2;
        let has_room_after_merge = |TableReport { is_short_of_room, disk_space, .. }| {
            !is_short_of_room
                || disk_space.is_some_and(|space| space > merged + self.tables.sizes.log_bytes * 3)
        };
        let is_passing = configuration.is_quorum(|voter| has_room_after_merge(report(voter.id)));
        Err(if is_passing { Refusal::Busy } else { Refusal::NoSpace })
    }

    /// `Busy` while a merge may make room.
    fn refusal_for_room(&mut self, now: Duration) -> Refusal {
        let live = self.tables.recorded.live_bytes;
        let fits = self.tables.room.0.is_some_and(|room| room >= self.table_bytes() + file_bytes_for(live));
        let has_retired = !self.tables.retired.is_empty();
        let is_pinned =
            has_retired && now > *self.tables.retired_awaited_since.get_or_insert(now) + RETIRED_WAIT;
        let may_merge =
            fits && !is_pinned && self.tables.merges.is_at_rest() && self.superseded_bytes() > live / 16;
        let is_flushing =
            self.snapshot.is_writing() || self.tables.awaits_record() || self.tables.is_sweeping;
        if may_merge {
            self.tables.merges.want_all(self.tables.recorded.index);
        }
        if may_merge
            || self.tables.merges.is_running()
            || has_retired && !is_pinned
            || is_flushing && !self.is_disk_full()
        {
            return Refusal::Busy;
        }
        sometimes!("a write was refused to keep room for a merge");
        Refusal::NoSpace
    }
}
