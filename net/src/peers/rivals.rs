//! Detects *rivals*: two running processes with the same node id, such as a cloned machine or a stale copy that was
//! started again.
//!
//! A node keeps only one connection per node id, so rivals displace each other endlessly: B replaces A, A dials again
//! and replaces B, and so on. The sign is therefore that a replaced process *returns*. After an ordinary restart, the
//! new process introduces itself with a new hello, and the replaced process never returns.
//!
//! The task that serves a peer's connections has one [`DuplicateNodeDetector`], and tells it how each connection has
//! ended.

use std::time::{Duration, Instant};

use super::PeerProcess;

/// Minimum interval between two reports of rivals.
const DUPLICATE_NODE_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Watches the connections of one node id for a replaced process that returns.
#[derive(Debug, Default)]
pub(super) struct DuplicateNodeDetector {
    /// The process whose connection was replaced last, or `None` if the last connection simply closed.
    replaced: Option<PeerProcess>,
    /// When rivals were last reported.
    reported_at: Option<Instant>,
}

impl DuplicateNodeDetector {
    /// Records that `newer` has replaced the open connection of `older`. Returns both processes if they are rivals that
    /// should be reported, which is at most once per [`DUPLICATE_NODE_REPORT_INTERVAL`].
    pub(super) fn on_replaced(
        &mut self,
        older: PeerProcess,
        newer: &PeerProcess,
        now: Instant,
    ) -> Option<[PeerProcess; 2]> {
        // A process that replaces its own connection has merely dialled again.
        let is_another_process = older != *newer;
        let has_returned = is_another_process && self.replaced.as_ref() == Some(newer);
        self.replaced = Some(older.clone());
        if !has_returned {
            return None;
        }

        if let Some(reported_at) = self.reported_at
            && now.duration_since(reported_at) < DUPLICATE_NODE_REPORT_INTERVAL
        {
            return None;
        }

        self.reported_at = Some(now);
        Some([older, newer.clone()])
    }

    /// Records that a connection closed without being replaced.
    pub(super) fn on_closed(&mut self) {
        self.replaced = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(port: u16, hello: &'static str) -> PeerProcess {
        PeerProcess { addr: ([127, 0, 0, 1], port).into(), hello: hello.into() }
    }

    #[test]
    fn two_processes_that_displace_each_other_under_one_node_id_are_reported() {
        let mut rivals = DuplicateNodeDetector::default();
        let began = Instant::now();
        let one = process(1, "boot 3");
        let other = process(2, "boot 3");
        assert_eq!(rivals.on_replaced(one.clone(), &other, began), None, "a node may move");
        assert_eq!(rivals.on_replaced(other.clone(), &one, began), Some([other.clone(), one.clone()]));
        for turn in 0..1_000 {
            let now = began + Duration::from_millis(turn * 50);
            assert_eq!(rivals.on_replaced(one.clone(), &other, now), None, "it was reported a moment ago");
            assert_eq!(rivals.on_replaced(other.clone(), &one, now), None, "it was reported a moment ago");
        }
        assert!(rivals.on_replaced(one, &other, began + DUPLICATE_NODE_REPORT_INTERVAL).is_some());
    }

    #[test]
    fn a_restarting_node_is_not_reported_as_a_duplicate_process() {
        let mut rivals = DuplicateNodeDetector::default();
        let now = Instant::now();
        let processes = ["boot 1", "boot 2", "boot 3", "boot 4"].map(|hello| process(1, hello));
        for pair in processes.windows(2) {
            assert_eq!(rivals.on_replaced(pair[0].clone(), &pair[1], now), None);
        }
        // The same process dials repeatedly, as on a lossy network.
        for _ in 0..3 {
            assert_eq!(rivals.on_replaced(processes[3].clone(), &processes[3], now), None);
        }
        // Its address changes, each time after its connection has ended.
        rivals.on_replaced(process(1, "boot 5"), &process(2, "boot 5"), now);
        rivals.on_closed();
        assert_eq!(rivals.on_replaced(process(2, "boot 5"), &process(1, "boot 5"), now), None);
    }
}
