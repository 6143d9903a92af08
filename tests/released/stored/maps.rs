//! Makes the two clusters under a secret and the maps of the last release's fixture.
//!
//! The test's process only sends the plain writes, as a client of the clusters and as a guest of the shared maps. The release's
//! processes write every file, and its library makes the jobs, the locks and the typed maps.
//!
//! | writes to a map in tables                                         | end up in        |
//! |-------------------------------------------------------------------|------------------|
//! | the first pairs, some with a long TTL, and the ballast            | the oldest table |
//! | overwrites and removals of those pairs, and changes of their TTLs | a later table    |
//! | a key with a TTL of seconds                                       | a third table    |
//! | a wide transaction, a removal, more TTLs, transactions in a span  | the log          |

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use raftmap::{Clerk, Keys, Node, OpenOptions, Transaction};
use support::{DEADLINE, copy_dir, eventually};

use super::fixtures::contents::Contents;
use super::fixtures::v0_4::FILLER_BYTES;
use super::fixtures::v0_5::{
    BACKUP_OF_SHARED, BACKUP_OF_TABLES, CLAIMED, ENDED_TTLS, GUESTS_LOCK, HINTED_PREFIX, IN_MEMORY,
    IN_TABLES, SECRET, SHARED_CLOSED, SHARED_KILLED, TOUCHED, WIDE_SUM,
};
use super::fixtures::v0_8::PRIVATE_IN_TABLES;
use super::steps::{self, writer};
use super::writes::{
    CENTURY, SHORT_TTL, back_up_and_kill, fill_log_until_snapshot, make_cluster_in_memory,
    overwrite_and_remove, start_cluster, with_pairs, write_first_pairs, write_tail,
};
use crate::workers::RunningWorker;

/// So many values of [`FILLER_BYTES`] move a member's map to tables.
const MEMBERS_BALLAST: u64 = 60;
/// The same for a shared map, whose host has less memory.
const SHARED_BALLAST: u64 = 20;
/// The same for a map without a limit on its memory, which moves at 4 MiB.
const UNLIMITED_BALLAST: u64 = 75;

/// Writes the files in a `folder` that has the [identities](make_identities) already. Returns the contents of each directory.
pub(super) async fn make_maps(folder: &Path) -> BTreeMap<String, Contents> {
    let mut all = BTreeMap::new();
    all.insert(IN_MEMORY.name.to_owned(), make_cluster_in_memory(folder).await);
    all.insert(IN_TABLES.name.to_owned(), make_cluster_in_tables(folder).await);
    all.insert(SHARED_KILLED.to_owned(), make_killed_shared_map(folder).await);
    all.insert(SHARED_CLOSED.to_owned(), make_closed_map(&folder.join(SHARED_CLOSED), "shared", 0).await);
    let large = make_closed_map(&folder.join(PRIVATE_IN_TABLES), "unlimited", UNLIMITED_BALLAST).await;
    all.insert(PRIVATE_IN_TABLES.to_owned(), large);
    all
}

/// Makes the secret and the certificates, and gives nodes 1 and 2 the secret in place of theirs.
pub(super) fn make_identities(folder: &Path) {
    steps::issue_identities(folder, &writer().command(), 3);
    for id in [1, 2] {
        let identity = folder.join(format!("secrets/node-{id}"));
        fs::remove_dir_all(&identity).unwrap();
        copy_dir(&folder.join(SECRET), &identity);
    }
}

async fn make_cluster_in_tables(folder: &Path) -> Contents {
    let mut cluster = start_cluster(folder, IN_TABLES).await;
    let mut worker = RunningWorker::connect(writer(), &cluster);
    let clerk = cluster.clerk();
    let mut contents = Contents::default();

    steps::session_with_commits(&cluster, &mut contents).await;
    steps::write_features(&mut worker, "snapshot", &mut contents);
    write_tables(&clerk, MEMBERS_BALLAST, async || fill_log_until_snapshot(&cluster).await).await;
    steps::session_with_commits(&cluster, &mut contents).await;
    steps::write_features(&mut worker, "tail", &mut contents);
    write_tail(&clerk, &mut contents).await;

    back_up_and_kill(&mut cluster, worker, contents, &folder.join(BACKUP_OF_TABLES)).await
}

