//! The writer: batches, rotation, purge, the latch, and a disk without space.

use super::*;
use crate::model::{FaultEffect, FsOperation, PowerCutEffect, ScheduledFsFault};
use crate::types::frame_len;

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

/// The host would wait for a maintenance job that never comes.
#[test]
fn a_write_retried_after_enospc_uses_a_spare_created_meanwhile() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    log.entries(60, 1, 60);
    fs.schedule_fault(ScheduledFsFault {
        on: Some(FsOperation::WriteAt),
        after: 0,
        effect: FaultEffect::Enospc,
        lasting: false,
    });
    assert!(log.sync().unwrap().waiting_for_spare && log.wal.no_space());
    log.run_all_maintenance_jobs();
    assert!(!log.sync().unwrap().waiting_for_spare && log.wal.queued());
    log.sync_all();
    assert_eq!(open_model(&fs.fork_after_process_kill()).unwrap().all(), entries(1..=60, 1, 60));
}

#[test]
fn segments_covered_by_a_snapshot_are_purged() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    let mut most = 0;
    for round in 1..=30 {
        log.entries(50, 1, 60);
        log.sync_all();
        log.snapshot(round * 50 - 3, 1, false);
        log.sync_all();
        log.wal.sync_last_witness().unwrap();
        log.run_all_maintenance_jobs();
        most = most.max(segments(&fs).len());
        assert_eq!(log.wal.disk_bytes(), {
            let snapshot =
                log.fs.peek(&Path::new(DIR).join(snapshot::file_name(Position::new(round * 50 - 3, 1))));
            segments(&fs).len() as u64 * 8192 + snapshot.unwrap().len() as u64
        });
    }
    assert!(most <= 5, "{most} segments");
    let snapshots = fs.list(Path::new(DIR)).unwrap().iter().filter(|name| name.starts_with("snap-")).count();
    assert_eq!(snapshots, 1);
    assert!(log.wal.log_bytes() < 4 * 4096, "{}", log.wal.log_bytes());
    drop(log);
    let log = open_model(&fs.fork_after_process_kill()).unwrap();
    assert_eq!(log.recovered.snapshot.unwrap().position, Position::new(1497, 1));
    assert_eq!(log.all(), entries(1498..=1500, 1, 60));
}

#[test]
fn hard_states_alone_do_not_grow_the_directory() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    for term in 1..=1000 {
        log.hard_state(term, Some(1));
        log.sync_all();
        assert!(segments(&fs).len() <= 4);
    }
    assert!(log.wal.stats().rotations > 5);
    drop(log);
    let log = open_model(&fs.fork_after_process_kill()).unwrap();
    assert_eq!(log.recovered.hard_state, HardState { term: Term(1000), vote: Some(NodeId(1)) });
}

#[test]
fn a_segment_is_purged_only_after_the_open_frame_of_the_next_is_durable() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.run_all_maintenance_jobs();
    log.hard_state(1, None);
    while log.sync().unwrap().sealed.is_none() {
        let term = log.number;
        log.hard_state(term, None);
    }
    // OPEN of segment 2 is written and not synced: a power cut now leaves segment 1 alone to begin the log.
    log.run_all_maintenance_jobs();
    assert_eq!(segments(&fs), [1, 2, 3]);
    for after in fs.power_cut_outcomes(64, 1) {
        open_model(&after).unwrap();
    }
    log.wal.sync_last_witness().unwrap();
    log.run_all_maintenance_jobs();
    assert_eq!(segments(&fs), [2, 3]);
}

#[test]
fn an_installed_snapshot_empties_the_log() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(4, None);
    log.entries(60, 2, 60);
    log.snapshot(1000, 3, true);
    log.sync_all();
    log.entries(3, 4, 60);
    log.sync_all();
    drop(log);
    let log = open_model(&fs.fork_after_process_kill()).unwrap();
    assert_eq!(log.recovered.snapshot.unwrap().position, Position::new(1000, 3));
    assert_eq!(log.recovered.last, Position::new(1003, 4));
    assert_eq!(log.all(), entries(1001..=1003, 4, 60));
    assert_eq!(log.recovered.log.len(), 3);
}

