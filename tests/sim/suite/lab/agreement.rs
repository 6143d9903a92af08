//! 2B: commands commit only with a majority and with few messages, and members that were disconnected catch up.

use bytes::Bytes;
use raftmap::kv::Command;
use raftmap::raft::entry::BYTES_PER_LOG_INDEX_MIN;
use raftmap::settings::Timing;
use raftmap_sim::script_observer::Traffic;

use super::cluster::{ELECTION_TIMEOUT, Lab, LabBuilder, millis};
use super::seeds::for_each_seed;

/// How long a test waits to see whether a command commits.
const NO_COMMIT_WINDOW: std::time::Duration = millis(2_000);
/// The time that a leader gets to append submitted commands to its log.
const APPEND_TIME: std::time::Duration = millis(20);
/// The bytes allowed for a message, without its entries. While indexes are small, a heartbeat has 8 and an append 18.
const MESSAGE_OVERHEAD_BYTES: u64 = 16;
/// The further bytes allowed for the startup check of one member by another: a request and a greeting, with their random ids.
const STARTUP_CHECK_BYTES: u64 = 96;
/// The bytes of an entry on the wire besides its key and value: position, checksum, log time, session, sequence
/// number, kinds and lengths.
const ENTRY_OVERHEAD_BYTES: u64 = 36;
/// The bytes of a test command's key and value, such as `commands` and `12;`.
const COMMAND_BYTES: u64 = 8 + 3;

/// The traffic between two readings.
fn traffic_between(before: Traffic, now: Traffic) -> Traffic {
    Traffic {
        requests: now.requests - before.requests,
        replies: now.replies - before.replies,
        append_rejections: now.append_rejections - before.append_rejections,
        bytes: now.bytes - before.bytes,
    }
}

fn message_count(reported: Traffic) -> u64 {
    reported.requests + reported.replies
}

impl Lab {
    /// Gives an isolated leader a command, which must become command number `place` in its log and must not commit.
    #[track_caller]
    fn propose_without_quorum(&mut self, leader: usize, place: u64) {
        let ticket = self.start(leader).expect("it still takes itself for the leader");
        let at = self.log_index_of(leader, ticket.sequence);
        assert_eq!(at, Some(place), "the command's place in the leader's log");
        self.run_for(NO_COMMIT_WINDOW);
        assert_eq!(self.commit_position(ticket.sequence), None, "agreed on without a majority");
    }

    /// Counts from the start of the test, because a shorter interval could include a reply without its request.
    #[track_caller]
    fn assert_no_more_replies_than_requests(&mut self) {
        let all = self.traffic();
        assert!(all.replies <= all.requests, "more replies than requests: {all:?}");
    }

    /// Asserts that only `holders` have `commands` in their logs, right after the first `behind` commands, and
    /// that none is committed.
    #[track_caller]
    fn uncommitted_commands_held(&mut self, commands: &[u64], behind: u64, holders: [usize; 2]) {
        for (command, expected) in commands.iter().zip(behind + 1..) {
            for at in self.member_indexes() {
                let place = self.log_index_of(at, *command);
                let expected = holders.contains(&at).then_some(expected);
                assert_eq!(place, expected, "command {command}'s place in {at}'s log, {holders:?} have it");
            }
            assert_eq!(self.commit_position(*command), None, "agreed on without a majority");
        }
    }

    /// Proposes `count` commands to this member without waiting.
    fn propose_many(&mut self, node_index: usize, count: usize) -> Vec<u64> {
        (0..count)
            .map(|_| {
                let sequence = self.next_sequence();
                self.submit_command(node_index, sequence, Self::append_command(sequence));
                sequence
            })
            .collect()
    }
}

#[test]
fn basic_agree_2b_three_members_commit_each_command() {
    for_each_seed("basic_agree_2b_three_members_commit_each_command", |seed| {
        let mut lab = LabBuilder::new(seed, 3).start();
        for place in 1..=3 {
            assert_eq!(lab.committed_count(), place - 1, "a command committed before it was submitted");
            assert_eq!(lab.commit_command(3), place);
        }
        assert_eq!(lab.committed_count(), 3);
        lab.converge_and_check();
    });
}

