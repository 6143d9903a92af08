//! Worlds in which two of three volumes are rolled back, and the *third* member returns with the history that they lost.

use raftmap::raft::SNAPSHOT_LEADERSHIPS_MAX;
use raftmap::replica::machine::Replica;
use raftmap::replica::tables::sizes::TableSizeLimits;
use raftmap::storage::fs::Fs;
use raftmap_sim::net::LinkEnd;
use raftmap_sim::operator::{BootstrapLayout, CopyKind, Mistake, Operator};
use raftmap_sim::tables::TableFaultRates;

use super::schedule_tests::{run_for, setup_without_faults};
use super::*;

const ALL: [usize; 3] = [0, 1, 2];
const MAJORITY: [usize; 2] = [0, 1];
const THIRD: usize = 2;

const FOUND: &str = "a follower found that its leader has another history";
const FENCED: &str = "a node was fenced because a leader lacked a committed entry";
const CHANGES: &str = "an incremental snapshot arrived as a stream";
const WHOLE_MAP: &str = "a whole map arrived as a stream";

/// How the third member misses the second history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Absence {
    Stopped,
    StoppedWithoutCommitMark,
    CutOff,
}

/// Three members under writes, with a log that is compacted often if they have tables, and otherwise never.
fn cluster(has_tables: bool) -> World {
    let mut setup = Setup {
        operator: Some(Operator {
            layout: BootstrapLayout::Peers,
            mistakes: Vec::new(),
            start_skew: Duration::ZERO,
            late_from: 3,
        }),
        checks_invariants: false,
        // A leader waits for a member's first report only if that member has a limit.
        memory: Some(1 << 30),
        tables: has_tables.then(TableFaultRates::default),
        max_raft_state: has_tables.then_some(8_000),
        varies_log_bound: false,
        fault_duration: Duration::from_secs(1_000),
        ..setup_without_faults(0, 3)
    };
    setup.load.keys = 1_000;
    setup.load.reads_per_mille = 0;
    setup.load.filler_bytes_max = 0;
    setup.load.deadline = Duration::from_secs(1);
    setup.inbox = Default::default();
    setup.sizes = raftmap::server::start::sizes::NodeSizeLimits {
        log: setup.sizes.log,
        ..raftmap::server::start::sizes::NodeSizeLimits::new(
            setup.max_raft_state,
            setup.sizes.log.payload_max,
        )
    };
    if has_tables {
        setup.sizes.tail_bytes = 0;
        setup.sizes.tables =
            TableSizeLimits { map_bytes: 300, tree_bytes: 10_000, trailing_bytes: 0, ..setup.sizes.tables };
    }

    let mut world = World::new(setup);
    for node in &mut world.nodes {
        node.table_rng = None;
    }
    write(&mut world, 600);
    world
}

fn replica(world: &World, at: usize) -> Option<&Replica> {
    world.nodes[at].process.as_ref().map(|process| &process.replica)
}

/// Runs until the first member has committed `count` entries beyond its present log.
fn write(world: &mut World, count: u64) {
    run_for(world, Duration::from_millis(100));
    let status = |world: &World| replica(world, 0).expect("the first member runs").raft().status();
    let target = status(world).last.index.0 + count;
    while status(world).committed.0 < target {
        assert!(world.now < Duration::from_secs(500), "the cluster takes no writes");
        run_for(world, Duration::from_millis(100));
    }
}

fn stop(world: &mut World, machines: &[usize]) {
    for at in machines {
        world.crash(*at, Crash::Kill);
    }
}

fn start(world: &mut World, machines: &[usize]) {
    for at in machines {
        world.schedule_after(Duration::from_millis(10), Event::Start(*at));
    }
}

fn cut_off_third(world: &mut World) {
    let links = MAJORITY.into_iter().flat_map(|at| [(at, THIRD), (THIRD, at)]);
    world.links.set_cut_links(links.map(|(from, to)| (LinkEnd::Node(from), LinkEnd::Node(to))).collect());
}

fn restart_and_write(world: &mut World, machines: &[usize], count: u64) {
    stop(world, machines);
    start(world, machines);
    write(world, count);
}

/// Writes the two histories, each in the given number of terms, and lets the third member return.
fn roll_back_majority(world: &mut World, absence: Absence, [first_terms, second_terms]: [u64; 2]) {
    stop(world, &ALL);
    world.maybe_snapshot_volumes();
    for _ in 0..first_terms {
        restart_and_write(world, &ALL, 150 / first_terms);
    }

    if absence == Absence::CutOff {
        cut_off_third(world);
    } else {
        stop(world, &[THIRD]);
    }
    if absence == Absence::StoppedWithoutCommitMark {
        let node = &mut world.nodes[THIRD];
        node.volume.acknowledged = None;
        node.disk.remove(&node.dir().join("COMMIT")).unwrap();
    }

    stop(world, &MAJORITY);
    for at in MAJORITY {
        world.mount_volume_snapshot(at, CopyKind::Blocks);
    }
    for _ in 0..second_terms {
        restart_and_write(world, &MAJORITY, 200);
    }
    write(world, 100);
    let_third_return(world);
}

