//! Spare segments on a disk that is full or nearly so, and the pace at which they are written.

use super::*;
use crate::model::{FaultEffect, FsOperation, ScheduledFsFault};

/// Writes entries, without maintenance jobs, until the active segment is sealed.
fn seal(log: &mut Log<ModelFs>) {
    while log.sync().unwrap().sealed.is_none() {
        assert!(!log.wal.queued(), "a spare is ready");
        log.entries(1, 1, 60);
    }
}

#[test]
fn a_spare_segment_is_expected_unless_the_disk_is_known_to_lack_the_space() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    assert!(log.wal.expects_spare(), "the free space is not known yet");
    fs.set_quota(Some(fs.used() + options().segment_bytes + 100));
    log.run_all_maintenance_jobs();
    assert_eq!(log.wal.free_bytes(), 100);
    assert!(log.wal.expects_spare(), "a spare is ready");
    seal(&mut log);
    assert!(!log.wal.no_space() && !log.wal.expects_spare(), "100 bytes hold no segment");
    log.run_all_maintenance_jobs();
    assert!(log.wal.no_space() && !log.wal.expects_spare(), "the attempt has failed");
    fs.set_quota(None);
    log.wal.retry_maintenance();
    log.run_all_maintenance_jobs();
    seal(&mut log);
    assert!(log.wal.expects_spare(), "the disk has room again");
}

#[test]
fn a_disk_is_not_full_while_one_of_two_spares_is_left() {
    let fs = ModelFs::new(1);
    let mut log = Log::open(&fs, Path::new(DIR), WalOptions { spares: 2, ..options() }).unwrap();
    log.hard_state(1, None);
    fs.set_quota(Some(fs.used() + options().segment_bytes + 100));
    log.run_all_maintenance_jobs();
    assert_eq!(segments(&fs), [1, 2], "the second spare found no space");
    assert!(!log.wal.no_space());
    seal(&mut log);
    assert!(log.wal.no_space());
}

/// A log on a full disk with the spare of an earlier run, whose first rename finds no space, and whose first unlink
/// fails with `effect`.
fn with_a_stale_spare(effect: FaultEffect) -> Log<ModelFs> {
    let fs = ModelFs::new(1);
    open_model(&fs).unwrap().run_all_maintenance_jobs();
    let log = open_model(&fs).unwrap();
    fs.set_quota(Some(fs.used()));
    fs.schedule_fault(ScheduledFsFault { on: Some(FsOperation::Remove), after: 0, effect, lasting: false });
    let on = Some(FsOperation::Persist);
    fs.schedule_fault(ScheduledFsFault { on, after: 0, effect: FaultEffect::Enospc, lasting: false });
    log
}

#[test]
fn a_stale_spare_whose_unlink_finds_no_space_is_replaced_at_the_retry() {
    let mut log = with_a_stale_spare(FaultEffect::Enospc);
    let stale = log.fs.peek(&segment(2)).unwrap();
    log.run_all_maintenance_jobs();
    assert!(log.wal.no_space());
    assert!(log.fs.peek(&segment(2)).unwrap() == stale);
    assert_eq!(log.wal.disk_bytes(), 2 * options().segment_bytes, "the stale spare still counts");
    log.wal.retry_maintenance();
    log.run_all_maintenance_jobs();
    assert!(!log.wal.no_space());
    assert!(log.fs.peek(&segment(2)).unwrap() != stale, "a new spare has a new salt");
}

#[test]
fn an_io_error_at_the_unlink_of_a_stale_spare_fails_the_log() {
    let mut log = with_a_stale_spare(FaultEffect::Eio);
    let error = log.wal.next_maintenance_job().unwrap().run().err().unwrap();
    assert!(matches!(&error, StoreError::Io { op: "unlink", path, .. } if *path == segment(2)), "{error}");
    assert!(matches!(log.sync(), Err(StoreError::Failed { .. })));
}

/// A spare of just over 6 MiB is synced after each MiB, or after 4 MiB if the writer waits, and once more at its end.
#[test]
fn a_spare_segment_that_blocks_the_writer_is_filled_with_fewer_syncs() {
    for (count, waits, syncs) in [(1, false, 7), (60, true, 2)] {
        let fs = ModelFs::new(1);
        let mut log = open_model(&fs).unwrap();
        log.wal.raise_payload_limit(6 << 20);
        log.hard_state(1, None);
        log.entries(count, 1, 60);
        assert_eq!(log.sync().unwrap().waiting_for_spare, waits);
        let before = fs.call_count_of(FsOperation::SyncData);
        log.run_all_maintenance_jobs();
        assert_eq!((segments(&fs), fs.call_count_of(FsOperation::SyncData) - before), (vec![1, 2], syncs));
    }
}
