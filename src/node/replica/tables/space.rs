//! What bounds a map with tables: its disk, and the memory for its TTLs.
//!
//! Deletes free space only through a merge, whose result needs room beside its inputs. So a leader keeps room for a merge of all
//! tables, and without that refuses every write that stores a value, overwrites too. Deletes go on, and make that merge smaller.

use std::time::Duration;

use raftmap_storage::types::NodeId;

use crate::kv::WriteOperation;
use crate::node::replica::Replica;
use crate::node::tables::sizes::TableSizeLimits;
use crate::raft::Incarnation;
use crate::wire::client::Refusal;
use crate::wire::quota::QuotaSource;
use crate::wire::table_report::MemberTableReport;

/// The automatic quota is this fraction of the disk: tables have up to one and a half times the map, and their merge needs it
/// once more.
const DISK_TO_QUOTA_RATIO: u64 = 3;
/// A write is refused for the disk only by a measurement that is at most this old. A client retries a `Busy` sooner.
const FREE_SPACE_AGE_FOR_REFUSAL_MAX: Duration = Duration::from_millis(500);

/// Writes wait this long for the space of replaced tables. A job lets go of them soon, a read snapshot perhaps never.
const RETIRED_TABLE_SPACE_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The most bytes of a table with these bytes of records, unless its keys are long.
pub(super) fn table_file_bytes_for(record_bytes: u64) -> u64 {
    record_bytes + record_bytes / 8
}

impl Replica {
    /// The log has found this many bytes free. With tables, the jobs measure.
    pub(in crate::node::replica) fn record_free_bytes(&mut self, free: u64) {
        if !self.map.has_tables() && free > 0 && free != self.disk.free_bytes {
            self.tables.disk_space.0 = Some(free);
        }
    }

    /// The bytes that the disk has for tables. They are rounded down, so that they do not follow every file of other programs.
    pub(in crate::node::replica) fn rounded_disk_bytes_for_tables(&self) -> Option<u64> {
        let room = self.tables.disk_space.0.filter(|room| *room > 0)?;
        Some(room & u64::MAX << room.ilog2().saturating_sub(6))
    }

    /// The quota that a voter's disk allows, if its map may move to tables.
    pub(in crate::node::replica) fn quota_allowed_by_voter_disk(
        &self,
        voter: NodeId,
    ) -> Option<(u64, QuotaSource)> {
        let space = match voter == self.membership.node_id() {
            true => self.rounded_disk_bytes_for_tables().filter(|_| self.may_have_tables()),
            false => self.membership.peer_disk_bytes_for_tables(voter),
        }?;
        // A leader that has the map in memory sends a snapshot file, which a member keeps beside the table that it builds from it.
        let may_be_in_memory = |voter: Incarnation| {
            TableSizeLimits::for_memory(self.membership.memory_limit_of(voter.id)).map_bytes
                > space / (DISK_TO_QUOTA_RATIO + 1)
        };
        let is_mixed = !self.is_sole_member() && self.raft.configuration().voters().any(may_be_in_memory);
        Some((
            space / (DISK_TO_QUOTA_RATIO + u64::from(is_mixed)),
            QuotaSource::Disk { id: (!self.is_sole_member()).then_some(voter.0), space },
        ))
    }

    /// Measures the disk now and then while it may set the quota of a cluster: no write shows a follower that it has room again.
    pub(in crate::node::replica) fn maybe_schedule_disk_measurement(&mut self) {
        let is_near = |space: u64| self.map.footprint() > space / DISK_TO_QUOTA_RATIO / 2;
        if !self.is_sole_member()
            && self.may_have_tables()
            && self.rounded_disk_bytes_for_tables().is_some_and(is_near)
        {
            self.tables.schedule_unused_table_sweep();
        }
    }

    /// Whether the map may move to tables. On a smaller disk no delete could ever be written.
    pub(super) fn has_space_for_first_table(&self) -> bool {
        self.tables
            .disk_space
            .0
            .is_none_or(|room| room / 2 > table_file_bytes_for(self.map.bytes_if_merged_into_one_table()))
    }

    /// Whether the disk lacks room for the whole map beside the tables.
    pub(super) fn lacks_space_for_whole_map(&self) -> bool {
        self.tables
            .disk_space
            .0
            .is_some_and(|room| room < self.table_bytes() + self.map.bytes_if_merged_into_one_table())
    }

    /// The memory that TTLs may have, given half a share. A map that would fit in memory may have as many as it could have there.
    pub(super) fn ttl_memory_limit(&self, half_share: u64) -> u64 {
        let pairs = self.map.footprint().saturating_sub(self.map.ttl_bytes());
        half_share.max(half_share.saturating_mul(2).saturating_sub(pairs))
    }

