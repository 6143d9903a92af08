//! Decides which Raft messages may pass between Raft and a connected peer.
//!
//! The replica asks here for every message, so the answers come from cached state. A connection alone is not enough:
//!
//! - This node may be *suspended*, because another process runs from a copy of its data directory. Two processes must
//!   not vote as one member, so all incoming messages are dropped.
//! - This node may have closed the connection, while messages from the peer are still queued. They are dropped.
//! - This node may have restarted. It then holds back a leader's messages until that leader has confirmed that it has
//!   an entry which this node knew to be committed (`commit_mark`).
//! - The peer may run from a data directory that the cluster has replaced. A leader sends that peer nothing.

use raftmap_storage::types::NodeId;

use crate::node::core::effects::MembershipEffects;
use crate::node::core::membership::Membership;
use crate::node::core::membership::peers::ConnectionState;
use crate::raft::{Incarnation, Message};

impl Membership {
    /// Returns `message` if it may be passed to Raft now, or `None` if it is dropped or held back.
    pub fn filter_message(
        &mut self,
        from: Incarnation,
        message: Message,
        effects: &mut impl MembershipEffects,
    ) -> Option<Message> {
        if self.accepts_messages_from(from.id) {
            self.hold_until_confirmed(from, message, effects)
        } else {
            None
        }
    }

    /// Returns whether messages from `peer` are accepted. They are dropped while this node is suspended, and after this
    /// node has closed the connection.
    pub fn accepts_messages_from(&self, peer: NodeId) -> bool {
        if self.admission.is_suspended_cached() {
            return false;
        }

        match self.admission.peers.get(peer) {
            Some(peer) => peer.connection != ConnectionState::ClosedByUs,
            None => true,
        }
    }

    /// Returns whether the process that is connected as `member` runs from a data directory that has been replaced.
    ///
    /// A leader must send that process nothing, or the process would follow for ever and keep the connection. Without
    /// messages it asks the leader about its membership, and learns that it was replaced.
    pub fn is_replaced_incarnation_connected(&self, member: NodeId) -> bool {
        self.admission.is_replaced_cached(member)
    }
}
