//! 2C: acknowledged state survives crashes of one member and of all, on reliable and unreliable networks. A crash is a kill, or
//! a power cut that keeps an arbitrary part of the unsynced data.

use std::cell::RefCell;
use std::collections::BTreeMap;

use raftmap_sim::net::LinkEnd;

use super::cluster::{ELECTION_TIMEOUT, Lab, LabBuilder, millis};
use super::commands::SubmittedCommand;
use super::seeds::{for_each_of_seeds, for_each_seed};

/// The number of iterations in each Figure 8 test.
const ITERATIONS: usize = 1_000;

/// The counts that show how much happened in one run of a Figure 8 test.
#[derive(Clone, Copy, Debug)]
struct ChurnCounts {
    elections: u64,
    /// How often a log was truncated in favour of another leader's entries.
    truncated: u64,
    /// Committed commands, without the test's first and last.
    committed: u64,
    /// Messages that were overtaken by a later message.
    overtaken: u64,
}

impl ChurnCounts {
    fn is_at_least(self, least: Self) -> bool {
        self.elections >= least.elections
            && self.truncated >= least.truncated
            && self.committed >= least.committed
            && self.overtaken >= least.overtaken
    }
}

/// The counts of each seed. One seed may be uneventful, but the mean of four or more must not be.
#[derive(Default)]
struct ChurnAcrossSeeds(RefCell<Vec<ChurnCounts>>);

impl ChurnAcrossSeeds {
    /// Records the counts of one seed, which must reach `least`.
    #[track_caller]
    fn add(&self, churned: ChurnCounts, least: ChurnCounts) {
        assert!(churned.is_at_least(least), "{churned:?} shows nothing");
        self.0.borrow_mut().push(churned);
    }

    /// Asserts that the mean counts reach `least`, if at least four seeds ran.
    #[track_caller]
    fn assert_mean_at_least(self, least: ChurnCounts) {
        let all = self.0.into_inner();
        let mean = |of: fn(&ChurnCounts) -> u64| all.iter().map(of).sum::<u64>() / all.len() as u64;
        let mean = ChurnCounts {
            elections: mean(|it| it.elections),
            truncated: mean(|it| it.truncated),
            committed: mean(|it| it.committed),
            overtaken: mean(|it| it.overtaken),
        };
        assert!(
            all.len() < 4 || mean.is_at_least(least),
            "{mean:?} under each of {} seeds shows too little",
            all.len()
        );
    }
}

impl Lab {
    /// Runs for a random time: up to 12 ms, or in one call of ten up to half a second.
    fn run_for_random_time(&mut self) {
        let most = if self.rng.below(10) == 0 { 500_000 } else { 12_000 };
        let time = self.rng.below(most);
        self.run_for(millis(time) / 1_000);
    }

    fn churn_counts(&mut self) -> ChurnCounts {
        // The test's first command was committed before the faults began, and does not count.
        let agreed = self.committed_count() - 1;
        let overtaken = self.mark_count("a message overtook another");
        ChurnCounts {
            elections: self.world.checker.elections,
            truncated: self.mark_count("a log was truncated"),
            committed: agreed,
            overtaken,
        }
    }

    /// Cuts about two thirds of the leader's outgoing links.
    fn cut_some_leader_links(&mut self) {
        let Some(leader) = self.member_indexes().find(|at| self.is_leader(*at)) else { return };
        let others: Vec<usize> =
            self.member_indexes().filter(|at| *at != leader && self.rng.below(3) > 0).collect();
        self.set_cut_links(others.into_iter().map(|at| (LinkEnd::Node(leader), LinkEnd::Node(at))).collect());
    }

    /// Submits one command to every running member, and returns its sequence number.
    fn submit_to_all(&mut self) -> u64 {
        let sequence = self.next_sequence();
        let members: Vec<usize> = self.member_indexes().collect();
        for at in members {
            let _taken_or_not = self.propose(at, sequence, Self::append_command(sequence));
        }
        sequence
    }

    /// Proposes a command to every running member, and returns the last member that accepted it.
    fn propose_to_any_leader(&mut self) -> Option<(usize, SubmittedCommand)> {
        let members: Vec<usize> = self.member_indexes().collect();
        members.into_iter().filter_map(|at| Some((at, self.start(at)?))).last()
    }
}

#[test]
fn persist1_2c_committed_entries_survive_crashes_and_restarts() {
    for_each_seed("persist1_2c_committed_entries_survive_crashes_and_restarts", |seed| {
        let mut lab = LabBuilder::new(seed, 3).start();
        lab.commit_command_with_retries(3);
        lab.crash_all();
        lab.restart_all();
        lab.commit_command_with_retries(3);

        let leader = lab.expect_one_leader();
        lab.crash(leader);
        lab.restart(leader);
        lab.commit_command_with_retries(3);

        let leader = lab.expect_one_leader();
        lab.crash(leader);
        lab.commit_command_with_retries(2);
        lab.restart(leader);
        let caught_up = lab.becomes_true_within(ELECTION_TIMEOUT * 5, |lab| lab.members_that_applied(4) == 3);
        assert!(caught_up, "the fourth command is not everywhere");

        let follower = lab.expect_one_leader();
        let follower = lab.member_after(follower, 1);
        lab.crash(follower);
        lab.commit_command_with_retries(2);
        lab.restart(follower);
        lab.commit_command_with_retries(3);
        assert_eq!(lab.committed_count(), 6);
        lab.converge_and_check();
    });
}

