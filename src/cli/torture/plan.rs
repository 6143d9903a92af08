//! The fault plan: which faults hit which nodes, when and for how long. It is derived from a seed, so that a run can be repeated.
//! Only the leader's identity is determined at injection time.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use raftmap::net::relay::Weather;

use super::catalogue::{Kind, Slip, Sort};
use crate::cli::random::Random;

/// One fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Act {
    pub(crate) sort: Sort,
    /// All nodes in random order. The first ones are the victims.
    pub(crate) order: Vec<u64>,
    /// The start time, relative to the start of the cycle.
    pub(crate) at: Duration,
    pub(crate) lasts: Duration,
    /// The conditions on all links, for faults that degrade the network.
    pub(crate) weather: Weather,
    /// For kills during recovery: how long each start runs after locking the data directory.
    pub(crate) uptimes: Vec<Duration>,
    /// Whether the act waits for a leader, and the next act waits until this act's victim has caught up.
    pub(crate) in_turn: bool,
}

impl fmt::Display for Act {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} for {} ms, order {:?}", self.sort, self.lasts.as_millis(), self.order)
    }
}

impl Act {
    /// The nodes that this fault hits. If there is no leader, the first node of the random `self.order` stands in for it.
    pub(crate) fn victims(&self, leader: Option<u64>) -> Vec<u64> {
        let leads = leader.or(self.order.first().copied());
        let (order, majority) = (self.order.iter().copied(), self.order.len() / 2 + 1);
        match self.sort {
            sort if sort.is_for_leader() => leads.into_iter().collect(),
            Sort::KillMajority | Sort::StopMajority => order.take(majority).collect(),
            // A leader with a full disk accepts no more writes, so the other disks would never fill.
            Sort::FullMajority => order.filter(|node| Some(*node) != leads).take(majority).collect(),
            Sort::KillAll => order.collect(),
            _ => order.take(1).collect(),
        }
    }

