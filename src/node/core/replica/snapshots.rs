//! Decides when this node takes a snapshot of its map, so that its log can be compacted.
//!
//! The *log bound* is the size that the log should stay below. With a bound of 64 MiB, a snapshot is due at 48 MiB of
//! log, and the Raft core refuses new entries at 128 MiB. The bound is derived in steps:
//!
//! - `config.max_raft_state` is the *configured* bound, or `None` for an unbounded log. It is compared with
//!   `raft.raft_state_bytes()`, the size of the entries after the last snapshot.
//! - [`Replica::log_bound`] raises the configured bound as the map grows, and lowers it on a small disk.
//! - `affordable_log_bound` takes that growth back if the free disk space may not hold the next snapshot.
//!
//! A snapshot takes these steps:
//!
//! 1. It becomes due, usually because the log has reached three quarters of its bound. A lagging member, a requested
//!    compaction, or a full memory can also make it due.
//! 2. [`Replica::take_snapshot`] takes an *image*: a cheap clone of the map at its applied index.
//! 3. The image waits until all of its entries are durable in this node's own log. Then a background job writes it.
//! 4. [`Replica::on_snapshot_written`] tells the Raft core, which records the snapshot in the log and drops the entries
//!    before it. A *trailing log* of those entries may be kept for slow followers.
//!
//! A map in memory writes all of its pairs into the snapshot's file. A map that is larger than memory keeps them in
//! *tables*, sorted files on disk, and only its recent changes in a *tree* in memory. For such a map, step 2 also
//! *freezes* the tree, so that a new tree takes the writes, and step 3 *flushes* the frozen tree to a new table.
//! `self.tables` decides when that is due, from the facts in [`Replica::view`].
//!
//! A failed write is retried after a pause. The submodules compact the log ahead of its bound, install a leader's
//! snapshot, and send snapshots to other members.

pub(super) mod compaction;
mod install;
pub(super) mod log_growth;
mod transfers;

use std::sync::Arc;

use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::table::Table;
use raftmap_storage::types::{Index, SnapshotId};

use super::{BackgroundJob, LogGrowthPolicy, Replica, ReplicaEnvironment};
use crate::kv::SnapshotImage;
use crate::node::core::stop::chain;
use crate::node::core::tables::budget::LOG_PEAK_RATIO;
use crate::raft::membership::configuration::Configuration;
use crate::wire::client::Refusal;

/// This node's latest snapshot, and the progress of the next.
///
/// The next snapshot is in one of four states:
///
/// | state | shown by | next state |
/// |---|---|---|
/// | idle | none of the fields below | waiting, once a snapshot is due |
/// | waiting | `awaiting_durable_log` | writing, once the image's entries are durable |
/// | writing | `is_writing_file` | idle on success, otherwise pausing |
/// | pausing | `retry_ticks` above 0 | idle, when the ticks have run out |
///
/// `frozen_image` and `no_space` outlast a failed attempt. `freed_ticks` counts down after a successful one.
#[derive(Debug, Default)]
pub(super) struct SnapshotState {
    /// The newest snapshot on this node's disk. Lagging members are sent this snapshot.
    latest: Option<SnapshotId>,
    /// The largest size of the map since the latest snapshot. Tracked only under [`LogGrowthPolicy::Long`].
    largest_map_bytes: u64,
    /// A snapshot whose file is damaged or missing. Members that need it wait for the next snapshot.
    damaged: Option<SnapshotId>,
    /// The image and its configuration, while they wait for their entries to become durable on this node.
    awaiting_durable_log: Option<(SnapshotImage, Arc<Configuration>)>,
    /// The image for which a tree was frozen, until its snapshot is written. A failed attempt is repeated with the same
    /// image, because each new image would leave another table that no merge may take.
    frozen_image: Option<(SnapshotImage, Arc<Configuration>)>,
    /// Whether a job is writing a snapshot.
    is_writing_file: bool,
    /// The ticks until the next attempt, after a snapshot has failed.
    retry_ticks: u32,
    /// Whether the last attempt found no free space on the disk, so that the log cannot be compacted.
    no_space: bool,
    /// The ticks until the space that the latest snapshot has freed is seen by everything that found the disk full. The
    /// countdown pauses while the next snapshot is written.
    freed_ticks: u32,
}

