//! The rules by which members come and go, walked at random: eight disks of five nodes, as little of each as
//! the rules speak of, and thousands of short worlds. `Configuration` and `Configurations` are the product's; so what they
//! allow and how they count is judged here before anything else runs on it.
//!
//! No term may have two leaders, and no committed entry may be cut or be another one elsewhere. Left alone at
//! any moment, where majorities are left, somebody must be elected and end a change that was under way. And
//! each rule is needed: without it, a world breaks.
//!
//! ```sh
//! RAFTMAP_SEED=17 cargo slow --test models members_change -- --nocapture     # tells one world's story
//! RAFTMAP_SEEDS=100000 cargo slow --test models                             # more worlds, and rules that are seldom missed
//! ```

#![allow(
    clippy::panic,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::print_stdout,
    reason = "all of this is a test, also what stands outside of #[test] functions"
)]

mod changes;
mod disk;
mod elections;
mod entries;
mod rest;
mod rules;
mod starts;
mod world;

use rules::Rule::{self, *};
use world::{Fault, World};

/// Worlds of each kind, unless `RAFTMAP_SEEDS` says more.
const WORLDS: u64 = 3_000;

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap_or_else(|_| panic!("{name} is a number")))
}

fn worlds() -> u64 {
    let worlds = number("RAFTMAP_SEEDS").unwrap_or(WORLDS);
    assert!(worlds > 0, "no seed, no test");
    worlds
}

/// The first world that breaks a promise without these rules, and which.
fn first_broken(worlds: u64, fault: Fault, without: &'static [Rule]) -> Option<(u64, String)> {
    (0..worlds).find_map(|seed| Some((seed, World::new(seed, fault, without).run().err()?)))
}

#[track_caller]
fn all_hold(test: &str, fault: Fault) {
    if let Some(seed) = number("RAFTMAP_SEED") {
        let mut world = World::new(seed, fault, &[]);
        world.story = Some(Vec::new());
        let end = world.run();
        println!("{}", world.story.unwrap_or_default().join("\n"));
        return assert_eq!(end, Ok(()));
    }
    if let Some((seed, broken)) = first_broken(worlds(), fault, &[]) {
        panic!("{broken}\nits story: RAFTMAP_SEED={seed} cargo slow --test models {test} -- --nocapture");
    }
}

#[test]
fn members_change() {
    all_hold("members_change", Fault::Loss);
}

#[test]
fn disks_forget() {
    all_hold("disks_forget", Fault::Forgetting);
}

/// What nobody may do without, and within how many worlds that shows.
const NEEDED: &[(Fault, &[Rule], u64)] = &[
    (Fault::Loss, &[OutgoingCount], 1_500),
    (Fault::Loss, &[AnswersCountByDisk], 500),
    (Fault::Loss, &[VotesGoToDisks, VotersCampaign, NamedAreSentTo], 10_000),
    (Fault::Loss, &[LearnersStayBehind], 10_000),
    (Fault::Loss, &[JointSteps, OwnTermFirst], 50),
    (Fault::Loss, &[NewestCommittedFirst], 200),
    (Fault::Loss, &[JointCommittedFirst], 1_500),
    (Fault::Loss, &[NobodyRemovesItself], 1_000),
    (Fault::Loss, &[CutConfigurationsGo], 400),
    (Fault::Loss, &[EmptyIsSilent], 1_500),
    (Fault::Loss, &[FilledWithDisks], 1_000),
    (Fault::Loss, &[EmptiedIsAnother], 50),
    (Fault::Loss, &[RetiredStaysOut], 3_000),
    (Fault::Forgetting, &[StartupCheck], 50),
    (Fault::Forgetting, &[SilentUntilCalled], 15_000),
    (Fault::Forgetting, &[HighestTermTaken], 1_000),
    (Fault::Forgetting, &[LongestLogKept], 100),
];

#[test]
fn every_rule_is_needed() {
    let worlds = worlds();
    let mut missed = Vec::new();
    for (fault, without, within) in NEEDED.iter().filter(|(.., within)| *within <= worlds) {
        match first_broken(*within, *fault, without) {
            Some((seed, broken)) => println!("without {without:?} world {seed} breaks: {broken}"),
            None => missed.push(format!("without {without:?} nothing breaks in {within} worlds")),
        }
    }
    assert!(missed.is_empty(), "{missed:#?}");
}
