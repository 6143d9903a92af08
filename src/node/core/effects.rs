//! The [`ReplicaHost`] interface, through which a replica has side effects.

mod input;

use std::sync::Arc;
use std::time::Duration;

use raftmap_storage::SpaceReclaimStep;
use raftmap_storage::table::Table;
use raftmap_storage::types::{Batch, ClusterId, NodeId, SnapshotId, Term};

pub use self::input::{ClientId, CompactCondition, LogSyncReport, ReceivedSnapshot, ReplicaInput, Requester};
use super::log::evicted::SegmentJob;
use super::membership::files::{StateFileError, StateFileWrite};
use super::membership::{PeerAdmission, RequestToLeader};
use super::replica::WallClockAnchor;
use super::stop::StopReason;
use super::tables::jobs::TableJob;
use super::tables::memory::{MapUsage, ProcessShare};
use crate::clerk::machine::LentMap;
use crate::kv::{SnapshotImage, StateMachine};
use crate::node::core::cluster_view::ClusterView;
use crate::node::core::transfers::stream::OutgoingSnapshotStream;
use crate::raft::membership::configuration::{Address, Configuration};
use crate::raft::{BatchNumber, Incarnation, Outbound, ReadStamp, SoftState};
use crate::wire::client::Response;
use crate::wire::handshake::PeerNote;
use crate::wire::members::NodeInfo;
use crate::wire::software::LoadedAuthorities;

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
    ReadEvicted(SegmentJob),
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

/// The response to a map's report of its usage.
#[derive(Clone, Copy, Debug)]
pub struct UsageResponse {
    /// What it is left of its process.
    pub share: ProcessShare,
    /// The bytes that other maps keep in the same memory.
    pub others_bytes: u64,
}

impl UsageResponse {
    /// For the only map of a process.
    pub const ALONE: Self = Self { share: ProcessShare::WHOLE, others_bytes: 0 };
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
    /// Gives the in-process client the stamp for its reads. `None` withdraws it: no read that begins afterwards may carry it.
    fn publish_read_stamp(&mut self, stamp: Option<ReadStamp>);
    /// Starts a background job.
    fn start_job(&mut self, job: BackgroundJob);
    /// Lets the snapshot or the merge that is being written pause once, in favour of the log.
    fn request_background_pause(&mut self);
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
    fn store_clock_anchor(&mut self, anchor: &WallClockAnchor) -> Result<bool, StopReason>;
    /// Records that this data directory has lost state that peers remember, so that the next start treats it as damaged.
    fn record_stale_directory(&mut self, why: &str);
}

/// The side effects of [`Membership`](super::membership::Membership). No method may block, except [`store_state_file`](Self::store_state_file) for
/// the few files that it makes durable, and [`rename_cluster`](Self::rename_cluster).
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
    fn store_state_file(&mut self, file: StateFileWrite) -> Result<(), StateFileError>;
    /// Gives the data directory, whose log is empty, another cluster name, durably. `false`: the name is final, as it is by
    /// default, or the disk is full.
    ///
    /// # Errors
    /// The disk has failed, for this reason: the node must stop.
    fn rename_cluster(&mut self, _name: ClusterId) -> Result<bool, String> {
        Ok(false)
    }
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
    /// The time since the machine's boot, including suspension. Read only by a private map.
    fn uptime(&self) -> Option<Duration> {
        None
    }
    /// The bytes received so far of an incoming snapshot, and its length.
    fn snapshot_receive_progress(&self) -> Option<(u64, u64)> {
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
    /// Tells the other maps of the process what this one takes. Theirs arrive as [`ReplicaInput::ProcessShareChanged`].
    fn report_usage(&self, _usage: MapUsage) -> UsageResponse {
        UsageResponse::ALONE
    }
    /// Whether the process is at its limit of open files.
    fn lacks_descriptors(&self) -> bool {
        false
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
    /// Why handshakes with other nodes fail at present, and what to do about it.
    fn failed_handshakes(&self) -> Option<String> {
        None
    }
    /// The CAs of the node's identity.
    fn loaded_authorities(&self) -> LoadedAuthorities {
        LoadedAuthorities::default()
    }
    /// The named counters of the components outside the replica.
    fn counters(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }
}
