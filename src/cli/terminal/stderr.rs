//! A stderr that never blocks, so that a node keeps running when no one reads its log any more.
//!
//! Output goes to a queue of bounded size, and a thread writes it from there line by line. Lines that do not fit in the
//! queue, or cannot be written, are lost. Once writing resumes, a notice gives their number.
//!
//! Two kinds of text pass through here: the command's own *messages* ([`queue_stderr_message`]), and the *events* of
//! the log ([`StderrLogWriter`]). Both may quote a user's data. So any private key in them is hidden, and the module
//! [`printable`] escapes them to a single line.

use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use raftmap::admin::printable;
use raftmap::net::identity::hide_private_keys;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::output::RetryingWriter;
use super::wording::with_flag_names;

/// The capacity of the queue in bytes.
const STDERR_QUEUE_BYTES_MAX: usize = 1 << 20;
/// How long a flush waits before it checks whether anyone still reads stderr.
const STDERR_FLUSH_INTERVAL: Duration = Duration::from_millis(200);
/// The most intervals that a flush waits, which make ten seconds.
const STDERR_FLUSH_INTERVALS_MAX: u32 = 50;

/// The log target under which the command's own messages appear in a JSON log. `RAFTMAP_LOG` does not filter this
/// target.
pub(crate) const CLI_MESSAGE_LOG_TARGET: &str = "raftmap::note";

/// The queue for this process's stderr.
static QUEUE: StderrQueue = StderrQueue::new();
/// Whether the log is in JSON, in which case everything else on stderr must be JSON too.
static IS_JSON: AtomicBool = AtomicBool::new(false);

/// Sends the command's own messages through the log from now on. Call this once a logger that writes JSON is installed.
pub(crate) fn use_json_on_stderr() {
    IS_JSON.store(true, Ordering::Relaxed);
}

/// Queues one of the command's own messages as a single line, even if `text` contains line breaks. In a JSON log,
/// `is_error` selects the level `ERROR` instead of `INFO`.
pub(crate) fn queue_stderr_message(text: &str, is_error: bool) {
    let text = hide_private_keys(text);
    let text = &*with_flag_names(&text);

    if !IS_JSON.load(Ordering::Relaxed) {
        queue_stderr_lines(format!("{}\n", printable::escape_to_one_line(text)).as_bytes());
        return;
    }

    // The event's target names the command already, so the prefix is dropped.
    let bare = text.strip_prefix("raftmap: ").unwrap_or(text);
    if is_error {
        tracing::error!(target: CLI_MESSAGE_LOG_TARGET, "{bare}");
    } else {
        tracing::info!(target: CLI_MESSAGE_LOG_TARGET, "{bare}");
    }
}

/// Prints the message for an invalid command line. Nothing has been queued at that point, so the message is written
/// directly.
pub(crate) fn print_usage_error(text: &str) {
    let text = hide_private_keys(text);

    // A failure cannot be reported anywhere.
    let _ignored = RetryingWriter(io::stderr()).write_all(printable::escape_controls(&text).as_bytes());
}

/// Queues bytes without escaping them, and starts the writer thread on first use. The caller must have escaped any text
/// that comes from a user.
pub(crate) fn queue_stderr_lines(lines: &[u8]) {
    static HAS_WRITER_THREAD: OnceLock<bool> = OnceLock::new();
    let has_writer_thread = *HAS_WRITER_THREAD.get_or_init(|| {
        let thread = std::thread::Builder::new().name("raftmap-stderr".into());
        thread.spawn(|| QUEUE.write_forever(io::stderr())).is_ok()
    });

    if has_writer_thread {
        QUEUE.queue_lines(lines);
    } else {
        // The writer thread could not be spawned, so write directly and block. A failure cannot be reported anywhere.
        let _ignored = io::stderr().write_all(lines);
    }
}

/// Waits until the queue is written, as before the process exits or prints its result. Gives up soon if no one reads stderr.
pub(crate) fn flush_stderr() {
    QUEUE.flush_while(STDERR_FLUSH_INTERVAL, stderr_takes_output);
}

