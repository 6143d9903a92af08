//! Worlds in which one thing goes wrong by a schedule, again and again, where a draw of everything would show
//! it too seldom to hold it to its rule.

use std::time::Duration;

use raftmap::cluster::StopReason;
use raftmap::node::replica::Input;
use raftmap::node::tables::sizes::TableSizes;
use raftmap::raft::membership::configuration::Configuration;
use raftmap::raft::membership::request::{AdminRequest, WantedRole};
use raftmap::raft::{AppendOutcome, Body, Message, RoleKind, Start, Status};
use raftmap::storage::model::ModelFs;
use raftmap::storage::types::NodeId;
use raftmap::wire::peer;
use raftmap_sim::end::PATIENCE;
use raftmap_sim::history::{End, What};
use raftmap_sim::life::Crash;
use raftmap_sim::net::{Bad, End as NetEnd};
use raftmap_sim::seeds::seeds;
use raftmap_sim::setup::{Faults, Setup, Speaks, WAKEUP};
use raftmap_sim::tables::JobFaults;
use raftmap_sim::world::{Event, World};

const SEEDS: std::ops::Range<u64> = 0..2;
/// Longer than any test here drives a world.
const LONG: Duration = Duration::from_secs(1_000);

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn three(seed: u64) -> Setup {
    quiet(seed, 3)
}

/// No faults other than those that the test injects, and clients with long deadlines.
fn quiet(seed: u64, nodes: usize) -> Setup {
    let mut setup = Setup::fixed(seed);
    (setup.nodes, setup.faults) = (nodes, Faults::none());
    (setup.clocks, setup.offsets) = (vec![1_000; nodes], vec![millis(0); nodes]);
    (setup.syncs, setup.reads, setup.chores) = (vec![millis(2); nodes], 1, 1);
    (setup.net.delay, setup.net.jitter) = (millis(1), millis(2));
    (setup.net.loss, setup.net.doubled, setup.net.late) = (0, 0, 0);
    setup.timing.heartbeat = millis(50);
    (setup.timing.election_min, setup.timing.election_max) = (millis(300), millis(600));
    (setup.load.deadline, setup.load.window, setup.load.forget) = (Duration::from_secs(60), 1_024, 0);
    (setup.load.clients, setup.load.pipeline) = (3, 1);
    (setup.load.think, setup.load.lazy) = (millis(40), 1);
    (setup.limits.sessions, setup.limits.session_ttl_ms) = (1_024, 3_600_000);
    setup.wakeup = WAKEUP;
    setup.sizes.round_writes = raftmap::node::start::open::Sizes::new(None, 0).round_writes;
    setup
}

/// A world of them that ends where its test does.
fn open_ended(seed: u64) -> World {
    World::new(Setup { safety: LONG, ..three(seed) })
}

fn run(world: &mut World, until: Duration) {
    while world.step(until) {}
}

fn run_for(world: &mut World, span: Duration) {
    run(world, world.now + span);
}

fn step_until(world: &mut World, comes: impl Fn(&World) -> bool) {
    let most = world.now + Duration::from_secs(10);
    while !comes(world) {
        assert!(world.step(most), "seed {}: it does not come to that", world.setup.seed);
    }
}

/// Case P2. From the leader's death to the next one.
#[test]
fn a_dead_leader_is_replaced_within_two_election_timeouts() {
    for seed in 0..20 {
        let mut world = open_ended(seed);
        run(&mut world, Duration::from_secs(2));
        let leader = world.leader().expect("a leader");
        world.crash(leader, Crash::Kill);
        let died = world.now;
        while world.leader().is_none() {
            assert!(world.step(died + Duration::from_secs(10)), "seed {seed}: there is no leader");
        }
        let (took, most) = (world.now - died, world.setup.timing.election_max * 2);
        assert!(took <= most, "seed {seed}: {took:?}, two election timeouts are {most:?}");
    }
}

/// Case P10. Two of three stand still; one of them goes on and has a majority with the third; then the other
/// one, which may still take itself for the leader.
#[test]
fn pausing_a_majority_of_nodes_in_turn_keeps_all_invariants() {
    for seed in SEEDS {
        let mut setup = three(seed);
        setup.safety = Duration::from_secs(40);
        let turn = setup.timing.election_max * 2;
        let mut world = World::new(setup);
        run(&mut world, turn);
        for pair in 0..12 {
            for (nth, at) in [(1, pair % 3), (2, (pair + 1) % 3)] {
                let lives = world.nodes[at].lives;
                let life = world.nodes[at].life.as_mut().expect("it runs");
                assert!(life.paused.replace(Vec::new()).is_none(), "seed {seed}: it stands still already");
                world.after(turn * nth, Event::Resume(at, lives));
            }
            run_for(&mut world, turn * 2 + turn / 4);
        }
        let (elections, done) = (world.watch.elections, world.done);
        assert!(elections >= 5 && done >= 50, "seed {seed}: {elections} elections, {done} calls");
        world.to_the_end();
    }
}