    /// Whether the disk lacks room for the two trees, the log, and a merge of all tables.
    pub(in crate::node::replica) fn lacks_space_for_full_merge(&self) -> bool {
        let trees =
            self.map.active_tree_memory_bytes() + self.map.frozen().map_or(0, |frozen| frozen.memory_bytes());
        // The files that the log has are no part of the room.
        let log = self.log_bound().unwrap_or(0).saturating_mul(2).saturating_sub(self.disk.disk_bytes);
        let log = log.min(self.map.footprint());
        let needed = self.table_bytes()
            + table_file_bytes_for(self.map.bytes_if_merged_into_one_table())
            + trees
            + log;
        self.tables.disk_space.0.is_some_and(|room| room < needed)
    }

    /// Whether a refusal may rest on what is known of the disk. If not, the disk is measured, and the client tries again.
    pub(in crate::node::replica) fn check_disk_measurement_is_fresh(
        &mut self,
        now: Duration,
    ) -> Result<(), Refusal> {
        let is_fresh = now.saturating_sub(self.tables.disk_space.1) < FREE_SPACE_AGE_FOR_REFUSAL_MAX
            && self.tables.disk_space.1 > Duration::ZERO;
        self.tables.wants_sweep |= !is_fresh && !self.tables.is_sweeping;
        if is_fresh { Ok(()) } else { Err(Refusal::Busy) }
    }

    /// Whether this leader may propose a write to a map that some voter has in tables. Returns the most memory that the write adds
    /// in TTLs.
    pub(in crate::node::replica) fn check_table_space_and_ttl_memory(
        &mut self,
        now: Duration,
        operation: WriteOperation<'_>,
    ) -> Result<u64, Refusal> {
        if operation.stores_values() {
            if self.map.has_tables() && self.lacks_space_for_full_merge() {
                self.check_disk_measurement_is_fresh(now)?;
                return Err(self.refusal_for_low_space(now));
            }
            self.check_quorum_has_space()?;
        }
        let growth = self.map.ttl_bytes_growth_bound(operation);
        let half_share = self.quota_accounting.strictest_limits.ttl_bytes;
        let quota = if operation.looks_like_lock_queue_join() {
            half_share * 2
        } else {
            self.ttl_memory_limit(half_share)
        };
        let used = self.map.ttl_bytes();
        if growth == 0 || used + self.quota_accounting.ttl_memory_of_pending_writes() + growth <= quota {
            return Ok(growth);
        }
        sometimes!("a TTL was refused at the memory limit for TTLs");
        Err(if used + growth <= quota {
            Refusal::Busy
        } else {
            Refusal::AtQuota { used, quota, set_by: QuotaSource::Ttls }
        })
    }

    /// Whether a quorum has room for its merges. Without one, not even deletes would be committed for long.
    fn check_quorum_has_space(&self) -> Result<(), Refusal> {
        if !self.transfers.has_any_member_reported_low_disk_space() {
            return Ok(());
        }
        let (configuration, report) =
            (self.raft.configuration(), |id| self.transfers.table_report_of_peer(id));
        if configuration.is_quorum(|voter| !report(voter.id).is_low_on_space) {
            return Ok(());
        }
        sometimes!("a write was refused because followers lacked disk space");
        let merged = table_file_bytes_for(self.map.bytes_if_merged_into_one_table()) * 5 / 2;
        let has_room_after_merge = |MemberTableReport { is_low_on_space, disk_space, .. }| {
            !is_low_on_space
                || disk_space.is_some_and(|space| space > merged + self.tables.sizes.log_bytes * 3)
        };
        let is_passing = configuration.is_quorum(|voter| has_room_after_merge(report(voter.id)));
        Err(if is_passing { Refusal::Busy } else { Refusal::NoSpace })
    }

    /// `Busy` while a merge may make room.
    fn refusal_for_low_space(&mut self, now: Duration) -> Refusal {
        let live = self.tables.recorded.live_bytes;
        let fits = self
            .tables
            .disk_space
            .0
            .is_some_and(|room| room >= self.table_bytes() + table_file_bytes_for(live));
        let has_retired = !self.tables.retired.is_empty();
        let is_pinned = has_retired
            && now > *self.tables.retired_awaited_since.get_or_insert(now) + RETIRED_TABLE_SPACE_WAIT_TIMEOUT;
        let may_merge = fits
            && !is_pinned
            && self.tables.merges.has_no_retry_pending()
            && self.superseded_bytes() > live / 16;
        let is_flushing =
            self.snapshot.is_writing() || self.tables.awaits_snapshot_record() || self.tables.is_sweeping;
        if may_merge {
            self.tables.merges.request_full_merge(self.tables.recorded.index);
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
