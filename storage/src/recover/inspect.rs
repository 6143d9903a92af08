//! What an open has found before it changes anything, for checks that need more than this crate knows.

use std::path::{Path, PathBuf};

use super::{DataDirSurvey, WalkedLog};
use crate::error::OpenError;
use crate::node_file::DataDirIdentity;
use crate::types::{DiskId, Entry, Position, SnapshotId};

/// An intact log.
#[derive(Debug)]
#[doc(hidden)]
pub struct InspectedLog<'a> {
    /// Its directory.
    pub dir: &'a Path,
    /// Whose it is.
    pub identity: DataDirIdentity,
    /// The directory's id.
    pub disk: DiskId,
    /// Its last entry.
    pub last: Position,
    /// Its snapshot, which is verified.
    pub snapshot: Option<SnapshotId>,
    /// The entries above the snapshot that were asked for.
    pub kept: &'a [Entry],
    /// The encoded configuration in the snapshot; empty if there is none.
    pub roster: &'a [u8],
    /// A snapshot or a table that reaches beyond the last entry. The open would unlink it.
    pub file_beyond_end: Option<PathBuf>,
}

/// The first byte of the entries to keep, and a check that may refuse the directory.
#[derive(Clone, Copy)]
#[doc(hidden)]
pub struct LogCheck<'a> {
    /// See [`open_keeping`](super::open_keeping).
    pub keep: Option<u8>,
    /// Runs before any file is changed.
    pub check: &'a dyn Fn(&InspectedLog<'_>) -> Result<(), OpenError>,
}

impl LogCheck<'_> {
    /// Accepts every intact log.
    pub(crate) fn keeping(keep: Option<u8>) -> Self {
        Self { keep, check: &|_| Ok(()) }
    }

    pub(crate) fn run(
        self,
        survey: &DataDirSurvey,
        walked: &WalkedLog,
        roster: &[u8],
    ) -> Result<(), OpenError> {
        let last = walked.replay.state.last;
        let beyond = survey.furthest_file.as_ref().filter(|(index, _)| *index > last.index);
        (self.check)(&InspectedLog {
            dir: &survey.dir,
            identity: survey.node.identity,
            disk: survey.node.disk,
            last,
            snapshot: walked.replay.state.snapshot,
            kept: &walked.replay.kept,
            roster,
            file_beyond_end: beyond.map(|(_, name)| survey.dir.join(name)),
        })
    }
}
