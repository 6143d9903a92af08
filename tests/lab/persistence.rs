//! 2C: acknowledged state survives crashes of one member and of all, on reliable and unreliable networks. A crash is a kill, or
//! a power cut that keeps an arbitrary part of the unsynced data.

use std::cell::RefCell;
use std::collections::BTreeMap;

use raftmap_sim::net::End;

use crate::cluster::{ELECTION, Lab, Plan, millis};
use crate::commands::Ticket;
use crate::seeds::each_seed;

/// Steps of the long stories.
const ITERATIONS: usize = 1_000;

/// The events of one long test.
#[derive(Clone, Copy, Debug)]
struct Churned {
    elections: u64,
    /// Logs whose end was cut off for another leader's entries.
    truncated: u64,
    /// Commands, those that opened and ended the story not counted.
    agreed: u64,
    /// Messages by a later one.
    overtaken: u64,
}

impl Churned {
    fn reaches(self, least: Self) -> bool {
        self.elections >= least.elections
            && self.truncated >= least.truncated
            && self.agreed >= least.agreed
            && self.overtaken >= least.overtaken
    }
}

/// The events of all seeds. One seed may be uneventful, but not four.
#[derive(Default)]
struct AllChurned(RefCell<Vec<Churned>>);

impl AllChurned {
    /// In one more seed.
    #[track_caller]
    fn add(&self, churned: Churned, least: Churned) {
        assert!(churned.reaches(least), "{churned:?} shows nothing");
        self.0.borrow_mut().push(churned);
    }

    /// So much under each seed on average.
    #[track_caller]
    fn mean_is(self, least: Churned) {
        let all = self.0.into_inner();
        let mean = |of: fn(&Churned) -> u64| all.iter().map(of).sum::<u64>() / all.len() as u64;
        let mean = Churned {
            elections: mean(|it| it.elections),
            truncated: mean(|it| it.truncated),
            agreed: mean(|it| it.agreed),
            overtaken: mean(|it| it.overtaken),
        };
        assert!(
            all.len() < 4 || mean.reaches(least),
            "{mean:?} under each of {} seeds shows too little",
            all.len()
        );
    }
}

impl Lab {
    /// Half a second now and then, mostly hardly anything.
    fn run_a_little(&mut self) {
        let most = if self.dice.below(10) == 0 { 500_000 } else { 12_000 };
        let time = self.dice.below(most);
        self.run(millis(time) / 1_000);
    }

    fn churned(&mut self) -> Churned {
        // The opening command came before all of it.
        let agreed = self.agreed_len() - 1;
        let overtaken = self.mark("a message overtook another");
        Churned {
            elections: self.world.watch.elections,
            truncated: self.mark("a log was truncated"),
            agreed,
            overtaken,
        }
    }

    /// Cuts about two thirds of the leader's outgoing links.
    fn narrow_leader(&mut self) {
        let Some(leader) = self.all().find(|at| self.leads(*at)) else { return };
        let others: Vec<usize> = self.all().filter(|at| *at != leader && self.dice.below(3) > 0).collect();
        self.cut_only(others.into_iter().map(|at| (End::Node(leader), End::Node(at))).collect());
    }

    /// Submits one command to every running member, and returns its sequence number.
    fn start_everywhere(&mut self) -> u64 {
        let sequence = self.number();
        let members: Vec<usize> = self.all().collect();
        for at in members {
            let _taken_or_not = self.propose(at, sequence, Self::token(sequence));
        }
        sequence
    }

    /// Proposes a command to every running member, and returns the last member that accepted it.
    fn start_somewhere(&mut self) -> Option<(usize, Ticket)> {
        let members: Vec<usize> = self.all().collect();
        members.into_iter().filter_map(|at| Some((at, self.start(at)?))).last()
    }
}

#[test]
fn persist1_2c_committed_entries_survive_crashes_and_restarts() {
    each_seed("persist1_2c_committed_entries_survive_crashes_and_restarts", |seed| {
        let mut lab = Plan::new(seed, 3).start();
        lab.agree_at_last(3);
        lab.crash_all();
        lab.restart_all();
        lab.agree_at_last(3);

        let leader = lab.one_leader();
        lab.crash(leader);
        lab.restart(leader);
        lab.agree_at_last(3);

        let leader = lab.one_leader();
        lab.crash(leader);
        lab.agree_at_last(2);
        lab.restart(leader);
        let caught_up = lab.within(ELECTION * 5, |lab| lab.executed_on(4) == 3);
        assert!(caught_up, "the fourth command is not everywhere");

        let follower = lab.one_leader();
        let follower = lab.next(follower, 1);
        lab.crash(follower);
        lab.agree_at_last(2);
        lab.restart(follower);
        lab.agree_at_last(3);
        assert_eq!(lab.agreed_len(), 6);
        lab.finish();
    });
}

