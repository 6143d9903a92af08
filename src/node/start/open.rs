//! Turns a data directory into a replica that is ready to run, without starting a thread or using the network.
//!
//! [`open_node`] chooses the node's sizes and decides which cluster the directory belongs to. The recovery itself then
//! takes these steps:
//!
//! 1. Lock the directory, and recover the log and the small *state files* beside it.
//! 2. If the log is empty, either write the *bootstrap entry*, the first entry of a new cluster's log, or leave the log
//!    empty until peers or a leader say which cluster to join.
//! 3. Load the map from the log's snapshot, or create an empty map.
//! 4. If the directory was restored from a backup, check whether its log has writes of its own.
//! 5. Check the options against the log, and build the Raft core and the replica.
//!
//! These terms occur:
//!
//! - The *cluster name* is the [`ClusterId`] in a node's certificate and in its data directory. Peers must have the
//!   same name.
//! - The *development identity* is the certificate that a node without a configured identity uses on loopback.
//! - A *private map* is a single node without a network.
//! - The *hello* is the first message that a node sends on a connection to a peer.
//! - The *cluster version* is the protocol version that all members have agreed on. At version 1 the members are fixed
//!   by the bootstrap entry. From version 2 on, *configuration* entries in the log define them.
//! - A *sibling* is another cluster that was restored from the same original cluster.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use raftmap_storage::fs::Fs;
use raftmap_storage::names::FENCED;
use raftmap_storage::table::{BlockCache, TableDir};
use raftmap_storage::types::{ClusterId, Index, NodeId, Position, StaticMembership as Voters};
use raftmap_storage::{DataDirIdentity, InspectedLog, LogCheck, OpenError, RecoveredLog, Wal, boots};

use super::bootstrap::{
    bootstrap_error, bootstrap_from_options, check_against_bootstrap, read_bootstrap_entry,
    write_bootstrap_entry,
};
use super::recovered::{decode_configurations, last_sealed_index, read_membership_files};
use super::settings::{RunEntropy, initial_hello, raft_config, replica_config, with_required_protocol};
use super::sizes::NodeSizeLimits;
use super::snapshot::{self, LoadedSnapshot};
use super::{directory, memory, restored, whole};
use crate::config::duration_to_ticks;
use crate::kv::{Limits, StateMachine};
use crate::node::StartError;
use crate::node::core::membership::files::{StateFileError, StateFileWrite};
use crate::node::core::membership::{LocalHandshake, Membership, MembershipSettings};
use crate::node::core::replica::{LogGrowthPolicy, Replica};
use crate::node::core::sizes::entry_payload_max;
use crate::node::core::stop::chain;
use crate::node::core::tables::memory::MemorySource;
use crate::node::core::tables::sizes::TableSizeLimits;
use crate::node::io::format;
use crate::node::io::private_files::read_machine_clocks;
use crate::node::io::process::ProcessRegistration;
use crate::node::io::state_files::{self, StateFiles};
use crate::node::options::NodeOptions;
use crate::raft::entry::{self, CONFIGURATION};
use crate::raft::membership::configuration::Configuration;
use crate::raft::{NodeRunId, PersistedRaftState, Raft, RaftConfig, Version};
use crate::wire::handshake::NodeProcess;
use crate::wire::hello::MemberHello;

/// The recovered parts of a node, from which `assemble` makes a running node.
pub struct OpenedNode<F: Fs> {
    /// The write-ahead log, which holds the lock on the data directory.
    pub wal: Wal<F>,
    /// The replica, which contains the Raft core and the map.
    pub replica: Replica,
    /// The hello that this node sends to peers.
    pub hello: MemberHello,
    /// The small state files beside the log.
    pub files: StateFiles<F>,
    /// The bytes of memory that the node may use. `None` if no limit was found.
    pub memory: Option<u64>,
    /// The directory's tables, which hold the pairs of a map that is larger than memory.
    pub tables: Arc<TableDir<F>>,
    /// The size limits of the tables, as chosen at the start.
    pub table_sizes: TableSizeLimits,
    /// The node's entry in the list of this process's maps, which divide its memory among them. `None` if the node was
    /// opened by [`open_node_with_sizes`].
    pub registration: Option<ProcessRegistration>,
}

