//! The timer of a QUIC connection.
//!
//! Tokio's own `reset` postpones a timer lazily: the thread still wakes at the old deadline. QUIC postpones a timer with nearly
//! every packet, and those wake-ups would be a quarter of an idle follower's.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Instant;

use quinn::AsyncTimer;
use tokio::time::{Sleep, sleep_until};

/// Wakes its thread only at its latest deadline. Must be created and reset within a runtime.
#[derive(Debug)]
pub(crate) struct Timer(Pin<Box<Sleep>>);

impl Timer {
    pub(crate) fn new(deadline: Instant) -> Self {
        Self(Box::pin(sleep_until(deadline.into())))
    }
}

impl AsyncTimer for Timer {
    fn reset(mut self: Pin<&mut Self>, deadline: Instant) {
        self.0.set(sleep_until(deadline.into()));
    }

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        Future::poll(self.0.as_mut(), context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::time::Duration;

    use super::*;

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
            let mut timer = Timer::new(begun + STEP);
            let _registered = poll_fn(|context| Poll::Ready(Pin::new(&mut timer).poll(context))).await;
            Pin::new(&mut timer).reset(begun + 2 * STEP);
            poll_fn(|context| Pin::new(&mut timer).poll(context)).await;
        });
        assert!(begun.elapsed() >= 2 * STEP);
        // A new timer makes the first sleep return at once.
        assert!(wake_ups.load(Ordering::Relaxed) <= 2, "{wake_ups:?}");
    }
}
