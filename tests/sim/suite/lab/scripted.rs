//! 3A and 3B: the tests that follow a script of their own, instead of the shared workload.

use std::time::Duration;

use raftmap_sim::history::{RecordedCallKind, RecordedOutcome};

use super::cluster::{ELECTION_TIMEOUT, Lab, LabBuilder, millis};
use super::seeds::for_each_seed;

/// The log bound of the course's tests, which is also the smallest that raftmap accepts.
const LOG_BOUND: u64 = 1_000;
/// The course's bound on the mean latency: a third of its heartbeat interval. Ours is 50 ms, so a leader that commits only on
/// heartbeats is too slow here as well.
const OPERATION_MAX: Duration = Duration::from_micros(33_300);
/// The most bytes that a snapshot with one small pair and one session may take, besides the list of members.
const SNAPSHOT_MAX: u64 = 500;

impl Lab {
    #[track_caller]
    fn assert_raft_state_bounded(&self) {
        let bytes = self.raft_state_bytes();
        assert!(bytes <= 8 * LOG_BOUND, "{bytes} bytes of Raft state, bound {LOG_BOUND}");
    }
}

fn check_write_latency(plan: LabBuilder) {
    const COUNT: u32 = 1_000;
    let mut lab = plan.with_clients(1).start();
    let key = "key";
    lab.run_client_call(0, key, RecordedCallKind::Read);
    let begun = lab.world.now;
    let mut value = String::new();
    for at in 0..COUNT {
        let token = format!("{at};");
        value.push_str(&token);
        let end = lab.run_client_call(0, key, RecordedCallKind::Append { token });
        assert!(matches!(end, RecordedOutcome::Written { .. }), "{end:?}");
    }
    let each = (lab.world.now - begun) / COUNT;
    lab.assert_client_reads(0, key, &value);
    assert!(each <= OPERATION_MAX, "{each:?} an operation");
    // A stricter bound than the course's: a write needs two round trips and two syncs, each under 4 ms here, and no tick.
    assert!(each <= millis(10), "{each:?} an operation");
    lab.converge_and_check();
}

#[test]
fn speed_3a_writes_commit_faster_than_the_heartbeat_interval() {
    for_each_seed("speed_3a_writes_commit_faster_than_the_heartbeat_interval", |seed| {
        check_write_latency(LabBuilder::new(seed, 3))
    });
}

#[test]
fn speed_3b_writes_commit_faster_than_the_heartbeat_interval_with_snapshots() {
    for_each_seed("speed_3b_writes_commit_faster_than_the_heartbeat_interval_with_snapshots", |seed| {
        check_write_latency(LabBuilder::new(seed, 3).max_raft_state(LOG_BOUND))
    });
}

#[test]
fn unreliable_one_key_3a_concurrent_appends_apply_once_despite_message_loss() {
    const CLERKS: usize = 5;
    const APPENDS: usize = 10;
    for_each_seed("unreliable_one_key_3a_concurrent_appends_apply_once_despite_message_loss", |seed| {
        let mut lab = LabBuilder::new(seed, 3).unreliable().with_clients(CLERKS).start();
        let mut calls: Vec<Vec<usize>> = vec![Vec::new(); CLERKS];
        // The clerks run concurrently, and each makes one append at a time.
        let done = lab.becomes_true_within(millis(60_000), |lab| {
            for (clerk, calls) in calls.iter_mut().enumerate() {
                let idle =
                    calls.last().is_none_or(|call| lab.call_outcome(*call) != RecordedOutcome::Unknown);
                if idle && calls.len() < APPENDS {
                    let token = format!("{clerk}.{};", calls.len());
                    calls.push(lab.world.issue_scripted_call(
                        clerk,
                        "key",
                        RecordedCallKind::Append { token },
                    ));
                }
            }
            let ended = |call: &usize| matches!(lab.call_outcome(*call), RecordedOutcome::Written { .. });
            calls.iter().all(|calls| calls.len() == APPENDS && calls.iter().all(ended))
        });
        assert!(done, "appends are missing");
        let RecordedOutcome::Read { found: Some((_, value)), .. } =
            lab.run_client_call(0, "key", RecordedCallKind::Read)
        else {
            panic!("nothing is there");
        };
        assert_eq!(value.split_inclusive(';').count(), CLERKS * APPENDS, "each once: {value}");
        for clerk in 0..CLERKS {
            let prefix = format!("{clerk}.");
            let own: Vec<&str> = value.split_inclusive(';').filter(|it| it.starts_with(&prefix)).collect();
            let expected: Vec<String> = (0..APPENDS).map(|at| format!("{clerk}.{at};")).collect();
            assert_eq!(own, expected, "in its order");
        }
        lab.converge_and_check();
    });
}

