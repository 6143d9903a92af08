//! Asynchronous sockets that work on any tokio runtime.
//!
//! The program's runtimes have tokio's I/O driver. The library's own [runtimes](crate::runtime) usually have a
//! *reactor* in its place: an event queue with a thread that waits on it. An [`AsyncSocket`] registers with whichever
//! the current runtime has, and offers the same calls on both.
//!
//! Both keep a *readiness* for each direction of a socket, which says whether a call is worth trying. An event from the
//! system sets the readiness and wakes the waiting tasks. `try_io` makes a call, and clears the readiness if the call
//! would block.
//!
//! With a reactor, each message would cost a switch from the reactor's thread to a thread of the runtime.
//! [`run_on_socket_thread`] avoids that switch by polling a task directly on the reactor's thread:
//!
//! 1. The runtime polls the task for the first time. The task finds no data, and leaves its waker with the socket.
//! 2. Data arrives, and the reactor's thread calls that waker, which polls the task on the spot.
//! 3. Any other wake-up, such as by a timer or a channel, is passed to the runtime, which polls the task as usual.
//!
//! A forked child inherits its parent's sockets, but must not use them. Every socket is therefore wrapped in a
//! [`ParentOnly`], which closes it in the child.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker, ready};

use mio::Token;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::Handle;

use crate::fork::Origin;
use crate::reactor::{Close, MAY_RUN_WOKEN_TASK, Reactor, SocketReadiness, Watched, is_would_block};
use crate::runtime::{Boxed, boxed};
use crate::wait::PollingRwLock;
use crate::{ParentOnly, held, lock, relief, runtime};

/// After this many calls in a row without a wait, a task yields, so that one busy socket cannot starve the others.
const CALLS_WITHOUT_YIELD_MAX: u32 = 32;

/// A non-blocking socket for whose readiness a task can wait.
#[derive(Debug)]
pub struct AsyncSocket<T: Send + Sync> {
    /// The source of readiness events. It is declared before `socket`, and the drop takes it out, so that the socket is
    /// deregistered before it is closed. It is `None` only during the drop.
    watcher: Option<Watcher>,
    /// The socket. A reactor has a weak reference to it, in order to close it when the runtime ends.
    socket: Arc<Closable<T>>,
    /// The number of calls of [`Self::read`] and [`Self::write`] since a read last had to wait or the task last
    /// yielded.
    calls_in_a_row: AtomicU32,
    /// The process that created the socket. A forked child must not use it.
    origin: Origin,
}

/// A socket that the reactor can close when its runtime ends. Calls on the socket hold the lock for reading, so closing
/// waits for them. The content is `None` once the socket is closed.
#[derive(Debug)]
struct Closable<T>(PollingRwLock<Option<ParentOnly<T>>>);

impl<T: Send + Sync> Close for Closable<T> {
    fn close(&self) {
        *self.0.write() = None;
    }
}