#[test]
fn rpc_bytes_2b_each_command_is_sent_to_each_follower_once() {
    const VALUE_BYTES: usize = 5_000;
    const COMMANDS: u64 = 10;
    for_each_seed("rpc_bytes_2b_each_command_is_sent_to_each_follower_once", |seed| {
        let mut lab = LabBuilder::new(seed, 3).start();
        lab.commit_command(3);
        let (before, begun) = (lab.traffic(), lab.world.now);
        for at in 0..COMMANDS {
            let value = Bytes::from(vec![b'a' + at as u8; VALUE_BYTES]);
            let sequence = lab.next_sequence();
            lab.submit_until_committed(sequence, Command::Put { key: "large".into(), value }, 3, false);
        }
        let reported = traffic_between(before, lab.traffic());
        // Each command goes to two followers. The course allows three copies, plus 50,000 bytes.
        let payload = COMMANDS * VALUE_BYTES as u64;
        assert!(reported.bytes <= 3 * payload + 50_000, "{reported:?}");
        assert!(reported.bytes >= 2 * payload, "{reported:?} cannot have carried it");
        // A stricter bound than the course's: each command is sent once to each follower, with little overhead.
        let once = 2 * COMMANDS * (VALUE_BYTES as u64 + ENTRY_OVERHEAD_BYTES);
        assert!(
            reported.bytes <= once + message_count(reported) * MESSAGE_OVERHEAD_BYTES,
            "{reported:?} for {payload} bytes to two members"
        );
        // Each follower gets two requests per command, the append and the new commit index, plus heartbeats.
        let heartbeats = (lab.world.now - begun).div_duration_f64(Timing::default().heartbeat) as u64 + 1;
        assert!(reported.requests <= 2 * (2 * COMMANDS + heartbeats), "{reported:?} for {COMMANDS} commands");
        lab.assert_no_more_replies_than_requests();
        lab.converge_and_check();
    });
}

#[test]
fn follower_failure_2b_commits_continue_without_one_follower_and_stop_without_both() {
    for_each_seed(
        "follower_failure_2b_commits_continue_without_one_follower_and_stop_without_both",
        |seed| {
            let mut lab = LabBuilder::new(seed, 3).start();
            lab.commit_command(3);
            let leader = lab.expect_one_leader();
            lab.disconnect(lab.member_after(leader, 1));
            assert_eq!(lab.commit_command(2), 2);
            lab.run_for(ELECTION_TIMEOUT);
            assert_eq!(lab.commit_command(2), 3);

            let leader = lab.expect_one_leader();
            lab.disconnect(lab.member_after(leader, 1));
            lab.disconnect(lab.member_after(leader, 2));
            lab.propose_without_quorum(leader, 4);
            lab.converge_and_check();
        },
    );
}

#[test]
fn leader_failure_2b_commits_continue_without_one_leader_and_stop_without_two() {
    for_each_seed("leader_failure_2b_commits_continue_without_one_leader_and_stop_without_two", |seed| {
        let mut lab = LabBuilder::new(seed, 3).start();
        lab.commit_command(3);
        let first = lab.expect_one_leader();
        lab.disconnect(first);
        assert_eq!(lab.commit_command(2), 2);
        lab.run_for(ELECTION_TIMEOUT);
        assert_eq!(lab.commit_command(2), 3);

        let second = lab.expect_one_leader();
        lab.disconnect(second);
        let sequences: Vec<u64> = lab.member_indexes().flat_map(|at| lab.propose_many(at, 1)).collect();
        lab.run_for(APPEND_TIME);
        assert_eq!(
            lab.log_index_of(second, sequences[second]),
            Some(4),
            "an isolated leader still accepts commands"
        );
        lab.run_for(NO_COMMIT_WINDOW);
        for sequence in sequences {
            assert_eq!(lab.commit_position(sequence), None, "agreed on without a majority");
        }
        lab.converge_and_check();
    });
}

#[test]
fn fail_agree_2b_a_reconnected_follower_catches_up() {
    for_each_seed("fail_agree_2b_a_reconnected_follower_catches_up", |seed| {
        let mut lab = LabBuilder::new(seed, 3).start();
        lab.commit_command(3);
        let leader = lab.expect_one_leader();
        lab.disconnect(lab.member_after(leader, 1));
        lab.commit_command(2);
        lab.commit_command(2);
        lab.run_for(ELECTION_TIMEOUT);
        lab.commit_command(2);
        lab.commit_command(2);

        lab.connect_all();
        lab.commit_command_with_retries(3);
        lab.run_for(ELECTION_TIMEOUT);
        lab.commit_command_with_retries(3);
        assert_eq!(lab.committed_count(), 7);
        lab.converge_and_check();
    });
}