#[test]
fn an_installed_snapshot_may_reset_the_log_to_a_lower_index() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(4, None);
    log.entries(60, 2, 60);
    log.snapshot(30, 3, true);
    log.entries(2, 4, 60);
    log.sync_all();
    let log = open_model(&fs.fork_after_process_kill()).unwrap();
    assert_eq!(log.recovered.last, Position::new(32, 4));
    assert_eq!(log.all(), entries(31..=32, 4, 60));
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
fn the_log_refuses_all_calls_after_a_failed_write_or_sync() {
    for (on, effect) in [
        (FsOperation::SyncData, FaultEffect::SyncDropped),
        (FsOperation::SyncData, FaultEffect::SyncKept),
        (FsOperation::SyncData, FaultEffect::Enospc),
        (FsOperation::WriteAt, FaultEffect::Eio),
    ] {
        let fs = ModelFs::new(1);
        let mut log = open_model(&fs).unwrap();
        log.hard_state(1, None);
        log.sync_all();
        fs.schedule_fault(ScheduledFsFault { on: Some(on), after: 0, effect, lasting: false });
        log.entries(1, 1, 10);
        assert!(matches!(log.sync(), Err(StoreError::Io { .. })), "{effect:?}");
        // The disk works again, and that changes nothing.
        assert!(matches!(log.sync(), Err(StoreError::Failed { .. })));
        assert!(matches!(log.wal.sync_last_witness(), Err(StoreError::Failed { .. })));
        assert!(matches!(log.wal.push(9, Batch::default()), Err(StoreError::Failed { .. })));
        assert!(log.wal.next_maintenance_job().is_none());
    }
}

#[test]
fn an_io_error_in_segment_maintenance_fails_the_log() {
    for (on, effect) in [
        (FsOperation::SyncDir, FaultEffect::Eio),
        (FsOperation::SyncDir, FaultEffect::Enospc),
        (FsOperation::Persist, FaultEffect::Eio),
    ] {
        let fs = ModelFs::new(1);
        let mut log = open_model(&fs).unwrap();
        log.hard_state(1, None);
        let job = log.wal.next_maintenance_job().unwrap();
        assert!(log.wal.next_maintenance_job().is_none(), "only one maintenance job runs at a time");
        fs.schedule_fault(ScheduledFsFault { on: Some(on), after: 0, effect, lasting: false });
        assert!(matches!(job.run(), Err(StoreError::Io { .. })), "{on:?}");
        assert!(matches!(log.sync(), Err(StoreError::Failed { .. })), "{on:?}");
    }
}

#[test]
fn a_full_disk_is_reported_and_the_log_resumes_when_space_is_freed() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.run_all_maintenance_jobs();
    fs.set_quota(Some(fs.used() + 100));
    log.hard_state(1, None);
    log.sync_all();
    assert!(!log.wal.no_space(), "a spare is left");
    while log.sync().unwrap().sealed.is_none() {
        log.entries(1, 1, 60);
    }
    log.run_all_maintenance_jobs();
    assert!(log.wal.no_space(), "the last spare is in use");
    assert!(log.wal.next_maintenance_job().is_none(), "not tried again at once");
    // The rest of the segment stays usable, above all for hard states.
    let room = log.wal.room();
    log.hard_state(2, Some(1));
    assert!(!log.sync().unwrap().waiting_for_spare);
    assert!(log.wal.room() < room);
    while !log.sync().unwrap().waiting_for_spare {
        log.entries(1, 2, 60);
    }
    log.wal.retry_maintenance();
    log.run_all_maintenance_jobs();
    assert!(log.wal.no_space());

    fs.set_quota(None);
    log.wal.retry_maintenance();
    log.run_all_maintenance_jobs();
    assert!(!log.wal.no_space());
    log.sync_all();
    let last = log.last;
    drop(log);
    assert_eq!(open_model(&fs.fork_after_process_kill()).unwrap().recovered.last, last);
}

