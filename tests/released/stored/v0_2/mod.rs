//! What 0.2.0 stored, opened by this build: the members' data directories, the backup and the export. `make.rs` says what is in
//! them, and `shape` checks that. TTLs count log time, so the age of the fixture does not matter.

mod shape;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use raftmap::{Event, Keys};
use serde_json::{Map, Value as Json};

use super::checks::{sessions_are_known, verify, write_on};
use super::cluster::{Cluster, Kind, PATIENCE, Program};
use super::fixtures::contents::{Contents, Value, text};
use super::fixtures::v0_2::{self, BACKUP, EXPIRING, EXPORT, IDS, MEMBERS, QUICK, ZEROS};

/// Log time that a test may use up, in milliseconds.
const TTL_SLACK_MS: u64 = 600_000;

/// A new cluster of one node, with the fixture's limits.
const ALONE: Kind = Kind { name: "alone", nodes: 1, ..MEMBERS };

#[tokio::test(flavor = "multi_thread")]
async fn the_directories_of_a_cluster_with_replaced_members_open_whole() {
    let (folder, written) = (v0_2::unpack(), v0_2::contents());
    let mut cluster = v0_2::cluster(folder.path());
    let members = (written.members.clone(), written.removed.clone(), written.revoked.clone());
    verify(&cluster);

    start(&mut cluster).await;
    let mut now = expire(&cluster, &written, written.index.unwrap()).await;
    holds(&cluster, &now).await;
    assert_eq!(cluster.membership().await, members);
    write_on(&cluster, &mut now, ZEROS).await;
    assert_eq!(cluster.clerk().add("sum", 1).await.unwrap(), 43);
    now.pairs = cluster.pairs().await;

    cluster.ids().for_each(|id| cluster.kill(id));
    start(&mut cluster).await;
    holds(&cluster, &now).await;
    assert_eq!(cluster.membership().await, members, "after a kill");
    cluster.wait_equal().await;
    cluster.stop_all();
    verify(&cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_restored_from_the_backup() {
    let folder = v0_2::unpack();
    restores(folder.path(), [folder.path().join(BACKUP)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_restored_from_the_directories() {
    let folder = v0_2::unpack();
    let old = v0_2::cluster(folder.path());
    restores(folder.path(), IDS.map(|id| old.directory(id))).await;
}

#[test]
fn the_backup_is_sound_and_exports_what_the_release_exported() {
    let folder = v0_2::unpack();
    let backup = folder.path().join(BACKUP).display().to_string();
    Program::new().run(["backup", "--check", &backup], 0);
    let lines = |bytes: &[u8]| -> Vec<Map<String, Json>> {
        serde_json::Deserializer::from_slice(bytes).into_iter().map(Result::unwrap).collect()
    };
    let old = lines(&fs::read(folder.path().join(EXPORT)).unwrap());
    let new = lines(&Program::new().run(["export", "--from", &backup], 0).stdout);
    assert_eq!([old.len(), new.len()], [v0_2::contents().pairs.len() + 1; 2]);
    for (old, new) in old.iter().zip(&new) {
        // The export was taken after the backup, at a later index. A line may gain fields.
        let mut fields = old.iter().filter(|(name, _)| *name != "index");
        assert!(fields.all(|(name, value)| new.get(name) == Some(value)), "{old:?} became {new:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_export_is_imported() {
    let folder = v0_2::unpack();
    let mut cluster = Cluster::new(folder.path(), ALONE);
    start(&mut cluster).await;
    cluster.call(&Program::new(), &["import", folder.path().join(EXPORT).to_str().unwrap()]);
    // Versions belong to the cluster that gave them.
    let values = |pairs: BTreeMap<String, Value>| {
        Vec::from_iter(pairs.into_iter().map(|(key, value)| (key, value.zeros, value.text)))
    };
    assert_eq!(values(cluster.pairs().await), values(v0_2::contents().pairs));
}

/// `restore` makes a node with the whole map, which takes writes and keeps them over a kill.
async fn restores(folder: &Path, sources: impl IntoIterator<Item = PathBuf>) {
    let mut cluster = Cluster::new(folder, ALONE);
    let mut restore = Program::new().command();
    restore.args(["restore", "--json", "--accept-lost-writes", "--id", "1", "--listen", &cluster.servers()]);
    let ended = restore.arg("--dir").arg(cluster.directory(1)).arg("--from").args(sources).output().unwrap();
    assert!(ended.status.success(), "{ended:?}");
    let restored: Json = serde_json::from_slice(&ended.stdout).unwrap();
    assert_eq!((&restored["era"], &restored["missing"]), (&1.into(), &Json::Null), "{restored}");

    start(&mut cluster).await;
    let mut now = expire(&cluster, &v0_2::contents(), restored["index"].as_u64().unwrap()).await;
    holds(&cluster, &now).await;
    write_on(&cluster, &mut now, ZEROS).await;
    cluster.kill(1);
    start(&mut cluster).await;
    holds(&cluster, &now).await;
}

async fn start(cluster: &mut Cluster) {
    cluster.ids().for_each(|id| cluster.start_with(id, &Program::new(), QUICK));
    cluster.settle().await;
}

/// Waits until the short TTLs have run out, and returns what is left. A watch from `index` shows that each such key was there
/// until then, however slow the start was.
async fn expire(cluster: &Cluster, written: &Contents, index: u64) -> Contents {
    let mut left = written.clone();
    let mut watch = cluster.clerk().watch(Keys::prefix(EXPIRING), Some(index)).await.unwrap();
    while left.pairs.keys().any(|key| key.starts_with(EXPIRING)) {
        let event = tokio::time::timeout(PATIENCE, watch.next()).await.expect("a key does not expire");
        let Ok(Event::Changes { changes, .. }) = event else { panic!("{event:?}") };
        for change in changes {
            assert!(change.expired && left.pairs.remove(&text(&change.key)).is_some(), "{change:?}");
            left.ttls.remove(&text(&change.key));
        }
    }
    left
}

/// The cluster has these pairs, versions, TTLs and kept replies.
async fn holds(cluster: &Cluster, wanted: &Contents) {
    assert_eq!(cluster.pairs().await, wanted.pairs);
    let found = cluster.ttls().await;
    let is_near = |(key, left): (&String, &u64)| left.abs_diff(wanted.ttls[key]) < TTL_SLACK_MS;
    assert!(found.keys().eq(wanted.ttls.keys()) && found.iter().all(is_near), "{found:?}, {:?}", wanted.ttls);
    sessions_are_known(cluster, wanted).await;
    assert_eq!(cluster.pairs().await, wanted.pairs, "nothing was done twice");
}
