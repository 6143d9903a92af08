//! The free space on a member's disk, for its metrics. A disk may take seconds to tell, and heartbeats must not wait for that. So a
//! thread asks the disk, and the replica waits a moment at most.

use std::cell::Cell;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

/// How long the replica waits for a new measurement.
const WAIT: Duration = Duration::from_millis(10);
/// The shortest time between two measurements.
const PAUSE: Duration = Duration::from_secs(1);
/// An older measurement is not reported.
const AGE_MAX: Duration = Duration::from_secs(600);

#[derive(Clone, Copy)]
struct Measured {
    at: Instant,
    bytes: Option<u64>,
}

impl Measured {
    fn now(bytes: Option<u64>) -> Self {
        Self { at: Instant::now(), bytes }
    }
}

/// The latest measurement, and at most one that is under way.
pub(in crate::node) struct FreeSpace {
    latest: Cell<Measured>,
    under_way: Cell<Option<Receiver<Measured>>>,
}

impl FreeSpace {
    pub(in crate::node) fn new(bytes: Option<u64>) -> Self {
        Self { latest: Measured::now(bytes).into(), under_way: None.into() }
    }

    /// The free bytes: from `measure` if the disk is quick, or else from an earlier call.
    pub(super) fn bytes(&self, measure: impl FnOnce() -> Option<u64> + Send + 'static) -> Option<u64> {
        self.collect(Duration::ZERO);
        match self.under_way.take() {
            None if self.latest.get().at.elapsed() >= PAUSE => {
                let (sender, receiver) = sync_channel(1);
                // Without a thread the channel closes, and the next call tries again.
                let _detached =
                    std::thread::Builder::new().spawn(move || sender.send(Measured::now(measure())));
                self.under_way.set(Some(receiver));
                self.collect(WAIT);
            }
            under_way => self.under_way.set(under_way),
        }
        let Measured { at, bytes } = self.latest.get();
        bytes.filter(|_| at.elapsed() < AGE_MAX)
    }

    fn collect(&self, wait: Duration) {
        let Some(receiver) = self.under_way.take() else { return };
        match receiver.recv_timeout(wait) {
            Ok(measured) => self.latest.set(measured),
            Err(RecvTimeoutError::Timeout) => self.under_way.set(Some(receiver)),
            Err(RecvTimeoutError::Disconnected) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_hangs_is_asked_once_and_holds_up_no_caller() {
        let (free, (answer, disk)) = (FreeSpace::new(None), sync_channel(0));
        free.latest.set(Measured { at: Instant::now() - PAUSE, bytes: Some(7) });
        assert_eq!(free.bytes(move || disk.recv().ok()), Some(7));
        assert_eq!(free.bytes(|| Some(1)), Some(7));
        answer.send(5).unwrap();
        free.collect(Duration::from_secs(60));
        assert_eq!(free.bytes(|| Some(5)), Some(5));
    }
}
