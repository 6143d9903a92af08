//! Logs that must not grow: in a crash loop, and with votes or truncations alone.

use raftmap_storage::model::{ModelFs, PowerCutEffect};

use crate::world::{LogStep, World, open_and_read, segments};

use LogStep::*;

fn files(fs: &ModelFs) -> Vec<Vec<u8>> {
    segments(fs).iter().map(|path| fs.peek(path).unwrap()).collect()
}

#[test]
fn repeated_crashes_without_writes_leave_the_log_files_unchanged() {
    let mut world = World::new(21, false);
    world.run(&[Append(6, 500), Sync, Snapshot(2), Sync, Append(3, 100), Sync, Append(2, 100)]).unwrap();
    for crash in [
        ModelFs::fork_after_process_kill,
        |fs: &ModelFs| fs.fork_after_power_cut(PowerCutEffect::Some(4)),
        |fs: &ModelFs| fs.fork_after_power_cut(PowerCutEffect::LoseAll),
    ] {
        let mut fs = crash(&world.fs);
        let (_, state) = open_and_read(&fs).unwrap();
        let once = files(&fs);
        for life in 0..100 {
            fs = crash(&fs);
            let (_, later) = open_and_read(&fs).unwrap();
            assert_eq!(later, state);
            assert_eq!(files(&fs), once, "life {life}");
        }
    }
}

#[test]
fn votes_alone_do_not_fill_the_disk() {
    let mut world = World::new(22, false);
    world.run(&[Append(2, 100), Sync, Snapshot(0), Sync, Maintenance]).unwrap();
    for _ in 0..500 {
        world.run(&[Vote, Sync, Maintenance]).unwrap();
        assert!(world.fs.used() < 6 * 8192, "{} bytes", world.fs.used());
    }
    assert!(world.wal().stats().rotations > 5);
    let (_, state) = open_and_read(&world.fs.fork_after_power_cut(PowerCutEffect::LoseAll)).unwrap();
    world.history.find_state(&state).unwrap();
}

#[test]
fn truncations_alone_do_not_fill_the_disk() {
    let mut world = World::new(23, false);
    world.run(&[Append(2, 100), Sync]).unwrap();
    for round in 0..300 {
        world
            .run(&[Append(1, 8), Overwrite(1), Truncate(1), Overwrite(0), Snapshot(0), Sync, Maintenance])
            .unwrap();
        assert!(world.fs.used() < 6 * 8192, "{} bytes in round {round}", world.fs.used());
    }
}
