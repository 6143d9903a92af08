//! The parts of the world by themselves: its queue, its trace, its list of marks, its tally.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use raftmap_sim::clocks::{ClockJump, check_at_most_one_campaign};
use raftmap_sim::features::{Feature, Features};
use raftmap_sim::marks;
use raftmap_sim::net::{LinkEnd, Links};
use raftmap_sim::queue::EventQueue;
use raftmap_sim::reduction::{BACKGROUND_FAULTS, Reduction};
use raftmap_sim::rng::SimRng;
use raftmap_sim::setup::{NetworkConditions, Setup};
use raftmap_sim::shrink::failure_signature;
use raftmap_sim::tally::Tally;
use raftmap_sim::trace::Trace;

#[test]
fn the_event_queue_orders_by_time_and_then_by_insertion() {
    let mut queue = EventQueue::new();
    for (at, event) in [(5, 'a'), (3, 'b'), (5, 'c'), (0, 'd'), (3, 'e'), (5, 'f')] {
        queue.push(Duration::from_secs(at), event);
    }
    assert_eq!(queue.next_due(), Some(Duration::ZERO));
    let popped: String = std::iter::from_fn(|| queue.pop()).map(|(_, event)| event).collect();
    assert_eq!(popped, "dbeacf");
}

/// Of so many messages on each of six directed links: how many were lost, and the mean delay of the others.
fn loss_and_delay_by_link(links: &mut Links) -> BTreeSet<(u32, Duration)> {
    let ends = [LinkEnd::Node(0), LinkEnd::Node(1), LinkEnd::Client(0)];
    let pairs = ends.iter().flat_map(|from| ends.iter().map(move |to| (*from, *to)));
    let road = |(from, to)| {
        let taken: Vec<_> =
            (0..1_000).filter_map(|_| links.draw_datagram_delays(Duration::ZERO, from, to)[0]).collect();
        let count = taken.len() as u32;
        (1_000 - count, taken.iter().sum::<Duration>() / count)
    };
    pairs.filter(|(from, to)| from != to).map(road).collect()
}

#[test]
fn each_direction_of_an_uneven_link_has_its_own_delay_and_loss_until_faults_end() {
    let millis = Duration::from_millis;
    let net = |uneven| NetworkConditions {
        delay: millis(5),
        jitter: millis(0),
        loss: 100,
        duplicated: 0,
        late: 0,
        broken: 0,
        uneven,
    };
    let links = |uneven| Links::new(net(uneven), SimRng::new(1, "net"), SimRng::new(1, "each link"));
    let even = loss_and_delay_by_link(&mut links(false));
    assert!(even.iter().all(|(lost, delay)| (50..150).contains(lost) && *delay == millis(5)), "{even:?}");
    let mut links = links(true);
    let uneven = loss_and_delay_by_link(&mut links);
    let delays: BTreeSet<_> = uneven.iter().map(|(_, delay)| *delay).collect();
    assert!(delays.len() == 6 && delays.iter().all(|delay| (millis(2)..=millis(10)).contains(delay)));
    let few_or_many = |lost: &u32| *lost < 50 || *lost > 150;
    assert!(uneven.iter().filter(|(lost, _)| few_or_many(lost)).count() >= 2, "{uneven:?}");
    links.end_faults();
    assert_eq!(loss_and_delay_by_link(&mut links), BTreeSet::from([(0, millis(5))]));
}

#[test]
fn each_kind_of_fault_can_be_removed_from_a_setup() {
    let text = |setup: &Setup| format!("{:?}", Setup { reduction: Reduction::default(), ..setup.clone() });
    for harm in BACKGROUND_FAULTS {
        let reduction = Reduction { disabled_kinds: [harm.to_owned()].into(), ..Reduction::default() };
        let changed = (0..400)
            .map(Setup::draw)
            .any(|setup| text(&reduction.clone().apply_to(setup.clone())) != text(&setup));
        assert!(changed, "{harm} is in no setup, or is not left out");
    }
}

#[test]
fn a_search_by_names_finds_the_next_world_with_all_of_those_features() {
    let next = |names: &str, first| names.parse::<Features>().map(|wanted| wanted.next_seed(first));
    assert_eq!(next("tables", 0), Ok(Some(1_603)));
    assert_eq!(next("tables,operator", 0), Ok(Some(1_620)));
    assert_eq!(next("stamps,tight-disks", 0), Ok(Some(9_000_027)));
    assert_eq!(next("operator,tight-disks", 9_000_000), Ok(None));
    assert!(
        next("tables,tabels", 0).is_err_and(|error| error.contains("\"tabels\"; the features are operator,"))
    );
    for feature in Feature::all() {
        assert!(matches!(next(&feature.name(), feature.first_seed()), Ok(Some(_))), "{feature:?}");
    }
}

/// Tests and known bugs name seeds, so a new row of the table must leave these alone.
#[test]
fn old_seeds_keep_their_features() {
    let check = |seed, names: &str| assert_eq!(Features::of(seed).to_string(), names, "seed {seed}");
    check(2, "none");
    check(1_596, "operator");
    check(1_612, "operator,restores");
    check(300_027, "tables,mixed-tables,tight-disks");
    check(7_211_072, "operator,tables,damaged-tables,mixed-tables");
}

#[test]
fn the_checker_allows_only_one_campaign_for_each_clock_jump() {
    let leap = |campaigns| {
        check_at_most_one_campaign(ClockJump { process_number: 1, until: Duration::ZERO, campaigns })
    };
    assert!(leap(1).is_ok() && leap(2).is_err());
}

