//! A replica's inputs: requests, messages, and the results of the work that it gave to its host.

use std::sync::Arc;
use std::time::Duration;

use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::types::{Entry, NodeId, SnapshotId, Term};
use raftmap_storage::{SealedSegment, SpaceReclaimOutcome, WalCounters};

use crate::kv::{SessionOwner, StateMachine};
use crate::node::core::effects::ReplicaEffects;
use crate::node::core::membership::{AddressProbeResult, LeaderResponse, PeerEvent};
use crate::node::core::stop::StopReason;
use crate::node::core::tables::intake::RefusedSnapshot;
use crate::node::core::tables::jobs::TableEvent;
use crate::raft::membership::configuration::{Address, Configuration};
use crate::raft::{BatchNumber, EvictedReadError, Incarnation, Message};
use crate::wire::client::{Refusal, Request, Response, ResponseBody};

/// A client's connection, numbered by the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientId(pub u64);

/// Identifies a client request, so that code outside the replica can respond to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Requester {
    /// The connection for the response.
    pub client: ClientId,
    /// The request's id.
    pub id: u64,
}

impl Requester {
    pub(in crate::node) fn reply(self, body: Result<ResponseBody, Refusal>, host: &mut impl ReplicaEffects) {
        host.reply(self.client, Response { id: self.id, body });
    }
}

/// An event for the replica.
#[derive(Debug)]
pub enum ReplicaInput {
    /// One tick of the clock has passed.
    Tick,
    /// A Raft message from a peer.
    Peer {
        /// The sender: the node id from its certificate, the disk id from its hello.
        from: Incarnation,
        /// The message.
        message: Message,
    },
    /// The network reports a handshake, the end of a connection, or a note.
    Connection(PeerEvent),
    /// The leader's response to [`send_to_leader`](super::MembershipEffects::send_to_leader).
    LeaderResponded(LeaderResponse),
    /// Who answers at an address: the result of [`probe_address`](super::MembershipEffects::probe_address), or of the probe that precedes a join request.
    ProbeFinished(Address, AddressProbeResult),
    /// A client request.
    Client {
        /// The connection for the response.
        client: ClientId,
        /// The owner of the sessions that the client may use.
        owner: SessionOwner,
        /// The request.
        request: Request,
    },
    /// The log writer made everything up to this batch durable.
    Durable(LogSyncReport),
    /// The node's own handle asks for a compaction. The response is the node's status afterwards.
    Compact {
        /// The request.
        requester: Requester,
        /// When it is wanted.
        condition: CompactCondition,
    },
    /// The log writer has ended the step of [`ReplicaEffects::reclaim_log_space`].
    Reclaimed {
        /// How it ended.
        outcome: SpaceReclaimOutcome,
        /// As [`ReplicaInput::NoSpace`].
        no_space: bool,
        /// The state of the log's files.
        disk: Box<LogSyncReport>,
    },
    /// Evicted log entries were read back from disk.
    EvictedRead(Result<Vec<Entry>, EvictedReadError>),
    /// Our own snapshot is published, or could not be written.
    SnapshotWritten(Result<SnapshotId, SnapshotError>),
    /// A leader's snapshot has arrived, is published under its name and has been read into a map.
    SnapshotArrived(Box<ReceivedSnapshot>),
    /// Another map has changed this one's share of the process.
    ProcessShareChanged,
    /// The disk had no room for a leader's snapshot.
    SnapshotRefused(RefusedSnapshot),
    /// The transfer of a snapshot to a member ended.
    SnapshotSent {
        /// The member.
        peer: Incarnation,
        /// The snapshot, if it was delivered.
        result: Result<SnapshotId, ()>,
    },
    /// A transfer found the file of our own snapshot damaged or missing.
    SnapshotDamaged(SnapshotId),
    /// A job on the tables has ended.
    Tables(TableEvent),
    /// `true`: the disk has no room for more log. `false`: it has room again.
    NoSpace(bool),
    /// A component outside the replica has failed permanently: the node must stop.
    Failed(StopReason),
    /// The node is asked to stop. A leader transfers leadership first: see
    /// [`Replica::is_ready_to_stop`](crate::node::core::replica::Replica::is_ready_to_stop).
    BeginShutdown,
    /// The same for the host of a shared map that has guests. It goes on serving them until it has finished the work on its tables.
    HandOver,
    /// The node stops: every pending request gets a response.
    Stop,
}

/// The condition of a requested compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactCondition {
    /// None.
    Always,
    /// The directory is several times as large as the map needs. Otherwise only unused files are deleted.
    IfWasteful,
}

/// What the log writer reports after a sync.
#[derive(Debug, Default)]
pub struct LogSyncReport {
    /// The newest fully durable batch, if this sync advanced it.
    pub through: Option<BatchNumber>,
    /// A segment that this sync sealed.
    pub sealed: Option<Arc<SealedSegment>>,
    /// How long the sync took.
    pub sync_duration: Duration,
    /// Size of the data directory in bytes.
    pub disk_bytes: u64,
    /// Bytes of the frames that recovery would read, hard states and truncations among them.
    pub log_bytes: u64,
    /// On a nearly full disk, the bytes of frames that the log's existing files can still take. `None`: more files fit.
    pub log_capacity_bytes: Option<u64>,
    /// Whether the log's next file is ready, or is expected to find space.
    pub expects_spare: bool,
    /// Bytes that were free on the disk when the log made its latest file; 0: not known.
    pub free_bytes: u64,
    /// The log's counters.
    pub counters: WalCounters,
}

/// A snapshot from a leader, ready to replace the map.
#[derive(Debug)]
pub struct ReceivedSnapshot {
    /// The leader that sent it.
    pub from: NodeId,
    /// The leader's term.
    pub term: Term,
    /// The published file.
    pub snapshot: SnapshotId,
    /// The configuration at that point.
    pub configuration: Arc<Configuration>,
    /// The snapshot's content. If it came as changes, it [lacks](StateMachine::missing_tables_through_index) the tables before them.
    pub map: StateMachine,
    /// The length of the stream, if the pairs have come beside the file.
    pub streamed_bytes: Option<u64>,
}
