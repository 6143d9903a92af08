//! Bounds on time and on elections: restarts, stops, slow disks and slow handshakes.

#[path = "../slow/slow_fs.rs"]
mod slow_fs;

use std::cell::Cell;
use std::pin::pin;
use std::time::{Duration, Instant};

use raftmap::ConnectOptions;
use raftmap::net::relay::{LinkFaults, Relay};
use raftmap::settings::Timing;
use support::{Cluster, DEADLINE, Nodes, TIMING, assert_stays_pending, eventually};

use self::slow_fs::{SlowFs, put_all, start_nodes_on};

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

async fn term(nodes: &Nodes) -> u64 {
    nodes[1].node.node_status().await.unwrap().term.0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_costs_clients_no_election_timeout() {
    let mut nodes = Nodes::start(3).await;
    let (clerk, is_done, first_term) = (nodes.clerk(), Cell::new(false), term(&nodes).await);
    clerk.put("k", "v").await.unwrap();
    let write = async {
        let mut slowest = Duration::ZERO;
        while !is_done.get() {
            let began = Instant::now();
            clerk.put("k", "v").await.unwrap();
            slowest = slowest.max(began.elapsed());
        }
        slowest
    };
    let restart = async {
        let mut stopped_leaders = 0;
        for id in [1, 2, 3, 1, 2, 3] {
            stopped_leaders += u64::from(nodes[id].node.leader() == Some(id));
            nodes.shutdown(id).await;
            nodes.spawn(id).await;
            nodes[id].node.wait_ready(support::DEADLINE).await.unwrap();
        }
        is_done.set(true);
        stopped_leaders
    };
    let (slowest, stopped_leaders) = tokio::join!(write, restart);
    assert_eq!(
        term(&nodes).await - first_term,
        stopped_leaders,
        "elections beside those that a leader asked for"
    );
    assert!(
        stopped_leaders > 0 && slowest < TIMING.election_min,
        "{stopped_leaders} leaders stopped, {slowest:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_majority_calls_end_at_their_deadline_and_a_node_stops_promptly() {
    let mut nodes = Nodes::start(2).await;
    nodes[1].put("k", "v").await.unwrap();
    nodes.crash(2);
    let (hasty, patient, began) = (nodes[1].with_deadline(millis(700)), nodes[1].clone(), Instant::now());
    let (put, get, stale) = tokio::join!(hasty.put("k", "w"), hasty.get("k"), hasty.get_stale("k"));
    assert!(put.is_err() && get.is_err() && stale.is_ok(), "{put:?} {get:?} {stale:?}");
    assert!(began.elapsed() < millis(2_000), "{:?}", began.elapsed());
    let mut late = pin!(patient.put("k", "x"));
    assert_stays_pending(millis(100), &mut late).await;
    let began = Instant::now();
    nodes.shutdown(1).await;
    assert!(began.elapsed() < millis(2_000), "stopped in {:?}", began.elapsed());
}

/// The course's test on real processes. A leader that commits only by heartbeats takes a second for each operation here.
#[tokio::test(flavor = "multi_thread")]
async fn speed_3a_writes_commit_faster_than_the_heartbeat_interval() {
    let cluster =
        Cluster::start(&["--heartbeat", "1s", "--election-min", "4s", "--election-max", "5s"]).await;
    let clerk = cluster.clerk();
    assert_eq!(clerk.get("key").await.unwrap(), None);
    let began = Instant::now();
    for at in 0..1_000 {
        clerk.append("key", ".").await.unwrap();
        assert!(began.elapsed() <= millis(33_300), "{at} operations took {:?}", began.elapsed());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_serves_when_each_sync_takes_longer_than_an_election_timeout() {
    // In a cluster such a disk would be as bad as a stuck one: each sync takes ten election timeouts.
    let timing = Timing { heartbeat: millis(10), election_min: millis(40), election_max: millis(80) };
    let nodes =
        start_nodes_on(&SlowFs { log_sync_delay: millis(400), ..SlowFs::default() }, 1, 1 << 20, timing)
            .await;
    let before = term(&nodes).await;
    for at in 0..3 {
        nodes[1].put("key", vec![at]).await.unwrap();
    }
    assert_eq!(term(&nodes).await, before);
}

/// A segment of 16 MiB is filled in a few syncs, and made in 17, which take longer than an election timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_keeps_leading_while_its_log_waits_for_the_next_segment() {
    let fs = SlowFs { log_sync_delay: millis(5), temp_sync_delay: millis(300), ..SlowFs::default() };
    let timing = Timing { election_min: millis(1_500), election_max: millis(3_000), ..TIMING };
    let nodes = start_nodes_on(&fs, 2, 64 << 20, timing).await;
    let before = term(&nodes).await;
    assert_eq!(put_all(&nodes[nodes.leader().await], 56, 1 << 20).await, 56);
    assert_eq!(term(&nodes).await, before, "a healthy leader made way");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_elects_and_keeps_a_leader_when_each_sync_takes_longer_than_an_election_timeout() {
    let nodes = start_nodes_on(
        &SlowFs { log_sync_delay: millis(300), ..SlowFs::default() },
        3,
        1 << 20,
        Timing::default(),
    )
    .await;
    nodes[1].put("key", "0").await.unwrap();
    let before = term(&nodes).await;
    for _ in 0..5 {
        nodes[1].put("key", "1").await.unwrap();
    }
    assert_eq!(term(&nodes).await, before);
}

/// The first write connects, opens a session and is sent, all within the default deadline.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_write_of_a_client_with_a_round_trip_of_700_ms_succeeds() {
    let nodes = Nodes::start(1).await;
    let relay = Relay::bind(([127, 0, 0, 1], 0).into(), nodes.address(1), 1).await.unwrap();
    let slow = LinkFaults { delay: millis(350), ..LinkFaults::default() };
    relay.set_faults_to_target(slow);
    relay.set_faults_from_target(slow);
    let clerk = raftmap::Clerk::connect(&[relay.address()], &ConnectOptions::default()).unwrap();
    clerk.put("key", "1").await.unwrap();
}

/// The server gives a handshake two seconds, and breaks off the first one. The client gives it longer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_connects_again_after_a_handshake_that_took_too_long() {
    let nodes = Nodes::start(1).await;
    let relay = Relay::bind(([127, 0, 0, 1], 0).into(), nodes.address(1), 1).await.unwrap();
    relay.set_faults_from_target(LinkFaults { delay: millis(1_200), ..LinkFaults::default() });
    let heal = async {
        // Each side hears from the other within the idle timeout, but the handshake would take 2.4 s.
        eventually("the server's answer", async || relay.counts().1.came > 0).await;
        relay.set_faults_to_target(LinkFaults { delay: millis(1_200), ..LinkFaults::default() });
        eventually("a handshake that is broken off", async || nodes[1].node.net_stats().unwrap().refused > 0)
            .await;
        relay.set_faults_from_target(LinkFaults::default());
        relay.set_faults_to_target(LinkFaults::default());
    };
    let options = ConnectOptions::default();
    let (status, ()) = tokio::join!(raftmap::admin::status(relay.address(), &options, DEADLINE), heal);
    assert_eq!(status.unwrap().id.0, 1);
}

/// The other keys must be written within the second that a turn lasts.
#[tokio::test(flavor = "multi_thread")]
async fn a_write_held_back_by_a_turn_does_not_fill_the_request_window_of_its_client() {
    let nodes = Nodes::start(1).await;
    let (map, keys) = (nodes.clerk(), ["hot".into()]);
    map.put("opens", "the session").await.unwrap();
    // On a slow machine the turn may run out first.
    eventually("other keys to be written during a turn", async || {
        let turn = map.wait_for_turn(&keys, &[], Duration::MAX).await.unwrap();
        let mut held = pin!(map.add("hot", 1));
        let others = map.put_many((0..1_500).map(|number| (number.to_string(), "")));
        let are_first = tokio::select! { biased; _ = &mut held => false, others = others => others.is_ok() };
        drop(turn);
        are_first && held.await.is_ok()
    })
    .await;
}
