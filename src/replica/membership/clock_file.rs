//! The bytes of the state file `CLOCK`, which stores the [anchor](WallClockAnchor).
//!
//! The file has the same record twice, so that damage to one loses nothing. Both lie within one sector, and so take one write
//! and one sync. Sizes are in bytes, and integers are little-endian.
//!
//! ```text
//! record := magic (12), disk id (16), boot id (16), term (8), log time (8), uptime (8),
//!           number of baselines (8), 4 slots (24 each), hash (32)                         204 bytes
//! slot   := offset_ms (8), lasted_ms (8), gap_after (8)                                   one baseline, or zeros
//! ```

use raftmap_storage::types::{DiskId, Index, Term};

use super::files::{append_hash, strip_magic_and_hash};
use crate::kv::LogTime;
use crate::replica::wall_clock::{
    BootId, CLOCK_BASELINES_MAX, ClockBaseline, ClockBaselines, WallClockAnchor,
};

/// The magic and format version of a record.
const RECORD_MAGIC: &[u8] = b"RAFTCLCK\x03\0\0\0";

/// The length of a record in bytes. The module's layout adds it up.
const RECORD_BYTES: usize = 204;

/// The length of the file in bytes.
pub(crate) const CLOCK_FILE_BYTES: usize = 2 * RECORD_BYTES;

/// The encoding of an unknown boot id.
const NO_BOOT: BootId = BootId([0; 16]);

/// The encoding of `None` in `ClockBaseline::gap_after`. That field is the last log index before a *gap*, a time
/// between two boots of the machine that log time has not counted.
const NO_GAP: Index = Index(u64::MAX);

/// Encodes `CLOCK` for the data directory whose id is `disk`.
pub(crate) fn encode_clock_file(disk: DiskId, anchor: &WallClockAnchor) -> Vec<u8> {
    encode_anchor(RECORD_MAGIC, disk, anchor).repeat(2)
}

/// Returns the id of the data directory that the file belongs to, and the anchor. Returns `None` if both records are corrupt.
pub(crate) fn decode_clock_file(bytes: &[u8]) -> Option<(DiskId, WallClockAnchor)> {
    bytes.chunks(RECORD_BYTES).find_map(|record| decode_anchor(RECORD_MAGIC, record))
}

/// Encodes the magic, the disk id, the boot id, four numbers, one slot of three numbers for each baseline, and a hash.
pub(crate) fn encode_anchor(magic: &[u8], disk: DiskId, anchor: &WallClockAnchor) -> Vec<u8> {
    let WallClockAnchor { term, log_time, boot, uptime_ms, baselines } = anchor;
    let baselines = baselines.as_slice();
    let numbers = [term.0, log_time.0, *uptime_ms, baselines.len() as u64].map(u64::to_le_bytes);

    // The record has a fixed length, so that it can be overwritten in place. It always has all slots, each with three
    // numbers of eight bytes.
    let mut slots = [[[0; 8]; 3]; CLOCK_BASELINES_MAX];
    for (slot, ClockBaseline { offset_ms, lasted_ms, gap_after }) in slots.iter_mut().zip(baselines) {
        *slot =
            [offset_ms.to_le_bytes(), lasted_ms.to_le_bytes(), gap_after.unwrap_or(NO_GAP).0.to_le_bytes()];
    }

    let boot = boot.unwrap_or(NO_BOOT);
    let slots = slots.as_flattened().as_flattened();
    append_hash([magic, &disk.0, &boot.0, numbers.as_flattened(), slots].concat())
}

/// Reverses [`encode_anchor`]. Returns `None` if the record is missing or corrupt.
pub(crate) fn decode_anchor(magic: &[u8], bytes: &[u8]) -> Option<(DiskId, WallClockAnchor)> {
    // Check and remove the magic and the hash, and split off the two ids of 16 bytes each.
    let (disk, rest) = strip_magic_and_hash(bytes, magic)?.split_first_chunk()?;
    let (boot, rest) = rest.split_first_chunk()?;

    // Cut the rest into numbers of eight bytes. The first four belong to the anchor itself.
    let (numbers, slots) = rest.as_chunks::<8>().0.split_first_chunk::<4>()?;
    let [term, log_time, uptime_ms, count] = numbers.map(u64::from_le_bytes);

    // Group the remaining numbers into slots of three. Only the first `count` slots hold a baseline.
    let used_slots = slots.as_chunks::<3>().0.get(..usize::try_from(count).ok()?)?;
    let baselines = ClockBaselines::new(used_slots.iter().map(decode_baseline).collect());

    let boot = Some(BootId(*boot)).filter(|boot| *boot != NO_BOOT);
    Some((
        DiskId(*disk),
        WallClockAnchor { term: Term(term), log_time: LogTime(log_time), boot, uptime_ms, baselines },
    ))
}

/// Decodes one slot of a record.
fn decode_baseline(slot: &[[u8; 8]; 3]) -> ClockBaseline {
    let [offset_ms, lasted_ms, gap_after] = *slot;
    let gap_after = Index(u64::from_le_bytes(gap_after));
    ClockBaseline {
        offset_ms: i64::from_le_bytes(offset_ms),
        lasted_ms: u64::from_le_bytes(lasted_ms),
        gap_after: if gap_after == NO_GAP { None } else { Some(gap_after) },
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::replica::membership::files::tests::{SAMPLE_DISK_ID, check_golden_file};

    pub(crate) const WALL_MS: u64 = 1 << 41;

    pub(crate) fn sample_anchor() -> WallClockAnchor {
        let baselines = ClockBaselines::new(vec![
            ClockBaseline { offset_ms: WALL_MS as i64 - 9, lasted_ms: 5, gap_after: Some(Index(6)) },
            ClockBaseline { offset_ms: -2, lasted_ms: 7, gap_after: None },
        ]);
        WallClockAnchor {
            term: Term(3),
            log_time: LogTime(9),
            boot: Some(BootId([0xb0; 16])),
            uptime_ms: 4,
            baselines,
        }
    }

    /// The bytes of [`sample_anchor`]'s record between the magic and the hash, in hex.
    pub(crate) fn golden_record() -> String {
        let parts = [
            &"d1".repeat(16),
            &"b0".repeat(16),
            "0300000000000000090000000000000004000000000000000200000000000000",
            "f7ffffffff01000005000000000000000600000000000000",
            "feffffffffffffff0700000000000000ffffffffffffffff",
            &"00".repeat(48),
        ];
        parts.concat()
    }

    #[test]
    fn the_clock_file_has_its_golden_record_twice_and_either_suffices() {
        let content = (SAMPLE_DISK_ID, sample_anchor());
        let bytes = encode_clock_file(SAMPLE_DISK_ID, &content.1);
        let (first, second) = bytes.split_at(RECORD_BYTES);
        assert_eq!((first, bytes.len()), (second, CLOCK_FILE_BYTES));

        let golden = format!("52414654434c434b03000000{}", golden_record());
        check_golden_file(first, &golden, decode_clock_file, content.clone());
        assert_eq!(decode_clock_file(&[&[0; RECORD_BYTES], second].concat()), Some(content));
    }
}
