//! A client's writes with election timeouts of 50 to 100 ms: how soon a dead leader's successor acknowledges a write, and that
//! the client stays with a slow leader.

use std::time::Duration;

use raftmap::settings::Timing;

use raftmap_sim::history::{RecordedCallKind, RecordedOutcome};
use raftmap_sim::lifecycle::Crash;
use raftmap_sim::net::{LinkDegradation, LinkEnd};
use raftmap_sim::setup::Setup;
use raftmap_sim::speed;
use raftmap_sim::world::World;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Three members and an idle client that has written to their leader.
fn cluster_with_idle_client(seed: u64) -> World {
    let timing = Timing { heartbeat: ms(10), election_min: ms(50), election_max: ms(100) };
    let mut setup = Setup { timing, ..speed::benchmark_setup(10_000 + seed, ms(3_600_000)) };
    (setup.load.clients, setup.load.pipeline) = (1, 0);
    let mut world = World::new(setup);
    world.clients[0].stopped = true;
    while world.step_until(ms(1_000 + seed)) {}
    put_until_acknowledged(&mut world, |_| ());
    world
}

/// One put, until it is acknowledged.
fn put_until_acknowledged(world: &mut World, mut after_each_event: impl FnMut(&World)) {
    let (call, until) = (
        world.issue_scripted_call(0, "reg-0", RecordedCallKind::Put { value: "v".into() }),
        world.now + ms(5_000),
    );
    while !matches!(world.history[call].outcome, RecordedOutcome::Written { .. }) {
        assert!(world.step_until(until), "the put has no end");
        after_each_event(world);
    }
}

fn term(world: &World, node_index: usize) -> u64 {
    world.nodes[node_index].process.as_ref().unwrap().replica.soft_state().term.0
}

/// A split vote costs another election timeout, which no client can help.
#[test]
fn a_write_is_acknowledged_within_150_ms_of_the_leader_s_death() {
    let mut times = Vec::new();
    for seed in 0..40 {
        let mut world = cluster_with_idle_client(seed);
        let (leader, killed) = (world.leader().unwrap(), world.now);
        let before = term(&world, leader);
        // As after `kill -9`, the client gets no notification.
        world.connections.open.retain(|_, connection| connection.node != leader);
        let cut = [(LinkEnd::Client(0), LinkEnd::Node(leader))];
        world.links.set_cut_links(cut.into());
        world.crash(leader, Crash::Kill);
        let mut elected = None;
        put_until_acknowledged(&mut world, |world| elected = elected.or(world.leader().map(|_| world.now)));
        let (took, lag) = (world.now - killed, world.now - elected.unwrap());
        let is_split = term(&world, world.leader().unwrap()) > before + 1;
        assert!(lag <= ms(20), "seed {seed}: acknowledged {lag:?} after the election");
        assert!(took <= ms(150) || is_split, "seed {seed}: {took:?}");
        times.push(took);
    }
    times.sort();
    assert!(times[times.len() * 3 / 4] <= ms(120), "{times:?}");
}

/// Each write takes so long that the client searches.
#[test]
fn a_leader_behind_a_slow_link_or_slow_disks_receives_each_write_once() {
    for (seed, sync, slower) in [(0, ms(1), ms(200)), (1, ms(25), ms(20)), (2, ms(25), ms(200))] {
        let mut world = cluster_with_idle_client(seed);
        let leader = world.leader().unwrap();
        let last_index = |world: &World| {
            world.nodes[leader].process.as_ref().unwrap().replica.raft().status().last.index.0
        };
        let (before, entries) = (term(&world, leader), last_index(&world));
        world.nodes.iter_mut().for_each(|node| node.sync_duration = sync);
        world.links.degrade_link(
            LinkEnd::Client(0),
            LinkEnd::Node(leader),
            LinkDegradation { extra_delay: slower, loss: 0, duplicated: 0 },
        );
        (0..10).for_each(|_| put_until_acknowledged(&mut world, |_| ()));
        assert_eq!(world.connections.open.len(), 3, "seed {seed}: there was no search");
        let left = ["a clerk found the successor of a silent leader", "a clerk left a silent server"];
        assert_eq!(left.map(|mark| world.trace.marks.get(mark)), [None; 2], "seed {seed}");
        assert_eq!((term(&world, leader), last_index(&world) - entries), (before, 10), "seed {seed}");
    }
}
