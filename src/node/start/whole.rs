//! Refuses a directory whose log is intact, but is only a part of what the directory had or was to have.

use std::io;
use std::path::Path;

use raftmap_storage::fs::Fs;
use raftmap_storage::names::RESTORE_MARKER_FILE;
use raftmap_storage::snapshot::{SnapshotError, SnapshotFileReader};
use raftmap_storage::table::{BlockCache, TableDir, tables_covering_index};
use raftmap_storage::types::{Position, SnapshotId};
use raftmap_storage::{
    Damage, InspectedLog, LogCheck, OpenError, VerifiedDirectorySummary, VerifiedLogFile, VerifiedTableFile,
};

use crate::node::io::snapshot::tables::snapshot_needs_tables;
use crate::node::io::state_files::read_restore_lineage;
use crate::raft::Incarnation;
use crate::raft::entry::CONFIGURATION;
use crate::raft::membership::configuration::Configuration;

const UNFINISHED_RESTORE: &str = "a restore into it has not finished, so it holds no map: run the same restore again, or empty the directory";

fn unfinished_restore(dir: &Path) -> OpenError {
    OpenError::Io { op: "use", path: dir.into(), source: io::Error::other(UNFINISHED_RESTORE) }
}

/// Refuses a directory in which a restore was interrupted before it had a log.
pub(super) fn check_not_restoring(fs: &impl Fs, dir: &Path) -> Result<(), OpenError> {
    match fs.open(&dir.join(RESTORE_MARKER_FILE), false) {
        Ok(_) => Err(unfinished_restore(dir)),
        Err(_) => Ok(()),
    }
}

/// `starts_alone`: the options name no other member. That decides for a log without a configuration.
pub(super) fn check_log_is_whole<F: Fs>(
    fs: &F,
    log: &InspectedLog<'_>,
    starts_alone: bool,
) -> Result<(), OpenError> {
    // A restore writes `LINEAGE` before it removes its marker, and the log last.
    let lineage = || read_restore_lineage(fs, log.dir, log.disk).ok().flatten();
    if log.last == Position::ZERO && lineage().is_some_and(|lineage| lineage.no_writes_through.is_some()) {
        return Err(unfinished_restore(log.dir));
    }
    if let Some(snapshot) = &log.snapshot {
        check_tables_are_present(fs, log, snapshot)
            .map_err(|error| OpenError::from_snapshot_error(error, log.dir, snapshot.position))?;
    }
    // A node's own snapshots and tables wait for its log. Only a leader's can be ahead of it.
    match &log.file_beyond_end {
        Some(path) if is_alone(log).unwrap_or(starts_alone) => Err(OpenError::Damaged(Damage {
            path: path.clone(),
            offset: 0,
            entry: None,
            what: format!(
                "it is newer than the log, which ends at entry {}: the files are from different moments",
                log.last
            ),
        })),
        Some(_) | None => Ok(()),
    }
}

/// The open would otherwise unlink later snapshots before the start finds the gap, and one of them may be all that is left.
fn check_tables_are_present<F: Fs>(
    fs: &F,
    log: &InspectedLog<'_>,
    snapshot: &SnapshotId,
) -> Result<(), SnapshotError> {
    let tables = TableDir::new(fs.clone(), log.dir, log.disk, BlockCache::new(0));
    if !snapshot_needs_tables(&SnapshotFileReader::open_verified(fs, log.dir, snapshot)?)?
        || tables.has_dropped_tables()
    {
        return Ok(());
    }
    let cover = tables_covering_index(&tables.list()?, snapshot.position.index.0);
    cover.map(drop).map_err(|gap| SnapshotError::Missing { path: log.dir.join(gap.to_string()) })
}

/// Whether the log's node is the only member. `None`: the log has no configuration.
fn is_alone(log: &InspectedLog<'_>) -> Option<bool> {
    let newest = log.kept.last().map_or(log.roster, |entry| &entry.payload);
    let configuration = Configuration::decode(newest).ok()?;
    let own = Incarnation { id: log.identity.node, disk: log.disk };
    Some(configuration.has_vote(own) && configuration.members_and_leaving_voters().count() == 1)
}

/// As [`raftmap_storage::verify_with_tables`], with the checks that a node adds.
///
/// # Errors
/// What a start would find.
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
