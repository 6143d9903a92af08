//! Non-blocking stderr, so that a node keeps running when its log is no longer read.
//!
//! Output is queued, and a thread writes it line by line. Lines that do not fit in the queue or cannot be written are dropped and
//! counted. The count is reported once writing resumes. Messages and log events are made [`printable`] here.

use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use raftmap::printable;

use super::output::Patient;
use super::wording::in_flags;

/// Capacity of the queue in bytes.
const WAITING_MAX: usize = 1 << 20;
/// How long to wait for the queue to drain before the process exits or prints its result.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(200);

/// The log target of the command's own messages in JSON. `RAFTMAP_LOG` does not filter it.
pub(crate) const NOTES: &str = "raftmap::note";

static QUEUE: Queue = Queue::new();
static IS_JSON: AtomicBool = AtomicBool::new(false);

/// Sends the command's own messages through the log from now on, which must write JSON.
pub(crate) fn use_json() {
    IS_JSON.store(true, Ordering::Relaxed);
}

/// Queues a message of the command itself, as opposed to one of the library's log.
pub(crate) fn message(text: &str, is_error: bool) {
    let text = &*in_flags(text);
    let bare = text.strip_prefix("raftmap: ").unwrap_or(text);
    match (IS_JSON.load(Ordering::Relaxed), is_error) {
        (false, _) => say(format!("{}\n", printable::text(text)).as_bytes()),
        (true, false) => tracing::info!(target: NOTES, "{bare}"),
        (true, true) => tracing::error!(target: NOTES, "{bare}"),
    }
}

/// Prints a refusal of the command line, before anything is queued.
pub(crate) fn usage(text: &str) {
    // A failure cannot be reported anywhere.
    let _gone = Patient(io::stderr()).write_all(printable::text(text).as_bytes());
}

/// Queues whole lines, each with its newline, as they are: never a user's text.
pub(crate) fn say(lines: &[u8]) {
    static WRITES: OnceLock<bool> = OnceLock::new();
    let thread = || std::thread::Builder::new().name("raftmap-stderr".into());
    if *WRITES.get_or_init(|| thread().spawn(|| QUEUE.serve(io::stderr())).is_ok()) {
        QUEUE.say(lines);
    } else {
        // The writer thread could not be spawned, so write directly and block. A failure cannot be reported anywhere.
        let _gone = io::stderr().write_all(lines);
    }
}

/// Waits until the queue is written, for at most [`FLUSH_TIMEOUT`].
pub(crate) fn flush() {
    QUEUE.flush(FLUSH_TIMEOUT);
}

/// The number of lines that were dropped so far.
pub(crate) fn dropped() -> usize {
    QUEUE.lock().dropped
}

/// Sends panic messages through the queue too: other threads may be waiting for the panicking thread, so it must not block.
pub(crate) fn take_panics() {
    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        let trace = std::backtrace::Backtrace::capture();
        let trace = if trace.status() == std::backtrace::BacktraceStatus::Captured {
            trace.to_string()
        } else {
            String::new()
        };
        message(format!("thread '{}' {panic}\n{trace}", thread.name().unwrap_or("?")).trim_end(), true);
        flush();
    }));
}

/// A [`Write`] adapter for [`say`], for the log. Each write is a whole event, and becomes one line.
pub(crate) struct Lines;

impl Write for Lines {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        say(log_line(&String::from_utf8_lossy(lines)).as_bytes());
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A line feed within an event is escaped: what follows it would pass for another event.
fn log_line(event: &str) -> String {
    format!("{}\n", printable::inline(&in_flags(event.strip_suffix('\n').unwrap_or(event))))
}

struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    /// At most [`WAITING_MAX`].
    waiting: Vec<u8>,
    /// Lines dropped since the last that was written.
    lost: usize,
    /// Lines dropped since the start, for lack of room.
    dropped: usize,
    writing: bool,
}

