//! The fault plan, which decides which faults hit which nodes, when, and for how long.
//!
//! A run consists of *cycles*: faults are injected for a while, and then the cluster is healed and checked. Before each
//! cycle, `run` calls [`FaultPlan::draw_next_cycle`] and passes the resulting [`PlannedFault`]s to the fault injector.
//! This module does no I/O.
//!
//! The plan depends only on the seed, so that a run can be repeated. Changing the order of the random draws in this
//! file therefore changes the meaning of every seed. Only the identity of the leader cannot be planned, so the injector
//! passes it to [`PlannedFault::victims`] when the fault begins.
//!
//! A fault has a *kind*, such as `kill`, and a *variant* of that kind, such as killing the leader. Variants are drawn
//! from a *bag*: a shuffled list of all variants that is refilled only when it is empty. Every variant thus occurs once
//! before any variant repeats.
//!
//! For example, a cycle of 30 s might begin like this. Faults of different kinds may overlap, but those of one kind
//! never do.
//!
//! ```text
//! 0.4 s to 2.4 s   kill leader
//! 1.4 s to 5.0 s   partition lossy   (starts halfway through the kill)
//! 5.6 s to 7.0 s   stop one          (starts after a short calm)
//! ```
//!
//! *Operator mistakes*, scripts that mishandle the nodes, are drawn separately. They have no times, and run before the
//! other faults of a cycle.
//!
//! The plan for `raftmap demo` is different: it has only *periodic kills*, one node at a time at a fixed interval.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use raftmap::net::relay::LinkFaults;
use raftmap::storage::random::SplitMix64;

use super::catalogue::{FaultKind, FaultVariant, OperatorMistake};
use super::streams;
use crate::cli::random::random_stream;

/// The longest duration of any fault.
const FAULT_DURATION_MAX: Duration = Duration::from_secs(10);
/// The longest downtime after a periodic kill, whatever the interval.
const KILLED_NODE_DOWNTIME_MAX: Duration = Duration::from_secs(3);
/// The shortest interval between periodic kills. No node restarts faster, so a shorter interval would only make the
/// plan long.
const KILL_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// The lower end of the range from which a cycle's length is drawn. The length covers only the faults, and not the
/// healing and the checks.
const CYCLE_LENGTH_MIN: Duration = Duration::from_secs(20);
/// The upper end of the range of cycle lengths. The last cycle of a run may be shorter or longer than the range allows.
const CYCLE_LENGTH_MAX: Duration = Duration::from_secs(40);
/// The longest time between a starting node's locking its data directory and a *kill during recovery*, a kill that is
/// meant to interrupt the start.
const UPTIME_BEFORE_RECOVERY_KILL_MAX: Duration = Duration::from_millis(25);
/// The fewest kills during recovery in one fault.
const RECOVERY_KILLS_MIN: u64 = 3;
/// The most kills during recovery in one fault.
const RECOVERY_KILLS_MAX: u64 = 8;

/// One fault of a cycle, with all of its random choices already made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PlannedFault {
    pub(crate) variant: FaultVariant,
    /// The ids of all nodes in random order. The fault takes its victims from the front, and a partition uses the order
    /// to form its groups.
    pub(crate) order: Vec<u64>,
    /// The start time, relative to the start of the cycle.
    pub(crate) at: Duration,
    /// How long the fault lasts before it is undone.
    pub(crate) duration: Duration,
    /// The delay, loss, duplication and reordering to apply to all links. This is the default value, which changes
    /// nothing, unless the fault degrades the network.
    pub(crate) conditions: LinkFaults,
    /// For kills during recovery, how long the node runs after locking its data directory, for each kill. Empty for
    /// other faults.
    pub(crate) uptimes: Vec<Duration>,
    /// Whether this is a periodic kill. A periodic kill waits until there is a leader, and the next kill waits until
    /// the victim has caught up again.
    pub(crate) is_periodic_kill: bool,
}

impl fmt::Display for PlannedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} for {} ms, order {:?}", self.variant, self.duration.as_millis(), self.order)
    }
}

