//! Reads the age of a backup of release 0.9.0, whose header had no field for it.
//!
//! That release put a *mark* among the revoked keys of the backup's configuration. No certificate has such a fingerprint. A
//! cluster that 0.8.0 has restored from such a backup keeps the mark among its own revoked keys.

use crate::raft::membership::configuration::Configuration;

/// The first bytes of a mark, of which the last is the format version. The offset follows, and then zeros.
const MAGIC: [u8; 8] = *b"RAFTAGE\x01";

/// Removes all marks from `configuration`. Returns the wall clock minus log time in the latest, in milliseconds.
pub(crate) fn take_mark(configuration: &mut Configuration) -> Option<i64> {
    // The latest mark has the highest offset.
    let offsets = configuration.revoked.iter().filter_map(|key| key.strip_prefix(&MAGIC)?.first_chunk());
    let offset_ms = offsets.map(|offset| i64::from_le_bytes(*offset)).max();
    configuration.revoked.retain(|key| !key.starts_with(&MAGIC));
    offset_ms
}
