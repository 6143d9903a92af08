//! A majority lost for good, and a cluster begun anew from what is left.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use raftmap::Clerk;
use raftmap::cluster::MemberRole;
use raftmap::storage::os::OsFs;
use raftmap::storage::{DumpLine, dump};
use support::{Cluster, TIMEOUT, eventually, read_data_files, run};

/// Two bytes of one entry's payload turn over, which is one more than a restore can mend.
fn corrupt_entry(dir: &Path, index: u64) {
    let (mut path, mut found) = (None, None);
    dump(OsFs, dir, |line| match line {
        DumpLine::Segment { path: segment, .. } => path = Some(segment),
        DumpLine::Frame { at, kind: "ENTRY", position, .. } if position.index.0 == index => {
            found = Some((path.clone().unwrap(), at.offset() as usize));
        }
        DumpLine::Frame { .. } | DumpLine::End { .. } => {}
    })
    .unwrap();
    let (path, offset) = found.unwrap();
    let mut bytes = fs::read(&path).unwrap();
    bytes[offset + 45] ^= 1;
    bytes[offset + 46] ^= 1;
    fs::write(&path, bytes).unwrap();
}

async fn wait_until_node_2_votes(clerk: &Clerk) {
    let votes =
        async || clerk.members().await.unwrap().get(2).is_some_and(|member| member.role == MemberRole::Voter);
    eventually("node 2 to vote", votes).await;
}

/// One disk of three is gone, and the two others are damaged, each in another place.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_from_damaged_directories_keeps_every_entry_that_is_intact_in_any_of_them() {
    let mut cluster = Cluster::start(&[]).await;
    let clerk = cluster.clerk();
    let mut versions = BTreeMap::new();
    for number in 0..40 {
        let key = format!("key-{number}");
        versions.insert(key.clone(), clerk.put(&key, "value").await.unwrap());
    }
    cluster.wait_equal_digests().await;
    for id in 1..=3 {
        cluster.terminate(id).await;
    }
    fs::remove_dir_all(cluster.node_dir(3)).unwrap();
    let path = |id: u64| cluster.node_dir(id).display().to_string();
    let place = |number: u64| versions[&format!("key-{number}")];
    corrupt_entry(&cluster.node_dir(1), place(10));
    corrupt_entry(&cluster.node_dir(2), place(20));
    run(&["log", "verify", "--dir", &path(1)]).expect_code(1);
    let before = [1, 2].map(|id| read_data_files(&cluster.node_dir(id)));

    let (new, listen) = (cluster.dir.path().join("new"), cluster.addresses[&1].to_string());
    let new_dir = new.display().to_string();
    let restore = |more: &[&str]| {
        let (one, two) = (path(1), path(2));
        let args = ["restore", "--from", &one, &two, "--dir", &new_dir, "--id", "1", "--listen", &listen];
        run(&[&args, more].concat())
    };
    let asked = restore(&[]).expect_code(2);
    assert!(asked.stderr.contains("writes acknowledged later") && !new.exists(), "{asked:?}");
    assert!(
        asked.stdout_text().contains("damaged: ") && asked.stdout_text().contains(", 40 pairs"),
        "{asked:?}"
    );
    let json = restore(&["--json"]).expect_code(2).json();
    assert!(
        json["missing"].is_null() && json["pairs"] == 40 && json["sources"][1]["damage"].is_string(),
        "{json}"
    );
    // A restore from one of them alone ends at its damage, and reports that even without a dry run.
    let short = cluster.dir.path().join("short").display().to_string();
    let args = ["restore", "--from", &path(1), "--dir", &short, "--id", "1", "--listen", &listen];
    let cut = run(&[&args[..], &["--accept-lost-writes", "--json"]].concat()).expect_code(0);
    assert!(cut.stderr.contains(&format!("entry {} is not intact in any source", place(10))), "{cut:?}");
    assert!(
        cut.json()["missing"] == place(10) && cut.json()["pairs"] == 10 && cut.json()["era"] == 1,
        "{cut:?}"
    );
    assert!(cut.stderr.contains(&format!("the result ends at entry {}, below", place(10) - 1)), "{cut:?}");
    let (old_id, new_id) = (&cut.json()["source_cluster_id"], &cut.json()["cluster_id"]);
    assert!(old_id.is_string() && new_id.is_string() && old_id != new_id, "{cut:?}");
    assert_eq!(cut.json()["ends_below"][0], path(1));
    let mixed = run(&[&args[..3], &[&short], &["--dir", &new_dir], &args[5..]].concat()).expect_code(5);
    assert!(mixed.stderr.contains("different clusters"), "{mixed:?}");
    let done = restore(&["--accept-lost-writes"]).expect_code(0);
    assert!(
        done.stdout_text().contains(old_id.as_str().unwrap())
            && done.stdout_text().contains("new cluster id"),
        "{done:?}"
    );
    let entry = done.stdout_text().strip_prefix("node 1 begins restore epoch 1 at entry ").unwrap();
    let entry: u64 = entry.split(' ').next().unwrap().parse().unwrap();
    assert!(entry > cut.json()["index"].as_u64().unwrap().max(1 << 32), "{done:?}");
    assert!(
        ["stop all old members", "raftmap init"].iter().all(|step| done.stdout_text().contains(step)),
        "{done:?}"
    );
    assert_eq!(
        [1, 2].map(|id| read_data_files(&cluster.node_dir(id))),
        before,
        "the sources are as they were"
    );
    let again = restore(&["--accept-lost-writes"]).expect_code(5);
    assert!(again.stderr.contains("has a log already"), "{again:?}");
    // Its own source, another member's, and its own damaged one.
    for (from, dir) in [(1, 1), (1, 2), (2, 1)] {
        let args = ["restore", "--from", &path(from), "--dir", &path(dir), "--id", "1", "--listen", &listen];
        let used = run(&[&args[..], &["--accept-lost-writes"]].concat()).expect_code(5);
        assert!(used.stderr.contains("has a log already"), "{used:?}");
    }

    fs::remove_dir_all(cluster.node_dir(1)).unwrap();
    fs::rename(&new, cluster.node_dir(1)).unwrap();
    fs::remove_dir_all(cluster.node_dir(2)).unwrap();
    cluster.initial_members = vec![1];
    cluster.spawn(1);
    cluster.init(&[1], TIMEOUT).expect_code(0);
    let clerk = cluster.clerk_of(&[1]);
    for (key, version) in &versions {
        assert_eq!(clerk.get(key).await.unwrap().unwrap().version, *version, "{key}");
    }
    // The others return with empty directories, regardless of their configured limits.
    cluster.spawn_with(2, &["--limit-value", "1KiB"]);
    wait_until_node_2_votes(&clerk).await;
    assert!(clerk.put("new", vec![b'v'; 900_000]).await.unwrap() > 1 << 32, "both have to write it");
}

