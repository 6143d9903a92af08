//! The jobs on tables, and their results. The node's threads and the simulator run the same code.

use std::ops::Range;

use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::table::{Table, TableDir, TombstonePolicy};

use super::damage::TableDamage;
use super::reads::{ReadBatch, ReadOutcome, announce_lookups};
use crate::kv::{self, FootprintGrowth, FrozenTree, ReadResult, StateMachine};
use crate::node::core::effects::ReplicaInput;
use crate::node::core::replica::{AppliedEntryBatch, ApplyBatch, ApplyBatchError};
use crate::node::core::stop::{StopReason, chain};

/// Work that may wait for the disk. None may wait for a job of another kind.
#[derive(Debug)]
pub enum TableJob {
    /// Apply entries to a clone of the map, and report [`TableEvent::Applied`]. One runs at a time.
    Apply(Box<ApplyBatch>),
    /// Answer queries that the cache could not, and report [`TableEvent::Read`].
    Read {
        /// Identifies the result.
        job_id: u64,
        /// What to read.
        batch: Box<ReadBatch>,
    },
    /// Find out what a write near the quota would add, and report [`TableEvent::GrowthMeasured`].
    MeasureGrowth {
        /// Identifies the result.
        job_id: u64,
        /// The state to read, which blocks.
        map: Box<StateMachine>,
        /// The write.
        request: kv::Request,
    },
    /// Merge tables, and report [`TableEvent::Merged`]. Two run at a time.
    Merge {
        /// Consecutive tables, oldest first.
        inputs: Vec<Table>,
        /// The index of the snapshot whose record is durable.
        recorded_index: u64,
        /// Which tombstones stay.
        tombstones: TombstonePolicy,
    },
    /// Give space back and measure it, and report [`TableEvent::Swept`]. One runs at a time.
    Sweep {
        /// The index of the snapshot whose record is durable.
        recorded_index: u64,
        /// Whether the map had tables at that index.
        needs_tables: bool,
        /// Whether the member has dropped those.
        are_dropped: bool,
        /// Replaced tables that no reader holds, to be closed.
        retired: Vec<Table>,
        /// The size that the block cache is to have.
        cache_bytes: u64,
    },
    /// Check a range of a table's file, and report [`TableEvent::Scrubbed`]. One runs at a time.
    Scrub {
        /// The table.
        table: Table,
        /// The bytes.
        range: Range<u64>,
    },
    /// Free a tree whose table is written.
    DropTree(FrozenTree),
}

/// The result of work on tables.
#[derive(Debug)]
pub enum TableEvent {
    /// A frozen tree is durable as this table. The result of its snapshot follows.
    Flushed(Table),
    /// See [`TableJob::Apply`].
    Applied(Box<Result<AppliedEntryBatch, ApplyBatchError>>),
    /// See [`TableJob::Read`].
    Read(u64, Vec<ReadOutcome>),
    /// See [`TableJob::MeasureGrowth`].
    GrowthMeasured(u64, ReadResult<FootprintGrowth>),
    /// See [`TableJob::Merge`]: the inputs, and what replaces them. `None`: nothing does, as after a lack of space.
    Merged(Vec<Table>, Option<Table>),
    /// See [`TableJob::Sweep`].
    Swept {
        /// See [`TableDir::capacity_bytes_for_tables`].
        disk_space: Option<u64>,
        /// For a map in memory, see [`TableDir::capacity_bytes`].
        capacity: Option<u64>,
        /// Whether all obsolete tables are unlinked.
        is_complete: bool,
    },
    /// See [`TableJob::Scrub`].
    Scrubbed(ReadResult<()>),
    /// A job that reads many tables has met damage. If it has a result for the replica, that is the second field.
    Damaged(TableDamage, Option<Box<TableEvent>>),
}

/// What a job may ask of the thread that runs it.
pub trait TableJobContext {
    /// Whether the node is stopping.
    fn is_cancelled(&self) -> bool;
    /// As [`is_cancelled`](Self::is_cancelled), for a merge to call before each record. It may pause in favour of the log.
    fn merge_pacer(&self) -> impl Fn() -> bool {
        || self.is_cancelled()
    }
    /// May bring into the cache what lookups of these keys will read, several at once.
    fn read_ahead(&self, map: &StateMachine, keys: Vec<bytes::Bytes>);
}

