//! The checks that the data directories of every release must pass.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use raftmap::blocking::Map;
use raftmap::results::{Compared, Event, Reply};
use raftmap::wire::client::ResponseBody;
use raftmap::{Clerk, Keys, OpenOptions};
use serde_json::Value as Json;
use support::{Cluster, CommandOutput, DEADLINE, Program, eventually, raftmap_command, run, within_deadline};

use super::features::{Holds, check_features};
use super::fixtures::contents::{Append, CANCELLED, Contents, Value, escape_bytes};
use super::fixtures::v0_2::EXPIRING_PREFIX;
use super::fixtures::v0_4::{ALONE, CLAIMED, REMOVED_IN_LOG, REMOVED_IN_SNAPSHOT};
use super::operate::{TTL_SLACK_MS, assert_has_pairs, assert_is_usable, call, found, read_all_pairs};
use super::raw_client::RawClient;

/// `log verify` and `log dump` are content with every directory.
#[track_caller]
pub(super) fn verify_all_directories(cluster: &Cluster) {
    cluster.ids().into_iter().for_each(|id| verify_directory(&cluster.node_dir(id)));
}

#[track_caller]
pub(super) fn verify_directory(dir: &Path) {
    for verb in ["verify", "dump"] {
        run(&["log", verb, "--dir", dir.to_str().unwrap()]).expect_code(0);
    }
}

/// The cluster has these pairs, versions, TTLs and kept replies, and is usable.
pub(super) async fn assert_has_contents(cluster: &Cluster, wanted: &Contents) {
    let clerk = cluster.clerk();
    assert_has_pairs(&clerk, wanted).await;
    assert_sessions_are_kept(cluster, wanted).await;
    assert_eq!(read_all_pairs(&clerk).await, wanted.pairs, "nothing was done twice");
    assert_is_usable(&clerk).await;
}

/// Every session is open, and every write whose reply is kept is answered as it was, and not done again.
pub(super) async fn assert_sessions_are_kept(cluster: &Cluster, written: &Contents) {
    let has_all = async || cluster.status(1).await.sessions >= written.sessions.len() as u64;
    eventually("node 1 to have all sessions", has_all).await;
    let mut asker = RawClient::new(cluster);
    for append in &written.appends {
        let Append { version, length, .. } = *append;
        let answer = asker.append(append, 2).await;
        let reply = Reply::Append { version, length };
        assert!(
            matches!(&answer, Ok(ResponseBody::Written { index, reply: found }) if index.0 == version && *found == reply),
            "{append:?}: {answer:?}"
        );
    }
    for commit in &written.commits {
        assert_eq!(asker.commit(commit, 2).await, *commit);
    }
    for (&session, &sequence) in &written.cancellations {
        let (key, value) = (CANCELLED.into(), "late".into());
        let late = asker.append(&Append { session, sequence, key, value, version: 0, length: 0 }, 2).await;
        assert!(late.is_err(), "{late:?}");
    }
    for session in &written.sessions {
        let known = written.appends.iter().find(|append| append.session == *session).unwrap();
        let settled = asker.append(&Append { sequence: 1, ..known.clone() }, 2).await;
        assert!(settled.is_err(), "{settled:?}");
    }
}

pub(super) async fn write_more(clerk: &Clerk, now: &mut Contents, zeros: usize) {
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
    let pairs = read_all_pairs(clerk).await;
    assert_eq!(pairs["color"].text, "blue");
    assert_eq!(pairs["journal"].text, "after a restart, and after an upgrade");
    let is_untouched = |(key, _): &(&String, &Value)| {
        !key.starts_with("large/") && !["color", "journal", "empty"].contains(&key.as_str())
    };
    assert!(pairs.iter().filter(is_untouched).eq(now.pairs.iter().filter(is_untouched)), "{pairs:?}");
    assert_eq!(pairs.len(), pairs.iter().filter(is_untouched).count() + 7, "{pairs:?}");
    now.pairs = pairs;
}

