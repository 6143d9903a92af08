//! Progress of slow commands on stderr: one line updated in place on a terminal, otherwise a new line every ten seconds.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use super::output;
use super::stderr::Live;

/// Delay before the first report, and the update interval on a terminal.
const INTERVAL: Duration = Duration::from_secs(1);
/// Interval between reports when stderr is not a terminal.
const LINES_APART: Duration = Duration::from_secs(10);

/// For work that reports its own progress. Dropping it clears the progress line.
pub(in crate::cli) struct Progress {
    live: Live,
    begun: Instant,
    due: Duration,
}

impl Progress {
    pub(in crate::cli) fn new(live: Live) -> Self {
        Self { live, begun: Instant::now(), due: INTERVAL }
    }

    /// Prints the current activity, if a report is due.
    pub(in crate::cli) fn tell(&mut self, doing: impl FnOnce() -> String) {
        let lasted = self.begun.elapsed();
        if lasted < self.due {
            return;
        }
        let words = format!("raftmap: {} ({} s)", doing(), lasted.as_secs());
        if self.live.is_seen() {
            self.live.show(&words);
            self.due = lasted + INTERVAL;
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

/// Awaits `work`. After the first second, reports the activity that `doing` returns.
pub(in crate::cli) async fn during<T>(work: impl Future<Output = T>, doing: impl AsyncFn() -> String) -> T {
    tokio::select! {
        done = work => done,
        never = tell(doing) => match never {},
    }
}

/// Like [`during`], for blocking work.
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
        tokio::time::sleep(INTERVAL).await;
        let words = doing().await;
        progress.tell(|| words);
    }
}
