//! Turns a data directory into a replica that is ready to run, without starting a thread or using the network.
//!
//! [`open_node`] chooses the node's sizes and decides which cluster the directory belongs to. The recovery itself then
//! takes these steps:
//!
//! 1. Lock the directory, and recover the log, [migrate](crate::migrate) old data, and read the small *state files*.
//! 2. Load the map from the log's snapshot, or create an empty map.
//! 3. If the directory was restored from a backup, decide whether the node waits for `init`.
//! 4. Check the options against the log, and build the Raft core and the replica, in the submodule `build`.
//!
//! # Kinds of node
//!
//! A *member* belongs to a cluster and has a certificate. The certificate and the data directory both hold a
//! [`ClusterId`], which the comments call the *cluster name*. Two other kinds of node change some steps:
//!
//! - A [private map](crate::Node::open) (`options.kind.is_private()`) has no certificate and no peers. It also starts
//!   with small log files, and shares its process's memory with other maps.
//! - A *read-only* map keeps whatever it would write in memory, so it neither writes tables nor protects its files from
//!   deletion.
//!
//! A *segment* is one of the log's files, whose size follows from the [log bound](crate::NodeConfig::max_raft_state).

mod build;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use raftmap_storage::fs::Fs;
use raftmap_storage::names::FENCED;
use raftmap_storage::table::{BlockCache, TableDir};
use raftmap_storage::types::{ClusterId, Index, NodeId, Position};
use raftmap_storage::{DataDirIdentity, InspectedLog, LogCheck, OpenError, RecoveredLog, Wal, boots};

use super::bootstrap::read_bootstrap_entry;
pub use super::bootstrap::sync_all_queued;
use super::recovered::{decode_configurations, read_entry, read_membership_files};
use super::restored::{self, RestoredStart};
use super::settings::LOG_PEAK_TO_BOUND_RATIO;
use super::sizes::NodeSizeLimits;
use super::snapshot::{LoadedSnapshot, SnapshotLoader};
use super::{directory, whole};
use crate::kv::{Limits, StateMachine};
use crate::migrate;
use crate::migrate::lineage::RestoredDirectory;
use crate::raft::entry::{self, CONFIGURATION};
use crate::raft::membership::configuration::Configuration;
use crate::replica::machine::{LogGrowthPolicy, Replica};
use crate::replica::membership::RecoveredMembership;
use crate::replica::sizes::entry_payload_max;
use crate::replica::tables::QuickOpenLimits;
use crate::replica::tables::memory::MemorySource;
use crate::replica::tables::sizes::TableSizeLimits;
use crate::server::StartError;
use crate::server::io::memory;
use crate::server::io::process::ProcessRegistration;
use crate::server::io::snapshot::save::SnapshotWriteDestination;
use crate::server::io::snapshot::settings;
use crate::server::io::state_files::{self, StateFiles};
use crate::server::member_note::MemberNote;
use crate::server::options::NodeOptions;
use crate::wire::hello::MemberHello;

/// The recovered parts of a node, from which `assemble` makes a running node.
pub struct OpenedNode<F: Fs> {
    /// The write-ahead log, which holds the lock on the data directory.
    pub wal: Wal<F>,
    /// The replica, which contains the Raft core and the map. It is boxed because it has several KB, of which an open
    /// would keep more than a dozen copies on its caller's stack.
    pub replica: Box<Replica>,
    /// The first message that this node sends on each connection to a peer.
    pub hello: MemberHello,
    /// The small state files beside the log.
    pub files: StateFiles<F>,
    /// The bytes of memory that the node may use. `None` if no limit was found.
    pub memory: Option<u64>,
    /// The directory's [tables](crate::replica::tables).
    pub tables: Arc<TableDir<F>>,
    /// The size limits of the tables, as chosen at the start.
    pub table_sizes: TableSizeLimits,
    /// The node's entry in the list of this process's maps, which divide its memory among them. `None` if the node was
    /// opened by [`open_node_with_sizes`].
    pub registration: Option<ProcessRegistration>,
}

