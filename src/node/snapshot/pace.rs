//! Paces a snapshot or a merge beside writes. At full speed it takes all of a disk's bandwidth, and each sync of the log waits behind it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Bytes between two pauses: what a snapshot file syncs at once.
const STEP_BYTES: usize = 2 << 20;
/// A pause lasts this many times as long as the step before it.
const PAUSE_FACTOR: u32 = 3;
/// The longest pause, and so the longest delay once the snapshot has become urgent.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The replica's request for one pause. Without new requests a snapshot runs at full speed: on an idle node, near the log's
/// bound, and during shutdown.
#[derive(Clone, Debug, Default)]
pub(in crate::node) struct PauseRequest(Arc<AtomicBool>);

impl PauseRequest {
    /// Asks for a pause after the current step.
    pub(in crate::node) fn request_pause(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Divides the writing of one snapshot into steps.
pub(in crate::node) struct WriteThrottle<'a> {
    request: &'a PauseRequest,
    step_started_at: Instant,
    step_bytes: usize,
}

impl<'a> WriteThrottle<'a> {
    pub(in crate::node) fn new(request: &'a PauseRequest, now: Instant) -> Self {
        Self { request, step_started_at: now, step_bytes: 0 }
    }

    /// Counts written bytes, and returns how long to pause.
    pub(in crate::node) fn pause_after(&mut self, bytes: usize, now: Instant) -> Duration {
        self.step_bytes += bytes;
        if self.step_bytes < STEP_BYTES {
            return Duration::ZERO;
        }
        let pause = match self.request.0.swap(false, Ordering::Relaxed) {
            true => (now.saturating_duration_since(self.step_started_at) * PAUSE_FACTOR).min(PAUSE_MAX),
            false => Duration::ZERO,
        };
        (self.step_started_at, self.step_bytes) = (now + pause, 0);
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_pause_request_delays_a_snapshot_write_once_in_proportion_to_its_last_step() {
        let (request, began) = (PauseRequest::default(), Instant::now());
        let mut pace = WriteThrottle::new(&request, began);
        let mut pause = |bytes, at| pace.pause_after(bytes, began + Duration::from_millis(at)).as_millis();
        request.request_pause();
        assert_eq!([pause(STEP_BYTES - 1, 4), pause(1, 5), pause(STEP_BYTES, 25)], [0, 15, 0]);
        request.request_pause();
        assert_eq!(pause(STEP_BYTES, 27), 6);
        request.request_pause();
        assert_eq!(pause(STEP_BYTES, 5_000), PAUSE_MAX.as_millis());
    }
}
