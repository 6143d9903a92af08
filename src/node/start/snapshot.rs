//! Loads the map from the *recorded snapshot*, the snapshot that the log names as its starting point.
//!
//! A map keeps its pairs either in memory or in *tables*, sorted files on disk. That gives three cases:
//!
//! 1. The snapshot refers to tables. They are opened, and the map continues on them.
//! 2. The snapshot file holds all pairs, and they are loaded into memory.
//! 3. The snapshot file holds all pairs, but more than this node should keep in memory. A node with more memory, or a
//!    release without tables, leaves such a file. The pairs are copied into a new table.
//!
//! Several maps may share the memory of one process. Each map therefore reports its estimated size before it loads
//! anything, and learns in return what the other maps leave to it.

use std::sync::Arc;

use raftmap_storage::OpenError;
use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::{SnapshotError, SnapshotFileReader};
use raftmap_storage::table::{TableDir, TableFormat};
use raftmap_storage::types::{ClusterId, SnapshotId};

use super::memory;
use crate::kv::{FootprintEstimate, SnapshotDecoder, StateMachine};
use crate::node::core::effects::UsageResponse;
use crate::node::core::stop::chain;
use crate::node::core::tables::memory::{MapUsage, MemoryNeed};
use crate::node::core::tables::sizes::TableSizeLimits;
use crate::node::io::process::ProcessRegistration;
use crate::node::io::snapshot::load::{self, SnapshotLoadError};
use crate::node::io::snapshot::tables::{self, TableConverter};
use crate::node::options::Repair;
use crate::node::{NodeOptions, StartError};
use crate::raft::membership::configuration::Configuration;

/// The state that a node starts from, before it applies its log.
pub(super) struct LoadedSnapshot {
    /// The cluster's configuration at the snapshot.
    pub(super) configuration: Arc<Configuration>,
    /// The map at the snapshot.
    pub(super) map: StateMachine,
    /// Whether this start has copied the snapshot's pairs into a new table.
    pub(super) has_built_table: bool,
}

/// Loads the map from `snapshot`, and unlinks the tables that the snapshot does not need. The snapshot file was
/// verified when the directory was opened.
pub(super) fn load_recorded_snapshot<F: Fs>(
    (fs, dir): (&F, &TableDir<F>),
    NodeOptions { config, max_protocol, repair, .. }: &NodeOptions,
    (snapshot, cluster): (&SnapshotId, ClusterId),
    (sizes, registration): (TableSizeLimits, Option<&ProcessRegistration>),
) -> Result<LoadedSnapshot, StartError> {
    let load = || {
        let reader = SnapshotFileReader::open_verified(fs, &config.dir, snapshot)?;
        let index = snapshot.position.index.0;
        let configuration = load::read_configuration_of_cluster(&reader, cluster)?;
        let start = reader.content().next().transpose()?.unwrap_or_default();
        let has_tables = SnapshotDecoder::needs_tables(&start);
        let FootprintEstimate { bytes, ttl_bytes } =
            SnapshotDecoder::estimate_footprint(&start, snapshot.length);
        // Before anything is loaded: other maps may be opened at the same time.
        let held = if has_tables { ttl_bytes } else { bytes };
        let peak_bytes = if has_tables { 0 } else { bytes };
        let usage = MapUsage { bytes: held, has_tables, peak_bytes, memory_bytes: sizes.memory_bytes };
        let UsageResponse { share, others_bytes } =
            registration.map_or(UsageResponse::ALONE, |it| it.report(usage));
        let memory = sizes.memory_bytes.saturating_sub(others_bytes);
        // Other maps make room for TTLs, but for their own.
        let memory_for_ttls = sizes.memory_bytes.saturating_sub(2 * share.others_ttl_bytes);
        if has_tables {
            MemoryNeed::Ttls.check(ttl_bytes, memory_for_ttls)?;
            let map = match dir.recover(index) {
                Err(SnapshotError::Missing { .. })
                    if *repair != Repair::Never && dir.has_dropped_tables() =>
                {
                    dir.recover(0)?;
                    tables::load_map_without_tables(&reader, dir)?
                }
                found => tables::load_map_with_tables(&reader, found?)?,
            };
            return Ok(LoadedSnapshot { configuration, map, has_built_table: false });
        }
        dir.recover(0)?;
        let is_allowed = configuration.members_and_leaving_voters().map(|(id, _)| id.0).eq([config.id])
            && max_protocol.allows_tables()
            || configuration.cluster_version.allows_tables();
        let format = tables::table_format_at(configuration.cluster_version);
        let needed = tables::room_to_convert_snapshot(&start, snapshot.length, format);
        let has_room = || dir.capacity_bytes_for_tables().is_none_or(|room| room > needed);
        let stays_in_memory = if !sizes.merges_enabled {
            MemoryNeed::ReadOnly.check(bytes, memory)?;
            true
        } else if !is_allowed || sizes.map_bytes == u64::MAX {
            // Such a node has always been let beyond the memory that it was given.
            if bytes > sizes.memory_bytes / 2 {
                MemoryNeed::TablesNotAllowed.check(bytes, memory::usable_memory(None).unwrap_or(u64::MAX))?;
            }
            true
        } else if snapshot.length.max(bytes / 2) <= sizes.within_process(share).map_bytes {
            true
        } else if !has_room() {
            MemoryNeed::NoRoomForTables.check(bytes, memory)?;
            tracing::warn!(
                bytes = snapshot.length,
                "the map is larger than this node's memory allows with a margin, and the disk has no room to move it to a table: \
                 free some space"
            );
            true
        } else {
            false
        };
        if stays_in_memory {
            let map = load::read_map_from_snapshot(&reader)?;
            return Ok(LoadedSnapshot { configuration, map, has_built_table: false });
        }
        let ttl_bytes = if format == TableFormat::First { ttl_bytes } else { 0 };
        MemoryNeed::Ttls.check(ttl_bytes, memory_for_ttls)?;
        if let Some(registration) = registration {
            registration.report(MapUsage { bytes: ttl_bytes, has_tables: true, peak_bytes: 0, ..usage });
        }
        tracing::info!(
            bytes = snapshot.length,
            "the map is larger than this node's memory allows, and moves to a table on disk"
        );
        let mut spilling = TableConverter::new(dir, index, format);
        reader.content().try_for_each(|chunk| chunk.map(|chunk| spilling.feed(&chunk)))?;
        Ok(LoadedSnapshot { configuration, map: spilling.finish(&reader)?, has_built_table: true })
    };
    load().map_err(|error| match error {
        SnapshotLoadError::File(error) => {
            OpenError::from_snapshot_error(error, &config.dir, snapshot.position).into()
        }
        SnapshotLoadError::Memory(shortage) => StartError::Memory(shortage.to_string()),
        error => StartError::Snapshot(chain(&error)),
    })
}