#[test]
fn persist2_2c_committed_entries_survive_crashes_during_partitions() {
    for_each_seed("persist2_2c_committed_entries_survive_crashes_during_partitions", |seed| {
        let mut lab = LabBuilder::new(seed, 5).start();
        for _ in 0..5 {
            lab.commit_command_with_retries(5);
            let leader = lab.expect_one_leader();
            let around: Vec<usize> = (0..5).map(|steps| lab.member_after(leader, steps)).collect();
            around[1..=2].iter().for_each(|at| lab.crash(*at));
            lab.commit_command_with_retries(3);
            [0, 3, 4].into_iter().for_each(|steps| lab.crash(around[steps]));

            around[1..=2].iter().for_each(|at| lab.restart(*at));
            lab.run_for(ELECTION_TIMEOUT);
            lab.assert_no_leader();
            lab.restart(around[3]);
            lab.commit_command_with_retries(3);
            [0, 4].into_iter().for_each(|steps| lab.restart(around[steps]));
        }
        lab.commit_command_with_retries(5);
        lab.converge_and_check();
    });
}

#[test]
fn persist3_2c_a_restarted_follower_passes_its_entries_to_a_lagging_member() {
    for_each_seed("persist3_2c_a_restarted_follower_passes_its_entries_to_a_lagging_member", |seed| {
        let mut lab = LabBuilder::new(seed, 3).start();
        lab.commit_command_with_retries(3);
        let leader = lab.expect_one_leader();
        let (follower, away) = (lab.member_after(leader, 1), lab.member_after(leader, 2));
        lab.disconnect(away);
        lab.commit_command_with_retries(2);

        lab.crash(leader);
        lab.crash(follower);
        lab.connect(away);
        lab.restart(leader);
        lab.commit_command_with_retries(2);
        lab.restart(follower);
        lab.commit_command_with_retries(3);
        assert_eq!(lab.committed_count(), 4);
        lab.converge_and_check();
    });
}

/// An entry of an earlier term is not committed just because a majority stores it (Raft paper, Figure 8).
///
/// Here a leader does not reach every member. Otherwise each command would be on a majority before its leader can crash, and
/// the situation would never arise.
#[test]
fn figure_8_2c_an_entry_of_an_earlier_term_is_not_committed_by_counting_replicas() {
    let all = ChurnAcrossSeeds::default();
    for_each_seed("figure_8_2c_an_entry_of_an_earlier_term_is_not_committed_by_counting_replicas", |seed| {
        let mut lab = LabBuilder::new(seed, 5).start();
        lab.commit_command_with_retries(1);
        // A member that restarts must connect and pass its startup check before it votes, which takes many iterations.
        for _ in 0..5 * ITERATIONS / 2 {
            lab.cut_some_leader_links();
            let leader = lab.propose_to_any_leader();
            lab.run_for_random_time();
            if let Some((leader, _)) = leader {
                lab.crash(leader);
            }
            lab.connect_all();
            let at = lab.rng.index_below(5);
            if lab.running_count() < 3 && !lab.is_running(at) {
                lab.restart(at);
            }
        }
        all.add(lab.churn_counts(), ChurnCounts { elections: 30, truncated: 1, committed: 15, overtaken: 0 });
        lab.stopped_members().into_iter().for_each(|at| lab.restart(at));
        lab.commit_command_with_retries(5);
        lab.converge_and_check();
    });
    all.assert_mean_at_least(ChurnCounts { elections: 45, truncated: 10, committed: 30, overtaken: 0 });
}

/// Four of each round's commands are submitted to all members without waiting. Those that the network lost are retried at the
/// end, with the same sequence numbers.
#[test]
fn unreliable_agree_2c_every_command_commits_despite_message_loss() {
    const ROUNDS: usize = 49;
    for_each_seed("unreliable_agree_2c_every_command_commits_despite_message_loss", |seed| {
        let mut lab = LabBuilder::new(seed, 5).unreliable().start();
        let mut sequences = Vec::new();
        for _ in 0..ROUNDS {
            lab.open_session();
            for _ in 0..4 {
                sequences.push(lab.submit_to_all());
            }
            lab.commit_command_with_retries(1);
        }
        lab.make_network_reliable();
        for sequence in sequences {
            if lab.members_that_applied(sequence) < 5 {
                lab.submit_until_committed(sequence, Lab::append_command(sequence), 5, true);
            }
        }
        lab.commit_command_with_retries(5);
        assert_eq!(lab.longest_applied_tokens().split_terminator(';').count(), 5 * ROUNDS + 1, "commands");
        lab.converge_and_check();
    });
}

