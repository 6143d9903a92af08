//! The inputs of a replica: ticks of the clock, client requests, messages from peers, and the results of background
//! work.
//!
//! The replica is a state machine without I/O, so it learns of the outside world through a [`ReplicaInput`]. Its
//! [driver](crate::replica::machine) queues the inputs and passes them in one at a time. Many inputs answer an earlier
//! call of the replica to its [`ReplicaEffects`].

use std::sync::Arc;
use std::time::Duration;

use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::types::{Entry, NodeId, SnapshotId, Term};
use raftmap_storage::{SealedSegment, SpaceReclaimOutcome, WalCounters};

use crate::kv::{SessionOwner, StateMachine};
use crate::raft::membership::configuration::{Address, Configuration};
use crate::raft::{BatchNumber, EvictedReadError, Incarnation, Message};
use crate::replica::effects::ReplicaEffects;
use crate::replica::membership::{AddressProbeResult, LeaderResponse, PeerEvent};
use crate::replica::stop::StopReason;
use crate::replica::tables::intake::RefusedSnapshot;
use crate::replica::tables::jobs::TableEvent;
use crate::wire::client::{Refusal, Request, Response, ResponseBody};

/// The id of a client's connection, assigned by the driver.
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
    /// Sends the response to this request.
    pub(crate) fn reply(self, body: Result<ResponseBody, Refusal>, effects: &mut impl ReplicaEffects) {
        effects.reply(self.client, Response { id: self.id, body });
    }
}

/// An event for the replica.
#[derive(Debug)]
pub enum ReplicaInput {
    /// One tick of the clock has passed.
    Tick,
    /// A Raft message from a peer.
    Peer {
        /// The sender: the node id from its certificate, and the id of its data directory from its handshake.
        from: Incarnation,
        /// The message.
        message: Message,
    },
    /// The network reports a handshake, the end of a connection, or a peer's message outside of Raft.
    Connection(PeerEvent),
    /// The leader's response to [`send_to_leader`](super::MembershipEffects::send_to_leader).
    LeaderResponded(LeaderResponse),
    /// A probe has found out which node answers at an address. The probe was either requested by
    /// [`probe_address`](super::MembershipEffects::probe_address), or preceded a request to join.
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
    /// The log writer has synced batches, or reports that the disk still responds.
    Durable(LogSyncReport),
    /// The program that embeds the node asks for a compaction of the data directory. The response is the node's status
    /// afterwards.
    Compact {
        /// The request to respond to.
        requester: Requester,
        /// The condition under which the compaction runs.
        condition: CompactCondition,
    },
    /// The log writer has ended the step of [`ReplicaEffects::reclaim_log_space`].
    Reclaimed {
        /// How the step has ended.
        outcome: SpaceReclaimOutcome,
        /// Whether the disk has no space for more log, as in [`ReplicaInput::NoSpace`].
        no_space: bool,
        /// The state of the log's files.
        disk: Box<LogSyncReport>,
    },
    /// Log entries that had been evicted from memory were read back from the disk.
    EvictedRead(Result<Vec<Entry>, EvictedReadError>),
    /// This node's own snapshot has been written under its final name, or could not be written.
    SnapshotWritten(Result<SnapshotId, SnapshotError>),
    /// A leader's snapshot has arrived, is stored under its final name, and has been loaded into a map.
    SnapshotArrived(Box<ReceivedSnapshot>),
    /// Another map in this process has changed the memory or the file descriptors that are left for this map.
    ProcessShareChanged,
    /// A leader's snapshot was refused for lack of disk space.
    SnapshotRefused(RefusedSnapshot),
    /// The transfer of a snapshot to a member ended.
    SnapshotSent {
        /// The receiving member.
        peer: Incarnation,
        /// The snapshot, if it was delivered.
        result: Result<SnapshotId, ()>,
    },
    /// A transfer has found the file of this node's own snapshot damaged or missing.
    SnapshotDamaged(SnapshotId),
    /// A job on the tables has ended.
    Tables(TableEvent),
    /// The disk has run out of space for the log (`true`), or has space again (`false`).
    NoSpace(bool),
    /// A component outside the replica has failed permanently: the node must stop.
    Failed(StopReason),
    /// The node is asked to stop. A leader transfers leadership first: see
    /// [`Replica::is_ready_to_stop`](crate::replica::machine::Replica::is_ready_to_stop).
    BeginShutdown,
    /// The host of a shared map is asked to stop while other processes use the map. The host keeps serving them until
    /// it has finished the work on its tables.
    HandOver,
    /// The node stops: every pending request gets a response.
    Stop,
}

/// The condition under which a requested compaction runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactCondition {
    /// Compact in any case.
    Always,
    /// Compact only if the directory is several times as large as the map needs. Otherwise only delete unused files.
    IfWasteful,
}

/// What the log writer reports after a sync.
#[derive(Debug, Default)]
pub struct LogSyncReport {
    /// The newest fully durable batch, if this sync advanced it.
    pub through: Option<BatchNumber>,
    /// The segment of the log that this sync has completed, if any. Its entries can be read back from the disk.
    pub sealed: Option<Arc<SealedSegment>>,
    /// How long the sync took.
    pub sync_duration: Duration,
    /// Size of the data directory in bytes.
    pub disk_bytes: u64,
    /// The bytes of log that a restart would read, including the records of terms, votes and truncations.
    pub log_bytes: u64,
    /// On a nearly full disk, the bytes that still fit into the log's existing files. `None` if the disk has space for
    /// more files.
    pub log_capacity_bytes: Option<u64>,
    /// Whether the log's next file is ready, or is expected to find space.
    pub expects_spare: bool,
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
    /// The snapshot's file.
    pub snapshot: SnapshotId,
    /// The cluster's configuration at the snapshot's index.
    pub configuration: Arc<Configuration>,
    /// The snapshot's content. If the leader has sent only changes, this map
    /// [lacks](StateMachine::missing_tables_through_index) the older tables, which the member's current map must
    /// supply.
    pub map: StateMachine,
    /// The length of the transfer in bytes, if the pairs were streamed from the leader's tables. `None` if the file
    /// holds all pairs.
    pub streamed_bytes: Option<u64>,
}
