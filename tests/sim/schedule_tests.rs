//! Worlds in which a script injects one fault, often repeatedly. Random worlds produce these situations too seldom to check their
//! rules. The case numbers refer to `tests/FAULTS.md`.

use std::time::Duration;

use raftmap::cluster::StopReason;
use raftmap::node::core::replica::ReplicaInput;
use raftmap::node::core::tables::sizes::TableSizeLimits;
use raftmap::raft::membership::configuration::Configuration;
use raftmap::raft::membership::request::{AdminRequest, JoinerWantedRole};
use raftmap::raft::{AppendOutcome, Message, MessageBody, NodeRunId, RaftStatus, RoleKind};
use raftmap::storage::model::ModelFs;
use raftmap::storage::types::NodeId;
use raftmap::wire::peer;
use raftmap_sim::final_checks::RECOVERY_TIMEOUT;
use raftmap_sim::history::{RecordedCallKind, RecordedOutcome};
use raftmap_sim::lifecycle::Crash;
use raftmap_sim::net::{LinkDegradation, LinkEnd};
use raftmap_sim::seeds::run_seeds;
use raftmap_sim::setup::{EnabledFaults, Protocols, Setup, WAKE_DELAY_MAX};
use raftmap_sim::tables::TableFaultRates;
use raftmap_sim::world::{Event, World};

const SEEDS: std::ops::Range<u64> = 0..2;
/// A fault phase that outlasts every test here.
const LONGER_THAN_ANY_TEST: Duration = Duration::from_secs(1_000);

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn three_nodes_without_faults(seed: u64) -> Setup {
    setup_without_faults(seed, 3)
}

/// No faults other than those that the test injects, and clients with long deadlines.
pub(crate) fn setup_without_faults(seed: u64, nodes: usize) -> Setup {
    let mut setup = Setup::draw_with_static_members(seed);
    (setup.nodes, setup.faults) = (nodes, EnabledFaults::none());
    (setup.clock_rates, setup.clock_offsets) = (vec![1_000; nodes], vec![millis(0); nodes]);
    (setup.sync_durations, setup.read_slowdown, setup.maintenance_slowdown) = (vec![millis(2); nodes], 1, 1);
    (setup.net.delay, setup.net.jitter) = (millis(1), millis(2));
    (setup.net.loss, setup.net.duplicated, setup.net.late) = (0, 0, 0);
    setup.timing.heartbeat = millis(50);
    (setup.timing.election_min, setup.timing.election_max) = (millis(300), millis(600));
    (setup.load.deadline, setup.load.window, setup.load.abandon_per_mille) =
        (Duration::from_secs(60), 1_024, 0);
    (setup.load.clients, setup.load.pipeline) = (3, 1);
    (setup.load.think_time_max, setup.load.slow_client_factor) = (millis(40), 1);
    (setup.limits.sessions, setup.limits.session_ttl_ms) = (1_024, 3_600_000);
    setup.wake_delay_max = WAKE_DELAY_MAX;
    setup.sizes.writes_before_batching =
        raftmap::node::start::sizes::NodeSizeLimits::new(None, 0).writes_before_batching;
    setup
}

/// A world of three nodes without faults, which runs until its test ends.
fn open_ended_world(seed: u64) -> World {
    World::new(Setup { fault_duration: LONGER_THAN_ANY_TEST, ..three_nodes_without_faults(seed) })
}

fn run_until(world: &mut World, until: Duration) {
    while world.step_until(until) {}
}

pub(crate) fn run_for(world: &mut World, span: Duration) {
    run_until(world, world.now + span);
}

fn step_until(world: &mut World, comes: impl Fn(&World) -> bool) {
    let most = world.now + Duration::from_secs(10);
    while !comes(world) {
        assert!(world.step_until(most), "seed {}: it does not come to that", world.setup.seed);
    }
}

/// Case P2. The time is measured from the leader's crash to the election of the next leader.
#[test]
fn a_dead_leader_is_replaced_within_two_election_timeouts() {
    for seed in 0..20 {
        let mut world = open_ended_world(seed);
        run_until(&mut world, Duration::from_secs(2));
        let leader = world.leader().expect("a leader");
        world.crash(leader, Crash::Kill);
        let died = world.now;
        while world.leader().is_none() {
            assert!(world.step_until(died + Duration::from_secs(10)), "seed {seed}: there is no leader");
        }
        let (took, most) = (world.now - died, world.setup.timing.election_max * 2);
        assert!(took <= most, "seed {seed}: {took:?}, two election timeouts are {most:?}");
    }
}

/// Case P10. Two of three nodes are paused. One resumes and forms a majority with the third. Then the other resumes, and may
/// still consider itself the leader.
#[test]
fn pausing_a_majority_of_nodes_in_turn_keeps_all_invariants() {
    for seed in SEEDS {
        let mut setup = three_nodes_without_faults(seed);
        setup.fault_duration = Duration::from_secs(40);
        let turn = setup.timing.election_max * 2;
        let mut world = World::new(setup);
        run_until(&mut world, turn);
        for pair in 0..12 {
            for (nth, at) in [(1, pair % 3), (2, (pair + 1) % 3)] {
                let process_number = world.nodes[at].process_number;
                let process = world.nodes[at].process.as_mut().expect("it runs");
                assert!(process.paused.replace(Vec::new()).is_none(), "seed {seed}: it stands still already");
                world.schedule_after(turn * nth, Event::Resume(at, process_number));
            }
            run_for(&mut world, turn * 2 + turn / 4);
        }
        let (elections, done) = (world.checker.elections, world.answered_calls);
        assert!(elections >= 5 && done >= 50, "seed {seed}: {elections} elections, {done} calls");
        world.run_to_end();
    }
}

