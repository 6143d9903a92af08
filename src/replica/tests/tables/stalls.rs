//! A member that cannot apply entries names the cause, and stops doing so once it applies them again.

use raftmap_storage::snapshot::SnapshotError;

use super::*;
use crate::replica::machine::stall::STALL_TICKS;
use crate::replica::tables::intake::RefusedSnapshot;

impl TableCluster {
    #[track_caller]
    fn assert_stalled(&mut self, at: usize, cause: &str, words: &str) {
        let (message, causes) = self.cluster.stall(at);
        assert_eq!(causes, [format!("{cause}_now")], "{message:?}");
        assert!(message.as_deref().is_some_and(|message| message.contains(words)), "{message:?}");
    }

    fn tolerates(&mut self) -> Option<u32> {
        let Ok(ResponseBody::Members(members)) = self.cluster.call(self.leader, RequestBody::Members) else {
            panic!("it answers")
        };
        members.tolerates
    }

    /// Lets the next flush of the node `at` fail for lack of space, and its repetition hang.
    fn refuse_flush(&mut self, at: usize) {
        self.fill_tree();
        self.cluster.run_ticks(10);
        self.take_job(at, is_snapshot_job).expect("its tree is full");
        let full =
            SnapshotError::NoSpace { path: DIR.into(), source: std::io::ErrorKind::StorageFull.into() };
        self.cluster.step(at, ReplicaInput::SnapshotWritten(Err(full)));
        self.run_ticks_with_reports(1);
        self.cluster.run_ticks(101);
        self.take_job(at, is_snapshot_job).expect("it tries again, and that hangs");
    }

    fn fill_trees_with_reports(&mut self, count: usize) {
        for _ in 0..count {
            self.fill_tree();
            self.run_ticks_with_reports(10);
        }
    }

    /// Sends writes that fill a tree each, runs all jobs but those that are `held`, and returns those.
    fn fill_trees_holding(&mut self, count: usize, held: fn(&BackgroundJob) -> bool) -> Vec<BackgroundJob> {
        let mut jobs = Vec::new();
        for _ in 0..count {
            self.send_write(put(&format!("zz{}", self.sequence), &"x".repeat(2 * TREE_BYTES)));
            while let Some(job) = self.take_job(0, |_| true) {
                match held(&job) {
                    true => jobs.push(job),
                    false => self.run_job(0, job),
                }
            }
        }
        jobs
    }
}

#[test]
fn a_member_whose_read_hangs_says_so_only_after_a_while() {
    let mut cluster = TableCluster::sole_node(small_table_sizes());
    cluster.send_write(put(UNCACHED_KEY, "new"));
    let hanging = cluster.take_job(0, is_apply_job).expect("the old value is not in the cache");

    cluster.cluster.run_ticks(STALL_TICKS - 10);
    assert_eq!(cluster.cluster.stall(0), (None, Vec::new()));
    cluster.cluster.run_ticks(20);
    cluster.assert_stalled(0, "disk", "applied no entry for 5 s, since index");

    cluster.run_job(0, hanging);
    cluster.cluster.run_ticks(1);
    assert_eq!(cluster.cluster.stall(0), (None, Vec::new()));
}

#[test]
fn a_member_that_waits_for_merges_says_so_with_its_tables() {
    let mut cluster = TableCluster::sole_node(TableSizeLimits { tables_max: 2, ..small_table_sizes() });
    let merges = cluster.fill_trees_holding(6, is_merge_job);
    cluster.cluster.run_ticks(STALL_TICKS + 1);
    cluster.assert_stalled(0, "merges", "it waits for a merge of its 2 tables");

    for merge in merges {
        cluster.run_job(0, merge);
    }
    cluster.run_ticks_and_jobs(10);
    assert_eq!(cluster.cluster.stall(0), (None, Vec::new()));
}

#[test]
fn a_sole_node_without_space_for_a_table_applies_its_whole_log_and_refuses_writes() {
    let mut cluster = TableCluster::sole_node(small_table_sizes());
    cluster.fill_trees_holding(8, is_snapshot_job);
    let full = SnapshotError::NoSpace { path: DIR.into(), source: std::io::ErrorKind::StorageFull.into() };
    cluster.cluster.step(0, ReplicaInput::SnapshotWritten(Err(full)));
    cluster.cluster.run_ticks(STALL_TICKS + 1);
    assert_eq!(cluster.replica(0).map().applied_index(), cluster.replica(0).raft().commit_index());
    assert_eq!(cluster.read(CACHED_KEY), OLD_VALUE);

    let write = cluster.send_write(Command::Delete { key: CACHED_KEY.into() });
    let response = cluster.take_response(write);
    assert!(matches!(response, Some(Err(Refusal::NoSpace | Refusal::Busy))), "{response:?}");
}

