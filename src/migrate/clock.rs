//! Converts the file `CLOCK`, which ties log time to the machine's clocks.
//!
//! The old file has a *short* record, with one moment of the wall clock and of log time. From release 0.6.0 on, a *full* record
//! with the whole [anchor](WallClockAnchor) follows. It has the layout of today's record.
//!
//! ```text
//! short := magic (12), disk id (16), term (8), log time (8), wall clock (8), hash (32)    84 bytes
//! ```
//!
//! A release before 0.6.0 overwrites only the short record. It also accepts a late clock, and forgets the earlier offset:
//!
//! 1. Release 0.6.0 runs under the right clock, and stores its anchor.
//! 2. Release 0.5.0 runs under a clock that is a year late, and stores that offset.
//! 3. This release runs, and the clock is corrected.
//!
//! With the offset of step 2 alone, the correction could look like a year without power, and would end every TTL. So the
//! conversion keeps the offset of step 1 too.

use std::io;
use std::path::Path;

use raftmap_storage::fs::Fs;
use raftmap_storage::names::LOG_CLOCK_FILE;
use raftmap_storage::read_earlier_format;
use raftmap_storage::types::{DiskId, Index, Term};

use super::small_files;
use crate::kv::LogTime;
use crate::replica::membership::clock_file::{decode_anchor, decode_clock_file, encode_clock_file};
use crate::replica::membership::files::strip_magic_and_hash;
use crate::replica::wall_clock::{
    BASELINE_TRUSTED_AFTER_MS, ClockBaseline, ClockBaselines, WallClockAnchor, is_plausible, offset_between,
};

const SHORT_RECORD_MAGIC: &[u8] = b"RAFTCLCK\x01\0\0\0";
const FULL_RECORD_MAGIC: &[u8] = b"RAFTCLCK\x02\0\0\0";
const SHORT_RECORD_BYTES: usize = 84;

/// The first directory format in which TTLs never pause. Before it, a run could let them pause, and then left the file alone.
const FORMAT_WITHOUT_PAUSES: u32 = 7;

/// The anchor as releases before 0.6.0 know it: a log time and a wall-clock time that were the same moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ShortRecord {
    /// The term of the last run that has used this record.
    term: Term,
    log_time: LogTime,
    /// The wall clock at `log_time`, in milliseconds since 1970.
    wall_ms: u64,
}

/// Rewrites an old `CLOCK` in the directory `dir` of the format `format`, or removes it if it is out of date. `logged` is the
/// term of the log's last entry.
pub(super) fn convert(fs: &impl Fs, dir: &Path, format: u32, logged: Term) -> io::Result<()> {
    let Some(bytes) = small_files::read(fs, dir, LOG_CLOCK_FILE)? else { return Ok(()) };
    let Some((disk, anchor)) = decode_old_file(&bytes) else { return Ok(()) };

    if is_current(&anchor, format, logged) {
        small_files::replace(fs, dir, LOG_CLOCK_FILE, &encode_clock_file(disk, &anchor))
    } else {
        fs.remove(&dir.join(LOG_CLOCK_FILE))
    }
}

/// Returns the offset between the wall clock and log time in a stopped node's directory of any format, if that is known.
pub(crate) fn read_clock_offset(fs: &impl Fs, dir: &Path, logged: Term) -> Option<i64> {
    let bytes = small_files::read(fs, dir, LOG_CLOCK_FILE).ok()??;
    if let Some((_, anchor)) = decode_clock_file(&bytes) {
        return anchor.highest_offset_ms();
    }

    // Without a readable format, assume the one with which no key expires early.
    let format = read_earlier_format(fs, dir).ok().flatten().unwrap_or(1);
    let (_, anchor) = decode_old_file(&bytes)?;
    if is_current(&anchor, format, logged) { anchor.highest_offset_ms() } else { None }
}

