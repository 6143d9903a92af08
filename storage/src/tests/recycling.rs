//! Recycling of purged segments: when they are kept, and that their old frames are ignored.

use super::*;
use crate::model::{FsOperation, PowerCutEffect};
use crate::os::OsFs;
use crate::record::{self, ChecksumSeed};
use crate::segment::{REUSED_SEGMENT_STALE_TAIL_MARK, SegmentHeader};
use crate::{DumpLine, dump, salvage, verify};

const SEGMENT: u64 = 16384;

fn large_segment_options() -> WalOptions {
    WalOptions { segment_bytes: SEGMENT, ..options() }
}

fn recycling<F: Fs>(fs: &F, dir: &Path, segments: u64) -> Log<F> {
    let mut log = Log::open(fs, dir, large_segment_options()).unwrap();
    log.wal.recycle_segments(segments * SEGMENT);
    log.hard_state(1, None);
    log
}

impl<F: Fs> Log<F> {
    /// Writes entries until `count` more segments are sealed.
    fn rotate(&mut self, count: u64) {
        let goal = self.wal.stats().rotations + count;
        while self.wal.stats().rotations < goal {
            self.entries(1, 1, 500);
            self.sync_all();
        }
    }

    /// Purges all sealed segments.
    fn compact(&mut self) {
        self.snapshot(self.last.index.0, 1, false);
        self.sync_all();
    }

    /// Fills three segments, purges them, and drops their maps.
    fn cycle(&mut self) {
        self.rotate(3);
        self.compact();
        self.sealed.clear();
    }

    fn recycled(&self) -> u64 {
        self.wal.counters().named().iter().find(|(name, _)| *name == "log_segments_recycled").unwrap().1
    }

    fn files(&self, prefix: &str) -> usize {
        self.fs.list(&self.dir).unwrap().iter().filter(|name| name.starts_with(prefix)).count()
    }
}

/// A log that has just begun a recycled segment, and has a recycled spare.
fn in_recycled_segment(fs: &ModelFs) -> Log<ModelFs> {
    let mut log = recycling(fs, Path::new(DIR), 3);
    log.cycle();
    log.rotate(2);
    assert_eq!(log.recycled(), 2);
    log
}

#[test]
fn a_log_in_steady_state_recycles_segments_instead_of_creating_files() {
    let fs = ModelFs::new(1);
    let mut log = recycling(&fs, Path::new(DIR), 100);
    log.cycle();
    let salts = fs.call_count_of(FsOperation::Entropy);
    for cycle in 1..=5 {
        log.cycle();
        assert_eq!((log.recycled(), log.files("tmp-"), log.files("seg-")), (3 * cycle, 3, 2));
        assert_eq!(log.wal.disk_bytes() / SEGMENT, 5);
    }
    assert_eq!(fs.call_count_of(FsOperation::Entropy), salts);
}

#[test]
fn the_recycling_pool_respects_its_size_limit() {
    for allowed in 0..3 {
        let mut log = recycling(&ModelFs::new(1), Path::new(DIR), allowed);
        log.cycle();
        assert_eq!(log.files("tmp-") as u64, allowed);
        log.wal.recycle_segments(0);
        log.run_all_maintenance_jobs();
        assert_eq!(log.files("tmp-"), 0);
    }
}

#[test]
fn a_segment_that_is_still_mapped_is_not_recycled() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = recycling(&OsFs, dir.path(), 3);
    log.rotate(3);
    log.compact();
    let held = log.sealed[0].clone();
    log.sealed.clear();
    log.rotate(4);
    assert_eq!((log.recycled(), log.files("tmp-")), (2, 0));
    assert_eq!(held.entry(Index(1)).unwrap(), entry(1, 1, 500));
    let last = log.last;
    drop(log);
    assert_eq!(Log::open(&OsFs, dir.path(), large_segment_options()).unwrap().last, last);
}

#[test]
fn a_segment_that_an_earlier_open_may_have_mapped_is_not_recycled() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = recycling(&OsFs, dir.path(), 3);
    log.rotate(2);
    let held = log.sealed[0].clone();
    drop(log);
    let mut log = recycling(&OsFs, dir.path(), 3);
    log.recovered.sealed.clear();
    (0..2).for_each(|_| log.cycle());
    assert_eq!((log.recycled(), held.entry(Index(1)).unwrap()), (3, entry(1, 1, 500)));
}

#[test]
fn a_segment_of_another_size_is_not_recycled() {
    let mut log = recycling(&ModelFs::new(1), Path::new(DIR), 8);
    log.cycle();
    log.wal.raise_payload_limit(SEGMENT as u32);
    log.rotate(3);
    assert_eq!((log.recycled(), log.files("tmp-")), (0, 0));
}

#[test]
fn segments_kept_for_recycling_are_deleted_when_space_is_short() {
    let fs = ModelFs::new(1);
    let mut log = recycling(&fs, Path::new(DIR), 3);
    log.cycle();
    log.wal.release_kept_segments();
    log.run_all_maintenance_jobs();
    assert_eq!(log.files("tmp-"), 0);
    log.cycle();
    assert_eq!(log.files("tmp-"), 3);
    // The next spare needs no space, and the other files are freed.
    fs.set_quota(Some(fs.used()));
    log.rotate(1);
    assert_eq!((log.recycled(), log.files("tmp-"), log.wal.free_bytes()), (1, 0, 2 * SEGMENT));
    log.compact();
    assert_eq!((log.files("tmp-"), log.files("seg-")), (0, 2));
}