/// The follower's replica waits for a sync while its network still responds. Once its inbox is full, every request is refused
/// as busy.
#[test]
fn clients_fail_over_from_a_follower_whose_disk_hangs() {
    for seed in SEEDS {
        let mut setup = Setup { safety: LONG, dozes: true, syncs: vec![millis(1) / 5; 3], ..three(seed) };
        (setup.inbox.clients, setup.load.clients, setup.load.filler) = (1, 12, 0);
        // A connection that breaks, or a session that is opened, leads away by itself.
        (setup.net.broken, setup.recipes) = (0, false);
        let mut world = World::new(setup);
        run(&mut world, Duration::from_secs(5));
        let leader = world.leader().expect("a leader");
        let follower = usize::from(leader == 0);
        world.nodes[follower].slowness = 1_000_000;
        step_until(&mut world, |world| {
            world.nodes[follower].life.as_ref().is_some_and(|life| life.waits_for_disk)
        });
        world.setup.load.reads = 1_000;
        // New clerks begin anywhere. Few may happen to choose that follower, so they begin twice.
        for _ in 0..2 {
            (0..30).for_each(|_| world.restart_client());
            let late = world.now + Duration::from_secs(3);
            run(&mut world, late + Duration::from_secs(4));
            assert!(world.last_done.iter().all(|done| *done > late), "seed {seed}: {:?}", world.last_done);
        }
        assert!(world.trace.marks.contains_key("a clerk left a server that stayed busy"), "seed {seed}");
    }
}

/// Case P16. Each restarted node returns before the next one stops.
#[test]
fn a_rolling_restart_fails_no_call() {
    for seed in SEEDS {
        let mut world = open_ended(seed);
        run(&mut world, Duration::from_secs(2));
        for round in 0..12 {
            let (at, done) = (round % 3, world.done);
            world.crash(at, Crash::Kill);
            world.after(millis(100), Event::Start(at));
            let most = world.now + Duration::from_secs(10);
            while world.done < done + 20 && world.now < most {
                run_for(&mut world, millis(100));
            }
            assert!(world.done >= done + 20, "seed {seed}, round {round}: {} calls since", world.done - done);
            run_for(&mut world, millis(1_000));
        }
        let failed = world.history.iter().filter(|call| call.end == End::NotDone).count();
        assert_eq!(failed, 0, "seed {seed}: calls that failed for good");
        assert_eq!(world.trace.marks.get("a call ended as unknown"), None, "seed {seed}");
        assert_eq!(world.trace.marks["a node was killed"], 12);
    }
}

/// As above, with a graceful stop of the leader each time. It transfers leadership first, so no client waits for an election
/// timeout.
#[test]
fn a_graceful_stop_of_the_leader_costs_no_election_timeout() {
    for seed in SEEDS {
        let mut setup = Setup { safety: LONG, ..three(seed) };
        (setup.net.uneven, setup.net.broken) = (false, 0);
        let mut world = World::new(setup);
        run(&mut world, Duration::from_secs(2));
        let begun = world.now;
        for round in 0..12 {
            let (leader, term) = (world.leader().expect("a leader"), world.watch.max_term);
            let asked = world.now;
            world.push(leader, Input::Leave);
            step_until(&mut world, |world| world.leader().is_some_and(|next| next != leader));
            let took = world.now - asked;
            assert!(took < millis(50), "seed {seed}, round {round}: {took:?} without a leader");
            run_for(&mut world, millis(1_500));
            assert_eq!(world.watch.max_term, term.next(), "seed {seed}, round {round}: one election");
        }
        let calls = world.history.iter().filter(|call| call.invoked >= begun);
        let longest = calls.filter_map(|call| Some(call.returned? - call.invoked)).max();
        assert!(longest < Some(millis(150)), "seed {seed}: a call took {longest:?}");
        assert_eq!(world.trace.marks["a leader asked a follower to take over"], 12, "seed {seed}");
    }
}

/// Calls within ten seconds, the disk of one follower being so many times as slow.
fn calls_with_a_follower(seed: u64, slowness: u32) -> u64 {
    let mut setup = three(seed);
    setup.safety = LONG;
    (setup.max_raft_state, setup.load.filler) = (None, 0);
    let mut world = World::new(setup);
    run(&mut world, Duration::from_secs(3));
    let leads = |node: &raftmap_sim::node::Node| {
        node.life.as_ref().is_some_and(|life| life.replica.soft_state().role == RoleKind::Leader)
    };
    let leader = world.nodes.iter().position(leads).expect("a leader");
    world.nodes[(leader + 1) % 3].slowness = slowness;
    let done = world.done;
    run(&mut world, Duration::from_secs(13));
    assert!(leads(&world.nodes[leader]), "seed {seed}: it leads no more");
    world.done - done
}

