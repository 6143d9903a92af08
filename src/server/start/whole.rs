//! Checks that a data directory is *whole*: that its files are complete, and belong together.
//!
//! Storage verifies the checksums of the log, but an intact log may still be only a part of the node's data:
//!
//! - A restore from a backup was interrupted before it had written the log.
//! - The log's snapshot refers to [tables](crate::replica::tables), and some are missing.
//! - The files were copied from a running node, so that a snapshot or a table is newer than the log.
//!
//! The checks run before recovery changes any file, so a directory that is refused stays as it was.

use std::path::Path;

use raftmap_storage::fs::Fs;
use raftmap_storage::names::CLUSTER;
use raftmap_storage::snapshot::{SnapshotError, SnapshotFileReader};
use raftmap_storage::table::{BlockCache, TableDir, tables_covering_index};
use raftmap_storage::types::{Position, SnapshotId};
use raftmap_storage::{
    Damage, InspectedLog, LogCheck, OpenError, VerifiedDirectorySummary, VerifiedLogFile, VerifiedTableFile,
};

use super::state::{check_not_restoring, unfinished_restore};
use crate::migrate::lineage::has_begun_restore;
use crate::raft::Incarnation;
use crate::raft::entry::CONFIGURATION;
use crate::raft::membership::configuration::Configuration;
use crate::server::io::snapshot::tables::snapshot_needs_tables;
use crate::server::io::state_files::{read_cluster_id, read_restore_record};

/// Refuses a directory that is not whole, given the summary of its `log`.
///
/// `starts_alone` is whether the node's options name no other member. It is used only if the log has no configuration
/// that says whether the node is alone.
pub(super) fn check_log_is_whole<F: Fs>(
    fs: &F,
    log: &InspectedLog<'_>,
    starts_alone: bool,
) -> Result<(), OpenError> {
    // A restore writes its record first, and the log last.
    let has_record = || matches!(read_restore_record(fs, log.dir, log.disk), Ok(Some(_)));
    if log.last == Position::ZERO && (has_record() || has_begun_restore(fs, log.dir, log.disk)) {
        return Err(unfinished_restore(log.dir));
    }

    if let Some(snapshot) = &log.snapshot {
        check_tables_are_present(fs, log, snapshot)
            .map_err(|error| OpenError::from_snapshot_error(error, log.dir, snapshot.position))?;
    }

    // A node writes its own snapshots and tables only after the log entries in them. Only a file that a leader has sent
    // can be ahead of the log, so such a file is a sign of damage if the node is alone.
    //
    // An empty node records that it has found a cluster before it receives anything, and learns the cluster's id later.
    let is_joining =
        || fs.open(&log.dir.join(CLUSTER), false).is_ok() && read_cluster_id(fs, log.dir).is_none();
    match &log.file_beyond_end {
        Some(path) if is_alone(log).unwrap_or_else(|| starts_alone && !is_joining()) => {
            Err(OpenError::Damaged(Damage {
                path: path.clone(),
                offset: 0,
                entry: None,
                what: format!(
                    "it is newer than the log, which ends at entry {}: the files are from different moments",
                    log.last
                ),
            }))
        }
        Some(_) | None => Ok(()),
    }
}

/// Checks that the directory has all tables that `snapshot` refers to.
///
/// The start would notice a missing table later anyway. But by then recovery would have unlinked any newer snapshot,
/// which may be the only remaining copy of the data.
fn check_tables_are_present<F: Fs>(
    fs: &F,
    log: &InspectedLog<'_>,
    snapshot: &SnapshotId,
) -> Result<(), SnapshotError> {
    let tables = TableDir::new(fs.clone(), log.dir, log.disk, BlockCache::new(0));

    // Nothing is missing if the snapshot holds the pairs itself, or if the member has dropped its tables on purpose, to
    // receive the map from its leader again.
    let needs_tables = snapshot_needs_tables(&SnapshotFileReader::open_verified(fs, log.dir, snapshot)?)?;
    if !needs_tables || tables.has_dropped_tables() {
        return Ok(());
    }

    // Each table holds the changes of a range of log indexes. The ranges must reach the snapshot without a gap.
    let cover = tables_covering_index(&tables.list()?, snapshot.position.index.0);
    cover.map(drop).map_err(|gap| SnapshotError::Missing { path: log.dir.join(gap.to_string()) })
}

/// Returns whether the log's node is the only member of its cluster, or `None` if the log has no readable
/// configuration.
fn is_alone(log: &InspectedLog<'_>) -> Option<bool> {
    // The newest configuration is the last one among the entries, or else the one in the snapshot (`roster`).
    let newest = log.kept.last().map_or(log.roster, |entry| &entry.payload);
    let configuration = Configuration::decode(newest).ok()?;

    let own = Incarnation { id: log.identity.node, disk: log.disk };
    Some(configuration.has_vote(own) && configuration.members_and_leaving_voters().count() == 1)
}

/// Verifies a data directory like [`raftmap_storage::verify_with_tables`], and also checks that it is whole. `report`
/// is called for each file of the log, and `report_table` for each table.
///
/// # Errors
/// Returns the error that a start from this directory would meet.
pub fn verify_directory<F: Fs>(
    fs: F,
    dir: &Path,
    report: impl FnMut(VerifiedLogFile),
    report_table: impl FnMut(VerifiedTableFile),
) -> Result<VerifiedDirectorySummary, OpenError> {
    check_not_restoring(&fs, dir)?;

    let check = |log: &InspectedLog<'_>| check_log_is_whole(&fs, log, false);
    let check = LogCheck { keep: Some(CONFIGURATION), check: &check };
    raftmap_storage::verify_checking(fs.clone(), dir, check, report, report_table)
}