/// A snapshot is due when the log has reached this many quarters of its bound.
const SNAPSHOT_DUE_QUARTERS: u64 = 3;
/// While a snapshot is being sent, the next is due when the log exceeds its bound by the bound divided by this number.
const SENDING_EXTENSION_DIVISOR: u64 = 2;
/// On a full disk, a snapshot is due when the log has reached its base bound divided by this number.
const FULL_DISK_THRESHOLD_DIVISOR: u64 = 4;
/// For each byte by which the log bound grows with the map, the log on disk may take this many more bytes.
const DISK_BYTES_PER_BOUND_GROWTH: u64 = 2;

/// Members stagger their snapshots only if the log between two snapshots has at least this many bytes. A shorter log
/// means small snapshots, which delay nothing.
const SNAPSHOT_STAGGER_LOG_BYTES_MIN: u64 = 1 << 20;
/// The number of different moments at which members take their first snapshot.
const SNAPSHOT_STAGGER_GROUPS: u64 = 3;

/// The ticks between a failed snapshot and the next attempt.
const SNAPSHOT_RETRY_TICKS: u32 = 100;
/// Within this many ticks after a snapshot, the files that it replaces are unlinked, and any write that lacked disk
/// space has been retried.
const FREED_TICKS: u32 = 2 * SNAPSHOT_RETRY_TICKS;

impl SnapshotState {
    pub(super) fn new(latest: Option<SnapshotId>) -> Self {
        Self { latest, ..Self::default() }
    }

    pub(super) fn tick(&mut self) {
        self.retry_ticks = self.retry_ticks.saturating_sub(1);
        if !self.is_writing() {
            self.freed_ticks = self.freed_ticks.saturating_sub(1);
        }
    }

    /// Returns whether disk space is about to become free, because a snapshot is replacing its predecessor and the log,
    /// or has just done so.
    pub(super) fn is_returning_space(&self) -> bool {
        (self.is_writing() && !self.no_space) || self.freed_ticks > 0
    }

    /// Returns whether a snapshot has failed, and the pause before the next attempt is still running.
    pub(super) fn has_retry_pending(&self) -> bool {
        self.retry_ticks > 0
    }

    /// Returns whether the last attempt to write a snapshot found the disk full.
    pub(super) fn lacked_space(&self) -> bool {
        self.no_space
    }

    /// Returns whether a snapshot has been taken and is not yet written.
    pub(super) fn is_writing(&self) -> bool {
        self.is_writing_file || self.awaiting_durable_log.is_some()
    }

    /// Releases the pairs that the image holds in memory, once the frozen tree has been written as a table.
    pub(super) fn on_memtable_flushed(&mut self) {
        if let Some((image, _)) = &mut self.frozen_image {
            image.release_pairs();
        }
    }

    /// Replaces the inputs of a merge by `merged` in the waiting images. An image that waits for disk space must not
    /// keep the old files open.
    pub(super) fn on_tables_merged(&mut self, merged: &Table) {
        for (image, _) in self.frozen_image.iter_mut().chain(&mut self.awaiting_durable_log) {
            image.replace_tables(merged);
        }
    }

    /// Closes the tables of the waiting images, after the map has given up its own.
    pub(super) fn on_tables_dropped(&mut self) {
        for (image, _) in self.frozen_image.iter_mut().chain(&mut self.awaiting_durable_log) {
            image.release_table_files();
        }
    }

    /// Returns the size of the latest snapshot's file, or 0 if there is none.
    pub(super) fn latest_bytes(&self) -> u64 {
        self.latest.map_or(0, |latest| latest.length)
    }

    /// Returns the last index that the latest snapshot covers, or 0 if there is none.
    pub(super) fn latest_index(&self) -> Index {
        self.latest.map_or(Index(0), |latest| latest.position.index)
    }

