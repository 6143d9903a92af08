//! The peer side of the network: Raft messages to and from the replica, and snapshots on separate streams.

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

pub use self::output::PeerOutput;
use super::inbox::{Inbox, Lane};
use crate::node::membership::{Admission, Awaits, Contact, PeerEvent};
use crate::node::replica::Input;
use crate::node::shared::{Connected, Shared, lock};
use crate::node::snapshot::receive::{Arrivals, Arriving, Refused};
use crate::raft::Incarnation;
use crate::raft::membership::configuration::ANY_DISK;
use crate::wire::handshake::{Handshake, Note};
use crate::wire::peer::{self};
use crate::wire::{KIND_GREETING, KIND_NOTE, KIND_RAFT};

/// Handles handshakes, messages and snapshots from members.
pub struct PeerInput<F: Fs> {
    /// The node's shared state, with the inbox.
    pub shared: Arc<Shared>,
    /// The admission with which the node has started.
    pub first: Arc<Admission>,
    /// The receiver of snapshots.
    pub arrivals: Arrivals<F>,
    /// The directory's lock.
    pub guard: DirGuard<F>,
}

impl<F: Fs> PeerHandler for PeerInput<F> {
    // A handshake is far below its size limit. An empty one would be refused, and logged, by the peer.
    fn hello(&self, peer: u64) -> Bytes {
        self.admission().hello(NodeId(peer)).encode().unwrap_or_default()
    }

    fn extended_hello(&self, peer: u64, socket: SocketAddr) -> Bytes {
        self.admission().handshake(NodeId(peer), socket).encode().unwrap_or_default()
    }

    fn seeks_peers(&self) -> bool {
        self.admission().seeks_peers()
    }

    fn calling_hello(&self, peer: u64, socket: SocketAddr) -> Bytes {
        self.admission().calling_handshake(NodeId(peer), socket).encode().unwrap_or_default()
    }

    fn checks_every_address(&self) -> bool {
        self.admission().checks_every_address()
    }

    fn answered(&self, address: &str) {
        if let Some(address) = address.parse().ok().filter(|_| self.admission().awaits() != Awaits::Nothing) {
            self.report(PeerEvent::Answered(address));
        }
    }

    fn answered_with_own_id(&self, address: &str) {
        if let Some(address) = address.parse().ok().filter(|_| self.admission().awaits() != Awaits::Nothing) {
            self.report(PeerEvent::AnsweredWithOwnId(address));
        }
    }

    fn members_may_change(&self) -> bool {
        self.admission().members_may_change()
    }

    fn check_hello(&self, peer: u64, hello: &[u8]) -> Result<(), String> {
        let nowhere = SocketAddr::from(([0; 4], 0));
        self.check_peer(peer, &Rival::new(nowhere, Bytes::copy_from_slice(hello)), None)
    }

    fn check_peer(&self, peer: u64, who: &Rival, dialled: Option<&str>) -> Result<(), String> {
        let contact = self.contact(peer, who, dialled)?;
        let admission = self.admission();
        if let Err(refusal) = admission.judge(&contact) {
            let words = refusal.words.clone();
            self.report(PeerEvent::Refused(contact, refusal));
            return Err(words);
        }
        if contact.dialled.is_some() && admission.checks_every_address() {
            self.report(PeerEvent::Dialled(contact));
        }
        Ok(())
    }

    fn is_another(&self, peer: u64, standing: &Rival, newer: &Rival) -> Result<bool, String> {
        let contact = |who| self.contact(peer, who, None);
        self.admission().displaces(&contact(standing)?, &contact(newer)?)
    }

    fn connected(&self, peer: u64, address: SocketAddr, hello: Bytes) {
        // The hello was already decoded successfully when it was checked.
        let Ok(contact) = self.contact(peer, &Rival::new(address, hello), None) else { return };
        let theirs = contact.hello();
        tracing::debug!(peer, disk = %theirs.disk, boot = theirs.boot, "connected");
        lock(&self.shared.members)
            .insert(contact.id, Connected { disk: theirs.disk, max_protocol: theirs.protocol_max });
        self.report(PeerEvent::Connected(contact));
    }

