//! Kills a node several times while it recovers from the previous kill.
//!
//! Each kill comes a planned time after the node has locked its data directory. The fault counts once a kill has landed
//! before the node listens for requests.

use std::time::Duration;

use tokio::time::Instant;

use super::{FaultInjector, FaultStep};
use crate::cli::torture::catalogue::{FaultKind, FaultVariant};
use crate::cli::torture::plan::PlannedFault;
use crate::cli::torture::stats::Problem;

/// The interval between two checks whether a node that is to be killed during recovery has locked its data directory.
const DIRECTORY_LOCK_ACQUIRED_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A node that is killed repeatedly during its *recovery*, the time from locking its data directory to listening for
/// requests.
#[derive(Debug)]
pub(super) struct KillsDuringRecovery {
    pub(super) node: u64,
    /// For each remaining kill, how long the node runs after locking its data directory. The next kill is at the end.
    pub(super) uptimes: Vec<Duration>,
    /// Whether one of the kills has interrupted a recovery, so that the fault has been counted.
    pub(super) cut_short: bool,
}

impl FaultInjector<'_> {
    /// Kills the fault's victim, and starts it again for the first kill during its recovery.
    pub(super) async fn begin_kills_in_recovery(&mut self, fault: PlannedFault) -> Result<(), Problem> {
        let node = fault.order.first().copied().unwrap_or_default();
        self.kill(&[node]).await?;
        self.restart_for_recovery_kill(KillsDuringRecovery { node, uptimes: fault.uptimes, cut_short: false })
    }

    /// Restarts a node that is being killed during recovery, and prepares its next kill. If no kills remain, the node
    /// stays up and the fault ends.
    pub(super) fn restart_for_recovery_kill(
        &mut self,
        recovering: KillsDuringRecovery,
    ) -> Result<(), Problem> {
        self.start(&[recovering.node])?;
        if recovering.uptimes.is_empty() {
            self.active.remove(&FaultKind::Kill);
        } else {
            self.schedule(Instant::now(), FaultStep::AwaitRecovery(recovering));
        }
        Ok(())
    }

    /// Schedules the next kill once the node has locked its data directory, or else schedules another check.
    ///
    /// The kill is timed from the lock and not from the start, because a process can be slow to start on a busy
    /// machine. A node that has exited because of a full disk is not waited for.
    pub(super) fn schedule_kill_during_recovery(&mut self, mut recovering: KillsDuringRecovery) {
        let now = Instant::now();
        if !self.nodes.holds_directory_lock(recovering.node) && self.nodes.is_running(recovering.node) {
            self.schedule(now + DIRECTORY_LOCK_ACQUIRED_POLL_INTERVAL, FaultStep::AwaitRecovery(recovering));
            return;
        }

        let after = recovering.uptimes.pop().unwrap_or_default();
        self.schedule(now + after, FaultStep::EndRecovery(recovering));
    }

    /// Kills the recovering node and starts it again. The fault counts at the first kill that lands before the node
    /// listens.
    pub(super) async fn kill_recovering_node(
        &mut self,
        mut recovering: KillsDuringRecovery,
    ) -> Result<(), Problem> {
        let node = recovering.node;
        if self.nodes.is_running(node) {
            self.kill(&[node]).await?;
            if !self.nodes.has_started_listening(node) && !recovering.cut_short {
                recovering.cut_short = true;
                self.count_fault(FaultVariant::KillInRecovery);
            }
        }

        self.restart_for_recovery_kill(recovering)
    }
}