/// The follower's replica waits for a sync while its network still responds. Once its inbox is full, every request is refused
/// as busy.
#[test]
fn clients_fail_over_from_a_follower_whose_disk_hangs() {
    for seed in SEEDS {
        let mut setup = Setup {
            fault_duration: LONGER_THAN_ANY_TEST,
            coalesces_ticks: true,
            sync_durations: vec![millis(1) / 5; 3],
            ..three_nodes_without_faults(seed)
        };
        (setup.inbox.clients, setup.load.clients, setup.load.filler_bytes_max) = (1, 12, 0);
        // A broken connection, or the opening of a session, would lead a client away from the follower by itself.
        (setup.net.broken, setup.runs_recipes) = (0, false);
        let mut world = World::new(setup);
        run_until(&mut world, Duration::from_secs(5));
        let leader = world.leader().expect("a leader");
        let follower = usize::from(leader == 0);
        world.nodes[follower].disk_slowdown = 1_000_000;
        step_until(&mut world, |world| {
            world.nodes[follower].process.as_ref().is_some_and(|process| process.waits_for_disk)
        });
        world.setup.load.reads_per_mille = 1_000;
        // A restarted client begins at a random server. Few may choose that follower, so the clients restart twice.
        for _ in 0..2 {
            (0..30).for_each(|_| world.restart_random_client());
            let late = world.now + Duration::from_secs(3);
            run_until(&mut world, late + Duration::from_secs(4));
            assert!(
                world.last_answered_call_start.iter().all(|done| *done > late),
                "seed {seed}: {:?}",
                world.last_answered_call_start
            );
        }
        assert!(world.trace.marks.contains_key("a clerk left a server that stayed busy"), "seed {seed}");
    }
}

/// Case P16. Each restarted node returns before the next one stops.
#[test]
fn a_rolling_restart_fails_no_call() {
    for seed in SEEDS {
        let mut world = open_ended_world(seed);
        run_until(&mut world, Duration::from_secs(2));
        for round in 0..12 {
            let (at, done) = (round % 3, world.answered_calls);
            world.crash(at, Crash::Kill);
            world.schedule_after(millis(100), Event::Start(at));
            let most = world.now + Duration::from_secs(10);
            while world.answered_calls < done + 20 && world.now < most {
                run_for(&mut world, millis(100));
            }
            assert!(
                world.answered_calls >= done + 20,
                "seed {seed}, round {round}: {} calls since",
                world.answered_calls - done
            );
            run_for(&mut world, millis(1_000));
        }
        let failed = world.history.iter().filter(|call| call.outcome == RecordedOutcome::NotDone).count();
        assert_eq!(failed, 0, "seed {seed}: calls that failed for good");
        assert_eq!(world.trace.marks.get("a call ended as unknown"), None, "seed {seed}");
        assert_eq!(world.trace.marks["a node was killed"], 12);
    }
}

/// Each round stops the leader gracefully. The leader transfers leadership first, so no client waits for an election timeout.
#[test]
fn a_graceful_stop_of_the_leader_costs_no_election_timeout() {
    for seed in SEEDS {
        let mut setup = Setup { fault_duration: LONGER_THAN_ANY_TEST, ..three_nodes_without_faults(seed) };
        (setup.net.uneven, setup.net.broken) = (false, 0);
        let mut world = World::new(setup);
        run_until(&mut world, Duration::from_secs(2));
        let begun = world.now;
        for round in 0..12 {
            let (leader, term) = (world.leader().expect("a leader"), world.checker.max_term);
            let asked = world.now;
            world.push_input(leader, ReplicaInput::BeginShutdown);
            step_until(&mut world, |world| world.leader().is_some_and(|next| next != leader));
            let took = world.now - asked;
            assert!(took < millis(50), "seed {seed}, round {round}: {took:?} without a leader");
            run_for(&mut world, millis(1_500));
            assert_eq!(world.checker.max_term, term.next(), "seed {seed}, round {round}: one election");
        }
        let calls = world.history.iter().filter(|call| call.invoked >= begun);
        let longest = calls.filter_map(|call| Some(call.returned? - call.invoked)).max();
        assert!(longest < Some(millis(150)), "seed {seed}: a call took {longest:?}");
        assert_eq!(world.trace.marks["a leader asked a follower to take over"], 12, "seed {seed}");
    }
}

/// The number of calls answered in ten seconds, while one follower's disk is slowed down by the factor `slowness`.
fn count_calls_with_faulty_follower(seed: u64, slowness: u32) -> u64 {
    let mut setup = three_nodes_without_faults(seed);
    setup.fault_duration = LONGER_THAN_ANY_TEST;
    (setup.max_raft_state, setup.load.filler_bytes_max) = (None, 0);
    let mut world = World::new(setup);
    run_until(&mut world, Duration::from_secs(3));
    let leads = |node: &raftmap_sim::node::SimNode| {
        node.process.as_ref().is_some_and(|process| process.replica.soft_state().role == RoleKind::Leader)
    };
    let leader = world.nodes.iter().position(leads).expect("a leader");
    world.nodes[(leader + 1) % 3].disk_slowdown = slowness;
    let done = world.answered_calls;
    run_until(&mut world, Duration::from_secs(13));
    assert!(leads(&world.nodes[leader]), "seed {seed}: it leads no more");
    world.answered_calls - done
}

