//! Leases, transactions, connections and restarts of nodes in this process.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use raftmap::blocking::Map;
use raftmap::storage::model::ModelFs;
use raftmap::{Clerk, Error, Keys, Node, NodeConfig};
use support::{DEADLINE, Member, Nodes, assert_stays_pending, eventually, pause, pause_blocking};
use tokio::task::JoinSet;

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_and_a_claim_outlive_their_ttl_and_no_watch_sees_the_renewals() {
    let (nodes, ttl) = (Nodes::start(3).await, Duration::from_secs(2));
    let lease = nodes[1].lease(ttl).await.unwrap();
    let (lock, claim) = (lease.lock("job").await.unwrap(), lease.claim("shard", "a").await.unwrap().unwrap());
    let mut changes = nodes[2].watch(Keys::all(), None).await.unwrap();
    assert_stays_pending(2 * ttl, changes.next()).await;
    assert!(lock.is_held() && claim.is_held());
}

#[test]
fn a_blocking_map_renews_its_leases_between_calls() {
    let (dir, ttl) = (tempfile::tempdir().unwrap(), Duration::from_secs(2));
    let map = Map::open(dir.path()).unwrap();
    let lock = map.lease(ttl).unwrap().lock("job").unwrap();
    pause_blocking(2 * ttl);
    assert_eq!(map.holder("job").unwrap().unwrap().version, lock.token());
}

/// The quorum is lost for longer than the lease. The holder cannot renew, and reports the loss in time. Its lease has not
/// expired when the others return, unlike a key's TTL. etcd#5571: a holder that waits for a notification.
#[tokio::test(flavor = "multi_thread")]
async fn a_quorum_outage_expires_no_lease_and_a_lock_holder_reports_the_loss_in_time() {
    let (mut nodes, ttl) = (Nodes::start(3).await, Duration::from_secs(6));
    let map = Clerk::clone(&nodes[1]);
    let lock = map.lease(ttl).await.unwrap().lock("job").await.unwrap();
    map.put_for("page", "x", ttl).await.unwrap();
    [2, 3].into_iter().for_each(|id| nodes.crash(id));
    let cut = Instant::now();
    lock.lost().await;
    assert!(cut.elapsed() < ttl, "{:?}", cut.elapsed());
    pause(ttl / 2).await;
    for id in [2, 3] {
        nodes.spawn(id).await;
    }
    // A leader that counted the outage would free the lock before this write.
    map.put("later", "").await.unwrap();
    assert!(map.holder("job").await.unwrap().is_some() && map.get("page").await.unwrap().is_none());
}

