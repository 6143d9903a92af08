//! The log with its maintenance jobs on a thread of their own, as a node runs it, on real files.

use std::sync::mpsc;
use std::thread;

use super::*;
use crate::os::OsFs;
use crate::{WalMaintenanceJob, WalMaintenanceOutcome};

fn is_send<T: Send>() {}

#[test]
fn the_log_and_its_maintenance_jobs_are_send() {
    is_send::<Wal<OsFs>>();
    is_send::<WalMaintenanceJob<OsFs>>();
    is_send::<WalMaintenanceOutcome<OsFs>>();
    is_send::<Wal<ModelFs>>();
    is_send::<Arc<SealedSegment>>();
}

#[test]
fn writes_continue_while_another_thread_creates_and_unlinks_segments() {
    let temp = tempfile::tempdir().unwrap();
    let mut log = Log::open(&OsFs, temp.path(), options()).unwrap();
    let (maintenance, inbox) = mpsc::channel::<WalMaintenanceJob<OsFs>>();
    let (outbox, done) = mpsc::channel();
    thread::scope(|scope| {
        scope.spawn(move || inbox.iter().for_each(|job| outbox.send(job.run().unwrap()).unwrap()));
        log.hard_state(1, None);
        for round in 1..=60_u64 {
            log.entries(10, 1, 60);
            if round % 6 == 0 {
                log.snapshot(round * 10 - 20, 1, false);
            }
            while log.wal.queued() {
                let waiting = log.sync().unwrap().waiting_for_spare;
                if let Some(job) = log.wal.next_maintenance_job() {
                    maintenance.send(job).unwrap();
                }
                let finished = if waiting { done.recv().ok() } else { done.try_recv().ok() };
                finished.into_iter().for_each(|job| log.wal.finish_maintenance_job(job).unwrap());
            }
        }
        drop(maintenance);
    });
    done.try_iter().for_each(|job| log.wal.finish_maintenance_job(job).unwrap());
    log.run_all_maintenance_jobs();
    let names = OsFs.list(temp.path()).unwrap();
    assert!(!names.contains(&crate::segment::file_name(SegmentId(1))), "{names:?}");
    // The maps outlive the files.
    assert_eq!(log.sealed_entry(1), entry(1, 1, 60));
    assert!(log.wal.stats().rotations > 10);
    drop(log);
    let log = Log::open(&OsFs, temp.path(), options()).unwrap();
    assert_eq!(log.all(), entries(581..=600, 1, 60));
}