/// Opens or creates the data directory of a node whose certificate has the cluster name `cluster`. Blocks on the disk.
///
/// A node without a configured identity (certificate) generates a development identity for use on loopback. That
/// identity may be regenerated at any time, so such a node takes the cluster name from its log instead.
///
/// If the directory names another node or another cluster, the open goes on as follows:
///
/// | what differs | outcome |
/// |---|---|
/// | the node id, or the name in a configured identity | a member's unused directory is reassigned; otherwise the open fails |
/// | only the name, without a configured identity | the directory is opened under its own name |
///
/// # Errors
/// See [`StartError`]. A failed open changes no acknowledged data.
pub fn open_node<F: Fs>(
    fs: &F,
    options: &NodeOptions,
    cluster: ClusterId,
) -> Result<OpenedNode<F>, StartError> {
    // Refuse an unsuitable directory. For a read-only map, raise the log's bound so that the existing log triggers no
    // snapshot.
    directory::check_directory(fs, options)?;
    let read_only_options = options.is_read_only().then(|| directory::read_only_options(fs, options));
    let options = read_only_options.as_ref().unwrap_or(options);
    let config = &options.config;
    let sizes = choose_sizes(fs, options);

    // `expected_cluster` is the name for the first attempt. For a member it is `cluster`. For a private map, `cluster`
    // is only a random name for a new log, so the name in an existing directory takes precedence.
    let mut expected_cluster = cluster;
    if options.kind.is_private()
        && let Ok(stored) = raftmap_storage::read_data_dir_identity(fs, &config.dir)
    {
        expected_cluster = stored.cluster;
    }

    // Usually the directory is new or has the expected identity, and this is the only attempt.
    let opened = open_registered(fs, options, expected_cluster, &sizes);
    let Err(StartError::Storage(OpenError::WrongIdentity { found_cluster, found_node, .. })) = &opened else {
        return opened;
    };

    // The directory belongs to `found_node` of `found_cluster`, which is not what was expected. There are three cases.
    //
    // Case 1: a member's id or configured certificate contradicts the directory. An earlier start may have had a wrong
    // id or a wrong secret. If that start never joined a cluster, reassign the directory and try again.
    let is_of_other_node = found_node.0 != config.id;
    let contradicts_options = is_of_other_node || config.identity.is_some();
    if contradicts_options && options.kind.is_member() {
        let is_reassigned = rebind_if_unused(fs, options, cluster)?;
        if is_reassigned {
            return open_registered(fs, options, cluster, &sizes);
        }
    }

    // Case 2: the directory belongs to another node, and stays so. Return the first attempt's error.
    if is_of_other_node {
        return opened;
    }

    // Case 3: only the cluster name differs. Without a configured certificate, try again under the directory's name.
    match &config.identity {
        None => open_registered(fs, options, *found_cluster, &sizes),
        Some(identity) => Err(StartError::OtherCluster {
            identity: identity.clone(),
            certified: cluster,
            dir: config.dir.clone(),
            log: *found_cluster,
        }),
    }
}

/// Opens a data directory like [`open_node`], and brings its [note](crate::server::member_note) up to date.
pub(crate) fn open_and_note<F: Fs>(
    fs: &F,
    options: &NodeOptions,
    cluster: ClusterId,
) -> Result<OpenedNode<F>, StartError> {
    let opened = open_node(fs, options, cluster)?;
    if options.kind.is_member() {
        let identity = options.config.identity.clone();
        opened.files.store_member_note(&MemberNote { servers: options.servers_for_own_machine(), identity });
    } else if !options.is_read_only() {
        opened.files.remove_member_note();
    }
    Ok(opened)
}

/// Returns the sizes that suit the node's options, its disk and its memory.
fn choose_sizes<F: Fs>(fs: &F, options: &NodeOptions) -> NodeSizeLimits {
    let config = &options.config;
    let payload_max = u32::try_from(entry_payload_max(&config.limits)).unwrap_or(u32::MAX);
    let mut sizes = NodeSizeLimits::new(config.max_raft_state, payload_max)
        .limited_to_disk(raftmap_storage::disk_capacity(fs, &config.dir))
        .limited_to_memory(memory::usable_memory(options.memory));

    if options.kind.is_private() {
        sizes = sizes.with_growing_segments();
        sizes.tables.quick_open = Some(QuickOpenLimits::PRIVATE_MAP);
    }

    if options.is_read_only() {
        sizes.tables = sizes.tables.read_only();
    } else if config.max_raft_state.is_none() {
        // Tables are written by snapshots, and a log without a bound never takes a snapshot.
        sizes.tables = sizes.tables.without_moving_to_tables();
    }
    sizes
}

