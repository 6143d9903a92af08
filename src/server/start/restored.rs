//! The extra steps in the start of a node whose data directory was restored from a backup.
//!
//! A restore creates a new cluster with a single voter. If an operator restores on several machines, the resulting
//! clusters are [siblings](crate::replica::membership::siblings), and only one of them may continue. The others *give
//! way*: each stops, moves its files aside at its next start, and joins the remaining cluster. That is safe only for a
//! copy that has accepted no write since its restore.
//!
//! The directory's *lineage*, which is stored in the file `LINEAGE`, records what the directory was restored from, and
//! up to which log index it is known to have no writes. The choice among siblings is made by the running node, in
//! `replica::membership`.
//!
//! For example, a restore leaves a snapshot at index 500, and a lineage with `no_writes_through` at 500. The node runs,
//! and appends a no-op as entry 501. At the next start, [`current_lineage`] reads that entry and finds no write, so the
//! node may still give way. Had the entry been a put, `no_writes_through` would become `None` for good.

use std::time::Duration;

use raftmap_storage::RecoveredLog;
use raftmap_storage::types::{Index, Position, Term};
use tokio::time::{Instant, sleep};

use super::recovered::read_entry;
use crate::kv::Limits;
use crate::raft::Incarnation;
use crate::raft::membership::configuration::Configuration;
use crate::replica::membership::SiblingWait;
use crate::replica::membership::lineage::{RestoreLineage, is_client_write};
use crate::replica::stop::StopReason;
use crate::server::running::RunningNode;

/// How long a start waits for the first answers from the node's other addresses. It allows two dials of each address.
const FIRST_PEER_RESPONSES_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a start waits once a sibling has answered. The sibling dials this node about once a second.
const SIBLING_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a start checks whether its wait for siblings has ended.
const SIBLING_CLUSTER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the lineage of a directory, brought up to date with its `log`. Returns `None` if the directory was not
/// restored, or if its lineage is unknown.
///
/// `stored` is the content of `LINEAGE`, `own` identifies this node and its directory, and `newest` is the newest
/// configuration in the log.
pub(super) fn current_lineage(
    stored: Option<RestoreLineage>,
    own: Incarnation,
    log: &RecoveredLog,
    newest: &Configuration,
    limits: &Limits,
) -> Option<RestoreLineage> {
    // The era counts the restores in the cluster's history.
    if newest.era == 0 {
        return None;
    }
    // A restored log always begins with a snapshot.
    let snapshot = log.snapshot?.position;

    let mut lineage = match stored {
        Some(stored) => stored,
        // Release 0.3.0 wrote no `LINEAGE`, so reconstruct it. That release's restore left a snapshot whose term is one
        // above the last term of the data that it was restored from (`base`). An index that a later release has
        // taken from the clock says nothing of that data.
        None if snapshot.index.0 < 1 << 40 && is_untouched_restore(own, log, snapshot, newest) => {
            let base = Position { term: Term(snapshot.term.0.saturating_sub(1)), ..snapshot };
            RestoreLineage::for_restore(newest, base)
        }
        None => return None,
    };

    // The lineage vouches for the entries up to `through`. The directory is still free of writes only if its
    // configuration is as the restore left it, no later entry has been compacted into the snapshot, and none of the
    // later entries is a write.
    if let Some(through) = lineage.no_writes_through {
        let is_free_of_writes = lineage.has_restored_configuration(newest)
            && snapshot.index <= through
            && !may_have_write_after(log, through, limits);
        if !is_free_of_writes {
            lineage.no_writes_through = None;
        }
    }
    Some(lineage)
}

/// Returns whether `log`, whose snapshot is at `snapshot`, is as a restore leaves it: it has no entries, and this node
/// is its only member and has never voted.
fn is_untouched_restore(
    own: Incarnation,
    log: &RecoveredLog,
    snapshot: Position,
    newest: &Configuration,
) -> bool {
    let has_never_voted = log.hard_state.term == snapshot.term && log.hard_state.vote.is_none();
    let is_sole_voter = newest.members_and_leaving_voters().count() == 1 && newest.has_vote(own);
    log.last == snapshot && has_never_voted && is_sole_voter
}

/// Returns whether an entry of `log` above the index `after` is a client's write, or cannot be read and so may be one.
fn may_have_write_after(log: &RecoveredLog, after: Index, limits: &Limits) -> bool {
    (after.next().0..=log.last.index.0).any(|index| match read_entry(log, Index(index)) {
        Ok(entry) => is_client_write(&entry, limits),
        Err(_) => true,
    })
}

/// Waits briefly to see whether a node that has just started gives way to a sibling. Returns at once for a node that is
/// not waiting for siblings.
///
/// If this returns `true`, the node has stopped, and can be started again before any caller has a handle to it.
pub(crate) async fn yields_to_sibling_cluster(node: &RunningNode) -> bool {
    let begun = Instant::now();
    while !node.link.signals.has_stopped() {
        let wait = node.link.shared.admission().map(|admission| admission.sibling_wait()).unwrap_or_default();
        let timeout = match wait {
            SiblingWait::Nothing => return false,
            // Some of the node's configured addresses have not answered yet.
            SiblingWait::Answers => FIRST_PEER_RESPONSES_TIMEOUT,
            // A sibling was found, and the two nodes are deciding which continues.
            SiblingWait::Sibling => SIBLING_TIMEOUT,
        };

        if begun.elapsed() >= timeout {
            return false;
        }
        sleep(SIBLING_CLUSTER_POLL_INTERVAL).await;
    }

    // The node has stopped, perhaps for another reason.
    let has_given_way = matches!(node.link.shared.fault(), Some(StopReason::GaveWay(_)));
    if !has_given_way {
        return false;
    }

    // Finish the stop, which also closes the node's network. Its result is the fault that was just seen.
    node.stop().await.is_some()
}