    /// Marks `snapshot` as damaged if it is the latest. A late failure of an earlier snapshot's transfer is ignored.
    pub(super) fn mark_damaged(&mut self, snapshot: SnapshotId) {
        if self.latest == Some(snapshot) {
            self.damaged = self.latest;
        }
    }

    /// Returns the size of the map from which the log bound is computed.
    fn map_bytes_for_log_bound(&self) -> u64 {
        self.latest_bytes().max(self.largest_map_bytes)
    }

    /// Returns the latest snapshot, unless it is damaged.
    pub(super) fn latest_undamaged(&self) -> Option<SnapshotId> {
        if self.latest != self.damaged { self.latest } else { None }
    }

    /// Returns whether a snapshot may begin: no job is writing one, and the pause after a failure is over.
    fn may_begin_snapshot(&self) -> bool {
        !self.is_writing_file && self.retry_ticks == 0
    }
}

/// Returns the size of the log at which a snapshot is due: three quarters of `bound`.
///
/// While a snapshot is being sent, the threshold is one and a half times `bound`. The receiver will need the log after
/// that snapshot, which the next snapshot would compact.
fn snapshot_threshold_bytes(bound: u64, is_sending: bool) -> u64 {
    if is_sending {
        bound.saturating_add(bound / SENDING_EXTENSION_DIVISOR)
    } else {
        bound / 4 * SNAPSHOT_DUE_QUARTERS
    }
}

impl Replica {
    /// Returns the log bound in bytes, or `None` if the log is unbounded.
    ///
    /// A map with tables always has a bound, which follows the size of its tree. For a map in memory, the configured
    /// bound may grow with the map, and is lowered on a small disk.
    pub(super) fn log_bound(&self) -> Option<u64> {
        if let Some(bound) = self.tables.log_bound(&self.map) {
            return Some(bound);
        }

        let snapshot_bytes = self.snapshot.map_bytes_for_log_bound();
        let bound = self.config.log_growth.log_bound(self.config.max_raft_state?, snapshot_bytes);

        // While no snapshot fits, ignore the disk's limit: the log must take the deletes that shrink the map.
        if self.snapshot.no_space {
            return Some(bound);
        }
        match self.tables.snapshot_budget(&self.map) {
            Some(budget) => Some(bound.min(budget.log_bound_beside_snapshots(snapshot_bytes))),
            None => Some(bound),
        }
    }

    /// Recomputes the log bound and the trailing log, after the latest snapshot or the sizes behind the bound have
    /// changed.
    pub(super) fn update_log_bound(&mut self) {
        self.snapshot.largest_map_bytes = 0;
        self.update_trailing_log();
        self.apply_log_bound();
    }

    /// Gives the Raft core its hard limit on the log, which is [`LOG_PEAK_RATIO`] times the log bound.
    pub(super) fn apply_log_bound(&mut self) {
        self.raft.set_log_bound(self.log_bound().map(|bound| bound.saturating_mul(LOG_PEAK_RATIO)));
    }

    /// Tells the Raft core how much of the compacted log to keep for lagging followers.
    pub(super) fn update_trailing_log(&mut self) {
        self.raft.keep_trailing_log(self.tables.trailing_log(&self.map, self.view()));
    }

    /// Under [`LogGrowthPolicy::Long`], lets the log bound grow with the map between two snapshots. A snapshot in the
    /// middle of a bulk load would only copy what the log already holds.
    fn grow_log_bound(&mut self) {
        if self.config.log_growth == LogGrowthPolicy::Long
            && self.tables.log_bound(&self.map).is_none()
            && self.map.pair_records_bytes() > self.snapshot.map_bytes_for_log_bound()
        {
            self.snapshot.largest_map_bytes = self.map.pair_records_bytes();
            self.apply_log_bound();
        }
    }

    /// Returns whether the log may grow beyond its configured bound, which needs disk space for the next snapshot. That
    /// snapshot may be twice as large as the map was, or larger by a whole log of new keys.
    fn may_grow_log(&self) -> bool {
        let map_bytes = self.snapshot.map_bytes_for_log_bound();
        if map_bytes == 0 {
            return true;
        }

        let growth = map_bytes.max(self.log_bound().unwrap_or(0));
        self.disk.free_bytes > map_bytes.saturating_add(growth)
    }