/// The minority's pending calls complete once the partition heals.
#[test]
fn one_partition_3a_the_majority_progresses_and_the_minority_waits_for_healing() {
    for_each_seed("one_partition_3a_the_majority_progresses_and_the_minority_waits_for_healing", |seed| {
        // Half of the seeds use the unreliable network, because versions of the course's test have used either network.
        let plan = LabBuilder::new(seed, 5).with_clients(4);
        let plan = if seed % 2 == 0 { plan } else { plan.unreliable() };
        let mut lab = plan.start();
        lab.put_as_client(0, "1", "13");
        let leader = lab.expect_one_leader();
        let minority = [leader, lab.member_after(leader, 1)];
        let majority: Vec<usize> = lab.member_indexes().filter(|at| !minority.contains(at)).collect();
        lab.partition_with_clients(&minority, &[&majority, &majority, &minority, &minority]);

        lab.put_as_client(1, "1", "14");
        lab.assert_client_reads(1, "1", "14");

        let put = lab.world.issue_scripted_call(2, "1", RecordedCallKind::Put { value: "15".into() });
        let get = lab.world.issue_scripted_call(3, "1", RecordedCallKind::Read);
        lab.run_for(millis(1_000));
        assert_eq!(
            (lab.call_outcome(put), lab.call_outcome(get)),
            (RecordedOutcome::Unknown, RecordedOutcome::Unknown),
            "answered without a majority"
        );

        lab.assert_client_reads(1, "1", "14");
        lab.put_as_client(1, "1", "16");
        lab.assert_client_reads(1, "1", "16");
        assert_eq!(
            (lab.call_outcome(put), lab.call_outcome(get)),
            (RecordedOutcome::Unknown, RecordedOutcome::Unknown),
            "answered without a majority"
        );

        lab.connect_all();
        lab.run_for(ELECTION_TIMEOUT);
        let both = lab.becomes_true_within(millis(3_000), |lab| {
            [put, get].iter().all(|call| lab.call_outcome(*call) != RecordedOutcome::Unknown)
        });
        assert!(both, "the put ended as {:?}, the get as {:?}", lab.call_outcome(put), lab.call_outcome(get));
        assert!(
            matches!(lab.call_outcome(put), RecordedOutcome::Written { .. }),
            "{:?}",
            lab.call_outcome(put)
        );
        let RecordedOutcome::Read { found: Some((_, value)), .. } = lab.call_outcome(get) else {
            panic!("{:?}", lab.call_outcome(get))
        };
        assert!(["15", "16"].contains(&value.as_str()), "read {value} when 16 had been written");
        lab.assert_client_reads(0, "1", "15");
        lab.converge_and_check();
    });
}

/// The partitioned member misses entries that the others compact.
#[test]
fn snapshot_rpc_3b_a_partitioned_member_catches_up_by_snapshot_and_serves() {
    for_each_seed("snapshot_rpc_3b_a_partitioned_member_catches_up_by_snapshot_and_serves", |seed| {
        let mut lab = LabBuilder::new(seed, 3).max_raft_state(LOG_BOUND).with_clients(1).start();
        lab.put_as_client(0, "a", "A");
        lab.assert_client_reads(0, "a", "A");

        lab.partition_with_clients(&[2], &[&[0, 1]]);
        for at in 0..50 {
            lab.put_as_client(0, &at.to_string(), &at.to_string());
        }
        lab.run_for(ELECTION_TIMEOUT);
        lab.put_as_client(0, "b", "B");
        lab.assert_raft_state_bounded();

        lab.partition_with_clients(&[1], &[&[0, 2]]);
        lab.put_as_client(0, "c", "C");
        lab.put_as_client(0, "d", "D");
        for (key, value) in [("a", "A"), ("b", "B"), ("1", "1"), ("49", "49")] {
            lab.assert_client_reads(0, key, value);
        }
        assert!(lab.mark_count("a snapshot was delivered") > 0, "the third one needs a snapshot");

        lab.connect_all();
        lab.put_as_client(0, "e", "E");
        for (key, value) in [("c", "C"), ("e", "E"), ("1", "1")] {
            lab.assert_client_reads(0, key, value);
        }
        lab.converge_and_check();
    });
}

#[test]
fn snapshot_size_3b_a_snapshot_holds_no_overwritten_values() {
    for_each_seed("snapshot_size_3b_a_snapshot_holds_no_overwritten_values", |seed| {
        let mut lab = LabBuilder::new(seed, 3).max_raft_state(LOG_BOUND).with_clients(1).start();
        for _ in 0..200 {
            for value in ["0", "1"] {
                lab.put_as_client(0, "x", value);
                lab.assert_client_reads(0, "x", value);
            }
        }
        lab.assert_raft_state_bounded();
        let bytes = lab.largest_snapshot_bytes();
        let configuration = lab.world.checker.committed_configuration().expect("the cluster was founded");
        let most = SNAPSHOT_MAX + configuration.encode().unwrap().len() as u64;
        assert!((1..=most).contains(&bytes), "a snapshot of {bytes} bytes for one pair");
        lab.converge_and_check();
    });
}
