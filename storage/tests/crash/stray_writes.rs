//! Misdirected and lost writes: whole sectors with the bytes of others, or with zeros. Each leaves the same state, or a refusal
//! with the location. No single disk can detect the one exception: the loss of the log's last sector, together with the witness
//! of its frames.

use std::path::{Path, PathBuf};

use raftmap_storage::model::SECTOR_BYTES;

use crate::damage::{DamageOutcome, SCRIPT, SmallLog};
use crate::sample;

/// Replaces one sector; `None` if that changes nothing.
fn replace(
    small: &SmallLog,
    path: &Path,
    bytes: &[u8],
    sector: usize,
    by: &[u8],
    how: &str,
) -> Option<DamageOutcome> {
    let start = sector * SECTOR_BYTES;
    let old = &bytes[start..bytes.len().min(start + SECTOR_BYTES)];
    let first = old.iter().zip(by).position(|(old, new)| old != new)?;
    let damaged = small.disk.fork_after_process_kill();
    damaged.damage(path, |bytes| {
        let length = old.len().min(by.len());
        bytes[start..start + length].copy_from_slice(&by[..length]);
        true
    });
    Some(small.open_and_classify(&damaged, path, bytes, start + first, how))
}

/// The file that the log ends in, and its last sector with a frame in it.
fn last_sector(files: &[(PathBuf, Vec<u8>)]) -> (PathBuf, usize) {
    let segments =
        files.iter().filter(|(path, _)| path.extension().is_some_and(|extension| extension == "wal"));
    let written = |bytes: &[u8]| bytes.iter().rposition(|byte| *byte != 0).filter(|last| *last >= 4096);
    let last = segments.filter_map(|(path, bytes)| Some((path, written(bytes)?))).next_back();
    let (path, last) = last.expect("a log with frames");
    (path.clone(), last / SECTOR_BYTES)
}

/// Counts the refusals when each sector is replaced with the versions that `by` gives.
fn refused(small: &SmallLog, by: impl Fn(&Path, usize) -> Vec<Vec<u8>>, how: &str) -> usize {
    let files = small.files();
    let end = last_sector(&files);
    let mut refused = 0;
    for (path, bytes) in &files {
        for sector in 0..bytes.len().div_ceil(SECTOR_BYTES) {
            for new in by(path, sector) {
                match replace(small, path, bytes, sector, &new, how) {
                    Some(DamageOutcome::Refused) => refused += 1,
                    Some(DamageOutcome::Same) | None => {}
                    Some(DamageOutcome::LostAcknowledged | DamageOutcome::LostUnacknowledged) => {
                        assert_eq!((path.clone(), sector), end, "{how}: acknowledged state is lost");
                    }
                }
            }
        }
    }
    refused
}

#[test]
fn a_zeroed_sector_is_refused_or_harmless() {
    let small = SmallLog::cleanly_stopped(14);
    assert!(refused(&small, |_, _| vec![vec![0; SECTOR_BYTES]], "a lost write") > 10);
}

/// The sector has its content of an earlier sync: complete, valid frames.
#[test]
fn a_sector_with_its_older_content_is_refused_or_harmless() {
    const SEED: u64 = 17;
    let earlier: Vec<_> =
        (0..SCRIPT.len()).map(|steps| SmallLog::stopped_after(SEED, steps).files()).collect();
    let versions = |path: &Path, sector: usize| {
        let then = earlier.iter().filter_map(|files| files.iter().find(|(then, _)| then == path));
        let mut versions: Vec<Vec<u8>> = then
            .filter_map(|(_, bytes)| bytes.chunks(SECTOR_BYTES).nth(sector))
            .filter(|bytes| bytes.iter().any(|byte| *byte != 0))
            .map(<[u8]>::to_vec)
            .collect();
        versions.dedup();
        versions
    };
    assert!(refused(&SmallLog::cleanly_stopped(SEED), versions, "an older version") > 5);
}

#[test]
fn a_misdirected_sector_is_refused_or_harmless() {
    let small = SmallLog::cleanly_stopped(15);
    let files = small.files();
    let sectors: Vec<&[u8]> = files.iter().flat_map(|(_, bytes)| bytes.chunks(SECTOR_BYTES)).collect();
    let step = sample(5, 1) as usize;
    let others = |_: &Path, sector: usize| {
        sectors.iter().skip(sector % step).step_by(step).map(|other| other.to_vec()).collect()
    };
    assert!(refused(&small, others, "a misdirected write") > 10);
}

/// As the previous test, by whole frames: each is copied over each other frame of its file.
#[test]
fn a_frame_copied_over_another_frame_is_refused() {
    let small = SmallLog::cleanly_stopped(16);
    let mut moved = 0;
    for (path, bytes) in small.files().iter().filter(|(path, _)| path.ends_with("seg-0000000000000001.wal")) {
        let starts = crate::damage::frames(bytes);
        for (from, length) in &starts {
            for (to, _) in starts.iter().filter(|(to, _)| to != from && to + length <= bytes.len()) {
                let damaged = small.disk.fork_after_process_kill();
                damaged.damage(path, |bytes| {
                    bytes.copy_within(*from..from + length, *to);
                    true
                });
                let verdict = small.open_and_classify(&damaged, path, bytes, *to, "a frame from elsewhere");
                assert_eq!(
                    verdict,
                    DamageOutcome::Refused,
                    "the frame at {from} at the place of the one at {to}"
                );
                moved += 1;
            }
        }
    }
    assert!(moved > 20, "{moved} frames moved");
}
