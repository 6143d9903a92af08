//! Remembers why each peer was last refused.
//!
//! Other decisions rest on this record. Above all, this node is *suspended*, and takes no part in Raft, while a peer's
//! last refusal is `SecondProcess`: that peer is connected to a copy of this node.
//!
//! There is one record for each node id, but by mistake several processes may run under one id. Refusing a stray
//! process must not erase what the real member has shown. For example, if node 2 has reported a copy of this node, and
//! a node 2 of another cluster then connects, this node must stay suspended. So a new refusal does not always replace
//! the record: see `Refusal::yields_to`.
//!
//! A refused peer keeps dialling, which renews its record. A record that is not renewed expires.

use std::net::SocketAddr;

use crate::node::core::membership::peers::{Peer, RecordedRefusal};
use crate::node::core::membership::{HandshakeRefusalCause, Membership, PeerHandshake};

/// The ticks after which a refusal expires unless another handshake renews it (20 s). This exceeds the longest pause
/// between two dials, which is 16 s.
const HANDSHAKE_REFUSAL_TTL_TICKS: u64 = 2_000;

/// A refusal that has just happened, and may replace a peer's record.
struct Refusal {
    cause: HandshakeRefusalCause,
    /// The socket address of the refused process, which tells it from other processes with its node id.
    socket: SocketAddr,
    /// Whether the refused process is a *foreign caller*: it belongs to another cluster, and has dialled this node.
    /// Anyone can dial this node, so a foreign caller says nothing about the real member with its node id.
    is_foreign_caller: bool,
}

impl Refusal {
    fn new(contact: &PeerHandshake, cause: HandshakeRefusalCause) -> Self {
        let is_foreign =
            matches!(cause, HandshakeRefusalCause::OtherCluster | HandshakeRefusalCause::Uninvited);
        let is_caller = contact.dialled_address.is_none();
        Self { cause, socket: contact.socket, is_foreign_caller: is_foreign && is_caller }
    }

    /// Returns whether this refusal goes unrecorded, because what is known of `peer` matters more.
    fn yields_to(&self, peer: &Peer) -> bool {
        // If the peer is connected, the refused process is a stray one.
        if peer.handshake_if_connected().is_some() {
            return true;
        }
        let Some(earlier) = peer.last_refusal else { return false };

        match earlier.cause {
            // The peer has reported a copy of this node. A process at another socket, which is refused only because of
            // the resulting suspension, cannot withdraw that report.
            HandshakeRefusalCause::SecondProcess => {
                let is_other_process = self.socket != earlier.socket;
                let is_due_to_suspension = self.cause == HandshakeRefusalCause::Suspended;
                self.is_of_unrelated_process() || (is_other_process && is_due_to_suspension)
            }
            // The peer has shown that a cluster was restored from this node's cluster.
            HandshakeRefusalCause::Successor => self.is_of_unrelated_process(),
            // The weakest record, which any refusal replaces.
            HandshakeRefusalCause::Uninvited => false,
            HandshakeRefusalCause::Incompatible
            | HandshakeRefusalCause::OtherCluster
            | HandshakeRefusalCause::Indistinguishable
            | HandshakeRefusalCause::Fenced
            | HandshakeRefusalCause::Suspended => self.is_foreign_caller,
        }
    }

    /// Returns whether the refused process is incompatible or of another cluster, whichever side has dialled.
    fn is_of_unrelated_process(&self) -> bool {
        matches!(
            self.cause,
            HandshakeRefusalCause::Incompatible
                | HandshakeRefusalCause::OtherCluster
                | HandshakeRefusalCause::Uninvited
        )
    }

    /// Returns the record of this refusal, made at `tick`.
    fn to_record(&self, tick: u64) -> RecordedRefusal {
        // A record of `OtherCluster` would say that the real member is gone from its address. A foreign caller does not
        // show that, so it gets the weakest record.
        let cause = if self.is_foreign_caller { HandshakeRefusalCause::Uninvited } else { self.cause };
        RecordedRefusal { cause, socket: self.socket, tick }
    }
}

impl Membership {
    /// Records that the handshake `contact` was refused, unless what is known about its node id matters more.
    pub(super) fn record_refusal(&mut self, contact: &PeerHandshake, cause: HandshakeRefusalCause) {
        let refusal = Refusal::new(contact, cause);
        if let Some(peer) = self.admission.peers.get(contact.id)
            && refusal.yields_to(peer)
        {
            return;
        }

        let record = refusal.to_record(self.now_tick);
        self.peer_mut(contact.id).last_refusal = Some(record);
    }

    /// Forgets the refusals that no handshake has renewed lately, because the refused peer may be gone.
    pub(in crate::node::core::membership) fn expire_handshake_refusals(&mut self) {
        let mut expired = Vec::new();
        for (id, peer) in self.admission.peers.iter() {
            if let Some(refusal) = peer.last_refusal
                && self.now_tick >= refusal.tick + HANDSHAKE_REFUSAL_TTL_TICKS
            {
                expired.push(id);
            }
        }

        for id in expired {
            self.peer_mut(id).last_refusal = None;
        }
    }
}