/// Case D33. The leader and the other follower are a majority, so no commit waits for the slow follower.
#[test]
fn a_follower_with_a_slow_disk_does_not_slow_commits() {
    for seed in SEEDS {
        let (quick, slow) = (calls_with_a_follower(seed, 1), calls_with_a_follower(seed, 1_000));
        assert!(quick >= 300 && slow >= quick * 9 / 10, "seed {seed}: {slow} calls, {quick} without it");
    }
}

/// Case N4. Messages take long, overtake each other, and every second are slower or faster on the whole.
#[test]
fn delays_below_the_election_timeout_do_not_depose_the_leader() {
    for seed in SEEDS {
        let mut setup = three(seed);
        (setup.net.delay, setup.net.jitter) = (millis(20), millis(60));
        setup.safety = LONG;
        let mut net = setup.net.clone();
        let mut world = World::new(setup);
        run(&mut world, Duration::from_secs(5));
        let (first, done) = (world.watch.max_term, world.done);
        for second in 6..36 {
            net.delay = millis(20 + 30 * (second % 4));
            world.links.become_like(net.clone());
            run(&mut world, Duration::from_secs(second));
        }
        assert_eq!(world.watch.max_term, first, "seed {seed}: an election happened");
        assert!(world.done >= done + 50, "seed {seed}: {} calls", world.done - done);
    }
}

/// Case N9. Each partition begins before or just after the previous one has healed. The world bounds the terms for each, and at
/// its end every client must be served.
#[test]
fn a_flapping_partition_causes_a_bounded_number_of_terms_and_heals() {
    let flapping = |seed| {
        let mut setup = three(seed);
        setup.faults = Faults { every: Some(millis(400)), partition: true, ..Faults::none() };
        setup.load.deadline = Duration::from_secs(2);
        setup.safety = Duration::from_secs(20);
        setup
    };
    let tally = seeds("a_flapping_partition_causes_a_bounded_number_of_terms_and_heals", 6, flapping);
    tally.print();
    assert!(tally.marks["the network was cut"] >= 50 * tally.worlds, "{:?}", tally.marks);
}

/// Case N9, for one follower: with pre-vote, its returns raise no term, however long it was away.
#[test]
fn a_flapping_follower_does_not_depose_the_leader() {
    for seed in SEEDS {
        let mut world = open_ended(seed);
        run(&mut world, Duration::from_secs(3));
        let leader = world.leader().expect("a leader");
        let away = (leader + 1) % 3;
        let (first, done) = (world.watch.max_term, world.done);
        for round in 0..16 {
            world
                .links
                .cut_only((0..3).filter(|at| *at != away).flat_map(|at| BOTH_WAYS(at, away)).collect());
            run_for(&mut world, millis([100, 400, 1_000, 4_000][round % 4]));
            world.links.heal();
            run_for(&mut world, millis([50, 300, 1_000][round % 3]));
        }
        assert_eq!(world.watch.max_term, first, "seed {seed}: the leader was disturbed");
        assert!(world.done >= done + 150, "seed {seed}: {} calls", world.done - done);
    }
}

const BOTH_WAYS: fn(usize, usize) -> [(NetEnd, NetEnd); 2] =
    |a, b| [(NetEnd::Node(a), NetEnd::Node(b)), (NetEnd::Node(b), NetEnd::Node(a))];

/// A node's Raft status.
fn raft(world: &World, at: usize) -> Status {
    world.nodes[at].life.as_ref().expect("it runs").replica.raft().status()
}

/// Cuts a follower off, and returns the leader and that follower.
fn isolate_a_follower(world: &mut World) -> (usize, usize) {
    let leader = world.leader().expect("a leader");
    let away = (leader + 1) % 3;
    world.links.cut_only((0..3).filter(|at| *at != away).flat_map(|at| BOTH_WAYS(at, away)).collect());
    (leader, away)
}

/// Case N7. The leader and a follower are cut off from each other, and the third node reaches both. There is no election, and
/// calls continue.
#[test]
fn a_follower_cut_off_only_from_the_leader_does_not_depose_the_leader() {
    for seed in SEEDS {
        let mut world = open_ended(seed);
        run(&mut world, Duration::from_secs(3));
        let leader = world.leader().expect("a leader");
        world.links.cut_only(BOTH_WAYS(leader, (leader + 1) % 3).into());
        let (first, done) = (world.watch.max_term, world.done);
        run(&mut world, Duration::from_secs(23));
        assert_eq!(world.watch.max_term, first, "seed {seed}: the leader was disturbed");
        assert!(world.done >= done + 300, "seed {seed}: {} calls", world.done - done);
    }
}

