//! Handles what the network reports about peers: handshakes, disconnects, and messages outside of Raft.
//!
//! Two nodes exchange handshakes before any Raft message, and each decides whether it *admits* the other. The network
//! decides with its own copy of the [admission state](super::admission), which may be out of date. A connection
//! therefore takes these steps:
//!
//! 1. The network admits the peer, and reports [`PeerEvent::Connected`].
//! 2. This module checks the handshake again against the current state, and closes the connection if the check fails.
//! 3. It records the peer's data directory (`start_records`), and tells Raft that the peer is connected.
//! 4. The peer's Raft messages pass through a filter.
//! 5. Whenever either side's state changes, that side sends a new handshake in a note, and the check is repeated.
//!
//! A refused handshake may show that something is wrong with this node. `refusals` acts on that, and remembers it.
//!
//! # Terms
//!
//! - A node's *handshake* is its [hello](crate::wire::hello).
//! - A `contact` is a peer's handshake together with the connection on which it arrived.
//! - A node *bootstraps* by writing the first entry of a new cluster's log.
//!
//! # Raft messages
//!
//! Decides which Raft messages may pass between Raft and a connected peer.
//!
//! The replica asks here for every message, so the answers come from cached state. A connection alone is not enough:
//!
//! - This node may be *suspended*, because another process runs from a copy of its data directory. Two processes must
//!   not vote as one member, so all incoming messages are dropped.
//! - This node may hold a [restored copy](crate::replica::membership::restored), which takes no part in Raft.
//! - This node may have closed the connection, while messages from the peer are still queued. They are dropped.
//! - This node may have restarted. It then holds back a leader's messages until that leader has confirmed that it has
//!   an entry which this node knew to be committed (`commit_mark`).
//! - The peer may run from a data directory that the cluster has replaced. A leader sends that peer nothing.
//!
//! # Notes
//!
//! Sends and receives *notes*: the messages that connected members exchange outside of Raft.
//!
//! A note carries one of four things:
//!
//! - A new handshake, because the sender's state has changed. The receiver checks the connection again.
//! - A question or an answer about a restarted node's [commit mark](crate::replica::membership::commit_mark).
//! - A report on the sender's disk.
//! - What a leader knows of each member's data directory (`records`).

mod refusals;
mod start_records;

use std::sync::Arc;

use raftmap_storage::types::NodeId;

use super::admission::HandshakeRefusal;
use super::peers::ConnectionState;
use super::{Membership, PeerHandshake};
use crate::raft::{EvictedEntries, Incarnation, Message, Raft};
use crate::replica::effects::MembershipEffects;
use crate::wire::notes::PeerNote;

/// What the network reports about a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerEvent {
    /// Both sides have admitted each other. The peer's messages follow.
    Connected(PeerHandshake),
    /// The network has refused this handshake, based on its copy of the admission state.
    Refused(PeerHandshake, HandshakeRefusal),
    /// This node has dialled a peer that it would admit. A connection may follow.
    Dialled(PeerHandshake),
    /// A process with this node's own id has dialled it, and is refused.
    Namesake(PeerHandshake),
    /// The connection to this peer has ended.
    Disconnected(NodeId),
    /// A connected peer has sent a *note*, a message outside of Raft.
    Note(NodeId, PeerNote),
}

impl Membership {
    /// Handles an event from the network. `evicted` reads log entries that are no longer in memory, which is needed
    /// when a peer asks whether this node has its commit mark.
    pub fn on_peer_event(
        &mut self,
        event: PeerEvent,
        raft: &mut Raft,
        evicted: &mut dyn EvictedEntries,
        effects: &mut impl MembershipEffects,
    ) {
        match event {
            PeerEvent::Dialled(contact) => self.record_dialled_cluster(&contact, effects),
            PeerEvent::Connected(contact) => self.on_connected(contact, raft, effects),
            PeerEvent::Refused(contact, refusal) => {
                self.on_handshake_refused(&contact, refusal, effects);
                // Peers admit each other only if they have the same *cluster name*, which normally comes from the
                // certificate. A node without a log may take over the peer's name, so that the next handshake succeeds.
                self.adopt_cluster_name(&contact, raft, effects);
            }
            PeerEvent::Namesake(contact) => self.on_dialled_by_namesake(&contact, effects),
            PeerEvent::Disconnected(id) => self.on_disconnected(id),
            PeerEvent::Note(id, note) => self.on_note(id, note, raft, evicted, effects),
        }

        // The event may have shown that a cluster exists. Note that, and bring this node's own handshake up to date.
        self.note_existing_cluster(raft, effects);
        self.refresh_from_raft(raft, effects);
    }

