//! The library's replacement for tokio's I/O driver: an event queue (epoll or kqueue, through mio), and the thread
//! `raftmap-io` that waits on it and wakes tasks. The module [`runtime`](crate::runtime) explains why tokio's driver is
//! avoided.
//!
//! A task reads from a socket in these steps:
//!
//! 1. [`Reactor::register`] adds the socket to the queue, and returns its [`SocketReadiness`].
//! 2. The task reads through [`Readiness::try_io`]. If the read would block, the socket is marked as blocked.
//! 3. The task calls [`Readiness::poll_ready`], which stores its waker.
//! 4. Data arrives. The thread receives an event, clears the mark, and wakes the task.
//!
//! The queue is edge-triggered: it reports changes, not states. A socket therefore counts as ready from an event until
//! a call on it would block. The queue and its thread exist only while a socket is registered.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::net::Shutdown;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker};

use mio::event::Event;
use mio::unix::SourceFd;
use mio::{Events, Interest, Token};

use crate::fork::Origin;
use crate::held::HeldTasks;
use crate::relief::{self, Relief};
use crate::{ParentOnly, lock, threads, without_forks};

/// The token of the event that tells the thread to exit. Sockets get their tokens from 0 upwards.
pub(crate) const STOP_TOKEN: Token = Token(usize::MAX);
/// How many events the thread takes from the queue at once. Further events stay queued for its next wait.
pub(crate) const EVENTS_MAX: usize = 256;

thread_local! {
    /// Whether a task that is woken on this thread may be polled right here. Set while a reactor's thread passes on
    /// events, except while it polls a task. See [`run_on_socket_thread`](crate::socket::run_on_socket_thread).
    pub(crate) static MAY_RUN_WOKEN_TASK: Cell<bool> = const { Cell::new(false) };
}

/// Whether a socket is ready in one direction, and which tasks wait for it to become ready.
#[derive(Debug, Default)]
pub(crate) struct Readiness(Mutex<ReadinessState>);

#[derive(Debug, Default)]
struct ReadinessState {
    /// How many events the queue has reported.
    event_count: u64,
    /// Whether a call would have blocked since the last event. This starts as `false`, so a new socket is simply tried.
    is_blocked: bool,
    /// The tasks to wake at the next event.
    wakers: Vec<Waker>,
}

impl Readiness {
    /// Returns `Ready` if a call on the socket is worth trying. Otherwise arranges for the task to be woken at the next
    /// event.
    pub(crate) fn poll_ready(&self, context: &Context<'_>) -> Poll<()> {
        let mut state = lock(&self.0);
        if !state.is_blocked {
            return Poll::Ready(());
        }

        if !state.wakers.iter().any(|waker| waker.will_wake(context.waker())) {
            state.wakers.push(context.waker().clone());
        }
        Poll::Pending
    }

    /// Makes a non-blocking `call` on the socket, and marks the socket as blocked if the call returns `WouldBlock`.
    pub(crate) fn try_io<R>(&self, call: impl FnOnce() -> io::Result<R>) -> io::Result<R> {
        let events_before = lock(&self.0).event_count;
        let result = call();

        // If an event arrived during the call, the socket may be ready again. The queue will not repeat that event, so
        // marking the socket as blocked could leave the task waiting for ever.
        if is_would_block(&result) {
            let mut state = lock(&self.0);
            if state.event_count == events_before {
                state.is_blocked = true;
            }
        }
        result
    }

    /// Returns whether a call would have blocked since the last event.
    pub(crate) fn is_blocked(&self) -> bool {
        lock(&self.0).is_blocked
    }

    /// Marks the socket as ready, and wakes the waiting tasks.
    pub(crate) fn on_event(&self) {
        let mut state = lock(&self.0);
        state.event_count += 1;
        state.is_blocked = false;
        let wakers = std::mem::take(&mut state.wakers);

        // Unlock first, because waking may poll a task right here, and the task needs this lock.
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }
}

