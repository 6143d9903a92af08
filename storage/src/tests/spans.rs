//! Entries that span several indexes.

use super::*;
use crate::record::{self, WalRecord};
use crate::segment::SegmentHeader;

/// A payload's first byte is its span, less one.
fn open_with_spans(fs: &ModelFs) -> Log<ModelFs> {
    let (mut wal, recovered) = open(fs.clone(), Path::new(DIR), IDENTITY, options()).unwrap();
    wal.allow_spans(|payload| u64::from(payload[0]) + 1);
    let (sealed, last) = (recovered.sealed.clone(), recovered.last);
    Log { fs: fs.clone(), dir: DIR.into(), wal, recovered, sealed, last, number: 0 }
}

fn append(log: &mut Log<ModelFs>, extra_indexes: u8, term: u64) -> Entry {
    log.last = Position::new(log.last.index.0 + 1 + u64::from(extra_indexes), term);
    let entry = Entry::new(log.last, Bytes::from(vec![extra_indexes; 300]));
    log.push(Batch { entries: vec![entry.clone()], ..Batch::default() });
    entry
}

/// Every entry of a recovered log, each checked at all of its indexes.
fn entries_of(log: &Log<ModelFs>) -> Vec<Entry> {
    let mut found = Vec::new();
    for (index, meta) in (1..).zip(&log.recovered.log) {
        let in_tail = log.recovered.tail.iter().find(|it| {
            it.position.index.0 - u64::from(it.payload[0]) <= index && index <= it.position.index.0
        });
        let entry = in_tail.cloned().unwrap_or_else(|| log.sealed_entry(index));
        let payload_len = if entry.position.index.0 == index { 300 } else { 0 };
        assert_eq!((meta.term, meta.payload_len), (entry.position.term, payload_len), "index {index}");
        found.push(entry);
    }
    found.dedup();
    found
}

#[test]
fn a_span_frame_stores_its_count_of_earlier_indexes_in_its_second_byte() {
    let header =
        SegmentHeader { disk: crate::types::DiskId([1; 16]), id: SegmentId(1), salt: 2, capacity: 8192 };
    let span = WalRecord::Entry {
        position: Position::new(300, 2),
        extra_indexes: 255,
        payload: b"p",
        payload_crc: 9,
    };
    let mut bytes = Vec::new();
    record::encode_wal_frame(&span, crate::Lsn(0), &record::ChecksumSeed::new(&header), 4096, &mut bytes);
    assert_eq!(bytes[..18], [4, 255, 0, 0, 1, 0, 0, 0, 44, 1, 0, 0, 0, 0, 0, 0, 2, 0]);
}

#[test]
fn spans_survive_rotation_truncation_and_power_cuts_whole() {
    let fs = ModelFs::new(1);
    let mut log = open_with_spans(&fs);
    log.hard_state(2, None);
    let mut written: Vec<Entry> = (0..40_u8).map(|at| append(&mut log, at.wrapping_mul(51), 1)).collect();
    log.sync_all();
    written.truncate(20);
    log.truncate(written[19].position.index.0, 1);
    written.extend((0..20).map(|at| append(&mut log, at % 3, 2)));
    log.sync_all();
    let first = &log.sealed[0];
    let read: Vec<Entry> = first.entries(Index(2)..=Index(60)).map(Result::unwrap).collect();
    assert_eq!(read, written[1..3], "each entry once, also the one that goes beyond the range");
    for (number, after) in fs.power_cut_outcomes(32, 7).enumerate() {
        assert_eq!(entries_of(&open_with_spans(&after)), written, "cut {number}");
    }
    drop(log);
    let mut spans = 0;
    let count = |line| spans += usize::from(matches!(line, crate::DumpLine::Frame { kind: "SPAN", .. }));
    crate::dump(fs.fork_after_process_kill(), Path::new(DIR), count).unwrap();
    assert_eq!(spans, 39 + 13, "also those that were truncated");
    let mut salvaged = crate::salvage(fs.fork_after_process_kill(), Path::new(DIR), 0).unwrap();
    let mut found: Vec<Entry> =
        salvaged.indexes().into_iter().map(|at| salvaged.entry(at).unwrap()).collect();
    assert_eq!(found.len() as u64, written[39].position.index.0);
    found.dedup();
    assert_eq!(found, written);
}

#[test]
fn an_entry_whose_index_differs_from_its_span_is_refused() {
    let mut log = open_with_spans(&ModelFs::new(1));
    log.hard_state(1, None);
    for (index, extra_indexes) in [(3, 0), (3, 1), (3, 3), (1, 1)] {
        let entries = vec![Entry::new(Position::new(index, 1), Bytes::from(vec![extra_indexes]))];
        let refused = log.wal.push(9, Batch { entries, ..Batch::default() });
        assert!(
            matches!(refused, Err(StoreError::OutOfOrder { .. })),
            "{index}, {extra_indexes}: {refused:?}"
        );
    }
}