    fn event(&self, event: Event) -> Result<(), String> {
        match event {
            Event::Connected { .. } => {}
            Event::Disconnected { peer } => {
                tracing::debug!(peer, "disconnected");
                lock(&self.shared.members).remove(&NodeId(peer));
                self.report(PeerEvent::Disconnected(NodeId(peer)));
            }
            // The inbox has its own bounds, so the frame's flow-control credit is returned at once.
            Event::Frame { peer, kind: KIND_RAFT | KIND_GREETING, payload, .. } => {
                return self.message(peer, &payload);
            }
            Event::Frame { peer, kind: KIND_NOTE, payload, .. } => {
                let note = Note::decode(&payload).map_err(|error| error.to_string())?;
                let input = Input::Link(PeerEvent::Note(NodeId(peer), note));
                // The error closes the connection. The next handshake repeats everything that notes have said.
                self.shared
                    .inbox
                    .push(Lane::Urgent(payload.len()), input)
                    .map_err(|_| "the inbox is too full for a note")?;
            }
            Event::Frame { peer, kind, .. } => {
                tracing::warn!(peer, kind, "a message of an unknown kind was ignored: the sender is newer");
            }
        }
        Ok(())
    }

    fn snapshot(&self, offer: SnapshotOffer) -> Result<SnapshotAccept, String> {
        let from = NodeId(offer.peer);
        let is_old = self
            .shared
            .connected(from)
            .is_some_and(|connected| connected.max_protocol.has_static_membership());
        let is_empty = self.admission().era().is_none();
        if is_old && is_empty {
            return Err(
                "an empty data directory cannot become a voter until all members support protocol 2".into()
            );
        }
        let arriving = self.arrivals.accept(from, &offer.announcement, offer.length);
        let arriving = arriving.map_err(|refused| report(&self.shared.inbox, refused))?;
        let offset = arriving.offset();
        let writer = IncomingSnapshot { arriving, shared: self.shared.clone(), _guard: self.guard.clone() };
        Ok(SnapshotAccept { offset, writer: Box::new(writer) })
    }

    fn rivals(&self, peer: u64, [one, other]: [Rival; 2]) {
        let disk =
            |rival: &Rival| Handshake::decode(&rival.hello).map(|said| said.hello.disk).unwrap_or_default();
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

impl<F: Fs> PeerInput<F> {
    fn admission(&self) -> Arc<Admission> {
        self.shared.admission().unwrap_or_else(|| self.first.clone())
    }

    fn contact(&self, peer: u64, who: &Rival, dialled: Option<&str>) -> Result<Contact, String> {
        let handshake = Handshake::decode(&who.hello).map_err(|error| error.to_string())?;
        Ok(self.admission().contact(
            NodeId(peer),
            who.addr,
            dialled.and_then(|address| address.parse().ok()),
            handshake,
        ))
    }

    fn report(&self, event: PeerEvent) {
        let _stopping = self.shared.inbox.push(Lane::Own, Input::Link(event));
    }

    fn message(&self, peer: u64, payload: &Bytes) -> Result<(), String> {
        let message = peer::decode(payload).map_err(|error| error.to_string())?;
        let lane = Lane::of(&message, payload.len());
        let id = NodeId(peer);
        let disk = self.shared.connected(id).map_or(ANY_DISK, |connected| connected.disk);
        let from = Incarnation { id, disk };
        if self.shared.inbox.push(lane, Input::Peer { from, message }).is_err() {
            tracing::debug!(peer, "the inbox is full: a message was dropped");
        }
        Ok(())
    }
}

struct IncomingSnapshot<F: Fs> {
    arriving: Arriving<F>,
    shared: Arc<Shared>,
    /// Keeps the data directory locked during the transfer.
    _guard: DirGuard<F>,
}

impl<F: Fs> SnapshotWriter for IncomingSnapshot<F> {
    fn chunk(&mut self, bytes: Bytes) -> Result<(), String> {
        self.arriving.chunk(&bytes).map_err(|refused| report(&self.shared.inbox, refused))
    }

    fn expects_pauses(&self) -> bool {
        self.arriving.is_stream()
    }

    fn finish(self: Box<Self>) -> Result<(), String> {
        let Self { arriving, shared, _guard } = *self;
        let arrived = arriving.finish().map_err(|refused| report(&shared.inbox, refused))?;
        let input = Input::SnapshotArrived(Box::new(arrived));
        shared.inbox.push(Lane::Own, input).map_err(|_| "the node is stopping".into())
    }
}

/// Reports a disk failure to the replica. Returns the message for the sender.
fn report(inbox: &Inbox, refused: Refused) -> String {
    if let Some(fault) = refused.fault {
        let _stopping = inbox.push(Lane::Own, Input::Failed(fault));
    }
    refused.why
}
