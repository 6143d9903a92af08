//! The writer: how batches become frames and syncs, and when they are reported durable.

use super::*;
use crate::model::{FaultEffect, FsOperation, PowerCutEffect, ScheduledFsFault};

#[test]
fn synced_entries_and_hard_state_are_recovered() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    assert!(log.recovered.fresh);
    let disk_id = log.recovered.disk_id;
    log.hard_state(3, Some(2));
    log.entries(5, 3, 20);
    let through = log.number;
    assert_eq!(log.sync().unwrap().through, Some(through));
    drop(log);

    let log = open_model(&fs.fork_after_process_kill()).unwrap();
    assert!(!log.recovered.fresh);
    assert_eq!(log.recovered.disk_id, disk_id);
    assert_eq!(log.recovered.hard_state, HardState { term: Term(3), vote: Some(NodeId(2)) });
    assert_eq!(log.recovered.last, Position::new(5, 3));
    assert_eq!(log.recovered.tail, entries(1..=5, 3, 20));
    assert_eq!(log.recovered.log.len(), 5);
    assert!(log.recovered.log.iter().all(|meta| meta.term == Term(3) && meta.payload_len == 20));
    assert_eq!(log.recovered.dropped_tail_bytes, 0);
}

#[test]
fn acknowledged_entries_survive_every_power_cut() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    for _ in 0..200 {
        log.entries(1, 1, 50);
        log.sync_all();
    }
    assert!(log.wal.stats().rotations > 2);
    for (number, after) in fs.power_cut_outcomes(64, 7).enumerate() {
        let log = open_model(&after).unwrap();
        assert_eq!(log.all(), entries(1..=200, 1, 50), "cut {number}");
    }
}

#[test]
fn queued_batches_share_one_sync() {
    let fs = ModelFs::new(1);
    let mut log = Log::open(&fs, Path::new(DIR), WalOptions { segment_bytes: 65536, ..options() }).unwrap();
    log.hard_state(1, None);
    for _ in 0..100 {
        log.entries(1, 1, 50);
    }
    let synced = log.sync().unwrap();
    assert_eq!(synced.through, Some(101));
    assert_eq!((log.wal.stats().batches, log.wal.stats().syncs), (1, 1));
    assert!(!log.wal.queued());
}

#[test]
fn a_batch_split_across_segments_is_reported_durable_with_its_last_frame() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.run_all_maintenance_jobs();
    log.hard_state(1, None);
    log.entries(60, 1, 60);
    let first = log.sync().unwrap();
    assert_eq!(first.through, Some(1));
    assert_eq!(first.sealed.unwrap().id(), 1);
    log.run_all_maintenance_jobs();
    let second = log.sync().unwrap();
    assert_eq!(second.through, Some(2));
    assert!(!log.wal.queued());
}

#[test]
fn one_write_is_limited_to_batch_bytes() {
    let fs = ModelFs::new(1);
    let mut log = Log::open(&fs, Path::new(DIR), WalOptions { batch_bytes: 300, ..options() }).unwrap();
    log.hard_state(1, None);
    log.entries(10, 1, 60); // 104 bytes each
    let steps: Vec<_> =
        std::iter::from_fn(|| log.wal.queued().then(|| log.sync().unwrap().through)).collect();
    assert_eq!(steps, [Some(1), None, None, None, Some(2)]);
}

#[test]
fn an_empty_batch_is_reported_durable_with_the_batches_before_it() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.push(Batch::default());
    assert_eq!(log.sync().unwrap().through, Some(1));
    log.hard_state(1, None);
    log.push(Batch::default());
    assert_eq!(log.sync().unwrap().through, Some(3));
}

/// Also if the segment is full and there is no spare.
#[test]
fn an_empty_batch_syncs_the_disk_and_uses_no_space() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    let mut term = 0;
    while log.wal.room() >= crate::record::HARD_STATE_FRAME_LEN {
        term += 1;
        log.hard_state(term, None);
        assert!(!log.sync().unwrap().waiting_for_spare);
    }
    let (room, syncs) = (log.wal.room(), log.wal.stats().syncs);
    log.push(Batch::default());
    assert_eq!(log.sync().unwrap().through, Some(term + 1));
    assert_eq!((log.wal.room(), log.wal.stats().syncs), (room, syncs + 1));
    assert_eq!(
        open_model(&fs.fork_after_power_cut(PowerCutEffect::LoseAll)).unwrap().recovered.hard_state.term,
        Term(term)
    );
    fs.schedule_fault(ScheduledFsFault {
        on: Some(FsOperation::SyncData),
        after: 0,
        effect: FaultEffect::SyncKept,
        lasting: false,
    });
    log.push(Batch::default());
    assert!(matches!(log.sync(), Err(StoreError::Io { .. })));
    assert!(matches!(log.sync(), Err(StoreError::Failed { .. })));
}