/// Case S7. Each write triggers a snapshot that compacts the whole log, and then writes stop. A follower that was away finds no
/// entry at all, and still catches up.
#[test]
fn a_follower_behind_a_fully_compacted_log_gets_a_snapshot() {
    for seed in SEEDS {
        let mut setup = three(seed);
        (setup.max_raft_state, setup.load.clients, setup.load.reads) = (Some(1_000), 1, 0);
        setup.sizes.tail_bytes = 0;
        setup.safety = LONG;
        let mut world = World::new(setup);
        run(&mut world, Duration::from_secs(3));
        let (leader, away) = isolate_a_follower(&mut world);
        run(&mut world, Duration::from_secs(5));
        world.clients[0].stopped = true;
        // One large write at a time, until the last has left the log empty.
        let mut until = world.now;
        while raft(&world, leader).snapshot < raft(&world, leader).last.index {
            assert!(until < Duration::from_secs(60), "seed {seed}: the log is never empty");
            world.call(0, "large", What::Put { value: "v".repeat(1_500) });
            until += Duration::from_secs(1);
            run(&mut world, until);
        }
        world.links.heal();
        let last = raft(&world, leader).last.index;
        run(&mut world, until + Duration::from_secs(10));
        assert_eq!(raft(&world, leader).last.index, last, "seed {seed}: something was written");
        assert_eq!(raft(&world, away).applied, last, "seed {seed}: it never catches up");
    }
}

/// A follower is away for five seconds, and then has fifteen to catch up while clients go on writing. Returns
/// the world, the leader and the follower.
fn away_and_back(setup: Setup) -> (World, usize, usize) {
    let mut world = World::new(Setup { safety: LONG, ..setup });
    run(&mut world, Duration::from_secs(3));
    let (leader, away) = isolate_a_follower(&mut world);
    run_for(&mut world, Duration::from_secs(5));
    world.links.heal();
    // Bulk transfers to it are slow.
    world.links.worsen(
        NetEnd::Node(leader),
        NetEnd::Node(away),
        Bad { slower: millis(50), ..Bad::default() },
    );
    let before = raft(&world, leader);
    run_for(&mut world, Duration::from_secs(15));
    let after = raft(&world, leader);
    assert_eq!((after.role, after.term), (before.role, before.term), "another leads, or again");
    assert!(after.committed.0 > before.committed.0 + 100, "from {} to {}", before.committed, after.committed);
    (world, leader, away)
}

/// The number of entries that a follower lacks.
fn lag(world: &World, leader: usize, follower: usize) -> u64 {
    raft(world, leader).committed.0.saturating_sub(raft(world, follower).applied.0)
}

/// The map is many times as large as the log's bound, so the log is compacted repeatedly during the transfer.
#[test]
fn a_large_snapshot_is_sent_only_once_while_writes_continue() {
    for seed in SEEDS {
        let mut setup = three(seed);
        (setup.max_raft_state, setup.sizes.tail_bytes) = (Some(8_000), 0);
        (setup.load.filler, setup.load.keys, setup.load.reads) = (4_000, 200, 0);
        setup.load.think = millis(200);
        let (world, leader, away) = away_and_back(setup);
        assert!(lag(&world, leader, away) < 20, "seed {seed}: {} entries behind", lag(&world, leader, away));
        assert_eq!(world.transfers_begun, 1, "seed {seed}");
    }
}

/// Each read of the leader's disk takes longer than an election timeout.
#[test]
fn slow_log_reads_for_a_lagging_follower_do_not_slow_commits() {
    for seed in SEEDS {
        let mut setup = three(seed);
        (setup.max_raft_state, setup.sizes.tail_bytes, setup.reads) = (None, 0, 400);
        (setup.sizes.append_bytes, setup.sizes.append_entries) = (100_000, 64);
        // Segments are full, and their entries off the heap, before it is back.
        (setup.sizes.log.segment_bytes, setup.load.filler, setup.load.reads) = (32_768, 4_000, 0);
        let (world, leader, away) = away_and_back(setup);
        assert!(lag(&world, leader, away) < 100, "seed {seed}: {} entries behind", lag(&world, leader, away));
        assert!(world.trace.marks.contains_key("entries were read back from a segment"), "seed {seed}");
    }
}

