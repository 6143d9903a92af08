//! Reading entries back from sealed segments.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::fs::MappedFile;

#[test]
fn an_overwritten_entry_is_read_from_the_newest_sealed_segment() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    log.entries(100, 1, 60);
    log.sync_all();
    log.hard_state(2, None);
    log.truncate(50, 1);
    log.entries(100, 2, 60);
    log.sync_all();
    assert_eq!(log.sealed_entry(50), entry(50, 1, 60));
    assert_eq!(log.sealed_entry(51), entry(51, 2, 60));
    assert_eq!(log.sealed_entry(100), entry(100, 2, 60));

    let log = open_model(&fs.fork_after_process_kill()).unwrap();
    let expected: Vec<Entry> = entries(1..=50, 1, 60).into_iter().chain(entries(51..=150, 2, 60)).collect();
    assert_eq!(log.all(), expected);
    let terms: Vec<u64> = log.recovered.log.iter().map(|meta| meta.term.0).collect();
    assert_eq!(terms, [vec![1; 50], vec![2; 100]].concat());
}

#[test]
fn reading_an_absent_or_corrupted_entry_from_a_sealed_segment_is_an_error() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    log.entries(100, 1, 60);
    log.sync_all();
    drop(log);
    let fs = fs.fork_after_process_kill();
    let log = open_model(&fs).unwrap();
    let first = &log.sealed[0];
    let absent = Index(first.last().0 + 1);
    assert!(matches!(first.entry(absent), Err(crate::ReadError::Absent { index, .. }) if index == absent));
    assert!(matches!(first.entry(Index(0)), Err(crate::ReadError::Absent { .. })));

    // The model's maps are copies: damage one in memory.
    let file = fs.peek(&segment(1)).unwrap();
    let at = file.windows(3).position(|bytes| bytes == b"7@1").unwrap();
    let mut damaged = file;
    damaged[at] ^= 1;
    let header = crate::segment::SegmentHeader::decode(&damaged[..4096]).unwrap();
    let mut table = crate::segment::sealed::EntryOffsetTable::default();
    table.push(7..=7, at as u64 - 40);
    let seed = crate::record::ChecksumSeed::new(&header);
    let segment = SealedSegment::new(segment(1), SegmentId(1), seed, table, Arc::new(Bytes::from(damaged)));
    match segment.entry(Index(7)) {
        Err(crate::ReadError::Damaged(damage)) => {
            assert_eq!((damage.offset, damage.entry), (at as u64 - 40, Some(Position::new(7, 1))));
        }
        other => panic!("{other:?}"),
    }
}

/// A file that counts its reads, and fails those that reach `bad`.
struct BadSectorFile {
    bytes: Bytes,
    bad: usize,
    reads: AtomicUsize,
    failed: AtomicUsize,
}

impl MappedFile for BadSectorFile {
    fn len(&self) -> usize {
        self.bytes.len()
    }

    fn read(&self, offset: usize, length: usize) -> std::io::Result<Bytes> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        if (offset..offset + length).contains(&self.bad) {
            self.failed.fetch_add(1, Ordering::Relaxed);
            return Err(std::io::Error::other("a bad sector"));
        }
        self.bytes.read(offset, length)
    }
}

#[test]
fn consecutive_entries_are_read_ahead_and_a_bad_sector_fails_only_its_entry() {
    let fs = ModelFs::new(1);
    let options = WalOptions { segment_bytes: 256 * 1024, payload_max: 100_000, ..options() };
    let mut log = Log::open(&fs, Path::new(DIR), options).unwrap();
    log.hard_state(1, None);
    // One of them is larger than what is read at once.
    for (count, len) in [(500, 100), (1, 70_000), (2_000, 100)] {
        log.entries(count, 1, len);
        log.sync_all();
    }
    let (all, bytes) = (log.sealed[0].last(), Bytes::from(fs.peek(&segment(1)).unwrap()));
    let header = crate::segment::SegmentHeader::decode(&bytes[..4096]).unwrap();
    let offset = |index: u64| {
        let payload = format!("{index}@1 ");
        bytes.windows(payload.len()).position(|found| found == payload.as_bytes()).unwrap()
    };
    let mut table = crate::segment::sealed::EntryOffsetTable::default();
    let places = frames(&fs).into_iter().filter(|(segment, _, kind, _)| (*segment, *kind) == (1, "ENTRY"));
    places.zip(1..).for_each(|((_, offset, ..), index)| table.push(index..=index, offset));
    let read = |bad| {
        let file = Arc::new(BadSectorFile { bytes: bytes.clone(), bad, reads: 0.into(), failed: 0.into() });
        let seed = crate::record::ChecksumSeed::new(&header);
        let sealed = SealedSegment::new(segment(1), SegmentId(1), seed, table.clone(), file.clone());
        let found: Vec<_> = sealed.entries(Index(1)..=all).map(Result::ok).collect();
        (found, file.reads.load(Ordering::Relaxed), file.failed.load(Ordering::Relaxed))
    };

    let mut expected: Vec<_> = (1..=all.0).map(|index| Some(log.sealed_entry(index))).collect();
    let (found, reads, _) = read(usize::MAX);
    assert!(all.0 > 1_000 && found == expected && reads < 10, "{reads} reads for {all} entries");
    expected[299] = None;
    let (found, _, failed) = read(offset(300));
    assert!(found == expected && failed == 2, "{failed} reads failed");
}
