//! The files of 0.5.0, opened by this build: clusters under a secret and shared maps, in memory and in tables, the backups and the
//! export. `shape` checks what is in them.

mod shape;

use raftmap::{Clerk, ConnectOptions, Keys, OpenOptions};
use support::{DEADLINE, Program};

use super::checks::{
    assert_has_cluster_state, assert_same_export, check_private_map, check_restore, end_old_claims,
    import_and_check, open_private_map, wait_for_expiries, write_more,
};
use super::fixtures::v0_4::ALONE;
use super::fixtures::v0_5::{
    self, BACKUP_OF_MEMORY, BACKUP_OF_SHARED, BACKUP_OF_TABLES, CLAIMED, EXPORT, GUESTS_LOCK, IN_MEMORY,
    IN_TABLES, SECRET, SHARED_CLOSED, SHARED_KILLED,
};
use super::operate::{assert_has_pairs, found, read_ttls};

#[tokio::test(flavor = "multi_thread")]
async fn the_released_directories_of_a_cluster_in_memory_open_with_all_their_data_under_their_secret() {
    let folder = v0_5::unpack();
    let mut now = v0_5::contents_of(IN_MEMORY.name);
    let mut cluster = IN_MEMORY.cluster(folder.path());
    cluster.spawn_each(IN_MEMORY.ids);

    let servers = Vec::from_iter(cluster.addresses.values().copied());
    let with_secret = ConnectOptions { identity: Some(folder.path().join(SECRET)) };
    let clerk = Clerk::connect(&servers, &with_secret).unwrap().with_deadline(DEADLINE);
    assert_has_cluster_state(&cluster, &clerk, &now).await;
    write_more(&clerk, &mut now, 0).await;

    // Two members are a quorum, so only this shows that the secret and the certificate have met.
    cluster.wait_all_applied().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_released_directories_of_a_cluster_in_tables_open_with_all_their_data_and_their_ttls_run_out() {
    let folder = v0_5::unpack();
    let written = v0_5::contents_of(IN_TABLES.name);
    let mut cluster = IN_TABLES.cluster(folder.path());
    cluster.spawn_each(IN_TABLES.ids);

    let clerk = cluster.clerk();
    let mut now = wait_for_expiries(&clerk, &written, written.index.unwrap()).await;
    assert_has_cluster_state(&cluster, &clerk, &now).await;
    write_more(&clerk, &mut now, 0).await;
}

#[test]
fn the_released_shared_map_whose_host_was_killed_gets_a_new_host_and_serves_a_guest_all_its_data() {
    let folder = v0_5::unpack();
    let dir = folder.path().join(SHARED_KILLED);
    let written = v0_5::contents_of(SHARED_KILLED);
    let host = open_private_map(&dir, OpenOptions::new().shared().memory(2 << 20));
    let guest = open_private_map(&dir, OpenOptions::new().guest());

    let now = host.block_on(wait_for_expiries(host.clerk(), &written, written.index.unwrap()));
    guest.block_on(end_old_claims(guest.clerk(), &now));
    guest.block_on(assert_has_pairs(guest.clerk(), &now));
    assert_eq!(guest.holder(GUESTS_LOCK).unwrap(), None);

    guest.close().unwrap();
    check_private_map(host, &dir, now);
}

#[test]
fn the_released_shared_maps_open_unshared_with_all_their_data() {
    let folder = v0_5::unpack();
    for name in [SHARED_KILLED, SHARED_CLOSED] {
        let dir = folder.path().join(name);
        let written = v0_5::contents_of(name);
        let map = open_private_map(&dir, OpenOptions::new());

        let now = map.block_on(wait_for_expiries(map.clerk(), &written, written.index.unwrap()));
        check_private_map(map, &dir, now);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_restored_from_the_released_backup_of_tables() {
    let folder = v0_5::unpack();
    let written = v0_5::contents_of(IN_TABLES.name);
    check_restore(folder.path(), &written, [folder.path().join(BACKUP_OF_TABLES)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_restored_from_the_released_directories_with_tables() {
    let folder = v0_5::unpack();
    let old = IN_TABLES.cluster(folder.path());
    let written = v0_5::contents_of(IN_TABLES.name);
    check_restore(folder.path(), &written, old.ids().into_iter().map(|id| old.node_dir(id))).await;
}

#[test]
fn a_private_map_is_restored_from_the_backup_that_a_released_guest_took() {
    let folder = v0_5::unpack();
    let dir = folder.path().join("restored");
    let written = v0_5::contents_of(SHARED_KILLED);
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
    let folder = v0_5::unpack();
    let written = v0_5::contents_of(IN_MEMORY.name);
    assert_same_export(&folder.path().join(BACKUP_OF_MEMORY), &folder.path().join(EXPORT), &written);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_released_export_file_is_imported_with_its_ttls() {
    let folder = v0_5::unpack();
    let written = v0_5::contents_of(IN_MEMORY.name);
    let mut cluster = ALONE.cluster(folder.path());
    found(&mut cluster, &Program::current(), &[]);

    import_and_check(&cluster, &folder.path().join(EXPORT), &written).await;
    assert!(read_ttls(&cluster.clerk()).await.keys().eq(written.ttls.keys()));
}