/// Opens or creates the data directory of a node whose certificate has the cluster name `cluster`. Blocks on the disk.
///
/// The development identity only proves that all nodes run on this machine, and may be regenerated at any time. A node
/// with that identity therefore takes the cluster name from its log. Members of different clusters still refuse each
/// other's hello.
///
/// # Errors
/// See [`StartError`]. A failed open changes no acknowledged data.
pub fn open_node<F: Fs>(
    fs: &F,
    options: &NodeOptions,
    cluster: ClusterId,
) -> Result<OpenedNode<F>, StartError> {
    directory::check_directory(fs, options)?;
    let for_reading = options.is_read_only().then(|| directory::read_only_options(fs, options));
    let options = for_reading.as_ref().unwrap_or(options);
    let config = &options.config;
    let payload_max = u32::try_from(entry_payload_max(&config.limits)).unwrap_or(u32::MAX);
    let sizes = NodeSizeLimits::new(config.max_raft_state, payload_max)
        .limited_to_disk(raftmap_storage::disk_capacity(fs, &config.dir))
        .limited_to_memory(memory::usable_memory(options.memory));
    let sizes = if options.private.is_some() { sizes.with_growing_segments() } else { sizes };
    let tables = match options.is_read_only() {
        true => sizes.tables.read_only(),
        // Tables need snapshots, which a log without a bound does not have.
        false if config.max_raft_state.is_none() => sizes.tables.without_moving_to_tables(),
        false => sizes.tables,
    };
    let sizes = NodeSizeLimits { tables, ..sizes };
    // Without the stored name, every reopening of a private map would take two attempts.
    let stored =
        options.private.as_ref().and_then(|_| raftmap_storage::read_data_dir_identity(fs, &config.dir).ok());
    let open = |cluster| {
        let source = memory_source(options);
        let registration = ProcessRegistration::new(source);
        if source == MemorySource::Shared {
            let fits = registration.check_maps_fit(sizes.tables.memory_bytes);
            fits.map_err(|shortage| StartError::Memory(shortage.to_string()))?;
        }
        let opened = open_until_settled(fs, options, cluster, &sizes, Some(&registration))?;
        Ok(OpenedNode { registration: Some(registration), ..opened })
    };
    let opened = open(stored.map_or(cluster, |stored| stored.cluster));
    let Err(StartError::Storage(OpenError::WrongIdentity { found_cluster, found_node, .. })) = &opened else {
        return opened;
    };

    // A directory belongs to a cluster only once its node has joined: an earlier start may have had a wrong secret or a wrong id.
    let is_mismatch = found_node.0 != config.id || config.identity.is_some();
    if is_mismatch && options.private.is_none() && rebind_if_unused(fs, options, cluster)? {
        return open(cluster);
    }

    match &config.identity {
        _ if found_node.0 != config.id => opened,
        None => open(*found_cluster),
        Some(identity) => Err(StartError::OtherCluster {
            identity: identity.clone(),
            certified: cluster,
            dir: config.dir.clone(),
            log: *found_cluster,
        }),
    }
}

