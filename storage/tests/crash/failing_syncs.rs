//! Syncs that fail, in both ways that were measured on real file systems, then crashes, also during recovery. The hard case: the
//! cache shows clean bytes that the disk does not hold. A recovery that trusts them lets them vanish, or reappear, later.

use raftmap_storage::model::{FaultEffect, FsOperation, ModelFs, ScheduledFsFault};

use crate::explore::Explorer;
use crate::sample;
use crate::world::{LogStep, Moment, World};

use LogStep::*;

const SCRIPT: &[LogStep] = &[
    Append(2, 300),
    Sync,
    Append(1, 8),
    Sync,
    Vote,
    Sync,
    Append(5, 500),
    Sync,
    Maintenance,
    Overwrite(2),
    Sync,
    Snapshot(1),
    Sync,
    Maintenance,
    Append(6, 600),
    Sync,
    Maintenance,
    Snapshot(0),
    Sync,
    Maintenance,
    Append(4, 500),
    Snapshot(1),
    Sync,
    Idle,
];

/// Runs the script until the `nth` call of this kind fails; `None` if there is no such call.
fn run(on: FsOperation, nth: u64, effect: FaultEffect) -> Option<Moment> {
    let fs = ModelFs::new(5);
    fs.schedule_fault(ScheduledFsFault { on: Some(on), after: nth, effect, lasting: false });
    let history = match World::on(fs.clone(), false) {
        Ok(mut world) => {
            let _ = world.run(SCRIPT);
            world.history
        }
        Err(_) => crate::history::StateHistory::default(),
    };
    (fs.call_count_of(on) > nth).then_some(Moment { disk: fs, call: nth, history, act: None })
}

fn explore(name: &'static str, on: FsOperation, effect: impl Fn(u64) -> FaultEffect) {
    let mut explorer = Explorer::new(name);
    let mut injected = 0;
    while let Some(moment) = run(on, injected, effect(injected)) {
        // The process stops and restarts on its page cache, or the power fails first.
        explorer.crash(&moment);
        injected += 1;
    }
    println!("{name}: {injected} syncs, {} opens", explorer.opened);
    assert!(injected > 3, "{name} injected almost no faults");
}

#[test]
fn a_failed_file_sync_that_drops_all_writes_loses_no_acknowledged_state() {
    explore(
        "a_failed_file_sync_that_drops_all_writes_loses_no_acknowledged_state",
        FsOperation::SyncData,
        |_| FaultEffect::SyncDropped,
    );
}

#[test]
fn a_failed_file_sync_that_drops_some_writes_loses_no_acknowledged_state() {
    for seed in 0..sample(3, 40) {
        explore(
            "a_failed_file_sync_that_drops_some_writes_loses_no_acknowledged_state",
            FsOperation::SyncData,
            |nth| FaultEffect::SyncDroppedSome(seed * 1000 + nth),
        );
    }
}

#[test]
fn a_failed_file_sync_that_kept_all_writes_loses_no_acknowledged_state() {
    explore(
        "a_failed_file_sync_that_kept_all_writes_loses_no_acknowledged_state",
        FsOperation::SyncData,
        |_| FaultEffect::SyncKept,
    );
}

#[test]
fn a_failed_directory_sync_that_drops_all_renames_loses_no_acknowledged_state() {
    explore(
        "a_failed_directory_sync_that_drops_all_renames_loses_no_acknowledged_state",
        FsOperation::SyncDir,
        |_| FaultEffect::SyncDropped,
    );
}

#[test]
fn a_failed_directory_sync_that_drops_some_renames_loses_no_acknowledged_state() {
    for seed in 0..sample(3, 40) {
        explore(
            "a_failed_directory_sync_that_drops_some_renames_loses_no_acknowledged_state",
            FsOperation::SyncDir,
            |nth| FaultEffect::SyncDroppedSome(seed * 1000 + nth),
        );
    }
}

#[test]
fn a_failed_directory_sync_that_kept_all_renames_loses_no_acknowledged_state() {
    explore(
        "a_failed_directory_sync_that_kept_all_renames_loses_no_acknowledged_state",
        FsOperation::SyncDir,
        |_| FaultEffect::SyncKept,
    );
}
