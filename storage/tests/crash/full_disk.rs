//! A copy-on-write file system may have no room for a write in place. The write is retried with the same bytes and offset. It was
//! not acknowledged, so any part of it that a crash leaves is a torn tail.

use raftmap_storage::model::{FaultEffect, FsOperation, ModelFs, ScheduledFsFault};

use crate::explore::{Explorer, outcomes};
use crate::sample;
use crate::world::{LogStep, World, open_and_read};

use LogStep::*;

const SCRIPT: &[LogStep] = &[
    Append(3, 500),
    Sync,
    Append(6, 600),
    Sync,
    Snapshot(1),
    Sync,
    Maintenance,
    Vote,
    Overwrite(2),
    Append(4, 600),
    Sync,
    Maintenance,
    Append(1, 300),
    Sync,
];

/// A log whose `nth` write finds no room, once or until there is some.
fn log_with_full_disk(nth: u64, lasting: bool) -> Option<World> {
    let fs = ModelFs::new(nth + 1);
    let mut world = World::on(fs.clone(), true).expect("a disk without faults");
    fs.schedule_fault(ScheduledFsFault {
        on: Some(FsOperation::WriteAt),
        after: nth,
        effect: FaultEffect::Enospc,
        lasting,
    });
    for act in SCRIPT {
        // A snapshot may have no room either, and a log that needs a spare has to wait.
        let _full = world.act(*act);
    }
    (!fs.take_injected_faults().is_empty()).then_some(world)
}

fn continue_writing(world: &mut World, nth: u64) {
    let went_on = world.run(&[Idle, Maintenance, Sync, Append(2, 600), Vote, Sync]);
    went_on.unwrap_or_else(|error| panic!("no room at write {nth}, and now there is: {error}"));
}

#[test]
fn a_write_that_hit_enospc_is_retried_and_survives_any_crash() {
    let mut explorer = Explorer::new("a_write_that_hit_enospc_is_retried");
    let worlds = (0..).map_while(|nth| Some((nth, log_with_full_disk(nth, false)?)));
    let injected = worlds.map(|(nth, mut world)| {
        continue_writing(&mut world, nth);
        let (_, _, moments) = world.finish();
        let every = sample(9, 1) as usize;
        moments.iter().skip(nth as usize % every).step_by(every).for_each(|moment| explorer.crash(moment));
    });
    let injected = injected.count();
    assert!(injected > 20 && explorer.opened > 500, "{injected} writes, {} opens", explorer.opened);
}

#[test]
fn a_lasting_full_disk_loses_nothing_and_writes_resume_when_it_has_space() {
    for nth in 0.. {
        let Some(mut world) = log_with_full_disk(nth, true) else { break };
        let check = |world: &World, when: &str| {
            for after in outcomes(&world.fs, sample(6, 256), nth) {
                let placed =
                    open_and_read(&after).and_then(|(_, state)| world.history.find_state(&state).map(drop));
                placed.unwrap_or_else(|error| panic!("no room from write {nth} on, {when}: {error}"));
            }
        };
        check(&world, "and a crash");
        world.fs.heal();
        continue_writing(&mut world, nth);
        check(&world, "then some, and a crash");
    }
}

#[test]
fn a_log_opens_without_space_for_its_repair_and_survives_any_crash_afterwards() {
    let mut explorer = Explorer::new("a_log_opens_without_space_for_its_repair");
    let full_after = |after| ScheduledFsFault {
        on: Some(FsOperation::WriteAt),
        after,
        effect: FaultEffect::Enospc,
        lasting: true,
    };

    // The disk fills before a batch, before its witness, or after both; and then at each write of the repair.
    for (before_kill, in_repair) in [(0, 0), (0, 1), (0, 2), (1, 0), (1, 1), (2, 0), (2, 1)] {
        let mut world = World::new(1, true);
        world.run(&[Vote, Append(1, 300), Sync, Maintenance]).unwrap();
        world.fs.schedule_fault(full_after(before_kill));
        world.run(&[Append(2, 300), SyncOnce]).unwrap();

        let disk = world.fs.fork_after_process_kill();
        disk.heal();
        disk.schedule_fault(full_after(in_repair));
        world.recover_on(disk).unwrap();
        assert!(world.wal().no_space());

        world.fs.heal();
        continue_writing(&mut world, before_kill);
        for moment in world.finish().2.iter().step_by(sample(3, 1) as usize) {
            explorer.crash(moment);
        }
    }
}