/// Case S3. A leader whose disk hangs makes way while it sends a snapshot, and goes on sending; the next one
/// sends its own to the same follower.
#[test]
fn a_snapshot_transfer_that_overlaps_a_leader_change_keeps_all_invariants() {
    const MARK: &str = "a snapshot went on arriving when another leader was elected";
    for seed in SEEDS {
        let mut setup = three(seed);
        (setup.max_raft_state, setup.sizes.tail_bytes, setup.safety) =
            (Some(1_000), 0, Duration::from_secs(20));
        (setup.load.filler, setup.load.keys) = (4_000, 20);
        let mut world = World::new(setup);
        run(&mut world, Duration::from_secs(3));
        let (leader, away) = isolate_a_follower(&mut world);
        run_for(&mut world, Duration::from_secs(3));
        world.links.heal();
        // Piece by piece, each a while after the other.
        let slower = Bad { slower: millis(300), ..Bad::default() };
        world.links.worsen(NetEnd::Node(leader), NetEnd::Node(away), slower);
        step_until(&mut world, |world| !world.transfers.is_empty());
        world.nodes[leader].slowness = 3_000;
        let by_another = |ends: [usize; 2]| ends[0] != leader && ends[1] == away;
        step_until(&mut world, |world| world.transfers.values().any(|transfer| by_another(transfer.ends())));
        step_until(&mut world, |world| world.trace.marks.contains_key(MARK));
        world.nodes[leader].slowness = 1;
        world.to_the_end();
    }
}

/// Case N17. A leader that has sent a follower almost nothing in its term gets an acknowledgement of its whole log: a reply to
/// its previous process, which had another log. That must commit nothing, because the entries are on one disk.
#[test]
fn an_acknowledgement_of_unsent_entries_commits_nothing() {
    for seed in SEEDS {
        let mut setup = three(seed);
        setup.safety = Duration::from_secs(6);
        let mut world = World::new(setup);
        let away = 2;
        let apart: Vec<_> = (0..2).flat_map(|at| BOTH_WAYS(at, away)).collect();
        world.links.cut_only(apart.iter().copied().collect());
        run(&mut world, Duration::from_secs(3));
        let leader = world.leader().expect("a leader");
        world.links.cut_only(apart.into_iter().chain(BOTH_WAYS(0, 1)).collect());
        run(&mut world, Duration::from_secs(3) + millis(150));
        let Status { term, last, committed, .. } = raft(&world, leader);
        assert!(last.index > committed, "seed {seed}: nothing waits for a majority");
        let body = Body::AppendReply(AppendOutcome::Accepted { matched: last.index, full: false });
        let bytes = peer::encode(&Message { term, body }).unwrap().unwrap();
        let disk = world.nodes[away].incarnation().disk;
        world.after(millis(1), Event::Peer { from: away, life: 0, disk, to: leader, bytes });
        run(&mut world, Duration::from_secs(3) + millis(160));
        assert_eq!(raft(&world, leader).committed, committed, "seed {seed}: committed on one disk of three");
        assert_eq!(raft(&world, leader).term, term, "seed {seed}: it was heard by another leader");
        world.links.heal();
        world.to_the_end();
    }
}

/// One sync writes a leader's entry to a follower's disk, followed by the next leader's replacement. The first leader is
/// paused, still considers itself leader, and only then gets the follower's acknowledgement. That was true when it was sent,
/// but commits nothing: the members that had the entry did not vote for the next leader.
#[test]
fn a_late_acknowledgement_of_a_replaced_entry_commits_nothing() {
    for seed in SEEDS {
        let mut setup = quiet(seed, 5);
        (setup.safety, setup.load.clients) = (Duration::from_secs(15), 2);
        let mut world = World::new(setup);
        run(&mut world, Duration::from_secs(3));
        world.clients.iter_mut().for_each(|client| client.stopped = true);
        run_for(&mut world, millis(500));
        let leader = world.leader().expect("a leader");
        let follower = (leader + 1) % 5;

        // The follower's disk is busy while the others elect.
        world.nodes[follower].slowness = 2_000;
        world.call(0, "busy", What::Put { value: "v".into() });
        step_until(&mut world, |world| {
            world.nodes[follower].life.as_ref().is_some_and(|life| life.writer.is_syncing())
        });
        run_for(&mut world, millis(50));
        world.nodes[follower].slowness = 1;
        let others = (0..5).filter(|at| ![leader, follower].contains(at));
        world.links.cut_only(others.flat_map(|at| BOTH_WAYS(at, leader)).collect());
        world.call(1, "replaced", What::Put { value: "v".into() });
        let holds = |world: &World| world.nodes[follower].shadow.log.last() > raft(world, leader).committed;
        step_until(&mut world, holds);
        let Status { term, last, .. } = raft(&world, leader);
        let lives = world.nodes[leader].lives;
        world.nodes[leader].life.as_mut().expect("it runs").paused = Some(Vec::new());
        // The acknowledgement is to arrive when the first leader goes on.
        let slower = Bad { slower: millis(40), ..Bad::default() };
        world.links.worsen(NetEnd::Node(follower), NetEnd::Node(leader), slower);

        let terms = |world: &World| {
            let shadow = &world.nodes[follower].shadow;
            [&shadow.log, &shadow.durable].map(|log| log.term_at(last.index))
        };
        assert_eq!(terms(&world), [Some(term), None], "seed {seed}: written, and not synced");
        step_until(&mut world, |world| terms(world)[1].is_some());
        assert!(terms(&world)[1] > Some(term), "seed {seed}: the first leader's entry was synced alone");
        world.after(millis(20), Event::Resume(leader, lives));
        let acknowledged = |world: &World| {
            let Status { peers, .. } = raft(world, leader);
            peers.iter().any(|peer| peer.id.0 == follower as u64 + 1 && peer.matched >= last.index)
        };
        step_until(&mut world, acknowledged);
        assert!(raft(&world, leader).committed < last.index, "seed {seed}: committed on two disks of five");
        world.links.heal();
        world.to_the_end();
    }
}

