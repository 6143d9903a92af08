//! Measures the free space on a member's disk for its metrics and its health, without delaying heartbeats.
//!
//! A disk may take seconds to report its free space. So a short-lived thread asks the disk, and the replica waits only
//! a moment for the result. If the disk is slower, the replica reports the previous measurement, and picks up the new
//! one at a later call.

use std::cell::Cell;
use std::pin::pin;
use std::time::{Duration, Instant};

use raftmap_process::wait::block_on_for;
use tokio::sync::oneshot::{self, Receiver};
use tokio::task::unconstrained;

/// How long the replica waits for a new measurement.
const FREE_SPACE_MEASUREMENT_TIMEOUT: Duration = Duration::from_millis(10);
/// The shortest time between two measurements.
const FREE_SPACE_MEASUREMENT_INTERVAL: Duration = Duration::from_secs(1);
/// The age at which a measurement is too old to be reported.
const REPORTED_FREE_SPACE_AGE_MAX: Duration = Duration::from_secs(600);

/// The result of asking the disk once.
#[derive(Clone, Copy)]
struct FreeSpaceMeasurement {
    /// When the disk answered.
    at: Instant,
    /// The free bytes, or `None` if the disk could not tell.
    bytes: Option<u64>,
}

impl FreeSpaceMeasurement {
    fn now(bytes: Option<u64>) -> Self {
        Self { at: Instant::now(), bytes }
    }
}

/// Holds the latest measurement, and runs at most one further measurement at a time.
pub(in crate::node) struct FreeSpaceCache {
    latest: Cell<FreeSpaceMeasurement>,
    /// The channel for the result of the running measurement, if there is any.
    in_progress: Cell<Option<Receiver<FreeSpaceMeasurement>>>,
}

impl FreeSpaceCache {
    /// Creates a cache whose first measurement, `bytes`, has just been taken.
    pub(in crate::node) fn new(bytes: Option<u64>) -> Self {
        Self { latest: FreeSpaceMeasurement::now(bytes).into(), in_progress: None.into() }
    }

    /// Returns the free bytes, or `None` if they are unknown. If a new measurement is due, runs `measure` on another
    /// thread, and uses its result if that comes quickly.
    pub(super) fn free_bytes(&self, measure: impl FnOnce() -> Option<u64> + Send + 'static) -> Option<u64> {
        self.refresh(measure, FREE_SPACE_MEASUREMENT_TIMEOUT)
    }

    /// As [`Self::free_bytes`], but leaves the result of a new measurement to a later call.
    pub(super) fn latest_free_bytes(
        &self,
        measure: impl FnOnce() -> Option<u64> + Send + 'static,
    ) -> Option<u64> {
        self.refresh(measure, Duration::ZERO)
    }

    fn refresh(&self, measure: impl FnOnce() -> Option<u64> + Send + 'static, wait: Duration) -> Option<u64> {
        self.wait_for_running_measurement(Duration::ZERO);

        let is_due = self.latest.get().at.elapsed() >= FREE_SPACE_MEASUREMENT_INTERVAL;
        match self.in_progress.take() {
            Some(running) => self.in_progress.set(Some(running)),
            None if is_due => {
                self.start_measurement(measure);
                self.wait_for_running_measurement(wait);
            }
            None => {}
        }

        let FreeSpaceMeasurement { at, bytes } = self.latest.get();
        if at.elapsed() < REPORTED_FREE_SPACE_AGE_MAX { bytes } else { None }
    }

    /// Runs `measure` on a new thread. If no thread can be started, the channel closes, and a later call tries again.
    fn start_measurement(&self, measure: impl FnOnce() -> Option<u64> + Send + 'static) {
        let (sender, receiver) = oneshot::channel();
        let _detached = raftmap_process::threads::spawn("raftmap-statfs", move || {
            let _node_gone = sender.send(FreeSpaceMeasurement::now(measure()));
        });
        self.in_progress.set(Some(receiver));
    }

    /// Waits at most `wait` for the running measurement, if there is any, and stores its result.
    fn wait_for_running_measurement(&self, wait: Duration) {
        let Some(mut receiver) = self.in_progress.take() else { return };
        let received = block_on_for(wait, pin!(unconstrained(&mut receiver)));
        match received {
            Some(Ok(measured)) => self.latest.set(measured),
            Some(Err(_)) => {}
            None => self.in_progress.set(Some(receiver)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hanging_free_space_measurement_is_started_once_and_blocks_no_caller() {
        let free = FreeSpaceCache::new(None);
        let (response, disk) = std::sync::mpsc::sync_channel(0);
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
