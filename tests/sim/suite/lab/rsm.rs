//! 4A and 4C: the layer between Raft and the service. A submitted command gets one response: its own result, or that it was
//! lost. The service is a counter: the length of a value to which every increment appends one byte.

use std::time::Duration;

use bytes::Bytes;
use raftmap::kv::{Command, Reply};
use raftmap::wire::client::{Refusal, ResponseBody};
use raftmap_sim::history::{RecordedCallKind, RecordedOutcome};

use super::cluster::{ELECTION_TIMEOUT, Lab, LabBuilder, millis};
use super::commands::SubmittedCommand;
use super::seeds::for_each_seed;

const COUNTER: &[u8] = b"counter";
/// The time limit for an increment to complete, and for the members' counters to show it.
const DONE_MAX: Duration = millis(10_000);

/// The response to a submitted command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SubmitOutcome {
    Pending,
    /// The command was applied, and left the counter at this value.
    Count(u64),
    /// The outcome is unknown: the command may or may not be applied.
    Lost,
    /// The command was refused, and will not be applied.
    Refused,
}

/// The command that adds one to the counter.
fn increment() -> Command {
    Command::Append { key: Bytes::from_static(COUNTER), value: Bytes::from_static(b"+") }
}

/// A command that leaves the counter unchanged.
fn no_op() -> Command {
    Command::Append { key: Bytes::from_static(b"no-op"), value: Bytes::new() }
}

impl Lab {
    fn outcome_of(&mut self, ticket: SubmittedCommand) -> SubmitOutcome {
        match self.observer().responses.get(&ticket.request).map(|response| &response.body) {
            None => SubmitOutcome::Pending,
            Some(Ok(ResponseBody::Written { reply: Reply::Append { length, .. }, .. })) => {
                SubmitOutcome::Count(*length)
            }
            Some(Ok(other)) => panic!("an answer to something else: {other:?}"),
            Some(Err(Refusal::Lost)) => SubmitOutcome::Lost,
            Some(Err(Refusal::NotLeader { .. } | Refusal::Busy | Refusal::Stopping)) => {
                SubmitOutcome::Refused
            }
            Some(Err(other)) => panic!("refused: {other:?}"),
        }
    }

    /// The counter of each running member.
    fn counters(&self) -> Vec<u64> {
        let processes = self.world.nodes.iter().filter_map(|node| node.process.as_ref());
        processes
            .map(|process| {
                process.replica.map().get(COUNTER).unwrap().map_or(0, |found| found.value.len() as u64)
            })
            .collect()
    }

    /// Waits up to [`DONE_MAX`] until `members` members have the counter at `count`. No counter may be higher.
    #[track_caller]
    fn expect_counter_on(&mut self, count: u64, members: usize) {
        let showing = |lab: &Self| lab.counters().into_iter().filter(|it| *it == count).count();
        let all = self.becomes_true_within(DONE_MAX, |lab| showing(lab) == members);
        assert!(all, "the counters are {:?}, {members} should show {count}", self.counters());
        assert!(self.counters().iter().all(|it| *it <= count), "{:?}, the count is {count}", self.counters());
    }

    /// Retries an increment under one sequence number until it is applied, and returns the counter's new value.
    #[track_caller]
    fn increment(&mut self) -> u64 {
        self.open_session();
        let sequence = self.next_sequence();
        let until = self.world.now + DONE_MAX;
        while self.world.now < until {
            let members: Vec<usize> = self.member_indexes().filter(|at| self.is_connected(*at)).collect();
            let taken = members.into_iter().find_map(|at| self.propose(at, sequence, increment()));
            let Some(ticket) = taken else {
                self.run_for(millis(20));
                continue;
            };
            self.becomes_true_within(ELECTION_TIMEOUT * 2, |lab| {
                lab.outcome_of(ticket) != SubmitOutcome::Pending
            });
            if let SubmitOutcome::Count(count) = self.outcome_of(ticket) {
                return count;
            }
        }
        panic!("an increment is not done after {DONE_MAX:?}");
    }

    /// Increments the counter from 0 to `count`, and checks the result of each increment.
    #[track_caller]
    fn increment_to(&mut self, count: u64) {
        for expected in 1..=count {
            assert_eq!(self.increment(), expected, "the running count");
        }
    }

    /// Submits `command` `count` times, each under a new sequence number, without waiting.
    fn submit_many(&mut self, node_index: usize, count: usize, command: &Command) -> Vec<SubmittedCommand> {
        (0..count)
            .map(|_| {
                let sequence = self.next_sequence();
                self.submit_command(node_index, sequence, command.clone())
            })
            .collect()
    }

