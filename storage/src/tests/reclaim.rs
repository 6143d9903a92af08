//! Giving disk space back on request, and the room that a log promises.

use super::*;
use crate::model::{FaultEffect, FsOperation};
use crate::{SpaceReclaimOutcome, SpaceReclaimStep};

/// A log with three durable entries, and no spare.
fn short_log(options: WalOptions) -> Log<ModelFs> {
    let mut log = Log::open(&ModelFs::new(1), Path::new(DIR), options).unwrap();
    log.hard_state(1, None);
    log.entries(3, 1, 60);
    while log.wal.queued() {
        let _ = log.sync().unwrap();
    }
    log
}

/// A log whose first segments a snapshot has just made obsolete.
fn log_before_purge() -> Log<ModelFs> {
    let mut log = short_log(options());
    log.entries(200, 1, 60);
    log.sync_all();
    log.snapshot(190, 1, false);
    let _ = log.sync().unwrap();
    log
}

/// A growing log that has no use for segment 2, the spare of an earlier run.
fn growing_log_with_stale_spare() -> Log<ModelFs> {
    let options = WalOptions { segment_bytes: 32_768, ..options() };
    let mut earlier = short_log(options);
    earlier.run_all_maintenance_jobs();
    let mut log = Log::open(&earlier.fs.fork_after_process_kill(), Path::new(DIR), options).unwrap();
    log.wal.enable_segment_growth_up_to(options).unwrap();
    assert_eq!(segments(&log.fs), [1, 2]);
    log
}

#[test]
fn a_requested_rotation_of_an_empty_segment_is_done_at_once() {
    let mut log = open_model(&ModelFs::new(1)).unwrap();
    log.wal.begin_space_reclaim(SpaceReclaimStep::Rotate);
    assert_eq!(log.wal.take_space_reclaim_outcome(), Some(SpaceReclaimOutcome::Done));
    assert_eq!(log.wal.take_space_reclaim_outcome(), None);
    assert_eq!(segments(&log.fs), [1]);
}

#[test]
fn a_requested_rotation_waits_for_a_spare_and_for_the_queued_entries() {
    let mut log = short_log(WalOptions { batch_bytes: 256, ..options() });
    log.wal.begin_space_reclaim(SpaceReclaimStep::Rotate);
    let creation = log.wal.next_maintenance_job().unwrap();
    assert_eq!(log.wal.take_space_reclaim_outcome(), None);
    log.wal.finish_maintenance_job(creation.run().unwrap()).unwrap();
    log.entries(3, 1, 60);
    assert!(log.sync().unwrap().sealed.is_none(), "one write holds two entries");
    assert_eq!(log.wal.take_space_reclaim_outcome(), None);
    assert!(log.sync().unwrap().sealed.is_some());
    assert_eq!(log.wal.take_space_reclaim_outcome(), Some(SpaceReclaimOutcome::Done));
    assert_eq!(log.sealed_entry(6), entry(6, 1, 60));
}

#[test]
fn a_requested_rotation_behind_a_write_without_space_reports_the_full_disk() {
    let mut log = short_log(options());
    log.entries(1, 1, 60);
    fail_next(&log.fs, FsOperation::WriteAt, FaultEffect::Enospc);
    assert_eq!(log.sync().unwrap().through, None);
    log.wal.begin_space_reclaim(SpaceReclaimStep::Rotate);
    assert_eq!(log.wal.take_space_reclaim_outcome(), Some(SpaceReclaimOutcome::NoSpace));
}

#[test]
fn a_requested_purge_without_obsolete_files_does_not_wait_for_a_needed_spare() {
    let mut log = short_log(options());
    let creation = log.wal.next_maintenance_job().unwrap();
    log.wal.begin_space_reclaim(SpaceReclaimStep::Purge);
    assert_eq!(log.wal.take_space_reclaim_outcome(), Some(SpaceReclaimOutcome::Done));
    log.wal.finish_maintenance_job(creation.run().unwrap()).unwrap();
    assert_eq!(segments(&log.fs), [1, 2]);
}

