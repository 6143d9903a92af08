//! The episode in which other programs take any amount of any disk at any moment. It checks the promise for a full disk:
//!
//! - While the members with room are a quorum, every write commits: overwrites, deletes and new keys.
//! - Otherwise reads are answered, and once the members have measured their disks, a write is applied or refused.
//! - With the space back, every write in doubt is settled, and writes succeed within [`RECOVERY`].
//!
//! The script itself decides who has room, from the disks and the size of its map. It does not ask the members.

use std::time::Duration;

use super::{CALLS_IN_FLIGHT, Episode, Script, TightDisks};
use crate::history::RecordedCallKind;
use crate::rng::SimRng;
use crate::world::World;

/// The free space that another program leaves, in hundredths of the map.
const LEFT_PERCENTS: [u64; 8] = [0, 0, 0, 5, 30, 100, 150, 300];
/// A disk has room for sure with this many copies of the map, as under the default quota. A leader's snapshot file is one
/// more, if only some members have tables.
const COPIES_WITH_ROOM: u64 = 3;
/// And with this many bytes for the log's files.
const LOG_BYTES_WITH_ROOM: u64 = 150_000;
/// The time in which members notice a full disk and stop asking for patience, or notice that space was freed.
const RECOVERY: Duration = Duration::from_secs(10);

impl TightDisks {
    /// Makes the script take disks in most episodes. In half of the worlds, every member keeps the map in memory.
    pub(super) fn let_programs_take_disks(&mut self, rng: &mut SimRng) {
        self.episodes = vec![Episode::TakenDisks, self.episodes[0], Episode::TakenDisks, Episode::TakenDisks];
        self.fill_percent = rng.pick(&[30, 60, 90, 100]);
        if rng.below(2) == 0 {
            self.memories.fill(8 * self.disk_bytes);
            self.episodes[1] = Episode::Absence;
        }
    }
}

impl World {
    pub(super) fn write_while_disks_are_taken(&mut self, script: &mut Script) {
        let mut members = script.rng.permutation(self.nodes.len());
        if script.rng.below(2) == 0 {
            members.sort_by_key(|member| Some(*member) != self.leader());
        }
        let minority = self.nodes.len() / 2;
        members.truncate(script.rng.pick(&[1, minority, minority, minority + 1, self.nodes.len()]));

        let mut without_room = 0;
        let mut in_doubt = Vec::new();
        for member in members {
            // The disk is taken while these writes are on their way.
            let calls = self.begin_overwrites(script);
            self.run_for(script.rng.duration_between(Duration::ZERO, Duration::from_millis(20)));
            without_room += usize::from(!self.take_some_space(script, member));

            if without_room <= minority {
                let is_done = self.await_calls(&calls);
                assert!(is_done, "a write was refused while a quorum had room{}", self.describe_members());
                self.write_beside_taken_disks(script);
            } else {
                in_doubt.extend(calls);
            }
        }
        if without_room > minority {
            self.call_without_room(script, &mut in_doubt);
        }

        for node in &self.nodes {
            node.disk.set_quota(Some(script.plan.disk_bytes));
        }
        self.run_for(RECOVERY);
        let _may_be_refused = self.await_calls(&in_doubt);
        self.overwrite(script, CALLS_IN_FLIGHT);
    }

    /// Leaves a member a random amount of free space. Returns whether that member still has room for sure.
    fn take_some_space(&mut self, script: &mut Script, member: usize) -> bool {
        if self.leader() == Some(member) {
            self.trace.sometimes("another program took the disk of the leader");
        }
        let disk = &self.nodes[member].disk;
        let left = script.map_bytes() / 100 * script.rng.pick(&LEFT_PERCENTS);
        let capacity = script.plan.disk_bytes.min(disk.used() + left);
        disk.set_quota(Some(capacity));
        let is_large = |memory: &u64| *memory > script.plan.disk_bytes;
        let is_mixed =
            script.plan.memories.iter().any(is_large) && !script.plan.memories.iter().all(is_large);
        let copies = COPIES_WITH_ROOM + u64::from(is_mixed);
        capacity >= script.plan.disk_bytes.min(copies * script.map_bytes() + LOG_BYTES_WITH_ROOM)
    }

    /// Writes of every kind, which must all succeed.
    fn write_beside_taken_disks(&mut self, script: &mut Script) {
        let percent = script.rng.pick(&[10, 50, 150]);
        self.overwrite(script, script.key_count(percent));
        self.replace_keys(script, 3);
        self.run_for(script.rng.pick(&[Duration::ZERO, RECOVERY]));
        self.replace_keys(script, 3);
        self.trace.sometimes("writes committed beside a disk that was taken");
    }

    /// Calls a cluster in which no quorum is sure to have room. Adds the writes that may not have ended to `in_doubt`.
    fn call_without_room(&mut self, script: &mut Script, in_doubt: &mut Vec<usize>) {
        // These race with the members' measurements, and may fill their logs.
        for _ in 0..script.rng.pick(&[0, 2, 10]) {
            in_doubt.extend(self.begin_overwrites(script));
            self.run_for(Duration::from_millis(50));
        }
        self.run_for(RECOVERY);

        let key = format!("k{:07}", script.keys[0]);
        let read = self.issue_scripted_call(0, &key, RecordedCallKind::Read);
        assert!(self.await_calls(&[read]), "a read was refused on full disks{}", self.describe_members());

        let begun_at = self.now;
        let calls = self.begin_overwrites(script);
        if !self.await_calls(&calls) {
            self.trace.sometimes("writes were refused while no quorum had room");
        }
        assert!(
            self.now < begun_at + RECOVERY,
            "writes wait and are not told why{}",
            self.describe_members()
        );
    }

    /// Overwrites some keys, and returns whether all of that succeeded within [`RECOVERY`]. Adds the calls that have not
    /// ended by then to `in_doubt`.
    pub(super) fn try_overwrite_without_room(
        &mut self,
        script: &mut Script,
        in_doubt: &mut Vec<usize>,
    ) -> bool {
        let calls = self.begin_overwrites(script);
        let end = self.now + RECOVERY;
        while calls.iter().any(|call| self.history[*call].returned.is_none()) && self.step_until(end) {}

        in_doubt.extend(calls.iter().filter(|call| self.history[**call].returned.is_none()));
        calls.iter().all(|call| self.history[*call].outcome.is_answer())
    }

    /// Starts as many overwrites as the script has in flight, and returns their calls.
    fn begin_overwrites(&mut self, script: &mut Script) -> Vec<usize> {
        let mut calls = Vec::new();
        for _ in 0..CALLS_IN_FLIGHT {
            let key = format!("k{:07}", script.keys[0]);
            script.keys.rotate_left(1);
            let value = script.value(self.history.len());
            calls.push(self.issue_scripted_call(0, &key, RecordedCallKind::Put { value }));
        }
        calls
    }
}
