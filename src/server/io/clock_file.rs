//! Reads and writes the state file `CLOCK`, which lets TTLs run on while a map is closed or a member is down.
//!
//! If the file is missing, or both its records are corrupt, the time for which the map was closed does not count, and nothing else is lost.
//!
//! For example, a key has 60 seconds left when its map is closed. The file says what the machine's clocks showed at a
//! known moment of the map's own clock. If the map is opened 45 seconds later, it computes that from the file, and the
//! key has 15 seconds left.
//!
//! This module only stores the data. [`wall_clock`](crate::replica::wall_clock) computes with it.
//!
//! - [Log time](crate::kv::LogTime) is the clock of the map's TTLs.
//! - The *anchor* is the file's content: a log time, and what the machine's clocks showed at that moment.
//! - A *baseline* is an offset between the wall clock and log time. Each jump of the wall clock adds a baseline.
//! - Each [run](crate::replica::machine::private) has a higher Raft term than the run before.
//!
//! # Layout
//!
//! The file has two records. Sizes are in bytes, and integers are little-endian.
//!
//! ```text
//! short := magic (12), disk id (16), term (8), log time (8), wall clock (8), hash (32)    84 bytes
//! full  := magic (12), disk id (16), boot id (16), term (8), log time (8), uptime (8),
//!          number of baselines (8), 4 slots (24 each), hash (32)                         204 bytes
//! slot  := offset_ms (8), lasted_ms (8), gap_after (8)                                   one baseline, or zeros
//! ```
//!
//! The *full* record has the whole anchor. The *short* record exists for releases before 0.6.0, which read and
//! overwrite only that record. Both records lie within one sector, so they take one write and one sync.

use std::path::Path;
use std::time::Duration;

use raftmap_storage::fs::Fs;
use raftmap_storage::names::LOG_CLOCK_FILE;
use raftmap_storage::types::{DiskId, Index, Position, Term};

use super::state_files::{StateFiles, read_up_to};
use crate::kv::LogTime;
use crate::raft::Version;
use crate::replica::machine::{BootId, ClockReading, WallClockAnchor, WallClockMapping};
use crate::replica::membership::files::{StateFileError, append_hash, strip_magic_and_hash};
use crate::replica::wall_clock::{CLOCK_BASELINES_MAX, ClockBaseline, ClockBaselines};

/// The magic and format version of the short record.
const SHORT_RECORD_MAGIC: &[u8] = b"RAFTCLCK\x01\0\0\0";

/// The magic and format version of the full record.
const FULL_RECORD_MAGIC: &[u8] = b"RAFTCLCK\x02\0\0\0";

/// The length of the short record in bytes. The module's layout adds it up.
const SHORT_RECORD_BYTES: usize = 84;

/// The length of both records together in bytes: 84 and 204.
const CLOCK_FILE_BYTES: usize = 288;

/// The encoding of an unknown boot id.
const NO_BOOT: BootId = BootId([0; 16]);

/// The encoding of `None` in `ClockBaseline::gap_after`. That field is the last log index before a *gap*, a time
/// between two boots of the machine that log time has not counted.
const NO_GAP: Index = Index(u64::MAX);

/// The anchor as releases before 0.6.0 know it: a log time and a wall-clock time that were the same moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ShortRecord {
    /// The term of the last run that has used this record.
    term: Term,
    log_time: LogTime,
    /// The wall clock at `log_time`, in milliseconds since 1970.
    wall_ms: u64,
}

impl ShortRecord {
    /// Returns the short record for `anchor`. If the anchor has never seen a plausible wall clock, the record gets term
    /// 0, which makes older releases ignore it.
    fn of(anchor: &WallClockAnchor) -> Self {
        let log_time = anchor.log_time;
        match anchor.latest_wall_ms() {
            Some(wall_ms) => Self { term: anchor.term, log_time, wall_ms },
            None => Self { term: Term(0), log_time, wall_ms: 0 },
        }
    }

    /// Returns whether this record has the times of `anchor`, whatever its term.
    fn has_times_of(self, anchor: &WallClockAnchor) -> bool {
        let expected = Self::of(anchor);
        self.log_time == expected.log_time && self.wall_ms == expected.wall_ms
    }
}

impl<F: Fs> StateFiles<F> {
    /// Returns the mapping from the machine's clocks to log time for the private map that will lead in `term`. `last` is
    /// the position of the log's last entry, and `version` its cluster version. `boot` and `reading` are the machine's current boot id and clocks.
    ///
    /// Before cluster version 7, a stored anchor is written again with `term`, before the log has that term. Otherwise a
    /// crash could leave a log with a later term than the anchor's, and the anchor would look out of date.
    ///
    /// # Errors
    /// The disk has failed.
    pub(crate) fn load_wall_clock(
        &self,
        (last, version): (Position, Version),
        term: Term,
        boot: Option<BootId>,
        reading: ClockReading,
    ) -> Result<WallClockMapping, String> {
        let stored = self.read_clock_anchor(last.term, version);
        let mut mapping = WallClockMapping::begin_run(stored.clone(), (term, last.index), boot, reading);

        // A first anchor is stored later, because it needs the log time, which only the replica finds out.
        if let Some(stored) = stored {
            if version.has_deadlines() {
                mapping.skip_needless_store(&stored);
            }
            mapping.store_if_due(Duration::ZERO, |anchor| self.store_clock_anchor(anchor))?;
        }
        Ok(mapping)
    }

