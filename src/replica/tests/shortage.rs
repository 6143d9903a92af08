//! Members that are short of disk space: who leads, and which writes pass.

use raftmap_storage::table::DiskUsage;

use super::members::cluster_with_config;
use super::*;
use crate::replica::tables::jobs::{TableEvent, TableJob};
use crate::replica::tables::sizes::TableSizeLimits;
use crate::wire::table_report::MemberTableReport;

const DISK_BYTES: u64 = 1 << 30;
/// Long enough for a poll, its confirmation and a handover.
const NOTICE_TICKS: u32 = 200;
const GRACE_TICKS: u32 = 500;
const FREEING_TICKS: u32 = 1_000;

/// Three members with a map in memory, whose disks the test fills.
struct Disks {
    cluster: TestCluster,
    free: [u64; 3],
    session: SessionId,
    sequence: u64,
}

impl Disks {
    fn new(adjust: fn(ReplicaConfig) -> ReplicaConfig) -> Self {
        let mut cluster = cluster_with_config(Some(1 << 20), adjust);
        for (replica, _) in &mut cluster.nodes {
            replica.set_initial_table_state(Some(usage(DISK_BYTES)), false);
        }
        let session = cluster.open_session(cluster.leader());
        let mut disks = Self { cluster, free: [DISK_BYTES; 3], session, sequence: 0 };
        disks.put().expect("every disk is empty");
        disks
    }

    /// Lets time pass, in which the members measure their disks and tell each other.
    fn run_ticks(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.cluster.run_ticks(1);
            for at in 0..3 {
                let is_sweep = |job: &mut _| matches!(job, BackgroundJob::Tables(TableJob::Sweep { .. }));
                if self.cluster.nodes[at].1.jobs.extract_if(.., is_sweep).count() > 0 {
                    let swept = TableEvent::Swept { usage: Some(usage(self.free[at])), is_complete: true };
                    self.cluster.step(at, ReplicaInput::Tables(swept));
                }
                for (to, note) in std::mem::take(&mut self.cluster.nodes[at].1.notes) {
                    self.send_note(at, to.0 as usize - 1, note);
                }
            }
        }
    }

    fn send_note(&mut self, from: usize, to: usize, note: PeerNote) {
        self.cluster.step(to, ReplicaInput::Connection(PeerEvent::Note(member_at(from).id, note)));
    }

    /// The leader, and its two followers.
    fn roles(&self) -> [usize; 3] {
        [0, 1, 2].map(|nth| (self.cluster.leader() + nth) % 3)
    }

    fn write(&mut self, command: Command) -> Result<(), Refusal> {
        self.sequence += 1;
        let id = RequestId { session: self.session, sequence: self.sequence, acked_below: self.sequence };
        self.cluster.call(self.cluster.leader(), RequestBody::Write(Write { id, command })).map(drop)
    }

    fn put(&mut self) -> Result<(), Refusal> {
        self.write(Command::Put { key: format!("k{}", self.sequence).into(), value: vec![7; 1_000].into() })
    }

    fn delete(&mut self) -> Result<(), Refusal> {
        self.write(Command::Delete { key: "absent".into() })
    }

    /// The indexes of the members that the refusal of a put names.
    fn named_by_put(&mut self) -> Vec<usize> {
        match self.put() {
            Err(Refusal::ShortOfSpace { members, .. }) => {
                members.into_iter().filter(|id| *id != 0).map(|id| id as usize - 1).collect()
            }
            other => panic!("{other:?}"),
        }
    }

    fn tolerates(&mut self) -> Option<u32> {
        match self.cluster.call(self.cluster.leader(), RequestBody::Members) {
            Ok(ResponseBody::Members(members)) => members.tolerates,
            other => panic!("{other:?}"),
        }
    }
}

fn usage(free: u64) -> DiskUsage {
    DiskUsage { size: DISK_BYTES, free, ..DiskUsage::default() }
}

fn sorted(mut members: Vec<usize>) -> Vec<usize> {
    members.sort_unstable();
    members
}

