//! A replica's inputs, and the [`ReplicaHost`] interface for its side effects.

use std::sync::Arc;
use std::time::Duration;

use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::table::Table;
use raftmap_storage::types::{Batch, Entry, NodeId, SnapshotId, Term};
use raftmap_storage::{Counters, SealedSegment, SpaceReclaimOutcome, SpaceReclaimStep};

use super::log::evicted::SegmentReadOrDropJob;
use super::membership::files::{StateFileContent, StateFileError};
use super::membership::{AddressProbeResult, LeaderResponse, PeerAdmission, PeerEvent, RequestToLeader};
use super::monitor::ClusterView;
use super::replica::WallClockAnchor;
use super::snapshot::stream::OutgoingSnapshotStream;
use super::stop::StopReason;
use super::tables::jobs::{TableEvent, TableJob};
use crate::clerk::machine::LentMap;
use crate::kv::{SessionOwner, SnapshotImage, StateMachine};
use crate::raft::membership::configuration::{Address, Configuration};
use crate::raft::{BatchNumber, EvictedEntriesReadError, Incarnation, Message, Outbound, SoftState};
use crate::wire::client::{Refusal, Request, Response, ResponseBody};
use crate::wire::handshake::PeerNote;
use crate::wire::members::NodeInfo;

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
    pub(super) fn reply(self, body: Result<ResponseBody, Refusal>, host: &mut impl ReplicaEffects) {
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
    /// The leader's response to [`MembershipEffects::send_to_leader`].
    LeaderResponded(LeaderResponse),
    /// Who answers at an address: the result of [`MembershipEffects::probe_address`], or of the probe that precedes a join request.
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
    EvictedRead(Result<Vec<Entry>, EvictedEntriesReadError>),
    /// Our own snapshot is published, or could not be written.
    SnapshotWritten(Result<SnapshotId, SnapshotError>),
    /// A leader's snapshot has arrived, is published under its name and has been read into a map.
    SnapshotArrived(Box<ReceivedSnapshot>),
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
    /// [`Replica::is_ready_to_stop`](super::replica::Replica::is_ready_to_stop).
    BeginShutdown,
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
    pub counters: Counters,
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

/// Slow work that runs outside the replica's task.
#[derive(Debug)]
pub enum BackgroundJob {
    /// Write a snapshot file and report [`ReplicaInput::SnapshotWritten`]. An image with a frozen tree first gets its table.
    WriteSnapshot {
        /// The map to write.
        image: SnapshotImage,
        /// The configuration at that point.
        configuration: Arc<Configuration>,
    },
    /// Send the snapshot to a member and report [`ReplicaInput::SnapshotSent`].
    SendSnapshot {
        /// The member.
        peer: Incarnation,
        /// Our term.
        term: Term,
        /// The file.
        snapshot: SnapshotId,
        /// The tables that it may need, unless it is streamed.
        tables: Vec<Table>,
        /// What is sent with the file. `None`: one file with all pairs is sent.
        stream: Option<Arc<OutgoingSnapshotStream>>,
        /// The configuration at that point.
        configuration: Arc<Configuration>,
    },
    /// Work on the tables of a large map.
    Tables(TableJob),
    /// Drop a map, which is slow for a large one.
    DropMap {
        /// The map that was replaced.
        map: StateMachine,
    },
    /// Any access to sealed segments. Never queued after other jobs: a snapshot may take minutes, and followers wait for the
    /// entries.
    ReadEvicted(SegmentReadOrDropJob),
    /// Hold an image for a client's backup.
    HoldImage {
        /// The request.
        requester: Requester,
        /// The image to hold.
        image: SnapshotImage,
        /// The configuration at that point.
        configuration: Arc<Configuration>,
    },
    /// Respond with a part of a held image.
    SendImagePart {
        /// The request.
        requester: Requester,
        /// Which image.
        image: u64,
        /// Where in its content.
        offset: u64,
    },
    /// Hash an image and respond to the client.
    Digest {
        /// The connection for the response.
        client: ClientId,
        /// The request's id.
        id: u64,
        /// The image to hash.
        image: SnapshotImage,
    },
}

/// What a latency was measured of.
#[derive(Clone, Copy, Debug)]
pub enum LatencyKind {
    /// A write or a transaction, from its arrival at the replica until its entry is applied.
    Write,
    /// A read other than a watch, from its arrival at the replica until it is answered.
    Read,
    /// A sync of the log.
    Sync,
}

/// Everything that a replica needs from outside.
pub trait ReplicaHost: ReplicaEffects + MembershipEffects + HostMeasurements {}

impl<H: ReplicaEffects + MembershipEffects + HostMeasurements> ReplicaHost for H {}

/// The replica's side effects. No method may block, except [`submit_batch_inline`](Self::submit_batch_inline), and
/// [`store_clock_anchor`](Self::store_clock_anchor) for the file that it makes durable.
///
/// No effect has a default, so a host cannot omit one unnoticed.
pub trait ReplicaEffects {
    /// Sends a message to a member, now. It may be lost.
    fn send(&mut self, outbound: Outbound);
    /// Gives a batch to the log writer, in order; answered by [`ReplicaInput::Durable`].
    fn submit_batch(&mut self, number: BatchNumber, batch: Batch);
    /// Like [`submit_batch`](Self::submit_batch), but may block for the sync on a fast disk, which saves two thread switches.
    fn submit_batch_inline(&mut self, number: BatchNumber, batch: Batch);
    /// Gives the log writer a step of a compaction; answered by [`ReplicaInput::Reclaimed`].
    fn reclaim_log_space(&mut self, step: SpaceReclaimStep);
    /// Responds to a client. The response is lost if the client has disconnected.
    fn reply(&mut self, client: ClientId, response: Response);
    /// As [`reply`](Self::reply) for each response, in order.
    fn reply_all(&mut self, responses: Vec<(ClientId, Response)>);
    /// Lends the map to the in-process client, in place of any earlier loan. `None` withdraws it: no read that begins afterwards
    /// may see it.
    fn lend_map(&mut self, lent: Option<LentMap>);
    /// Starts a background job.
    fn start_job(&mut self, job: BackgroundJob);
    /// Lets the snapshot or the merge that is being written pause once, in favour of the log.
    fn request_snapshot_or_merge_pause(&mut self);
    /// Role, term or leader changed.
    fn publish_soft_state(&mut self, state: SoftState);
    /// A new configuration is in effect, committed or not: its revoked keys are refused from now on.
    fn publish_configuration(&mut self, configuration: &Arc<Configuration>);
    /// The leader or the configuration may have changed.
    fn publish_cluster_view(&mut self, view: ClusterView);
    /// Makes the relation of log time to the wall clock durable. `false`: the disk is full.
    ///
    /// # Errors
    /// The disk has failed.
    fn store_clock_anchor(&mut self, anchor: WallClockAnchor) -> Result<bool, StopReason>;
    /// Records that this data directory has lost state that peers remember, so that the next start treats it as damaged.
    fn record_stale_directory(&mut self, why: &str);
}

/// The side effects of [`Membership`](super::membership::Membership). No method may block, except [`store_state_file`](Self::store_state_file) for
/// the few files that it makes durable.
pub trait MembershipEffects {
    /// Handshakes are answered from this admission from now on, and its addresses are dialled.
    fn publish_handshake_admission_state(&mut self, admission: &Arc<PeerAdmission>);
    /// Sends a note to a connected member whose handshake had an extension. It is lost only with the connection.
    fn send_peer_control_message(&mut self, to: NodeId, note: PeerNote);
    /// Closes the connection to a member, and sends it the reason.
    fn disconnect(&mut self, peer: NodeId, why: &str);
    /// Ends all connections to members, so that each gets a new handshake.
    fn reconnect_peers(&mut self);
    /// Sends a request to the current leader. The response, if any, arrives as [`ReplicaInput::LeaderResponded`].
    fn send_to_leader(&mut self, question: RequestToLeader);
    /// Dials an address, to find out who answers there. The result arrives as [`ReplicaInput::ProbeFinished`].
    fn probe_address(&mut self, address: Address);
    /// Writes one of the files beside the log.
    ///
    /// # Errors
    /// A file that must be durable on return was not written.
    fn store_state_file(&mut self, file: StateFileContent) -> Result<(), StateFileError>;
    /// Deletes the files that a repair has quarantined.
    fn delete_quarantine(&mut self);
}

/// Measurements of the machine and of the components outside the replica. No method may block. By default nothing is known.
pub trait HostMeasurements {
    /// The free bytes on the disk, if they can be found out.
    fn free_bytes(&self) -> Option<u64> {
        None
    }
    /// The number of reads that lent maps have served, for metrics only.
    fn lent_map_read_count(&self) -> u64 {
        0
    }
    /// Milliseconds since 1970. Read only by a private map whose TTLs run by the wall clock.
    fn wall_clock_ms(&self) -> Option<u64> {
        None
    }
    /// The bytes received so far of an incoming snapshot, and its length.
    fn snapshot_bytes_received_and_total(&self) -> Option<(u64, u64)> {
        None
    }
    /// Whether this configuration keeps working once the key is revoked. The error says why not.
    fn check_revocation(&self, _key: [u8; 32], _configuration: &Configuration) -> Result<(), String> {
        Ok(())
    }
    /// Bytes of memory that this node may use now, if there is a limit. Polled every few seconds.
    fn usable_memory(&self) -> Option<u64> {
        None
    }
    /// The host's monotonic clock, for metrics only.
    fn monotonic_time(&self) -> Duration {
        Duration::ZERO
    }
    /// Records a latency, for metrics only.
    fn record_latency(&mut self, _what: LatencyKind, _took: Duration) {}
    /// The part of the node info that comes from outside the replica.
    fn node_info(&self) -> NodeInfo {
        NodeInfo::default()
    }
    /// The named counters of the components outside the replica.
    fn counters(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }
}
