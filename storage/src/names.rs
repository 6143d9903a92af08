//! The names of the files that a node keeps beside its log. This crate does not read them, but treats them as part of the data
//! directory and quarantines them with the log.

/// The cluster id.
pub const CLUSTER: &str = "CLUSTER";
/// The last entry that the node knew to be committed.
pub const COMMIT: &str = "COMMIT";
/// Why the node must not start.
pub const FENCED: &str = "FENCED";
/// The data directories of the node's peers.
pub const PEERS: &str = "PEERS";

pub(crate) const ALL: [&str; 4] = [CLUSTER, COMMIT, FENCED, PEERS];