/// The active segment is sealed early, with more of it unused than is reserved for votes.
#[test]
fn the_space_reported_on_a_nearly_full_disk_fits_and_leaves_room_for_a_vote() {
    let options = WalOptions { segment_bytes: 65_536, payload_max: 32_768, ..options() };
    for (length, snapshots) in [(100, true), (1_000, true), (9_000, false), (21_000, false)] {
        let fs = ModelFs::new(1);
        let mut log = Log::open(&fs, Path::new(DIR), options).unwrap();
        log.hard_state(1, None);
        log.entries(2, 1, 60);
        if snapshots {
            log.snapshot(1, 1, false);
        }
        fs.set_quota(Some(fs.used() + options.segment_bytes + 100));
        log.sync_all();
        let count =
            log.wal.preallocated_bytes_if_nearly_full().expect("the disk is nearly full") / frame_len(length);
        assert!(count > 1, "the spare counts");
        for _ in 0..count.div_ceil(16) {
            log.entries((count + 2 - log.last.index.0).min(16), 1, length as usize);
            let _ = log.sync().unwrap();
        }
        log.hard_state(2, Some(1));
        let is_written = (0..3).any(|_| log.sync().is_ok() && !log.wal.queued());
        assert!(is_written, "{count} entries of {length} bytes block the vote");
    }
}

#[test]
fn running_out_of_space_while_creating_a_spare_does_not_fail_the_log() {
    // While the spare is filled, and at its rename: a lack of space changes nothing in either case.
    for (op, after) in [(FsOperation::WriteAt, 1), (FsOperation::Persist, 0)] {
        let fs = ModelFs::new(1);
        let mut log = open_model(&fs).unwrap();
        fs.schedule_fault(ScheduledFsFault {
            on: Some(op),
            after,
            effect: FaultEffect::Enospc,
            lasting: false,
        });
        log.run_all_maintenance_jobs();
        assert!(log.wal.no_space(), "{op:?}");
        let files = fs.list(Path::new(DIR)).unwrap();
        assert!(!files.iter().any(|name| name.starts_with("tmp-")), "{files:?}");
        log.hard_state(1, None);
        log.sync_all();
        log.wal.retry_maintenance();
        log.run_all_maintenance_jobs();
        assert!(!log.wal.no_space());
    }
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

#[test]
fn the_segment_size_is_a_quarter_of_the_log_bound_and_fits_the_largest_entry() {
    let check = |bound, payload_max, bytes| assert_eq!(crate::segment_bytes(bound, payload_max), bytes);
    check(Some(1000), 1024, 64 << 10);
    check(Some(1 << 20), 1024, 256 << 10);
    check(Some(64 << 20), 1 << 20, 16 << 20);
    check(None, 1 << 20, 16 << 20);
    check(Some(1000), 1 << 20, (1 << 20) + 8192);
    for payload_max in [0, 1, 1 << 20, 256 << 20] {
        let options = WalOptions::new(Some(1000), payload_max);
        assert!(options.validate().is_ok(), "{payload_max}");
    }
    for wrong in [
        WalOptions { spares: 0, ..options() },
        WalOptions { spares: 9, ..options() },
        WalOptions { segment_bytes: 4096, ..options() },
        WalOptions { segment_bytes: 8193, ..options() },
        WalOptions { segment_bytes: 1 << 31, ..options() },
        WalOptions { payload_max: u32::MAX, ..options() },
    ] {
        assert!(matches!(wrong.validate(), Err(OpenError::Options { .. })), "{wrong:?}");
    }
}

#[test]
fn larger_entries_are_accepted_after_the_payload_limit_is_raised() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    log.entries(20, 1, 60);
    log.sync_all();
    log.wal.raise_payload_limit(50_000);
    log.wal.raise_payload_limit(10);
    log.entries(3, 1, 50_000);
    log.entries(3, 1, 60);
    log.sync_all();
    drop(log);
    let all = open_model(&fs).unwrap().all();
    assert_eq!((all.len(), all[22].payload.len()), (26, 50_000));
}

