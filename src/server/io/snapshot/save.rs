//! Writes this node's own snapshots.
//!
//! A snapshot is written from an *image*, a copy of the map at one log index. The file has a header with the cluster's
//! configuration, and then the image's content in chunks. It is written under a temporary name, and *published* under
//! its final name once it is durable.
//!
//! For a map in memory, the content includes all pairs. A large map keeps its pairs in [tables](super::tables) instead.
//! Its latest changes, the *frozen tree*, are first written as a new table, and the file leaves the pairs out.

use std::path::Path;

use bytes::Bytes;
use raftmap_storage::DirGuard;
use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::{
    SnapshotError, SnapshotFileHeader, SnapshotFileReader, SnapshotFileWriter, file_name,
};
use raftmap_storage::table::{Table, TableDir};
use raftmap_storage::types::{ClusterId, Position, SnapshotId};

use super::fields::SnapshotFields;
use super::{settings, tables};
use crate::kv::{FlushKind, SnapshotImage};
use crate::raft::membership::configuration::{Configuration, ConfigurationError};
use crate::replica::machine::ReplicaInput;
use crate::replica::stop::{StopReason, chain};
use crate::replica::tables::damage::TableDamage;
use crate::replica::tables::jobs::TableEvent;

/// Where a snapshot is written.
pub struct SnapshotWriteDestination<'a, F: Fs> {
    /// The file system.
    pub fs: &'a F,
    /// The data directory.
    pub dir: &'a Path,
    /// The cluster that the snapshot belongs to.
    pub cluster: ClusterId,
    /// The lock on the data directory. If given, the snapshot is published only while `dir` is still the locked
    /// directory.
    pub guard: Option<&'a DirGuard<F>>,
}

impl<F: Fs> SnapshotWriteDestination<'_, F> {
    /// Starts a file with the header of the snapshot at `position`.
    pub(super) fn begin_file(
        &self,
        position: Position,
        configuration: &Configuration,
    ) -> Result<SnapshotFileWriter<F>, SnapshotError> {
        let Self { fs, dir, cluster, guard } = *self;
        let header = SnapshotFileHeader { position, cluster, membership: configuration.membership() };
        let bytes = encode_configuration(configuration).map_err(|_| SnapshotError::Unsupported {
            path: dir.join(file_name(position)),
            what: "a configuration that cannot be written",
        })?;

        let fields = SnapshotFields::NONE;
        let writer = SnapshotFileWriter::with_fields(fs.clone(), dir, header, &bytes, &fields)?;
        Ok(match guard {
            Some(guard) => writer.guarded(guard.clone()),
            None => writer,
        })
    }
}

/// Writes and publishes a snapshot with all pairs of `image`. The other parameters are as in
/// [`SnapshotWriteDestination`].
///
/// # Errors
/// See [`SnapshotError`]. After an error, the snapshot must not be relied on.
pub fn write_snapshot<F: Fs>(
    fs: &F,
    dir: &Path,
    cluster: ClusterId,
    image: &SnapshotImage,
    configuration: &Configuration,
    guard: Option<&DirGuard<F>>,
) -> Result<SnapshotId, SnapshotError> {
    write_chunks(
        SnapshotWriteDestination { fs, dir, cluster, guard },
        image.applied(),
        configuration,
        image.chunks(),
        drop,
    )
}

/// Carries out [`BackgroundJob::WriteSnapshot`](crate::replica::effects::BackgroundJob::WriteSnapshot).
///
/// `report` gets the inputs for the replica: first the new table, if one was written, and then the job's result.
/// `wrote` is called with the length of each chunk of the file, and may sleep to slow the job down.
pub fn run_snapshot_job<F: Fs>(
    target: SnapshotWriteDestination<'_, F>,
    tables: &TableDir<F>,
    image: SnapshotImage,
    configuration: &Configuration,
    wrote: impl FnMut(usize),
    mut report: impl FnMut(ReplicaInput),
) {
    let position = image.applied();
    let head = image.head();
    let flushed = image.own_frozen_tree().map(|frozen| match image.flush_kind() {
        FlushKind::Changes { spare_bytes } => {
            let _kept_free = tables.set_aside(spare_bytes)?;
            tables::flush_frozen_memtable(tables, frozen)
        }
        FlushKind::Merging { spare_bytes } => {
            let _kept_free = tables.set_aside(spare_bytes)?;
            tables::flush_and_merge(tables, frozen, image.tables())
        }
    });
    let inputs: Vec<_> = image.tables().iter().map(Table::name).collect();

    let SnapshotWriteDestination { fs, dir, .. } = target;

    // Turning the image into chunks releases what the file does not need, before the replica hears of the table.
    let has_tables = image.has_tables();
    let chunks = if has_tables { image.into_chunks_without_pairs() } else { image.into_chunks() };
    match flushed {
        Some(Err(error)) => {
            // A merging flush may meet damage in the tables that it reads.
            if let Some(damage) = TableDamage::from_error(&error)
                && inputs.iter().any(|name| damage.is_in_table(*name))
            {
                report(ReplicaInput::Tables(TableEvent::Damaged(damage, None)));
                return report(ReplicaInput::SnapshotWritten(Err(error)));
            }
            return report(written_input(Err(error)));
        }
        Some(Ok(table)) => report(ReplicaInput::Tables(TableEvent::Flushed(table))),
        None => {}
    }

    let mut result =
        write_chunks(SnapshotWriteDestination { ..target }, position, configuration, chunks, wrote);
    if !has_tables {
        result = result.and_then(|id| check_file_has_pairs(fs, dir, id));
    }
    report(written_input(
        result.and_then(|id| settings::write_copy(&target, configuration, &head).map(|()| id)),
    ));
}

