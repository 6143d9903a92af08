//! Handles what the network reports about peers: handshakes, disconnects, and messages outside of Raft.
//!
//! Two nodes exchange handshakes before any Raft message, and each decides whether it *admits* the other. The network
//! decides with its own copy of the [admission state](super::admission), which may be out of date. A connection
//! therefore takes these steps:
//!
//! 1. The network admits the peer, and reports [`PeerEvent::Connected`].
//! 2. This module checks the handshake again against the current state, and closes the connection if the check fails.
//! 3. It records the peer's data directory (`start_records`), and tells Raft that the peer is connected.
//! 4. The peer's Raft messages pass through `message_filter`.
//! 5. Whenever either side's state changes, that side sends a new handshake (`notes`), and the check is repeated.
//!
//! A refused handshake may show that something is wrong with this node. `refusals` acts on that, and `last_refusal`
//! remembers it.
//!
//! A `contact` is a peer's handshake together with its connection.

mod last_refusal;
mod message_filter;
mod notes;
mod refusals;
mod start_records;

use raftmap_storage::types::NodeId;

use super::Membership;
use super::admission::HandshakeRefusal;
use super::peers::{ConnectionState, PeerHandshake};
use crate::node::core::effects::MembershipEffects;
use crate::raft::membership::configuration::Address;
use crate::raft::{EvictedEntries, Raft};
use crate::wire::handshake::PeerNote;

/// What the network reports about a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerEvent {
    /// Both sides have admitted each other. The peer's messages follow.
    Connected(PeerHandshake),
    /// The network has refused this handshake, based on its copy of the admission state.
    Refused(PeerHandshake, HandshakeRefusal),
    /// This node has dialled a peer that it would admit. A connection may follow.
    Dialled(PeerHandshake),
    /// A node has answered at this *seed* address, an address from the command line that is dialled whichever node is
    /// there. If the node sent a handshake, the event for that handshake came first.
    SeedAnswered(Address),
    /// A node with this node's own id has answered at this seed address.
    SeedAnsweredWithOwnId(Address),
    /// The connection to this peer has ended.
    Disconnected(NodeId),
    /// A connected peer has sent a *note*, a message outside of Raft.
    Note(NodeId, PeerNote),
}

impl Membership {
    /// Handles an event from the network.
    pub fn on_peer_event(
        &mut self,
        event: PeerEvent,
        raft: &mut Raft,
        evicted: &mut dyn EvictedEntries,
        effects: &mut impl MembershipEffects,
    ) {
        // Any handshake, admitted or not, may reveal that another cluster was restored beside this one.
        if let PeerEvent::Connected(contact) | PeerEvent::Refused(contact, _) | PeerEvent::Dialled(contact) =
            &event
        {
            self.record_separately_restored_cluster(contact);
        }

        match event {
            PeerEvent::Dialled(contact) => self.record_dialled_cluster(&contact, effects),
            PeerEvent::SeedAnswered(address) => self.on_seed_answered(&address),
            PeerEvent::SeedAnsweredWithOwnId(address) => self.probe_same_id_seed(address, effects),
            PeerEvent::Connected(contact) => self.on_connected(contact, raft, effects),
            PeerEvent::Refused(contact, refusal) => {
                self.on_handshake_refused(&contact, refusal, effects);
                // A node without a log may take over the peer's cluster name, so that the next handshake succeeds.
                self.adopt_cluster_name(&contact, raft, effects);
            }
            PeerEvent::Disconnected(id) => self.on_disconnected(id),
            PeerEvent::Note(id, note) => self.on_note(id, note, raft, evicted, effects),
        }

        // The event may have settled whether this node bootstraps, or whether a restored node serves.
        self.apply_bootstrap_decision(raft, effects);
        self.resolve_restored_sibling_conflicts(raft, effects);
        self.refresh_from_raft(raft, effects);
    }

    /// Handles a new connection that the network has admitted.
    fn on_connected(
        &mut self,
        contact: PeerHandshake,
        raft: &mut Raft,
        effects: &mut impl MembershipEffects,
    ) {
        let id = contact.id;
        let hello = contact.hello();
        let max_protocol = hello.protocol_max;

        // Nothing carries over from the peer's previous connection.
        let peer = self.peer_mut(id);
        peer.connection = ConnectionState::Down;
        peer.has_confirmed_mark = false;
        peer.mark_to_compare = None;

        let is_admitted = self.admit_connection(&contact, effects);
        if !is_admitted {
            return;
        }

        raft.on_peer_connected(contact.incarnation(), max_protocol, contact.socket);
        raft.set_peer_declines_leadership(id, hello.declines_leadership());

        // Only a peer whose handshake has an extension can read notes. Send a new handshake, because the network's may
        // be out of date. After a restart, also ask whether the peer has the entry that this node knew to be committed.
        if contact.extension().is_some() {
            self.resend_handshake(&contact, effects);
            self.request_commit_mark_confirmation(id, effects);
        }
    }

    /// Records that the connection to peer `id` has ended. A connection that this node has closed stays `ClosedByUs`.
    fn on_disconnected(&mut self, id: NodeId) {
        if self.admission.connected_peer(id).is_some() {
            self.peer_mut(id).connection = ConnectionState::Down;
        }
    }

    /// Checks the handshake of an established connection against the current state. Records the handshake and returns
    /// `true` if it is admitted, and otherwise closes the connection.
    fn admit_connection(&mut self, contact: &PeerHandshake, effects: &mut impl MembershipEffects) -> bool {
        if let Err(refusal) = self.admission.recheck_peer(contact) {
            self.peer_mut(contact.id).connection = ConnectionState::ClosedByUs;
            effects.disconnect(contact.id, &refusal.message);
            self.on_handshake_refused(contact, refusal, effects);
            return false;
        }

        self.record_peer_start(contact, effects);
        // In a restored cluster, a member that joined later learns from its peers how new the backup was.
        self.learn_restore_base(contact, effects);

        let peer = self.peer_mut(contact.id);
        peer.contact = Some(contact.clone());
        peer.connection = ConnectionState::Up;
        peer.last_refusal = None;
        true
    }

    /// Checks every established connection again, after a change that may make this node refuse a peer.
    pub(super) fn recheck_connections(&mut self, effects: &mut impl MembershipEffects) {
        for contact in self.admission.peers.connected().cloned().collect::<Vec<_>>() {
            self.admit_connection(&contact, effects);
        }
    }
}
