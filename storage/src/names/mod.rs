//! The names of the files in a data directory.
//!
//! Besides the log, a node keeps small *state files* in its directory. This crate does not read them. It knows their
//! names so that it can tell them from other programs' files, and move them away together with a damaged log (a
//! *quarantine*). FORMAT.md specifies their content.

pub(crate) mod temporary;

use crate::fs::LOCK;
use crate::{aside, boots, forgot, node_file, segment, snapshot, stop_mark, table};

/// The file in which earlier releases related the wall clock to the time in the log.
pub const LOG_CLOCK_FILE: &str = "CLOCK";
/// The file that holds the cluster id.
pub const CLUSTER: &str = "CLUSTER";
/// The file that holds the last entry that the node knew to be committed.
pub const COMMIT: &str = "COMMIT";
/// The file that forbids the node to start, and gives the reason.
pub const FENCED: &str = "FENCED";
/// The lock file of the process that runs a shared map (its *host*). It holds the process id of the latest host. This
/// file alone does not make a directory count as used.
pub const HOST_LOCK_FILE: &str = "RAFTMAP-HOST";
/// The folder by which writers exclude each other where file locks may not reach them all.
pub(crate) const OWNER_RECORD_DIR: &str = "RAFTMAP-OWNER";
/// The file in which earlier releases listed the leased keys of a private map. The migration removes it.
pub const LEASED_KEYS_FILE: &str = "LEASES";
/// The same for a node with a network.
pub const REMOTE_LEASED_KEYS_FILE: &str = "RAFTMAP-LEASES";
/// The file in which a member notes how a client reaches it, for messages. This file alone does not make a directory
/// count as used.
#[doc(hidden)]
pub const MEMBER_NOTE_FILE: &str = "RAFTMAP-MEMBER";
/// The file that records what a restored data directory was made from.
#[doc(hidden)]
pub const RESTORED_FILE: &str = "RAFTMAP-RESTORED";
/// The file in which releases up to 0.9.0 recorded that.
pub const RESTORE_LINEAGE_FILE: &str = "LINEAGE";
/// The empty file that marks a restore which has begun, but has not yet written the map. This file
/// alone does not make a directory count as used.
pub const RESTORE_MARKER_FILE: &str = "RAFTMAP-RESTORING";
/// The file that records what the node last knew of its peers' data directories.
pub const PEERS: &str = "PEERS";
/// The file that records how far each member's data directory is known to have come.
#[doc(hidden)]
pub const WITNESS_FILE: &str = "RAFTMAP-SEEN";
/// The file that lists the leaderships which have written the log.
#[doc(hidden)]
pub const LEADERSHIPS_FILE: &str = "RAFTMAP-LEADERS";
/// The file that lists the keys which have changed shortly before the snapshot, for watches that resume.
#[doc(hidden)]
pub const CHANGED_KEYS_FILE: &str = "RAFTMAP-CHANGED";
/// The file that records the progress of the scrub, which reads the tables in the background to find damage.
pub const SCRUB_PROGRESS_FILE: &str = "SCRUB";
/// The file with a second copy of the map's settings, which only a salvage reads.
#[doc(hidden)]
pub const SETTINGS_FILE: &str = "RAFTMAP-SETTINGS";

/// The names of all state files.
pub(crate) const NODE_STATE_FILE_NAMES: [&str; 14] = [
    CHANGED_KEYS_FILE,
    LOG_CLOCK_FILE,
    CLUSTER,
    COMMIT,
    FENCED,
    LEASED_KEYS_FILE,
    REMOTE_LEASED_KEYS_FILE,
    RESTORED_FILE,
    RESTORE_LINEAGE_FILE,
    PEERS,
    SCRUB_PROGRESS_FILE,
    SETTINGS_FILE,
    WITNESS_FILE,
    LEADERSHIPS_FILE,
];

/// The state files that a node overwrites in place. It replaces the others by a rename.
pub(crate) const OVERWRITTEN_STATE_FILE_NAMES: [&str; 4] =
    [COMMIT, SCRUB_PROGRESS_FILE, WITNESS_FILE, LEADERSHIPS_FILE];

/// The fixed names of this crate's own files, except for the lock file and the marker of a quarantine.
pub(crate) const LOG_METADATA_FILE_NAMES: [&str; 4] =
    [node_file::NODE_FILE_NAME, boots::FILE_NAME, forgot::NAME, table::dropped::NAME];

/// Returns whether `name` belongs to a file of the log, a snapshot, a table, or a state file of the node.
pub fn is_data_dir_file_name(name: &str) -> bool {
    LOG_METADATA_FILE_NAMES.contains(&name)
        || NODE_STATE_FILE_NAMES.contains(&name)
        || segment::parse_file_name(name).is_some()
        || snapshot::parse_file_name(name).is_some()
        || table::TableName::parse(name).is_some()
        || stop_mark::parse_file_name(name).is_some()
}

/// Returns whether a data directory may need `name`: for one of its data files, for its lock, or for a quarantine.
pub(crate) fn is_reserved_name(name: &str) -> bool {
    is_data_dir_file_name(name)
        || [LOCK, aside::QUARANTINE_IN_PROGRESS_MARKER_FILE, aside::DAMAGED, aside::QUARANTINE_STAGING_DIR]
            .contains(&name)
}
