//! Writes the recovered state as the data directory of a new cluster with one member.
//!
//! A crash must not leave a directory that a node takes for a new one, and in which it would bootstrap an empty
//! cluster. The order of the steps prevents that:
//!
//! 1. Put a marker file into the directory, and create an empty log.
//! 2. Write the state files `CLUSTER`, with a new random cluster id, and `RAFTMAP-RESTORED`, which records what was restored.
//! 3. Write the map as a snapshot, with a configuration in which this node is the only voter. The pairs go to a table
//!    instead if the node would keep them there. Then remove the marker. A node also refuses an empty log beside the record.
//! 4. Record the snapshot in the log, and sync. Only this step makes the directory valid.
//!
//! For example, if the sources end at index 500 and have seen term 7, the new log starts at index 500 + 2^32 in term 8.
//! It starts later still if the clock says so, see [`first_index_by_clock`]. The pairs keep their versions.

use std::io;
use std::path::Path;

use bytes::Bytes;
use raftmap_storage::fs::Fs;
use raftmap_storage::names::{RESTORE_MARKER_FILE, is_data_dir_file_name};
use raftmap_storage::os::absolute_path_if_accessible;
use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::table::{BlockCache, TableDir};
use raftmap_storage::types::{Batch, HardState, Index, NodeId, Position, SnapshotMark};
use raftmap_storage::{DataDirIdentity, OpenError, WalOptions};

use super::recovered::RecoveredState;
use super::snapshot::fits_in_memory;
use super::target::{Target, check_target_directory};
use super::{Found, RestoreError, Restored};
use crate::kv::{SnapshotChunks, StateMachine};
use crate::migrate;
use crate::raft::entry::CONFIGURATION;
use crate::raft::membership::configuration::{ClusterUuid, Configuration, MEMBERS_MAX, Member, Role};
use crate::replica::membership::files::{ClusterRecord, StateFileError, StateFileWrite};
use crate::replica::membership::restored::{RestoreRecord, RestoreStage};
use crate::replica::sizes;
use crate::replica::stop::chain;
use crate::replica::tables::QuickOpenLimits;
use crate::restore::progress::Step;
use crate::server::StartError;
use crate::server::io::snapshot::load::SnapshotLoadError;
use crate::server::io::snapshot::save;
use crate::server::io::snapshot::tables::TableConverter;
use crate::server::io::state_files::StateFiles;
use crate::server::start::open;
use crate::server::start::sizes::FIRST_SEGMENT_BYTES;
use crate::wire::cluster::RestoredCopy;

/// The number of log indexes that the new cluster skips. Key versions and session ids are log indexes. The lost members
/// may have assigned further indexes after the end of the sources, and those must never be reused.
pub(super) const RESTORE_INDEX_GAP: u64 = 1 << 32;

/// Returns the lowest index at which a cluster may begin that is restored at the Unix time `now_ms`, from one of the era
/// `source_era`.
///
/// The sources know nothing of an earlier restore from them, whose versions and fencing tokens must not repeat either.
/// An index that grows by 64,000 a second is beyond those, unless that cluster has kept up a higher rate of writes. A gap
/// for each era keeps it ahead of the gap after a source that was itself just restored.
///
/// The keys of a lock need indexes below 2^48, so a clock beyond the year 2094 is ignored.
fn first_index_by_clock(now_ms: u64, source_era: u32) -> Option<Index> {
    const START_OF_2025_MS: u64 = 1_735_689_600_000;
    let by_time = now_ms.checked_sub(START_OF_2025_MS)?.checked_mul(64)?;
    let index = by_time.checked_add(u64::from(source_era) * RESTORE_INDEX_GAP)?;
    (index < 1 << 47).then_some(Index(index))
}

impl<F: Fs> Found<F> {
    /// Creates the data directory of `target` from the recovered state.
    pub(super) fn create(self, target: &Target) -> Result<Restored, RestoreError> {
        let first_loss = self.losses().next();
        let is_complete = first_loss.is_none();
        if let Some(Ok(first)) = first_loss {
            tracing::warn!(%first, "damage has left some keys in doubt");
        }

        let Self(state, fs) = self;
        let dir = &absolute_path_if_accessible(&target.config.dir);
        check_target_directory(&fs, &state, dir)?;

        // A pinned directory also notices if another writer takes over during a pause of this process.
        match fs.pinned_to(dir) {
            Some(pinned) => Self::write_directory(state, pinned, dir, target, is_complete),
            None => Self::write_directory(state, fs, dir, target, is_complete),
        }
    }

