//! Divides the memory and the file descriptors of a process among its maps.
//!
//! A program may open many maps, and together they must stay within the limits of the process. The division takes four
//! steps:
//!
//! 1. Each map reports its [`MapUsage`].
//! 2. A [`ProcessUsage`] collects the reports.
//! 3. [`ProcessUsage::common_share`] computes the values that are the same for all maps.
//! 4. [`MapUsage::share`] adapts those values to one map. The map derives its size limits from the resulting
//!    [`ProcessShare`].
//!
//! A map that was opened with a memory limit of its own takes part only in the division of file descriptors. All other
//! maps are the *sharing* maps. If a map cannot fit at all, the result is a [`MemoryShortage`].
//!
//! # When a map moves to tables
//!
//! A map that outgrows its memory moves to [tables](crate::replica::tables), and never moves back. Only a
//! [private map](crate::replica::machine::private) makes way for other maps. It moves when both of these hold:
//!
//! - The sharing maps are *crowded*: together they exceed the size at which a single map would move.
//! - The map itself exceeds an equal part of that size.
//!
//! For example, if a single map would move at 100 MiB, maps of 80 and 10 MiB both stay in memory. If the second grows
//! to 30 MiB, the first moves, because it has more than 50 MiB. The second rule alone would move a large map for good
//! as soon as a tiny map is opened.
//!
//! Each map counts with its peak size, because the memory that it has freed may lie in gaps that are too small for
//! another map.
//!
//! Caches, write buffers and queues can grow back, so each map simply gets an equal part of those.

use std::fmt;

use super::sizes::{TABLES_MAX, TableSizeLimits};
use super::{ReplicaView, Tables, tree_bytes};
use crate::kv::StateMachine;

/// A map's usage is rounded down to a multiple of this size, so that most writes cause no new report.
const USAGE_STEP_BYTES: u64 = 64 << 10;
/// The memory for the buffers of the log and of the jobs, in each map that has been written to.
const BUFFER_BYTES_PER_MAP: u64 = 4 << 20;
/// The tables of all maps may take a quarter of the process's limit on open files.
const OPEN_FILES_TO_TABLES_RATIO: u64 = 4;
/// However many maps are open, their tables leave an eighth of that limit to flushes, merges and the program.
const SPARE_OPEN_FILES_DIVISOR: u64 = 8;
/// The descriptors of a private map besides its tables: its directory, two locks, its snapshot and two log files.
const DESCRIPTORS_PER_MAP: u64 = 6;
/// The further descriptors of a map that other processes can reach: its socket, its lock as a host, and its event loop.
const SOCKET_DESCRIPTORS_PER_MAP: u64 = 6;
/// At least a quarter of the memory is left for the maps' data, however much their stacks and buffers take.
const SHARED_MEMORY_MIN_DIVISOR: u64 = 4;
/// A map that stays in memory needs an eighth of its size in addition, for the rest of the node.
const IN_MEMORY_MARGIN_DIVISOR: u64 = 8;

const MEBIBYTE: u64 = 1 << 20;

/// Whose memory a map uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemorySource {
    /// The map was given a memory limit of its own, and is not counted against the memory of the process.
    Own,
    /// The map is private. It uses the memory of the process, and shrinks its part when other maps need theirs.
    Shared,
    /// The map is a member of a cluster. It uses the memory of the process, and cannot shrink its part, because it has
    /// promised all of that memory to its cluster.
    Promised,
}

/// What a map uses of its process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MapUsage {
    /// The memory that no flush to a table can free: the whole map while it is in memory, and with tables the changes
    /// of a read-only map.
    pub bytes: u64,
    /// Whether the map has tables.
    pub has_tables: bool,
    /// The number of its tables, or 0 if the map is read-only and cannot merge them.
    pub mergeable_tables: usize,
    /// The size of the whole map, in memory or in tables.
    pub map_bytes: u64,
    /// The largest size that the map has had in memory since it was opened.
    pub peak_bytes: u64,
    /// The memory limit that the map would have if it were alone in its process. This is not memory in use.
    pub memory_bytes: u64,
}

