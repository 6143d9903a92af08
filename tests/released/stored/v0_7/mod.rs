//! The files of 0.7.0, opened by this build: clusters under a secret and shared maps, in memory and in tables, the backups, the
//! export and the tokens. `shape` checks what is in them.

mod shape;

use super::fixtures::v0_7::RELEASE;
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
    opens::check_backup_of_guest(RELEASE);
}

#[test]
fn the_released_backup_verifies_and_exports_the_same_pairs_as_the_release_did() {
    opens::check_export(RELEASE);
}

/// `python/test_stored.py` reads all values of that map.
#[test]
fn the_released_map_of_python_and_its_backup_give_a_rust_program_the_same_pairs() {
    opens::check_map_of_python(RELEASE);
}

/// A restore compares the ids of the leaderships in its sources.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_restored_from_the_released_directories_of_all_its_members() {
    opens::check_restore_from_directories(RELEASE).await;
}

/// A token that this build did not understand would count as held, and the open would replace the segment.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_goes_on_from_the_released_leaderships_and_takes_the_free_token_without_a_takeover() {
    opens::check_free_token(RELEASE).await;
}

/// For all that this build can tell, the host is only paused on another machine, and could still write to its segment.
#[test]
fn a_map_whose_released_host_was_killed_with_the_token_is_taken_over_and_its_log_taken_away() {
    opens::check_held_token(RELEASE);
}
