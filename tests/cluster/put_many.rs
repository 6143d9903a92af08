//! `put_many`, through the node's own client and over the network.

use std::error::Error;
use std::ops::Range;

use support::{Nodes, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn put_many_gives_each_pair_its_own_version_and_a_repeated_key_its_last_value()
-> Result<(), Box<dyn Error>> {
    let nodes = Nodes::start(3).await;
    for node in nodes.running.values() {
        let pairs = (0..1_500).map(|number| (format!("key/{}", number % 700), number.to_string()));
        let mut versions = node.put_many(pairs).await?;
        let found = node.get("key/5").await?.ok_or("absent")?;
        assert_eq!((found.value, found.version), ("1405".into(), versions[1_405]));
        versions.sort_unstable();
        versions.dedup();
        assert_eq!(versions.len(), 1_500);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_pair_ends_put_many_and_every_outcome_is_reported() -> Result<(), Box<dyn Error>> {
    let nodes = Nodes::start(1).await;
    let map = &nodes[1];
    let error = map.put_many([("a", "1"), ("", "2"), ("c", "3")]).await.err().ok_or("an empty key")?;
    assert!(matches!(error.results[..], [Ok(_), Err(raftmap::Error::TooLarge(_))]), "{error:?}");
    assert_eq!((error.failed, map.len().await?), (1, 1));
    Ok(())
}

/// Puts 4,000 pairs on a new node, and checks the bytes that each takes in the log. Returns the node and the pairs' versions.
///
/// A client sends its writes again if the node stalls, and the log then has them twice. Returns `None` if that has spoiled
/// the measurement.
async fn check_log_bytes_per_write(expected: &Range<u64>) -> Option<(Nodes, Vec<u64>)> {
    const WRITES: u64 = 4_000;
    let nodes = Nodes::start(1).await;
    let node = &nodes[1];
    node.put("opens", "the session").await.unwrap();

    let last_before = node.node.node_status().await.unwrap().last.0;
    let pairs = (0..WRITES).map(|number| (format!("key/{number:04}"), [7; 100]));
    let versions = node.put_many(pairs).await.unwrap();
    let written = node.node.metrics().await.unwrap().counters["log_bytes"] / WRITES;
    let appended = node.node.node_status().await.unwrap().last.0 - last_before;
    if appended > WRITES && written >= expected.end {
        return None;
    }

    assert!(expected.contains(&written), "{written} bytes a write");
    Some((nodes, versions))
}

/// Without spans, each write would have a frame header of 40 bytes, and the 16 of its session's owner.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_writes_share_entries() -> Result<(), Box<dyn Error>> {
    let measure = async || check_log_bytes_per_write(&(110..140)).await;
    let (mut nodes, versions) = eventually("a run whose writes are not sent again", measure).await;
    nodes.crash(1);
    nodes.spawn(1).await;
    for number in [0, 1, 2_345, 3_999] {
        assert_eq!(
            nodes[1].get(format!("key/{number:04}")).await?.ok_or("absent")?.version,
            versions[number]
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_transactions_share_entries() {
    let mut nodes = Nodes::start(1).await;
    let counter = async |name: &str| nodes[1].node.metrics().await.unwrap().counters[name];
    let (clerk, mut sums) = (nodes[1].with_deadline(support::DEADLINE), Vec::new());
    eventually("a batch of transactions", async || {
        let add = |clerk: raftmap::Clerk| async move { clerk.add("count", 1).await.unwrap() };
        let adds: tokio::task::JoinSet<_> = std::iter::repeat_n(clerk.clone(), 200).map(add).collect();
        sums.extend(adds.join_all().await);
        counter("node_write_batches").await > 0 && counter("node_span_transactions").await > 0
    })
    .await;
    sums.sort_unstable();
    assert_eq!(sums, Vec::from_iter(1..=sums.len() as i64));
    nodes.crash(1);
    nodes.spawn(1).await;
    assert_eq!(nodes[1].add("count", 0).await.unwrap(), sums.len() as i64);
}
