//! 2D: snapshots compact the log and keep it within its bound, and lagging members catch up by snapshot.

use raftmap::storage::types::frame_len;
use raftmap::wire::client::Refusal;

use super::cluster::{ELECTION_TIMEOUT, Lab, LabBuilder, millis};
use super::seeds::for_each_seed;

/// The log bound: about ten commands, which is the course's interval between snapshots.
const LOG_BOUND: u64 = 1_000;
/// The limit on the size of Raft state, in bytes.
const LOG_MAX: u64 = 2_000;
/// The size at which a member accepts no more commands. It keeps an eighth of the limit for one entry with several commands.
const LOG_FULL: u64 = LOG_MAX - LOG_MAX / 8;
/// The bytes that a test command takes in the log. The next constant is the same for a new leader's no-op.
const COMMAND_FRAME_BYTES: u64 = frame_len(48);
const NO_OP_FRAME_BYTES: u64 = frame_len(1);
const ROUNDS: usize = 30;

/// The fault that one member suffers in each round.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MemberFault {
    None,
    Disconnect,
    Crash,
}

fn builder_with_log_bound(seed: u64) -> LabBuilder {
    LabBuilder::new(seed, 3).max_raft_state(LOG_BOUND)
}

impl Lab {
    /// Proposes 5 to 14 commands, about enough for a snapshot. Returns the number accepted and the number proposed.
    fn submit_some_commands(&mut self, node_index: usize) -> (usize, usize) {
        let count = self.rng.between(5, 14) as usize;
        let taken = (0..count).filter(|_| {
            // The commands come faster than a snapshot is written, and may fill the log.
            self.becomes_true_within(ELECTION_TIMEOUT, |lab| {
                lab.status(node_index).is_some_and(|status| status.raft_state_bytes < LOG_FULL)
            });
            let taken = self.start(node_index).is_some();
            self.assert_log_within_bound();
            taken
        });
        (taken.count(), count)
    }

    /// Checks every running member now. Below the limit, a command is accepted whole. At the limit, leaders and followers
    /// accept only the no-op of each new leader. A log grows only at its end, so above the limit there is less than one
    /// command, and the no-ops after it.
    #[track_caller]
    fn assert_log_within_bound(&self) {
        for (at, status) in self.member_indexes().filter_map(|at| Some((at, self.status(at)?))) {
            let (bytes, no_ops) = (status.raft_state_bytes, self.no_ops_at_the_end(at));
            let most = LOG_MAX + COMMAND_FRAME_BYTES + no_ops * NO_OP_FRAME_BYTES;
            assert!(bytes < most, "{bytes} bytes of Raft state on {at}, less than {most} are allowed");
        }
    }

    /// Asserts that every running member is below [`LOG_MAX`] within an election timeout, whatever a command or a no-op added.
    #[track_caller]
    fn assert_log_bound_at_round_end(&mut self) {
        let below = self.becomes_true_within(ELECTION_TIMEOUT, |lab| lab.raft_state_bytes() < LOG_MAX);
        let bytes = self.raft_state_bytes();
        assert!(
            below,
            "{bytes} bytes of Raft state {ELECTION_TIMEOUT:?} after the round, {LOG_MAX} are too many"
        );
    }

    /// The no-ops of new leaders after the last command in this member's log. Each is the first entry of its term.
    fn no_ops_at_the_end(&self, node_index: usize) -> u64 {
        let log = &self.world.nodes[node_index].shadow.log;
        let last = log.entries.last();
        let from_the_end = std::iter::successors(last, |index| (index.0 > 1).then(|| index.prev()));
        from_the_end.take_while(|index| log.term_at(*index) != log.term_at(index.prev())).count() as u64
    }

    fn snapshots_taken(&self) -> u64 {
        self.mark_count("a snapshot was recorded in the log")
    }

    fn snapshots_sent(&self) -> u64 {
        self.mark_count("a snapshot was delivered")
    }
}

/// Thirty rounds: a victim fails, every third time the leader; the current leader gets commands; the victim returns.
fn run_snapshot_rounds(plan: LabBuilder, harm: MemberFault) {
    let mut lab = plan.start();
    lab.commit_command_with_retries(3);
    let mut leader = lab.expect_one_leader();
    for round in 0..ROUNDS {
        let victim = if round % 3 == 1 { leader } else { lab.member_after(leader, 1) };
        match harm {
            MemberFault::None => {}
            MemberFault::Disconnect => lab.disconnect(victim),
            MemberFault::Crash => lab.crash(victim),
        }
        let there = if harm == MemberFault::None { 3 } else { 2 };
        if harm != MemberFault::None {
            lab.commit_command_with_retries(there);
        }
        leader = lab.expect_one_leader();
        let (taken, count) = lab.submit_some_commands(leader);
        assert_eq!(taken, count, "round {round}: of {count} commands {taken} were taken");
        lab.commit_command_with_retries(there);
        if harm != MemberFault::None && round % 3 == 2 {
            // After a member has been silent for this long, the leader stops keeping compacted entries for it.
            lab.run_for(3 * ELECTION_TIMEOUT);
        }
        match harm {
            MemberFault::None => {}
            MemberFault::Disconnect => lab.connect(victim),
            MemberFault::Crash => lab.restart(victim),
        }
        lab.commit_command_with_retries(3);
        lab.assert_log_bound_at_round_end();
        leader = lab.expect_one_leader();
    }
    assert!(lab.snapshots_taken() >= 3, "hardly anything was cut");
    match harm {
        MemberFault::None => {
            assert_eq!(lab.world.transfers.begun, 0, "a snapshot was sent although no member lagged")
        }
        MemberFault::Disconnect | MemberFault::Crash => {
            assert!(lab.snapshots_sent() > 0, "no member caught up by snapshot")
        }
    }
    lab.converge_and_check();
}

