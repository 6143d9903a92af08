//! Deterministic simulation of whole clusters, on one thread and a simulated clock. Replicas, logs, snapshots and clients are
//! the real ones, on model disks that crash. The seed determines the network, the timing and the faults.
//!
//! First the seed's faults are injected, and every safety invariant must hold. Then the faults stop, and the cluster must
//! converge within a bounded time. The clients' history is checked at the end.
//!
//! A failure prints the command that shows it again: `RAFTMAP_SEED=n cargo slow --test sim NAME`; with
//! `RAFTMAP_SHRINK=1` also the least of it that still fails. `RAFTMAP_SEEDS=n` runs more.

#![allow(
    clippy::panic,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::print_stdout,
    reason = "all of this is a test, also what stands outside of #[test] functions"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::panic::catch_unwind;
use std::time::Duration;

use raftmap::check::run_linearizability_checkers;
use raftmap::lines;
use raftmap_sim::damage::DirectorySwap;
use raftmap_sim::features::{CROWDED_SEED_STEP, Feature, nth_seed};
use raftmap_sim::history::{self, RecordedCall, RecordedCallKind, RecordedOutcome, json_lines};
use raftmap_sim::hot_key::FaultFreePeriod;
use raftmap_sim::lifecycle::Crash;
use raftmap_sim::marks;
use raftmap_sim::net;
use raftmap_sim::reduction::Reduction;
use raftmap_sim::seeds::{random_setup, run_seeds};
use raftmap_sim::setup::{EnabledFaults, NetworkConditions, PlantedBug, Setup};
use raftmap_sim::shrink::Shrinker;
use raftmap_sim::world::{Event, World, WorldReport};
use raftmap_sim::{sharing, wall_clocks};

#[path = "sim/repair_tests.rs"]
mod repair_tests;
#[path = "sim/restore_tests.rs"]
mod restore_tests;
#[path = "sim/schedule_tests.rs"]
mod schedule_tests;
#[path = "sim/start_order_tests.rs"]
mod start_order_tests;

/// Worlds that must count.
const RANDOM_WORLDS: u64 = 200;
/// Without `RAFTMAP_EXHAUSTIVE`. Half as many find every known bug that names these worlds.
const RANDOM_WORLDS_SAMPLE: u64 = 64;
/// The same for worlds with an operator.
const OPERATOR_WORLDS: u64 = 80;
/// The same for worlds with restores on every machine, and trials.
const RESTORE_WORLDS: u64 = 16;
/// The same for worlds with tables.
const TABLE_WORLDS: u64 = 12;
/// The same for worlds with tight disks.
const TIGHT_DISK_WORLDS: u64 = 24;
/// The same for worlds with TTLs in tables.
const VERSION_5_WORLDS: u64 = 16;

/// The nth world from the seed `first` on that has `feature`.
fn nth_world_with(feature: Feature, first: u64, nth: u64) -> Setup {
    Setup::draw(nth_seed(first, nth, |features| features.has(feature)))
}

/// The nth world from the seed `first` on that has tables and no operator.
fn nth_table_world(first: u64, nth: u64) -> Setup {
    Setup::draw(nth_seed(first, nth, |features| {
        features.has(Feature::Tables) && !features.has(Feature::Operator)
    }))
}

/// The nth world whose operator makes other mistakes than wrong addresses.
fn nth_operator_world(nth: u64) -> Setup {
    Setup::draw(nth_seed(0, nth, |features| {
        features.has(Feature::Operator) && !features.has(Feature::WrongAddresses)
    }))
}

#[test]
fn random_worlds_keep_all_invariants_under_random_faults() {
    let is_exhaustive = std::env::var_os("RAFTMAP_EXHAUSTIVE").is_some();
    let count = if is_exhaustive { RANDOM_WORLDS } else { RANDOM_WORLDS_SAMPLE };
    let tally = run_seeds("random_worlds_keep_all_invariants_under_random_faults", count, random_setup);
    tally.print();
    if tally.worlds >= RANDOM_WORLDS {
        // A branch that none of these worlds reached is untested.
        let missed: Vec<_> = tally.unreached_marks(marks::COMMON_MARKS.iter().copied()).collect();
        assert!(missed.is_empty(), "never met: {missed:?}");
    }
}

