//! Rolling upgrades from 0.1.0, and back while the cluster version allows it.

use std::time::{Duration, Instant};

use super::client;
use super::cluster::{Cluster, PATIENCE, Program};
use super::fixtures::v0_1::{KINDS, unpack};
use super::release::Release;
use super::upgrade::Upgrade;

const RELEASE: Release = Release { version: "0.1", has_member_command: false };

#[tokio::test(flavor = "multi_thread")]
async fn members_are_upgraded_and_taken_back_under_load() {
    let (old, new) = (RELEASE.server(), Program::new());
    let folder = unpack();
    let mut upgrade = Upgrade::begin(Cluster::new(folder.path(), KINDS[2]), RELEASE, client::v0_1::run).await;
    for program in [&new, &old] {
        for id in 1..=3 {
            upgrade.change(id, program).await;
        }
    }
    // Both are at work when the replicas are compared.
    upgrade.change(2, &new).await;
    upgrade.change(3, &new).await;
    upgrade.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgraded_cluster_replaces_a_disk_under_clients_of_both_versions() {
    let (old, new) = (RELEASE.server(), Program::new());
    let folder = unpack();
    let mut upgrade = Upgrade::begin(Cluster::new(folder.path(), KINDS[2]), RELEASE, client::v0_1::run).await;
    let cluster = &mut upgrade.cluster;
    for id in 1..=3 {
        cluster.stop(id);
        cluster.start(id, &new);
        cluster.settle().await;
    }
    cluster.wipe(3);
    cluster.start(3, &new);
    cluster.settle().await;
    assert_eq!(cluster.clerk().members().await.unwrap().level, 2);
    upgrade.all_go_on().await;
    let filled = upgrade.cluster.directory(3).display().to_string();
    upgrade.end().await;
    let refused = old.command().args(["log", "verify", "--dir", &filled]).output().unwrap();
    assert!(
        !refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("version"),
        "{refused:?}"
    );
}

/// Nobody there remembers its disk: neither 0.1.0, nor this one beside a log of that.
#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_is_emptied_during_an_upgrade_has_no_vote_before_it_is_filled() {
    let (old, new) = (RELEASE.server(), Program::new());
    let folder = unpack();
    let mut cluster = Cluster::new(folder.path(), KINDS[2]);
    cluster.start_all(&old);
    cluster.settle().await;
    let pairs = cluster.pairs().await;
    cluster.wipe(3);
    for upgraded in 1..=2 {
        let told = |cluster: &Cluster| cluster.logs().matches("this node catches up once node").count();
        let (before, begun) = (told(&cluster), Instant::now());
        cluster.start(3, &new);
        while told(&cluster) == before {
            assert!(begun.elapsed() < PATIENCE, "{}", cluster.logs());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        cluster.kill(3);
        cluster.stop(upgraded);
        cluster.start(upgraded, &new);
        cluster.settle().await;
    }
    cluster.start(3, &new);
    cluster.settle().await;
    assert_eq!(cluster.clerk().members().await.unwrap().level, 2, "it has voted as a founder");
    assert_eq!(cluster.pairs().await, pairs);
}