    /// Handles a new connection that the network has admitted.
    pub(super) fn on_connected(
        &mut self,
        contact: PeerHandshake,
        raft: &mut Raft,
        effects: &mut impl MembershipEffects,
    ) {
        let id = contact.id;
        let hello = contact.hello();

        // Nothing carries over from the peer's previous connection: neither its confirmation of this node's commit
        // mark, nor its open question about its own mark.
        let peer = self.admission.peer_mut(id);
        peer.connection = ConnectionState::Down;
        peer.has_confirmed_mark = false;
        peer.mark_to_compare = None;

        let is_admitted = self.admit_or_close(&contact, effects);
        if !is_admitted || self.holds_restored_copy() {
            return;
        }

        raft.on_peer_connected(contact.incarnation(), contact.socket);
        raft.set_peer_declines_leadership(id, hello.declines_leadership);

        // Send a new handshake, because the network's may be out of date. After a restart, also ask whether the peer has
        // this node's commit mark.
        self.resend_handshake(&contact, effects);
        self.commit_marks.on_connected(raft);
        self.request_commit_mark_confirmation(id, effects);
    }

    /// Records that the connection to peer `id` has ended. A connection that this node has closed stays `ClosedByUs`.
    fn on_disconnected(&mut self, id: NodeId) {
        if self.admission.connected_peer(id).is_some() {
            self.admission.peer_mut(id).connection = ConnectionState::Down;
        }
    }

    /// Decides with the current state whether a connection that the network has admitted may stay. If so, records the
    /// peer as connected and returns `true`. Otherwise closes the connection, acts on the refusal, and returns `false`.
    fn admit_or_close(&mut self, contact: &PeerHandshake, effects: &mut impl MembershipEffects) -> bool {
        if let Err(refusal) = self.admission.recheck_peer(contact) {
            self.admission.peer_mut(contact.id).connection = ConnectionState::ClosedByUs;
            effects.disconnect(contact.id, &refusal.message);
            self.on_handshake_refused(contact, refusal, effects);
            return false;
        }

        // Remember the peer's data directory, so that a change of directory is noticed.
        self.record_peer_start(contact, effects);

        let peer = self.admission.peer_mut(contact.id);
        peer.contact = Some(contact.clone());
        peer.connection = ConnectionState::Up;
        peer.last_refusal = None;
        true
    }

    /// Records the cluster of a peer that this node has dialled and would admit. A newly found cluster may displace
    /// callers that were admitted earlier.
    pub(super) fn record_dialled_cluster(
        &mut self,
        contact: &PeerHandshake,
        effects: &mut impl MembershipEffects,
    ) {
        let is_new = self.admission.record_dialled_cluster(contact, self.now_tick);
        if is_new {
            self.recheck_connections(effects);
        }
    }

    /// Checks every established connection again, after a change that may make this node refuse a peer.
    pub(super) fn recheck_connections(&mut self, effects: &mut impl MembershipEffects) {
        for contact in self.admission.peers.connected().cloned().collect::<Vec<_>>() {
            // The result is not needed: a refused connection is already closed, and Raft knows of an admitted one.
            self.admit_or_close(&contact, effects);
        }
    }
}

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

    /// Returns whether messages from `peer` are accepted. They are dropped while this node is suspended or holds a
    /// restored copy, and after this node has closed the connection.
    pub fn accepts_messages_from(&self, peer: NodeId) -> bool {
        if self.admission.is_suspended_cached() || self.holds_restored_copy() {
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

impl Membership {
    /// Sends this node's current handshake to a connected peer.
    pub(super) fn resend_handshake(&self, peer: &PeerHandshake, effects: &mut impl MembershipEffects) {
        let handshake = self.admission.handshake_for(peer.id, peer.socket);
        effects.send_peer_control_message(peer.id, PeerNote::Handshake(Box::new(handshake)));
    }

    /// Handles a note from peer `id`. A note from a peer that is no longer connected is ignored.
    ///
    /// `evicted` reads the log entries that are no longer in memory.
    fn on_note(
        &mut self,
        id: NodeId,
        note: PeerNote,
        raft: &mut Raft,
        evicted: &mut dyn EvictedEntries,
        effects: &mut impl MembershipEffects,
    ) {
        let Some(contact) = self.admission.connected_peer(id) else { return };

        match note {
            PeerNote::Handshake(handshake) => {
                // A process cannot change its data directory while it is connected, so such a claim is ignored.
                if handshake.disk == contact.hello().disk {
                    let updated = PeerHandshake { handshake: Arc::from(handshake), ..contact.clone() };
                    self.admit_or_close(&updated, effects);
                }
            }
            // The peer has restarted, and asks whether this node's log has the entry of its mark.
            PeerNote::CompareMark(mark) => {
                self.admission.peer_mut(id).mark_to_compare = Some(mark);
                self.confirm_commit_marks(raft, evicted, effects);
            }
            // The peer answers that question from this node. Only a leader's "no" counts, because any other peer may
            // simply be behind.
            PeerNote::MarkCompared { mark, is_absent, leader_term } => {
                if !is_absent {
                    self.on_commit_mark_confirmed(id, mark, raft);
                } else if let Some(term) = leader_term {
                    self.on_commit_mark_contradicted(id, term, mark, effects);
                }
            }
            PeerNote::Tables(report) => self.record_peer_disk_space(&contact.clone(), report, effects),
            PeerNote::Witnessed(records) => {
                if raft.soft_state().leader == Some(id) {
                    raft.add_witnessed(records);
                }
            }
            // The replica keeps these.
            PeerNote::Health(_) | PeerNote::Time(_) => {}
        }
    }
}