    /// Stops all members with a hundred commands in flight. Each gets a response in the millisecond between the stop request
    /// and the exit. The course allows eleven seconds.
    #[track_caller]
    fn stop_all_under_load(&mut self, leader: usize) -> Vec<SubmittedCommand> {
        let last = |lab: &Self| lab.status(leader).expect("runs").last.index;
        let before = last(self);
        let mut waiting = self.submit_many(leader, 50, &no_op());
        // Run only until the commands are in the leader's log, because fast disks would commit them within a millisecond.
        for _ in 0..100 {
            if last(self) > before {
                break;
            }
            self.run_for(millis(1) / 100);
        }
        waiting.extend(self.submit_many(leader, 50, &no_op()));
        self.stop_all();
        let reported: Vec<SubmitOutcome> = waiting.iter().map(|ticket| self.outcome_of(*ticket)).collect();
        assert!(!reported.contains(&SubmitOutcome::Pending), "a request got no response: {reported:?}");
        assert!(reported.contains(&SubmitOutcome::Lost), "nothing was on its way: {reported:?}");
        waiting
    }
}

#[test]
fn basic_4a_each_increment_is_applied_on_every_member() {
    for_each_seed("basic_4a_each_increment_is_applied_on_every_member", |seed| {
        let mut lab = LabBuilder::new(seed, 3).start();
        for count in 1..=10 {
            assert_eq!(lab.increment(), count);
            lab.expect_counter_on(count, 3);
        }
        lab.converge_and_check();
    });
}

#[test]
fn concurrent_4a_concurrent_increments_are_all_applied_once() {
    const COUNT: usize = 50;
    for_each_seed("concurrent_4a_concurrent_increments_are_all_applied_once", |seed| {
        let mut lab = LabBuilder::new(seed, 3).start();
        lab.open_session();
        let leader = lab.expect_one_leader();
        let tickets = lab.submit_many(leader, COUNT, &increment());
        lab.expect_counter_on(COUNT as u64, 3);
        let mut reported: Vec<SubmitOutcome> =
            tickets.into_iter().map(|ticket| lab.outcome_of(ticket)).collect();
        let expected: Vec<SubmitOutcome> = (1..=COUNT as u64).map(SubmitOutcome::Count).collect();
        reported.sort_by_key(|reported| if let SubmitOutcome::Count(count) = reported { *count } else { 0 });
        assert_eq!(reported, expected, "each its own");
        lab.converge_and_check();
    });
}

#[test]
fn leader_failure_4a_increments_continue_after_the_leader_is_disconnected() {
    for_each_seed("leader_failure_4a_increments_continue_after_the_leader_is_disconnected", |seed| {
        let mut lab = LabBuilder::new(seed, 3).start();
        assert_eq!(lab.increment(), 1);
        lab.expect_counter_on(1, 3);
        let leader = lab.expect_one_leader();
        lab.disconnect(leader);
        assert_eq!(lab.increment(), 2);
        lab.expect_counter_on(2, 2);
        lab.connect(leader);
        lab.expect_counter_on(2, 3);
        lab.converge_and_check();
    });
}

/// Commands to a leader without a majority are not applied, and each gets a response when it steps down.
#[test]
fn leader_partition_4a_a_leader_without_a_majority_applies_no_command() {
    const COUNT: usize = 100;
    for_each_seed("leader_partition_4a_a_leader_without_a_majority_applies_no_command", |seed| {
        let mut lab = LabBuilder::new(seed, 3).start();
        assert_eq!(lab.increment(), 1);
        lab.expect_counter_on(1, 3);
        let leader = lab.expect_one_leader();
        lab.disconnect(leader);
        let asked = lab.submit_many(leader, COUNT, &increment());
        lab.run_for(millis(20));
        for (ticket, place) in asked.iter().zip(2..) {
            let found = lab.log_index_of(leader, ticket.sequence);
            assert_eq!(found, Some(place), "accepted by an isolated leader");
        }
        lab.run_for(ELECTION_TIMEOUT);
        for ticket in &asked {
            let reported = lab.outcome_of(*ticket);
            // The leader steps down after an election timeout, which must not count as success.
            assert!(
                matches!(reported, SubmitOutcome::Pending | SubmitOutcome::Lost),
                "{reported:?} without a majority"
            );
        }
        assert_eq!(lab.increment(), 2);
        lab.connect(leader);
        lab.run_for(ELECTION_TIMEOUT);
        for ticket in asked {
            // The command was in a log, so it must not be reported as not done.
            assert_eq!(lab.outcome_of(ticket), SubmitOutcome::Lost, "a second after the network was whole");
        }
        lab.expect_counter_on(2, 3);
        lab.converge_and_check();
    });
}