/// The limits of a process besides its memory.
#[derive(Clone, Copy, Debug)]
pub struct ProcessLimits {
    /// The limit on open files, if there is any.
    pub open_files: Option<u64>,
    /// The bytes that the thread stacks of one map count against the memory limit. 0 if that limit does not count
    /// stacks.
    pub stack_bytes_per_map: u64,
}

/// The part of its process that a map may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessShare {
    /// The number of sharing maps, among which the memory is divided.
    pub maps: u64,
    /// The memory limit of all sharing maps together, after deducting the stacks and buffers of all maps but one.
    pub memory_bytes: u64,
    /// Whether these maps together are larger than a single map may be in memory.
    pub is_crowded: bool,
    /// The number of tables at which the map must merge some, because it may keep file descriptors only for fewer.
    pub tables_max: usize,
}

impl ProcessShare {
    /// The share of a map that is alone in its process.
    pub const WHOLE: Self =
        Self { maps: 1, memory_bytes: u64::MAX, is_crowded: false, tables_max: TABLES_MAX };
}

/// The usage of all maps in a process.
#[derive(Clone, Debug, Default)]
pub struct ProcessUsage {
    /// The sharing maps: all maps except those with [`MemorySource::Own`].
    sharing: Vec<(MemorySource, MapUsage)>,
    /// The number of maps that have tables, wherever their memory comes from.
    maps_with_tables: u64,
    /// The [`MapUsage::mergeable_tables`] of all maps, wherever their memory comes from.
    table_counts: Vec<usize>,
    /// The number of maps that other processes can reach.
    pub maps_with_sockets: u64,
}

impl ProcessUsage {
    /// Counts one more map.
    pub fn add(&mut self, source: MemorySource, usage: MapUsage) {
        self.table_counts.push(usage.mergeable_tables);
        self.maps_with_tables += u64::from(usage.has_tables);
        if source != MemorySource::Own {
            self.sharing.push((source, usage));
        }
    }

    /// Adds up `bytes_of` over the sharing maps.
    fn sum(&self, bytes_of: impl Fn(MemorySource, MapUsage) -> u64) -> u64 {
        self.sharing.iter().fold(0, |sum, (source, usage)| sum.saturating_add(bytes_of(*source, *usage)))
    }

    /// Checks that the memory limit `memory_bytes` can hold the threads and buffers of all sharing maps but the first.
    /// The check applies only under a limit that counts thread stacks, such as `ulimit -v`, where a failed allocation
    /// would abort the process.
    ///
    /// # Errors
    /// The threads and buffers need more than `memory_bytes`.
    pub fn check_maps_fit(&self, memory_bytes: u64, stack_bytes_per_map: u64) -> Result<(), MemoryShortage> {
        let further_maps = (self.sharing.len() as u64).saturating_sub(1);
        let bytes_per_map =
            if stack_bytes_per_map > 0 { stack_bytes_per_map + BUFFER_BYTES_PER_MAP } else { 0 };
        MemoryNeed::ManyMaps.check(further_maps * bytes_per_map, memory_bytes)
    }

    /// Returns the sum of [`MapUsage::bytes`] over the other sharing maps, for a map that was [added](Self::add) with
    /// this `source` and `usage`. Returns 0 unless `source` is [`MemorySource::Shared`].
    pub fn others_bytes(&self, source: MemorySource, usage: MapUsage) -> u64 {
        if source != MemorySource::Shared {
            return 0;
        }
        self.sum(|_, map| map.bytes) - usage.bytes
    }