/// Case D33. The leader and the other follower are a majority, so no commit waits for the slow follower.
#[test]
fn a_follower_with_a_slow_disk_does_not_slow_commits() {
    for seed in SEEDS {
        let (quick, slow) =
            (count_calls_with_faulty_follower(seed, 1), count_calls_with_faulty_follower(seed, 1_000));
        assert!(quick >= 300 && slow >= quick * 9 / 10, "seed {seed}: {slow} calls, {quick} without it");
    }
}

/// Case N4. Messages are slow and reordered, and their base delay changes every second.
#[test]
fn delays_below_the_election_timeout_do_not_depose_the_leader() {
    for seed in SEEDS {
        let mut setup = three_nodes_without_faults(seed);
        (setup.net.delay, setup.net.jitter) = (millis(20), millis(60));
        setup.fault_duration = LONGER_THAN_ANY_TEST;
        let mut net = setup.net.clone();
        let mut world = World::new(setup);
        run_until(&mut world, Duration::from_secs(5));
        let (first, done) = (world.checker.max_term, world.answered_calls);
        for second in 6..36 {
            net.delay = millis(20 + 30 * (second % 4));
            world.links.set_conditions(net.clone());
            run_until(&mut world, Duration::from_secs(second));
        }
        assert_eq!(world.checker.max_term, first, "seed {seed}: an election happened");
        assert!(world.answered_calls >= done + 50, "seed {seed}: {} calls", world.answered_calls - done);
    }
}

/// Case N9. Each partition begins before or just after the previous one has healed. The world checks that terms stay within a
/// bound per partition, and that every client is served at the end.
#[test]
fn a_flapping_partition_causes_a_bounded_number_of_terms_and_heals() {
    let flapping = |seed| {
        let mut setup = three_nodes_without_faults(seed);
        setup.faults =
            EnabledFaults { interval_max: Some(millis(400)), partition: true, ..EnabledFaults::none() };
        setup.load.deadline = Duration::from_secs(2);
        setup.fault_duration = Duration::from_secs(20);
        setup
    };
    let tally = run_seeds("a_flapping_partition_causes_a_bounded_number_of_terms_and_heals", 6, flapping);
    tally.print();
    assert!(tally.marks["the network was partitioned"] >= 50 * tally.worlds, "{:?}", tally.marks);
}

/// Case N9, for one follower: with pre-vote, a returning follower raises no term, however long it was away.
#[test]
fn a_flapping_follower_does_not_depose_the_leader() {
    for seed in SEEDS {
        let mut world = open_ended_world(seed);
        run_until(&mut world, Duration::from_secs(3));
        let leader = world.leader().expect("a leader");
        let away = (leader + 1) % 3;
        let (first, done) = (world.checker.max_term, world.answered_calls);
        for round in 0..16 {
            world
                .links
                .set_cut_links((0..3).filter(|at| *at != away).flat_map(|at| BOTH_WAYS(at, away)).collect());
            run_for(&mut world, millis([100, 400, 1_000, 4_000][round % 4]));
            world.links.heal_partitions();
            run_for(&mut world, millis([50, 300, 1_000][round % 3]));
        }
        assert_eq!(world.checker.max_term, first, "seed {seed}: the leader was disturbed");
        assert!(world.answered_calls >= done + 150, "seed {seed}: {} calls", world.answered_calls - done);
    }
}

const BOTH_WAYS: fn(usize, usize) -> [(LinkEnd, LinkEnd); 2] =
    |a, b| [(LinkEnd::Node(a), LinkEnd::Node(b)), (LinkEnd::Node(b), LinkEnd::Node(a))];

fn raft_status(world: &World, node_index: usize) -> RaftStatus {
    world.nodes[node_index].process.as_ref().expect("it runs").replica.raft().status()
}

/// Cuts a follower off, and returns the leader and that follower.
fn isolate_a_follower(world: &mut World) -> (usize, usize) {
    let leader = world.leader().expect("a leader");
    let away = (leader + 1) % 3;
    world.links.set_cut_links((0..3).filter(|at| *at != away).flat_map(|at| BOTH_WAYS(at, away)).collect());
    (leader, away)
}

/// Case N7. The leader and a follower are cut off from each other, and the third node reaches both. There is no election, and
/// calls continue.
#[test]
fn a_follower_cut_off_only_from_the_leader_does_not_depose_the_leader() {
    for seed in SEEDS {
        let mut world = open_ended_world(seed);
        run_until(&mut world, Duration::from_secs(3));
        let leader = world.leader().expect("a leader");
        world.links.set_cut_links(BOTH_WAYS(leader, (leader + 1) % 3).into());
        let (first, done) = (world.checker.max_term, world.answered_calls);
        run_until(&mut world, Duration::from_secs(23));
        assert_eq!(world.checker.max_term, first, "seed {seed}: the leader was disturbed");
        assert!(world.answered_calls >= done + 300, "seed {seed}: {} calls", world.answered_calls - done);
    }
}

