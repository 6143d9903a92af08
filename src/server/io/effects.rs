//! The replica's effects in a real node.
//!
//! The replica does no I/O itself. It acts and measures through the three traits in
//! [`replica::effects`](crate::replica::effects), which document each method. The simulator implements those traits
//! with models. This module implements them by passing each call on to the network, the log's thread, a background job
//! or a file.
//!
//! The methods use these terms:
//!
//! - For a [private map](crate::Node::open), the effects on other members do nothing.
//! - The client in this process reads the [lent map](crate::kv::LentMap) without asking the replica.
//! - The [read stamp](crate::raft::stamp) and the lent map are both published in `shared.shelf`.
//! - The *admission* is the set of rules by which the network accepts peers.
//! - The *quarantine* is the subdirectory `damaged/`, which holds a node's old files while the node is rebuilt.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raftmap_net::PeerTransport;
use raftmap_storage::SpaceReclaimStep;
use raftmap_storage::fs::Fs;
use raftmap_storage::table::DiskUsage;
use raftmap_storage::types::{Batch, ClusterId, NodeId};
use tokio::sync::{mpsc, watch};

use super::clocks::MachineClocks;
use super::peers::PeerSender;
use super::process::{self, ProcessRegistration};
use super::reachability::AddressProber;
use super::state_files::StateFiles;
use crate::kv::KeyEffect;
use crate::kv::LentMap;
use crate::raft::membership::configuration::{Address, Configuration};
use crate::raft::{BatchNumber, Leadership, Outbound, ReadStamp, SoftState};
use crate::replica::cluster_view::ClusterView;
use crate::replica::effects::{MeasurementEffects, MembershipEffects, ReplicaEffects, UsageResponse};
use crate::replica::machine::{BackgroundJob, ClientId, LatencyKind};
use crate::replica::membership::files::{StateFileError, StateFileWrite};
use crate::replica::membership::revocation;
use crate::replica::membership::{PeerAdmission, RequestToLeader};
use crate::replica::tables::memory::MapUsage;
use crate::server::io::cluster_name::ClusterName;
use crate::server::io::jobs::JobSender;
use crate::server::io::log_threads::LogWriterHandle;
use crate::server::io::memory;
use crate::server::io::node_state::{SharedNodeState, lock};
use crate::server::io::snapshot::receive::{SnapshotProgressGauge, SnapshotReceiveProgress};
use crate::wire::client::Response;
use crate::wire::footprint::RESIDENT_MEMORY_GAUGE;
use crate::wire::hello::MemberHello;
use crate::wire::members::NodeInfo;
use crate::wire::notes::{ClockReading, PeerNote};
use crate::wire::protocol::PROTOCOL;
use crate::wire::software::LoadedAuthorities;

/// The free bytes below which a disk that copies on write counts as full. An overwrite also takes blocks of metadata.
const VOTE_FREE_BYTES_MIN: u64 = 1 << 20;

/// The handles through which the replica of a real node reaches the outside world.
pub(crate) struct ProductionEffects<F: Fs> {
    /// Sends to other members. `None` for a private map.
    pub(crate) peers: Option<PeerSender>,
    /// Passes batches of entries to the thread that writes the log.
    pub(crate) writer: LogWriterHandle<F>,
    /// What the node's threads share, such as the inbox and the connected clients.
    pub(crate) shared: Arc<SharedNodeState>,
    /// Passes slow work, such as snapshots, to background threads.
    pub(crate) jobs: JobSender,
    /// Publishes the node's role, term and leader to the other threads.
    pub(crate) soft_state: watch::Sender<SoftState>,
    /// Publishes the leader and the members to the node's monitors.
    pub(crate) views: watch::Sender<ClusterView>,
    /// The small files beside the log.
    pub(crate) files: StateFiles<F>,
    /// Whether the file system of a member may need a free block even to overwrite one.
    pub(crate) copies_on_write: bool,
    /// The queue of requests to the leader: see [`leader_client`](super::leader_client).
    pub(crate) leader_requests: mpsc::Sender<RequestToLeader>,
    /// Finds out who answers at an address. `None` for a private map.
    pub(crate) reachability: Option<Arc<AddressProber>>,
    /// The machine's clocks.
    pub(crate) clocks: MachineClocks,
    /// The origin of the monotonic clock for metrics.
    pub(crate) started: Instant,
    /// What this node tells its peers about itself in a handshake.
    pub(crate) hello: MemberHello,
    /// The current name of the cluster. `hello` has the name from the node's start, which may have changed since.
    pub(crate) cluster_name: ClusterName,
    /// The progress of an incoming snapshot.
    pub(crate) receive_progress: SnapshotProgressGauge,
    /// The configured memory limit in bytes. See [`NodeOptions::memory`](crate::server::NodeOptions::memory).
    pub(crate) memory: Option<u64>,
    /// The usable memory in bytes that the node's start has measured. The first poll takes this value instead of
    /// measuring again.
    pub(crate) memory_at_start: Cell<Option<u64>>,
    /// This map's entry among the maps that divide the process's memory. `None` if the node was opened with explicit
    /// sizes.
    pub(crate) registration: Option<ProcessRegistration>,
}

