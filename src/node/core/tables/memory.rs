//! The memory and the descriptors of a process, which its maps share, and what happens when a map cannot do with its part.
//!
//! Let T be the size at which one map moves to tables, and N the number of open maps that were given no memory of their own. A
//! private map among them moves when their sum exceeds T, and its own size exceeds T/N. An even split would move a large map for
//! good as soon as a tiny one is opened. Caches, trees and queues can grow back, so each map has an Nth of those.
//!
//! The sum is that of the maps' peaks. An allocator keeps what a map has freed for that map's thread, and no other map can use it.

use std::fmt;

use super::sizes::{TABLES_MAX, TableSizeLimits};
use super::{ReplicaView, Tables, tree_bytes};
use crate::kv::StateMachine;

/// A map reports its usage in steps of this size.
const USAGE_STEP_BYTES: u64 = 64 << 10;
/// The buffers of the log and of the jobs, in each map that has been written to.
const BUFFER_BYTES_PER_MAP: u64 = 4 << 20;
/// Tables take at most this fraction of the open-file limit.
const OPEN_FILES_TO_TABLES_RATIO: u64 = 4;
/// With fewer tables, a merge would follow every flush.
const TABLES_MIN: usize = 8;

/// Whose memory a map uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemorySource {
    /// It was given its own.
    Own,
    /// That of the process. It is a private map, and makes room for others.
    Shared,
    /// That of the process. It is a member, and has promised all of that to its cluster.
    Promised,
}

/// What a map takes of its process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MapUsage {
    /// The bytes in memory that no flush bounds: the whole map, or with tables its TTLs.
    pub bytes: u64,
    /// Whether it has tables.
    pub has_tables: bool,
    /// Its largest size without tables in this run.
    pub peak_bytes: u64,
    /// The memory that it would have if it were alone.
    pub memory_bytes: u64,
}

/// The limits of a process besides its memory.
#[derive(Clone, Copy, Debug)]
pub struct ProcessLimits {
    /// The most open files.
    pub open_files: Option<u64>,
    /// What the threads of a map count against the limit on memory.
    pub stack_bytes_per_map: u64,
}

/// A map's part of its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessShare {
    /// The maps among which its memory is divided.
    pub maps: u64,
    /// The memory that they have together, without what each further one takes for itself.
    pub memory_bytes: u64,
    /// Together they are larger than one map may be in memory.
    pub is_crowded: bool,
    /// The memory of the others' TTLs, if they have tables.
    pub others_ttl_bytes: u64,
    /// The tables for which it has descriptors.
    pub tables_max: usize,
}

impl ProcessShare {
    /// The share of a map that is alone.
    pub const WHOLE: Self = Self {
        maps: 1,
        memory_bytes: u64::MAX,
        is_crowded: false,
        others_ttl_bytes: 0,
        tables_max: TABLES_MAX,
    };
}

/// The maps of a process.
#[derive(Clone, Debug, Default)]
pub struct ProcessUsage {
    /// Those without memory of their own.
    sharing: Vec<(MemorySource, MapUsage)>,
    /// Whatever their memory.
    maps_with_tables: u64,
}

impl ProcessUsage {
    /// Counts one more map.
    pub fn add(&mut self, source: MemorySource, usage: MapUsage) {
        self.maps_with_tables += u64::from(usage.has_tables);
        if source != MemorySource::Own {
            self.sharing.push((source, usage));
        }
    }

    fn sum(&self, bytes_of: impl Fn(MemorySource, MapUsage) -> u64) -> u64 {
        self.sharing.iter().fold(0, |sum, (source, usage)| sum.saturating_add(bytes_of(*source, *usage)))
    }

    /// Whether the limit on memory has room for the threads of all these maps, if it counts them. An allocation that fails aborts.
    ///
    /// # Errors
    /// It has not.
    pub fn check_maps_fit(&self, memory_bytes: u64, stack_bytes_per_map: u64) -> Result<(), MemoryShortage> {
        let further = (self.sharing.len() as u64).saturating_sub(1);
        let each = if stack_bytes_per_map > 0 { stack_bytes_per_map + BUFFER_BYTES_PER_MAP } else { 0 };
        MemoryNeed::ManyMaps.check(further * each, memory_bytes)
    }

    /// The bytes that the other maps keep in the memory of a counted one.
    pub fn others_bytes(&self, source: MemorySource, usage: MapUsage) -> u64 {
        if source == MemorySource::Shared { self.sum(|_, any| any.bytes) - usage.bytes } else { 0 }
    }

    /// What all private maps that share `memory_bytes` have in common. Each one's own TTLs count among the others'.
    pub fn common_share(&self, memory_bytes: u64, limits: ProcessLimits) -> ProcessShare {
        let maps = (self.sharing.len() as u64).max(1);
        let written = self.sum(|_, any| u64::from(any.has_tables || any.peak_bytes > 0));
        let taken =
            (maps - 1) * limits.stack_bytes_per_map + written.saturating_sub(1) * BUFFER_BYTES_PER_MAP;
        let memory_bytes = memory_bytes.saturating_sub(taken).max(memory_bytes / 4);
        let map_bytes = TableSizeLimits::for_memory(Some(memory_bytes)).map_bytes;
        let sum = self.sum(|source, any| match (source, any.has_tables) {
            (_, false) => any.peak_bytes,
            (MemorySource::Promised, true) => map_bytes,
            (MemorySource::Own | MemorySource::Shared, true) => any.peak_bytes.max(map_bytes / maps),
        });
        let descriptors =
            limits.open_files.unwrap_or(u64::MAX) / OPEN_FILES_TO_TABLES_RATIO / self.maps_with_tables.max(1);
        ProcessShare {
            maps,
            memory_bytes,
            is_crowded: sum > map_bytes,
            others_ttl_bytes: self.sum(|_, any| any.ttl_bytes()),
            tables_max: descriptors.clamp(TABLES_MIN as u64, TABLES_MAX as u64) as usize,
        }
    }
}

