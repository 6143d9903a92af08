//! Lets the caller inspect a recovered log, and refuse it, before recovery repairs anything.
//!
//! Some checks need knowledge that this crate lacks. For example, a snapshot beyond the log's last entry is harmless in
//! a cluster, but shows lost data on a node that is its cluster's only member. The caller passes such a check as a
//! [`LogCheck`]. Recovery runs it on an [`InspectedLog`] once the log and its snapshot are verified.

use std::path::{Path, PathBuf};

use super::{DataDirSurvey, WalkedLog};
use crate::error::OpenError;
use crate::node_file::DataDirIdentity;
use crate::types::{DiskId, Entry, Position, SnapshotId};

/// A summary of a log that recovery has verified, but not repaired yet.
#[derive(Debug)]
#[doc(hidden)]
pub struct InspectedLog<'a> {
    /// The data directory.
    pub dir: &'a Path,
    /// The cluster and node that the directory belongs to.
    pub identity: DataDirIdentity,
    /// The directory's id.
    pub disk: DiskId,
    /// The log's last entry.
    pub last: Position,
    /// The log's current snapshot, whose file has been verified.
    pub snapshot: Option<SnapshotId>,
    /// The entries above the snapshot whose payload begins with the byte [`LogCheck::keep`].
    pub kept: &'a [Entry],
    /// The encoded cluster configuration in the snapshot. It is empty if there is none.
    pub roster: &'a [u8],
    /// A snapshot or a table that reaches beyond the log's last entry, if any. Opening the directory would unlink it.
    pub file_beyond_end: Option<PathBuf>,
}

/// A caller's check of a recovered log, together with the kind of entries that the check needs.
#[derive(Clone, Copy)]
#[doc(hidden)]
pub struct LogCheck<'a> {
    /// The first payload byte of the entries to collect, see [`open_keeping`](super::open_keeping).
    pub keep: Option<u8>,
    /// The check, which refuses the directory by returning an error. It runs before the log is repaired.
    pub check: &'a dyn Fn(&InspectedLog<'_>) -> Result<(), OpenError>,
}

impl LogCheck<'_> {
    /// Returns a check that accepts every intact log, and only collects the entries that begin with `keep`.
    pub(crate) fn keeping(keep: Option<u8>) -> Self {
        Self { keep, check: &|_| Ok(()) }
    }

    /// Runs the check on a log that has been read. `roster` is the encoded configuration in its snapshot.
    pub(crate) fn run(
        self,
        survey: &DataDirSurvey,
        walked: &WalkedLog,
        roster: &[u8],
    ) -> Result<(), OpenError> {
        let last = walked.replay.state.last;

        // A sole member on a full disk may have applied the no-op of its election without logging it. A file that is
        // ahead by one entry therefore shows a loss only if that entry is of the log's last term.
        let next = Position::new(last.index.0.saturating_add(1), last.term.0);
        let explained = if survey.snapshots.contains(&next) { last.index } else { next.index };
        let file_beyond_end = match &survey.furthest_file {
            Some((index, name)) if *index > explained => Some(survey.dir.join(name)),
            Some(_) | None => None,
        };

        (self.check)(&InspectedLog {
            dir: &survey.dir,
            identity: survey.node.identity,
            disk: survey.node.disk,
            last,
            snapshot: walked.replay.state.snapshot,
            kept: &walked.replay.kept,
            roster,
            file_beyond_end,
        })
    }
}
