//! The rolling upgrades of members with tables.
//!
//! A test knows which build sends a snapshot because both other voters run that build.

use raftmap::{Clerk, Keys};
use support::{BulkPairs, Cluster, PAIRS_PER_MIB, Program};

use super::fixtures::contents::{Contents, Value, escape_bytes};
use super::operate::{NEWEST_VERSION, call, read_table_status, stop};
use super::release;
use super::upgrade::Upgrade;

/// Three times what a member keeps in memory.
const PAIRS: u64 = 10 * PAIRS_PER_MIB;
/// More than a leader keeps of its log for a member that lags.
const MISSED_PAIRS: u64 = 8 * PAIRS_PER_MIB;

/// Restarts one member after the other with the program that `switches` gives it, and ends the upgrade. Each member is away for so
/// long that it is sent the changes from the leader's tables. `written` is what the cluster's fixture holds.
pub(super) async fn switch_members_that_need_the_changes(
    mut upgrade: Upgrade,
    switches: &[(u64, &Program)],
    written: &Contents,
) {
    let mut bulk = BulkPairs::default();
    assert_all_have_tables(&upgrade.cluster).await;
    let clerk = upgrade.cluster.clerk();
    bulk.put(&clerk, 0..PAIRS).await;

    let mut removed_from = MISSED_PAIRS;
    for &(id, program) in switches {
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

    assert_has_pairs_of_fixture(&clerk, written).await;
    for caller in [&release::server(), &Program::current()] {
        let status = call(&upgrade.cluster, caller, &["status", "--json"]).json();
        assert_eq!(status["cluster_version"], NEWEST_VERSION, "{status}");
        assert_eq!(status["cluster_id"].as_str(), written.cluster_id.as_deref());
    }
    upgrade.stop_and_check().await;
}

/// Replaces one member by an empty one of this build, and another by an empty one of the release. Each of the two is sent the
/// whole map by the other build. Node 1 keeps the release, and with it the cluster version.
pub(super) async fn replace_members_with_the_other_build(mut upgrade: Upgrade) {
    let old = release::server();
    let new = Program::current();
    let mut bulk = BulkPairs::default();
    bulk.put(&upgrade.cluster.clerk(), 0..PAIRS).await;

    for (leader, replaced, program) in [(None, 2, &new), (Some(2), 3, &old)] {
        if let Some(id) = leader {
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

/// Under prefixes that the upgrade does not write, the fixture's pairs are unchanged, and no removed pair or TTL is back.
async fn assert_has_pairs_of_fixture(clerk: &Clerk, written: &Contents) {
    for prefix in ["ballast/", "overwritten", "removed/", "span/", "ttl/"] {
        let pairs = clerk.pairs(Keys::prefix(prefix)).into_vec().await.unwrap();
        let found = pairs.iter().map(|pair| (escape_bytes(&pair.key), Value::new(pair.version, &pair.value)));
        let wanted = written.pairs.clone().into_iter().filter(|(key, _)| key.starts_with(prefix));
        assert_eq!(Vec::from_iter(found), Vec::from_iter(wanted));
    }

    let keys = Vec::from_iter(written.pairs.keys().filter(|key| key.starts_with("ttl/")));
    for (key, found) in keys.iter().zip(clerk.get_with_ttl(&keys).await.unwrap()) {
        assert_eq!(found.unwrap().left.is_some(), written.ttls.contains_key(*key), "the TTL of {key}");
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