/// Whole packs and write batches are lost, late and sent again, beside members and clients that know neither. In some of these
/// worlds there are voters that do not keep leadership.
#[test]
fn worlds_with_packs_keep_all_invariants_when_batched_requests_are_lost_or_resent() {
    let tally = run_seeds(
        "worlds_with_packs_keep_all_invariants_when_batched_requests_are_lost_or_resent",
        12,
        |nth| nth_world_with(Feature::Packs, 0, nth),
    );
    tally.print();
    let usual = [
        "a packed frame held several requests",
        "a write batch held several writes",
        "a batching client called a server older than 0.3.0",
        "a write batch was split into single calls",
        "several writes shared an entry",
        "a no-lead voter began a leadership transfer",
    ];
    assert!(tally.worlds < 12 || tally.unreached_marks(usual.into_iter()).next().is_none());
}

/// Transactions travel in write batches: to clusters of version 4, and to those that a member of 0.3.0 keeps at version 3.
#[test]
fn worlds_with_batched_transactions_keep_all_invariants() {
    let tally = run_seeds("worlds_with_batched_transactions_keep_all_invariants", 4, |seed| {
        let suits = |setup: &Setup| setup.runs_recipes && setup.nodes > 1 && setup.protocol_3_from_start == 0;
        let setup = (16 * seed..).map(|nth| nth_world_with(Feature::Packs, 0, nth)).find(suits).unwrap();
        Setup { protocol_4_from_start: [0, u64::MAX][seed as usize % 2], short_hello_bits: 0, ..setup }
    });
    tally.print();
    let usual = [
        "a write batch held a transaction",
        "a transaction was applied from a span",
        "a transaction ended a span below cluster version 4",
    ];
    assert!(tally.worlds < 4 || tally.unreached_marks(usual.into_iter()).next().is_none());
}

/// Maps outgrow memory, on some members or on all, the jobs on their tables end late or fail, and tables are damaged.
#[test]
fn worlds_with_tables_keep_all_invariants_when_maps_outgrow_memory() {
    let tally =
        run_seeds("worlds_with_tables_keep_all_invariants_when_maps_outgrow_memory", TABLE_WORLDS, |nth| {
            nth_table_world(0, nth)
        });
    tally.print();
    let usual = [
        "a batch of entries failed to read a table",
        "a batch of entries was applied by a background job",
        "a cold read waited for a reader thread",
        "a damaged table was replaced",
        "a job on the tables outlasted an election timeout",
        "a job on the tables overtook another",
        "a map moved to tables",
        "a node died in a merge or a sweep",
        "a node started on its tables",
        "a cold read started on a reader thread",
        "a scan jumped over removed pairs",
        "a scrub found damage",
        "a snapshot for a member was written from tables",
        "a snapshot was loaded into a table",
        "a table was unlinked",
        "a whole map arrived as a stream",
        "entries waited for a table to be written",
        "tables were merged",
        "tables were read as a power cut would leave them",
        "an incremental snapshot arrived as a stream",
    ];
    let missed: Vec<_> = tally.unreached_marks(usual.into_iter()).collect();
    assert!(tally.worlds < TABLE_WORLDS || missed.is_empty(), "never met: {missed:?}");
}

/// The map is near its quota, members stay away for many overwrites, and memories differ.
#[test]
fn on_tight_disks_every_member_catches_up_and_deletes_commit() {
    let setup = |nth| nth_world_with(Feature::TightDisks, Feature::TightDisks.first_seed(), nth);
    let tally =
        run_seeds("on_tight_disks_every_member_catches_up_and_deletes_commit", TIGHT_DISK_WORLDS, setup);
    tally.print();
    let usual = [
        "a full member dropped its tables for the whole map",
        "a member asked for the whole map in place of changes",
        "a member caught up beside writes",
        "a write was refused to keep room for a merge",
        "deletes committed beside a follower without room",
    ];
    let missed: Vec<_> = tally.unreached_marks(usual.into_iter()).collect();
    assert!(tally.worlds < TIGHT_DISK_WORLDS || missed.is_empty(), "never met: {missed:?}");
}

