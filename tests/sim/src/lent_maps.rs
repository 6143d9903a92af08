//! The maps that nodes lend to in-process readers. A read may come at any moment, so each lent map is checked as if it were read
//! after every effect of every replica, and as if every client ran in the process of every node. No check changes the world.

use std::time::Duration;

use raftmap::clerk::machine::{ReadFreshnessFloor, Reads};
use raftmap::kv::LentMap;
use raftmap::raft::{Append, MessageBody, Outbound};
use raftmap::storage::types::Index;

use crate::incarnations;
use crate::world::World;

/// The ages that reads with bounded staleness ask for.
const STALENESS_BOUNDS: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(500)];

/// The applied index of a lent map, if the map serves linearizable reads.
pub fn linearizable_read_index(lent: &LentMap) -> Option<Index> {
    lent.is_fresh_enough(Reads::Newest, ReadFreshnessFloor::default(), Duration::default)
        .then(|| lent.map.applied_index())
}

impl World {
    /// Checks that each map lent for linearizable reads has every acknowledged write, and belongs to the newest leader.
    pub fn check_lent_maps(&mut self) {
        for at in 0..self.nodes.len() {
            let (id, Some(process)) = (self.nodes[at].id(), &self.nodes[at].process) else { continue };
            if let Some(index) = process.lent_linearizable_index.filter(|_| self.setup.checks_invariants) {
                self.expect_check(self.checker.reads.check_lent_map(id, process.last_led_term, index));
            }
        }
    }

    /// A learner must not apply an entry that a linearizable read at its leader would still miss.
    pub fn check_lent_map_covers_commit(&self, node_index: usize, outbound: &Outbound) {
        let lent =
            self.nodes[node_index].process.as_ref().and_then(|process| process.lent_linearizable_index);
        if let (
            Some(index),
            MessageBody::Append(Append { commit, .. }) | MessageBody::Heartbeat { commit, .. },
        ) = (lent, &outbound.message.body)
        {
            let id = self.nodes[node_index].id();
            assert!(
                *commit <= index,
                "{id} tells of a commit at {commit}, and lends entry {index} as the newest"
            );
        }
    }

    /// Checks after a replica step that a failed node lends no map, and that only a sole voter lends one for linearizable reads.
    pub fn check_node_may_lend_map(&mut self, node_index: usize, has_failed: bool) {
        let (own, Some(process)) = (self.nodes[node_index].incarnation(), &self.nodes[node_index].process)
        else {
            return;
        };
        assert!(!has_failed || process.lent.is_none(), "{} has failed, and still lends its map", own.id);
        let configuration = process.replica.raft().configuration();
        if process.lent_linearizable_index.is_some() {
            let is_quorum = configuration.is_quorum(|voter| incarnations::matches_incarnation(voter, own));
            assert!(
                is_quorum,
                "{} lends its map as the newest, and is no quorum of {configuration:?}",
                own.id
            );
            self.trace.sometimes("a sole voter lent its map");
        }
    }

    /// Checks that any lent map that would serve this client has everything the client has seen, and is as fresh as requested.
    pub fn check_lent_map_staleness(&mut self, client: usize) {
        let (Some(model), client, now) = (&self.model, &self.clients[client], self.now) else { return };
        let (floor, mut is_served) = (client.machine.read_floor(), false);
        let bounded =
            STALENESS_BOUNDS.map(|age| (Reads::Within(age), model.visible_index_at(now.saturating_sub(age))));
        for lent in self.nodes.iter().filter_map(|node| node.process.as_ref()?.lent.as_ref()) {
            for (reads, due) in [(Reads::Own, 0), (Reads::Any, 0)].into_iter().chain(bounded) {
                if lent.is_fresh_enough(reads, floor, || now) {
                    let (index, due) = (lent.map.applied_index().0, due.max(client.recipes.seen_index));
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
