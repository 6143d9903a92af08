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

use std::collections::BTreeSet;
use std::panic::catch_unwind;
use std::time::Duration;

use raftmap::check::check;
use raftmap::lines;
use raftmap_sim::damage::Directory;
use raftmap_sim::history::{self, Call, End, What, json_lines};
use raftmap_sim::hot_key::Calm;
use raftmap_sim::less::Less;
use raftmap_sim::life::Crash;
use raftmap_sim::marks;
use raftmap_sim::net;
use raftmap_sim::seeds::{drawn, seeds};
use raftmap_sim::setup::{Faults, Net, Sabotage, Setup};
use raftmap_sim::shrink::Shrink;
use raftmap_sim::world::{Event, Report, World};

#[path = "sim/restore_tests.rs"]
mod restore_tests;
#[path = "sim/schedule_tests.rs"]
mod schedule_tests;

/// Worlds that must count.
const ENOUGH: u64 = 200;
/// The same for worlds with an operator.
const OPERATORS: u64 = 80;
/// The same for worlds with restores on every machine, and trials.
const RESTORES: u64 = 16;
/// The same for worlds with tables.
const TABLES: u64 = 12;

#[test]
fn random_worlds_keep_all_invariants_under_random_faults() {
    let tally = seeds("random_worlds_keep_all_invariants_under_random_faults", ENOUGH, drawn);
    tally.print();
    if tally.worlds >= ENOUGH {
        // A branch that none of these worlds reached is untested.
        let missed: Vec<_> = tally.missed(marks::USUAL.iter().copied()).collect();
        assert!(missed.is_empty(), "never met: {missed:?}");
    }
}

/// Whole packs and write batches are lost, late and sent again, beside members and clients that know neither. In some of these
/// worlds there are voters that do not keep leadership.
#[test]
fn worlds_with_packs_keep_all_invariants_when_batched_requests_are_lost_or_resent() {
    let tally =
        seeds("worlds_with_packs_keep_all_invariants_when_batched_requests_are_lost_or_resent", 12, |seed| {
            Setup::draw(8 * seed + 1)
        });
    tally.print();
    let usual = [
        "a pack held several requests",
        "a write batch held several writes",
        "a client with write batches called a released server",
        "a write batch was split into single calls",
        "several writes shared an entry",
        "a voter that keeps no leadership began a transfer",
    ];
    assert!(tally.worlds < 12 || tally.missed(usual.into_iter()).next().is_none());
}

/// Transactions travel in write batches: to clusters of version 4, and to those that a member of 0.3.0 keeps at version 3.
#[test]
fn worlds_with_batched_transactions_keep_all_invariants() {
    let tally = seeds("worlds_with_batched_transactions_keep_all_invariants", 4, |seed| {
        let suits = |setup: &Setup| setup.recipes && setup.nodes > 1 && setup.third_from == 0;
        let setup = (16 * seed..).map(|seed| Setup::draw(8 * seed + 1)).find(suits).unwrap();
        Setup { fourth_from: [0, u64::MAX][seed as usize % 2], short_hellos: 0, ..setup }
    });
    tally.print();
    let usual = [
        "a write batch held a transaction",
        "a transaction was applied from a span",
        "a transaction ended a span below cluster version 4",
    ];
    assert!(tally.worlds < 4 || tally.missed(usual.into_iter()).next().is_none());
}

/// Maps outgrow memory, on some members or on all, the jobs on their tables end late or fail, and tables are damaged.
#[test]
fn worlds_with_tables_keep_all_invariants_when_maps_outgrow_memory() {
    let tally = seeds("worlds_with_tables_keep_all_invariants_when_maps_outgrow_memory", TABLES, |nth| {
        Setup::draw(Setup::nth_with_tables(nth))
    });
    tally.print();
    let usual = [
        "a batch of entries failed to read a table",
        "a batch of entries went to a job",
        "a cold read waited for a reader",
        "a damaged table was replaced",
        "a job on the tables outlasted an election timeout",
        "a job on the tables overtook another",
        "a map moved to tables",
        "a node died in a merge or a sweep",
        "a node started on its tables",
        "a query went to a reader",
        "a scan jumped over removed pairs",
        "a scrub found damage",
        "a snapshot for a member was written from tables",
        "a snapshot was loaded into a table",
        "a table was unlinked",
        "a whole map arrived as a stream",
        "entries waited for a table to be written",
        "tables were merged",
        "tables were read as a power cut would leave them",
        "the changes since a member's tables arrived",
    ];
    let missed: Vec<_> = tally.missed(usual.into_iter()).collect();
    assert!(tally.worlds < TABLES || missed.is_empty(), "never met: {missed:?}");
}