/// The previous test, through a clerk. No call ends while the clerk reaches only the isolated leader, and all calls succeed once
/// the partition heals.
#[test]
fn leader_partition_clerk_4a_client_calls_complete_only_after_the_partition_heals() {
    const COUNT: usize = 100;
    for_each_seed("leader_partition_clerk_4a_client_calls_complete_only_after_the_partition_heals", |seed| {
        let mut lab = LabBuilder::new(seed, 3).with_clients(1).start();
        let append = |at: usize| RecordedCallKind::Append { token: format!("{at};") };
        lab.run_client_call(0, "log", append(0));
        let leader = lab.expect_one_leader();
        lab.partition_with_clients(&[leader], &[&[leader]]);
        // The appends go to 25 keys, because the linearizability search would not finish for a hundred concurrent appends to one.
        let key = |at: usize| format!("log-{}", at % 25);
        let calls: Vec<usize> =
            (1..=COUNT).map(|at| lab.world.issue_scripted_call(0, &key(at), append(at))).collect();
        lab.run_for(ELECTION_TIMEOUT);
        assert!(
            calls.iter().all(|call| lab.call_outcome(*call) == RecordedOutcome::Unknown),
            "a call ended without a majority"
        );
        lab.connect_all();
        let ended = lab.becomes_true_within(ELECTION_TIMEOUT, |lab| {
            calls.iter().all(|call| lab.call_outcome(*call) != RecordedOutcome::Unknown)
        });
        assert!(ended, "a call has not ended");
        assert!(calls.iter().all(|call| matches!(lab.call_outcome(*call), RecordedOutcome::Written { .. })));
        lab.converge_and_check();
    });
}

/// Returns three members that have counted to `count`, were all restarted, and have counted one further.
fn count_up_and_restart_all(seed: u64, count: u64) -> Lab {
    let mut lab = LabBuilder::new(seed, 3).start();
    lab.increment_to(count);
    lab.expect_counter_on(count, 3);
    lab.crash_all();
    lab.run_for(ELECTION_TIMEOUT);
    lab.restart_all();
    assert_eq!(lab.increment(), count + 1);
    lab.expect_counter_on(count + 1, 3);
    lab
}

#[test]
fn restart_replay_4a_a_restart_replays_the_log_to_the_same_state() {
    for_each_seed("restart_replay_4a_a_restart_replays_the_log_to_the_same_state", |seed| {
        count_up_and_restart_all(seed, 100).converge_and_check();
    });
}

#[test]
fn shutdown_4a_a_shutdown_under_load_ends_every_waiting_request() {
    for_each_seed("shutdown_4a_a_shutdown_under_load_ends_every_waiting_request", |seed| {
        let mut lab = LabBuilder::new(seed, 3).start();
        lab.open_session();
        let leader = lab.expect_one_leader();
        lab.stop_all_under_load(leader);
        lab.converge_and_check();
    });
}

/// Entries from before and after the restart have the same indexes.
#[test]
fn restart_submit_4a_requests_from_before_a_restart_are_not_confused_with_later_requests() {
    const COUNT: u64 = 100;
    for_each_seed(
        "restart_submit_4a_requests_from_before_a_restart_are_not_confused_with_later_requests",
        |seed| {
            let mut lab = count_up_and_restart_all(seed, COUNT);

            let leader = lab.expect_one_leader();
            let waiting = lab.stop_all_under_load(leader);
            let reported: Vec<SubmitOutcome> = waiting.iter().map(|ticket| lab.outcome_of(*ticket)).collect();
            lab.restart_all();
            assert_eq!(lab.increment(), COUNT + 2);
            lab.expect_counter_on(COUNT + 2, 3);
            let later: Vec<SubmitOutcome> = waiting.iter().map(|ticket| lab.outcome_of(*ticket)).collect();
            assert_eq!(reported, later, "told once");
            lab.converge_and_check();
        },
    );
}

#[test]
fn snapshot_4c_a_counter_survives_log_compaction_and_a_restart() {
    const COUNT: u64 = 100;
    const LOG_BOUND: u64 = 1_000;
    for_each_seed("snapshot_4c_a_counter_survives_log_compaction_and_a_restart", |seed| {
        let mut lab = LabBuilder::new(seed, 3).max_raft_state(LOG_BOUND).start();
        lab.increment_to(COUNT);
        lab.expect_counter_on(COUNT, 3);
        let bytes = lab.raft_state_bytes();
        assert!(bytes <= 2 * LOG_BOUND, "{bytes} bytes of Raft state, bound {LOG_BOUND}");
        lab.crash_all();
        lab.restart_all();
        for at in lab.member_indexes() {
            let status = lab.status(at).expect("runs");
            assert!(status.snapshot.0 > 0, "{at} did not begin with a snapshot");
        }
        assert_eq!(lab.increment(), COUNT + 1);
        lab.expect_counter_on(COUNT + 1, 3);
        lab.converge_and_check();
    });
}