impl PlannedFault {
    /// Returns the nodes that this fault hits, given the current leader. If there is no leader, the first node of
    /// `self.order` stands in for the leader.
    pub(crate) fn victims(&self, leader: Option<u64>) -> Vec<u64> {
        let leader = leader.or(self.order.first().copied());
        let order = self.order.iter().copied();
        let majority = self.order.len() / 2 + 1;

        match self.variant {
            variant if variant.targets_leader() => leader.into_iter().collect(),
            FaultVariant::KillMajority | FaultVariant::StopMajority => order.take(majority).collect(),
            // The leader keeps its space, and must learn of the shortage from its followers.
            FaultVariant::FullMajority => order.filter(|node| Some(*node) != leader).take(majority).collect(),
            FaultVariant::KillAll => order.collect(),
            _ => order.take(1).collect(),
        }
    }

    /// Returns the directed links that this fault cuts, as `(from, to)`, given the current leader. The set is empty for
    /// a fault that cuts no links.
    pub(crate) fn links_to_cut(&self, leader: Option<u64>) -> BTreeSet<(u64, u64)> {
        let victims = self.victims(leader);

        let mut links = BTreeSet::new();
        for &from in &self.order {
            for &to in &self.order {
                if from != to && self.cuts_link(from, to, &victims) {
                    links.insert((from, to));
                }
            }
        }
        links
    }

    /// Returns whether this fault, which hits `victims`, cuts the link from the node `from` to the node `to`.
    ///
    /// For example, with the order `[a, b, c, d, e]`, `Halves` separates `a b` from `c d e`. `Bridge` separates `b c`
    /// from `d e`, and `a` still reaches all of them.
    fn cuts_link(&self, from: u64, to: u64, victims: &[u64]) -> bool {
        let from_position = self.position_of(from);
        let to_position = self.position_of(to);
        let half = self.order.len() / 2;

        match self.variant {
            FaultVariant::Isolate | FaultVariant::IsolateLeader => {
                victims.contains(&from) || victims.contains(&to)
            }
            FaultVariant::MuteLeader => victims.contains(&from),
            FaultVariant::DeafLeader => victims.contains(&to),
            FaultVariant::Halves => (from_position < half) != (to_position < half),
            FaultVariant::Bridge => {
                // The first node is the bridge, and keeps all its links. The others form two sides.
                let avoids_bridge = from_position > 0 && to_position > 0;
                avoids_bridge && (from_position > half) != (to_position > half)
            }
            FaultVariant::Ring => {
                // Only neighbours stay connected. The last node is a neighbour of the first.
                let distance = from_position.abs_diff(to_position);
                distance != 1 && distance != self.order.len() - 1
            }
            _ => false,
        }
    }

    /// Returns the position of `node` in the random order.
    fn position_of(&self, node: u64) -> usize {
        self.order.iter().position(|other| *other == node).unwrap_or(0)
    }
}

/// The generator of a run's faults, one cycle at a time.
#[derive(Clone, Debug)]
pub(crate) struct FaultPlan {
    random: SplitMix64,
    /// The ids of all nodes.
    nodes: Vec<u64>,
    /// The variants that the run injects, apart from operator mistakes.
    variants: Vec<FaultVariant>,
    /// The variants that remain to be drawn before any variant repeats. The next variant is at the end.
    bag: Vec<FaultVariant>,
    /// The timing of the kills, if the plan has only periodic kills.
    kill_schedule: Option<PeriodicKillTiming>,
    /// The source of operator mistakes, if the user has requested them.
    mistakes: Option<OperatorMistakePicker>,
}

/// Draws operator mistakes. They have their own random stream, so that a seed gives the same other faults with and
/// without mistakes.
#[derive(Clone, Debug)]
struct OperatorMistakePicker {
    random: SplitMix64,
    /// The mistakes that remain to be drawn before any mistake repeats. The next mistake is at the end.
    bag: Vec<OperatorMistake>,
}

impl OperatorMistakePicker {
    /// Draws the next mistake, and a random order of `nodes` from which the mistake takes its victims.
    fn next(&mut self, nodes: &[u64]) -> Option<(OperatorMistake, Vec<u64>)> {
        if self.bag.is_empty() {
            self.bag = shuffled(&mut self.random, &OperatorMistake::ALL);
        }

        Some((self.bag.pop()?, shuffled(&mut self.random, nodes)))
    }
}

