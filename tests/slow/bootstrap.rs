//! Empty and older data directories beside a cluster that exists. With `--join` and `init` no second cluster begins. With a
//! command line that bootstraps one may, and it is fenced as soon as the two sides meet.

use std::fs;

use raftmap::BootstrapState;

use support::{ALL, Gate, PAST_BOOTSTRAP, SHORT_WAITS, files};
use support::{Cluster, free_address};

const NEVER_HAD: &str = "bootstrapped a cluster without node";

/// Three with `--peers` or `--join` hold `old`. All stop, and nodes 2 and 3 start without their volumes.
async fn start_two_without_volumes(cluster: &mut Cluster) {
    cluster.put(&ALL, "old");
    cluster.wait_all_applied().await;
    cluster.stop_each(&ALL).await;
    [2, 3].into_iter().for_each(|id| cluster.unmount(id));
    cluster.spawn_each(&[2, 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn after_init_two_members_without_their_volumes_begin_no_second_cluster() {
    let mut cluster = Cluster::by_init().await;
    let id = cluster.info(1).await.cluster_id;
    start_two_without_volumes(&mut cluster).await;
    cluster.acknowledges_nothing(&ALL, PAST_BOOTSTRAP);
    // A job that nobody has removed runs again, before and after node 1 is back.
    let refused = cluster.init(&ALL, "3s").code(4);
    assert!(refused.stderr.contains("no cluster was bootstrapped"), "{refused:?}");
    cluster.spawn(1);
    cluster.wait_state(2, BootstrapState::AwaitsLeader).await;
    assert!(matches!(cluster.init(&ALL, "1s").code, Some(3 | 4)));
    cluster.acknowledges_nothing(&ALL, "1s");

    cluster.stop_each(&[2, 3]).await;
    [2, 3].into_iter().for_each(|id| cluster.mount(id));
    cluster.spawn_each(&[2, 3]);
    assert_eq!(cluster.keys(&ALL), ["old"]);
    assert_eq!(cluster.info(2).await.cluster_id, id);
    ALL.into_iter().for_each(|id| cluster.is_unharmed(id));
}

#[tokio::test(flavor = "multi_thread")]
async fn two_members_that_bootstrapped_without_their_volumes_are_fenced_by_the_third() {
    let mut cluster = Cluster::by_peers().await;
    start_two_without_volumes(&mut cluster).await;
    cluster.put(&[2, 3], "new");
    cluster.spawn(1);
    for id in [2, 3] {
        cluster.wait_fenced(id, NEVER_HAD).await;
    }
    cluster.acknowledges_nothing(&ALL, "1s");
    cluster.is_unharmed(1);
    assert_eq!(cluster.restored_keys(&cluster.node_dir(2)), ["new"]);

    cluster.stop_each(&[1]).await;
    [2, 3].into_iter().for_each(|id| cluster.unfence(id));
    cluster.spawn_each(&[2, 3]);
    assert_eq!(cluster.keys(&[2, 3]), ["new"]);

    cluster.kill_all();
    cluster.mount(2);
    cluster.spawn_each(&[1, 2]);
    assert_eq!(cluster.keys(&[1, 2]), ["old"]);
}

/// The second cluster has had the time to give up on node 1, and names data directories in its configuration.
#[tokio::test(flavor = "multi_thread")]
async fn the_only_sound_member_fences_a_second_cluster_at_level_2_and_is_not_told_to_empty_itself() {
    let mut cluster =
        Cluster::start(&["--heartbeat", "30ms", "--election-min", "150ms", "--election-max", "200ms"]).await;
    cluster.wait_whole(3).await;
    start_two_without_volumes(&mut cluster).await;
    cluster.put(&[2, 3], "new");
    let clerk = cluster.clerk_of(&[2, 3]);
    support::eventually("level 2", async || clerk.members().await.ok().filter(|members| members.level == 2))
        .await;
    cluster.spawn(1);
    for id in [2, 3] {
        cluster.wait_fenced(id, NEVER_HAD).await;
    }
    cluster.acknowledges_nothing(&ALL, "1s");
    cluster.is_unharmed(1);
    assert!(!cluster.log(1).contains("emptied"), "{}", cluster.log(1));
    cluster.stop_each(&[1]).await;
    assert_eq!(cluster.restored_keys(&cluster.node_dir(1)), ["old"]);
}

/// Node 1, which runs alone, is joined by two. All stop, and it starts first and without its volume.
async fn grow_and_start_the_first_without_its_volume(cluster: &mut Cluster, line: &[&str]) {
    cluster.put(&[1], "old");
    cluster.spawn_each(&[2, 3]);
    cluster.wait_whole(3).await;
    cluster.wait_all_applied().await;
    cluster.stop_each(&ALL).await;
    cluster.unmount(1);
    cluster.spawn_with(1, line);
}

#[tokio::test(flavor = "multi_thread")]
async fn after_init_the_first_node_of_a_grown_cluster_waits_without_its_volume() {
    let mut cluster = Cluster::joining(3);
    let line = ["--advertise", &format!("localhost:{}", cluster.addresses[&1].port())];
    cluster.spawn_with(1, &line);
    cluster.init(&[1], "60s").code(0);
    grow_and_start_the_first_without_its_volume(&mut cluster, &line).await;
    cluster.acknowledges_nothing(&[1], PAST_BOOTSTRAP);
    cluster.spawn_each(&[2, 3]);
    cluster.put(&[1], "new");
    cluster.wait_state(1, BootstrapState::HasLog).await;
    assert_eq!([cluster.keys(&[1]), cluster.keys(&[2, 3])], [["new", "old"]; 2]);
    ALL.into_iter().for_each(|id| cluster.is_unharmed(id));
}

/// Node 1 has acknowledged what is in `alone` by itself, and now meets the two that hold `kept`.
async fn the_first_is_fenced(cluster: &mut Cluster, words: &str, alone: [&str; 2], kept: &[&str]) {
    alone.iter().for_each(|key| cluster.put(&[1], key));
    cluster.spawn_each(&[2, 3]);
    cluster.wait_fenced(1, words).await;
    assert_eq!(cluster.keys(&ALL), kept);
    [2, 3].into_iter().for_each(|id| cluster.is_unharmed(id));
    cluster.kill_all();
    assert_eq!(cluster.restored_keys(&cluster.node_dir(1)), alone);
    cluster.unfence(1);
    cluster.spawn(1);
    assert_eq!(cluster.keys(&[1]), alone);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_first_node_that_bootstrapped_alone_again_is_fenced_by_those_who_joined_it() {
    let mut cluster = Cluster::prepare(3, &SHORT_WAITS);
    cluster.founders = vec![1];
    let line = ["--advertise", &format!("localhost:{}", cluster.addresses[&1].port())];
    cluster.spawn_with(1, &line);
    grow_and_start_the_first_without_its_volume(&mut cluster, &line).await;
    the_first_is_fenced(&mut cluster, "began a new log alone", ["new", "newer"], &["old"]).await;
}

/// The only time at which the first node of `init` is the only voter is before the others have joined it.
#[tokio::test(flavor = "multi_thread")]
async fn after_init_a_copy_from_when_the_first_node_was_alone_acknowledges_nothing() {
    let mut cluster = Cluster::joining(3);
    let gate = Gate::before(&mut cluster, 3).await;
    cluster.spawn_each(&ALL);
    let init = cluster.spawn_init(&ALL);
    cluster.wait_state(1, BootstrapState::Initializing).await;
    support::eventually("the cluster id", async || cluster.info(1).await.cluster_id).await;
    cluster.stop_each(&[1]).await;
    cluster.copy_volume(1);
    cluster.spawn(1);
    gate.open();
    init.ended().code(0);
    cluster.put(&ALL, "grown");
    cluster.wait_all_applied().await;

    cluster.kill_all();
    cluster.mount(1);
    cluster.roads.clear();
    cluster.spawn(1);
    cluster.wait_state(1, BootstrapState::Initializing).await;
    cluster.acknowledges_nothing(&[1], "2s");
    cluster.spawn_each(&[2, 3]);
    cluster.put(&ALL, "later");
    assert_eq!(cluster.keys(&[2, 3]), ["grown", "later"]);
    [2, 3].into_iter().for_each(|id| cluster.is_unharmed(id));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_from_when_the_first_node_was_alone_is_fenced_by_those_who_joined_it() {
    let mut cluster = Cluster::prepare(3, &SHORT_WAITS);
    cluster.founders = vec![1];
    cluster.spawn(1);
    cluster.put(&[1], "alone");
    cluster.stop_each(&[1]).await;
    cluster.copy_volume(1);
    cluster.spawn_each(&ALL);
    cluster.wait_whole(3).await;
    cluster.put(&ALL, "grown");
    cluster.wait_all_applied().await;
    cluster.kill_all();
    cluster.mount(1);
    cluster.spawn(1);
    the_first_is_fenced(&mut cluster, "is a stale copy", ["alone", "new"], &["alone", "grown"]).await;
}

/// No disk is lost: all three are given the longer list, and node 1 is the last to start.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_were_added_to_peers_are_fenced_by_the_one_that_has_the_log() {
    let mut cluster = Cluster::prepare(3, &SHORT_WAITS);
    cluster.founders = vec![1];
    cluster.spawn(1);
    cluster.put(&[1], "old");
    cluster.stop_each(&[1]).await;
    cluster.founders = ALL.into();
    cluster.spawn_each(&[2, 3]);
    cluster.put(&[2, 3], "new");
    cluster.spawn(1);
    for id in [2, 3] {
        cluster.wait_fenced(id, "was --peers extended?").await;
    }
    cluster.put(&ALL, "later");
    assert_eq!(cluster.keys(&[1]), ["later", "old"]);
}

/// Nodes 1 and 3 have never met, and their logs have the same indexes and terms.
#[tokio::test(flavor = "multi_thread")]
async fn two_logs_that_majorities_began_in_turn_are_not_merged() {
    let mut cluster = Cluster::prepare(3, &SHORT_WAITS);
    cluster.spawn_each(&[1, 2]);
    cluster.put(&ALL, "first");
    cluster.kill_all();
    cluster.unmount(2);
    cluster.spawn_each(&[2, 3]);
    cluster.put(&ALL, "second");
    cluster.stop_each(&[2]).await;
    cluster.spawn(1);
    // Each lacks the other, so either may be the one to stop.
    let is_fenced = |id| cluster.node_dir(id).join("FENCED").exists();
    support::eventually("a fence", async || (is_fenced(1) || is_fenced(3)).then_some(())).await;
    cluster.acknowledges_nothing(&ALL, "2s");
    cluster.kill_all();
    assert_eq!([1, 3].map(|id| cluster.restored_keys(&cluster.node_dir(id))), [["first"], ["second"]]);
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_nodes_that_have_heard_of_the_log_do_not_bootstrap_after_a_restart() {
    let mut cluster = Cluster::by_peers().await;
    cluster.kill_all();
    [2, 3].into_iter().for_each(|id| cluster.unmount(id));
    cluster.spawn(1);
    cluster.info(1).await;
    for id in [2, 3] {
        cluster.spawn(id);
        cluster.wait_state(id, BootstrapState::AwaitsLeader).await;
    }
    cluster.kill_all();
    cluster.spawn_each(&[2, 3]);
    cluster.acknowledges_nothing(&ALL, PAST_BOOTSTRAP);
}

/// All go down before node 3 is refilled. Node 2 comes back without its volume, and node 1 is late.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_under_repair_bootstraps_with_nobody_and_keeps_its_quarantined_files() {
    let mut cluster = Cluster::by_peers().await;
    cluster.put(&ALL, "old");
    cluster.wait_all_applied().await;
    cluster.kill_all();
    raftmap::storage::set_aside(&raftmap::storage::os::OsFs, &cluster.node_dir(3)).unwrap();
    let damaged = cluster.node_dir(3).join("damaged");
    let before = files(&damaged);
    cluster.unmount(2);
    cluster.spawn_each(&[2, 3]);
    cluster.acknowledges_nothing(&ALL, PAST_BOOTSTRAP);
    assert!(files(&damaged) == before, "the quarantined files have changed");
    assert_eq!(cluster.restored_keys(&damaged), ["old"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn members_whose_lines_were_edited_serve_after_all_have_restarted() {
    let mut cluster = Cluster::by_peers().await;
    cluster.put(&ALL, "old");
    cluster.founders.clear();
    for id in ALL {
        cluster.stop_each(&[id]).await;
        cluster.spawn(id);
        cluster.wait_whole(3).await;
    }
    cluster.put(&ALL, "new");
    cluster.stop_each(&ALL).await;
    cluster.spawn_each(&ALL);
    assert_eq!(cluster.keys(&ALL), ["new", "old"]);
}

/// Node 1, which all find first, lacks a write and cannot win.
#[tokio::test(flavor = "multi_thread")]
async fn five_members_that_have_all_moved_elect_a_leader() {
    let (mut cluster, all) = (Cluster::joining(5), [1, 2, 3, 4, 5]);
    cluster.spawn_each(&all);
    cluster.init(&all, "60s").code(0);
    cluster.stop_each(&[1]).await;
    cluster.put(&all, "last");
    cluster.wait_all_applied().await;
    cluster.kill_all();
    cluster.addresses.values_mut().for_each(|address| *address = free_address());
    cluster.spawn_each(&all);
    assert_eq!(cluster.keys(&all), ["last"]);
}

/// Node 3 is on another host, which is never found.
#[tokio::test(flavor = "multi_thread")]
async fn join_is_advised_where_a_line_would_bootstrap_and_a_member_is_on_another_host() {
    const ADVICE: &str = "add --join with the addresses of all members";
    let advises = |cluster: &Cluster, id| {
        let status = cluster.call_at(&[id], "60s", &["status"]).code(0);
        status.text().contains("start it with --join")
    };
    let mut cluster = Cluster::prepare(2, &SHORT_WAITS);
    // Too long a label for any name server to be asked.
    let elsewhere = ["--peers", &format!("3={}.invalid:1", "x".repeat(64))];
    [1, 2].into_iter().for_each(|id| cluster.spawn_with(id, &elsewhere));
    cluster.put(&[1, 2], "old");
    assert!(advises(&cluster, 1) && advises(&cluster, 2));
    support::eventually("the advice in the log", async || cluster.log(2).contains(ADVICE).then_some(()))
        .await;
    cluster.stop_each(&[2]).await;
    let join = cluster.addresses[&1].to_string();
    cluster.spawn_with(2, &[&elsewhere[..], &["--join", &join]].concat());
    cluster.wait_state(2, BootstrapState::HasLog).await;
    assert!(advises(&cluster, 1) && !advises(&cluster, 2));

    // The same two with no member but on this host.
    cluster.kill_all();
    [1, 2].into_iter().for_each(|id| fs::remove_dir_all(cluster.node_dir(id)).unwrap());
    cluster.spawn_all().await;
    assert!(!advises(&cluster, 1) && !advises(&cluster, 2));
}
