//! The names of the files that a node keeps beside its log. This crate does not read them, but treats them as part of the data
//! directory and quarantines them with the log.

pub(crate) mod temporary;

use crate::fs::LOCK;
use crate::{aside, boots, forgot, node_file, segment, snapshot, stop_mark, table};

/// How the log time of a private map relates to the wall clock.
pub const LOG_CLOCK_FILE: &str = "CLOCK";
/// The cluster id.
pub const CLUSTER: &str = "CLUSTER";
/// The last entry that the node knew to be committed.
pub const COMMIT: &str = "COMMIT";
/// Why the node must not start.
pub const FENCED: &str = "FENCED";
/// The lock that only the host of a shared map holds. It has the process id of the latest host, and does not make a directory used.
pub const HOST_LOCK_FILE: &str = "RAFTMAP-HOST";
/// The keys in the snapshot that belong to leases of a private map.
pub const LEASED_KEYS_FILE: &str = "LEASES";
/// What a restored cluster was made from.
pub const RESTORE_LINEAGE_FILE: &str = "LINEAGE";
/// A restore has begun, and has not yet written [`RESTORE_LINEAGE_FILE`]. The file is empty, and does not make a directory used.
pub const RESTORE_MARKER_FILE: &str = "RAFTMAP-RESTORING";
/// The data directories of the node's peers.
pub const PEERS: &str = "PEERS";
/// How far the scrub of the tables has come.
pub const SCRUB_PROGRESS_FILE: &str = "SCRUB";

pub(crate) const NODE_STATE_FILE_NAMES: [&str; 8] = [
    LOG_CLOCK_FILE,
    CLUSTER,
    COMMIT,
    FENCED,
    LEASED_KEYS_FILE,
    RESTORE_LINEAGE_FILE,
    PEERS,
    SCRUB_PROGRESS_FILE,
];
/// The state files that a node overwrites in place. It replaces the others by a rename.
pub(crate) const OVERWRITTEN_STATE_FILE_NAMES: [&str; 3] = [LOG_CLOCK_FILE, COMMIT, SCRUB_PROGRESS_FILE];
/// The fixed names of this crate's own files, but for the lock and the marker of a quarantine.
pub(crate) const LOG_METADATA_FILE_NAMES: [&str; 4] =
    [node_file::NODE_FILE_NAME, boots::FILE_NAME, forgot::NAME, table::dropped::NAME];

/// Whether `name` is that of a file of the log, or of one that a node keeps beside it.
pub fn is_data_dir_file_name(name: &str) -> bool {
    LOG_METADATA_FILE_NAMES.contains(&name)
        || NODE_STATE_FILE_NAMES.contains(&name)
        || segment::parse_file_name(name).is_some()
        || snapshot::parse_file_name(name).is_some()
        || table::TableName::parse(name).is_some()
        || stop_mark::parse_file_name(name).is_some()
}

/// Whether a data directory may need `name`, for such a file, its lock or a quarantine.
pub(crate) fn is_reserved_name(name: &str) -> bool {
    is_data_dir_file_name(name)
        || [LOCK, aside::QUARANTINE_IN_PROGRESS_MARKER_FILE, aside::DAMAGED, aside::QUARANTINE_STAGING_DIR]
            .contains(&name)
}
