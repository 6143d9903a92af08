//! Every call of a script fails once. The node goes on unless the error is final, and no crash after that loses anything.

use raftmap_storage::model::{FaultEffect, FsOperation, PowerCutEffect};
use raftmap_storage::table::TombstonePolicy::{DropAll, KeepRecent};

use super::world::Step::*;
use super::world::{Failure, Node, Step, start, start_twice};
use crate::explore::outcomes;
use crate::{exhaustive, sample};

const SCRIPT: &[Step] = &[
    Snapshot(6),
    Snapshot(5),
    Record,
    Merge(0, KeepRecent),
    Unlink,
    Merge(0, DropAll),
    Install(9, 20),
    Record,
    Merge(0, KeepRecent),
    Unlink,
];

/// The calls of the script, each with its kind. Unless the run is exhaustive, those on the log's segments are left out, and most
/// reads.
fn calls() -> Vec<(u64, FsOperation)> {
    let mut node = Node::new(false);
    node.log.fs.keep_trace();
    node.run(SCRIPT);
    let is_wanted = |(nth, call): &(u64, raftmap_storage::model::TracedFsCall)| {
        let is_on_segment = call.path.to_string_lossy().contains("seg-");
        exhaustive() || !is_on_segment && (call.op.affects_crash_state() || nth.is_multiple_of(5))
    };
    (0..).zip(node.log.fs.trace()).filter(is_wanted).map(|(nth, call)| (nth, call.op)).collect()
}

fn fail(nth: u64, op: FsOperation, effect: FaultEffect) {
    let (mut node, when) = (Node::new(false), format!("{effect:?} at call {nth} ({op:?})"));
    node.log.fs.fail_nth(nth, effect);
    for step in SCRIPT {
        match node.step(*step) {
            Ok(()) => {}
            Err(Failure::Table(error)) if !error.is_final() => node.run(&[*step]),
            Err(failure) => {
                let may_stop = matches!(failure, Failure::Log(_)) || effect != FaultEffect::Enospc;
                assert!(
                    may_stop || op == FsOperation::SyncDir || !op.affects_crash_state(),
                    "{when}: a full disk stops the node: {failure:?}"
                );
                // Another thread has not seen the failure yet.
                let _may_refuse = node.step(Unlink);
                break;
            }
        }
    }
    assert!(!node.log.fs.take_injected_faults().is_empty(), "{when}: no fault was injected");
    for disk in outcomes(&node.log.fs, sample(2, 64), nth) {
        let cuts = [PowerCutEffect::LoseAll, PowerCutEffect::KeepAll, PowerCutEffect::Some(nth)];
        let cuts = [&cuts[2..], &cuts[..]][usize::from(exhaustive() || op == FsOperation::SyncDir)];
        start_twice(&disk, &node.log.history, cuts, &format!("{when}, a crash"));
    }
}

fn fail_each(effects: &[FaultEffect], is_wanted: fn(FsOperation) -> bool) {
    let calls: Vec<_> = calls().into_iter().filter(|(_, op)| is_wanted(*op)).collect();
    for effect in effects {
        calls.iter().for_each(|(nth, op)| fail(*nth, *op, *effect));
    }
    println!("{effects:?}: {} calls", calls.len());
    assert!(calls.len() > 10);
}

#[test]
fn eio_at_any_call_loses_no_table_data() {
    fail_each(&[FaultEffect::Eio], |_| true);
}

#[test]
fn enospc_at_any_call_loses_no_table_data_and_does_not_stop_the_node() {
    fail_each(&[FaultEffect::Enospc], |_| true);
}

#[test]
fn short_reads_and_writes_lose_no_table_data() {
    fail_each(&[FaultEffect::Short], |op| {
        op == FsOperation::WriteAt || op == FsOperation::ReadAt && exhaustive()
    });
}

#[test]
fn a_sync_that_fails_after_some_or_all_of_its_work_loses_no_table_data() {
    fail_each(&[FaultEffect::SyncDroppedSome(9), FaultEffect::SyncKept], |op| {
        matches!(op, FsOperation::SyncData | FsOperation::SyncDir)
    });
}

/// The directory has merged tables beside their inputs, and one above the recorded snapshot.
#[test]
fn a_table_recovery_that_fails_at_any_call_can_be_repeated() {
    let mut node = Node::new(false);
    node.run(&[Snapshot(6), Snapshot(5), Snapshot(5)]);
    node.log.fs.record_states();
    node.run(&[Merge(0, KeepRecent)]);
    let history = &node.log.history;
    // Killed before the merge's directory sync, and after it.
    for (_, disk_state) in node.log.fs.take_recorded_states().iter().rev().take(2) {
        let sound = disk_state.fork_after_process_kill();
        sound.keep_trace();
        let (_, log_calls) = start(&sound, history).unwrap();
        let calls = (0..).zip(sound.trace());
        let calls =
            calls.filter(|(nth, call)| exhaustive() || *nth >= log_calls || call.op == FsOperation::SyncDir);
        for ((nth, _), effect) in
            calls.flat_map(|call| [(call.clone(), FaultEffect::Eio), (call, FaultEffect::Enospc)])
        {
            let disk = disk_state.fork_after_process_kill();
            disk.fail_nth(nth, effect);
            let _may_fail = start(&disk, history);
            start_twice(
                &disk.fork_after_process_kill(),
                history,
                &[PowerCutEffect::KeepAll],
                &format!("{effect:?} at call {nth} of a start"),
            );
        }
    }
}
