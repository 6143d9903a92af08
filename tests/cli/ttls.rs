//! TTLs run on while real members are down, and between a backup and its restore.

use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::restore::{self, AcceptLostWrites};
use support::{Cluster, pause, pause_blocking, run};

const BRIEF: Duration = Duration::from_secs(2);
const HOUR: Duration = Duration::from_secs(3_600);

/// Stops all members for longer than `BRIEF`. Node 1 then boots with its clock a day ahead if `has_wrong_clock`.
/// Returns how much of an hour's TTL is left afterwards, if any.
async fn outlast_an_outage(nodes: u64, has_wrong_clock: bool) -> Option<Duration> {
    let mut cluster = Cluster::prepare(nodes, &[]);
    cluster.spawn_all().await;
    let clerk = cluster.clerk();
    let lease = clerk.lease(HOUR).await.unwrap();
    let claim = lease.claim("claim", "").await.unwrap().unwrap();
    clerk.put_for("hour", "", HOUR).await.unwrap();
    clerk.put_for("token", "", BRIEF).await.unwrap();

    cluster.kill_all();
    pause(BRIEF + Duration::from_secs(1)).await;
    for id in cluster.ids() {
        let is_wrong = has_wrong_clock && id == 1;
        cluster.spawn_with(id, if is_wrong { &["--boot-clock-ahead=24h"] } else { &[] });
    }

    assert_eq!(clerk.get("token").await.unwrap(), None);
    assert_eq!(clerk.get("claim").await.unwrap().map(|found| found.version), Some(claim.token()));
    clerk.get_with_ttl(["hour"]).await.unwrap().remove(0)?.left
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_of_a_cluster_counts_for_ttls_and_one_wrong_clock_does_not() {
    let left = outlast_an_outage(3, true).await.unwrap();
    assert!(left < HOUR - BRIEF, "{left:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_stop_of_a_single_node_counts_for_ttls() {
    let left = outlast_an_outage(1, false).await.unwrap();
    assert!(left < HOUR - BRIEF, "{left:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_that_boots_with_its_clock_ahead_ends_no_lease() {
    assert_eq!(outlast_an_outage(1, true).await, None, "the clock must be believed");
}

#[test]
fn a_restore_and_an_export_count_the_age_of_a_backup_or_a_directory() {
    let home = tempfile::tempdir().unwrap();
    let map = Map::open(home.path().join("map")).unwrap();
    map.put_for("hour", "", HOUR).unwrap();
    map.put_for("token", "", BRIEF).unwrap();
    map.backup(home.path().join("backup")).unwrap();
    map.close().unwrap();
    pause_blocking(BRIEF);

    for source in ["backup", "map"].map(|name| home.path().join(name)) {
        let exported = run(&["export", "--from", source.to_str().unwrap()]).expect_code(0);
        let lines = exported.stdout_text();
        assert!(lines.contains("\"hour\"") && !lines.contains("\"token\""), "{lines}");

        let new = tempfile::tempdir().unwrap();
        restore::look(std::slice::from_ref(&source))
            .unwrap()
            .restore_alone(new.path(), AcceptLostWrites)
            .unwrap();
        let found = Map::open(new.path()).unwrap().get_with_ttl(["hour", "token"]).unwrap();
        assert!(found[0].as_ref().unwrap().left < Some(HOUR - BRIEF / 2) && found[1].is_none(), "{found:?}");
    }
}
