//! The files of 0.9.0, opened by this build: clusters under a secret and shared maps, in memory and in tables, the backups, the
//! export and the restored directories. `make.rs` says how they were written, and `shape` checks what is in them.

mod shape;

use raftmap::OpenOptions;
use support::Program;

use super::checks::{
    assert_has_cluster_state, assert_has_contents, check_private_map, import_and_check, open_private_map,
    write_more,
};
use super::features::{Holds, check_features, check_jobs};
use super::fixtures::v0_2::EXPIRING_PREFIX;
use super::fixtures::v0_4::{ALONE, EXPORT, IN_MEMORY};
use super::fixtures::v0_5::SHARED_KILLED;
use super::fixtures::v0_8::PRIVATE_IN_TABLES;
use super::fixtures::v0_9::{
    self, ENTRIES, EXPIRED_PREFIX, RELEASE, RESTORED_PRIVATE, RESTORED_SERVED, RESTORED_UNSTARTED,
};
use super::opens;
use super::operate::{assert_has_pairs, found, read_expiries};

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
fn the_released_map_of_python_and_its_backup_give_a_rust_program_the_same_pairs_and_no_lock() {
    opens::check_map_of_python(RELEASE);
}

/// A restore compares the ids of the leaderships in its sources.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_restored_from_the_released_directories_of_all_its_members() {
    opens::check_restore_from_directories(RELEASE).await;
}

#[test]
fn the_released_private_map_that_moved_to_tables_at_4_mib_opens_with_all_its_data() {
    let folder = v0_9::unpack();
    let dir = folder.path().join(PRIVATE_IN_TABLES);
    let map = open_private_map(&dir, OpenOptions::new());
    check_private_map(map, &dir, v0_9::contents_of(PRIVATE_IN_TABLES));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_released_export_file_is_imported_with_its_ttls_and_jobs() {
    let (folder, written) = (v0_9::unpack(), v0_9::contents_of(IN_MEMORY.name));
    let mut cluster = ALONE.cluster(folder.path());
    found(&mut cluster, &Program::current(), &[]);

    import_and_check(&cluster, &folder.path().join(EXPORT), &written).await;
    for label in &written.features {
        check_jobs(&cluster.clerk(), label).await;
    }
}

#[test]
fn recovering_keys_from_the_released_export_brings_back_no_job() {
    let folder = v0_9::unpack();
    let dir = folder.path().join("map");
    drop(open_private_map(&dir, OpenOptions::new()));

    let export = folder.path().join(EXPORT);
    let output =
        support::run(&["import", export.to_str().unwrap(), "--if-absent", "--dir", dir.to_str().unwrap()])
            .expect_code(0);
    assert!(
        output.stdout_text().contains(", 0 jobs added") && output.stderr.contains("left out"),
        "{}",
        output.stderr
    );
}

#[test]
fn an_upgraded_map_refuses_the_jobs_of_a_released_export_even_if_it_knows_nothing_of_their_queue() {
    let folder = v0_9::unpack();
    let (dir, export) = (folder.path().join("later"), folder.path().join(EXPORT));
    let text = std::fs::read_to_string(&export).unwrap();
    let trailer: serde_json::Value = serde_json::from_str(text.lines().last().unwrap()).unwrap();

    // The map has come as far as that of the export, and none of its queues has had a job since the upgrade.
    let map = raftmap::blocking::Map::open(&dir).unwrap();
    map.put_many((0..trailer["index"].as_u64().unwrap()).map(|key| (format!("filler/{key}"), ""))).unwrap();
    map.close().unwrap();

    let import = ["import", export.to_str().unwrap(), "--dir", dir.to_str().unwrap()];
    assert!(support::run(&import).expect_code(3).stderr.contains("may have run in this map"));
    let added = support::run(&[&import[..], &["--jobs", "add", "--json"]].concat()).expect_code(0).json();
    assert!(added["jobs_added"].as_u64() > Some(0), "{added}");
}

/// Members whose snapshots end at different entries agree only if each old entry removes the keys that it removed then.
#[tokio::test(flavor = "multi_thread")]
async fn a_released_cancellation_keeps_its_number_and_each_short_tick_removes_the_same_keys() {
    let (folder, written) = (v0_9::unpack(), v0_9::contents_of(ENTRIES.name));
    let mut cluster = ENTRIES.cluster(folder.path());
    cluster.spawn(1);

    let before = written.expiries.keys().next().unwrap() - 1;
    let replayed =
        read_expiries(&cluster.clerk(), EXPIRED_PREFIX, before, written.expiries.values().sum()).await;
    assert_eq!(replayed, written.expiries);
    assert_has_contents(&cluster, &written).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_the_release_restored_and_ran_opens_with_all_its_data() {
    let (folder, mut now) = (v0_9::unpack(), v0_9::contents_of(RESTORED_SERVED.name));
    let mut cluster = RESTORED_SERVED.cluster(folder.path());
    cluster.spawn_each(RESTORED_SERVED.ids);

    assert_has_cluster_state(&cluster, &cluster.clerk(), &now).await;
    check_features(&cluster.clerk(), &now, Holds::RunOut).await;
    write_more(&cluster.clerk(), &mut now, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_the_release_restored_and_never_ran_begins_a_cluster_with_all_its_data() {
    let (folder, written) = (v0_9::unpack(), v0_9::contents_of(IN_MEMORY.name));
    let mut cluster = RESTORED_UNSTARTED.cluster(folder.path());
    found(&mut cluster, &Program::current(), &[]);

    assert_has_pairs(&cluster.clerk(), &written).await;
    check_features(&cluster.clerk(), &written, Holds::RunOut).await;
    cluster.wait_equal_digests().await;
}

#[test]
fn a_private_map_that_the_release_restored_and_never_opened_has_all_its_data() {
    let (folder, mut now) = (v0_9::unpack(), v0_9::contents_of(SHARED_KILLED));
    let dir = folder.path().join(RESTORED_PRIVATE);
    now.pairs.retain(|key, _| !key.starts_with(EXPIRING_PREFIX));
    now.ttls.retain(|key, _| !key.starts_with(EXPIRING_PREFIX));

    check_private_map(open_private_map(&dir, OpenOptions::new()), &dir, now);
}