/// Case S7. Each write triggers a snapshot that compacts the whole log, and then writes stop. A follower that was away finds no
/// entry at all, and still catches up.
#[test]
fn a_follower_behind_a_fully_compacted_log_gets_a_snapshot() {
    for seed in SEEDS {
        let mut setup = three_nodes_without_faults(seed);
        (setup.max_raft_state, setup.load.clients, setup.load.reads_per_mille) = (Some(1_000), 1, 0);
        setup.sizes.tail_bytes = 0;
        setup.fault_duration = LONGER_THAN_ANY_TEST;
        let mut world = World::new(setup);
        run_until(&mut world, Duration::from_secs(3));
        let (leader, away) = isolate_a_follower(&mut world);
        run_until(&mut world, Duration::from_secs(5));
        world.clients[0].stopped = true;
        // The client makes one large write at a time, until the last one has left the log empty.
        let mut until = world.now;
        while raft_status(&world, leader).snapshot < raft_status(&world, leader).last.index {
            assert!(until < Duration::from_secs(60), "seed {seed}: the log is never empty");
            world.issue_scripted_call(0, "large", RecordedCallKind::Put { value: "v".repeat(1_500) });
            until += Duration::from_secs(1);
            run_until(&mut world, until);
        }
        world.links.heal_partitions();
        let last = raft_status(&world, leader).last.index;
        run_until(&mut world, until + Duration::from_secs(10));
        assert_eq!(raft_status(&world, leader).last.index, last, "seed {seed}: something was written");
        assert_eq!(raft_status(&world, away).applied, last, "seed {seed}: it never catches up");
    }
}

/// Cuts a follower off for five seconds, and gives it fifteen to catch up while clients keep writing. Returns the world, the
/// leader and the follower.
fn isolate_and_reconnect_follower(setup: Setup) -> (World, usize, usize) {
    let mut world = World::new(Setup { fault_duration: LONGER_THAN_ANY_TEST, ..setup });
    run_until(&mut world, Duration::from_secs(3));
    let (leader, away) = isolate_a_follower(&mut world);
    run_for(&mut world, Duration::from_secs(5));
    world.links.heal_partitions();
    // Snapshot transfers to the follower are slow.
    world.links.degrade_link(
        LinkEnd::Node(leader),
        LinkEnd::Node(away),
        LinkDegradation { extra_delay: millis(50), ..LinkDegradation::default() },
    );
    let before = raft_status(&world, leader);
    run_for(&mut world, Duration::from_secs(15));
    let after = raft_status(&world, leader);
    assert_eq!((after.role, after.term), (before.role, before.term), "another leads, or again");
    assert!(after.committed.0 > before.committed.0 + 100, "from {} to {}", before.committed, after.committed);
    (world, leader, away)
}

/// The number of entries that a follower lacks.
fn follower_lag(world: &World, leader: usize, follower: usize) -> u64 {
    raft_status(world, leader).committed.0.saturating_sub(raft_status(world, follower).applied.0)
}

/// The map is many times as large as the log's bound, so the log is compacted repeatedly during the transfer.
#[test]
fn a_large_snapshot_is_sent_only_once_while_writes_continue() {
    for seed in SEEDS {
        let mut setup = three_nodes_without_faults(seed);
        (setup.max_raft_state, setup.sizes.tail_bytes) = (Some(8_000), 0);
        (setup.load.filler_bytes_max, setup.load.keys, setup.load.reads_per_mille) = (4_000, 200, 0);
        setup.load.think_time_max = millis(200);
        let (world, leader, away) = isolate_and_reconnect_follower(setup);
        assert!(
            follower_lag(&world, leader, away) < 20,
            "seed {seed}: {} entries behind",
            follower_lag(&world, leader, away)
        );
        assert_eq!(world.transfers_begun, 1, "seed {seed}");
    }
}

/// Each read of the leader's disk takes longer than an election timeout.
#[test]
fn slow_log_reads_for_a_lagging_follower_do_not_slow_commits() {
    for seed in SEEDS {
        let mut setup = three_nodes_without_faults(seed);
        (setup.max_raft_state, setup.sizes.tail_bytes, setup.read_slowdown) = (None, 0, 400);
        (setup.sizes.append_bytes, setup.sizes.append_entries) = (100_000, 64);
        // Segments fill up, and their entries are evicted from memory, before the follower is back.
        (setup.sizes.log.segment_bytes, setup.load.filler_bytes_max, setup.load.reads_per_mille) =
            (32_768, 4_000, 0);
        let (world, leader, away) = isolate_and_reconnect_follower(setup);
        assert!(
            follower_lag(&world, leader, away) < 100,
            "seed {seed}: {} entries behind",
            follower_lag(&world, leader, away)
        );
        assert!(world.trace.marks.contains_key("entries were read back from a segment"), "seed {seed}");
    }
}

