//! Bounds hold: the smallest log, the log while a member is down, snapshots to a lagging member, and the behaviour at each
//! limit.

use std::error::Error;
use std::time::Duration;

use raftmap::settings::Limits;
use raftmap::{Clerk, Error as CallError, Node};
use support::{Member, Nodes, free_addresses, node_config, pause, within_deadline};

type TestResult = Result<(), Box<dyn Error>>;

/// The bound of a log of at most `max` bytes whose largest entry carries `value` bytes.
fn log_bytes_limit(max: u64, value: u64) -> u64 {
    2 * max + value + 200
}

async fn assert_bounded(nodes: &Nodes, max: u64, value: u64) -> TestResult {
    for member in nodes.running.values() {
        let status = member.node.node_status().await?;
        let bytes = status.raft_state_bytes;
        assert!(bytes < log_bytes_limit(max, value), "node {} holds {bytes} bytes of log", status.id);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_of_a_thousand_bytes_holds_its_bound_also_while_a_member_is_down() -> TestResult {
    const LOG_BOUND: u64 = 1_000;
    let mut nodes = Nodes::start_with(3, |config| config.max_raft_state = Some(LOG_BOUND)).await;
    nodes.crash(3);
    for round in 0..60 {
        nodes[round % 2 + 1].put(format!("key-{}", round % 7), vec![b'x'; 300]).await?;
        assert_bounded(&nodes, LOG_BOUND, 300).await?;
    }
    nodes.spawn(3).await;
    nodes.wait_equal_digests().await;
    let status = nodes[3].node.node_status().await?;
    assert!(status.snapshot.0 > 10, "it came back by a snapshot: {status:?}");
    assert_bounded(&nodes, LOG_BOUND, 300).await?;
    Ok(())
}

/// The other end: 160 MiB of large values under the bound that suits a server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_of_64_mib_holds_its_bound() -> TestResult {
    const LOG_BOUND: u64 = 64 << 20;
    const VALUE_BYTES: usize = (1 << 20) - 1_000;
    let nodes = Nodes::start_with(1, |config| config.max_raft_state = Some(LOG_BOUND)).await;
    let mut most = 0;
    for round in 0..40 {
        let puts = (0..4).map(|key| nodes[1].put(format!("key-{key}"), vec![round; VALUE_BYTES]));
        for put in puts.collect::<Vec<_>>() {
            put.await?;
        }
        assert_bounded(&nodes, LOG_BOUND, VALUE_BYTES as u64).await?;
        most = most.max(nodes[1].node.node_status().await?.raft_state_bytes);
    }
    let status = nodes[1].node.node_status().await?;
    assert!(
        most > LOG_BOUND / 2 && status.snapshot.0 > 0,
        "the log at most {most}, then a snapshot: {status:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_writers_at_a_small_log_bound_are_throttled_and_all_served() -> TestResult {
    const LOG_BOUND: u64 = 20_000;
    let nodes = Nodes::start_with(3, |config| config.max_raft_state = Some(LOG_BOUND)).await;
    let mut tasks = Vec::new();
    for client in 0..16 {
        let clerk = nodes[client % 3 + 1].clone();
        tasks.push(tokio::spawn(async move {
            for number in 0..25 {
                clerk.append("journal", format!("{client}-{number};")).await?;
                clerk.put(format!("blob-{client}"), vec![b'x'; 2_000]).await?;
            }
            Ok::<(), CallError>(())
        }));
    }
    while tasks.iter().any(|task| !task.is_finished()) {
        assert_bounded(&nodes, LOG_BOUND, 2_000).await?;
        pause(Duration::from_millis(5)).await;
    }
    for task in tasks {
        task.await??;
    }
    let journal = nodes[1].get("journal").await?.expect("written");
    let text = String::from_utf8(journal.value.to_vec())?;
    for client in 0..16 {
        let mine: Vec<&str> =
            text.split(';').filter(|token| token.starts_with(&format!("{client}-"))).collect();
        let expected: Vec<String> = (0..25).map(|number| format!("{client}-{number}")).collect();
        assert_eq!(mine, expected, "each once, in the order of its client");
    }
    nodes.wait_equal_digests().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn size_limits_are_checked_before_proposing_and_when_applying() -> TestResult {
    let limits = Limits { key_bytes: 10, value_bytes: 100, ..Limits::default() };
    let nodes = Nodes::start_with(1, |config| config.limits = limits).await;
    let (node, member) = (&nodes[1].node, &nodes[1]);
    member.put("0123456789", vec![0; 100]).await?;
    let last = node.node_status().await?.last;
    for (key, value) in [("0123456789a", 1), ("k", 101), ("", 1)] {
        let error = member.put(key, vec![0; value]).await.expect_err("over a limit");
        assert!(matches!(error, CallError::TooLarge(_)), "{error}");
    }
    assert_eq!(node.node_status().await?.last, last, "refused before the log");
    let error = member.append("0123456789", "x").await.expect_err("101 bytes");
    assert!(matches!(error, CallError::TooLarge(_)), "{error}");
    assert_eq!(member.get("0123456789").await?.expect("unchanged").value.len(), 100);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn initial_members_and_limits_are_fixed_at_bootstrap() -> TestResult {
    let dir = tempfile::tempdir()?;
    let peers = free_addresses(2);
    let mut config = node_config(1, dir.path(), peers[&1]);
    let member = Member::start(config.clone()).await;
    member.wait_ready().await;
    member.node.shutdown().await?;
    config.peers = peers;
    let member = Member::start(config.clone()).await;
    assert_eq!(member.members().await?.members.len(), 1, "a list has changed the members");
    member.node.shutdown().await?;
    config.peers.clear();
    config.limits.key_bytes = 7;
    let error = Node::start(config).await.expect_err("other limits").to_string();
    assert!(error.contains("keys to 4096 bytes") && error.contains("keys to 7 bytes"), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_call_hangs_when_the_majority_is_gone_or_the_node_stops() -> TestResult {
    let mut nodes = Nodes::start(3).await;
    nodes[1].put("k", "v").await?;
    // A follower learns of the commit a little later; a stale read would be right to find nothing before.
    nodes[1].wait_ready().await;
    nodes.crash(2);
    nodes.crash(3);
    let hasty = nodes[1].with_deadline(Duration::from_millis(700));
    let (put, get) = within_deadline(async { tokio::join!(hasty.put("k", "w"), hasty.get("k")) }).await;
    assert!(put.is_err() && get.is_err(), "{put:?} {get:?}");
    assert_eq!(nodes[1].get_stale("k").await?.expect("applied here").value, "v");

    // The node's client tries the other members until its deadline.
    let clerk = nodes[1].with_deadline(Duration::from_secs(3));
    let stop = async {
        pause(Duration::from_millis(100)).await;
        nodes.shutdown(1).await;
    };
    let (late, ()) = within_deadline(async { tokio::join!(clerk.put("k", "x"), stop) }).await;
    assert!(late.is_err(), "{late:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_concurrent_calls_than_a_connection_allows_all_complete() -> TestResult {
    let nodes = Nodes::start(3).await;
    let follower = nodes.leader().await % 3 + 1;
    // Three times what one connection queues, in each direction.
    let clerk = Clerk::clone(&nodes[follower]);
    let value = vec![7; 1 << 20];
    let puts: Vec<_> = (0..24)
        .map(|key| {
            let (clerk, value) = (clerk.clone(), value.clone());
            tokio::spawn(async move { clerk.put(format!("key-{key}"), value).await })
        })
        .collect();
    for put in puts {
        put.await??;
    }
    let gets: Vec<_> = (0..24)
        .map(|key| {
            let clerk = clerk.clone();
            tokio::spawn(async move { clerk.get(format!("key-{key}")).await })
        })
        .collect();
    for get in gets {
        assert_eq!(get.await??.expect("it was acknowledged").value, value);
    }
    Ok(())
}
