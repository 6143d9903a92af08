//! Rolling upgrades from 0.2.0 and back, under clients that use transactions, TTLs and watches.

use super::client;
use super::cluster::{Cluster, Kind, PATIENCE, Program};
use super::fixtures::v0_2::{IDS, cluster, unpack};
use super::release::Release;
use super::upgrade::Upgrade;

const RELEASE: Release = Release { version: "0.2", has_member_command: true };

#[tokio::test(flavor = "multi_thread")]
async fn members_are_upgraded_and_downgraded_under_load() {
    let (old, new) = (RELEASE.server(), Program::new());
    let folder = unpack();
    let mut upgrade = Upgrade::begin(cluster(folder.path()), RELEASE, client::v0_2::run).await;
    for program in [&new, &old] {
        for id in IDS {
            upgrade.change(id, program).await;
        }
    }
    // Both builds run when the replicas are compared.
    upgrade.change(2, &new).await;
    upgrade.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_are_replaced_in_a_mixed_cluster_under_load() {
    let (old, new) = (RELEASE.server(), Program::new());
    let folder = unpack();
    let mut upgrade = Upgrade::begin(cluster(folder.path()), RELEASE, client::v0_2::run).await;
    // A leader of 0.2.0 takes in a member of this build, and then the other way round.
    upgrade.change(1, &old).await;
    upgrade.replace(2, &new).await;
    upgrade.change(2, &new).await;
    upgrade.replace(4, &old).await;
    upgrade.change(4, &old).await;
    upgrade.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_becomes_final_under_load_and_released_clients_go_on() {
    let (old, new) = (RELEASE.server(), Program::new());
    let folder = unpack();
    let mut upgrade = Upgrade::begin(cluster(folder.path()), RELEASE, client::v0_2::run).await;
    for id in IDS {
        upgrade.change(id, &new).await;
    }
    let begun = std::time::Instant::now();
    while !String::from_utf8_lossy(&upgrade.cluster.call(&new, &["status"])).contains("cluster version 3") {
        assert!(
            begun.elapsed() < std::time::Duration::from_secs(60) + PATIENCE,
            "{}",
            upgrade.cluster.logs()
        );
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
    }
    upgrade.all_go_on().await;
    upgrade.change(2, &new).await;
    upgrade.replace(4, &new).await;
    let backup = folder.path().join("by-the-release").display().to_string();
    upgrade.cluster.call(&old, &["backup", "--out", &backup]);
    upgrade.cluster.call(&old, &["member", "list"]);
    let upgraded = upgrade.cluster.directory(1).display().to_string();
    upgrade.end().await;
    let refused = old.command().args(["log", "verify", "--dir", &upgraded]).output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("version 3"), "{refused:?}");
}

/// Behind the end of such a log lie intact frames of the segment's earlier use.
#[tokio::test(flavor = "multi_thread")]
async fn a_log_in_recycled_segments_is_opened_by_the_release_after_a_kill() {
    let folder = unpack();
    let mut cluster = cluster(folder.path());
    cluster.start_all(&Program::new());
    cluster.settle().await;
    let (clerk, mut round) = (cluster.clerk(), 0_u64);
    let value = |round: u64| round.to_le_bytes().repeat(400);
    for address in cluster.addresses() {
        let recycled = async || {
            let metrics = raftmap::admin::metrics(address, &cluster.options(), PATIENCE).await.unwrap();
            metrics.counters["log_segments_recycled"]
        };
        while recycled().await < 5 {
            round += 1;
            assert!(round < 1_000, "no segment is recycled");
            clerk.put_many((0..100).map(|key| (format!("recycled/{key}"), value(round)))).await.unwrap();
        }
    }
    IDS.into_iter().for_each(|id| cluster.kill(id));
    cluster.start_all(&RELEASE.server());
    cluster.settle().await;
    let pairs = cluster.clerk().scan(raftmap::Scan::prefix("recycled/")).await.unwrap().pairs;
    assert!(pairs.len() == 100 && pairs.iter().all(|pair| pair.value == value(round)), "{}", cluster.logs());
    cluster.wait_equal().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restricted_certificate_gets_nothing_from_either_release() {
    let (folder, new) = (tempfile::tempdir().unwrap(), Program::new());
    let path = |name: &str| folder.path().join(name).display().to_string();
    new.run(["cert", "new-cluster", "--out", &path("ca")], 0);
    new.run(["cert", "node", "--cluster", &path("ca"), "--id", "1", "--out", &path("secrets/node-1")], 0);
    new.run(
        ["cert", "client", "--cluster", &path("ca"), "--name", "app", "--out", &path("secrets/client")],
        0,
    );
    new.run(
        [
            "cert",
            "client",
            "--cluster",
            &path("ca"),
            "--name",
            "app",
            "--write",
            "",
            "--out",
            &path("restricted"),
        ],
        0,
    );
    let mut cluster =
        Cluster::new(folder.path(), Kind { name: "data", nodes: 1, development: false, settings: &[] });
    for (program, code) in [
        (Release { version: "0.1", has_member_command: false }.server(), 4),
        (RELEASE.server(), 4),
        (new.clone(), 0),
    ] {
        cluster.start_all(&program);
        cluster.settle().await;
        new.run(["put", "k", "v", "--servers", &cluster.servers(), "--identity", &path("restricted")], code);
        cluster.stop_all();
    }
}