/// Returns whether the directory of a stopped node has a `CLOCK` that cannot be decoded in any format.
pub(crate) fn is_clock_file_damaged(fs: &impl Fs, dir: &Path) -> bool {
    let Ok(Some(bytes)) = small_files::read(fs, dir, LOG_CLOCK_FILE) else { return false };
    decode_clock_file(&bytes).is_none() && decode_old_file(&bytes).is_none()
}

/// Returns whether no run has paused its TTLs since `anchor` was stored.
fn is_current(anchor: &WallClockAnchor, format: u32, logged: Term) -> bool {
    format >= FORMAT_WITHOUT_PAUSES || anchor.term >= logged
}

impl ShortRecord {
    /// Returns whether this record has the times of `anchor`. An anchor that never saw a plausible clock has the time 0.
    fn has_times_of(self, anchor: &WallClockAnchor) -> bool {
        self.log_time == anchor.log_time && self.wall_ms == anchor.latest_wall_ms().unwrap_or(0)
    }
}

/// Returns the id of the data directory that the file belongs to, and the anchor. Returns `None` if both records are
/// corrupt.
fn decode_old_file(bytes: &[u8]) -> Option<(DiskId, WallClockAnchor)> {
    let (short, full) = bytes.split_at_checked(SHORT_RECORD_BYTES)?;
    let Some((disk, short)) = decode_short_record(short) else {
        return decode_anchor(FULL_RECORD_MAGIC, full);
    };
    let full = match decode_anchor(FULL_RECORD_MAGIC, full) {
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

/// Decodes a short record. Returns `None` if it is corrupt.
fn decode_short_record(bytes: &[u8]) -> Option<(DiskId, ShortRecord)> {
    // Check and remove the magic and the hash, and split off the 16 bytes of the disk id.
    let (disk, rest) = strip_magic_and_hash(bytes, SHORT_RECORD_MAGIC)?.split_first_chunk()?;

    // Exactly three numbers of eight bytes must remain.
    let (&[term, log_time, wall_ms], []) = rest.as_chunks() else { return None };
    let [term, log_time, wall_ms] = [term, log_time, wall_ms].map(u64::from_le_bytes);
    Some((DiskId(*disk), ShortRecord { term: Term(term), log_time: LogTime(log_time), wall_ms }))
}

/// The place of a *gap*, a time that log time has missed, that lies before every entry of the log. A gap is not added
/// to log time if a later entry has set a TTL, so a gap at this place ends no TTL.
const BEFORE_WHOLE_LOG: Index = Index(0);

impl WallClockAnchor {
    /// Converts the anchor of a release before 0.6.0, which stored only that the clock showed `wall_ms` at `log_time`.
    ///
    /// `overwritten` is the anchor that a newer release had stored before the old release ran, if any.
    pub(crate) fn from_one_baseline(
        term: Term,
        log_time: LogTime,
        wall_ms: u64,
        overwritten: Option<&Self>,
    ) -> Self {
        let offset_ms = offset_between(wall_ms, log_time);
        let mut baselines = Vec::new();

        // The stored offset is fully trusted, unless a higher baseline suggests that the clock was late.
        let mut lasted_ms = BASELINE_TRUSTED_AFTER_MS;
        if let Some(overwritten) = overwritten
            && let Some(highest) = overwritten.baselines.highest()
            && highest.offset_ms > offset_ms
        {
            // The old release may also have lost time, so the clock may return to somewhere above this baseline. That
            // difference must not end any TTL.
            baselines.push(ClockBaseline { gap_after: Some(BEFORE_WHOLE_LOG), ..highest });
            lasted_ms = 0;
        }

        // A clock that was never set makes no baseline.
        if is_plausible(wall_ms) {
            baselines.push(ClockBaseline { offset_ms, lasted_ms, gap_after: None });
        }

        Self { term, log_time, boot: None, uptime_ms: 0, baselines: ClockBaselines::new(baselines) }
    }
}

#[cfg(test)]
mod tests {
    use raftmap_storage::model::ModelFs;

    use super::*;
    use crate::replica::membership::clock_file::encode_anchor;
    use crate::replica::membership::clock_file::tests::{WALL_MS, golden_record, sample_anchor};
    use crate::replica::membership::files::append_hash;
    use crate::replica::membership::files::tests::{SAMPLE_DISK_ID, check_golden_file};

    /// The short record of [`sample_anchor`].
    const SHORT: ShortRecord = ShortRecord { term: Term(3), log_time: LogTime(9), wall_ms: WALL_MS };

    fn short_record(ShortRecord { term, log_time, wall_ms }: ShortRecord) -> Vec<u8> {
        let numbers = [term.0, log_time.0, wall_ms].map(u64::to_le_bytes);
        append_hash([SHORT_RECORD_MAGIC, &SAMPLE_DISK_ID.0, numbers.as_flattened()].concat())
    }

    fn old_file(short: ShortRecord, anchor: &WallClockAnchor) -> Vec<u8> {
        [short_record(short), encode_anchor(FULL_RECORD_MAGIC, SAMPLE_DISK_ID, anchor)].concat()
    }

    #[test]
    fn both_old_records_have_their_golden_bytes() {
        let bytes = old_file(SHORT, &sample_anchor());
        let (short, full) = bytes.split_at(SHORT_RECORD_BYTES);
        let numbers = "030000000000000009000000000000000000000000020000";
        let golden = format!("52414654434c434b01000000{}{numbers}", "d1".repeat(16));
        check_golden_file(short, &golden, decode_short_record, (SAMPLE_DISK_ID, SHORT));

        let golden = format!("52414654434c434b02000000{}", golden_record());
        check_golden_file(
            full,
            &golden,
            |bytes| decode_anchor(FULL_RECORD_MAGIC, bytes),
            (SAMPLE_DISK_ID, sample_anchor()),
        );
    }

    #[test]
    fn an_older_release_may_have_overwritten_the_short_record() {
        let anchor = sample_anchor();
        let decode = |bytes: &[u8]| decode_old_file(bytes).unwrap().1;
        assert_eq!(decode(&old_file(SHORT, &anchor)), anchor);

        let extended = ShortRecord { term: Term(4), ..SHORT };
        assert_eq!(decode(&old_file(extended, &anchor)), WallClockAnchor { term: Term(4), ..anchor.clone() });

        let set_back = ShortRecord { wall_ms: WALL_MS - 5_000, ..extended };
        let found = decode(&old_file(set_back, &anchor));
        assert_eq!((found.term, found.boot, found.latest_wall_ms()), (Term(4), None, Some(WALL_MS)));
        assert_eq!(decode(&short_record(set_back)).latest_wall_ms(), Some(WALL_MS - 5_000));
    }

    #[test]
    fn the_anchor_of_a_clock_that_was_never_set_is_kept() {
        let anchor = WallClockAnchor { baselines: ClockBaselines::default(), ..sample_anchor() };
        let bytes = old_file(ShortRecord { term: Term(0), wall_ms: 0, ..SHORT }, &anchor);
        assert_eq!(decode_old_file(&bytes), Some((SAMPLE_DISK_ID, anchor)));
    }

    #[test]
    fn the_file_is_removed_if_a_later_run_may_have_paused_its_ttls() {
        let dir = Path::new("/map");
        for (format, logged, is_kept) in [(6, 3, true), (6, 4, false), (7, 4, true)] {
            let fs = ModelFs::new(1);
            fs.put(&dir.join(LOG_CLOCK_FILE), old_file(SHORT, &sample_anchor()));
            convert(&fs, dir, format, Term(logged)).unwrap();

            let expected = is_kept.then(|| encode_clock_file(SAMPLE_DISK_ID, &sample_anchor()));
            assert_eq!(fs.peek(&dir.join(LOG_CLOCK_FILE)), expected, "format {format}, term {logged}");
        }
    }
}
