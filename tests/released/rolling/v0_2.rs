//! Rolling upgrades from 0.2.0 and back, under clients that use transactions, TTLs and watches.

use std::time::Duration;

use support::{Cluster, DEADLINE, Program, TIMEOUT, eventually, pause, run};

use super::client;
use super::fixtures::v0_2::{IDS, MEMBERS, unpack};
use super::operate::{call, start_all, stop_all};
use super::release::{V0_1, V0_2, V0_3};
use super::upgrade::Upgrade;

#[tokio::test(flavor = "multi_thread")]
async fn members_are_upgraded_and_downgraded_under_load() {
    let (old, new) = (V0_2.server(), Program::current());
    let folder = unpack();
    let mut upgrade = Upgrade::begin(MEMBERS.cluster(folder.path()), V0_2, client::v0_2::run).await;
    upgrade.limited = Some(4);
    for program in [&new, &old] {
        for id in IDS {
            upgrade.switch_program(id, program).await;
        }
    }
    // Both builds run when the replicas are compared.
    upgrade.switch_program(2, &new).await;
    upgrade.stop_and_check().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_are_replaced_in_a_mixed_cluster_under_load() {
    let (old, new) = (V0_2.server(), Program::current());
    let folder = unpack();
    let mut upgrade = Upgrade::begin(MEMBERS.cluster(folder.path()), V0_2, client::v0_2::run).await;
    // A leader of 0.2.0 takes in a member of this build, and then the other way round.
    upgrade.switch_program(1, &old).await;
    upgrade.replace(2, &new).await;
    upgrade.switch_program(2, &new).await;
    upgrade.replace(4, &old).await;
    upgrade.switch_program(4, &old).await;
    upgrade.stop_and_check().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_becomes_final_under_load_and_released_clients_go_on() {
    let (old, new) = (V0_2.server(), Program::current());
    let folder = unpack();
    let mut upgrade = Upgrade::begin(MEMBERS.cluster(folder.path()), V0_2, client::v0_2::run).await;
    for id in IDS {
        upgrade.switch_program(id, &new).await;
    }
    // The cluster version rises once all members have supported it for a minute.
    pause(Duration::from_secs(60)).await;
    let is_final =
        async || call(&upgrade.cluster, &new, &["status"]).stdout_text().contains("cluster version 6");
    eventually("cluster version 6", is_final).await;
    upgrade.wait_for_all_clients_to_progress().await;
    upgrade.switch_program(2, &new).await;
    upgrade.replace(4, &new).await;
    let backup = folder.path().join("by-the-release").display().to_string();
    call(&upgrade.cluster, &old, &["backup", "--out", &backup]);
    call(&upgrade.cluster, &old, &["member", "list"]);
    let upgraded = upgrade.cluster.node_dir(1).display().to_string();
    upgrade.stop_and_check().await;
    let refused = old.run(&["log", "verify", "--dir", &upgraded]);
    assert!(refused.stderr.contains("version 6"), "{refused:?}");
}

/// After the end of such a log lie intact frames from the segment's earlier use.
#[tokio::test(flavor = "multi_thread")]
async fn a_log_in_recycled_segments_is_opened_by_the_release_after_a_kill() {
    let folder = unpack();
    let mut cluster = MEMBERS.cluster(folder.path());
    start_all(&mut cluster, &Program::current(), &["--max-protocol", "2"]).await;
    let (clerk, mut round) = (cluster.clerk(), 0_u64);
    let value = |round: u64| round.to_le_bytes().repeat(400);
    for address in cluster.addresses.values().copied() {
        let recycled = async || {
            let metrics = raftmap::admin::metrics(address, &cluster.options(), DEADLINE).await.unwrap();
            metrics.counters["log_segments_recycled"]
        };
        while recycled().await < 5 {
            round += 1;
            assert!(round < 1_000, "no segment is recycled");
            clerk.put_many((0..100).map(|key| (format!("recycled/{key}"), value(round)))).await.unwrap();
        }
    }
    cluster.kill_all();
    start_all(&mut cluster, &V0_2.server(), &[]).await;
    let pairs = cluster.clerk().scan(raftmap::Scan::prefix("recycled/")).await.unwrap().pairs;
    assert!(pairs.len() == 100 && pairs.iter().all(|pair| pair.value == value(round)));
    cluster.wait_equal_digests().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn releases_before_0_3_refuse_every_call_with_a_restricted_certificate() {
    let mut cluster = Cluster::prepare(1, &[]);
    let path = |name: &str| cluster.dir.path().join(name).display().to_string();
    let (authority, restricted) = (path("authority"), path("restricted"));
    run(&["cert", "client", "--cluster", &authority, "--name", "app", "--write", "", "--out", &restricted])
        .expect_code(0);
    for (program, timeout, code) in [
        (V0_1.server(), "5s", 4),
        (V0_2.server(), "5s", 4),
        (V0_3.server(), TIMEOUT, 0),
        (Program::current(), TIMEOUT, 0),
    ] {
        start_all(&mut cluster, &program, &[]).await;
        let reach = ["--servers", &cluster.servers(), "--identity", &restricted, "--timeout", timeout];
        run(&[&["put", "k", "v"], &reach[..]].concat()).expect_code(code);
        stop_all(&mut cluster).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_release_refuses_a_directory_as_soon_as_its_cluster_version_is_raised() {
    for (version, old) in [(2, V0_1), (3, V0_2), (4, V0_3)] {
        let mut cluster = Cluster::start(&["--max-protocol", &version.to_string()]).await;
        let status = async || call(&cluster, &Program::current(), &["status", "--json"]).json();
        let is_raised = |node: &serde_json::Value| node["counters"]["raft_cluster_version"] == version;
        let all_raised =
            async || status().await["nodes"].as_array().is_some_and(|all| all.iter().all(is_raised));
        eventually("the cluster version", all_raised).await;
        cluster.clerk().put("k", "v").await.unwrap();
        cluster.wait_equal_digests().await;
        cluster.kill_all();
        for id in cluster.ids() {
            let refused =
                old.server().run(&["log", "verify", "--dir", &cluster.node_dir(id).display().to_string()]);
            let is_named = refused.stderr.contains(&format!("version {version}"));
            assert!(is_named && !refused.stderr.contains("damaged"), "{refused:?}");
        }
    }
}