#[test]
fn without_a_spare_the_log_fills_its_segment_and_then_waits() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    while !log.sync().unwrap().waiting_for_spare {
        log.entries(1, 1, 60);
    }
    let (stats, room) = (log.wal.stats(), log.wal.room());
    assert!(room < 104, "{room} bytes left");
    assert!(log.wal.queued() && !log.wal.no_space());
    assert!(log.sync().unwrap().waiting_for_spare);
    assert_eq!(log.wal.stats(), stats);

    log.run_all_maintenance_jobs();
    log.sync_all();
    let count = log.last.index.0;
    drop(log);
    assert_eq!(open_model(&fs.fork_after_process_kill()).unwrap().all(), entries(1..=count, 1, 60));
}

#[test]
fn an_out_of_order_batch_is_refused_entirely() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(2, Some(1));
    log.entries(3, 2, 10);
    log.sync_all();
    let snapshot = publish(&fs, Path::new(DIR), 3, 2);
    let mark = |position, reset| Some(SnapshotMark { snapshot: SnapshotId { position, ..snapshot }, reset });
    let hard_state = |term, vote: Option<u64>| Some(HardState { term: Term(term), vote: vote.map(NodeId) });
    let refused = [
        Batch { hard_state: hard_state(1, None), ..Batch::default() },
        Batch { hard_state: hard_state(2, Some(2)), ..Batch::default() },
        Batch { hard_state: hard_state(2, None), ..Batch::default() },
        Batch { truncate: Some(Position::new(4, 2)), ..Batch::default() },
        Batch { truncate: Some(Position::new(3, 1)), ..Batch::default() },
        Batch { truncate: Some(Position::new(2, 3)), ..Batch::default() },
        Batch { entries: vec![entry(5, 2, 1)], ..Batch::default() },
        Batch { entries: vec![entry(4, 2, 1), entry(4, 2, 1)], ..Batch::default() },
        Batch { entries: vec![entry(4, 1, 1)], ..Batch::default() },
        Batch { entries: vec![entry(4, 3, 1)], ..Batch::default() },
        Batch { snapshot: mark(Position::new(4, 2), false), ..Batch::default() },
        Batch { snapshot: mark(Position::new(3, 1), false), ..Batch::default() },
        Batch { snapshot: mark(Position::new(4, 3), true), ..Batch::default() },
        Batch { snapshot: mark(Position::new(0, 0), true), ..Batch::default() },
    ];
    for batch in refused {
        let error = log.wal.push(9, batch.clone()).unwrap_err();
        assert!(matches!(error, StoreError::OutOfOrder { number: 9, .. }), "{batch:?}: {error}");
        assert!(!log.wal.queued());
    }
    let batch = Batch { entries: vec![entry(4, 2, PAYLOAD_MAX as usize + 1)], ..Batch::default() };
    let error = log.wal.push(9, batch).unwrap_err();
    assert!(matches!(error, StoreError::TooLarge { index: Index(4), len: 1025, max: 1024 }), "{error}");
    log.entries(1, 2, PAYLOAD_MAX as usize);
    log.sync_all();
    // The log cannot be truncated below the current snapshot.
    log.snapshot(3, 2, false);
    let batch = Batch { truncate: Some(Position::new(2, 2)), ..Batch::default() };
    assert!(matches!(log.wal.push(9, batch), Err(StoreError::OutOfOrder { .. })));
}

#[test]
fn an_idle_log_syncs_its_last_synced_marker_once() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    log.sync_all();
    assert_eq!(log.wal.stats().idle_syncs, 0);
    log.wal.sync_last_witness().unwrap();
    log.wal.sync_last_witness().unwrap();
    assert_eq!(log.wal.stats().idle_syncs, 1);
    let disk = fs.fork_after_power_cut(crate::model::PowerCutEffect::LoseAll);
    assert_eq!(frames(&disk), frames(&fs));
}

#[test]
fn the_synced_marker_is_written_before_a_batch_is_reported_durable() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.run_all_maintenance_jobs();
    log.hard_state(1, None);
    for _ in 0..100 {
        log.entries(1, 1, 60);
        let sealed = log.sync().unwrap().sealed.is_some();
        let (segment, offset, kind, durable) = *frames(&fs).last().unwrap();
        assert_eq!(kind, if sealed { "OPEN" } else { "SYNCED" });
        if !sealed {
            assert_eq!(durable, SegmentId(segment).at(offset), "the witness covers all earlier frames");
        }
        log.run_all_maintenance_jobs();
    }
}