impl MapUsage {
    fn ttl_bytes(self) -> u64 {
        if self.has_tables { self.bytes } else { 0 }
    }

    /// This map's share, given the [common](ProcessUsage::common_share) one.
    pub fn share(self, source: MemorySource, common: ProcessShare) -> ProcessShare {
        let tables_max = if self.has_tables { common.tables_max } else { TABLES_MAX };
        if source != MemorySource::Shared || common.maps == 1 {
            return ProcessShare { tables_max, ..ProcessShare::WHOLE };
        }
        ProcessShare { others_ttl_bytes: common.others_ttl_bytes - self.ttl_bytes(), tables_max, ..common }
    }
}

/// Why a map needs memory that tables cannot save.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryNeed {
    /// It may write no table.
    ReadOnly,
    /// Its disk has no room for one.
    NoRoomForTables,
    /// Its settings or its cluster version allow none.
    TablesNotAllowed,
    /// TTLs stay in memory.
    Ttls,
    /// Each map of the process has its threads and buffers.
    ManyMaps,
}

/// A map does not fit its memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryShortage {
    need: MemoryNeed,
    needed: u64,
    memory: u64,
}

impl MemoryNeed {
    /// Whether `bytes` fit into `memory`, with what a node takes beside them.
    ///
    /// # Errors
    /// They do not.
    pub fn check(self, bytes: u64, memory: u64) -> Result<(), MemoryShortage> {
        let needed = match self {
            Self::ReadOnly | Self::NoRoomForTables | Self::TablesNotAllowed => {
                bytes.saturating_add(bytes / 8)
            }
            Self::ManyMaps => bytes,
            // The cache and the trees take up to as much again.
            Self::Ttls => bytes.saturating_mul(2),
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
            MemoryNeed::TablesNotAllowed => ("its settings or its cluster version allow no tables", ""),
            MemoryNeed::ManyMaps => (
                "the threads and buffers of the other maps in this process count against its `ulimit`",
                ", or open fewer maps at once",
            ),
            MemoryNeed::Ttls => ("its TTLs stay in memory", ", at least until some of them have expired"),
        };
        write!(
            f,
            "the map needs at least {} MiB of memory and may use {} MiB, because {why}: give it more memory{remedy}",
            self.needed.div_ceil(1 << 20),
            self.memory >> 20
        )
    }
}

impl std::error::Error for MemoryShortage {}

impl Tables {
    /// See [`MapUsage::bytes`].
    #[inline]
    fn unflushable_bytes(&self, map: &StateMachine) -> u64 {
        match map.has_tables() {
            false => map.footprint(),
            true if self.sizes().merges_enabled => map.ttl_bytes(),
            true => map.ttl_bytes() + tree_bytes(map),
        }
    }

    /// What `map` takes of its process, if it has had `peak_bytes` before.
    #[inline]
    pub fn usage(&self, map: &StateMachine, peak_bytes: u64) -> MapUsage {
        let bytes = self.unflushable_bytes(map) / USAGE_STEP_BYTES * USAGE_STEP_BYTES;
        MapUsage {
            bytes,
            has_tables: map.has_tables(),
            peak_bytes: if map.has_tables() { peak_bytes } else { peak_bytes.max(bytes) },
            memory_bytes: self.config.sizes.memory_bytes,
        }
    }

    /// Follows the map's part of its process.
    pub fn set_process_share(&mut self, share: ProcessShare) {
        let before = self.sizes;
        self.process_share = share;
        self.update_sizes();
        self.merges.invalidate_plan();
        // A sweep resizes the block cache.
        if self.has_files && self.sizes.cache_bytes != before.cache_bytes {
            self.sweeps.request();
        }
    }

    /// Whether the map fits its memory, of which other maps take `others_bytes`. The quota keeps it so while the node runs, but
    /// the log that a start replays may be from a node with more memory.
    ///
    /// # Errors
    /// It does not.
    pub fn check_replayed_map_fits(
        &self,
        map: &StateMachine,
        view: ReplicaView,
        others_bytes: u64,
    ) -> Result<(), MemoryShortage> {
        let need = if !self.sizes().merges_enabled {
            MemoryNeed::ReadOnly
        } else if map.has_tables() {
            MemoryNeed::Ttls
        } else if self.are_allowed(map, view) && !self.holds_first_table(map, view) {
            MemoryNeed::NoRoomForTables
        } else {
            return Ok(());
        };
        let others_bytes =
            if need == MemoryNeed::Ttls { 2 * self.process_share.others_ttl_bytes } else { others_bytes };
        need.check(self.unflushable_bytes(map), self.sizes().memory_bytes.saturating_sub(others_bytes))
    }
}