impl<F: Fs> ProductionEffects<F> {
    /// Returns the connections to other members, or `None` for a private map.
    fn network(&self) -> Option<&PeerTransport> {
        self.peers.as_ref().map(|sender| &*sender.peers)
    }
}

impl<F: Fs> ReplicaEffects for ProductionEffects<F> {
    fn send(&mut self, outbound: Outbound) {
        if let Some(peers) = &self.peers {
            peers.send(&outbound);
        }
    }

    fn submit_batch(&mut self, number: BatchNumber, batch: Batch) {
        self.writer.submit(number, batch);
    }

    fn submit_batch_inline(&mut self, number: BatchNumber, batch: Batch) {
        self.writer.submit_inline(number, batch);
    }

    fn reclaim_log_space(&mut self, step: SpaceReclaimStep) {
        self.writer.reclaim(step);
    }

    fn reply(&mut self, client: ClientId, response: Response) {
        self.shared.clients.reply(client, response);
    }

    fn reply_all(&mut self, responses: Vec<(ClientId, Response)>) {
        self.shared.clients.reply_all(responses);
    }

    fn lend_map(&mut self, lent: Option<LentMap>) {
        match self.shared.views.get() {
            Some(views) => views.lend(lent),
            None => self.shared.shelf.set_lent_map(lent),
        }
    }

    #[inline]
    fn announce_change(&mut self, index: u64, key: &[u8], effect: KeyEffect<'_>) {
        if let Some(views) = self.shared.views.get() {
            views.on_key_changed(index, key, effect);
        }
    }

    fn publish_read_stamp(&mut self, stamp: Option<ReadStamp>) {
        self.shared.shelf.set_read_stamp(stamp);
    }

    fn publish_leaderships(&mut self, leaderships: &Arc<[Leadership]>) {
        self.shared.set_leaderships(leaderships);
    }

    fn start_job(&mut self, job: BackgroundJob) {
        self.jobs.start(job);
    }

    fn request_background_pause(&mut self) {
        self.jobs.pause_snapshot();
    }

    fn publish_soft_state(&mut self, state: SoftState) {
        tracing::info!(
            term = %state.term,
            role = ?state.role,
            leader = ?state.leader,
            "role"
        );
        self.soft_state.send_replace(state);
    }

    fn publish_configuration(&mut self, configuration: &Arc<Configuration>) {
        // The network needs only the configuration's revoked keys, which it refuses from here on.
        if let Some(peers) = self.network() {
            peers.revoke(&configuration.revoked);
        }
    }

    fn publish_cluster_view(&mut self, view: ClusterView) {
        if *self.views.borrow() != view {
            self.views.send_replace(view);
        }
    }

    fn record_stale_directory(&mut self, why: &str) {
        self.files.record_stale_directory(why);
    }
}

impl<F: Fs> MembershipEffects for ProductionEffects<F> {
    fn publish_handshake_admission_state(&mut self, admission: &Arc<PeerAdmission>) {
        self.shared.set_admission(admission);
        if let Some(peers) = self.network() {
            set_dial_addresses(peers, admission);
        }
    }

    fn send_peer_control_message(&mut self, to: NodeId, note: PeerNote) {
        if let Some(peers) = &self.peers {
            peers.send_peer_control_message(to, &note);
        }
    }

    fn disconnect(&mut self, peer: NodeId, why: &str) {
        if let Some(peers) = self.network() {
            peers.disconnect(peer.0, why);
        }
    }

    fn send_to_leader(&mut self, request: RequestToLeader) {
        let _asked_again_in_a_second = self.leader_requests.try_send(request);
    }

    fn probe_address(&mut self, address: Address) {
        if let Some(reachability) = &self.reachability {
            reachability.probe(address, || {});
        }
    }

    fn store_state_file(&mut self, file: StateFileWrite) -> Result<(), StateFileError> {
        match file {
            // These must be written on return. All others are written in the background.
            StateFileWrite::Cluster(_)
            | StateFileWrite::Fenced(_)
            | StateFileWrite::Restored(_)
            | StateFileWrite::Boot { .. }
            | StateFileWrite::Acknowledged(_) => {
                return self.files.store(&file);
            }
            // `COMMIT` names an entry that is known to be committed. A private map skips the sync of that file: no
            // other member can ask it to truncate its log, so the file only helps a restore.
            StateFileWrite::Commit { mark, .. } if self.peers.is_none() => {
                self.jobs.store_state_file(StateFileWrite::Commit { mark, sync: false });
            }
            StateFileWrite::Commit { .. }
            | StateFileWrite::Peers(_)
            | StateFileWrite::Scrub(_)
            | StateFileWrite::RemoveClock
            | StateFileWrite::ChangedKeys(_)
            | StateFileWrite::Witnessed(_)
            | StateFileWrite::Leaderships(_) => self.jobs.store_state_file(file),
        }
        Ok(())
    }

