//! `raftmap init` on real processes: killed, and given nodes that must not become a cluster.

use raftmap::BootstrapState::{AwaitsInit, AwaitsPeers, Initializing};
use support::{ALL, Cluster, Ended, Gate, Running, TIMEOUT, eventually, raftmap};

#[tokio::test(flavor = "multi_thread")]
async fn no_write_is_accepted_before_all_members_vote_and_bootstrap_survives_a_killed_init() {
    let mut cluster = Cluster::joining(3);
    let gate = Gate::before(&mut cluster, 3).await;
    cluster.spawn_each(&ALL);
    let init = cluster.spawn_init(&ALL);
    cluster.wait_state(1, Initializing).await;
    drop(init);
    // Nodes 1 and 2 would be a quorum.
    let id = eventually("node 2 to be added", async || cluster.info(2).await.cluster_id).await;
    cluster.acknowledges_nothing(&[(1, Initializing)], "1500ms").await;
    // The code is 4 if the time runs out before node 1 has answered.
    let unfinished = cluster.init(&ALL, "1s");
    assert!(matches!(unfinished.code, Some(3 | 4)), "{unfinished:?}");
    let status = async || {
        cluster.call_at(&[1], TIMEOUT, &["status"]).text().contains("waits until all initial members vote")
    };
    eventually("the reason in `status`", status).await;

    cluster.kill(1);
    cluster.spawn(1);
    cluster.acknowledges_nothing(&[(1, Initializing)], "1500ms").await;
    gate.open();
    let again = cluster.init(&ALL, TIMEOUT).code(0).json();
    assert!(again["created"] == false && again["cluster_id"] == id.to_string(), "{again}");
    cluster.wait_whole(3).await;
    assert!(cluster.keys(&ALL).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn init_refuses_while_a_listed_node_is_down_has_another_id_or_would_bootstrap_itself() {
    let mut cluster = Cluster::joining(3);
    cluster.spawn_each(&[1, 2]);
    // `init` has heard nodes 1 and 2 when it reports this.
    Running::start(&mut cluster.init_command(&ALL, TIMEOUT)).says("raftmap: node 3 does not answer");
    let late = cluster.init(&ALL, "1s").code(4);
    assert!(late.stderr.contains("no cluster was bootstrapped"), "{late:?}");

    cluster.roads.insert((1, 3), cluster.addresses[&2]);
    let refused = cluster.init(&[1, 3], TIMEOUT).code(1);
    assert!(refused.stderr.contains("node 2 answers at"), "{refused:?}");
    cluster.roads.clear();

    // A client's certificate gives no right to it.
    let mut plain = raftmap(&["init", "--timeout", TIMEOUT, "--identity", "client", "--peers"]);
    plain.arg(format!("1={}", cluster.addresses[&1])).current_dir(&cluster.dir);
    let refused = Ended::of(plain.output().unwrap()).code(1);
    assert!(refused.stderr.contains("operator"), "{refused:?}");

    cluster.founders = ALL.into();
    cluster.spawn(3);
    let refused = cluster.init(&ALL, TIMEOUT).code(1);
    assert!(
        refused.stderr.contains("node 3 bootstraps by its own list of peers: start it with --join"),
        "{refused:?}"
    );
    cluster.acknowledges_nothing(&[(1, AwaitsInit), (2, AwaitsInit), (3, AwaitsPeers)], "1s").await;
}
