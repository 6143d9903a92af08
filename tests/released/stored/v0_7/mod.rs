//! The files of 0.7.0, opened by this build: clusters under a secret and shared maps, in memory and in tables, the backups, the
//! export and the tokens. `make.rs` says how they were written, and `shape` checks what is in them.

mod shape;

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use raftmap::OpenOptions;
use support::Program;

use super::checks::{check_private_map, check_restore, open_private_map, wait_for_expiries};
use super::fixtures::v0_5::{BACKUP_OF_SHARED, IN_MEMORY, SHARED_KILLED};
use super::fixtures::v0_7::{self, COUNTER, RELEASE, RESTARTED, STARTS, TOKEN_HELD, token_of};
use super::opens;
use super::operate::{start_all, stop_all};

#[tokio::test(flavor = "multi_thread")]
async fn the_released_directories_of_a_cluster_in_memory_open_with_all_their_data_under_their_secret() {
    opens::check_cluster_in_memory(RELEASE).await;
}

/// The rolling upgrade from these directories also has restarts, merges and digests.
#[tokio::test(flavor = "multi_thread")]
async fn the_released_directories_of_a_cluster_in_tables_open_with_all_their_data_and_their_ttls_run_out() {
    opens::check_cluster_in_tables(RELEASE).await;
}

#[test]
fn the_released_shared_map_whose_host_was_killed_gets_a_new_host_and_serves_a_guest_all_its_data() {
    opens::check_killed_shared_map(RELEASE);
}

#[test]
fn the_released_shared_maps_open_unshared_with_all_their_data() {
    opens::check_unshared_opens(RELEASE);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_restored_from_the_released_backup_of_tables() {
    opens::check_backup_of_tables(RELEASE).await;
}

#[test]
fn a_private_map_is_restored_from_the_backup_that_a_released_guest_took_without_the_keys_of_its_leases() {
    let folder = v0_7::unpack();
    let dir = folder.path().join("restored");
    let written = v0_7::contents_of(SHARED_KILLED);
    let found = raftmap::restore::look(&[folder.path().join(BACKUP_OF_SHARED)]).unwrap();
    let restored = found.restore_alone(&dir, raftmap::restore::AcceptLostWrites).unwrap();

    let map = open_private_map(&dir, OpenOptions::new());
    let now = map.block_on(wait_for_expiries(map.clerk(), &written, restored.index));
    check_private_map(map, &dir, now);
}

#[test]
fn the_released_backup_verifies_and_exports_the_same_pairs_as_the_release_did() {
    opens::check_export(RELEASE);
}

/// `python/test_v0_7.py` reads all values of that map.
#[test]
fn the_released_map_of_python_and_its_backup_give_a_rust_program_the_same_pairs_and_no_lock() {
    opens::check_map_of_python(RELEASE);
}

/// A restore compares the ids of the leaderships in its sources.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_restored_from_the_released_directories_of_all_its_members() {
    let folder = v0_7::unpack();
    let lost = IN_MEMORY.cluster(folder.path());
    let sources = lost.ids().into_iter().map(|id| lost.node_dir(id));
    check_restore(folder.path(), &v0_7::contents_of(IN_MEMORY.name), sources).await;
}

/// A token that this build did not understand would count as held, and the open would replace the segment.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_goes_on_from_the_released_leaderships_and_takes_the_free_token_without_a_takeover() {
    let folder = v0_7::unpack();
    let mut cluster = RESTARTED.cluster(folder.path());
    let dir = cluster.node_dir(1);
    let (released_token, segment) = (token_of(&dir), open_first_segment(&dir));

    start_all(&mut cluster, &Program::current(), &[]).await;
    assert_eq!(cluster.clerk().add(COUNTER, 1).await.unwrap(), STARTS + 1);
    stop_all(&mut cluster).await;

    assert_eq!(segment.metadata().unwrap().nlink(), 1);
    let token = token_of(&dir);
    assert!(token != released_token && token.ends_with("-free"), "{token}");
}

/// For all that this build can tell, the host is only paused on another machine, and could still write to its segment.
#[test]
fn a_map_whose_released_host_was_killed_with_the_token_is_taken_over_and_its_log_taken_away() {
    let folder = v0_7::unpack();
    let dir = folder.path().join(TOKEN_HELD);
    let segment = open_first_segment(&dir);

    let map = open_private_map(&dir, OpenOptions::new().shared());
    assert_eq!(segment.metadata().unwrap().nlink(), 0);
    assert_eq!(map.add(COUNTER, 1).unwrap(), 2);
    map.close().unwrap();

    assert!(token_of(&dir).ends_with("-free"));
}

/// Opens the oldest segment in `dir`, which has the whole of a short log.
fn open_first_segment(dir: &Path) -> File {
    let files = fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    let segments = files.filter(|path| path.extension() == Some("wal".as_ref()));
    File::open(segments.min().unwrap()).unwrap()
}