/// Each share of tombstones meets values that pack well and badly, within the default quota and beyond it.
#[test]
fn on_crowded_disks_no_job_repeats_and_deletes_commit_at_every_free_space() {
    let count = if std::env::var_os("RAFTMAP_EXHAUSTIVE").is_some() { 64 } else { 8 };
    let first = Feature::CrowdedDisks.first_seed().next_multiple_of(64 * CROWDED_SEED_STEP);
    let setup = |nth| Setup::draw(nth_seed(first, nth, |features| features.has(Feature::CrowdedDisks)));
    let tally =
        run_seeds("on_crowded_disks_no_job_repeats_and_deletes_commit_at_every_free_space", count, setup);
    tally.print();
    let usual = ["a write was refused to keep room for a merge", "the free space was swept on crowded disks"];
    let missed: Vec<_> = tally.unreached_marks(usual.into_iter()).collect();
    assert!(tally.worlds < count || missed.is_empty(), "never met: {missed:?}");
}

/// TTLs lie in the tables, blocks are packed, and the cluster version rises amid faults.
#[test]
fn worlds_with_ttls_in_tables_keep_all_invariants_with_ample_and_with_tight_disks() {
    let setup = |nth: u64| match nth % 2 {
        0 => nth_table_world(8_001_600, nth / 2),
        _ => nth_world_with(Feature::TightDisks, 8_012_000, nth / 2),
    };
    assert!(Feature::Version5.is_in(setup(0).seed) && Feature::Version5.is_in(setup(1).seed));
    let name = "worlds_with_ttls_in_tables_keep_all_invariants_with_ample_and_with_tight_disks";
    let tally = run_seeds(name, VERSION_5_WORLDS, setup);
    tally.print();
    let usual = [
        "a TTL of a snapshot was loaded into a table",
        "a TTL was found below the newest layer",
        "a packed block was read",
    ];
    let missed: Vec<_> = tally.unreached_marks(usual.into_iter()).collect();
    assert!(tally.worlds < VERSION_5_WORLDS || missed.is_empty(), "never met: {missed:?}");
}

/// Worlds of every kind, in which most clients run in the process of a node.
#[test]
fn worlds_with_stamped_reads_keep_all_invariants() {
    const WORLDS: u64 = 24;
    let setup = |nth: u64| Setup::draw(Feature::Stamps.first_seed() + nth);
    let tally = run_seeds("worlds_with_stamped_reads_keep_all_invariants", WORLDS, setup);
    tally.print();
    let usual = ["a stamp confirmed a read", "a stamped read took a round"];
    let missed: Vec<_> = tally.unreached_marks(usual.into_iter()).collect();
    assert!(tally.worlds < WORLDS || missed.is_empty(), "never met: {missed:?}");
}

#[test]
fn processes_that_share_a_map_keep_its_promises_through_takeovers() {
    run_private_worlds("processes_that_share_a_map", 0..40, sharing::run_sharing_world, 8);
}

#[test]
fn a_jumping_wall_clock_gives_no_lock_of_a_shared_map_two_holders() {
    let first = sharing::FIRST_SEED_WITH_WALL_CLOCK;
    run_private_worlds("a_jumping_wall_clock", first..first + 40, sharing::run_sharing_world, 10);
}

#[test]
fn a_wall_clock_that_is_wrong_for_a_while_ends_no_ttl_early_and_stops_none() {
    let marks = wall_clocks::MARK_COUNT;
    run_private_worlds("a_wall_clock_that_is_wrong", 0..40, wall_clocks::run_wall_clock_world, marks);
}

/// Runs worlds of a private map, which have seeds of their own. The `usual` seeds together must reach `marks` different marks.
fn run_private_worlds(
    test: &str,
    usual: Range<u64>,
    run: fn(u64) -> BTreeMap<&'static str, u64>,
    marks: usize,
) {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let end = number("RAFTMAP_SEEDS").map_or(usual.end, |count| usual.start + count);
    let seeds = number("RAFTMAP_SEED").map_or(usual.start..end, |seed| seed..seed + 1);

    let mut met = BTreeSet::new();
    for seed in seeds.clone() {
        let Ok(counts) = catch_unwind(|| run(seed)) else {
            panic!("replay: RAFTMAP_SEED={seed} cargo slow --test sim {test}");
        };
        met.extend(counts.into_iter().filter(|(_, count)| *count > 0).map(|(what, _)| what));
    }
    assert!(
        seeds.count() < usual.count() || met.len() == marks,
        "only these {} were met: {met:?}",
        met.len()
    );
}

