//! How the fixture of 0.2.0 was made. With the command of commit f761a9e, and GNU tar:
//!
//! ```text
//! RELEASED_0_2=path/to/that/raftmap cargo test -p raftmap --test upgrades v0_2::make
//! ```
//!
//! overwrites the archive and `contents.txt`. Without the variable this build does the same in a temporary folder. That
//! is slow, so this file is part of the target `upgrades`.

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

use raftmap::{Clerk, Condition, Keys, Transacted, Transaction};

use super::super::asker::Asker;
use super::super::cluster::{Cluster, PATIENCE, Program};
use super::super::fixtures::contents::{self, Commit, Contents};
use super::super::fixtures::v0_2::{EXPIRING, QUICK, ZEROS};
use super::super::fixtures::{self, v0_2};
use super::super::steps;

/// The cluster configuration stores the members' addresses, and nodes started from the fixture dial them. No test listens on
/// this one.
const STORED_IP: Ipv4Addr = Ipv4Addr::new(127, 0, 2, 1);

const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test(flavor = "multi_thread")]
async fn make() {
    let folder = tempfile::tempdir().unwrap();
    let released = std::env::var_os("RELEASED_0_2");
    let program = released.as_ref().map_or_else(Program::new, Program::at);
    let ip = if released.is_some() { STORED_IP } else { Ipv4Addr::LOCALHOST };
    steps::issue_identities(folder.path(), &program, 4);
    let mut cluster = Cluster::of(folder.path(), v0_2::MEMBERS, ip, 1..=3);
    let mut contents = Contents::default();
    before_the_snapshot(&mut cluster, &program, &mut contents).await;
    after_the_snapshot(&mut cluster, &program, &mut contents, folder.path()).await;
    record(&mut cluster, &program, &mut contents, folder.path()).await;

    let all = BTreeMap::from([(v0_2::MEMBERS.name.to_owned(), contents)]);
    assert_eq!(contents::read(&contents::write(&all)), all);
    if released.is_some() {
        let identities = ["secrets/client", "secrets/node-1", "secrets/node-2", "secrets/node-4"];
        let names = [&identities[..], &[v0_2::MEMBERS.name, v0_2::BACKUP, v0_2::EXPORT]].concat();
        fixtures::save(v0_2::RELEASE, folder.path(), &names, &all);
    }
}

/// Node 2 loses its data directory and is replaced by an empty one. Ends when every node has a snapshot of all this.
async fn before_the_snapshot(cluster: &mut Cluster, program: &Program, contents: &mut Contents) {
    cluster.ids().for_each(|id| cluster.start_with(id, program, QUICK));
    let clerk = cluster.clerk();
    steps::write_basics(&clerk).await;
    clerk.put(b"binary/\xff\x00", b"\xfe\n\x00\"").await.unwrap();
    clerk.append("journal", "after a restart").await.unwrap();
    // A transaction waits for cluster version 2, which a replacement needs.
    clerk.add("sum", 1).await.unwrap();
    cluster.voters().await;
    cluster.wipe(2);
    cluster.start_with(2, program, QUICK);
    cluster.voters().await;

    session(cluster, contents).await;
    clerk.put_for("ttl/snapshot", "long", 1_000 * HOUR).await.unwrap();
    clerk.put_for("ttl/touched", "extended in the tail", HOUR).await.unwrap();
    clerk.put_for("ttl/kept", "made permanent in the tail", HOUR).await.unwrap();
    let last = clerk.put_for(format!("{EXPIRING}snapshot"), "short", Duration::from_secs(3)).await.unwrap();
    let begun = Instant::now();
    for id in cluster.ids() {
        while cluster.status(id).await.is_none_or(|status| status.snapshot.0 < last) {
            assert!(begun.elapsed() < PATIENCE, "node {id} takes no snapshot\n{}", cluster.logs());
            for _ in 0..3 {
                clerk.put("large/0", [0; ZEROS]).await.unwrap();
            }
        }
    }
}

/// Membership changes and transactions, too small together for another snapshot.
async fn after_the_snapshot(
    cluster: &mut Cluster,
    program: &Program,
    contents: &mut Contents,
    folder: &Path,
) {
    cluster.join(4, program, &[QUICK, &["--instead-of", "3"]].concat());
    let clerk = cluster.clerk();
    let begun = Instant::now();
    while clerk.members().await.unwrap().get(3).is_some() {
        assert!(begun.elapsed() < PATIENCE, "node 3 is not replaced\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.remove(3);
    cluster.voters().await;
    cluster.call(program, &["member", "remove", "9"]);
    cluster.call(program, &["cert", "revoke", folder.join("secrets/node-3").to_str().unwrap()]);

    commit_every_step(&clerk).await;
    session(cluster, contents).await;
    let last = clerk.put_for(format!("{EXPIRING}tail"), "short", Duration::from_millis(1_500)).await;
    contents.index = Some(last.unwrap());
}

/// One transaction with every kind of condition and step.
async fn commit_every_step(clerk: &Clerk) {
    let large =
        (0..5).fold(Transaction::new(), |large, number| large.put(format!("large/{number}"), "small"));
    let transaction = large
        .when(Condition::absent("gone"))
        .when(Condition::present("empty"))
        .when(Condition::holds("color", "green"))
        .when(Condition::Count { keys: Keys::prefix("ttl/"), pairs: 3..=3, since: u64::MAX })
        .put("cleared/1", "")
        .put("deleted", "")
        .append("appended", "text")
        .put_for("ttl/tail", "long", 2_000 * HOUR)
        .replace("ttl/tail", "replaced")
        .touch("ttl/touched", 3_000 * HOUR)
        .keep("ttl/kept")
        .add_for("ttl/added", -5, 4_000 * HOUR)
        .insert("inserted/", "first")
        .insert_for("inserted/", "second", 5_000 * HOUR)
        .delete("deleted")
        .clear(Keys::prefix("cleared/"))
        .add("sum", 41);
    let done = clerk.commit(transaction).await.unwrap();
    assert!(matches!(done, Transacted::Done { number: 42, .. }), "{done:?}");
}

/// A session that keeps the replies of appends and of three transactions: one done, one unmet, one aborted.
async fn session(cluster: &Cluster, contents: &mut Contents) {
    let mut asker = Asker::new(cluster);
    let session = steps::session(&mut asker, &mut contents.appends).await;
    contents.sessions.push(session);
    for (sequence, present, counter) in
        [(4, "color", "counter"), (5, "gone", "counter"), (6, "color", "color")]
    {
        let (present, counter) = (present.into(), counter.into());
        let commit = Commit { session, sequence, present, counter, index: 0, reply: String::new() };
        contents.commits.push(asker.commit(&commit, 2).await);
    }
}

/// Takes the backup and the export, notes what the cluster holds, and kills it.
async fn record(cluster: &mut Cluster, program: &Program, contents: &mut Contents, folder: &Path) {
    cluster.call(program, &["backup", "--out", folder.join(v0_2::BACKUP).to_str().unwrap()]);
    fs::write(folder.join(v0_2::EXPORT), cluster.call(program, &["export"])).unwrap();
    cluster.settle().await;
    contents.pairs = cluster.pairs().await;
    contents.ttls = cluster.ttls().await;
    (contents.members, contents.removed, contents.revoked) = cluster.membership().await;
    cluster.ids().for_each(|id| cluster.kill(id));
}
