//! The promise after a rollback: no acknowledged write is lost, unless no node could have known, and then its last copy is kept.
//!
//! - A directory that was copied file by file shows that, and so does one that a peer has made suspect. It costs no write, unless another member's directory
//!   is stale without a sign, or all voters have answered and every copy of the write was stale.
//! - An intact directory is never suspected, so crashes and power cuts need no operator.
//! - A leader keeps every write that it had synced when it acknowledged it, whatever history the others go on with. Only a power cut or
//!   a failing disk may take the record of its latest ones.

use raftmap::storage::types::{Batch, Index};

use crate::world::World;

/// Whether a directory shows that it is a copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CopySign {
    #[default]
    None,
    /// It was copied file by file or made suspect, and has not taken part since.
    Fresh,
    /// It has taken part since, so the sign does not cover what another directory with its disk id does from now on.
    Used,
}

impl CopySign {
    /// The sign after the directory has taken part. `is_overtaken` says that another directory did so after this one last had.
    pub(super) fn after_participation(self, is_overtaken: bool) -> Self {
        match self {
            Self::Fresh => Self::Used,
            Self::Used if !is_overtaken => Self::Used,
            Self::Used | Self::None => Self::None,
        }
    }
}

impl World {
    /// Whether the node's stale directory shows that it is a copy, and so must have waited for a member that has all writes.
    pub(super) fn must_have_been_cleared(&self, node_index: usize) -> bool {
        let node = &self.nodes[node_index];
        let voters = node.configuration.iter().flat_map(|of| of.voters()).map(|voter| voter.id);
        let others: Vec<_> = voters.filter(|id| *id != node.id()).collect();
        let has_met_all = node
            .process
            .as_ref()
            .is_some_and(|process| others.iter().all(|id| process.fencing.met.contains(id)));
        let excuses = |other: usize| {
            self.nodes[other].id() != node.id()
                && self.cluster_of(other) == self.cluster_of(node_index)
                && self.is_stale(other)
                && (has_met_all || self.nodes[other].volume.sign == CopySign::None)
        };
        node.volume.sign == CopySign::Used && !others.is_empty() && !(0..self.nodes.len()).any(excuses)
    }

    pub(super) fn is_suspect(&self, node_index: usize) -> bool {
        self.nodes[node_index]
            .process
            .as_ref()
            .is_some_and(|process| process.replica.raft().suspicion().is_some())
    }

    /// Checks that a node is suspect only if its directory was copied, or its disk has failed.
    pub(super) fn check_suspicion_is_justified(&mut self, node_index: usize) {
        let may_have_failed = self.setup.faults.failing_disk_calls;
        let node = &self.nodes[node_index];
        let was_copied =
            |disk| self.ledger.copied_disks.contains(&disk) || self.ledger.moved_disks.contains(&disk);
        assert!(
            !self.is_suspect(node_index)
                || node.disk_id.is_some_and(was_copied)
                || node.volume.is_damaged
                || may_have_failed,
            "node {} is intact, and is suspect: {:?}",
            node.id(),
            node.process.as_ref().map(|process| process.replica.raft().suspicion())
        );

        if self.is_suspect(node_index) && node.volume.sign == CopySign::None {
            self.nodes[node_index].volume.sign = CopySign::Fresh;
        }
    }

    /// Records that the node has acknowledged the write at `index`, if that is an entry of its own term on its own disk.
    pub(super) fn record_own_acknowledgement(&mut self, node_index: usize, index: Index) {
        let node = &mut self.nodes[node_index];
        let Some(raft) = node.process.as_ref().map(|process| process.replica.raft()) else { return };
        let is_own = |(term, _): &_| *term == raft.soft_state().term && index <= raft.durable_index();
        let can_record = raft.configuration().members.len() > 1
            && !self.setup.faults.failing_disk_calls
            && node.disk.peek(&node.dir().join("COMMIT")).is_some();
        if let Some(entry) =
            node.shadow.durable.entries.get(index).filter(|entry| is_own(entry) && can_record)
        {
            node.volume.acknowledged = Some((index, entry));
        }
    }

    /// Checks that a batch truncates no write that its node has acknowledged itself.
    pub(super) fn check_last_copy_is_kept(&self, node_index: usize, batch: &Batch) {
        let node = &self.nodes[node_index];
        let Some(((index, _), kept)) = node.volume.acknowledged.zip(batch.truncate) else { return };
        assert!(
            kept.index >= index,
            "node {} erases entry {index}, which it has acknowledged itself",
            node.id()
        );
    }
}