#[test]
fn worlds_with_a_page_cache_keep_all_invariants() {
    const WORLDS: u64 = 12;
    let setup = |nth: u64| nth_table_world(9_601_600, nth);
    let tally = run_seeds("worlds_with_a_page_cache_keep_all_invariants", WORLDS, setup);
    tally.print();
    let usual =
        ["a block was announced", "a block was read from the page cache in place", "cold reads shared a job"];
    let missed: Vec<_> = tally.unreached_marks(usual.into_iter()).collect();
    assert!(tally.worlds < WORLDS || missed.is_empty(), "never met: {missed:?}");
}

/// In order: a leader's limit on its trailing log falls; a flush that waits for room keeps merged tables open; a member
/// crashes after it has dropped its tables; a slow leader's merge fills its disk for a moment; a log keeps the bound of a
/// disk that was full at its start; each stream ends after the log that follows it is gone; a joiner
/// moves to tables while its log shows another node alone.
#[test]
fn seeds_that_once_found_faults_of_tight_disks_still_pass() {
    for seed in [3_000_067, 4_000_795, 4_001_003, 5_000_603, 6_005_827, 6_007_067, 6_005_163] {
        World::new(Setup::draw(seed)).run_to_end();
    }
}

/// The leader kept the stream, and with it the tables that merges had replaced since.
#[test]
fn an_interrupted_stream_is_dropped_once_its_member_has_gone_on_without_it() {
    World::new(Setup::draw(20_000_315)).run_to_end();
}

/// Three followers lag, and the leader reads many ranges of its log for them within a few milliseconds.
#[test]
fn reads_of_different_ranges_of_the_log_are_no_repeated_job() {
    World::new(Setup::draw(20_001_065)).run_to_end();
}

/// The worlds of the three tests of an operator's mistakes, each with tables and with damaged ones.
#[test]
fn operator_worlds_with_tables_keep_all_invariants_under_operator_mistakes() {
    let setup = |nth: u64| {
        let world = nth / 2;
        let setup = match world {
            ..RESTORE_WORLDS => Setup::with_restores(world),
            _ if world < RESTORE_WORLDS + OPERATOR_WORLDS => nth_operator_world(world - RESTORE_WORLDS),
            _ => nth_world_with(Feature::WrongAddresses, 0, world - RESTORE_WORLDS - OPERATOR_WORLDS),
        };
        if nth.is_multiple_of(2) {
            setup.with_tables_for_operator()
        } else {
            setup.with_damaged_tables_for_operator()
        }
    };
    let all = 2 * (RESTORE_WORLDS + OPERATOR_WORLDS + OPERATOR_WORLDS / 2);
    let count = if std::env::var_os("RAFTMAP_EXHAUSTIVE").is_some() { all } else { 3 * RESTORE_WORLDS };
    let tally =
        run_seeds("operator_worlds_with_tables_keep_all_invariants_under_operator_mistakes", count, setup);
    tally.print();
    let usual =
        ["a directory with tables was restored", "bits rotted in a table", "a damaged table was replaced"];
    let missed: Vec<_> = tally.unreached_marks(usual.into_iter()).collect();
    assert!(tally.worlds < count || missed.is_empty(), "never met: {missed:?}");
}

#[test]
fn worlds_with_tables_keep_all_invariants_beside_upgrades_no_lead_members_and_wrong_addresses() {
    let kinds: [fn(&Setup) -> bool; 3] = [
        |setup| setup.protocol_4_from_start > 0,
        |setup| setup.no_lead_bits > 0 && setup.damages_tables(),
        |setup| setup.features().has(Feature::WrongAddresses),
    ];
    let setup = |nth: u64| {
        let seeds = Feature::MixedTables.first_seed() - 1 + 1_000 * (nth + 1)..;
        seeds.map(Setup::draw).find(|setup| setup.tables.is_some() && kinds[nth as usize % 3](setup)).unwrap()
    };
    run_seeds(
        "worlds_with_tables_keep_all_invariants_beside_upgrades_no_lead_members_and_wrong_addresses",
        3,
        setup,
    )
    .print();
}

/// Volumes are lost, rolled back, cloned and mixed up, and `init` and `restore` are run at the wrong time.
#[test]
fn operator_worlds_keep_all_invariants_when_volumes_are_lost_cloned_or_rolled_back() {
    let tally = run_seeds(
        "operator_worlds_keep_all_invariants_when_volumes_are_lost_cloned_or_rolled_back",
        OPERATOR_WORLDS,
        nth_operator_world,
    );
    tally.print();
    if tally.worlds >= OPERATOR_WORLDS {
        let usual = [
            "a client was told that its cluster has changed",
            "a cluster created by init acknowledged a write",
            "a cluster served after the operator's mistakes",
            "a voter connected to the original refused its copy",
            "a node was fenced by a handshake",
            "a script replaced a disk once tolerates allowed it",
            "restore refused its sources",
        ];
        let missed: Vec<_> = tally.unreached_marks(usual.into_iter()).collect();
        assert!(missed.is_empty(), "never met: {missed:?}");
    }
}

