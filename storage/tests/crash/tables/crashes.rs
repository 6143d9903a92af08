//! Scripts crashed after every call that changes the disk, and crashed again during the recovery that follows.

use std::collections::HashSet;

use raftmap_storage::model::ModelFs;
use raftmap_storage::table::TombstonePolicy::{DropAll, KeepRecent};
use raftmap_storage::table::{TableDir, TableName};

use super::world::Step::*;
use super::world::{Node, Step, start};
use crate::explore::outcomes;
use crate::world::Moment;
use crate::{exhaustive, sample};

const THREE_TABLES: &[Step] = &[Snapshot(6), Snapshot(5), Snapshot(5), Record];

struct Explorer {
    name: &'static str,
    seen: HashSet<([u8; 32], usize, usize)>,
    cuts: u64,
    second_cuts: u64,
}

impl Explorer {
    fn new(name: &'static str) -> Self {
        Self { name, seen: HashSet::new(), cuts: 0, second_cuts: 0 }
    }

    /// Starts on `disk`, unless that was done before. Returns the result of [`start`].
    fn start(&mut self, disk: &ModelFs, moment: &Moment, when: &str) -> Option<(u64, u64)> {
        let (name, Moment { history, call, .. }) = (self.name, moment);
        if !self.seen.insert((disk.fingerprint(), history.acked, history.states.len())) {
            return None;
        }
        let replay = format!("cargo test -p raftmap-storage --test crash tables::crashes::{name}");
        Some(
            start(disk, history)
                .unwrap_or_else(|error| panic!("{error}\n{when} after call {call}\n{replay}")),
        )
    }

    fn crash(&mut self, moment: &Moment) {
        self.cuts += 1;
        for disk in outcomes(&moment.disk, sample(16, 1024), moment.call) {
            disk.record_states();
            let Some((_, log_calls)) = self.start(&disk, moment, "a crash") else { continue };
            // The log's own recovery has tests of its own.
            let disk_states =
                disk.take_recorded_states().into_iter().filter(|(call, _)| exhaustive() || *call > log_calls);
            for (call, disk_state) in disk_states {
                self.second_cuts += 1;
                for again in outcomes(&disk_state, sample(4, 64), call) {
                    self.start(
                        &again,
                        moment,
                        &format!("a crash after call {call} of the recovery from one"),
                    );
                }
            }
        }
    }

    /// Explores what `play` does to a node that has run `before`.
    fn explore<T>(&mut self, before: &[Step], play: impl FnOnce(&mut Node) -> T) -> T {
        let mut node = Node::new(true);
        node.run(before);
        let (first, played) = (node.log.fs.total_call_count(), play(&mut node));
        let (_, _, moments) = node.log.finish();
        moments.iter().skip_while(|moment| moment.call < first).for_each(|moment| self.crash(moment));
        played
    }

    fn report(&self) {
        let Self { name, cuts, second_cuts, seen } = self;
        println!("{name}: {cuts} cuts, {second_cuts} cuts in recovery, {} states", seen.len());
        assert!(*cuts > 5 && *second_cuts > 0 && seen.len() > 20, "{name} explored next to nothing");
    }
}

fn explore(name: &'static str, before: &[Step], script: &[Step]) {
    let mut explorer = Explorer::new(name);
    explorer.explore(before, |node| node.run(script));
    explorer.report();
}

#[test]
fn crashes_while_tables_are_flushed_preserve_the_recorded_snapshot() {
    explore(
        "crashes_while_tables_are_flushed_preserve_the_recorded_snapshot",
        &[],
        &[Snapshot(6), Record, Unlink, Snapshot(5), Unlink, Record, Unlink],
    );
}

#[test]
fn crashes_while_tables_are_merged_and_unlinked_preserve_the_recorded_snapshot() {
    explore(
        "crashes_while_tables_are_merged_and_unlinked_preserve_the_recorded_snapshot",
        THREE_TABLES,
        &[Merge(1, DropAll), Unlink, Merge(0, KeepRecent), Unlink],
    );
}

#[test]
fn crashes_while_a_merge_replaces_a_table_of_the_same_name_lose_no_data() {
    let before = [THREE_TABLES, &[Merge(0, KeepRecent)]].concat();
    explore("crashes_while_a_merge_replaces", &before, &[Merge(0, DropAll), Unlink, Merge(0, DropAll)]);
}

#[test]
fn crashes_during_a_merge_below_an_unrecorded_snapshot_lose_no_data() {
    let before = [Snapshot(6), Snapshot(5), Snapshot(5)];
    explore("crashes_during_a_merge_below", &before, &[Merge(0, KeepRecent), Unlink, Record, Unlink]);
}

/// The changes overlap one table and contain another; then a whole map contains all.
#[test]
fn crashes_while_received_tables_are_installed_preserve_the_recorded_snapshot() {
    let script = [Install(9, 25), Unlink, Record, Unlink, Install(0, 31), Unlink, Record, Unlink];
    explore(
        "crashes_while_received_tables_are_installed_preserve_the_recorded_snapshot",
        THREE_TABLES,
        &script,
    );
}

#[test]
fn restarts_with_unfinished_flushes_and_merges_preserve_the_recorded_snapshot() {
    let script =
        [Merge(1, DropAll), Snapshot(4), Kill, Merge(0, DropAll), Unlink, PowerCut(1), Snapshot(4), Record];
    explore(
        "restarts_with_unfinished_flushes_and_merges_preserve_the_recorded_snapshot",
        THREE_TABLES,
        &script,
    );
}

#[test]
fn unlinking_obsolete_tables_at_any_point_of_a_merge_loses_no_data() {
    let mut explorer = Explorer::new("unlinking_obsolete_tables_at_any_point");
    let mut has_interleaved = |calls| {
        explorer.explore(THREE_TABLES, |node| {
            let (recorded, tables) = (node.recorded, node.dir.open_snapshot_tables(node.recorded).unwrap());
            let has_run =
                node.interleave_after(calls, move |dir| _ = dir.unlink_obsolete(recorded, true).unwrap());
            node.dir.merge(&tables, recorded, KeepRecent, || false).unwrap();
            has_run()
        })
    };
    assert!((1..).take_while(|calls| has_interleaved(*calls)).count() > 10);
    explorer.report();
}

#[test]
fn a_merge_at_any_point_of_unlinking_obsolete_tables_loses_no_data() {
    let mut explorer = Explorer::new("a_merge_at_any_point_of_unlinking");
    let before = [THREE_TABLES, &[Merge(1, DropAll)]].concat();
    let mut has_interleaved = |calls| {
        explorer.explore(&before, |node| {
            let (recorded, tables) = (node.recorded, node.dir.open_snapshot_tables(node.recorded).unwrap());
            let merge = move |dir: &TableDir<ModelFs>| {
                dir.merge(&tables, recorded, DropAll, || false).unwrap();
            };
            let has_run = node.interleave_after(calls, merge);
            node.run(&[Unlink]);
            let has_run = has_run();
            node.run(&[Unlink]);
            let all = [TableName { after: 0, through: recorded }];
            assert!(!has_run || node.dir.list().unwrap() == all);
            has_run
        })
    };
    assert!((1..).take_while(|calls| has_interleaved(*calls)).count() > 3);
    explorer.report();
}