/// Returns whether `result` is a `WouldBlock` error.
pub(crate) fn is_would_block<R>(result: &io::Result<R>) -> bool {
    result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

/// The readiness of a socket in both directions.
#[derive(Debug, Default)]
pub(crate) struct SocketReadiness {
    /// Whether a receive is worth trying.
    pub(crate) read: Readiness,
    /// Whether a send is worth trying.
    pub(crate) write: Readiness,
}

/// A socket that the reactor can close while its owner still holds it.
pub(crate) trait Close: Send + Sync {
    /// Closes the socket, and returns only once its descriptor is closed.
    fn close(&self);
}

/// A socket that the reactor watches.
pub(crate) trait Watched: Close {
    /// Calls `borrower` with the descriptor, unless the socket is closed. A close waits for the call.
    fn lend(&self, borrower: &mut dyn FnMut(BorrowedFd<'_>));
}

/// The reactor's record of one socket.
#[derive(Debug)]
pub(crate) struct Registration {
    pub(crate) descriptor: RawFd,
    /// The handle by which the reactor closes the socket when the runtime ends.
    pub(crate) socket: Weak<dyn Watched>,
    pub(crate) readiness: Arc<SocketReadiness>,
    /// Whether the queue also reports that the socket is writable. It would do so after nearly every send, so these
    /// events come only once a send has found the buffer full.
    pub(crate) reports_writable: bool,
    /// Whether the socket has been taken out of the queue for a while.
    pub(crate) is_paused: bool,
}

impl Registration {
    /// Returns the events that the queue is to report.
    fn interest(&self) -> Interest {
        if self.reports_writable { Interest::READABLE | Interest::WRITABLE } else { Interest::READABLE }
    }

    /// Wakes the waiting tasks, so that they find the socket closed. The reactor's lock must not be held.
    fn wake_both_directions(&self) {
        self.readiness.read.on_event();
        self.readiness.write.on_event();
    }
}

/// Watches the sockets of one runtime, and of the runtimes that inherit its event queue.
#[derive(Debug)]
pub(crate) struct Reactor {
    pub(crate) state: Mutex<ReactorState>,
    /// Whether the runtime has [`IoDriver::Callers`](crate::runtime::IoDriver::Callers).
    pub(crate) is_open_to_callers: bool,
    /// The process that has the reactor's thread.
    pub(crate) origin: Origin,
}

#[derive(Debug, Default)]
pub(crate) struct ReactorState {
    /// The watched sockets, by the token under which the queue reports their events.
    pub(crate) sockets: BTreeMap<Token, Registration>,
    /// The token for the next socket. Tokens are never reused, so a late event cannot reach the wrong socket.
    next_token: usize,
    /// The event queue and its thread. `None` while there are no sockets.
    pub(crate) queue: Option<EventQueue>,
    /// Whether the runtime has ended, so that no new socket is accepted.
    is_closed: bool,
    /// The socket of the latest event for reading.
    pub(crate) last_readable: Option<Token>,
    /// Whether a caller has a [claim](crate::claim) on a socket.
    pub(crate) is_claimed: bool,
}

impl Reactor {
    pub(crate) fn new(is_open_to_callers: bool) -> Self {
        Self { state: Mutex::default(), is_open_to_callers, origin: Origin::current() }
    }

    /// Starts to watch `descriptor`, and returns the token that identifies the socket together with its readiness. The
    /// descriptor must stay open until [`Self::deregister`] or [`Close::close`] is called.
    pub(crate) fn register(
        self: &Arc<Self>,
        descriptor: RawFd,
        socket: Weak<dyn Watched>,
    ) -> io::Result<(Token, Arc<SocketReadiness>)> {
        let mut state = lock(&self.state);
        if state.is_closed {
            return Err(io::Error::other("the map's runtime has ended"));
        }

        let token = Token(state.next_token);
        state.next_token += 1;

        // The first socket starts the queue, which is kept only if the socket could be added to it.
        match &state.queue {
            Some(queue) => queue.watch(descriptor, token)?,
            None => {
                let queue = EventQueue::start(self.clone())?;
                queue.watch(descriptor, token)?;
                state.queue = Some(queue);
            }
        }

        let readiness = Arc::<SocketReadiness>::default();
        let registration = Registration {
            descriptor,
            socket,
            readiness: readiness.clone(),
            reports_writable: false,
            is_paused: false,
        };
        state.sockets.insert(token, registration);
        Ok((token, readiness))
    }

    /// Makes the queue report when the socket is writable. If it is writable already, an event follows at once.
    pub(crate) fn report_writable(&self, token: Token) -> io::Result<()> {
        let mut state = lock(&self.state);
        // A caller with a claim waits only for reading, and must give the socket back.
        state.ring_bell();

        let ReactorState { sockets, queue, .. } = &mut *state;
        if let Some(socket) = sockets.get_mut(&token)
            && let Some(queue) = queue.as_ref()
            && !socket.reports_writable
        {
            if !socket.is_paused {
                let both = Interest::READABLE | Interest::WRITABLE;
                queue.registry.reregister(&mut SourceFd(&socket.descriptor), token, both)?;
            }
            socket.reports_writable = true;
        }
        Ok(())
    }

    /// Takes a socket out of the queue until [`Self::resume`] is called. Returns whether it has.
    pub(crate) fn pause(&self, token: Token) -> bool {
        let ReactorState { sockets, queue: Some(queue), .. } = &mut *lock(&self.state) else { return false };
        let Some(socket) = sockets.get_mut(&token).filter(|socket| !socket.is_paused) else { return false };
        socket.is_paused = queue.registry.deregister(&mut SourceFd(&socket.descriptor)).is_ok();
        socket.is_paused
    }

    /// Puts a paused socket back into the queue, which reports at once if it is ready. A socket that the queue refuses
    /// is closed, or its tasks would wait for ever.
    pub(crate) fn resume(&self, token: Token) {
        let mut state = lock(&self.state);
        let ReactorState { sockets, queue: Some(queue), .. } = &mut *state else { return };
        let Some(socket) = sockets.get_mut(&token).filter(|socket| socket.is_paused) else { return };

        socket.is_paused = false;
        if queue.registry.register(&mut SourceFd(&socket.descriptor), token, socket.interest()).is_ok() {
            return;
        }

        let Some(refused) = sockets.remove(&token) else { return };
        if let Some(socket) = refused.socket.upgrade() {
            socket.close();
        }
        drop(state);
        refused.wake_both_directions();
    }

    /// Stops watching a socket, and closes it. After the last socket, the queue is closed too, and its thread exits.
    pub(crate) fn deregister(&self, token: Token, socket: &dyn Close) {
        // Close everything under the lock, so that nothing is still open when a concurrent `Reactor::close` returns.
        let mut state = lock(&self.state);
        let registration = state.sockets.remove(&token);
        if let Some(registration) = &registration
            && let Some(queue) = &state.queue
        {
            let _ends_with_the_close = queue.registry.deregister(&mut SourceFd(&registration.descriptor));
        }

        state.ring_bell();
        socket.close();
        if state.sockets.is_empty() {
            state.queue = None;
        }

        // Unlock before the registration is dropped. Dropping its wakers may drop a task that owns another socket,
        // which would call this method again.
        drop(state);
    }

    /// Closes all sockets and the queue. Every later call on one of these sockets fails.
    pub(crate) fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        state.ring_bell();

        let registrations = std::mem::take(&mut state.sockets);
        for socket in registrations.values().filter_map(|registration| registration.socket.upgrade()) {
            socket.close();
        }
        state.queue = None;
        drop(state);

        registrations.values().for_each(Registration::wake_both_directions);
    }

    /// Runs the reactor's thread: waits for events and wakes tasks, until the queue is closed.
    fn run(&self, poller: &SharedPoller) {
        let mut events = Events::with_capacity(EVENTS_MAX);

        loop {
            // `None` means that the queue has been closed. An open queue's wait fails only if it is interrupted.
            let waited = lock(poller).as_mut().map(|poller| poller.poll(&mut events, None));
            match waited {
                Some(Ok(())) => {}
                Some(Err(error)) if error.kind() == io::ErrorKind::Interrupted => continue,
                Some(Err(_)) | None => return,
            }

            if events.iter().any(|event| event.token() == STOP_TOKEN) {
                return;
            }
            self.dispatch(events.iter().map(SocketEvent::from));
        }
    }

    /// Wakes the tasks that wait for `events`, and then does the work that one of them has left for this thread.
    pub(crate) fn dispatch(&self, events: impl Iterator<Item = SocketEvent>) {
        relief::dispatch_and_work(|| {
            for event in events {
                if self.is_open_to_callers {
                    let mut held = HeldTasks::default();
                    held.collect(|| self.wake_tasks_for(&event));
                    held.run();
                } else {
                    self.wake_tasks_for(&event);
                }
            }
        });
    }

    /// Wakes the tasks that wait for `event`, unless its socket has been deregistered meanwhile.
    fn wake_tasks_for(&self, event: &SocketEvent) {
        let mut state = lock(&self.state);
        let Some(readiness) = state.sockets.get(&event.token).map(|socket| socket.readiness.clone()) else {
            return;
        };
        if event.may_read {
            state.last_readable = Some(event.token);
        }
        drop(state);

        if event.may_read {
            readiness.read.on_event();
        }
        if event.may_write {
            readiness.write.on_event();
        }
    }

    /// Starts the [relief] unless it runs already, and returns whether there is one.
    pub(crate) fn ensure_relief(self: &Arc<Self>) -> bool {
        let Some(queue) = &mut lock(&self.state).queue else { return false };
        if queue.relief.is_none() {
            queue.relief = Relief::start(self.clone(), &queue.registry, &queue.stop[1]).ok();
        }
        queue.relief.is_some()
    }
}

/// What the queue has reported of one socket. A connection that has failed or ended wakes both directions, whose next
/// calls then report the reason.
pub(crate) struct SocketEvent {
    pub(crate) token: Token,
    pub(crate) may_read: bool,
    pub(crate) may_write: bool,
}

impl From<&Event> for SocketEvent {
    fn from(event: &Event) -> Self {
        Self {
            token: event.token(),
            may_read: event.is_readable() || event.is_read_closed() || event.is_error(),
            may_write: event.is_writable() || event.is_write_closed() || event.is_error(),
        }
    }
}

/// The handle for waiting on a queue. The reactor's thread locks it only while it waits, and finds `None` once the
/// queue is closed.
type SharedPoller = Mutex<Option<ParentOnly<mio::Poll>>>;

/// An event queue, with a thread that waits on it.
///
/// Dropping the value closes all its descriptors, but does not join the thread. The drop may happen on that very
/// thread, inside a task that the thread is polling.
#[derive(Debug)]
pub(crate) struct EventQueue {
    poller: Arc<SharedPoller>,
    /// A second descriptor of the queue, through which sockets are added while the thread waits.
    pub(crate) registry: ParentOnly<mio::Registry>,
    /// The two ends of a socket pair. Shutting down the first wakes the thread, which watches the second. Mio's own
    /// waker does not expose its descriptor, so it could not be closed in a forked child.
    pub(crate) stop: [Arc<ParentOnly<UnixStream>>; 2],
    /// Whether the first end holds a byte, which is the bell of a [claim](crate::claim).
    pub(crate) is_bell_ringing: bool,
    relief: Option<Relief>,
}

impl EventQueue {
    /// Creates the queue, and starts the thread that runs `reactor`.
    fn start(reactor: Arc<Reactor>) -> io::Result<Self> {
        let poller = ParentOnly::open(mio::Poll::new)?;
        let registry = ParentOnly::open(|| poller.registry().try_clone())?;

        // Open the socket pair, and register both ends to be closed in forked children, with no fork in between.
        let stop =
            without_forks(|| UnixStream::pair().map(|ends| <[_; 2]>::from(ends).map(ParentOnly::adopt)))?;
        registry.register(&mut SourceFd(&stop[1].as_raw_fd()), STOP_TOKEN, Interest::READABLE)?;

        let poller = Arc::new(Mutex::new(Some(poller)));
        let thread_poller = poller.clone();
        let _detached = threads::spawn("raftmap-io", move || reactor.run(&thread_poller))?;
        Ok(Self { poller, registry, stop: stop.map(Arc::new), is_bell_ringing: false, relief: None })
    }

    /// Makes the queue report, under `token`, when `descriptor` becomes readable.
    fn watch(&self, descriptor: RawFd, token: Token) -> io::Result<()> {
        self.registry.register(&mut SourceFd(&descriptor), token, Interest::READABLE)
    }
}

impl Drop for EventQueue {
    fn drop(&mut self) {
        // The thread holds the poller's lock while it waits. Wake it first, and then close the queue.
        let _is_connected = self.stop[0].shutdown(Shutdown::Write);
        *lock(&self.poller) = None;
        self.relief = None;
    }
}
