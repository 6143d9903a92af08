//! The first open of an old private map: for a lock, and on a full disk.

use std::fs;
use std::path::Path;

use raftmap::errors::StartError;
use raftmap::{Keys, Node, OpenOptions};
use raftmap_storage::model::{FaultEffect, FsOperation, ModelFs, ScheduledFsFault};
use support::{DEADLINE, within_deadline};

use super::checks::open_private_map;
use super::fixtures::contents::Contents;
use super::fixtures::v0_5::SHARED_CLOSED;
use super::fixtures::{v0_3, v0_8};
use super::operate::{assert_has_pairs, assert_is_usable};

const MODEL_DIR: &str = "/map";

/// Below cluster version 7, a lock is an ordinary key, which a clear would delete.
#[test]
fn the_first_lock_after_the_open_of_an_old_map_is_hidden_from_its_keys() {
    for options in [OpenOptions::new(), OpenOptions::new().shared()] {
        for (folder, name) in [
            (v0_3::unpack(), v0_3::PRIVATE_MAP_DIR),
            (v0_8::unpack(), SHARED_CLOSED),
            (v0_8::unpack(), v0_8::PRIVATE_IN_TABLES),
        ] {
            let map = open_private_map(&folder.path().join(name), options.clone());
            let lease = map.lease(DEADLINE).unwrap();
            let _lock = lease.lock("first").unwrap();
            assert_eq!(map.count(Keys::prefix("first")).unwrap(), 0, "{name}");
        }
    }
}

#[tokio::test]
async fn an_old_map_on_a_full_disk_is_read_and_deletes_once_it_has_the_space_that_its_refusal_names() {
    for name in [SHARED_CLOSED, v0_8::PRIVATE_IN_TABLES] {
        let disk = copy_to_full_disk(&v0_8::unpack().path().join(name));
        let mut now = v0_8::contents_of(name);

        let needed_bytes = space_needed_to_open(&disk).await;
        disk.set_quota(Some(disk.used() + needed_bytes));
        let node = open_and_read(&disk, &now).await;
        assert!(within_deadline(node.delete("color")).await.unwrap());
        now.pairs.remove("color");
        node.shutdown().await.unwrap();
        open_and_read(&disk, &now).await;
    }
}

/// A full copy-on-write disk does not even take a write in place.
#[tokio::test]
async fn an_old_map_on_a_disk_that_takes_no_write_is_refused_and_opens_once_there_is_space() {
    for (folder, name, written) in [
        (v0_3::unpack(), v0_3::PRIVATE_MAP_DIR, v0_3::private_contents()),
        (v0_8::unpack(), SHARED_CLOSED, v0_8::contents_of(SHARED_CLOSED)),
    ] {
        let disk = copy_to_full_disk(&folder.path().join(name));
        let on = Some(FsOperation::WriteAt);
        disk.schedule_fault(ScheduledFsFault { on, after: 0, effect: FaultEffect::Enospc, lasting: true });
        space_needed_to_open(&disk).await;

        disk.set_quota(None);
        disk.heal();
        let node = open_and_read(&disk, &written).await;
        support::eventually("a write", async || within_deadline(node.put("new", "")).await).await;
        assert_is_usable(&node.with_deadline(DEADLINE)).await;
    }
}

fn copy_to_full_disk(dir: &Path) -> ModelFs {
    let disk = ModelFs::new(1);
    for file in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        disk.put(&Path::new(MODEL_DIR).join(file.file_name()), fs::read(file.path()).unwrap());
    }
    disk.set_quota(Some(disk.used()));
    disk
}

/// Returns the space that the refusal of an open asks for.
async fn space_needed_to_open(disk: &ModelFs) -> u64 {
    match within_deadline(Node::open_on(disk.clone(), MODEL_DIR.into(), OpenOptions::new())).await {
        Err(StartError::NoSpaceToMigrate { needed_bytes, .. }) => needed_bytes,
        other => panic!("{other:?}"),
    }
}

async fn open_and_read(disk: &ModelFs, wanted: &Contents) -> Node {
    let node =
        within_deadline(Node::open_on(disk.clone(), MODEL_DIR.into(), OpenOptions::new())).await.unwrap();
    assert_has_pairs(&node.with_deadline(DEADLINE), wanted).await;
    node
}