/// Each attempt spoils its own commit. The last one must leave its commit enough time, or the outcome would be unknown.
#[tokio::test(flavor = "multi_thread")]
async fn contended_transactions_give_up_before_their_deadline() {
    let (nodes, mut calls) = (Nodes::start(1).await, JoinSet::new());
    for _ in 0..8 {
        let map = nodes.clerk();
        calls.spawn(async move {
            let (brief, map) = (map.with_deadline(Duration::from_secs(3)), &map);
            let spoiled = |t: raftmap::Attempt| async move {
                t.get("hot").await?;
                support::in_other_task(map, async |map| map.add("hot", 1).await).await?;
                t.put("done", "");
                Ok::<_, Error>(())
            };
            brief.transact(spoiled).await
        });
    }
    for ended in calls.join_all().await {
        assert!(matches!(ended, Err(Error::Contended)), "{ended:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dials_of_a_silent_address_back_off() {
    const DIALS: u32 = 8;
    let mut nodes = Nodes::start(3).await;
    nodes.shutdown(3).await;
    let _silent = eventually("the port to be free", async || UdpSocket::bind(nodes.address(3))).await;
    // The third is the only one that the second dials.
    let dials = || nodes[2].node.net_stats().unwrap().dials_failed;
    let (before, begun) = (dials(), Instant::now());
    eventually("further dials", async || dials() >= before + u64::from(DIALS)).await;
    // Each dial waits for a response, and all but the first few are followed by at least half of the longest backoff.
    let (limits, took) = (raftmap::net::TransportLimits::default(), begun.elapsed());
    let least = limits.handshake * DIALS + limits.backoff_max / 2 * (DIALS - 4);
    assert!(took >= least, "{DIALS} dials within {took:?}, not {least:?}");
}

/// A crashed or dropped node can only release its port while the next start waits.
#[tokio::test]
async fn a_restart_after_a_crash_or_drop_is_prompt_on_a_single_threaded_runtime() {
    let nodes = Nodes::prepare(1);
    let mut quickest = [Duration::MAX; 3];
    for life in 0..12 {
        let begun = Instant::now();
        let member = Member::start(nodes.configs[&1].clone()).await;
        quickest[life % 3] = quickest[life % 3].min(begun.elapsed());
        member.put("life", life.to_string()).await.unwrap();
        match life % 3 {
            0 => member.node.crash(),
            1 => drop(member),
            _ => member.node.shutdown().await.unwrap(),
        }
    }
    let [after_shutdown, after_crash, after_drop] = quickest;
    assert!(after_crash.min(after_drop) < after_shutdown + Duration::from_millis(125), "{quickest:?}");
}

#[tokio::test]
async fn clients_that_start_concurrently_share_their_handshakes() {
    let (nodes, mut calls) = (Nodes::start(1).await, JoinSet::new());
    for _ in 0..16 {
        let clerk = nodes.clerk();
        calls.spawn(async move { clerk.get("k").await.map(|_| clerk) });
    }
    assert!(calls.join_all().await.iter().all(Result::is_ok));
    // Usually two.
    let connections = nodes[1].node.metrics().await.unwrap().counters["net_client_connections"];
    assert!(connections <= 8, "{connections}");
}

/// A node tries a full disk again twice a second.
#[tokio::test(flavor = "multi_thread")]
async fn writes_resume_soon_after_a_full_disk_has_room() {
    let fs = ModelFs::new(9);
    let config = support::node_config(1, "/model/1", support::free_address());
    let config = NodeConfig { max_raft_state: Some(1 << 20), ..config };
    let member = Member::from(Node::start_on(fs.clone(), config).await.unwrap());
    member.node.init_cluster(support::DEADLINE).await.unwrap();
    let mut keys = (0..).map(|number: u32| number.to_string());
    let mut put = async || member.put(keys.next().unwrap(), vec![7; 100_000]).await;
    put().await.unwrap();
    fs.set_quota(Some(fs.used()));
    eventually("a refusal", async || matches!(put().await, Err(Error::NoSpace))).await;
    fs.set_quota(None);
    let freed = Instant::now();
    eventually("a write to be accepted", put).await;
    assert!(freed.elapsed() < Duration::from_secs(5), "{:?}", freed.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_local_cluster_starts_again_with_its_data() {
    for count in [1, 3] {
        let dir = tempfile::tempdir().unwrap();
        for run in 1..=2 {
            let nodes = raftmap::local_cluster(count, dir.path()).await.unwrap();
            let map = nodes[0].with_deadline(DEADLINE);
            assert_eq!(map.add("runs", 1).await.unwrap(), run);
            assert_eq!(map.members().await.unwrap().voters(), nodes.len());
            nodes.into_iter().for_each(Node::crash);
        }
    }
}

#[test]
fn a_blocking_local_cluster_starts_again_with_its_data() {
    for count in [1, 3] {
        let dir = tempfile::tempdir().unwrap();
        for run in 1..=2 {
            let maps = raftmap::blocking::local_cluster(count, dir.path()).unwrap();
            let map = maps[0].with_deadline(DEADLINE);
            assert_eq!(map.add("runs", 1).unwrap(), run);
            assert_eq!(map.members().unwrap().voters(), maps.len());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_cluster_is_founded_on_its_restored_directory() {
    let home = tempfile::tempdir().unwrap();
    let source = support::Member::open(home.path().join("source")).await;
    source.put("balance", "old").await.unwrap();
    source.node.shutdown().await.unwrap();
    let second = support::node_config(2, home.path().join("2"), support::free_address());
    let found = raftmap::restore::look(&[home.path().join("source")]).unwrap();
    found.restore(&second.into(), raftmap::restore::AcceptLostWrites).unwrap();

    let nodes = raftmap::local_cluster(2, home.path()).await.unwrap();
    assert_eq!(nodes[0].with_deadline(support::DEADLINE).get("balance").await.unwrap().unwrap().value, "old");
}