    /// Takes the steps that the module's documentation lists, in `dir` on the file system `fs`. `is_complete` is whether
    /// damage has cost nothing.
    fn write_directory(
        state: RecoveredState<F>,
        fs: impl Fs,
        dir: &Path,
        target: &Target,
        is_complete: bool,
    ) -> Result<Restored, RestoreError> {
        let config = &target.config;
        let node = NodeId(config.id);
        let identity = DataDirIdentity { cluster: state.cluster, node };
        let payload_max = u32::try_from(sizes::entry_payload_max(state.map.limits())).unwrap_or(u32::MAX);
        let mut log_options = WalOptions::new(config.max_raft_state, payload_max);
        if target.is_private {
            log_options = log_options.with_initial_segment_bytes(FIRST_SEGMENT_BYTES);
        }
        let not_empty = || RestoreError::NotEmpty { dir: dir.into() };

        // Step 1: create an empty log, and refuse a directory that already has a log.
        let failed = |source| OpenError::Io { op: "begin the restore in", path: dir.into(), source };
        let is_marked = mark_unless_used(&fs, dir).map_err(failed)?;
        let (mut wal, recovered, _) =
            match raftmap_storage::open_keeping(fs.clone(), dir, identity, log_options, CONFIGURATION) {
                Err(OpenError::WrongIdentity { .. } | OpenError::Damaged(_)) => return Err(not_empty()),
                opened => opened?,
            };
        if recovered.last != Position::ZERO || recovered.snapshot.is_some() {
            return Err(not_empty());
        }
        if !is_marked {
            put_marker(&fs, dir).map_err(failed)?;
        }

        // An earlier release may have created the empty log.
        migrate::migrate(&fs, dir, &mut wal, &recovered, false).map_err(StartError::from)?;

        // The new log starts far beyond the old log, in a higher term than any source has seen.
        let RecoveredState { mut map, in_file, configuration, term, progress, .. } = state;
        let index = Index(map.applied().index.0.saturating_add(RESTORE_INDEX_GAP));
        let term = term.next();
        let source_end = map.applied();
        let by_clock = state.read_at_ms.and_then(|now_ms| first_index_by_clock(now_ms, configuration.era));
        let index = by_clock.map_or(index, |by_clock| index.max(by_clock));
        map.jump_to_position(Position { index, term });

        let source_members =
            Vec::from_iter(configuration.members_and_leaving_voters().map(|(_, member)| member));
        let was_alone = source_members.len() == 1;
        let addresses = source_members.iter().filter_map(|member| member.address.clone());
        let source_addresses =
            Vec::from_iter(addresses.filter(|address| address.port() != 0).take(MEMBERS_MAX));

        // The configuration's origin holds the new cluster id, followed by the id of the sources' cluster.
        let member = Member { disk: wal.disk_id(), role: Role::Voter, address: Some(target.address.clone()) };
        let configuration = restored_cluster_configuration(&fs, configuration, node, member, dir)?;
        let cluster_id = ClusterUuid::from_origin(&configuration.origin);
        let source_cluster_id = state.cluster_id;
        let configuration =
            Configuration { origin: cluster_id.concat_with_parent_id(source_cluster_id), ..configuration };

        // Step 2: the record of the restore.
        let files = StateFiles::new(fs.clone(), dir, wal.disk_id(), wal.guard());
        let copy = RestoredCopy { cluster_id, source_cluster_id, source_end, is_complete, source_addresses };
        let record = RestoreRecord { copy, was_alone, last_index: index, stage: RestoreStage::AwaitInit };
        store_records(&files, record, dir)?;

        // Step 3: write the map. An interrupted restore may have left a table.
        let guard = wal.guard();
        let tables = TableDir::new(fs.clone(), dir, wal.disk_id(), BlockCache::new(0)).guarded(guard.clone());
        tables.recover(0).map_err(RestoreError::Snapshot)?;

        // The pairs of a large backup were never loaded, and are streamed from its file.
        let (content, bytes): (Content<'_>, _) = match &in_file {
            Some(file) => (Box::new(file.content_with_replaced_head(&map)), file.content_bytes()),
            None => (content_of(map.snapshot_image().into_chunks()), map.pair_records_bytes()),
        };
        let mut wrote = progress.byte_counter(Step::Writing, bytes);
        let mut content: Content<'_> =
            Box::new(content.inspect(|chunk| wrote(chunk.as_ref().map_or(0, Bytes::len))));
        if target.keeps_in_tables(&map, &tables) {
            let in_table = write_table(&tables, map.applied(), content)?;
            content = content_of(in_table.snapshot_image().into_chunks_without_pairs());
        }

        let destination =
            save::SnapshotWriteDestination { fs: &fs, dir, cluster: identity.cluster, guard: Some(&guard) };
        let written = save::write_chunks(destination, map.applied(), &configuration, content, drop);

        // Step 4: recording the snapshot in the log completes the restore. It is the first batch that this log writes.
        let snapshot = Some(SnapshotMark { snapshot: written.map_err(RestoreError::Snapshot)?, reset: true });
        remove_marker(&fs, dir).map_err(failed)?;
        let hard_state = Some(HardState { term, vote: None });
        wal.push(1, Batch { hard_state, snapshot, ..Batch::default() })?;
        open::sync_all_queued(&mut wal)?;
        wal.close()?;

        Ok(Restored {
            era: configuration.era,
            index: index.0,
            pairs: map.exported_len(),
            cluster_id,
            source_cluster_id,
        })
    }
}