/// Returns whether a write to stderr would go ahead without waiting for a reader.
fn stderr_takes_output() -> bool {
    let stderr = io::stderr();
    let mut polled = [PollFd::new(&stderr, PollFlags::OUT)];
    poll(&mut polled, Some(&Timespec::default())).is_ok() && polled[0].revents() == PollFlags::OUT
}

/// Returns the number of lines that were dropped because the queue was full, since the process started.
pub(crate) fn dropped_stderr_lines() -> usize {
    QUEUE.lock().dropped
}

/// Installs a panic hook that sends the panic's message through the queue. A panicking thread must not block on stderr,
/// because other threads may be waiting for it.
pub(crate) fn route_panics() {
    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        let trace = std::backtrace::Backtrace::capture();
        let trace = if trace.status() == std::backtrace::BacktraceStatus::Captured {
            trace.to_string()
        } else {
            String::new()
        };

        queue_stderr_message(
            format!("thread '{}' {panic}\n{trace}", thread.name().unwrap_or("?")).trim_end(),
            true,
        );
        flush_stderr();
    }));
}

/// The writer to which the logger sends its events. Each write must be a whole event, and is queued as one line.
pub(crate) struct StderrLogWriter;

impl Write for StderrLogWriter {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        queue_stderr_lines(escape_log_event(&String::from_utf8_lossy(lines)).as_bytes());
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns a log event as one printable line, with private keys hidden and with the command's flags in place of the
/// library's option names. A line feed within the event is escaped, because the text after it would pass for another
/// event.
fn escape_log_event(event: &str) -> String {
    let event = &*hide_private_keys(event);
    format!(
        "{}\n",
        printable::escape_to_one_line(&with_flag_names(event.strip_suffix('\n').unwrap_or(event)))
    )
}

/// The bounded queue between the threads that print and the thread that writes to stderr.
struct StderrQueue {
    state: Mutex<StderrQueueState>,
    /// Notified when lines are queued, and when the writer thread has finished a batch.
    changed: Condvar,
}

struct StderrQueueState {
    /// The lines that the writer thread has not taken yet, at most [`STDERR_QUEUE_BYTES_MAX`] bytes.
    waiting: Vec<u8>,
    /// The number of lines that were dropped or could not be written, and that no notice has reported yet.
    lost: usize,
    /// The total number of lines that were dropped because the queue was full.
    dropped: usize,
    /// Whether the writer thread is still writing the batch that it has taken.
    writing: bool,
}

impl StderrQueue {
    const fn new() -> Self {
        let state = StderrQueueState { waiting: Vec::new(), lost: 0, dropped: 0, writing: false };
        Self { state: Mutex::new(state), changed: Condvar::new() }
    }

    fn lock(&self) -> MutexGuard<'_, StderrQueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds `lines` to the queue, or drops all of them if they do not fit.
    fn queue_lines(&self, lines: &[u8]) {
        let mut state = self.lock();
        if state.waiting.len() + lines.len() <= STDERR_QUEUE_BYTES_MAX {
            state.waiting.extend_from_slice(lines);
        } else {
            state.lost += count_lines(lines);
            state.dropped += count_lines(lines);
        }
        self.changed.notify_all();
    }

    /// Waits until everything in the queue has been written. After each `interval`, gives up unless `takes_output`. A busy
    /// machine may leave the writer thread waiting for longer than an interval, and a command's last line is its error.
    fn flush_while(&self, interval: Duration, mut takes_output: impl FnMut() -> bool) {
        let busy = |state: &mut StderrQueueState| state.writing || !state.waiting.is_empty();
        for _ in 0..STDERR_FLUSH_INTERVALS_MAX {
            let waited = self.changed.wait_timeout_while(self.lock(), interval, busy);
            let is_written = !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out();
            if is_written || !takes_output() {
                return;
            }
        }
    }

