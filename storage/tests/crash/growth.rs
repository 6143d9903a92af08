//! Segments that grow, and shrink again on request: their sizes, a crash after every call, and every call failing.

use raftmap_storage::model::{FaultEffect, ModelFs, ScheduledFsFault};
use raftmap_storage::{SpaceReclaimOutcome, SpaceReclaimStep, WalOptions};

use crate::explore::Explorer;
use crate::world::{LogStep, Moment, World, segments};

use LogStep::*;

const OPTIONS: WalOptions =
    WalOptions { segment_bytes: 32 << 10, payload_max: 20_000, spares: 1, batch_bytes: 8192 };
const COMPACT: &[LogStep] =
    &[GiveBack(SpaceReclaimStep::Rotate), Snapshot(0), Sync, GiveBack(SpaceReclaimStep::Purge)];

fn world(seed: u64, records_states: bool) -> World {
    World::growing(ModelFs::new(seed), OPTIONS, records_states).unwrap()
}

/// The KiB of each segment and temporary file.
fn sizes(world: &World) -> Vec<usize> {
    let is_log = |name: &str| name.starts_with("seg-") || name.starts_with("tmp-");
    let files =
        segments(&world.fs).into_iter().filter(|path| is_log(&path.file_name().unwrap().to_string_lossy()));
    files.map(|path| world.fs.peek(&path).unwrap().len() >> 10).collect()
}

/// Grows by a full segment, by an entry larger than the spare, and shrinks with a spare, then with a stale one.
fn script() -> Vec<LogStep> {
    let grow = [Append(3, 600), Sync, Maintenance, Append(1, 13_000), Sync, Maintenance];
    let again = [Append(2, 2_500), Sync, Maintenance, Kill];
    [&grow[..], COMPACT, &again, COMPACT, &[Append(1, 8), Sync]].concat()
}

#[test]
fn segments_double_up_to_their_size_and_start_over_after_a_compaction() {
    let mut world = world(1, false);
    assert_eq!(sizes(&world), [8]);
    world.run(&[Append(1, 600), Sync, Maintenance].repeat(40)).unwrap();
    assert_eq!(sizes(&world), [8, 16, 32, 32]);
    world.run(COMPACT).unwrap();
    assert_eq!(sizes(&world)[0], 8);
    assert!(sizes(&world).iter().sum::<usize>() <= 24, "{:?}", sizes(&world));
}

#[test]
fn a_large_entry_gets_a_segment_that_holds_it() {
    let mut world = world(2, false);
    world.run(&[Append(1, 20_000), Sync]).unwrap();
    assert_eq!(sizes(&world), [8, 24]);
}

#[test]
fn a_log_with_few_writes_creates_no_spare_segment_and_deletes_a_stale_spare() {
    let mut world = World::with(ModelFs::new(3), OPTIONS, false).unwrap();
    world.run(&[Maintenance]).unwrap();
    assert_eq!(sizes(&world), [32, 32]);
    let mut world = World::growing(world.fs.fork_after_process_kill(), OPTIONS, false).unwrap();
    world.run(&[Append(1, 100), Sync, Maintenance]).unwrap();
    assert_eq!(sizes(&world), [32]);
    world.run(&[Append(10, 1_000), Sync, Maintenance]).unwrap();
    assert_eq!(sizes(&world), [32, 32], "a busy log has its spare in time");
}

#[test]
fn a_spare_stays_small_on_a_nearly_full_disk_and_a_forced_rotation_reports_no_space() {
    let mut world = world(4, false);
    world.fs.set_quota(Some(world.fs.used() + (20 << 10)));
    world.run(&[Append(1, 600), Sync, Maintenance]).unwrap();
    assert_eq!(sizes(&world), [8, 8]);
    world.run(&[Append(6, 600), Sync]).unwrap();
    world.fs.set_quota(Some(world.fs.used()));
    world.wal().begin_space_reclaim(SpaceReclaimStep::Rotate);
    let job = world.wal().next_maintenance_job().unwrap();
    world.wal().finish_maintenance_job(job.run().unwrap()).unwrap();
    assert_eq!(world.wal().take_space_reclaim_outcome(), Some(SpaceReclaimOutcome::NoSpace));
}

#[test]
fn crashes_while_segments_grow_and_shrink_lose_no_acknowledged_state() {
    let mut world = world(5, true);
    world.run(&script()).unwrap();
    assert_eq!(sizes(&world)[0], 8);
    let (_, _, moments) = world.finish();
    let mut explorer = Explorer::new("crashes_while_segments_grow_and_shrink_lose_no_acknowledged_state");
    moments.iter().for_each(|moment| explorer.crash(moment));
    println!("{} moments, {} opens", moments.len(), explorer.opened);
}

#[test]
fn io_errors_while_segments_grow_and_shrink_lose_no_acknowledged_state() {
    let mut explorer = Explorer::new("io_errors_while_segments_grow_and_shrink_lose_no_acknowledged_state");
    let every = crate::sample(3, 1) as usize;
    for (first, effect) in (0..).zip([FaultEffect::Eio, FaultEffect::Enospc, FaultEffect::SyncDroppedSome(3)])
    {
        for nth in (first % every as u64..).step_by(every) {
            let mut world = world(6, false);
            world.fs.schedule_fault(ScheduledFsFault { on: None, after: nth, effect, lasting: false });
            let (calls, script) = (world.fs.total_call_count(), script());
            let mut before_kill = script.iter().take_while(|act| **act != Kill);
            let went_on = before_kill.all(|act| world.attempt(*act).unwrap());
            if world.fs.total_call_count() - calls <= nth {
                break;
            }
            world.fs.heal();
            if went_on {
                world.run(COMPACT).unwrap_or_else(|error| panic!("{effect:?} at call {nth}: {error}"));
            }
            explorer.crash(&Moment {
                disk: world.fs.clone(),
                call: nth,
                history: world.history.clone(),
                act: None,
            });
        }
    }
}
