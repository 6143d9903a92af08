//! How the fixture of 0.4.0 was made, with the programs that `tests/released/build` makes of commit aaeb39ba, and GNU tar:
//!
//! ```text
//! SAVE_FIXTURE=1 cargo test --test upgrades v0_4::make && cargo test --test released v0_4
//! ```
//!
//! overwrites the archive and `contents.txt`, and checks their shape; it needs a quiet machine. Without the variable, the files
//! are only made in a temporary folder. This file is part of the target `upgrades`.
//!
//! The clusters get their writes from here, and the private maps the same ones from `client/private_map_v0_4.rs`:
//!
//! | writes                                               | in memory | in tables                                     |
//! |------------------------------------------------------|-----------|-----------------------------------------------|
//! | the first pairs, with a long TTL                     | snapshot  | the oldest table, a merge's, with the ballast |
//! | overwrites and removals of those                     | snapshot  | a second table; then the scrub takes one step |
//! | a key with a TTL of seconds                          |           | a third table                                 |
//! | a removal, more TTLs, and transactions in a span     | log       | log                                           |

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use raftmap::{Clerk, Keys};
use support::{Cluster, eventually};
use tokio::task::JoinSet;

use super::super::fixtures::contents::{self, Contents};
use super::super::fixtures::v0_4::{
    BACKUP_OF_MEMORY, BACKUP_OF_TABLES, EXPORT, FILLER_BYTES, IN_MEMORY, IN_TABLES, ONE_SCRUB_STEP,
    PRIVATE_IN_MEMORY, PRIVATE_IN_TABLES, REMOVED_IN_LOG, REMOVED_IN_SNAPSHOT,
};
use super::super::fixtures::{self, FixtureCluster, v0_4};
use super::super::operate::{
    call, read_all_pairs, read_table_status, read_ttls, start_all, stop_all, wait_for_membership,
    wait_until_applied, with_membership,
};
use super::super::release::V0_4;
use super::super::steps;

const HOUR: Duration = Duration::from_secs(3_600);
/// Long enough to last until the kill.
const SHORT_TTL: Duration = Duration::from_secs(8);
/// No scrub begins under this flag.
const NO_SCRUB_STEP: [&str; 2] = ["--scrub-period", "365d"];

#[tokio::test(flavor = "multi_thread")]
async fn make_the_stored_fixtures_of_release_0_4() {
    let temp = tempfile::tempdir().unwrap();
    let folder = temp.path();
    let saves = std::env::var_os("SAVE_FIXTURE").is_some();
    steps::issue_identities(folder, &V0_4.server(), 3);

    let mut all = BTreeMap::new();
    all.insert(IN_MEMORY.name.to_owned(), make_cluster_in_memory(folder, saves).await);
    all.insert(IN_TABLES.name.to_owned(), make_cluster_in_tables(folder, saves).await);
    for (kind, name) in [("memory", PRIVATE_IN_MEMORY), ("tables", PRIVATE_IN_TABLES)] {
        let mut program = V0_4.program("private_map_v0_4").command();
        program.arg(kind).arg(folder.join(name));
        all.insert(name.to_owned(), steps::kill_private_map(program));
    }
    assert_eq!(contents::parse_contents(&contents::format_contents(&all)), all);

    if saves {
        let mut names = vec!["secrets/client", "secrets/node-1", "secrets/node-2", "secrets/node-3"];
        names.extend([BACKUP_OF_MEMORY, BACKUP_OF_TABLES, EXPORT]);
        names.extend(all.keys().map(String::as_str));
        fixtures::save(v0_4::RELEASE, folder, &names, &all);
    }
}

async fn make_cluster_in_memory(folder: &Path, saves: bool) -> Contents {
    let mut cluster = start_cluster(folder, IN_MEMORY, saves).await;
    let mut contents = Contents::default();
    write_first_pairs(&cluster, &mut contents).await;
    overwrite_and_remove(&cluster.clerk()).await;
    fill_log_until_snapshot(&cluster).await;
    write_tail(&cluster, &mut contents).await;
    fs::write(folder.join(EXPORT), call(&cluster, &V0_4.server(), &["export"]).stdout).unwrap();
    back_up_and_kill(&mut cluster, contents, &folder.join(BACKUP_OF_MEMORY)).await
}