/// Case P15. A follower crashes repeatedly, just after its start or when it could have requested votes.
#[test]
fn a_crash_looping_follower_does_not_depose_the_leader() {
    const DEATHS: u64 = 50;
    for seed in SEEDS {
        let mut world = open_ended(seed);
        run(&mut world, Duration::from_secs(3));
        let leader = world.leader().expect("a leader");
        let (follower, victim) = ((leader + 1) % 3, (leader + 2) % 3);
        let terms = |world: &World| [leader, follower].map(|at| raft(world, at).term);
        let (begin, first) = (world.done, terms(&world));
        let down = millis(50);
        let lives = (0..DEATHS).map(|death| millis(1 + 100 * (death % 8)));
        let span: Duration = lives.clone().map(|life| down + life).sum();
        run_for(&mut world, span);
        let before = world.done - begin;
        for life in lives {
            let crash = world.draw_crash();
            world.crash(victim, crash);
            world.after(down, Event::Start(victim));
            run_for(&mut world, down + life);
            assert!(world.nodes[victim].life.is_some(), "seed {seed}: it has not started");
            assert_eq!(terms(&world), first, "seed {seed}: another term");
        }
        let during = world.done - begin - before;
        assert_eq!(world.nodes[victim].lives, DEATHS + 1, "seed {seed}: starts");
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
        let mut world = open_ended(seed);
        let soon = world.setup.timing.election_max * 4;
        run(&mut world, Duration::from_secs(3));
        let leader = world.leader().expect("a leader");
        let first = world.watch.max_term;
        let others = [1, 2].map(|steps| (leader + steps) % 3);
        world.links.cut_only(others.map(|at| (NetEnd::Node(at), NetEnd::Node(leader))).into());
        run(&mut world, Duration::from_secs(3) + soon);
        assert_ne!(raft(&world, leader).role, RoleKind::Leader, "seed {seed}: the deaf node still leads");
        let next = world.leader();
        assert!(next.is_some(), "seed {seed}: no other node leads");
        let (second, done) = (world.watch.max_term, world.done);
        assert!(second.0 <= first.0 + 2, "seed {seed}: term {second} after {first}");
        run(&mut world, Duration::from_secs(23));
        assert!(world.done >= done + 300, "seed {seed}: {} calls", world.done - done);
        world.links.heal();
        run(&mut world, Duration::from_secs(28));
        assert_eq!((world.watch.max_term, world.leader()), (second, next), "seed {seed}: it was disturbed");
        assert_eq!(raft(&world, leader).term, second, "seed {seed}: it does not follow");
    }
}

/// Among crashes and cuts. At the end all hold the same map, and all but the learner vote.
#[test]
fn a_learner_joins_and_a_removed_member_comes_back_once_it_is_allowed() {
    for seed in 0..4 {
        let mut setup = Setup { speaks: Speaks::Second, safety: Duration::from_secs(60), ..three(seed) };
        let every = Some(millis(1_500));
        setup.faults =
            Faults { every, kill: true, power: true, partition: true, pause: true, ..Faults::none() };
        let mut world = World::new(setup);
        let wait = |world: &mut World, comes: &dyn Fn(&World) -> bool| {
            while !comes(world) {
                assert!(world.step(LONG), "seed {seed}: it does not come to that");
            }
        };
        let (third, empty) = (NodeId(3), || ModelFs::new(seed));
        world.install(NodeId(4), empty(), WantedRole::Copy);
        world.want(AdminRequest::Remove(third));
        wait(&mut world, &|world| world.admin_requests.are_granted());
        world.retire(2);
        let refused = world.install(third, empty(), WantedRole::Vote { replacing: None });
        wait(&mut world, &|world| world.nodes[refused].is_out);
        world.want(AdminRequest::Allow(third));
        wait(&mut world, &|world| world.admin_requests.are_granted());
        world.live();
        let configuration = world.watch.configuration().expect("a configuration");
        let voters: Vec<u64> = configuration.voters().map(|incarnation| incarnation.id.0).collect();
        assert_eq!((voters, configuration.members.len()), (vec![1, 2, 3], 4), "seed {seed}");
        world.to_the_end();
    }
}