impl TableJob {
    /// Does the work, and returns the input for the replica.
    pub fn run<F: Fs>(self, dir: &TableDir<F>, runner: &impl TableJobContext) -> Option<ReplicaInput> {
        let event = match self {
            Self::Apply(batch) => {
                let read_ahead = |map: &_, keys| runner.read_ahead(map, announce_lookups(map, keys));
                TableEvent::Applied(batch.run(read_ahead).into())
            }
            Self::Read { job_id, batch } => {
                TableEvent::Read(job_id, batch.run(|map, keys| runner.read_ahead(map, keys)))
            }
            Self::MeasureGrowth { job_id, map, request } => {
                TableEvent::GrowthMeasured(job_id, map.growth_of(&request))
            }
            Self::Merge { inputs, recorded_index, tombstones } => {
                match dir.merge(&inputs, recorded_index, tombstones, runner.merge_pacer()) {
                    Ok(merged) => TableEvent::Merged(inputs, merged),
                    Err(error) => return Some(input_for_failed_merge(inputs, &error)),
                }
            }
            Self::Sweep { recorded_index, needs_tables, are_dropped, retired, cache_bytes } => {
                let mut damage = None;
                let unlinked = match are_dropped {
                    true => dir.drop_tables(recorded_index),
                    false => dir.unlink_obsolete(recorded_index, needs_tables),
                };
                let is_complete = match unlinked {
                    Ok(is_complete) => is_complete,
                    Err(error) if error.is_final() => {
                        return Some(ReplicaInput::Failed(storage_stop_reason(&error)));
                    }
                    Err(error @ SnapshotError::Missing { .. }) => {
                        damage = TableDamage::from_error(&error);
                        true
                    }
                    Err(error) => {
                        tracing::warn!(
                            error = chain(&error),
                            "obsolete tables could not be unlinked; trying again"
                        );
                        false
                    }
                };
                drop(retired);
                dir.cache().resize(cache_bytes);
                let capacity = if needs_tables { None } else { dir.capacity_bytes() };
                let swept =
                    TableEvent::Swept { disk_space: dir.capacity_bytes_for_tables(), capacity, is_complete };
                match damage {
                    Some(damage) => TableEvent::Damaged(damage, Some(swept.into())),
                    None => swept,
                }
            }
            Self::Scrub { table, range } => TableEvent::Scrubbed(table.scrub(range)),
            Self::DropTree(_frozen) => return None,
        };
        Some(ReplicaInput::Tables(event))
    }
}

fn input_for_failed_merge(inputs: Vec<Table>, error: &SnapshotError) -> ReplicaInput {
    let is_input = |damage: &TableDamage| inputs.iter().any(|table| damage.is_in_table(table.name()));
    ReplicaInput::Tables(match TableDamage::from_error(error).filter(is_input) {
        Some(damage) => TableEvent::Damaged(damage, Some(TableEvent::Merged(inputs, None).into())),
        // A sweep would take a result that was damaged at birth for the replacement of its inputs. A start does not.
        None if is_fatal_storage_error(error) => return ReplicaInput::Failed(storage_stop_reason(error)),
        None => {
            tracing::warn!(error = chain(error), "tables could not be merged; trying again");
            TableEvent::Merged(inputs, None)
        }
    })
}

/// What the replica must learn of a failure to read the whole map.
pub fn input_for_read_error(error: &SnapshotError) -> Option<ReplicaInput> {
    match TableDamage::from_error(error) {
        Some(damage) => Some(ReplicaInput::Tables(TableEvent::Damaged(damage, None))),
        None => is_fatal_storage_error(error).then(|| ReplicaInput::Failed(storage_stop_reason(error))),
    }
}

/// Whether the disk has failed, or a file is damaged.
fn is_fatal_storage_error(error: &SnapshotError) -> bool {
    error.is_final() || matches!(error, SnapshotError::Damaged { .. } | SnapshotError::Unreadable { .. })
}

/// Why the node stops after such an error.
pub fn storage_stop_reason(error: &dyn std::error::Error) -> StopReason {
    StopReason::Storage(chain(error))
}
