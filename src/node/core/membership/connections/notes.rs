//! Sends and receives *notes*: the messages that connected members exchange outside of Raft.
//!
//! A note carries one of three things:
//!
//! - A new handshake, because the sender's state has changed. The receiver checks the connection again.
//! - A question or an answer about a *mark*, an entry that a restarted node knows to be committed. That node follows a
//!   leader only once the leader has confirmed that its log has the entry. The handlers are in `commit_mark`.
//! - A report on the sender's disk.
//!
//! Releases before 0.3.0 cannot read notes. A peer shows that it can by adding an *extension* to its handshake.

use std::sync::Arc;

use raftmap_storage::types::NodeId;

use crate::node::core::effects::MembershipEffects;
use crate::node::core::membership::{Membership, PeerHandshake};
use crate::raft::{EvictedEntries, Raft};
use crate::wire::handshake::PeerNote;

impl Membership {
    /// Sends this node's current handshake to a connected peer, if the peer can read notes.
    pub(in crate::node::core::membership) fn resend_handshake(
        &self,
        peer: &PeerHandshake,
        effects: &mut impl MembershipEffects,
    ) {
        if peer.extension().is_some() {
            let handshake = self.admission.handshake_for(peer.id, peer.socket);
            effects.send_peer_control_message(peer.id, PeerNote::Handshake(Box::new(handshake)));
        }
    }

    /// Handles a note from peer `id`. A note from a peer that is no longer connected is ignored.
    ///
    /// `evicted` reads the log entries that are no longer in memory.
    pub(super) fn on_note(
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
                if handshake.hello.disk == contact.hello().disk {
                    let updated = PeerHandshake { handshake: Arc::from(handshake), ..contact.clone() };
                    self.admit_or_close(&updated, effects);
                }
            }
            // The peer has restarted, and asks whether this node's log has the entry of its mark.
            PeerNote::CompareMark(mark) => {
                self.peer_mut(id).mark_to_compare = Some(mark);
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
            // The replica keeps these.
            PeerNote::Health(_) => {}
        }
    }
}
