//! What goes into a replica, and what it acts through.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::types::{Batch, Entry, NodeId, SnapshotId, Term};
use raftmap_storage::{Counters, SealedSegment};

use super::log::evicted::ReadJob;
use super::membership::files::{NotStored, StateFile};
use super::membership::{Admission, LeaderAnswer, PeerEvent, Question};
use super::stop::StopReason;
use crate::kv::{Image, Owner, StateMachine};
use crate::raft::membership::configuration::Configuration;
use crate::raft::{BatchNumber, Incarnation, Message, Outbound, ReadError, SoftState};
use crate::wire::client::{Request, Response};
use crate::wire::handshake::Note;
use crate::wire::members::NodeInfo;

/// A client's connection, numbered by the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientId(pub u64);

/// A request of a client, for whoever answers it beside the replica.
#[derive(Clone, Copy, Debug)]
pub struct Asker {
    /// Where the answer goes.
    pub client: ClientId,
    /// The request's id.
    pub id: u64,
}

/// What happens to a replica.
#[derive(Debug)]
pub enum Input {
    /// One tick of the clock has passed.
    Tick,
    /// A member says something.
    Peer {
        /// The node by its certificate, on the disk by its hello.
        from: Incarnation,
        /// What it says.
        message: Message,
    },
    /// The network reports a handshake, the end of a connection, or a note.
    Link(PeerEvent),
    /// The leader has answered a question of [`Host::ask_leader`].
    Answered(LeaderAnswer),
    /// A client asks something.
    Client {
        /// Where the answer goes.
        client: ClientId,
        /// Whose sessions it may use.
        owner: Owner,
        /// What it asks.
        request: Request,
    },
    /// The log writer made everything up to this batch durable.
    Durable(Durable),
    /// Older entries of the log were read back for whoever waits for them.
    EvictedRead(Result<Vec<Entry>, ReadError>),
    /// Our own snapshot is published, or could not be written.
    SnapshotWritten(Result<SnapshotId, SnapshotError>),
    /// A leader's snapshot has arrived, is published under its name and has been read into a map.
    SnapshotArrived(Box<Arrived>),
    /// The transfer of a snapshot to a member ended.
    SnapshotSent {
        /// The member.
        peer: Incarnation,
        /// The snapshot, where it has arrived.
        result: Result<SnapshotId, ()>,
    },
    /// The file of our own snapshot is damaged or gone, as a transfer has found.
    SnapshotSpoiled(SnapshotId),
    /// Whether the disk has room for more log.
    NoSpace(bool),
    /// Something beside the replica has failed for good: the node must stop.
    Failed(StopReason),
    /// The node is asked to stop: a leader hands over first, see
    /// [`Replica::may_leave`](super::replica::Replica::may_leave).
    Leave,
    /// The node stops: everyone who waits gets an answer.
    Stop,
}

/// What the log writer reports after a sync.
#[derive(Debug, Default)]
pub struct Durable {
    /// The newest batch that is wholly durable, where that moved.
    pub through: Option<BatchNumber>,
    /// A segment that this sync sealed.
    pub sealed: Option<Arc<SealedSegment>>,
    /// How long the sync took.
    pub took: Duration,
    /// Bytes of the directory.
    pub disk_bytes: u64,
    /// Bytes of the frames that recovery would read, hard states and truncations among them.
    pub log_bytes: u64,
    /// Bytes of frames for which the log has files ready, on a disk that is nearly full; `None`: there is
    /// room for more files.
    pub places: Option<u64>,
    /// Bytes that were free on the disk when the log made its latest file; 0: not known.
    pub free_bytes: u64,
    /// What the log has counted.
    pub counters: Counters,
}

/// A snapshot from a leader, ready to take the map's place.
#[derive(Debug)]
pub struct Arrived {
    /// The leader that sent it.
    pub from: NodeId,
    /// The leader's term.
    pub term: Term,
    /// The published file.
    pub snapshot: SnapshotId,
    /// The configuration at that point.
    pub configuration: Arc<Configuration>,
    /// The snapshot's content.
    pub map: StateMachine,
}

