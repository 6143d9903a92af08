//! The maps that nodes lend to in-process readers. A reader may come at any moment, so each loan is checked as if one came after
//! every effect of every replica, and as if every client ran in the process of every node. No check changes the world.

use std::time::Duration;

use raftmap::clerk::machine::{LentMap, ReadFloor, Reads};
use raftmap::raft::{Append, Body, Outbound};
use raftmap::storage::types::Index;

use crate::incarnations;
use crate::world::World;

/// The ages that reads with bounded staleness ask for.
const AGES: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(500)];

/// The index of the state that a linearizable read finds in this loan, if the loan serves one.
pub fn newest(lent: &LentMap) -> Option<Index> {
    lent.is_fresh_enough(Reads::Newest, ReadFloor::default(), Duration::default)
        .then(|| lent.map.applied_index())
}

impl World {
    /// A linearizable read sees every write that was acknowledged, and its node is the newest leader.
    pub fn check_loans(&mut self) {
        for at in 0..self.nodes.len() {
            let (id, Some(life)) = (self.nodes[at].id(), &self.nodes[at].life) else { continue };
            if let Some(index) = life.lends_newest.filter(|_| self.setup.watched) {
                self.must(self.watch.reads.lent(id, life.led, index));
            }
        }
    }

    /// A learner must not apply an entry that a linearizable read at its leader would still miss.
    pub fn check_loan_beside(&self, at: usize, outbound: &Outbound) {
        let lent = self.nodes[at].life.as_ref().and_then(|life| life.lends_newest);
        if let (Some(index), Body::Append(Append { commit, .. }) | Body::Heartbeat { commit, .. }) =
            (lent, &outbound.message.body)
        {
            let id = self.nodes[at].id();
            assert!(
                *commit <= index,
                "{id} tells of a commit at {commit}, and lends entry {index} as the newest"
            );
        }
    }

    /// After a turn: a node that has failed lends nothing, and one that lends the newest state is a quorum by itself.
    pub fn check_own_loan(&mut self, at: usize, has_failed: bool) {
        let (own, Some(life)) = (self.nodes[at].incarnation(), &self.nodes[at].life) else { return };
        assert!(!has_failed || life.lent.is_none(), "{} has failed, and still lends its map", own.id);
        let configuration = life.replica.raft().configuration();
        if life.lends_newest.is_some() {
            let is_quorum = configuration.is_quorum(|voter| incarnations::is(voter, own));
            assert!(
                is_quorum,
                "{} lends its map as the newest, and is no quorum of {configuration:?}",
                own.id
            );
            self.trace.sometimes("a sole voter lent its map");
        }
    }

    /// A read that needs no quorum sees what its client has seen, and is as fresh as it asks to be.
    pub fn check_loans_for(&mut self, client: usize) {
        let (Some(model), client, now) = (&self.model, &self.clients[client], self.now) else { return };
        let (floor, mut is_served) = (client.machine.read_floor(), false);
        let bounded = AGES.map(|age| (Reads::Within(age), model.index_at(now.saturating_sub(age))));
        for lent in self.nodes.iter().filter_map(|node| node.life.as_ref()?.lent.as_ref()) {
            for (reads, due) in [(Reads::Own, 0), (Reads::Any, 0)].into_iter().chain(bounded) {
                if lent.is_fresh_enough(reads, floor, || now) {
                    let (index, due) = (lent.map.applied_index().0, due.max(client.recipes.seen));
                    assert!(
                        index >= due,
                        "a lent map serves {reads:?} from {index}, and the read must see {due}"
                    );
                    is_served |= matches!(reads, Reads::Within(_)) && !lent.is_linearizable;
                }
            }
        }
        if is_served {
            self.trace.sometimes("a lent map served a read with bounded staleness");
        }
    }
}
