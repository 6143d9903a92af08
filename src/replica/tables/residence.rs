//! Lets a private map open at once at any size, and still run at the speed of memory.
//!
//! A map in memory must be loaded whole by each open. So a private map moves to tables as soon as that load would be
//! slow, however much memory it has. It also keeps its log short between two runs, because each open replays the log.
//!
//! Reads from tables are slower. A map that fits into its memory share therefore keeps a *resident copy* of its records
//! in memory, in place of the block cache (`kv/layers/resident.rs`). It has that copy from the moment of its move. A
//! later run begins without it, and loads it in the background once the run has read so much that the load pays:
//!
//! ```text
//! Idle --the map fits--> Counting --enough reads--> Loading <--> Loaded --adopted--> Idle, with a copy
//! ```
//!
//! For example, a map has a million pairs. A run that makes one get reads one block. A server makes 62,500 gets from
//! the tables, and then loads the copy. If the map later outgrows its memory share, the copy is dropped.
//!
//! So is the copy during a *bulk load*, in which a map doubles within seconds, in key order. Such writes look nothing up,
//! so the copy would only double their work.

use std::time::Duration;

use super::jobs::TableJob;
use super::{ReplicaView, Tables};
use crate::kv::{ResidentCopy, StateMachine};

/// The copy is loaded after one read from the tables for so many pairs of the map. By then, the reads have lost a good
/// part of the time that the load takes.
const PAIRS_PER_READ_BEFORE_LOAD: u64 = 16;

/// Beside a resident copy, the block cache keeps one part in this many of its size, for backups and digests.
const CACHE_BESIDE_COPY_DIVISOR: u64 = 16;

/// A bulk load adds at least this many times the size at which a map moves to tables: 48 MiB in a private map. A smaller
/// one gains too little to pay for the slower reads after it.
const BULK_LOAD_TO_MOVE_RATIO: u64 = 12;

/// The time after which the growth of a map is measured anew.
const GROWTH_PERIOD: Duration = Duration::from_secs(10);

/// The limits that keep the open of a map short.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuickOpenLimits {
    /// A map that is larger than this many bytes moves to tables, even if it fits in memory.
    pub map_bytes: u64,
    /// The fewest free bytes with which it does so. On a smaller disk, it stays in memory for as long as it fits.
    pub disk_bytes: u64,
    /// An open or a close flushes a map with tables whose log is longer than this many bytes.
    pub log_bytes: u64,
    /// The fewest reads from the tables after which the resident copy is loaded.
    pub reads_min: u64,
    /// The bytes by which the tables may be bloated. Even a small map has tables, and must shrink when it is emptied.
    pub bloat_slack_bytes: u64,
}

impl QuickOpenLimits {
    /// The limits of a private map. Loading such a map or replaying such a log takes a few milliseconds.
    pub const PRIVATE_MAP: Self = Self {
        map_bytes: 4 << 20,
        disk_bytes: 1 << 30,
        log_bytes: 128 << 10,
        reads_min: 1_024,
        bloat_slack_bytes: 16 << 10,
    };
}

/// How far the loading of the resident copy has come.
#[derive(Debug, Default)]
pub(super) enum Residence {
    /// The map has its copy, or can have none.
    #[default]
    Idle,
    /// The map spends its allowance of reads from the tables.
    Counting,
    /// A job loads the copy. `is_catching_up` is false for the first job, which loads the whole map.
    Loading { is_catching_up: bool },
    /// A job has loaded the copy, which lacks the entries that were applied meanwhile. These are few if the job was
    /// only catching up.
    Loaded { copy: ResidentCopy, was_catching_up: bool },
}

/// The point from which the growth of a map is measured.
#[derive(Debug, Default)]
pub(super) struct GrowthMark {
    /// The start of the current [`GROWTH_PERIOD`].
    since: Duration,
    /// The map's size then, or when it got its copy if that was later.
    bytes: u64,
}

impl GrowthMark {
    /// Begins a new period if the current one is over.
    pub(super) fn tick(&mut self, now: Duration, map: &StateMachine) {
        if now.saturating_sub(self.since) >= GROWTH_PERIOD {
            *self = Self { since: now, bytes: map.footprint() };
        }
    }

    /// Returns whether the map is taking a bulk load.
    #[inline]
    fn shows_bulk_load(&self, map: &StateMachine, limits: QuickOpenLimits) -> bool {
        let growth_min = self.bytes.max(limits.map_bytes.saturating_mul(BULK_LOAD_TO_MOVE_RATIO));
        map.footprint().saturating_sub(self.bytes) > growth_min
            && map.active_tree_memory_bytes() > limits.map_bytes
            && map.has_only_appended_since_freeze()
    }
}

impl Tables {
    /// Returns whether a map in memory is so large that it opens slowly, and its disk has plenty of space for tables.
    #[inline]
    pub(super) fn opens_slowly(&self, map: &StateMachine) -> bool {
        let Some(limits) = self.sizes().quick_open else { return false };
        map.footprint() > limits.map_bytes
            && self.disk_capacity.is_some_and(|capacity| capacity >= limits.disk_bytes)
            && self.is_disk_ample(map)
    }