    /// Returns the log bound, without its growth if the disk may be too small for that.
    fn affordable_log_bound(&self) -> Option<u64> {
        if self.may_grow_log() { self.log_bound() } else { self.log_bound().min(self.config.max_raft_state) }
        // Without growth, the bound is at most the configured one.
    }

    /// Takes a snapshot if one is due, and starts to write it once all of its entries are durable on this node. Called
    /// at the end of every `advance`.
    pub(super) fn maybe_snapshot(&mut self, effects: &mut impl ReplicaEnvironment) {
        self.grow_log_bound();
        self.advance_space_reclaiming_compaction(effects);

        // A private map (one without a network) does no background work until its first write since it was opened,
        // unless it cannot go on without a snapshot.
        if self.tables.is_deferring_work() {
            if !self.is_blocked_on_snapshot() {
                return;
            }
            self.tables.allow_work();
        }

        if self.snapshot.awaiting_durable_log.is_none()
            && (self.is_snapshot_due() || self.compaction_needs_snapshot())
        {
            self.take_snapshot(effects);
        }
        self.write_snapshot_if_durable(effects);
    }

    /// Starts the job that writes the waiting image, once all of its entries are durable on this node.
    #[inline]
    fn write_snapshot_if_durable(&mut self, effects: &mut impl ReplicaEnvironment) {
        let Some((image, _)) = &self.snapshot.awaiting_durable_log else { return };
        let index = image.applied().index;
        if index > self.raft.durable_index() {
            return;
        }

        // Membership may first have to store a fact that only the compacted entries show. That fails on a full disk.
        let is_prepared = self.membership.prepare_for_snapshot(index, effects);
        if !is_prepared {
            return;
        }

        if let Some((image, configuration)) = self.snapshot.awaiting_durable_log.take() {
            self.snapshot.is_writing_file = true;
            effects.start_job(BackgroundJob::WriteSnapshot { image, configuration });
        }
    }

    /// Returns whether the node cannot go on without a snapshot, because its log or its memory is full.
    fn is_blocked_on_snapshot(&self) -> bool {
        !self.raft.can_hold_more_entries()
            || self.tables.is_move_due(&self.map, self.view())
            || self.tables.apply_awaits_freeze(&self.map, self.view())
    }

    /// Chooses the image for the next snapshot, and puts it into `awaiting_durable_log`. There are four cases:
    ///
    /// 1. A failed attempt has left its `frozen_image`. That image is used again, unless the tree has filled up
    ///    meanwhile and can be frozen.
    /// 2. The snapshot writes a table, but the tree cannot be frozen yet. No image is taken, and a later call tries
    ///    again.
    /// 3. The snapshot writes a table. The tree is frozen, and then an image is taken.
    /// 4. The snapshot needs no new table. An image is taken at once.
    fn take_snapshot(&mut self, effects: &mut impl ReplicaEnvironment) {
        // The tree cannot be frozen while a job applies entries to a clone of it, or while the flush must wait for
        // merges.
        let may_freeze =
            !self.backlog.has_running_job() && !self.tables.flush_awaits_merges(&self.map, self.view());
        // The tree is full, and no earlier frozen tree still waits for its flush.
        let must_freeze = self.map.frozen().is_none() && self.tables.is_tree_full(&self.map);

        // Case 1.
        let needs_new_image = may_freeze && must_freeze;
        if self.snapshot.frozen_image.is_some() && !needs_new_image {
            self.snapshot.awaiting_durable_log.clone_from(&self.snapshot.frozen_image);
            return;
        }

        // Cases 2 and 3. If nothing was applied since the latest snapshot, this snapshot only replaces a damaged file,
        // and needs no new table.
        if self.tables.snapshot_flushes(&self.map, self.view())
            && self.map.applied_index() > self.snapshot.latest_index()
        {
            if !may_freeze {
                return self.tables.on_flush_delayed();
            }

            // The in-process client may hold a clone of the map, which must be taken back before the map changes.
            self.withdraw_lent_map(effects);
            if self.map.tables().is_empty() {
                // A sole member delays upgrades so that it can return to an older release. Its first table rules that
                // out, so further tables may as well have the newest format.
                self.raft.skip_upgrade_wait(crate::raft::Version::V5);
            }
            self.tables.freeze(&mut self.map);
        }

        // Keep an image with a frozen tree until it is written, so that a failed attempt can be repeated.
        self.tables.on_snapshot_taken(&self.map);
        let (image, configuration) = self.image_with_configuration();
        let has_frozen_tree = image.own_frozen_tree().is_some();
        self.snapshot.awaiting_durable_log = Some((image, configuration));
        self.snapshot.frozen_image =
            if has_frozen_tree { self.snapshot.awaiting_durable_log.clone() } else { None };
    }

