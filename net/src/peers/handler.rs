//! What a node hears of its peers, and what it is asked about them.

use std::net::SocketAddr;

use bytes::Bytes;

use super::{SnapshotAccept, SnapshotOffer};
use crate::stream::Credit;

/// How urgent a frame is. Each class has its own stream, queue and credit, so that none waits behind another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Votes, heartbeats and their answers: small and before everything else.
    Urgent,
    /// Entries and what acknowledges them, in order.
    Log,
}

/// What happens on the wire. For one peer, events come in this order: `Connected`, any number of frames,
/// `Disconnected`.
#[derive(Debug)]
pub enum Event {
    /// A connection to `peer` stands, and each has accepted the other's hello.
    Connected {
        /// The peer's node id, from its certificate.
        peer: u64,
        /// What it said first; at most 64 KiB.
        hello: Bytes,
    },
    /// The connection to `peer` is gone; frames sent on it may be lost.
    Disconnected {
        /// The peer's node id.
        peer: u64,
    },
    /// A frame came.
    Frame {
        /// The sender's node id, from its certificate.
        peer: u64,
        /// The stream it came on.
        class: Class,
        /// What the sender called it, from [`FIRST_USER_KIND`](crate::frame::FIRST_USER_KIND) on.
        kind: u8,
        /// What it carries: a slice of a larger buffer, so copy what is to be kept for long.
        payload: Bytes,
        /// The room that it takes up; drop it when the frame is done with.
        credit: Credit,
    },
}

/// The node behind the wire, as its peers meet it.
pub trait PeerHandler: Send + Sync + 'static {
    /// The first thing said on a new connection to `peer`; at most 64 KiB.
    fn hello(&self, peer: u64) -> Bytes;

    /// The same to a peer of version 0.3.0 or later at `addr`, which may be told more. Such a peer gets this hello also where
    /// its own is refused.
    fn extended_hello(&self, peer: u64, _addr: SocketAddr) -> Bytes {
        self.hello(peer)
    }

    /// Whether this node looks for peers urgently: it then dials a smaller id without waiting for its call, and the addresses of
    /// [`Peers::seek`](super::Peers::seek) although a peer is connected. Must not block.
    fn seeks_peers(&self) -> bool {
        false
    }

    /// Whether members may change. Where they may not, only the smaller id of two dials, and a node that is no
    /// peer is turned away: a second machine that runs as a member elsewhere reaches nobody. Must not block.
    fn members_may_change(&self) -> bool {
        true
    }

    /// Looks at what `peer` said first. Must not block.
    ///
    /// # Errors
    /// Why there can be no connection, in words for both sides' logs. It is tried again later, with back-off.
    fn check_hello(&self, peer: u64, hello: &[u8]) -> Result<(), String>;

    /// As [`check_hello`](Self::check_hello), for a handler that also looks at where the peer is. `dialled` is the
    /// address that this node has dialled, as it was given; `None` where the peer has called.
    ///
    /// # Errors
    /// As there.
    fn check_peer(&self, peer: u64, who: &Rival, _dialled: Option<&str>) -> Result<(), String> {
        self.check_hello(peer, &who.hello)
    }

    /// Whether `newer`, which calls itself `peer`, is another process than `standing`, whose connection
    /// stands: then it takes that one's place. Must not block.
    ///
    /// # Errors
    /// Why the connection that stands stays, in words for the other side.
    fn is_another(&self, _peer: u64, standing: &Rival, newer: &Rival) -> Result<bool, String> {
        Ok(standing.hello != newer.hello)
    }

    /// A connection to `peer` stands, which is at `addr` and said `hello`. Comes before all frames of it, as
    /// an [`Event::Connected`] if nothing else is wanted. Must not block.
    fn connected(&self, peer: u64, _addr: SocketAddr, hello: Bytes) {
        let _nothing_to_refuse = self.event(Event::Connected { peer, hello });
    }

    /// Takes an event. Runs on a transport task: must not block, and a panic in it ends the transport.
    ///
    /// # Errors
    /// What is wrong with a frame, in words for both sides' logs: its connection is closed with them.
    fn event(&self, event: Event) -> Result<(), String>;

    /// Decides on a snapshot that a peer offers. Runs on a thread of its own and may block, as may the
    /// writer.
    ///
    /// # Errors
    /// Why it is not wanted, in words for the sender.
    fn snapshot(&self, offer: SnapshotOffer) -> Result<SnapshotAccept, String>;

    /// Two processes call themselves `peer` and take turns in replacing each other's connections. Said at
    /// most once a minute. Must not block.
    fn rivals(&self, peer: u64, rivals: [Rival; 2]) {
        let [one, other] = rivals.map(|rival| rival.addr);
        tracing::error!(peer, %one, %other, "two processes run as one node: stop one of them");
    }
}

/// One of several processes with the certificate of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rival {
    /// From where it calls.
    pub addr: SocketAddr,
    /// What it said first.
    pub hello: Bytes,
}

impl Rival {
    /// Who calls from `addr`, and said `hello`.
    pub fn new(addr: SocketAddr, hello: Bytes) -> Self {
        Self { addr, hello }
    }
}
