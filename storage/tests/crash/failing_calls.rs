//! Every call of a script fails once, in every possible way. The log fails permanently or continues, nothing panics, and no
//! acknowledged state is missing after a crash.

use raftmap_storage::model::{FaultEffect, ModelFs, PowerCutEffect};
use raftmap_storage::types::Batch;

use crate::explore::outcomes;
use crate::history::{State, StateHistory};
use crate::sample;
use crate::world::{LogStep, World, open_and_read, try_open};

use LogStep::*;

const SCRIPT: &[LogStep] = &[
    Append(3, 500),
    Sync,
    Maintenance,
    Overwrite(1),
    Append(6, 600),
    Sync,
    Snapshot(1),
    Sync,
    Maintenance,
    Append(5, 600),
    Sync,
    Maintenance,
    Idle,
    Reopen,
    Install(5),
    Append(2, 300),
    Sync,
    Maintenance,
    Close,
    Vote,
    Sync,
    CloseWithoutWitness,
];

const EFFECTS: [FaultEffect; 6] = [
    FaultEffect::Eio,
    FaultEffect::Enospc,
    FaultEffect::Short,
    FaultEffect::SyncDropped,
    FaultEffect::SyncDroppedSome(9),
    FaultEffect::SyncKept,
];

/// Runs the script with the `nth` call failing. `None` if the script has fewer calls.
fn run(nth: u64, effect: FaultEffect) -> Option<(ModelFs, World)> {
    let fs = ModelFs::new(1);
    fs.fail_nth(nth, effect);
    let mut world = match World::on(fs.clone(), false) {
        Ok(world) => world,
        Err(_) => {
            fs.heal();
            World::on(fs.fork_after_process_kill(), false)
                .unwrap_or_else(|error| panic!("{effect:?} at call {nth}, then opened: {error}"))
        }
    };
    let calls = fs.total_call_count();
    for act in SCRIPT {
        if world.act(*act).is_err() {
            check_failure_is_permanent(&mut world, *act, nth, effect);
            break;
        }
    }
    (calls.max(fs.total_call_count()) > nth).then_some((fs, world))
}

/// After a failed sync or maintenance job, every call on the log must fail.
fn check_failure_is_permanent(world: &mut World, act: LogStep, nth: u64, effect: FaultEffect) {
    world.fs.heal();
    match act {
        Sync | SyncOnce | Maintenance | RunMaintenanceJob | Idle | GiveBack(_) => {
            let wal = world.wal();
            let pushed = wal.push(u64::MAX, Batch::default());
            let all = pushed.is_err()
                && wal.sync().is_err()
                && wal.sync_last_witness().is_err()
                && wal.next_maintenance_job().is_none();
            assert!(all, "{effect:?} at call {nth}: {act:?} failed, and the log goes on");
        }
        Append(..) | Span(..) | Vote | Overwrite(_) | Truncate(_) | Snapshot(_) | Install(_) => {}
        TakeMaintenanceJob | Reopen | Close | CloseWithoutWitness | Kill | PowerCut(_) => {}
    }
}

/// Opens the disk, and checks that its state is one of the history's.
fn open_and_check_history(disk: &ModelFs, history: &StateHistory, when: &str) -> State {
    let opened = open_and_read(disk).map(|(_, state)| state);
    let placed = opened.and_then(|state| history.find_state(&state).map(|_| state));
    placed.unwrap_or_else(|error| panic!("{when}: {error}\nacknowledged: {}", history.acked))
}

fn check(nth: u64, effect: FaultEffect) -> bool {
    let Some((_, world)) = run(nth, effect) else { return false };
    let (history, disk) = (world.history, world.fs);
    for after in outcomes(&disk, sample(6, 256), nth) {
        let when = format!("{effect:?} at call {nth}, then a crash");
        let state = open_and_check_history(&after, &history, &when);
        for again in [
            after.fork_after_power_cut(PowerCutEffect::LoseAll),
            after.fork_after_power_cut(PowerCutEffect::KeepAll),
            after.fork_after_kill_evicting_clean_pages(),
        ] {
            let later = open_and_check_history(&again, &history, &when);
            assert_eq!(later, state, "{when}: the recovered state did not persist");
        }
    }
    true
}