    /// Slows the snapshot that is being written in favour of client writes, as long as the log is below its bound and
    /// no member waits for the snapshot.
    pub(super) fn throttle_snapshot_writing(&self, effects: &mut impl ReplicaEnvironment) {
        if !self.snapshot.is_writing_file || !self.tables.may_throttle_snapshot(&self.map) {
            return;
        }

        let is_awaited = self.transfers.has_waiting() || self.raft.sends_snapshot();
        if is_awaited || self.is_disk_full() {
            return;
        }

        let Some(bound) = self.affordable_log_bound().or(self.config.max_raft_state) else { return };
        if self.raft.raft_state_bytes() < bound {
            effects.request_background_pause();
        }
    }

    /// Lowers the threshold `due`, in bytes of log, for this node's first snapshot. It is lowered by none, one or two
    /// thirds, depending on the rank of this node's id among the members.
    ///
    /// All members have the same log, and would otherwise write their snapshots at the same moments. Those that take
    /// their first snapshot earlier stay ahead from then on.
    fn staggered_snapshot_threshold(&self, due: u64) -> u64 {
        if self.snapshot.latest.is_some() || due < SNAPSHOT_STAGGER_LOG_BYTES_MIN {
            return due;
        }

        let group = self.raft.rank_by_id() as u64 % SNAPSHOT_STAGGER_GROUPS;
        due - due / SNAPSHOT_STAGGER_GROUPS * group
    }

    /// Returns an image of the map, and the configuration at its applied index. A later configuration may still be
    /// truncated.
    pub(super) fn image_with_configuration(&self) -> (SnapshotImage, Arc<Configuration>) {
        (self.map.snapshot_image(), self.configuration_at(self.map.applied().index))
    }

    /// Returns the configuration at `index`, or the newest one if the Raft core knows none for that index.
    pub(super) fn configuration_at(&self, index: Index) -> Arc<Configuration> {
        self.raft.configuration_at(index).unwrap_or_else(|| self.raft.configuration()).clone()
    }

    /// Returns whether a snapshot is due now, either for another member or for this node's own sake.
    ///
    /// The node's own reasons depend on the kind of map: see `is_table_snapshot_due` and `is_whole_map_snapshot_due`.
    /// Both ask `is_log_near_bound` about the size of the log.
    fn is_snapshot_due(&self) -> bool {
        // A lagging member waits for a snapshot.
        if self.transfers.has_waiting()
            && self.snapshot.may_begin_snapshot()
            && self.snapshot_can_seed(self.map.applied().index)
        {
            return true;
        }

        // The repair of a damaged member needs a snapshot beyond a certain index.
        if let Some(index) = self.transfers.repair_index()
            && self.snapshot.latest_index() <= index
            && index < self.map.applied_index()
        {
            return self.snapshot.may_begin_snapshot();
        }

        if self.tables.snapshot_flushes(&self.map, self.view()) {
            self.is_table_snapshot_due()
        } else {
            self.is_whole_map_snapshot_due()
        }
    }

