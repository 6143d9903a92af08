//! Members that start on old copies of their data directories, on copies that are up to date, and on none.

use std::time::Duration;

use support::{Cluster, THREE_IDS, TIMEOUT, eventually};

/// Longer than the startup check lasts without a sign of an old copy, and than the election after it.
const LONGER_THAN_STARTUP_WAIT: Duration = Duration::from_secs(6);

#[tokio::test(flavor = "multi_thread")]
async fn a_member_on_an_old_copy_waits_for_the_other_holder_of_a_write_and_its_advice_works() {
    let mut cluster = Cluster::start(&[]).await;
    cluster.put(&THREE_IDS, "old");
    cluster.wait_all_applied().await;
    cluster.kill(2);
    cluster.copy_volume(2);
    cluster.kill(3);
    cluster.spawn(2);
    cluster.put(&[1, 2], "new");
    cluster.kill_all();

    cluster.mount(2);
    cluster.spawn_each(&[2, 3]);
    let read = cluster.clerk().with_deadline(LONGER_THAN_STARTUP_WAIT).get("new").await;
    assert!(read.is_err(), "{read:?}");
    eventually("the reason in `status`", async || {
        let status = cluster.call_at(&[2], TIMEOUT, &["status"]);
        let words = ["(missing: node 1)", "may be an old copy", "raftmap restore"];
        words.iter().all(|words| status.stdout_text().contains(words))
    })
    .await;

    // Both pieces of advice: a restore from what remains, and the return of the missing member.
    cluster.kill_all();
    assert_eq!(cluster.restored_keys(&cluster.node_dir(2)), ["old"]);
    cluster.spawn_each(&THREE_IDS);
    assert_eq!(cluster.keys(&THREE_IDS), ["new", "old"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_were_all_moved_need_no_operator_and_then_survive_a_power_cut_that_kills_one() {
    let mut cluster = Cluster::start(&[]).await;
    cluster.put(&THREE_IDS, "before");
    cluster.kill_all();
    for id in THREE_IDS {
        cluster.copy_volume(id);
        cluster.mount(id);
    }
    cluster.spawn_each(&THREE_IDS);
    cluster.put(&THREE_IDS, "moved");
    for id in THREE_IDS {
        eventually("the member to be cleared", async || cluster.log(id).contains("is cleared")).await;
    }

    cluster.kill_all();
    cluster.spawn_each(&[2, 3]);
    assert_eq!(cluster.keys(&[2, 3]), ["before", "moved"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_leader_keeps_its_last_write_although_the_others_go_on_without_it() {
    let mut cluster = Cluster::start(&[]).await;
    cluster.put(&THREE_IDS, "first");
    cluster.wait_all_applied().await;
    for id in [2, 3] {
        cluster.kill(id);
        cluster.snapshot_volume(id);
    }

    // With one follower, the write needs the leader's own disk.
    cluster.spawn_with(2, &["--no-lead"]);
    eventually("node 1 to lead", async || cluster.leader().await == 1).await;
    cluster.clerk_of(&[1]).put("last", "1").await.unwrap();
    cluster.kill_all();

    [2, 3].into_iter().for_each(|id| cluster.mount(id));
    cluster.spawn_each(&[2, 3]);
    assert_eq!(cluster.keys(&[2, 3]), ["first"]);
    cluster.spawn(1);

    // Node 1 has the later term or the longer log, so either side may be the one that stops.
    eventually("a node to be fenced", async || cluster.logs().contains("is fenced")).await;
    cluster.kill_all();
    assert_eq!(cluster.restored_keys(&cluster.node_dir(1)), ["first", "last"]);
}