#[test]
fn snapshot_basic_2d_snapshots_keep_the_log_within_its_bound() {
    // A follower with a slow snapshot may fill its log and leave out entries, which the leader compacts meanwhile. Without the
    // in-memory tail, the leader would then have to send a snapshot although there was no fault.
    for_each_seed("snapshot_basic_2d_snapshots_keep_the_log_within_its_bound", |seed| {
        run_snapshot_rounds(builder_with_log_bound(seed).with_production_log_tail(), MemberFault::None)
    });
}

#[test]
fn snapshot_install_2d_a_disconnected_member_catches_up_by_snapshot() {
    for_each_seed("snapshot_install_2d_a_disconnected_member_catches_up_by_snapshot", |seed| {
        run_snapshot_rounds(builder_with_log_bound(seed), MemberFault::Disconnect)
    });
}

#[test]
fn snapshot_install_unreliable_2d_a_disconnected_member_catches_up_despite_message_loss() {
    for_each_seed(
        "snapshot_install_unreliable_2d_a_disconnected_member_catches_up_despite_message_loss",
        |seed| run_snapshot_rounds(builder_with_log_bound(seed).unreliable(), MemberFault::Disconnect),
    );
}

#[test]
fn snapshot_install_crash_2d_a_crashed_member_catches_up_by_snapshot() {
    for_each_seed("snapshot_install_crash_2d_a_crashed_member_catches_up_by_snapshot", |seed| {
        run_snapshot_rounds(builder_with_log_bound(seed), MemberFault::Crash)
    });
}

#[test]
fn snapshot_install_un_crash_2d_a_crashed_member_catches_up_despite_message_loss() {
    for_each_seed("snapshot_install_un_crash_2d_a_crashed_member_catches_up_despite_message_loss", |seed| {
        run_snapshot_rounds(builder_with_log_bound(seed).unreliable(), MemberFault::Crash)
    });
}

#[test]
fn snapshot_all_crash_2d_all_members_restart_from_their_snapshots() {
    for_each_seed("snapshot_all_crash_2d_all_members_restart_from_their_snapshots", |seed| {
        // Half of the seeds use the unreliable network, because versions of the course's test have used either network.
        let plan = if seed % 2 == 0 {
            builder_with_log_bound(seed)
        } else {
            builder_with_log_bound(seed).unreliable()
        };
        let mut lab = plan.start();
        lab.commit_command_with_retries(3);
        for _ in 0..5 {
            let count = lab.rng.between(5, 14) as usize;
            lab.commit_commands(count, 3);
            lab.commit_command_with_retries(3);
            let before = lab.longest_applied_tokens();
            lab.crash_all();
            lab.restart_all();
            lab.commit_command_with_retries(3);
            for (at, after) in lab.applied_tokens_by_member() {
                assert!(after.starts_with(&before), "{at} executed {after}, and before the crash {before}");
            }
            lab.assert_log_bound_at_round_end();
        }
        assert!(lab.snapshots_taken() >= 3, "hardly anything was cut");
        lab.converge_and_check();
    });
}

/// A member that restarts from a snapshot must still have it after its next write.
#[test]
fn snapshot_init_2d_a_member_keeps_its_snapshot_over_two_restarts() {
    for_each_seed("snapshot_init_2d_a_member_keeps_its_snapshot_over_two_restarts", |seed| {
        let mut lab = builder_with_log_bound(seed).start();
        lab.commit_command_with_retries(3);
        lab.commit_commands(11, 3);
        assert!(lab.snapshots_taken() >= 3, "each member cut its log once");
        for _ in 0..2 {
            lab.crash_all();
            lab.restart_all();
            lab.commit_command_with_retries(3);
        }
        assert_eq!(lab.committed_count(), 14);
        lab.converge_and_check();
    });
}

/// This test is not from the course. Commands arrive faster than a snapshot can be written, so the leader must refuse them at the
/// log's limit, not before, and accept commands again later.
#[test]
fn snapshot_rush_2d_writes_that_outpace_snapshots_wait_at_the_log_limit() {
    const BURST_COMMANDS: usize = 100;
    for_each_seed("snapshot_rush_2d_writes_that_outpace_snapshots_wait_at_the_log_limit", |seed| {
        let mut lab = builder_with_log_bound(seed).start();
        lab.commit_command_with_retries(3);
        let leader = lab.expect_one_leader();
        let mut requests = Vec::new();
        for _ in 0..BURST_COMMANDS {
            let sequence = lab.next_sequence();
            requests.push(lab.submit_command(leader, sequence, Lab::append_command(sequence)).request);
        }
        let mut most = 0;
        for _ in 0..BURST_COMMANDS {
            lab.run_for(millis(1) / 10);
            lab.assert_log_within_bound();
            most = most.max(lab.raft_state_bytes());
        }
        let busy = |request: &u64| {
            lab.world
                .observer
                .as_ref()
                .and_then(|tap| tap.responses.get(request))
                .is_some_and(|it| it.body == Err(Refusal::Busy))
        };
        let refused = requests.iter().filter(|request| busy(request)).count();
        assert!(most >= LOG_FULL && refused > 0, "{refused} commands were refused at {most} bytes");
        lab.commit_command_with_retries(3);
        lab.converge_and_check();
    });
}