impl Queue {
    const fn new() -> Self {
        let state = State { waiting: Vec::new(), lost: 0, dropped: 0, writing: false };
        Self { state: Mutex::new(state), changed: Condvar::new() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn say(&self, lines: &[u8]) {
        let mut state = self.lock();
        if state.waiting.len() + lines.len() <= WAITING_MAX {
            state.waiting.extend_from_slice(lines);
        } else {
            state.lost += count(lines);
            state.dropped += count(lines);
        }
        self.changed.notify_all();
    }

    fn flush(&self, within: Duration) {
        let busy = |state: &mut State| state.writing || !state.waiting.is_empty();
        drop(self.changed.wait_timeout_while(self.lock(), within, busy));
    }

    /// The writer thread's loop. Never returns.
    fn serve(&self, out: impl Write) {
        let mut out = Patient(out);
        loop {
            let (lines, lost) = self.next();
            let mut failed = 0;
            // One write per line: other processes may write to the same file.
            for line in lines.split_inclusive(|byte| *byte == b'\n') {
                failed += usize::from(out.write_all(line).is_err());
            }
            if lost > 0 {
                let words =
                    format!("{lost} lines were dropped here: standard error was not read fast enough");
                let words = match IS_JSON.load(Ordering::Relaxed) {
                    true => format!(
                        "{}\n",
                        serde_json::json!({ "level": "WARN", "message": words, "target": NOTES })
                    ),
                    false => format!("raftmap: {words}\n"),
                };
                failed += if out.write_all(words.as_bytes()).is_err() { lost } else { 0 };
            }
            let mut state = self.lock();
            state.writing = false;
            state.lost += failed;
            self.changed.notify_all();
        }
    }

    /// Waits for something to write.
    fn next(&self) -> (Vec<u8>, usize) {
        let idle = |state: &mut State| state.waiting.is_empty();
        let waited = self.changed.wait_while(self.lock(), idle);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner);
        state.writing = true;
        (std::mem::take(&mut state.waiting), std::mem::take(&mut state.lost))
    }
}

fn count(lines: &[u8]) -> usize {
    lines.iter().filter(|byte| **byte == b'\n').count()
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// Takes a write only when it is let.
    struct Slow {
        let_go: mpsc::Receiver<()>,
        written: mpsc::Sender<String>,
    }

    impl Write for Slow {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.let_go.recv().map_err(io::Error::other)?;
            self.written.send(String::from_utf8_lossy(bytes).into_owned()).map_err(io::Error::other)?;
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_log_event_is_one_printable_line() {
        assert_eq!(log_line("WARN dir=a\nERROR \u{202e}\n"), "WARN dir=a\\u000aERROR \\u202e\n");
    }

    #[test]
    fn what_nobody_reads_is_dropped_and_counted() {
        static STUCK: Queue = Queue::new();
        let (go, let_go) = mpsc::channel();
        let (written, lines) = mpsc::channel();
        std::thread::spawn(|| STUCK.serve(Slow { let_go, written }));
        STUCK.say(b"first\n");
        while !STUCK.lock().writing {
            std::thread::yield_now();
        }
        let line = [[b'x'; 1_023].as_slice(), b"\n"].concat();
        for _ in 0..WAITING_MAX / line.len() + 7 {
            STUCK.say(&line);
        }
        assert_eq!(STUCK.lock().waiting.len(), WAITING_MAX);
        assert_eq!(STUCK.lock().lost, 7);
        assert_eq!(STUCK.lock().dropped, 7);
        STUCK.flush(Duration::from_millis(1));

        let all = 1 + WAITING_MAX / line.len() + 1;
        (0..all).for_each(|_| go.send(()).expect("it writes"));
        let said: Vec<String> = lines.iter().take(all).collect();
        assert_eq!(said[0], "first\n");
        assert!(said[all - 1].contains("7 lines were dropped"), "{}", said[all - 1]);
        STUCK.flush(Duration::from_secs(60));
        assert!(!STUCK.lock().writing);
    }
}
