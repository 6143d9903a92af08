//! How the fixture of 0.9.0 was made, with the programs that `tests/released/build` makes of commit 05c8b44e, and GNU tar:
//!
//! ```text
//! SAVE_FIXTURE=1 unshare --time --boottime 1 cargo test --test upgrades v0_9::make && cargo test --test released v0_9
//! ```
//!
//! overwrites the archive and `contents.txt`, and checks their shape; it needs a quiet machine. The time namespace makes the files
//! look like those of an earlier boot at once. The test's process is a client of the release's nodes, so it must have the
//! release's protocol: run it right after the release, or with this folder copied into a checkout of the release.
//!
//! Without the variable, this build makes the files, in a temporary folder. This file is part of the target `upgrades`.

use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::time::Duration;

use raftmap::Transaction;
use support::Cluster;

use super::super::fixtures;
use super::super::fixtures::contents::{self, Contents};
use super::super::fixtures::v0_5::{BACKUP_OF_MEMORY, BACKUP_OF_SHARED, BACKUP_OF_TABLES, EXPORT, IN_MEMORY};
use super::super::fixtures::v0_6::{BACKUP_OF_PYTHON, PYTHON_KILLED};
use super::super::fixtures::v0_9::{
    ENTRIES, EXPIRED_PREFIX, RELEASE, RESTORED_PRIVATE, RESTORED_SERVED, RESTORED_UNSTARTED,
};
use super::super::maps::{make_identities, make_maps};
use super::super::operate::{found, read_expiries, wait_for_membership, wait_until_applied, with_membership};
use super::super::steps::{self, is_saving, new_cluster, writer};
use super::super::writes::with_pairs;
use crate::python;

/// Twice what one ordinary tick removes.
const EXPIRED_KEYS: u64 = 2_000;

#[tokio::test(flavor = "multi_thread")]
async fn make_the_stored_fixtures_of_release_0_9() {
    let temp = tempfile::tempdir().unwrap();
    let folder = temp.path();
    let mut write = python::command(writer(), "write.py");
    write.args([PYTHON_KILLED, BACKUP_OF_PYTHON]).current_dir(folder);
    assert_eq!(write.status().unwrap().signal(), Some(9));

    make_identities(folder);
    let mut all = make_maps(folder).await;
    all.insert(ENTRIES.name.into(), make_member_with_unusual_entries(folder).await);
    let served = make_restored_directories(folder, &all).await;
    all.insert(RESTORED_SERVED.name.into(), served);
    assert_eq!(contents::parse_contents(&contents::format_contents(&all)), all);

    if is_saving() {
        let mut names = vec!["secrets", BACKUP_OF_MEMORY, BACKUP_OF_TABLES, BACKUP_OF_SHARED, EXPORT];
        names.extend(all.keys().map(String::as_str));
        names.extend([PYTHON_KILLED, BACKUP_OF_PYTHON, RESTORED_UNSTARTED.name, RESTORED_PRIVATE]);
        fixtures::save(RELEASE, folder, &names, &all);
    }
}

async fn make_member_with_unusual_entries(folder: &Path) -> Contents {
    let mut cluster = new_cluster(folder, ENTRIES);
    found(&mut cluster, &writer().command(), &[]);
    let clerk = cluster.clerk();
    let mut contents = Contents::default();
    steps::write_basics(&clerk).await;
    steps::session_with_commits(&cluster, &mut contents).await;

    // A leader uses short ticks only while clients write, and while expired keys are left behind.
    let keys = (0..EXPIRED_KEYS).map(|number| format!("{EXPIRED_PREFIX}{number:03x}"));
    let puts = keys.fold(Transaction::new(), |puts, key| puts.put_for(key, "", Duration::from_secs(2)));
    let loaded = clerk.apply(puts).await.unwrap();
    let keep_writing = async {
        loop {
            clerk.put("busy", "").await.unwrap();
        }
    };
    contents.expiries = tokio::select! {
        expiries = read_expiries(&clerk, EXPIRED_PREFIX, loaded, EXPIRED_KEYS) => expiries,
        never = keep_writing => never,
    };

    // The writer's last put must have ended before the pairs are read.
    clerk.put("busy", "no more").await.unwrap();
    let contents = with_pairs(&clerk, contents).await;
    cluster.kill_all();
    contents
}

/// Returns the contents of the restored cluster that has served.
async fn make_restored_directories(folder: &Path, all: &BTreeMap<String, Contents>) -> Contents {
    let path = |name: &str| folder.join(name).display().to_string();
    let restore = |backup: &str, more: &[&str]| {
        let from = ["restore", "--accept-lost-writes", "--from", &path(backup)];
        writer().command().run(&[&from, more].concat()).expect_code(0);
    };
    let restore_node_1 = |cluster: &Cluster| {
        let (dir, address) = (cluster.node_dir(1).display().to_string(), cluster.addresses[&1].to_string());
        restore(BACKUP_OF_MEMORY, &["--dir", &dir, "--id", "1", "--listen", &address]);
    };
    restore(BACKUP_OF_SHARED, &["--dir", &path(RESTORED_PRIVATE)]);
    restore_node_1(&new_cluster(folder, RESTORED_UNSTARTED));

    let mut cluster = new_cluster(folder, RESTORED_SERVED);
    restore_node_1(&cluster);
    found(&mut cluster, &writer().command(), &[]);
    wait_for_membership(&cluster).await;
    let clerk = cluster.clerk();
    clerk.put("restored", "and served").await.unwrap();
    wait_until_applied(&cluster).await;

    let contents = Contents {
        features: all[IN_MEMORY.name].features.clone(),
        quota: clerk.quota().await.unwrap().set,
        cluster_id: clerk.cluster_id().map(|id| id.to_string()),
        ..with_membership(&cluster, with_pairs(&clerk, Contents::default()).await).await
    };
    cluster.kill_all();
    contents
}
