//! Gives a directory that was created, but never used, to another node or cluster.
//!
//! NODE names a node and a cluster from the directory's first open on, and that open may have had a wrong id or a wrong secret. The
//! names protect what the node has promised to others: its votes and its entries. A directory without any can safely change them.
//!
//! Only NODE is replaced, by one rename, so a crash leaves the same empty log under the old names or the new ones. The disk id
//! stays, so the change can be undone: a cluster that has listed this directory, without its node ever hearing of that, finds it
//! again once it has its old names back.

use std::path::Path;

use super::{check_log_is_recoverable, survey_data_dir, take_lock, walk_log};
use crate::error::OpenError;
use crate::fs::{DirectoryLockMode, Fs, LOCK};
use crate::node_file::{self, DataDirIdentity, NODE_FILE_NAME, NodeFile};
use crate::types::{HardState, Position};
use crate::{boots, names, segment, stop_mark};

/// Makes `dir` the directory of `identity`, if it has no entry, snapshot, term or vote, and no file that records a cluster or a
/// peer. Returns whether it did; otherwise nothing was changed.
///
/// # Errors
/// The directory is in use or damaged, or the disk has failed.
#[doc(hidden)]
pub fn rebind_if_unused<F: Fs>(fs: &F, dir: &Path, identity: DataDirIdentity) -> Result<bool, OpenError> {
    let _held_until_return = take_lock(fs, dir, DirectoryLockMode::Write)?;
    if fs.list(dir).map_err(OpenError::io("list", dir))?.iter().any(|name| is_sign_of_use(name)) {
        return Ok(false);
    }

    let survey = survey_data_dir(fs, dir)?;
    let walked = walk_log(fs, &survey, None)?;
    let state = &walked.replay.state;
    if state.last != Position::ZERO || state.snapshot.is_some() || state.hard_state != HardState::default() {
        return Ok(false);
    }

    // A log that only looks empty because it is damaged may have held anything.
    check_log_is_recoverable(&walked)?;
    node_file::write_node_file(fs, dir, &NodeFile::new(survey.node.disk, identity))?;
    Ok(true)
}

/// Whether a file of this name shows more than that a node was started and stopped. A name that is added later counts as such.
fn is_sign_of_use(name: &str) -> bool {
    let comes_with_any_start = [NODE_FILE_NAME, LOCK, boots::FILE_NAME].contains(&name)
        || segment::parse_file_name(name).is_some()
        || stop_mark::parse_file_name(name).is_some();
    name == names::RESTORE_MARKER_FILE || names::is_reserved_name(name) && !comes_with_any_start
}
