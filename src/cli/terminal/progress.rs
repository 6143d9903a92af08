//! Signs of life while something takes long: a line that changes at a terminal, elsewhere one every ten seconds.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use super::output;
use super::stderr::Live;

/// Until the first sign, and between two at a terminal.
const LOOK: Duration = Duration::from_secs(1);
/// From one line to the next, where lines stay.
const LINES_APART: Duration = Duration::from_secs(10);

/// For work that tells by itself how far it is. Dropped, it takes its line away.
pub(in crate::cli) struct Progress {
    live: Live,
    begun: Instant,
    due: Duration,
}

impl Progress {
    pub(in crate::cli) fn new(live: Live) -> Self {
        Self { live, begun: Instant::now(), due: LOOK }
    }

    /// Says what it is at, if that is due.
    pub(in crate::cli) fn tell(&mut self, doing: impl FnOnce() -> String) {
        let lasted = self.begun.elapsed();
        if lasted < self.due {
            return;
        }
        let words = format!("raftmap: {} ({} s)", doing(), lasted.as_secs());
        if self.live.is_seen() {
            self.live.show(&words);
            self.due = lasted + LOOK;
        } else {
            output::note(&words);
            self.due = lasted + LINES_APART;
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.live.clear();
    }
}

/// Waits for `work`. From its first second on, `doing` says what it is at.
pub(in crate::cli) async fn during<T>(work: impl Future<Output = T>, doing: impl AsyncFn() -> String) -> T {
    tokio::select! {
        done = work => done,
        never = tell(doing) => match never {},
    }
}

/// The same for work that blocks its thread.
pub(in crate::cli) async fn blocking<T: Send + 'static>(
    doing: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let done = during(tokio::task::spawn_blocking(work), async || doing.to_owned()).await;
    done.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

async fn tell(doing: impl AsyncFn() -> String) -> Infallible {
    let mut progress = Progress::new(Live::new());
    loop {
        tokio::time::sleep(LOOK).await;
        let words = doing().await;
        progress.tell(|| words);
    }
}
