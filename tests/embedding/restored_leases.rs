//! A restored private map has no locks or claims of the processes that used its sources.

use std::path::Path;

use raftmap::blocking::Map;
use raftmap::restore::{self, AcceptLostWrites};
use raftmap::{Keys, Transaction};
use support::contenders;

use crate::handles::HOUR;

/// Restores the `sources` in `home`, and returns the first part of each key of the result, which must have no lock.
fn restored_keys(home: &Path, sources: &[&str]) -> Vec<String> {
    let new = tempfile::tempdir().unwrap();
    let sources = Vec::from_iter(sources.iter().map(|name| home.join(name)));
    restore::look(&sources).unwrap().restore_alone(new.path(), AcceptLostWrites).unwrap();

    let map = Map::open(new.path()).unwrap();
    assert_eq!(map.block_on(contenders(map.clerk())), 0);
    let keys =
        map.range(Keys::all()).keys_only().map(|pair| String::from_utf8(pair.unwrap().key.into()).unwrap());
    keys.map(|key| key.split('/').next().unwrap().to_owned()).collect()
}

#[test]
fn no_source_brings_back_a_lock_and_all_keep_the_other_keys_with_a_ttl() {
    let home = tempfile::tempdir().unwrap();
    let map = Map::open(home.path().join("map")).unwrap();
    let lease = map.lease(HOUR).unwrap();
    let in_snapshot = lease.lock("nightly").unwrap();
    // This key has the form of a lock's.
    map.apply(Transaction::new().push_for("jobs/", "", HOUR)).unwrap();
    map.compact().unwrap();
    let _in_log = lease.claim("claimed", "").unwrap();
    map.backup(home.path().join("backup")).unwrap();
    map.apply(Transaction::new().when(in_snapshot.held()).put("guarded", "")).unwrap();
    let _after_backup = lease.lock("later").unwrap();
    map.crash();

    assert_eq!(restored_keys(home.path(), &["backup"]), ["jobs"]);
    assert_eq!(restored_keys(home.path(), &["map"]), ["guarded", "jobs"]);
    assert_eq!(restored_keys(home.path(), &["backup", "map"]), ["guarded", "jobs"]);
}

#[test]
fn a_backup_that_is_too_large_to_be_loaded_brings_back_no_lock() {
    let home = tempfile::tempdir().unwrap();
    let map = Map::temporary().unwrap();
    map.load((0..17).map(|number| (format!("large/{number}"), vec![0; 1 << 20]))).unwrap();
    let _lock = map.lease(HOUR).unwrap().lock("nightly").unwrap();
    map.backup(home.path().join("backup")).unwrap();

    assert_eq!(restored_keys(home.path(), &["backup"]), ["large"; 17]);
}
