//! The files of 0.6.0, opened by this build: clusters under a secret and shared maps, in memory and in tables, the backups and the
//! export. `shape` checks what is in them.

mod shape;

use raftmap::{Keys, OpenOptions};

use super::checks::{check_private_map, open_private_map, wait_for_expiries};
use super::fixtures::v0_5::{BACKUP_OF_SHARED, CLAIMED, GUESTS_LOCK, SHARED_KILLED};
use super::fixtures::v0_6::{self, RELEASE};
use super::opens;

#[tokio::test(flavor = "multi_thread")]
async fn the_released_directories_of_a_cluster_in_memory_open_with_all_their_data_under_their_secret() {
    opens::check_cluster_in_memory(RELEASE).await;
}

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
fn a_private_map_is_restored_from_the_backup_that_a_released_guest_took() {
    let folder = v0_6::unpack();
    let dir = folder.path().join("restored");
    let written = v0_6::contents_of(SHARED_KILLED);
    let found = raftmap::restore::look(&[folder.path().join(BACKUP_OF_SHARED)]).unwrap();
    let restored = found.restore_alone(&dir, raftmap::restore::AcceptLostWrites).unwrap();

    let map = open_private_map(&dir, OpenOptions::new());
    let now = map.block_on(wait_for_expiries(map.clerk(), &written, restored.index));

    // The backup also has the keys that the host and the guest held, whose TTLs have not ended.
    for held in [CLAIMED, GUESTS_LOCK] {
        map.delete_all(Keys::prefix(held)).unwrap();
    }
    check_private_map(map, &dir, now);
}

#[test]
fn the_released_backup_verifies_and_exports_the_same_pairs_as_the_release_did() {
    opens::check_export(RELEASE);
}

/// `python/test_stored.py` reads all values of that map.
#[test]
fn the_released_map_of_python_and_its_backup_give_a_rust_program_the_same_pairs_and_no_lock() {
    opens::check_map_of_python(RELEASE);
}
