//! Snapshots that have arrived from a leader: each is offered to the Raft core, and then installed or discarded.

use raftmap_storage::types::{Position, SnapshotId};

use crate::node::replica::{Arrived, Host, Job, Replica};
use crate::node::stop::StopReason;
use crate::raft::membership::configuration::ANY_DISK;
use crate::raft::{Body, Incarnation, Message, RoleKind, SoftState};

impl Replica {
    pub(in crate::node::replica) fn snapshot_arrived(&mut self, arrived: Arrived, host: &mut impl Host) {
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
    pub(in crate::node::replica) fn offer_arrived(&mut self) {
        for Arrived { from, term, snapshot, configuration, map, .. } in &self.arrived {
            // Changes need the tables before them, also if another of these snapshots is installed first.
            let can_stack_on = |other: &Arrived| other.map.has_tables() || map.lacks_tables_through() == 0;
            if !map.can_stack_on_tables_of(&self.map) || !self.arrived.iter().all(can_stack_on) {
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
    pub(in crate::node::replica) fn discard_late(&mut self, host: &mut impl Host) {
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

    pub(in crate::node::replica) fn restore(
        &mut self,
        snapshot: SnapshotId,
        host: &mut impl Host,
    ) -> Result<(), StopReason> {
        let is_it =
            |arrived: &Arrived| arrived.snapshot == snapshot && arrived.map.can_stack_on_tables_of(&self.map);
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
        arrived.map.stack_on_tables_of(&self.map);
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