async fn make_killed_shared_map(folder: &Path) -> Contents {
    let dir = folder.join(SHARED_KILLED);
    let mut host = RunningWorker::open(writer(), "shared", &dir);
    let mut guest = RunningWorker::open(writer(), "guest", &dir);
    assert_ne!(host.ask(&format!("claim {CLAIMED}")), "taken");
    assert_ne!(guest.ask(&format!("lock {GUESTS_LOCK}")), "taken");

    let own = Node::open_with(&dir, OpenOptions::new().guest()).await.unwrap();
    let clerk = own.with_deadline(DEADLINE);
    let mut contents = Contents::default();
    steps::write_features(&mut guest, "snapshot", &mut contents);
    write_tables(&clerk, SHARED_BALLAST, async || fill_log_of_host_until_snapshot(&clerk, &dir).await).await;
    steps::write_features(&mut host, "tail", &mut contents);
    let contents = write_tail_and_read(&clerk, contents).await;
    guest.ask(&format!("backup {}", folder.join(BACKUP_OF_SHARED).display()));

    host.kill();
    guest.kill();
    contents
}

async fn make_closed_map(dir: &Path, role: &str, ballast: u64) -> Contents {
    let mut host = RunningWorker::open(writer(), role, dir);

    let own = Node::open_with(dir, OpenOptions::new().guest()).await.unwrap();
    let clerk = own.with_deadline(DEADLINE);
    let mut contents = Contents::default();
    // A map that has been watched keeps the names of its changed keys.
    let _watch = clerk.watch(Keys::prefix("color"), None).await.unwrap();
    steps::write_features(&mut host, "closed", &mut contents);
    write_first_pairs(&clerk).await;
    write_ballast(&clerk, ballast).await;
    overwrite_and_remove(&clerk).await;
    let contents = write_tail_and_read(&clerk, contents).await;

    own.shutdown().await.unwrap();
    host.ask("close");
    contents
}

/// Makes the writes of the table at the top of this file, up to the wide transaction and the second short TTL. `flush` returns
/// once a snapshot has all earlier writes.
async fn write_tables(clerk: &Clerk, ballast: u64, flush: impl AsyncFn()) {
    write_first_pairs(clerk).await;
    let keys_with_ttl = ENDED_TTLS.into_iter().chain([TOUCHED]);
    clerk.load_for(keys_with_ttl.map(|key| (key, "long")), CENTURY).await.unwrap();
    clerk.load((0..20).map(|number| (format!("{HINTED_PREFIX}{number:02}"), "old"))).await.unwrap();
    write_ballast(clerk, ballast).await;
    flush().await;

    overwrite_and_remove(clerk).await;
    let [removed, cleared] = ENDED_TTLS;
    assert!(clerk.delete(removed).await.unwrap());
    clerk.put(cleared, "for ever").await.unwrap();
    assert!(clerk.touch(TOUCHED, 4 * CENTURY).await.unwrap());
    assert_eq!(clerk.delete_all(Keys::prefix(HINTED_PREFIX)).await.unwrap(), 20);
    flush().await;

    clerk.put_for("expiring/snapshot", "short", SHORT_TTL).await.unwrap();
    flush().await;

    clerk.put_for("expiring/tail", "short", SHORT_TTL).await.unwrap();
    clerk.apply((0..1_025).fold(Transaction::new(), |steps, _| steps.add(WIDE_SUM, 1))).await.unwrap();
}

async fn write_ballast(clerk: &Clerk, values: u64) {
    let filler = |number| (format!("ballast/{number:02}"), vec![0; FILLER_BYTES]);
    clerk.load((0..values).map(filler)).await.unwrap();
}

/// Returns once the snapshot of the shared map in `dir` has all earlier writes.
async fn fill_log_of_host_until_snapshot(clerk: &Clerk, dir: &Path) {
    let written = clerk.read_index().await.unwrap();
    let command = writer().command();
    let has_snapshot = async || {
        let status = command.run(&["status", "--json", "--dir", dir.to_str().unwrap()]).expect_code(0).json();
        if status["nodes"][0]["snapshot"].as_u64().unwrap() >= written {
            return true;
        }
        clerk.put("large/0", vec![0; FILLER_BYTES]).await.unwrap();
        false
    };
    eventually("a snapshot", has_snapshot).await;
}

/// Makes the last writes to a shared map, and returns what its next open must find.
async fn write_tail_and_read(clerk: &Clerk, mut contents: Contents) -> Contents {
    write_tail(clerk, &mut contents).await;

    let mut contents = with_pairs(clerk, contents).await;
    let outlives_its_process = |key: &str| key != CLAIMED;
    contents.pairs.retain(|key, _| outlives_its_process(key));
    contents.ttls.retain(|key, _| outlives_its_process(key));
    contents
}
