//! The background jobs on [tables](crate::replica::tables), and their results.
//!
//! The replica must not wait for the disk, so it describes all work on tables as a [`TableJob`]. A thread calls
//! [`TableJob::run`], and sends the resulting [`TableEvent`] back to the replica as an input. The node's threads and
//! the simulator run the same code. The [parent module](super) shows how the jobs follow each other.
//!
//! The tables that the [recorded](crate::replica::tables) snapshot needs must stay on the disk.

use std::ops::Range;
use std::time::Duration;

use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::table::{DiskUsage, Table, TableDir, TombstonePolicy};

use super::apply::{AppliedEntryBatch, ApplyBatch, ApplyBatchError};
use super::damage::TableDamage;
use super::reads::{ReadBatch, ReadOutcome, announce_lookups};
use crate::kv::{
    self, EvictionSearch, FootprintGrowth, FrozenTree, ReadResult, ResidentCopy, SearchedWindow, StateMachine,
};
use crate::replica::effects::ReplicaInput;
use crate::replica::stop::{StopReason, chain};

/// Work that may wait for the disk. A job must never have to wait for a job of another kind.
#[derive(Debug)]
pub enum TableJob {
    /// Apply entries to a clone of the map, and report [`TableEvent::Applied`]. One such job runs at a time.
    Apply(Box<ApplyBatch>),
    /// Answer queries whose blocks are not in the cache, and report [`TableEvent::Read`].
    Read {
        /// The id under which the result is reported.
        job_id: u64,
        /// The queries, and the map to read.
        batch: Box<ReadBatch>,
    },
    /// Find out by how much a write near the quota would grow the map, and report [`TableEvent::GrowthMeasured`].
    MeasureGrowth {
        /// The id under which the result is reported.
        job_id: u64,
        /// A clone of the map whose reads may wait for the disk.
        map: Box<StateMachine>,
        /// The write to measure.
        request: kv::Request,
    },
    /// Search a window for pairs to evict, and report [`TableEvent::WindowSearched`]. One such job runs at a time.
    FindVictims {
        /// A clone of the map whose reads may wait for the disk.
        map: Box<StateMachine>,
        /// What to look for.
        search: EvictionSearch,
        /// The footprint to free.
        bytes: u64,
    },
    /// Merge tables into one, and report [`TableEvent::Merged`]. At most two merges run at a time.
    Merge {
        /// Consecutive tables, oldest first.
        inputs: Vec<Table>,
        /// The index of the recorded snapshot, from which a restart would begin.
        recorded_index: u64,
        /// Which tombstones the output keeps.
        tombstones: TombstonePolicy,
    },
    /// Delete replaced tables, measure the disk, and report [`TableEvent::Swept`]. One sweep runs at a time.
    Sweep {
        /// The index of the recorded snapshot, from which a restart would begin.
        recorded_index: u64,
        /// Whether the recorded snapshot needs tables. If not, its file holds all pairs.
        needs_tables: bool,
        /// Whether the member has given up even the needed tables, to make space for the leader's map.
        are_dropped: bool,
        /// Whether the disk is low, so that the job also looks for snapshot files that the log has left behind.
        is_low: bool,
        /// Replaced tables that no reader holds. The job closes them, which can take long.
        retired: Vec<Table>,
        /// The size in bytes to which the job sets the block cache.
        cache_bytes: u64,
        /// How long the file system may settle before the measurement, if at all.
        patience: Option<Duration>,
    },
    /// Check a range of a table's file for damage, and report [`TableEvent::Scrubbed`]. One such job runs at a time.
    Scrub {
        /// The table to check.
        table: Table,
        /// The range of bytes in the table's file.
        range: Range<u64>,
    },
    /// Free the memory of a frozen tree that has been written as a table. Nothing is reported.
    DropTree(FrozenTree),
    /// Load the map's records into memory, and report [`TableEvent::CopyLoaded`]. One such job runs at a time.
    LoadCopy {
        /// A clone of the map.
        map: Box<StateMachine>,
        /// What an earlier job has loaded, or an empty copy.
        copy: ResidentCopy,
    },
    /// Free the memory of a resident copy. Nothing is reported.
    DropCopy(ResidentCopy),
}

