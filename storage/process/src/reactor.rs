//! The library's own event queue, and the thread `raftmap-io` that waits on it and wakes tasks.
//!
//! The queue and its thread exist only while a socket is registered. The queue reports changes, not states. So a socket counts as
//! ready from a report until a call on it would have blocked.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::net::Shutdown;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker};

use mio::unix::SourceFd;
use mio::{Events, Interest, Token};

use crate::{ParentOnly, lock, threads, without_forks};

/// Reports that the thread is to end. Sockets get their tokens from 0 upwards.
const STOP_TOKEN: Token = Token(usize::MAX);
/// How many events the thread takes from the queue at once. Further ones stay there for its next turn.
const EVENTS_MAX: usize = 256;

thread_local! {
    /// Whether this is a reactor's thread, and is free to run the task that it wakes.
    pub(crate) static MAY_RUN_WOKEN_TASK: Cell<bool> = const { Cell::new(false) };
}

/// Whether a socket is ready in one direction, and who waits for that.
#[derive(Debug, Default)]
pub(crate) struct Readiness(Mutex<ReadinessState>);

#[derive(Debug, Default)]
struct ReadinessState {
    /// How many events the queue has reported.
    event_count: u64,
    /// Whether a call would have blocked since the last event. A new socket is simply tried.
    is_blocked: bool,
    wakers: Vec<Waker>,
}

impl Readiness {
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

    /// Makes a call that does not block, and notes if it would have.
    pub(crate) fn try_io<R>(&self, call: impl FnOnce() -> io::Result<R>) -> io::Result<R> {
        let event_count = lock(&self.0).event_count;
        let result = call();

        // An event that has arrived during the call may be newer than its result, and is never reported again.
        if is_would_block(&result) {
            let mut state = lock(&self.0);
            state.is_blocked |= state.event_count == event_count;
        }
        result
    }

    fn on_event(&self) {
        let mut state = lock(&self.0);
        state.event_count += 1;
        state.is_blocked = false;
        let wakers = std::mem::take(&mut state.wakers);
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }
}