#[test]
fn persist2_2c_committed_entries_survive_crashes_during_partitions() {
    each_seed("persist2_2c_committed_entries_survive_crashes_during_partitions", |seed| {
        let mut lab = Plan::new(seed, 5).start();
        for _ in 0..5 {
            lab.agree_at_last(5);
            let leader = lab.one_leader();
            let around: Vec<usize> = (0..5).map(|steps| lab.next(leader, steps)).collect();
            around[1..=2].iter().for_each(|at| lab.crash(*at));
            lab.agree_at_last(3);
            [0, 3, 4].into_iter().for_each(|steps| lab.crash(around[steps]));

            around[1..=2].iter().for_each(|at| lab.restart(*at));
            lab.run(ELECTION);
            lab.no_leader();
            lab.restart(around[3]);
            lab.agree_at_last(3);
            [0, 4].into_iter().for_each(|steps| lab.restart(around[steps]));
        }
        lab.agree_at_last(5);
        lab.finish();
    });
}

#[test]
fn persist3_2c_a_restarted_follower_passes_its_entries_to_a_lagging_member() {
    each_seed("persist3_2c_a_restarted_follower_passes_its_entries_to_a_lagging_member", |seed| {
        let mut lab = Plan::new(seed, 3).start();
        lab.agree_at_last(3);
        let leader = lab.one_leader();
        let (follower, away) = (lab.next(leader, 1), lab.next(leader, 2));
        lab.disconnect(away);
        lab.agree_at_last(2);

        lab.crash(leader);
        lab.crash(follower);
        lab.connect(away);
        lab.restart(leader);
        lab.agree_at_last(2);
        lab.restart(follower);
        lab.agree_at_last(3);
        assert_eq!(lab.agreed_len(), 4);
        lab.finish();
    });
}

/// Entries of an earlier term that lie on a majority are not agreed on for that alone (Raft paper, Figure 8).
///
/// Here a leader does not reach every member. Otherwise each command would be on a majority before its leader can crash, and
/// the situation would never arise.
#[test]
fn figure_8_2c_an_entry_of_an_earlier_term_is_not_committed_by_counting_replicas() {
    let all = AllChurned::default();
    each_seed("figure_8_2c_an_entry_of_an_earlier_term_is_not_committed_by_counting_replicas", |seed| {
        let mut lab = Plan::new(seed, 5).start();
        lab.agree_at_last(1);
        for _ in 0..ITERATIONS {
            lab.narrow_leader();
            let leader = lab.start_somewhere();
            lab.run_a_little();
            if let Some((leader, _)) = leader {
                lab.crash(leader);
            }
            lab.connect_all();
            let at = lab.dice.place(5);
            if lab.running() < 3 && !lab.runs(at) {
                lab.restart(at);
            }
        }
        all.add(lab.churned(), Churned { elections: 30, truncated: 1, agreed: 15, overtaken: 0 });
        lab.down().into_iter().for_each(|at| lab.restart(at));
        lab.agree_at_last(5);
        lab.finish();
    });
    all.mean_is(Churned { elections: 45, truncated: 10, agreed: 30, overtaken: 0 });
}

/// Four of each round's commands are submitted to all members without waiting. Those that the network lost are retried at the
/// end, with the same sequence numbers.
#[test]
fn unreliable_agree_2c_every_command_commits_despite_message_loss() {
    const ROUNDS: usize = 49;
    each_seed("unreliable_agree_2c_every_command_commits_despite_message_loss", |seed| {
        let mut lab = Plan::new(seed, 5).unreliable().start();
        let mut sequences = Vec::new();
        for _ in 0..ROUNDS {
            lab.open_session();
            for _ in 0..4 {
                sequences.push(lab.start_everywhere());
            }
            lab.agree_at_last(1);
        }
        lab.calm_network();
        for sequence in sequences {
            if lab.executed_on(sequence) < 5 {
                lab.agree_on(sequence, Lab::token(sequence), 5, true);
            }
        }
        lab.agree_at_last(5);
        assert_eq!(lab.executed_most().split_terminator(';').count(), 5 * ROUNDS + 1, "commands");
        lab.finish();
    });
}

