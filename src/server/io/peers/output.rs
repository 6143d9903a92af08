//! Encodes the replica's messages to other members, and hands them to the transport.
//!
//! Each message gets a *traffic class*, which selects its send queue, and a *frame kind*, which tells the receiver how
//! to decode it.

use std::sync::Arc;

use raftmap_net::{PeerTransport, TrafficClass};
use raftmap_storage::types::NodeId;

use crate::raft::{Message, MessageBody, Outbound};
use crate::wire::notes::PeerNote;
use crate::wire::{FRAME_KIND_GREETING, FRAME_KIND_PEER_NOTE, FRAME_KIND_RAFT, peer};

/// Sends messages to other members, without blocking.
#[derive(Clone)]
pub struct PeerSender {
    /// The connections to the members.
    pub peers: Arc<PeerTransport>,
}

impl PeerSender {
    /// Sends a Raft message. The message may be dropped, because Raft repeats whatever matters.
    pub fn send(&self, outbound: &Outbound) {
        match peer::encode_message_in_parts(&outbound.message) {
            Ok(Some(parts)) => {
                self.peers.send(
                    outbound.to.0,
                    traffic_class(&outbound.message),
                    frame_kind(&outbound.message),
                    &parts,
                );
            }
            // The message has no encoding as a frame.
            Ok(None) => {}
            Err(error) => tracing::warn!(
                to = %outbound.to,
                %error,
                "a message could not be sent"
            ),
        }
    }

    /// Sends a note, a message outside of Raft that must not be lost silently. If the note cannot be queued, the
    /// connection is closed, because the next handshake repeats everything that notes have said.
    pub fn send_peer_control_message(&self, to: NodeId, note: &PeerNote) {
        let is_queued = match note.encode() {
            Ok(bytes) => self.peers.send(to.0, TrafficClass::Urgent, FRAME_KIND_PEER_NOTE, &[bytes]),
            Err(_) => false,
        };
        if !is_queued {
            self.peers.disconnect(to.0, "a note could not be sent");
        }
    }
}

/// Returns the send queue for a message. Entries and their acknowledgements are bulk traffic, and the messages that
/// maintain leadership must never wait behind them.
fn traffic_class(message: &Message) -> TrafficClass {
    match message.body {
        MessageBody::Append(_) | MessageBody::AppendReply(_) => TrafficClass::Log,
        MessageBody::PreVote { .. }
        | MessageBody::PreVoteReply { .. }
        | MessageBody::Vote { .. }
        | MessageBody::VoteReply { .. }
        | MessageBody::Heartbeat { .. }
        | MessageBody::HeartbeatReply { .. }
        | MessageBody::InstallSnapshot { .. }
        | MessageBody::CompareLog { .. }
        | MessageBody::LogCompared { .. }
        | MessageBody::TimeoutNow
        | MessageBody::GreetingRequest { .. }
        | MessageBody::Greeting(_) => TrafficClass::Urgent,
    }
}

/// Returns the frame kind for a message. The greetings of the startup check have a kind of their own.
fn frame_kind(message: &Message) -> u8 {
    match message.body {
        MessageBody::GreetingRequest { .. } | MessageBody::Greeting(_) => FRAME_KIND_GREETING,
        MessageBody::Append(_)
        | MessageBody::AppendReply(_)
        | MessageBody::PreVote { .. }
        | MessageBody::PreVoteReply { .. }
        | MessageBody::Vote { .. }
        | MessageBody::VoteReply { .. }
        | MessageBody::Heartbeat { .. }
        | MessageBody::HeartbeatReply { .. }
        | MessageBody::InstallSnapshot { .. }
        | MessageBody::CompareLog { .. }
        | MessageBody::LogCompared { .. }
        | MessageBody::TimeoutNow => FRAME_KIND_RAFT,
    }
}
