//! `raftmap init` on real processes: raced, killed, and given nodes that must not become a cluster.

use raftmap::BootstrapState::{self, AwaitsInit, AwaitsLeader, AwaitsPeers, Initializing};

use support::Running;
use support::{ALL, Gate};
use support::{Cluster, Ended, raftmap};

async fn start_waiting(cluster: &mut Cluster, ids: &[u64]) {
    cluster.spawn_each(ids);
    for id in ids {
        cluster.wait_state(*id, AwaitsInit).await;
    }
}

/// `init` ends with this code and these words. A busy machine may let it run out of time before it has heard the node.
#[track_caller]
fn ends(cluster: &Cluster, ids: &[u64], code: i32, words: &str) {
    let mut tries = ["1s", "3s", "10s"].into_iter().map(|timeout| cluster.init(ids, timeout)).peekable();
    let mut seen = Vec::new();
    while let Some(ended) = tries.next_if(|ended| ended.code != Some(code) || !ended.stderr.contains(words)) {
        assert!(matches!(ended.code, Some(3 | 4)), "{ended:?}");
        seen.push(ended);
    }
    assert!(tries.peek().is_some(), "{seen:#?}\n{}", cluster.logs());
}

async fn are_in(cluster: &Cluster, ids: &[u64], state: BootstrapState) {
    for id in ids {
        assert_eq!(cluster.info(*id).await.state, state, "node {id}\n{}", cluster.logs());
    }
}