/// Case S3. A leader whose disk hangs steps down while it sends a snapshot, and keeps sending. The next leader sends its own
/// snapshot to the same follower.
#[test]
fn a_snapshot_transfer_that_overlaps_a_leader_change_keeps_all_invariants() {
    const MARK: &str = "a snapshot transfer continued after a leader change";
    for seed in SEEDS {
        let mut setup = three_nodes_without_faults(seed);
        (setup.max_raft_state, setup.sizes.tail_bytes, setup.fault_duration) =
            (Some(1_000), 0, Duration::from_secs(20));
        (setup.load.filler_bytes_max, setup.load.keys) = (4_000, 20);
        let mut world = World::new(setup);
        run_until(&mut world, Duration::from_secs(3));
        let (leader, away) = isolate_a_follower(&mut world);
        run_for(&mut world, Duration::from_secs(3));
        world.links.heal_partitions();
        // A slow link delays each chunk, so that the transfer lasts long.
        let slower = LinkDegradation { extra_delay: millis(300), ..LinkDegradation::default() };
        world.links.degrade_link(LinkEnd::Node(leader), LinkEnd::Node(away), slower);
        step_until(&mut world, |world| !world.transfers.is_empty());
        world.nodes[leader].disk_slowdown = 3_000;
        let by_another = |ends: [usize; 2]| ends[0] != leader && ends[1] == away;
        step_until(&mut world, |world| {
            world.transfers.values().any(|transfer| by_another(transfer.sender_and_receiver()))
        });
        step_until(&mut world, |world| world.trace.marks.contains_key(MARK));
        world.nodes[leader].disk_slowdown = 1;
        world.run_to_end();
    }
}

/// Case N17. A leader that has sent a follower almost nothing in its term gets an acknowledgement of its whole log: a reply to
/// its previous process, which had another log. That must commit nothing, because the entries are on one disk.
#[test]
fn an_acknowledgement_of_unsent_entries_commits_nothing() {
    for seed in SEEDS {
        let mut setup = three_nodes_without_faults(seed);
        setup.fault_duration = Duration::from_secs(6);
        let mut world = World::new(setup);
        let away = 2;
        let apart: Vec<_> = (0..2).flat_map(|at| BOTH_WAYS(at, away)).collect();
        world.links.set_cut_links(apart.iter().copied().collect());
        run_until(&mut world, Duration::from_secs(3));
        let leader = world.leader().expect("a leader");
        world.links.set_cut_links(apart.into_iter().chain(BOTH_WAYS(0, 1)).collect());
        run_until(&mut world, Duration::from_secs(3) + millis(150));
        let RaftStatus { term, last, committed, .. } = raft_status(&world, leader);
        assert!(last.index > committed, "seed {seed}: nothing waits for a majority");
        let body = MessageBody::AppendReply(AppendOutcome::Accepted { matched: last.index, full: false });
        let bytes = peer::encode(&Message { term, body }).unwrap().unwrap();
        let disk = world.nodes[away].incarnation().disk;
        world.schedule_after(
            millis(1),
            Event::Peer { from: away, process_number: 0, disk, to: leader, bytes },
        );
        run_until(&mut world, Duration::from_secs(3) + millis(160));
        assert_eq!(
            raft_status(&world, leader).committed,
            committed,
            "seed {seed}: committed on one disk of three"
        );
        assert_eq!(raft_status(&world, leader).term, term, "seed {seed}: it was heard by another leader");
        world.links.heal_partitions();
        world.run_to_end();
    }
}

/// One sync writes a leader's entry to a follower's disk, followed by the next leader's replacement. The first leader is
/// paused, still considers itself leader, and only then gets the follower's acknowledgement. That was true when it was sent,
/// but commits nothing: the members that had the entry did not vote for the next leader.
#[test]
fn a_late_acknowledgement_of_a_replaced_entry_commits_nothing() {
    for seed in SEEDS {
        let mut setup = setup_without_faults(seed, 5);
        (setup.fault_duration, setup.load.clients) = (Duration::from_secs(15), 2);
        let mut world = World::new(setup);
        run_until(&mut world, Duration::from_secs(3));
        world.clients.iter_mut().for_each(|client| client.stopped = true);
        run_for(&mut world, millis(500));
        let leader = world.leader().expect("a leader");
        let follower = (leader + 1) % 5;

        // The follower's disk is busy while the other nodes elect a new leader.
        world.nodes[follower].disk_slowdown = 2_000;
        world.issue_scripted_call(0, "busy", RecordedCallKind::Put { value: "v".into() });
        step_until(&mut world, |world| {
            world.nodes[follower].process.as_ref().is_some_and(|process| process.writer.is_syncing())
        });
        run_for(&mut world, millis(50));
        world.nodes[follower].disk_slowdown = 1;
        let others = (0..5).filter(|at| ![leader, follower].contains(at));
        world.links.set_cut_links(others.flat_map(|at| BOTH_WAYS(at, leader)).collect());
        world.issue_scripted_call(1, "replaced", RecordedCallKind::Put { value: "v".into() });
        let holds =
            |world: &World| world.nodes[follower].shadow.log.last() > raft_status(world, leader).committed;
        step_until(&mut world, holds);
        let RaftStatus { term, last, .. } = raft_status(&world, leader);
        let process_number = world.nodes[leader].process_number;
        world.nodes[leader].process.as_mut().expect("it runs").paused = Some(Vec::new());
        // The acknowledgement must arrive after the first leader has resumed.
        let slower = LinkDegradation { extra_delay: millis(40), ..LinkDegradation::default() };
        world.links.degrade_link(LinkEnd::Node(follower), LinkEnd::Node(leader), slower);

        let terms = |world: &World| {
            let shadow = &world.nodes[follower].shadow;
            [&shadow.log, &shadow.durable].map(|log| log.term_at(last.index))
        };
        assert_eq!(terms(&world), [Some(term), None], "seed {seed}: written, and not synced");
        step_until(&mut world, |world| terms(world)[1].is_some());
        assert!(terms(&world)[1] > Some(term), "seed {seed}: the first leader's entry was synced alone");
        world.schedule_after(millis(20), Event::Resume(leader, process_number));
        let acknowledged = |world: &World| {
            let RaftStatus { peers, .. } = raft_status(world, leader);
            peers.iter().any(|peer| peer.id.0 == follower as u64 + 1 && peer.matched >= last.index)
        };
        step_until(&mut world, acknowledged);
        assert!(
            raft_status(&world, leader).committed < last.index,
            "seed {seed}: committed on two disks of five"
        );
        world.links.heal_partitions();
        world.run_to_end();
    }
}