/// As Figure 8 with links that are cut, messages that are lost, and, later on, replies that come seconds
/// late.
#[test]
fn figure_8_unreliable_2c_logs_agree_despite_leader_changes_and_late_messages() {
    let all = AllChurned::default();
    each_seed("figure_8_unreliable_2c_logs_agree_despite_leader_changes_and_late_messages", |seed| {
        let mut lab = Plan::new(seed, 5).unreliable().start();
        lab.agree_at_last(1);
        for iteration in 0..ITERATIONS {
            if iteration == 200 {
                lab.reorder_replies();
            }
            let leader = lab.start_somewhere();
            lab.run_a_little();
            if let Some((leader, _)) = leader
                && lab.dice.below(2) == 0
            {
                lab.disconnect(leader);
            }
            let at = lab.dice.place(5);
            if lab.connected_len() < 3 && !lab.is_connected(at) {
                lab.connect(at);
            }
        }
        all.add(lab.churned(), Churned { elections: 3, truncated: 0, agreed: 1, overtaken: 10 });
        lab.connect_all();
        lab.agree_at_last(5);
        lab.finish();
    });
    all.mean_is(Churned { elections: 6, truncated: 3, agreed: 6, overtaken: 20 });
}

/// A command that a churn client is waiting for.
struct Noted {
    sequence: u64,
    /// Looks that are left, at these times.
    looks: Vec<std::time::Duration>,
}

/// Three clients put in what they like and note what they see agreed on, while members come and go.
fn churn(seed: u64, plan: Plan) {
    let mut lab = plan.start();
    lab.open_session();
    let (mut waiting, mut noted): (Vec<Noted>, Vec<u64>) = (Vec::new(), Vec::new());
    for _ in 0..20 {
        if lab.dice.permille(200) {
            let at = lab.dice.place(5);
            lab.disconnect(at);
        }
        if lab.dice.permille(500) {
            let at = lab.dice.place(5);
            if lab.runs(at) {
                lab.connect(at);
            } else {
                lab.restart(at);
            }
        }
        if lab.dice.permille(200) {
            let at = lab.dice.place(5);
            lab.crash(at);
        }
        let until = lab.world.now + millis(700);
        while lab.world.now < until {
            // Three clients, each with one command at a time.
            while waiting.len() < 3 {
                let sequence = lab.start_somewhere().map(|(_, ticket)| ticket.sequence);
                let now = lab.world.now;
                // Without a leader they look all the same, and pause by that.
                let sequence = sequence.unwrap_or(0);
                let looks =
                    [10, 30, 80, 180, 380].into_iter().rev().map(|after| now + millis(after)).collect();
                waiting.push(Noted { sequence, looks });
            }
            lab.run(millis(5));
            waiting.retain_mut(|command| {
                if command.looks.last().is_none_or(|at| *at > lab.world.now) {
                    return !command.looks.is_empty();
                }
                command.looks.pop();
                let seen = lab.executed_on(command.sequence) > 0;
                noted.extend(seen.then_some(command.sequence));
                !seen && !command.looks.is_empty()
            });
        }
    }
    lab.run(ELECTION);
    lab.calm_network();
    lab.down().into_iter().for_each(|at| lab.restart(at));
    lab.connect_all();
    lab.agree_at_last(5);
    assert!(noted.len() > 50, "seed {seed}: {} commands were seen, which shows nothing", noted.len());
    for (at, value) in lab.executed() {
        let mut times: BTreeMap<&str, usize> = BTreeMap::new();
        value.split_terminator(';').for_each(|token| *times.entry(token).or_default() += 1);
        for sequence in &noted {
            let times = times.get(sequence.to_string().as_str()).copied().unwrap_or(0);
            assert_eq!(times, 1, "command {sequence} was seen agreed on; so often {at} executed it");
        }
    }
    lab.finish();
}

#[test]
fn reliable_churn_2c_committed_commands_survive_random_crashes_and_disconnects() {
    each_seed("reliable_churn_2c_committed_commands_survive_random_crashes_and_disconnects", |seed| {
        churn(seed, Plan::new(seed, 5))
    });
}

#[test]
fn unreliable_churn_2c_committed_commands_survive_crashes_disconnects_and_message_loss() {
    each_seed(
        "unreliable_churn_2c_committed_commands_survive_crashes_disconnects_and_message_loss",
        |seed| churn(seed, Plan::new(seed, 5).unreliable()),
    );
}