    /// The directed links that this act cuts, as `(from, to)`.
    pub(crate) fn cuts(&self, leader: Option<u64>) -> BTreeSet<(u64, u64)> {
        let (order, victims) = (&self.order, self.victims(leader));
        let victim = |node: &u64| victims.contains(node);
        let place = |node: &u64| order.iter().position(|other| other == node).unwrap_or(0);
        let half = order.len() / 2;
        // The first node is the bridge; the others form two sides.
        let side = |node: &u64| (place(node) > 0).then(|| place(node) > half);
        let cut = |from: &u64, to: &u64| match self.sort {
            Sort::Isolate | Sort::IsolateLeader => victim(from) || victim(to),
            Sort::Mute => victim(from),
            Sort::Deaf => victim(to),
            Sort::Halves => (place(from) < half) != (place(to) < half),
            Sort::Bridge => side(from).zip(side(to)).is_some_and(|(one, other)| one != other),
            Sort::Ring => {
                let apart = place(from).abs_diff(place(to));
                apart != 1 && apart != order.len() - 1
            }
            _ => false,
        };
        let pairs = order.iter().flat_map(|from| order.iter().map(move |to| (from, to)));
        pairs.filter(|(from, to)| from != to && cut(from, to)).map(|(from, to)| (*from, *to)).collect()
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Plan {
    random: Random,
    nodes: Vec<u64>,
    sorts: Vec<Sort>,
    /// The variants to draw, last first, before any variant repeats.
    bag: Vec<Sort>,
    /// Set if the plan has only periodic kills.
    beat: Option<Beat>,
    /// Set if slips were requested.
    slips: Option<Slips>,
}

/// Slips have their own random stream, so that a seed gives the same other faults with and without them.
#[derive(Clone, Debug)]
struct Slips {
    random: Random,
    /// The slips to draw, last first, before any slip repeats.
    bag: Vec<Slip>,
}

impl Slips {
    fn next(&mut self, nodes: &[u64]) -> Option<(Slip, Vec<u64>)> {
        if self.bag.is_empty() {
            self.bag = shuffled(&mut self.random, &Slip::ALL);
        }
        Some((self.bag.pop()?, shuffled(&mut self.random, nodes)))
    }
}

/// The schedule of periodic kills.
#[derive(Clone, Debug)]
struct Beat {
    every: Duration,
    /// The time of the next kill, relative to the start of the cycle.
    next: Duration,
}

/// The longest duration of any fault.
const LASTS_MAX: Duration = Duration::from_secs(10);
/// The longest downtime after a periodic kill, whatever the interval.
const DOWN_MAX: Duration = Duration::from_secs(3);
/// The shortest kill interval. No node restarts faster, so a shorter one would only make the plan long.
const EVERY_MIN: Duration = Duration::from_millis(50);
/// The approximate range of a cycle's length: faults run for this long before healing and checks.
const CYCLE: (Duration, Duration) = (Duration::from_secs(20), Duration::from_secs(40));

impl Plan {
    pub(crate) fn new(seed: u64, nodes: Vec<u64>, kinds: &BTreeSet<Kind>) -> Self {
        let mut sorts = Sort::of(kinds, nodes.len() as u64);
        sorts.retain(|sort| sort.kind() != Kind::Operator);
        let slips = Slips { random: Random::branch(seed, u64::MAX - 2), bag: Vec::new() };
        let slips = kinds.contains(&Kind::Operator).then_some(slips);
        let random = Random::branch(seed, u64::MAX);
        let mut plan = Self { random, nodes, sorts, bag: Vec::new(), beat: None, slips };
        plan.refill();
        // Start with one fault of each kind, so that even a short run covers all kinds.
        let mut first = BTreeMap::new();
        plan.bag.retain(|sort| match first.contains_key(&sort.kind()) {
            true => true,
            false => first.insert(sort.kind(), *sort).is_some(),
        });
        plan.bag.extend(first.into_values());
        plan
    }

    /// A plan with only kills, at the interval `every`. At least every other kill hits the leader.
    pub(crate) fn of_kills(seed: u64, nodes: Vec<u64>, every: Duration) -> Self {
        let every = every.max(EVERY_MIN);
        Self { beat: Some(Beat { every, next: every }), ..Self::new(seed, nodes, &BTreeSet::new()) }
    }

    pub(crate) fn has_only_slips(&self) -> bool {
        self.slips.is_some() && self.sorts.is_empty()
    }

    /// The slips that start the next cycle, each with its order of nodes: one slip, or all of them if there are no other faults.
    pub(crate) fn slips(&mut self) -> Vec<(Slip, Vec<u64>)> {
        let count = if self.has_only_slips() { Slip::ALL.len() } else { 1 };
        (0..count).filter_map(|_| self.slips.as_mut()?.next(&self.nodes)).collect()
    }

    /// The acts and the length of the next cycle. `left` is the run's remaining time.
    pub(crate) fn cycle(&mut self, left: Duration) -> (Vec<Act>, Duration) {
        if self.has_only_slips() {
            return (Vec::new(), Duration::ZERO);
        }
        let length = self.between(CYCLE.0, CYCLE.1);
        // A remainder that is too short for its own cycle is added to this one.
        let length = if left < length + CYCLE.0 / 2 { left } else { length };
        let acts = match self.beat.take() {
            Some(beat) => self.kills(beat, length),
            None => self.mixture(length),
        };
        (acts, length)
    }

    /// Every cycle starts by killing the leader, however the previous cycle ended.
    fn kills(&mut self, mut beat: Beat, length: Duration) -> Vec<Act> {
        let mut acts = Vec::new();
        for sort in [Sort::KillLeader, Sort::KillOne].into_iter().cycle() {
            if beat.next >= length {
                break;
            }
            // The downtime is sometimes shorter than an election, but usually longer.
            let tenth = beat.every.min(DOWN_MAX * 2) / 10;
            let lasts = self.between(tenth, tenth * 5);
            acts.push(Act { in_turn: true, ..self.act(sort, beat.next, lasts) });
            beat.next += beat.every;
        }
        beat.next -= length;
        self.beat = Some(beat);
        acts
    }

    fn mixture(&mut self, length: Duration) -> Vec<Act> {
        let (mut acts, mut free) = (Vec::new(), BTreeMap::new());
        let mut clock = self.between(Duration::ZERO, length / 40);
        while clock + length / 20 < length {
            let Some(sort) = self.sort() else { break };
            let at = clock.max(free.get(&sort.kind()).copied().unwrap_or_default());
            if at + length / 20 >= length {
                self.bag.push(sort);
                break;
            }
            let lasts = self.lasts(sort, length).min(length - at);
            free.insert(sort.kind(), at + lasts);
            acts.push(self.act(sort, at, lasts));
            // One fault in three overlaps the next.
            clock = match self.random.below(3) {
                0 => at + lasts / 2,
                _ => at + lasts + self.between(length / 100, length / 30),
            };
        }
        acts
    }

    fn act(&mut self, sort: Sort, at: Duration, lasts: Duration) -> Act {
        let order = shuffled(&mut self.random, &self.nodes);
        let weather = self.weather(sort);
        let uptimes = match sort {
            Sort::KillInRecovery => {
                (0..3 + self.random.below(6)).map(|_| self.between(Duration::ZERO, RECOVERY)).collect()
            }
            _ => Vec::new(),
        };
        Act { sort, order, at, lasts, weather, uptimes, in_turn: false }
    }

    /// Draws a fault's duration: between 1/200 and 1/3 of the cycle, depending on its kind.
    fn lasts(&mut self, sort: Sort, length: Duration) -> Duration {
        let (least, most) = match sort.kind() {
            Kind::Kill => (length / 200, length / 10),
            Kind::Stop if self.random.below(4) == 0 => (length / 5, length / 3),
            Kind::Stop => (length / 100, length / 6),
            Kind::Partition => (length / 20, length / 5),
            Kind::Damage => (length / 10, length / 6),
            Kind::Disk => (length / 6, length / 4),
            Kind::Wipe | Kind::Replace | Kind::Operator => (length / 4, length / 3),
        };
        self.between(least.min(LASTS_MAX), most.min(LASTS_MAX))
    }

    fn weather(&mut self, sort: Sort) -> Weather {
        let millis = |random: &mut Random, most| Duration::from_millis(1 + random.below(most));
        let mut per_mille = |least: u64, most: u64| (least + self.random.below(most - least)) as u16;
        let (lost, doubled, held) = (per_mille(20, 300), per_mille(50, 500), per_mille(50, 500));
        let (delay, jitter) = (millis(&mut self.random, 60), millis(&mut self.random, 30));
        // From almost no delay to more than an election timeout, with each order of magnitude equally likely.
        let most = [10, 100, 1_000][self.random.below(3) as usize];
        let slow = millis(&mut self.random, most);
        let calm = Weather::default();
        match sort {
            Sort::Slow => Weather { delay: slow, ..calm },
            Sort::Lossy => Weather { lost_per_mille: lost, ..calm },
            Sort::Doubling => Weather { doubled_per_mille: doubled, ..calm },
            Sort::Reordering => Weather { held_per_mille: held, jitter, ..calm },
            Sort::Storm => Weather {
                delay: delay / 4,
                jitter,
                lost_per_mille: lost / 3,
                doubled_per_mille: doubled / 3,
                held_per_mille: held / 3,
                ..calm
            },
            _ => calm,
        }
    }

    fn sort(&mut self) -> Option<Sort> {
        if self.bag.is_empty() {
            self.refill();
        }
        self.bag.pop()
    }

    fn refill(&mut self) {
        self.bag = shuffled(&mut self.random, &self.sorts);
    }

    fn between(&mut self, least: Duration, most: Duration) -> Duration {
        let range = most.saturating_sub(least).as_micros() as u64;
        least + Duration::from_micros(self.random.below(range + 1))
    }
}

fn shuffled<T: Clone>(random: &mut Random, items: &[T]) -> Vec<T> {
    let mut items = items.to_vec();
    for last in (1..items.len()).rev() {
        items.swap(last, random.below(last as u64 + 1) as usize);
    }
    items
}

/// The longest time between locking the data directory and a kill during recovery.
const RECOVERY: Duration = Duration::from_millis(25);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::torture::report::ROUNDS_ENOUGH;

    const LONG: Duration = Duration::from_secs(1_800);

    fn kinds() -> BTreeSet<Kind> {
        [Kind::Kill, Kind::Stop, Kind::Partition, Kind::Disk].into()
    }

    fn plan(seed: u64, nodes: u64) -> Plan {
        Plan::new(seed, (1..=nodes).collect(), &kinds())
    }

    fn act(sort: Sort, nodes: u64) -> Act {
        let order = (1..=nodes).collect();
        let (at, lasts) = (Duration::ZERO, Duration::from_secs(1));
        Act { sort, order, at, lasts, weather: Weather::default(), uptimes: Vec::new(), in_turn: false }
    }

    #[test]
    fn a_seed_says_it_all() {
        let cycles = |seed| {
            let mut plan = plan(seed, 3);
            (0..20).map(|_| plan.cycle(LONG)).collect::<Vec<_>>()
        };
        assert_eq!(cycles(5), cycles(5));
        assert_ne!(cycles(5), cycles(6));
    }

    #[test]
    fn every_slip_comes_in_its_turn_and_changes_no_other_fault() {
        let all = BTreeSet::from(Slip::ALL);
        let (mut without, mut seen) = (plan(5, 3), BTreeSet::new());
        let mut with = Plan::new(5, vec![1, 2, 3], &kinds().into_iter().chain([Kind::Operator]).collect());
        for _ in &all {
            seen.extend(with.slips().into_iter().map(|(slip, _)| slip));
            assert_eq!((with.cycle(LONG), Vec::new()), (without.cycle(LONG), without.slips()));
        }
        assert_eq!(seen, all);
        let mut alone = Plan::new(5, vec![1, 2, 3], &[Kind::Operator].into());
        assert_eq!(alone.slips().into_iter().map(|(slip, _)| slip).collect::<BTreeSet<_>>(), all);
        assert_eq!(alone.cycle(LONG), (Vec::new(), Duration::ZERO));
    }

    #[test]
    fn a_short_run_has_a_fault_of_each_kind() {
        for seed in 0..200 {
            let short = Duration::from_secs(12);
            let (acts, length) = plan(seed, 3).cycle(short);
            assert_eq!(length, short);
            let seen: BTreeSet<Kind> = acts.iter().map(|act| act.sort.kind()).collect();
            assert_eq!(seen, kinds(), "seed {seed}: {acts:?}");
        }
    }

    /// A test of the whole command takes away what all nodes have while they are down, and needs a seed for
    /// that.
    #[test]
    fn a_seed_is_known_that_kills_all_for_long_and_early() {
        let mut plan = Plan::new(923, vec![1, 2, 3], &[Kind::Kill].into());
        let (acts, _) = plan.cycle(Duration::from_secs(15));
        assert_eq!(acts[1].sort, Sort::KillAll, "{acts:?}");
        assert!(acts[1].lasts > Duration::from_secs(1) && acts[1].at < Duration::from_secs(3), "{acts:?}");
    }

    /// Others look at what became of the leader: stopped, and later killed, with nothing before that deposes
    /// it; and at five nodes in a ring, and then under faults that leave them time for their clients.
    #[test]
    fn seeds_are_known_for_leaders_and_for_five() {
        let short = Duration::from_secs(12);
        let (acts, _) = plan(9623, 3).cycle(short);
        let first: Vec<Sort> = acts.iter().take(4).map(|act| act.sort).collect();
        assert_eq!(first, [Sort::FullOne, Sort::Doubling, Sort::StopLeader, Sort::KillLeader], "{acts:?}");
        assert!(acts[2].at + acts[2].lasts < acts[3].at, "{acts:?}");

        let kinds = [Kind::Kill, Kind::Partition].into();
        let (acts, _) = Plan::new(66_522, (1..=5).collect(), &kinds).cycle(short);
        let first: Vec<Sort> = acts.iter().take(4).map(|act| act.sort).collect();
        assert_eq!(first, [Sort::Ring, Sort::KillOne, Sort::Lossy, Sort::KillLeader], "{acts:?}");
    }

    #[test]
    fn every_sort_comes_and_only_what_was_asked_for() {
        let mut plan = plan(1, 5);
        let seen: BTreeSet<Sort> = (0..8).flat_map(|_| plan.cycle(LONG).0).map(|act| act.sort).collect();
        assert_eq!(seen.len(), Sort::of(&kinds(), 5).len(), "{seen:?}");
        let mut stops = Plan::new(1, vec![1, 2, 3], &[Kind::Stop].into());
        assert!(stops.cycle(LONG).0.iter().all(|act| act.sort.kind() == Kind::Stop));
        let mut three = self::plan(1, 3);
        assert!((0..20).flat_map(|_| three.cycle(LONG).0).all(|act| act.sort != Sort::Ring));
    }

    /// What the report asks for before it calls a sort missing, half an hour has.
    #[test]
    fn half_an_hour_has_every_sort_often_enough() {
        for (seed, nodes) in (0..20).flat_map(|seed| [(seed, 3), (seed, 5)]) {
            let (mut plan, mut left) = (plan(seed, nodes), LONG);
            let (mut acts, mut seen) = (0, BTreeMap::new());
            while !left.is_zero() {
                let (more, length) = plan.cycle(left);
                acts += more.len() as u64;
                more.iter().for_each(|act| *seen.entry(act.sort).or_insert(0_u64) += 1);
                left -= length;
            }
            let sorts = Sort::of(&kinds(), nodes);
            assert!(acts >= ROUNDS_ENOUGH * sorts.len() as u64 * 3 / 2, "seed {seed}: {acts} acts");
            assert!(sorts.iter().all(|sort| seen[sort] >= ROUNDS_ENOUGH), "seed {seed}: {seen:?}");
        }
    }

    #[test]
    fn acts_stay_within_their_cycle_and_those_of_a_kind_do_not_meet() {
        for seed in 0..100 {
            let (acts, length) = plan(seed, 5).cycle(LONG);
            assert!(length >= CYCLE.0 && length <= CYCLE.1);
            let mut free = BTreeMap::new();
            for act in &acts {
                assert!(act.at + act.lasts <= length && act.lasts <= LASTS_MAX, "seed {seed}: {act:?}");
                let before = free.insert(act.sort.kind(), act.at + act.lasts);
                assert!(before.is_none_or(|before| before <= act.at), "seed {seed}: {act:?}");
                assert_eq!(act.uptimes.is_empty(), act.sort != Sort::KillInRecovery);
                assert!(act.uptimes.iter().all(|life| *life <= RECOVERY));
            }
        }
    }

    #[test]
    fn kills_in_turn_keep_their_interval_through_all_cycles() {
        let every = Duration::from_secs(7);
        for seed in 0..50 {
            let mut plan = Plan::of_kills(seed, vec![1, 2, 3], every);
            let (mut begun, mut times, mut others) = (Duration::ZERO, Vec::new(), BTreeSet::new());
            while begun < LONG {
                let (acts, length) = plan.cycle(LONG - begun);
                for (place, act) in acts.iter().enumerate() {
                    let leader = place % 2 == 0;
                    assert_eq!((act.sort == Sort::KillLeader, act.in_turn), (leader, true), "{acts:?}");
                    assert!(act.lasts >= every.min(DOWN_MAX * 2) / 10 && act.lasts <= every / 2, "{act:?}");
                    times.push(begun + act.at);
                    others.extend(act.order.first().copied());
                }
                begun += length;
            }
            assert!(times.iter().zip(1..).all(|(at, number)| *at == every * number), "{times:?}");
            assert_eq!((times.len(), others.len()), (257, 3), "and every node has its turn");
        }
    }

    #[test]
    fn kills_in_turn_are_bounded_in_number_and_length() {
        let (acts, _) = Plan::of_kills(1, vec![1], Duration::from_nanos(1)).cycle(LONG);
        assert!(acts.len() <= 800, "{}", acts.len());
        let (acts, length) = Plan::of_kills(1, vec![1], Duration::from_secs(15)).cycle(CYCLE.0);
        assert_eq!((acts.len(), length), (1, CYCLE.0), "a rest has no cycle of its own");
        assert!(acts[0].lasts <= DOWN_MAX);
    }

    #[test]
    fn victims_are_whom_the_name_says() {
        for (sort, victims) in [
            (Sort::KillOne, vec![1]),
            (Sort::KillLeader, vec![4]),
            (Sort::KillMajority, vec![1, 2, 3]),
            (Sort::KillAll, vec![1, 2, 3, 4, 5]),
            (Sort::KillInRecovery, vec![1]),
            (Sort::FullMajority, vec![1, 2, 3]),
        ] {
            assert_eq!(act(sort, 5).victims(Some(4)), victims, "{sort:?}");
        }
        assert_eq!(act(Sort::FullMajority, 3).victims(Some(1)), [2, 3], "never with the leader");
        assert_eq!(act(Sort::StopLeader, 3).victims(None), [1]);
        assert!(Sort::StopLeader.hits(Some(1)) && !Sort::StopLeader.hits(None) && Sort::StopOne.hits(None));
    }

    #[test]
    fn cuts_are_what_the_name_says() {
        let cuts = |sort, nodes| act(sort, nodes).cuts(Some(2)).into_iter().collect::<Vec<_>>();
        assert_eq!(cuts(Sort::Isolate, 3), [(1, 2), (1, 3), (2, 1), (3, 1)]);
        assert_eq!(cuts(Sort::IsolateLeader, 3), [(1, 2), (2, 1), (2, 3), (3, 2)]);
        assert_eq!(cuts(Sort::Mute, 3), [(2, 1), (2, 3)]);
        assert_eq!(cuts(Sort::Deaf, 3), [(1, 2), (3, 2)]);
        assert_eq!(cuts(Sort::Bridge, 3), [(2, 3), (3, 2)]);
        assert_eq!(cuts(Sort::Halves, 3), [(1, 2), (1, 3), (2, 1), (3, 1)]);
        assert_eq!(cuts(Sort::Bridge, 5).len(), 8, "two and two, which only the first one joins");
        assert_eq!(cuts(Sort::Ring, 5).len(), 10, "each sees two of four");
        assert_eq!(cuts(Sort::Ring, 3), []);
        assert_eq!(cuts(Sort::Lossy, 3), []);
    }

    #[test]
    fn weather_is_bad_where_it_is_the_fault_and_only_there() {
        let mut plan = plan(3, 3);
        for act in (0..20).flat_map(|_| plan.cycle(LONG).0) {
            let bad = [Sort::Slow, Sort::Lossy, Sort::Doubling, Sort::Reordering, Sort::Storm];
            assert_eq!(act.weather != Weather::default(), bad.contains(&act.sort), "{act:?}");
        }
    }
}
