//! Kills one node at a time and reports the next leader. The next kill waits until the last victim has restarted and caught up.

use std::time::Duration;

use tokio::time::Instant;

use super::{FaultInjector, FaultStep, NODE_POLL_INTERVAL};
use crate::cli::torture::catalogue::FaultKind;
use crate::cli::torture::settings::CLUSTER_SETTLE_TIMEOUT;
use crate::cli::torture::stats::Problem;
use raftmap::status::find_leader;

#[derive(Debug)]
pub(super) struct KilledNode {
    node: u64,
    at: Instant,
    /// How long it stays down.
    down: Duration,
    /// The node was the leader, and no new leader has been seen yet.
    leaderless: bool,
    started: Option<Instant>,
    /// The commit index when the node restarted, which it must apply to count as caught up.
    wanted: Option<u64>,
}

impl FaultInjector<'_> {
    /// Reports a kill, and schedules the restart for after `down`.
    pub(super) fn schedule_restart(&mut self, node: u64, led: bool, down: Duration) {
        self.shared.print_event(&format!("killed node {node}{}", if led { " (leader)" } else { "" }));
        let at = Instant::now();
        let killed = KilledNode { node, at, down, leaderless: led, started: None, wanted: None };
        self.schedule(at + NODE_POLL_INTERVAL, FaultStep::RestartKilled(killed));
    }

    /// Restarts the node when due, and allows the next kill once the node has caught up.
    ///
    /// # Errors
    /// The node could not be started, or does not catch up.
    pub(super) async fn bring_back(&mut self, mut killed: KilledNode) -> Result<(), Problem> {
        let KilledNode { node, at, down, .. } = killed;
        if killed.started.is_none() && at.elapsed() >= down {
            self.start(&[node])?;
            killed.started = Some(Instant::now());
        }
        let statuses = self
            .nodes
            .statuses_with_growing_timeout(killed.started.map_or(Duration::ZERO, |at| at.elapsed()))
            .await;
        let leader = find_leader(statuses.values());
        if let Some(leader) = leader
            && killed.leaderless
        {
            let after = at.elapsed().as_millis();
            self.shared.print_event(&format!("node {} leads after {after} ms", leader.id));
            killed.leaderless = false;
        }
        if let Some(started) = killed.started {
            killed.wanted = killed.wanted.or(leader.map(|leader| leader.committed.0));
            let applied = statuses.get(&node).map(|status| status.applied.0);
            if killed.wanted.is_some() && applied >= killed.wanted {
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
