//! Copies of data directories: tried out beside their originals, put back in their place, or restored while old members live.

use std::fs;
use std::time::Duration;

use support::{ALL, SHORT_WAITS};
use support::{Cluster, Ended, copy_dir, raftmap};

/// The copies' command lines name only the copies. Their logs name the originals.
#[tokio::test(flavor = "multi_thread")]
async fn copies_of_all_members_at_other_addresses_and_the_originals_leave_each_other_alone() {
    let (mut cluster, mut drill) = (Cluster::by_peers().await, Cluster::prepare(3, &SHORT_WAITS));
    cluster.put(&ALL, "old");
    cluster.stop_each(&ALL).await;
    for name in ["client", "identity-1", "identity-2", "identity-3", "node-1", "node-2", "node-3"] {
        copy_dir(&cluster.dir.path().join(name), &drill.dir.path().join(name));
    }
    cluster.spawn_each(&ALL);
    let before = cluster.wait_whole(3).await;
    let clerk = cluster.clerk();
    clerk.append("live", "before;").await.unwrap();

    drill.spawn_each(&ALL);
    drill.put(&ALL, "drill");
    // A node that has moved asks for its new address once a second.
    for round in 0..30 {
        cluster.clerk_of(&[round % 3 + 1]).append("live", "during;").await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(drill.keys(&ALL), ["drill", "old"]);
    ALL.into_iter().for_each(|id| drill.is_unharmed(id));
    drill.kill_all();

    ALL.into_iter().for_each(|id| cluster.is_unharmed(id));
    assert_eq!(cluster.wait_whole(3).await.index, before.index, "the configuration has changed");
    assert_eq!(cluster.keys(&ALL), ["live", "old"]);
    let live = clerk.get("live").await.unwrap().unwrap().value;
    assert_eq!(live, format!("before;{}", "during;".repeat(30)));
}

/// The copy finds the originals by its log, and they tell it that it is outdated.
#[tokio::test(flavor = "multi_thread")]
async fn an_outdated_copy_is_not_repaired_in_place_of_an_original_that_is_down() {
    let (mut cluster, mut drill) = (Cluster::by_peers().await, Cluster::prepare(3, &SHORT_WAITS));
    cluster.stop_each(&ALL).await;
    for name in ["identity-3", "node-3"] {
        copy_dir(&cluster.dir.path().join(name), &drill.dir.path().join(name));
    }
    cluster.spawn_each(&ALL);
    cluster.put(&ALL, "later");
    let before = cluster.wait_whole(3).await;
    cluster.stop_each(&[3]).await;

    drill.spawn(3);
    drill.wait_exit(3).await;
    assert!(drill.log(3).contains("may be a copy"), "{}", drill.logs());
    assert!(!drill.node_dir(3).join("damaged").exists());
    cluster.spawn(3);
    assert_eq!(cluster.wait_whole(3).await.index, before.index, "the configuration has changed");
    cluster.is_unharmed(3);
}

/// Two machines are believed gone, and boot after the third was restored at its address.
#[tokio::test(flavor = "multi_thread")]
async fn old_members_that_come_back_after_a_restore_are_fenced() {
    let mut cluster = Cluster::by_peers().await;
    cluster.put(&ALL, "old");
    cluster.wait_all_applied().await;
    cluster.kill_all();
    let left = cluster.dir.path().join("left");
    fs::rename(cluster.node_dir(1), &left).unwrap();
    cluster.restore(&left, &cluster.node_dir(1), cluster.addresses[&1]);
    cluster.spawn(1);
    cluster.put(&[1], "restored");
    cluster.spawn_each(&[2, 3]);
    for id in [2, 3] {
        cluster.wait_fenced(id, "was restored").await;
    }
    cluster.put(&[2, 3, 1], "later");
    assert_eq!(cluster.keys(&[1]), ["later", "old", "restored"]);
    assert_eq!(cluster.restored_keys(&cluster.node_dir(2)), ["old"]);
}

/// Node 3 gets a copy from before its latest start.
async fn copy_node_3(cluster: &mut Cluster) {
    cluster.stop_each(&[3]).await;
    cluster.copy_volume(3);
    cluster.spawn(3);
    cluster.wait_whole(3).await;
}

/// Node 2 is down. Nodes 1 and 3 take a write; then node 3 is set back, and serves with node 2 before node 1 has booted.
async fn the_last_copy_of_a_write_is_kept(mut cluster: Cluster) {
    cluster.put(&[1, 3], "acknowledged");
    cluster.wait_all_applied().await;
    cluster.stop_each(&[1, 3]).await;
    let term =
        raftmap::storage::verify(raftmap::storage::os::OsFs, &cluster.node_dir(1), |_| ()).unwrap().last.term;
    cluster.mount(3);
    cluster.spawn_each(&[2, 3]);
    cluster.put(&[2, 3], "meanwhile");
    // After a split vote or a leadership transfer, node 1 has the later term: it would be elected, and the other two fenced.
    while cluster.status(2).await.term < term {
        cluster.stop_each(&[2, 3]).await;
        cluster.spawn_each(&[2, 3]);
        cluster.put(&[2, 3], "meanwhile");
    }
    // One more than node 1 has, so that both logs have an entry at the index of its write.
    cluster.put(&[2, 3], "more");
    cluster.spawn(1);
    cluster.wait_fenced(1, "may hold the last copy of acknowledged writes").await;
    assert_eq!(cluster.restored_keys(&cluster.node_dir(1)), ["acknowledged"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_member_keeps_a_write_that_one_set_back_and_one_behind_have_lost() {
    let mut cluster = Cluster::by_peers().await;
    copy_node_3(&mut cluster).await;
    cluster.stop_each(&[2]).await;
    the_last_copy_of_a_write_is_kept(cluster).await;
}

/// Both pairs elect a leader of the term after that of node 2, so the two logs differ in neither index nor term.
#[tokio::test(flavor = "multi_thread")]
async fn a_late_member_keeps_its_write_where_a_term_was_used_twice() {
    let mut cluster = Cluster::by_peers().await;
    let mut lead = raftmap(&["member", "lead", "2", "--timeout", "60s", "--identity", "identity-1"]);
    lead.args(["--servers", &cluster.addresses[&1].to_string()]).current_dir(&cluster.dir);
    Ended::of(lead.output().unwrap()).code(0);
    copy_node_3(&mut cluster).await;
    cluster.kill(2);
    the_last_copy_of_a_write_is_kept(cluster).await;
}
