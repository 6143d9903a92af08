//! The state files of a private map, `CLOCK` and `LEASES`. `storage/FORMAT.md` has their layout. Either may be missing or corrupt:
//! some keys then live longer, and nothing else is lost.

use std::time::SystemTime;

use bytes::Bytes;
use raftmap_storage::fs::Fs;
use raftmap_storage::names::{LEASED_KEYS_FILE, LOG_CLOCK_FILE};
use raftmap_storage::types::{DiskId, Index, Term};

use super::state_files::StateFiles;
use crate::kv::{LeasedKeyExpiry, LogTime, SnapshotImage, StateMachine};
use crate::node::membership::files::{StateFileError, append_hash, strip_magic_and_hash};
use crate::node::replica::{WallClockAnchor, WallClockMapping};

/// Magic and format version.
const CLOCK_FILE_MAGIC: &[u8] = b"RAFTCLCK\x01\0\0\0";
const LEASES_FILE_MAGIC: &[u8] = b"RAFTLEAS\x01\0\0\0";
/// Bytes of `CLOCK`: it is overwritten in place, within one sector.
const CLOCK_FILE_BYTES: usize = 84;
/// The most bytes of `LEASES` that are read.
const LEASES_FILE_BYTES_MAX: usize = 1 << 30;

/// Milliseconds since 1970; 0 before that.
pub(super) fn wall_clock_ms() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

impl<F: Fs> StateFiles<F> {
    /// The wall clock for the run that will lead in `term`, on a log whose last entry is of term `logged`. The anchor is extended to
    /// that term before the log has it, so that a crash does not make this run look like one without the wall clock.
    ///
    /// # Errors
    /// The disk has failed.
    pub(in crate::node) fn load_wall_clock(
        &self,
        logged: Term,
        term: Term,
    ) -> Result<WallClockMapping, String> {
        let found = self.read_optional(LOG_CLOCK_FILE, CLOCK_FILE_BYTES, decode_clock_file);
        let Some(anchor) = found.filter(|anchor| anchor.term >= logged) else {
            return Ok(WallClockMapping::new(None));
        };
        let extended = WallClockAnchor { term, ..anchor };
        Ok(WallClockMapping::new(Some(if self.store_clock_anchor(extended)? { extended } else { anchor })))
    }

    /// Whether the run that wrote the log's last entry, of term `logged`, followed the wall clock.
    pub(in crate::node) fn has_clock_anchor(&self, logged: Term) -> bool {
        self.read_optional(LOG_CLOCK_FILE, CLOCK_FILE_BYTES, decode_clock_file)
            .is_some_and(|anchor| anchor.term >= logged)
    }

    /// Makes `CLOCK` durable. `false`: the disk is full.
    pub(super) fn store_clock_anchor(&self, anchor: WallClockAnchor) -> Result<bool, String> {
        match self.overwrite_durably(LOG_CLOCK_FILE, &encode_clock_file(self.disk_id(), anchor)) {
            Ok(()) => Ok(true),
            Err(StateFileError::NoSpace) => Ok(false),
            Err(StateFileError::Failed(why)) => Err(why),
        }
    }

    /// Records the leased keys of an image, before its snapshot is written. That syncs the directory.
    pub(in crate::node) fn store_leased_keys(&self, image: &SnapshotImage) {
        let mut leased = image.keys_held_by_leases().peekable();
        if leased.peek().is_some() {
            self.replace_or_warn(
                LEASED_KEYS_FILE,
                &encode_leases_file(self.disk_id(), image.applied().index, leased),
            );
        }
    }