#[test]
fn a_short_follower_costs_no_write_and_counts_as_failed() {
    let mut disks = Disks::new(|config| config);
    let [leader, follower, _] = disks.roles();
    assert_eq!(disks.tolerates(), Some(1));

    disks.free[follower] = 0;
    disks.run_ticks(NOTICE_TICKS + GRACE_TICKS);
    assert_eq!((disks.put(), disks.cluster.leader(), disks.tolerates()), (Ok(()), leader, Some(0)));

    disks.free[follower] = DISK_BYTES;
    disks.run_ticks(NOTICE_TICKS);
    assert_eq!(disks.tolerates(), Some(1));
}

#[test]
fn a_short_leader_hands_over_even_to_voters_that_decline_to_lead_and_is_not_made_leader_again() {
    let no_lead: fn(ReplicaConfig) -> ReplicaConfig = |config| ReplicaConfig { no_lead: true, ..config };
    for adjust in [|config| config, no_lead] {
        let mut disks = Disks::new(adjust);
        let leader = disks.cluster.leader();
        disks.free[leader] = 0;
        disks.run_ticks(NOTICE_TICKS);
        for _ in 0..GRACE_TICKS {
            assert_ne!(disks.cluster.leader(), leader);
            disks.run_ticks(1);
        }
        assert_eq!(disks.put(), Ok(()));
    }
}

#[test]
fn a_leader_whose_log_is_full_asks_for_patience_until_it_has_handed_over() {
    let mut disks = Disks::new(|config| config);
    let leader = disks.cluster.leader();
    disks.cluster.step(leader, ReplicaInput::NoSpace(true));
    assert_eq!([disks.put(), disks.delete()], [Err(Refusal::Busy), Err(Refusal::Busy)]);

    disks.run_ticks(NOTICE_TICKS);
    assert_ne!(disks.cluster.leader(), leader);
    assert_eq!(disks.put(), Ok(()));
}

#[test]
fn without_a_quorum_with_room_values_wait_and_are_then_refused_with_the_members_until_one_has_room_again() {
    for includes_leader in [false, true] {
        let mut disks = Disks::new(|config| config);
        let [leader, first, second] = disks.roles();
        let short = vec![first, if includes_leader { leader } else { second }];
        for at in &short {
            disks.free[*at] = 0;
        }
        disks.run_ticks(NOTICE_TICKS);
        assert_eq!([disks.put(), disks.delete()], [Err(Refusal::Busy), Ok(())]);

        disks.run_ticks(GRACE_TICKS);
        assert_eq!((disks.named_by_put(), disks.delete()), (sorted(short), Ok(())));

        disks.free[first] = DISK_BYTES;
        disks.run_ticks(NOTICE_TICKS);
        assert_eq!(disks.put(), Ok(()));
    }
}

#[test]
fn members_that_recover_one_after_another_get_a_new_grace_period() {
    let mut disks = Disks::new(|config| config);
    disks.free = [0; 3];
    disks.run_ticks(2 * NOTICE_TICKS + GRACE_TICKS);
    assert_eq!(disks.named_by_put(), [0, 1, 2]);

    disks.free[disks.cluster.leader()] = DISK_BYTES;
    disks.run_ticks(NOTICE_TICKS);
    assert_eq!(disks.put(), Err(Refusal::Busy));
}

#[test]
fn a_short_follower_is_spared_for_the_deletes_while_the_other_follower_is_silent() {
    let mut disks = Disks::new(|config| config);
    let [_, short, silent] = disks.roles();
    disks.free[short] = 0;
    disks.cluster.partitioned.push(silent);
    disks.run_ticks(NOTICE_TICKS + GRACE_TICKS);
    assert_eq!((disks.named_by_put(), disks.delete()), (vec![short], Ok(())));
}

#[test]
fn every_write_is_refused_at_once_while_the_logs_of_a_quorum_are_full() {
    let mut disks = Disks::new(|config| config);
    let [leader, first, second] = disks.roles();
    for at in [first, second] {
        disks.cluster.step(at, ReplicaInput::NoSpace(true));
    }
    disks.run_ticks(3);

    assert_eq!((disks.named_by_put(), disks.delete()), (sorted(vec![first, second]), Err(Refusal::NoSpace)));
    let opened = disks.cluster.call(leader, RequestBody::Open);
    assert!(matches!(opened, Err(Refusal::ShortOfSpace { is_full: true, .. })), "{opened:?}");
}

