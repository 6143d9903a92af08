//! Lets a thread run the tasks that it wakes, which saves the switch to their runtime's thread.
//!
//! A task cannot be polled inside its waker, because whoever wakes it may hold a lock that it needs. So the thread
//! [collects](HeldTasks::collect) the woken tasks, and later either runs them or passes them to their runtime. This
//! applies only to tasks from [`share_with_callers`], on a runtime with [`IoDriver::Callers`].
//!
//! Nobody else runs a task while it is held. So a thread that collects must not block: see [`without_holding`].
//!
//! [`IoDriver::Callers`]: crate::runtime::IoDriver::Callers

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use tokio::runtime::Handle;

use crate::reactor::Reactor;
use crate::runtime::{Boxed, boxed, current_reactor};
use crate::socket::{SocketTask, poll_on_either_thread};

/// The most polls in one [`HeldTasks::run`]. The runtime takes over after that, so that the thread gets back to its own
/// work.
const POLLS_PER_RUN_MAX: usize = 64;

thread_local! {
    /// The tasks that this thread has woken, or `None` unless it collects them.
    static COLLECTED: RefCell<Option<HeldTasks>> = const { RefCell::new(None) };
}

/// Tasks that have been woken, and that their runtime does not know of yet. Dropping the value passes them to it.
#[derive(Default)]
pub struct HeldTasks(VecDeque<Arc<SocketTask>>);

impl HeldTasks {
    /// Calls `work`, and adds the tasks that it wakes. `work` must be short.
    pub fn collect<T>(&mut self, work: impl FnOnce() -> T) -> T {
        let _scope = Scope::enter(Some(self));
        work()
    }

    /// Returns the reactor of the first task.
    pub(crate) fn reactor(&self) -> Option<&Arc<Reactor>> {
        self.0.front()?.callers_reactor.as_ref()
    }

    /// Polls the tasks, and those that they wake.
    pub(crate) fn run(&mut self) {
        for _ in 0..POLLS_PER_RUN_MAX {
            let Some(task) = self.0.pop_front() else { return };

            // The thread may be blocked inside another task, whose cooperative budget is not refilled meanwhile.
            let poll = poll_fn(|_| {
                self.collect(|| task.poll_here_or_on_runtime());
                Poll::Ready(())
            });
            let _is_ready =
                pin!(tokio::task::unconstrained(poll)).poll(&mut Context::from_waker(Waker::noop()));
        }
        self.release();
    }

    /// Passes the tasks to their runtime.
    #[inline]
    pub(crate) fn release(&mut self) {
        while let Some(task) = self.0.pop_front() {
            task.wake_on_runtime();
        }
    }
}

impl Drop for HeldTasks {
    #[inline]
    fn drop(&mut self) {
        self.release();
    }
}

impl std::fmt::Debug for HeldTasks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("HeldTasks").field(&self.0.len()).finish()
    }
}

/// Has this thread collect into `target`, or not at all, until the value is dropped.
struct Scope<'a> {
    target: Option<&'a mut HeldTasks>,
    /// Whether an enclosing scope collects.
    was_collecting: bool,
}

impl<'a> Scope<'a> {
    #[inline]
    fn enter(mut target: Option<&'a mut HeldTasks>) -> Self {
        // This scope may last long, so the tasks of an enclosing one are dropped, and so go to their runtime.
        let outer = replace_collected(target.as_deref_mut().map(std::mem::take));
        Self { target, was_collecting: outer.is_some() }
    }
}

impl Drop for Scope<'_> {
    #[inline]
    fn drop(&mut self) {
        let collected = replace_collected(self.was_collecting.then(HeldTasks::default));
        if let (Some(target), Some(collected)) = (&mut self.target, collected) {
            **target = collected;
        }
    }
}

/// Replaces this thread's tasks. A thread that is exiting collects none.
#[inline]
fn replace_collected(tasks: Option<HeldTasks>) -> Option<HeldTasks> {
    COLLECTED.try_with(|collected| collected.replace(tasks)).ok().flatten()
}

fn is_collecting() -> bool {
    COLLECTED.try_with(|collected| collected.borrow().is_some()).unwrap_or(false)
}

/// Adds a woken task to those of this thread. Returns `false` if the task must go to its runtime instead.
pub(crate) fn try_hold(task: &Arc<SocketTask>) -> bool {
    // A task that ended on an unwinding thread would seem to have panicked, and timers need tokio's context.
    let may_hold = is_collecting()
        && !std::thread::panicking()
        && !Handle::try_current().is_err_and(|error| error.is_thread_local_destroyed());
    if may_hold {
        COLLECTED.with_borrow_mut(|collected| {
            if let Some(HeldTasks(tasks)) = collected
                && !tasks.iter().any(|held| Arc::ptr_eq(held, task))
            {
                tasks.push_back(task.clone());
            }
        });
    }
    may_hold
}

/// Calls `work`, which may block or run the program's code. This thread holds no task meanwhile.
pub fn without_holding<T>(work: impl FnOnce() -> T) -> T {
    let _scope = Scope::enter(None);
    work()
}

/// Runs `task` like any future. If the runtime has [`IoDriver::Callers`](crate::runtime::IoDriver::Callers), a thread that
/// wakes the task may also poll it. The task must not block, and must yield only through [`yield_now`].
pub fn share_with_callers(task: Boxed<'static, ()>) -> Boxed<'static, ()> {
    boxed(async {
        match current_reactor().filter(|reactor| reactor.is_open_to_callers) {
            Some(reactor) => poll_on_either_thread(task, Some(reactor)).await,
            None => task.await,
        }
    })
}

/// Yields to the runtime's other tasks, unless a thread runs this task in the runtime's place. Tokio would put the
/// wake-up off until that thread returns to its own scheduler, which it may be blocking.
pub async fn yield_now() {
    if !is_collecting() {
        tokio::task::yield_now().await;
    }
}
