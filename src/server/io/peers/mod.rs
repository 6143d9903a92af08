//! The node's side of its connections to other members.
//!
//! The transport (`raftmap_net`) moves opaque bytes, and calls [`InboundPeerHandler`] for everything that arrives:
//!
//! - **Handshakes.** Each side of a new connection sends a [hello](crate::wire::hello). The handler answers and checks
//!   hellos without waiting for the replica, from the *admission*: the rules for accepting peers that the replica has
//!   last published.
//! - **Messages.** Raft messages and *notes*, which are messages outside of Raft, are decoded and put into the
//!   replica's inbox.
//! - **Snapshots.** Each arrives on a stream of its own, and goes to the [`SnapshotReceiver`].
//!
//! Two more terms occur:
//!
//! - *Discovery* dials the *seed* addresses, which are configured addresses at which any node may answer.
//! - A peer is known by its incarnation (see `replica::membership::peers`), which includes its disk id.
//!
//! [`PeerSender`] handles the other direction.

mod output;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use raftmap_net::{PeerHandler, PeerProcess, SnapshotAccept, SnapshotOffer, SnapshotWriter, TransportEvent};
use raftmap_storage::DirGuard;
use raftmap_storage::fs::Fs;
use raftmap_storage::types::NodeId;

pub use self::output::PeerSender;
use super::inbox::{Inbox, InboxLane, InboxPushError};
use crate::raft::Incarnation;
use crate::raft::membership::configuration::WILDCARD_DISK_ID;
use crate::replica::machine::ReplicaInput;
use crate::replica::membership::{PeerAdmission, PeerEvent, PeerHandshake};
use crate::server::io::node_state::{ConnectedPeer, SharedNodeState, lock};
use crate::server::io::snapshot::receive::{IncomingSnapshot, SnapshotReceiveError, SnapshotReceiver};
use crate::wire::hello::MemberHello;
use crate::wire::notes::PeerNote;
use crate::wire::peer::{self};
use crate::wire::{FRAME_KIND_GREETING, FRAME_KIND_PEER_NOTE, FRAME_KIND_RAFT, WireError, earlier};

/// Handles handshakes, messages and snapshots from members.
pub struct InboundPeerHandler<F: Fs> {
    /// The node's shared state, with the inbox.
    pub shared: Arc<SharedNodeState>,
    /// The admission that applies until the replica publishes its first.
    pub initial_admission: Arc<PeerAdmission>,
    /// The receiver of snapshots.
    pub snapshot_receiver: SnapshotReceiver<F>,
    /// The lock on the data directory, which each incoming snapshot holds on to.
    pub guard: DirGuard<F>,
}

// Most of these callbacks only pass the transport's question on to the admission.
impl<F: Fs> PeerHandler for InboundPeerHandler<F> {
    /// Returns this node's handshake.
    ///
    /// Encoding it cannot fail, because it is far below its size limit. If it did, the peer would refuse and log the
    /// empty hello.
    fn hello(&self, peer: u64, socket: SocketAddr) -> Bytes {
        self.admission().handshake_for(NodeId(peer), socket).encode().unwrap_or_default()
    }

    /// Returns whether discovery must go on although a peer is connected, as it must while no leader is known.
    fn seeks_peers(&self) -> bool {
        self.admission().dials_all_seed_addresses()
    }

    /// Returns whether this node must see the hello of every node that discovery finds. An empty node needs that to
    /// find its cluster.
    fn checks_all_discovery_addresses(&self) -> bool {
        self.admission().must_identify_peers()
    }

    /// Returns whether the process that is connected as `peer` may be keeping out the right process with that id.
    fn doubts_connection(&self, peer: u64) -> bool {
        self.admission().doubts_connection(NodeId(peer))
    }

    /// Refuses a peer of another protocol. The replica hears nothing of it, so to this node the peer is merely down.
    fn check_protocol(&self, peer: u64, hello: &[u8]) -> Result<(), String> {
        let Err(WireError::OtherProtocol(other)) = MemberHello::decode(hello) else { return Ok(()) };

        let own = self.admission().incarnation().id;
        let refusal = other.refusal(&format!("node {peer}"), &format!("node {own}"));
        Err(refusal + earlier::postscript_for_member(hello))
    }

    /// Checks a hello like `check_peer`, for a connection whose address is unknown.
    fn check_hello(&self, peer: u64, hello: &[u8]) -> Result<(), String> {
        let nowhere = SocketAddr::from(([0; 4], 0));
        self.check_peer(peer, &PeerProcess::new(nowhere, Bytes::copy_from_slice(hello)), None)
    }