/// The schedule of periodic kills.
#[derive(Clone, Debug)]
struct PeriodicKillTiming {
    /// The interval between two kills.
    every: Duration,
    /// The time of the next kill, relative to the start of the cycle.
    next: Duration,
}

impl FaultPlan {
    /// Creates a plan that injects faults of the given `kinds` into the nodes with the ids `nodes`.
    pub(crate) fn new(seed: u64, nodes: Vec<u64>, kinds: &BTreeSet<FaultKind>) -> Self {
        let mut variants = FaultVariant::applicable_variants(kinds, nodes.len() as u64);
        variants.retain(|variant| variant.kind() != FaultKind::Operator);

        let picker = OperatorMistakePicker {
            random: random_stream(seed, streams::OPERATOR_MISTAKES),
            bag: Vec::new(),
        };
        let mistakes = kinds.contains(&FaultKind::Operator).then_some(picker);

        let random = random_stream(seed, streams::FAULT_PLAN);
        let mut plan = Self { random, nodes, variants, bag: Vec::new(), kill_schedule: None, mistakes };
        plan.refill_bag();
        plan.start_with_each_kind();
        plan
    }

    /// Moves one variant of each kind to the end of the bag, where it is drawn first. Even a short run then covers all
    /// kinds.
    fn start_with_each_kind(&mut self) {
        let mut first_of_kind = BTreeMap::new();
        for variant in &self.bag {
            first_of_kind.entry(variant.kind()).or_insert(*variant);
        }

        self.bag.retain(|variant| first_of_kind.get(&variant.kind()) != Some(variant));
        self.bag.extend(first_of_kind.into_values());
    }

    /// Creates a plan with only kills, at the interval `every`. At least every other kill hits the leader.
    pub(crate) fn periodic_kills(seed: u64, nodes: Vec<u64>, every: Duration) -> Self {
        let every = every.max(KILL_INTERVAL_MIN);
        Self {
            kill_schedule: Some(PeriodicKillTiming { every, next: every }),
            ..Self::new(seed, nodes, &BTreeSet::new())
        }
    }

    /// Returns whether operator mistakes are the only faults of this plan.
    pub(crate) fn has_only_mistakes(&self) -> bool {
        self.mistakes.is_some() && self.variants.is_empty()
    }

    /// Draws the operator mistakes that start the next cycle, each with a random order of the nodes.
    ///
    /// A cycle has one mistake, or every mistake if the plan has no other faults. The list is empty if no mistakes were
    /// requested.
    pub(crate) fn next_mistakes(&mut self) -> Vec<(OperatorMistake, Vec<u64>)> {
        let count = if self.has_only_mistakes() { OperatorMistake::ALL.len() } else { 1 };
        let Some(picker) = &mut self.mistakes else { return Vec::new() };
        (0..count).filter_map(|_| picker.next(&self.nodes)).collect()
    }

    /// Draws the next cycle, and returns its faults and its length. `left` is the time that remains of the run.
    pub(crate) fn draw_next_cycle(&mut self, left: Duration) -> (Vec<PlannedFault>, Duration) {
        if self.has_only_mistakes() {
            return (Vec::new(), Duration::ZERO);
        }

        let length = self.draw_between(CYCLE_LENGTH_MIN, CYCLE_LENGTH_MAX);
        // If the rest of the run would be too short for a cycle of its own, this cycle takes all the time that is left.
        let length = if left < length + CYCLE_LENGTH_MIN / 2 { left } else { length };

        let planned_faults = match self.kill_schedule.take() {
            Some(schedule) => self.draw_periodic_kills(schedule, length),
            None => self.draw_mixed_faults(length),
        };
        (planned_faults, length)
    }

