//! Operations on a [`Cluster`] of any build, and readings of its state.

#![allow(dead_code, reason = "two test targets share this file, and each uses a part of it")]

use std::collections::BTreeMap;

use raftmap::cluster::{MemberRole, Members, TableStatus};
use raftmap::net::Fingerprint;
use raftmap::results::{Event, Scan};
use raftmap::storage::os::OsFs;
use raftmap::{Clerk, Keys, Transaction};
use support::{Cluster, CommandOutput, DEADLINE, Program, TIMEOUT, eventually, within_deadline};

use super::fixtures::contents::{Contents, Value, escape_bytes};

/// Log time that a test may use up, in milliseconds.
pub(crate) const TTL_SLACK_MS: u64 = 600_000;

/// Starts all nodes with `program` on empty or restored directories, and founds their cluster.
pub(crate) fn found(cluster: &mut Cluster, program: &Program, more: &[&str]) {
    cluster.initial_members.clear();
    for id in cluster.ids() {
        cluster.spawn_as(id, program, more);
    }
    init(cluster, program);
}

/// Runs the `init` of `program` for all nodes.
pub(crate) fn init(cluster: &Cluster, program: &Program) {
    let peers = Vec::from_iter(cluster.addresses.iter().map(|(id, address)| format!("{id}={address}")));
    call(cluster, program, &["init", "--peers", &peers.join(",")]);
}

/// Starts all nodes with `program`, and waits until they serve.
pub(crate) async fn start_all(cluster: &mut Cluster, program: &Program, more: &[&str]) {
    cluster.ids().into_iter().for_each(|id| cluster.spawn_as(id, program, more));
    wait_until_applied(cluster).await;
}

/// Waits until all running nodes have applied the acknowledged writes.
pub(crate) async fn wait_until_applied(cluster: &Cluster) {
    // A new leader knows the commit index only once it serves reads.
    cluster.clerk().len().await.unwrap();
    cluster.wait_all_applied().await;
}

/// SIGTERM, which must end the node with code 0.
pub(crate) async fn stop(cluster: &mut Cluster, id: u64) {
    let status = cluster.terminate(id).await;
    assert!(status.success(), "node {id}: {status}");
}

pub(crate) async fn stop_all(cluster: &mut Cluster) {
    for id in cluster.ids() {
        stop(cluster, id).await;
    }
}

/// Runs an operator's command of `program`, which must succeed.
#[track_caller]
pub(crate) fn call(cluster: &Cluster, program: &Program, args: &[&str]) -> CommandOutput {
    let mut command = cluster.operator_command(program);
    CommandOutput::from_output(command.args(args).args(["--timeout", TIMEOUT]).output().unwrap())
        .expect_code(0)
}

/// Sets the quota with `program`. The call is repeated, because a leader may refuse a quota until it has learnt the
/// versions of new members.
pub(crate) async fn set_quota(cluster: &Cluster, program: &Program, size: &str) {
    let is_accepted = async || {
        let output = CommandOutput::run(cluster.operator_command(program).args(["quota", size]));
        if output.code == Some(0) { Ok(()) } else { Err(output) }
    };
    eventually("the quota to be accepted", is_accepted).await;
}

/// Waits until the members are exactly the cluster's nodes, each in its role and with the data directory that it runs on.
pub(crate) async fn wait_for_membership(cluster: &Cluster) -> Members {
    let (clerk, ids) = (cluster.clerk(), cluster.ids());
    let all = async || {
        let members = clerk.members().await.unwrap();
        let is_member = |id: &u64| {
            let disk = raftmap::storage::disk_of(&OsFs, &cluster.node_dir(*id));
            let role = if cluster.learners.contains(id) { MemberRole::Learner } else { MemberRole::Voter };
            members
                .get(*id)
                .is_some_and(|member| member.role == role && disk.is_some() && member.disk == disk)
        };
        if members.members.len() == ids.len() && ids.iter().all(is_member) {
            Ok(members)
        } else {
            Err(members)
        }
    };
    eventually("all nodes to be members", all).await
}

