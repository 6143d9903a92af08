//! The events and callbacks through which the transport talks to a node about its peers.
//!
//! The transport knows only node ids and certificates. Whether another node is welcome is decided by the
//! [`PeerHandler`], from that node's *hello*: an opaque message with which each side introduces itself. For each
//! connection, the transport calls the handler in these stages:
//!
//! 1. [`PeerHandler::hello`] supplies this node's hello.
//! 2. [`PeerHandler::check_peer`] accepts or refuses the hello of the other side.
//! 3. If that node id is connected already, [`PeerHandler::is_another`] decides whether a different process has come.
//! 4. [`PeerHandler::connected`] announces the connection.
//! 5. [`PeerHandler::event`] delivers each frame, and finally the end of the connection.
//!
//! The remaining methods steer dialling, and report on *discovery*: the dialling of addresses at which an unknown node
//! is expected.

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
        /// The traffic class of the stream on which the frame arrived.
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
    /// Returns this node's hello, the first message on a new connection with `peer`, which is at `addr`. It must not
    /// exceed 64 KiB. The peer receives it even if its own hello is refused.
    fn hello(&self, peer: u64, addr: SocketAddr) -> Bytes;

    /// Returns whether [discovery](super::PeerTransport::seek) should pass the hello of every node that it finds to
    /// [`check_peer`](Self::check_peer), even if that node's id is already connected from another address. Must not
    /// block.
    fn checks_all_discovery_addresses(&self) -> bool {
        false
    }

    /// Returns whether this node urgently needs peers. It then dials smaller ids without waiting for them to dial, and
    /// goes on with [discovery](super::PeerTransport::seek) even while a peer is connected. Must not block.
    fn seeks_peers(&self) -> bool {
        false
    }

    /// Returns whether the process that is connected as `peer` may be keeping out the right process with that id. The
    /// addresses of `peer` are then dialled once a second, and [`is_another`](Self::is_another) decides which process
    /// stays connected. Must not block.
    #[doc(hidden)]
    fn doubts_connection(&self, _peer: u64) -> bool {
        false
    }

    /// Checks that `peer`, which has sent `hello`, could read this node's hello. If not, the connection is closed before
    /// any other callback. Must not block.
    ///
    /// # Errors
    /// Returns why the connection is refused, as text for both sides' logs.
    #[doc(hidden)]
    fn check_protocol(&self, _peer: u64, _hello: &[u8]) -> Result<(), String> {
        Ok(())
    }

    /// Validates the hello of `peer`. Must not block.
    ///
    /// # Errors
    /// Returns why the connection is refused, as text for both sides' logs. The connection is retried later, with
    /// backoff.
    fn check_hello(&self, peer: u64, hello: &[u8]) -> Result<(), String>;

    /// Validates the hello and the address of `peer`. `dialled` is the address that this node dialled, as it was
    /// configured, or `None` for an incoming connection. By default, this only calls
    /// [`check_hello`](Self::check_hello).
    ///
    /// # Errors
    /// Returns why the connection is refused, as [`check_hello`](Self::check_hello) does.
    fn check_peer(&self, peer: u64, process: &PeerProcess, _dialled: Option<&str>) -> Result<(), String> {
        self.check_hello(peer, &process.hello)
    }

    /// Reports the hello of a process that has dialled with this node's own id, and is refused. It may be this very
    /// process. Must not block.
    #[doc(hidden)]
    fn dialled_with_own_id(&self, _process: &PeerProcess) {}

    /// Returns whether `newer`, which claims to be `peer`, is a different process from the connected `current_process`.
    /// If so, the connection of `newer` replaces the current connection. Must not block.
    ///
    /// # Errors
    /// Returns why the current connection is kept, as text for the other side.
    fn is_another(
        &self,
        _peer: u64,
        current_process: &PeerProcess,
        newer: &PeerProcess,
    ) -> Result<bool, String> {
        Ok(current_process.hello != newer.hello)
    }

    /// Reports that `peer` has connected from `addr` with `hello`, before any frame of that connection. By default,
    /// this delivers a [`TransportEvent::Connected`]. Must not block.
    fn connected(&self, peer: u64, _addr: SocketAddr, hello: Bytes) {
        let _nothing_to_refuse = self.event(TransportEvent::Connected { peer, hello });
    }

    /// Handles an event. Runs on a transport task: it must not block, and a panic stops the transport.
    ///
    /// # Errors
    /// Returns why a frame is invalid, as text for both sides' logs. The connection is closed with that reason.
    fn event(&self, event: TransportEvent) -> Result<(), String>;

    /// Accepts or refuses a snapshot that a peer offers. Runs on its own thread and may block, as may the writer.
    ///
    /// # Errors
    /// Returns why the snapshot is refused, as text for the sender.
    fn snapshot(&self, offer: SnapshotOffer) -> Result<SnapshotAccept, String>;

    /// Reports, at most once a minute, two processes that claim to be `peer` and keep displacing each other. Must not block.
    fn rivals(&self, peer: u64, rivals: [PeerProcess; 2]) {
        let [one, other] = rivals.map(|rival| rival.addr);
        tracing::error!(
            peer,
            %one,
            %other,
            "two processes run as one node: stop one of them"
        );
    }
}

/// The process at the other end of a peer connection. Two processes may claim the same node id, for example after a
/// machine was cloned, and only their addresses and hellos tell them apart.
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
