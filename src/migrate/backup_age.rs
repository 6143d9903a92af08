//! Reads the age of a backup of release 0.9.0, whose map had no anchors.
//!
//! That release put a *mark* among the revoked keys of the backup's configuration. No certificate has such a fingerprint. A
//! cluster that 0.8.0 has restored from such a backup keeps the mark among its own revoked keys.

use super::clock::anchor_from_offset;
use crate::kv::StateMachine;
use crate::raft::membership::configuration::Configuration;
use crate::replica::machine::time::anchor::Anchor;
use crate::replica::machine::time::anchors;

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

/// Prepares the anchors of a recovered `map` for another machine. If it has TTLs and no anchors, it takes one from the offset in a
/// backup's mark, or from the files `CLOCK` of its sources.
pub(crate) fn date(
    map: &mut StateMachine,
    marked_offset_ms: Option<i64>,
    in_files: impl Iterator<Item = Anchor>,
) {
    let marked = marked_offset_ms.map(|offset_ms| anchor_from_offset(map.log_time(), Some(offset_ms), None));
    let has_ttls = map.keys_with_ttl_count() > 0;
    anchors::detach(map, in_files.chain(marked).filter(|_| has_ttls));
}
