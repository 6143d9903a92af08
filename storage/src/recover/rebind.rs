//! Reassigns a data directory that was created, but never used, to another node or cluster.
//!
//! From its first open on, a directory's NODE file records an identity: a node and a cluster. That first open may have
//! had a wrong node id or the wrong cluster's certificate. The identity exists to protect what the node has promised to
//! others, namely its votes and its entries. A directory without any of those can safely change its identity.
//!
//! Only NODE is replaced, by a single rename, so a crash leaves the same empty log under either the old or the new
//! identity. The directory keeps its disk id, so the change can be undone. A cluster may have listed this directory as
//! a member without the node ever hearing of it. That cluster recognizes the directory again once it has its old
//! identity back.

use std::path::Path;

use super::{check_log_is_recoverable, survey_data_dir, take_lock, walk_log};
use crate::error::OpenError;
use crate::fs::{DirectoryLockMode, Fs, LOCK};
use crate::node_file::{self, DataDirIdentity, NODE_FILE_NAME, NodeFile};
use crate::types::{HardState, Position};
use crate::{boots, names, segment, stop_mark};

/// Assigns `dir` to `identity`, if the directory has no entry, snapshot, term or vote, and no file that records a
/// cluster or a peer. Returns whether it did. If it returns `false`, nothing has changed.
///
/// # Errors
/// The directory is in use or damaged, or the disk has failed.
#[doc(hidden)]
pub fn rebind_if_unused<F: Fs>(fs: &F, dir: &Path, identity: DataDirIdentity) -> Result<bool, OpenError> {
    let _held_until_return = take_lock(fs, dir, DirectoryLockMode::Write)?;
    let file_names = fs.list(dir).map_err(OpenError::io("list", dir))?;
    if file_names.iter().any(|name| is_sign_of_use(name)) {
        return Ok(false);
    }

    let survey = survey_data_dir(fs, dir)?;
    let walked = walk_log(fs, &survey, None)?;
    let state = &walked.replay.state;
    let is_empty =
        state.last == Position::ZERO && state.snapshot.is_none() && state.hard_state == HardState::default();
    if !is_empty {
        return Ok(false);
    }

    // A damaged log may only look empty, so the log must be intact.
    check_log_is_recoverable(&walked)?;
    node_file::write_node_file(fs, dir, &NodeFile::new(survey.node.disk, identity))?;
    Ok(true)
}

/// Returns whether a file of this name shows that a node did more than start and stop. Every reserved name counts
/// unless it is exempted here, so a kind of file that is added later counts by default.
fn is_sign_of_use(name: &str) -> bool {
    let comes_with_any_start = [NODE_FILE_NAME, LOCK, boots::FILE_NAME].contains(&name)
        || segment::parse_file_name(name).is_some()
        || stop_mark::parse_file_name(name).is_some();
    name == names::RESTORE_MARKER_FILE || (names::is_reserved_name(name) && !comes_with_any_start)
}
