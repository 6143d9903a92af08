//! The seeds that once found a bug, or others that reach the same event. Each names that event by its mark.

use super::*;

/// The setup of the seed that found a bug, with the events of another seed. That reaches a rare event again far sooner than a new
/// setup does. Seeds that differ by a multiple of 13,440 have the same features.
fn redrawn(setup_seed: u64, seed: u64) -> Setup {
    Setup { seed, ..Setup::draw(setup_seed) }
}

/// The log was trimmed only with the next entry, and so stayed above its limit.
#[test]
fn a_leader_trims_its_trailing_log_when_the_limit_falls() {
    assert_reaches(Setup::draw(3_000_067), "a trailing log was trimmed because its limit fell");
}

/// The waiting snapshot kept the merge's inputs open, and with them the space that it waited for.
#[test]
fn a_flush_that_waits_for_space_releases_the_merged_tables() {
    assert_reaches(Setup::draw(4_000_795), "a merge replaced the tables of a snapshot that was waiting");
}

/// The third member lagged, so the leader had the last copy of acknowledged writes. Its directory was then rolled back.
#[test]
fn a_member_keeps_its_tables_until_a_quorum_of_the_others_holds_their_entries() {
    assert_reaches(
        redrawn(110_000_000_003, 110_000_094_083),
        "a member kept its tables because too few others held their entries",
    );
}

/// The only snapshot's header was damaged. The restored cluster named no parent, and so could not fence the old members.
#[test]
fn a_restore_that_has_lost_the_configuration_keeps_the_cluster_id_of_its_sources() {
    assert_reaches(Setup::draw(304_976_860_760), "a cluster was restored");
}

/// It counted as damaged, and lost its vote.
#[test]
fn a_member_that_crashes_after_dropping_its_tables_starts_again() {
    let mut setup = Setup::draw(300_507);
    setup.tight_disks.as_mut().expect("its disks are tight").crashes_without_tables = true;
    assert_reaches(setup, "a member started without the tables that it had dropped");
}

/// A slow leader's merge filled its disk for a moment, and writes were refused.
#[test]
fn a_write_waits_for_the_space_that_a_merge_has_borrowed() {
    assert_reaches(redrawn(4_001_003, 4_229_483), "a write waited for the space that a job was returning");
}

/// The log kept the bound of a disk that was full at its start.
#[test]
fn the_log_bound_rises_when_a_disk_gets_its_space_back() {
    assert_shared_world_reaches(4_001_003, "a measurement of the disk more than doubled the log bound");
}

/// Each stream ended after the log that follows it was gone.
#[test]
fn a_leader_keeps_the_log_that_follows_a_stream() {
    assert_reaches(Setup::draw(6_007_067), "more log was kept for the receiver of a stream");
}

/// The joiner took itself for that only member, which may move to tables at any cluster version.
#[test]
fn a_joiner_keeps_its_map_in_memory_while_its_log_shows_another_node_alone() {
    assert_reaches(
        Setup::draw(6_005_163),
        "a joiner outgrew its memory while its log showed another node alone",
    );
}

/// The disk seemed cramped and yet not low, so the deletes were neither flushed nor merged.
#[test]
fn an_emptied_map_frees_a_cramped_disk() {
    assert_reaches(
        redrawn(72_749_033_051, 72_749_167_451),
        "a merging flush was due on a cramped disk that was not low",
    );
}

/// The map was just below half its quota, and the follower's jobs were slow. Its log was full before it had measured.
#[test]
fn a_follower_notices_that_its_disk_was_taken_before_writes_fill_the_rest() {
    assert_reaches(Setup::draw(72_749_033_851), "deletes committed beside a follower without room");
}

/// The log of a member with slow jobs grew beyond what the budget had set aside for it, so its merge failed or did not fit.
/// Its flushes then went on until no merge could fit.
#[test]
fn the_log_of_a_slow_member_does_not_take_the_space_of_its_merge() {
    assert_reaches(Setup::draw(300_507), "a merge began beside a log whose files exceeded its peak");
    assert_reaches(Setup::draw(305_563), "a merge began beside a log whose files exceeded its peak");
}

/// The log grew while a slow sweep measured the disk, and the budget counted that space as free.
#[test]
fn the_budget_counts_what_the_log_takes_during_a_measurement() {
    assert_shared_world_reaches(315_579, "the log grew during a measurement of the disk");
}

