//! Carries out what a refused handshake means for this node.
//!
//! A refusal keeps a peer out, but the peer's handshake (`contact`) may also show that this node is the one at fault.
//! The refusal's [cause](HandshakeRefusalCause) decides what this node does:
//!
//! | cause               | what the handshake has shown                      | this node               |
//! |---------------------|---------------------------------------------------|-------------------------|
//! | `Incompatible`      | the peer has other versions or settings           | carries on              |
//! | `OtherCluster`      | the peer belongs to another cluster               | logs an error           |
//! | `Uninvited`         | a cluster exists that omits this empty node       | never bootstraps        |
//! | `SecondProcess`     | the peer is connected to a copy of this node      | is suspended            |
//! | `Suspended`         | nothing; another peer has reported such a copy    | stays suspended         |
//! | `Indistinguishable` | a second cluster exists, and looks like this one  | stops                   |
//! | `Successor`         | the peer's cluster was restored from this cluster | is fenced if leaderless |
//! | `Fenced`            | this node's own log is wrong                      | is fenced               |
//!
//! - An *empty* node has no log. It *bootstraps* by writing the first entry of a new cluster's log.
//! - A *suspended* node takes no part in Raft. Recording the refusal is enough for that: the node is suspended for as
//!   long as any peer's last refusal is `SecondProcess`.
//! - A *fenced* node stops, keeps its files, and refuses to start again.

use crate::node::core::effects::MembershipEffects;
use crate::node::core::membership::{HandshakeRefusal, HandshakeRefusalCause, Membership, PeerHandshake};
use crate::node::core::stop::StopReason;

impl Membership {
    /// Records a refused handshake, and carries out its consequence for this node.
    pub(super) fn on_handshake_refused(
        &mut self,
        contact: &PeerHandshake,
        HandshakeRefusal { cause, message }: HandshakeRefusal,
        effects: &mut impl MembershipEffects,
    ) {
        self.record_refusal(contact, cause);

        match cause {
            HandshakeRefusalCause::Incompatible => self.report_wait_for_upgrade(contact),
            HandshakeRefusalCause::OtherCluster | HandshakeRefusalCause::SecondProcess => {
                self.log_peer_error(contact, message);
            }
            HandshakeRefusalCause::Uninvited => self.on_uninvited(contact, message, effects),
            HandshakeRefusalCause::Suspended => {}
            HandshakeRefusalCause::Indistinguishable => self.fault = Some(StopReason::WrongCluster(message)),
            HandshakeRefusalCause::Successor => self.on_successor_found(contact, message, effects),
            HandshakeRefusalCause::Fenced => self.fence(&message, effects),
        }
    }

    /// Logs an error if this node needs a snapshot, and the peer's release, 0.1.0, cannot send one to an empty node.
    fn report_wait_for_upgrade(&mut self, contact: &PeerHandshake) {
        let needs_snapshot = self.admission.log.awaits_leader;
        let is_peer_too_old = contact.hello().protocol_max.has_static_membership();
        if needs_snapshot && is_peer_too_old {
            let message = format!(
                "the log is empty, and a cluster exists: this node catches up once node {} is upgraded",
                contact.id
            );
            self.log_peer_error(contact, message);
        }
    }

    /// Handles a connection to this empty node from a cluster that does not list it as a member.
    fn on_uninvited(
        &mut self,
        contact: &PeerHandshake,
        message: String,
        effects: &mut impl MembershipEffects,
    ) {
        // A cluster exists, so this node must not bootstrap another. Only a node with a deadline may bootstrap.
        if self.bootstrap_deadline_tick.is_some() {
            self.bootstrap_deadline_tick = None;
            self.record_that_cluster_exists(effects);
        }

        // A node with no address to dial can get no further without an operator. `local.peers` includes this node.
        if self.admission.seed_addresses().is_empty() && self.admission.local.peers.len() == 1 {
            self.log_peer_error(contact, message);
        }
    }

    /// Handles a peer whose cluster was restored from a backup of this node's cluster.
    fn on_successor_found(
        &mut self,
        contact: &PeerHandshake,
        message: String,
        effects: &mut impl MembershipEffects,
    ) {
        // The restore may be a mere test of the backup, which must not stop a cluster that still works.
        if self.admission.log.has_leader() {
            self.log_peer_error(contact, message);
        } else {
            self.fence(&message, effects);
        }
    }
}