/// `--advertise` is copied, swapped or mistyped: before `init`, for a member that joins, and at a restart.
#[test]
fn address_worlds_keep_all_invariants_when_advertised_addresses_are_wrong() {
    run_seeds(
        "address_worlds_keep_all_invariants_when_advertised_addresses_are_wrong",
        OPERATOR_WORLDS / 2,
        |nth| nth_world_with(Feature::WrongAddresses, 0, nth),
    )
    .print();
}

/// Every machine is restored, and trials run with a member's flags, amid other mistakes and faults.
#[test]
fn worlds_with_restores_keep_all_invariants_when_every_machine_is_restored_from_a_backup() {
    let tally = run_seeds(
        "worlds_with_restores_keep_all_invariants_when_every_machine_is_restored_from_a_backup",
        RESTORE_WORLDS,
        Setup::with_restores,
    );
    tally.print();
    let usual =
        ["a trial restore started with a member's flags", "a restored copy was quarantined for a sibling"];
    assert!(tally.worlds < RESTORE_WORLDS || tally.unreached_marks(usual.into_iter()).next().is_none());
}

/// In order: a member's id goes to another machine before that member hears of its removal; the same with a member of version
/// 0.2.0; a copy's branch sends a snapshot of an earlier term; an empty node has met a member's earlier directory; an initial
/// member bootstraps again at level 1; a sole voter is upgraded before the others have joined.
#[test]
fn seeds_that_once_found_membership_bugs_still_pass() {
    let found = [
        (1_000_445, "a member that was replaced or removed was told so"),
        (2_001_518, "a member that was replaced or removed was told so"),
        (2_001_800, "a node was fenced because a leader lacked a committed entry"),
        (2_000_962, "a second machine was started under a member's id"),
        (1_000_447, "a node that had bootstrapped again was given a new directory"),
        (100_205, "a node that had bootstrapped again was given a new directory"),
        (103_495, "a member removed by an administrator could not rejoin"),
        (100_022, "a damaged directory was quarantined for a rebuild"),
        (52_881_246_096, "a joiner was upgraded to its cluster's version"),
    ];
    for (seed, met) in found {
        let report = World::new(Setup::draw(seed)).run_to_end();
        assert!(report.marks.contains_key(met), "seed {seed} makes another world by now");
    }
}

/// In order: three of four voters have damaged tables; a copy meets two processes of the voter that refuses it; a node gets the
/// snapshot of a history that has reused the term of its commit mark.
#[test]
fn seeds_that_once_found_faults_of_repairs_and_copies_still_pass() {
    let found = [
        (8_100_035, "a damaged leader began a leadership transfer"),
        (6_009_208, "a voter connected to the original refused its copy"),
        (7_211_072, "a node that had applied its commit mark followed a leader of another history"),
    ];
    for (seed, met) in found {
        let report = World::new(Setup::draw(seed)).run_to_end();
        assert!(report.marks.contains_key(met), "seed {seed} makes another world by now");
    }
}

