//! A cluster that 0.5.0 has left in its endless merge recovers when it is upgraded, although its disks stay as full as they are.
//!
//! That release decides by two formulas whether a disk is short of room. The first one makes a merge of all tables due, and holds
//! back the next table. Only the second one lets that merge drop tombstones, and it allows for the files that the log already has.
//! On a disk between the two, the merge keeps the tombstones for whose sake it runs, so it is due again, and no write is applied.

use std::collections::BTreeMap;
use std::fs::{self, DirEntry, File};
use std::ops::Range;
use std::time::Duration;

use raftmap::cluster::TableStatus;
use raftmap::{Clerk, Keys};
use support::{Cluster, Program, eventually, pause};

use super::operate::{read_table_status, start_all, stop, stop_all, wait_until_applied};
use super::release::V0_5;

/// The small bound on the log gives it small files, so that a new one does not take much of the free room.
const SETTINGS: [&str; 6] = ["--memory", "16MiB", "--disk-quota", "64MiB", "--max-raft-state", "1MiB"];
const DISK_BYTES: u64 = 64 << 20;
/// In each data directory, the file that stands for those of other programs.
const OTHER_FILE: &str = "other.tar";

const DOCUMENTS: u64 = 3_000;
/// A document's value repeats four letters so often. Such values take almost no room in a table, so a flush hardly changes the
/// room on the disk.
const REPEATS: usize = 1_000;
/// The documents of one write.
const BATCH: u64 = 20;
/// The tombstones of so many long keys are a tenth of the map: 0.5.0 finds a sixteenth worth a merge, and keeps up to an eighth.
const DELETED_KEYS: u64 = 3_000;
const LONG_KEY_PADDING: usize = 400;
/// The most clusters that are started to get one into the loop.
const CLUSTERS_MAX: u32 = 8;
/// A member is in the loop once so many merges in a row have changed nothing.
const FRUITLESS_MERGES: u64 = 3;

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_0_5_has_left_in_its_endless_merge_recovers_when_it_is_upgraded() {
    let (mut cluster, clerk, in_doubt) = start_cluster_in_endless_merge().await;
    for id in cluster.ids() {
        stop(&mut cluster, id).await;
        cluster.spawn_as(id, &Program::current(), &[]);
        cluster.status(id).await;
    }

    let deleted = DOCUMENTS - 1;
    assert!(clerk.delete(document_key(deleted)).await.unwrap());
    assert_eq!(clerk.get(document_key(deleted)).await.unwrap(), None);
    assert_has_documents(&clerk, 0..deleted, in_doubt).await;

    // A quorum serves those calls, and the third member must have recovered too.
    wait_until_applied(&cluster).await;
    cluster.wait_equal_digests().await;
    stop_all(&mut cluster).await;
}

/// Returns a cluster of the release whose members are all in the loop, its client, and the documents of the write that hangs.
///
/// A member that gains a file just before it measures its disk is short of room by both formulas. It drops its tombstones, and can
/// never enter the loop, so another cluster is needed.
async fn start_cluster_in_endless_merge() -> (Cluster, Clerk, Range<u64>) {
    for _ in 0..CLUSTERS_MAX {
        let mut cluster = Cluster::prepare(3, &SETTINGS);
        start_all(&mut cluster, &V0_5.server(), &[]).await;
        let clerk = cluster.clerk();
        let overwritten = write_tables_with_tombstones(&cluster, &clerk).await;
        if let Some(in_doubt) = overwrite_until_all_merge_in_vain(&cluster, overwritten).await {
            return (cluster, clerk, in_doubt);
        }
    }
    panic!("in each cluster, a member of the release has dropped its tombstones")
}

fn has_dropped_tombstones(tables: &TableStatus) -> bool {
    tables.superseded_bytes < DELETED_KEYS * LONG_KEY_PADDING as u64
}

/// Writes all documents, and keys that it deletes again. Then overwrites the first documents until each member has the tombstones
/// in a table, and returns the number of those documents.
async fn write_tables_with_tombstones(cluster: &Cluster, clerk: &Clerk) -> u64 {
    // The first quota is that of a map in memory.
    let follows_disk = async || clerk.quota().await.unwrap().limit > Some(DISK_BYTES / 4);
    eventually("the quota to follow the disks", follows_disk).await;
    clerk.put_many(documents(0..DOCUMENTS, old_value())).await.unwrap();

    let long_key = |number| (format!("queue/{number:04}/{}", "k".repeat(LONG_KEY_PADDING)), "");
    clerk.put_many((0..DELETED_KEYS).map(long_key)).await.unwrap();
    assert_eq!(clerk.delete_all(Keys::prefix("queue/")).await.unwrap(), DELETED_KEYS);
    let deleted_at = clerk.read_index().await.unwrap();

    let mut overwritten = 0;
    for id in cluster.ids() {
        while cluster.status(id).await.snapshot.0 < deleted_at {
            assert!(overwritten < DOCUMENTS / 2, "node {id} writes no table");
            clerk.put_many(documents(overwritten..overwritten + BATCH, new_value())).await.unwrap();
            overwritten += BATCH;
            cluster.wait_all_applied().await;
        }
    }
    overwritten
}

