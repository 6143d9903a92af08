//! Reads the file `CLOCK`, in which releases up to 0.9.0 kept a node's [anchor](Anchor).
//!
//! The node *inherits* that anchor, and removes the file once its log has anchors or its map has no TTL. The file has a *short*
//! record, with one moment of the wall clock and of log time. From release 0.6.0 on, a *full* record follows.
//!
//! ```text
//! short := magic (12), disk id (16), term (8), log time (8), wall clock (8), hash (32)    84 bytes
//! full  := magic (12), disk id (16), boot id (16), term (8), log time (8), uptime (8),
//!          number of baselines (8), 4 slots (24 each), hash (32)                          204 bytes
//! slot  := offset (8), how long it has lasted (8), the log index before its gap (8)       one baseline, or zeros
//! ```
//!
//! A release before 0.6.0 overwrites only the short record. It also accepts a late clock, and forgets the earlier offset:
//!
//! 1. Release 0.6.0 runs under the right clock, and stores its anchor.
//! 2. Release 0.5.0 runs under a clock that is a year late, and stores that offset.
//! 3. This release runs, and the clock is corrected.
//!
//! With the offset of step 2 alone, the correction could look like a year without power, and would end every TTL. So the
//! anchor keeps the offset of step 1 too.

use std::io;
use std::path::Path;

use raftmap_storage::fs::Fs;
use raftmap_storage::names::LOG_CLOCK_FILE;
use raftmap_storage::read_earlier_format;
use raftmap_storage::types::{DiskId, Term};

use super::small_files;
use crate::kv::LogTime;
use crate::replica::machine::time::anchor::{Anchor, offset_of};
use crate::replica::machine::time::baselines::{BASELINE_TRUSTED_AFTER_MS, Baseline, Baselines, Gap};
use crate::replica::membership::files::strip_magic_and_hash;
use crate::wire::notes::BootId;

const SHORT_RECORD_MAGIC: &[u8] = b"RAFTCLCK\x01\0\0\0";
const FULL_RECORD_MAGIC: &[u8] = b"RAFTCLCK\x02\0\0\0";
const SHORT_RECORD_BYTES: usize = 84;

/// The first directory format in which TTLs never pause. Before it, a run could let them pause, and then left the file alone.
const FORMAT_WITHOUT_PAUSES: u32 = 7;

/// The content of the file.
#[derive(Debug, PartialEq)]
struct ClockFile {
    /// The data directory that the file belongs to.
    disk: DiskId,
    /// The term of the last run that has used the anchor.
    term: Term,
    anchor: Anchor,
}

impl ClockFile {
    /// Returns whether no run has paused its TTLs since the file was stored. `logged` is the term of the log's last entry.
    fn is_current(&self, format: u32, logged: Term) -> bool {
        format >= FORMAT_WITHOUT_PAUSES || self.term >= logged
    }
}

/// Removes `CLOCK` from the directory `dir` of the format `format`, unless the node with the disk id `disk` can inherit its anchor.
pub(super) fn remove_if_useless(
    fs: &impl Fs,
    dir: &Path,
    disk: DiskId,
    format: u32,
    logged: Term,
) -> io::Result<()> {
    let Some(bytes) = small_files::read(fs, dir, LOG_CLOCK_FILE)? else { return Ok(()) };
    match decode_file(&bytes) {
        Some(file) if file.disk == disk && file.is_current(format, logged) => Ok(()),
        _ => fs.remove(&dir.join(LOG_CLOCK_FILE)),
    }
}

/// Returns the anchor that the node in the migrated directory `dir` inherits, if any.
pub(crate) fn inherited_anchor(fs: &impl Fs, dir: &Path) -> Option<Anchor> {
    Some(decode_file(&small_files::read(fs, dir, LOG_CLOCK_FILE).ok()??)?.anchor)
}