    /// Draws the periodic kills for a cycle of the given `length`, and stores `schedule` for the next cycle.
    ///
    /// The kills alternate between the leader and a random node. Every cycle starts with the leader, however the
    /// previous cycle ended.
    fn draw_periodic_kills(
        &mut self,
        mut schedule: PeriodicKillTiming,
        length: Duration,
    ) -> Vec<PlannedFault> {
        let mut planned_faults = Vec::new();
        for variant in [FaultVariant::KillLeader, FaultVariant::KillOne].into_iter().cycle() {
            if schedule.next >= length {
                break;
            }

            // The downtime is 10 to 50 % of the interval, up to a limit. That is sometimes shorter than an election,
            // but usually longer.
            let tenth = schedule.every.min(KILLED_NODE_DOWNTIME_MAX * 2) / 10;
            let duration = self.draw_between(tenth, tenth * 5);
            planned_faults.push(PlannedFault {
                is_periodic_kill: true,
                ..self.draw_fault(variant, schedule.next, duration)
            });
            schedule.next += schedule.every;
        }

        // The next cycle counts time from its own start.
        schedule.next -= length;
        self.kill_schedule = Some(schedule);
        planned_faults
    }

    /// Draws faults of all requested kinds, one after another, until a cycle of the given `length` is filled.
    fn draw_mixed_faults(&mut self, length: Duration) -> Vec<PlannedFault> {
        // All times are fractions of the cycle, so that a short cycle has about as many faults as a long one.
        let first_start_max = length / 40;
        let last_start = length - length / 20;
        let calm_min = length / 100;
        let calm_max = length / 30;

        let mut planned_faults = Vec::new();
        let mut latest_end_by_kind = BTreeMap::new();
        let mut next_start = self.draw_between(Duration::ZERO, first_start_max);
        while next_start < last_start {
            let Some(variant) = self.draw_variant() else { break };

            // Faults of the same kind must not overlap. If waiting makes this fault too late, keep it for the next
            // cycle.
            let at = next_start.max(latest_end_by_kind.get(&variant.kind()).copied().unwrap_or_default());
            if at >= last_start {
                self.bag.push(variant);
                break;
            }

            let duration = self.draw_duration(variant, length).min(length - at);
            latest_end_by_kind.insert(variant.kind(), at + duration);
            planned_faults.push(self.draw_fault(variant, at, duration));

            // One fault in three overlaps with the next fault. The others are followed by a short calm.
            next_start = match self.random.scaled_below(3) {
                0 => at + duration / 2,
                _ => at + duration + self.draw_between(calm_min, calm_max),
            };
        }
        planned_faults
    }

    /// Draws the remaining choices of a fault whose variant, start and duration are known.
    fn draw_fault(&mut self, variant: FaultVariant, at: Duration, duration: Duration) -> PlannedFault {
        let order = shuffled(&mut self.random, &self.nodes);
        let conditions = self.draw_link_conditions(variant);
        let uptimes = if variant == FaultVariant::KillInRecovery { self.draw_uptimes() } else { Vec::new() };
        PlannedFault { variant, order, at, duration, conditions, uptimes, is_periodic_kill: false }
    }

    /// Draws the number of kills during recovery, and how long the node runs before each kill.
    fn draw_uptimes(&mut self) -> Vec<Duration> {
        let kills =
            RECOVERY_KILLS_MIN + self.random.scaled_below(RECOVERY_KILLS_MAX - RECOVERY_KILLS_MIN + 1);
        (0..kills).map(|_| self.draw_between(Duration::ZERO, UPTIME_BEFORE_RECOVERY_KILL_MAX)).collect()
    }

    /// Draws the duration of a fault: between 1/200 and 1/3 of the cycle's `length`, depending on the fault's kind.
    fn draw_duration(&mut self, variant: FaultVariant, length: Duration) -> Duration {
        // One pause in four is long.
        let is_long_pause = variant.kind() == FaultKind::Stop && self.random.scaled_below(4) == 0;

        // With a cycle of 30 s, for example, a kill lasts from 0.15 to 3 s, and a partition from 1.5 to 6 s.
        let (least, most) = match variant.kind() {
            FaultKind::Kill => (length / 200, length / 10),
            FaultKind::Stop if is_long_pause => (length / 5, length / 3),
            FaultKind::Stop => (length / 100, length / 6),
            FaultKind::Partition => (length / 20, length / 5),
            FaultKind::Damage => (length / 10, length / 6),
            FaultKind::Disk => (length / 6, length / 4),
            FaultKind::Wipe | FaultKind::Replace | FaultKind::Operator => (length / 4, length / 3),
        };
        self.draw_between(least.min(FAULT_DURATION_MAX), most.min(FAULT_DURATION_MAX))
    }

