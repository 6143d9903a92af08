//! The files of 0.4.0, opened by this build: clusters and private maps in memory and in tables, the backups and the export.
//! `shape` checks what is in them.

mod shape;

use std::fs;
use std::time::{Duration, SystemTime};

use raftmap::OpenOptions;
use support::{Program, eventually};

use super::checks::{
    assert_has_cluster_state, assert_same_export, check_private_map, check_restore, import_and_check,
    open_private_map, wait_for_expiries, write_more,
};
use super::fixtures::v0_4::{
    self, ALONE, BACKUP_OF_MEMORY, BACKUP_OF_TABLES, EXPORT, IN_MEMORY, IN_TABLES, ONE_SCRUB_STEP,
    PRIVATE_IN_MEMORY, PRIVATE_IN_TABLES, SCRUBBED_BYTES,
};
use super::operate::{TTL_SLACK_MS, found, read_table_status, read_ttls};

/// Where `CLOCK` has the wall clock, in milliseconds since 1970.
const WALL_CLOCK_OFFSET: usize = 44;

#[tokio::test(flavor = "multi_thread")]
async fn the_released_directories_of_a_cluster_in_memory_open_with_all_their_data() {
    let folder = v0_4::unpack();
    let mut now = v0_4::contents_of(IN_MEMORY.name);
    let mut cluster = IN_MEMORY.cluster(folder.path());

    cluster.spawn_each(IN_MEMORY.ids);
    let clerk = cluster.clerk();
    assert_has_cluster_state(&cluster, &clerk, &now).await;
    write_more(&clerk, &mut now, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_released_directories_of_a_cluster_in_tables_open_with_all_their_data_and_resume_the_scrub() {
    let folder = v0_4::unpack();
    let written = v0_4::contents_of(IN_TABLES.name);
    let mut cluster = IN_TABLES.cluster(folder.path());

    for id in cluster.ids() {
        cluster.spawn_with(id, &ONE_SCRUB_STEP);
    }
    let clerk = cluster.clerk();
    let mut now = wait_for_expiries(&clerk, &written, written.index.unwrap()).await;
    for id in cluster.ids() {
        let step = async || read_table_status(&cluster, id).await.filter(|tables| tables.scrubbed_bytes > 0);
        let tables = eventually("a step of the scrub", step).await;
        assert_eq!(tables.scrub_done_bytes, SCRUBBED_BYTES + tables.scrubbed_bytes, "node {id}");
    }
    assert_has_cluster_state(&cluster, &clerk, &now).await;
    write_more(&clerk, &mut now, 0).await;
}

#[test]
fn the_released_directory_of_a_killed_private_map_in_memory_opens_with_all_its_data() {
    let folder = v0_4::unpack();
    let dir = folder.path().join(PRIVATE_IN_MEMORY);
    // With this file, the TTLs depend on today's date. Another test has it.
    fs::remove_file(dir.join("CLOCK")).unwrap();
    let map = open_private_map(&dir, OpenOptions::new());
    check_private_map(map, &dir, v0_4::contents_of(PRIVATE_IN_MEMORY));
}

#[test]
fn the_released_directory_of_a_killed_private_map_in_tables_opens_with_all_its_data_and_keeps_its_scrub() {
    let folder = v0_4::unpack();
    let dir = folder.path().join(PRIVATE_IN_TABLES);
    let written = v0_4::contents_of(PRIVATE_IN_TABLES);
    let map = open_private_map(&dir, OpenOptions::new().memory(2 << 20));
    let tables = map.node().unwrap().metrics().unwrap().tables().unwrap();
    assert_eq!(tables.scrub_done_bytes, SCRUBBED_BYTES + tables.scrubbed_bytes);
    let now = map.block_on(wait_for_expiries(map.clerk(), &written, written.index.unwrap()));
    check_private_map(map, &dir, now);
}

#[test]
fn a_ttl_of_the_released_private_map_has_run_by_the_wall_clock_since_the_kill() {
    let folder = v0_4::unpack();
    let dir = folder.path().join(PRIVATE_IN_MEMORY);
    let clock = fs::read(dir.join("CLOCK")).unwrap();
    let stored =
        Duration::from_millis(u64::from_le_bytes(*clock[WALL_CLOCK_OFFSET..].first_chunk().unwrap()));
    let age = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH + stored).unwrap_or_default();
    let wanted = v0_4::contents_of(PRIVATE_IN_MEMORY).ttls["ttl/snapshot"] - age.as_millis() as u64;

    let restored = raftmap::restore::look(std::slice::from_ref(&dir)).unwrap().ttl(b"ttl/snapshot");
    assert!((restored.unwrap().as_millis() as u64).abs_diff(wanted) < TTL_SLACK_MS, "{restored:?}");

    // A read-only open leaves the file. The next open moves its content to the log, where the third finds it.
    for (options, keeps_file) in
        [(OpenOptions::new().read_only(), true), (OpenOptions::new(), false), (OpenOptions::new(), false)]
    {
        let map = open_private_map(&dir, options);
        let left = map.block_on(read_ttls(map.clerk()))["ttl/snapshot"];
        assert!(left.abs_diff(wanted) < TTL_SLACK_MS, "{left} ms are left, not {wanted}");
        map.close().unwrap();
        assert_eq!(dir.join("CLOCK").exists(), keeps_file);
    }
}

#[test]
fn a_salvage_reports_the_ttls_of_a_released_map_whose_clock_file_is_damaged() {
    let folder = v0_4::unpack();
    let dir = folder.path().join(PRIVATE_IN_MEMORY);
    support::RottingMap::flip(&dir.join("CLOCK"), 20, 1);
    let found = raftmap::restore::look(&[dir]).unwrap();
    assert_eq!(Vec::from_iter(found.losses().map(Result::unwrap)), [raftmap::restore::Loss::Ttls]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_restored_from_the_released_backup_of_tables() {
    let folder = v0_4::unpack();
    let written = v0_4::contents_of(IN_TABLES.name);
    check_restore(folder.path(), &written, [folder.path().join(BACKUP_OF_TABLES)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_restored_from_the_released_directories_with_tables() {
    let folder = v0_4::unpack();
    let old = IN_TABLES.cluster(folder.path());
    let written = v0_4::contents_of(IN_TABLES.name);
    check_restore(folder.path(), &written, old.ids().into_iter().map(|id| old.node_dir(id))).await;
}

#[test]
fn the_released_backup_verifies_and_exports_the_same_pairs_as_the_release_did() {
    let folder = v0_4::unpack();
    let written = v0_4::contents_of(IN_MEMORY.name);
    assert_same_export(&folder.path().join(BACKUP_OF_MEMORY), &folder.path().join(EXPORT), &written);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_released_export_file_is_imported_with_its_ttls() {
    let folder = v0_4::unpack();
    let written = v0_4::contents_of(IN_MEMORY.name);
    let mut cluster = ALONE.cluster(folder.path());
    found(&mut cluster, &Program::current(), &[]);
    import_and_check(&cluster, &folder.path().join(EXPORT), &written).await;
    assert!(read_ttls(&cluster.clerk()).await.keys().eq(written.ttls.keys()));
}
