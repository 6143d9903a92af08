//! Scripts crashed after every call that changes the disk, with every outcome of a power cut (or a sample), and crashed again
//! after every call of the recovery that follows.

use std::collections::HashSet;

use raftmap_storage::model::{ModelFs, PowerCutEffect};
use raftmap_storage::{OpenError, verify};

use crate::history::{State, find_state};
use crate::world::{LogStep, Moment, World, dir, open_and_read};
use crate::{exhaustive, sample};

use LogStep::*;

/// The possible disks after a crash of `disk`: power cuts, also with torn sectors, and a killed process with and without its page
/// cache.
pub(crate) fn outcomes(disk: &ModelFs, bound: u64, seed: u64) -> impl Iterator<Item = ModelFs> {
    let torn = [
        disk.fork_after_power_cut(PowerCutEffect::Torn(seed)),
        disk.fork_after_power_cut(PowerCutEffect::Torn(seed + 1)),
    ];
    disk.power_cut_outcomes(bound, seed)
        .chain(torn)
        .chain([disk.fork_after_process_kill(), disk.fork_after_kill_evicting_clean_pages()])
}

/// Opens each distinct disk once. A failure prints the command that reproduces it.
pub(crate) struct Explorer {
    name: &'static str,
    seen: HashSet<([u8; 32], usize, usize)>,
    pub(crate) opened: u64,
}

impl Explorer {
    pub(crate) fn new(name: &'static str) -> Self {
        Self { name, seen: HashSet::new(), opened: 0 }
    }

    fn is_new(&mut self, disk: &ModelFs, moment: &Moment) -> bool {
        self.seen.insert((disk.fingerprint(), moment.history.acked, moment.history.states.len()))
    }

    fn open(&mut self, disk: &ModelFs, moment: &Moment, when: &str) -> State {
        self.opened += 1;
        let opened = open_and_read(disk).map(|(_, state)| state);
        let placed = opened.and_then(|state| moment.history.find_state(&state).map(|_| state));
        placed.unwrap_or_else(|error| {
            let (name, call, act) = (self.name, moment.call, moment.act);
            panic!("{error}\n{when}, after call {call} ({act:?})\ncargo test -p raftmap-storage --test crash {name}")
        })
    }

    /// Explores every outcome of a crash at this moment.
    pub(crate) fn crash(&mut self, moment: &Moment) {
        for disk in outcomes(&moment.disk, sample(24, 1024), moment.call) {
            if self.is_new(&disk, moment) {
                self.recover(&disk, moment);
            }
        }
    }

    /// Opens a crashed disk, with a second crash after each call of the recovery, and after its end.
    pub(crate) fn recover(&mut self, disk: &ModelFs, moment: &Moment) {
        let as_found = disk.fork_after_process_kill();
        let offline = verify(disk.fork_after_process_kill(), dir(), |_| ());
        disk.record_states();
        let state = self.open(disk, moment, "after a crash");
        match offline {
            Ok(sound) => {
                assert_eq!((sound.hard_state, sound.last), (state.hard_state, state.last()), "{}", self.name)
            }
            Err(OpenError::Empty { .. }) => assert_eq!(state, State::default(), "{}", self.name),
            Err(OpenError::Io { .. }) if as_found.files().is_empty() => {} // not even a directory
            Err(error) => panic!("{}: offline, after call {}: {error}", self.name, moment.call),
        }
        for (call, disk_state) in disk.take_recorded_states() {
            for again in outcomes(&disk_state, sample(6, 64), call) {
                if self.is_new(&again, moment) {
                    self.open(
                        &again,
                        moment,
                        &format!("after a second crash, behind call {call} of recovery"),
                    );
                }
            }
        }
        for again in outcomes(disk, sample(6, 64), 0) {
            let later = self.open(&again, moment, "after a crash behind recovery");
            assert_eq!(later, state, "{}: the recovered state did not persist", self.name);
        }
        if self.opened.is_multiple_of(7) || exhaustive() {
            self.check_writable(&as_found, moment, &state);
        }
    }