/// Sets the voters, learners, removed ids and revoked keys of `contents` to those of the cluster.
pub(crate) async fn with_membership(cluster: &Cluster, contents: Contents) -> Contents {
    let members = wait_for_membership(cluster).await.members;
    let disks = |role| {
        let members = members.iter().filter(|member| member.role == role);
        members.map(|member| (member.id, member.disk.unwrap().to_string())).collect()
    };
    wait_until_applied(cluster).await;
    let info = raftmap::admin::node_info(cluster.addresses[&1], &cluster.options(), DEADLINE).await.unwrap();
    Contents {
        members: disks(MemberRole::Voter),
        learners: disks(MemberRole::Learner),
        removed: info.removed,
        revoked: info.revoked.iter().map(|key| Fingerprint(*key).to_string()).collect(),
        ..contents
    }
}

/// All pairs, as a client reads them.
pub(crate) async fn read_all_pairs(clerk: &Clerk) -> BTreeMap<String, Value> {
    let mut pairs = BTreeMap::new();
    let mut rest = Some(Scan { keys: Keys::Prefix("".into()), after: None, limit: 7 });
    while let Some(scan) = rest {
        let page = clerk.scan(scan.clone()).await.unwrap();
        pairs.extend(
            page.pairs.iter().map(|pair| (escape_bytes(&pair.key), Value::new(pair.version, &pair.value))),
        );
        rest = scan.next(&page);
    }
    pairs
}

/// The map has these pairs, versions and TTLs.
pub(crate) async fn assert_has_pairs(clerk: &Clerk, wanted: &Contents) {
    assert_eq!(read_all_pairs(clerk).await, wanted.pairs);
    let found = read_ttls(clerk).await;
    let is_near = |(key, left): (&String, &u64)| left.abs_diff(wanted.ttls[key]) < TTL_SLACK_MS;
    assert!(found.keys().eq(wanted.ttls.keys()) && found.iter().all(is_near), "{found:?}, {:?}", wanted.ttls);
}

/// The milliseconds that each key with a TTL has left.
pub(crate) async fn read_ttls(clerk: &Clerk) -> BTreeMap<String, u64> {
    let mut ttls = BTreeMap::new();
    let mut rest = Some(Scan::prefix(""));
    while let Some(scan) = rest {
        let page = clerk.scan(scan.clone()).await.unwrap();
        let keys = page.pairs.iter().map(|pair| &pair.key);
        let found = keys.clone().zip(clerk.get_with_ttl(keys).await.unwrap());
        ttls.extend(
            found.filter_map(|(key, found)| Some((escape_bytes(key), found?.left?.as_millis() as u64))),
        );
        rest = scan.next(&page);
    }
    ttls
}

/// By index, how many of these `keys` keys with the `prefix` each entry after `after` has removed for their age.
pub(crate) async fn read_expiries(clerk: &Clerk, prefix: &str, after: u64, keys: u64) -> BTreeMap<u64, u64> {
    let mut watch = clerk.watch(Keys::prefix(prefix), Some(after)).await.unwrap();
    let mut expiries = BTreeMap::new();
    while expiries.values().sum::<u64>() < keys {
        let event = within_deadline(watch.next()).await;
        let Ok(Event::Changes { index, changes }) = event else { panic!("{event:?}") };
        assert!(changes.iter().all(|change| change.expired), "{changes:?}");
        *expiries.entry(index).or_default() += changes.len() as u64;
    }
    expiries
}

/// The state of a node's tables. `None`: its map is in memory.
pub(crate) async fn read_table_status(cluster: &Cluster, id: u64) -> Option<TableStatus> {
    let address = cluster.addresses[&id];
    let options = cluster.options();
    let ask = async || raftmap::admin::metrics(address, &options, DEADLINE).await;
    eventually(&format!("the metrics of node {id}"), ask).await.tables()
}

/// The map takes a write, grants a lock to one holder, and hands out a job. Its pairs are as before afterwards.
pub(crate) async fn assert_is_usable(clerk: &Clerk) {
    const NAME: &str = "upgraded";
    let queue = clerk.queue(NAME);
    queue.push("job").await.unwrap();

    let [holder, rival] = [clerk.lease(DEADLINE).await.unwrap(), clerk.lease(DEADLINE).await.unwrap()];
    let lock = holder.try_lock(NAME).await.unwrap().expect("a free lock");
    assert!(rival.try_lock(NAME).await.unwrap().is_none());
    assert_eq!(clerk.count(Keys::prefix(NAME)).await.unwrap(), 0, "locks and jobs are apart from the keys");

    let job = queue.take_timeout(DEADLINE).await.unwrap().expect("the job");
    job.done_with(Transaction::new().when(lock.held()).put(NAME, "")).await.unwrap();
    assert!(clerk.delete(NAME).await.unwrap());
    lock.release().await.unwrap();
}
