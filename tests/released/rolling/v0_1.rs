//! Rolling upgrades from 0.1.0, and back while the cluster version allows it.

use support::{Program, SHORT_WAITS, eventually};

use super::client;
use super::fixtures::v0_1::{KINDS, unpack};
use super::operate::{read_all_pairs, start_all, stop, wait_until_applied, wipe};
use super::release::V0_1;
use super::upgrade::Upgrade;

#[tokio::test(flavor = "multi_thread")]
async fn members_are_upgraded_and_downgraded_under_load() {
    let (old, new) = (V0_1.server(), Program::current());
    let folder = unpack();
    let mut upgrade = Upgrade::begin(KINDS[2].cluster(folder.path()), V0_1, client::v0_1::run).await;
    upgrade.limited = Some(3);
    for program in [&new, &old] {
        for id in 1..=3 {
            upgrade.switch_program(id, program).await;
        }
    }
    // Both are at work when the replicas are compared.
    upgrade.switch_program(2, &new).await;
    upgrade.switch_program(3, &new).await;
    upgrade.stop_and_check().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgraded_cluster_replaces_a_disk_under_clients_of_both_versions() {
    let (old, new) = (V0_1.server(), Program::current());
    let folder = unpack();
    let mut upgrade = Upgrade::begin(KINDS[2].cluster(folder.path()), V0_1, client::v0_1::run).await;
    for id in 1..=3 {
        stop(&mut upgrade.cluster, id).await;
        upgrade.start(id, &new);
        wait_until_applied(&upgrade.cluster).await;
    }
    wipe(&mut upgrade.cluster, 3);
    upgrade.start(3, &new);
    wait_until_applied(&upgrade.cluster).await;
    assert_eq!(upgrade.cluster.clerk().members().await.unwrap().level, 2);
    upgrade.wait_for_all_clients_to_progress().await;
    let filled = upgrade.cluster.node_dir(3).display().to_string();
    upgrade.stop_and_check().await;
    let refused = old.run(&["log", "verify", "--dir", &filled]);
    assert!(refused.code != Some(0) && refused.stderr.contains("version"), "{refused:?}");
}

/// No member remembers its disk id: neither 0.1.0, nor this build on a log of 0.1.0.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_wiped_during_an_upgrade_has_no_vote_until_it_has_caught_up() {
    let (old, new) = (V0_1.server(), Program::current());
    let folder = unpack();
    let mut cluster = KINDS[2].cluster(folder.path());
    start_all(&mut cluster, &old, &[]).await;
    let written = read_all_pairs(&cluster.clerk()).await;
    wipe(&mut cluster, 3);
    for upgraded in 1..=2 {
        let logged = cluster.log(3).len();
        cluster.spawn_as(3, &new, &SHORT_WAITS);
        let is_told = async || cluster.log(3)[logged..].contains("this node catches up once node");
        eventually("node 3 to wait for the upgrade", is_told).await;
        cluster.kill(3);
        stop(&mut cluster, upgraded).await;
        cluster.spawn_as(upgraded, &new, &SHORT_WAITS);
        wait_until_applied(&cluster).await;
    }
    cluster.spawn_as(3, &new, &SHORT_WAITS);
    wait_until_applied(&cluster).await;
    assert_eq!(cluster.clerk().members().await.unwrap().level, 2, "it has voted as an initial member");
    assert_eq!(read_all_pairs(&cluster.clerk()).await, written);
}
