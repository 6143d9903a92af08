//! The events and callbacks through which the transport talks to a node about its peers.

use std::net::SocketAddr;

use bytes::Bytes;

use super::{SnapshotAccept, SnapshotOffer};
use crate::stream::ReceiveCredit;

/// A frame's priority. Each class has its own stream, queue and credit, which avoids head-of-line blocking between classes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrafficClass {
    /// Votes, heartbeats and their responses: small, and sent before everything else.
    Urgent,
    /// Log entries and their acknowledgements, in order.
    Log,
}

/// A transport event. For one peer, the order is `Connected`, any number of frames, `Disconnected`.
#[derive(Debug)]
pub enum TransportEvent {
    /// A connection to `peer` is established, and each side has accepted the other's hello.
    Connected {
        /// The peer's node id, from its certificate.
        peer: u64,
        /// The peer's hello; at most 64 KiB.
        hello: Bytes,
    },
    /// The connection to `peer` is gone; frames sent on it may be lost.
    Disconnected {
        /// The peer's node id.
        peer: u64,
    },
    /// A frame was received.
    Frame {
        /// The sender's node id, from its certificate.
        peer: u64,
        /// The stream it came on.
        class: TrafficClass,
        /// The frame kind chosen by the sender, at least [`FIRST_USER_KIND`](crate::frame::FIRST_USER_KIND).
        kind: u8,
        /// The payload, a slice of a larger buffer: copy it if it is kept for long.
        payload: Bytes,
        /// The frame's flow-control credit; drop it once the frame is processed.
        credit: ReceiveCredit,
    },
}

/// The callbacks that a node implements for its peer connections.
pub trait PeerHandler: Send + Sync + 'static {
    /// The hello: the first message on a new connection to `peer`; at most 64 KiB.
    fn hello(&self, peer: u64) -> Bytes;

    /// The hello for a peer of version 0.3.0 or later at `addr`, which may carry more. Such a peer receives it even if its own
    /// hello is refused.
    fn extended_hello(&self, peer: u64, _addr: SocketAddr) -> Bytes {
        self.hello(peer)
    }

    /// As [`extended_hello`](Self::extended_hello), on a connection that this node has dialled.
    fn hello_when_dialling(&self, peer: u64, addr: SocketAddr) -> Bytes {
        self.extended_hello(peer, addr)
    }

    /// Whether [`check_peer`](Self::check_peer) is to see the node at an address of [`PeerTransport::seek`](super::PeerTransport::seek) even if its
    /// id is connected from elsewhere. Must not block.
    fn checks_all_discovery_addresses(&self) -> bool {
        false
    }

    /// Reports that a node of this cluster is at this address of [`PeerTransport::seek`](super::PeerTransport::seek), and that no other socket
    /// address of it is silent. Its hello, if there was one, has been checked. Must not block.
    fn on_discovery_address_answered(&self, _address: &str) {}

    /// In place of [`on_discovery_address_answered`](Self::on_discovery_address_answered), if the node there has this node's id. No hello was exchanged, so it may be another
    /// process. Must not block.
    fn on_discovery_found_own_node_id(&self, _address: &str) {}

    /// Whether this node urgently needs peers. It then dials smaller ids without waiting for them to dial, and dials the
    /// addresses of [`PeerTransport::seek`](super::PeerTransport::seek) even while a peer is connected. Must not block.
    fn seeks_peers(&self) -> bool {
        false
    }

    /// Whether the process that is connected as `peer` may be keeping out the right one. The addresses of `peer` are then dialled
    /// once a second, and [`is_another`](Self::is_another) decides which process stays connected. Must not block.
    #[doc(hidden)]
    fn doubts_connection(&self, _peer: u64) -> bool {
        false
    }

    /// Whether membership can change. If not, only the smaller id of two dials, and nodes that are not peers are refused, so a
    /// second machine running as a member at another address reaches no node. Must not block.
    fn members_may_change(&self) -> bool {
        true
    }

    /// Validates the hello of `peer`. Must not block.
    ///
    /// # Errors
    /// Why the connection is refused, as text for both sides' logs. It is retried later, with backoff.
    fn check_hello(&self, peer: u64, hello: &[u8]) -> Result<(), String>;

    /// As [`check_hello`](Self::check_hello), for a handler that also checks the peer's address. `dialled` is the address that
    /// this node dialled, as configured; `None` for an incoming connection.
    ///
    /// # Errors
    /// As [`check_hello`](Self::check_hello).
    fn check_peer(&self, peer: u64, process: &PeerProcess, _dialled: Option<&str>) -> Result<(), String> {
        self.check_hello(peer, &process.hello)
    }

    /// Whether `newer`, which claims to be `peer`, is a different process from `current_process`, the one currently connected. If so,
    /// its connection replaces the current one. Must not block.
    ///
    /// # Errors
    /// Why the current connection is kept, as text for the other side.
    fn is_another(
        &self,
        _peer: u64,
        current_process: &PeerProcess,
        newer: &PeerProcess,
    ) -> Result<bool, String> {
        Ok(current_process.hello != newer.hello)
    }

    /// Called when `peer` has connected from `addr` with `hello`, before any frame of that connection. By default it delivers an
    /// [`TransportEvent::Connected`]. Must not block.
    fn connected(&self, peer: u64, _addr: SocketAddr, hello: Bytes) {
        let _nothing_to_refuse = self.event(TransportEvent::Connected { peer, hello });
    }

    /// Handles an event. Runs on a transport task: it must not block, and a panic stops the transport.
    ///
    /// # Errors
    /// Why a frame is invalid, as text for both sides' logs. The connection is closed with that reason.
    fn event(&self, event: TransportEvent) -> Result<(), String>;

    /// Accepts or refuses a snapshot that a peer offers. Runs on its own thread and may block, as may the writer.
    ///
    /// # Errors
    /// Why the snapshot is refused, as text for the sender.
    fn snapshot(&self, offer: SnapshotOffer) -> Result<SnapshotAccept, String>;

    /// Reports, at most once a minute, two processes that claim to be `peer` and keep displacing each other. Must not block.
    fn rivals(&self, peer: u64, rivals: [PeerProcess; 2]) {
        let [one, other] = rivals.map(|rival| rival.addr);
        tracing::error!(peer, %one, %other, "two processes run as one node: stop one of them");
    }
}

/// One of two running processes that claim the same node id, as after a machine was cloned.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerProcess {
    /// The process's remote address.
    pub addr: SocketAddr,
    /// The process's hello.
    pub hello: Bytes,
}

impl PeerProcess {
    /// Describes the process that connected from `addr` and sent `hello`.
    pub fn new(addr: SocketAddr, hello: Bytes) -> Self {
        Self { addr, hello }
    }
}
