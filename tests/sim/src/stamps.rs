//! Read stamps. A read may begin at any moment, so in every world each published stamp is checked as if it reached its leader at
//! once. Where clients run in the nodes' processes, their reads carry stamps through the network, and the history checks them.

use raftmap::raft::{MessageBody, Outbound, ReadStamp};

use crate::features::Feature;
use crate::world::World;

impl World {
    pub fn set_read_stamp(&mut self, node_index: usize, stamp: Option<ReadStamp>) {
        if let Some(process) = &mut self.nodes[node_index].process {
            process.read_stamp = stamp;
        }
    }

    fn read_stamp_of(&self, node_index: usize) -> Option<ReadStamp> {
        self.nodes[node_index].process.as_ref()?.read_stamp
    }

    /// The stamp for a read that this client begins now. Every third client is remote, and each other one belongs to a node.
    pub fn read_stamp_for(&self, client_index: usize) -> Option<ReadStamp> {
        if !Feature::Stamps.is_in(self.setup.seed) || client_index % 3 == 2 {
            return None;
        }
        self.read_stamp_of(client_index % self.nodes.len())
    }

    /// A pre-vote and its answer name a term that their sender has not entered.
    pub fn check_stamp_is_withdrawn(&self, node_index: usize, outbound: &Outbound) {
        let Some(ReadStamp { voter, term }) = self.read_stamp_of(node_index) else { return };
        let message = &outbound.message;
        let is_pre_vote =
            matches!(message.body, MessageBody::PreVote { .. } | MessageBody::PreVoteReply { .. });
        assert!(
            is_pre_vote || message.term <= term,
            "{} sends {message:?}, and stamps term {term}",
            voter.id
        );
    }

    /// Checks that no leader would serve a stamped read once a later term has a leader, or without an acknowledged write.
    pub fn check_stamps(&self) {
        if !self.setup.checks_invariants {
            return;
        }
        let newest = self.checker.reads.newest_led_term();
        let acknowledged = self.checker.reads.acknowledged();
        let processes = || self.nodes.iter().filter_map(|node| node.process.as_ref());
        for stamp in processes().filter_map(|process| process.read_stamp) {
            for index in processes().filter_map(|process| process.replica.raft().stamped_read_index(stamp)) {
                assert!(stamp.term >= newest, "{stamp:?} confirms a read, and term {newest} has a leader");
                assert!(
                    index >= acknowledged,
                    "{stamp:?} reads at {index}, and {acknowledged} was acknowledged"
                );
            }
        }
    }
}
