//! Opens the clusters, maps and backups that the fixtures of several releases have in common. `release` names the fixture.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use raftmap::{Clerk, ConnectOptions, Keys, OpenOptions};
use support::{DEADLINE, Program};

use super::checks::{
    assert_has_cluster_state, assert_same_export, check_private_map, check_restore, end_old_claims,
    open_private_map, wait_for_expiries, write_more,
};
use super::features::{Holds, check_features};
use super::fixtures::contents_of;
use super::fixtures::v0_5::{
    BACKUP_OF_MEMORY, BACKUP_OF_SHARED, BACKUP_OF_TABLES, EXPORT, GUESTS_LOCK, IN_MEMORY, IN_TABLES, SECRET,
    SHARED_CLOSED, SHARED_KILLED, unpack_of,
};
use super::fixtures::v0_6::{BACKUP_OF_PYTHON, PYTHON_KILLED};
use super::fixtures::v0_7::{COUNTER, RESTARTED, STARTS, TOKEN_HELD, token_of};
use super::operate::{assert_has_pairs, start_all, stop_all};

pub(super) async fn check_cluster_in_memory(release: &str) {
    let folder = unpack_of(release);
    let mut now = contents_of(release, IN_MEMORY.name);
    let mut cluster = IN_MEMORY.cluster(folder.path());
    cluster.spawn_each(IN_MEMORY.ids);

    let servers = Vec::from_iter(cluster.addresses.values().copied());
    let with_secret = ConnectOptions { identity: Some(folder.path().join(SECRET)) };
    let clerk = Clerk::connect(&servers, &with_secret).unwrap().with_deadline(DEADLINE);
    assert_has_cluster_state(&cluster, &clerk, &now).await;
    check_features(&clerk, &now, Holds::RunOut).await;
    write_more(&clerk, &mut now, 0).await;

    // Two members are a quorum, so only this shows that the secret and the certificate have met.
    cluster.wait_all_applied().await;
}

pub(super) async fn check_cluster_in_tables(release: &str) {
    let folder = unpack_of(release);
    let written = contents_of(release, IN_TABLES.name);
    let mut cluster = IN_TABLES.cluster(folder.path());
    cluster.spawn_each(IN_TABLES.ids);

    let clerk = cluster.clerk();
    let mut now = wait_for_expiries(&clerk, &written, written.index.unwrap()).await;
    assert_has_cluster_state(&cluster, &clerk, &now).await;
    check_features(&clerk, &now, Holds::RunOut).await;
    write_more(&clerk, &mut now, 0).await;
}

pub(super) fn check_killed_shared_map(release: &str) {
    let folder = unpack_of(release);
    let dir = folder.path().join(SHARED_KILLED);
    let written = contents_of(release, SHARED_KILLED);
    let host = open_private_map(&dir, OpenOptions::new().shared().memory(2 << 20));
    let guest = open_private_map(&dir, OpenOptions::new().guest());

    let now = host.block_on(wait_for_expiries(host.clerk(), &written, written.index.unwrap()));
    guest.block_on(end_old_claims(guest.clerk(), &now));
    guest.block_on(assert_has_pairs(guest.clerk(), &now));
    assert_eq!(guest.holder(GUESTS_LOCK).unwrap(), None);

    guest.close().unwrap();
    check_private_map(host, &dir, now);
}

pub(super) fn check_unshared_opens(release: &str) {
    let folder = unpack_of(release);
    for name in [SHARED_KILLED, SHARED_CLOSED] {
        let dir = folder.path().join(name);
        let written = contents_of(release, name);
        let map = open_private_map(&dir, OpenOptions::new());

        let now = map.block_on(wait_for_expiries(map.clerk(), &written, written.index.unwrap()));
        check_private_map(map, &dir, now);
    }
}

pub(super) async fn check_backup_of_tables(release: &str) {
    let folder = unpack_of(release);
    let written = contents_of(release, IN_TABLES.name);
    check_restore(folder.path(), &written, [folder.path().join(BACKUP_OF_TABLES)]).await;
}

pub(super) fn check_export(release: &str) {
    let folder = unpack_of(release);
    let written = contents_of(release, IN_MEMORY.name);
    assert_same_export(&folder.path().join(BACKUP_OF_MEMORY), &folder.path().join(EXPORT), &written);
}

pub(super) fn check_map_of_python(release: &str) {
    let folder = unpack_of(release);
    let found = raftmap::restore::look(&[folder.path().join(BACKUP_OF_PYTHON)]).unwrap();
    found.restore_alone(folder.path().join("restored"), raftmap::restore::AcceptLostWrites).unwrap();

    let [killed, restored] = [PYTHON_KILLED, "restored"].map(|name| {
        let map = open_private_map(&folder.path().join(name), OpenOptions::new().shared());
        assert_eq!(map.get("json/user").unwrap().unwrap().value, r#"{"name":"Zoë","roles":["admin"]}"#);
        // The lock of release 0.7.0 is among the pairs until its TTL ends.
        let is_lock = |pair: &raftmap::Pair| {
            pair.key.starts_with(b"\xff") && pair.key.ends_with(b"000") && pair.value.is_empty()
        };
        Vec::from_iter(map.range(Keys::all()).map(Result::unwrap).filter(|pair| !is_lock(pair)))
    });
    assert_eq!(killed, restored);
}

pub(super) fn check_backup_of_guest(release: &str) {
    let folder = unpack_of(release);
    let dir = folder.path().join("restored");
    let written = contents_of(release, SHARED_KILLED);
    let found = raftmap::restore::look(&[folder.path().join(BACKUP_OF_SHARED)]).unwrap();
    let restored = found.restore_alone(&dir, raftmap::restore::AcceptLostWrites).unwrap();

    let map = open_private_map(&dir, OpenOptions::new());
    let now = map.block_on(wait_for_expiries(map.clerk(), &written, restored.index));
    check_private_map(map, &dir, now);
}

pub(super) async fn check_restore_from_directories(release: &str) {
    let folder = unpack_of(release);
    let lost = IN_MEMORY.cluster(folder.path());
    let sources = lost.ids().into_iter().map(|id| lost.node_dir(id));
    check_restore(folder.path(), &contents_of(release, IN_MEMORY.name), sources).await;
}

pub(super) async fn check_free_token(release: &str) {
    let folder = unpack_of(release);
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

pub(super) fn check_held_token(release: &str) {
    let folder = unpack_of(release);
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
