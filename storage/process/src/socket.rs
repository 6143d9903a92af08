//! Sockets that work on any runtime: on the program's with tokio's I/O driver, and on the library's own without it.

use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::task::{Context, Poll, Wake, Waker, ready};

use mio::Token;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::Handle;

use crate::fork::Origin;
use crate::reactor::{Close, MAY_RUN_WOKEN_TASK, Reactor, SocketReadiness, is_would_block};
use crate::{ParentOnly, lock, runtime};

/// After this many calls in a row that have not had to wait, a task lets the others run. So one busy socket starves no other.
const CALLS_PER_TURN: u32 = 32;

/// A socket whose calls do not block, and for which a task can wait.
#[derive(Debug)]
pub struct AsyncSocket<T: Send + Sync> {
    /// `None` only during the drop.
    watcher: Option<Watcher>,
    socket: Arc<Closable<T>>,
    /// The calls of [`Self::read`] and [`Self::write`] since the last wait.
    calls_in_a_row: AtomicU32,
    origin: Origin,
}

/// `None` once the socket is closed.
#[derive(Debug)]
struct Closable<T>(RwLock<Option<ParentOnly<T>>>);

impl<T: Send + Sync> Close for Closable<T> {
    fn close(&self) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

/// What tells when a socket is ready.
#[derive(Debug)]
enum Watcher {
    Tokio(AsyncFd<RawFd>),
    Own { reactor: Arc<Reactor>, token: Token, readiness: Arc<SocketReadiness> },
}

#[allow(deprecated, reason = "its successor is unsafe, and only in the newest releases of tokio")]
fn register_with_tokio(descriptor: RawFd) -> io::Result<AsyncFd<RawFd>> {
    AsyncFd::new(descriptor)
}

/// Checks that the current runtime can wait for `socket`.
///
/// # Errors
/// The runtime is shutting down.
///
/// # Panics
/// Outside a runtime, and in one of the program's that has no I/O driver.
pub fn check_runtime_can_watch(socket: &impl AsRawFd) -> io::Result<()> {
    match runtime::current_reactor() {
        Some(_) => Ok(()),
        None => register_with_tokio(socket.as_raw_fd()).map(drop),
    }
}

impl<T: AsRawFd + Send + Sync + 'static> AsyncSocket<T> {
    /// Registers `socket`, which must be in non-blocking mode, with the current runtime.
    ///
    /// # Errors
    /// The process is out of descriptors or threads, or the runtime has ended.
    ///
    /// # Panics
    /// As [`check_runtime_can_watch`].
    pub fn new(socket: ParentOnly<T>) -> io::Result<Self> {
        let descriptor = socket.get()?.as_raw_fd();
        let socket = Arc::new(Closable(RwLock::new(Some(socket))));
        let watcher = match runtime::current_reactor() {
            Some(reactor) => {
                let closable: Arc<dyn Close> = socket.clone();
                let (token, readiness) = reactor.register(descriptor, Arc::downgrade(&closable))?;
                Watcher::Own { reactor, token, readiness }
            }
            None => Watcher::Tokio(register_with_tokio(descriptor)?),
        };
        Ok(Self {
            watcher: Some(watcher),
            socket,
            calls_in_a_row: AtomicU32::new(0),
            origin: Origin::current(),
        })
    }
}

impl<T: Send + Sync> AsyncSocket<T> {
    /// Makes a call on the socket at once, whether or not the socket is ready.
    ///
    /// # Errors
    /// That of `call`. [`io::ErrorKind::NotConnected`]: the end of its runtime has closed the socket.
    pub fn with<R>(&self, call: impl FnOnce(&T) -> io::Result<R>) -> io::Result<R> {
        self.origin.check_is_current()?;
        let socket = self.socket.0.read().unwrap_or_else(PoisonError::into_inner);
        call(socket.as_ref().ok_or(io::ErrorKind::NotConnected)?)
    }

    /// Repeats `receive` whenever the socket is readable, until it would not block. Cancel safe.
    ///
    /// # Errors
    /// As [`Self::with`].
    pub async fn read<R>(&self, mut receive: impl FnMut(&T) -> io::Result<R>) -> io::Result<R> {
        self.take_turn().await;
        std::future::poll_fn(|context| self.poll_read(context, &mut receive)).await
    }

    /// Repeats `send` whenever the socket is writable, until it would not block. Cancel safe.
    ///
    /// # Errors
    /// As [`Self::with`].
    pub async fn write<R>(&self, mut send: impl FnMut(&T) -> io::Result<R>) -> io::Result<R> {
        self.take_turn().await;
        loop {
            self.writable().await?;
            let sent = self.try_write(&mut send);
            if !is_would_block(&sent) {
                return sent;
            }
        }
    }

