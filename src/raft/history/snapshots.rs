//! Keeps a snapshot of one [history](super) from being combined with the log or the tables of another.
//!
//! A snapshot may hold only the *changes* after the receiver's *base*, the index of its own snapshot. That needs one of
//! two proofs that the base lies in the leader's history. Without either, the whole map is sent.
//!
//! - The two nodes have [compared](super::comparison) their logs on this connection.
//! - The leader's process remembers that the member has held the committed log up to the base. A rollback ends the
//!   process, and that memory with it.
//!
//! The receiver checks each snapshot too. Even one that is not installed leaves its table in the directory, which the
//! map adopts when it gets that far. So the check is repeated until the commit index has reached the snapshot.

use std::sync::Arc;

use raftmap_storage::types::{Index, NodeId};

use super::OtherHistory;
use super::leaderships::{Leadership, Leaderships};
use crate::raft::Raft;
use crate::raft::core::RaftCore;
use crate::raft::membership::configuration::{Configuration, Incarnation};

/// What a snapshot that has arrived says about the committed history.
#[derive(Debug)]
pub(in crate::raft) struct ArrivedHistory {
    sender: NodeId,
    /// The last index that the snapshot covers.
    index: Index,
    /// The [origin](Configuration::origin) of the snapshot's cluster. Admission deals with other clusters.
    origin: [u8; 32],
    leaderships: Leaderships,
}

impl ArrivedHistory {
    /// Compares the snapshot with a log of the cluster `origin`, which is committed up to `committed`.
    fn find_difference(&self, origin: [u8; 32], log: &Leaderships, committed: Index) -> Option<OtherHistory> {
        let index = self.index.min(committed);
        let differs = self.origin == origin && self.leaderships.differs_at(log, index);
        differs.then_some(OtherHistory { leader: self.sender, index, is_proven: true })
    }
}

impl RaftCore {
    /// Reports [`OtherHistory`] if the committed entries differ from the furthest snapshot that has arrived.
    #[inline]
    pub(in crate::raft) fn check_arrived_history(&mut self) {
        let Some(arrived) = &self.arrived_history else { return };

        let found =
            arrived.find_difference(self.configuration().origin, &self.leaderships, self.known_commit());
        self.ready.other_history = self.ready.other_history.or(found);
        if arrived.index <= self.committed {
            self.arrived_history = None;
        }
    }
}

impl Raft {
    /// Returns `configuration`, which is in effect at `index`, with the leaderships that a snapshot there keeps.
    pub fn with_leaderships(&self, configuration: &Configuration, index: Index) -> Arc<Configuration> {
        let leaderships = self.core.leaderships.for_snapshot(index);
        Arc::new(Configuration { leaderships, ..configuration.clone() })
    }

    /// Checks a snapshot at `index` whose files have arrived from `sender`, whether or not it will be installed. If the
    /// snapshot is of another history, the next `Ready` says so.
    pub fn on_snapshot_arrived(&mut self, sender: NodeId, index: Index, configuration: &Configuration) {
        let core = &mut self.core;
        let origin = configuration.origin;
        let leaderships = configuration.leaderships.clone().unwrap_or_default();
        let arrived = ArrivedHistory { sender, index, origin, leaderships };

        let earlier = core.arrived_history.take();
        if let Some(earlier) = &earlier {
            let found = arrived.find_difference(earlier.origin, &earlier.leaderships, earlier.index);
            core.ready.other_history = core.ready.other_history.or(found);
        }

        core.arrived_history = Some(arrived);
        core.check_arrived_history();

        // Of two snapshots that agree, the further one stands for both.
        if let Some(further) = earlier.filter(|earlier| earlier.index > index) {
            core.arrived_history = Some(further);
        }
    }

    /// Returns the index up to which `member` is proven to have this node's history, for sending it the changes after `base`.
    ///
    /// Returns 0 unless the leadership of `base` has an id. Tables from before the ids may not record which TTLs were removed.
    pub fn shared_history_with(&mut self, member: Incarnation, base: Index) -> Index {
        if self.core.leaderships.at(base).is_none_or(|leadership| leadership == Leadership::UNNAMED) {
            return Index(0);
        }

        self.remember_progress();
        let compared = self.core.hellos.get(&member.id).map_or(Index(0), |hello| hello.shared_through);
        compared.max(self.core.greetings.others.held_by(member))
    }
}
