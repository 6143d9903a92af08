//! Random worlds: the ordinary ones, those with packed or stamped calls or a hot key, and those with slow disks or
//! without faults.

use super::*;

/// Worlds that must count.
const RANDOM_WORLDS: u64 = 200;
/// Without `RAFTMAP_EXHAUSTIVE`. Half as many find every known bug that names these worlds.
const RANDOM_WORLDS_SAMPLE: u64 = 64;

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

/// Whole packs and write batches are lost, late and sent again, beside clients that use neither. In some of these
/// worlds there are voters that do not keep leadership.
#[test]
fn worlds_with_packs_keep_all_invariants_when_batched_requests_are_lost_or_resent() {
    let tally = run_seeds(
        "worlds_with_packs_keep_all_invariants_when_batched_requests_are_lost_or_resent",
        12,
        |nth| match nth % 4 {
            // A world with a single node, or with clocks that jump, leaves that feature out.
            3 => {
                let worlds = (0..).map(|nth| nth_world_with(Feature::NoLead, 0, nth));
                worlds.filter(|setup| setup.no_lead_bits != 0).nth(nth as usize).unwrap()
            }
            _ => nth_world_with(Feature::Packs, 0, nth),
        },
    );
    tally.print();
    let usual = [
        "a packed frame held several requests",
        "a write batch held several writes",
        "a write batch was split into single calls",
        "several writes shared an entry",
        "a no-lead voter began a leadership transfer",
    ];
    assert!(tally.worlds < 12 || tally.unreached_marks(usual.into_iter()).next().is_none());
}

#[test]
fn worlds_with_workers_keep_their_locks_and_jobs_as_the_model_does() {
    let worlds =
        |nth| nth_seed(Feature::Workers.first_seed(), nth, |features| !features.has(Feature::TightDisks));
    let setups = (0..)
        .map(|nth| Setup::draw(worlds(nth)))
        .filter(|setup| setup.runs_recipes && setup.operator.is_none());
    let tally = run_seeds("worlds_with_workers_keep_their_locks_and_jobs_as_the_model_does", 6, |nth| {
        setups.clone().nth(nth as usize).unwrap()
    });
    let usual = [
        "a job came back after its lease had expired",
        "a job that has seen its workers die was taken",
        "a waiter was granted its lock",
        "a worker held a job with a valid lease",
        "an idle worker was woken for a job",
    ];
    let missed = Vec::from_iter(tally.unreached_marks(usual.into_iter()));
    assert!(tally.worlds < 6 || missed.is_empty(), "never met: {missed:?}");
}

/// Transactions travel in write batches, and share log entries with other writes.
#[test]
fn worlds_with_batched_transactions_keep_all_invariants() {
    let tally = run_seeds("worlds_with_batched_transactions_keep_all_invariants", 4, |seed| {
        let suits = |setup: &Setup| setup.runs_recipes && setup.nodes > 1;
        (16 * seed..).map(|nth| nth_world_with(Feature::Packs, 0, nth)).find(suits).unwrap()
    });
    tally.print();
    let usual = ["a write batch held a transaction", "a transaction was applied from a span"];
    assert!(tally.worlds < 4 || tally.unreached_marks(usual.into_iter()).next().is_none());
}

/// Stopped clusters of versions 1 to 5 are raised amid faults, and keep their keys.
#[test]
fn worlds_on_old_logs_keep_all_invariants_and_end_at_the_newest_version() {
    const WORLDS: u64 = 32;
    let setup = |nth| nth_world_with(Feature::OldLogs, Feature::OldLogs.first_seed(), nth);
    let tally =
        run_seeds("worlds_on_old_logs_keep_all_invariants_and_end_at_the_newest_version", WORLDS, setup);
    tally.print();
    let missed: Vec<_> = tally.unreached_marks(marks::OLD_LOG_MARKS.iter().copied()).collect();
    assert!(tally.worlds < WORLDS || missed.is_empty(), "never met: {missed:?}");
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

/// Production's proportions, where every wait for a disk is a long one.
#[test]
fn worlds_on_slow_disks_elect_a_leader_and_keep_it() {
    for seed in 0..8 {
        let report = World::run(Setup::draw_with_static_members(seed).on_slow_disks());
        assert!(report.marks.contains_key("a leader was elected"), "seed {seed}");
    }
    // Healthy disks make no leader step down. On the slowest, more than one election may fail. Segments
    // below 64 KiB meet the limit D79 of `tests/FAULTS.md`.
    let setups = (0..).map(|seed| Setup::draw_with_static_members(seed).on_slow_disks());
    for mut setup in setups.filter(|setup| setup.sizes.log.segment_bytes >= 64 << 10).take(12) {
        (setup.faults, setup.net.loss, setup.net.late) = (EnabledFaults::none(), 0, 0);
        let (seed, marks) = (setup.seed, World::run(setup).marks);
        let elected = marks["a leader was elected"];
        assert!(elected <= 3, "seed {seed}: {elected} elections");
        assert!(!marks.contains_key("a leader with a stuck disk stepped down"), "seed {seed}");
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