/// The result of work on tables.
#[derive(Debug)]
pub enum TableEvent {
    /// A snapshot's job has durably written the frozen tree as this table. The result of the snapshot itself follows.
    Flushed(Table),
    /// The result of a [`TableJob::Apply`].
    Applied(Box<Result<AppliedEntryBatch, ApplyBatchError>>),
    /// The id of a [`TableJob::Read`], and the outcome of each of its queries.
    Read(u64, Vec<ReadOutcome>),
    /// The id of a [`TableJob::MeasureGrowth`], and its result.
    GrowthMeasured(u64, ReadResult<FootprintGrowth>),
    /// The search of a [`TableJob::FindVictims`], and its result.
    WindowSearched(EvictionSearch, ReadResult<SearchedWindow>),
    /// The inputs of a [`TableJob::Merge`], and its output. The output is `None` if the merge has failed, as for lack
    /// of space.
    Merged(Vec<Table>, Option<Table>),
    /// The result of a [`TableJob::Sweep`].
    Swept {
        /// The disk after the sweep, unless it could not be measured.
        usage: Option<DiskUsage>,
        /// Whether all obsolete tables are unlinked.
        is_complete: bool,
    },
    /// The result of a [`TableJob::Scrub`].
    Scrubbed(ReadResult<()>),
    /// The result of a [`TableJob::LoadCopy`], which is `None` if the job was cancelled.
    CopyLoaded(ReadResult<Option<ResidentCopy>>),
    /// A job that reads many tables has found damage. The second field is the job's own result, if it has any.
    Damaged(TableDamage, Option<Box<TableEvent>>),
}

/// What a job may ask of the thread that runs it.
pub trait TableJobContext {
    /// Returns whether the node is stopping, so that the job should give up.
    fn is_cancelled(&self) -> bool;

    /// Returns a function that a merge calls before each record. The function returns whether the job is cancelled, and
    /// may pause first to leave the disk to the log.
    fn merge_pacer(&self) -> impl Fn() -> bool {
        || self.is_cancelled()
    }

    /// Reads the blocks that lookups of `keys` will need into the cache, several at once. This is only an optimization,
    /// and may do nothing.
    fn read_ahead(&self, map: &StateMachine, keys: Vec<kv::KeyLookup>);

    /// May take keys from the end of `keys`, for other threads to look up while the job deals with the first ones. The
    /// job then finds their blocks in the cache.
    fn share_lookups(&self, _map: &StateMachine, _keys: &mut Vec<kv::KeyLookup>) {}
}

impl TableJob {
    /// Does the work, blocking on the disk. Returns the input for the replica, or `None` if the job has no result.
    pub fn run<F: Fs>(self, dir: &TableDir<F>, runner: &impl TableJobContext) -> Option<ReplicaInput> {
        let event = match self {
            Self::Apply(batch) => {
                // Tell the operating system of the blocks first. The runner reads ahead only those for which that
                // fails.
                let read_ahead = |map: &_, mut keys| {
                    runner.share_lookups(map, &mut keys);
                    runner.read_ahead(map, announce_lookups(map, keys).unannounced);
                };
                TableEvent::Applied(batch.run(read_ahead).into())
            }
            Self::Read { job_id, batch } => {
                TableEvent::Read(job_id, batch.run(|map, keys| runner.read_ahead(map, keys)))
            }
            Self::MeasureGrowth { job_id, map, request } => {
                TableEvent::GrowthMeasured(job_id, map.growth_of(&request))
            }
            Self::FindVictims { map, search, bytes } => {
                let result = map.find_victims(&search, bytes);
                TableEvent::WindowSearched(search, result)
            }
            Self::Merge { inputs, recorded_index, tombstones } => {
                match dir.merge(&inputs, recorded_index, tombstones, runner.merge_pacer()) {
                    Ok(merged) => TableEvent::Merged(inputs, merged),
                    Err(error) => return Some(input_for_failed_merge(inputs, &error)),
                }
            }
            Self::Sweep {
                recorded_index,
                needs_tables,
                are_dropped,
                is_low,
                retired,
                cache_bytes,
                patience,
            } => {
                if is_low && let Err(error) = dir.unlink_replaced_snapshots(recorded_index) {
                    tracing::debug!(error = chain(&error), "a replaced snapshot could not be unlinked");
                }

                let unlinked = if are_dropped {
                    dir.drop_tables(recorded_index)
                } else {
                    dir.unlink_obsolete(recorded_index, needs_tables)
                };
                return Some(finish_sweep(dir, unlinked, patience, retired, cache_bytes));
            }
            Self::Scrub { table, range } => TableEvent::Scrubbed(table.scrub(range)),
            Self::LoadCopy { map, copy } => {
                TableEvent::CopyLoaded(map.load_resident_copy(copy, || runner.is_cancelled()))
            }
            Self::DropTree(_) | Self::DropCopy(_) => return None,
        };

        Some(ReplicaInput::Tables(event))
    }
}