/// Enters the node in the list of this process's maps, which divide the process's memory, and recovers its directory.
fn open_registered<F: Fs>(
    fs: &F,
    options: &NodeOptions,
    cluster: ClusterId,
    sizes: &NodeSizeLimits,
) -> Result<OpenedNode<F>, StartError> {
    let source = memory_source(options);
    let registration = ProcessRegistration::new(source, options.kind.has_socket());
    if source == MemorySource::Shared {
        let fits = registration.check_maps_fit(sizes.tables.memory_bytes);
        fits.map_err(|shortage| StartError::Memory(shortage.to_string()))?;
    }

    let opened = NodeOpener { fs, options, cluster, sizes, registration: Some(&registration) }.open()?;
    Ok(OpenedNode { registration: Some(registration), ..opened })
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

/// Returns where the node's memory comes from. A node with the option `memory` has its own. Without the option, a
/// private map shares the memory of its process with other maps, whereas a member gives up none of it.
fn memory_source(options: &NodeOptions) -> MemorySource {
    match options.memory {
        Some(_) => MemorySource::Own,
        None if options.kind.is_member() => MemorySource::Promised,
        None => MemorySource::Shared,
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
    NodeOpener { fs, options, cluster, sizes, registration: None }.open()
}

/// The inputs of the recovery of a data directory. Its methods are the steps of that recovery.
struct NodeOpener<'a, F: Fs> {
    fs: &'a F,
    options: &'a NodeOptions,
    /// The cluster name that the directory must have, or that it gets if it is new.
    cluster: ClusterId,
    sizes: &'a NodeSizeLimits,
    /// The node's entry in the list of this process's maps. `None` if the node disregards other maps.
    registration: Option<&'a ProcessRegistration>,
}

/// A locked data directory whose log and state files have been read.
///
/// Step 1 creates this value, and two later methods complete it:
///
/// - `complete_configurations` adds the snapshot's configuration to `configurations`.
/// - `try_open` sets `membership.restored`.
struct RecoveredDirectory<F: Fs> {
    /// What the state files say about the node's membership.
    membership: RecoveredMembership,
    files: StateFiles<F>,
    /// The cluster's configurations (its lists of members), each with its log index, oldest first. Empty while the
    /// configuration is static.
    configurations: Vec<(Index, Arc<Configuration>)>,
    /// The content of the log.
    log: RecoveredLog,
    /// The log, open for writing.
    wal: Wal<F>,
}

impl<F: Fs> NodeOpener<'_, F> {
    /// Recovers the data directory. If step 3 decides to set the files aside, moves them to `damaged/`, and starts over
    /// with the empty directory.
    fn open(&self) -> Result<OpenedNode<F>, StartError> {
        loop {
            match self.try_open()? {
                Some(opened) => return Ok(opened),
                None => raftmap_storage::quarantine_log(self.fs, &self.options.config.dir)?,
            }
        }
    }

    /// Takes the steps that the module's documentation lists. Returns `None` if the directory's files must be set
    /// aside.
    fn try_open(&self) -> Result<Option<OpenedNode<F>>, StartError> {
        self.check_not_fenced()?;

        // Step 1: the log.
        let mut recovered = self.recover_directory()?;
        self.warn_of_hidden_quota();

        // Step 2: the map.
        let tables = self.open_table_dir(&recovered.wal);
        let loaded = self.load_map(&recovered.log, &tables)?;
        loaded.map.read_ahead_for_start();
        Self::complete_configurations(&mut recovered, &loaded.configuration);

        // Steps 3 and 4: the check of a restored directory, and the replica.
        match self.check_restored(&recovered, loaded.map.limits())? {
            RestoredStart::Run => {}
            RestoredStart::Wait(copy) => recovered.membership.restored = Some(copy),
            RestoredStart::SetAside => return Ok(None),
        }
        self.copy_settings_unless_copied(&recovered, &loaded);
        self.build_node(recovered, tables, loaded).map(Some)
    }

    /// Writes the [copy of the settings](settings) if no snapshot of this node has left a readable one. A map without a
    /// snapshot needs it only for limits of its own.
    fn copy_settings_unless_copied(&self, recovered: &RecoveredDirectory<F>, loaded: &LoadedSnapshot) {
        let (fs, dir, log) = (self.fs, &self.options.config.dir, &recovered.log);
        let has_own_limits = log.last != Position::ZERO && *loaded.map.limits() != Limits::default();
        let is_needed = (log.snapshot.is_some() || has_own_limits) && !self.options.is_read_only();
        if !is_needed || settings::read_copy(fs, dir).is_some() {
            return;
        }

        let guard = recovered.wal.guard();
        let target = SnapshotWriteDestination { fs, dir, cluster: self.cluster, guard: Some(&guard) };
        if let Err(error) =
            settings::write_copy(&target, &loaded.configuration, &loaded.map.snapshot_image().head())
        {
            tracing::warn!(%error, "the map's settings have no second copy; check the disk");
        }
    }

    /// Refuses a node that is *fenced*: an earlier run found its log in conflict with the cluster's, and left a file
    /// that forbids further starts.
    fn check_not_fenced(&self) -> Result<(), StartError> {
        let dir = &self.options.config.dir;
        match state_files::read_fence_reason(self.fs, dir).map_err(|error| self.io_error(error))? {
            Some(why) => Err(StartError::Fenced { path: dir.join(FENCED), why }),
            None => Ok(()),
        }
    }

    /// Locks the directory, recovers its log or creates an empty log, and reads the state files.
    fn recover_directory(&self) -> Result<RecoveredDirectory<F>, StartError> {
        let Self { fs, options, cluster, sizes, .. } = *self;
        let dir = &options.config.dir;
        let identity = DataDirIdentity { cluster, node: NodeId(options.config.id) };
        let wal_options = match sizes.first_segment_bytes {
            Some(bytes) => sizes.log.with_initial_segment_bytes(bytes),
            None => sizes.log,
        };

        // Recover the log. The module `whole` refuses an incomplete directory, such as that of an interrupted restore.
        // Storage runs `check_whole` before it changes any file. `keep` makes storage also return the log's
        // configuration entries.
        let starts_alone = options.seed_addresses().is_empty();
        super::state::check_not_restoring(fs, dir)?;
        let check_whole = |log: &InspectedLog<'_>| whole::check_log_is_whole(fs, log, starts_alone);
        let check = LogCheck { keep: Some(CONFIGURATION), check: &check_whole };
        let (mut wal, log, configuration_entries) =
            raftmap_storage::open_checking(fs.clone(), dir, identity, wal_options, check)?;

        migrate::migrate(fs, dir, &mut wal, &log, options.is_read_only())?;
        self.prepare_for_writing(&mut wal, &log)?;
        let configurations = decode_configurations(&configuration_entries)?;

        // Read the state files. The log's `guard` keeps the directory locked for as long as they can be written. `hold`
        // keeps the essential files in memory, in case another program deletes them.
        let boot = self.count_boot(log.fresh).map_err(|error| self.io_error(error))?;
        let files = StateFiles::new(fs.clone(), dir, wal.disk_id(), wal.guard());
        files.hold().map_err(|error| self.io_error(error))?;
        let membership =
            read_membership_files(fs, dir, &files, &log, boot).map_err(|error| self.io_error(error))?;

        // A log is `fresh` if this open has created it. A quarantine explains that by itself.
        if log.fresh && membership.quarantine.is_none() {
            log_new_directory(options);
        }
        Ok(RecoveredDirectory { membership, files, configurations, log, wal })
    }

    /// Configures the log that was just opened.
    fn prepare_for_writing(&self, wal: &mut Wal<F>, log: &RecoveredLog) -> Result<(), StartError> {
        let Self { options, sizes, .. } = *self;

        // Keep the log's files open, so that they can be written again if another program deletes them.
        if !options.is_read_only() {
            wal.hold_files(&log.sealed);
        }

        // The segments of a private map start small, and grow to their full size.
        if sizes.first_segment_bytes.is_some() {
            wal.enable_segment_growth_up_to(sizes.log)?;
        }
        if let Some(bytes) = sizes.suitable_segment_bytes {
            wal.limit_segment_doubling(bytes);
        }

        // Storage does not understand payloads. Tell it how many log indexes an entry takes.
        wal.allow_spans(entry::log_indexes_spanned);

        // Keep compacted segments for reuse. A compaction frees at most the log's peak size, which is known only if the
        // log's bound does not grow with the map.
        let recycled_bytes_max = if options.log_growth == LogGrowthPolicy::Fixed {
            options.config.max_raft_state.unwrap_or(0).saturating_mul(LOG_PEAK_TO_BOUND_RATIO)
        } else {
            u64::MAX
        };
        wal.recycle_segments(recycled_bytes_max);
        Ok(())
    }

    /// Adds this start to the directory's boot counter, by which peers tell a node's runs apart.
    fn count_boot(&self, is_new_directory: bool) -> io::Result<boots::Boot> {
        let dir = &self.options.config.dir;

        // A private map has no peers, so it saves the write.
        if self.options.kind.is_private()
            && let Some(count) = boots::read_current_boot_count(self.fs, dir)
        {
            return Ok(boots::Boot { count, is_stored: false, is_suspect: false });
        }

        // An existing directory without a counter has lost it, and starts over from a special value.
        let count_without_counter = if is_new_directory { 1 } else { boots::LOST };
        boots::count_boot(self.fs, dir, count_without_counter)
    }

    /// Logs a warning if the file system has a quota that the node cannot see in the free space.
    fn warn_of_hidden_quota(&self) {
        if let Some(quota) = self.fs.hidden_quota(&self.options.config.dir)
            && !self.options.is_read_only()
        {
            tracing::warn!(
                "{quota}, which the free space does not show: at that quota even deletes fail, so \
                 give the map a third of it with `Clerk::set_quota`"
            );
        }
    }

    /// Returns the handle to the directory's tables, with an empty block cache. No table is opened yet.
    fn open_table_dir(&self, wal: &Wal<F>) -> Arc<TableDir<F>> {
        let sizes = &self.sizes.tables;
        let cache = BlockCache::new(sizes.cache_bytes);
        let tables = TableDir::new(self.fs.clone(), &self.options.config.dir, wal.disk_id(), cache);
        Arc::new(tables.guarded(wal.guard()).with_block_bytes(sizes.block_bytes))
    }

    /// Returns the map and the configuration to which the log's entries apply: those of the log's snapshot, or else an
    /// empty map with the initial voters.
    fn load_map(&self, log: &RecoveredLog, table_dir: &TableDir<F>) -> Result<LoadedSnapshot, StartError> {
        let Self { fs, options, cluster, sizes, registration } = *self;
        if let Some(snapshot) = &log.snapshot {
            let loader =
                SnapshotLoader { fs, table_dir, options, cluster, sizes: sizes.tables, registration };
            return loader.load_recorded_snapshot(snapshot);
        }

        // Without a snapshot the map has no tables. `recover(0)` keeps the tables up to log index 0, that is, none, and
        // so unlinks any that an earlier run has left.
        if !log.fresh {
            table_dir.recover(0).map_err(|error| {
                OpenError::from_snapshot_error(error, &options.config.dir, Position::ZERO)
            })?;
        }

        let is_empty = log.last == Position::ZERO;
        let (voters, limits) =
            if is_empty { (BTreeSet::new(), options.config.limits) } else { read_bootstrap_entry(log)? };
        let configuration = Configuration::from_bootstrap_voters(&voters).into();
        Ok(LoadedSnapshot { configuration, map: StateMachine::new(limits), has_built_table: false })
    }

    /// Puts the snapshot's configuration before those of the log's entries.
    fn complete_configurations(
        recovered: &mut RecoveredDirectory<F>,
        snapshot_configuration: &Arc<Configuration>,
    ) {
        if let Some(snapshot) = recovered.log.snapshot
            && snapshot_configuration.has_disk_ids()
        {
            recovered.configurations.insert(0, (snapshot.position.index, Arc::clone(snapshot_configuration)));
        }
    }

    /// Decides how the node starts on a directory that may have been restored.
    fn check_restored(
        &self,
        recovered: &RecoveredDirectory<F>,
        limits: &Limits,
    ) -> Result<RestoredStart, StartError> {
        let Self { fs, options, .. } = *self;
        let RecoveredDirectory { membership, files, configurations, log, .. } = recovered;

        // The era counts the restores in the cluster's history.
        let Some((_, newest)) = configurations.last().filter(|(_, newest)| newest.era > 0) else {
            return Ok(RestoredStart::Run);
        };
        let dir = &options.config.dir;
        let disk = files.disk_id();
        let stored = state_files::read_restore_record(fs, dir, disk).map_err(|error| self.io_error(error))?;

        let read_entry = &|index| read_entry(log, index).ok();
        let directory = RestoredDirectory { fs, dir, disk, log, read_entry, newest, limits };
        let converted = directory.convert(stored.is_some()).map_err(|error| self.io_error(error))?;
        let Some(record) = stored.or(converted) else { return Ok(RestoredStart::Run) };

        Ok(restored::decide_start(record, log.last, newest, membership, options))
    }

    /// Wraps an I/O error in the data directory.
    fn io_error(&self, source: io::Error) -> StartError {
        StartError::Io { path: self.options.config.dir.clone(), source }
    }
}

/// Logs that the data directory is new. This message is the only sign of a volume that is not mounted, or of a relative
/// path that resolves to another place than at the last start.
fn log_new_directory(options: &NodeOptions) {
    let config = &options.config;
    let dir = std::path::absolute(&config.dir).unwrap_or_else(|_| config.dir.clone());
    let node = config.id;
    let dir = dir.display();

    if !options.bootstraps_alone() {
        tracing::warn!(
            node,
            %dir,
            "this directory is empty: the node catches up from the other members if they have a log; if this member has run \
             before, its volume is not where it was"
        );
    } else {
        tracing::info!(
            node,
            %dir,
            "a new log begins in this directory"
        );
    }
}
