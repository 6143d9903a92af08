//! The writes that a fixture's maps have in common. `maps.rs` says which of them end up in a snapshot, a table or the log.

use std::fs;
use std::path::Path;
use std::time::Duration;

use raftmap::{Clerk, Keys};
use support::{Cluster, eventually};
use tokio::task::JoinSet;

use super::fixtures::FixtureCluster;
use super::fixtures::contents::{Contents, unix_ms};
use super::fixtures::v0_4::{
    BACKUP_OF_MEMORY, EXPORT, FILLER_BYTES, IN_MEMORY, REMOVED_IN_LOG, REMOVED_IN_SNAPSHOT,
};
use super::operate::{
    call, found, read_all_pairs, read_ttls, set_quota, wait_for_membership, wait_until_applied,
    with_membership,
};
use super::steps::{self, writer};
use crate::workers::RunningWorker;

/// TTLs run on while a map is stored, and the fixture must outlive them.
pub(super) const CENTURY: Duration = Duration::from_hours(100 * 365 * 24);
/// Long enough to last until the kill.
pub(super) const SHORT_TTL: Duration = Duration::from_secs(20);
/// No scrub begins under this flag.
const NO_SCRUB_STEP: [&str; 2] = ["--scrub-period", "365d"];

/// Makes the cluster in memory, and its backup and export.
pub(super) async fn make_cluster_in_memory(folder: &Path) -> Contents {
    let mut cluster = start_cluster(folder, IN_MEMORY).await;
    let mut worker = RunningWorker::connect(writer(), &cluster);
    let mut contents = Contents::default();

    write_first_pairs(&cluster.clerk()).await;
    steps::session_with_commits(&cluster, &mut contents).await;
    steps::write_features(&mut worker, "snapshot", &mut contents);
    overwrite_and_remove(&cluster.clerk()).await;
    fill_log_until_snapshot(&cluster).await;

    steps::session_with_commits(&cluster, &mut contents).await;
    steps::write_features(&mut worker, "tail", &mut contents);
    write_tail(&cluster.clerk(), &mut contents).await;
    fs::write(folder.join(EXPORT), call(&cluster, &writer().command(), &["export"]).stdout).unwrap();
    back_up_and_kill(&mut cluster, worker, contents, &folder.join(BACKUP_OF_MEMORY)).await
}

pub(super) async fn start_cluster(folder: &Path, kind: FixtureCluster) -> Cluster {
    let mut cluster = steps::new_cluster(folder, kind);
    found(&mut cluster, &writer().command(), &NO_SCRUB_STEP);
    wait_for_membership(&cluster).await;
    set_quota(&cluster, &writer().command(), "64MiB").await;
    cluster
}

pub(super) async fn write_first_pairs(clerk: &Clerk) {
    steps::write_basics(clerk).await;
    clerk.put_many([("overwritten", "old"), ("journal", "after"), (REMOVED_IN_LOG, "old")]).await.unwrap();
    clerk.put_many(REMOVED_IN_SNAPSHOT.map(|key| (key, "old"))).await.unwrap();
    clerk.put(b"binary/\xff\x00", b"\xfe\n\x00\"").await.unwrap();
    clerk.put_for("ttl/snapshot", "long", 2 * CENTURY).await.unwrap();
}

pub(super) async fn overwrite_and_remove(clerk: &Clerk) {
    clerk.put("overwritten", "new").await.unwrap();
    clerk.append("journal", " a restart").await.unwrap();
    assert!(clerk.delete("removed/key").await.unwrap());
    assert_eq!(clerk.delete_all(Keys::prefix("removed/range/")).await.unwrap(), 2);
}

/// Returns once the snapshot of each member has all earlier writes.
pub(super) async fn fill_log_until_snapshot(cluster: &Cluster) {
    let clerk = cluster.clerk();
    let written = clerk.read_index().await.unwrap();
    for id in cluster.ids() {
        let has_snapshot = async || {
            if cluster.status(id).await.snapshot.0 >= written {
                return true;
            }
            clerk.put("large/0", vec![0; FILLER_BYTES]).await.unwrap();
            false
        };
        eventually("a snapshot", has_snapshot).await;
    }
}

/// These writes are too small together for another snapshot.
pub(super) async fn write_tail(clerk: &Clerk, contents: &mut Contents) {
    clerk.put_many((0..5).map(|number| (format!("large/{number}"), "small"))).await.unwrap();
    assert!(clerk.delete(REMOVED_IN_LOG).await.unwrap());
    clerk.put_for("ttl/tail", "long", 3 * CENTURY).await.unwrap();
    clerk.push("pushed/", "first").await.unwrap();
    // Concurrent transactions share a log entry.
    let mut adds = JoinSet::new();
    for number in 0..8 {
        let clerk = clerk.clone();
        adds.spawn(async move { clerk.add(format!("span/{number}"), number).await.unwrap() });
    }
    adds.join_all().await;
    contents.index = Some(clerk.read_index().await.unwrap());
}

/// Takes the backup, notes what the cluster holds, and kills it and its `worker`.
pub(super) async fn back_up_and_kill(
    cluster: &mut Cluster,
    worker: RunningWorker,
    contents: Contents,
    backup: &Path,
) -> Contents {
    wait_until_applied(cluster).await;
    call(cluster, &writer().command(), &["backup", "--out", backup.to_str().unwrap()]);
    let clerk = cluster.clerk();
    let contents = Contents {
        quota: clerk.quota().await.unwrap().set,
        cluster_id: clerk.cluster_id().map(|id| id.to_string()),
        ..with_membership(cluster, with_pairs(&clerk, contents).await).await
    };
    cluster.kill_all();
    worker.kill();
    contents
}

/// Sets the pairs and the TTLs of `contents` to those that the map has now.
pub(super) async fn with_pairs(clerk: &Clerk, contents: Contents) -> Contents {
    let (pairs, ttls) = (read_all_pairs(clerk).await, read_ttls(clerk).await);
    Contents { pairs, ttls, clock: Some(unix_ms()), ..contents }
}
