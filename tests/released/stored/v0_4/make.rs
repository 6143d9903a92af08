//! How the fixture of 0.4.0 was made, with the programs that `tests/released/build` makes of commit aaeb39ba, and GNU tar:
//!
//! ```text
//! SAVE_FIXTURE=1 cargo test --test upgrades v0_4::make && cargo test --test released v0_4
//! ```
//!
//! overwrites the archive and `contents.txt`, and checks their shape; it needs a quiet machine. Without the variable, the files
//! are only made in a temporary folder. This file is part of the target `upgrades`.
//!
//! The clusters get their writes from `writes.rs`, and the private maps the same ones from `client/private_map_v0_4.rs`:
//!
//! | writes                                               | in memory | in tables                                     |
//! |------------------------------------------------------|-----------|-----------------------------------------------|
//! | the first pairs, with a long TTL                     | snapshot  | the oldest table, a merge's, with the ballast |
//! | overwrites and removals of those                     | snapshot  | a second table; then the scrub takes one step |
//! | a key with a TTL of seconds                          |           | a third table                                 |
//! | a removal, more TTLs, and transactions in a span     | log       | log                                           |

use std::collections::BTreeMap;
use std::path::Path;

use raftmap::Keys;
use support::{Cluster, eventually};

use super::super::fixtures::contents::{self, Contents};
use super::super::fixtures::v0_4::{
    BACKUP_OF_MEMORY, BACKUP_OF_TABLES, EXPORT, FILLER_BYTES, IN_MEMORY, IN_TABLES, ONE_SCRUB_STEP,
    PRIVATE_IN_MEMORY, PRIVATE_IN_TABLES,
};
use super::super::fixtures::{self, v0_4};
use super::super::operate::{read_table_status, start_all, stop_all};
use super::super::release::V0_4;
use super::super::steps;
use super::super::writes::{
    SHORT_TTL, back_up_and_kill, fill_log_until_snapshot, make_cluster_in_memory, overwrite_and_remove,
    start_cluster, write_first_pairs, write_tail,
};

#[tokio::test(flavor = "multi_thread")]
async fn make_the_stored_fixtures_of_release_0_4() {
    let temp = tempfile::tempdir().unwrap();
    let folder = temp.path();
    let saves = std::env::var_os("SAVE_FIXTURE").is_some();
    steps::issue_identities(folder, &V0_4.server(), 3);

    let mut all = BTreeMap::new();
    all.insert(IN_MEMORY.name.to_owned(), make_cluster_in_memory(folder, &V0_4.server(), saves).await);
    all.insert(IN_TABLES.name.to_owned(), make_cluster_in_tables(folder, saves).await);
    for (kind, name) in [("memory", PRIVATE_IN_MEMORY), ("tables", PRIVATE_IN_TABLES)] {
        let mut program = V0_4.program("private_map_v0_4").command();
        program.arg(kind).arg(folder.join(name));
        all.insert(name.to_owned(), steps::kill_private_map(program));
    }
    assert_eq!(contents::parse_contents(&contents::format_contents(&all)), all);

    if saves {
        let mut names = vec!["secrets/client", "secrets/node-1", "secrets/node-2", "secrets/node-3"];
        names.extend([BACKUP_OF_MEMORY, BACKUP_OF_TABLES, EXPORT]);
        names.extend(all.keys().map(String::as_str));
        fixtures::save(v0_4::RELEASE, folder, &names, &all);
    }
}

async fn make_cluster_in_tables(folder: &Path, saves: bool) -> Contents {
    let mut cluster = start_cluster(folder, IN_TABLES, &V0_4.server(), saves).await;
    let mut contents = Contents::default();
    write_first_pairs(&cluster.clerk()).await;
    steps::session_with_commits(&cluster, &mut contents).await;
    grow_and_shrink(&cluster).await;
    overwrite_and_remove(&cluster.clerk()).await;
    fill_log_until_snapshot(&cluster).await;

    stop_all(&mut cluster).await;
    start_all(&mut cluster, &V0_4.server(), &ONE_SCRUB_STEP).await;
    for id in cluster.ids() {
        let has_begun = async || read_table_status(&cluster, id).await.unwrap().scrubbed_bytes > 0;
        eventually("a step of the scrub", has_begun).await;
    }

    let clerk = cluster.clerk();
    clerk.put_for("expiring/snapshot", "short", SHORT_TTL).await.unwrap();
    fill_log_until_snapshot(&cluster).await;
    clerk.put_for("expiring/tail", "short", SHORT_TTL).await.unwrap();
    steps::session_with_commits(&cluster, &mut contents).await;
    write_tail(&cluster.clerk(), &mut contents).await;
    back_up_and_kill(&mut cluster, &V0_4.server(), contents, &folder.join(BACKUP_OF_TABLES)).await
}

/// Makes the map outgrow its memory, and removes so much that each member merges all its tables. The ballast that stays is
/// little more than a step of the scrub reads, which keeps the tests quick.
async fn grow_and_shrink(cluster: &Cluster) {
    let clerk = cluster.clerk();
    clerk.load((0..80).map(|number| (format!("ballast/{number:02}"), vec![0; FILLER_BYTES]))).await.unwrap();
    fill_log_until_snapshot(cluster).await;
    clerk.delete_all(Keys::range("ballast/20".."ballast/80")).await.unwrap();
    for id in cluster.ids() {
        let is_merged = async || {
            let tables = read_table_status(cluster, id).await.unwrap();
            if tables.count == 1 && tables.bytes < 2 << 20 { Ok(()) } else { Err(tables) }
        };
        eventually("a merge of all tables", is_merged).await;
    }
}
