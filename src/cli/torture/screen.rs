//! Progress output on stderr: a live status line, with a log of events above it.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::clients::Shared;
use crate::cli::terminal::output;
use crate::cli::terminal::stderr::Live;

const REFRESH: Duration = Duration::from_millis(100);

/// The screen, and the run's clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Screen {
    started: Instant,
    live: Live,
}

impl Screen {
    /// Starts the clock.
    pub(crate) fn new() -> Self {
        Self { started: Instant::now(), live: Live::new() }
    }

    pub(crate) fn elapsed(self) -> Duration {
        self.started.elapsed()
    }

    /// Prints an event with the elapsed time.
    pub(crate) fn tell(self, words: &str) {
        self.live.clear();
        output::note(&format!("{:9.2} s  {words}", self.elapsed().as_secs_f64()));
    }

    /// Sets the status line.
    pub(crate) fn now(self, words: &str) {
        self.live.show(words);
    }

    /// Updates the status line for as long as it is polled. `over` is the part of `load` that had elapsed before this call.
    pub(crate) async fn follow<T>(self, shared: &Shared, over: Duration, load: Duration) -> T {
        let done = || (shared.acked.load(Ordering::Relaxed), shared.reads.load(Ordering::Relaxed));
        let (begun, mut last, mut before) = (Instant::now(), Instant::now(), done());
        loop {
            tokio::time::sleep(REFRESH).await;
            let (acked, reads) = done();
            let rate = (acked + reads - before.0 - before.1) as f64 / last.elapsed().as_secs_f64().max(0.001);
            (before, last) = ((acked, reads), Instant::now());
            let (at, of) = ((over + begun.elapsed()).as_secs(), load.as_secs());
            self.now(&format!("{at:3}/{of} s  {acked} writes acknowledged, {reads} reads, {rate:.0}/s"));
        }
    }

    pub(crate) fn clear(self) {
        self.live.clear();
    }
}
