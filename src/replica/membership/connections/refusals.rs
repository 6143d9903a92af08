//! Carries out what a refused handshake means for this node.
//!
//! A refusal keeps a peer out, but the peer's handshake (`contact`) may also show that this node is the one at fault.
//! The refusal's [cause](HandshakeRefusalCause) decides what this node does:
//!
//! | cause               | what the handshake has shown                      | this node               |
//! |---------------------|---------------------------------------------------|-------------------------|
//! | `Incompatible`      | the peer has other settings                       | carries on              |
//! | `OtherCluster`      | the peer belongs to another cluster               | logs an error           |
//! | `Uninvited`         | a cluster exists that omits this empty node       | carries on              |
//! | `SecondProcess`     | the peer is connected to a copy of this node      | is suspended            |
//! | `Suspended`         | nothing; another peer has reported such a copy    | stays suspended         |
//! | `Indistinguishable` | a second cluster exists, and looks like this one  | stops                   |
//! | `Successor`         | the peer's cluster was restored from this cluster | is fenced if leaderless |
//! | `Fenced`            | this node's own log is wrong                      | is fenced               |
//!
//! - An *empty* node has no log.
//! - A *suspended* node takes no part in Raft. Recording the refusal is enough for that: the node is suspended for as
//!   long as any peer's last refusal is `SecondProcess`.
//! - A *fenced* node stops, keeps its files, and refuses to start again. `OtherCluster` can also fence a
//!   [restored copy](crate::replica::membership::restored) that serves without `init`.
//!
//! # The last refusal
//!
//! Remembers why each peer's handshake was last refused.
//!
//! Each node id has at most one record, a [`RecordedRefusal`]. A refused peer keeps dialling, which renews its record.
//! A record that is not renewed expires.
//!
//! Decisions rest on the records. While any record is `SecondProcess`, this node is *suspended*, and takes no part in
//! Raft. A record of `OtherCluster` says that a node of another cluster has taken that member's place.
//!
//! By mistake, several processes may run under one node id. Refusing a stray process must not erase what the real
//! member has shown, so a new refusal does not always replace the record: see `NewRefusal::yields_to`.

use std::net::SocketAddr;

use crate::replica::effects::MembershipEffects;
use crate::replica::membership::peers::{Peer, RecordedRefusal};
use crate::replica::membership::{
    HANDSHAKE_REFUSAL_TTL_TICKS, HandshakeRefusal, HandshakeRefusalCause, Membership, PeerHandshake,
};
use crate::replica::stop::StopReason;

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
            HandshakeRefusalCause::OtherCluster => {
                self.log_peer_error(contact, message);
                self.fence_if_original_works(contact, effects);
            }
            HandshakeRefusalCause::SecondProcess => self.log_peer_error(contact, message),
            HandshakeRefusalCause::Uninvited => self.on_uninvited(contact, message),
            HandshakeRefusalCause::Incompatible | HandshakeRefusalCause::Suspended => {}
            HandshakeRefusalCause::Indistinguishable => self.fault = Some(StopReason::WrongCluster(message)),
            HandshakeRefusalCause::Successor => self.on_successor_found(contact, message, effects),
            HandshakeRefusalCause::Fenced => self.fence(&message, effects),
        }
    }

    /// Handles a connection to this empty node from a cluster that does not list it as a member.
    fn on_uninvited(&mut self, contact: &PeerHandshake, message: String) {
        // A node with no address to dial can get no further without an operator.
        if self.admission.seed_addresses().is_empty() {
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
            let message = format!(
                "node {} of a restored copy of this cluster answers at a voter's address, and takes the writes of clients \
                 that reach it: this cluster still works, so stop that node if it is a trial",
                contact.id
            );
            self.log_peer_error(contact, message);
        } else {
            self.fence(&message, effects);
        }
    }
}

/// A refusal that has just happened. It becomes the peer's [`RecordedRefusal`] unless it yields to what is known.
struct NewRefusal {
    cause: HandshakeRefusalCause,
    /// The socket address of the refused process, which tells it from other processes with its node id.
    socket: SocketAddr,
    /// Whether the refused process is a *foreign caller*: it belongs to another cluster, and has dialled this node.
    /// Anyone can dial this node, so a foreign caller says nothing about the real member with its node id.
    is_foreign_caller: bool,
}