    /// Returns whether a flush would spare the next open the replay of a long log, which has `log_bytes`.
    pub fn would_flush_speed_up_open(&self, map: &StateMachine, log_bytes: u64) -> bool {
        let Some(limits) = self.sizes().quick_open else { return false };
        map.has_tables() && log_bytes > limits.log_bytes && self.is_disk_ample(map)
    }

    /// Returns whether a map that moves to tables keeps its records in memory.
    pub(super) fn keeps_copy_after_move(&self, map: &StateMachine) -> bool {
        let sizes = self.sizes();
        sizes.quick_open.is_some() && map.footprint() <= sizes.map_bytes
    }

    /// Returns the size that the block cache should have.
    pub(super) fn cache_bytes(&self, map: &StateMachine) -> u64 {
        let divisor = if map.has_resident_copy() { CACHE_BESIDE_COPY_DIVISOR } else { 1 };
        self.sizes().cache_bytes / divisor
    }

    /// Returns whether the reads from the tables are being counted towards a load.
    #[inline]
    pub fn is_counting_reads(&self) -> bool {
        matches!(self.residence, Residence::Counting)
    }

    /// Returns whether [`advance_residence`](Self::advance_residence) has anything to do.
    #[inline]
    pub fn is_residence_step_due(&self, map: &StateMachine, view: impl FnOnce() -> ReplicaView) -> bool {
        let Some(limits) = self.sizes().quick_open else { return false };
        if map.has_resident_copy() {
            // Beside a damaged table, the copy has the only intact pairs.
            let is_in_the_way = self.growth.shows_bulk_load(map, limits) && self.damage().is_none();
            return is_in_the_way || map.footprint() > self.copy_bytes_max();
        }

        match self.residence {
            // The lookups of a replay do not count, because the run may yet be short.
            Residence::Idle => self.may_load_copy(map) && view().has_replayed_log,
            Residence::Counting => map.has_spent_table_reads() || !self.may_load_copy(map),
            Residence::Loaded { .. } => true,
            Residence::Loading { .. } => false,
        }
    }

    /// Returns the size above which a map gives up its copy. A read-only map never moves to tables, so its bound is its
    /// cache, which shrinks as further maps are opened.
    fn copy_bytes_max(&self) -> u64 {
        let sizes = self.sizes();
        if sizes.is_read_only { sizes.cache_bytes } else { sizes.map_bytes }
    }

    /// Returns whether the map's tables are sound, and its copy would fit into the memory of the block cache.
    fn may_load_copy(&self, map: &StateMachine) -> bool {
        map.can_load_resident_copy()
            && map.footprint() <= self.sizes().cache_bytes.min(self.sizes().map_bytes)
            && self.damage().is_none()
            && !self.awaits_repair()
    }

    /// Takes the step that is due, and returns the job for it, if any. No job may be applying entries meanwhile,
    /// because its clone would replace the map.
    pub fn advance_residence(&mut self, map: &mut StateMachine) -> Option<TableJob> {
        let limits = self.sizes().quick_open?;

        if let Some(copy) = map.take_resident_copy() {
            if map.footprint() > self.copy_bytes_max() {
                sometimes!("a map outgrew its resident copy");
                tracing::info!(
                    bytes = map.footprint(),
                    "the map has outgrown its memory, and goes on in tables on disk"
                );
            }
            // A sweep resizes the block cache.
            self.sweeps.request();
            return Some(TableJob::DropCopy(copy));
        }

        let may_load = self.may_load_copy(map);
        match std::mem::take(&mut self.residence) {
            Residence::Idle => {
                map.allow_table_reads(limits.reads_min.max(map.len() as u64 / PAIRS_PER_READ_BEFORE_LOAD));
                self.residence = Residence::Counting;
                None
            }
            Residence::Counting if may_load => Some(self.begin_load(map, None)),
            Residence::Counting => None,
            Residence::Loaded { copy, .. } if !may_load => Some(TableJob::DropCopy(copy)),
            Residence::Loaded { copy, was_catching_up } => {
                // The replica itself takes only the few changes that a short job has missed.
                let lacks_little = was_catching_up || map.is_copy_current(&copy);
                if !lacks_little || !map.can_adopt_resident_copy(&copy) {
                    return Some(self.begin_load(map, Some(copy)));
                }

                sometimes!("a resident copy was loaded");
                tracing::debug!(bytes = map.footprint(), "the map's tables were loaded into memory");
                map.adopt_resident_copy(copy);
                self.growth.bytes = map.footprint();
                self.sweeps.request();
                None
            }
            waiting @ Residence::Loading { .. } => {
                self.residence = waiting;
                None
            }
        }
    }

    /// Returns the job that loads the copy, or that brings an `earlier` copy up to date.
    fn begin_load(&mut self, map: &StateMachine, earlier: Option<ResidentCopy>) -> TableJob {
        self.residence = Residence::Loading { is_catching_up: earlier.is_some() };
        TableJob::LoadCopy { map: Box::new(map.without_sessions()), copy: earlier.unwrap_or_default() }
    }

    /// Records the end of a load. `copy` is `None` if the load has failed, and the reads are then counted anew.
    pub fn on_copy_loaded(&mut self, copy: Option<ResidentCopy>) {
        self.residence = match (&self.residence, copy) {
            (&Residence::Loading { is_catching_up }, Some(copy)) => {
                Residence::Loaded { copy, was_catching_up: is_catching_up }
            }
            _ => Residence::Idle,
        };
    }
}
