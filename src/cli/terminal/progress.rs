//! Progress of slow commands on stderr: one line updated in place on a terminal, otherwise a new line every ten seconds.

use std::convert::Infallible;
use std::io::{self, IsTerminal};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use raftmap::{backup, printable};
use rustix::termios::tcgetwinsize;

use super::{output, stderr};
use crate::cli::args::size;

/// Delay before the first report, and the update interval on a terminal.
const PROGRESS_UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between reports when stderr is not a terminal.
const NON_TERMINAL_PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum width of the status line.
const STATUS_LINE_WIDTH_MAX: u16 = 79;
const PROGRESS_BAR_WIDTH: usize = 20;

/// The one line on a terminal that is updated in place. It shows nothing if stderr is not a terminal.
#[derive(Clone, Copy, Debug)]
pub(in crate::cli) struct StatusLine {
    pub(in crate::cli) is_enabled: bool,
}

impl StatusLine {
    pub(in crate::cli) fn new() -> Self {
        Self { is_enabled: io::stderr().is_terminal() }
    }

    /// Like [`Self::new`], but also disabled if stdout is a terminal, because results are printed there meanwhile.
    pub(in crate::cli) fn unless_stdout_is_terminal() -> Self {
        Self { is_enabled: io::stderr().is_terminal() && !io::stdout().is_terminal() }
    }

    /// Replaces the text, cut to the terminal's width: a line that wrapped could not be erased.
    pub(in crate::cli) fn show(self, text: &str) {
        if self.is_enabled {
            let columns = tcgetwinsize(io::stderr()).map_or(0, |size| size.ws_col);
            let width = if columns == 0 {
                STATUS_LINE_WIDTH_MAX
            } else {
                (columns - 1).clamp(1, STATUS_LINE_WIDTH_MAX)
            };
            let text: String = printable::escape_to_one_line(text).chars().take(width.into()).collect();
            stderr::queue_stderr_lines(format!("\r\x1b[K{text}").as_bytes());
        }
    }

    /// Like [`Self::show`], after a bar that is filled to `done` of `total`.
    pub(in crate::cli) fn show_with_bar(self, done: u64, total: u64, text: &str) {
        let filled = (done.min(total) * PROGRESS_BAR_WIDTH as u64 / total.max(1)) as usize;
        self.show(&format!("{}{} {text}", "█".repeat(filled), "░".repeat(PROGRESS_BAR_WIDTH - filled)));
    }

    pub(in crate::cli) fn clear(self) {
        self.show("");
    }
}

/// For work that reports its own progress. Dropping it clears the progress line.
pub(in crate::cli) struct ThrottledProgressPrinter {
    status_line: StatusLine,
    begun: Instant,
    due: Duration,
}

impl ThrottledProgressPrinter {
    pub(in crate::cli) fn new(status_line: StatusLine) -> Self {
        Self { status_line, begun: Instant::now(), due: PROGRESS_UPDATE_INTERVAL }
    }

    /// Prints the current activity, if a report is due.
    pub(in crate::cli) fn report_if_due(&mut self, activity: impl FnOnce() -> String) {
        let lasted = self.begun.elapsed();
        if lasted < self.due {
            return;
        }
        let message = format!("raftmap: {} ({} s)", activity(), lasted.as_secs());
        if self.status_line.is_enabled {
            self.status_line.show(&message);
            self.due = lasted + PROGRESS_UPDATE_INTERVAL;
        } else {
            output::print_note(&message);
            self.due = lasted + NON_TERMINAL_PROGRESS_INTERVAL;
        }
    }
}

impl Drop for ThrottledProgressPrinter {
    fn drop(&mut self) {
        self.status_line.clear();
    }
}

/// Awaits `work`. After the first second, reports the activity that `activity` returns.
pub(in crate::cli) async fn show_progress_during<T>(
    work: impl Future<Output = T>,
    activity: impl AsyncFn() -> String,
) -> T {
    tokio::select! {
        done = work => done,
        never = report_progress_forever(activity) => match never {},
    }
}

/// Like [`show_progress_during`], for blocking work.
pub(in crate::cli) async fn show_progress_during_blocking<T: Send + 'static>(
    activity: impl Fn() -> String,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let done = show_progress_during(tokio::task::spawn_blocking(work), async || activity()).await;
    done.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

/// The latest progress that the library has reported of a backup, a check or a restore.
#[derive(Clone, Default)]
pub(in crate::cli) struct LatestBackupProgress(Arc<Mutex<Option<backup::Progress>>>);

impl LatestBackupProgress {
    /// The function for the library to call.
    pub(in crate::cli) fn progress_callback(&self) -> impl Fn(backup::Progress) + Send + Sync + use<> {
        let latest = self.0.clone();
        move |progress| *latest.lock().unwrap_or_else(PoisonError::into_inner) = Some(progress)
    }

    /// The current step, or `initial_text` before there is one.
    pub(in crate::cli) fn to_text(&self, initial_text: &str) -> String {
        let latest = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        latest.map_or(initial_text.into(), |it| {
            with_byte_count(&it.step.to_string(), it.done_bytes, it.total_bytes)
        })
    }

    /// Like [`show_progress_during_blocking`], for work that reports its steps here.
    pub(in crate::cli) async fn run_blocking<T: Send + 'static>(
        &self,
        initial_text: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        show_progress_during_blocking(|| self.to_text(initial_text), work).await
    }
}

/// An activity with its bytes.
pub(in crate::cli) fn with_byte_count(activity: &str, done: u64, total: Option<u64>) -> String {
    let of = total.map(|total| format!(" of {}", size::format_bytes(total))).unwrap_or_default();
    format!("{activity}: {}{of}", size::format_bytes(done))
}

async fn report_progress_forever(activity: impl AsyncFn() -> String) -> Infallible {
    let mut progress = ThrottledProgressPrinter::new(StatusLine::new());
    loop {
        tokio::time::sleep(PROGRESS_UPDATE_INTERVAL).await;
        let message = activity().await;
        progress.report_if_due(|| message);
    }
}
