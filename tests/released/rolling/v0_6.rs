//! Rolling upgrades from 0.6.0 and back, on members that have a secret, and TTLs in their tables.

use support::{Cluster, Program, eventually};
use tempfile::TempDir;

use super::client;
use super::fixtures::v0_6::{self, IN_TABLES};
use super::operate::{call, wait_for_membership, wipe};
use super::release::V0_6;
use super::tables::{replace_members_with_the_other_build, switch_members_that_need_the_changes};
use super::upgrade::Upgrade;

#[tokio::test(flavor = "multi_thread")]
async fn all_members_are_upgraded_under_load_and_go_back_and_each_is_sent_the_changes() {
    let old = V0_6.server();
    let new = Program::current();
    let folder = v0_6::unpack();
    let mut upgrade = begin(&folder).await;
    // This keeps the way back open, whichever cluster version this build supports.
    upgrade.limited = Some(3);

    // The first switch to each build is beside two members of the other. The last one leaves both builds running, for the
    // comparison of the replicas.
    let switches = [(1, &new), (2, &new), (3, &new), (1, &old), (2, &old)];
    switch_members_that_need_the_changes(upgrade, &switches, &v0_6::contents_of(IN_TABLES.name)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_with_tables_are_replaced_under_load_and_sent_the_whole_map_by_the_other_build() {
    let folder = v0_6::unpack();
    replace_members_with_the_other_build(begin(&folder).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_release_restores_a_backup_of_a_newer_cluster_and_its_members_join() {
    let (old, new) = (V0_6.server(), Program::current());
    let mut cluster = Cluster::start(&[]).await;
    let is_final = async || call(&cluster, &new, &["status"]).stdout_text().contains("cluster version 6");
    eventually("cluster version 6", is_final).await;
    let version = cluster.clerk().put("key", "value").await.unwrap();
    let backup = cluster.dir.path().join("backup").display().to_string();
    call(&cluster, &new, &["backup", "--out", &backup]);
    cluster.ids().into_iter().for_each(|id| wipe(&mut cluster, id));

    let (dir, listen) = (cluster.node_dir(1).display().to_string(), cluster.addresses[&1].to_string());
    let restore = ["restore", "--accept-lost-writes", "--from", &backup, "--dir", &dir, "--id", "1"];
    old.run(&[&restore[..], &["--listen", &listen]].concat()).expect_code(0);
    cluster.initial_members = vec![1];
    for (id, program) in [(1, &old), (2, &old), (3, &new)] {
        cluster.spawn_as(id, program, &[]);
    }
    wait_for_membership(&cluster).await;
    assert_eq!(cluster.clerk().get("key").await.unwrap().unwrap().version, version);
}

async fn begin(folder: &TempDir) -> Upgrade {
    Upgrade::begin(IN_TABLES.cluster(folder.path()), V0_6, client::v0_6::run).await
}
