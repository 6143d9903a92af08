//! Outgoing messages.

use std::sync::Arc;

use raftmap_net::{PeerTransport, TrafficClass};
use raftmap_storage::types::NodeId;

use crate::raft::{Message, MessageBody, Outbound};
use crate::wire::handshake::PeerNote;
use crate::wire::{FRAME_KIND_GREETING, FRAME_KIND_PEER_NOTE, FRAME_KIND_RAFT, peer};

/// Sends to members.
#[derive(Clone)]
pub struct PeerSender {
    /// The network.
    pub peers: Arc<PeerTransport>,
}

impl PeerSender {
    /// Sends a message, or drops it: Raft retries what matters.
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
            Ok(None) => {}
            Err(error) => tracing::warn!(to = %outbound.to, %error, "a message could not be sent"),
        }
    }

    /// Sends a note. If the send queue is full, closes the connection: the next handshake repeats everything that notes have
    /// said.
    pub fn send_peer_control_message(&self, to: NodeId, note: &PeerNote) {
        if !note
            .encode()
            .is_ok_and(|bytes| self.peers.send(to.0, TrafficClass::Urgent, FRAME_KIND_PEER_NOTE, &[bytes]))
        {
            self.peers.disconnect(to.0, "a note could not be sent");
        }
    }
}

/// Entries and their acknowledgements are bulk traffic. The messages that maintain leadership must never queue after them.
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
        | MessageBody::TimeoutNow
        | MessageBody::GreetingRequest { .. }
        | MessageBody::Greeting(_) => TrafficClass::Urgent,
    }
}

/// Messages that version 0.1.0 does not know use a frame kind that it ignores.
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
        | MessageBody::TimeoutNow => FRAME_KIND_RAFT,
    }
}