#[test]
fn the_largest_entry_fits_into_the_smallest_segment() {
    for len in PAYLOAD_MAX as usize - 16..=PAYLOAD_MAX as usize {
        let fs = ModelFs::new(1);
        let bytes = crate::segment::segment_capacity_for(PAYLOAD_MAX);
        let mut log =
            Log::open(&fs, Path::new(DIR), WalOptions { segment_bytes: bytes, ..options() }).unwrap();
        log.hard_state(1, None);
        for _ in 0..12 {
            log.entries(1, 1, len);
            log.sync_all();
        }
        drop(log);
        assert_eq!(open_model(&fs.fork_after_process_kill()).unwrap().all(), entries(1..=12, 1, len));
    }
}

/// The log tries again to create a spare as soon as old segments are unlinked.
#[test]
fn a_purge_on_a_full_disk_triggers_a_new_attempt_to_create_a_spare() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    log.sync_all();
    log.run_all_maintenance_jobs();
    fs.set_quota(Some(fs.used() + 500));
    for _ in 0..200 {
        if log.sync().unwrap().sealed.is_some() {
            break;
        }
        log.entries(1, 1, 60);
    }
    log.run_all_maintenance_jobs();
    assert!(log.wal.no_space(), "the last spare is in use");
    let before = segments(&fs).len();
    let last = log.last.index.0;
    fs.set_quota(Some(fs.used() + 1_000));
    log.snapshot(last, 1, false);
    let _ = log.sync().unwrap();
    log.run_all_maintenance_jobs();
    assert!(!log.wal.no_space() && !segments(&fs).contains(&1), "{before}, now {:?}", segments(&fs));
}

/// A log of 120 entries whose next maintenance job is a purge: deletions come before creations.
fn with_a_purge_due(fs: &ModelFs) -> Log<ModelFs> {
    let mut log = open_model(fs).unwrap();
    log.hard_state(1, None);
    log.entries(120, 1, 60);
    log.sync_all();
    log.snapshot(100, 1, false);
    let _ = log.sync().unwrap();
    log
}

/// Some file systems need space even to unlink.
#[test]
fn a_purge_whose_unlink_finds_no_space_is_retried_later() {
    let fs = ModelFs::new(1);
    let mut log = with_a_purge_due(&fs);
    fs.schedule_fault(ScheduledFsFault {
        on: Some(FsOperation::Remove),
        after: 1,
        effect: FaultEffect::Enospc,
        lasting: false,
    });
    let done = log.wal.next_maintenance_job().unwrap().run().unwrap();
    assert!(done.no_space());
    log.wal.finish_maintenance_job(done).unwrap();
    log.run_all_maintenance_jobs();
    assert!(segments(&fs).contains(&2), "not tried again at once");
    log.wal.retry_maintenance();
    log.run_all_maintenance_jobs();
    assert!(!segments(&fs).contains(&2));
    assert_eq!(open_model(&fs.fork_after_process_kill()).unwrap().recovered.last, Position::new(120, 1));
}

#[test]
fn a_purge_tolerates_a_missing_segment_but_fails_on_an_io_error() {
    for (effect, fails) in [(None, false), (Some(FaultEffect::Eio), true)] {
        let fs = ModelFs::new(1);
        let mut log = with_a_purge_due(&fs);
        let job = log.wal.next_maintenance_job().unwrap();
        match effect {
            // Another process has removed the file already.
            None => fs.delete(&segment(1)),
            Some(effect) => fs.schedule_fault(ScheduledFsFault {
                on: Some(FsOperation::Remove),
                after: 0,
                effect,
                lasting: false,
            }),
        }
        assert_eq!(job.run().is_err(), fails, "{effect:?}");
        assert_eq!(segments(&fs).contains(&2), fails, "{effect:?}");
    }
}