/// Does the rest of a sweep: closes the `retired` tables, resizes the block cache and measures the disk. `unlinked`
/// tells whether the sweep has unlinked all obsolete tables. Returns the input for the replica.
fn finish_sweep<F: Fs>(
    dir: &TableDir<F>,
    unlinked: Result<bool, SnapshotError>,
    patience: Option<Duration>,
    retired: Vec<Table>,
    cache_bytes: u64,
) -> ReplicaInput {
    let mut damage = None;
    let is_complete = match unlinked {
        Ok(is_complete) => is_complete,
        Err(error) if error.is_final() => return ReplicaInput::Failed(storage_stop_reason(&error)),
        // A needed table is gone. That calls for a repair, and not for another sweep.
        Err(error @ SnapshotError::Missing { .. }) => {
            damage = TableDamage::from_error(&error);
            true
        }
        Err(error) => {
            tracing::warn!(error = chain(&error), "obsolete tables could not be unlinked; trying again");
            false
        }
    };

    // Close the tables before measuring, because an unlinked file keeps its space while it is open.
    drop(retired);
    dir.cache().resize(cache_bytes);

    // The free space alone can be read even without a free descriptor.
    let usage = dir.measure(patience).ok().or_else(|| dir.measure_quickly());
    let swept = TableEvent::Swept { usage, is_complete };
    match damage {
        Some(damage) => ReplicaInput::Tables(TableEvent::Damaged(damage, Some(swept.into()))),
        None => ReplicaInput::Tables(swept),
    }
}

/// Returns the input that tells the replica why the merge of `inputs` has failed.
fn input_for_failed_merge(inputs: Vec<Table>, error: &SnapshotError) -> ReplicaInput {
    // Damage in an input can be repaired.
    if let Some(damage) = TableDamage::from_error(error)
        && inputs.iter().any(|table| damage.is_in_table(table.name()))
    {
        let failed_merge = TableEvent::Merged(inputs, None);
        return ReplicaInput::Tables(TableEvent::Damaged(damage, Some(failed_merge.into())));
    }

    // The disk has failed, or the new output is damaged. The node must stop, because a sweep would take that output
    // for the replacement of the inputs. A restart does not make that mistake.
    if is_fatal_storage_error(error) {
        return ReplicaInput::Failed(storage_stop_reason(error));
    }

    tracing::warn!(error = chain(error), "tables could not be merged; trying again");
    ReplicaInput::Tables(TableEvent::Merged(inputs, None))
}

/// Returns the input that tells the replica of an error in reading the whole map: damage to a table, or a fatal
/// failure. Returns `None` for any other error.
pub fn input_for_read_error(error: &SnapshotError) -> Option<ReplicaInput> {
    match TableDamage::from_error(error) {
        Some(damage) => Some(ReplicaInput::Tables(TableEvent::Damaged(damage, None))),
        None if is_fatal_storage_error(error) => Some(ReplicaInput::Failed(storage_stop_reason(error))),
        None => None,
    }
}

/// Returns whether `error` shows that the disk has failed, or that a file is damaged.
fn is_fatal_storage_error(error: &SnapshotError) -> bool {
    error.is_final() || matches!(error, SnapshotError::Damaged { .. } | SnapshotError::Unreadable { .. })
}

/// Returns the reason with which the node stops after a fatal storage error.
pub fn storage_stop_reason(error: &dyn std::error::Error) -> StopReason {
    StopReason::Storage(chain(error))
}