impl<T: AsFd + Send + Sync> Watched for Closable<T> {
    fn lend(&self, borrower: &mut dyn FnMut(BorrowedFd<'_>)) {
        if let Some(Ok(socket)) = self.0.read().as_ref().map(ParentOnly::get) {
            borrower(socket.as_fd());
        }
    }
}

/// The source of a socket's readiness events.
#[derive(Debug)]
enum Watcher {
    /// Tokio's I/O driver.
    Tokio(AsyncFd<RawFd>),
    /// The library's reactor, which knows the socket by `token`, and notes in `readiness` whether a read or a write is
    /// worth trying.
    Own { reactor: Arc<Reactor>, token: Token, readiness: Arc<SocketReadiness> },
}

/// Registers `descriptor` with the I/O driver of the current tokio runtime.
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
/// Panics outside a runtime, and in a runtime of the program that has no I/O driver.
pub fn check_runtime_can_watch(socket: &impl AsRawFd) -> io::Result<()> {
    match runtime::current_reactor() {
        Some(_) => Ok(()),
        None => register_with_tokio(socket.as_raw_fd()).map(drop),
    }
}

impl<T: AsFd + AsRawFd + Send + Sync + 'static> AsyncSocket<T> {
    /// Registers `socket`, which must be in non-blocking mode, with the current runtime.
    ///
    /// # Errors
    /// The process is out of descriptors or threads, or the runtime has ended.
    ///
    /// # Panics
    /// Panics in the same cases as [`check_runtime_can_watch`].
    pub fn new(socket: ParentOnly<T>) -> io::Result<Self> {
        let descriptor = socket.get()?.as_raw_fd();
        let socket = Arc::new(Closable(PollingRwLock::new(Some(socket))));

        let watcher = match runtime::current_reactor() {
            Some(reactor) => {
                let closable: Arc<dyn Watched> = socket.clone();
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
    /// Returns the error of `call`, or [`io::ErrorKind::NotConnected`] if the socket was closed because its runtime
    /// ended. Also fails in a forked child.
    pub fn with<R>(&self, call: impl FnOnce(&T) -> io::Result<R>) -> io::Result<R> {
        self.origin.check_is_current()?;
        let socket = self.socket.0.read();
        call(socket.as_ref().ok_or(io::ErrorKind::NotConnected)?)
    }

    /// Calls `receive` each time the socket becomes readable, and returns the first result other than `WouldBlock`.
    /// Cancel safe.
    ///
    /// # Errors
    /// The same as for [`Self::with`].
    pub async fn read<R>(&self, mut receive: impl FnMut(&T) -> io::Result<R>) -> io::Result<R> {
        self.yield_if_busy().await;
        std::future::poll_fn(|context| self.poll_read(context, &mut receive)).await
    }

    /// Calls `send` each time the socket becomes writable, and returns the first result other than `WouldBlock`. Cancel
    /// safe.
    ///
    /// # Errors
    /// The same as for [`Self::with`].
    pub async fn write<R>(&self, mut send: impl FnMut(&T) -> io::Result<R>) -> io::Result<R> {
        self.yield_if_busy().await;

        loop {
            self.writable().await?;
            let sent = self.try_write(&mut send);
            if !is_would_block(&sent) {
                return sent;
            }
        }
    }

    /// The polling form of [`Self::read`]. Only one task at a time may use it, and that task must itself call
    /// [`Self::yield_if_busy`].
    ///
    /// # Errors
    /// The same as for [`Self::with`].
    pub fn poll_read<R>(
        &self,
        context: &mut Context<'_>,
        mut receive: impl FnMut(&T) -> io::Result<R>,
    ) -> Poll<io::Result<R>> {
        loop {
            // Wait until the socket may be readable, and try. `try_io` clears the readiness if the call would block.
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

            // The socket is drained. The next iteration stores the waker, unless an event has just arrived.
            self.calls_in_a_row.store(0, Ordering::Relaxed);
        }
    }

    /// Calls `send` once. If the result is `WouldBlock`, use [`Self::writable`] to wait until another try is
    /// worthwhile.
    ///
    /// # Errors
    /// The same as for [`Self::with`].
    pub fn try_write<R>(&self, send: impl FnOnce(&T) -> io::Result<R>) -> io::Result<R> {
        match self.watcher() {
            Watcher::Tokio(watcher) => watcher.try_io(Interest::WRITABLE, |_| self.with(send)),
            Watcher::Own { reactor, token, readiness } => {
                let sent = readiness.write.try_io(|| self.with(send));
                // The reactor reports writability only on request.
                if is_would_block(&sent) {
                    reactor.report_writable(*token)?;
                }
                sent
            }
        }
    }

    /// Waits until the socket's buffer may have free space. Any number of tasks can wait at once.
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

    /// Stops the events for this socket, so that a thread can wait on it directly without waking the reactor's thread.
    /// Returns `false` if they are stopped already, or cannot be. After `true`, call [`Self::resume_events`] soon.
    pub fn pause_events(&self) -> bool {
        match self.watcher() {
            Watcher::Own { reactor, token, .. } => !self.origin.is_ancestor() && reactor.pause(*token),
            Watcher::Tokio(_) => false,
        }
    }

    /// Ends the pause that [`Self::pause_events`] has begun. Tasks are woken for whatever the socket still holds.
    pub fn resume_events(&self) {
        if let Watcher::Own { reactor, token, .. } = self.watcher() {
            reactor.resume(*token);
        }
    }

    /// Has this thread do `work` once it has passed on its present events. Returns `false`, and drops `work`, unless this
    /// is the reactor's thread and has no other work.
    ///
    /// Another thread serves the sockets meanwhile, so `work` may block, but only on one thread at a time.
    pub fn run_after_events(&self, work: impl FnOnce() + 'static) -> bool {
        let Watcher::Own { reactor, .. } = self.watcher() else { return false };
        if !relief::takes_work() || !reactor.ensure_relief() {
            return false;
        }

        relief::leave_work(Box::new(work));
        true
    }

    /// Counts a call, and yields if there have been too many in a row. Tokio's own cooperative budget does not apply on
    /// the reactor's thread.
    pub async fn yield_if_busy(&self) {
        let earlier_calls = self.calls_in_a_row.fetch_add(1, Ordering::Relaxed);
        if earlier_calls >= CALLS_WITHOUT_YIELD_MAX {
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
            // This is a forked child. It shares the event queue with its parent, so deregistering would take the
            // parent's socket out of the queue.
            watcher if self.origin.is_ancestor() => std::mem::forget(watcher),
            Some(Watcher::Own { reactor, token, .. }) => reactor.deregister(token, &*self.socket),
            Some(Watcher::Tokio(_)) | None => {}
        }
    }
}

/// Runs `task` like any future, except that the reactor's thread polls it directly when one of its sockets becomes
/// ready. That saves a thread switch for each message. The task must not block for long, because it delays all other
/// sockets meanwhile.
pub fn run_on_socket_thread(task: impl Future<Output = ()> + Send + 'static) -> Boxed<'static, ()> {
    boxed(poll_on_either_thread(boxed(task), None))
}

/// Runs `task` as a [`SocketTask`].
pub(crate) async fn poll_on_either_thread(task: Boxed<'static, ()>, callers_reactor: Option<Arc<Reactor>>) {
    /// Drops the task when this future is dropped, although wakers may still refer to the task.
    struct Owner(Arc<SocketTask>);

    impl Drop for Owner {
        fn drop(&mut self) {
            // Drop the task only after the lock is released.
            let progress = std::mem::replace(&mut *lock(&self.0.progress), Progress::Finished);
            drop(progress);
        }
    }

    // The first poll below replaces the waker that does nothing.
    let owner = Owner(Arc::new(SocketTask {
        progress: Mutex::new(Progress::Running(task)),
        outer_waker: Mutex::new(Waker::noop().clone()),
        runtime: Handle::current(),
        callers_reactor,
    }));
    let task = &owner.0;

    // This is the outer future. It polls the task for every wake-up that the reactor's thread does not handle.
    std::future::poll_fn(|context| {
        lock(&task.outer_waker).clone_from(context.waker());
        let mut progress = lock(&task.progress);
        if task.poll(&mut progress).is_pending() {
            return Poll::Pending;
        }

        // The task has ended, on this thread or on the reactor's.
        match std::mem::replace(&mut *progress, Progress::Finished) {
            Progress::Panicked(panic) => resume_unwind(panic),
            Progress::Running(_) | Progress::Finished => Poll::Ready(()),
        }
    })
    .await;
}

/// A task that either of two threads may poll: the reactor's thread, or the runtime's thread that polls the *outer
/// future*, [`run_on_socket_thread`]. This value is also the task's waker, which decides between the two:
///
/// | woken on | `progress` is | what happens |
/// |---|---|---|
/// | the reactor's thread, between polls | unlocked | that thread polls it, and wakes the outer future at its end |
/// | the reactor's thread, between polls | locked | the outer future is woken, and polls the task again |
/// | any other thread, or within a poll | either | the outer future is woken, and polls the task |
///
/// A task with a `callers_reactor` is instead polled by whichever thread [holds](held) it, or else by the outer future.
pub(crate) struct SocketTask {
    /// The task or its outcome. The polling thread holds the lock.
    progress: Mutex<Progress>,
    /// Wakes the outer future. It has a lock of its own, because a wake-up needs it while `progress` is locked.
    outer_waker: Mutex<Waker>,
    /// The runtime that the reactor's thread enters while it polls, so that the task can use timers and spawn tasks.
    runtime: Handle,
    /// The reactor of the runtime, if the task is [shared with callers](held::share_with_callers).
    pub(crate) callers_reactor: Option<Arc<Reactor>>,
}

/// The state of a [`SocketTask`].
enum Progress {
    Running(Boxed<'static, ()>),
    Finished,
    /// The task has panicked. The outer future resumes the panic, because the reactor's thread must carry on for the
    /// other sockets.
    Panicked(Box<dyn std::any::Any + Send>),
}

impl SocketTask {
    /// Polls the task once and records its outcome in `progress`, the locked content of `self.progress`. Returns
    /// `Ready` if the task has finished or panicked.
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

    /// Polls the task on this thread. If it is being polled elsewhere, or has ended, the outer future handles that.
    pub(crate) fn poll_here_or_on_runtime(self: &Arc<Self>) {
        let context = self.runtime.enter();
        let polled = self.progress.try_lock().map(|mut progress| self.poll(&mut progress));
        drop(context);

        if !matches!(polled, Ok(Poll::Pending)) {
            self.wake_on_runtime();
        }
    }

    /// Wakes the outer future.
    pub(crate) fn wake_on_runtime(&self) {
        let outer_waker = lock(&self.outer_waker).clone();
        outer_waker.wake();
    }
}

impl Wake for SocketTask {
    fn wake(self: Arc<Self>) {
        if let Some(reactor) = &self.callers_reactor {
            if reactor.origin.is_ancestor() || !held::try_hold(&self) {
                self.wake_on_runtime();
            }
            return;
        }

        // The thread-local flag is set only on the reactor's thread, which may poll the task right here. The flag is
        // cleared during that poll, so that whatever the task wakes, itself included, goes to the runtime. Polls
        // therefore never nest.
        if MAY_RUN_WOKEN_TASK.replace(false) {
            self.poll_here_or_on_runtime();
            MAY_RUN_WOKEN_TASK.set(true);
        } else {
            self.wake_on_runtime();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;
    use std::time::Duration;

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

    #[cfg(target_os = "linux")]
    #[test]
    fn a_socket_is_served_while_the_work_that_its_task_has_left_blocks() {
        let runtime = start_runtime(IoDriver::Own);
        let (ours, mut theirs) = connect(&runtime);
        theirs.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let (begun, has_begun) = std::sync::mpsc::channel();

        // The work blocks for as long as the test keeps the sender that it is given.
        runtime.handle().spawn(run_on_socket_thread(async move {
            let mut is_left = false;
            while !is_left {
                ours.read(|mut socket| socket.read(&mut [0])).await.unwrap();
                let begun = begun.clone();
                is_left = ours.run_after_events(move || {
                    let (release, released) = std::sync::mpsc::channel::<()>();
                    begun.send(release).unwrap();
                    released.recv().unwrap_err();
                });
                ours.with(|mut socket| socket.write(&[is_left.into()])).unwrap();
            }
            assert!(!ours.run_after_events(|| ()), "one piece of work at a time");
            echo(ours).await;
        }));

        let mut exchange = |byte| {
            let mut bytes = [byte];
            theirs.write_all(&bytes).unwrap();
            theirs.read_exact(&mut bytes).unwrap();
            bytes[0]
        };
        // The runtime's own thread may find the first bytes.
        while exchange(0) == 0 {}
        let _release = has_begun.recv_timeout(Duration::from_secs(60)).unwrap();
        assert_eq!([exchange(7), exchange(8)], [7, 8]);
        drop(runtime);
    }

    #[test]
    fn what_arrives_while_the_events_are_paused_is_reported_afterwards() {
        let runtime = start_runtime(IoDriver::Own);
        let (ours, mut theirs) = connect(&runtime);
        let Watcher::Own { readiness, .. } = ours.watcher() else { panic!("the runtime has a reactor") };

        for _ in 0..10 {
            assert!(ours.pause_events() && !ours.pause_events());
            // Only an event clears this mark.
            readiness.read.try_io::<()>(|| Err(io::ErrorKind::WouldBlock.into())).unwrap_err();
            theirs.write_all(b"x").unwrap();
            ours.resume_events();

            let read = ours.read(|mut socket| socket.read(&mut [0]));
            let read = async { tokio::time::timeout(Duration::from_secs(60), read).await };
            assert_eq!(runtime.handle().block_on(read).expect("no event came").unwrap(), 1);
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
