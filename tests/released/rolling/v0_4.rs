//! Rolling upgrades from 0.4.0 and back, with tables on the members. The way back stays open while one member runs 0.4.0.
//!
//! A test knows which build sends a snapshot because both other voters run that build.

use std::time::Duration;

use raftmap::{Clerk, Keys, Transaction};
use support::{BulkPairs, Cluster, PAIRS_PER_MIB, Program, eventually, pause};
use tempfile::TempDir;

use super::client;
use super::fixtures::FixtureCluster;
use super::fixtures::contents::{Value, escape_bytes};
use super::fixtures::v0_4::{self, IN_MEMORY, IN_TABLES};
use super::operate::{call, read_table_status, stop};
use super::release::V0_4;
use super::upgrade::Upgrade;

const HOUR: Duration = Duration::from_secs(3_600);
/// Three times what a member keeps in memory.
const PAIRS: u64 = 10 * PAIRS_PER_MIB;
/// More than a leader keeps of its log for a member that lags.
const MISSED_PAIRS: u64 = 8 * PAIRS_PER_MIB;

#[tokio::test(flavor = "multi_thread")]
async fn members_with_tables_are_upgraded_and_downgraded_under_load_and_sent_the_changes_by_the_other_build()
{
    let old = V0_4.server();
    let new = Program::current();
    let folder = v0_4::unpack();
    let mut upgrade = begin(&folder, IN_TABLES).await;
    let mut bulk = BulkPairs::default();
    assert_all_have_tables(&upgrade.cluster).await;
    let clerk = upgrade.cluster.clerk();
    bulk.put(&clerk, 0..PAIRS).await;

    // The first switch to each build is beside two members of the other. The last one leaves both builds running, for the
    // comparison of the replicas.
    let switches = [(1, &new), (2, &new), (3, &old), (1, &old), (2, &old), (2, &new)];
    let mut removed_from = MISSED_PAIRS;
    for (id, program) in switches {
        stop(&mut upgrade.cluster, id).await;
        // The member's tables have these pairs, and only the leader's tombstones remove them.
        bulk.delete(&clerk, removed_from..removed_from + 10).await;
        removed_from += 10;
        bulk.put(&clerk, 0..MISSED_PAIRS).await;
        upgrade.bring_back(id, program).await;

        assert!(
            count_received(&upgrade.cluster, id, "changes").await > 0,
            "node {id}, {program:?}: {:?}",
            upgrade.cluster.counters(id).await
        );
        assert_all_have_tables(&upgrade.cluster).await;
        bulk.check(&clerk).await;
    }
    assert_has_pairs_of_fixture(&clerk).await;
    for caller in [&old, &new] {
        let status = call(&upgrade.cluster, caller, &["status", "--json"]).json();
        assert_eq!(status["cluster_version"], 4, "{status}");
        assert_eq!(status["cluster_id"].as_str(), v0_4::contents_of(IN_TABLES.name).cluster_id.as_deref());
    }
    upgrade.stop_and_check().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_with_tables_are_replaced_under_load_and_sent_the_whole_map_by_the_other_build() {
    let old = V0_4.server();
    let new = Program::current();
    let folder = v0_4::unpack();
    let mut upgrade = begin(&folder, IN_TABLES).await;
    let mut bulk = BulkPairs::default();
    bulk.put(&upgrade.cluster.clerk(), 0..PAIRS).await;

    for (switched, replaced, program) in [(None, 2, &new), (Some(1), 3, &old)] {
        if let Some(id) = switched {
            upgrade.switch_program(id, &new).await;
        }
        assert_all_have_tables(&upgrade.cluster).await;
        upgrade.replace(replaced, program).await;
        assert!(count_received(&upgrade.cluster, replaced, "whole").await > 0, "node {replaced}");
    }
    assert_all_have_tables(&upgrade.cluster).await;
    bulk.check(&upgrade.cluster.clerk()).await;
    upgrade.stop_and_check().await;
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
async fn an_upgrade_to_version_5_moves_the_ttls_to_the_tables_under_load_and_released_clients_go_on() {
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
    eventually("cluster version 5", async || version() == 5).await;

    stop(&mut upgrade.cluster, 2).await;
    clerk.apply(wide()).await.unwrap();
    bulk.put(&clerk, 0..PAIRS).await;
    upgrade.bring_back(2, &new).await;
    upgrade.replace(3, &new).await;
    upgrade.switch_program(1, &new).await;
    bulk.check(&clerk).await;
    assert_has_pairs_of_fixture(&clerk).await;
    assert_eq!(count_ttls(&clerk).await, ttl_count);
    let upgraded = upgrade.cluster.node_dir(1).display().to_string();
    upgrade.stop_and_check().await;
    let refused = old.run(&["log", "verify", "--dir", &upgraded]);
    assert!(refused.stderr.contains("version 5") && !refused.stderr.contains("damaged"), "{refused:?}");
}

/// The pairs of the fixture that have a TTL.
async fn count_ttls(clerk: &Clerk) -> usize {
    let pairs = clerk.pairs(Keys::prefix("ttl/")).into_vec().await.unwrap();
    clerk.ttls_of(&pairs).await.unwrap().into_iter().filter_map(|found| found?.left).count()
}

async fn begin(folder: &TempDir, kind: FixtureCluster) -> Upgrade {
    Upgrade::begin(kind.cluster(folder.path()), V0_4, client::v0_4::run).await
}

/// Under prefixes that the upgrade does not write, the fixture's pairs are unchanged, and no removed one is back.
async fn assert_has_pairs_of_fixture(clerk: &Clerk) {
    let written = v0_4::contents_of(IN_TABLES.name).pairs;
    for prefix in ["ballast/", "overwritten", "removed/", "span/", "ttl/"] {
        let pairs = clerk.pairs(Keys::prefix(prefix)).into_vec().await.unwrap();
        let found = pairs.iter().map(|pair| (escape_bytes(&pair.key), Value::new(pair.version, &pair.value)));
        let wanted = written.clone().into_iter().filter(|(key, _)| key.starts_with(prefix));
        assert_eq!(Vec::from_iter(found), Vec::from_iter(wanted));
    }
}

async fn assert_all_have_tables(cluster: &Cluster) {
    for id in cluster.ids() {
        assert!(read_table_status(cluster, id).await.is_some(), "node {id} has no tables");
    }
}

/// The snapshots that a member has received since its start: of `changes`, or of the `whole` map.
async fn count_received(cluster: &Cluster, id: u64, content: &str) -> u64 {
    cluster.counters(id).await[&format!("node_snapshots_received_{content}")]
}