/// Returns the anchor in a stopped node's directory of any format, if there is one.
pub(crate) fn read_anchor(fs: &impl Fs, dir: &Path, logged: Term) -> Option<Anchor> {
    let file = decode_file(&small_files::read(fs, dir, LOG_CLOCK_FILE).ok()??)?;

    // Without a readable format, assume the one with which no key expires early.
    let format = read_earlier_format(fs, dir).map_or(1, |earlier| earlier.unwrap_or(FORMAT_WITHOUT_PAUSES));
    file.is_current(format, logged).then_some(file.anchor)
}

/// Returns whether the directory of a stopped node has a `CLOCK` that cannot be decoded.
pub(crate) fn is_clock_file_damaged(fs: &impl Fs, dir: &Path) -> bool {
    matches!(small_files::read(fs, dir, LOG_CLOCK_FILE), Ok(Some(bytes)) if decode_file(&bytes).is_none())
}

/// Returns `None` if both records are corrupt.
fn decode_file(bytes: &[u8]) -> Option<ClockFile> {
    let (short, full) = bytes.split_at_checked(SHORT_RECORD_BYTES)?;
    let full = decode_full_record(full);
    let Some((disk, short)) =
        strip_magic_and_hash(short, SHORT_RECORD_MAGIC).and_then(<[u8]>::split_first_chunk)
    else {
        return full;
    };
    let (&[term, log_time, wall_ms], []) = short.as_chunks() else { return full };
    let [term, log_time, wall_ms] = [term, log_time, wall_ms].map(u64::from_le_bytes);
    let (disk, term, log_time) = (DiskId(*disk), Term(term), LogTime(log_time));

    // A release before 0.6.0 raises the short record's term at each open, and changes its times when it stops using the anchor.
    // So the times tell whether the full record is still valid. An anchor that never saw a plausible clock has the time 0.
    Some(match full.filter(|full| full.disk == disk) {
        Some(full)
            if (log_time, wall_ms) == (full.anchor.log_time, full.anchor.latest_wall_ms().unwrap_or(0)) =>
        {
            ClockFile { term: full.term.max(term), ..full }
        }
        full => {
            let overwritten = full.and_then(|full| full.anchor.baselines.highest());
            ClockFile {
                disk,
                term,
                anchor: anchor_from_offset(log_time, offset_of(wall_ms, log_time), overwritten),
            }
        }
    })
}

/// Returns `None` if the record is missing or corrupt.
fn decode_full_record(bytes: &[u8]) -> Option<ClockFile> {
    let (disk, rest) = strip_magic_and_hash(bytes, FULL_RECORD_MAGIC)?.split_first_chunk()?;
    let (boot, rest) = rest.split_first_chunk()?;
    let (numbers, slots) = rest.as_chunks::<8>().0.split_first_chunk::<4>()?;
    let [term, log_time, uptime_ms, count] = numbers.map(u64::from_le_bytes);

    // Nothing shows any more whether a TTL was set after a gap.
    let decode_slot = |&[offset_ms, lasted_ms, gap_after]: &[[u8; 8]; 3]| Baseline {
        offset_ms: i64::from_le_bytes(offset_ms),
        lasted_ms: u64::from_le_bytes(lasted_ms),
        gap: if gap_after == [0xff; 8] { Gap::Closed } else { Gap::Spent },
    };
    let list = slots.as_chunks().0.get(..usize::try_from(count).ok()?)?.iter().map(decode_slot).collect();

    let boot = (*boot != [0; 16]).then_some(BootId(*boot));
    let anchor = Anchor {
        log_time: LogTime(log_time),
        boot,
        uptime_ms,
        baselines: Baselines { list },
        ..Anchor::default()
    };
    Some(ClockFile { disk: DiskId(*disk), term: Term(term), anchor })
}

/// Returns the anchor of a release that stored only the wall clock's offset at `log_time`. `overwritten` is the highest baseline
/// that a newer release had stored before.
pub(crate) fn anchor_from_offset(
    log_time: LogTime,
    offset_ms: Option<i64>,
    overwritten: Option<Baseline>,
) -> Anchor {
    // The old release may have lost time, so the clock may return to somewhere above a higher baseline.
    let higher = overwritten.filter(|highest| Some(highest.offset_ms) > offset_ms);
    let higher = higher.map(|higher| Baseline { gap: Gap::Spent, ..higher });

    // The stored offset is fully trusted, unless that baseline suggests that the clock was late.
    let lasted_ms = if higher.is_some() { 0 } else { BASELINE_TRUSTED_AFTER_MS };
    let stored = offset_ms.map(|offset_ms| Baseline { offset_ms, lasted_ms, gap: Gap::Closed });
    Anchor {
        log_time,
        baselines: Baselines { list: higher.into_iter().chain(stored).collect() },
        ..Anchor::default()
    }
}