    /// As [`Self::read`], for one task at a time, which must itself let other tasks run.
    ///
    /// # Errors
    /// As [`Self::with`].
    pub fn poll_read<R>(
        &self,
        context: &mut Context<'_>,
        mut receive: impl FnMut(&T) -> io::Result<R>,
    ) -> Poll<io::Result<R>> {
        loop {
            let received = match self.watcher() {
                Watcher::Tokio(watcher) => {
                    drop(ready!(watcher.poll_read_ready(context))?);
                    watcher.try_io(Interest::READABLE, |_| self.with(&mut receive))
                }
                Watcher::Own { readiness, .. } => {
                    ready!(readiness.read.poll_ready(context));
                    readiness.read.try_io(|| self.with(&mut receive))
                }
            };
            if !is_would_block(&received) {
                return Poll::Ready(received);
            }
            self.calls_in_a_row.store(0, Ordering::Relaxed);
        }
    }

    /// Tries `send` once. If that would block, [`Self::writable`] waits until another try is worthwhile.
    ///
    /// # Errors
    /// As [`Self::with`].
    pub fn try_write<R>(&self, send: impl FnOnce(&T) -> io::Result<R>) -> io::Result<R> {
        match self.watcher() {
            Watcher::Tokio(watcher) => watcher.try_io(Interest::WRITABLE, |_| self.with(send)),
            Watcher::Own { reactor, token, readiness } => {
                let sent = readiness.write.try_io(|| self.with(send));
                if is_would_block(&sent) {
                    reactor.report_writable(*token)?;
                }
                sent
            }
        }
    }

    /// Waits until the socket may have room. Any number of tasks can wait at once.
    ///
    /// # Errors
    /// The runtime is shutting down.
    pub async fn writable(&self) -> io::Result<()> {
        match self.watcher() {
            Watcher::Tokio(watcher) => watcher.writable().await.map(drop),
            Watcher::Own { readiness, .. } => {
                std::future::poll_fn(|context| readiness.write.poll_ready(context).map(Ok)).await
            }
        }
    }

    /// Lets the other tasks run if this socket has had its share of calls. Tokio's own budget does not cover the reactor's thread.
    async fn take_turn(&self) {
        if self.calls_in_a_row.fetch_add(1, Ordering::Relaxed) >= CALLS_PER_TURN {
            self.calls_in_a_row.store(0, Ordering::Relaxed);
            tokio::task::yield_now().await;
        }
    }

    fn watcher(&self) -> &Watcher {
        self.watcher.as_ref().unwrap_or_else(|| unreachable!("only the drop takes the watcher"))
    }
}

impl<T: Send + Sync> Drop for AsyncSocket<T> {
    fn drop(&mut self) {
        match self.watcher.take() {
            // In a forked child, the event queue and its locks are still the parent's.
            watcher if self.origin.is_ancestor() => std::mem::forget(watcher),
            Some(Watcher::Own { reactor, token, .. }) => reactor.deregister(token, &*self.socket),
            Some(Watcher::Tokio(_)) | None => {}
        }
    }
}

/// Runs `task` like any future, except that when one of its sockets becomes ready, the reactor's thread polls it at once instead of
/// waking a thread of the runtime. That saves a change of threads for each message. The task must not block for long.
pub async fn run_on_socket_thread(task: impl Future<Output = ()> + Send + 'static) {
    /// Drops the task together with this future, although wakers may still refer to it.
    struct Owner(Arc<SocketTask>);

    impl Drop for Owner {
        fn drop(&mut self) {
            let progress = std::mem::replace(&mut *lock(&self.0.progress), Progress::Finished);
            drop(progress);
        }
    }

    let owner = Owner(Arc::new(SocketTask {
        progress: Mutex::new(Progress::Running(Box::pin(task))),
        outer_waker: Mutex::new(Waker::noop().clone()),
        runtime: Handle::current(),
    }));
    let task = &owner.0;
    std::future::poll_fn(|context| {
        lock(&task.outer_waker).clone_from(context.waker());
        let mut progress = lock(&task.progress);
        if task.poll(&mut progress).is_pending() {
            return Poll::Pending;
        }
        match std::mem::replace(&mut *progress, Progress::Finished) {
            Progress::Panicked(panic) => resume_unwind(panic),
            Progress::Running(_) | Progress::Finished => Poll::Ready(()),
        }
    })
    .await;
}

/// A future that two threads take turns to poll: the reactor's, and the one that polls the *outer* future
/// [`run_on_socket_thread`].
struct SocketTask {
    progress: Mutex<Progress>,
    outer_waker: Mutex<Waker>,
    runtime: Handle,
}

enum Progress {
    Running(Pin<Box<dyn Future<Output = ()> + Send>>),
    Finished,
    /// The panic is passed on to the outer future, since the reactor's thread must carry on for the other sockets.
    Panicked(Box<dyn std::any::Any + Send>),
}