#[test]
fn an_impossible_restore_is_refused_with_its_reason() {
    let temp = tempfile::tempdir().unwrap();
    let path = |name: &str| temp.path().join(name).display().to_string();
    let restore = |from: &str| {
        let dir = path("new");
        run(&["restore", "--from", from, "--dir", &dir, "--id", "1", "--listen", "127.0.0.1:7001"])
    };
    fs::create_dir(path("empty")).unwrap();
    let empty = restore(&path("empty")).expect_code(5);
    assert!(empty.stderr.contains("holds no log"), "{empty:?}");
    fs::create_dir(path("empty/damaged")).unwrap();
    fs::write(path("empty/damaged/NODE"), "").unwrap();
    let quarantined = restore(&path("empty")).expect_code(5);
    assert!(quarantined.stderr.contains("damaged holds a quarantined log"), "{quarantined:?}");
    let missing = restore(&path("missing")).expect_code(5);
    assert!(missing.stderr.contains("missing"), "{missing:?}");
    fs::write(path("file"), "no backup").unwrap();
    let other = restore(&path("file")).expect_code(5);
    assert!(other.stderr.contains("is text"), "{other:?}");
}

/// Node 1 is restored, and the two others go on as the old cluster. The two clusters run in turn: beside its successor, an old
/// member is fenced at the next election.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_has_seen_the_restored_cluster_refuses_the_old_cluster() {
    let mut cluster = Cluster::start(&[]).await;
    cluster.clerk().put("color", "green").await.unwrap();
    cluster.wait_equal_digests().await;
    cluster.terminate(1).await;
    let (dir, left) = (cluster.node_dir(1), cluster.dir.path().join("left"));
    fs::rename(&dir, &left).unwrap();
    cluster.restore(&left, &dir, cluster.addresses[&1]);
    cluster.clerk_of(&[2]).put("color", "brown").await.unwrap();
    cluster.kill_all();

    cluster.initial_members = vec![1];
    cluster.spawn(1);
    cluster.init(&[1], TIMEOUT).expect_code(0);
    let clerk = cluster.clerk_of(&[1, 2, 3]);
    clerk.put("color", "blue").await.unwrap();
    cluster.kill(1);
    cluster.spawn_each(&[2, 3]);
    // From another process: a clerk of this one would share the connection to node 1, and so meet the restored cluster too.
    assert_eq!(cluster.call_at(&[2], TIMEOUT, &["get", "color"]).expect_code(0).stdout_text(), "brown");
    eventually("the clerk to say why it has no server", async || {
        let error = clerk.with_deadline(Duration::from_secs(1)).get("color").await.unwrap_err();
        if error.to_string().contains("seen a cluster with epoch 1") { Ok(()) } else { Err(error) }
    })
    .await;

    // An old member that is emptied and joins is asked again, though another clerk keeps a line from before it was filled.
    cluster.kill(3);
    cluster.kill(2);
    fs::remove_dir_all(cluster.node_dir(2)).unwrap();
    cluster.spawn(2);
    cluster.cluster_info(2).await;
    let early = cluster.clerk_of(&[2]);
    early.with_deadline(Duration::from_secs(2)).get("color").await.unwrap_err();
    cluster.spawn(1);
    wait_until_node_2_votes(&clerk).await;
    cluster.wait_equal_digests().await;
    cluster.kill(1);
    assert_eq!(clerk.get_stale("color").await.unwrap().unwrap().value, "blue");
}
