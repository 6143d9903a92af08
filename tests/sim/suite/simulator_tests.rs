//! The simulator itself: a seed always gives the same world, planted bugs are detected, and a failure shrinks.

use super::*;

/// The seeds whose worlds are made twice, and the variable that makes a process the second one.
const DETERMINISM_SEEDS: std::ops::Range<u64> = 1_000..1_010;
const PRINT_HASHES_VARIABLE: &str = "SIM_HASHES";

fn trace_hashes() -> Vec<u64> {
    DETERMINISM_SEEDS.map(|seed| World::run(Setup::draw_with_static_members(seed)).hash).collect()
}

/// In two processes, so that nothing of the first can be left over: no address, no table's order, no time of
/// day.
#[test]
fn a_seed_gives_the_same_simulation_in_two_processes() {
    let one = trace_hashes();
    if std::env::var_os(PRINT_HASHES_VARIABLE).is_some() {
        return println!("hashes: {one:?}");
    }
    let this = std::env::current_exe().expect("this test's own file");
    let args = [
        "--exact",
        "simulator_tests::a_seed_gives_the_same_simulation_in_two_processes",
        "--nocapture",
        "--test-threads=1",
    ];
    let other = std::process::Command::new(this)
        .args(args)
        .env(PRINT_HASHES_VARIABLE, "1")
        .output()
        .expect("a second process");
    let reported = String::from_utf8_lossy(&other.stdout);
    let line = reported
        .lines()
        .find_map(|line| line.split_once("hashes: "))
        .unwrap_or_else(|| panic!("{other:?}"))
        .1;
    assert_eq!(line, format!("{one:?}"), "seeds {DETERMINISM_SEEDS:?}");
    let different: BTreeSet<u64> = one.iter().copied().collect();
    assert_eq!(different.len(), one.len(), "other seeds make other worlds");
}

/// The exported file must hold the same history that the simulator checked.
#[test]
fn a_history_exported_as_json_lines_gets_the_same_linearizability_verdict() {
    let read = |calls: &[RecordedCall]| {
        let text: String = json_lines(calls).map(|line| line + "\n").collect();
        run_linearizability_checkers(&lines::read_history(text.as_bytes()).expect("our own lines"))
    };
    let mut world = World::new(Setup::draw_with_static_members(7));
    let report = world.try_run_to_end().expect("nothing is wrong");
    let verdict = read(&world.history);
    assert!(verdict.is_clean_and_conclusive() && verdict.operations > 500, "{verdict}");
    let looked = [
        (history::CALLS_LABEL, verdict.operations),
        (history::ORDER_CHECKS_LABEL, verdict.checks.ordered),
        (history::WITNESS_CHECKS_LABEL, verdict.checks.answers.checks),
        (history::SEARCH_CHECKS_LABEL, verdict.checks.windows.checks),
    ];
    assert!(looked.iter().all(|(name, count)| report.checked[name] == *count), "{looked:?}, {report:?}");
    // A write that no client sent.
    let is_written = |call: &RecordedCall| {
        matches!(
            (&call.kind, &call.outcome),
            (RecordedCallKind::Append { .. }, RecordedOutcome::Written { .. })
        )
    };
    let place = world.history.iter().position(is_written).expect("an append");
    world.history.remove(place);
    assert!(!read(&world.history).is_clean());
}

/// The failure messages of the seeds that detect the planted bug. Without it, the same seeds pass.
fn failures_with_planted_bug(planted_bug: PlantedBug, seeds: impl Iterator<Item = u64>) -> Vec<String> {
    let notices = |seed, planted_bug| {
        let mut setup = Setup::draw_with_static_members(seed);
        (setup.planted_bug, setup.nodes) = (planted_bug, 3);
        (setup.clock_rates, setup.sync_durations) = (vec![1_000; 3], vec![setup.sync_durations[0]; 3]);
        setup.clock_offsets = vec![Duration::ZERO; 3];
        setup.net = NetworkConditions { loss: 0, ..setup.net };
        World::try_run(setup).err().map(|failure| failure.message)
    };
    let mut reported = Vec::new();
    for seed in seeds {
        assert_eq!(notices(seed, None), None, "seed {seed}, without {planted_bug:?}");
        reported.extend(notices(seed, Some(planted_bug)));
    }
    reported
}

#[test]
fn the_simulator_detects_a_disk_that_acknowledges_before_its_sync() {
    let reported = failures_with_planted_bug(PlantedBug::EarlyDurable, 0..3);
    assert_eq!(reported.len(), 3);
    let args = ["its disk", "does not have it", "disks", "durable"];
    assert!(reported.iter().all(|what| args.iter().any(|word| what.contains(word))), "{reported:#?}");
}

