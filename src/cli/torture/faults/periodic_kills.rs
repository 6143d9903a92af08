//! The aftermath of a *periodic kill*, the only fault of `raftmap demo`.
//!
//! The demo kills one node at a fixed interval. After each kill, the fault injector of the parent module polls the
//! cluster by calling `bring_back` again and again. Over these calls:
//!
//! 1. If the victim was the leader, the new leader is printed as soon as there is one.
//! 2. When its downtime is over, the victim is restarted.
//! 3. When the victim has caught up, `FaultKind::Kill` leaves the injector's set of `active` faults.
//!
//! Only then may the next kill begin, so at most one node is down or behind at any time.

use std::time::Duration;

use tokio::time::Instant;

use super::{FaultInjector, FaultStep, NODE_POLL_INTERVAL, has_reached};
use crate::cli::torture::catalogue::FaultKind;
use crate::cli::torture::settings::CLUSTER_SETTLE_TIMEOUT;
use crate::cli::torture::stats::Problem;
use raftmap::admin::cluster_status::find_leader;

/// The victim of a periodic kill, until it has caught up again.
#[derive(Debug)]
pub(super) struct KilledNode {
    node: u64,
    /// The time of the kill.
    killed_at: Instant,
    /// How long the node stays down.
    downtime: Duration,
    /// Whether the node was the leader, and no new leader has been seen yet.
    leaderless: bool,
    /// The time of the restart, or `None` while the node is down.
    restarted_at: Option<Instant>,
    /// The index that the node must apply to count as caught up: the first commit index that a leader reported after
    /// the restart.
    catch_up_index: Option<u64>,
}

impl FaultInjector<'_> {
    /// Prints that `node` was killed, and starts the polling that restarts it after `downtime`. `was_leader` says
    /// whether the node was the leader.
    pub(super) fn schedule_restart(&mut self, node: u64, was_leader: bool, downtime: Duration) {
        self.shared.print_event(&format!("killed node {node}{}", if was_leader { " (leader)" } else { "" }));
        let killed_at = Instant::now();
        let killed = KilledNode {
            node,
            killed_at,
            downtime,
            leaderless: was_leader,
            restarted_at: None,
            catch_up_index: None,
        };
        self.schedule(killed_at + NODE_POLL_INTERVAL, FaultStep::RestartKilled(killed));
    }

    /// Polls once after a kill. Restarts the node if that is due, and allows the next kill if the node has caught up.
    /// Otherwise schedules another poll.
    ///
    /// # Errors
    /// The node could not be started, or does not catch up.
    pub(super) async fn bring_back(&mut self, mut killed: KilledNode) -> Result<(), Problem> {
        let KilledNode { node, killed_at, downtime, .. } = killed;
        if killed.restarted_at.is_none() && killed_at.elapsed() >= downtime {
            self.start(&[node])?;
            killed.restarted_at = Some(Instant::now());
        }

        // The longer the wait, the busier the machine probably is, so the nodes get more time to respond.
        let waited = killed.restarted_at.map_or(Duration::ZERO, |at| at.elapsed());
        let statuses = self.nodes.statuses_with_growing_timeout(waited).await;
        let leader = find_leader(statuses.values());

        if let Some(leader) = leader
            && killed.leaderless
        {
            let after = killed_at.elapsed().as_millis();
            self.shared.print_event(&format!("node {} leads after {after} ms", leader.id));
            killed.leaderless = false;
        }

        if let Some(restarted_at) = killed.restarted_at {
            // The first commit index stays the goal, because the leader's index keeps rising under load.
            killed.catch_up_index = killed.catch_up_index.or(leader.map(|leader| leader.committed.0));
            let applied = statuses.get(&node).map(|status| status.applied.0);
            if has_reached(applied, killed.catch_up_index) {
                let down_ms = (restarted_at - killed_at).as_millis();
                let catch_up_ms = restarted_at.elapsed().as_millis();
                let message = format!(
                    "restarted node {node} after {down_ms} ms; it has caught up {catch_up_ms} ms later"
                );
                self.shared.print_event(&message);
                self.active.remove(&FaultKind::Kill);
                return Ok(());
            }

            if restarted_at.elapsed() > CLUSTER_SETTLE_TIMEOUT {
                return Err(format!(
                    "node {node} did not catch up within {CLUSTER_SETTLE_TIMEOUT:?} of its restart"
                ));
            }
        }

        self.schedule(Instant::now() + NODE_POLL_INTERVAL, FaultStep::RestartKilled(killed));
        Ok(())
    }
}
