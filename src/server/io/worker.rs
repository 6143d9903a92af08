//! A *worker* processes a queue of items in order, on a background thread.
//!
//! [`start_worker`] takes the function to run for each item, and returns a [`WorkSender`] for the queue. A member of a
//! cluster keeps its workers' threads for good. A [private map](crate::Node::open) starts them on demand, so that an
//! idle map leaves no such thread in its process.
//!
//! A worker has at most one thread at a time. An on-demand thread ends when the queue has been empty for a while, and
//! leaves the function behind for the next thread.

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use crate::server::io::node_state::lock;

/// How long a thread that is started on demand waits for more work.
const WORKER_THREAD_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Decides when a worker has a thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThreadStartPolicy {
    /// The thread starts with the worker and stays, so that a process that later runs out of threads does not delay
    /// heartbeats.
    Permanent,
    /// The thread runs only while there is work. If no thread can be started, the sender does the work itself.
    OnDemand,
}

/// Queues items for a worker. Dropping the sender lets the worker end once its queue is empty.
pub struct WorkSender<T: Send + 'static>(Arc<Worker<T>>);

/// A handle that waits for the end of a worker.
pub struct WorkerJoinHandle(Box<dyn FnOnce() -> bool + Send>);

/// What a worker's sender, thread and join handle share.
struct Worker<T> {
    /// The name of the thread.
    name: &'static str,
    state: Mutex<WorkerState<T>>,
    /// Signalled when an item is queued, the sender is dropped, or the thread ends.
    changed: Condvar,
}

struct WorkerState<T> {
    queue: VecDeque<T>,
    /// The function that processes an item. `None` while a thread has taken it, and after it has panicked.
    run: Option<Box<dyn FnMut(T) + Send>>,
    /// Whether a thread is processing the queue or is about to. That may be the sender's own thread.
    has_thread: bool,
    /// Whether the [`WorkSender`] still exists.
    has_sender: bool,
    has_panicked: bool,
}

impl<T> WorkerState<T> {
    /// Returns whether the queue is empty, but may still get more items.
    fn should_wait_for_work(&self) -> bool {
        self.queue.is_empty() && self.has_sender && !self.has_panicked
    }
}

/// Starts a worker that passes each item to `run`. If `run` panics, it is dropped, and the remaining items are
/// discarded.
///
/// # Errors
/// A permanent thread could not be started.
pub fn start_worker<T: Send + 'static>(
    name: &'static str,
    threading: ThreadStartPolicy,
    run: impl FnMut(T) + Send + 'static,
) -> io::Result<(WorkSender<T>, WorkerJoinHandle)> {
    let has_thread = threading == ThreadStartPolicy::Permanent;
    let state = WorkerState {
        queue: VecDeque::new(),
        run: Some(Box::new(run)),
        has_thread,
        has_sender: true,
        has_panicked: false,
    };
    let worker = Arc::new(Worker { name, state: Mutex::new(state), changed: Condvar::new() });

    if has_thread {
        worker.spawn_thread(Duration::MAX)?;
    }
    Ok((WorkSender(worker.clone()), WorkerJoinHandle(Box::new(move || worker.join_and_report_panic()))))
}

impl<T: Send + 'static> WorkSender<T> {
    /// Starts the worker's thread if it has none. Returns `false` if no thread can be started, in which case
    /// [`send`](Self::send) would do the work on the calling thread.
    pub fn ensure_thread(&self) -> bool {
        let mut state = lock(&self.0.state);
        if !state.has_thread {
            state.has_thread = self.0.spawn_thread(WORKER_THREAD_IDLE_TIMEOUT).is_ok();
        }
        state.has_thread
    }

    /// Queues an item, and starts the thread if necessary. After a panic of the worker the item is dropped, because the
    /// node is stopping.
    pub fn send(&self, item: T) {
        let mut state = lock(&self.0.state);
        if state.has_panicked {
            return;
        }

        state.queue.push_back(item);
        let had_thread = std::mem::replace(&mut state.has_thread, true);
        drop(state);

        if had_thread {
            self.0.changed.notify_all();
            return;
        }

        let spawned = self.0.spawn_thread(WORKER_THREAD_IDLE_TIMEOUT);
        if spawned.is_err() {
            // No thread can be started, so do the work here.
            self.0.process_queue(Duration::ZERO);
        }
    }
}