/// The log took the last space of a full merge. Flushes went on during the pause after that failure, until no merge fit.
#[test]
fn flushes_on_a_low_disk_wait_for_the_retry_of_a_failed_merge() {
    let mut setup = redrawn(308_443, 389_083);
    setup.tables.as_mut().expect("the world has tables").failing = 50;
    assert_reaches(setup, "a flush waited for the retry of a failed merge");
}

/// An older snapshot arrived after a newer one was installed. Its file stayed, and left no space for any further snapshot.
#[test]
fn a_snapshot_that_arrives_late_does_not_keep_its_space() {
    assert_reaches(Setup::draw(420_005_000_763), "a sweep unlinked a replaced snapshot");
}

/// The leader offered its stream to a full follower for as long as that stayed full, and held its tables for it.
#[test]
fn a_leader_pauses_a_stream_that_a_full_member_keeps_refusing() {
    assert_reaches(Setup::draw(420_005_000_379), "a stream paused because its member had no space");
}

/// The next leader had no room for a merge, and refused each retry of a put that was applied.
#[test]
fn a_write_in_doubt_gets_its_reply_although_a_bound_would_refuse_it() {
    assert_reaches(
        redrawn(4_001_003, 4_014_443),
        "a retry that a bound would refuse was answered from its session",
    );
}

/// The leader kept the stream, and with it the tables that merges had replaced since.
#[test]
fn an_interrupted_stream_is_dropped_once_its_member_has_gone_on_without_it() {
    assert_shared_world_reaches(315_579, "an interrupted stream was dropped because its member had gone on");
}

/// Three followers lag, and the leader reads many ranges of its log for them within a few milliseconds.
#[test]
fn reads_of_different_ranges_of_the_log_are_no_repeated_job() {
    assert_reaches(
        redrawn(20_001_065, 20_444_585),
        "many ranges of the log were read before any member had moved",
    );
}

/// In order: a member's id goes to another machine before that member hears of its removal; a copy's branch sends a
/// snapshot of an earlier term; an empty node has met a member's earlier directory.
#[test]
fn seeds_that_once_found_membership_bugs_still_pass() {
    let found = [
        (1_000_101, "a member that was replaced or removed was told so"),
        (2_001_800, "a node was fenced because a leader lacked a committed entry"),
        (2_000_962, "a second machine was started under a member's id"),
        (100_022, "a damaged directory was quarantined for a rebuild"),
    ];
    for (seed, met) in found {
        assert_reaches(Setup::draw(seed), met);
    }
    assert_reaches(redrawn(103_495, 116_935), "a member removed by an administrator could not rejoin");
}

/// In order: three of four voters have damaged tables; a copy meets two processes of the voter that refuses it.
#[test]
fn seeds_that_once_found_faults_of_repairs_and_copies_still_pass() {
    assert_reaches(Setup::draw(8_100_035), "a damaged leader began a leadership transfer");
    assert_reaches(redrawn(6_009_208, 6_036_088), "a voter connected to the original refused its copy");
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
    for (seed, until_ms, met) in REGRESSION_SEEDS {
        // At that time links and bounds were uniform, connections did not break at random, inboxes had room, and there were no
        // graceful stops.
        let without = ["uneven", "broken", "inbox", "bounds", "leaving"].map(str::to_owned).into();
        let reduction = Reduction { until_ms, disabled_kinds: without, ..Reduction::default() };
        assert_reaches(reduction.apply_to(Setup::draw_with_static_members(seed)), met);
    }
}

/// In the first two, the only voter has a wrong clock. In the third, the first leader dies before a member has asked it for the time.
#[test]
fn the_check_of_deadlines_allows_for_a_cluster_that_is_being_founded() {
    for seed in [128_982_171_491, 128_982_172_019] {
        assert_reaches(Setup::draw(seed), "a leader counted an outage");
    }
    // Only a map with TTLs counts an outage.
    assert_reaches(
        Setup { runs_recipes: true, ..Setup::draw(128_982_172_561) },
        "a leader counted an outage",
    );
}

/// The only voter boots with a wrong clock while a lock is in its snapshot. Then a lock passes on before an expired key is removed.
#[test]
fn a_lock_has_one_holder_beside_a_wrong_clock_and_behind_expired_keys() {
    assert_reaches(Setup::draw(144_766_571_155), "an entry postponed leases and sessions over an outage");
    assert_reaches(Setup::draw(144_766_571_171), "a client held the lock with a valid lease");
}