#[test]
fn fail_no_agree_2b_nothing_commits_without_a_majority() {
    for_each_seed("fail_no_agree_2b_nothing_commits_without_a_majority", |seed| {
        let mut lab = LabBuilder::new(seed, 5).start();
        lab.commit_command(5);
        let leader = lab.expect_one_leader();
        (1..=3).for_each(|steps| lab.disconnect(lab.member_after(leader, steps)));
        lab.propose_without_quorum(leader, 2);

        lab.connect_all();
        // The majority may have elected another leader meanwhile, which may have discarded the uncommitted command.
        let leader = lab.expect_one_leader();
        let ticket = lab.start(leader).expect("it leads");
        let place = lab.log_index_of(leader, ticket.sequence);
        assert!(matches!(place, Some(2 | 3)), "at {place:?}");
        lab.commit_command_with_retries(5);
        lab.converge_and_check();
    });
}

#[test]
fn concurrent_starts_2b_concurrent_commands_all_commit_in_one_term() {
    const COMMANDS: usize = 5;
    for_each_seed("concurrent_starts_2b_concurrent_commands_all_commit_in_one_term", |seed| {
        let mut lab = LabBuilder::new(seed, 3).start();
        lab.open_session();
        for _ in 0..5 {
            let leader = lab.expect_one_leader();
            let term = lab.expect_one_term();
            let sequences = lab.propose_many(leader, COMMANDS);
            let all = lab.becomes_true_within(NO_COMMIT_WINDOW, |lab| {
                sequences.iter().all(|sequence| lab.members_that_applied(*sequence) == 3)
            });
            if lab.expect_one_term() != term {
                lab.run_for(ELECTION_TIMEOUT * 3);
                continue;
            }
            assert!(all, "one term, and not all are agreed on");
            assert_eq!(lab.committed_count(), COMMANDS as u64, "each has a place of its own");
            lab.converge_and_check();
            return;
        }
        panic!("the term changed in five tries of five");
    });
}

#[test]
fn rejoin_2b_a_rejoining_leader_discards_its_uncommitted_entries() {
    for_each_seed("rejoin_2b_a_rejoining_leader_discards_its_uncommitted_entries", |seed| {
        let mut lab = LabBuilder::new(seed, 3).start();
        lab.commit_command(3);
        let first = lab.expect_one_leader();
        lab.disconnect(first);
        let dropped = lab.propose_many(first, 3);
        lab.run_for(APPEND_TIME);
        assert_eq!(
            lab.log_index_of(first, dropped[2]),
            Some(4),
            "the old leader holds entries that will never commit"
        );
        lab.commit_command(2);

        let second = lab.expect_one_leader();
        lab.disconnect(second);
        lab.connect(first);
        lab.commit_command_with_retries(2);

        lab.connect_all();
        lab.commit_command_with_retries(3);
        assert!(
            dropped.into_iter().all(|sequence| lab.commit_position(sequence).is_none()),
            "dropped, and agreed on"
        );
        assert_eq!(lab.committed_count(), 4);
        lab.converge_and_check();
    });
}

