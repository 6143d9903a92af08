//! What a person sees while it runs, all on standard error: a line that keeps changing, and above it what was
//! just done.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::clients::Shared;
use crate::cli::terminal::output;
use crate::cli::terminal::stderr::Live;

/// The line changes this often.
const REFRESH: Duration = Duration::from_millis(100);

/// The screen, and the run's clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Screen {
    started: Instant,
    live: Live,
}

impl Screen {
    /// The clock begins now.
    pub(crate) fn new() -> Self {
        Self { started: Instant::now(), live: Live::new() }
    }

    /// Since the beginning.
    pub(crate) fn elapsed(self) -> Duration {
        self.started.elapsed()
    }

    /// Tells what was just done, with the time since the beginning.
    pub(crate) fn tell(self, words: &str) {
        self.live.clear();
        output::note(&format!("{:9.2} s  {words}", self.elapsed().as_secs_f64()));
    }

    /// Says what goes on right now.
    pub(crate) fn now(self, words: &str) {
        self.live.show(words);
    }

    /// Keeps the line up to date for as long as it is polled: of `load` so much was `over` when that began.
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

    /// Takes the line away.
    pub(crate) fn clear(self) {
        self.live.clear();
    }
}
