//! How the directories in `directories.tar` were made. With commit 095f30b's command, and GNU tar:
//!
//! ```text
//! RELEASED_0_1=path/to/that/raftmap cargo test -p raftmap --test released v0_1::make
//! ```
//!
//! writes the archive and `contents.txt` anew. Without `RELEASED_0_1` the same is done in a temporary folder by this version,
//! and only looked at.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use super::super::asker::Asker;
use super::super::cluster::{Cluster, Kind, Program};
use super::super::fixtures::contents::{self, Contents};
use super::super::fixtures::{self, v0_1::KINDS};
use super::super::steps;

/// Beyond three quarters of the bound of `snapshot` and `members`.
const ROUNDS: usize = 30;

#[tokio::test(flavor = "multi_thread")]
async fn make() {
    let folder = tempfile::tempdir().unwrap();
    let released = std::env::var_os("RELEASED_0_1");
    let program = released.as_ref().map_or_else(Program::new, Program::at);
    identities(folder.path(), &program).await;
    let mut all = BTreeMap::new();
    for kind in KINDS {
        all.insert(kind.name.to_owned(), fill(folder.path(), kind, &program).await);
    }
    assert_eq!(contents::read(&contents::write(&all)), all);
    if released.is_some() {
        let names = ["development", "development-client", "secrets", "log", "snapshot", "members"];
        fixtures::save(fixtures::v0_1::RELEASE, folder.path(), &names, &all);
    }
}

/// The development identity's directory is made by the first node that needs it.
async fn identities(folder: &Path, program: &Program) {
    let path = |name: &str| folder.join(name).display().to_string();
    steps::issue_identities(folder, program, 3);

    let mut first = Cluster::new(folder, Kind { name: "first", ..KINDS[0] });
    first.start(1, program);
    while !first.directory(1).exists() {
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    let (authority, client) = (path("development/authority"), path("development-client"));
    program.run(["cert", "client", "--cluster", &authority, "--name", "test", "--out", &client], 0);
    first.kill(1);
    fs::remove_dir_all(folder.join("first")).unwrap();
}

/// Writes of all kinds, in several terms; the last nodes are killed, not stopped.
async fn fill(folder: &Path, kind: Kind, program: &Program) -> Contents {
    let mut cluster = Cluster::new(folder, kind);
    cluster.start_all(program);
    let clerk = cluster.clerk();
    steps::write_basics(&clerk).await;
    let (mut sessions, mut appends) = (Vec::new(), Vec::new());
    sessions.push(steps::session(&mut Asker::new(&cluster), &mut appends).await);

    let zeros = fixtures::v0_1::zeros(kind);
    for round in 0..ROUNDS {
        clerk
            .put(format!("large/{}", round % 5), [vec![0; zeros], format!("{round}").into_bytes()].concat())
            .await
            .unwrap();
    }
    let leader = cluster.settle().await;
    cluster.stop(leader);
    cluster.start(leader, program);
    clerk.append("journal", "after a restart").await.unwrap();
    clerk.close_session().await.unwrap();

    sessions.push(steps::session(&mut Asker::new(&cluster), &mut appends).await);
    cluster.settle().await;
    let pairs = cluster.pairs().await;
    cluster.ids().for_each(|id| cluster.kill(id));
    Contents { pairs, sessions, appends, ..Contents::default() }
}
