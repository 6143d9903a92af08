//! Purging the segments that a snapshot covers, and resetting the log to an installed snapshot.

use super::*;
use crate::model::{FaultEffect, FsOperation, ScheduledFsFault};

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
