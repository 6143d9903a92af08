//! The timer of a QUIC connection, which avoids needless wake-ups on a quiet connection.
//!
//! QUIC postpones its timer with nearly every packet. Tokio's `reset` does that lazily: the thread still wakes at the
//! old deadline, only to sleep again. On an idle follower, a quarter of all wake-ups would be of this kind.
//!
//! [`QuicTimer`] therefore replaces its Tokio timer on each reset, which cancels the old deadline. On a busy connection
//! the needless wake-ups are rare, and registering a new timer for each packet would cost more, so the lazy reset is
//! used there.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use quinn::AsyncTimer;
use tokio::time::{Sleep, sleep_until};

/// The number of resets in one measurement of a connection's activity.
const BUSY_RESETS: u32 = 64;
/// A connection is busy if [`BUSY_RESETS`] resets take less than this time. Heartbeats alone cause far fewer resets.
const BUSY_WINDOW: Duration = Duration::from_millis(100);

/// A timer that wakes its thread only at the most recently set deadline, unless its connection is busy. The timer must
/// be created and reset within a Tokio runtime.
#[derive(Debug)]
pub(crate) struct QuicTimer {
    sleep: Pin<Box<Sleep>>,
    reset_rate: BusyConnectionDetector,
}

/// Decides whether a connection is busy, from how often its timer is reset.
#[derive(Debug)]
struct BusyConnectionDetector {
    /// The start of the current measurement.
    since: Instant,
    /// The number of resets in the current measurement.
    resets: u32,
    /// The result of the previous measurement.
    is_busy: bool,
}

impl BusyConnectionDetector {
    /// Counts a reset, and returns whether the connection is busy. `now` is called only at the end of a measurement.
    fn record_reset(&mut self, now: impl FnOnce() -> Instant) -> bool {
        self.resets += 1;
        if self.resets == BUSY_RESETS {
            let now = now();
            let is_busy = now.duration_since(self.since) < BUSY_WINDOW;
            *self = Self { since: now, resets: 0, is_busy };
        }
        self.is_busy
    }
}

impl QuicTimer {
    pub(crate) fn new(deadline: Instant) -> Self {
        let reset_rate = BusyConnectionDetector { since: Instant::now(), resets: 0, is_busy: false };
        Self { sleep: Box::pin(sleep_until(deadline.into())), reset_rate }
    }
}

impl AsyncTimer for QuicTimer {
    fn reset(mut self: Pin<&mut Self>, deadline: Instant) {
        let is_busy = self.reset_rate.record_reset(Instant::now);
        if is_busy {
            self.sleep.as_mut().reset(deadline.into());
        } else {
            self.sleep.set(sleep_until(deadline.into()));
        }
    }

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        Future::poll(self.sleep.as_mut(), context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[test]
    fn a_connection_counts_as_busy_only_while_its_timer_is_reset_often() {
        let mut now = Instant::now();
        let mut reset_rate = BusyConnectionDetector { since: now, resets: 0, is_busy: false };
        let mut busy_after = |gap_us| {
            let reset = |_| {
                now += Duration::from_micros(gap_us);
                reset_rate.record_reset(|| now)
            };
            (0..BUSY_RESETS).map(reset).fold(false, |_, is_busy| is_busy)
        };
        assert_eq!([10_000, 200, 200, 10_000].map(&mut busy_after), [false, true, true, false]);
    }

    #[test]
    fn a_postponed_timer_wakes_no_thread_at_its_old_deadline() {
        const STEP: Duration = Duration::from_millis(20);
        let wake_ups = Arc::new(AtomicU32::new(0));
        let counted = wake_ups.clone();
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_time().on_thread_unpark(move || _ = counted.fetch_add(1, Ordering::Relaxed));
        // Both deadlines lie in the first 64 ms of the runtime: Tokio wakes on the way to later ones.
        let begun = Instant::now();
        runtime.build().unwrap().block_on(async {
            let mut timer = QuicTimer::new(begun + STEP);
            let _registered = poll_fn(|context| Poll::Ready(Pin::new(&mut timer).poll(context))).await;
            Pin::new(&mut timer).reset(begun + 2 * STEP);
            poll_fn(|context| Pin::new(&mut timer).poll(context)).await;
        });
        assert!(begun.elapsed() >= 2 * STEP);
        // A new timer makes the first sleep return at once.
        assert!(wake_ups.load(Ordering::Relaxed) <= 2, "{wake_ups:?}");
    }
}