impl NewRefusal {
    fn new(contact: &PeerHandshake, cause: HandshakeRefusalCause) -> Self {
        let is_foreign =
            matches!(cause, HandshakeRefusalCause::OtherCluster | HandshakeRefusalCause::Uninvited);
        let is_caller = contact.dialled_address.is_none();
        Self { cause, socket: contact.socket, is_foreign_caller: is_foreign && is_caller }
    }

    /// Returns whether this refusal goes unrecorded, because what is known of `peer` matters more. The more important
    /// the earlier record, the more refusals yield to it:
    ///
    /// | earlier record    | new refusals that yield to it                                            |
    /// |-------------------|--------------------------------------------------------------------------|
    /// | none, `Uninvited` | none                                                                     |
    /// | causes not listed | those of foreign callers                                                 |
    /// | `Successor`       | those of any incompatible or foreign process, whichever side has dialled |
    /// | `SecondProcess`   | as for `Successor`, and also `Suspended` if it concerns another process  |
    fn yields_to(&self, peer: &Peer) -> bool {
        // If the peer is connected, the refused process is a stray one.
        if peer.handshake_if_connected().is_some() {
            return true;
        }
        let Some(earlier) = peer.last_refusal else { return false };

        match earlier.cause {
            // Suppose that node 2 has reported a copy of this node, so that this node is suspended. If a second process
            // of node 2 connects and is refused as `Suspended`, the report stands, because that process may never have
            // met the copy. If the process that made the report is refused as merely `Suspended`, it has withdrawn the
            // report, and the record is replaced.
            HandshakeRefusalCause::SecondProcess => {
                let is_other_process = self.socket != earlier.socket;
                let is_due_to_suspension = self.cause == HandshakeRefusalCause::Suspended;
                self.is_incompatible_or_foreign() || (is_other_process && is_due_to_suspension)
            }
            // The peer has shown that a cluster was restored from this node's cluster.
            HandshakeRefusalCause::Successor => self.is_incompatible_or_foreign(),
            // The weakest record, which any refusal replaces.
            HandshakeRefusalCause::Uninvited => false,
            HandshakeRefusalCause::Incompatible
            | HandshakeRefusalCause::OtherCluster
            | HandshakeRefusalCause::Indistinguishable
            | HandshakeRefusalCause::Fenced
            | HandshakeRefusalCause::Suspended => self.is_foreign_caller,
        }
    }

    /// Returns whether the refused process is incompatible or of another cluster. This includes every foreign caller,
    /// and also the processes that this node has dialled.
    fn is_incompatible_or_foreign(&self) -> bool {
        matches!(
            self.cause,
            HandshakeRefusalCause::Incompatible
                | HandshakeRefusalCause::OtherCluster
                | HandshakeRefusalCause::Uninvited
        )
    }

    /// Returns the record of this refusal, made at `tick`.
    fn to_record(&self, tick: u64) -> RecordedRefusal {
        // A record of `OtherCluster` would say that another cluster's node has taken the real member's place. A foreign
        // caller does not show that. It is recorded as `Uninvited` even if this node has a log, because no decision
        // rests on that cause, and any later refusal replaces it.
        let cause = if self.is_foreign_caller { HandshakeRefusalCause::Uninvited } else { self.cause };
        RecordedRefusal { cause, socket: self.socket, tick }
    }
}

impl Membership {
    /// Records that the handshake `contact` was refused, unless what is known about its node id matters more.
    pub(super) fn record_refusal(&mut self, contact: &PeerHandshake, cause: HandshakeRefusalCause) {
        let refusal = NewRefusal::new(contact, cause);
        if let Some(peer) = self.admission.peers.get(contact.id)
            && refusal.yields_to(peer)
        {
            return;
        }

        let record = refusal.to_record(self.now_tick);
        self.admission.peer_mut(contact.id).last_refusal = Some(record);
    }

    /// Forgets the refusals that no handshake has renewed lately, because the refused peer may be gone.
    pub(in crate::replica::membership) fn expire_handshake_refusals(&mut self) {
        let mut expired = Vec::new();
        for (id, peer) in self.admission.peers.iter() {
            if let Some(refusal) = peer.last_refusal
                && self.now_tick >= refusal.tick + HANDSHAKE_REFUSAL_TTL_TICKS
            {
                expired.push(id);
            }
        }

        for id in expired {
            self.admission.peer_mut(id).last_refusal = None;
        }
    }
}
