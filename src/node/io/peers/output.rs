//! Outgoing messages and snapshots.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use raftmap_net::{Class, Peers, SnapshotBody, SnapshotReport};
use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::{Reader, SnapshotError, verify};
use raftmap_storage::types::{NodeId, SnapshotId};

use crate::node::io::inbox::Lane;
use crate::node::replica::Input;
use crate::node::shared::Shared;
use crate::node::stop::chain;
use crate::raft::membership::configuration::ANY_DISK;
use crate::raft::{Body, Incarnation, Message, Outbound};
use crate::wire::handshake::Note;
use crate::wire::peer::{self, Announcement};
use crate::wire::{KIND_GREETING, KIND_NOTE, KIND_RAFT};

/// Sends to members.
#[derive(Clone)]
pub struct PeerOutput {
    /// The network.
    pub peers: Arc<Peers>,
}

impl PeerOutput {
    /// Sends a message, or drops it: Raft retries what matters.
    pub fn send(&self, outbound: &Outbound) {
        match peer::encode_parts(&outbound.message) {
            Ok(Some(parts)) => {
                self.peers.send(outbound.to.0, class(&outbound.message), kind(&outbound.message), &parts);
            }
            Ok(None) => {}
            Err(error) => tracing::warn!(to = %outbound.to, %error, "a message could not be sent"),
        }
    }

    /// Sends a note. If the send queue is full, closes the connection: the next handshake repeats everything that notes have
    /// said.
    pub fn note(&self, to: NodeId, note: &Note) {
        if !note.encode().is_ok_and(|bytes| self.peers.send(to.0, Class::Urgent, KIND_NOTE, &[bytes])) {
            self.peers.disconnect(to.0, "a note could not be sent");
        }
    }
}

/// Entries and their acknowledgements are bulk traffic. The messages that maintain leadership must never queue after them.
fn class(message: &Message) -> Class {
    match message.body {
        Body::Append(_) | Body::AppendReply(_) => Class::Log,
        Body::PreVote { .. }
        | Body::PreVoteReply { .. }
        | Body::Vote { .. }
        | Body::VoteReply { .. }
        | Body::Heartbeat { .. }
        | Body::HeartbeatReply { .. }
        | Body::InstallSnapshot { .. }
        | Body::TimeoutNow
        | Body::Call { .. }
        | Body::Greeting(_) => Class::Urgent,
    }
}

/// Messages that version 0.1.0 does not know use a frame kind that it ignores.
fn kind(message: &Message) -> u8 {
    match message.body {
        Body::Call { .. } | Body::Greeting(_) => KIND_GREETING,
        Body::Append(_)
        | Body::AppendReply(_)
        | Body::PreVote { .. }
        | Body::PreVoteReply { .. }
        | Body::Vote { .. }
        | Body::VoteReply { .. }
        | Body::Heartbeat { .. }
        | Body::HeartbeatReply { .. }
        | Body::InstallSnapshot { .. }
        | Body::TimeoutNow => KIND_RAFT,
    }
}

/// A snapshot file, read as it is sent.
struct OutgoingSnapshot(Reader, Arc<Shared>);

impl SnapshotBody for OutgoingSnapshot {
    fn length(&self) -> u64 {
        self.0.id().length
    }

    fn read(&self, offset: u64, length: usize) -> Result<Bytes, String> {
        self.0.read_checked(offset, length).map_err(|error| tell(&self.1, *self.0.id(), &error))
    }
}

/// Starts to send a snapshot, and reports the result to the inbox. Reads from disk, so call it where blocking is allowed.
/// `whole` gives the file with all pairs for this node's own snapshot file.
pub fn send_snapshot<F: Fs>(
    (fs, dir): (&F, &Path),
    peers: &Peers,
    shared: &Arc<Shared>,
    peer: Incarnation,
    announcement: Announcement,
    whole: impl FnOnce(Reader) -> Result<Reader, String>,
) {
    let snapshot = announcement.snapshot;
    let ended = {
        let shared = shared.clone();
        move |result: Result<(), String>| {
            if let Err(error) = &result {
                tracing::info!(peer = %peer.id, error, "a snapshot was not delivered; trying again later");
            }
            let result = result.map(|()| snapshot).map_err(|_| ());
            let _stopping = shared.inbox.push(Lane::Own, Input::SnapshotSent { peer, result });
        }
    };
    let unsound = {
        let shared = shared.clone();
        move |error| tell(&shared, snapshot, &error)
    };
    let report = Box::new({
        let (fs, dir, ended, unsound) = (fs.clone(), dir.to_owned(), ended.clone(), unsound.clone());
        move |report: SnapshotReport| match report {
            SnapshotReport::Progress { .. } => {}
            // Only the receiver has checked the digest, so our file may be the corrupt one.
            SnapshotReport::Ended(Err(refused @ raftmap_net::SnapshotError::Refused(_))) => {
                let (fs, dir, ended, unsound) = (fs.clone(), dir.clone(), ended.clone(), unsound.clone());
                tokio::task::spawn_blocking(move || {
                    ended(verify(&fs, &dir, &snapshot).map_err(unsound).and(Err(chain(&refused))))
                });
            }
            SnapshotReport::Ended(result) => ended(result.map_err(|error| chain(&error))),
        }
    });
    // Another incarnation of this node id is not a member yet. With a log it would be mistaken for a former member.
    let connected = shared.connected(peer.id).map(|connected| connected.disk);
    let is_there = peer.disk == ANY_DISK || connected == Some(peer.disk);
    let own = if is_there {
        Reader::open_verified(fs, dir, &snapshot).map_err(unsound)
    } else {
        Err("the peer is not connected with the expected disk id".into())
    };
    let begun = own.and_then(whole).and_then(|reader| {
        let announcement = Announcement { snapshot: *reader.id(), ..announcement }
            .encode()
            .map_err(|error| chain(&error))?;
        peers
            .send_snapshot_from(
                peer.id.0,
                announcement,
                Arc::new(OutgoingSnapshot(reader, shared.clone())),
                report,
            )
            .map_err(|error| chain(&error))
    });
    if begun.is_err() {
        ended(begun);
    }
}

/// Reports a damaged or missing local snapshot to the replica, because every retry would fail alike. Returns the error's text.
fn tell(shared: &Shared, snapshot: SnapshotId, error: &SnapshotError) -> String {
    let is_damaged = matches!(error, SnapshotError::Damaged { .. } | SnapshotError::Unreadable { .. });
    if is_damaged {
        tracing::error!(error = chain(error), "the snapshot of this node is damaged; it writes another one");
    }
    if is_damaged || matches!(error, SnapshotError::Missing { .. }) {
        let _stopping = shared.inbox.push(Lane::Own, Input::SnapshotSpoiled(snapshot));
    }
    chain(error)
}