#[test]
fn backup_2b_long_conflicting_logs_are_repaired_with_few_rejections() {
    const COMMANDS: usize = 50;
    /// The bound on rejected appends, for four members that share few terms with the leader and lack fifty entries or more.
    const REFUSALS_MAX: u64 = 20;
    for_each_seed("backup_2b_long_conflicting_logs_are_repaired_with_few_rejections", |seed| {
        let mut lab = LabBuilder::new(seed, 5).start();
        lab.commit_command(5);
        // The leader and one follower collect entries that cannot commit.
        let first = lab.expect_one_leader();
        (2..=4).for_each(|steps| lab.disconnect(lab.member_after(first, steps)));
        let mut vain = lab.propose_many(first, COMMANDS);
        lab.run_for(ELECTION_TIMEOUT / 2);
        lab.uncommitted_commands_held(&vain, 1, [first, lab.member_after(first, 1)]);
        lab.disconnect(first);
        lab.disconnect(lab.member_after(first, 1));

        // The other three members commit as many commands.
        (2..=4).for_each(|steps| lab.connect(lab.member_after(first, steps)));
        lab.commit_commands(COMMANDS, 3);

        // Among those three, the leader and one follower collect entries that cannot commit.
        let second = lab.expect_one_leader();
        let other =
            (2..=4).map(|steps| lab.member_after(first, steps)).find(|at| *at != second).expect("three");
        lab.disconnect(other);
        let more = lab.propose_many(second, COMMANDS);
        lab.run_for(ELECTION_TIMEOUT / 2);
        let follower =
            (2..=4).map(|steps| lab.member_after(first, steps)).find(|at| ![second, other].contains(at));
        lab.uncommitted_commands_held(&more, 1 + COMMANDS as u64, [second, follower.expect("three")]);
        vain.extend(more);

        // The first leader, its follower and the member `other` commit as many commands again.
        lab.member_indexes().for_each(|at| lab.disconnect(at));
        [first, lab.member_after(first, 1), other].into_iter().for_each(|at| lab.connect(at));
        lab.commit_commands(COMMANDS, 3);

        lab.connect_all();
        let rejoined = lab.world.now;
        lab.commit_command_with_retries(5);
        // The leader must back up by a term per rejection, not by an entry. The count covers the whole test, because the leader
        // has been repairing the logs that lag most since its election.
        let (took, refusals) = (lab.world.now - rejoined, lab.traffic().append_rejections);
        assert!(took < ELECTION_TIMEOUT, "{took:?} to catch up");
        assert!((1..REFUSALS_MAX).contains(&refusals), "{refusals} refusals to catch up");
        assert_eq!(lab.committed_count(), 2 * COMMANDS as u64 + 2);
        assert!(
            vain.into_iter().all(|sequence| lab.commit_position(sequence).is_none()),
            "dropped, and agreed on"
        );
        lab.converge_and_check();
    });
}

#[test]
fn count_2b_elections_commits_and_idling_need_few_messages() {
    const COMMANDS: usize = 10;
    for_each_seed("count_2b_elections_commits_and_idling_need_few_messages", |seed| {
        let mut lab = LabBuilder::new(seed, 3).start();
        let elected = lab.becomes_true_within(ELECTION_TIMEOUT * 5, |lab| {
            lab.member_indexes().any(|at| lab.is_leader(at))
        });
        assert!(elected);
        let first = lab.traffic();
        assert!((1..=30).contains(&first.requests), "{first:?} for a first election");
        lab.assert_no_more_replies_than_requests();
        assert!(
            first.bytes <= message_count(first) * MESSAGE_OVERHEAD_BYTES + 3 * 2 * STARTUP_CHECK_BYTES,
            "{first:?} for a first election"
        );

        lab.open_session();
        let leader = lab.expect_one_leader();
        let before = lab.traffic();
        let sequences = lab.propose_many(leader, COMMANDS + 2);
        let agreed = lab.becomes_true_within(NO_COMMIT_WINDOW, |lab| {
            sequences.iter().all(|sequence| lab.members_that_applied(*sequence) == 3)
        });
        let reported = traffic_between(before, lab.traffic());
        assert!(agreed && lab.is_leader(leader), "not agreed on in one term");
        assert!(
            reported.requests <= (COMMANDS as u64 + 1 + 3) * 3,
            "{reported:?} for {COMMANDS} commands and two"
        );
        lab.assert_no_more_replies_than_requests();
        // Commands that share an entry are padded.
        let each = (COMMAND_BYTES + ENTRY_OVERHEAD_BYTES).max(BYTES_PER_LOG_INDEX_MIN as u64);
        let once = 2 * (COMMANDS as u64 + 2) * each;
        assert!(
            reported.bytes <= once + message_count(reported) * MESSAGE_OVERHEAD_BYTES,
            "{reported:?} for {COMMANDS} commands and two"
        );

        let before = lab.traffic();
        lab.run_for(millis(1_000));
        let reported = traffic_between(before, lab.traffic());
        assert!(reported.requests <= 60, "{reported:?} in an idle second");
        lab.assert_no_more_replies_than_requests();
        assert!(
            reported.bytes <= message_count(reported) * MESSAGE_OVERHEAD_BYTES,
            "{reported:?} in an idle second"
        );
        lab.converge_and_check();
    });
}