impl SocketTask {
    fn poll(self: &Arc<Self>, progress: &mut Progress) -> Poll<()> {
        let Progress::Running(task) = progress else { return Poll::Ready(()) };
        let waker = Waker::from(self.clone());
        let polled = catch_unwind(AssertUnwindSafe(|| task.as_mut().poll(&mut Context::from_waker(&waker))));
        *progress = match polled {
            Ok(Poll::Pending) => return Poll::Pending,
            Ok(Poll::Ready(())) => Progress::Finished,
            Err(panic) => Progress::Panicked(panic),
        };
        Poll::Ready(())
    }
}

impl Wake for SocketTask {
    fn wake(self: Arc<Self>) {
        // Whatever the task wakes during this poll, itself included, goes to the runtime. So polls never nest.
        if MAY_RUN_WOKEN_TASK.replace(false) {
            let context = self.runtime.enter();
            let polled = self.progress.try_lock().map(|mut progress| self.poll(&mut progress));
            drop(context);
            MAY_RUN_WOKEN_TASK.set(true);
            if matches!(polled, Ok(Poll::Pending)) {
                return;
            }
        }

        let outer_waker = lock(&self.outer_waker).clone();
        outer_waker.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;

    use tokio::runtime::Builder;

    use super::*;
    use crate::runtime::{IoDriver, Runtime};

    fn start_runtime(driver: IoDriver) -> Runtime {
        Runtime::start(Builder::new_multi_thread().worker_threads(1), driver, || ()).unwrap()
    }

    /// A socket on `runtime`, and its blocking peer.
    fn connect(runtime: &Runtime) -> (AsyncSocket<UnixStream>, UnixStream) {
        let (ours, theirs) = UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        let _context = runtime.handle().enter();
        (AsyncSocket::new(ParentOnly::adopt(ours)).unwrap(), theirs)
    }

    async fn echo(socket: AsyncSocket<UnixStream>) {
        let mut buffer = vec![0; 1 << 16];
        while let length @ 1.. = socket.read(|mut socket| socket.read(&mut buffer)).await.unwrap() {
            let mut unsent = &buffer[..length];
            while !unsent.is_empty() {
                unsent = &unsent[socket.write(|mut socket| socket.write(unsent)).await.unwrap()..];
            }
        }
    }

    #[test]
    fn more_bytes_than_a_socket_holds_pass_in_both_directions_with_either_driver() {
        let sent = Vec::from_iter((0..4_000_000_u32).map(|at| (at % 251) as u8));
        for driver in [IoDriver::Own, IoDriver::Tokio] {
            let runtime = start_runtime(driver);
            let (ours, theirs) = connect(&runtime);
            runtime.handle().spawn(run_on_socket_thread(echo(ours)));

            let mut received = Vec::new();
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    (&theirs).write_all(&sent).unwrap();
                    theirs.shutdown(std::net::Shutdown::Write).unwrap();
                });
                let mut piece = [0; 512];
                while let length @ 1.. = (&theirs).read(&mut piece).unwrap() {
                    received.extend_from_slice(&piece[..length]);
                }
            });
            assert!(received == sent, "{driver:?}");
        }
    }

    #[test]
    fn the_end_of_a_runtime_closes_the_sockets_that_are_still_held_and_refuses_new_ones() {
        let runtime = start_runtime(IoDriver::Own);
        let (ours, _theirs) = connect(&runtime);
        let handle = runtime.handle().clone();
        drop(runtime);

        assert_eq!(ours.with(|_| Ok(())).unwrap_err().kind(), io::ErrorKind::NotConnected);
        let _context = handle.enter();
        assert!(AsyncSocket::new(ParentOnly::adopt(UnixStream::pair().unwrap().0)).is_err());
    }

    #[test]
    fn a_panic_on_the_socket_thread_ends_only_its_own_task() {
        let runtime = start_runtime(IoDriver::Own);
        let ((doomed, mut to_doomed), (sound, mut to_sound)) = (connect(&runtime), connect(&runtime));
        runtime.handle().spawn(run_on_socket_thread(echo(sound)));
        let task = runtime.handle().spawn(run_on_socket_thread(async move {
            while doomed.read(|mut socket| socket.read(&mut [0])).await.is_ok() {
                assert_ne!(std::thread::current().name(), Some("raftmap-io"));
                doomed.with(|mut socket| socket.write(b"!")).unwrap();
            }
        }));

        // The runtime's thread takes a byte that arrives while it is still polling the task.
        while to_doomed.write_all(b"?").and_then(|()| to_doomed.read_exact(&mut [0])).is_ok() {}
        assert!(runtime.handle().block_on(task).unwrap_err().is_panic());
        to_sound.write_all(b"?").unwrap();
        to_sound.read_exact(&mut [0]).unwrap();
    }
}
