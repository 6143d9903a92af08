//! A future in Python's hands, and the two ways to wait for it.
//!
//! - **Blocking:** [`block_on`] polls once with the GIL, so a read in the host costs no thread switch. A guest releases the
//!   GIL within that poll, to wait a moment for its response. Otherwise it releases the GIL afterwards and sleeps, and looks for
//!   signals in between. A client of a cluster sends its request and receives the response in that wait ([`caller_io`]).
//! - **asyncio:** the event loop calls [`Call::poll`] whenever its [`Wakeups`] have the call's token.
//!
//! An interrupt or a cancellation drops the future. A write is then applied once or not at all.

use std::io::{Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::{Duration, Instant};

use pyo3::prelude::*;
use raftmap::{Error, allow_short_wait};
use raftmap_process::fork::ForkGuarded;
use raftmap_process::held::HeldTasks;
use raftmap_process::{caller_io, wait};

use crate::exit::{to_python, without_gil};
use crate::failure::Failure;
use crate::locked;
use crate::runtime::{Runtime, SLOW_CALL, Slot};

/// How long a blocking call sleeps before it lets Python handle signals, such as Ctrl-C.
const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Turns the result of a call into a Python object, once the GIL is held.
type Conversion = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;
type CallFuture = Pin<Box<dyn Future<Output = Result<Conversion, Failure>> + Send>>;

/// How long a call usually takes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Length {
    /// A few round trips. A long wait deserves a warning.
    Short,
    /// Any time, as the wait for a lock does.
    Long,
}

/// An operation that has not ended. Nothing happens before the first wait or poll.
#[pyclass(frozen, module = "raftmap._native")]
pub(crate) struct Call {
    future: Slot<CallFuture>,
    runtime: Arc<Runtime>,
    length: Length,
    created: Instant,
}

