//! A replica's snapshots: when one is taken, when it may be written, and what becomes of those that arrive.

use std::sync::Arc;

use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::types::{Index, Position, SnapshotId};

use super::{Arrived, Host, Job, Replica};
use crate::kv::Image;
use crate::node::stop::{StopReason, chain};
use crate::raft::membership::configuration::{ANY_DISK, Configuration};
use crate::raft::{Body, Incarnation, Message, RoleKind, SoftState};

/// Where our own snapshots stand.
#[derive(Debug, Default)]
pub(super) struct SnapshotState {
    /// The newest one published here; what a member that fell behind gets.
    latest: Option<SnapshotId>,
    /// One whose file cannot be sent: who needs it waits for the next.
    spoiled: Option<SnapshotId>,
    /// The map as it shall be written, once this disk holds everything that is in it, and the configuration there.
    taken: Option<(Image, Arc<Configuration>)>,
    /// A snapshot is being written.
    writing: bool,
    /// Ticks to wait before another try, after a snapshot failed.
    pause: u32,
    /// The last snapshot found no room on the disk, so the log cannot let anything go.
    no_space: bool,
    /// Members that wait for one that can fill an empty log.
    awaited_by: Vec<Incarnation>,
}

/// How far the log's bound follows the map: some 20 bytes of memory go with each entry, and a file with each 16 MiB.
const FOLLOWS_MAX: u64 = 2 << 30;

/// Ticks between a failed snapshot and the next try.
const SNAPSHOT_PAUSE_TICKS: u32 = 100;

impl SnapshotState {
    pub(super) fn new(latest: Option<SnapshotId>) -> Self {
        Self { latest, ..Self::default() }
    }

    pub(super) fn tick(&mut self) {
        self.pause = self.pause.saturating_sub(1);
    }

    pub(super) fn no_space(&self) -> bool {
        self.no_space
    }

    /// A transfer of an older one may end late, and says nothing about the latest.
    pub(super) fn spoil(&mut self, snapshot: SnapshotId) {
        if self.latest == Some(snapshot) {
            self.spoiled = self.latest;
        }
    }

    fn sound(&self) -> Option<SnapshotId> {
        self.latest.filter(|_| self.latest != self.spoiled)
    }

    /// Whether none is being written, and the last one did not fail a moment ago.
    fn may_begin(&self) -> bool {
        !self.writing && self.pause == 0
    }
}

/// Bytes of log at which a snapshot is due. Later while the latest snapshot is being sent: its receiver goes
/// on with the log behind it, which the next snapshot drops.
fn due_at(bound: u64, sends_one: bool) -> u64 {
    if sends_one { bound.saturating_add(bound / 2) } else { bound / 4 * 3 }
}

impl Replica {
    /// The log's bound. One that may follow the map is half of the latest snapshot, so that the log, which stays below
    /// twice its bound, takes no more than the map. A larger one would save the disk little, and a restart has
    /// to go through all of it.
    pub(super) fn log_bound(&self) -> Option<u64> {
        let follows = self.snapshot.latest.filter(|_| self.config.log_follows_map);
        self.config
            .max_raft_state
            .map(|bound| bound.max(follows.map_or(0, |latest| (latest.length / 2).min(FOLLOWS_MAX))))
    }

    /// Another snapshot is the latest: the log's bound may be another one.
    pub(super) fn let_log_follow_map(&mut self) {
        if self.config.log_follows_map {
            self.raft.bound_log(self.log_bound().map(|bound| bound.saturating_mul(2)));
        }
    }

    /// Whether the disk has room for the next snapshot, which may be twice as large as the latest, beside a log
    /// that goes on growing.
    fn has_room_to_grow(&self) -> bool {
        self.snapshot.latest.is_none_or(|latest| self.disk.free_bytes / 2 > latest.length)
    }

    /// Takes a snapshot when the log nears its bound, and has it written once all in it is durable here.
    pub(super) fn maybe_snapshot(&mut self, host: &mut impl Host) {
        if self.snapshot.taken.is_none() && self.snapshot_due() {
            self.snapshot.taken = Some(self.image());
        }
        let durable = self.raft.durable();
        let taken = self.snapshot.taken.take_if(|(image, _)| image.applied().index <= durable);
        if let Some((image, configuration)) = taken {
            self.snapshot.writing = true;
            host.start(Job::WriteSnapshot { image, configuration });
        }
    }

    /// The map as it is, and the configuration there: of a later configuration nobody knows whether it stays.
    pub(super) fn image(&self) -> (Image, Arc<Configuration>) {
        (self.map.image(), self.configuration_at(self.map.applied().index))
    }

    /// The configuration at an index that this log covers.
    fn configuration_at(&self, index: Index) -> Arc<Configuration> {
        self.raft.configuration_at(index).unwrap_or_else(|| self.raft.configuration()).clone()
    }

    fn snapshot_due(&self) -> bool {
        if !self.snapshot.awaited_by.is_empty() && self.snapshot.may_begin() {
            return self.fills(self.map.applied().index);
        }
        let Some(least) = self.config.max_raft_state else { return false };
        let bound = self.log_bound().filter(|_| self.has_room_to_grow()).unwrap_or(least);
        let most = due_at(bound, self.raft.sends_snapshot());
        // On a full disk a snapshot pays as soon as a segment may go.
        let most = if self.raft.no_space() { least / 4 } else { most };
        let frames = self.config.log_bytes_max.saturating_add((bound - least).saturating_mul(2));
        let near = self.raft.raft_state_bytes() >= most || self.disk.log_bytes >= frames;
        // After a snapshot that found no room others are tried: nothing else shows that there is some again.
        let near = near || self.snapshot.no_space;
        if !self.snapshot.may_begin() || !near {
            return false;
        }
        let latest = self.snapshot.latest.map_or(Index(0), |snapshot| snapshot.position.index);
        // Until a written snapshot is marked, its log is still here: another one would drop no more.
        self.map.applied().index > latest && self.raft.snapshot_index() >= latest
    }

