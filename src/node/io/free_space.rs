//! The free space on a member's disk, for its metrics. A disk may take seconds to tell, and heartbeats must not wait for that. So a
//! thread asks the disk, and the replica waits a moment at most.

use std::cell::Cell;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

/// How long the replica waits for a new measurement.
const FREE_SPACE_MEASUREMENT_TIMEOUT: Duration = Duration::from_millis(10);
/// The shortest time between two measurements.
const FREE_SPACE_MEASUREMENT_INTERVAL: Duration = Duration::from_secs(1);
/// An older measurement is not reported.
const REPORTED_FREE_SPACE_AGE_MAX: Duration = Duration::from_secs(600);

#[derive(Clone, Copy)]
struct FreeSpaceMeasurement {
    at: Instant,
    bytes: Option<u64>,
}

impl FreeSpaceMeasurement {
    fn now(bytes: Option<u64>) -> Self {
        Self { at: Instant::now(), bytes }
    }
}

/// The latest measurement, and at most one that is under way.
pub(in crate::node) struct FreeSpaceCache {
    latest: Cell<FreeSpaceMeasurement>,
    in_progress: Cell<Option<Receiver<FreeSpaceMeasurement>>>,
}

impl FreeSpaceCache {
    pub(in crate::node) fn new(bytes: Option<u64>) -> Self {
        Self { latest: FreeSpaceMeasurement::now(bytes).into(), in_progress: None.into() }
    }

    /// The free bytes: from `measure` if the disk is quick, or else from an earlier call.
    pub(super) fn free_bytes(&self, measure: impl FnOnce() -> Option<u64> + Send + 'static) -> Option<u64> {
        self.wait_for_running_measurement(Duration::ZERO);
        match self.in_progress.take() {
            None if self.latest.get().at.elapsed() >= FREE_SPACE_MEASUREMENT_INTERVAL => {
                let (sender, receiver) = sync_channel(1);
                // Without a thread the channel closes, and the next call tries again.
                let _detached = raftmap_process::threads::spawn("raftmap-statfs", move || {
                    sender.send(FreeSpaceMeasurement::now(measure()))
                });
                self.in_progress.set(Some(receiver));
                self.wait_for_running_measurement(FREE_SPACE_MEASUREMENT_TIMEOUT);
            }
            under_way => self.in_progress.set(under_way),
        }
        let FreeSpaceMeasurement { at, bytes } = self.latest.get();
        if at.elapsed() < REPORTED_FREE_SPACE_AGE_MAX { bytes } else { None }
    }

    fn wait_for_running_measurement(&self, wait: Duration) {
        let Some(receiver) = self.in_progress.take() else { return };
        match receiver.recv_timeout(wait) {
            Ok(measured) => self.latest.set(measured),
            Err(RecvTimeoutError::Timeout) => self.in_progress.set(Some(receiver)),
            Err(RecvTimeoutError::Disconnected) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hanging_free_space_measurement_is_started_once_and_blocks_no_caller() {
        let free = FreeSpaceCache::new(None);
        let (response, disk) = sync_channel(0);
        free.latest.set(FreeSpaceMeasurement {
            at: Instant::now() - FREE_SPACE_MEASUREMENT_INTERVAL,
            bytes: Some(7),
        });
        assert_eq!(free.free_bytes(move || disk.recv().ok()), Some(7));
        assert_eq!(free.free_bytes(|| Some(1)), Some(7));
        response.send(5).unwrap();
        free.wait_for_running_measurement(Duration::from_secs(60));
        assert_eq!(free.free_bytes(|| Some(5)), Some(5));
    }
}
