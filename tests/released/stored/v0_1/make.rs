//! How the directories in `directories.tar` were made. With commit 095f30b's command, and GNU tar:
//!
//! ```text
//! RELEASED=path/to/that/raftmap cargo test -p raftmap --test released v0_1::make
//! ```
//!
//! writes the archive and `contents.txt` anew. Without `RELEASED` the same is done in a temporary folder by this version,
//! and only looked at.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use raftmap::wire::client::Answer;
use raftmap::{Compared, Reply};

use super::super::asker;
use super::super::cluster::{Cluster, Kind, Program};
use super::super::fixtures::contents::{self, Append, Contents};
use super::super::fixtures::{self, v0_1::KINDS};

/// Beyond three quarters of the bound of `snapshot` and `members`.
const ROUNDS: usize = 30;

#[tokio::test(flavor = "multi_thread")]
async fn make() {
    let folder = tempfile::tempdir().unwrap();
    let released = std::env::var_os("RELEASED");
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
    fs::create_dir(folder.join("secrets")).unwrap();
    let authority = path("secrets/cluster");
    program.run(["cert", "new-cluster", "--out", &authority], 0);
    for id in ["1", "2", "3"] {
        let out = path(&format!("secrets/node-{id}"));
        program.run(["cert", "node", "--cluster", &authority, "--id", id, "--out", &out], 0);
    }
    program.run(
        ["cert", "client", "--cluster", &authority, "--name", "test", "--out", &path("secrets/client")],
        0,
    );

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
    clerk.put("color", "green").await.unwrap();
    clerk.put("gone", "soon").await.unwrap();
    assert!(clerk.delete("gone").await.unwrap());
    let version = clerk.put("compared", "one").await.unwrap();
    assert!(matches!(clerk.compare_and_put("compared", version, "two").await, Ok(Compared::Swapped { .. })));
    assert!(matches!(clerk.compare_and_put("compared", 0, "three").await, Ok(Compared::Mismatch { .. })));
    clerk.put("empty", "").await.unwrap();
    let (mut sessions, mut appends) = (Vec::new(), Vec::new());
    sessions.push(session(&cluster, &mut appends).await);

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

    sessions.push(session(&cluster, &mut appends).await);
    cluster.settle().await;
    let pairs = cluster.pairs().await;
    cluster.ids().for_each(|id| cluster.kill(id));
    Contents { pairs, sessions, appends }
}

/// A session with three writes, of which the client acknowledges the first: two replies are kept.
async fn session(cluster: &Cluster, appends: &mut Vec<Append>) -> u64 {
    let session = asker::open(cluster).await;
    for sequence in 1..=3 {
        let (key, value) = (format!("session/{session}"), format!("{sequence};"));
        let mut append = Append { session, sequence, key, value, version: 0, length: 0 };
        let Ok(Answer::Written { reply: Reply::Append { version, length }, .. }) =
            asker::append(cluster, &append, sequence.min(2)).await
        else {
            panic!("not appended: {append:?}")
        };
        (append.version, append.length) = (version, length);
        if sequence > 1 {
            appends.push(append);
        }
    }
    session
}
