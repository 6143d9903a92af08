//! The files of 0.3.0, opened by this build: the members' data directories, the backup, the export and the private map.
//! `shape` checks what is in them.

mod shape;

use std::path::{Path, PathBuf};

use raftmap::Keys;
use raftmap::blocking::Map;
use raftmap::results::Event;
use raftmap::settings::Reads;
use support::{Cluster, DEADLINE, Program, within_deadline};

use super::checks::{
    assert_has_contents, assert_same_export, import_and_check, restore, verify_all_directories,
    verify_directory, write_more,
};
use super::fixtures::contents::{Contents, escape_bytes};
use super::fixtures::v0_3::{self, ALONE, BACKUP, EXPORT, FILLER_BYTES, LEARNER, MEMBERS, PRIVATE_MAP_DIR};
use super::operate::{
    assert_has_pairs, assert_is_usable, found, read_all_pairs, read_ttls, start_all, stop_all,
    with_membership,
};

#[tokio::test(flavor = "multi_thread")]
async fn the_released_directories_with_spans_a_quota_and_a_learner_open_with_all_their_data() {
    let (folder, mut now) = (v0_3::unpack(), v0_3::contents());
    let mut cluster = v0_3::cluster(folder.path(), MEMBERS);
    verify_all_directories(&cluster);

    start_and_check_contents(&mut cluster, &now).await;
    replays_each_write_of_a_span(&cluster, &now).await;
    write_more(&cluster.clerk(), &mut now, FILLER_BYTES).await;
    cluster.kill_all();
    start_and_check_contents(&mut cluster, &now).await;
    stop_all(&mut cluster).await;
    verify_all_directories(&cluster);
}

/// Starts the cluster. It has this map, these members, this quota and this id, and the learner has the same replica.
async fn start_and_check_contents(cluster: &mut Cluster, wanted: &Contents) {
    start_all(cluster, &Program::current(), &[]).await;
    assert_has_contents(cluster, wanted).await;
    let clerk = cluster.clerk();
    let (quota, cluster_id) = (clerk.quota().await.unwrap(), clerk.cluster_id().map(|id| id.to_string()));
    assert_eq!(quota.limit, wanted.quota);
    assert_eq!(
        with_membership(cluster, Contents { quota: quota.set, cluster_id, ..wanted.clone() }).await,
        *wanted
    );
    cluster.wait_equal_digests().await;
    assert_eq!(read_all_pairs(&cluster.clerk_of(&[LEARNER]).with_reads(Reads::Any)).await, wanted.pairs);
}

/// A watch from before the spans in the log's tail gets each of their writes at its own index.
async fn replays_each_write_of_a_span(cluster: &Cluster, written: &Contents) {
    let tail = written.pairs.iter().filter(|(key, _)| key.starts_with("span/tail/"));
    let mut wanted = Vec::from_iter(tail.map(|(key, value)| (value.version, key.clone())));
    wanted.sort();
    let mut watch = cluster.clerk().watch(Keys::prefix("span/"), Some(wanted[0].0 - 1)).await.unwrap();
    for (version, key) in wanted {
        let event = within_deadline(watch.next()).await.unwrap();
        let Event::Changes { index, changes } = event else { panic!("{event:?}") };
        assert_eq!((index, changes.len(), escape_bytes(&changes[0].key)), (version, 1, key));
    }
}

#[test]
fn the_released_directory_of_a_killed_private_map_opens_with_all_its_data() {
    let (folder, mut now) = (v0_3::unpack(), v0_3::private_contents());
    let dir = folder.path().join(PRIVATE_MAP_DIR);
    let open = |wanted: &Contents| {
        verify_directory(&dir);
        let map = Map::open(&dir).unwrap().with_deadline(DEADLINE);
        map.block_on(assert_has_pairs(map.clerk(), wanted));
        assert_eq!(
            map.typed::<(String, u32), Vec<u32>>("typed").get(&("a".into(), 7)).unwrap(),
            Some(vec![1, 2])
        );
        map
    };
    let map = open(&now);
    map.block_on(write_more(map.clerk(), &mut now, 0));
    map.block_on(assert_is_usable(map.clerk()));
    map.close().unwrap();
    assert_eq!(open(&now).add("sum", 1).unwrap(), 43);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_restored_from_the_released_backup() {
    let folder = v0_3::unpack();
    check_restore(folder.path(), [folder.path().join(BACKUP)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_restored_from_the_released_directories() {
    let folder = v0_3::unpack();
    let old = MEMBERS.cluster(folder.path());
    check_restore(folder.path(), old.ids().into_iter().map(|id| old.node_dir(id))).await;
}

/// `restore` makes a node with the whole map, which takes writes.
async fn check_restore(folder: &Path, sources: impl IntoIterator<Item = PathBuf>) {
    let (mut cluster, mut now) = (ALONE.cluster(folder), v0_3::contents());
    let restored = restore(&cluster, sources);
    assert_eq!(restored["sources"][0]["cluster_id"].as_str(), now.cluster_id.as_deref(), "{restored}");
    found(&mut cluster, &Program::current(), &[]);
    assert_has_contents(&cluster, &now).await;
    write_more(&cluster.clerk(), &mut now, 0).await;
}

#[test]
fn the_released_backup_verifies_and_exports_the_same_pairs_as_the_release_did() {
    let folder = v0_3::unpack();
    assert_same_export(&folder.path().join(BACKUP), &folder.path().join(EXPORT), &v0_3::contents());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_released_export_file_is_imported_with_its_ttls() {
    let (folder, written) = (v0_3::unpack(), v0_3::contents());
    let mut cluster = ALONE.cluster(folder.path());
    found(&mut cluster, &Program::current(), &[]);
    import_and_check(&cluster, &folder.path().join(EXPORT), &written).await;
    let clerk = cluster.clerk();
    assert!(read_ttls(&clerk).await.keys().eq(written.ttls.keys()));
    // The import has advanced the log past the index in the inserted key.
    let inserted = escape_bytes(&clerk.push("inserted/", "second").await.unwrap());
    assert!(written.pairs.keys().filter(|key| key.starts_with("inserted/")).all(|key| *key < inserted));
}