#[test]
fn followers_without_space_for_a_table_say_so_and_stop_the_writes_once_the_rest_are_no_quorum() {
    let mut cluster = TableCluster::of_three();
    let [first, second] = cluster.followers();

    cluster.refuse_flush(first);
    assert_eq!(cluster.tolerates(), Some(0));
    cluster.fill_trees_with_reports(10);
    cluster.run_ticks_with_reports(STALL_TICKS + 1);
    cluster.assert_stalled(first, "space", "no room for more log or for 1 MiB of changes");

    cluster.refuse_flush(second);
    cluster.run_ticks_with_reports(STALL_TICKS + 1);
    let write = cluster.send_write(put(CACHED_KEY, "new"));
    let response = cluster.take_response(write);
    assert!(
        matches!(response, Some(Err(Refusal::ShortOfSpace { members: [(1..), (1..), 0], .. }))),
        "{response:?}"
    );
}

#[test]
fn a_leader_without_space_to_apply_its_log_hands_over_to_a_member_that_can_serve() {
    let mut cluster = TableCluster::of_three();
    let [full, _] = cluster.followers();
    cluster.refuse_flush(full);
    cluster.fill_trees_with_reports(10);

    // The leader is lost, and only the full member has its last entry.
    let [lost, other] = [cluster.leader, 3 - cluster.leader - full];
    cluster.cluster.partitioned = vec![other];
    cluster.send_write(put("last", "1"));
    cluster.run_ticks_with_reports(2);
    cluster.cluster.partitioned = vec![lost];
    cluster.run_ticks_with_reports(500);

    assert_eq!(cluster.replica(other).soft_state().leader, Some(member_at(other).id));
    cluster.leader = other;
    let read = cluster.send_get(CACHED_KEY);
    cluster.run_ticks_with_reports(10);
    assert_eq!(value_of(cluster.take_response(read).expect("the new leader serves")), OLD_VALUE);
}

#[test]
fn a_follower_that_applies_nothing_counts_as_failed_until_it_goes_on() {
    let mut cluster = TableCluster::of_three();
    let [follower, _] = cluster.followers();
    cluster.write(put(UNCACHED_KEY, "new"));
    cluster.cluster.run_ticks(10);
    let hanging = cluster.take_job(follower, is_apply_job).expect("the old value is not in the cache");
    cluster.run_ticks_with_reports(STALL_TICKS + 1);
    assert_eq!(cluster.tolerates(), Some(0));

    cluster.run_job(follower, hanging);
    cluster.run_ticks_with_reports(2);
    assert_eq!(cluster.tolerates(), Some(1));
}

#[test]
fn a_member_whose_log_is_full_behind_a_hanging_flush_says_so_with_all_entries_applied() {
    let mut cluster = TableCluster::sole_node(TableSizeLimits { log_bytes: 8_000, ..small_table_sizes() });
    cluster.fill_trees_holding(1, is_snapshot_job);
    for _ in 0..200 {
        cluster.send_write(put("zzz", &"x".repeat(100)));
    }
    cluster.cluster.run_ticks(STALL_TICKS + 1);
    assert_eq!(cluster.replica(0).map().applied_index(), cluster.replica(0).raft().commit_index());
    cluster.assert_stalled(0, "snapshot", "it writes 1 MiB of its map to the disk");
}

#[test]
fn a_damaged_member_says_so_at_once() {
    let mut cluster = TableCluster::of_three();
    let [follower, _] = cluster.followers();
    cluster.damage_table(follower);
    cluster.assert_stalled(follower, "damage", "/d/table-");
}

#[test]
fn a_leader_that_cannot_apply_counts_as_failed() {
    let mut cluster = TableCluster::of_three();
    for _ in 0..4 {
        cluster.send_write(put("zz", &"x".repeat(2 * TREE_BYTES)));
    }
    cluster.cluster.run_ticks(STALL_TICKS + 1);
    assert_eq!(cluster.tolerates(), Some(0));
}

#[test]
fn a_member_says_that_it_lacks_space_for_a_snapshot_until_it_has_measured_enough() {
    let mut cluster = TableCluster::of_three();
    let [follower, _] = cluster.followers();
    cluster.disks[follower].0.set_quota(Some(1 << 20));
    let needed = 3 << 20;
    let refused =
        RefusedSnapshot { index: Index(1_000), is_whole: false, length: needed, needed, free: 1 << 20 };
    cluster.cluster.step(follower, ReplicaInput::SnapshotRefused(refused));
    cluster.run_ticks_and_jobs(IDLE_SLEEP_TICKS_MAX + 1);
    cluster.assert_stalled(follower, "space", "has 1 MiB for the leader's snapshot, and needs 3 MiB");

    cluster.disks[follower].0.set_quota(Some(4 << 20));
    cluster.run_ticks_and_jobs(IDLE_SLEEP_TICKS_MAX + 1);
    assert_eq!(cluster.cluster.stall(follower), (None, Vec::new()));
}
