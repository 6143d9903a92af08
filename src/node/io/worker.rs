//! A background thread that works through a queue in order. A member's threads are permanent. Those of a private map exist only
//! while there is work, so that an idle map leaves none in its process.

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use crate::node::io::node_state::lock;

/// How long a thread that is started on demand waits for more work.
const WORKER_THREAD_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// When a worker has a thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThreadStartPolicy {
    /// From its start on, so that a process that runs out of threads later does not delay heartbeats.
    Permanent,
    /// While it has work. If no thread can be started then, the sender does the work.
    OnDemand,
}

/// Queues work, and never waits while a thread can be had. Dropping it lets the thread end.
pub struct WorkSender<T: Send + 'static>(Arc<Worker<T>>);

/// Waits for the end of a worker.
pub struct WorkerJoinHandle(Box<dyn FnOnce() -> bool + Send>);

struct Worker<T> {
    name: &'static str,
    state: Mutex<WorkerState<T>>,
    changed: Condvar,
}

struct WorkerState<T> {
    queue: VecDeque<T>,
    /// `None` while a thread has it, and after it has panicked.
    run: Option<Box<dyn FnMut(T) + Send>>,
    has_thread: bool,
    has_sender: bool,
    has_panicked: bool,
}

/// Starts a worker that passes each item to `run`. If `run` panics, it is dropped, and gets no further item.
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
    /// Starts the thread if there is none. `false`: the process cannot have another, so a sender would do the work itself.
    pub fn ensure_thread(&self) -> bool {
        let mut state = lock(&self.0.state);
        state.has_thread = state.has_thread || self.0.spawn_thread(WORKER_THREAD_IDLE_TIMEOUT).is_ok();
        state.has_thread
    }

    /// Queues an item. A worker that has panicked takes none; the node is stopping then.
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
        } else if self.0.spawn_thread(WORKER_THREAD_IDLE_TIMEOUT).is_err() {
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
    /// An end for which `join` waits. It returns whether a thread has panicked.
    pub fn new(join: impl FnOnce() -> bool + Send + 'static) -> Self {
        Self(Box::new(join))
    }

    /// Waits until the sender is dropped and all work is done, then drops what the worker owns. Returns whether it panicked.
    pub fn join_and_report_panic(self) -> bool {
        (self.0)()
    }
}

impl<T: Send + 'static> Worker<T> {
    fn spawn_thread(self: &Arc<Self>, linger: Duration) -> io::Result<()> {
        let worker = self.clone();
        raftmap_process::threads::spawn(self.name, move || worker.process_queue(linger)).map(drop)
    }

    fn process_queue(&self, linger: Duration) {
        let mut run = lock(&self.state).run.take();
        loop {
            let is_idle = |state: &mut WorkerState<T>| {
                state.queue.is_empty() && state.has_sender && !state.has_panicked
            };
            let waited = self.changed.wait_timeout_while(lock(&self.state), linger, is_idle);
            let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
            let Some(item) = state.queue.pop_front() else {
                state.run = run;
                state.has_thread = false;
                return self.changed.notify_all();
            };
            drop(state);
            if run.as_mut().is_some_and(|run| catch_unwind(AssertUnwindSafe(|| run(item))).is_err()) {
                lock(&self.state).has_panicked = true;
                run = None;
            }
        }
    }

    fn join_and_report_panic(&self) -> bool {
        let waited = self.changed.wait_while(lock(&self.state), |state| state.has_sender || state.has_thread);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner);
        let run = state.run.take();
        let has_panicked = state.has_panicked;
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