/// Seeds of long runs that found a bug, or a neighbour if the seed now gives another world, each with a mark that it must still
/// reach. The bugs: late rejections that reported a healthy follower as regressed (again when they came seconds late), or kept
/// it waiting; a client that never left a silent server; leaders without space that did not notice their hung disk; a full
/// follower that was sent little; damage found after the last fault; a maintenance failure noticed late; a session table that
/// stayed full. The long worlds run only in part.
#[test]
fn seeds_that_once_found_bugs_still_pass() {
    const REGRESSION_SEEDS: [(u64, Option<u64>, &str); 12] = [
        (183, Some(2_000), "a rejected append made a leader suspect data loss"),
        (1_001_317, None, "a clerk left a server that was silent to all its calls"),
        (1_001_591, None, "a clerk left a server that was silent to all its calls"),
        (1_002_892, None, "a leader probed its idle disk"),
        (1_006_094, None, "a leader probed its idle disk"),
        (1_015_906, Some(4_000), "a leader probed its idle disk"),
        (4_012_548, Some(1_000), "a follower said that it has room again"),
        (4_012_871, None, "a damaged node refused to start and named the file"),
        (8_031_793, None, "a node stopped by itself"),
        (8_084_232, None, "a session was refused at the session limit"),
        (9_543_808, None, "a rejected append made a leader suspect data loss"),
        (10_001_906, Some(2_000), "a rejected append made a leader suspect data loss"),
    ];
    let others = REGRESSION_SEEDS.iter().filter(|(seed, until, met)| {
        // At that time links and bounds were uniform, connections did not break at random, inboxes had room, and there were no
        // graceful stops.
        let without = ["uneven", "broken", "inbox", "bounds", "leaving"].map(str::to_owned).into();
        let reduction = Reduction { until_ms: *until, disabled_kinds: without, ..Reduction::default() };
        let report = World::new(reduction.apply_to(Setup::draw_with_static_members(*seed))).run_to_end();
        !report.marks.contains_key(met)
    });
    let others: Vec<_> = others.collect();
    assert!(
        others.is_empty(),
        "these are other worlds by now: others are to be found that meet it: {others:?}"
    );
}

/// Production's proportions, where every wait for a disk is a long one.
#[test]
fn worlds_on_slow_disks_elect_a_leader_and_keep_it() {
    for seed in 0..8 {
        let report = World::run(Setup::draw_with_static_members(seed).on_slow_disks());
        assert!(report.marks.contains_key("a leader was elected"), "seed {seed}");
    }
    // Healthy disks make no leader step down. On the slowest, more than one election may fail.
    for seed in 0..12 {
        let mut setup = Setup::draw_with_static_members(seed).on_slow_disks();
        (setup.faults, setup.net.loss, setup.net.late) = (EnabledFaults::none(), 0, 0);
        let elected = World::run(setup).marks["a leader was elected"];
        assert!(elected <= 3, "seed {seed}: {elected} elections");
    }
}

/// However small the limits and however large the clock drift.
#[test]
fn quiet_worlds_without_faults_serve_every_client_with_few_elections() {
    let quiet = |seed| {
        let mut setup = Setup::draw_with_static_members(seed);
        (setup.faults, setup.net.loss, setup.net.late) = (EnabledFaults::none(), 0, 0);
        setup.fault_duration = setup.fault_duration.min(Duration::from_secs(2));
        setup
    };
    let tally = run_seeds("quiet_worlds_without_faults_serve_every_client_with_few_elections", 6, quiet);
    tally.print();
    // One election each, unless a slow disk or network exceeds an election timeout.
    let elected = tally.marks["a leader was elected"];
    assert!(elected <= tally.worlds + 2, "{elected} elections in {} worlds", tally.worlds);
}

/// Turns are lost, late and abandoned amid all other faults, and every answer is still the model's.
#[test]
fn hot_key_worlds_keep_all_invariants_under_contention_and_faults() {
    let tally = run_seeds("hot_key_worlds_keep_all_invariants_under_contention_and_faults", 12, |seed| {
        Setup::with_hot_key(seed, FaultFreePeriod::AtTheEnd)
    });
    tally.print();
    let usual = [
        "a transaction arrived after its turn had ended",
        "a transaction was committed in its turn",
        "a transaction's turn expired",
    ];
    let missed: Vec<_> = tally.unreached_marks(usual.into_iter()).collect();
    assert!(tally.worlds < 12 || missed.is_empty(), "never met: {missed:?}");
}

/// No call on the key fails, and no client starves.
#[test]
fn quiet_worlds_with_a_hot_key_fail_no_call_and_starve_no_client() {
    let tally = run_seeds("quiet_worlds_with_a_hot_key_fail_no_call_and_starve_no_client", 6, |seed| {
        Setup::with_hot_key(seed, FaultFreePeriod::Always)
    });
    tally.print();
    assert!(tally.checked["answers on a hot key"] > 50 * tally.worlds);
}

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
    let args =
        ["--exact", "a_seed_gives_the_same_simulation_in_two_processes", "--nocapture", "--test-threads=1"];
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

