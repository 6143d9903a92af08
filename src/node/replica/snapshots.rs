//! A replica's snapshots: when one is taken, when it may be written, and how received ones are installed.

use std::sync::Arc;

use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::types::{Index, Position, SnapshotId};

use super::{Arrived, Host, Job, LogGrowth, Replica};
use crate::kv::Image;
use crate::node::stop::{StopReason, chain};
use crate::raft::membership::configuration::{ANY_DISK, Configuration};
use crate::raft::{Body, Incarnation, Message, RoleKind, SoftState};
use crate::wire::client::Refusal;

#[derive(Debug, Default)]
pub(super) struct SnapshotState {
    /// The newest snapshot published here, which is sent to lagging members.
    latest: Option<SnapshotId>,
    /// For a long log: the most bytes that a snapshot would have had since the latest.
    grown_to: u64,
    /// A snapshot whose file cannot be sent. Members that need it wait for the next one.
    spoiled: Option<SnapshotId>,
    /// The image and its configuration, to be written once all entries in it are durable here.
    taken: Option<(Image, Arc<Configuration>)>,
    /// The image that a tree was frozen for, until its snapshot is written. A failed attempt is repeated with it: each new one
    /// would leave another table that no merge may take.
    unwritten: Option<(Image, Arc<Configuration>)>,
    /// A snapshot is being written.
    writing: bool,
    /// Ticks to wait before another try, after a snapshot failed.
    pause: u32,
    /// The last snapshot found no room on the disk, so the log cannot be compacted.
    no_space: bool,
    /// Members that wait for a new snapshot, from which an empty log can start.
    awaited_by: Vec<Incarnation>,
}

/// Bytes of log between two snapshots from which on members stagger them. Less log means small snapshots, which delay nothing.
const STAGGERED_MIN: u64 = 1 << 20;

/// Ticks between a failed snapshot and the next try.
const SNAPSHOT_PAUSE_TICKS: u32 = 100;

impl SnapshotState {
    pub(super) fn new(latest: Option<SnapshotId>) -> Self {
        Self { latest, ..Self::default() }
    }

    pub(super) fn tick(&mut self) {
        self.pause = self.pause.saturating_sub(1);
    }

    /// Whether no retry waits for ticks.
    pub(super) fn is_at_rest(&self) -> bool {
        self.pause == 0
    }

    pub(super) fn no_space(&self) -> bool {
        self.no_space
    }

    pub(super) fn is_writing(&self) -> bool {
        self.writing || self.taken.is_some()
    }

    /// The frozen tree has its table.
    pub(super) fn flushed(&mut self) {
        self.unwritten.iter_mut().for_each(|(image, _)| image.release_pairs());
    }

    /// The length of the latest snapshot.
    pub(super) fn bytes(&self) -> u64 {
        self.latest.map_or(0, |latest| latest.length)
    }

    /// The last index that the latest snapshot covers.
    pub(super) fn index(&self) -> Index {
        self.latest.map_or(Index(0), |latest| latest.position.index)
    }

    pub(super) fn is_awaited_by(&self, peer: Incarnation) -> bool {
        self.awaited_by.contains(&peer)
    }

    /// Marks the latest snapshot as unsendable. A transfer of an earlier one may fail late, and says nothing about the latest.
    pub(super) fn spoil(&mut self, snapshot: SnapshotId) {
        if self.latest == Some(snapshot) {
            self.spoiled = self.latest;
        }
    }

    /// The size of the map that the log's bound follows.
    fn map_bytes(&self) -> u64 {
        self.bytes().max(self.grown_to)
    }

    fn sound(&self) -> Option<SnapshotId> {
        self.latest.filter(|_| self.latest != self.spoiled)
    }

    /// Whether none is being written, and the last one did not fail a moment ago.
    fn may_begin(&self) -> bool {
        !self.writing && self.pause == 0
    }
}

/// Bytes of log at which a snapshot is due. The threshold is higher while the latest snapshot is being sent: its receiver needs
/// the log after it, which the next snapshot would compact.
fn due_at(bound: u64, sends_one: bool) -> u64 {
    if sends_one { bound.saturating_add(bound / 2) } else { bound / 4 * 3 }
}

