//! `raftmap init` on real processes: killed, and given nodes that must not become a cluster.

use raftmap::cluster::BootstrapState::{AwaitsInit, Initializing};
use support::{
    Cluster, CommandOutput, PeerGate, RunningProcess, THREE_IDS, TIMEOUT, eventually, raftmap_command,
};

#[tokio::test(flavor = "multi_thread")]
async fn no_write_is_accepted_before_all_members_vote_and_bootstrap_survives_a_killed_init() {
    let mut cluster = Cluster::prepare_with_join(3);
    let gate = PeerGate::in_front_of(&mut cluster, 3).await;
    cluster.spawn_each(&THREE_IDS);
    let init = cluster.spawn_init(&THREE_IDS);
    cluster.wait_state(1, Initializing).await;
    drop(init);
    // Nodes 1 and 2 would be a quorum.
    let id = eventually("node 2 to be added", async || cluster.cluster_info(2).await.cluster_id).await;
    cluster.assert_no_write_is_acknowledged(&[(1, Initializing)], "1500ms").await;
    // The code is 4 if the time runs out before node 1 has answered.
    let unfinished = cluster.init(&THREE_IDS, "1s");
    assert!(matches!(unfinished.code, Some(3 | 4)), "{unfinished:?}");
    let status = async || {
        cluster
            .call_at(&[1], TIMEOUT, &["status"])
            .stdout_text()
            .contains("waits until all initial members vote")
    };
    eventually("the reason in `status`", status).await;

    cluster.kill(1);
    cluster.spawn(1);
    cluster.assert_no_write_is_acknowledged(&[(1, Initializing)], "1500ms").await;
    gate.open();
    let again = cluster.init(&THREE_IDS, TIMEOUT).expect_code(0).json();
    assert!(again["created"] == false && again["cluster_id"] == id.to_string(), "{again}");
    cluster.wait_all_voting(3).await;
    assert!(cluster.keys(&THREE_IDS).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn init_refuses_while_a_listed_node_is_down_has_another_id_or_is_a_learner() {
    let mut cluster = Cluster::prepare_with_join(3);
    cluster.spawn_each(&[1, 2]);
    // `init` has heard nodes 1 and 2 when it reports this.
    RunningProcess::start(&mut cluster.init_command(&THREE_IDS, TIMEOUT))
        .wait_for_line("raftmap: node 3 does not answer");
    let late = cluster.init(&THREE_IDS, "1s").expect_code(4);
    assert!(late.stderr.contains("no cluster was bootstrapped"), "{late:?}");

    cluster.address_overrides.insert((1, 3), cluster.addresses[&2]);
    let refused = cluster.init(&[1, 3], TIMEOUT).expect_code(1);
    assert!(refused.stderr.contains("node 2 answers at"), "{refused:?}");
    cluster.address_overrides.clear();

    cluster.spawn_with(3, &["--learner"]);

    // A client's certificate gives no right to it.
    let mut plain = raftmap_command(&["init", "--timeout", TIMEOUT, "--identity", "client", "--peers"]);
    plain.arg(format!("1={}", cluster.addresses[&1])).current_dir(&cluster.dir);
    let refused = CommandOutput::from_output(plain.output().unwrap()).expect_code(1);
    assert!(refused.stderr.contains("operator"), "{refused:?}");

    let refused = cluster.init(&THREE_IDS, TIMEOUT).expect_code(1);
    assert!(refused.stderr.contains("node 3 was started with --learner"), "{refused:?}");
    cluster.assert_no_write_is_acknowledged(&THREE_IDS.map(|id| (id, AwaitsInit)), "1s").await;
}