/// Two of three directories are wiped while the third node is away, as far as the fault atlas permits.
fn run_with_two_of_three_wiped(planted_bug: Option<PlantedBug>) -> WorldReport {
    let mut setup = Setup::draw_with_static_members(4);
    (setup.nodes, setup.planted_bug, setup.faults, setup.net.loss) =
        (3, planted_bug, EnabledFaults::none(), 0);
    (setup.clock_rates, setup.sync_durations) = (vec![1_000; 3], vec![setup.sync_durations[0]; 3]);
    setup.fault_duration = Duration::from_secs(8);
    let mut world = World::new(setup);
    while world.step_until(Duration::from_secs(2)) {}
    world.crash(2, Crash::Kill);
    world.nodes[2].is_held_down = true;
    world.schedule_after(Duration::from_secs(4), Event::SwapDirectory(2, DirectorySwap::Copied, 0));
    (0..2).for_each(|at| world.stop_for_directory_swap(at, DirectorySwap::Emptied));
    world.run_to_end()
}

/// The fault atlas forbids damage that no cluster can survive. Without it acknowledged writes are lost, which the checks must
/// detect.
#[test]
fn the_simulator_detects_lost_writes_when_disk_faults_exceed_the_safe_bound() {
    let beyond = || run_with_two_of_three_wiped(Some(PlantedBug::NoAtlas));
    assert!(catch_unwind(beyond).is_err());
    let report = run_with_two_of_three_wiped(None);
    assert_eq!(report.marks.get("a directory was emptied"), Some(&1), "the second one would be one too many");
}

/// Every copy of a record is damaged: all nodes halt and name it, and nothing is served.
#[test]
fn damage_to_every_copy_of_a_record_halts_all_nodes_and_names_the_record() {
    let mut halted = 0;
    for seed in 0..8 {
        let mut setup = Setup::draw_with_static_members(seed);
        (setup.faults, setup.net.loss, setup.net.late) = (EnabledFaults::none(), 0, 0);
        setup.fault_duration = Duration::from_secs(1_000);
        let mut world = World::new(setup);
        let until = Duration::from_secs(2);
        while world.step_until(until) {}
        if world.damage_all_copies_of_record().is_none() {
            continue;
        }
        // Messages in flight still arrive. After that, no node responds.
        world.schedule_after(until, Event::CheckAllHalted(None));
        let nodes = world.nodes.len() as u64;
        let report = world.run_to_end();
        assert_eq!(report.marks["a damaged node refused to start and named the file"], nodes, "seed {seed}");
        halted += 1;
    }
    assert!(halted >= 4, "{halted} worlds had a record in every log");
}

/// An isolated leader appends entries that no other member gets, and its directory is copied. Later, when its log matches the
/// others' again, the copy replaces the directory. The new leader believes that it matches to the end of the log, and sends
/// commit indexes at which it now has other entries.
fn run_with_rollback_to_divergent_log(seed: u64) -> Option<WorldReport> {
    let mut setup = Setup::draw_with_static_members(seed);
    (setup.nodes, setup.faults, setup.net.loss, setup.net.late) = (3, EnabledFaults::none(), 0, 0);
    (setup.clock_rates, setup.sync_durations) = (vec![1_000; 3], vec![setup.sync_durations[0]; 3]);
    setup.fault_duration = Duration::from_secs(5);
    let mut world = World::new(setup);
    while world.step_until(Duration::from_secs(1)) {}
    let old = world.leader()?;
    let others = (0..3).filter(|at| *at != old);
    let apart = others.flat_map(|at| {
        [(net::LinkEnd::Node(old), net::LinkEnd::Node(at)), (net::LinkEnd::Node(at), net::LinkEnd::Node(old))]
    });
    world.links.set_cut_links(apart.collect());
    while world.step_until(Duration::from_secs(2)) {}
    let branch = world.nodes[old].disk.fork_after_process_kill();
    world.nodes[old].directory_copies.push(branch);
    world.links.heal_partitions();
    while world.step_until(Duration::from_secs(3)) {}
    world.stop_for_directory_swap(old, DirectorySwap::RolledBack);
    Some(world.run_to_end())
}

#[test]
fn a_node_rolled_back_to_a_divergent_log_commits_none_of_its_entries() {
    let reports: Vec<WorldReport> = (0..4).filter_map(run_with_rollback_to_divergent_log).collect();
    let count = |mark| reports.iter().filter(|report| report.marks.contains_key(mark)).count();
    assert!(count("a directory was rolled back") >= 2, "only {}", count("a directory was rolled back"));
    assert!(count("a log was truncated") >= 2, "only {}", count("a log was truncated"));
}