/// Case P15. A follower crashes repeatedly, just after its start or when it could have requested votes.
#[test]
fn a_crash_looping_follower_does_not_depose_the_leader() {
    const CRASHES: u64 = 50;
    for seed in SEEDS {
        let mut world = open_ended_world(seed);
        run_until(&mut world, Duration::from_secs(3));
        let leader = world.leader().expect("a leader");
        let (follower, victim) = ((leader + 1) % 3, (leader + 2) % 3);
        let terms = |world: &World| [leader, follower].map(|at| raft_status(world, at).term);
        let (begin, first) = (world.answered_calls, terms(&world));
        let down = millis(50);
        let processes = (0..CRASHES).map(|death| millis(1 + 100 * (death % 8)));
        let span: Duration = processes.clone().map(|process| down + process).sum();
        run_for(&mut world, span);
        let before = world.answered_calls - begin;
        for process in processes {
            let crash = world.draw_crash();
            world.crash(victim, crash);
            world.schedule_after(down, Event::Start(victim));
            run_for(&mut world, down + process);
            assert!(world.nodes[victim].process.is_some(), "seed {seed}: it has not started");
            assert_eq!(terms(&world), first, "seed {seed}: another term");
        }
        let during = world.answered_calls - begin - before;
        assert_eq!(world.nodes[victim].process_number, CRASHES + 1, "seed {seed}: starts");
        assert_eq!(world.leader(), Some(leader), "seed {seed}: it leads no more");
        assert!(
            before >= 300 && during >= before * 9 / 10,
            "seed {seed}: {during} calls, {before} before it"
        );
    }
}

/// Case N6. A leader can send but receives nothing from members. It steps down, and takes no part in further elections, either
/// while it is deaf or afterwards.
#[test]
fn a_leader_that_receives_no_messages_steps_down_without_an_election_storm() {
    for seed in SEEDS {
        let mut world = open_ended_world(seed);
        let soon = world.setup.timing.election_max * 4;
        run_until(&mut world, Duration::from_secs(3));
        let leader = world.leader().expect("a leader");
        let first = world.checker.max_term;
        let others = [1, 2].map(|steps| (leader + steps) % 3);
        world.links.set_cut_links(others.map(|at| (LinkEnd::Node(at), LinkEnd::Node(leader))).into());
        run_until(&mut world, Duration::from_secs(3) + soon);
        assert_ne!(
            raft_status(&world, leader).role,
            RoleKind::Leader,
            "seed {seed}: the deaf node still leads"
        );
        let next = world.leader();
        assert!(next.is_some(), "seed {seed}: no other node leads");
        let (second, done) = (world.checker.max_term, world.answered_calls);
        assert!(second.0 <= first.0 + 2, "seed {seed}: term {second} after {first}");
        run_until(&mut world, Duration::from_secs(23));
        assert!(world.answered_calls >= done + 300, "seed {seed}: {} calls", world.answered_calls - done);
        world.links.heal_partitions();
        run_until(&mut world, Duration::from_secs(28));
        assert_eq!((world.checker.max_term, world.leader()), (second, next), "seed {seed}: it was disturbed");
        assert_eq!(raft_status(&world, leader).term, second, "seed {seed}: it does not follow");
    }
}

/// The changes happen amid crashes and partitions. At the end all members hold the same map, and all but the learner vote.
#[test]
fn a_learner_joins_and_a_removed_member_comes_back_once_it_is_allowed() {
    for seed in 0..4 {
        let mut setup = Setup {
            protocols: Protocols::AllV2,
            fault_duration: Duration::from_secs(60),
            ..three_nodes_without_faults(seed)
        };
        let every = Some(millis(1_500));
        setup.faults = EnabledFaults {
            interval_max: every,
            kill: true,
            power_cut: true,
            partition: true,
            pause: true,
            ..EnabledFaults::none()
        };
        let mut world = World::new(setup);
        let wait = |world: &mut World, comes: &dyn Fn(&World) -> bool| {
            while !comes(world) {
                assert!(world.step_until(LONGER_THAN_ANY_TEST), "seed {seed}: it does not come to that");
            }
        };
        let (third, empty) = (NodeId(3), || ModelFs::new(seed));
        world.create_and_start_machine(NodeId(4), empty(), JoinerWantedRole::Copy);
        world.queue_admin_request(AdminRequest::Remove(third));
        wait(&mut world, &|world| world.admin_requests.are_all_finished());
        world.retire_node(2);
        let refused =
            world.create_and_start_machine(third, empty(), JoinerWantedRole::Vote { replacing: None });
        wait(&mut world, &|world| world.nodes[refused].is_retired);
        world.queue_admin_request(AdminRequest::Allow(third));
        wait(&mut world, &|world| world.admin_requests.are_all_finished());
        world.run_event_loop();
        let configuration = world.checker.committed_configuration().expect("a configuration");
        let voters: Vec<u64> = configuration.voters().map(|incarnation| incarnation.id.0).collect();
        assert_eq!((voters, configuration.members.len()), (vec![1, 2, 3], 4), "seed {seed}");
        world.run_to_end();
    }
}

