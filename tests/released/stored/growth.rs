//! A data directory of each release outgrows its memory, and goes on in tables without a step of its own.

use std::collections::BTreeMap;

use raftmap::blocking::Map;
use raftmap::results::Scan;
use raftmap::{Clerk, Keys, OpenOptions};
use support::{Cluster, DEADLINE, Program, eventually};

use super::checks::{assert_sessions_are_kept, verify_all_directories, verify_directory};
use super::fixtures::contents::{Contents, Value, escape_bytes};
use super::fixtures::{v0_1, v0_2, v0_3};
use super::operate::{call, start_all, stop_all};
use super::shapes::has_tables;

/// A map moves to tables at 3 MiB under this limit.
const SMALL_MEMORY_FLAGS: [&str; 2] = ["--memory", "16MiB"];

/// Adds `count` pairs of 4,000 bytes, and returns them.
async fn add_pairs(clerk: &Clerk, old: &Contents, count: usize) -> BTreeMap<String, Vec<u8>> {
    let new: BTreeMap<_, _> =
        (0..count).map(|at| (format!("grown/{at:04}"), vec![at as u8; 4_000])).collect();
    assert!(old.pairs.keys().all(|key| !new.contains_key(key)));
    clerk.put_many(new.clone()).await.unwrap();
    new
}

async fn assert_has_old_and_new_pairs(clerk: &Clerk, old: &Contents, new: &BTreeMap<String, Vec<u8>>) {
    let (mut found_old, mut found_new) = (BTreeMap::new(), BTreeMap::new());
    let mut rest = Some(Scan { keys: Keys::prefix(""), after: None, limit: 1_000 });
    while let Some(scan) = rest {
        let page = clerk.scan(scan.clone()).await.unwrap();
        for pair in &page.pairs {
            match escape_bytes(&pair.key) {
                key if key.starts_with("grown/") => _ = found_new.insert(key, pair.value.to_vec()),
                key => _ = found_old.insert(key, Value::new(pair.version, &pair.value)),
            }
        }
        rest = scan.next(&page);
    }
    let mut wanted = old.pairs.clone();
    for pairs in [&mut wanted, &mut found_old] {
        pairs.retain(|key, _| !key.starts_with(v0_2::EXPIRING_PREFIX));
    }
    assert_eq!(found_old, wanted);
    assert!(found_new == *new);
}

async fn check_growth_into_tables(mut cluster: Cluster, old: &Contents) {
    start_all(&mut cluster, &Program::current(), &SMALL_MEMORY_FLAGS).await;
    if cluster.ids().len() > 1 {
        call(&cluster, &Program::current(), &["quota", "1GiB"]);
    }
    let new = add_pairs(&cluster.clerk(), old, 1_000).await;
    for id in cluster.ids() {
        eventually("a table", async || has_tables(&cluster.node_dir(id))).await;
    }
    cluster.kill_all();
    start_all(&mut cluster, &Program::current(), &SMALL_MEMORY_FLAGS).await;
    assert_has_old_and_new_pairs(&cluster.clerk(), old, &new).await;
    assert_sessions_are_kept(&cluster, old).await;
    stop_all(&mut cluster).await;
    verify_all_directories(&cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_of_0_1_grows_into_tables() {
    let (folder, kind) = (v0_1::unpack(), v0_1::KINDS[1]);
    check_growth_into_tables(kind.cluster(folder.path()), &v0_1::contents_of(kind)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_members_of_0_2_grow_into_tables_under_a_larger_quota() {
    let folder = v0_2::unpack();
    let kind = super::fixtures::FixtureCluster {
        settings: &["--max-raft-state", "1MiB", "--limit-value", "4KiB"],
        ..v0_2::MEMBERS
    };
    check_growth_into_tables(kind.cluster(folder.path()), &v0_2::contents()).await;
}

#[test]
fn the_private_map_of_0_3_grows_into_tables() {
    let (folder, old) = (v0_3::unpack(), v0_3::private_contents());
    let dir = folder.path().join(v0_3::PRIVATE_MAP_DIR);
    let open = || Map::open_with(&dir, OpenOptions::new().memory(2 << 20)).unwrap().with_deadline(DEADLINE);
    let map = open();
    let new = map.block_on(add_pairs(map.clerk(), &old, 250));
    map.close().unwrap();
    assert!(has_tables(&dir));
    verify_directory(&dir);
    let map = open();
    map.block_on(assert_has_old_and_new_pairs(map.clerk(), &old, &new));
}