impl Replica {
    /// The log's bound, which may have grown with the latest snapshot. With tables it follows the tree, and there always is one.
    pub(super) fn log_bound(&self) -> Option<u64> {
        if self.map.has_tables() {
            let most = self.tables.sizes.log_bytes;
            return Some(self.config.max_raft_state.map_or(most, |configured| configured.min(most)));
        }
        let snapshot_bytes = self.snapshot.map_bytes();
        self.config.max_raft_state.map(|configured| self.config.log_growth.bound(configured, snapshot_bytes))
    }

    /// Updates the log's bound after the latest snapshot has changed.
    pub(super) fn let_log_follow_map(&mut self) {
        self.snapshot.grown_to = 0;
        // Such a snapshot's file is short, and says nothing about the cost of sending it.
        self.raft.keep_trailing(if self.map.has_tables() { self.tables.sizes.trailing_bytes } else { 0 });
        self.raft.bound_log(self.log_bound().map(|bound| bound.saturating_mul(2)));
    }

    /// Lets a long log grow with the map between two snapshots. A snapshot amid a load would only copy what the log holds.
    fn let_log_follow_growth(&mut self) {
        if self.config.log_growth == LogGrowth::Long
            && !self.map.has_tables()
            && self.map.pair_records_bytes() > self.snapshot.map_bytes()
        {
            self.snapshot.grown_to = self.map.pair_records_bytes();
            self.raft.bound_log(self.log_bound().map(|bound| bound.saturating_mul(2)));
        }
    }

    /// Whether the log may grow beyond its configured bound: the disk has room for the next snapshot. That may be twice as large
    /// as the latest, or larger by a whole log of new keys.
    fn has_room_to_grow(&self) -> bool {
        let next = |latest: u64| latest.saturating_add(latest.max(self.log_bound().unwrap_or(0)));
        self.snapshot.map_bytes() == 0 || self.disk.free_bytes > next(self.snapshot.map_bytes())
    }

    /// Takes a snapshot when the log nears its bound, and has it written once all in it is durable here.
    pub(super) fn maybe_snapshot(&mut self, host: &mut impl Host) {
        self.let_log_follow_growth();
        self.tend_compaction(host);
        if self.snapshot.taken.is_none() && (self.snapshot_due() || self.compaction_needs_snapshot()) {
            self.take_snapshot(host);
        }
        let durable = self.raft.durable();
        let taken = self.snapshot.taken.take_if(|(image, _)| image.applied().index <= durable);
        if let Some((image, configuration)) = taken {
            self.snapshot.writing = true;
            host.start(Job::WriteSnapshot { image, configuration });
        }
    }

    fn take_snapshot(&mut self, host: &mut impl Host) {
        let may_freeze = !self.backlog.is_out() && !self.waits_for_merges();
        let must_freeze =
            self.map.frozen().is_none() && self.map.tree_bytes() >= self.tables.sizes.tree_bytes;
        if self.snapshot.unwritten.is_some() && !(may_freeze && must_freeze) {
            return self.snapshot.taken.clone_from(&self.snapshot.unwritten);
        }
        // A snapshot that is only written again keeps its form.
        if self.needs_tables() && self.map.applied_index() > self.snapshot.index() {
            if !may_freeze {
                return;
            }
            self.freeze(host);
        }
        self.tables.taken(&self.map);
        self.snapshot.taken = Some(self.image());
        self.snapshot.unwritten = self.snapshot.taken.clone().filter(|(image, _)| image.frozen().is_some());
    }

    /// Slows the snapshot that is being written, in favour of writes, while the log is below its bound and no member waits.
    pub(super) fn pace_snapshot(&self, host: &mut impl Host) {
        let has_time = || {
            let is_awaited = !self.snapshot.awaited_by.is_empty() || self.raft.sends_snapshot();
            let bound = self.log_bound().filter(|_| self.has_room_to_grow()).or(self.config.max_raft_state);
            !is_awaited
                && !self.is_disk_full()
                && bound.is_some_and(|bound| self.raft.raft_state_bytes() < bound)
        };
        if self.snapshot.writing && !self.map.has_tables() && has_time() {
            host.pause_snapshot();
        }
    }