/// Lets the third member return, and checks that all members that have then applied the same index have the same map.
fn let_third_return(world: &mut World) {
    world.trace.marks.clear();
    world.links.heal_partitions();
    start(world, &[THIRD]);
    run_for(world, Duration::from_secs(3));
    for client in &mut world.clients {
        client.stopped = true;
    }
    run_for(world, Duration::from_secs(3));

    let mut digests = BTreeMap::new();
    for map in ALL.into_iter().filter_map(|at| replica(world, at)).map(Replica::map) {
        let digest = map.digest().unwrap();
        assert!(
            *digests.entry(map.applied_index()).or_insert(digest) == digest,
            "a member holds a mix of two histories"
        );
    }
}

fn has_met(world: &World, mark: &str) -> bool {
    world.trace.marks.contains_key(mark)
}

fn has_third_caught_up(world: &World) -> bool {
    let applied = |at| replica(world, at).map(|replica| replica.map().applied());
    applied(THIRD).is_some() && applied(THIRD) == applied(0)
}

#[test]
fn a_member_with_committed_entries_of_a_lost_history_is_fenced() {
    for (has_tables, absence) in [
        (false, Absence::CutOff),
        (true, Absence::CutOff),
        (true, Absence::Stopped),
        (true, Absence::StoppedWithoutCommitMark),
    ] {
        let mut world = cluster(has_tables);
        roll_back_majority(&mut world, absence, [1, 2]);
        assert!(has_met(&world, FOUND) && !has_met(&world, CHANGES), "tables: {has_tables}, {absence:?}");
    }
}

#[test]
fn entries_of_a_lost_history_that_are_not_known_to_be_committed_are_replaced() {
    let mut world = cluster(false);
    roll_back_majority(&mut world, Absence::StoppedWithoutCommitMark, [1, 1]);
    assert!(has_third_caught_up(&world));
}

#[test]
fn a_member_with_the_later_terms_of_a_lost_history_is_not_followed() {
    let mut world = cluster(true);
    roll_back_majority(&mut world, Absence::Stopped, [4, 1]);
    assert!(has_met(&world, FENCED));
    assert!(!has_met(&world, CHANGES));
}

#[test]
fn a_member_that_was_merely_away_is_sent_only_the_changes() {
    let mut world = cluster(true);
    stop(&mut world, &[THIRD]);
    write(&mut world, 400);
    for _ in 0..3 {
        restart_and_write(&mut world, &MAJORITY, 50);
    }

    // A handshake has the memory limit only after the first tick. Without it, a transfer may overtake the report.
    cut_off_third(&mut world);
    start(&mut world, &[THIRD]);
    run_for(&mut world, Duration::from_millis(200));
    let_third_return(&mut world);
    assert!(has_third_caught_up(&world) && has_met(&world, CHANGES) && !has_met(&world, WHOLE_MAP));
}

/// A follower goes back to an old copy while the leader, which has their latest writes, is down. The other follower has missed those.
#[test]
fn an_old_copy_that_shows_any_sign_waits_for_the_member_with_the_latest_writes() {
    for (kind, sign) in
        [(CopyKind::Files, "birth"), (CopyKind::Blocks, "start"), (CopyKind::Blocks, "entries")]
    {
        let mut world = cluster(false);
        let holder = world.leader().unwrap();
        let (copy, witness) = ((holder + 1) % 3, (holder + 2) % 3);
        if sign == "start" {
            world.clients.iter_mut().for_each(|client| client.stopped = true);
            run_for(&mut world, Duration::from_secs(3));
        }

        world.snapshot_volume(copy);
        match sign {
            // Nothing is written, so the witness hears only of the start.
            "start" => {
                stop(&mut world, &[copy, holder]);
                start(&mut world, &[copy]);
                run_for(&mut world, Duration::from_millis(100));
                stop(&mut world, &[copy]);
                run_for(&mut world, Duration::from_secs(1));
            }
            "entries" => run_for(&mut world, Duration::from_secs(3)),
            _ => {}
        }

        stop(&mut world, &[witness]);
        start(&mut world, &[copy, holder]);
        run_for(&mut world, Duration::from_secs(3));
        stop(&mut world, &ALL);
        world.mount_volume_snapshot(copy, kind);

        // A further restart neither forgets the sign, nor overtakes the witness's count.
        for _ in 0..4 {
            stop(&mut world, &[copy]);
            start(&mut world, &[copy, witness]);
            run_for(&mut world, Duration::from_secs(5));
            assert_eq!(world.leader(), None, "{sign}");
        }

        start(&mut world, &[holder]);
        run_for(&mut world, Duration::from_secs(5));
        assert!(world.leader().is_some(), "{sign}");

        // The cleared member is an ordinary one again.
        stop(&mut world, &ALL);
        start(&mut world, &[copy, witness]);
        run_for(&mut world, Duration::from_secs(5));
        assert!(world.leader().is_some(), "{sign}");
    }
}

