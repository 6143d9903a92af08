//! Shows the progress of slow commands on stderr.
//!
//! On a terminal, one *status line* is updated in place. Otherwise, as in a log file, a new line is printed every ten
//! seconds. The module has three levels:
//!
//! - [`StatusLine`] draws the status line.
//! - [`ThrottledProgressPrinter`] decides when a report is due, for a loop that reports its own progress. It shows
//!   nothing during the first second, so a quick command stays silent.
//! - [`show_progress_during`] reports periodically while a future runs.

use std::convert::Infallible;
use std::io::{self, IsTerminal};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use raftmap::admin::printable;
use raftmap::backup;
use rustix::termios::tcgetwinsize;

use super::{output, stderr};
use crate::cli::args::size;

/// The delay before the first report, and the interval between updates on a terminal.
const PROGRESS_UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between reports when stderr is not a terminal.
const NON_TERMINAL_PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum width of the status line in characters, which is also used if the terminal's width is unknown.
const STATUS_LINE_WIDTH_MAX: u16 = 79;
/// The width of a progress bar in characters.
const PROGRESS_BAR_WIDTH: usize = 20;

/// The one line on a terminal that is updated in place. It shows nothing if stderr is not a terminal.
#[derive(Clone, Copy, Debug)]
pub(in crate::cli) struct StatusLine {
    /// Whether the line is drawn. If not, all methods do nothing.
    pub(in crate::cli) is_enabled: bool,
}

impl StatusLine {
    /// Returns a status line that is enabled if stderr is a terminal.
    pub(in crate::cli) fn new() -> Self {
        Self { is_enabled: io::stderr().is_terminal() }
    }

    /// Returns a status line for a command that prints results while it works. The line is disabled if stdout is a
    /// terminal too, because the results would mix with it.
    pub(in crate::cli) fn unless_stdout_is_terminal() -> Self {
        Self { is_enabled: io::stderr().is_terminal() && !io::stdout().is_terminal() }
    }

    /// Replaces the line's text. The text is cut to the terminal's width, because a line that has wrapped cannot be
    /// erased.
    pub(in crate::cli) fn show(self, text: &str) {
        if !self.is_enabled {
            return;
        }

        // Leave the last column free, because some terminals wrap as soon as it is written.
        let columns = tcgetwinsize(io::stderr()).map_or(0, |size| size.ws_col);
        let width =
            if columns == 0 { STATUS_LINE_WIDTH_MAX } else { (columns - 1).clamp(1, STATUS_LINE_WIDTH_MAX) };
        let text: String = printable::escape_to_one_line(text).chars().take(width.into()).collect();

        // Return to the first column, and erase the old text.
        stderr::queue_stderr_lines(format!("\r\x1b[K{text}").as_bytes());
    }

    /// Replaces the line's text by a bar that is filled to the fraction `done / total`, followed by `text`.
    pub(in crate::cli) fn show_with_bar(self, done: u64, total: u64, text: &str) {
        let filled = (done.min(total) * PROGRESS_BAR_WIDTH as u64 / total.max(1)) as usize;
        self.show(&format!("{}{} {text}", "█".repeat(filled), "░".repeat(PROGRESS_BAR_WIDTH - filled)));
    }

    pub(in crate::cli) fn clear(self) {
        self.show("");
    }
}

/// Prints progress reports at a limited rate, for work that reports its own progress. Dropping the printer clears the
/// status line.
pub(in crate::cli) struct ThrottledProgressPrinter {
    status_line: StatusLine,
    /// When the work began.
    begun: Instant,
    /// The time since `begun` at which the next report is due.
    due: Duration,
}

impl ThrottledProgressPrinter {
    pub(in crate::cli) fn new(status_line: StatusLine) -> Self {
        Self { status_line, begun: Instant::now(), due: PROGRESS_UPDATE_INTERVAL }
    }

    /// Prints the text that `activity` returns, with the elapsed time, if a report is due.
    pub(in crate::cli) fn report_if_due(&mut self, activity: impl FnOnce() -> String) {
        let elapsed = self.begun.elapsed();
        if elapsed < self.due {
            return;
        }

        let message = format!("raftmap: {} ({} s)", activity(), elapsed.as_secs());
        if self.status_line.is_enabled {
            self.status_line.show(&message);
            self.due = elapsed + PROGRESS_UPDATE_INTERVAL;
        } else {
            output::print_note(&message);
            self.due = elapsed + NON_TERMINAL_PROGRESS_INTERVAL;
        }
    }
}

impl Drop for ThrottledProgressPrinter {
    fn drop(&mut self) {
        self.status_line.clear();
    }
}

/// Awaits `work` and returns its result. From the first second on, periodically reports the text that `activity`
/// returns.
pub(in crate::cli) async fn show_progress_during<T>(
    work: impl Future<Output = T>,
    activity: impl AsyncFn() -> String,
) -> T {
    tokio::select! {
        done = work => done,
        never = report_progress_forever(activity) => match never {},
    }
}

/// Runs `work` on a blocking thread and returns its result, reporting as [`show_progress_during`] does. A panic in
/// `work` is passed on to the caller.
pub(in crate::cli) async fn show_progress_during_blocking<T: Send + 'static>(
    activity: impl Fn() -> String,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let done = show_progress_during(tokio::task::spawn_blocking(work), async || activity()).await;
    done.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

/// The latest progress of a backup, a check or a restore. The library stores it through a callback, and the progress
/// reports read it. Clones share the value.
#[derive(Clone, Default)]
pub(in crate::cli) struct LatestBackupProgress(Arc<Mutex<Option<backup::Progress>>>);

impl LatestBackupProgress {
    /// Returns the callback to which the library reports its progress.
    pub(in crate::cli) fn progress_callback(&self) -> impl Fn(backup::Progress) + Send + Sync + use<> {
        let latest = self.0.clone();
        move |progress| *latest.lock().unwrap_or_else(PoisonError::into_inner) = Some(progress)
    }

    /// Describes the current step and its bytes. Returns `initial_text` if no step has been reported yet.
    pub(in crate::cli) fn to_text(&self, initial_text: &str) -> String {
        let latest = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match latest {
            Some(progress) => {
                with_byte_count(&progress.step.to_string(), progress.done_bytes, progress.total_bytes)
            }
            None => initial_text.into(),
        }
    }

    /// Forgets any earlier progress, runs `work` on a blocking thread, and shows the steps that it reports to this
    /// value's callback. `initial_text` is shown until the first step.
    pub(in crate::cli) async fn run_blocking<T: Send + 'static>(
        &self,
        initial_text: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        show_progress_during_blocking(|| self.to_text(initial_text), work).await
    }
}

/// Formats an activity with the bytes done and, if known, the total, as in `writing the backup: 1MiB of 3GiB`.
pub(in crate::cli) fn with_byte_count(activity: &str, done: u64, total: Option<u64>) -> String {
    let of = total.map(|total| format!(" of {}", size::format_bytes(total))).unwrap_or_default();
    format!("{activity}: {}{of}", size::format_bytes(done))
}

/// Reports the text that `activity` returns whenever a report is due. Dropping the future clears the status line.
async fn report_progress_forever(activity: impl AsyncFn() -> String) -> Infallible {
    let mut progress = ThrottledProgressPrinter::new(StatusLine::new());
    loop {
        tokio::time::sleep(PROGRESS_UPDATE_INTERVAL).await;
        let message = activity().await;
        progress.report_if_due(|| message);
    }
}