    /// All members have the same log, and would write their snapshots at the same moments. So some take their first one earlier,
    /// and stay ahead from then on.
    fn staggered(&self, due: u64) -> u64 {
        if self.snapshot.latest.is_some() || due < STAGGERED_MIN {
            return due;
        }
        due - due / 3 * (self.raft.rank() as u64 % 3)
    }

    /// The current map, and the configuration at its applied index: a later configuration may still be truncated.
    pub(super) fn image(&self) -> (Image, Arc<Configuration>) {
        (self.map.image(), self.configuration_at(self.map.applied().index))
    }

    /// The configuration at an index that this log covers.
    fn configuration_at(&self, index: Index) -> Arc<Configuration> {
        self.raft.configuration_at(index).unwrap_or_else(|| self.raft.configuration()).clone()
    }

    fn snapshot_due(&self) -> bool {
        if !self.snapshot.awaited_by.is_empty()
            && self.snapshot.may_begin()
            && self.fills(self.map.applied().index)
        {
            return true;
        }
        let is_missing = |beyond| self.snapshot.index() <= beyond && beyond < self.map.applied_index();
        if self.repair_requests.needs_snapshot_beyond.is_some_and(is_missing) {
            return self.snapshot.may_begin();
        }
        if self.needs_tables() {
            let near = self.log_bound().is_some_and(|bound| self.is_log_near(bound, bound));
            return self.may_take_snapshot()
                && (near || self.snapshot.unwritten.is_some() || self.is_table_due());
        }
        let Some(least) = self.config.max_raft_state else { return false };
        // The bound of a long log is known only once the log is replayed.
        if self.config.log_growth == LogGrowth::Long
            && self.map.applied_index() < self.found
            && !self.is_disk_full()
        {
            return false;
        }
        let bound = self.log_bound().filter(|_| self.has_room_to_grow()).unwrap_or(least);
        self.is_log_near(bound, least) && self.may_take_snapshot()
    }

    /// Whether the log nears `bound`, which has grown from `least`.
    fn is_log_near(&self, bound: u64, least: u64) -> bool {
        let most = self.staggered(due_at(bound, self.raft.sends_snapshot()));
        // On a full disk a snapshot pays as soon as a segment may go.
        let most = if self.raft.no_space() { least / 4 } else { most };
        let frames = self.config.log_bytes_max.saturating_add((bound - least).saturating_mul(2));
        let near = self.raft.raft_state_bytes() >= most || self.disk.log_bytes >= frames;
        // After a snapshot that found no room, keep retrying: nothing else shows that there is room again.
        near || self.snapshot.no_space
    }

    fn may_take_snapshot(&self) -> bool {
        let latest = self.snapshot.index();
        // Until a written snapshot is recorded in the log, its entries are still here: another snapshot would compact no more.
        self.snapshot.may_begin() && self.map.applied().index > latest && self.raft.snapshot_index() >= latest
    }

    fn compaction_needs_snapshot(&self) -> bool {
        let is_missing = |through| self.snapshot.index() < through && through <= self.map.applied().index;
        !self.snapshot.writing && self.compaction.awaits_snapshot().is_some_and(is_missing)
    }

    /// Compacts a log without a bound, which ignores snapshots otherwise, if the latest one covers `through`.
    pub(super) fn record_unbounded_snapshot(&mut self, through: Index) {
        let covers = |latest: &SnapshotId| (through..=self.raft.durable()).contains(&latest.position.index);
        if let (None, Some(latest)) = (self.log_bound(), self.snapshot.latest.filter(covers)) {
            self.raft.snapshot_published(latest);
        }
    }

