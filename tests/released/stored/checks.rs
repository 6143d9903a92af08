//! The checks that the data directories of every release must pass.

use std::time::Duration;

use raftmap::wire::client::Answer;
use raftmap::{Compared, Reply};

use super::asker::Asker;
use super::cluster::{Cluster, PATIENCE, Program};
use super::fixtures::contents::{Append, Contents};

/// `log verify` and `log dump` are content with every directory.
#[track_caller]
pub(super) fn verify(cluster: &Cluster) {
    for id in cluster.ids() {
        let dir = cluster.directory(id).display().to_string();
        Program::new().run(["log", "verify", "--dir", &dir], 0);
        Program::new().run(["log", "dump", "--dir", &dir], 0);
    }
}

/// Every session is open, and every write whose reply is kept is answered as it was, and not done again.
pub(super) async fn sessions_are_known(cluster: &Cluster, written: &Contents) {
    let leader = cluster.settle().await;
    let status = cluster
        .answer(async |options| raftmap::admin::status(cluster.address(leader), options, PATIENCE).await)
        .await;
    assert!(status.sessions >= written.sessions.len() as u64, "{status:?}");
    let mut asker = Asker::new(cluster);
    for append in &written.appends {
        let Append { version, length, .. } = *append;
        let answer = asker.append(append, 2).await;
        let reply = Reply::Append { version, length };
        assert!(
            matches!(&answer, Ok(Answer::Written { index, reply: found }) if index.0 == version && *found == reply),
            "{append:?}: {answer:?}"
        );
    }
    for commit in &written.commits {
        assert_eq!(asker.commit(commit, 2).await, *commit);
    }
    for session in &written.sessions {
        let known = written.appends.iter().find(|append| append.session == *session).unwrap();
        let settled = asker.append(&Append { sequence: 1, ..known.clone() }, 2).await;
        assert!(settled.is_err(), "{settled:?}");
    }
}

pub(super) async fn write_on(cluster: &Cluster, now: &mut Contents, zeros: usize) {
    let clerk = cluster.clerk().with_deadline(Duration::from_secs(20));
    let latest = now.pairs.values().map(|value| value.version).max().unwrap();
    let old = &now.pairs["color"];
    let Compared::Swapped { version } = clerk.compare_and_put("color", old.version, "blue").await.unwrap()
    else {
        panic!("its version is another one")
    };
    assert!(version > latest, "versions go on");
    clerk.append("journal", ", and after an upgrade").await.unwrap();
    assert!(clerk.delete("empty").await.unwrap());
    // Enough for another snapshot where there was one.
    for round in 0..30 {
        let value = [vec![0; zeros], format!("new {round}").into_bytes()].concat();
        clerk.put(format!("large/{}", round % 5), value).await.unwrap();
    }
    let pairs = cluster.pairs().await;
    assert_eq!(pairs["color"].text, "blue");
    assert_eq!(pairs["journal"].text, "after a restart, and after an upgrade");
    assert_eq!(pairs.len(), now.pairs.len() - 1);
    now.pairs = pairs;
}