#[test]
fn a_requested_purge_is_done_only_when_the_obsolete_segments_are_deleted() {
    let mut log = log_before_purge();
    log.wal.begin_space_reclaim(SpaceReclaimStep::Purge);
    assert_eq!(log.wal.take_space_reclaim_outcome(), None);
    let purge = log.wal.next_maintenance_job().unwrap();
    assert_eq!(log.wal.take_space_reclaim_outcome(), None);
    log.wal.finish_maintenance_job(purge.run().unwrap()).unwrap();
    assert_eq!(log.wal.take_space_reclaim_outcome(), Some(SpaceReclaimOutcome::Done));
    assert!(segments(&log.fs)[0] > 1);
}

#[test]
fn a_requested_purge_deletes_the_segments_that_are_kept_for_reuse() {
    let mut log = log_before_purge();
    log.wal.recycle_segments(u64::MAX);
    log.run_all_maintenance_jobs();
    let (kept, used) = (log.wal.kept_bytes(), log.fs.used());
    assert!(kept > 0);
    log.wal.begin_space_reclaim(SpaceReclaimStep::Purge);
    assert_eq!(log.wal.take_space_reclaim_outcome(), None);
    log.run_all_maintenance_jobs();
    assert_eq!(log.wal.take_space_reclaim_outcome(), Some(SpaceReclaimOutcome::Done));
    assert_eq!((log.wal.kept_bytes(), log.fs.used()), (0, used - kept));
}

#[test]
fn a_requested_purge_that_cannot_unlink_for_lack_of_space_reports_the_full_disk() {
    let mut log = log_before_purge();
    log.wal.begin_space_reclaim(SpaceReclaimStep::Purge);
    fail_next(&log.fs, FsOperation::Remove, FaultEffect::Enospc);
    log.run_all_maintenance_jobs();
    assert_eq!(log.wal.take_space_reclaim_outcome(), Some(SpaceReclaimOutcome::NoSpace));
    assert_eq!(segments(&log.fs)[0], 1);
}

#[test]
fn a_stale_spare_that_a_full_disk_cannot_unlink_is_unlinked_at_the_retry() {
    let mut log = growing_log_with_stale_spare();
    fail_next(&log.fs, FsOperation::Remove, FaultEffect::Enospc);
    log.run_all_maintenance_jobs();
    assert!(log.wal.next_maintenance_job().is_none());
    assert_eq!(segments(&log.fs), [1, 2]);
    log.wal.retry_maintenance();
    log.run_all_maintenance_jobs();
    assert_eq!(segments(&log.fs), [1]);
}

#[test]
fn an_io_error_in_the_unlink_of_a_stale_spare_fails_the_log() {
    let mut log = growing_log_with_stale_spare();
    fail_next(&log.fs, FsOperation::Remove, FaultEffect::Eio);
    assert!(matches!(
        log.wal.next_maintenance_job().unwrap().run(),
        Err(StoreError::Io { op: "unlink", .. })
    ));
    assert!(matches!(log.sync(), Err(StoreError::Failed { .. })));
}

#[test]
fn a_log_that_wants_spares_leaves_a_stale_spare_for_a_later_replacement() {
    let mut earlier = short_log(WalOptions { spares: 2, ..options() });
    earlier.run_all_maintenance_jobs();
    let mut log = open_model(&earlier.fs.fork_after_process_kill()).unwrap();
    log.run_all_maintenance_jobs();
    assert_eq!(segments(&log.fs), [1, 2, 3]);
}

#[test]
fn a_nearly_full_segment_has_room_for_an_election_only_with_a_spare() {
    let mut log = short_log(options());
    assert!(log.wal.has_room_for_election());
    log.entries(28, 1, 60);
    let _ = log.sync().unwrap();
    assert!(!log.wal.has_room_for_election());
    log.run_all_maintenance_jobs();
    assert!(log.wal.has_room_for_election());
}

#[test]
fn on_an_ample_disk_only_a_growing_log_limits_its_promise_to_preallocated_bytes() {
    let options = WalOptions { segment_bytes: 32_768, ..options() };
    let mut log = short_log(options);
    log.run_all_maintenance_jobs();
    assert_eq!(log.wal.preallocated_bytes_if_nearly_full(), None);
    log.wal.enable_segment_growth_up_to(options).unwrap();
    let promised = log.wal.preallocated_bytes_if_nearly_full().unwrap();
    assert!((1..options.segment_bytes).contains(&promised), "{promised}");
}
