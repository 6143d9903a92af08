//! One backup that is restored on several nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use raftmap::cluster::{MemberRole, StopReason};
use raftmap::restore::{self, AcceptLostWrites};
use raftmap::storage::os::OsFs;
use raftmap::{Clerk, ConnectOptions, Error, NodeOptions};
use support::{Member, eventually, free_addresses, node_config, within_deadline};
use tempfile::TempDir;

struct Machines {
    dir: TempDir,
    addresses: BTreeMap<u64, SocketAddr>,
}

impl Machines {
    /// Nodes 1 and 2, each restored from one backup.
    async fn restore_both() -> Self {
        let machines = Self { dir: tempfile::tempdir().unwrap(), addresses: free_addresses(2) };
        let backup = machines.dir.path().join("map.backup");
        let source = Member::open(machines.dir.path().join("source")).await;
        source.put("before", "1").await.unwrap();
        source.node.backup(&backup).await.unwrap();
        source.node.shutdown().await.unwrap();
        for id in [1, 2] {
            let found = restore::look(std::slice::from_ref(&backup)).unwrap();
            found.restore(&machines.options_without_peers(id), AcceptLostWrites).unwrap();
        }
        machines
    }

    fn path(&self, id: u64) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    fn options_without_peers(&self, id: u64) -> NodeOptions {
        node_config(id, self.path(id), self.addresses[&id]).into()
    }

    fn options_with_join(&self, id: u64) -> NodeOptions {
        let all = self.addresses.values().map(|address| (*address).into());
        self.options_without_peers(id).join(all).startup_wait(Duration::from_secs(3_600))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_node_waits_for_its_sibling_which_then_joins_it() {
    let machines = Machines::restore_both().await;
    // As release 0.3.0 restores: without a clock, and without `LINEAGE`.
    std::fs::remove_dir_all(machines.path(2)).unwrap();
    let found = restore::read_sources_on(OsFs, &[machines.dir.path().join("map.backup")]).unwrap();
    found.restore(&machines.options_without_peers(2), AcceptLostWrites).unwrap();
    std::fs::remove_file(machines.path(2).join("LINEAGE")).unwrap();
    let first = Member::start(machines.options_with_join(1)).await;
    let refused = first.with_deadline(Duration::from_millis(100)).put("early", "1").await;
    assert!(
        matches!(refused, Err(Error::NotReady { .. } | Error::NoLeader | Error::NoAnswer { .. })),
        "{refused:?}"
    );
    let why = first.node.monitor().report().await.unwrap().node_info.unwrap().waits_for.unwrap();
    assert!(why.contains("was restored") && why.contains(&machines.addresses[&2].to_string()), "{why}");

    let mut second = Member::start(machines.options_with_join(2)).await;
    let votes = async |member: &Member| {
        let members = member.node.monitor().report().await.ok().and_then(|report| report.members);
        members.is_some_and(|members| {
            members.members.iter().filter(|member| member.role == MemberRole::Voter).count() == 2
        })
    };
    // On a machine that stalls, the start returns before the node has given way.
    eventually("node 2 to vote", async || second.node.monitor().has_stopped() || votes(&second).await).await;
    if second.node.monitor().has_stopped() {
        assert!(matches!(second.node.stop_reason().await, Some(StopReason::GaveWay(_))));
        drop(second);
        second = Member::start(machines.options_with_join(2)).await;
        eventually("node 2 to vote", async || votes(&second).await).await;
    }
    second.put("after", "1").await.unwrap();
    assert!(first.get("before").await.unwrap().is_some() && first.get("after").await.unwrap().is_some());
    eventually("the copy to be deleted", async || !machines.path(2).join("damaged").exists()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_node_tells_a_client_which_address_it_waits_for_and_serves_once_that_is_not_listed() {
    let machines = Machines::restore_both().await;
    let (own, silent) = (machines.addresses[&1], machines.addresses[&2]);
    let options = machines.options_without_peers(1).wait_unit(Duration::from_millis(1));
    let waiting = Member::start(options.join([silent.into()])).await;
    let client = Clerk::connect(&[own], &ConnectOptions::default()).unwrap();
    let client = client.with_deadline(Duration::from_millis(300));

    let reason = |error| if let Error::NotReady { why, .. } = error { Ok(why) } else { Err(error) };
    let of_read =
        eventually("a read's reason", async || reason(client.get("before").await.unwrap_err())).await;
    let of_write =
        eventually("a write's reason", async || reason(client.put("early", "1").await.unwrap_err())).await;
    for why in [of_read, of_write] {
        assert!(why.contains(&format!("until a node answers at {silent},")), "{why}");
    }

    waiting.node.shutdown().await.unwrap();
    let serving = Member::start(machines.options_without_peers(1)).await;
    assert_eq!(serving.get("before").await.unwrap().unwrap().value, "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_node_does_not_serve_while_another_node_has_its_id() {
    let machines = Machines::restore_both().await;
    let (first, twin) = (machines.addresses[&1], machines.addresses[&2]);
    let options = NodeOptions::from(node_config(1, machines.path(3), twin));
    let found = restore::look(&[machines.dir.path().join("map.backup")]).unwrap();
    found.restore(&options, AcceptLostWrites).unwrap();
    let serving = Member::start(machines.options_without_peers(1)).await;
    serving.put("writer", "first").await.unwrap();

    let second =
        Member::start(options.join([first.into(), twin.into()]).startup_wait(Duration::from_secs(3_600)))
            .await;
    let names_twin = async || {
        let why = second.node.monitor().report().await.unwrap().node_info.unwrap().waits_for;
        why.is_some_and(|why| why.contains(&format!("the same id at {first};")))
    };
    eventually("the second node to name the first", names_twin).await;
    assert!(second.with_deadline(Duration::from_millis(100)).put("writer", "second").await.is_err());
}

/// `LINEAGE` says nothing of the writes: only the log shows them.
#[tokio::test(flavor = "multi_thread")]
async fn a_restored_sibling_with_its_own_writes_is_fenced_and_keeps_those_writes() {
    let machines = Machines::restore_both().await;
    for id in [1, 2] {
        let alone = Member::start(machines.options_without_peers(id)).await;
        alone.put("writer", id.to_string()).await.unwrap();
        alone.node.crash();
    }

    // Node 2 falls silent when it is fenced, and node 1 may then await it until the end of its startup wait.
    let (first, second) = tokio::join!(
        Member::start(machines.options_with_join(1).startup_wait(Duration::from_secs(2))),
        Member::start(machines.options_with_join(2))
    );
    let reason = within_deadline(second.node.stop_reason()).await;
    assert!(
        matches!(&reason, Some(StopReason::Fenced(why)) if why.contains("writes of its own")),
        "{reason:?}"
    );
    assert_eq!(first.get("writer").await.unwrap().unwrap().value, "1");
    drop(second);
    let found =
        eventually("node 2 to release its directory", async || restore::look(&[machines.path(2)])).await;
    assert_eq!(found.pairs(), 2);
}