/// A learner first, whom the sole voter tells of commits, and crashes. With three voters the founder is paused while it leads.
#[test]
fn a_sole_voter_serves_local_reads_until_the_cluster_has_grown_to_three() {
    for seed in 0..4 {
        let mut world = World::new(Setup { speaks: Speaks::Second, safety: LONG, ..quiet(seed, 1) });
        let lends =
            |world: &World| world.nodes[0].life.as_ref().is_some_and(|life| life.lends_newest.is_some());
        step_until(&mut world, lends);
        world.install(NodeId(4), ModelFs::new(seed), WantedRole::Copy);
        step_until(&mut world, |world| world.watch.configuration().is_some_and(|all| all.members.len() == 2));
        for _ in 0..3 {
            run_for(&mut world, Duration::from_secs(1));
            step_until(&mut world, lends);
            world.die(0);
            step_until(&mut world, lends);
        }
        for id in [2, 3] {
            world.install(NodeId(id), ModelFs::new(seed + id), WantedRole::Vote { replacing: None });
        }
        let has_grown = |all: &Configuration| all.voters().count() == 3 && !all.is_joint();
        step_until(&mut world, |world| world.watch.configuration().is_some_and(|all| has_grown(all)));
        assert!(!lends(&world), "seed {seed}");
        let (lives, done) = (world.nodes[0].lives, world.done);
        world.nodes[0].life.as_mut().expect("it runs").paused = Some(Vec::new());
        world.after(Duration::from_secs(4), Event::Resume(0, lives));
        run_for(&mut world, Duration::from_secs(6));
        assert!(world.leader() != Some(0) && world.done > done + 20, "seed {seed}");
    }
}

/// The only founder leads until it is gone, so no redirect ever names the two that came later.
#[test]
fn clients_that_refresh_the_member_list_survive_the_loss_of_their_only_seed_server() {
    let calls_after_its_end = |keeps_up| {
        let mut setup = Setup { speaks: Speaks::Second, safety: LONG, ..quiet(0, 1) };
        setup.load.keeps_up = keeps_up;
        let mut world = World::new(setup);
        run_for(&mut world, Duration::from_secs(2));
        (0..2).for_each(|_| world.add(WantedRole::Vote { replacing: None }));
        step_until(&mut world, |world| world.members_have_settled().is_ok());
        run_for(&mut world, Duration::from_secs(6));
        world.retire(0);
        run_for(&mut world, Duration::from_secs(1));
        let done = world.done;
        run_for(&mut world, Duration::from_secs(3));
        world.done - done
    };
    assert_eq!(calls_after_its_end(false), 0);
    assert!(calls_after_its_end(true) >= 20);
}

/// The leader reads a long log back from a slow disk, one entry at a time. A world waits for as long as the follower gains.
#[test]
fn a_membership_change_waits_for_a_member_that_catches_up_slowly() {
    let mut setup = Setup { safety: Duration::from_secs(25), recipes: false, rebound: false, ..three(0) };
    (setup.max_raft_state, setup.sizes.tail_bytes, setup.reads) = (None, 0, 300);
    (setup.sizes.append_entries, setup.sizes.append_bytes) = (1, 200);
    (setup.sizes.log.segment_bytes, setup.load.filler, setup.load.reads) = (32_768, 1_000, 0);
    let mut world = World::new(setup);
    run(&mut world, Duration::from_secs(3));
    isolate_a_follower(&mut world);
    let report = world.to_the_end();
    assert!(report.time > 22 * PATIENCE, "it had caught up after {:?} already", report.time);
}

/// The Raft core has taken the snapshot, and the node stops before its map does.
#[test]
fn a_snapshot_that_arrives_together_with_a_failed_sync_stops_the_node_cleanly() {
    let mut setup = Setup { safety: Duration::from_secs(10), ..three(0) };
    (setup.max_raft_state, setup.sizes.tail_bytes) = (Some(1_000), 0);
    let mut world = World::new(setup);
    run(&mut world, Duration::from_secs(3));
    let (_, away) = isolate_a_follower(&mut world);
    run_for(&mut world, Duration::from_secs(3));
    world.links.heal();
    world.trace.marks.clear();
    step_until(&mut world, |world| world.trace.marks.contains_key("a snapshot was delivered"));
    let before = raft(&world, away);
    assert!(before.last.index < raft(&world, (away + 1) % 3).snapshot, "the snapshot has left the inbox");
    world.excuse(away);
    world.push(away, Input::Failed(StopReason::Storage("a sync failed".into())));
    assert_eq!(world.to_the_end().marks["a node stopped by itself"], 1);
}

