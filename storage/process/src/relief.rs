//! Lets a thread of a [reactor](crate::reactor) do work that may block, without delaying any socket.
//!
//! Handing a request to another thread costs a third as much as syncing it. But a reactor's thread that synced would keep
//! all other requests waiting for the disk. So a second thread, the *relief*, waits on the same event queue. Linux gives
//! each event to only one waiter, the latest, so the relief sleeps until an event comes while the other thread is busy.
//!
//! Other systems have no relief, and their reactors take no such work.

use std::cell::{Cell, RefCell};
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};

use crate::reactor::{MAY_RUN_WOKEN_TASK, Reactor};
use crate::{ParentOnly, lock};

/// What a reactor's thread does once it has passed on all events that it has received.
type Work = Box<dyn FnOnce()>;

thread_local! {
    /// Whether this thread is passing on events, and has no work to do afterwards.
    static TAKES_WORK: Cell<bool> = const { Cell::new(false) };
    static WORK: RefCell<Option<Work>> = const { RefCell::new(None) };
}

/// Returns whether [`leave_work`] may be called on this thread.
pub(crate) fn takes_work() -> bool {
    TAKES_WORK.get()
}

/// Has this thread do `work` at the end of [`dispatch_and_work`]. The reactor must have its relief.
pub(crate) fn leave_work(work: Work) {
    TAKES_WORK.set(false);
    WORK.set(Some(work));
}

/// Calls `dispatch`, which passes events to their tasks, and then does the work that a task has left.
pub(crate) fn dispatch_and_work(dispatch: impl FnOnce()) {
    TAKES_WORK.set(true);
    MAY_RUN_WOKEN_TASK.set(true);
    dispatch();
    // The work may wake a task while it holds a lock that the task needs.
    MAY_RUN_WOKEN_TASK.set(false);

    let has_work = !TAKES_WORK.replace(false);
    if has_work && let Some(work) = WORK.take() {
        work();
    }
}

/// The relief's own descriptor of the event queue, which the relief locks while it waits. Dropping the value closes the
/// descriptor, and so must follow the queue's stop event.
#[derive(Debug)]
pub(crate) struct Relief(Arc<Mutex<Option<ParentOnly<mio::Registry>>>>);

impl Relief {
    /// Starts a second thread on `queue`, which ends when `stop` is readable.
    #[cfg(target_os = "linux")]
    pub(crate) fn start(reactor: Arc<Reactor>, queue: &mio::Registry, stop: &UnixStream) -> io::Result<Self> {
        use rustix::event::epoll::{EventData, EventFlags, modify};

        // Without the flag for edges, the stop event reaches both threads.
        modify(queue, stop, EventData::new_u64(crate::reactor::STOP_TOKEN.0 as u64), EventFlags::IN)?;

        let queue = Arc::new(Mutex::new(Some(ParentOnly::open(|| queue.try_clone())?)));
        let relief = Self(queue.clone());
        let _detached = crate::threads::spawn("raftmap-io", move || run(&reactor, &queue))?;
        Ok(relief)
    }

    #[cfg(not(target_os = "linux"))]
    pub(crate) fn start(_: Arc<Reactor>, _: &mio::Registry, _: &UnixStream) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

impl Drop for Relief {
    fn drop(&mut self) {
        *lock(&self.0) = None;
    }
}

/// Runs the relief's thread. Mio lets only one thread wait, so this one calls epoll itself.
#[cfg(target_os = "linux")]
fn run(reactor: &Reactor, queue: &Mutex<Option<ParentOnly<mio::Registry>>>) {
    use rustix::buffer::spare_capacity;
    use rustix::event::epoll::{Event, EventFlags, wait};

    use crate::reactor::{EVENTS_MAX, STOP_TOKEN, SocketEvent};

    let translate = |&Event { flags, data, .. }: &Event| SocketEvent {
        token: mio::Token(data.u64() as usize),
        may_read: flags.intersects(EventFlags::IN | EventFlags::RDHUP | EventFlags::HUP | EventFlags::ERR),
        may_write: flags.intersects(EventFlags::OUT | EventFlags::HUP | EventFlags::ERR),
    };

    let mut events = Vec::with_capacity(EVENTS_MAX);
    loop {
        events.clear();
        let waited = lock(queue).as_ref().map(|queue| wait(queue, spare_capacity(&mut events), None));
        match waited {
            Some(Ok(_) | Err(rustix::io::Errno::INTR)) => {}
            Some(Err(_)) | None => return,
        }

        if events.iter().any(|event| translate(event).token == STOP_TOKEN) {
            return;
        }
        reactor.dispatch(events.iter().map(translate));
    }
}