    /// Draws the conditions that `variant` applies to all links. The same values are drawn for every variant, even for
    /// a variant that uses none of them.
    fn draw_link_conditions(&mut self, variant: FaultVariant) -> LinkFaults {
        // The shares of datagrams that are lost, delivered twice, and held back so that others overtake them.
        let lost = self.draw_per_mille(20, 300);
        let doubled = self.draw_per_mille(50, 500);
        let held = self.draw_per_mille(50, 500);

        // The fixed delay of each datagram, and the limit of an additional random delay.
        let delay = self.draw_millis(60);
        let jitter = self.draw_millis(30);

        // A slow link has from almost no delay to more than an election timeout. Each order of magnitude is equally
        // likely as the limit.
        let slow_millis_max = [10, 100, 1_000][self.random.scaled_below(3) as usize];
        let slow = self.draw_millis(slow_millis_max);

        let unaffected = LinkFaults::default();
        match variant {
            FaultVariant::Slow => LinkFaults { delay: slow, ..unaffected },
            FaultVariant::Lossy => LinkFaults { lost_per_mille: lost, ..unaffected },
            FaultVariant::Duplicating => LinkFaults { doubled_per_mille: doubled, ..unaffected },
            FaultVariant::Reordering => LinkFaults { held_per_mille: held, jitter, ..unaffected },
            // A storm combines all conditions, each in a milder form.
            FaultVariant::Storm => LinkFaults {
                delay: delay / 4,
                jitter,
                lost_per_mille: lost / 3,
                doubled_per_mille: doubled / 3,
                held_per_mille: held / 3,
                ..unaffected
            },
            _ => unaffected,
        }
    }

    /// Draws a share of datagrams, in thousandths, from `least` to just below `most`.
    fn draw_per_mille(&mut self, least: u64, most: u64) -> u16 {
        (least + self.random.scaled_below(most - least)) as u16
    }

    /// Draws a time from 1 to `most` whole milliseconds.
    fn draw_millis(&mut self, most: u64) -> Duration {
        Duration::from_millis(1 + self.random.scaled_below(most))
    }

    /// Takes the next variant from the bag. Returns `None` if the plan has no variants at all.
    fn draw_variant(&mut self) -> Option<FaultVariant> {
        if self.bag.is_empty() {
            self.refill_bag();
        }
        self.bag.pop()
    }

    fn refill_bag(&mut self) {
        self.bag = shuffled(&mut self.random, &self.variants);
    }

    /// Draws a duration from `least` to `most` inclusive, in whole microseconds.
    fn draw_between(&mut self, least: Duration, most: Duration) -> Duration {
        let range = most.saturating_sub(least).as_micros() as u64;
        least + Duration::from_micros(self.random.scaled_below(range + 1))
    }
}