/// By a look at the disk itself, where no crash, no purge and not the end of the world would show it as soon.
#[test]
fn the_simulator_detects_a_disk_that_skips_its_syncs() {
    let lying = |seed| {
        let mut setup = Setup::draw_with_static_members(seed);
        (setup.planted_bug, setup.nodes, setup.faults) =
            (Some(PlantedBug::LyingDisks), 3, EnabledFaults::none());
        (setup.clock_rates, setup.sync_durations) = (vec![1_000; 3], vec![setup.sync_durations[0]; 3]);
        (setup.max_raft_state, setup.fault_duration) = (None, Duration::from_secs(10));
        // The more a disk holds, the more seldom it is looked at.
        (setup.sizes.log.segment_bytes, setup.load.filler_bytes_max) = (32_768, 0);
        World::try_run(setup).err().map(|failure| failure.message)
    };
    let reported: Vec<String> = (0..6).filter_map(lying).collect();
    // Some of these worlds do not sync often enough.
    let by_the_disk = |what: &&String| what.contains("after a sync") || what.contains("are not synced");
    assert!(reported.iter().filter(by_the_disk).count() >= 3, "{reported:#?}");
}

/// By the disks themselves: an entry is called committed, or acknowledged, and a majority does not hold it.
#[test]
fn the_simulator_detects_a_commit_without_a_durable_quorum() {
    let reported = failures_with_planted_bug(PlantedBug::EarlyLeader, 3..6);
    assert!(reported.iter().any(|what| what.contains("is on 1 of 3 disks")), "{reported:#?}");
}

#[test]
fn the_simulator_detects_reads_without_a_leadership_confirmation() {
    let reported = failures_with_planted_bug(PlantedBug::StaleReads, 0..4);
    assert!(reported.iter().filter(|what| what.contains("read")).count() >= 3, "{reported:#?}");
}

/// The shrunk schedule keeps the faults that the planted bug needs, and few others.
#[test]
fn a_failing_simulation_shrinks_to_a_short_fault_schedule() {
    let planted =
        |seed| Setup { planted_bug: Some(PlantedBug::EarlyDurable), ..Setup::draw_with_static_members(seed) };
    let shrunk = (0..20).find_map(|seed| {
        let failure = World::try_run(planted(seed)).err()?;
        (failure.injected.len() >= 4).then(|| Shrinker::run(planted(seed)).expect("it failed"))
    });
    let shrunk = shrunk.expect("a seed that fails after a few faults");
    shrunk.print();
    let again = World::try_run(shrunk.reduction.clone().apply_to(planted(shrunk.seed())))
        .expect_err("it fails again");
    assert_eq!((&again.message, again.at), (&shrunk.failure.message, shrunk.failure.at));
    assert!(shrunk.failure.injected.len() <= 2, "{:?}", shrunk.failure.injected);
}

/// Two of three directories are rolled back while the third node is away, as far as the fault atlas permits.
fn run_with_two_of_three_rolled_back(planted_bug: Option<PlantedBug>) -> WorldReport {
    let mut setup = Setup::draw_with_static_members(4);
    (setup.nodes, setup.planted_bug, setup.faults, setup.net.loss) =
        (3, planted_bug, EnabledFaults::none(), 0);
    (setup.clock_rates, setup.sync_durations) = (vec![1_000; 3], vec![setup.sync_durations[0]; 3]);
    setup.fault_duration = Duration::from_secs(8);
    let mut world = World::new(setup);
    while world.step_until(Duration::from_secs(1)) {}
    for node in &mut world.nodes {
        node.directory_copies.push(node.disk.fork_after_process_kill());
    }
    while world.step_until(Duration::from_secs(2)) {}
    world.crash(2, Crash::Kill);
    world.nodes[2].is_held_down = true;
    world.schedule_after(Duration::from_secs(4), Event::SwapDirectory(2, DirectorySwap::Copied, 0));
    (0..2).for_each(|at| world.stop_for_directory_swap(at, DirectorySwap::RolledBack));
    world.run_to_end()
}

/// The fault atlas forbids damage that no cluster can survive. Without it acknowledged writes are lost, which the checks must
/// detect.
#[test]
fn the_simulator_detects_lost_writes_when_disk_faults_exceed_the_safe_bound() {
    let beyond = || run_with_two_of_three_rolled_back(Some(PlantedBug::NoAtlas));
    assert!(catch_unwind(beyond).is_err());
    let report = run_with_two_of_three_rolled_back(None);
    assert_eq!(
        report.marks.get("a directory was rolled back"),
        Some(&1),
        "the second one would be one too many"
    );
}