#[test]
fn failures_of_one_invariant_have_the_same_reason_whatever_their_numbers() {
    assert_eq!(
        failure_signature("two leaders in term 7: 1 and 2"),
        failure_signature("two leaders in term 12: 3 and 1")
    );
    assert_ne!(
        failure_signature("voted twice in term 7: for 1 and for 2"),
        failure_signature("two leaders in term 7: 1 and 2")
    );
}

#[test]
fn every_field_of_a_traced_event_changes_the_trace_hash() {
    let hash = |note: &dyn Fn(&mut Trace)| {
        let mut trace = Trace::default();
        trace.record_event(Duration::from_secs(1), 1, "first", 2, 3);
        note(&mut trace);
        trace.hash()
    };
    let second = Duration::from_secs(2);
    let hashes: Vec<u64> = vec![
        hash(&|_| {}),
        hash(&|trace| trace.record_event(second, 0, "a", 0, 0)),
        hash(&|trace| trace.record_event(second, 0, "b", 0, 0)),
        hash(&|trace| trace.record_event(second, 0, "a", 1, 0)),
        hash(&|trace| trace.record_event(second, 0, "a", 0, 1)),
        hash(&|trace| trace.record_event(second, 1, "a", 0, 0)),
        hash(&|trace| trace.hash_bytes(b"12345678")),
        hash(&|trace| trace.hash_bytes(b"12345678\0")),
        hash(&|trace| trace.hash_bytes(b"1234567")),
    ];
    let different: BTreeSet<u64> = hashes.iter().copied().collect();
    assert_eq!(different.len(), hashes.len(), "{hashes:?}");
}

/// The sources of the simulator and of the product, without the list of marks.
fn simulated_sources() -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    ["tests/sim/src", "src", "storage/src"].iter().map(|dir| concatenated_sources(&root.join(dir))).collect()
}

fn concatenated_sources(dir: &Path) -> String {
    let mut texts = String::new();
    for entry in std::fs::read_dir(dir).expect("sources") {
        let path = entry.expect("one").path();
        if path.is_dir() {
            texts += &self::concatenated_sources(&path);
        } else if path.extension().is_some_and(|end| end == "rs") && !path.ends_with("marks.rs") {
            texts += &std::fs::read_to_string(path).expect("text");
        }
    }
    texts
}

#[test]
fn the_list_of_coverage_marks_matches_the_marks_in_the_source() {
    let lists = [marks::COMMON_MARKS, marks::RARE_MARKS, marks::OLD_LOG_MARKS];
    for list in lists {
        assert!(list.is_sorted_by(|one, next| one < next), "not sorted: {list:?}");
    }
    let listed: BTreeSet<&str> = marks::all().collect();
    assert_eq!(listed.len(), lists.concat().len(), "in two lists");
    let sources = simulated_sources();
    let calls = ["sometimes(\"", "sometimes!(\""].into_iter().flat_map(|call| sources.split(call).skip(1));
    let calls = calls.filter_map(|rest| rest.split('"').next());
    let unlisted: BTreeSet<&str> = calls.filter(|name| !listed.contains(name)).collect();
    assert!(unlisted.is_empty(), "not in the list: {unlisted:?}");
    let unused: Vec<_> = listed.iter().filter(|name| !sources.contains(&format!("\"{name}\""))).collect();
    assert!(unused.is_empty(), "no code hits these marks: {unused:?}");
}

#[test]
#[should_panic(expected = "is not in the list of marks")]
fn an_unlisted_coverage_mark_panics() {
    Trace::default().sometimes("an unlisted mark");
}

fn sample_tally() -> Tally {
    let mut tally = Tally { next_seed: 9, worlds: 5, time: Duration::from_secs(3), ..Tally::default() };
    tally.marks.insert("a leader was elected".into(), 4);
    tally.features.insert("tight-disks".into(), 3);
    tally.faults.insert("Crash".into(), 7);
    tally.never_triggered.insert("loss".into(), 2);
    tally
}

#[test]
fn a_tally_of_simulations_round_trips_through_its_file() {
    let mut before = sample_tally();
    assert_eq!(before.begin_next_seed(), 9);
    before.violations.insert(3, "two leaders in term 4".into());
    before.count_world_of_build("a1b2c3");
    before.count_world_of_build("a1b2c3");
    assert!(before.to_text().contains("build 2 a1b2c3\n"));
    assert_eq!(Tally::parse(&before.to_text()), Ok(before));
    assert!(Tally::parse("next").is_err());
    assert!(Tally::parse("worlds many").is_err());
}

#[test]
fn a_tally_fails_on_a_violation_too_many_vacuous_runs_or_an_unreached_coverage_mark() {
    let found = |change: fn(&mut Tally)| {
        let mut tally = sample_tally();
        tally.marks.extend(marks::all().map(|name| (name.to_owned(), 1)));
        (tally.worlds, tally.vacuous) = (40_000, 4_000);
        change(&mut tally);
        tally.failure_reasons().len()
    };
    assert_eq!(found(|_| {}), 0);
    assert_eq!(found(|tally| drop(tally.violations.insert(1, "two leaders".into()))), 1);
    assert_eq!(found(|tally| tally.vacuous = 6_000), 1);
    assert_eq!(found(|tally| tally.marks.retain(|name, _| name != "a leader was elected")), 1);
    assert_eq!(found(|tally| (tally.worlds, tally.vacuous, tally.marks) = (39_999, 0, BTreeMap::new())), 0);
}
