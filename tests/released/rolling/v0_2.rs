//! Rolling upgrades from 0.2.0 and back, under clients that use transactions, TTLs and watches.

use super::client;
use super::cluster::Program;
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