    /// Checks that the recovered log accepts writes, and keeps those that it acknowledges.
    fn check_writable(&mut self, disk: &ModelFs, moment: &Moment, state: &State) {
        let mut world =
            World::take_over(disk.clone(), state).unwrap_or_else(|error| panic!("{}: {error}", self.name));
        let used = world.run(&[Append(2, 50), Vote, Sync]);
        used.unwrap_or_else(|error| panic!("{} after call {}: {error}", self.name, moment.call));
        for cut in [PowerCutEffect::LoseAll, PowerCutEffect::KeepAll, PowerCutEffect::Some(moment.call)] {
            let found = open_and_read(&world.fs.fork_after_power_cut(cut)).map(|(_, found)| found);
            let found =
                found.unwrap_or_else(|error| panic!("{} after call {}: {error}", self.name, moment.call));
            find_state(&world.history.states, world.history.acked, &found)
                .unwrap_or_else(|error| panic!("{error}"));
        }
    }
}

fn explore(name: &'static str, script: &[LogStep]) {
    let mut world = World::new(1, true);
    world.run(script).unwrap_or_else(|error| panic!("{name}: {error}"));
    let (_, _, moments) = world.finish();
    let mut explorer = Explorer::new(name);
    moments.iter().for_each(|moment| explorer.crash(moment));
    println!("{name}: {} moments, {} opens", moments.len(), explorer.opened);
    assert!(moments.len() > 10 && explorer.opened > 100, "{name} explored next to nothing");
}

#[test]
fn a_crash_while_creating_the_directory_is_recoverable() {
    explore("a_crash_while_creating_the_directory_is_recoverable", &[Append(1, 20), Sync]);
}

#[test]
fn crashes_during_appends_and_votes_lose_no_acknowledged_state() {
    explore(
        "crashes_during_appends_and_votes_lose_no_acknowledged_state",
        &[Append(3, 300), Sync, Vote, Sync, Append(1, 8), Vote, Append(2, 500), SyncOnce, Sync],
    );
}

#[test]
fn crashes_during_truncations_lose_no_acknowledged_state() {
    let script =
        [Append(5, 100), Sync, Overwrite(3), Sync, Truncate(1), Sync, Append(2, 30), Overwrite(1), Sync];
    explore("crashes_during_truncations_lose_no_acknowledged_state", &script);
}

#[test]
fn crashes_during_segment_rotations_lose_no_acknowledged_state() {
    let script = [
        Append(6, 600),
        Sync,
        Append(3, 600),
        Sync,
        Overwrite(7),
        Append(4, 500),
        Sync,
        Maintenance,
        Append(1, 8),
        Sync,
    ];
    explore("crashes_during_segment_rotations_lose_no_acknowledged_state", &script);
}

#[test]
fn crashes_during_snapshots_and_purges_lose_no_acknowledged_state() {
    let script = [
        Append(6, 500),
        Sync,
        Snapshot(2),
        Sync,
        Maintenance,
        Append(6, 500),
        Sync,
        Snapshot(0),
        Append(1, 8),
        Sync,
        Maintenance,
        Append(4, 500),
        Sync,
        Maintenance,
        Idle,
        Maintenance,
    ];
    explore("crashes_during_snapshots_and_purges_lose_no_acknowledged_state", &script);
}

/// The only remaining segment has nothing but an unsynced OPEN.
#[test]
fn crashes_during_a_purge_right_after_a_snapshot_lose_no_acknowledged_state() {
    let script = [
        Append(3, 300),
        Sync,
        Snapshot(0),
        Sync,
        Maintenance,
        Append(2, 200),
        Vote,
        Snapshot(0),
        Sync,
        Maintenance,
        Vote,
        Sync,
    ];
    explore("crashes_during_a_purge_right_after_a_snapshot_lose_no_acknowledged_state", &script);
}

/// The power cut undoes some of the unlinks. The remaining segments are not a gap in the log.
#[test]
fn crashes_during_a_purge_of_several_segments_leave_no_gap() {
    let script = [
        Append(4, 600),
        Append(4, 600),
        Append(5, 600),
        Sync,
        Snapshot(0),
        Sync,
        Vote,
        Sync,
        Maintenance,
        Append(1, 8),
        Sync,
    ];
    explore("crashes_during_a_purge_of_several_segments_leave_no_gap", &script);
}