#[test]
fn a_leader_whose_log_is_full_hands_over_to_short_members_that_still_take_deletes() {
    let mut disks = Disks::new(|config| config);
    disks.free = [0; 3];
    disks.run_ticks(NOTICE_TICKS);
    disks.cluster.step(disks.cluster.leader(), ReplicaInput::NoSpace(true));
    disks.run_ticks(NOTICE_TICKS + GRACE_TICKS);
    assert_eq!((disks.named_by_put(), disks.delete()), (vec![0, 1, 2], Ok(())));
}

#[test]
fn a_leader_whose_snapshot_takes_long_to_free_its_disk_hands_over_unless_the_others_are_at_it_too() {
    for are_all_low in [false, true] {
        let mut disks = Disks::new(|config| config);
        for _ in 0..30 {
            disks.put().unwrap();
        }
        // The log's files take what the next snapshot would need, and that snapshot never ends.
        let leader = disks.cluster.leader();
        for at in (0..3).filter(|at| are_all_low || *at == leader) {
            let report = LogSyncReport { disk_bytes: 2_000_000, ..LogSyncReport::default() };
            disks.cluster.step(at, ReplicaInput::Durable(report));
            disks.free[at] = 70_000;
        }

        disks.run_ticks(NOTICE_TICKS + GRACE_TICKS);
        let expected = if are_all_low { Err(Refusal::Busy) } else { Ok(()) };
        assert_eq!((disks.cluster.leader() == leader, disks.put()), (are_all_low, expected));
        if are_all_low {
            disks.run_ticks(FREEING_TICKS + NOTICE_TICKS);
            assert_eq!(disks.named_by_put(), [0, 1, 2]);
        }
    }
}

/// Members of release 0.7.0 report a low disk whenever they merge.
#[test]
fn followers_that_are_low_but_not_impaired_get_the_time_for_a_merge_of_the_map() {
    let mut disks =
        Disks::new(|config| ReplicaConfig { max_raft_state: None, log_bytes_max: u64::MAX, ..config });
    let [leader, first, second] = disks.roles();
    let value = Bytes::from(vec![7; 900_000]);
    for key in 0..2 {
        disks.write(Command::Put { key: format!("large {key}").into(), value: value.clone() }).unwrap();
    }

    let low = MemberTableReport { is_low_on_space: true, disk_space: Some(1 << 30), ..Default::default() };
    for at in [first, second] {
        disks.send_note(at, leader, PeerNote::Tables(low));
    }
    disks.run_ticks(GRACE_TICKS + FREEING_TICKS + 10);
    assert_eq!(disks.put(), Err(Refusal::Busy));
    disks.run_ticks(20);
    assert_eq!(disks.named_by_put(), sorted(vec![first, second]));
}

#[test]
fn a_map_in_memory_takes_its_snapshot_early_on_a_low_disk_but_not_on_a_full_one() {
    for (free, is_taken) in [(DISK_BYTES, false), (70_000, true), (0, false)] {
        let mut disks = Disks::new(|config| config);
        for _ in 0..30 {
            disks.put().unwrap();
        }
        let [_, follower, _] = disks.roles();
        disks.free[follower] = free;
        disks.run_ticks(NOTICE_TICKS);
        let jobs = &disks.cluster.nodes[follower].1.jobs;
        assert_eq!(
            jobs.iter().any(|job| matches!(job, BackgroundJob::WriteSnapshot { .. })),
            is_taken,
            "{free}"
        );
    }
}

#[test]
fn a_follower_without_room_for_its_first_table_stops_applying_before_its_memory_ends() {
    let mut disks = Disks::new(|config| {
        let tables = TableSizeLimits::for_memory(Some(120_000));
        ReplicaConfig { tables: TableSizeLimits { follows_memory: false, ..tables }, ..config }
    });
    let [_, follower, _] = disks.roles();
    disks.free[follower] = 0;
    disks.run_ticks(NOTICE_TICKS);
    for _ in 0..25 {
        disks.put().unwrap();
        disks.run_ticks(1);
    }
    assert!(disks.cluster.nodes[follower].0.map().footprint() > 25_000, "the map has outgrown the memory");
    disks.run_ticks(10);
    assert!(disks.cluster.nodes[follower].0.map().frozen().is_some());
}
