//! The boundary between a replica and the outside world.
//!
//! The replica is a state machine without I/O. Its [driver](crate::replica::machine) feeds it one [`ReplicaInput`] at a
//! time. The replica acts by calling its *effects*, three traits that the driver implements:
//!
//! - [`ReplicaEffects`] sends messages, writes the log, responds to clients and starts background jobs.
//! - [`MembershipEffects`] manages the connections to other members, and the small files beside the log.
//! - [`MeasurementEffects`] reads clocks, and measures the disk and the memory.
//!
//! Almost no effect waits for its result. For example, the replica starts a [`BackgroundJob::WriteSnapshot`], handles
//! other inputs, and later receives [`ReplicaInput::SnapshotWritten`].

mod input;

use std::sync::Arc;
use std::time::Duration;

use raftmap_storage::SpaceReclaimStep;
use raftmap_storage::table::{DiskUsage, Table};
use raftmap_storage::types::{Batch, ClusterId, NodeId, SnapshotId, Term};

pub use self::input::{ClientId, CompactCondition, LogSyncReport, ReceivedSnapshot, ReplicaInput, Requester};
use super::log::evicted::SegmentJob;
use super::membership::files::{StateFileError, StateFileWrite};
use super::membership::{PeerAdmission, RequestToLeader};
use super::tables::jobs::TableJob;
use super::tables::memory::{MapUsage, ProcessShare};
use crate::kv::LentMap;
use crate::kv::{KeyEffect, SnapshotImage, StateMachine};
use crate::raft::membership::configuration::{Address, Configuration};
use crate::raft::{BatchNumber, Incarnation, Leadership, Outbound, ReadStamp, SoftState};
use crate::replica::cluster_view::ClusterView;
use crate::replica::transfers::stream::OutgoingSnapshotStream;
use crate::wire::client::Response;
use crate::wire::members::NodeInfo;
use crate::wire::notes::{ClockReading, PeerNote};
use crate::wire::software::LoadedAuthorities;

