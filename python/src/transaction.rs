//! Transactions whose body is a Python function.
//!
//! `Clerk::transact` decides when a body runs again, and calls a closure for each attempt. That closure sends the attempt
//! through a channel, and waits for Python's verdict. So Python sees a loop, which serves plain and `async` bodies alike:
//!
//! 1. [`begin`] polls the transaction until it sends an attempt, and returns that [`Attempt`] with the suspended transaction
//!    in it.
//! 2. Python runs the body, and calls [`Attempt::finish`].
//! 3. That call polls the transaction again. It returns the next attempt, or `None` once the body's outcome stands.

use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use raftmap::{Condition, Error};
use tokio::sync::{mpsc, oneshot};

use crate::arguments::{Key, Seconds, Ttl, Value};
use crate::call::{Call, Length};
use crate::failure::Failure;
use crate::handle::{Handle, value_of};
use crate::queue::{Job, Queue};
use crate::runtime::Slot;

/// The number of transactions that are running in this process.
static RUNNING: AtomicUsize = AtomicUsize::new(0);

/// Returns whether the caller may be in a transaction's body. This is cheaper than asking Python.
#[inline]
pub(crate) fn is_any_running() -> bool {
    RUNNING.load(Ordering::Relaxed) > 0
}

/// Why a transaction has not committed.
enum Stop {
    /// The body has raised an exception, which Python still holds.
    Body,
    Map(Error),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Map(error)
    }
}

/// Takes the outcome of a body.
type Verdict = oneshot::Sender<Result<(), Stop>>;

/// A call of `Clerk::transact`, and the attempts that it sends. There is at most one at a time.
struct RunningTransaction {
    call: Pin<Box<dyn Future<Output = Result<(), Stop>> + Send>>,
    attempts: mpsc::UnboundedReceiver<(raftmap::Attempt, Verdict)>,
}

impl Drop for RunningTransaction {
    fn drop(&mut self) {
        RUNNING.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Begins a transaction that commits only under `condition`, and returns its first attempt.
pub(crate) async fn begin(handle: Handle, condition: Option<Condition>) -> Result<Option<Attempt>, Failure> {
    let (sender, attempts) = mpsc::unbounded_channel();
    let body = move |attempt: raftmap::Attempt| {
        if let Some(condition) = &condition {
            attempt.when(condition.clone());
        }
        let (verdict, outcome) = oneshot::channel();
        let _is_sent = sender.send((attempt, verdict));
        async { outcome.await.unwrap_or(Err(Stop::Body)) }
    };

    let clerk = handle.clerk().clone();
    let call = Box::pin(async move { clerk.transact(body).await });
    RUNNING.fetch_add(1, Ordering::Relaxed);
    next_attempt(handle, RunningTransaction { call, attempts }).await
}

/// Returns the transaction's next attempt, or `None` if it has committed or has ended with the body's exception.
async fn next_attempt(handle: Handle, mut running: RunningTransaction) -> Result<Option<Attempt>, Failure> {
    let ended = tokio::select! {
        biased;
        ended = &mut running.call => ended,
        Some((attempt, verdict)) = running.attempts.recv() => {
            return Ok(Some(Attempt { handle, open: Slot::new(OpenAttempt { attempt, verdict, running }) }));
        }
    };

    match ended {
        Ok(()) | Err(Stop::Body) => Ok(None),
        Err(Stop::Map(Error::Unmet { .. })) => {
            Err(Failure::new("LockLost", "the lock is no longer held, so nothing was written: take it again"))
        }
        Err(Stop::Map(error)) => Err(error.into()),
    }
}

/// One run of a transaction's body.
#[pyclass(frozen, module = "raftmap._native")]
pub(crate) struct Attempt {
    handle: Handle,
    open: Slot<OpenAttempt>,
}

struct OpenAttempt {
    attempt: raftmap::Attempt,
    verdict: Verdict,
    running: RunningTransaction,
}

impl Attempt {
    /// Returns the attempt, unless its body has ended.
    fn attempt(&self) -> PyResult<raftmap::Attempt> {
        let attempt = self.open.with(|open| open.as_ref().map(|open| open.attempt.clone()));
        attempt.flatten().ok_or_else(ended_error)
    }
}

fn ended_error() -> PyErr {
    PyRuntimeError::new_err("this transaction has ended: use it only inside the function that was given it")
}

#[pymethods]
impl Attempt {
    fn is_open(&self) -> bool {
        self.attempt().is_ok()
    }

    /// Returns whether the body is still running, and `handle` belongs to its map.
    fn forbids(&self, handle: &Handle) -> bool {
        self.attempt().is_ok_and(|attempt| attempt.forbids(handle.clerk()))
    }

    fn get_many(&self, keys: Vec<Key>) -> PyResult<Call> {
        let attempt = self.attempt()?;
        let keys = Vec::from_iter(keys.into_iter().map(|key| self.handle.stored(key)));
        Ok(self.handle.call(Length::Short, async move |_| {
            Ok(Vec::from_iter(attempt.get_many(keys).await?.into_iter().map(value_of)))
        }))
    }

    /// The call returns the first `limit` pairs under `prefix`, or all of them.
    fn items(&self, prefix: Key, limit: Option<usize>) -> PyResult<Call> {
        let attempt = self.attempt()?;
        Ok(self.handle.call(Length::Short, async move |handle| {
            let keys = handle.range(prefix);
            let pairs = match limit {
                Some(limit) => attempt.first(keys, limit).await?,
                None => attempt.range(keys).await?,
            };
            Ok(handle.shown_pairs(pairs))
        }))
    }

    fn set(&self, key: Key, value: Value, ttl: Option<Ttl>) -> PyResult<()> {
        match ttl {
            Some(Ttl(ttl)) => self.attempt()?.put_for(self.handle.stored(key), value.0, ttl),
            None => self.attempt()?.put(self.handle.stored(key), value.0),
        }
        Ok(())
    }

    fn replace(&self, key: Key, value: Value) -> PyResult<()> {
        self.attempt()?.replace(self.handle.stored(key), value.0);
        Ok(())
    }

    fn delete(&self, key: Key) -> PyResult<()> {
        self.attempt()?.delete(self.handle.stored(key));
        Ok(())
    }

    fn push(&self, queue: &Queue, value: Value, delay: Seconds, py: Python<'_>) -> PyResult<()> {
        let pushed = self.attempt()?.push_job_after(&*queue.queue, value.0, delay.0);
        pushed.map_err(|error| Failure::from(error).into_exception(py))
    }

    fn done(&self, job: &Job, py: Python<'_>) -> PyResult<()> {
        job.finish_in(&self.attempt()?).map_err(|failure| failure.into_exception(py))
    }

    /// Ends the attempt, whose body has returned or has raised an exception. The call returns the next attempt, if any.
    fn finish(&self, has_raised: bool) -> PyResult<Call> {
        let OpenAttempt { verdict, running, .. } = self.open.take().ok_or_else(ended_error)?;
        let _is_sent = verdict.send(if has_raised { Err(Stop::Body) } else { Ok(()) });
        Ok(self.handle.call(Length::Short, |handle| next_attempt(handle, running)))
    }

    /// Drops the whole transaction, unless this attempt has ended. Nothing is written.
    fn abandon(&self) {
        drop(self.open.take());
    }
}
