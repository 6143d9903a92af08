//! The seeds that once found a bug.

use super::*;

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

/// The disk seemed cramped and yet not low, so the deletes were neither flushed nor merged.
#[test]
fn an_emptied_map_frees_a_cramped_disk() {
    World::new(Setup::draw(72_749_033_051)).run_to_end();
}

/// The map was just below half its quota, and the follower's jobs were slow. Its log was full before it had measured.
#[test]
fn a_follower_notices_that_its_disk_was_taken_before_writes_fill_the_rest() {
    let report = World::new(Setup::draw(72_749_033_851)).run_to_end();
    assert!(
        report.marks.contains_key("deletes committed beside a follower without room"),
        "{:?}",
        report.marks
    );
}

/// The log of a member with slow jobs grew beyond what the budget had set aside for it, so its merge failed or did not fit.
/// Its flushes then went on until no merge could fit.
#[test]
fn the_log_of_a_slow_member_does_not_take_the_space_of_its_merge() {
    for seed in [300_507, 305_563] {
        let setup = Setup::draw(seed);
        assert!(setup.tight_disks.as_ref().is_some_and(|plan| plan.slow_member.is_some()));
        World::new(setup).run_to_end();
    }
}

/// The log grew while a slow sweep measured the disk, and the budget counted that space as free.
#[test]
fn the_budget_counts_what_the_log_takes_during_a_measurement() {
    World::new(Setup::draw(315_579)).run_to_end();
}

/// The log took the last space of a full merge. Flushes went on during the pause after that failure, until no merge fit.
#[test]
fn flushes_on_a_low_disk_wait_for_the_retry_of_a_failed_merge() {
    World::new(Setup::draw(308_443)).run_to_end();
}

/// Beside a full member, a second one recovered. Its two notes arrived apart, and between them no quorum seemed to be left.
#[test]
fn a_write_waits_for_the_second_note_of_a_member_that_has_room_again() {
    let report = World::new(Setup::draw(420_003_010_235)).run_to_end();
    assert!(report.marks.contains_key("a write waited while only other members were full"));
}

/// The next leader had no room for a merge, and refused each retry of a put that was applied.
#[test]
fn a_write_in_doubt_gets_its_reply_although_a_bound_would_refuse_it() {
    World::new(Setup::draw(72_749_045_211)).run_to_end();
}

/// The voters that stayed did not report their memory.
#[test]
fn a_leader_that_is_leaving_keeps_to_the_quota() {
    World::new(Setup::draw(72_749_032_193)).run_to_end();
}

/// The leader kept the stream, and with it the tables that merges had replaced since.
#[test]
fn an_interrupted_stream_is_dropped_once_its_member_has_gone_on_without_it() {
    World::new(Setup::draw(20_000_315)).run_to_end();
}

/// The scrub's period is short, and its reads keep failing.
#[test]
fn a_scrub_pauses_during_a_lasting_error() {
    for seed in [313_176_615_635, 313_176_615_848] {
        World::new(Setup::draw(seed)).run_to_end();
    }
}

/// Three followers lag, and the leader reads many ranges of its log for them within a few milliseconds.
#[test]
fn reads_of_different_ranges_of_the_log_are_no_repeated_job() {
    World::new(Setup::draw(20_001_065)).run_to_end();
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
        (113_090, "a node that had bootstrapped again was given a new directory"),
        (103_495, "a member removed by an administrator could not rejoin"),
        (100_022, "a damaged directory was quarantined for a rebuild"),
        (52_881_246_096, "a joiner was upgraded to its cluster's version"),
    ];
    for (seed, met) in found {
        let report = World::new(Setup::draw(seed)).run_to_end();
        assert!(report.marks.contains_key(met), "seed {seed} makes another world by now");
    }
}

/// In order: three of four voters have damaged tables; a copy meets two processes of the voter that refuses it.
#[test]
fn seeds_that_once_found_faults_of_repairs_and_copies_still_pass() {
    let found = [
        (8_100_035, "a damaged leader began a leadership transfer"),
        (6_009_208, "a voter connected to the original refused its copy"),
    ];
    for (seed, met) in found {
        let report = World::new(Setup::draw(seed)).run_to_end();
        assert!(report.marks.contains_key(met), "seed {seed} makes another world by now");
    }
}

/// Cases that few setups can reach. Each keeps the setup of the seed that found it, and draws its events from a second seed.
///
/// In order: an initial member bootstraps again; a node gets the snapshot of a history that has reused the term of its commit mark.
#[test]
fn setups_that_once_found_rare_faults_still_pass() {
    let found = [
        (1_000_447, 1_000_490, "a node that had bootstrapped again was given a new directory"),
        (
            7_211_072,
            7_211_247,
            "a node that had applied its commit mark followed a leader of another history",
        ),
    ];
    for (setup_seed, seed, met) in found {
        let report = World::new(Setup { seed, ..Setup::draw(setup_seed) }).run_to_end();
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
