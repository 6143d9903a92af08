//! The start of a restored node: whether its log has writes of its own, and the wait in which it may give way to a sibling.

use std::time::Duration;

use raftmap_storage::RecoveredLog;
use raftmap_storage::types::{DiskId, Index, NodeId, Position, Term};
use tokio::time::{Instant, sleep};

use super::recovered::read_entry;
use crate::kv::Limits;
use crate::node::core::membership::SiblingWait;
use crate::node::core::membership::lineage::{RestoreLineage, is_client_write};
use crate::node::{Node, StopReason};
use crate::raft::Incarnation;
use crate::raft::membership::configuration::Configuration;

/// How long a start waits for the first answers from the other addresses: two dials of each.
const FIRST_PEER_RESPONSES_TIMEOUT: Duration = Duration::from_secs(2);
/// How long it waits if a sibling has answered, which dials this node about once a second.
const SIBLING_TIMEOUT: Duration = Duration::from_secs(5);
const SIBLING_CLUSTER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The lineage of a directory, brought up to date with its log. `stored` is the content of `LINEAGE`.
pub(super) fn current_lineage(
    stored: Option<RestoreLineage>,
    (id, disk): (NodeId, DiskId),
    (log, newest): (&RecoveredLog, &Configuration),
    limits: &Limits,
) -> Option<RestoreLineage> {
    if newest.era == 0 {
        return None;
    }
    let snapshot = log.snapshot?.position;
    // Version 0.3.0 wrote no such file. Its restore leaves a sole voter that has never voted, in a term that is one above the sources'.
    let is_new = log.last == snapshot
        && (log.hard_state.term, log.hard_state.vote) == (snapshot.term, None)
        && newest.members_and_leaving_voters().count() == 1
        && newest.has_vote(Incarnation { id, disk });
    let base = Position { term: Term(snapshot.term.0.saturating_sub(1)), ..snapshot };
    let mut lineage = match stored {
        Some(stored) => stored,
        None if is_new => RestoreLineage::for_restore(newest, base),
        None => return None,
    };
    let may_be_write =
        |index| read_entry(log, Index(index)).map_or(true, |entry| is_client_write(&entry, limits));
    let is_unchanged = lineage.has_restored_configuration(newest);
    lineage.no_writes_through = lineage.no_writes_through.filter(|through| {
        is_unchanged && snapshot.index <= *through && !(through.next().0..=log.last.index.0).any(may_be_write)
    });
    Some(lineage)
}

/// Whether a node that has just started gives way to a sibling at once. It has stopped then, and can be started again before any
/// caller has a handle to it.
pub(in crate::node) async fn yields_to_sibling_cluster(node: &Node) -> bool {
    let begun = Instant::now();
    while !node.monitor.has_stopped() {
        let timeout =
            match node.shared.admission().map(|admission| admission.sibling_wait()).unwrap_or_default() {
                SiblingWait::Nothing => return false,
                SiblingWait::Answers => FIRST_PEER_RESPONSES_TIMEOUT,
                SiblingWait::Sibling => SIBLING_TIMEOUT,
            };
        if begun.elapsed() >= timeout {
            return false;
        }
        sleep(SIBLING_CLUSTER_POLL_INTERVAL).await;
    }
    matches!(node.shared.fault(), Some(StopReason::GaveWay(_))) && node.stop().await.is_err()
}
