//! How the fixture of 0.3.0 was made, with the programs that `tests/released/build` makes of commit c817ea6e, and GNU tar:
//!
//! ```text
//! SAVE_FIXTURE=1 cargo test --test upgrades v0_3::make && cargo test --test released v0_3
//! ```
//!
//! overwrites the archive and `contents.txt`, and checks their shape; it needs a quiet machine. Without the variable, the files
//! are only made in a temporary folder. This file is part of the target `upgrades`.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use raftmap::Clerk;
use support::{Cluster, Program, eventually};

use super::super::fixtures::contents::{self, Contents};
use super::super::fixtures::v0_3::{FILLER_BYTES, LEARNER, PRIVATE_MAP_DIR, VOTERS};
use super::super::fixtures::{self, v0_3};
use super::super::operate::{
    call, read_all_pairs, read_ttls, set_quota, wait_for_membership, wait_until_applied, with_membership,
};
use super::super::release::V0_3;
use super::super::steps;

const HOUR: Duration = Duration::from_secs(3_600);

/// A log of at most this size has room for the last writes before its next snapshot, at 48 KiB. The members stagger those.
const SHORT_LOG: u64 = 41 << 10;

#[tokio::test(flavor = "multi_thread")]
async fn make_the_stored_fixtures_of_release_0_3() {
    let (folder, program) = (tempfile::tempdir().unwrap(), V0_3.server());
    let saves = std::env::var_os("SAVE_FIXTURE").is_some();
    steps::issue_identities(folder.path(), &program, LEARNER);
    let mut cluster = v0_3::cluster(folder.path(), v0_3::MEMBERS);
    if saves {
        fixtures::use_stored_addresses(&mut cluster);
    }
    let mut contents = Contents::default();
    write_before_snapshot(&mut cluster, &program, &mut contents, saves).await;
    write_after_snapshot(&cluster, &program, &mut contents).await;
    let contents = back_up_export_and_kill(&mut cluster, &program, contents, folder.path()).await;

    let mut all = BTreeMap::from([(v0_3::MEMBERS.name.to_owned(), contents)]);
    let mut private_map = V0_3.program("private_map").command();
    private_map.arg(folder.path().join(PRIVATE_MAP_DIR));
    all.insert(PRIVATE_MAP_DIR.into(), steps::kill_private_map(private_map));
    assert_eq!(contents::parse_contents(&contents::format_contents(&all)), all);
    if saves {
        let identities =
            ["secrets/client", "secrets/node-1", "secrets/node-2", "secrets/node-3", "secrets/node-4"];
        let names =
            [&identities[..], &[v0_3::MEMBERS.name, v0_3::BACKUP, v0_3::EXPORT, PRIVATE_MAP_DIR]].concat();
        fixtures::save(v0_3::RELEASE, folder.path(), &names, &all);
    }
}

/// Ends when every node has a snapshot with the learner and a quota, and appends to a recycled segment.
async fn write_before_snapshot(
    cluster: &mut Cluster,
    program: &Program,
    contents: &mut Contents,
    saves: bool,
) {
    VOTERS.into_iter().for_each(|id| cluster.spawn_as(id, program, &[]));
    let peers = VOTERS.map(|id| format!("{id}={}", cluster.addresses[&id])).join(",");
    call(cluster, program, &["init", "--peers", &peers]);
    cluster.spawn_as(LEARNER, program, &[]);
    wait_for_membership(cluster).await;
    set_quota(cluster, program, "32MiB").await;

    let clerk = cluster.clerk();
    steps::write_basics(&clerk).await;
    clerk.put(b"binary/\xff\x00", b"\xfe\n\x00\"").await.unwrap();
    clerk.append("journal", "after a restart").await.unwrap();
    clerk.put_for("ttl/snapshot", "long", 1_000 * HOUR).await.unwrap();
    steps::session_with_commits(cluster, contents).await;
    let last = put_spans(&clerk, "snapshot").await;

    // A log keeps a purged segment for ten seconds only, so a slow machine recycles none. Only a saved fixture needs one.
    let recycles = |id: &u64| !saves || appends_to_recycled_segment(&cluster.node_dir(*id));
    let is_filled = async || {
        for _ in 0..if cluster.ids().iter().all(recycles) { 1 } else { 15 } {
            clerk.put("large/0", [0; FILLER_BYTES]).await.unwrap();
        }
        wait_until_applied(cluster).await;
        let mut logs = Vec::new();
        for id in cluster.ids() {
            let status = cluster.status(id).await;
            logs.push([status.snapshot.0 >= last, status.raft_state_bytes <= SHORT_LOG, recycles(&id)]);
        }
        if logs.iter().all(|log| *log == [true; 3]) { Ok(()) } else { Err(logs) }
    };
    eventually("short logs in recycled segments", is_filled).await;
}

/// Whether the segment that a node appends to is a recycled file. The node may be running.
fn appends_to_recycled_segment(dir: &Path) -> bool {
    let paths = fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    let mut segments = Vec::from_iter(paths.filter(|path| path.extension().is_some_and(|end| end == "wal")));
    segments.sort();
    // A spare has zeros after its header block. A recycled file has a mark at its end, until the log reaches that.
    let is_open = |bytes: &Vec<u8>| bytes[4_096..4_136] != [0; 40];
    let newest = segments.iter().rev().filter_map(|path| fs::read(path).ok()).find(is_open);
    newest.is_some_and(|bytes| bytes.ends_with(b"RECYCLED"))
}

/// A new quota, transactions and spans, too small together for another snapshot.
async fn write_after_snapshot(cluster: &Cluster, program: &Program, contents: &mut Contents) {
    call(cluster, program, &["quota", "64MiB"]);
    let clerk = cluster.clerk();
    clerk.put_many((0..5).map(|number| (format!("large/{number}"), "small"))).await.unwrap();
    clerk.put_for("ttl/tail", "long", 2_000 * HOUR).await.unwrap();
    clerk.insert("inserted/", "first").await.unwrap();
    steps::session_with_commits(cluster, contents).await;
    contents.index = Some(put_spans(&clerk, "tail").await);
}

/// Concurrent puts, which share log entries. Returns the highest version.
async fn put_spans(clerk: &Clerk, place: &str) -> u64 {
    let pairs = (0..12).map(|number| (format!("span/{place}/{number:02}"), number.to_string()));
    clerk.put_many(pairs).await.unwrap().into_iter().max().unwrap()
}

/// Takes the backup and the export, notes what the cluster holds, and kills it.
async fn back_up_export_and_kill(
    cluster: &mut Cluster,
    program: &Program,
    contents: Contents,
    folder: &Path,
) -> Contents {
    wait_until_applied(cluster).await;
    call(cluster, program, &["backup", "--out", folder.join(v0_3::BACKUP).to_str().unwrap()]);
    fs::write(folder.join(v0_3::EXPORT), call(cluster, program, &["export"]).stdout).unwrap();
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