#[test]
fn a_member_that_has_missed_more_elections_than_a_snapshot_keeps_is_still_compared() {
    for is_rolled_back in [false, true] {
        let mut world = cluster(true);
        stop(&mut world, &ALL);
        world.maybe_snapshot_volumes();
        restart_and_write(&mut world, &ALL, 50);
        stop(&mut world, &ALL);
        if is_rolled_back {
            MAJORITY.into_iter().for_each(|at| world.mount_volume_snapshot(at, CopyKind::Blocks));
        }

        for _ in 0..SNAPSHOT_LEADERSHIPS_MAX + 10 {
            restart_and_write(&mut world, &MAJORITY, 1);
        }
        write(&mut world, 300);
        restart_and_write(&mut world, &MAJORITY, 1);
        let_third_return(&mut world);
        assert_eq!((has_met(&world, FOUND), has_third_caught_up(&world)), (is_rolled_back, !is_rolled_back));
    }
}

/// The write is so recent that only the mark which preceded its reply shows it to be committed.
#[test]
fn a_leader_that_is_killed_after_a_reply_keeps_that_write_when_the_others_are_rolled_back() {
    for pause in [0, 30, 60] {
        let mut world = cluster(false);
        run_for(&mut world, Duration::from_millis(pause));
        let leader = world.leader().unwrap();
        let others = [(leader + 1) % 3, (leader + 2) % 3];
        others.into_iter().for_each(|at| world.snapshot_volume(at));

        let last = replica(&world, leader).unwrap().raft().last_index();
        while world.nodes[leader].volume.acknowledged.is_none_or(|(index, _)| index <= last) {
            assert!(world.step_until(Duration::from_secs(500)), "the leader acknowledges nothing");
        }
        stop(&mut world, &ALL);
        others.into_iter().for_each(|at| world.mount_volume_snapshot(at, CopyKind::Blocks));
        start(&mut world, &others);
        run_for(&mut world, Duration::from_secs(5));

        start(&mut world, &[leader]);
        run_for(&mut world, Duration::from_secs(3));
        assert!(has_met(&world, FENCED) && replica(&world, leader).is_none(), "after {pause} ms");
    }
}

/// All three go back to their snapshots and go on. The third then gets its later directory again, which the others take for stale.
#[test]
fn a_rebuilt_member_keeps_its_old_files_only_if_they_are_of_another_history() {
    for has_other_history in [false, true] {
        let mut world = cluster(false);
        stop(&mut world, &ALL);
        world.maybe_snapshot_volumes();
        restart_and_write(&mut world, &ALL, 50);
        run_for(&mut world, Duration::from_millis(200));
        stop(&mut world, &ALL);

        let third = &world.nodes[THIRD];
        let later = (third.disk.fork_after_process_kill(), third.volume.clone());
        if has_other_history {
            ALL.into_iter().for_each(|at| world.mount_volume_snapshot(at, CopyKind::Blocks));
        }
        restart_and_write(&mut world, &ALL, 500);
        stop(&mut world, &[THIRD]);
        world.nodes[THIRD].volume_snapshot = Some(later);
        world.mount_volume_snapshot(THIRD, CopyKind::Blocks);

        start(&mut world, &[THIRD]);
        run_for(&mut world, Duration::from_secs(30));
        assert!(has_met(&world, "a damaged directory was quarantined for a rebuild"));
        let third = &world.nodes[THIRD];
        assert!(replica(&world, 0).unwrap().raft().configuration().has_vote(third.incarnation()));
        assert_eq!(third.disk.peek(&third.dir().join("damaged/NODE")).is_some(), has_other_history);
    }
}

/// A copy's branch has used a term again, and sends its changes to a member of the other branch.
#[test]
fn the_worlds_that_once_mixed_two_histories_still_pass() {
    // These worlds change easily, so they run from one seed on until one has met the other history.
    let setup = |seed| Setup { seed, ..Setup::draw(7_211_072) };
    let meets = |setup: Setup, mark: &str| World::new(setup).run_to_end().marks.contains_key(mark);
    assert!((7_211_287..7_211_327).any(|seed| meets(setup(seed), FOUND)));
}

#[test]
fn no_member_mixes_two_histories_when_volumes_are_rolled_back_and_cloned_at_random() {
    let setup = |seed: u64| {
        let mut setup = Setup::with_operator(seed);
        setup.operator.as_mut().expect("the world has an operator").mistakes =
            vec![Mistake::RollBack, Mistake::RollBackAfterOutage, Mistake::RollBackMajority, Mistake::Clone];
        if seed.is_multiple_of(2) { setup.with_tables_for_operator() } else { setup }
    };
    run_seeds("no_member_mixes_two_histories_when_volumes_are_rolled_back_and_cloned_at_random", 12, setup)
        .print();
}