/// Slow work that runs outside the replica's task. An *image* is a copy of the map at one log index, which later writes
/// do not change.
#[derive(Debug)]
pub enum BackgroundJob {
    /// Write a snapshot file, and report [`ReplicaInput::SnapshotWritten`]. For a map with tables, the job first writes
    /// the image's frozen changes as a table.
    WriteSnapshot {
        /// The map to write.
        image: SnapshotImage,
        /// The cluster's configuration at the image's index.
        configuration: Arc<Configuration>,
    },
    /// Send a snapshot to a member, and report [`ReplicaInput::SnapshotSent`].
    SendSnapshot {
        /// The receiving member.
        peer: Incarnation,
        /// This leader's term.
        term: Term,
        /// The snapshot's file.
        snapshot: SnapshotId,
        /// The tables from which the job may have to build a file with all pairs. Empty if `stream` is set.
        tables: Vec<Table>,
        /// The stream of records from tables that is sent with the file. `None` if one file with all pairs is sent.
        stream: Option<Arc<OutgoingSnapshotStream>>,
        /// The cluster's configuration at the snapshot's index.
        configuration: Arc<Configuration>,
    },
    /// Work on the map's [tables](crate::replica::tables).
    Tables(TableJob),
    /// Drop a map, which is slow for a large one.
    DropMap {
        /// The map that was replaced.
        map: StateMachine,
    },
    /// Read or close sealed segments of the log. This job must never queue behind other jobs, because a snapshot may
    /// take minutes, while followers wait for the entries.
    ReadEvicted(SegmentJob),
    /// Hold an image from which a client reads a backup.
    HoldImage {
        /// The request to respond to.
        requester: Requester,
        /// The image to hold.
        image: SnapshotImage,
        /// The cluster's configuration at the image's index.
        configuration: Arc<Configuration>,
    },
    /// Respond to a client with a part of an image that is held for a backup.
    SendImagePart {
        /// The request to respond to.
        requester: Requester,
        /// The id of the held image.
        image: u64,
        /// The byte offset of the part in the image's content.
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

/// The kind of operation whose latency was measured.
#[derive(Clone, Copy, Debug)]
pub enum LatencyKind {
    /// A write or a transaction, from its arrival at the replica until its entry is applied.
    Write,
    /// A read other than a watch, from its arrival at the replica until it is answered.
    Read,
    /// A sync of the log.
    Sync,
}

/// The response to [`MeasurementEffects::report_usage`]: what the other maps of the process leave to this map.
#[derive(Clone, Copy, Debug)]
pub struct UsageResponse {
    /// The part of the process's memory and file descriptors that this map may use.
    pub share: ProcessShare,
    /// The bytes that other maps keep in the same memory.
    pub others_bytes: u64,
}

impl UsageResponse {
    /// The response for the only map of a process.
    pub const ALONE: Self = Self { share: ProcessShare::WHOLE, others_bytes: 0 };
}

/// The *environment* of a replica is everything that it needs from its driver: all three traits of effects.
pub trait ReplicaEnvironment: ReplicaEffects + MembershipEffects + MeasurementEffects {}

impl<E: ReplicaEffects + MembershipEffects + MeasurementEffects> ReplicaEnvironment for E {}

/// The replica's side effects. No method may block, except [`submit_batch_inline`](Self::submit_batch_inline).
///
/// No method has a default, so a driver cannot omit an effect unnoticed.
pub trait ReplicaEffects {
    /// Sends a Raft message to a member at once. The message may be lost.
    fn send(&mut self, outbound: Outbound);

    /// Queues a batch for the log writer. Batches are written in order, and [`ReplicaInput::Durable`] reports their
    /// sync.
    fn submit_batch(&mut self, number: BatchNumber, batch: Batch);

    /// Submits a batch like [`submit_batch`](Self::submit_batch), but may write and sync it on the calling thread if
    /// the disk is fast. That saves two thread switches.
    fn submit_batch_inline(&mut self, number: BatchNumber, batch: Batch);

    /// Asks the log writer for one step of freeing disk space. [`ReplicaInput::Reclaimed`] reports the result.
    fn reclaim_log_space(&mut self, step: SpaceReclaimStep);

    /// Responds to a client. The response is lost if the client has disconnected.
    fn reply(&mut self, client: ClientId, response: Response);

    /// Sends several responses in order, each as by [`reply`](Self::reply).
    fn reply_all(&mut self, responses: Vec<(ClientId, Response)>);

    /// Lends a clone of the map to the client in this process, which then reads the clone without asking the replica.
    /// The clone replaces any earlier clone. `None` withdraws the loan: no read that begins afterwards may see the
    /// earlier clone.
    fn lend_map(&mut self, lent: Option<LentMap>);

    /// Announces that the write at `index` has changed `key`. This comes before any loan or response shows the change.
    fn announce_change(&mut self, index: u64, key: &[u8], effect: KeyEffect<'_>);

    /// Gives the client in this process a *stamp* to attach to its reads: this follower's term and disk id, which save
    /// the leader a round of heartbeats. `None` withdraws the stamp: no read that begins afterwards may carry it.
    fn publish_read_stamp(&mut self, stamp: Option<ReadStamp>);

    /// Publishes the leaderships that each remote client must be told before its next response. A driver without threads
    /// can ask the replica instead.
    fn publish_leaderships(&mut self, _leaderships: &Arc<[Leadership]>) {}

    /// Starts a background job.
    fn start_job(&mut self, job: BackgroundJob);

    /// Makes the job that is writing a snapshot or a merge pause once, to leave the disk to the log.
    fn request_background_pause(&mut self);

    /// Announces that this node's role, its term or its leader has changed.
    fn publish_soft_state(&mut self, state: SoftState);

    /// Announces that a new configuration is in effect, whether committed or not. The keys that it revokes must be
    /// refused from here on.
    fn publish_configuration(&mut self, configuration: &Arc<Configuration>);

    /// Announces the leader and the members, which may have changed.
    fn publish_cluster_view(&mut self, view: ClusterView);

    /// Records that this data directory has lost state that peers remember, so that the next start treats the directory
    /// as damaged.
    fn record_stale_directory(&mut self, why: &str);
}

/// The side effects of [`Membership`](super::membership::Membership). No method may block, except
/// [`rename_cluster`](Self::rename_cluster), and [`store_state_file`](Self::store_state_file) for the few files that
/// must be durable on return.
pub trait MembershipEffects {
    /// Replaces the state from which the network decides which peers to admit in a handshake, and which addresses to
    /// dial.
    fn publish_handshake_admission_state(&mut self, admission: &Arc<PeerAdmission>);

    /// Sends a note, a message outside of Raft, to a connected member whose handshake had the extension for notes. The
    /// note is lost only if the connection is.
    fn send_peer_control_message(&mut self, to: NodeId, note: PeerNote);

    /// Closes the connection to a member, and sends that member the reason.
    fn disconnect(&mut self, peer: NodeId, why: &str);

    /// Sends a request to the current leader. The response, if any, arrives as [`ReplicaInput::LeaderResponded`].
    fn send_to_leader(&mut self, question: RequestToLeader);

    /// Dials an address, to find out who answers there. The result arrives as [`ReplicaInput::ProbeFinished`].
    fn probe_address(&mut self, address: Address);

    /// Writes one of the small state files beside the log.
    ///
    /// # Errors
    /// A file that must be durable on return was not written.
    fn store_state_file(&mut self, file: StateFileWrite) -> Result<(), StateFileError>;

    /// Durably changes the cluster name of the data directory, whose log must be empty. Returns `false` if the disk is
    /// full, or if the name cannot be changed, which is the default.
    ///
    /// # Errors
    /// The disk has failed, and the node must stop. The error gives the reason.
    fn rename_cluster(&mut self, _name: ClusterId) -> Result<bool, String> {
        Ok(false)
    }

    /// Deletes the files that were set aside when a corrupt or stale data directory was rebuilt.
    fn delete_quarantine(&mut self);

    /// Marks those files as needed, so that no later rebuild replaces them.
    fn keep_quarantine(&mut self) {}
}

/// Measurements of the machine and of the components outside the replica. No method may block. The default methods
/// report that nothing is known.
pub trait MeasurementEffects {
    /// Returns whether a disk with `free_bytes` may have no space for a vote even in the log's files, because it copies
    /// on write.
    fn may_lack_space_to_vote(&self, _free_bytes: u64) -> bool {
        false
    }

    /// Returns the size and the free space of the disk, or `None` if they are unknown. A disk may be slow to answer, so
    /// only a node without peers calls this.
    fn read_disk(&self) -> Option<DiskUsage> {
        None
    }

    /// Returns the number of reads that were served from maps lent by [`ReplicaEffects::lend_map`], for metrics only.
    fn lent_map_read_count(&self) -> u64 {
        0
    }

    /// Returns what the machine's clocks show.
    fn read_clocks(&self) -> Option<ClockReading> {
        None
    }

    /// Returns the bytes received so far and the total length of an incoming snapshot, or `None` if no snapshot is
    /// arriving.
    fn snapshot_receive_progress(&self) -> Option<(u64, u64)> {
        None
    }

    /// Checks that the cluster with this configuration keeps working once the key is revoked. The error explains why it
    /// would not.
    fn check_revocation(&self, _key: [u8; 32], _configuration: &Configuration) -> Result<(), String> {
        Ok(())
    }

    /// Returns the bytes of memory that this node may use, or `None` if there is no limit. The replica polls this every
    /// few seconds.
    fn usable_memory(&self) -> Option<u64> {
        None
    }

    /// Tells the other maps of the process how much memory this map uses, and returns what is left for this map. If
    /// another map's report changes that, [`ReplicaInput::ProcessShareChanged`] arrives.
    fn report_usage(&self, _usage: MapUsage) -> UsageResponse {
        UsageResponse::ALONE
    }

    /// Returns whether the process is at its limit of open files.
    fn lacks_descriptors(&self) -> bool {
        false
    }

    /// Returns the time of the driver's monotonic clock, for metrics only.
    fn monotonic_time(&self) -> Duration {
        Duration::ZERO
    }

    /// Records a latency, for metrics only.
    fn record_latency(&mut self, _what: LatencyKind, _took: Duration) {}

    /// Returns the part of the node's description that comes from outside the replica.
    fn node_info(&self) -> NodeInfo {
        NodeInfo::default()
    }

    /// Returns why handshakes with other nodes are failing, and what to do about it. Returns `None` if they are not
    /// failing.
    fn failed_handshakes(&self) -> Option<String> {
        None
    }

    /// Returns the certificate authorities that the node has loaded.
    fn loaded_authorities(&self) -> LoadedAuthorities {
        LoadedAuthorities::default()
    }

    /// Returns the name and the value of each counter of the components outside the replica.
    fn counters(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }
}