    pub(super) fn snapshot_written(&mut self, result: Result<SnapshotId, SnapshotError>) {
        self.snapshot.writing = false;
        self.snapshot.no_space = matches!(result, Err(SnapshotError::NoSpace { .. }));
        self.make_room();
        match result {
            Ok(snapshot) => {
                // Where nothing was applied since, the same file was written again.
                if let Some(spoiled) = self.snapshot.spoiled.take()
                    && self.snapshot.latest == Some(spoiled)
                    && spoiled.position == snapshot.position
                {
                    self.snapshot.latest = Some(snapshot);
                    return;
                }
                // A leader's newer snapshot may have come in between.
                let latest = self.snapshot.latest.map_or(Index(0), |latest| latest.position.index);
                if snapshot.position.index <= latest {
                    sometimes!("a snapshot was overtaken by a newer one");
                    return;
                }
                self.snapshot.latest = Some(snapshot);
                self.let_log_follow_map();
                // Without a bound the log stays whole: the file only fills others.
                if self.config.max_raft_state.is_some() {
                    self.raft.snapshot_published(snapshot);
                }
            }
            Err(error) => {
                tracing::warn!(error = chain(&error), "no snapshot could be written; trying again");
                self.snapshot.pause = SNAPSHOT_PAUSE_TICKS;
            }
        }
    }

    /// Members that waited for the snapshot which was being written get it, or hear that there is none.
    pub(super) fn serve_who_awaits(&mut self, is_written: bool, host: &mut impl Host) {
        for peer in std::mem::take(&mut self.snapshot.awaited_by) {
            match is_written && self.soft.role == RoleKind::Leader {
                true => self.send_snapshot(peer, host),
                false => self.raft.snapshot_sent(peer, Err(())),
            }
        }
    }

    /// On a full disk, entries that are kept for followers go: followers can be sent a snapshot instead.
    pub(super) fn make_room(&mut self) {
        if self.is_disk_full() {
            self.forget_trailing();
        }
    }

    /// Lets go of the entries that the snapshot stands for: followers that need them get the snapshot.
    pub(super) fn forget_trailing(&mut self) {
        self.raft.make_room();
        self.evicted.forget_through(self.raft.forget_evicted());
    }

    pub(super) fn snapshot_arrived(&mut self, arrived: Arrived, host: &mut impl Host) {
        if !self.membership.hears(arrived.from) || self.membership.awaits_confirmation(arrived.from, host) {
            return host.start(Job::Discard { map: arrived.map });
        }
        // An empty log has no limits yet.
        if arrived.map.limits() != self.map.limits() && self.map.applied() != Position::ZERO {
            tracing::warn!(from = %arrived.from, "a snapshot with other limits than ours was not taken");
            return;
        }
        self.arrived.push(arrived);
        self.offer_arrived();
    }

    /// Tells the core which snapshots have arrived. Everything in a snapshot is committed, so a later term's
    /// leader has it too: an election makes no snapshot wrong.
    pub(super) fn offer_arrived(&mut self) {
        for Arrived { from, term, snapshot, configuration, .. } in &self.arrived {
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

    /// Discards snapshots that were not installed: they came too late. While nobody leads, the newest one
    /// waits for the next leader.
    pub(super) fn discard_late(&mut self, host: &mut impl Host) {
        self.arrived.sort_by_key(|arrived| arrived.snapshot.position.index);
        let kept = if self.raft.soft_state().leader.is_none() { self.arrived.pop() } else { None };
        for late in std::mem::take(&mut self.arrived) {
            host.start(Job::Discard { map: late.map });
        }
        self.arrived.extend(kept);
    }

    /// Whether a snapshot of everything up to `index` could fill an empty log: where configurations name disks, its
    /// configuration must, or the log could mean another disk by its own node.
    fn fills(&self, index: Index) -> bool {
        self.configuration_at(index).cluster_version.has_dynamic_membership()
            || self.raft.configuration().cluster_version.has_static_membership()
    }

    /// Sends the latest snapshot, or one that is taken for this member.
    pub(super) fn send_snapshot(&mut self, peer: Incarnation, host: &mut impl Host) {
        // An empty disk in the place of a lost one waits for a seat of its own. Filled before, it would be taken for one
        // that had a seat, and be told that it is out.
        if self.raft.is_displaced(peer) {
            return self.raft.snapshot_sent(peer, Err(()));
        }
        let Some(snapshot) = self.snapshot.sound().filter(|latest| self.fills(latest.position.index)) else {
            sometimes!("a snapshot was taken for a member that waits for one");
            return self.snapshot.awaited_by.push(peer);
        };
        let configuration = self.configuration_at(snapshot.position.index);
        host.start(Job::SendSnapshot { peer, term: self.soft.term, snapshot, configuration });
    }

    pub(super) fn restore(&mut self, snapshot: SnapshotId, host: &mut impl Host) -> Result<(), StopReason> {
        let found = self.arrived.iter().position(|arrived| arrived.snapshot == snapshot);
        let Some(arrived) = found.map(|at| self.arrived.swap_remove(at)) else {
            return Err(StopReason::Storage(format!(
                "snapshot {} was accepted but never arrived",
                snapshot.position
            )));
        };
        self.watches.skip_to(self.map.applied().index.0, snapshot.position.index.0);
        let old = std::mem::replace(&mut self.map, arrived.map);
        host.start(Job::Discard { map: old });
        self.snapshot.latest = Some(snapshot);
        self.let_log_follow_map();
        self.snapshot.taken = None;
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