/// First a learner joins, to which the sole voter announces commits, and the voter crashes repeatedly. With three voters, the
/// first one is paused while it leads.
#[test]
fn a_sole_voter_serves_local_reads_until_the_cluster_has_grown_to_three() {
    for seed in 0..4 {
        let mut world = World::new(Setup {
            protocols: Protocols::AllV2,
            fault_duration: LONGER_THAN_ANY_TEST,
            ..setup_without_faults(seed, 1)
        });
        let lends = |world: &World| {
            world.nodes[0].process.as_ref().is_some_and(|process| process.lent_linearizable_index.is_some())
        };
        step_until(&mut world, lends);
        world.create_and_start_machine(NodeId(4), ModelFs::new(seed), JoinerWantedRole::Copy);
        step_until(&mut world, |world| {
            world.checker.committed_configuration().is_some_and(|all| all.members.len() == 2)
        });
        for _ in 0..3 {
            run_for(&mut world, Duration::from_secs(1));
            step_until(&mut world, lends);
            world.crash_and_restart(0);
            step_until(&mut world, lends);
        }
        for id in [2, 3] {
            world.create_and_start_machine(
                NodeId(id),
                ModelFs::new(seed + id),
                JoinerWantedRole::Vote { replacing: None },
            );
        }
        let has_grown = |all: &Configuration| all.voters().count() == 3 && !all.is_joint();
        step_until(&mut world, |world| {
            world.checker.committed_configuration().is_some_and(|all| has_grown(all))
        });
        assert!(!lends(&world), "seed {seed}");
        let (process_number, done) = (world.nodes[0].process_number, world.answered_calls);
        world.nodes[0].process.as_mut().expect("it runs").paused = Some(Vec::new());
        world.schedule_after(Duration::from_secs(4), Event::Resume(0, process_number));
        run_for(&mut world, Duration::from_secs(6));
        assert!(world.leader() != Some(0) && world.answered_calls > done + 20, "seed {seed}");
    }
}

/// The initial member leads until it is gone, so no redirect ever names the two members that joined later.
#[test]
fn clients_that_refresh_the_member_list_survive_the_loss_of_their_only_seed_server() {
    let calls_after_its_end = |keeps_up| {
        let mut setup = Setup {
            protocols: Protocols::AllV2,
            fault_duration: LONGER_THAN_ANY_TEST,
            ..setup_without_faults(0, 1)
        };
        setup.load.refreshes_members = keeps_up;
        let mut world = World::new(setup);
        run_for(&mut world, Duration::from_secs(2));
        (0..2).for_each(|_| world.add_member(JoinerWantedRole::Vote { replacing: None }));
        step_until(&mut world, |world| world.check_membership_converged().is_ok());
        run_for(&mut world, Duration::from_secs(6));
        world.retire_node(0);
        run_for(&mut world, Duration::from_secs(1));
        let done = world.answered_calls;
        run_for(&mut world, Duration::from_secs(3));
        world.answered_calls - done
    };
    assert_eq!(calls_after_its_end(false), 0);
    assert!(calls_after_its_end(true) >= 20);
}

/// The leader reads a long log back from a slow disk, one entry at a time. The world waits while the follower makes progress.
#[test]
fn a_membership_change_waits_for_a_member_that_catches_up_slowly() {
    let mut setup = Setup {
        fault_duration: Duration::from_secs(25),
        runs_recipes: false,
        varies_log_bound: false,
        ..three_nodes_without_faults(0)
    };
    (setup.max_raft_state, setup.sizes.tail_bytes, setup.read_slowdown) = (None, 0, 300);
    (setup.sizes.append_entries, setup.sizes.append_bytes) = (1, 200);
    (setup.sizes.log.segment_bytes, setup.load.filler_bytes_max, setup.load.reads_per_mille) =
        (32_768, 1_000, 0);
    let mut world = World::new(setup);
    run_until(&mut world, Duration::from_secs(3));
    isolate_a_follower(&mut world);
    let report = world.run_to_end();
    assert!(report.time > 22 * RECOVERY_TIMEOUT, "it had caught up after {:?} already", report.time);
}

/// The Raft core has accepted the snapshot, and the node stops before its map installs it.
#[test]
fn a_snapshot_that_arrives_together_with_a_failed_sync_stops_the_node_cleanly() {
    let mut setup = Setup { fault_duration: Duration::from_secs(10), ..three_nodes_without_faults(0) };
    (setup.max_raft_state, setup.sizes.tail_bytes) = (Some(1_000), 0);
    let mut world = World::new(setup);
    run_until(&mut world, Duration::from_secs(3));
    let (_, away) = isolate_a_follower(&mut world);
    run_for(&mut world, Duration::from_secs(3));
    world.links.heal_partitions();
    world.trace.marks.clear();
    step_until(&mut world, |world| world.trace.marks.contains_key("a snapshot was delivered"));
    let before = raft_status(&world, away);
    assert!(
        before.last.index < raft_status(&world, (away + 1) % 3).snapshot,
        "the snapshot has left the inbox"
    );
    world.allow_disk_failures(away);
    world.push_input(away, ReplicaInput::Failed(StopReason::Storage("a sync failed".into())));
    assert_eq!(world.run_to_end().marks["a node stopped by itself"], 1);
}

