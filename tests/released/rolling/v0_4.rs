//! Rolling upgrades from 0.4.0 and back, with tables on the members. The way back stays open while one member runs 0.4.0.

use std::time::Duration;

use raftmap::{Clerk, Keys, Transaction};
use support::{BulkPairs, Program, eventually, pause};
use tempfile::TempDir;

use super::client;
use super::fixtures::FixtureCluster;
use super::fixtures::v0_4::{self, IN_MEMORY, IN_TABLES};
use super::operate::{call, read_table_status, stop};
use super::release::V0_4;
use super::tables::{
    PAIRS, assert_all_have_tables, assert_has_pairs_of_fixture, replace_members_with_the_other_build,
    switch_members_that_need_the_changes,
};
use super::upgrade::Upgrade;

const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test(flavor = "multi_thread")]
async fn members_with_tables_are_upgraded_and_downgraded_under_load_and_sent_the_changes_by_the_other_build()
{
    let old = V0_4.server();
    let new = Program::current();
    let folder = v0_4::unpack();
    let upgrade = begin(&folder, IN_TABLES).await;

    // The first switch to each build is beside two members of the other. The last one leaves both builds running, for the
    // comparison of the replicas.
    let switches = [(1, &new), (2, &new), (3, &old), (1, &old), (2, &old), (2, &new)];
    switch_members_that_need_the_changes(upgrade, &switches, &v0_4::contents_of(IN_TABLES.name)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_with_tables_are_replaced_under_load_and_sent_the_whole_map_by_the_other_build() {
    let folder = v0_4::unpack();
    replace_members_with_the_other_build(begin(&folder, IN_TABLES).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mixed_cluster_outgrows_its_memory_under_load_and_the_release_opens_the_tables_of_this_build() {
    let folder = v0_4::unpack();
    let mut upgrade = begin(&folder, IN_MEMORY).await;
    upgrade.switch_program(2, &Program::current()).await;
    assert_eq!(read_table_status(&upgrade.cluster, 2).await, None);

    let mut bulk = BulkPairs::default();
    bulk.put(&upgrade.cluster.clerk(), 0..PAIRS).await;
    for id in IN_MEMORY.ids {
        eventually("tables", async || read_table_status(&upgrade.cluster, *id).await).await;
    }
    upgrade.switch_program(1, &Program::current()).await;
    upgrade.switch_program(2, &V0_4.server()).await;
    assert_all_have_tables(&upgrade.cluster).await;
    bulk.check(&upgrade.cluster.clerk()).await;
    upgrade.stop_and_check().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_to_version_6_moves_the_ttls_to_the_tables_under_load_and_released_clients_go_on() {
    let (old, new) = (V0_4.server(), Program::current());
    let folder = v0_4::unpack();
    let mut upgrade = begin(&folder, IN_TABLES).await;
    let (mut bulk, clerk) = (BulkPairs::default(), upgrade.cluster.clerk());
    let wide = || (0..2_000).fold(Transaction::new(), |all, it| all.put_for(format!("wide/{it}"), "", HOUR));
    let refused = clerk.apply(wide()).await.unwrap_err();
    assert!(matches!(refused, raftmap::Error::Unsupported(_)), "{refused}");
    let ttl_count = count_ttls(&clerk).await;
    assert!(ttl_count > 0);
    for id in IN_TABLES.ids {
        upgrade.switch_program(*id, &new).await;
    }
    // The cluster version rises once all members have supported it for a minute.
    pause(Duration::from_secs(60)).await;
    let version = || call(&upgrade.cluster, &old, &["status", "--json"]).json()["cluster_version"].clone();
    eventually("cluster version 6", async || version() == 6).await;

    stop(&mut upgrade.cluster, 2).await;
    clerk.apply(wide()).await.unwrap();
    bulk.put(&clerk, 0..PAIRS).await;
    upgrade.bring_back(2, &new).await;
    upgrade.replace(3, &new).await;
    upgrade.switch_program(1, &new).await;
    bulk.check(&clerk).await;
    assert_has_pairs_of_fixture(&clerk, &v0_4::contents_of(IN_TABLES.name)).await;
    assert_eq!(count_ttls(&clerk).await, ttl_count);
    let upgraded = upgrade.cluster.node_dir(1).display().to_string();
    upgrade.stop_and_check().await;
    let refused = old.run(&["log", "verify", "--dir", &upgraded]);
    assert!(refused.stderr.contains("version 6") && !refused.stderr.contains("damaged"), "{refused:?}");
}

/// The pairs of the fixture that have a TTL.
async fn count_ttls(clerk: &Clerk) -> usize {
    let pairs = clerk.pairs(Keys::prefix("ttl/")).into_vec().await.unwrap();
    clerk.ttls_of(&pairs).await.unwrap().into_iter().filter_map(|found| found?.left).count()
}

async fn begin(folder: &TempDir, kind: FixtureCluster) -> Upgrade {
    Upgrade::begin(kind.cluster(folder.path()), V0_4, client::v0_4::run).await
}