#[cfg(test)]
mod tests {
    use raftmap_storage::model::ModelFs;

    use super::*;
    use crate::replica::membership::files::append_hash;

    const WALL_MS: u64 = 1 << 41;
    const DISK: DiskId = DiskId([0xd1; 16]);
    const HIGHER: Baseline = Baseline { offset_ms: WALL_MS as i64 - 9, lasted_ms: 5, gap: Gap::Spent };

    /// A short record at the log time 9.
    fn short_record(term: u64, wall_ms: u64) -> Vec<u8> {
        append_hash(
            [SHORT_RECORD_MAGIC, &DISK.0, [term, 9, wall_ms].map(u64::to_le_bytes).as_flattened()].concat(),
        )
    }

    /// A full record of term 3, with the first `count` of two baselines.
    fn full_record(count: u64) -> Vec<u8> {
        let numbers = [3, 9, 4, count, WALL_MS - 9, 5, 6, u64::MAX - 1, 7, u64::MAX].map(u64::to_le_bytes);
        append_hash([FULL_RECORD_MAGIC, &DISK.0, &[0xb0; 16], numbers.as_flattened(), &[0; 48]].concat())
    }

    fn file_of(term: u64, list: &[Baseline]) -> ClockFile {
        let (boot, baselines) = (Some(BootId([0xb0; 16])), Baselines { list: list.into() });
        let anchor = Anchor { log_time: LogTime(9), boot, uptime_ms: 4, baselines, ..Anchor::default() };
        ClockFile { disk: DISK, term: Term(term), anchor }
    }

    #[test]
    fn the_full_record_counts_unless_an_older_release_has_changed_the_times_of_the_short_one() {
        let decode = |short: Vec<u8>, full: &[u8]| decode_file(&[&short, full].concat()).unwrap();
        let (full, both) =
            (full_record(2), [HIGHER, Baseline { offset_ms: -2, lasted_ms: 7, gap: Gap::Closed }]);
        assert_eq!(decode(vec![0; SHORT_RECORD_BYTES], &full), file_of(3, &both));
        assert_eq!(decode(short_record(4, WALL_MS), &full), file_of(4, &both));
        assert_eq!(decode(short_record(0, 0), &full_record(0)), file_of(3, &[]));

        let late = Baseline { offset_ms: HIGHER.offset_ms - 5_000, lasted_ms: 0, gap: Gap::Closed };
        let set_back = decode(short_record(4, WALL_MS - 5_000), &full).anchor;
        assert_eq!((set_back.boot, set_back.baselines.list), (None, vec![HIGHER, late]));
        let trusted = Baseline { lasted_ms: BASELINE_TRUSTED_AFTER_MS, ..late };
        assert_eq!(decode(short_record(4, WALL_MS - 5_000), &[]).anchor.baselines.list, [trusted]);
    }

    #[test]
    fn the_file_is_removed_if_it_is_foreign_or_a_later_run_may_have_paused_its_ttls() {
        let (dir, other) = (Path::new("/map"), DiskId([1; 16]));
        for (disk, format, logged, is_kept) in
            [(DISK, 6, 3, true), (DISK, 6, 4, false), (DISK, 7, 4, true), (other, 7, 3, false)]
        {
            let fs = ModelFs::new(1);
            fs.put(&dir.join(LOG_CLOCK_FILE), short_record(3, WALL_MS));
            remove_if_useless(&fs, dir, disk, format, Term(logged)).unwrap();
            assert_eq!(inherited_anchor(&fs, dir).is_some(), is_kept, "format {format}, term {logged}");
        }
    }
}
