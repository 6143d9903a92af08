//! How the directories in `directories.tar` were made. With commit 095f30b's command, and GNU tar:
//!
//! ```text
//! RELEASED_0_1=path/to/that/raftmap cargo test --test upgrades v0_1::make
//! ```
//!
//! writes the archive and `contents.txt` anew. Without `RELEASED_0_1` the same is done in a temporary folder by this version,
//! and only looked at. This file is part of the target `upgrades`.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use support::{Program, eventually};

use super::super::fixtures::contents::{self, Contents};
use super::super::fixtures::{self, FixtureCluster, v0_1::KINDS};
use super::super::operate::{read_all_pairs, start_all, stop, wait_until_applied};
use super::super::raw_client::RawClient;
use super::super::steps;

/// Beyond three quarters of the bound of `snapshot` and `members`.
const ROUNDS: usize = 30;

#[tokio::test(flavor = "multi_thread")]
async fn make_the_stored_fixtures_of_release_0_1() {
    let folder = tempfile::tempdir().unwrap();
    let released = std::env::var_os("RELEASED_0_1");
    let program = released.as_ref().map_or_else(Program::current, Program::at);
    create_identities(folder.path(), &program).await;
    let mut all = BTreeMap::new();
    for kind in KINDS {
        all.insert(kind.name.to_owned(), fill_fixture(folder.path(), kind, &program).await);
    }
    assert_eq!(contents::parse_contents(&contents::format_contents(&all)), all);
    if released.is_some() {
        let names = ["development", "development-client", "secrets", "log", "snapshot", "members"];
        fixtures::save(fixtures::v0_1::RELEASE, folder.path(), &names, &all);
    }
}

/// The development identity's directory is made by the first node that needs it.
async fn create_identities(folder: &Path, program: &Program) {
    let path = |name: &str| folder.join(name).display().to_string();
    steps::issue_identities(folder, program, 3);

    let mut first = FixtureCluster { name: "first", ..KINDS[0] }.cluster(folder);
    first.spawn_as(1, program, &[]);
    eventually("a data directory", async || first.node_dir(1).exists()).await;
    let (authority, client) = (path("development/authority"), path("development-client"));
    program
        .run(&["cert", "client", "--cluster", &authority, "--name", "test", "--out", &client])
        .expect_code(0);
    first.kill(1);
    fs::remove_dir_all(folder.join("first")).unwrap();
}

/// Writes of all kinds, in several terms; the last nodes are killed, not stopped.
async fn fill_fixture(folder: &Path, kind: FixtureCluster, program: &Program) -> Contents {
    let mut cluster = kind.cluster(folder);
    start_all(&mut cluster, program, &[]).await;
    let clerk = cluster.clerk();
    steps::write_basics(&clerk).await;
    let (mut sessions, mut appends) = (Vec::new(), Vec::new());
    sessions.push(steps::write_in_new_session(&mut RawClient::new(&cluster), &mut appends).await);

    let zeros = fixtures::v0_1::zeros_per_large_value(kind);
    for round in 0..ROUNDS {
        clerk
            .put(format!("large/{}", round % 5), [vec![0; zeros], format!("{round}").into_bytes()].concat())
            .await
            .unwrap();
    }
    wait_until_applied(&cluster).await;
    let leader = cluster.leader().await;
    stop(&mut cluster, leader).await;
    cluster.spawn(leader);
    clerk.append("journal", "after a restart").await.unwrap();
    clerk.close_session().await.unwrap();

    sessions.push(steps::write_in_new_session(&mut RawClient::new(&cluster), &mut appends).await);
    wait_until_applied(&cluster).await;
    let pairs = read_all_pairs(&cluster.clerk()).await;
    cluster.kill_all();
    Contents { pairs, sessions, appends, ..Contents::default() }
}