/// Returns a copy of `items` in random order (a Fisher-Yates shuffle).
fn shuffled<T: Clone>(random: &mut SplitMix64, items: &[T]) -> Vec<T> {
    let mut items = items.to_vec();
    for last in (1..items.len()).rev() {
        items.swap(last, random.scaled_below(last as u64 + 1) as usize);
    }
    items
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::torture::report::FAULTS_PER_VARIANT_MIN;

    const LONG: Duration = Duration::from_secs(1_800);

    fn kinds() -> BTreeSet<FaultKind> {
        [FaultKind::Kill, FaultKind::Stop, FaultKind::Partition, FaultKind::Disk].into()
    }

    fn plan(seed: u64, nodes: u64) -> FaultPlan {
        FaultPlan::new(seed, (1..=nodes).collect(), &kinds())
    }

    fn fault(variant: FaultVariant, nodes: u64) -> PlannedFault {
        let order = (1..=nodes).collect();
        let at = Duration::ZERO;
        let duration = Duration::from_secs(1);
        PlannedFault {
            variant,
            order,
            at,
            duration,
            conditions: LinkFaults::default(),
            uptimes: Vec::new(),
            is_periodic_kill: false,
        }
    }

    #[test]
    fn the_same_seed_gives_the_same_fault_plan() {
        let cycles = |seed| {
            let mut plan = plan(seed, 3);
            (0..20).map(|_| plan.draw_next_cycle(LONG)).collect::<Vec<_>>()
        };
        assert_eq!(cycles(5), cycles(5));
        assert_ne!(cycles(5), cycles(6));
    }

    #[test]
    fn operator_mistakes_each_occur_once_per_round_and_change_no_other_fault() {
        let all = BTreeSet::from(OperatorMistake::ALL);
        let mut without = plan(5, 3);
        let mut seen = BTreeSet::new();
        let mut with =
            FaultPlan::new(5, vec![1, 2, 3], &kinds().into_iter().chain([FaultKind::Operator]).collect());
        for _ in &all {
            seen.extend(with.next_mistakes().into_iter().map(|(mistake, _)| mistake));
            assert_eq!(
                (with.draw_next_cycle(LONG), Vec::new()),
                (without.draw_next_cycle(LONG), without.next_mistakes())
            );
        }
        assert_eq!(seen, all);
        let mut alone = FaultPlan::new(5, vec![1, 2, 3], &[FaultKind::Operator].into());
        assert_eq!(
            alone.next_mistakes().into_iter().map(|(mistake, _)| mistake).collect::<BTreeSet<_>>(),
            all
        );
        assert_eq!(alone.draw_next_cycle(LONG), (Vec::new(), Duration::ZERO));
    }

    #[test]
    fn a_short_run_has_a_fault_of_each_kind() {
        for seed in 0..200 {
            let short = Duration::from_secs(12);
            let (planned_faults, length) = plan(seed, 3).draw_next_cycle(short);
            assert_eq!(length, short);
            let seen: BTreeSet<FaultKind> = planned_faults.iter().map(|fault| fault.variant.kind()).collect();
            assert_eq!(seen, kinds(), "seed {seed}: {planned_faults:?}");
        }
    }

    /// An end-to-end test deletes all data directories while the nodes are down, and relies on this seed.
    #[test]
    fn the_seed_of_the_data_loss_test_kills_all_nodes_early_and_for_over_a_second() {
        let mut plan = FaultPlan::new(923, vec![1, 2, 3], &[FaultKind::Kill].into());
        let (planned_faults, _) = plan.draw_next_cycle(Duration::from_secs(15));
        assert_eq!(planned_faults[1].variant, FaultVariant::KillAll, "{planned_faults:?}");
        assert!(
            planned_faults[1].duration > Duration::from_secs(1)
                && planned_faults[1].at < Duration::from_secs(3),
            "{planned_faults:?}"
        );
    }

    /// End-to-end tests rely on these seeds. One pauses the leader and later kills it, and no earlier fault deposes it. The other
    /// puts five nodes in a ring, and its later faults leave time to serve the clients.
    #[test]
    fn the_seeds_of_the_leader_and_five_node_tests_give_their_expected_faults() {
        let short = Duration::from_secs(12);
        let (planned_faults, _) = plan(9623, 3).draw_next_cycle(short);
        let first: Vec<FaultVariant> = planned_faults.iter().take(4).map(|fault| fault.variant).collect();
        assert_eq!(
            first,
            [
                FaultVariant::FullOne,
                FaultVariant::Duplicating,
                FaultVariant::StopLeader,
                FaultVariant::KillLeader
            ],
            "{planned_faults:?}"
        );
        assert!(
            planned_faults[2].at + planned_faults[2].duration < planned_faults[3].at,
            "{planned_faults:?}"
        );

        let kinds = [FaultKind::Kill, FaultKind::Partition].into();
        let (planned_faults, _) = FaultPlan::new(66_522, (1..=5).collect(), &kinds).draw_next_cycle(short);
        let first: Vec<FaultVariant> = planned_faults.iter().take(4).map(|fault| fault.variant).collect();
        assert_eq!(
            first,
            [FaultVariant::Ring, FaultVariant::KillOne, FaultVariant::Lossy, FaultVariant::KillLeader],
            "{planned_faults:?}"
        );
    }

    #[test]
    fn a_plan_has_every_variant_of_the_requested_fault_kinds_and_no_other() {
        let mut plan = plan(1, 5);
        let seen: BTreeSet<FaultVariant> =
            (0..8).flat_map(|_| plan.draw_next_cycle(LONG).0).map(|fault| fault.variant).collect();
        assert_eq!(seen.len(), FaultVariant::applicable_variants(&kinds(), 5).len(), "{seen:?}");
        let mut stops = FaultPlan::new(1, vec![1, 2, 3], &[FaultKind::Stop].into());
        assert!(stops.draw_next_cycle(LONG).0.iter().all(|fault| fault.variant.kind() == FaultKind::Stop));
        let mut three = self::plan(1, 3);
        assert!(
            (0..20)
                .flat_map(|_| three.draw_next_cycle(LONG).0)
                .all(|fault| fault.variant != FaultVariant::Ring)
        );
    }

    /// The report fails a run for a missing variant only after [`FAULTS_PER_VARIANT_MIN`] faults per variant.
    #[test]
    fn a_half_hour_plan_has_every_fault_variant_as_often_as_the_report_requires() {
        for (seed, nodes) in (0..20).flat_map(|seed| [(seed, 3), (seed, 5)]) {
            let mut plan = plan(seed, nodes);
            let mut left = LONG;
            let mut planned_faults = 0;
            let mut seen = BTreeMap::new();
            while !left.is_zero() {
                let (more, length) = plan.draw_next_cycle(left);
                planned_faults += more.len() as u64;
                for fault in more.iter() {
                    *seen.entry(fault.variant).or_insert(0_u64) += 1;
                }
                left -= length;
            }
            let variants = FaultVariant::applicable_variants(&kinds(), nodes);
            assert!(
                planned_faults >= FAULTS_PER_VARIANT_MIN * variants.len() as u64 * 3 / 2,
                "seed {seed}: {planned_faults} acts"
            );
            assert!(
                variants.iter().all(|variant| seen[variant] >= FAULTS_PER_VARIANT_MIN),
                "seed {seed}: {seen:?}"
            );
        }
    }

    #[test]
    fn faults_end_within_their_cycle_and_faults_of_one_kind_never_overlap() {
        for seed in 0..100 {
            let (planned_faults, length) = plan(seed, 5).draw_next_cycle(LONG);
            assert!(length >= CYCLE_LENGTH_MIN && length <= CYCLE_LENGTH_MAX);
            let mut free = BTreeMap::new();
            for fault in &planned_faults {
                assert!(
                    fault.at + fault.duration <= length && fault.duration <= FAULT_DURATION_MAX,
                    "seed {seed}: {fault:?}"
                );
                let before = free.insert(fault.variant.kind(), fault.at + fault.duration);
                assert!(before.is_none_or(|before| before <= fault.at), "seed {seed}: {fault:?}");
                assert_eq!(fault.uptimes.is_empty(), fault.variant != FaultVariant::KillInRecovery);
                assert!(fault.uptimes.iter().all(|life| *life <= UPTIME_BEFORE_RECOVERY_KILL_MAX));
            }
        }
    }

    #[test]
    fn periodic_kills_keep_their_interval_across_cycles() {
        let every = Duration::from_secs(7);
        for seed in 0..50 {
            let mut plan = FaultPlan::periodic_kills(seed, vec![1, 2, 3], every);
            let mut begun = Duration::ZERO;
            let mut times = Vec::new();
            let mut others = BTreeSet::new();
            while begun < LONG {
                let (planned_faults, length) = plan.draw_next_cycle(LONG - begun);
                for (place, fault) in planned_faults.iter().enumerate() {
                    let leader = place % 2 == 0;
                    assert_eq!(
                        (fault.variant == FaultVariant::KillLeader, fault.is_periodic_kill),
                        (leader, true),
                        "{planned_faults:?}"
                    );
                    assert!(
                        fault.duration >= every.min(KILLED_NODE_DOWNTIME_MAX * 2) / 10
                            && fault.duration <= every / 2,
                        "{fault:?}"
                    );
                    times.push(begun + fault.at);
                    others.extend(fault.order.first().copied());
                }
                begun += length;
            }
            assert!(times.iter().zip(1..).all(|(at, number)| *at == every * number), "{times:?}");
            assert_eq!((times.len(), others.len()), (257, 3), "every node is killed at some time");
        }
    }

    #[test]
    fn periodic_kills_are_bounded_in_number_and_downtime() {
        let (planned_faults, _) =
            FaultPlan::periodic_kills(1, vec![1], Duration::from_nanos(1)).draw_next_cycle(LONG);
        assert!(planned_faults.len() <= 800, "{}", planned_faults.len());
        let (planned_faults, length) =
            FaultPlan::periodic_kills(1, vec![1], Duration::from_secs(15)).draw_next_cycle(CYCLE_LENGTH_MIN);
        assert_eq!(
            (planned_faults.len(), length),
            (1, CYCLE_LENGTH_MIN),
            "a short remainder gets no cycle of its own"
        );
        assert!(planned_faults[0].duration <= KILLED_NODE_DOWNTIME_MAX);
    }

    #[test]
    fn each_fault_variant_picks_the_expected_victims() {
        for (variant, victims) in [
            (FaultVariant::KillOne, vec![1]),
            (FaultVariant::KillLeader, vec![4]),
            (FaultVariant::KillMajority, vec![1, 2, 3]),
            (FaultVariant::KillAll, vec![1, 2, 3, 4, 5]),
            (FaultVariant::KillInRecovery, vec![1]),
            (FaultVariant::FullMajority, vec![1, 2, 3]),
        ] {
            assert_eq!(fault(variant, 5).victims(Some(4)), victims, "{variant:?}");
        }
        assert_eq!(fault(FaultVariant::FullMajority, 3).victims(Some(1)), [2, 3], "never with the leader");
        assert_eq!(fault(FaultVariant::StopLeader, 3).victims(None), [1]);
        assert!(
            FaultVariant::StopLeader.is_target_available(Some(1))
                && !FaultVariant::StopLeader.is_target_available(None)
                && FaultVariant::StopOne.is_target_available(None)
        );
    }

    #[test]
    fn each_partition_variant_cuts_the_expected_links() {
        let cuts =
            |variant, nodes| fault(variant, nodes).links_to_cut(Some(2)).into_iter().collect::<Vec<_>>();
        assert_eq!(cuts(FaultVariant::Isolate, 3), [(1, 2), (1, 3), (2, 1), (3, 1)]);
        assert_eq!(cuts(FaultVariant::IsolateLeader, 3), [(1, 2), (2, 1), (2, 3), (3, 2)]);
        assert_eq!(cuts(FaultVariant::MuteLeader, 3), [(2, 1), (2, 3)]);
        assert_eq!(cuts(FaultVariant::DeafLeader, 3), [(1, 2), (3, 2)]);
        assert_eq!(cuts(FaultVariant::Bridge, 3), [(2, 3), (3, 2)]);
        assert_eq!(cuts(FaultVariant::Halves, 3), [(1, 2), (1, 3), (2, 1), (3, 1)]);
        assert_eq!(cuts(FaultVariant::Bridge, 5).len(), 8, "two and two, which only the first one joins");
        assert_eq!(cuts(FaultVariant::Ring, 5).len(), 10, "each sees two of four");
        assert_eq!(cuts(FaultVariant::Ring, 3), []);
        assert_eq!(cuts(FaultVariant::Lossy, 3), []);
    }

    #[test]
    fn only_link_degrading_faults_set_delay_loss_or_duplication() {
        let mut plan = plan(3, 3);
        for fault in (0..20).flat_map(|_| plan.draw_next_cycle(LONG).0) {
            let bad = [
                FaultVariant::Slow,
                FaultVariant::Lossy,
                FaultVariant::Duplicating,
                FaultVariant::Reordering,
                FaultVariant::Storm,
            ];
            assert_eq!(fault.conditions != LinkFaults::default(), bad.contains(&fault.variant), "{fault:?}");
        }
    }
}
