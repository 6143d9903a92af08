//! When a node may fail: from the injection of a disk fault until the disk is healthy again and the operations then in flight
//! have ended; and after bit rot, for as long as that directory is in use. At any other time, a node that stops, refuses to
//! start or cannot write a snapshot fails the test.

use std::time::Duration;

use crate::world::{Event, World};

/// The shortest interval between two checks of the disk's health.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// The disk operations that may be queued, measured in typical syncs.
const IN_FLIGHT_SYNCS_MAX: u32 = 16;

/// The reasons for which a node may currently fail.
#[derive(Clone, Copy, Debug, Default)]
pub struct FailureAllowance {
    /// Whether a disk fault is armed, or was until recently.
    has_recent_fault: bool,
    /// Whether the disk was damaged. Even if the directory opens, a later read may hit the damage.
    pub is_disk_damaged: bool,
    /// At the last check the disk was healthy, and the process ran and had seen every failure.
    was_healthy: bool,
    /// The disk's largest slowdown since the allowance began.
    slowdown_max: u32,
}

impl FailureAllowance {
    pub fn allows_failure(&self) -> bool {
        self.has_recent_fault || self.is_disk_damaged
    }

    /// Whether the node may stop for this reason. With damage alone, the reason must name the offset in a file.
    pub fn allows_stop_reason(&self, why: &str) -> bool {
        self.has_recent_fault || self.is_disk_damaged && why.contains("offset")
    }
}

impl World {
    /// Starts or extends the node's allowance, because a fault is being injected into its disk.
    pub fn allow_disk_failures(&mut self, node_index: usize) {
        let begun = std::mem::replace(&mut self.nodes[node_index].allowance.has_recent_fault, true);
        self.nodes[node_index].allowance.was_healthy = false;
        if !begun {
            self.nodes[node_index].allowance.slowdown_max = 1;
            self.schedule_allowance_check(node_index);
        }
    }

    /// The allowance ends at the second consecutive check that finds the disk healthy.
    pub fn maybe_end_failure_allowance(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        let process = node.process.as_ref();
        let knows_all =
            process.is_none_or(|process| process.paused.is_none() && !process.writer.has_unseen_failure());
        let well = node.disk.is_fault_free() && knows_all;
        let before = std::mem::replace(&mut node.allowance.was_healthy, well);
        if well && before {
            node.allowance.has_recent_fault = false;
            return self.trace.sometimes("a node's failure allowance ended on a healthy disk");
        }
        self.schedule_allowance_check(node_index);
    }

    fn schedule_allowance_check(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        node.allowance.slowdown_max = node.allowance.slowdown_max.max(node.disk_slowdown);
        let under_way = node.sync_duration * node.allowance.slowdown_max * IN_FLIGHT_SYNCS_MAX;
        self.schedule_after(under_way.max(HEALTH_CHECK_INTERVAL), Event::EndFailureAllowance(node_index));
    }
}
