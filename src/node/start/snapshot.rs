//! The map at the recorded snapshot: in memory, or on the directory's tables.

use std::sync::Arc;

use raftmap_storage::OpenError;
use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::SnapshotFileReader;
use raftmap_storage::table::TableDir;
use raftmap_storage::types::{ClusterId, SnapshotId};

use crate::kv::StateMachine;
use crate::node::snapshot::load::{self, SnapshotLoadError};
use crate::node::snapshot::tables::{self, SnapshotToTableConverter};
use crate::node::stop::chain;
use crate::node::{NodeOptions, StartError};
use crate::raft::membership::configuration::Configuration;

/// A snapshot's content.
pub(super) struct LoadedSnapshot {
    pub(super) configuration: Arc<Configuration>,
    pub(super) map: StateMachine,
    /// The snapshot holds all pairs, and a table was built from it.
    pub(super) has_built_table: bool,
}

/// Loads a snapshot that was verified when its directory was opened, and unlinks the tables that it does not need. One with more
/// than `map_bytes` of pairs, as a node with more memory or an earlier release has left it, goes into a table.
pub(super) fn load_recorded_snapshot<F: Fs>(
    (fs, dir): (&F, &TableDir<F>),
    NodeOptions { config, max_protocol, .. }: &NodeOptions,
    (snapshot, cluster): (&SnapshotId, ClusterId),
    map_bytes: u64,
) -> Result<LoadedSnapshot, StartError> {
    let load = || {
        let (reader, index) =
            (SnapshotFileReader::open_verified(fs, &config.dir, snapshot)?, snapshot.position.index.0);
        let configuration = load::read_configuration_of_cluster(&reader, cluster)?;
        if tables::snapshot_needs_tables(&reader)? {
            let map = tables::load_table_backed_map_from_snapshot(&reader, dir.recover(index)?)?;
            return Ok(LoadedSnapshot { configuration, map, has_built_table: false });
        }
        dir.recover(0)?;
        let is_allowed = configuration.members_and_leaving_voters().count() == 1
            && max_protocol.allows_tables()
            || configuration.cluster_version.allows_tables();
        let has_room = || {
            dir.capacity_bytes_for_tables().is_none_or(|room| room > snapshot.length + snapshot.length / 8)
        };
        if snapshot.length <= map_bytes || !is_allowed || !has_room() {
            return Ok(LoadedSnapshot {
                configuration,
                map: load::read_map_from_snapshot(&reader)?,
                has_built_table: false,
            });
        }
        tracing::info!(
            bytes = snapshot.length,
            "the map is larger than this node's memory allows, and moves to a table on disk"
        );
        let mut spilling = SnapshotToTableConverter::new(dir, index);
        reader.content().try_for_each(|chunk| chunk.map(|chunk| spilling.feed(&chunk)))?;
        Ok(LoadedSnapshot { configuration, map: spilling.finish(&reader)?, has_built_table: true })
    };
    load().map_err(|error| match error {
        SnapshotLoadError::File(error) => {
            OpenError::from_snapshot_error(error, &config.dir, snapshot.position).into()
        }
        error => StartError::Snapshot(chain(&error)),
    })
}
