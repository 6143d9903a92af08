//! Waits until the cluster has *settled* after its faults were undone. The run fails if that takes too long.
//!
//! A settled cluster has a leader, no full disk, and equal replicas. Replicas are compared by their *digests*, hashes
//! of the map at a node's applied index. All nodes must also still report the run's first *cluster id*. That id is
//! drawn at random by each bootstrap, so a second id shows that a fault has created a second cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::AUDIT_POLL_INTERVAL;
use crate::cli::torture::cluster::nodes::{NodeProcesses, leader_of};
use crate::cli::torture::stats::{Problem, TortureStats};

/// Waits until the nodes have a leader, free disk space and equal replicas, and checks their cluster id. Each wait may
/// take up to `timeout`.
///
/// A node that exited unexpectedly during the faults has already been reported, and is left out.
///
/// # Errors
/// One of these conditions did not hold in time.
pub(crate) async fn wait_until_cluster_converges(
    nodes: &mut NodeProcesses,
    timeout: Duration,
    stats: &mut TortureStats,
) -> Result<(), Problem> {
    wait_for_leader(nodes, timeout).await?;
    wait_for_disk_space(nodes, timeout).await?;
    wait_for_equal_replicas(nodes, timeout, stats).await?;
    check_one_cluster_id(nodes, &[], stats).await
}

/// Checks that every responding node reports the run's first cluster id, which the first call records in `stats`.
/// `foreign_nodes` are exempt, because they were deliberately started as part of another cluster.
///
/// # Errors
/// A node reports another cluster id.
pub(crate) async fn check_one_cluster_id(
    nodes: &NodeProcesses,
    foreign_nodes: &[u64],
    stats: &mut TortureStats,
) -> Result<(), Problem> {
    for (node, id) in nodes.cluster_ids().await {
        if foreign_nodes.contains(&node) {
            continue;
        }

        let first = *stats.cluster_id.get_or_insert(id);
        if id != first {
            return Err(format!(
                "a second cluster was bootstrapped: node {node} belongs to cluster {id}, not to {first}"
            ));
        }
    }
    Ok(())
}

/// Waits until all running nodes respond and one of them leads, and returns the leader's id.
///
/// # Errors
/// `limit` passed, or a node exited unexpectedly.
pub(crate) async fn wait_for_leader(nodes: &mut NodeProcesses, limit: Duration) -> Result<u64, Problem> {
    let begun = Instant::now();
    while begun.elapsed() < limit {
        check_no_exit(nodes)?;

        let statuses = nodes.statuses_with_growing_timeout(begun.elapsed()).await;
        if let Some(leader) = leader_of(&statuses)
            && statuses.len() == nodes.running_count()
        {
            return Ok(leader);
        }

        sleep(AUDIT_POLL_INTERVAL).await;
    }

    Err(format!("the nodes did not all agree on a leader within {limit:?}"))
}

/// Fails if a node has exited by itself.
fn check_no_exit(nodes: &mut NodeProcesses) -> Result<(), Problem> {
    match nodes.take_unexpected_exit() {
        Some(exit) => Err(exit.message),
        None => Ok(()),
    }
}

/// Waits until every running node responds and none reports a full disk.
///
/// # Errors
/// A node still reports a full disk or does not respond after `timeout`.
async fn wait_for_disk_space(nodes: &NodeProcesses, timeout: Duration) -> Result<(), Problem> {
    let begun = Instant::now();
    loop {
        let statuses = nodes.statuses_with_growing_timeout(begun.elapsed()).await;
        let has_room = |id: &u64| statuses.get(id).is_some_and(|status| !status.no_space);
        let running = nodes.ids().into_iter().filter(|id| nodes.is_running(*id));
        let full: Vec<u64> = running.filter(|id| !has_room(id)).collect();

        if full.is_empty() {
            return Ok(());
        }

        if begun.elapsed() >= timeout {
            return Err(format!(
                "nodes {full:?} report a full disk or do not respond, {timeout:?} after space was freed"
            ));
        }
        sleep(AUDIT_POLL_INTERVAL).await;
    }
}

/// Waits until all running nodes have the same applied index, and checks that their digests are equal.
///
/// # Errors
/// The applied indexes do not converge within `timeout`, or the digests differ.
async fn wait_for_equal_replicas(
    nodes: &mut NodeProcesses,
    timeout: Duration,
    stats: &mut TortureStats,
) -> Result<(), Problem> {
    let begun = Instant::now();
    let mut digests = BTreeMap::new();
    while begun.elapsed() < timeout {
        check_no_exit(nodes)?;

        digests = nodes.digests().await;
        if let Some(equal) = are_digests_equal(&digests)
            && digests.len() == nodes.running_count()
        {
            stats.replicas_equal = Some(equal);
            return if equal { Ok(()) } else { Err(format!("replicas differ: {}", digests_text(&digests))) };
        }

        sleep(AUDIT_POLL_INTERVAL).await;
    }

    Err(format!(
        "the replicas did not reach the same applied index within {timeout:?}: {}",
        digests_text(&digests)
    ))
}

/// Returns whether all nodes have the same digest. `digests` holds the applied index and the digest of each node.
/// Returns `None` if it is empty, or if the indexes differ so that the digests cannot be compared.
fn are_digests_equal(digests: &BTreeMap<u64, (u64, [u8; 32])>) -> Option<bool> {
    let (applied, digest) = digests.values().next()?;
    if digests.values().any(|(index, _)| index != applied) {
        return None;
    }
    Some(digests.values().all(|(_, other)| other == digest))
}

/// Formats each node's applied index and the first four bytes of its digest.
fn digests_text(digests: &BTreeMap<u64, (u64, [u8; 32])>) -> String {
    let node = |(id, (index, digest)): (&u64, &(u64, [u8; 32]))| {
        let [a, b, c, d, ..] = digest;
        format!("node {id} at {index} {a:02x}{b:02x}{c:02x}{d:02x}")
    };
    digests.iter().map(node).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_differing_digest_is_detected_only_when_all_applied_indexes_are_equal() {
        let mut digests: BTreeMap<u64, (u64, [u8; 32])> = (1..=3).map(|id| (id, (7, [9; 32]))).collect();
        assert_eq!(are_digests_equal(&digests), Some(true));
        digests.insert(3, (7, [8; 32]));
        assert_eq!(are_digests_equal(&digests), Some(false));
        digests.insert(3, (8, [9; 32]));
        assert_eq!(are_digests_equal(&digests), None);
    }
}
