//! The files of 0.2.0, opened by this build: the members' data directories, the backup and the export. `shape` checks what
//! is in them. TTLs count log time, so the age of the fixture does not matter.

mod shape;

use std::path::{Path, PathBuf};

use support::Program;

use super::checks::{
    assert_has_contents, assert_same_export, import_and_check, restore, verify_all_directories,
    wait_for_expiries, write_more,
};
use super::fixtures::v0_2::{self, ALONE, BACKUP, EXPORT, FILLER_BYTES, IDS, MEMBERS};
use super::operate::{found, read_all_pairs, start_all, stop_all, with_membership};

#[tokio::test(flavor = "multi_thread")]
async fn the_released_directories_of_a_cluster_with_replaced_members_open_with_all_their_data() {
    let (folder, written) = (v0_2::unpack(), v0_2::contents());
    let mut cluster = MEMBERS.cluster(folder.path());
    verify_all_directories(&cluster);

    start_all(&mut cluster, &Program::current(), &[]).await;
    let mut now = wait_for_expiries(&cluster.clerk(), &written, written.index.unwrap()).await;
    assert_has_contents(&cluster, &now).await;
    assert_eq!(with_membership(&cluster, written.clone()).await, written);
    write_more(&cluster.clerk(), &mut now, FILLER_BYTES).await;
    assert_eq!(cluster.clerk().add("sum", 1).await.unwrap(), 43);
    now.pairs = read_all_pairs(&cluster.clerk()).await;

    cluster.kill_all();
    start_all(&mut cluster, &Program::current(), &[]).await;
    assert_has_contents(&cluster, &now).await;
    assert_eq!(with_membership(&cluster, written.clone()).await, written, "after a kill");
    cluster.wait_equal_digests().await;
    stop_all(&mut cluster).await;
    verify_all_directories(&cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_restored_from_the_released_backup() {
    let folder = v0_2::unpack();
    check_restore(folder.path(), [folder.path().join(BACKUP)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_restored_from_the_released_directories() {
    let folder = v0_2::unpack();
    let old = MEMBERS.cluster(folder.path());
    check_restore(folder.path(), IDS.map(|id| old.node_dir(id))).await;
}

#[test]
fn the_released_backup_verifies_and_exports_the_same_pairs_as_the_release_did() {
    let folder = v0_2::unpack();
    assert_same_export(&folder.path().join(BACKUP), &folder.path().join(EXPORT), &v0_2::contents());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_released_export_file_is_imported() {
    let folder = v0_2::unpack();
    let mut cluster = ALONE.cluster(folder.path());
    found(&mut cluster, &Program::current(), &[]);
    import_and_check(&cluster, &folder.path().join(EXPORT), &v0_2::contents()).await;
}

/// `restore` makes a node with the whole map, which takes writes and keeps them over a kill.
async fn check_restore(folder: &Path, sources: impl IntoIterator<Item = PathBuf>) {
    let mut cluster = ALONE.cluster(folder);
    let restored = restore(&cluster, sources);
    found(&mut cluster, &Program::current(), &[]);
    let mut now =
        wait_for_expiries(&cluster.clerk(), &v0_2::contents(), restored["index"].as_u64().unwrap()).await;
    assert_has_contents(&cluster, &now).await;
    write_more(&cluster.clerk(), &mut now, FILLER_BYTES).await;
    cluster.kill(1);
    start_all(&mut cluster, &Program::current(), &[]).await;
    assert_has_contents(&cluster, &now).await;
}