    /// Decides whether to accept a new connection with `peer`, and tells the replica of a refusal. `dialled` is the
    /// address that this node has dialled, or `None` if the peer has dialled.
    fn check_peer(&self, peer: u64, connection: &PeerProcess, dialled: Option<&str>) -> Result<(), String> {
        let handshake = self.decode_peer_handshake(peer, connection, dialled)?;
        let admission = self.admission();
        if let Err(refusal) = admission.check_new_connection(&handshake) {
            let message = refusal.message.clone();
            self.report_event(PeerEvent::Refused(handshake, refusal));
            return Err(message);
        }

        // The replica may need to know who has answered a dial, even if no connection comes of it.
        if handshake.dialled_address.is_some() && admission.must_identify_peers() {
            self.report_event(PeerEvent::Dialled(handshake));
        }
        Ok(())
    }

    fn dialled_with_own_id(&self, process: &PeerProcess) {
        if let Ok(handshake) = self.decode_peer_handshake(self.admission().incarnation().id.0, process, None)
        {
            self.report_event(PeerEvent::Namesake(handshake));
        }
    }

    /// Decides between two connections that both claim to be `peer`. Returns `true` if `newer` is from another process
    /// and replaces `current`, and `false` if both are from one process. An error refuses `newer`.
    fn is_another(&self, peer: u64, current: &PeerProcess, newer: &PeerProcess) -> Result<bool, String> {
        let decode = |connection| self.decode_peer_handshake(peer, connection, None);
        self.admission().replaces_connection(&decode(current)?, &decode(newer)?)
    }

    /// Records a peer whose connection was accepted, and tells the replica.
    fn connected(&self, peer: u64, address: SocketAddr, hello: Bytes) {
        // This cannot fail, because the hello was already decoded when it was checked.
        let Ok(handshake) = self.decode_peer_handshake(peer, &PeerProcess::new(address, hello), None) else {
            return;
        };

        let theirs = handshake.hello();
        tracing::debug!(
            peer,
            disk = %theirs.disk,
            boot = theirs.boot,
            "connected"
        );
        lock(&self.shared.connected_peers).insert(handshake.id, ConnectedPeer { disk: theirs.disk });
        self.report_event(PeerEvent::Connected(handshake));
    }

    /// Passes a received frame, or the end of a connection, to the replica. An error closes the connection.
    fn event(&self, event: TransportEvent) -> Result<(), String> {
        match event {
            // New connections are handled by `connected`.
            TransportEvent::Connected { .. } => {}
            TransportEvent::Disconnected { peer } => {
                tracing::debug!(peer, "disconnected");
                lock(&self.shared.connected_peers).remove(&NodeId(peer));
                self.report_event(PeerEvent::Disconnected(NodeId(peer)));
            }
            // The inbox has its own bounds, so the frame's flow-control credit is returned at once.
            TransportEvent::Frame { peer, kind: FRAME_KIND_RAFT | FRAME_KIND_GREETING, payload, .. } => {
                return self.enqueue_message(peer, &payload);
            }
            TransportEvent::Frame { peer, kind: FRAME_KIND_PEER_NOTE, payload, .. } => {
                let Some(note) = PeerNote::decode(&payload).map_err(|error| error.to_string())? else {
                    tracing::debug!(peer, "a note of a later release was skipped");
                    return Ok(());
                };
                let input = ReplicaInput::Connection(PeerEvent::Note(NodeId(peer), note));

                // A note must not be lost silently. The error closes the connection, and the next handshake repeats the
                // content of all notes.
                match self.shared.inbox.push(InboxLane::Urgent(payload.len()), input) {
                    Ok(()) | Err(InboxPushError::Closed) => {}
                    Err(InboxPushError::Full) => return Err("the inbox has no room for a note".into()),
                }
            }
            TransportEvent::Frame { peer, kind, .. } => {
                tracing::debug!(peer, kind, "a message of a later release was skipped");
            }
        }
        Ok(())
    }

