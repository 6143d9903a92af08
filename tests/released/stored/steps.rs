//! The first steps in the making of a fixture.

use std::fs;
use std::path::Path;

use raftmap::Clerk;
use raftmap::results::{Compared, Reply};
use raftmap::wire::client::ResponseBody;
use support::{Cluster, Program};

use super::fixtures::contents::{Append, CANCELLED, Commit, Contents};
use super::fixtures::{FixtureCluster, use_stored_addresses};
use super::raw_client::RawClient;
use crate::workers::{Build, RunningWorker};

/// Whether the files will be archived.
pub(super) fn is_saving() -> bool {
    std::env::var_os("SAVE_FIXTURE").is_some()
}

/// The build that writes the files.
pub(super) fn writer() -> Build {
    if is_saving() { Build::Released } else { Build::Current }
}

/// The nodes of a new cluster, which do not run yet.
pub(super) fn new_cluster(folder: &Path, kind: FixtureCluster) -> Cluster {
    let mut cluster = kind.cluster(folder);
    if is_saving() {
        use_stored_addresses(&mut cluster);
    }
    cluster
}

/// Lets the `worker` write jobs, locks and a typed map under `label`.
pub(super) fn write_features(worker: &mut RunningWorker, label: &str, contents: &mut Contents) {
    worker.ask(&format!("features {label}"));
    contents.features.push(label.into());
}

/// Makes an authority, the identities of nodes 1 to `nodes` and a client's, in `secrets`.
pub(super) fn issue_identities(folder: &Path, program: &Program, nodes: u64) {
    let path = |name: &str| folder.join(name).display().to_string();
    fs::create_dir(folder.join("secrets")).unwrap();
    let authority = path("secrets/cluster");
    program.run(&["cert", "new-cluster", "--out", &authority]).expect_code(0);
    for id in 1..=nodes {
        let out = path(&format!("secrets/node-{id}"));
        program
            .run(&["cert", "node", "--cluster", &authority, "--id", &id.to_string(), "--out", &out])
            .expect_code(0);
    }
    program
        .run(&["cert", "client", "--cluster", &authority, "--name", "test", "--out", &path("secrets/client")])
        .expect_code(0);
}

/// Puts, deletes and compare-and-puts.
pub(super) async fn write_basics(clerk: &Clerk) {
    clerk.put("color", "green").await.unwrap();
    clerk.put("gone", "soon").await.unwrap();
    assert!(clerk.delete("gone").await.unwrap());
    let version = clerk.put("compared", "one").await.unwrap();
    assert!(matches!(clerk.compare_and_put("compared", version, "two").await, Ok(Compared::Swapped { .. })));
    assert!(matches!(clerk.compare_and_put("compared", 0, "three").await, Ok(Compared::Mismatch { .. })));
    clerk.put("empty", "").await.unwrap();
}

/// A session with three writes, of which the client acknowledges the first: two replies are kept.
pub(super) async fn write_in_new_session(asker: &mut RawClient<'_>, appends: &mut Vec<Append>) -> u64 {
    let session = asker.open_session().await;
    for sequence in 1..=3 {
        let (key, value) = (format!("session/{session}"), format!("{sequence};"));
        let mut append = Append { session, sequence, key, value, version: 0, length: 0 };
        let Ok(ResponseBody::Written { reply: Reply::Append { version, length }, .. }) =
            asker.append(&append, sequence.min(2)).await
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

/// A session that keeps the replies of appends and of three transactions: one done, one unmet, one aborted. Its last write
/// is cancelled.
pub(super) async fn session_with_commits(cluster: &Cluster, contents: &mut Contents) {
    let mut asker = RawClient::new(cluster);
    let session = write_in_new_session(&mut asker, &mut contents.appends).await;
    contents.sessions.push(session);
    for (sequence, present, counter) in
        [(4, "color", "counter"), (5, "gone", "counter"), (6, "color", "color")]
    {
        let (present, counter) = (present.into(), counter.into());
        let commit = Commit { session, sequence, present, counter, index: 0, reply: String::new() };
        contents.commits.push(asker.commit(&commit, 2).await);
    }
    asker.cancel(session, 7, CANCELLED, 2).await;
    contents.cancellations.insert(session, 7);
}