fn check_every_call(effects: &[FaultEffect]) {
    for effect in effects {
        let injected = (0..).take_while(|nth| check(*nth, *effect)).count();
        assert!(injected > 60, "{effect:?} was injected into only {injected} calls");
    }
}

#[test]
fn eio_at_any_call_loses_no_acknowledged_log_state() {
    check_every_call(&EFFECTS[..1]);
}

#[test]
fn enospc_at_any_call_loses_no_acknowledged_log_state() {
    check_every_call(&EFFECTS[1..2]);
}

#[test]
fn a_short_read_or_write_at_any_call_loses_no_acknowledged_log_state() {
    check_every_call(&EFFECTS[2..3]);
}

#[test]
fn any_failed_sync_loses_no_acknowledged_log_state() {
    check_every_call(&EFFECTS[3..]);
}

/// The open fails at each of its calls in turn, and a second open finds everything.
#[test]
fn an_open_that_fails_at_any_call_can_be_repeated_without_loss() {
    let mut world = World::new(3, false);
    world
        .run(&[Append(6, 600), Sync, Snapshot(2), Sync, Maintenance, Append(5, 600), Sync, Append(1, 30)])
        .unwrap();
    let (history, disk) = (world.history, world.fs);
    for start in [
        disk.fork_after_process_kill(),
        disk.fork_after_power_cut(PowerCutEffect::LoseAll),
        disk.fork_after_power_cut(PowerCutEffect::KeepAll),
        disk.fork_after_power_cut(PowerCutEffect::Some(1)),
    ] {
        for effect in EFFECTS {
            for nth in 0.. {
                let fs = start.fork_after_process_kill();
                fs.fail_nth(nth, effect);
                let opened = try_open(&fs).map(|_| ());
                if fs.total_call_count() <= nth {
                    break;
                }
                fs.heal();
                for after in [
                    fs.fork_after_process_kill(),
                    fs.fork_after_kill_evicting_clean_pages(),
                    fs.fork_after_power_cut(PowerCutEffect::LoseAll),
                    fs.fork_after_power_cut(PowerCutEffect::Some(nth)),
                ] {
                    let when = format!("{effect:?} at call {nth} of opening ({opened:?}), opened again");
                    open_and_check_history(&after, &history, &when);
                }
            }
        }
    }
}

/// Without space for spares the log reports that, and continues once there is space.
#[test]
fn the_log_resumes_after_the_disk_fills_up_at_any_size() {
    for quota in (9_000..40_000).step_by(500) {
        let fs = ModelFs::new(1);
        fs.set_quota(Some(quota));
        let Ok(mut world) = World::on(fs.clone(), false) else {
            fs.set_quota(None);
            World::on(fs, false).unwrap_or_else(|error| panic!("quota {quota}, then none: {error}"));
            continue;
        };
        let mut full = false;
        for _ in 0..30 {
            full |= world.run(&[Append(1, 600), Sync]).is_err();
            if full {
                break;
            }
        }
        assert!(full, "quota {quota} was never reached");
        let after = world.fs.fork_after_power_cut(PowerCutEffect::Some(quota));
        let (_, state) = open_and_read(&after).unwrap_or_else(|error| panic!("quota {quota}: {error}"));
        world.history.find_state(&state).unwrap_or_else(|error| panic!("quota {quota}: {error}"));
        fs.set_quota(None);
        let went_on = world.run(&[Idle, Maintenance, Sync, Append(2, 600), Sync]);
        went_on.unwrap_or_else(|error| panic!("quota {quota}, then none: {error}"));
    }
}
