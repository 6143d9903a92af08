//! Non-blocking stderr, so that a node keeps running when its log is no longer read.
//!
//! Output is queued, and a thread writes it line by line. Lines that do not fit in the queue or cannot be written are dropped and
//! counted. The count is reported once writing resumes. Messages and log events are made [`printable`] here, and lose any
//! private key that they quote.

use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use raftmap::net::identity::hide_private_keys;
use raftmap::printable;

use super::output::RetryingWriter;
use super::wording::with_flag_names;

/// Capacity of the queue in bytes.
const STDERR_QUEUE_BYTES_MAX: usize = 1 << 20;
/// How long to wait for the queue to drain before the process exits or prints its result.
const STDERR_FLUSH_TIMEOUT: Duration = Duration::from_millis(200);

/// The log target of the command's own messages in JSON. `RAFTMAP_LOG` does not filter it.
pub(crate) const CLI_MESSAGE_LOG_TARGET: &str = "raftmap::note";

static QUEUE: StderrQueue = StderrQueue::new();
static IS_JSON: AtomicBool = AtomicBool::new(false);

/// Sends the command's own messages through the log from now on, which must write JSON.
pub(crate) fn use_json_on_stderr() {
    IS_JSON.store(true, Ordering::Relaxed);
}

/// Queues a message of the command itself, as opposed to one of the library's log. It is one line, whatever a key in it holds.
pub(crate) fn queue_stderr_message(text: &str, is_error: bool) {
    let text = hide_private_keys(text);
    let text = &*with_flag_names(&text);
    let bare = text.strip_prefix("raftmap: ").unwrap_or(text);
    match (IS_JSON.load(Ordering::Relaxed), is_error) {
        (false, _) => queue_stderr_lines(format!("{}\n", printable::escape_to_one_line(text)).as_bytes()),
        (true, false) => tracing::info!(target: CLI_MESSAGE_LOG_TARGET, "{bare}"),
        (true, true) => tracing::error!(target: CLI_MESSAGE_LOG_TARGET, "{bare}"),
    }
}

/// Prints a refusal of the command line, before anything is queued.
pub(crate) fn print_usage_error(text: &str) {
    let text = hide_private_keys(text);

    // A failure cannot be reported anywhere.
    let _gone = RetryingWriter(io::stderr()).write_all(printable::escape_controls(&text).as_bytes());
}

/// Queues whole lines, each with its newline, as they are: never a user's text.
pub(crate) fn queue_stderr_lines(lines: &[u8]) {
    static HAS_WRITER_THREAD: OnceLock<bool> = OnceLock::new();
    let thread = || std::thread::Builder::new().name("raftmap-stderr".into());
    if *HAS_WRITER_THREAD.get_or_init(|| thread().spawn(|| QUEUE.write_forever(io::stderr())).is_ok()) {
        QUEUE.queue_lines(lines);
    } else {
        // The writer thread could not be spawned, so write directly and block. A failure cannot be reported anywhere.
        let _gone = io::stderr().write_all(lines);
    }
}

/// Waits until the queue is written, for at most [`STDERR_FLUSH_TIMEOUT`].
pub(crate) fn flush_stderr() {
    QUEUE.flush(STDERR_FLUSH_TIMEOUT);
}

/// The number of lines that were dropped so far.
pub(crate) fn dropped_stderr_lines() -> usize {
    QUEUE.lock().dropped
}

/// Sends panic messages through the queue too: other threads may be waiting for the panicking thread, so it must not block.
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

/// A [`Write`] adapter for [`queue_stderr_lines`], for the log. Each write is a whole event, and becomes one line.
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

/// A line feed within an event is escaped: what follows it would pass for another event.
fn escape_log_event(event: &str) -> String {
    let event = &*hide_private_keys(event);
    format!(
        "{}\n",
        printable::escape_to_one_line(&with_flag_names(event.strip_suffix('\n').unwrap_or(event)))
    )
}

struct StderrQueue {
    state: Mutex<StderrQueueState>,
    changed: Condvar,
}

struct StderrQueueState {
    /// At most [`STDERR_QUEUE_BYTES_MAX`].
    waiting: Vec<u8>,
    /// Lines dropped since the last that was written.
    lost: usize,
    /// Lines dropped since the start, for lack of room.
    dropped: usize,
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

    fn flush(&self, within: Duration) {
        let busy = |state: &mut StderrQueueState| state.writing || !state.waiting.is_empty();
        drop(self.changed.wait_timeout_while(self.lock(), within, busy));
    }

    /// The writer thread's loop. Never returns.
    fn write_forever(&self, out: impl Write) {
        let mut out = RetryingWriter(out);
        loop {
            let (lines, lost) = self.take_lines();
            let mut failed = 0;
            // One write per line: other processes may write to the same file.
            for line in lines.split_inclusive(|byte| *byte == b'\n') {
                failed += usize::from(out.write_all(line).is_err());
            }
            if lost > 0 {
                let message =
                    format!("{lost} lines were dropped here: standard error was not read fast enough");
                let message = match IS_JSON.load(Ordering::Relaxed) {
                    true => format!(
                        "{}\n",
                        serde_json::json!({ "level": "WARN", "message": message, "target": CLI_MESSAGE_LOG_TARGET })
                    ),
                    false => format!("raftmap: {message}\n"),
                };
                failed += if out.write_all(message.as_bytes()).is_err() { lost } else { 0 };
            }
            let mut state = self.lock();
            state.writing = false;
            state.lost += failed;
            self.changed.notify_all();
        }
    }

    /// Waits for something to write.
    fn take_lines(&self) -> (Vec<u8>, usize) {
        let idle = |state: &mut StderrQueueState| state.waiting.is_empty();
        let waited = self.changed.wait_while(self.lock(), idle);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner);
        state.writing = true;
        (std::mem::take(&mut state.waiting), std::mem::take(&mut state.lost))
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
        STUCK.flush(Duration::from_millis(1));

        let all = 1 + STDERR_QUEUE_BYTES_MAX / line.len() + 1;
        for _ in 0..all {
            go.send(()).expect("it writes");
        }
        let output: Vec<String> = lines.iter().take(all).collect();
        assert_eq!(output[0], "first\n");
        assert!(output[all - 1].contains("7 lines were dropped"), "{}", output[all - 1]);
        STUCK.flush(Duration::from_secs(60));
        assert!(!STUCK.lock().writing);
    }
}