/// As in the real transport. On a full disk two starts have one boot counter, and the late call would pass for a copy's.
#[test]
fn a_late_startup_check_from_a_dead_process_is_not_mistaken_for_a_copied_directory() {
    let mut world = World::new(Setup { speaks: Speaks::Second, safety: LONG, ..three(0) });
    run(&mut world, Duration::from_secs(2));
    let (dead, disk) = (world.nodes[1].lives, world.nodes[1].incarnation().disk);
    world.crash(1, Crash::Kill);
    world.after(millis(100), Event::Start(1));
    step_until(&mut world, |world| world.has_met_since(0, 1, dead));
    let (term, body) = (raft(&world, 0).term, Body::Call { start: Start { count: 1, mark: 0 } });
    let call = peer::encode(&Message { term, body }).unwrap().unwrap();
    let inputs = |world: &World| world.nodes[0].life.as_ref().expect("it runs").inbox.drain().unwrap().len();
    inputs(&world);
    for (life, delivered) in [(dead, 0), (world.nodes[1].lives, 1)] {
        world.heard(1, life, disk, 0, &call);
        assert_eq!(inputs(&world), delivered, "a call of process {life}");
    }
}

/// The second machine then loses its disk as the faults end. It is the only one of its id, so the world must keep it.
#[test]
fn a_second_machine_with_a_members_id_joins_once_the_first_is_replaced() {
    let mut world = World::new(Setup { speaks: Speaks::Second, safety: LONG, ..three(0) });
    let wait = |world: &mut World, comes: &dyn Fn(&World) -> bool| {
        while !comes(world) {
            assert!(world.step(Duration::from_secs(100)), "{:?}", world.watch.configuration());
        }
    };
    wait(&mut world, &|world| world.members_have_settled().is_ok());
    let second = world.install(NodeId(3), ModelFs::new(0), WantedRole::Vote { replacing: None });
    world.nodes[second].is_double = true;
    run_for(&mut world, Duration::from_secs(2));
    assert!(world.nodes[second].life.is_some() && raft(&world, second).applied.0 == 0, "it waits");
    world.add(WantedRole::Vote { replacing: Some(NodeId(3)) });
    let votes = |world: &World| {
        let own = world.nodes[second].incarnation();
        let configuration = world.watch.configuration().expect("a configuration");
        !configuration.is_joint() && configuration.voters().any(|voter| voter == own)
    };
    wait(&mut world, &votes);
    world.crash(second, Crash::Kill);
    world.empty(second);
    world.calm_down();
    world.live();
    assert!(votes(&world));
    world.to_the_end();
}

/// No member has a block cache, so every read of a key in a table is a cold one.
#[test]
fn a_leader_whose_cold_read_hangs_keeps_its_term_and_answers_other_calls() {
    let mut setup = Setup { speaks: Speaks::Second, third_from: 0, fourth_from: 0, ..three(0) };
    (setup.tables, setup.max_raft_state) = (Some(JobFaults::default()), Some(16_000));
    (setup.safety, setup.load.keys, setup.load.reads) = (Duration::from_secs(12), 16, 500);
    let (map_bytes, tree_bytes, cache_bytes, block_bytes) = (300, 1_000, 0, 64);
    setup.sizes.tables = TableSizes { map_bytes, tree_bytes, cache_bytes, block_bytes, ..setup.sizes.tables };
    let mut world = World::new(setup);
    world.nodes.iter_mut().for_each(|node| node.table_dice = None);
    run(&mut world, Duration::from_secs(3));
    let leader = world.leader().expect("a leader");
    world.nodes[leader].life.as_mut().expect("it runs").table_jobs.reads_to_hang = 1;
    let hanging = |world: &World| world.nodes[leader].life.as_ref().expect("it runs").table_jobs.hanging();
    step_until(&mut world, |world| hanging(world) == 1);
    let cold_reads = |world: &World| world.trace.marks["a query went to a reader"];
    let (term, done, reads) = (world.watch.max_term, world.done, cold_reads(&world));
    // Longer than a leader bears a disk that hangs.
    run_for(&mut world, Duration::from_secs(6));
    assert_eq!((world.leader(), world.watch.max_term, hanging(&world)), (Some(leader), term, 1));
    let (done, reads) = (world.done - done, cold_reads(&world) - reads);
    assert!(done > 200 && reads > 20, "{done} calls, {reads} cold reads");
    world.end_hanging_reads(leader);
    world.to_the_end();
}
