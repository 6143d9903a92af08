//! Progress of slow commands on stderr: one line updated in place on a terminal, otherwise a new line every ten seconds.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use raftmap::backup;

use super::output;
use super::stderr::Live;
use crate::cli::args::size;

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
    doing: impl Fn() -> String,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let done = during(tokio::task::spawn_blocking(work), async || doing()).await;
    done.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

/// The latest progress that the library has reported of a backup, a check or a restore.
#[derive(Clone, Default)]
pub(in crate::cli) struct Steps(Arc<Mutex<Option<backup::Progress>>>);

impl Steps {
    /// The function for the library to call.
    pub(in crate::cli) fn reporter(&self) -> impl Fn(backup::Progress) + Send + Sync + use<> {
        let latest = self.0.clone();
        move |progress| *latest.lock().unwrap_or_else(PoisonError::into_inner) = Some(progress)
    }

    /// The current step, or `at_first` before there is one.
    pub(in crate::cli) fn words(&self, at_first: &str) -> String {
        let latest = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        latest.map_or(at_first.into(), |it| amount(&it.step.to_string(), it.done_bytes, it.total_bytes))
    }

    /// Like [`blocking`], for work that reports its steps here.
    pub(in crate::cli) async fn blocking<T: Send + 'static>(
        &self,
        at_first: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        blocking(|| self.words(at_first), work).await
    }
}

/// An activity with its bytes.
pub(in crate::cli) fn amount(doing: &str, done: u64, total: Option<u64>) -> String {
    let of = total.map(|total| format!(" of {}", size::show(total))).unwrap_or_default();
    format!("{doing}: {}{of}", size::show(done))
}

async fn tell(doing: impl AsyncFn() -> String) -> Infallible {
    let mut progress = Progress::new(Live::new());
    loop {
        tokio::time::sleep(INTERVAL).await;
        let words = doing().await;
        progress.tell(|| words);
    }
}