/// Returns `id` if that snapshot file has all pairs, as a map without tables needs.
///
/// If a file already exists at a snapshot's position, publishing keeps that file. It may be a leader's file without
/// pairs.
fn check_file_has_pairs<F: Fs>(fs: &F, dir: &Path, id: SnapshotId) -> Result<SnapshotId, SnapshotError> {
    let reader = SnapshotFileReader::open_verified(fs, dir, &id)?;
    if tables::snapshot_needs_tables(&reader)? {
        return Err(SnapshotError::Exists { path: dir.join(file_name(id.position)) });
    }
    Ok(id)
}

/// Writes and publishes a snapshot file whose content is `chunks`, which must be the map at `position`. Calls `wrote`
/// with the length of each chunk.
pub(crate) fn write_chunks<F: Fs>(
    target: SnapshotWriteDestination<'_, F>,
    position: Position,
    configuration: &Configuration,
    chunks: impl Iterator<Item = Result<impl AsRef<[u8]>, impl Into<SnapshotError>>>,
    mut wrote: impl FnMut(usize),
) -> Result<SnapshotId, SnapshotError> {
    let mut writer = target.begin_file(position, configuration)?;
    for chunk in chunks {
        let chunk = chunk.map_err(Into::into)?;
        writer.write(chunk.as_ref())?;
        wrote(chunk.as_ref().len());
    }
    writer.publish()
}

/// Encodes a configuration for a snapshot's header. For a static one the result is empty: the header's list of
/// voters says it all.
///
/// # Errors
/// The configuration cannot be encoded.
pub fn encode_configuration(configuration: &Configuration) -> Result<Bytes, ConfigurationError> {
    if configuration.is_static() { Ok(Bytes::new()) } else { configuration.encode() }
}

/// Returns the input that tells the replica the result of writing a snapshot. A failure of the disk stops the node,
/// because it is then unknown what the disk holds.
pub fn written_input(result: Result<SnapshotId, SnapshotError>) -> ReplicaInput {
    match result {
        Err(error) if error.is_final() => ReplicaInput::Failed(StopReason::Storage(chain(&error))),
        result => ReplicaInput::SnapshotWritten(result),
    }
}

#[cfg(test)]
mod tests {
    use raftmap_storage::model::ModelFs;
    use raftmap_storage::table::BlockCache;
    use raftmap_storage::types::{DiskId, NodeId};

    use super::*;
    use crate::kv::{Limits, StateMachine};
    use crate::raft::membership::configuration::{Member, Role};
    use crate::server::io::snapshot::load::{read_configuration_of_cluster, read_map_from_snapshot};

    /// The table may not be published yet, or a start with more memory may have unlinked it and failed to unlink the file.
    #[test]
    fn a_map_in_memory_does_not_take_a_leaders_file_without_pairs_for_its_own_snapshot() {
        let fs = ModelFs::new(1);
        let dir = Path::new("/d");
        let cluster = ClusterId([1; 16]);
        fs.create_dir_all(dir).unwrap();
        let tables = TableDir::new(fs.clone(), dir, DiskId([1; 16]), BlockCache::new(0));
        let configuration = Configuration::from_bootstrap_voters(&[NodeId(1)].into());
        let write = |map: &StateMachine| {
            let mut inputs = Vec::new();
            let target = SnapshotWriteDestination { fs: &fs, dir, cluster, guard: None };
            run_snapshot_job(target, &tables, map.snapshot_image(), &configuration, drop, |input| {
                inputs.push(input)
            });
            inputs.pop().unwrap()
        };
        let mut own = StateMachine::new(Limits::default());
        own.skip_entry(Position::new(1, 1));
        let mut leaders = own.clone();
        leaders.freeze();
        assert!(matches!(write(&leaders), ReplicaInput::SnapshotWritten(Ok(_))));
        tables.recover(0).unwrap();
        assert!(matches!(write(&own), ReplicaInput::SnapshotWritten(Err(SnapshotError::Exists { .. }))));
    }

    #[test]
    fn a_snapshot_file_preserves_the_cluster_configuration_and_the_map() {
        let fs = ModelFs::new(1);
        let dir = Path::new("/d");
        let cluster = ClusterId([1; 16]);
        fs.create_dir_all(dir).unwrap();
        let first = Configuration::from_bootstrap_voters(&[NodeId(1), NodeId(2)].into());
        let mut named = first.clone();
        for Member { disk, address, .. } in named.members.values_mut() {
            *disk = DiskId([4; 16]);
            *address = Some("a:1".parse().unwrap());
        }
        named.members.insert(NodeId(3), Member { role: Role::Learner, ..named.members[&NodeId(1)].clone() });
        let mut map = StateMachine::new(Limits::default());
        for (index, configuration) in [(1, first), (2, named)] {
            map.skip_entry(Position::new(index, 1));
            let snapshot =
                write_snapshot(&fs, dir, cluster, &map.snapshot_image(), &configuration, None).unwrap();
            let reader = SnapshotFileReader::open(&fs, dir, &snapshot).unwrap();
            let found = read_configuration_of_cluster(&reader, cluster).unwrap();
            let restored = read_map_from_snapshot(&reader).unwrap();
            assert_eq!((&*found, restored.digest().unwrap()), (&configuration, map.digest().unwrap()));
        }
    }
}