    pub(super) fn snapshot_written(
        &mut self,
        result: Result<SnapshotId, SnapshotError>,
        host: &mut impl Host,
    ) {
        self.snapshot.writing = false;
        let no_space = matches!(result, Err(SnapshotError::NoSpace { .. }));
        // The log can do without the snapshot of a compaction. If it needs one, the next attempt reports the disk as full.
        let is_needed = self.snapshot.no_space
            || self.map.frozen().is_some()
            || self.compaction.awaits_snapshot().is_none();
        self.snapshot.no_space = no_space && is_needed;
        self.make_room();
        match result {
            Ok(snapshot) => {
                self.snapshot.unwritten = None;
                // If nothing was applied since, the same file was written again.
                if let Some(spoiled) = self.snapshot.spoiled.take()
                    && self.snapshot.latest == Some(spoiled)
                    && spoiled.position == snapshot.position
                {
                    self.snapshot.latest = Some(snapshot);
                    return;
                }
                // A leader's newer snapshot may have come in between.
                if snapshot.position.index <= self.snapshot.index() {
                    sometimes!("a snapshot was overtaken by a newer one");
                    return;
                }
                self.snapshot.latest = Some(snapshot);
                self.tables.written();
                self.let_log_follow_map();
                // Without a bound the log is never compacted: the snapshot is only for other members to catch up.
                if self.log_bound().is_some() {
                    self.raft.snapshot_published(snapshot);
                }
            }
            Err(error) => {
                tracing::warn!(error = chain(&error), "no snapshot could be written; trying again");
                self.snapshot.pause = SNAPSHOT_PAUSE_TICKS;
                self.give_up_compaction(if no_space { Refusal::NoSpace } else { Refusal::Busy }, host);
            }
        }
    }

    /// Sends the snapshot just written to the members that waited for it, or reports their transfers as failed.
    pub(super) fn serve_who_awaits(&mut self, is_written: bool, host: &mut impl Host) {
        for peer in std::mem::take(&mut self.snapshot.awaited_by) {
            match is_written && self.soft.role == RoleKind::Leader {
                true => self.send_snapshot(peer, host),
                false => self.raft.snapshot_sent(peer, Err(())),
            }
        }
    }

    /// On a full disk, drops the entries that are kept for followers, which can be sent a snapshot instead.
    pub(super) fn make_room(&mut self) {
        if self.is_disk_full() {
            self.forget_trailing();
        }
    }

    /// Drops the entries that the snapshot covers: followers that need them get the snapshot.
    pub(super) fn forget_trailing(&mut self) {
        self.raft.make_room();
        self.evicted.forget_through(self.raft.forget_evicted());
    }

    pub(super) fn snapshot_arrived(&mut self, arrived: Arrived, host: &mut impl Host) {
        self.tables.arrived(&arrived.map);
        if !self.membership.hears(arrived.from) || self.membership.awaits_confirmation(arrived.from, host) {
            return self.discard(arrived, host);
        }
        // An empty log has no limits yet.
        if arrived.map.limits() != self.map.limits() && self.map.applied() != Position::ZERO {
            tracing::warn!(from = %arrived.from, "ignored a snapshot whose limits differ from this node's");
            return;
        }
        self.counts.arrived(&arrived);
        self.arrived.push(arrived);
        self.offer_arrived();
    }

    /// Tells the core which snapshots have arrived. Everything in a snapshot is committed, so a later term's
    /// leader has it too: an election makes no snapshot wrong.
    pub(super) fn offer_arrived(&mut self) {
        for Arrived { from, term, snapshot, configuration, map, .. } in &self.arrived {
            // Changes need the tables before them, also if another of these snapshots is installed first.
            let can_stack_on = |other: &Arrived| other.map.has_tables() || map.lacks_tables_through() == 0;
            if !map.can_stack_on(&self.map) || !self.arrived.iter().all(can_stack_on) {
                continue;
            }
            let (mut from, mut term) = (*from, *term);
            if let SoftState { term: now, leader: Some(leader), role: RoleKind::Follower } =
                self.raft.soft_state()
                && now > term
            {
                sometimes!("a snapshot arrived under a later leader");
                (from, term) = (leader, now);
            }
            let body = Body::InstallSnapshot { snapshot: *snapshot, configuration: configuration.clone() };
            self.raft.step(Incarnation { id: from, disk: ANY_DISK }, Message { term, body });
        }
    }

