//! A cluster of each release is upgraded, and then outgrows its members' memory. No test sets a quota.

use std::time::Duration;

use raftmap::{Clerk, Error};
use support::{BulkPairs, Cluster, PAIRS_PER_MIB, Program, SHORT_WAITS, WAIT_UNIT, eventually, pause};
use tokio::sync::oneshot;

use super::client;
use super::operate::{call, start_all, stop, stop_all, wait_until_applied};
use super::release::{Release, V0_1, V0_2, V0_3};
use super::upgrade::Upgrade;

/// Releases before 0.3.0 lack this flag, and use the whole machine.
const MEMORY_FLAGS: [&str; 2] = ["--memory", "32MiB"];
/// The quota of 0.3.0 for that memory. A map moves to tables at an eighth more.
const QUOTA_OF_0_3: u64 = (32 << 20) / 6;
/// The cluster version rises once all members have supported it for this long: a minute, but for [`SHORT_WAITS`].
const UNTIL_FINAL: Duration = WAIT_UNIT.saturating_mul(120);

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_0_1_is_upgraded_under_load_and_outgrows_its_memory() {
    upgrade_and_grow(V0_1, client::v0_1::run).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_0_2_is_upgraded_under_load_and_outgrows_its_memory() {
    upgrade_and_grow(V0_2, client::v0_2::run).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_0_3_is_upgraded_under_load_and_outgrows_its_memory() {
    upgrade_and_grow(V0_3, client::v0_3::run).await;
}

async fn upgrade_and_grow<F: Future<Output = Result<u64, Error>> + Send + 'static>(
    release: Release,
    workload: fn(Clerk, String, oneshot::Receiver<()>) -> F,
) {
    let (new, has_quota) = (Program::current(), release.protocol >= 3);
    let cluster = Cluster::prepare(3, if has_quota { &MEMORY_FLAGS } else { &[] });
    let mut upgrade = Upgrade::begin(cluster, release, workload).await;
    upgrade.flags = if has_quota { &[] } else { &MEMORY_FLAGS };
    let (clerk, mut bulk) = (upgrade.cluster.clerk(), BulkPairs::default());
    bulk.put(&clerk, 0..2 * PAIRS_PER_MIB).await;
    for id in 1..=3 {
        if has_quota {
            assert_eq!(quota(&clerk).await, QUOTA_OF_0_3, "before node {id} is upgraded");
        }
        upgrade.switch_program(id, &new).await;
    }

    let has_risen = async || {
        let quota = quota(&clerk).await;
        assert!(quota >= QUOTA_OF_0_3, "the quota has fallen to {quota}");
        quota > QUOTA_OF_0_3
    };
    eventually("the quota to follow the disks", has_risen).await;
    assert_eq!(cluster_version(&upgrade.cluster), 6);
    eventually("the quota of all disks", async || quota(&clerk).await > 64 << 20).await;
    bulk.put(&clerk, PAIRS_PER_MIB..40 * PAIRS_PER_MIB).await;
    bulk.delete(&clerk, 100..200).await;
    upgrade.switch_program(2, &new).await;
    assert_eq!(count_nodes_with_tables(&upgrade.cluster), 3);
    bulk.check(&clerk).await;
    let last = call(&upgrade.cluster, &release.server(), &["scan", "bulk/01023"]);
    assert_eq!(String::from_utf8_lossy(&last.stdout).matches("bulk/01023").count(), 10);
    assert!(!upgrade.cluster.logs().contains("cannot be read"), "a file of the release was not understood");
    upgrade.stop_and_check().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_table_is_written_while_a_downgrade_to_0_1_is_possible() {
    check_no_tables_while_downgradable(V0_1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_table_is_written_while_a_downgrade_to_0_2_is_possible() {
    check_no_tables_while_downgradable(V0_2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_table_is_written_while_a_downgrade_to_0_3_is_possible() {
    check_no_tables_while_downgradable(V0_3).await;
}

/// The release stores a map that is large enough for tables under [`MEMORY_FLAGS`].
async fn check_no_tables_while_downgradable(release: Release) {
    let (old, new, all) = (release.server(), Program::current(), 0..7 * PAIRS_PER_MIB);
    let mut cluster = Cluster::prepare(3, &["--max-raft-state", "4MiB"]);
    start_all(&mut cluster, &old, &[]).await;
    let (clerk, mut bulk) = (cluster.clerk(), BulkPairs::default());
    bulk.put(&clerk, all.clone()).await;

    // Beside a member of the release, this build does what 0.3.0 does.
    let mut found = Vec::new();
    for program in [&V0_3.server(), &new] {
        for id in [1, 2] {
            restart(&mut cluster, id, program, &MEMORY_FLAGS).await;
        }
        while cluster.leader().await == 3 {
            restart(&mut cluster, 3, &old, &[]).await;
        }
        bulk.put(&clerk, all.clone()).await;
        wait_until_applied(&cluster).await;
        let led_by_it = async || clerk.quota().await.ok()?.limit.filter(|quota| *quota <= 2 * QUOTA_OF_0_3);
        found.push((
            eventually("the quota", led_by_it).await,
            cluster_version(&cluster),
            count_nodes_with_tables(&cluster),
        ));
    }
    assert!(found[0] == found[1] && found[1].2 == 0, "quota, version, tables: {found:?}");

    let protocol = release.protocol.to_string();
    restart(&mut cluster, 3, &new, &[&MEMORY_FLAGS[..], &["--max-protocol", &protocol]].concat()).await;
    pause(UNTIL_FINAL * 3 / 2).await;
    bulk.put(&clerk, all.clone()).await;
    wait_until_applied(&cluster).await;
    assert_eq!((quota(&clerk).await, cluster_version(&cluster), count_nodes_with_tables(&cluster)), found[0]);
    for id in 1..=3 {
        restart(&mut cluster, id, &old, &[]).await;
    }
    bulk.check(&clerk).await;
    cluster.wait_equal_digests().await;

    // Without the flag, the way back ends with the cluster version, and no table is there before.
    for id in 1..=3 {
        restart(&mut cluster, id, &new, &MEMORY_FLAGS).await;
    }
    let all_have_tables = async || {
        let with_tables = count_nodes_with_tables(&cluster);
        assert!(with_tables == 0 || cluster_version(&cluster) >= 4);
        assert!(quota(&clerk).await >= found[0].0, "the quota has fallen");
        with_tables == 3
    };
    eventually("tables", all_have_tables).await;
    bulk.check(&clerk).await;
    cluster.wait_equal_digests().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_on_a_small_disk_lowers_the_quota_to_a_third_of_it() {
    let mut quotas = Vec::new();
    for program in [V0_3.server(), Program::current()] {
        let mut cluster = Cluster::prepare(3, &["--memory", "1GiB", "--disk-quota", "256MiB"]);
        start_all(&mut cluster, &program, &[]).await;
        let clerk = cluster.clerk();
        BulkPairs::default().put(&clerk, 0..PAIRS_PER_MIB).await;
        quotas.push((quota(&clerk).await, cluster_version(&cluster)));
        stop_all(&mut cluster).await;
    }
    let mebibytes: Vec<_> = quotas.iter().map(|(quota, version)| (quota >> 20, *version)).collect();
    assert!(matches!(mebibytes[..], [(170, 3), (80..=85, 6)]), "{mebibytes:?}");
}

async fn restart(cluster: &mut Cluster, id: u64, program: &Program, flags: &[&str]) {
    stop(cluster, id).await;
    let waits = if *program == Program::current() { &SHORT_WAITS[..] } else { &[] };
    cluster.spawn_as(id, program, &[flags, waits].concat());
    wait_until_applied(cluster).await;
}

async fn quota(clerk: &Clerk) -> u64 {
    clerk.quota().await.unwrap().limit.unwrap()
}

fn cluster_version(cluster: &Cluster) -> u64 {
    call(cluster, &Program::current(), &["status", "--json"]).json()["cluster_version"].as_u64().unwrap()
}

fn count_nodes_with_tables(cluster: &Cluster) -> usize {
    (1..=3).filter(|id| cluster.has_tables(*id)).count()
}