/// Work that takes long and runs beside the replica.
#[derive(Debug)]
pub enum Job {
    /// Write a snapshot file and answer by [`Input::SnapshotWritten`].
    WriteSnapshot {
        /// What goes in.
        image: Image,
        /// The configuration at that point.
        configuration: Arc<Configuration>,
    },
    /// Send the snapshot to a member and answer by [`Input::SnapshotSent`].
    SendSnapshot {
        /// The member.
        peer: Incarnation,
        /// Our term.
        term: Term,
        /// The file.
        snapshot: SnapshotId,
        /// The configuration at that point.
        configuration: Arc<Configuration>,
    },
    /// Let go of a map: a large one takes its time.
    Discard {
        /// The map that was replaced.
        map: StateMachine,
    },
    /// Whatever touches sealed segments. Never queued behind other jobs: a snapshot may take minutes, and
    /// members wait for old entries.
    ReadEvicted(ReadJob),
    /// Hold an image for a client's backup.
    HoldImage {
        /// Who asked.
        asker: Asker,
        /// What to hold.
        image: Image,
        /// The configuration at that point.
        configuration: Arc<Configuration>,
    },
    /// Answer with a part of an image that is held.
    GivePart {
        /// Who asked.
        asker: Asker,
        /// Which image.
        image: u64,
        /// Where in its content.
        offset: u64,
    },
    /// Hash an image and answer the client.
    Digest {
        /// Where the answer goes.
        client: ClientId,
        /// The request's id.
        id: u64,
        /// What to hash.
        image: Image,
    },
}

/// What a replica acts through. None of these may block, but for [`submit_at_once`](Self::submit_at_once) and the
/// few files that [`store`](Self::store) makes durable.
pub trait Host {
    /// Sends a message to a member, now. It may be lost.
    fn send(&mut self, outbound: Outbound);
    /// Gives a batch to the log writer, in order; answered by [`Input::Durable`].
    fn submit(&mut self, number: BatchNumber, batch: Batch);
    /// The same, and where the disk is quick it may be waited for, which saves two changes of thread.
    fn submit_at_once(&mut self, number: BatchNumber, batch: Batch) {
        self.submit(number, batch);
    }
    /// Answers a client. The answer is lost if the client has gone.
    fn reply(&mut self, client: ClientId, response: Response);
    /// Starts a job beside the replica.
    fn start(&mut self, job: Job);
    /// Role, term or leader changed.
    fn changed(&mut self, state: SoftState);
    /// Another configuration counts, committed or not: its revoked keys are refused from now on.
    fn configuration(&mut self, _configuration: &Arc<Configuration>) {}
    /// Handshakes are answered from this admission from now on, and its addresses are dialled.
    fn admission(&mut self, _admission: &Arc<Admission>) {}
    /// Sends a note to a connected member whose handshake had an extension. It is lost only with the connection.
    fn note(&mut self, _to: NodeId, _note: Note) {}
    /// Ends the connection to a member, and tells it why.
    fn disconnect(&mut self, _peer: NodeId, _why: &str) {}
    /// Ends all connections to members, so that each gets a new handshake.
    fn reconnect(&mut self) {}
    /// Puts a question to whichever node leads; answered by [`Input::Answered`], or never.
    fn ask_leader(&mut self, _question: Question) {}
    /// Writes one of the files beside the log.
    ///
    /// # Errors
    /// The file is one of those that are durable on return, and was not written.
    fn store(&mut self, _file: StateFile) -> Result<(), NotStored> {
        Ok(())
    }
    /// Deletes the files that a repair has quarantined.
    fn delete_quarantine(&mut self) {}
    /// The bytes that have arrived of a snapshot on its way in, and its length.
    fn snapshot_progress(&self) -> Option<(u64, u64)> {
        None
    }
    /// This node's disk lacks something that others know of it: the next start is to take it for damaged.
    fn forgot(&mut self, _why: &str) {}
    /// Whether the members of this configuration go on when a key is believed no more. Otherwise why not, in words.
    fn may_revoke(&self, _key: [u8; 32], _configuration: &Configuration) -> Result<(), String> {
        Ok(())
    }
    /// Bytes of memory that this node may use now, if there is a limit. Asked every few seconds.
    fn memory(&self) -> Option<u64> {
        None
    }
    /// Where a member is connected at the moment.
    fn address_of(&self, _member: NodeId) -> Option<SocketAddr> {
        None
    }
    /// The time by the host's monotonic clock, to measure with. Nothing is decided by it.
    fn time(&self) -> Duration {
        Duration::ZERO
    }
    /// What the parts around the replica have to tell in words.
    fn node_info(&self) -> NodeInfo {
        NodeInfo::default()
    }
    /// What the parts around the replica have counted, by name.
    fn counters(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }
}
