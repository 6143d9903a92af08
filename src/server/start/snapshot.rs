//! Loads the map from the *recorded snapshot*, the snapshot that the log names as its starting point.
//!
//! A map keeps its pairs either in memory or in [tables](crate::replica::tables). That gives three cases:
//!
//! 1. The snapshot refers to tables. They are opened, and the map continues on them.
//! 2. The snapshot file holds all pairs, and they are loaded into memory.
//! 3. The snapshot file holds all pairs, but more than this node should keep in memory. A node with more memory
//!    leaves such a file. The pairs are copied into a new table.
//!
//! Several maps may share the memory of one process. Each map therefore reports its estimated size before it loads
//! anything, and learns in return what the other maps leave to it. That response is called `others` in the code.
//!
//! The decision compares these figures, all in bytes:
//!
//! | figure                | meaning                                                        |
//! |-----------------------|----------------------------------------------------------------|
//! | `sizes.memory_bytes`  | the node's whole memory                                        |
//! | `sizes.map_bytes`     | the size above which a map moves to tables, or `u64::MAX`      |
//! | `others.others_bytes` | what the other maps already keep in the same memory            |
//! | `others.share`        | this map's part of the process, which lowers `sizes.map_bytes` |
//! | `size.loaded_bytes`   | the estimated memory of this map with all its pairs loaded     |
//!
//! `MemoryNeed::X.check(bytes, memory)` has no side effect. It returns an error, which fails the start, unless `bytes`
//! plus a margin fit into `memory`. `X` is the reason why those bytes cannot move to a table, and selects the margin.

use std::sync::Arc;

use raftmap_storage::OpenError;
use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::{SnapshotError, SnapshotFileReader};
use raftmap_storage::table::TableDir;
use raftmap_storage::types::{ClusterId, SnapshotId};

use crate::kv::{SnapshotDecoder, StateMachine};
use crate::raft::membership::configuration::Configuration;
use crate::replica::effects::UsageResponse;
use crate::replica::stop::chain;
use crate::replica::tables::memory::{MapUsage, MemoryNeed};
use crate::replica::tables::sizes::TableSizeLimits;
use crate::server::io::memory;
use crate::server::io::process::ProcessRegistration;
use crate::server::io::snapshot::load::{self, SnapshotLoadError};
use crate::server::io::snapshot::tables::{self, TableConverter};
use crate::server::options::Repair;
use crate::server::{NodeOptions, StartError};

/// The state that a node starts from, before it applies its log.
pub(super) struct LoadedSnapshot {
    /// The cluster's configuration at the snapshot.
    pub(super) configuration: Arc<Configuration>,
    /// The map at the snapshot.
    pub(super) map: StateMachine,
    /// Whether this start has copied the snapshot's pairs into a new table.
    pub(super) has_built_table: bool,
}

/// Loads the recorded snapshot of one data directory.
pub(super) struct SnapshotLoader<'a, F: Fs> {
    pub(super) fs: &'a F,
    pub(super) table_dir: &'a TableDir<F>,
    pub(super) options: &'a NodeOptions,
    /// The cluster name that the snapshot must have.
    pub(super) cluster: ClusterId,
    /// The node's memory, and the size at which its map moves to tables.
    pub(super) sizes: TableSizeLimits,
    /// The node's entry in the list of this process's maps. `None` if the node disregards other maps.
    pub(super) registration: Option<&'a ProcessRegistration>,
}

/// The sizes of a snapshot that holds all pairs, in bytes.
#[derive(Clone, Copy, Debug)]
struct SnapshotSize {
    /// The length of the snapshot file.
    file_bytes: u64,
    /// The estimated memory of the loaded map.
    loaded_bytes: u64,
    /// The disk space needed to copy the pairs into a table.
    conversion_bytes: u64,
}