    /// Accepts or refuses a snapshot that a peer offers. Returns the offset at which the peer must begin, and the
    /// writer for the bytes.
    fn snapshot(&self, offer: SnapshotOffer) -> Result<SnapshotAccept, String> {
        let from = NodeId(offer.peer);

        // The offset is above 0 if an interrupted transfer is resumed.
        let transfer = self.snapshot_receiver.accept(from, &offer.announcement, offer.length);
        let transfer =
            transfer.map_err(|refused| report_snapshot_receive_error(&self.shared.inbox, refused))?;
        let offset = transfer.offset();
        let writer = SnapshotSink { transfer, shared: self.shared.clone(), _guard: self.guard.clone() };
        Ok(SnapshotAccept { offset, writer: Box::new(writer) })
    }

    /// Logs that two processes both run as `peer`, and keep displacing each other's connection.
    fn rivals(&self, peer: u64, [one, other]: [PeerProcess; 2]) {
        let disk = |rival: &PeerProcess| {
            MemberHello::decode(&rival.hello).map(|hello| hello.disk).unwrap_or_default()
        };
        tracing::error!(
            peer,
            one = %one.addr,
            one_disk = %disk(&one),
            other = %other.addr,
            other_disk = %disk(&other),
            "two processes run as this one member and connect in turn: stop the copy, or acknowledged writes may be lost"
        );
    }
}

impl<F: Fs> InboundPeerHandler<F> {
    /// Returns the current rules for accepting peers.
    fn admission(&self) -> Arc<PeerAdmission> {
        self.shared.admission().unwrap_or_else(|| self.initial_admission.clone())
    }

    /// Decodes the hello on `connection`. `dialled` is the address that this node has dialled, or `None` if the peer
    /// has dialled.
    fn decode_peer_handshake(
        &self,
        peer: u64,
        connection: &PeerProcess,
        dialled: Option<&str>,
    ) -> Result<PeerHandshake, String> {
        let handshake = MemberHello::decode(&connection.hello).map_err(|error| error.to_string())?;
        Ok(self.admission().wrap_peer_handshake(
            NodeId(peer),
            connection.addr,
            dialled.and_then(|address| address.parse().ok()),
            handshake,
        ))
    }

    /// Tells the replica of an event on a connection.
    fn report_event(&self, event: PeerEvent) {
        let _stopping = self.shared.inbox.push(InboxLane::Internal, ReplicaInput::Connection(event));
    }

    /// Decodes a Raft message, and puts it into the inbox. If the inbox is full, the message is dropped, which Raft
    /// tolerates.
    fn enqueue_message(&self, peer: u64, payload: &Bytes) -> Result<(), String> {
        let message = peer::decode(payload).map_err(|error| error.to_string())?;
        let lane = InboxLane::for_message(&message, payload.len());

        // A message does not name its sender's data directory, so take the disk id from the handshake. If the peer has
        // disconnected meanwhile, use the wildcard, which stands for any directory.
        let id = NodeId(peer);
        let disk = self.shared.connected_peer(id).map_or(WILDCARD_DISK_ID, |connected| connected.disk);
        let from = Incarnation { id, disk };

        if self.shared.inbox.push(lane, ReplicaInput::Peer { from, message }).is_err() {
            tracing::debug!(peer, "the inbox is full: a message was dropped");
        }
        Ok(())
    }
}

/// Passes the bytes of one incoming snapshot to its transfer, and the finished snapshot to the replica.
struct SnapshotSink<F: Fs> {
    transfer: IncomingSnapshot<F>,
    shared: Arc<SharedNodeState>,
    /// Keeps the data directory locked during the transfer.
    _guard: DirGuard<F>,
}

impl<F: Fs> SnapshotWriter for SnapshotSink<F> {
    fn chunk(&mut self, bytes: Bytes) -> Result<(), String> {
        self.transfer
            .write_chunk(&bytes)
            .map_err(|refused| report_snapshot_receive_error(&self.shared.inbox, refused))
    }

    fn expects_pauses(&self) -> bool {
        self.transfer.is_stream()
    }

    fn finish(self: Box<Self>) -> Result<(), String> {
        let Self { transfer, shared, _guard } = *self;
        let arrived =
            transfer.finish().map_err(|refused| report_snapshot_receive_error(&shared.inbox, refused))?;

        let input = ReplicaInput::SnapshotArrived(Box::new(arrived));
        shared.inbox.push(InboxLane::Internal, input).map_err(|_| "the node is stopping".into())
    }
}

/// Tells the replica if a snapshot was refused because the disk has failed or is full. Returns the message for the
/// sender.
fn report_snapshot_receive_error(inbox: &Inbox, refused: SnapshotReceiveError) -> String {
    if let Some(input) = refused.input {
        let _stopping = inbox.push(InboxLane::Internal, *input);
    }
    refused.message
}