impl<T: Send + 'static> Drop for WorkSender<T> {
    fn drop(&mut self) {
        lock(&self.0.state).has_sender = false;
        self.0.changed.notify_all();
    }
}

impl WorkerJoinHandle {
    /// Creates a handle from a function that waits for some threads, and returns whether any of them has panicked.
    pub fn new(join: impl FnOnce() -> bool + Send + 'static) -> Self {
        Self(Box::new(join))
    }

    /// Waits until the sender is dropped and all work is done, and then drops the worker's function. Returns whether
    /// the worker has panicked.
    pub fn join_and_report_panic(self) -> bool {
        (self.0)()
    }
}

impl<T: Send + 'static> Worker<T> {
    /// Starts a thread that ends after it has been idle for `linger`.
    fn spawn_thread(self: &Arc<Self>, linger: Duration) -> io::Result<()> {
        let worker = self.clone();
        raftmap_process::threads::spawn(self.name, move || worker.process_queue(linger)).map(drop)
    }

    /// Processes items until the queue has been empty for `linger`. Does not linger once the sender is gone or the
    /// function has panicked.
    fn process_queue(&self, linger: Duration) {
        let mut run = lock(&self.state).run.take();
        loop {
            let waited = self
                .changed
                .wait_timeout_while(lock(&self.state), linger, |state| state.should_wait_for_work());
            let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);

            let Some(item) = state.queue.pop_front() else {
                // Leave the function for the next thread, and wake a join that may be waiting.
                state.run = run;
                state.has_thread = false;
                self.changed.notify_all();
                return;
            };
            drop(state);

            // After a panic there is no function, and the remaining items are dropped.
            let Some(function) = run.as_mut() else { continue };
            let has_panicked = catch_unwind(AssertUnwindSafe(|| function(item))).is_err();
            if has_panicked {
                lock(&self.state).has_panicked = true;
                run = None;
            }
        }
    }

    /// Implements [`WorkerJoinHandle::join_and_report_panic`].
    fn join_and_report_panic(&self) -> bool {
        let waited = self.changed.wait_while(lock(&self.state), |state| state.has_sender || state.has_thread);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner);
        let run = state.run.take();
        let has_panicked = state.has_panicked;

        // Drop the function, and all that it owns, outside the lock.
        drop(state);
        drop(run);
        has_panicked
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn a_worker_keeps_its_queue_order_when_its_idle_thread_ends_and_restarts() {
        let (done, results) = channel();
        let run = move |item| done.send((item, std::thread::current().id())).unwrap();
        let (sender, end) = start_worker("test", ThreadStartPolicy::OnDemand, run).unwrap();
        assert!(!lock(&sender.0.state).has_thread);
        for item in 0..100 {
            sender.send(item);
        }
        drop(sender.0.changed.wait_while(lock(&sender.0.state), |state| state.has_thread).unwrap());
        for item in 100..200 {
            sender.send(item);
        }
        drop(sender);
        assert!(!end.join_and_report_panic());
        let results: Vec<_> = results.iter().collect();
        assert!(results.iter().map(|(item, _)| *item).eq(0..200));
        assert_ne!(results[99].1, results[100].1);
    }

    #[test]
    fn a_panic_in_a_worker_drops_its_closure_and_is_reported_by_join() {
        for threading in [ThreadStartPolicy::Permanent, ThreadStartPolicy::OnDemand] {
            let (done, results) = channel();
            let run = move |item| done.send(if item == 2 { panic!("planted") } else { item }).unwrap();
            let (sender, end) = start_worker("test", threading, run).unwrap();
            for item in 1..=3 {
                sender.send(item);
            }
            assert_eq!(results.iter().collect::<Vec<_>>(), [1]);
            drop(sender);
            assert!(end.join_and_report_panic());
        }
    }
}
