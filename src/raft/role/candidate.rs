//! Asking for votes: first whether there would be any (PreVote, thesis 9.6), then for real (Raft paper 5.2).
//!
//! Both rounds are one struct. Nothing of the first is durable and nobody's term changes by it, so a member
//! that was cut off comes back without disturbing the leader it could not hear.

use std::collections::BTreeMap;

use raftmap_storage::types::NodeId;

use crate::raft::Next;
use crate::raft::core::Core;
use crate::raft::membership::configuration::Tally;
use crate::raft::message::{Body, TERM_MAX};
use crate::raft::timer::Timer;

#[derive(Debug)]
pub(in crate::raft) struct Campaign {
    timer: Timer,
    /// Who answered, and whether with a vote; our own is among them.
    votes: BTreeMap<NodeId, bool>,
}

impl Campaign {
    /// Asks everybody whether they would vote for us in the next term.
    pub(in crate::raft) fn ask(core: &mut Core) -> Self {
        let (last, term) = (core.log.last(), core.term().next());
        for other in core.other_voters() {
            core.send_now(other, term, Body::PreVote { last });
        }
        Self::begin(core)
    }

    /// Enters the next term, votes for ourselves and asks for votes. The requests leave after our own vote is
    /// durable, so it is counted here already. With `transfer`, the leader asked for this election: others
    /// vote although they hear it.
    pub(in crate::raft) fn run(core: &mut Core, transfer: bool) -> Self {
        core.set_hard_state(core.term().next(), Some(core.id()));
        let last = core.log.last();
        for other in core.other_voters() {
            core.send_after_sync(other, Body::Vote { last, transfer });
        }
        Self::begin(core)
    }

    fn begin(core: &mut Core) -> Self {
        Self { timer: core.new_timer(None), votes: BTreeMap::from([(core.id(), true)]) }
    }

    /// When the time is up: begin again, asking first.
    pub(in crate::raft) fn tick(&mut self, core: &Core) -> Next {
        if !self.timer.tick() {
            return Next::Stay;
        }
        if core.is_unfit_to_lead() || core.term() >= TERM_MAX {
            return Next::WatchRequest { term: core.term(), leader: None };
        }
        Next::PreCampaign
    }

    /// Counts an answer; the first one of each voter stands.
    pub(in crate::raft) fn on_answer(&mut self, core: &Core, from: NodeId, granted: bool, won: Next) -> Next {
        self.votes.entry(from).or_insert(granted);
        self.outcome(core, won)
    }

    /// `won` where a majority agrees; back to waiting where it can no longer come about.
    pub(in crate::raft) fn outcome(&self, core: &Core, won: Next) -> Next {
        match core.configuration().tally(|incarnation| self.votes.get(&incarnation.id).copied()) {
            Tally::Won => won,
            Tally::Lost => Next::WatchRequest { term: core.term(), leader: None },
            Tally::Open => Next::Stay,
        }
    }
}