    /// Discards snapshots that came too late to be installed. While there is no leader, the newest one is kept for the next
    /// leader.
    pub(super) fn discard_late(&mut self, host: &mut impl Host) {
        self.arrived.sort_by_key(|arrived| arrived.snapshot.position.index);
        let kept = if self.raft.soft_state().leader.is_none() { self.arrived.pop() } else { None };
        for late in std::mem::take(&mut self.arrived) {
            self.discard(late, host);
        }
        self.arrived.extend(kept);
    }

    fn discard(&mut self, arrived: Arrived, host: &mut impl Host) {
        self.tables.discarded(&arrived.map);
        host.start(Job::Discard { map: arrived.map });
    }

    /// Whether an empty log could start from a snapshot at `index`. Once configurations have disk ids, the snapshot's must have
    /// them too, or the receiver could mistake an earlier incarnation of its node id for itself.
    /// And once the cluster version allows tables, the snapshot's must too if a member needs them to load it.
    fn fills(&self, index: Index) -> bool {
        let version = self.configuration_at(index).cluster_version;
        let is_too_large = || {
            self.raft.settled_configuration().cluster_version.has_tables()
                && self.transfers.is_any_smaller_than(self.map.footprint())
        };
        (version.has_dynamic_membership()
            || self.raft.configuration().cluster_version.has_static_membership())
            && (version.has_tables() || !is_too_large())
    }

    /// Sends the latest snapshot, or one that is taken for this member.
    pub(super) fn send_snapshot(&mut self, peer: Incarnation, host: &mut impl Host) {
        // An empty data directory that replaces a lost one must first be added to the configuration. With a log before that, it
        // would be mistaken for a former member, and be told that it was removed.
        if self.raft.is_displaced(peer) {
            return self.raft.snapshot_sent(peer, Err(()));
        }
        // The core learns the result of a repair's transfer as if it had asked for it.
        if self.transfers.is_repairing(peer) || self.resume_stream(peer, host) {
            return;
        }
        let Some(snapshot) = self.snapshot.sound().filter(|latest| self.fills(latest.position.index)) else {
            sometimes!("a snapshot was taken for a member that waits for one");
            return self.snapshot.awaited_by.push(peer);
        };
        self.begin_transfer(peer, snapshot, self.configuration_at(snapshot.position.index), host);
    }

    pub(super) fn restore(&mut self, snapshot: SnapshotId, host: &mut impl Host) -> Result<(), StopReason> {
        let is_it = |arrived: &Arrived| arrived.snapshot == snapshot && arrived.map.can_stack_on(&self.map);
        let found = self.arrived.iter().position(is_it);
        let found = found.map(|at| self.arrived.swap_remove(at));
        let Some(mut arrived) = found else {
            return Err(StopReason::Storage(format!(
                "snapshot {} was accepted but never arrived",
                snapshot.position
            )));
        };
        self.watches.skip_to(self.map.applied().index.0, snapshot.position.index.0);
        self.read_snapshots.clear();
        arrived.map.stack_on(&self.map);
        let old = std::mem::replace(&mut self.map, arrived.map);
        host.start(Job::Discard { map: old });
        self.snapshot.latest = Some(snapshot);
        self.let_log_follow_map();
        (self.snapshot.taken, self.snapshot.unwritten) = (None, None);
        self.backlog.clear();
        self.tables.installed(&self.map, arrived.streamed_bytes.is_some());
        self.snapshot.no_space = false;
        self.membership.installed(arrived.from, &self.map, &mut self.raft, host);
        self.waiting.lost_through(snapshot.position.index, host);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_that_nobody_means_to_reach_is_one() {
        assert_eq!([due_at(8_000, false), due_at(8_000, true)], [6_000, 12_000]);
        assert_eq!(due_at(u64::MAX, true), u64::MAX);
    }
}
