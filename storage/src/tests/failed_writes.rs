//! Writes that fail: an I/O error stops the log for good, and a full disk only until space is freed.

use super::*;
use crate::model::{FaultEffect, FsOperation, ScheduledFsFault};
use crate::types::frame_len;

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