/// Operators' mistakes and restores, on directories with tables.
#[test]
fn operator_worlds_with_tables_keep_all_invariants_under_operator_mistakes() {
    let setup = |nth: u64| Setup::draw(1_600 + 64 * (nth / 3) + [20, 60, 52][nth as usize % 3]);
    seeds("operator_worlds_with_tables_keep_all_invariants_under_operator_mistakes", 3, setup).print();
}

/// Volumes are lost, rolled back, cloned and mixed up, and `init` and `restore` are run at the wrong time.
#[test]
fn operator_worlds_keep_all_invariants_when_volumes_are_lost_cloned_or_rolled_back() {
    let tally = seeds(
        "operator_worlds_keep_all_invariants_when_volumes_are_lost_cloned_or_rolled_back",
        OPERATORS,
        |seed| Setup::draw(4 * seed),
    );
    tally.print();
    if tally.worlds >= OPERATORS {
        let usual = [
            "a client was told that its cluster has changed",
            "a cluster of init acknowledged a write",
            "a cluster served after the operator's mistakes",
            "a copy was refused beside its original",
            "a node was fenced by a handshake",
            "a script replaced a disk by tolerates",
            "restore refused its sources",
        ];
        let missed: Vec<_> = tally.missed(usual.into_iter()).collect();
        assert!(missed.is_empty(), "never met: {missed:?}");
    }
}

/// `--advertise` is copied, swapped or mistyped: before `init`, for a member that joins, and at a restart.
#[test]
fn address_worlds_keep_all_invariants_when_advertised_addresses_are_wrong() {
    seeds("address_worlds_keep_all_invariants_when_advertised_addresses_are_wrong", OPERATORS / 2, |seed| {
        Setup::draw(64 * seed + 30)
    })
    .print();
}

/// Every machine is restored, and trials run with a member's flags, amid other mistakes and faults.
#[test]
fn worlds_with_restores_keep_all_invariants_when_every_machine_is_restored_from_a_backup() {
    let tally = seeds(
        "worlds_with_restores_keep_all_invariants_when_every_machine_is_restored_from_a_backup",
        RESTORES,
        Setup::with_restores,
    );
    tally.print();
    let usual = ["a trial kept a member's flags", "a restored copy was set aside for a sibling"];
    assert!(tally.worlds < RESTORES || tally.missed(usual.into_iter()).next().is_none());
}