    /// Returns whether a snapshot is due for a map whose snapshots flush its tree to a table.
    #[inline]
    fn is_table_snapshot_due(&self) -> bool {
        if !self.may_take_snapshot() {
            return false;
        }

        // `raft_state_bytes` is the size of the entries after the last durable snapshot.
        let is_log_long = self.log_bound().is_some_and(|bound| self.is_log_near_bound(bound, bound));
        let has_failed_attempt = self.snapshot.frozen_image.is_some();
        let log_outweighs_snapshot = self.raft.raft_state_bytes() > self.snapshot.latest_bytes();
        is_log_long || has_failed_attempt || self.tables.is_flush_due(&self.map, log_outweighs_snapshot)
    }

    /// Returns whether a snapshot is due for a map in memory, whose snapshots hold all pairs.
    #[inline]
    fn is_whole_map_snapshot_due(&self) -> bool {
        let Some(configured) = self.config.max_raft_state else { return false };

        // The bound of a long log is known only once the log is replayed.
        if self.config.log_growth == LogGrowthPolicy::Long && !self.has_replayed_log() && !self.is_disk_full()
        {
            return false;
        }

        let bound = self.affordable_log_bound().unwrap_or(configured);
        self.is_log_near_bound(bound, configured.min(bound)) && self.may_take_snapshot()
    }

    /// Returns whether the log is close enough to `bound` for a snapshot. `base_bound` is the bound before it grew with
    /// the map, and is at most `bound`.
    fn is_log_near_bound(&self, bound: u64, base_bound: u64) -> bool {
        // On a full disk, a snapshot is worthwhile as soon as it lets a segment file go.
        let threshold = if self.raft.is_disk_full() {
            base_bound / FULL_DISK_THRESHOLD_DIVISOR
        } else {
            self.staggered_snapshot_threshold(snapshot_threshold_bytes(bound, self.raft.sends_snapshot()))
        };

        // There is a second threshold, for all records in the log's files. Elections and truncations write records too,
        // so those files may grow without any new entry. This threshold grows with the bound.
        let growth = bound - base_bound;
        let threshold_on_disk =
            self.config.log_bytes_max.saturating_add(growth.saturating_mul(DISK_BYTES_PER_BOUND_GROWTH));
        let is_near = self.raft.raft_state_bytes() >= threshold || self.disk.log_bytes >= threshold_on_disk;

        // Keep retrying after a snapshot that found the disk full, because nothing else shows that space is free again.
        is_near || self.snapshot.no_space
    }

    /// Returns whether a snapshot may begin, and would let the log drop more entries than the latest does.
    fn may_take_snapshot(&self) -> bool {
        let latest = self.snapshot.latest_index();
        // Until the latest snapshot is recorded in the log, the log still looks long. That is no reason for another.
        self.snapshot.may_begin_snapshot()
            && self.map.applied().index > latest
            && self.raft.snapshot_index() >= latest
    }

    /// Returns whether a running compaction waits for a snapshot that can be taken now.
    fn compaction_needs_snapshot(&self) -> bool {
        let Some(through) = self.compaction.awaited_snapshot_index() else { return false };
        !self.snapshot.is_writing_file
            && self.snapshot.latest_index() < through
            && through <= self.map.applied_index()
    }

    /// Compacts an unbounded log, which otherwise ignores snapshots, if the latest snapshot covers the index `through`.
    pub(super) fn compact_unbounded_log(&mut self, through: Index) {
        let Some(latest) = self.snapshot.latest else { return };
        let index = latest.position.index;
        if self.log_bound().is_none() && through <= index && index <= self.raft.durable_index() {
            self.raft.snapshot_published(latest);
        }
    }