/// The Figure 8 test with disconnected leaders, lost messages and, from iteration 200 on, replies that are up to seconds late.
#[test]
fn figure_8_unreliable_2c_logs_agree_despite_leader_changes_and_late_messages() {
    let all = ChurnAcrossSeeds::default();
    // A known bug needs the third seed.
    for_each_of_seeds(
        "figure_8_unreliable_2c_logs_agree_despite_leader_changes_and_late_messages",
        4,
        |seed| {
            let mut lab = LabBuilder::new(seed, 5).unreliable().start();
            lab.commit_command_with_retries(1);
            for iteration in 0..ITERATIONS {
                if iteration == 200 {
                    lab.reorder_replies();
                }
                let leader = lab.propose_to_any_leader();
                lab.run_for_random_time();
                if let Some((leader, _)) = leader
                    && lab.rng.below(2) == 0
                {
                    lab.disconnect(leader);
                }
                let at = lab.rng.index_below(5);
                if lab.connected_count() < 3 && !lab.is_connected(at) {
                    lab.connect(at);
                }
            }
            all.add(
                lab.churn_counts(),
                ChurnCounts { elections: 3, truncated: 0, committed: 1, overtaken: 10 },
            );
            lab.connect_all();
            lab.commit_command_with_retries(5);
            lab.converge_and_check();
        },
    );
    all.assert_mean_at_least(ChurnCounts { elections: 6, truncated: 3, committed: 6, overtaken: 20 });
}

/// A command that a churn client is waiting for.
struct TrackedCommand {
    sequence: u64,
    /// The times at which the client will check whether the command was applied, latest first.
    remaining_checks: Vec<std::time::Duration>,
}

/// Three clients submit commands and note those that they see applied, while members crash, restart and disconnect. In the end,
/// every member must have applied each noted command exactly once.
fn run_churn(seed: u64, plan: LabBuilder) {
    let mut lab = plan.start();
    lab.open_session();
    let (mut waiting, mut noted): (Vec<TrackedCommand>, Vec<u64>) = (Vec::new(), Vec::new());
    for _ in 0..20 {
        if lab.rng.chance_per_mille(200) {
            let at = lab.rng.index_below(5);
            lab.disconnect(at);
        }
        if lab.rng.chance_per_mille(500) {
            let at = lab.rng.index_below(5);
            if lab.is_running(at) {
                lab.connect(at);
            } else {
                lab.restart(at);
            }
        }
        if lab.rng.chance_per_mille(200) {
            let at = lab.rng.index_below(5);
            lab.crash(at);
        }
        let until = lab.world.now + millis(700);
        while lab.world.now < until {
            // Three clients, each with one command at a time.
            while waiting.len() < 3 {
                let sequence = lab.propose_to_any_leader().map(|(_, ticket)| ticket.sequence);
                let now = lab.world.now;
                // If no member accepted the command, the client polls for the unused number 0, which serves as a pause.
                let sequence = sequence.unwrap_or(0);
                let looks =
                    [10, 30, 80, 180, 380].into_iter().rev().map(|after| now + millis(after)).collect();
                waiting.push(TrackedCommand { sequence, remaining_checks: looks });
            }
            lab.run_for(millis(5));
            waiting.retain_mut(|command| {
                if command.remaining_checks.last().is_none_or(|at| *at > lab.world.now) {
                    return !command.remaining_checks.is_empty();
                }
                command.remaining_checks.pop();
                let seen = lab.members_that_applied(command.sequence) > 0;
                noted.extend(seen.then_some(command.sequence));
                !seen && !command.remaining_checks.is_empty()
            });
        }
    }
    lab.run_for(ELECTION_TIMEOUT);
    lab.make_network_reliable();
    lab.stopped_members().into_iter().for_each(|at| lab.restart(at));
    lab.connect_all();
    lab.commit_command_with_retries(5);
    assert!(noted.len() > 50, "seed {seed}: {} commands were seen, which shows nothing", noted.len());
    for (at, value) in lab.applied_tokens_by_member() {
        let mut times: BTreeMap<&str, usize> = BTreeMap::new();
        value.split_terminator(';').for_each(|token| *times.entry(token).or_default() += 1);
        for sequence in &noted {
            let times = times.get(sequence.to_string().as_str()).copied().unwrap_or(0);
            assert_eq!(times, 1, "command {sequence} was seen agreed on; so often {at} executed it");
        }
    }
    lab.converge_and_check();
}

#[test]
fn reliable_churn_2c_committed_commands_survive_random_crashes_and_disconnects() {
    for_each_seed("reliable_churn_2c_committed_commands_survive_random_crashes_and_disconnects", |seed| {
        run_churn(seed, LabBuilder::new(seed, 5))
    });
}

#[test]
fn unreliable_churn_2c_committed_commands_survive_crashes_disconnects_and_message_loss() {
    for_each_seed(
        "unreliable_churn_2c_committed_commands_survive_crashes_disconnects_and_message_loss",
        |seed| run_churn(seed, LabBuilder::new(seed, 5).unreliable()),
    );
}
