//! Bounds on time and on elections: members that bootstrap, join or are silent.

use std::fs;
use std::time::{Duration, Instant};

use raftmap::cluster::BootstrapState::Initializing;
use support::{Cluster, Member, Nodes, PeerGate, SHORT_WAITS, THREE_IDS, free_address, pause};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_machine_under_one_id_causes_no_election() {
    let nodes = Nodes::start(3).await;
    nodes[3].add("at level 2", 1).await.unwrap();
    let (mut config, elsewhere) = (nodes.configs[&3].clone(), free_address());
    (config.dir, config.listen) = (nodes.dir.path().join("second"), elsewhere);
    config.peers.insert(3, elsewhere);
    let term = nodes[1].node.node_status().await.unwrap().term;
    let (_second, began) = (Member::start(config).await, Instant::now());
    while began.elapsed() < Duration::from_secs(5) {
        nodes[3].put("writer", "the first").await.unwrap();
        pause(Duration::from_millis(20)).await;
    }
    assert_eq!(nodes[1].node.node_status().await.unwrap().term, term);
}

/// Its command line names no other node, so the others must dial it.
#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_founding_node_is_rebuilt_by_the_members_that_joined_it() {
    let mut cluster = Cluster::prepare(3, &SHORT_WAITS);
    cluster.initial_members = vec![1];
    let line = ["--advertise", &format!("localhost:{}", cluster.addresses[&1].port())];
    cluster.spawn_with(1, &line);
    cluster.bootstrap();
    cluster.spawn_each(&[2, 3]);
    cluster.put(&[1], "before");
    cluster.wait_all_voting(3).await;
    cluster.kill(1);
    fs::remove_dir_all(cluster.node_dir(1)).unwrap();

    cluster.spawn_with(1, &line);
    cluster.put(&[1], "after");
    assert_eq!(cluster.keys(&[2, 3]), ["after", "before"]);
    cluster.wait_all_voting(3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn init_reports_the_reason_for_its_wait_when_it_times_out() {
    let mut cluster = Cluster::prepare_with_join(3);
    let _gate = PeerGate::in_front_of(&mut cluster, 3).await;
    cluster.spawn_each(&[1, 2]);
    let early = cluster.init(&THREE_IDS, "5s").expect_code(4);
    assert!(early.stderr.lines().last().unwrap().contains("node 3 does not answer"), "{early:?}");
    cluster.spawn(3);
    let _first = cluster.spawn_init(&THREE_IDS);
    cluster.wait_state(1, Initializing).await;
    let unfinished = cluster.init(&THREE_IDS, "3s").expect_code(3);
    assert!(unfinished.stderr.contains("does not serve yet"), "{unfinished:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leadership_transfer_to_a_silent_voter_reports_the_reason_when_it_times_out() {
    let mut cluster = Cluster::start_with_peers().await;
    cluster.kill(3);
    cluster.addresses.remove(&3);
    cluster.put(&[1, 2], "with a leader");
    // The leader counts a member as silent after an election timeout.
    pause(Duration::from_secs(2)).await;
    let output = cluster.call_as_operator(&["member", "lead", "3", "--timeout", "4s"]).expect_code(3).stderr;
    assert!(output.contains("the outcome is unknown: waiting for node 3 to answer"), "{output}");
}
