//! What members have witnessed of each other's data directories, in a form that outlasts their processes.
//!
//! Only a leader sees what its followers acknowledge, and [remembers](super::remembered) that only while it runs. So the
//! leader shares its records, and every member stores them. A record is a lower bound on facts that its member had
//! synced, so an intact directory never contradicts one, however late or seldom the records are stored.

use std::collections::BTreeMap;

use raftmap_storage::types::{Index, Position, Term};
use serde::{Deserialize, Serialize};

use super::remembered::NodeRunId;
use super::wait::log_rank;
use crate::raft::Raft;
use crate::raft::core::RaftCore;
use crate::raft::membership::configuration::Incarnation;
use crate::raft::message::{INDEX_MAX, TERM_JUMP_MAX};

/// How far one data directory is known to have come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Witnessed {
    /// The run with the highest boot counter that was started from the directory.
    pub run: NodeRunId,
    /// The latest committed entry that the directory has held.
    pub held: Position,
}

impl Witnessed {
    /// Returns whether a correct peer could have sent these numbers to a node in `term`.
    pub(super) fn is_plausible(&self, term: Term) -> bool {
        self.run.count <= INDEX_MAX.0
            && self.held.index <= INDEX_MAX
            && self.held.term.0 <= term.0 + TERM_JUMP_MAX
    }
}

/// The records of the members of one cluster.
pub type WitnessedMembers = BTreeMap<Incarnation, Witnessed>;

impl RaftCore {
    /// Raises the record of `member` to `seen`. Of two runs with one boot counter, the first stays.
    pub(super) fn witness(&mut self, member: Incarnation, seen: Witnessed) {
        if self.configuration().disk_of(member.id) != Some(member.disk) || !seen.is_plausible(self.term()) {
            return;
        }

        let record = self.greetings.witnessed.entry(member).or_default();
        if seen.run.count > record.run.count {
            record.run = seen.run;
            self.greetings.has_new_run = true;
        }
        if log_rank(seen.held) > log_rank(record.held) {
            record.held = seen.held;
        }
    }
}

impl Raft {
    /// Adds the records that an earlier run has stored, or that the leader has sent.
    pub fn add_witnessed(&mut self, records: impl IntoIterator<Item = (Incarnation, Witnessed)>) {
        for (member, seen) in records {
            self.core.witness(member, seen);
        }
    }

    /// Returns whether the other voters are known to be a quorum that holds the committed entries up to `index`.
    pub fn is_held_by_others(&self, index: Index) -> bool {
        let witnessed = &self.core.greetings.witnessed;
        let holds = |voter: Incarnation| witnessed.get(&voter).is_some_and(|seen| seen.held.index >= index);
        self.configuration().is_quorum(|voter| voter.id != self.core.id() && holds(voter))
    }

    /// Returns whether a record has gained a run since the last call of [`Self::witnessed`].
    pub fn has_witnessed_new_run(&self) -> bool {
        self.core.greetings.has_new_run
    }

    /// Brings the records up to date with what this run knows, and returns them.
    pub fn witnessed(&mut self) -> &WitnessedMembers {
        self.remember_progress();
        let core = &mut self.core;
        core.greetings.has_new_run = false;
        let configuration = core.configurations.newest().1.clone();
        core.greetings.witnessed.retain(|member, _| configuration.disk_of(member.id) == Some(member.disk));

        for (id, member) in &configuration.members {
            let member = Incarnation { id: *id, disk: member.disk };
            let is_own = member == core.incarnation();
            let index =
                if is_own { core.disk.durable_index() } else { core.greetings.others.held_by(member) };
            if let Some(held) = core.log.position_at(index.min(core.final_commit_index())) {
                core.witness(member, Witnessed { held, ..Witnessed::default() });
            }
        }
        &core.greetings.witnessed
    }
}