/// A truncation is checked against the snapshot that was current at that point, not against a later one.
#[test]
fn crashes_around_a_snapshot_above_a_truncation_lose_no_acknowledged_state() {
    let script = [
        Append(4, 50),
        Sync,
        Overwrite(2),
        Append(3, 50),
        Sync,
        Snapshot(1),
        Sync,
        Reopen,
        Vote,
        Sync,
        Reopen,
    ];
    explore("crashes_around_a_snapshot_above_a_truncation_lose_no_acknowledged_state", &script);
}

/// Spares are made and segments unlinked while batches are written and synced.
#[test]
fn crashes_during_concurrent_segment_maintenance_lose_no_acknowledged_state() {
    let script = [
        TakeMaintenanceJob,
        Append(3, 600),
        SyncOnce,
        RunMaintenanceJob,
        Append(3, 600),
        SyncOnce,
        Maintenance,
        Append(2, 600),
        Sync,
        Snapshot(0),
        Sync,
        Append(2, 600),
        TakeMaintenanceJob,
        Sync,
        Vote,
        SyncOnce,
        RunMaintenanceJob,
        Append(3, 600),
        SyncOnce,
        Maintenance,
        Append(4, 600),
        Sync,
    ];
    explore("crashes_during_concurrent_segment_maintenance_lose_no_acknowledged_state", &script);
}

#[test]
fn crashes_during_snapshot_installs_lose_no_acknowledged_state() {
    let script = [
        Append(4, 500),
        Sync,
        Install(10),
        Sync,
        Maintenance,
        Append(2, 200),
        Sync,
        Install(0),
        Append(7, 600),
        Sync,
        Maintenance,
        Truncate(3),
        Append(1, 8),
        Sync,
    ];
    explore("crashes_during_snapshot_installs_lose_no_acknowledged_state", &script);
}

#[test]
fn crashes_during_reopening_lose_no_acknowledged_state() {
    explore(
        "crashes_during_reopening_lose_no_acknowledged_state",
        &[Append(2, 100), Sync, Reopen, Append(2, 100), Sync, Idle, Reopen, Reopen, Vote, Sync, Reopen],
    );
}

/// The first close creates the stop mark, and each later one moves it without a sync.
#[test]
fn crashes_during_short_runs_lose_no_acknowledged_state() {
    let runs: [&[LogStep]; 6] = [
        &[Append(1, 100), Sync, CloseWithoutWitness],
        &[Vote, Append(1, 100), Sync, CloseWithoutWitness],
        &[CloseWithoutWitness],
        &[Append(1, 100), Sync, Close],
        // The last writes of these runs begin a new segment.
        &[Append(6, 600), Sync, CloseWithoutWitness],
        &[Maintenance, Snapshot(0), Sync, CloseWithoutWitness],
    ];
    explore("crashes_during_short_runs_lose_no_acknowledged_state", &runs.concat());
}

#[test]
fn repeated_kills_with_unsynced_writes_lose_no_acknowledged_state() {
    let script = [
        Append(2, 400),
        Sync,
        Append(2, 400),
        Kill,
        Append(7, 600),
        SyncOnce,
        Kill,
        Overwrite(2),
        Sync,
        Kill,
        Kill,
        Append(3, 600),
        Sync,
        Maintenance,
        Kill,
        Vote,
        Sync,
    ];
    explore("repeated_kills_with_unsynced_writes_lose_no_acknowledged_state", &script);
}

#[test]
fn repeated_power_cuts_with_unsynced_writes_lose_no_acknowledged_state() {
    let script = [
        Append(2, 400),
        Sync,
        Append(2, 400),
        PowerCut(1),
        Append(7, 600),
        SyncOnce,
        PowerCut(2),
        Overwrite(2),
        Sync,
        PowerCut(3),
        Snapshot(1),
        Sync,
        Maintenance,
        PowerCut(4),
        Append(6, 600),
        Sync,
        Maintenance,
        PowerCut(5),
        Vote,
        Sync,
    ];
    explore("repeated_power_cuts_with_unsynced_writes_lose_no_acknowledged_state", &script);
}