/// The simulator drops the dead process's `GreetingRequest`, as the real transport does. On a full disk two starts share one boot counter,
/// so the late message would seem to come from a copy.
#[test]
fn the_simulator_drops_a_late_greeting_request_from_a_dead_process() {
    let mut world = World::new(Setup {
        protocols: Protocols::AllV2,
        fault_duration: LONGER_THAN_ANY_TEST,
        ..three_nodes_without_faults(0)
    });
    run_until(&mut world, Duration::from_secs(2));
    let (dead, disk) = (world.nodes[1].process_number, world.nodes[1].incarnation().disk);
    world.crash(1, Crash::Kill);
    world.schedule_after(millis(100), Event::Start(1));
    step_until(&mut world, |world| world.is_connected_to_later_process(0, 1, dead));
    let (term, body) = (
        raft_status(&world, 0).term,
        MessageBody::GreetingRequest { start: NodeRunId { count: 1, mark: 0 } },
    );
    let call = peer::encode(&Message { term, body }).unwrap().unwrap();
    let inputs =
        |world: &World| world.nodes[0].process.as_ref().expect("it runs").inbox.drain().unwrap().len();
    inputs(&world);
    for (process_number, delivered) in [(dead, 0), (world.nodes[1].process_number, 1)] {
        world.deliver_peer_message(1, process_number, disk, 0, &call);
        assert_eq!(inputs(&world), delivered, "a call of process {process_number}");
    }
}

/// The second machine then loses its disk as the faults end. No other machine has its id, so the world must not retire it.
#[test]
fn a_second_machine_with_a_members_id_joins_once_the_first_is_replaced() {
    let mut world = World::new(Setup {
        protocols: Protocols::AllV2,
        fault_duration: LONGER_THAN_ANY_TEST,
        ..three_nodes_without_faults(0)
    });
    let wait = |world: &mut World, comes: &dyn Fn(&World) -> bool| {
        while !comes(world) {
            assert!(
                world.step_until(Duration::from_secs(100)),
                "{:?}",
                world.checker.committed_configuration()
            );
        }
    };
    wait(&mut world, &|world| world.check_membership_converged().is_ok());
    let second = world.create_and_start_machine(
        NodeId(3),
        ModelFs::new(0),
        JoinerWantedRole::Vote { replacing: None },
    );
    world.nodes[second].has_duplicate_id = true;
    run_for(&mut world, Duration::from_secs(2));
    assert!(world.nodes[second].process.is_some() && raft_status(&world, second).applied.0 == 0, "it waits");
    world.add_member(JoinerWantedRole::Vote { replacing: Some(NodeId(3)) });
    let votes = |world: &World| {
        let own = world.nodes[second].incarnation();
        let configuration = world.checker.committed_configuration().expect("a configuration");
        !configuration.is_joint() && configuration.voters().any(|voter| voter == own)
    };
    wait(&mut world, &votes);
    world.crash(second, Crash::Kill);
    world.wipe_disk(second);
    world.end_faults();
    world.run_event_loop();
    assert!(votes(&world));
    world.run_to_end();
}

/// No member has a block cache, so every read of a key in a table is a cold one.
#[test]
fn a_leader_whose_cold_read_hangs_keeps_its_term_and_answers_other_calls() {
    let mut setup = Setup {
        protocols: Protocols::AllV2,
        protocol_3_from_start: 0,
        protocol_4_from_start: 0,
        ..three_nodes_without_faults(0)
    };
    (setup.tables, setup.max_raft_state) = (Some(TableFaultRates::default()), Some(16_000));
    (setup.fault_duration, setup.load.keys, setup.load.reads_per_mille) = (Duration::from_secs(12), 16, 500);
    let (map_bytes, tree_bytes, cache_bytes, block_bytes) = (300, 1_000, 0, 64);
    setup.sizes.tables =
        TableSizeLimits { map_bytes, tree_bytes, cache_bytes, block_bytes, ..setup.sizes.tables };
    let mut world = World::new(setup);
    world.nodes.iter_mut().for_each(|node| node.table_rng = None);
    run_until(&mut world, Duration::from_secs(3));
    let leader = world.leader().expect("a leader");
    world.nodes[leader].process.as_mut().expect("it runs").table_jobs.reads_to_hang = 1;
    let hanging = |world: &World| {
        world.nodes[leader].process.as_ref().expect("it runs").table_jobs.hanging_read_count()
    };
    step_until(&mut world, |world| hanging(world) == 1);
    let cold_reads = |world: &World| world.trace.marks["a cold read started on a reader thread"];
    let (term, done, reads) = (world.checker.max_term, world.answered_calls, cold_reads(&world));
    // The read hangs for longer than a leader tolerates a hung disk.
    run_for(&mut world, Duration::from_secs(6));
    assert_eq!((world.leader(), world.checker.max_term, hanging(&world)), (Some(leader), term, 1));
    let (done, reads) = (world.answered_calls - done, cold_reads(&world) - reads);
    assert!(done > 200 && reads > 20, "{done} calls, {reads} cold reads");
    world.release_hanging_reads(leader);
    world.run_to_end();
}