    fn rename_cluster(&mut self, name: ClusterId) -> Result<bool, String> {
        self.cluster_name.change(name, || self.files.store_cluster_name(name))
    }

    fn delete_quarantine(&mut self) {
        let files = self.files.clone();
        // Nothing waits for the deletion. If no thread can be started, the node's next start deletes the files.
        let _detached = raftmap_process::threads::spawn("raftmap-unlink", move || files.delete_quarantine());
    }

    fn keep_quarantine(&mut self) {
        self.files.keep_quarantine();
    }
}

impl<F: Fs> MeasurementEffects for ProductionEffects<F> {
    fn may_lack_space_to_vote(&self, free_bytes: u64) -> bool {
        self.copies_on_write && free_bytes < VOTE_FREE_BYTES_MIN
    }

    fn read_disk(&self) -> Option<DiskUsage> {
        self.files.read_disk()
    }

    fn lent_map_read_count(&self) -> u64 {
        self.shared.shelf.reads_served()
    }

    fn read_clocks(&self) -> Option<ClockReading> {
        Some(self.clocks.read())
    }

    fn snapshot_receive_progress(&self) -> Option<(u64, u64)> {
        self.receive_progress
            .read()
            .map(|SnapshotReceiveProgress { received_bytes, total_bytes }| (received_bytes, total_bytes))
    }

    fn check_revocation(&self, key: [u8; 32], configuration: &Configuration) -> Result<(), String> {
        let Some(peers) = self.network() else { return Ok(()) };
        if peers.is_authority_key(raftmap_net::Fingerprint(key)) {
            return Err(revocation::SECRET_CANNOT_BE_REVOKED.into());
        }
        revocation::check_revocation(key, configuration, peers.own_key(), &peers.keys())
    }

    fn usable_memory(&self) -> Option<u64> {
        // Only the first call finds the value from the start.
        if let Some(usable) = self.memory_at_start.take() {
            return Some(usable);
        }

        let usable = memory::usable_memory(self.memory)?;
        // Without the option `memory`, the map counts on all of the process's memory.
        if self.memory.is_none() {
            memory::warn_if_nearly_full(usable);
        }
        Some(usable)
    }

    fn report_usage(&self, usage: MapUsage) -> UsageResponse {
        let response = self
            .registration
            .as_ref()
            .map_or(UsageResponse::ALONE, |registration| registration.report(usage));
        if let Some(views) = self.shared.views.get() {
            views
                .set_memory(usage.memory_bytes.min(response.share.memory_bytes) / response.share.maps.max(1));
        }
        response
    }

    fn lacks_descriptors(&self) -> bool {
        process::lacks_descriptors()
    }

    fn monotonic_time(&self) -> Duration {
        self.started.elapsed()
    }

    fn record_latency(&mut self, kind: LatencyKind, took: Duration) {
        self.shared.latency_histograms.histogram_for(kind).record(took);
    }

    fn node_info(&self) -> NodeInfo {
        NodeInfo { disk: self.hello.disk, ..lock(&self.shared.node_info).clone() }
    }

    fn failed_handshakes(&self) -> Option<String> {
        self.network()?.describe_failed_handshakes()
    }

    fn loaded_authorities(&self) -> LoadedAuthorities {
        lock(&self.shared.authorities).clone()
    }

    fn counters(&self) -> Vec<(&'static str, u64)> {
        let mut counters =
            self.network().map_or_else(PeerTransport::zeroed_counters, PeerTransport::counters);
        counters.extend(self.shared.inbox.queue_counters());
        counters.extend(self.shared.clients.refusal_counts_by_kind());

        let SnapshotReceiveProgress { received_bytes, total_bytes } =
            self.receive_progress.read().unwrap_or_default();
        counters.extend([
            ("node_release", build_version_as_number()),
            ("node_boot", self.hello.boot),
            ("node_speaks", PROTOCOL.into()),
            // The progress of an incoming snapshot, which "fills" the node.
            ("node_filled_bytes_now", received_bytes),
            ("node_fill_bytes_now", total_bytes),
        ]);

        if let Some(bytes) = memory::resident_memory() {
            counters.push((RESIDENT_MEMORY_GAUGE, bytes));
        }

        counters
    }
}

/// Returns this build's version as one number, with three decimal digits for each part: 0.3.1 is 3001.
fn build_version_as_number() -> u64 {
    let parts =
        [env!("CARGO_PKG_VERSION_MAJOR"), env!("CARGO_PKG_VERSION_MINOR"), env!("CARGO_PKG_VERSION_PATCH")];
    parts.iter().fold(0, |number, part| number * 1_000 + part.parse().unwrap_or(0))
}

/// Tells the network at which addresses to dial each member.
pub(crate) fn set_dial_addresses(peers: &PeerTransport, admission: &PeerAdmission) {
    let members = admission.addresses_to_dial().into_iter();
    let addresses_by_id = members
        .map(|(id, addresses)| (id.0, addresses.iter().map(|address| address.as_str().into()).collect()));
    peers.set(addresses_by_id.collect());
}