/// The checksum is linear, so it is enough that the 32 bits of an id have independent effects on it.
#[test]
fn no_two_segment_ids_give_a_frame_header_the_same_checksum() {
    let crc = |id| {
        let header =
            SegmentHeader { disk: Default::default(), id: SegmentId(id), salt: 7, capacity: SEGMENT };
        ChecksumSeed::new(&header).header_crc(4096, &[1; 36])
    };
    let mut basis: Vec<u32> = Vec::new();
    for bit in 0..32 {
        let rest = basis.iter().fold(crc(1 << bit) ^ crc(0), |rest, known| rest.min(rest ^ known));
        assert_ne!(rest, 0, "bit {bit}");
        basis.push(rest);
    }
}

#[test]
fn a_recycled_segment_keeps_its_salt_and_its_old_frames_do_not_verify() {
    let fs = ModelFs::new(1);
    let mut log = recycling(&fs, Path::new(DIR), 3);
    let old = SegmentHeader::decode(&fs.peek(&segment(1)).unwrap()[..4096]).unwrap();
    log.cycle();
    log.rotate(1);
    let bytes = fs.peek(&segment(6)).unwrap();
    let new = SegmentHeader::decode(&bytes[..4096]).unwrap();
    assert_eq!(new, SegmentHeader { id: SegmentId(6), ..old });
    assert!(
        bytes.ends_with(&REUSED_SEGMENT_STALE_TAIL_MARK)
            && record::highest_durable_lsn(&ChecksumSeed::new(&old), &bytes, 4096).is_some()
    );
    assert_eq!(record::highest_durable_lsn(&ChecksumSeed::new(&new), &bytes, 4096), None);
}

#[test]
fn old_frames_in_a_recycled_segment_are_never_reported_as_a_torn_tail() {
    let (fs, dir) = (ModelFs::new(1), Path::new(DIR));
    let mut log = in_recycled_segment(&fs);
    let mut ends = Vec::new();
    // Steps of 88 bytes, with a probe now and then.
    for step in 0..130 {
        log.entries(1, 1, 8);
        log.sync_all();
        if step % 5 == 0 {
            log.push(Batch::default());
            log.sync_all();
        }
        ends.push(SEGMENT - record::SEGMENT_END_RESERVE_BYTES - log.wal.room());
        for disk in [fs.fork_after_process_kill(), fs.fork_after_power_cut(PowerCutEffect::LoseAll)] {
            assert_eq!(
                verify(disk.fork_after_process_kill(), dir, |_| ()).unwrap().tail_bytes,
                0,
                "step {step}"
            );
            let show = |line| assert!(!matches!(line, DumpLine::End { what: Some(_), .. }), "{line:?}");
            dump(disk.fork_after_process_kill(), dir, show).unwrap();
            let recovered = Log::open(&disk, dir, large_segment_options()).unwrap().recovered;
            assert_eq!((recovered.last, recovered.dropped_tail_bytes), (log.last, 0));
        }
    }
    assert!(ends.contains(&8192), "no end of the log was followed directly by old bytes: {ends:?}");
}

#[test]
fn a_torn_tail_in_a_recycled_segment_is_reported() {
    let fs = ModelFs::new(1);
    let mut log = in_recycled_segment(&fs);
    let (last, end) = (log.last, (SEGMENT - record::SEGMENT_END_RESERVE_BYTES - log.wal.room()) as usize);
    let before = fs.peek(&segment(6)).unwrap();
    log.entries(3, 1, 1000);
    log.sync_all();
    let after = fs.peek(&segment(6)).unwrap();
    // A part of the first header; that header and some payload; the later frames alone.
    for (kept, dropped) in [(0..1, 1), (0..100, 100), (1040..3120, 3120)] {
        let (mut bytes, kept) = (before.clone(), end + kept.start..end + kept.end);
        bytes[kept.clone()].copy_from_slice(&after[kept]);
        let disk = fs.fork_after_process_kill();
        disk.put(&segment(6), bytes);
        let recovered = Log::open(&disk, Path::new(DIR), large_segment_options()).unwrap().recovered;
        assert_eq!((recovered.last, recovered.dropped_tail_bytes), (last, dropped));
    }
}

#[test]
fn salvage_ignores_the_old_frames_of_a_recycled_segment() {
    let fs = ModelFs::new(1);
    let mut log = in_recycled_segment(&fs);
    log.entries(2, 1, 100);
    log.sync_all();
    let disk = fs.fork_after_process_kill();
    let sound = salvage(disk.fork_after_process_kill(), Path::new(DIR), KEEP).unwrap().indexes();
    // In a damaged log every byte is scanned, also of the spare.
    assert!(disk.flip(&segment(6), 4096, 0));
    let found = salvage(disk, Path::new(DIR), KEEP).unwrap();
    assert!(found.damage().is_some());
    assert_eq!((found.indexes(), found.last(Index(u64::MAX))), (sound, log.last));
}

#[test]
fn the_fuzz_target_for_recovery_covers_a_recycled_log() {
    assert!(crate::fuzz_targets::fuzz_wal_recovery(&[4]) > 2 * 12288);
    for offset in (4096_u32..12288).step_by(200) {
        for segment in [4, 5] {
            crate::fuzz_targets::fuzz_wal_recovery(
                &[[4, 0, segment, 1, 0].as_slice(), &offset.to_le_bytes()].concat(),
            );
        }
    }
}

#[test]
fn recycling_continues_after_its_kept_files_were_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = recycling(&OsFs, dir.path(), 8);
    log.cycle();
    let kept: Vec<_> =
        OsFs.list(dir.path()).unwrap().into_iter().filter(|name| name.starts_with("tmp-")).collect();
    assert!(!kept.is_empty());
    kept.iter().for_each(|name| std::fs::remove_file(dir.path().join(name)).unwrap());
    log.cycle();
}