    /// Handles the result of the job that wrote a snapshot.
    pub(super) fn on_snapshot_written(
        &mut self,
        result: Result<SnapshotId, SnapshotError>,
        effects: &mut impl ReplicaEnvironment,
    ) {
        self.snapshot.is_writing_file = false;

        // Decide whether the disk counts as full, which it does only if the node needs the snapshot that did not fit.
        // The node needs it if the disk was already full, if a frozen tree waits for its flush, or if no compaction has
        // asked for it. If only a compaction has, that compaction fails below and the node carries on.
        let no_space = matches!(result, Err(SnapshotError::NoSpace { .. }));
        let node_needs_snapshot = self.snapshot.no_space
            || self.map.frozen().is_some()
            || self.compaction.awaited_snapshot_index().is_none();
        self.snapshot.no_space = no_space && node_needs_snapshot;
        if self.snapshot.no_space {
            self.apply_log_bound();
        }
        self.maybe_drop_trailing_log();

        match result {
            Ok(snapshot) => self.adopt_written_snapshot(snapshot),
            Err(error) => {
                tracing::warn!(error = chain(&error), "no snapshot could be written; trying again");
                self.snapshot.retry_ticks = SNAPSHOT_RETRY_TICKS;
                self.abort_compaction(if no_space { Refusal::NoSpace } else { Refusal::Busy }, effects);
            }
        }
    }

    /// Makes a snapshot that was just written the latest, and lets the Raft core compact the log.
    fn adopt_written_snapshot(&mut self, snapshot: SnapshotId) {
        self.snapshot.frozen_image = None;

        // If nothing was applied since a damaged snapshot, the job has written the same file again.
        let damaged = self.snapshot.damaged.take();
        if let Some(damaged) = damaged
            && self.snapshot.latest == Some(damaged)
            && damaged.position == snapshot.position
        {
            self.snapshot.latest = Some(snapshot);
            return;
        }

        // A newer snapshot may have arrived from the leader meanwhile.
        if snapshot.position.index <= self.snapshot.latest_index() {
            sometimes!("a snapshot was overtaken by a newer one");
            return;
        }

        self.snapshot.latest = Some(snapshot);
        self.snapshot.freed_ticks = FREED_TICKS;
        self.tables.on_snapshot_written();
        self.update_log_bound();

        // An unbounded log is not compacted. Its snapshots only let other members catch up.
        if self.log_bound().is_some() {
            self.raft.snapshot_published(snapshot);
        }
    }

    /// On a full disk, drops the trailing log.
    pub(super) fn maybe_drop_trailing_log(&mut self) {
        if self.is_disk_full() {
            self.drop_trailing_log();
        }
    }

    /// Drops the entries that the snapshot covers. Followers that need them are sent the snapshot instead.
    pub(super) fn drop_trailing_log(&mut self) {
        self.raft.release_trailing_log();
        self.evicted.drop_segments_through(self.raft.release_unneeded_evicted_entries());
    }

    /// Returns whether a member with an empty log could start from a snapshot at `index`.
    ///
    /// That depends on the cluster version in the snapshot's configuration:
    ///
    /// - From version 2 on, configurations name each member's data directory. Once the cluster has that version, the
    ///   snapshot must have it too. Otherwise the receiver could mistake an earlier directory with its node id for its
    ///   own.
    /// - From version 4 on, members may use tables. Once the cluster has that version, the snapshot must have it too,
    ///   if the map does not fit some member's memory.
    pub(super) fn snapshot_can_seed(&self, index: Index) -> bool {
        let version = self.configuration_at(index).cluster_version;
        let names_directories = version.has_dynamic_membership();
        // The cluster has reached version 2, but the snapshot is still of version 1.
        if !names_directories && !self.raft.configuration().cluster_version.has_static_membership() {
            return false;
        }
        if version.allows_tables() {
            return true;
        }

        // The snapshot is from before version 4. It will do, unless a member can hold the map only in tables.
        let needs_tables = self.raft.newest_irrevocable_configuration().cluster_version.allows_tables()
            && !self.transfers.fits_all_memories(self.map.footprint());
        !needs_tables
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_snapshot_threshold_rises_during_a_transfer_and_does_not_overflow() {
        assert_eq!(
            [snapshot_threshold_bytes(8_000, false), snapshot_threshold_bytes(8_000, true)],
            [6_000, 12_000]
        );
        assert_eq!(snapshot_threshold_bytes(u64::MAX, true), u64::MAX);
    }
}