async fn make_cluster_in_tables(folder: &Path, saves: bool) -> Contents {
    let mut cluster = start_cluster(folder, IN_TABLES, saves).await;
    let mut contents = Contents::default();
    write_first_pairs(&cluster, &mut contents).await;
    grow_and_shrink(&cluster).await;
    overwrite_and_remove(&cluster.clerk()).await;
    fill_log_until_snapshot(&cluster).await;

    stop_all(&mut cluster).await;
    start_all(&mut cluster, &V0_4.server(), &ONE_SCRUB_STEP).await;
    for id in cluster.ids() {
        let has_begun = async || read_table_status(&cluster, id).await.unwrap().scrubbed_bytes > 0;
        eventually("a step of the scrub", has_begun).await;
    }

    let clerk = cluster.clerk();
    clerk.put_for("expiring/snapshot", "short", SHORT_TTL).await.unwrap();
    fill_log_until_snapshot(&cluster).await;
    clerk.put_for("expiring/tail", "short", SHORT_TTL).await.unwrap();
    write_tail(&cluster, &mut contents).await;
    back_up_and_kill(&mut cluster, contents, &folder.join(BACKUP_OF_TABLES)).await
}

async fn start_cluster(folder: &Path, kind: FixtureCluster, saves: bool) -> Cluster {
    let mut cluster = kind.cluster(folder);
    if saves {
        fixtures::use_stored_addresses(&mut cluster);
    }
    start_all(&mut cluster, &V0_4.server(), &NO_SCRUB_STEP).await;
    wait_for_membership(&cluster).await;
    call(&cluster, &V0_4.server(), &["quota", "64MiB"]);
    cluster
}

async fn write_first_pairs(cluster: &Cluster, contents: &mut Contents) {
    let clerk = cluster.clerk();
    steps::write_basics(&clerk).await;
    clerk.put_many([("overwritten", "old"), ("journal", "after"), (REMOVED_IN_LOG, "old")]).await.unwrap();
    clerk.put_many(REMOVED_IN_SNAPSHOT.map(|key| (key, "old"))).await.unwrap();
    clerk.put(b"binary/\xff\x00", b"\xfe\n\x00\"").await.unwrap();
    clerk.put_for("ttl/snapshot", "long", 1_000 * HOUR).await.unwrap();
    steps::session_with_commits(cluster, contents).await;
}

/// Makes the map outgrow its memory, and removes so much that each member merges all its tables. The ballast that stays is
/// little more than a step of the scrub reads, which keeps the tests quick.
async fn grow_and_shrink(cluster: &Cluster) {
    let clerk = cluster.clerk();
    clerk.load((0..80).map(|number| (format!("ballast/{number:02}"), vec![0; FILLER_BYTES]))).await.unwrap();
    fill_log_until_snapshot(cluster).await;
    clerk.delete_all(Keys::range("ballast/20".."ballast/80")).await.unwrap();
    for id in cluster.ids() {
        let is_merged = async || {
            let tables = read_table_status(cluster, id).await.unwrap();
            if tables.count == 1 && tables.bytes < 2 << 20 { Ok(()) } else { Err(tables) }
        };
        eventually("a merge of all tables", is_merged).await;
    }
}

async fn overwrite_and_remove(clerk: &Clerk) {
    clerk.put("overwritten", "new").await.unwrap();
    clerk.append("journal", " a restart").await.unwrap();
    assert!(clerk.delete("removed/key").await.unwrap());
    assert_eq!(clerk.delete_all(Keys::prefix("removed/range/")).await.unwrap(), 2);
}

/// Returns once the snapshot of each member has all earlier writes.
async fn fill_log_until_snapshot(cluster: &Cluster) {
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
async fn write_tail(cluster: &Cluster, contents: &mut Contents) {
    let clerk = cluster.clerk();
    clerk.put_many((0..5).map(|number| (format!("large/{number}"), "small"))).await.unwrap();
    assert!(clerk.delete(REMOVED_IN_LOG).await.unwrap());
    clerk.put_for("ttl/tail", "long", 2_000 * HOUR).await.unwrap();
    clerk.push("pushed/", "first").await.unwrap();
    steps::session_with_commits(cluster, contents).await;
    // Concurrent transactions share a log entry.
    let mut adds = JoinSet::new();
    for number in 0..8 {
        let clerk = clerk.clone();
        adds.spawn(async move { clerk.add(format!("span/{number}"), number).await.unwrap() });
    }
    adds.join_all().await;
    contents.index = Some(clerk.read_index().await.unwrap());
}

/// Takes the backup, notes what the cluster holds, and kills it.
async fn back_up_and_kill(cluster: &mut Cluster, contents: Contents, backup: &Path) -> Contents {
    wait_until_applied(cluster).await;
    call(cluster, &V0_4.server(), &["backup", "--out", backup.to_str().unwrap()]);
    let clerk = cluster.clerk();
    let contents = Contents {
        pairs: read_all_pairs(&clerk).await,
        ttls: read_ttls(&clerk).await,
        quota: clerk.quota().await.unwrap().set,
        cluster_id: clerk.cluster_id().map(|id| id.to_string()),
        ..with_membership(cluster, contents).await
    };
    cluster.kill_all();
    contents
}
