//! The members' side of the network: messages in and out of the replica, and snapshots on streams of their
//! own.

mod admission;
mod output;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use raftmap_net::{Event, PeerHandler, Rival, SnapshotAccept, SnapshotOffer, SnapshotWriter};
use raftmap_storage::DirGuard;
use raftmap_storage::fs::Fs;
use raftmap_storage::types::NodeId;

pub use self::output::{PeerOutput, send_snapshot};
use super::arrivals::{Arrivals, Arriving, Refused};
use super::inbox::{Inbox, Lane};
use super::others::Others;
use super::replica::{Input, Met};
use super::shared::{Connected, Shared, lock};
use crate::raft::Seat;
use crate::raft::roster::ANY_DISK;
use crate::wire::hello::{Hello, PROTOCOL};
use crate::wire::peer::{self};
use crate::wire::{KIND_GREETING, KIND_RAFT};

/// Takes in what members send.
pub struct PeerInput<F: Fs> {
    /// Where messages go.
    pub shared: Arc<Shared>,
    /// What this node says first, without what its log says.
    pub hello: Hello,
    /// Its log was empty at this start.
    pub was_empty: bool,
    /// What it remembers of the other members' directories.
    pub others: Arc<Others<F>>,
    /// Where snapshots come in.
    pub arrivals: Arrivals<F>,
    /// The directory's lock.
    pub guard: DirGuard<F>,
}

impl<F: Fs> PeerHandler for PeerInput<F> {
    fn hello(&self, peer: u64) -> Bytes {
        let hello = self.others.greet(&self.ours(), NodeId(peer));
        let hello = match self.named_disk(NodeId(peer)) {
            Some(disk) => hello.knowing(Some(disk)),
            None => hello,
        };
        // A hello is far below its limit; an empty one is refused by the other side, and said so there.
        hello.encode().unwrap_or_default()
    }

    fn members_may_change(&self) -> bool {
        self.ours().protocol_max > PROTOCOL
    }

    fn check_hello(&self, peer: u64, hello: &[u8]) -> Result<(), String> {
        self.admit(peer, hello)
    }

    fn is_another(&self, peer: u64, standing: &Rival, newer: &Rival) -> Result<bool, String> {
        self.displaces(peer, standing, newer)
    }

    fn connected(&self, peer: u64, address: SocketAddr, hello: Bytes) {
        // It was read when it was checked.
        let Ok(theirs) = Hello::decode(&hello) else { return };
        let seat = Seat { id: NodeId(peer), disk: theirs.disk };
        tracing::debug!(peer, disk = %seat.disk, boot = theirs.boot, "connected");
        self.others.met(&self.ours(), &theirs);
        let connected = Connected { disk: seat.disk, speaks: theirs.protocol_max, address };
        lock(&self.shared.members).insert(seat.id, connected);
        let number = |protocol| u16::try_from(protocol).unwrap_or(u16::MAX);
        let (speaks, requires) = (number(theirs.protocol_max), number(theirs.protocol_min));
        let (begun, knows, remembers) = (theirs.has_begun(), theirs.knows(), theirs.remembers());
        let met = Met { seat, speaks, requires, begun, knows, remembers, address };
        let _stopping = self.shared.inbox.push(Lane::Own, Input::Met(met));
    }

    fn event(&self, event: Event) -> Result<(), String> {
        match event {
            Event::Connected { .. } => {}
            Event::Disconnected { peer } => {
                tracing::debug!(peer, "disconnected");
                lock(&self.shared.members).remove(&NodeId(peer));
            }
            // The inbox has bounds of its own: the transport's credit for the frame is given back at once.
            Event::Frame { peer, kind: KIND_RAFT | KIND_GREETING, payload, .. } => {
                return self.message(peer, &payload);
            }
            Event::Frame { peer, kind, .. } => {
                tracing::warn!(peer, kind, "a message of an unknown kind was ignored: the sender is newer");
            }
        }
        Ok(())
    }

    fn snapshot(&self, offer: SnapshotOffer) -> Result<SnapshotAccept, String> {
        let from = NodeId(offer.peer);
        let is_old = self.shared.connected(from).is_some_and(|connected| connected.speaks == PROTOCOL);
        let is_empty = self.shared.rosters().is_some_and(|rosters| rosters.newest.members.is_empty());
        if is_old && is_empty {
            return Err("this disk has no vote before all members speak protocol 2".into());
        }
        let arriving = self.arrivals.accept(from, &offer.announcement, offer.length);
        let arriving = arriving.map_err(|refused| report(&self.shared.inbox, refused))?;
        let offset = arriving.offset();
        let writer = IncomingSnapshot { arriving, shared: self.shared.clone(), _guard: self.guard.clone() };
        Ok(SnapshotAccept { offset, writer: Box::new(writer) })
    }

    fn rivals(&self, peer: u64, [one, other]: [Rival; 2]) {
        let disk = |rival: &Rival| Hello::decode(&rival.hello).map(|hello| hello.disk).unwrap_or_default();
        tracing::error!(
            peer,
            one = %one.addr,
            one_disk = %disk(&one),
            other = %other.addr,
            other_disk = %disk(&other),
            "two processes run as this one member and take turns: stop the copy, or acknowledged writes may be lost"
        );
    }
}

impl<F: Fs> PeerInput<F> {
    fn message(&self, peer: u64, payload: &Bytes) -> Result<(), String> {
        let message = peer::decode(payload).map_err(|error| error.to_string())?;
        let lane = Lane::of(&message, payload.len());
        let id = NodeId(peer);
        let disk = self.shared.connected(id).map_or(ANY_DISK, |connected| connected.disk);
        let from = Seat { id, disk };
        if self.shared.inbox.push(lane, Input::Peer { from, message }).is_err() {
            tracing::debug!(peer, "the inbox is full: a message was dropped");
        }
        Ok(())
    }
}

/// A snapshot on its way in.
struct IncomingSnapshot<F: Fs> {
    arriving: Arriving<F>,
    shared: Arc<Shared>,
    /// Nobody else opens the directory while a snapshot comes in.
    _guard: DirGuard<F>,
}

impl<F: Fs> SnapshotWriter for IncomingSnapshot<F> {
    fn chunk(&mut self, bytes: Bytes) -> Result<(), String> {
        self.arriving.chunk(&bytes).map_err(|refused| report(&self.shared.inbox, refused))
    }

    fn finish(self: Box<Self>) -> Result<(), String> {
        let Self { arriving, shared, _guard } = *self;
        let arrived = arriving.finish().map_err(|refused| report(&shared.inbox, refused))?;
        let input = Input::SnapshotArrived(Box::new(arrived));
        shared.inbox.push(Lane::Own, input).map_err(|_| "the node is stopping".into())
    }
}

/// Hands a failed disk to the replica. Returns the words for the sender.
fn report(inbox: &Inbox, refused: Refused) -> String {
    if let Some(fault) = refused.fault {
        let _stopping = inbox.push(Lane::Own, Input::Fault(fault));
    }
    refused.why
}