/// The content of a snapshot, in chunks.
type Content<'a> = Box<dyn Iterator<Item = Result<Bytes, SnapshotError>> + 'a>;

fn content_of(chunks: SnapshotChunks) -> Content<'static> {
    Box::new(chunks.map(|chunk| Ok(chunk?.into())))
}

impl Target {
    /// Returns whether the node would move `map` to tables. A directory that has them from the start opens at once.
    fn keeps_in_tables<F: Fs>(&self, map: &StateMachine, tables: &TableDir<F>) -> bool {
        let QuickOpenLimits { map_bytes, disk_bytes, .. } = QuickOpenLimits::PRIVATE_MAP;
        let opens_slowly = self.is_private
            && map.footprint() > map_bytes
            && tables.capacity_bytes_for_tables().is_some_and(|capacity| capacity >= disk_bytes);
        opens_slowly || (self.config.max_raft_state.is_some() && !fits_in_memory(map.footprint()))
    }
}

/// Writes the pairs and TTLs in the `content` of the snapshot at `position` as one table, and returns the map on it.
fn write_table<F: Fs>(
    tables: &TableDir<F>,
    position: Position,
    content: Content<'_>,
) -> Result<StateMachine, RestoreError> {
    let mut converter = TableConverter::new(tables, position.index.0);
    for chunk in content {
        converter.feed(&chunk.map_err(RestoreError::Snapshot)?);
    }

    converter.finish_at(position).map_err(|error| match error {
        SnapshotLoadError::File(error) => RestoreError::Snapshot(error),
        error => StartError::Snapshot(chain(&error)).into(),
    })
}

/// Creates `dir`, and puts the marker of an unfinished restore into it unless it already has a node's files. The marker
/// keeps a node from taking `dir` for a new directory. Returns whether it was put there.
fn mark_unless_used(fs: &impl Fs, dir: &Path) -> io::Result<bool> {
    fs.create_dir_all(dir)?;
    if fs.list(dir)?.iter().any(|name| is_data_dir_file_name(name)) {
        return Ok(false);
    }
    put_marker(fs, dir).map(|()| true)
}

/// Durably puts the marker of an unfinished restore into `dir`.
fn put_marker(fs: &impl Fs, dir: &Path) -> io::Result<()> {
    fs.persist(fs.temp(dir)?, &dir.join(RESTORE_MARKER_FILE))?;
    fs.sync_dir(dir)
}

/// Durably removes the marker of an unfinished restore, if `dir` has that marker.
fn remove_marker(fs: &impl Fs, dir: &Path) -> io::Result<()> {
    match fs.remove(&dir.join(RESTORE_MARKER_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| fs.sync_dir(dir)),
    }
}

/// Writes `CLUSTER` and `RAFTMAP-RESTORED`. This must precede the log, because a data directory with an empty log may still
/// have these files from the old cluster.
fn store_records<F: Fs>(files: &StateFiles<F>, restored: RestoreRecord, dir: &Path) -> Result<(), OpenError> {
    let cluster = ClusterRecord { id: Some(restored.copy.cluster_id), ..ClusterRecord::default() };
    for file in [StateFileWrite::Cluster(cluster), StateFileWrite::Restored(restored)] {
        let source = match files.store(&file) {
            Ok(()) => continue,
            Err(StateFileError::NoSpace) => io::ErrorKind::StorageFull.into(),
            Err(StateFileError::Failed(why)) => io::Error::other(why),
        };
        return Err(OpenError::Io { op: "record the cluster id in", path: dir.into(), source });
    }

    Ok(())
}

/// Builds the first configuration of the new cluster from the old configuration `before`. It has a new cluster id, and
/// `node` as its only member. Removed node ids and revoked keys stay banned, except for `node` itself.
fn restored_cluster_configuration(
    fs: &impl Fs,
    before: Configuration,
    node: NodeId,
    member: Member,
    dir: &Path,
) -> Result<Configuration, OpenError> {
    let failed = |source| OpenError::Io { op: "generate a cluster id for", path: dir.to_path_buf(), source };
    let origin = ClusterUuid::from_bytes(fs.entropy().map_err(failed)?).concat_with_parent_id(None);

    let mut configuration = Configuration {
        era: before.era.saturating_add(1),
        origin,
        members: [(node, member)].into(),
        outgoing: [].into(),
        ..before
    };
    // `closed` holds the ids that an operator has removed.
    configuration.closed.remove(&node);
    Ok(configuration)
}