/// Runs `restore` for node 1 of `cluster`, and returns its JSON.
pub(super) fn restore(cluster: &Cluster, sources: impl IntoIterator<Item = PathBuf>) -> Json {
    let mut restore = raftmap_command(&["restore", "--json", "--accept-lost-writes", "--id", "1"]);
    restore
        .args(["--listen", &cluster.servers(), "--dir"])
        .arg(cluster.node_dir(1))
        .arg("--from")
        .args(sources);
    let restored = CommandOutput::from_output(restore.output().unwrap()).expect_code(0).json();
    assert_eq!((&restored["era"], &restored["missing"]), (&1.into(), &Json::Null), "{restored}");
    restored
}

/// The backup is sound, and this build exports from it what the release exported from its cluster.
pub(super) fn assert_same_export(backup: &Path, export: &Path, written: &Contents) {
    let backup = backup.to_str().unwrap();
    run(&["backup", "--check", backup]).expect_code(0);
    // Jobs have internal keys. Their timers and holds may have run out, so `import` is what checks them.
    let lines = |bytes: &[u8]| -> Vec<serde_json::Map<String, Json>> {
        let lines = serde_json::Deserializer::from_slice(bytes).into_iter::<Json>().map(Result::unwrap);
        let own =
            lines.filter(|line| !field_bytes(line, "key").is_some_and(|key| raftmap::is_internal(&key)));
        own.map(|line| line.as_object().unwrap().clone()).collect()
    };
    let old = lines(&fs::read(export).unwrap());
    let new = lines(&run(&["export", "--from", backup]).expect_code(0).stdout);
    assert_eq!([old.len(), new.len()], [written.pairs.len() + 1; 2]);
    for (old, new) in old.iter().zip(&new) {
        // The export was taken after the backup, at a later index and log time. A line may gain fields.
        let is_near = |found: &Json, wanted: u64| found.as_u64().unwrap().abs_diff(wanted) < TTL_SLACK_MS;
        let is_kept = |(name, value): (&String, &Json)| match (name.as_str(), new.get(name)) {
            ("index", _) => true,
            ("pairs", _) if !written.features.is_empty() => true,
            ("for_ms", Some(ttl)) => is_near(ttl, value.as_u64().unwrap() - written.age_ms()),
            ("until_ms", Some(end)) => is_near(end, value.as_u64().unwrap()),
            (_, found) => found == Some(value),
        };
        assert!(old.iter().all(is_kept), "{old:?} became {new:?}");
    }
}

/// The `key` or the `value` of a line of an export. The last line has neither.
pub(super) fn field_bytes(line: &Json, field: &str) -> Option<Vec<u8>> {
    match line[field].as_str() {
        Some(text) => Some(text.into()),
        None => Some(STANDARD.decode(line[format!("{field}_base64")].as_str()?).unwrap()),
    }
}

/// Imports the export into an empty cluster, which then has the values of `written`.
pub(super) async fn import_and_check(cluster: &Cluster, export: &Path, written: &Contents) {
    call(cluster, &Program::current(), &["import", export.to_str().unwrap()]);
    // Versions belong to the cluster that gave them.
    let values = |pairs: BTreeMap<String, Value>| {
        Vec::from_iter(pairs.into_iter().map(|(key, value)| (key, value.zeros, value.text)))
    };
    assert_eq!(values(read_all_pairs(&cluster.clerk()).await), values(written.pairs.clone()));
}

/// Waits until the short TTLs have run out, and returns what is left. A watch from `index` shows that each such key was there
/// until then, however slow the start was.
pub(super) async fn wait_for_expiries(clerk: &Clerk, written: &Contents, index: u64) -> Contents {
    let mut left = written.clone();
    let mut watch = clerk.watch(Keys::prefix(EXPIRING_PREFIX), Some(index)).await.unwrap();
    while left.pairs.keys().any(|key| key.starts_with(EXPIRING_PREFIX)) {
        let event = within_deadline(watch.next()).await;
        let Ok(Event::Changes { changes, .. }) = event else { panic!("{event:?}") };
        for change in changes {
            assert!(change.expired && left.pairs.remove(&escape_bytes(&change.key)).is_some(), "{change:?}");
            left.ttls.remove(&escape_bytes(&change.key));
        }
    }
    left
}