    /// Returns the stored anchor, unless it is [out of date](is_current).
    pub(crate) fn read_clock_anchor(&self, logged: Term, version: Version) -> Option<WallClockAnchor> {
        self.read_optional(LOG_CLOCK_FILE, CLOCK_FILE_BYTES, decode_clock_file)
            .filter(|anchor| is_current(anchor, logged, version))
    }

    /// Writes `anchor` to `CLOCK` and syncs the file. Returns `Ok(true)` if the anchor is stored, and `Ok(false)` if
    /// the disk is full.
    ///
    /// # Errors
    /// The disk has failed. The error gives the reason.
    pub fn store_clock_anchor(&self, anchor: &WallClockAnchor) -> Result<bool, String> {
        match self.overwrite_durably(LOG_CLOCK_FILE, &encode_clock_file(self.disk_id(), anchor)) {
            Ok(()) => Ok(true),
            Err(StateFileError::NoSpace) => Ok(false),
            Err(StateFileError::Failed(why)) => Err(why),
        }
    }
}

/// Returns the offset between the wall clock and log time in the directory of a stopped node, if that is known.
pub(crate) fn read_clock_offset(fs: &impl Fs, dir: &Path, logged: Term, version: Version) -> Option<i64> {
    let (_, anchor) = decode_clock_file(&read_up_to(fs, dir, LOG_CLOCK_FILE, CLOCK_FILE_BYTES).ok()??)?;
    is_current(&anchor, logged, version).then(|| anchor.highest_offset_ms())?
}

/// Returns whether the directory of a stopped node has a `CLOCK` that cannot be decoded.
pub(crate) fn is_clock_file_damaged(fs: &impl Fs, dir: &Path) -> bool {
    let bytes = read_up_to(fs, dir, LOG_CLOCK_FILE, CLOCK_FILE_BYTES);
    bytes.is_ok_and(|bytes| bytes.is_some_and(|bytes| decode_clock_file(&bytes).is_none()))
}

/// Returns whether `anchor` fits a log of the cluster version `version`, whose last entry has the term `logged`.
///
/// Before version 7, a run could let its TTLs pause, and then left the file alone. The anchor's term is then below `logged`.
fn is_current(anchor: &WallClockAnchor, logged: Term, version: Version) -> bool {
    version.has_deadlines() || anchor.term >= logged
}

/// Encodes the short record and then the full record. Each names `disk`, the id of the data directory.
pub(super) fn encode_clock_file(disk: DiskId, anchor: &WallClockAnchor) -> Vec<u8> {
    [encode_short_record(disk, ShortRecord::of(anchor)), encode_full_record(disk, anchor)].concat()
}

/// Returns the id of the data directory that the file belongs to, and the anchor. Returns `None` if both records are
/// corrupt.
fn decode_clock_file(bytes: &[u8]) -> Option<(DiskId, WallClockAnchor)> {
    let (short, full) = bytes.split_at_checked(SHORT_RECORD_BYTES)?;
    let Some((disk, short)) = decode_short_record(short) else { return decode_full_record(full) };
    let full = match decode_full_record(full) {
        Some((full_disk, anchor)) if full_disk == disk => Some(anchor),
        _ => None,
    };

    // A release before 0.6.0 may have run since the full record was written. Such a release updates only the short
    // record: it raises the term at each open, and changes the times when it stops using this anchor. So the times tell
    // whether the full record is still valid.
    let anchor = match full {
        // The times still agree, so the full record is valid, and only its term may be behind.
        Some(anchor) if short.has_times_of(&anchor) => {
            WallClockAnchor { term: anchor.term.max(short.term), ..anchor }
        }
        // The full record is missing or out of date, so build an anchor from the short record.
        full => WallClockAnchor::from_one_baseline(short.term, short.log_time, short.wall_ms, full.as_ref()),
    };
    Some((disk, anchor))
}

/// Encodes the magic, the disk id, the record's three numbers, and a hash.
fn encode_short_record(disk: DiskId, ShortRecord { term, log_time, wall_ms }: ShortRecord) -> Vec<u8> {
    let numbers = [term.0, log_time.0, wall_ms].map(u64::to_le_bytes);
    append_hash([SHORT_RECORD_MAGIC, &disk.0, numbers.as_flattened()].concat())
}

