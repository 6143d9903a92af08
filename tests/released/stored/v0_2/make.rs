//! How the fixture of 0.2.0 was made. With the command of commit f761a9e, and GNU tar:
//!
//! ```text
//! RELEASED_0_2=path/to/that/raftmap cargo test --test upgrades v0_2::make
//! ```
//!
//! overwrites the archive and `contents.txt`. Without the variable this build does the same in a temporary folder. That
//! is slow, so this file is part of the target `upgrades`.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use raftmap::{Clerk, Condition, Keys, Transacted, Transaction};
use support::{Cluster, Program, SHORT_WAITS, eventually, free_address};

use super::super::fixtures::contents::{self, Contents};
use super::super::fixtures::v0_2::{EXPIRING_PREFIX, FILLER_BYTES};
use super::super::fixtures::{self, FixtureCluster, v0_2};
use super::super::operate::{
    call, read_all_pairs, read_ttls, start_all, wait_for_membership, wait_until_applied, wipe,
    with_membership,
};
use super::super::steps;

const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test(flavor = "multi_thread")]
async fn make_the_stored_fixtures_of_release_0_2() {
    let folder = tempfile::tempdir().unwrap();
    let released = std::env::var_os("RELEASED_0_2");
    let program = released.as_ref().map_or_else(Program::current, Program::at);
    steps::issue_identities(folder.path(), &program, 4);
    let mut cluster = FixtureCluster { ids: &[1, 2, 3], ..v0_2::MEMBERS }.cluster(folder.path());
    if released.is_some() {
        fixtures::use_stored_addresses(&mut cluster);
    }
    let mut contents = Contents::default();
    write_before_snapshot(&mut cluster, &program, &mut contents).await;
    write_after_snapshot(&mut cluster, &program, &mut contents, folder.path()).await;
    back_up_export_and_kill(&mut cluster, &program, &mut contents, folder.path()).await;

    let all = BTreeMap::from([(v0_2::MEMBERS.name.to_owned(), contents)]);
    assert_eq!(contents::parse_contents(&contents::format_contents(&all)), all);
    if released.is_some() {
        let identities = ["secrets/client", "secrets/node-1", "secrets/node-2", "secrets/node-4"];
        let names = [&identities[..], &[v0_2::MEMBERS.name, v0_2::BACKUP, v0_2::EXPORT]].concat();
        fixtures::save(v0_2::RELEASE, folder.path(), &names, &all);
    }
}

/// Node 2 loses its data directory and is replaced by an empty one. Ends when every node has a snapshot of all this.
async fn write_before_snapshot(cluster: &mut Cluster, program: &Program, contents: &mut Contents) {
    let waits: &[&str] = if *program == Program::current() { &SHORT_WAITS } else { &[] };
    start_all(cluster, program, waits).await;
    let clerk = cluster.clerk();
    steps::write_basics(&clerk).await;
    clerk.put(b"binary/\xff\x00", b"\xfe\n\x00\"").await.unwrap();
    clerk.append("journal", "after a restart").await.unwrap();
    // A transaction waits for cluster version 2, which a replacement needs.
    clerk.add("sum", 1).await.unwrap();
    wait_for_membership(cluster).await;
    wipe(cluster, 2);
    cluster.spawn_with(2, waits);
    wait_for_membership(cluster).await;

    steps::session_with_commits(cluster, contents).await;
    clerk.put_for("ttl/snapshot", "long", 1_000 * HOUR).await.unwrap();
    clerk.put_for("ttl/touched", "extended in the tail", HOUR).await.unwrap();
    clerk.put_for("ttl/kept", "made permanent in the tail", HOUR).await.unwrap();
    let last =
        clerk.put_for(format!("{EXPIRING_PREFIX}snapshot"), "short", Duration::from_secs(3)).await.unwrap();
    for id in cluster.ids() {
        let has_snapshot = async || {
            let taken = cluster.status(id).await.snapshot.0 >= last;
            if !taken {
                for _ in 0..3 {
                    clerk.put("large/0", [0; FILLER_BYTES]).await.unwrap();
                }
            }
            taken
        };
        eventually(&format!("a snapshot of node {id}"), has_snapshot).await;
    }
}

/// Membership changes and transactions, too small together for another snapshot.
async fn write_after_snapshot(
    cluster: &mut Cluster,
    program: &Program,
    contents: &mut Contents,
    folder: &Path,
) {
    let mut address = free_address();
    address.set_ip(cluster.addresses[&1].ip());
    cluster.addresses.insert(4, address);
    cluster.spawn_as(4, program, &["--instead-of", "3"]);
    let clerk = cluster.clerk();
    eventually("node 3 to be replaced", async || clerk.members().await.unwrap().get(3).is_none()).await;
    wipe(cluster, 3);
    cluster.addresses.remove(&3);
    cluster.initial_members = vec![1, 2];
    wait_for_membership(cluster).await;
    call(cluster, program, &["member", "remove", "9"]);
    call(cluster, program, &["cert", "revoke", folder.join("secrets/node-3").to_str().unwrap()]);

    commit_every_step(&clerk).await;
    steps::session_with_commits(cluster, contents).await;
    let last = clerk.put_for(format!("{EXPIRING_PREFIX}tail"), "short", Duration::from_millis(1_500)).await;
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

/// Takes the backup and the export, notes what the cluster holds, and kills it.
async fn back_up_export_and_kill(
    cluster: &mut Cluster,
    program: &Program,
    contents: &mut Contents,
    folder: &Path,
) {
    call(cluster, program, &["backup", "--out", folder.join(v0_2::BACKUP).to_str().unwrap()]);
    fs::write(folder.join(v0_2::EXPORT), call(cluster, program, &["export"]).stdout).unwrap();
    wait_until_applied(cluster).await;
    contents.pairs = read_all_pairs(&cluster.clerk()).await;
    contents.ttls = read_ttls(&cluster.clerk()).await;
    *contents = with_membership(cluster, contents.clone()).await;
    cluster.kill_all();
}
