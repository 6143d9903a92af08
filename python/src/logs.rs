//! Carries the library's log to Python's `logging`.
//!
//! A thread of Rust never takes the GIL, so its records wait in a bounded queue. Each connection has a Python thread that
//! blocks in [`LogReader::next`] and logs them. A record names no map, so all readers of a process share one queue.

use std::collections::VecDeque;
use std::fmt::{Debug, Write};
use std::mem;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, PoisonError};

use pyo3::prelude::*;
use raftmap_process::fork::PerProcess;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber, span};

use crate::exit::{to_python, without_gil};
use crate::locked;

/// The most records that wait for Python. Further ones are dropped, and a warning later says how many.
const RECORDS_MAX: usize = 1_024;

/// The levels of `logging`.
const INFO: u8 = 20;
const WARNING: u8 = 30;
const ERROR: u8 = 40;

/// The queue of this process. A forked child makes its own, because a lost thread may hold the mutex of its parent's.
static QUEUE: PerProcess<Queue> = PerProcess::new();

#[derive(Default)]
struct Queue {
    records: Mutex<Records>,
    changed: Condvar,
}

#[derive(Default)]
struct Records {
    /// The level and the text of each record, oldest first.
    waiting: VecDeque<(u8, String)>,
    dropped: u64,
}

#[pyclass(frozen, module = "raftmap._native")]
pub(crate) struct LogReader {
    is_stopped: AtomicBool,
}

#[pymethods]
impl LogReader {
    #[new]
    fn new() -> Self {
        // The reader's thread is the first that a connection starts.
        raftmap_process::threads::limit_arenas();
        let _set_by_an_earlier_reader = tracing::subscriber::set_global_default(QueueWriter);
        Self { is_stopped: AtomicBool::new(false) }
    }

    /// Waits for a record, and returns its level and text. Returns `None` once the reader is stopped and no record is left.
    fn next(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let queue = QUEUE.get();
        let record = without_gil(py, || {
            let is_idle = |records: &mut Records| {
                records.waiting.is_empty() && records.dropped == 0 && !self.is_stopped.load(Ordering::Relaxed)
            };
            let woken = queue.changed.wait_while(locked(&queue.records), is_idle);
            let mut records = woken.unwrap_or_else(PoisonError::into_inner);

            match mem::take(&mut records.dropped) {
                0 => records.waiting.pop_front(),
                dropped => Some((
                    WARNING,
                    format!("{dropped} log records were dropped, because logging was too slow"),
                )),
            }
        });
        to_python(py, record)
    }

    fn stop(&self) {
        let queue = QUEUE.get();
        let _records = locked(&queue.records);
        self.is_stopped.store(true, Ordering::Relaxed);
        queue.changed.notify_all();
    }
}

/// Puts each event from the level `INFO` on into the queue. It ignores spans.
struct QueueWriter;

impl Subscriber for QueueWriter {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::INFO
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        let level = match *event.metadata().level() {
            Level::ERROR => ERROR,
            Level::WARN => WARNING,
            _ => INFO,
        };
        let mut line = Line::default();
        event.record(&mut line);

        let queue = QUEUE.get();
        let mut records = locked(&queue.records);
        if records.waiting.len() < RECORDS_MAX {
            records.waiting.push_back((level, line.message + &line.fields));
        } else {
            records.dropped += 1;
        }
        queue.changed.notify_one();
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

/// The text of an event: its message, and then each other field as ` name=value`.
#[derive(Default)]
struct Line {
    message: String,
    fields: String,
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let _cannot_fail = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
    }
}
