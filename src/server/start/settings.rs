//! Translates a node's options and sizes into the settings of its parts: the Raft core, the replica, and the
//! [hello](crate::wire::hello).
//!
//! The *log's bound* is the option `max_raft_state`. A snapshot is taken before the log reaches its bound, and the log
//! never grows beyond twice the bound.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use raftmap_storage::Wal;
use raftmap_storage::fs::Fs;
use raftmap_storage::types::{DiskId, NodeId};

use super::bootstrap::{bootstrap_error, describe_settings};
use super::sizes::NodeSizeLimits;
use crate::clerk::KeptList;
use crate::kv::Limits;
use crate::raft::entry::BootstrapEntry;
use crate::raft::membership::configuration::ClusterUuid;
use crate::raft::{NodeRunId, RaftConfig};
use crate::replica::machine::ReplicaConfig;
use crate::replica::membership::{LocalHandshake, MembershipSettings, NewCluster};
use crate::replica::sizes::entry_payload_max;
use crate::replica::ticks::{RAFT_TICK, duration_to_ticks};
use crate::server::StartError;
use crate::server::options::{NodeOptions, Repair};
use crate::wire::hello::{MemberHello, NodeProcess};

/// The number of segments by which the log's data on disk may exceed twice the log's bound before it triggers a
/// snapshot. A compaction deletes only whole segments, so it may leave this much behind.
const LOG_SLACK_SEGMENTS: u64 = 4;

/// The log's peak size, as a multiple of its bound.
pub(super) const LOG_PEAK_TO_BOUND_RATIO: u64 = 2;

/// Returns the settings of the replica.
pub(super) fn replica_config(options: &NodeOptions, sizes: &NodeSizeLimits) -> ReplicaConfig {
    let max_raft_state = options.config.max_raft_state;
    let log_peak_bytes = max_raft_state.unwrap_or(0).saturating_mul(LOG_PEAK_TO_BOUND_RATIO);

    ReplicaConfig {
        max_raft_state,
        log_growth: options.log_growth,
        log_bytes_max: log_peak_bytes.saturating_add(LOG_SLACK_SEGMENTS * sizes.log.segment_bytes),
        // A read-only map must not compact, because its snapshot would stay in memory.
        shrink_threshold_bytes: if options.is_read_only() { u64::MAX } else { sizes.shrink_threshold_bytes },
        first_segment_bytes: sizes.first_segment_bytes,
        log_floor_bytes: sizes.log_floor_bytes(),
        addresses: members_with_ip_addresses(options),
        pending_max: sizes.pending_requests,
        writes_before_batching: sizes.writes_before_batching,
        history_bytes: sizes.history_bytes,
        tail_bytes: sizes.tail_bytes,
        uncommitted_bytes: sizes.uncommitted_bytes,
        read_snapshots: options.kind.read_snapshot_limits(sizes.read_snapshots),
        kept_states: Some(Arc::new(KeptList::default())),
        tables: sizes.tables,
        no_lead: options.no_lead,
        scrub_period: (!options.is_read_only()).then_some(options.scrub_period),
        repair_enabled: options.repair == Repair::Auto,
    }
}

/// Returns the members that have IP addresses rather than host names.
fn members_with_ip_addresses(options: &NodeOptions) -> BTreeMap<NodeId, SocketAddr> {
    options.members().into_iter().filter_map(|(id, address)| Some((id, address.socket()?))).collect()
}

/// Returns the settings of the Raft core. `disk` identifies the data directory, `start` identifies this run of the
/// node, and `seed` randomizes the election timeouts.
pub(super) fn raft_config(
    options: &NodeOptions,
    limits: &Limits,
    sizes: &NodeSizeLimits,
    disk: DiskId,
    start: NodeRunId,
    seed: u64,
) -> RaftConfig {
    let config = &options.config;
    let timing = &config.timing;

    RaftConfig {
        id: NodeId(config.id),
        disk,
        start,
        addresses: options.members(),
        tick_ms: RAFT_TICK.as_millis() as u64,
        election_ticks: (duration_to_ticks(timing.election_min), duration_to_ticks(timing.election_max)),
        startup_wait_ticks: duration_to_ticks(options.startup_wait),
        wait_unit_ticks: options.wait_unit_ticks(),
        heartbeat_ticks: duration_to_ticks(timing.heartbeat).max(1),
        append_bytes_max: sizes.append_bytes,
        append_entries_max: sizes.append_entries,
        inflight_appends_max: sizes.inflight_appends,
        inflight_bytes_max: sizes.inflight_bytes,
        uncommitted_bytes_max: sizes.uncommitted_bytes,
        log_bytes_max: config.max_raft_state.map(|bound| bound.saturating_mul(LOG_PEAK_TO_BOUND_RATIO)),
        payload_max: entry_payload_max(limits),
        tail_bytes: sizes.tail_bytes,
        seed,
    }
}

/// Returns the hello for this run. `boot` is the number of starts from this data directory. `bootstrap` is the
/// bootstrap entry, whose hash lets peers check that they were created with the same settings.
pub(super) fn initial_hello<F: Fs>(
    options: &NodeOptions,
    wal: &Wal<F>,
    boot: u64,
    bootstrap: &BootstrapEntry,
    limits: &Limits,
    entropy: &RunEntropy,
) -> Result<MemberHello, StartError> {
    let process = NodeProcess { id: entropy.process_id, address: options.advertised_address() };
    Ok(MemberHello {
        declines_leadership: options.no_lead,
        bootstrap: bootstrap.hash().map_err(bootstrap_error)?,
        settings_text: describe_settings(&bootstrap.voters, limits),
        ..MemberHello::new(bootstrap.cluster, NodeId(options.config.id), wal.disk_id(), boot, process)
    })
}

/// Returns the settings of the replica's membership logic, which admits peers, and bootstraps or joins a cluster.
/// `bootstrap` has the limits of the cluster that the node may bootstrap.
pub(super) fn membership_settings(
    options: &NodeOptions,
    hello: MemberHello,
    bootstrap: BootstrapEntry,
    entropy: &RunEntropy,
) -> MembershipSettings {
    let config = &options.config;

    MembershipSettings {
        local: LocalHandshake { hello, peers: options.members(), join: options.seed_addresses() },
        listen: options.kind.is_member().then_some(config.listen),
        listed: options.listed_members.iter().map(|(id, _)| NodeId(*id)).collect(),
        dir: config.dir.display().to_string(),
        wanted_role: options.wanted_role,
        new_cluster: NewCluster { id: entropy.cluster_id, limits: bootstrap.limits },
        is_standalone: options.bootstraps_alone(),
    }
}

/// The random values that one run of a node needs.
pub(super) struct RunEntropy {
    /// The seed of the election timeouts.
    pub(super) seed: u64,
    /// The id by which peers tell this process from another process that claims to be the same node.
    pub(super) process_id: u64,
    /// The id of the cluster that this node may bootstrap.
    pub(super) cluster_id: ClusterUuid,
}

impl RunEntropy {
    /// Derives the values from `entropy` and from the node's `id`, so that nodes differ even if their entropy is equal.
    pub(super) fn new(entropy: [u8; 16], id: u64) -> Self {
        let digest = *blake3::Hasher::new().update(&entropy).update(&id.to_le_bytes()).finalize().as_bytes();
        let number_at = |offset: usize| u64::from_be_bytes(std::array::from_fn(|at| digest[offset + at]));

        Self {
            seed: number_at(0),
            process_id: number_at(8),
            cluster_id: ClusterUuid::from_bytes(std::array::from_fn(|at| digest[16 + at])),
        }
    }
}
