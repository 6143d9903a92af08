//! The extra steps in the start of a node whose data directory was restored from a backup.
//!
//! A restore creates a new cluster with a single voter. If an operator restores on several machines, the resulting
//! clusters are *siblings*, and only one of them may continue. The others *give way*: each stops, moves its files aside
//! at its next start, and joins the remaining cluster. That is safe only for a copy that has accepted no write since
//! its restore.
//!
//! The directory's *lineage*, which is stored in the file `LINEAGE`, records what the directory was restored from, and
//! up to which log index it is known to have no writes. The choice among siblings is made by the running node, in
//! `node::core::membership`.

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

/// How long a start waits for the first answers from the node's other addresses. It allows two dials of each address.
const FIRST_PEER_RESPONSES_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a start waits once a sibling has answered. The sibling dials this node about once a second.
const SIBLING_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a start checks whether its wait for siblings has ended.
const SIBLING_CLUSTER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the lineage of a directory, brought up to date with its `log`. `stored` is the content of `LINEAGE`, and
/// `newest` is the newest configuration in the log.
///
/// Returns `None` if the directory was not restored, or if its lineage is unknown.
pub(super) fn current_lineage(
    stored: Option<RestoreLineage>,
    (id, disk): (NodeId, DiskId),
    (log, newest): (&RecoveredLog, &Configuration),
    limits: &Limits,
) -> Option<RestoreLineage> {
    // The era counts the restores in the cluster's history.
    if newest.era == 0 {
        return None;
    }
    let snapshot = log.snapshot?.position;

    // Release 0.3.0 wrote no `LINEAGE`. An untouched restore by that release is recognized by its sole voter, which has
    // no entries and has never voted. Its term is one above the term of the restore's sources.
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

    // The directory stays free of writes only if its configuration is unchanged, and every entry after
    // `no_writes_through` is still in the log and is no client's write. An unreadable entry may be a write.
    let may_be_write =
        |index| read_entry(log, Index(index)).map_or(true, |entry| is_client_write(&entry, limits));
    let is_unchanged = lineage.has_restored_configuration(newest);
    lineage.no_writes_through = lineage.no_writes_through.filter(|through| {
        is_unchanged && snapshot.index <= *through && !(through.next().0..=log.last.index.0).any(may_be_write)
    });
    Some(lineage)
}

/// Waits briefly to see whether a node that has just started gives way to a sibling. Returns at once for a node that is
/// not waiting for siblings.
///
/// If this returns `true`, the node has stopped, and can be started again before any caller has a handle to it.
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