/// Both begin before the nodes do, as jobs of a scheduler may.
#[tokio::test(flavor = "multi_thread")]
async fn two_inits_at_once_make_one_cluster_and_a_third_changes_nothing() {
    let mut cluster = Cluster::joining(3);
    let inits = [cluster.spawn_init(&ALL), cluster.spawn_init(&[3, 2, 1])];
    cluster.spawn_each(&ALL);
    let [one, other] = inits.map(|init| init.ended().code(0).json());
    assert_eq!(one["cluster_id"], other["cluster_id"]);
    assert!(one["created"] != true || other["created"] != true, "{one} {other}");
    let voters = cluster.clerk().members().await.unwrap().voters();
    assert_eq!(voters, 3, "init has ended before all vote");
    cluster.put(&ALL, "old");

    let before = cluster.wait_whole(3).await;
    for ids in [&ALL[..], &[2], &[2, 3]] {
        let again = cluster.init(ids, "60s").code(0).json();
        assert!(again["created"] == false && again["cluster_id"] == one["cluster_id"], "{again}");
    }
    assert_eq!(cluster.wait_whole(3).await.index, before.index, "the configuration has changed");
    cluster.kill(1);
    assert_eq!(cluster.init(&ALL, "60s").code(0).json()["created"], false);
    assert_eq!(cluster.keys(&ALL), ["old"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_write_is_accepted_before_all_vote_and_a_killed_init_goes_on() {
    let mut cluster = Cluster::joining(3);
    let gate = Gate::before(&mut cluster, 3).await;
    cluster.spawn_each(&ALL);
    let init = cluster.spawn_init(&ALL);
    cluster.wait_state(1, Initializing).await;
    drop(init);
    // Nodes 1 and 2 would be a quorum.
    let id = support::eventually("node 2 to be added", async || cluster.info(2).await.cluster_id).await;
    cluster.acknowledges_nothing(&ALL, "1500ms");
    ends(&cluster, &ALL, 3, "does not serve yet");
    let status = cluster.call_at(&[1], "60s", &["status"]).code(0);
    assert!(status.text().contains("waits until all initial members vote"), "{status:?}");

    cluster.kill(1);
    cluster.spawn(1);
    cluster.wait_state(1, Initializing).await;
    cluster.acknowledges_nothing(&ALL, "1500ms");
    gate.open();
    let again = cluster.init(&ALL, "60s").code(0).json();
    assert!(again["created"] == false && again["cluster_id"] == id.to_string(), "{again}");
    cluster.wait_whole(3).await;
    assert!(cluster.keys(&ALL).is_empty());
}

/// Nodes 1 and 2 know nothing of each other. Both have begun a cluster before either can reach node 3.
#[tokio::test(flavor = "multi_thread")]
async fn of_two_overlapping_lists_at_most_one_serves() {
    let mut cluster = Cluster::joining(3);
    let gate = Gate::before(&mut cluster, 3).await;
    cluster.roads.extend([((1, 2), cluster.addresses[&1]), ((2, 1), cluster.addresses[&2])]);
    cluster.spawn_each(&ALL);
    cluster.roads.remove(&(1, 2));
    for first in [1, 2] {
        let _init = cluster.spawn_init(&[first, 3]);
        cluster.wait_state(first, Initializing).await;
    }
    gate.open();
    let id = support::eventually("node 3 to be added", async || cluster.info(3).await.cluster_id).await;
    let (winner, loser) = if cluster.info(1).await.cluster_id == Some(id) { (1, 2) } else { (2, 1) };
    cluster.put(&[winner], "one");
    cluster.acknowledges_nothing(&[loser], "2s");
    ends(&cluster, &[loser, 3], 1, "two different lists");
    assert_eq!(cluster.keys(&[3]), ["one"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_begins_while_a_listed_node_is_down_or_another_one_or_would_bootstrap() {
    let mut cluster = Cluster::joining(3);
    start_waiting(&mut cluster, &[1, 2]).await;
    ends(&cluster, &ALL, 4, "node 3 does not answer");
    // It says so while it waits, too.
    Running::start(&mut cluster.init_command(&ALL, "60s")).says("raftmap: node 3 does not answer");
    are_in(&cluster, &[1, 2], AwaitsInit).await;

    cluster.roads.insert((1, 3), cluster.addresses[&2]);
    ends(&cluster, &[1, 3], 1, "node 2 answers at");
    cluster.roads.clear();

    // A client's certificate gives no right to it.
    let mut plain = raftmap(&["init", "--timeout", "60s", "--identity", "client", "--peers"]);
    plain.arg(format!("1={}", cluster.addresses[&1])).current_dir(&cluster.dir);
    let refused = Ended::of(plain.output().unwrap()).code(1);
    assert!(refused.stderr.contains("operator"), "{refused:?}");

    cluster.founders = ALL.into();
    cluster.spawn(3);
    cluster.wait_state(3, AwaitsPeers).await;
    ends(&cluster, &ALL, 1, "node 3 bootstraps by its command line");
    are_in(&cluster, &[1, 2], AwaitsInit).await;
}

/// Node 3 is a cluster of its own, which the others do not know of.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_begins_beside_a_listed_node_that_has_a_log_or_has_heard_of_one() {
    let mut cluster = Cluster::joining(3);
    let alone = ALL.into_iter().flat_map(|id| ALL.map(|other| ((id, other), cluster.addresses[&id])));
    cluster.roads = alone.collect();
    start_waiting(&mut cluster, &ALL).await;
    cluster.roads.clear();
    let id = cluster.init(&[3], "60s").code(0).json()["cluster_id"].take();
    let again = cluster.init(&ALL, "60s").code(0);
    assert!(again.json()["created"] == false && again.json()["cluster_id"] == id, "{again:?}");
    are_in(&cluster, &[1, 2], AwaitsInit).await;

    // As after a repair that was not finished.
    cluster.kill(3);
    raftmap::storage::set_aside(&raftmap::storage::os::OsFs, &cluster.node_dir(3)).unwrap();
    cluster.spawn(3);
    cluster.wait_state(3, AwaitsLeader).await;
    ends(&cluster, &ALL, 4, "node 3 is empty, and has heard of a cluster");
    assert_eq!(cluster.info(1).await.cluster_id, None);
}
