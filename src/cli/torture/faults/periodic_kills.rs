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

use super::{FaultInjector, FaultStep, NODE_POLL_INTERVAL};
use crate::cli::torture::catalogue::FaultKind;
use crate::cli::torture::settings::CLUSTER_SETTLE_TIMEOUT;
use crate::cli::torture::stats::Problem;
use raftmap::status::find_leader;

/// The victim of a periodic kill, until it has caught up again.
#[derive(Debug)]
pub(super) struct KilledNode {
    node: u64,
    /// The time of the kill.
    at: Instant,
    /// How long the node stays down.
    down: Duration,
    /// Whether the node was the leader, and no new leader has been seen yet.
    leaderless: bool,
    /// The time of the restart, or `None` while the node is down.
    started: Option<Instant>,
    /// The index that the node must apply to count as caught up: the first commit index that a leader reported after
    /// the restart.
    catch_up_index: Option<u64>,
}

impl FaultInjector<'_> {
    /// Prints that `node` was killed, and starts the polling that restarts it after `down`. `was_leader` says whether
    /// the node was the leader.
    pub(super) fn schedule_restart(&mut self, node: u64, was_leader: bool, down: Duration) {
        self.shared.print_event(&format!("killed node {node}{}", if was_leader { " (leader)" } else { "" }));
        let at = Instant::now();
        let killed =
            KilledNode { node, at, down, leaderless: was_leader, started: None, catch_up_index: None };
        self.schedule(at + NODE_POLL_INTERVAL, FaultStep::RestartKilled(killed));
    }

    /// Polls once after a kill. Restarts the node if that is due, and allows the next kill if the node has caught up.
    /// Otherwise schedules another poll.
    ///
    /// # Errors
    /// The node could not be started, or does not catch up.
    pub(super) async fn bring_back(&mut self, mut killed: KilledNode) -> Result<(), Problem> {
        let KilledNode { node, at, down, .. } = killed;
        if killed.started.is_none() && at.elapsed() >= down {
            self.start(&[node])?;
            killed.started = Some(Instant::now());
        }

        // The longer the wait, the busier the machine probably is, so the nodes get more time to respond.
        let waited = killed.started.map_or(Duration::ZERO, |started| started.elapsed());
        let statuses = self.nodes.statuses_with_growing_timeout(waited).await;
        let leader = find_leader(statuses.values());

        if let Some(leader) = leader
            && killed.leaderless
        {
            let after = at.elapsed().as_millis();
            self.shared.print_event(&format!("node {} leads after {after} ms", leader.id));
            killed.leaderless = false;
        }

        if let Some(started) = killed.started {
            // The first commit index stays the goal, because the leader's index keeps rising under load.
            killed.catch_up_index = killed.catch_up_index.or(leader.map(|leader| leader.committed.0));
            let applied = statuses.get(&node).map(|status| status.applied.0);
            let has_caught_up = killed.catch_up_index.is_some() && applied >= killed.catch_up_index;
            if has_caught_up {
                let down = (started - at).as_millis();
                let back = started.elapsed().as_millis();
                let message =
                    format!("restarted node {node} after {down} ms; it has caught up {back} ms later");
                self.shared.print_event(&message);
                self.active.remove(&FaultKind::Kill);
                return Ok(());
            }

            if started.elapsed() > CLUSTER_SETTLE_TIMEOUT {
                return Err(format!(
                    "node {node} did not catch up within {CLUSTER_SETTLE_TIMEOUT:?} of its restart"
                ));
            }
        }

        self.schedule(Instant::now() + NODE_POLL_INTERVAL, FaultStep::RestartKilled(killed));
        Ok(())
    }
}