    /// Tells a map that was just loaded from its snapshot which keys are leased. The file may be that of a later snapshot, which
    /// a crash kept out of the log: the keys that changed in between are then set by their entries.
    pub(in crate::node) fn load_leased_keys(&self, map: &mut StateMachine) {
        if map.keys_with_ttl_count() == 0 {
            return;
        }
        let found = self.read_optional(LEASED_KEYS_FILE, LEASES_FILE_BYTES_MAX, decode_leases_file);
        if let Some((_, leased)) = found.filter(|(index, _)| *index >= map.applied_index()) {
            for key in leased.iter() {
                map.restore_leased_key(key);
            }
        }
    }
}

fn encode_clock_file(disk: DiskId, WallClockAnchor { term, log_time, wall_ms }: WallClockAnchor) -> Vec<u8> {
    let numbers = [term.0, log_time.0, wall_ms].map(u64::to_le_bytes);
    append_hash([CLOCK_FILE_MAGIC, &disk.0, numbers.as_flattened()].concat())
}

fn decode_clock_file(bytes: &[u8]) -> Option<(DiskId, WallClockAnchor)> {
    let (disk, rest) = strip_magic_and_hash(bytes, CLOCK_FILE_MAGIC)?.split_first_chunk()?;
    let (&[term, log_time, wall_ms], []) = rest.as_chunks() else { return None };
    let [term, log_time, wall_ms] = [term, log_time, wall_ms].map(u64::from_le_bytes);
    Some((DiskId(*disk), WallClockAnchor { term: Term(term), log_time: LogTime(log_time), wall_ms }))
}

fn encode_leases_file(disk: DiskId, index: Index, leased: impl Iterator<Item = LeasedKeyExpiry>) -> Vec<u8> {
    let mut bytes = [LEASES_FILE_MAGIC, &disk.0, &index.0.to_le_bytes()].concat();
    for (key, end) in leased {
        bytes.extend(end.0.to_le_bytes().into_iter().chain((key.len() as u32).to_le_bytes()).chain(key));
    }
    append_hash(bytes)
}

fn decode_leases_file(bytes: &[u8]) -> Option<(DiskId, (Index, Vec<LeasedKeyExpiry>))> {
    let (disk, rest) = strip_magic_and_hash(bytes, LEASES_FILE_MAGIC)?.split_first_chunk()?;
    let (index, mut rest) = rest.split_first_chunk()?;
    let mut leased = Vec::new();
    while !rest.is_empty() {
        let (end, after) = rest.split_first_chunk()?;
        let (length, after) = after.split_first_chunk()?;
        let (key, after) = after.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        leased.push((Bytes::copy_from_slice(key), LogTime(u64::from_le_bytes(*end))));
        rest = after;
    }
    Some((DiskId(*disk), (Index(u64::from_le_bytes(*index)), leased)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::membership::files::tests::{SAMPLE_DISK_ID, check_golden_file};

    #[test]
    fn the_clock_file_has_its_golden_bytes() {
        let anchor = WallClockAnchor { term: Term(3), log_time: LogTime(9), wall_ms: 1 << 40 };
        let numbers = "030000000000000009000000000000000000000000010000";
        let golden = format!("52414654434c434b01000000{}{numbers}", "d1".repeat(16));
        check_golden_file(
            &encode_clock_file(SAMPLE_DISK_ID, anchor),
            &golden,
            decode_clock_file,
            (SAMPLE_DISK_ID, anchor),
        );
        assert_eq!(encode_clock_file(SAMPLE_DISK_ID, anchor).len(), CLOCK_FILE_BYTES);
    }

    #[test]
    fn the_leases_file_has_its_golden_bytes() {
        let leased = vec![(Bytes::from("a"), LogTime(7)), (Bytes::from("bc"), LogTime(256))];
        let body = "0900000000000000070000000000000001000000610001000000000000020000006263";
        let golden = format!("524146544c45415301000000{}{body}", "d1".repeat(16));
        let bytes = encode_leases_file(SAMPLE_DISK_ID, Index(9), leased.iter().cloned());
        check_golden_file(&bytes, &golden, decode_leases_file, (SAMPLE_DISK_ID, (Index(9), leased)));
    }
}