/// The cluster has this map, these sessions, these members, this quota and this id, and is usable.
pub(super) async fn assert_has_cluster_state(cluster: &Cluster, clerk: &Clerk, wanted: &Contents) {
    assert_has_pairs(clerk, wanted).await;
    assert_removed_keys_are_absent(clerk).await;
    assert_sessions_are_kept(cluster, wanted).await;
    let members = clerk.members().await.unwrap().members;
    let disks = members.iter().map(|member| (member.id, member.disk.unwrap().to_string()));
    assert_eq!(BTreeMap::from_iter(disks), wanted.members);
    assert_eq!(clerk.quota().await.unwrap().set, wanted.quota);
    assert_eq!(clerk.cluster_id().map(|id| id.to_string()), wanted.cluster_id);
    assert_is_usable(clerk).await;
}

/// A lookup finds a tombstone by other code than a scan does.
async fn assert_removed_keys_are_absent(clerk: &Clerk) {
    for key in REMOVED_IN_SNAPSHOT.into_iter().chain([REMOVED_IN_LOG, CLAIMED]) {
        assert_eq!(clerk.get(key).await.unwrap(), None, "{key}");
    }
}

pub(super) fn open_private_map(dir: &Path, options: OpenOptions) -> Map {
    Map::open_with(dir, options).unwrap().with_deadline(DEADLINE)
}

/// Deletes the keys that the leases of an earlier release held, as the ends of their TTLs would.
pub(super) async fn end_old_claims(clerk: &Clerk, written: &Contents) {
    for pair in clerk.range(Keys::all()).into_vec().await.unwrap() {
        if !written.pairs.contains_key(&escape_bytes(&pair.key)) {
            let left = clerk.get_with_ttl([&pair.key]).await.unwrap().remove(0).unwrap().left;
            assert!(left.is_some() && (pair.key == CLAIMED || pair.key.starts_with(b"job/")), "{pair:?}");
            clerk.delete(&pair.key).await.unwrap();
        }
    }
}

/// The map has these pairs, takes writes, and has them all after a compaction, which also merges tables.
pub(super) fn check_private_map(map: Map, dir: &Path, mut now: Contents) {
    map.block_on(end_old_claims(map.clerk(), &now));
    map.block_on(assert_has_pairs(map.clerk(), &now));
    map.block_on(assert_removed_keys_are_absent(map.clerk()));
    map.block_on(check_features(map.clerk(), &now, Holds::Released));
    map.block_on(write_more(map.clerk(), &mut now, 0));
    map.block_on(assert_is_usable(map.clerk()));
    map.compact().unwrap();
    map.close().unwrap();
    verify_directory(dir);
    let map = open_private_map(dir, OpenOptions::new());
    map.block_on(assert_has_pairs(map.clerk(), &now));
}

/// `restore` makes a node with the whole map of `written`, which takes writes.
pub(super) async fn check_restore(
    folder: &Path,
    written: &Contents,
    sources: impl IntoIterator<Item = PathBuf>,
) {
    let mut cluster = ALONE.cluster(folder);
    let restored = restore(&cluster, sources);
    assert_eq!(restored["sources"][0]["cluster_id"].as_str(), written.cluster_id.as_deref(), "{restored}");
    found(&mut cluster, &Program::current(), &[]);
    let clerk = cluster.clerk();
    let now = wait_for_expiries(&clerk, written, restored["index"].as_u64().unwrap()).await;
    assert_has_pairs(&clerk, &now).await;
    check_features(&clerk, &now, Holds::RunOut).await;
    assert_eq!(clerk.add("span/7", 1).await.unwrap(), 8);
    assert_is_usable(&clerk).await;
}