impl Call {
    pub(crate) fn new<T: for<'py> IntoPyObject<'py> + Send + 'static>(
        runtime: &Arc<Runtime>,
        length: Length,
        work: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Self {
        let future: CallFuture = Box::pin(async {
            let result = work.await?;
            Ok(Box::new(|py: Python<'_>| to_python(py, result)) as Conversion)
        });
        Self { future: Slot::new(future), runtime: runtime.clone(), length, created: Instant::now() }
    }

    /// Takes the future for a wait or a poll. Fails for a call on a watch or a transaction that a fork has inherited.
    fn take_future(&self, py: Python<'_>) -> PyResult<CallFuture> {
        match self.future.take() {
            Some(future) if !self.runtime.is_forked() => Ok(future),
            Some(_) | None => Err(Failure::from(Error::Forked).into_exception(py)),
        }
    }
}

#[pymethods]
impl Call {
    /// Blocks until the call ends, and returns its result.
    fn wait(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        block_on(py, &self.runtime, self.length, HeldTasks::default(), self.take_future(py)?.as_mut())?(py)
    }

    /// Returns the call's result in a tuple if the call has ended. Otherwise returns `None`, and `wakeups` gets `token` when
    /// the next poll is due.
    fn poll(&self, py: Python<'_>, wakeups: &Wakeups, token: u64) -> PyResult<Option<Py<PyAny>>> {
        let mut future = self.take_future(py)?;
        let waker = Waker::from(Arc::new(LoopWaker { queue: Arc::clone(&wakeups.queue), token }));

        let Some(ended) = poll_once(&self.runtime, future.as_mut(), &waker) else {
            self.future.with(|place| *place = Some(future));
            return Ok(None);
        };
        let convert = ended.map_err(|failure| failure.after(self.created.elapsed()).into_exception(py))?;
        to_python(py, (convert(py)?,)).map(Some)
    }

    /// Drops the future, if the call has not ended.
    fn cancel(&self) {
        drop(self.future.take());
    }

    /// Reports that the call has waited for [`SLOW_CALL`].
    fn note_slow(&self) {
        if self.length == Length::Short {
            self.runtime.warn_of_slow_call();
        }
    }
}

/// Polls `future`, and returns its output if it is ready.
fn poll_once<F: Future + ?Sized>(runtime: &Runtime, future: Pin<&mut F>, waker: &Waker) -> Option<F::Output> {
    let _context = runtime.enter();
    match future.poll(&mut Context::from_waker(waker)) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}

/// Runs the first `poll` of a blocking call, with the GIL. A guest may wait in it for its response, without the GIL.
/// So `poll` must start no request while it holds a lock for which another thread may wait with the GIL.
///
/// Adds the tasks that `poll` wakes to `held`, for the wait that follows.
pub(crate) fn poll_first<T>(held: &mut HeldTasks, poll: impl FnOnce() -> T) -> T {
    held.collect(|| allow_short_wait(|wait| Python::attach(|py| without_gil(py, wait)), poll))
}

/// Blocks until `future` is ready, or until a signal handler raises an exception. `held` has the tasks that an earlier
/// poll has woken.
pub(crate) fn block_on<T: Send, F: Future<Output = Result<T, Failure>> + Send + ?Sized>(
    py: Python<'_>,
    runtime: &Runtime,
    length: Length,
    mut held: HeldTasks,
    mut future: Pin<&mut F>,
) -> PyResult<T> {
    if has_lost_thread_locals() {
        drop(held);
        return without_gil(py, || block_on_new_thread(runtime, future))
            .map_err(|failure| failure.into_exception(py));
    }

    if let Some(ended) = poll_first(&mut held, || poll_once(runtime, future.as_mut(), Waker::noop())) {
        return ended.map_err(|failure| failure.after(Duration::ZERO).into_exception(py));
    }

    let began = Instant::now();
    let mut may_warn = length == Length::Short;
    loop {
        let wait_briefly = || {
            let _context = runtime.enter();
            caller_io::block_on_for(SIGNAL_CHECK_INTERVAL, std::mem::take(&mut held), future.as_mut())
        };
        if let Some(ended) = without_gil(py, wait_briefly) {
            return ended.map_err(|failure| failure.after(began.elapsed()).into_exception(py));
        }

        // A signal handler may also fork, and the child then returns here.
        py.check_signals()?;
        if runtime.is_forked() {
            return Err(Failure::from(Error::Forked).into_exception(py));
        }

        if may_warn && began.elapsed() >= SLOW_CALL {
            may_warn = false;
            runtime.warn_of_slow_call();
        }
    }
}

/// Returns whether this thread can no longer poll. uWSGI ends Python from an exit handler of C, and those run after the
/// thread's locals have been dropped.
fn has_lost_thread_locals() -> bool {
    tokio::runtime::Handle::try_current().is_err_and(|error| error.is_thread_local_destroyed())
}

/// Has another thread poll `future` to its end.
#[cold]
fn block_on_new_thread<T: Send, F: Future<Output = Result<T, Failure>> + Send + ?Sized>(
    runtime: &Runtime,
    future: Pin<&mut F>,
) -> Result<T, Failure> {
    let run = move || {
        let _context = runtime.enter();
        wait::block_on(future)
    };
    thread::scope(|scope| {
        let poller = thread::Builder::new().name("raftmap-exit".into()).spawn_scoped(scope, run)?;
        poller.join().unwrap_or_else(|_| Err(Error::Stopped.into()))
    })
}

/// The tokens of the calls that one event loop should poll again. The loop watches [`Self::fileno`].
#[pyclass(frozen, module = "raftmap._native")]
pub(crate) struct Wakeups {
    /// A child may have closed its parent's sockets and reused their numbers, so it must never close them.
    queue: ForkGuarded<Arc<WakeupQueue>>,
}

/// The socket holds one byte exactly while there are tokens.
struct WakeupQueue {
    tokens: Mutex<Vec<u64>>,
    reader: UnixStream,
    writer: UnixStream,
}

#[pymethods]
impl Wakeups {
    #[new]
    fn new() -> PyResult<Self> {
        let (reader, writer) = UnixStream::pair()?;
        Ok(Self {
            queue: ForkGuarded::new(Arc::new(WakeupQueue { tokens: Mutex::default(), reader, writer })),
        })
    }

    /// Returns `False` in a forked child, which needs a queue of its own.
    fn __bool__(&self) -> bool {
        !self.queue.is_forked()
    }

    /// Returns a descriptor that is readable while there are tokens.
    fn fileno(&self) -> RawFd {
        self.queue.reader.as_raw_fd()
    }

    /// Removes and returns all tokens.
    fn take(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let mut taken = Vec::new();
        if !self.queue.is_forked() {
            let mut tokens = locked(&self.queue.tokens);
            if !tokens.is_empty() {
                (&self.queue.reader).read_exact(&mut [0])?;
            }
            taken = std::mem::take(&mut tokens);
        }
        to_python(py, taken)
    }
}

/// Wakes an event loop for one call.
struct LoopWaker {
    queue: Arc<WakeupQueue>,
    token: u64,
}

impl Wake for LoopWaker {
    fn wake(self: Arc<Self>) {
        let mut tokens = locked(&self.queue.tokens);
        if tokens.is_empty() && (&self.queue.writer).write_all(&[0]).is_err() {
            // The program has closed the socket, so no loop listens any more.
            return;
        }
        tokens.push(self.token);
    }
}