/// In order: a member's id goes to another machine before that member hears of its removal; the same with a member of version
/// 0.2.0; a copy's branch sends a snapshot of an earlier term; an empty node has met a member's earlier directory; an initial
/// member bootstraps again at level 1.
#[test]
fn seeds_that_once_found_membership_bugs_still_pass() {
    let found = [
        (1_000_445, "a member that was replaced or removed was told so"),
        (2_001_518, "a member that was replaced or removed was told so"),
        (2_001_800, "a node was fenced for its commit mark"),
        (2_000_962, "a second machine was started under a member's id"),
        (1_000_447, "a node that had bootstrapped again was given a new directory"),
    ];
    for (seed, met) in found {
        let report = World::new(Setup::draw(seed)).to_the_end();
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
    const FOUND: [(u64, Option<u64>, &str); 12] = [
        (183, Some(2_000), "a refusal raised a doubt"),
        (1_001_317, None, "a clerk left a server that was silent to all its calls"),
        (1_001_591, None, "a clerk left a server that was silent to all its calls"),
        (1_002_892, None, "a leader asked its disk whether it answers"),
        (1_006_094, None, "a leader asked its disk whether it answers"),
        (1_015_906, Some(4_000), "a leader asked its disk whether it answers"),
        (4_012_548, Some(1_000), "a follower said that it has room again"),
        (4_012_871, None, "a damaged node refused to start and said where"),
        (8_031_793, None, "a node stopped by itself"),
        (8_084_232, None, "there were too many sessions for one more"),
        (9_543_808, None, "a refusal raised a doubt"),
        (10_001_906, Some(2_000), "a refusal raised a doubt"),
    ];
    let others = FOUND.iter().filter(|(seed, until, met)| {
        // At that time links and bounds were uniform, connections did not break at random, inboxes had room, and there were no
        // graceful stops.
        let without = ["uneven", "broken", "inbox", "bounds", "leaving"].map(str::to_owned).into();
        let less = Less { until: *until, without, ..Less::default() };
        let report = World::new(less.of(Setup::fixed(*seed))).to_the_end();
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
        let report = World::run(Setup::fixed(seed).on_slow_disks());
        assert!(report.marks.contains_key("a leader was elected"), "seed {seed}");
    }
    // Healthy disks make no leader step down. On the slowest, more than one election may fail.
    for seed in 0..12 {
        let mut setup = Setup::fixed(seed).on_slow_disks();
        (setup.faults, setup.net.loss, setup.net.late) = (Faults::none(), 0, 0);
        let elected = World::run(setup).marks["a leader was elected"];
        assert!(elected <= 3, "seed {seed}: {elected} elections");
    }
}

/// However small the limits and however large the clock drift.
#[test]
fn quiet_worlds_without_faults_serve_every_client_with_few_elections() {
    let quiet = |seed| {
        let mut setup = Setup::fixed(seed);
        (setup.faults, setup.net.loss, setup.net.late) = (Faults::none(), 0, 0);
        setup.safety = setup.safety.min(Duration::from_secs(2));
        setup
    };
    let tally = seeds("quiet_worlds_without_faults_serve_every_client_with_few_elections", 6, quiet);
    tally.print();
    // One election each, unless a slow disk or network exceeds an election timeout.
    let elected = tally.marks["a leader was elected"];
    assert!(elected <= tally.worlds + 2, "{elected} elections in {} worlds", tally.worlds);
}

/// Turns are lost, late and abandoned amid all other faults, and every answer is still the model's.
#[test]
fn hot_key_worlds_keep_all_invariants_under_contention_and_faults() {
    let tally = seeds("hot_key_worlds_keep_all_invariants_under_contention_and_faults", 12, |seed| {
        Setup::with_hot_key(seed, Calm::AtTheEnd)
    });
    tally.print();
    let usual =
        ["a transaction came after its turn", "a transaction was committed in its turn", "a turn ran out"];
    let missed: Vec<_> = tally.missed(usual.into_iter()).collect();
    assert!(tally.worlds < 12 || missed.is_empty(), "never met: {missed:?}");
}

/// No call on the key fails, and no client starves.
#[test]
fn quiet_worlds_with_a_hot_key_fail_no_call_and_starve_no_client() {
    let tally = seeds("quiet_worlds_with_a_hot_key_fail_no_call_and_starve_no_client", 6, |seed| {
        Setup::with_hot_key(seed, Calm::Always)
    });
    tally.print();
    assert!(tally.checked["answers on a hot key"] > 50 * tally.worlds);
}

/// The seeds whose worlds are made twice, and the variable that makes a process the second one.
const TWICE: std::ops::Range<u64> = 1_000..1_010;
const HASHES: &str = "SIM_HASHES";

fn hashes() -> Vec<u64> {
    TWICE.map(|seed| World::run(Setup::fixed(seed)).hash).collect()
}

/// In two processes, so that nothing of the first can be left over: no address, no table's order, no time of
/// day.
#[test]
fn a_seed_gives_the_same_simulation_in_two_processes() {
    let one = hashes();
    if std::env::var_os(HASHES).is_some() {
        return println!("hashes: {one:?}");
    }
    let this = std::env::current_exe().expect("this test's own file");
    let words =
        ["--exact", "a_seed_gives_the_same_simulation_in_two_processes", "--nocapture", "--test-threads=1"];
    let other =
        std::process::Command::new(this).args(words).env(HASHES, "1").output().expect("a second process");
    let said = String::from_utf8_lossy(&other.stdout);
    let line =
        said.lines().find_map(|line| line.split_once("hashes: ")).unwrap_or_else(|| panic!("{other:?}")).1;
    assert_eq!(line, format!("{one:?}"), "seeds {TWICE:?}");
    let different: BTreeSet<u64> = one.iter().copied().collect();
    assert_eq!(different.len(), one.len(), "other seeds make other worlds");
}

/// The exported file must hold the same history that the simulator checked.
#[test]
fn a_history_exported_as_json_lines_gets_the_same_linearizability_verdict() {
    let read = |calls: &[Call]| {
        let text: String = json_lines(calls).map(|line| line + "\n").collect();
        check(&lines::read(text.as_bytes()).expect("our own lines"))
    };
    let mut world = World::new(Setup::fixed(7));
    let report = world.lived().expect("nothing is wrong");
    let verdict = read(&world.history);
    assert!(verdict.passed() && verdict.operations > 500, "{verdict}");
    let looked = [
        (history::CALLS, verdict.operations),
        (history::ORDERED, verdict.checks.ordered),
        (history::WITNESSED, verdict.checks.answers.checks),
        (history::SEARCHED, verdict.checks.windows.checks),
    ];
    assert!(looked.iter().all(|(name, count)| report.checked[name] == *count), "{looked:?}, {report:?}");
    // A write that no client sent.
    let is_written =
        |call: &Call| matches!((&call.what, &call.end), (What::Append { .. }, End::Written { .. }));
    let place = world.history.iter().position(is_written).expect("an append");
    world.history.remove(place);
    assert!(!read(&world.history).is_clean());
}

/// The failure messages of the seeds that detect the planted bug. Without it, the same seeds pass.
fn noticed(sabotage: Sabotage, seeds: impl Iterator<Item = u64>) -> Vec<String> {
    let notices = |seed, sabotage| {
        let mut setup = Setup::fixed(seed);
        (setup.sabotage, setup.nodes) = (sabotage, 3);
        (setup.clocks, setup.syncs) = (vec![1_000; 3], vec![setup.syncs[0]; 3]);
        setup.offsets = vec![Duration::ZERO; 3];
        setup.net = Net { loss: 0, ..setup.net };
        World::attempt(setup).err().map(|failure| failure.what)
    };
    let mut said = Vec::new();
    for seed in seeds {
        assert_eq!(notices(seed, None), None, "seed {seed}, without {sabotage:?}");
        said.extend(notices(seed, Some(sabotage)));
    }
    said
}

#[test]
fn the_simulator_detects_a_disk_that_acknowledges_before_its_sync() {
    let said = noticed(Sabotage::EarlyDurable, 0..3);
    assert_eq!(said.len(), 3);
    let words = ["its disk", "does not have it", "disks", "durable"];
    assert!(said.iter().all(|what| words.iter().any(|word| what.contains(word))), "{said:#?}");
}

/// By a look at the disk itself, where no crash, no purge and not the end of the world would show it as soon.
#[test]
fn the_simulator_detects_a_disk_that_skips_its_syncs() {
    let lying = |seed| {
        let mut setup = Setup::fixed(seed);
        (setup.sabotage, setup.nodes, setup.faults) = (Some(Sabotage::LyingDisks), 3, Faults::none());
        (setup.clocks, setup.syncs) = (vec![1_000; 3], vec![setup.syncs[0]; 3]);
        (setup.max_raft_state, setup.safety) = (None, Duration::from_secs(10));
        // The more a disk holds, the more seldom it is looked at.
        (setup.sizes.log.segment_bytes, setup.load.filler) = (32_768, 0);
        World::attempt(setup).err().map(|failure| failure.what)
    };
    let said: Vec<String> = (0..6).filter_map(lying).collect();
    // Some of these worlds do not sync often enough.
    let by_the_disk = |what: &&String| what.contains("after a sync") || what.contains("are not synced");
    assert!(said.iter().filter(by_the_disk).count() >= 3, "{said:#?}");
}

/// By the disks themselves: an entry is called committed, or acknowledged, and a majority does not hold it.
#[test]
fn the_simulator_detects_a_commit_without_a_durable_quorum() {
    let said = noticed(Sabotage::EarlyLeader, 3..6);
    assert!(said.iter().any(|what| what.contains("is on 1 of 3 disks")), "{said:#?}");
}

#[test]
fn the_simulator_detects_reads_without_a_leadership_confirmation() {
    let said = noticed(Sabotage::StaleReads, 0..4);
    assert!(said.iter().filter(|what| what.contains("read")).count() >= 3, "{said:#?}");
}

/// The shrunk schedule keeps the faults that the planted bug needs, and few others.
#[test]
fn a_failing_simulation_shrinks_to_a_short_fault_schedule() {
    let planted = |seed| Setup { sabotage: Some(Sabotage::EarlyDurable), ..Setup::fixed(seed) };
    let shrunk = (0..20).find_map(|seed| {
        let failure = World::attempt(planted(seed)).err()?;
        (failure.struck.len() >= 4).then(|| Shrink::run(planted(seed)).expect("it failed"))
    });
    let shrunk = shrunk.expect("a seed that fails after a few faults");
    shrunk.print();
    let again = World::attempt(shrunk.less.clone().of(planted(shrunk.seed()))).expect_err("it fails again");
    assert_eq!((&again.what, again.at), (&shrunk.failure.what, shrunk.failure.at));
    assert!(shrunk.failure.struck.len() <= 2, "{:?}", shrunk.failure.struck);
}

/// Two of three directories are wiped while the third node is away, as far as the fault atlas permits.
fn two_of_three_emptied(sabotage: Option<Sabotage>) -> Report {
    let mut setup = Setup::fixed(4);
    (setup.nodes, setup.sabotage, setup.faults, setup.net.loss) = (3, sabotage, Faults::none(), 0);
    (setup.clocks, setup.syncs) = (vec![1_000; 3], vec![setup.syncs[0]; 3]);
    setup.safety = Duration::from_secs(8);
    let mut world = World::new(setup);
    while world.step(Duration::from_secs(2)) {}
    world.crash(2, Crash::Kill);
    world.nodes[2].locked_out = true;
    world.after(Duration::from_secs(4), Event::Directory(2, Directory::Copied, 0));
    (0..2).for_each(|at| world.swap(at, Directory::Emptied));
    world.to_the_end()
}

/// The fault atlas forbids damage that no cluster can survive. Without it acknowledged writes are lost, which the checks must
/// detect.
#[test]
fn the_simulator_detects_lost_writes_when_disk_faults_exceed_the_safe_bound() {
    let beyond = || two_of_three_emptied(Some(Sabotage::NoAtlas));
    assert!(catch_unwind(beyond).is_err());
    let report = two_of_three_emptied(None);
    assert_eq!(report.marks.get("a directory was emptied"), Some(&1), "the second one would be one too many");
}

/// Every copy of a record is damaged: all nodes halt and name it, and nothing is served.
#[test]
fn damage_to_every_copy_of_a_record_halts_all_nodes_and_names_the_record() {
    let mut halted = 0;
    for seed in 0..8 {
        let mut setup = Setup::fixed(seed);
        (setup.faults, setup.net.loss, setup.net.late) = (Faults::none(), 0, 0);
        setup.safety = Duration::from_secs(1_000);
        let mut world = World::new(setup);
        let until = Duration::from_secs(2);
        while world.step(until) {}
        if world.damage_everywhere().is_none() {
            continue;
        }
        // Messages in flight still arrive. After that, no node responds.
        world.after(until, Event::Silent(None));
        let nodes = world.nodes.len() as u64;
        let report = world.to_the_end();
        assert_eq!(report.marks["a damaged node refused to start and said where"], nodes, "seed {seed}");
        halted += 1;
    }
    assert!(halted >= 4, "{halted} worlds had a record in every log");
}

/// An isolated leader appends entries that no other member gets, and its directory is copied. Later, when its log matches the
/// others' again, the copy replaces the directory. The new leader believes that it matches to the end of the log, and sends
/// commit indexes at which it now has other entries.
fn set_back_to_another_branch(seed: u64) -> Option<Report> {
    let mut setup = Setup::fixed(seed);
    (setup.nodes, setup.faults, setup.net.loss, setup.net.late) = (3, Faults::none(), 0, 0);
    (setup.clocks, setup.syncs) = (vec![1_000; 3], vec![setup.syncs[0]; 3]);
    setup.safety = Duration::from_secs(5);
    let mut world = World::new(setup);
    while world.step(Duration::from_secs(1)) {}
    let old = world.leader()?;
    let others = (0..3).filter(|at| *at != old);
    let apart = others.flat_map(|at| {
        [(net::End::Node(old), net::End::Node(at)), (net::End::Node(at), net::End::Node(old))]
    });
    world.links.cut_only(apart.collect());
    while world.step(Duration::from_secs(2)) {}
    let branch = world.nodes[old].disk.kill();
    world.nodes[old].backups.push(branch);
    world.links.heal();
    while world.step(Duration::from_secs(3)) {}
    world.swap(old, Directory::Older);
    Some(world.to_the_end())
}

#[test]
fn a_node_rolled_back_to_a_divergent_log_commits_none_of_its_entries() {
    let reports: Vec<Report> = (0..4).filter_map(set_back_to_another_branch).collect();
    let count = |mark| reports.iter().filter(|report| report.marks.contains_key(mark)).count();
    assert!(count("a directory was rolled back") >= 2, "only {}", count("a directory was rolled back"));
    assert!(count("a log was truncated") >= 2, "only {}", count("a log was truncated"));
}