/// Resizes the other programs' file, so that a member's disk is short of room by the first formula and not by the second.
fn fill_disk(cluster: &Cluster, id: u64, tables: &TableStatus) {
    // On so full a disk, 0.5.0 bounds its log at a 24th of the room for tables, of which the tables and their merge are most.
    let tables_and_merge = tables.bytes + tables.full_merge_bytes;
    let log_bound = tables_and_merge / 22;

    // Both formulas keep room for the latest changes, which take up to three quarters of that bound, and for a log of twice the
    // bound. The rest of the spare room lets the log gain a file, and is less than the files that the first formula counts twice.
    let log = log_file_bytes(cluster, id).max(2 * log_bound);
    let spare = log_bound * 3 / 2;

    let mut options = File::options();
    let other_file = options.create(true).append(true).open(cluster.node_dir(id).join(OTHER_FILE)).unwrap();
    other_file.set_len(DISK_BYTES - tables_and_merge - log - spare).unwrap();
}

/// The bytes of a running member's own files other than its tables. A file may vanish meanwhile.
fn log_file_bytes(cluster: &Cluster, id: u64) -> u64 {
    let is_of_log = |file: &DirEntry| {
        let name = file.file_name();
        name != OTHER_FILE && !name.to_string_lossy().contains("table")
    };
    let files = fs::read_dir(cluster.node_dir(id)).unwrap().flatten().filter(is_of_log);
    files.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum()
}

/// Overwrites the documents from `first` on until a write stays without an answer while all members are in the loop. Returns the
/// documents of that write, or `None` if a member has dropped its tombstones.
async fn overwrite_until_all_merge_in_vain(cluster: &Cluster, first: u64) -> Option<Range<u64>> {
    let clerk = cluster.clerk();
    for start in (first..DOCUMENTS - BATCH).step_by(BATCH as usize) {
        // The log's files come and go, and the range between the two formulas is narrow.
        for id in cluster.ids() {
            let tables = read_table_status(cluster, id).await.unwrap();
            if has_dropped_tombstones(&tables) {
                return None;
            }
            fill_disk(cluster, id, &tables);
        }

        let batch = start..start + BATCH;
        tokio::select! {
            written = clerk.put_many(documents(batch.clone(), new_value())) => drop(written.unwrap()),
            are_in_loop = wait_until_all_merge_in_vain(cluster) => return are_in_loop.then_some(batch),
        }
    }
    panic!("the release has applied all overwrites, so it is not in its endless merge")
}

/// What a merge should change, or let a member change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Standing {
    applied_index: u64,
    superseded_bytes: u64,
}

/// Keeps the disks filled, and returns `true` once each member has made [`FRUITLESS_MERGES`] without a change of its [`Standing`].
/// Returns `false` once a member has dropped its tombstones.
async fn wait_until_all_merge_in_vain(cluster: &Cluster) -> bool {
    // For each member: its standing, and its count of merges when that standing was first seen.
    let mut first_seen = BTreeMap::new();
    let are_all_in_loop = async || {
        // Each question takes a handshake, and the merges need the processors.
        pause(Duration::from_millis(500)).await;

        let mut fruitless = Vec::new();
        for id in cluster.ids() {
            let tables = read_table_status(cluster, id).await.unwrap();
            if has_dropped_tombstones(&tables) {
                return Ok(false);
            }
            fill_disk(cluster, id, &tables);

            let applied_index = cluster.status(id).await.applied.0;
            let standing = Standing { applied_index, superseded_bytes: tables.superseded_bytes };

            let earlier = first_seen.get(&id).copied().filter(|(earlier, _)| *earlier == standing);
            let (_, merges_before) = earlier.unwrap_or((standing, tables.merges));
            first_seen.insert(id, (standing, merges_before));
            fruitless.push((tables.merges - merges_before, tables));
        }
        if fruitless.iter().all(|(merges, _)| *merges >= FRUITLESS_MERGES) {
            Ok(true)
        } else {
            Err(fruitless)
        }
    };
    eventually("all members to merge in vain", are_all_in_loop).await
}

/// The map has exactly the documents `numbers`. Those before `in_doubt` have the new value, and those after it the old one.
async fn assert_has_documents(clerk: &Clerk, numbers: Range<u64>, in_doubt: Range<u64>) {
    let pairs = clerk.pairs(Keys::all()).into_vec().await.unwrap();
    assert_eq!(pairs.len() as u64, numbers.end - numbers.start);

    for (number, pair) in numbers.zip(pairs) {
        assert_eq!(pair.key, document_key(number));
        let may_be_new = number < in_doubt.end;
        let may_be_old = number >= in_doubt.start;
        let is_right = may_be_new && pair.value == new_value() || may_be_old && pair.value == old_value();
        assert!(is_right, "document {number} begins with {:?}; in doubt: {in_doubt:?}", pair.value.get(..4));
    }
}

fn documents(numbers: Range<u64>, value: String) -> impl Iterator<Item = (String, String)> {
    numbers.map(move |number| (document_key(number), value.clone()))
}

fn document_key(number: u64) -> String {
    format!("doc/{number:04}")
}

fn old_value() -> String {
    "abcd".repeat(REPEATS)
}

fn new_value() -> String {
    "efgh".repeat(REPEATS)
}