    /// Returns the values that all sharing maps have in common under the memory limit `memory_bytes`. Pass the result
    /// to [`MapUsage::share`] to get the share of one map.
    pub fn common_share(&self, memory_bytes: u64, limits: ProcessLimits) -> ProcessShare {
        let maps = (self.sharing.len() as u64).max(1);

        // The memory for data. Each map but the first costs its thread stacks, and its buffers once it has been written
        // to.
        let written_maps = self.sum(|_, map| u64::from(map.has_tables || map.peak_bytes > 0));
        let overhead =
            (maps - 1) * limits.stack_bytes_per_map + written_maps.saturating_sub(1) * BUFFER_BYTES_PER_MAP;
        let memory_bytes =
            memory_bytes.saturating_sub(overhead).max(memory_bytes / SHARED_MEMORY_MIN_DIVISOR);

        // Crowding. Add up what the maps may occupy, to compare it with the size at which a single map would move:
        //
        // - A map in memory counts with its peak.
        // - A cluster member with tables never shrinks its cache and buffers, so it counts with that whole size.
        // - A private map with tables caches at most itself, within an equal part of that size. Its peak may be larger.
        let move_threshold = TableSizeLimits::for_memory(Some(memory_bytes)).map_bytes;
        let total_bytes = self.sum(|source, map| match (source, map.has_tables) {
            (_, false) => map.peak_bytes,
            (MemorySource::Promised, true) => move_threshold,
            (MemorySource::Own | MemorySource::Shared, true) => {
                map.peak_bytes.max(map.map_bytes.min(move_threshold / maps))
            }
        });

        ProcessShare {
            maps,
            memory_bytes,
            is_crowded: total_bytes > move_threshold,
            tables_max: self.tables_max(limits.open_files.unwrap_or(u64::MAX)),
        }
    }

    /// Returns [`ProcessShare::tables_max`] under a limit of `open_files`. The maps with tables divide the descriptors
    /// equally, and each keeps at least one table.
    fn tables_max(&self, open_files: u64) -> usize {
        let for_tables =
            self.descriptors_beside_maps(open_files).min(open_files / OPEN_FILES_TO_TABLES_RATIO);
        let kept = (for_tables / self.maps_with_tables.max(1)).max(1);
        (kept + 1).min(TABLES_MAX as u64) as usize
    }

    /// Returns the descriptors that are left after the spare ones, and those that the maps need besides their tables.
    fn descriptors_beside_maps(&self, open_files: u64) -> u64 {
        let usable = open_files - open_files / SPARE_OPEN_FILES_DIVISOR;
        let of_sockets = self.maps_with_sockets * SOCKET_DESCRIPTORS_PER_MAP;
        usable.saturating_sub(self.table_counts.len() as u64 * DESCRIPTORS_PER_MAP + of_sockets)
    }

    /// Returns whether the tables leave no descriptors for a further map, and merges are due that will free some.
    pub fn awaits_descriptors_from_merges(&self, open_files: u64) -> bool {
        let tables_max = self.tables_max(open_files);
        let merges = self.table_counts.iter().filter(|count| **count >= tables_max).count();
        let tables: usize = self.table_counts.iter().sum();

        // Each merge has its output open too.
        merges > 0
            && (tables + merges) as u64 + DESCRIPTORS_PER_MAP > self.descriptors_beside_maps(open_files)
    }
}

impl MapUsage {
    /// Returns this map's share of the process, given the [common](ProcessUsage::common_share) share.
    pub fn share(self, source: MemorySource, common: ProcessShare) -> ProcessShare {
        let tables_max = if self.has_tables { common.tables_max } else { TABLES_MAX };
        // Only a private map that shares its memory with other maps must make way. Any other map is limited only in its
        // file descriptors.
        if source != MemorySource::Shared || common.maps == 1 {
            return ProcessShare { tables_max, ..ProcessShare::WHOLE };
        }

        ProcessShare { tables_max, ..common }
    }
}

/// The reason why a map needs memory that it cannot save by moving to tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryNeed {
    /// The map is read-only, and may write no table.
    ReadOnly,
    /// The disk is too small for the map to move to tables.
    NoRoomForTables,
    /// The node's settings allow no tables.
    TablesNotAllowed,
    /// Each map of the process needs its own threads and buffers.
    ManyMaps,
}

/// The error that a map does not fit into its memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryShortage {
    need: MemoryNeed,
    /// The least memory that the map needs, in bytes.
    needed: u64,
    /// The memory that the map may use, in bytes.
    memory: u64,
}

impl MemoryNeed {
    /// Checks that `bytes`, which must stay in memory for this reason, fit into `memory` together with what a node
    /// needs beside them.
    ///
    /// # Errors
    /// More than `memory` is needed.
    pub fn check(self, bytes: u64, memory: u64) -> Result<(), MemoryShortage> {
        let needed = match self {
            Self::ReadOnly | Self::NoRoomForTables | Self::TablesNotAllowed => {
                bytes.saturating_add(bytes / IN_MEMORY_MARGIN_DIVISOR)
            }
            Self::ManyMaps => bytes,
        };

        if needed <= memory { Ok(()) } else { Err(MemoryShortage { need: self, needed, memory }) }
    }
}