pub(crate) fn is_would_block<R>(result: &io::Result<R>) -> bool {
    result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

/// The readiness of a socket in both directions.
#[derive(Debug, Default)]
pub(crate) struct SocketReadiness {
    pub(crate) read: Readiness,
    pub(crate) write: Readiness,
}

/// A socket that the reactor can close without its owner.
pub(crate) trait Close: Send + Sync {
    /// Returns once the descriptor is closed.
    fn close(&self);
}

#[derive(Debug)]
struct Registration {
    descriptor: RawFd,
    socket: Weak<dyn Close>,
    readiness: Arc<SocketReadiness>,
    /// Whether the queue also reports room to write. It would do so after nearly every send, so it is asked only once a send has
    /// found no room.
    reports_writable: bool,
}

/// The event queue of one runtime, and of those that were started from it.
#[derive(Debug, Default)]
pub(crate) struct Reactor(Mutex<ReactorState>);

#[derive(Debug, Default)]
struct ReactorState {
    sockets: BTreeMap<Token, Registration>,
    next_token: usize,
    /// `None` while there are no sockets.
    queue: Option<EventQueue>,
    /// Whether the runtime has ended, so that no new socket is accepted.
    is_closed: bool,
}

impl Reactor {
    /// Starts to watch `descriptor`, which must stay open until [`Self::deregister`] or [`Close::close`] is called.
    pub(crate) fn register(
        self: &Arc<Self>,
        descriptor: RawFd,
        socket: Weak<dyn Close>,
    ) -> io::Result<(Token, Arc<SocketReadiness>)> {
        let mut state = lock(&self.0);
        if state.is_closed {
            return Err(io::Error::other("the map's runtime has ended"));
        }

        let token = Token(state.next_token);
        state.next_token += 1;
        let watch = |queue: &EventQueue| {
            queue.registry.register(&mut SourceFd(&descriptor), token, Interest::READABLE)
        };
        match &state.queue {
            Some(queue) => watch(queue)?,
            None => {
                let queue = EventQueue::start(self.clone())?;
                watch(&queue)?;
                state.queue = Some(queue);
            }
        }

        let readiness = Arc::<SocketReadiness>::default();
        let registration =
            Registration { descriptor, socket, readiness: readiness.clone(), reports_writable: false };
        state.sockets.insert(token, registration);
        Ok((token, readiness))
    }

    /// Makes the queue report room to write, at once if there is some already.
    pub(crate) fn report_writable(&self, token: Token) -> io::Result<()> {
        let ReactorState { sockets, queue, .. } = &mut *lock(&self.0);
        if let Some((socket, queue)) = sockets.get_mut(&token).zip(queue.as_ref())
            && !socket.reports_writable
        {
            let both = Interest::READABLE | Interest::WRITABLE;
            queue.registry.reregister(&mut SourceFd(&socket.descriptor), token, both)?;
            socket.reports_writable = true;
        }
        Ok(())
    }

    /// Stops watching a socket, and closes it. The last socket takes the queue and its thread with it.
    pub(crate) fn deregister(&self, token: Token, socket: &dyn Close) {
        // All is closed under the lock, so that nothing is left open when a concurrent `close` returns.
        let mut state = lock(&self.0);
        let registration = state.sockets.remove(&token);
        if let Some((registration, queue)) = registration.as_ref().zip(state.queue.as_ref()) {
            let _ends_with_the_close = queue.registry.deregister(&mut SourceFd(&registration.descriptor));
        }
        socket.close();
        if state.sockets.is_empty() {
            state.queue = None;
        }

        // The registration has wakers, whose drop may drop a task with another socket.
        drop(state);
    }

    /// Closes all sockets and the queue. Every later call on such a socket fails.
    pub(crate) fn close(&self) {
        let mut state = lock(&self.0);
        state.is_closed = true;
        state.queue = None;
        let registrations = std::mem::take(&mut state.sockets);
        for socket in registrations.values().filter_map(|registration| registration.socket.upgrade()) {
            socket.close();
        }
        drop(state);

        for Registration { readiness, .. } in registrations.values() {
            readiness.read.on_event();
            readiness.write.on_event();
        }
    }

    /// The reactor's thread.
    fn run(&self, poller: &SharedPoller) {
        MAY_RUN_WOKEN_TASK.set(true);
        let mut events = Events::with_capacity(EVENTS_MAX);
        loop {
            // With an open queue and a buffer, the wait fails only if it is interrupted.
            let waited = lock(poller).as_mut().map(|poller| poller.poll(&mut events, None));
            match waited {
                Some(Ok(())) if events.iter().all(|event| event.token() != STOP_TOKEN) => {}
                Some(Err(error)) if error.kind() == io::ErrorKind::Interrupted => continue,
                Some(_) | None => return,
            }

            // A connection that has failed or ended wakes both directions, whose next calls find the reason.
            for event in &events {
                let found = lock(&self.0).sockets.get(&event.token()).map(|found| found.readiness.clone());
                let Some(readiness) = found else { continue };
                if event.is_readable() || event.is_read_closed() || event.is_error() {
                    readiness.read.on_event();
                }
                if event.is_writable() || event.is_write_closed() || event.is_error() {
                    readiness.write.on_event();
                }
            }
        }
    }
}

/// The waiting end of a queue. The reactor's thread locks it only while it waits, and finds `None` once the queue is closed.
type SharedPoller = Mutex<Option<ParentOnly<mio::Poll>>>;

/// An event queue with a thread that waits on it. The drop closes all its descriptors, but does not wait for the thread's end,
/// since the task that this thread is running may be the one that drops the queue.
#[derive(Debug)]
struct EventQueue {
    poller: Arc<SharedPoller>,
    registry: ParentOnly<mio::Registry>,
    /// The ends of a connection whose shutdown wakes the thread. Mio's own waker does not tell its descriptor.
    stop: [ParentOnly<UnixStream>; 2],
}

impl EventQueue {
    fn start(reactor: Arc<Reactor>) -> io::Result<Self> {
        let poller = ParentOnly::open(mio::Poll::new)?;
        let registry = ParentOnly::open(|| poller.registry().try_clone())?;
        let stop =
            without_forks(|| UnixStream::pair().map(|ends| <[_; 2]>::from(ends).map(ParentOnly::adopt)))?;
        registry.register(&mut SourceFd(&stop[1].as_raw_fd()), STOP_TOKEN, Interest::READABLE)?;

        let poller = Arc::new(Mutex::new(Some(poller)));
        let of_the_thread = poller.clone();
        let _detached = threads::spawn("raftmap-io", move || reactor.run(&of_the_thread))?;
        Ok(Self { poller, registry, stop })
    }
}

impl Drop for EventQueue {
    fn drop(&mut self) {
        let _is_connected = self.stop[0].shutdown(Shutdown::Write);
        *lock(&self.poller) = None;
    }
}