impl<F: Fs> SnapshotLoader<'_, F> {
    /// Loads the map from `snapshot`, and unlinks the tables that the snapshot does not need. The snapshot file was
    /// verified when the directory was opened.
    pub(super) fn load_recorded_snapshot(&self, snapshot: &SnapshotId) -> Result<LoadedSnapshot, StartError> {
        self.load(snapshot).map_err(|error| match error {
            SnapshotLoadError::File(error) => {
                OpenError::from_snapshot_error(error, &self.options.config.dir, snapshot.position).into()
            }
            SnapshotLoadError::Memory(shortage) => StartError::Memory(shortage.to_string()),
            error => StartError::Snapshot(chain(&error)),
        })
    }

    /// Loads `snapshot` according to the three cases in the module's documentation.
    fn load(&self, snapshot: &SnapshotId) -> Result<LoadedSnapshot, SnapshotLoadError> {
        let reader = SnapshotFileReader::open_verified(self.fs, &self.options.config.dir, snapshot)?;
        let index = snapshot.position.index.0;
        let configuration = load::read_configuration_of_cluster(&reader, self.cluster)?;

        // The first chunk of the content tells where the pairs are, and how much memory they take.
        let head = reader.content().next().transpose()?.unwrap_or_default();
        let has_tables = SnapshotDecoder::needs_tables(&head);
        let footprint = SnapshotDecoder::estimate_footprint(&head, snapshot.length);

        // Case 1: the pairs are in tables.
        if has_tables {
            self.report_usage_with_tables();
            let map = self.load_on_tables(&reader, index)?;
            return Ok(LoadedSnapshot { configuration, map, has_built_table: false });
        }

        // The snapshot holds all pairs, so any tables in the directory are left over. `recover(index)` keeps only the
        // tables of the snapshot at `index`, and index 0 means "no tables", so this unlinks them all.
        let others = self.report_usage_in_memory(footprint.bytes);
        self.table_dir.recover(0)?;
        let size = SnapshotSize {
            file_bytes: snapshot.length,
            loaded_bytes: footprint.bytes,
            conversion_bytes: tables::bytes_needed_to_convert_snapshot(&head, snapshot.length),
        };

        // Case 2: the pairs are loaded into memory.
        if self.stays_in_memory(size, others)? {
            let map = load::read_map_from_snapshot(&reader)?;
            return Ok(LoadedSnapshot { configuration, map, has_built_table: false });
        }

        // Case 3: the pairs move to a table.
        self.report_usage_with_tables();
        tracing::info!(
            bytes = snapshot.length,
            "the map is larger than this node's memory allows, and moves to a table on disk"
        );

        let mut converter = TableConverter::new(self.table_dir, index);
        for chunk in reader.content() {
            converter.feed(&chunk?);
        }
        Ok(LoadedSnapshot { configuration, map: converter.finish(&reader)?, has_built_table: true })
    }

    /// Opens the tables of the snapshot at log index `index`, and returns the map on top of them.
    fn load_on_tables(
        &self,
        reader: &SnapshotFileReader,
        index: u64,
    ) -> Result<StateMachine, SnapshotLoadError> {
        match self.table_dir.recover(index) {
            // The member has dropped its tables on purpose, to make space for its leader's map. Unlink what is left of
            // them, and start with a map whose pairs cannot be read until the leader has sent them.
            Err(SnapshotError::Missing { .. })
                if self.options.repair != Repair::Never && self.table_dir.has_dropped_tables() =>
            {
                self.table_dir.recover(0)?;
                tables::load_map_without_tables(reader, self.table_dir)
            }
            found => tables::load_map_with_tables(reader, found?),
        }
    }

    /// Decides whether a snapshot that holds all pairs is loaded into memory (`true`) or copied into a table (`false`).
    ///
    /// The first line that applies decides:
    ///
    /// 1. The map is read-only: memory.
    /// 2. Tables are not allowed: memory.
    /// 3. The map is small enough: memory.
    /// 4. The disk can hold the table: table.
    /// 5. Otherwise: memory, with a warning.
    ///
    /// In lines 1, 2 and 5 the map has nowhere else to go, so the function fails if it does not fit into memory.
    fn stays_in_memory(&self, size: SnapshotSize, others: UsageResponse) -> Result<bool, SnapshotLoadError> {
        let free_memory = self.sizes.memory_bytes.saturating_sub(others.others_bytes);

        // A read-only map cannot write a table.
        if self.sizes.is_read_only {
            MemoryNeed::ReadOnly.check(size.loaded_bytes, free_memory)?;
            return Ok(true);
        }

        // A node that may not use tables is allowed to exceed its `memory` option, but not the memory of its process. A
        // map within half of the node's memory needs no check.
        if self.sizes.map_bytes == u64::MAX {
            if size.loaded_bytes > self.sizes.memory_bytes / 2 {
                let process_memory = memory::usable_memory(None).unwrap_or(u64::MAX);
                MemoryNeed::TablesNotAllowed.check(size.loaded_bytes, process_memory)?;
            }
            return Ok(true);
        }

        // The map stays in memory if it is within this map's share of the process. Its size counts as that of the file,
        // or as half of the loaded map if that is more.
        let map_bytes = size.file_bytes.max(size.loaded_bytes / 2);
        if map_bytes <= self.sizes.within_process(others.share).map_bytes {
            return Ok(true);
        }

        // The map should move to a table, but can do so only if the disk can hold that table.
        let disk_capacity = self.table_dir.capacity_bytes_for_tables();
        let fits_disk = disk_capacity.is_none_or(|capacity| capacity > size.conversion_bytes);
        if fits_disk {
            return Ok(false);
        }

        // The disk is too full, so keep the map in memory if it fits there at all.
        MemoryNeed::NoRoomForTables.check(size.loaded_bytes, free_memory)?;
        tracing::warn!(
            bytes = size.file_bytes,
            "the map is larger than this node's memory allows with a margin, and the disk has no room to move it to a table: \
             free some space"
        );
        Ok(true)
    }

    /// Tells the other maps of the process that this map keeps `bytes` in memory. Returns what they leave to this map.
    fn report_usage_in_memory(&self, bytes: u64) -> UsageResponse {
        let memory_bytes = self.sizes.memory_bytes;
        self.report_usage(MapUsage {
            bytes,
            has_tables: false,
            mergeable_tables: 0,
            map_bytes: bytes,
            peak_bytes: bytes,
            memory_bytes,
        })
    }

    /// Tells the other maps of the process that this map has tables. The running replica reports the map's size.
    fn report_usage_with_tables(&self) {
        let memory_bytes = self.sizes.memory_bytes;
        self.report_usage(MapUsage { has_tables: true, memory_bytes, ..MapUsage::default() });
    }

    fn report_usage(&self, usage: MapUsage) -> UsageResponse {
        match self.registration {
            Some(registration) => registration.report(usage),
            None => UsageResponse::ALONE,
        }
    }
}