/// Reverses [`encode_short_record`]. Returns `None` if the record is corrupt.
fn decode_short_record(bytes: &[u8]) -> Option<(DiskId, ShortRecord)> {
    // Check and remove the magic and the hash, and split off the 16 bytes of the disk id.
    let (disk, rest) = strip_magic_and_hash(bytes, SHORT_RECORD_MAGIC)?.split_first_chunk()?;

    // Exactly three numbers of eight bytes must remain.
    let (&[term, log_time, wall_ms], []) = rest.as_chunks() else { return None };
    let [term, log_time, wall_ms] = [term, log_time, wall_ms].map(u64::from_le_bytes);
    Some((DiskId(*disk), ShortRecord { term: Term(term), log_time: LogTime(log_time), wall_ms }))
}

/// Encodes the magic, the disk id, the boot id, four numbers, one slot of three numbers for each baseline, and a hash.
fn encode_full_record(disk: DiskId, anchor: &WallClockAnchor) -> Vec<u8> {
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
    append_hash([FULL_RECORD_MAGIC, &disk.0, &boot.0, numbers.as_flattened(), slots].concat())
}

/// Reverses [`encode_full_record`]. Returns `None` if the record is missing or corrupt.
fn decode_full_record(bytes: &[u8]) -> Option<(DiskId, WallClockAnchor)> {
    // Check and remove the magic and the hash, and split off the two ids of 16 bytes each.
    let (disk, rest) = strip_magic_and_hash(bytes, FULL_RECORD_MAGIC)?.split_first_chunk()?;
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

/// Decodes one slot of the full record.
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
mod tests {
    use super::*;
    use crate::replica::membership::files::tests::{SAMPLE_DISK_ID, check_golden_file};

    const WALL_MS: u64 = 1 << 41;

    fn sample_anchor() -> WallClockAnchor {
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

    #[test]
    fn the_short_record_of_the_clock_file_has_its_golden_bytes() {
        let record = ShortRecord { term: Term(3), log_time: LogTime(9), wall_ms: 1 << 40 };
        let numbers = "030000000000000009000000000000000000000000010000";
        let golden = format!("52414654434c434b01000000{}{numbers}", "d1".repeat(16));
        let bytes = encode_short_record(SAMPLE_DISK_ID, record);
        check_golden_file(&bytes, &golden, decode_short_record, (SAMPLE_DISK_ID, record));
        assert_eq!(bytes.len(), SHORT_RECORD_BYTES);
    }

    #[test]
    fn the_full_record_of_the_clock_file_has_its_golden_bytes() {
        let golden = [
            "52414654434c434b02000000",
            &"d1".repeat(16),
            &"b0".repeat(16),
            "0300000000000000090000000000000004000000000000000200000000000000",
            "f7ffffffff01000005000000000000000600000000000000",
            "feffffffffffffff0700000000000000ffffffffffffffff",
            &"00".repeat(48),
        ];
        let bytes = encode_full_record(SAMPLE_DISK_ID, &sample_anchor());
        check_golden_file(&bytes, &golden.concat(), decode_full_record, (SAMPLE_DISK_ID, sample_anchor()));
        assert_eq!(SHORT_RECORD_BYTES + bytes.len(), CLOCK_FILE_BYTES);
    }

    #[test]
    fn an_older_release_may_overwrite_the_short_record() {
        let anchor = sample_anchor();
        let overwrite = |record: ShortRecord, length: usize| {
            let mut bytes = encode_clock_file(SAMPLE_DISK_ID, &anchor);
            bytes.splice(..SHORT_RECORD_BYTES, encode_short_record(SAMPLE_DISK_ID, record));
            decode_clock_file(&bytes[..length]).unwrap().1
        };
        let own = ShortRecord::of(&anchor);
        assert_eq!(own, ShortRecord { term: Term(3), log_time: LogTime(9), wall_ms: WALL_MS });
        assert_eq!(overwrite(own, CLOCK_FILE_BYTES), anchor);

        let extended = ShortRecord { term: Term(4), ..own };
        assert_eq!(
            overwrite(extended, CLOCK_FILE_BYTES),
            WallClockAnchor { term: Term(4), ..anchor.clone() }
        );

        let set_back = ShortRecord { wall_ms: WALL_MS - 5_000, ..extended };
        let found = overwrite(set_back, CLOCK_FILE_BYTES);
        assert_eq!((found.term, found.boot, found.latest_wall_ms()), (Term(4), None, Some(WALL_MS)));
        assert_eq!(overwrite(set_back, SHORT_RECORD_BYTES).latest_wall_ms(), Some(WALL_MS - 5_000));
    }

    #[test]
    fn an_older_release_ignores_the_anchor_of_a_clock_that_was_never_set() {
        let anchor = WallClockAnchor { baselines: ClockBaselines::default(), ..sample_anchor() };
        assert_eq!(ShortRecord::of(&anchor).term, Term(0));
        assert_eq!(
            decode_clock_file(&encode_clock_file(SAMPLE_DISK_ID, &anchor)),
            Some((SAMPLE_DISK_ID, anchor))
        );
    }
}