/// Assigns the data directory to this node of `cluster`, unless the directory has been used in a cluster. Returns
/// whether the directory was reassigned.
fn rebind_if_unused<F: Fs>(fs: &F, options: &NodeOptions, cluster: ClusterId) -> Result<bool, StartError> {
    let config = &options.config;
    let identity = DataDirIdentity { cluster, node: NodeId(config.id) };

    match raftmap_storage::rebind_if_unused(fs, &config.dir, identity) {
        Ok(true) => {
            tracing::info!(
                node = config.id,
                dir = %config.dir.display(),
                "this directory was created with another id or identity, but has never joined a cluster: it is used as a new one"
            );
            Ok(true)
        }
        // Damage must not be reported here, because that would start a repair of another node's directory.
        Ok(false) | Err(OpenError::Damaged(_)) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Returns whether the node has a memory limit of its own, or else how it uses the memory of its process.
fn memory_source(options: &NodeOptions) -> MemorySource {
    match (options.memory, &options.private) {
        (Some(_), _) => MemorySource::Own,
        (None, Some(_)) => MemorySource::Shared,
        (None, None) => MemorySource::Promised,
    }
}

/// Opens a data directory like [`open_node`], but with the given `sizes` and only for the given `cluster`. Tests and
/// the simulator use it.
///
/// # Errors
/// As [`open_node`].
pub fn open_node_with_sizes<F: Fs>(
    fs: &F,
    options: &NodeOptions,
    cluster: ClusterId,
    sizes: &NodeSizeLimits,
) -> Result<OpenedNode<F>, StartError> {
    open_until_settled(fs, options, cluster, sizes, None)
}

/// Recovers the data directory. If it holds a restored copy that has given way to a sibling, moves the files to
/// `damaged/`, and starts over with the empty directory.
fn open_until_settled<F: Fs>(
    fs: &F,
    options: &NodeOptions,
    cluster: ClusterId,
    sizes: &NodeSizeLimits,
    registration: Option<&ProcessRegistration>,
) -> Result<OpenedNode<F>, StartError> {
    loop {
        match try_open(fs, options, cluster, sizes, registration)? {
            Some(opened) => return Ok(opened),
            None => raftmap_storage::quarantine_log(fs, &options.config.dir)?,
        }
    }
}

/// Makes one attempt to recover the data directory. Returns `None` if the directory holds a restored copy that has
/// given way to a sibling, and has no writes of its own.
fn try_open<F: Fs>(
    fs: &F,
    options: &NodeOptions,
    cluster: ClusterId,
    sizes: &NodeSizeLimits,
    registration: Option<&ProcessRegistration>,
) -> Result<Option<OpenedNode<F>>, StartError> {
    let config = &options.config;
    let io = |source| StartError::Io { path: config.dir.clone(), source };
    if let Some(why) = state_files::read_fence_reason(fs, &config.dir).map_err(io)? {
        return Err(StartError::Fenced { path: config.dir.join(FENCED), why });
    }
    let configured = bootstrap_from_options(options, cluster)?;
    let identity = DataDirIdentity { cluster, node: NodeId(config.id) };
    let first =
        sizes.first_segment_bytes.map_or(sizes.log, |bytes| sizes.log.with_initial_segment_bytes(bytes));
    let starts_alone =
        options.private.is_some() || options.initial_members().is_some_and(|members| members.len() <= 1);
    whole::check_not_restoring(fs, &config.dir)?;
    let check = |log: &InspectedLog<'_>| whole::check_log_is_whole(fs, log, starts_alone);
    let check = LogCheck { keep: Some(CONFIGURATION), check: &check };
    let (mut wal, mut recovered, kept) =
        raftmap_storage::open_checking(fs.clone(), &config.dir, identity, first, check)?;
    if !options.is_read_only() {
        wal.hold_files(&recovered.sealed);
    }
    if sizes.first_segment_bytes.is_some() {
        wal.enable_segment_growth_up_to(sizes.log)?;
    }
    wal.allow_spans(entry::log_indexes_spanned);
    wal.set_format_upgrade_callback(format::format_required_by_entry);
    // The log never frees more than twice its bound at once, and a bound that follows the map has no fixed size.
    let log_bytes_max = config.max_raft_state.map_or(0, |bound| bound.saturating_mul(2));
    wal.recycle_segments(if options.log_growth == LogGrowthPolicy::Fixed { log_bytes_max } else { u64::MAX });
    if options.private.is_some() {
        reserve_space_for_election(&mut wal)?;
    }
    let mut configurations = decode_configurations(&kept)?;
    if recovered.fresh {
        log_new_directory(options);
    }
    let unknown = if recovered.fresh { 1 } else { boots::LOST };
    // Only peers tell runs apart by the count, and none meets a private map.
    let uncounted = options.private.as_ref().and_then(|_| boots::read_current_boot_count(fs, &config.dir));
    let boot = uncounted.map_or_else(|| boots::count_from(fs, &config.dir, unknown), Ok).map_err(io)?;
    let files = StateFiles::new(fs.clone(), &config.dir, wal.disk_id(), wal.guard());
    files.hold().map_err(io)?;
    let mut found =
        read_membership_files(fs, &config.dir, &files, &recovered, configurations.len()).map_err(io)?;
    let is_empty = recovered.last == Position::ZERO && recovered.snapshot.is_none();
    let awaits_leader = is_empty && (found.cluster_record.is_some() || found.quarantine.is_some());
    let waits = awaits_leader || is_empty && waits_for_peer_handshakes(options);
    if is_empty && !waits {
        write_bootstrap_entry(&mut wal, &mut recovered, configured.entry().map_err(bootstrap_error)?)?;
        found.bootstrapped_alone = configured.voters.len() == 1;
    }
    if let Some(quota) = fs.hidden_quota(&config.dir)
        && !options.is_read_only()
    {
        tracing::warn!(
            "{quota}, which the free space does not show: at that quota even deletes fail, so \
             give the map a third of it with `Clerk::set_quota`"
        );
    }
    let tables =
        TableDir::new(fs.clone(), &config.dir, wal.disk_id(), BlockCache::new(sizes.tables.cache_bytes));
    let tables = Arc::new(tables.guarded(wal.guard()).with_block_bytes(sizes.tables.block_bytes));
    let LoadedSnapshot { configuration: first_configuration, mut map, has_built_table } =
        match &recovered.snapshot {
            Some(recorded) => snapshot::load_recorded_snapshot(
                (fs, &tables),
                options,
                (recorded, cluster),
                (sizes.tables, registration),
            )?,
            None => {
                if !recovered.fresh {
                    tables.recover(0).map_err(|error| {
                        OpenError::from_snapshot_error(error, &config.dir, Position::ZERO)
                    })?;
                }
                let (voters, limits) =
                    if waits { (BTreeSet::new(), config.limits) } else { read_bootstrap_entry(&recovered)? };
                let configuration = Configuration::from_bootstrap_voters(&voters).into();
                let map = StateMachine::new(limits);
                LoadedSnapshot { configuration, map, has_built_table: false }
            }
        };
    files.load_leased_keys(&mut map);
    let membership = first_configuration.membership();
    if let Some(snapshot) = recovered.snapshot
        && first_configuration.cluster_version.has_dynamic_membership()
    {
        configurations.insert(0, (snapshot.position.index, first_configuration));
    }
    if let Some((_, newest)) = configurations.last() {
        format::require_format_for(Some(&wal.guard()), newest)
            .map_err(|error| io(io::Error::other(error)))?;
    }
    if let Some((_, newest)) = configurations.last().filter(|(_, it)| it.era > 0 && options.private.is_none())
    {
        let stored = state_files::read_restore_lineage(fs, &config.dir, wal.disk_id()).map_err(io)?;
        found.lineage = restored::current_lineage(
            stored,
            (identity.node, wal.disk_id()),
            (&recovered, newest),
            map.limits(),
        );
        if let Some(lineage) = &mut found.lineage {
            let can_join =
                found.quarantine.is_none() && (!options.join.is_empty() || options.members().len() > 1);
            if std::mem::take(&mut lineage.has_yielded) && lineage.no_writes_through.is_some() && can_join {
                tracing::warn!(
                    dir = %config.dir.display(),
                    "another restored node goes on: this copy has no writes of its own, and stays in `damaged` until this node has \
                     joined that cluster"
                );
                return Ok(None);
            }
            if stored != Some(*lineage)
                && let Err(StateFileError::Failed(why)) = files.store(&StateFileWrite::Lineage(*lineage))
            {
                return Err(io(io::Error::other(why)));
            }
        }
    }
    // The handshake reports the log's bootstrap settings, even if the command line has changed since.
    let mut begun = configured.clone();
    if !waits {
        // Once configurations have disk ids, the log alone defines the membership.
        let initial_members = configurations.is_empty().then_some(&membership.voters);
        check_against_bootstrap(options, initial_members, map.limits())?;
        (begun.voters, begun.limits) =
            (membership.voters.clone(), map.limits().encode().map_err(bootstrap_error)?.into());
    }
    let options = &with_required_protocol(options, &configurations, awaits_leader);
    let RunEntropy { seed, process_id: process, cluster_id } =
        RunEntropy::new(fs.entropy().map_err(io)?, config.id);
    let start = NodeRunId { count: boot, mark: seed as u16 }; // any part of it will do
    let mut hello = initial_hello(options, &wal, boot, &begun, map.limits())?
        .with_run_nonce(start.mark)
        .with_no_lead(options.no_lead);
    if waits && options.initial_members().is_none() {
        // Protocol 1 cannot add this node, and no initial member may count it as one of them.
        hello.protocol_min = Version::V2;
    }
    let process = NodeProcess { id: process, address: options.advertised_address() };
    let settings = MembershipSettings {
        local: LocalHandshake {
            hello: hello.clone(),
            process,
            peers: options.members(),
            join: options.join.clone(),
        },
        listen: options.private.is_none().then_some(config.listen),
        dir: config.dir.display().to_string(),
        wanted_role: options.wanted_role,
        bootstrap: configured,
        wait_unit_ticks: options.wait_unit_ticks(),
        random_cluster_id: cluster_id,
        startup_wait_ticks: duration_to_ticks(
            options.startup_wait.max(config.timing.election_max.saturating_mul(2)),
        ),
    };
    // An empty log may catch up from a cluster with any limits.
    let limits = if waits { &Limits::WIDEST } else { map.limits() };
    let raft_config = raft_config(options, limits, sizes, (wal.disk_id(), start), seed);
    let sealed = std::mem::take(&mut recovered.sealed);
    let snapshot = recovered.snapshot;
    let mut raft = restore_raft(raft_config, recovered, membership, configurations)?;
    let membership = Membership::new(settings, found, &mut raft, &map);
    let mut replica = Replica::new(raft, map, membership, sealed, snapshot, replica_config(options, sizes));
    replica.set_recovered_file_bytes(wal.disk_bytes());
    replica.set_initial_table_state(tables.capacity_bytes_for_tables(), has_built_table);
    replica.resume_scrub(|| files.read_scrub_mark());
    if let Some(private) = &options.private {
        let status = replica.raft().status();
        let follows_wall_clock =
            private.wall_clock_ttls || private.keeps_clock && files.has_clock_anchor(status.last.term);
        let wall_clock = follows_wall_clock.then(|| {
            let (boot, reading) = private.clocks_at_open.unwrap_or_else(read_machine_clocks);
            files.load_wall_clock(status.last, status.term.next(), boot, reading)
        });
        replica.start_as_private_map(wall_clock.transpose().map_err(|why| io(io::Error::other(why)))?);
        if private.is_shared || private.keeps_clients {
            replica.share_private_map(private.keeps_clients);
        }
    }
    Ok(Some(OpenedNode {
        wal,
        replica,
        hello,
        files,
        memory: sizes.memory,
        tables,
        table_sizes: sizes.tables,
        registration: None,
    }))
}

/// Returns whether a node with an empty log must hear from its peers before it may bootstrap a cluster. The directory
/// may have been wiped, and the peers may have a log already.
///
/// A joining node always waits. An initial member bootstraps at once if it is limited to protocol 1, or if it is alone
/// and no other machine can reach it.
fn waits_for_peer_handshakes(options: &NodeOptions) -> bool {
    options.initial_members().is_none_or(|initial_members| {
        options.max_protocol.has_dynamic_membership()
            && (initial_members.len() > 1 || options.is_reachable_from_other_hosts())
    })
}

/// Logs that the data directory is new. This message is the only sign of a volume that is not mounted, or of a relative
/// path that resolves to another place than at the last start.
fn log_new_directory(options: &NodeOptions) {
    let config = &options.config;
    let dir = std::path::absolute(&config.dir).unwrap_or_else(|_| config.dir.clone());
    let node = config.id;
    let dir = dir.display();

    if waits_for_peer_handshakes(options) {
        tracing::warn!(
            node,
            %dir,
            "this directory is empty: the node catches up from the other members if they have a log; if this member has run \
             before, its volume is not where it was"
        );
    } else if options.members().len() > 1 {
        tracing::warn!(
            node,
            %dir,
            "a new log begins in this directory; if this member has run before, stop it: its volume is not where it was"
        );
    } else {
        tracing::info!(node, %dir, "a new log begins in this directory");
    }
}

/// Creates log files until the log can record an election, or fails if the disk is too full for that.
///
/// The open of a private map returns only after its election, so it would hang while the election waits for disk space.
fn reserve_space_for_election<F: Fs>(wal: &mut Wal<F>) -> Result<(), StartError> {
    while !wal.has_room_for_election()
        && let Some(job) = wal.next_maintenance_job()
    {
        wal.finish_maintenance_job(job.run()?)?;
    }

    match wal.no_space() && !wal.has_room_for_election() {
        true => Err(OpenError::NoSpace { path: wal.dir().to_owned() }.into()),
        false => Ok(()),
    }
}

/// Makes all queued batches of `wal` durable. If a batch needs a new segment file, creates that file on this thread.
///
/// # Errors
/// The disk is full or fails.
pub fn sync_all_queued<F: Fs>(wal: &mut Wal<F>) -> Result<(), StartError> {
    while wal.queued() {
        let waits = wal.sync()?.waiting_for_spare;
        if waits && wal.no_space() {
            return Err(OpenError::NoSpace { path: wal.dir().to_owned() }.into());
        }
        if waits && let Some(job) = wal.next_maintenance_job() {
            wal.finish_maintenance_job(job.run()?)?;
        }
    }
    Ok(())
}

/// Builds the Raft core from the recovered log. `membership` holds the voters that apply while `configurations` is
/// empty, as it is at cluster version 1.
fn restore_raft(
    config: RaftConfig,
    recovered: RecoveredLog,
    membership: Voters,
    configurations: Vec<(Index, Arc<Configuration>)>,
) -> Result<Raft, StartError> {
    let sealed_through = last_sealed_index(&recovered);
    let restored = PersistedRaftState {
        hard_state: recovered.hard_state,
        snapshot: recovered.snapshot,
        membership,
        configurations,
        log: recovered.log,
        tail: recovered.tail,
        sealed_through,
    };
    Raft::new(config, restored).map_err(|error| StartError::Core(chain(&error)))
}