impl fmt::Display for MemoryShortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (why, remedy) = match self.need {
            MemoryNeed::ReadOnly => (
                "a read-only open cannot move it to tables",
                ", or open it once for writing with this memory, which moves it",
            ),
            MemoryNeed::NoRoomForTables => {
                ("its disk has no room to move it to tables", ", or free disk space")
            }
            MemoryNeed::TablesNotAllowed => ("its settings allow no tables", ""),
            MemoryNeed::ManyMaps => (
                "the threads and buffers of the other maps in this process count against its `ulimit`",
                ", or open fewer maps at once",
            ),
        };

        write!(
            f,
            "the map needs at least {} MiB of memory and may use {} MiB, because {why}: give it more memory{remedy}",
            self.needed.div_ceil(MEBIBYTE),
            self.memory / MEBIBYTE
        )
    }
}

impl std::error::Error for MemoryShortage {}

impl Tables {
    /// Returns the memory that no flush can free. See [`MapUsage::bytes`].
    #[inline]
    fn unflushable_bytes(&self, map: &StateMachine) -> u64 {
        if !map.has_tables() {
            map.footprint()
        } else if self.sizes().is_read_only {
            // A read-only map cannot flush its changes.
            tree_bytes(map)
        } else {
            0
        }
    }

    /// Returns what `map` uses of its process. `peak_bytes` is the peak from the map's previous report.
    #[inline]
    pub fn usage(&self, map: &StateMachine, peak_bytes: u64) -> MapUsage {
        let bytes = self.unflushable_bytes(map) / USAGE_STEP_BYTES * USAGE_STEP_BYTES;
        let is_in_memory = !map.has_tables() || map.has_resident_copy();
        let size = map.footprint() / USAGE_STEP_BYTES * USAGE_STEP_BYTES;
        MapUsage {
            bytes,
            has_tables: map.has_tables(),
            mergeable_tables: if self.sizes().is_read_only { 0 } else { map.tables().len() },
            map_bytes: size,
            peak_bytes: if is_in_memory { peak_bytes.max(size) } else { peak_bytes },
            memory_bytes: self.config.sizes.memory_bytes,
        }
    }

    /// Sets the part of its process that the map may use, and adjusts the size limits.
    pub fn set_process_share(&mut self, share: ProcessShare) {
        let before = self.sizes;
        self.process_share = share;
        self.update_sizes();
        self.merges.invalidate_plan();

        // A sweep, the background job that deletes replaced tables, also resizes the block cache.
        if self.has_files && self.sizes.cache_bytes != before.cache_bytes {
            self.sweeps.request();
        }
    }

    /// Checks that the map fits into its memory while a start replays the log. Other maps take `others_bytes` of that
    /// memory.
    ///
    /// The quota keeps a running map within its memory, but the log may have been written when the node had more
    /// memory.
    ///
    /// # Errors
    /// The map does not fit, and moving to tables is impossible or would not help.
    pub fn check_replayed_map_fits(
        &self,
        map: &StateMachine,
        view: ReplicaView,
        others_bytes: u64,
    ) -> Result<(), MemoryShortage> {
        // Find the reason why a move to tables cannot save memory:
        //
        // - The map is read-only.
        // - The settings allow tables (`are_allowed`), but the disk is too small for the first
        //   table and a merge of it (`holds_first_table`).
        //
        // In any other case there is nothing to check here.
        let need = if self.sizes().is_read_only {
            MemoryNeed::ReadOnly
        } else if !map.has_tables()
            && self.are_allowed(map)
            && !view.disk.holds_first_table(map.bytes_after_full_merge())
        {
            MemoryNeed::NoRoomForTables
        } else {
            return Ok(());
        };

        let available = self.sizes().memory_bytes.saturating_sub(others_bytes);
        need.check(self.unflushable_bytes(map), available)
    }
}