    /// Runs the writer thread's loop, which writes the queued lines to `out`. Never returns.
    fn write_forever(&self, out: impl Write) {
        let mut out = RetryingWriter(out);
        loop {
            let (lines, lost) = self.take_lines();

            // Write each line by itself, so that it stays whole if other processes write to the same file.
            let mut unreported = 0;
            for line in lines.split_inclusive(|byte| *byte == b'\n') {
                if out.write_all(line).is_err() {
                    unreported += 1;
                }
            }

            // If the notice cannot be written either, a later notice includes its count.
            if lost > 0 {
                let written = out.write_all(lost_lines_notice(lost).as_bytes());
                if written.is_err() {
                    unreported += lost;
                }
            }

            let mut state = self.lock();
            state.writing = false;
            state.lost += unreported;
            self.changed.notify_all();
        }
    }

    /// Waits until the queue holds lines, and takes them all. Also takes the number of lost lines that must be reported
    /// after them.
    fn take_lines(&self) -> (Vec<u8>, usize) {
        let idle = |state: &mut StderrQueueState| state.waiting.is_empty();
        let waited = self.changed.wait_while(self.lock(), idle);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner);
        state.writing = true;
        (std::mem::take(&mut state.waiting), std::mem::take(&mut state.lost))
    }
}

/// Returns the line that reports `lost` lines, in the format of the log.
fn lost_lines_notice(lost: usize) -> String {
    let message = format!("{lost} lines were dropped here: standard error was not read fast enough");
    if IS_JSON.load(Ordering::Relaxed) {
        let event =
            serde_json::json!({ "level": "WARN", "message": message, "target": CLI_MESSAGE_LOG_TARGET });
        format!("{event}\n")
    } else {
        format!("raftmap: {message}\n")
    }
}

fn count_lines(lines: &[u8]) -> usize {
    lines.iter().filter(|byte| **byte == b'\n').count()
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// Blocks each write until it gets a permit.
    struct GatedWriter {
        permits: mpsc::Receiver<()>,
        written: mpsc::Sender<String>,
    }

    impl Write for GatedWriter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.permits.recv().map_err(io::Error::other)?;
            self.written.send(String::from_utf8_lossy(bytes).into_owned()).map_err(io::Error::other)?;
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_log_event_is_one_printable_line() {
        assert_eq!(escape_log_event("WARN dir=a\nERROR \u{202e}\n"), "WARN dir=a\\u000aERROR \\u202e\n");
    }

    #[test]
    fn lines_are_dropped_and_counted_while_stderr_is_blocked() {
        static STUCK: StderrQueue = StderrQueue::new();
        let (go, permits) = mpsc::channel();
        let (written, lines) = mpsc::channel();
        std::thread::spawn(|| STUCK.write_forever(GatedWriter { permits, written }));
        STUCK.queue_lines(b"first\n");
        while !STUCK.lock().writing {
            std::thread::yield_now();
        }
        let line = [[b'x'; 1_023].as_slice(), b"\n"].concat();
        for _ in 0..STDERR_QUEUE_BYTES_MAX / line.len() + 7 {
            STUCK.queue_lines(&line);
        }
        assert_eq!(STUCK.lock().waiting.len(), STDERR_QUEUE_BYTES_MAX);
        assert_eq!(STUCK.lock().lost, 7);
        assert_eq!(STUCK.lock().dropped, 7);
        STUCK.flush_while(Duration::from_millis(1), || false);

        let all = 1 + STDERR_QUEUE_BYTES_MAX / line.len() + 1;
        for _ in 0..all {
            go.send(()).expect("it writes");
        }
        let output: Vec<String> = lines.iter().take(all).collect();
        assert_eq!(output[0], "first\n");
        assert!(output[all - 1].contains("7 lines were dropped"), "{}", output[all - 1]);
        STUCK.flush_while(Duration::from_secs(60), || false);
        assert!(!STUCK.lock().writing);
    }

    #[test]
    fn a_flush_waits_for_a_late_writer_as_long_as_stderr_takes_output() {
        let queue = StderrQueue::new();
        queue.queue_lines(b"the error\n");

        let mut answers = vec![false, true, true];
        queue.flush_while(Duration::from_millis(1), || answers.pop().expect("no wait after a refusal"));
        assert!(answers.is_empty());
    }
}
