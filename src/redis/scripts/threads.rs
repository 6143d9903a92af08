//! The pool of threads that run one listener's scripts. Each thread keeps a Lua sandbox, and sleeps while no job waits.
//!
//! Waking a thread costs more than running a short script, so the pool wakes as few threads as it can:
//!
//! 1. A caller queues its job, and yields so that other tasks can queue theirs.
//! 2. The first of these callers to continue wakes one thread, which runs all queued jobs.
//! 3. When that thread finds the queue empty, it wakes all callers together.
//! 4. A caller that has no result after [`PATIENCE`] may be stuck behind a slow script, and wakes a further thread.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, Thread};
use std::time::Duration;

use tokio::sync::{Notify, oneshot};

use super::sandbox::LuaSandbox;

/// The most scripts that run at once. Others wait until their deadline.
const SCRIPT_THREADS_MAX: usize = 4;
/// How long a caller waits for the queue to drain, before it looks for its result or wakes a further thread.
const PATIENCE: Duration = Duration::from_millis(2);

/// Work for a thread, which passes in its own sandbox.
type Job = Box<dyn FnOnce(&mut LuaSandbox) + Send>;

/// The pool's handle. Threads start on demand. Once the handle is dropped, each thread ends after its current job.
#[derive(Default)]
pub(super) struct ScriptThreads(Arc<Shared>);

/// The state that the handle and the threads share.
#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    /// Notified whenever a thread finds the queue empty.
    drained: Notify,
}

/// The waiting jobs, and the state of the threads.
#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    /// Whether a thread is working through the jobs: one was woken, and none has found the queue empty since.
    is_served: bool,
    /// The parked threads. The last one is woken first, because its memory is the most likely to be in a processor's
    /// cache.
    sleeping: Vec<Thread>,
    /// The number of threads that have been started.
    threads: usize,
    /// Whether the handle has been dropped.
    is_closed: bool,
}

impl ScriptThreads {
    /// Runs `work` on one of the threads, and returns its result. Returns `None` if `work` has panicked, or if no
    /// thread could be started. If this future is dropped, work that has not begun is skipped.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut LuaSandbox) -> T + Send + 'static,
    ) -> Option<T> {
        let (done, result) = oneshot::channel();
        let drained = self.0.drained.notified();
        self.0.lock().jobs.push_back(Box::new(move |sandbox| {
            if !done.is_closed() {
                _ = done.send(work(sandbox));
            }
        }));

        // Let the other tasks that are ready add their jobs first, so that one wake-up serves them all.
        tokio::task::yield_now().await;
        if !self.0.lock().is_served {
            self.wake_thread();
        }

        // Wait for the whole queue instead of this job's result, so that the callers are woken together.
        _ = tokio::time::timeout(PATIENCE, drained).await;
        if result.is_empty() {
            self.wake_thread();
        }

        result.await.ok()
    }

    /// Wakes a sleeping thread, or else starts a new one. Does nothing if no job waits, or if the most threads are
    /// already running.
    fn wake_thread(&self) {
        let mut queue = self.0.lock();
        if queue.jobs.is_empty() {
            return;
        }

        queue.is_served = true;
        if let Some(thread) = queue.sleeping.pop() {
            drop(queue);
            thread.unpark();
        } else if queue.threads < SCRIPT_THREADS_MAX {
            self.start_thread(&mut queue);
        }
    }

    /// Starts a thread. If that fails and there is no other thread, drops the queued jobs so that their callers fail.
    fn start_thread(&self, queue: &mut Queue) {
        let shared = self.0.clone();
        match raftmap_process::threads::spawn("raftmap-script", move || shared.serve()) {
            Ok(_) => queue.threads += 1,
            Err(error) if queue.threads == 0 => {
                tracing::warn!(
                    %error,
                    "cannot start a thread for scripts"
                );
                queue.jobs.clear();
                queue.is_served = false;
            }
            Err(error) => tracing::debug!(
                %error,
                "cannot start a further thread for scripts"
            ),
        }
    }
}

impl Drop for ScriptThreads {
    fn drop(&mut self) {
        let mut queue = self.0.lock();
        queue.is_closed = true;
        for thread in queue.sleeping.drain(..) {
            thread.unpark();
        }
    }
}

impl Shared {
    /// Runs jobs until the pool is closed. This is the main function of each thread.
    fn serve(&self) {
        let mut sandbox = LuaSandbox::default();
        while let Some(job) = self.next_job() {
            // A panic may leave the sandbox in any state, so it is replaced.
            if catch_unwind(AssertUnwindSafe(|| job(&mut sandbox))).is_err() {
                sandbox = LuaSandbox::default();
            }
        }
    }

    /// Takes the next job, and sleeps while there is none. Returns `None` once the pool is closed.
    fn next_job(&self) -> Option<Job> {
        loop {
            let mut queue = self.lock();
            if queue.is_closed {
                return None;
            }
            if let Some(job) = queue.jobs.pop_front() {
                return Some(job);
            }

            let this_thread = thread::current();
            queue.is_served = false;
            queue.sleeping.push(this_thread.clone());
            drop(queue);
            self.drained.notify_waiters();

            // `park` may return spuriously. A thread that was really woken has been removed from `sleeping`.
            while self.lock().sleeping.iter().any(|thread| thread.id() == this_thread.id()) {
                thread::park();
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tokio::task::JoinSet;

    use super::*;

    async fn in_time<T>(future: impl Future<Output = T>) -> T {
        tokio::time::timeout(Duration::from_secs(60), future).await.expect("a job is stuck")
    }

    /// Queues jobs that end when their senders are dropped.
    async fn hold(threads: &Arc<ScriptThreads>, count: usize) -> (Vec<mpsc::Sender<()>>, JoinSet<()>) {
        let mut senders = Vec::new();
        let mut callers = JoinSet::new();
        for _ in 0..count {
            let (sender, released) = mpsc::channel();
            let threads = threads.clone();
            senders.push(sender);
            callers.spawn(async move { threads.run(move |_| _ = released.recv()).await.unwrap() });
        }
        tokio::task::yield_now().await;
        (senders, callers)
    }

    #[tokio::test]
    async fn long_jobs_hold_up_neither_the_job_before_nor_the_job_behind() {
        let threads = Arc::<ScriptThreads>::default();
        let around = async {
            let held = hold(&threads, SCRIPT_THREADS_MAX - 1).await;
            (threads.run(|_| 2).await, held)
        };
        let (before, (behind, _held)) = in_time(async { tokio::join!(threads.run(|_| 1), around) }).await;
        assert_eq!([before, behind], [Some(1), Some(2)]);
    }

    #[tokio::test]
    async fn a_job_waits_while_all_threads_are_busy_and_is_skipped_once_its_caller_has_left() {
        let threads = Arc::<ScriptThreads>::default();
        let (senders, callers) = hold(&threads, SCRIPT_THREADS_MAX).await;
        let (begun, mut has_begun) = tokio::sync::mpsc::unbounded_channel();
        let late = threads.run(move |_| begun.send(()));
        assert!(tokio::time::timeout(20 * PATIENCE, late).await.is_err());
        drop(senders);
        in_time(callers.join_all()).await;
        assert_eq!(in_time(has_begun.recv()).await, None);
        assert_eq!(threads.0.lock().threads, SCRIPT_THREADS_MAX);
    }

    #[tokio::test]
    async fn panics_use_up_no_threads() {
        let threads = ScriptThreads::default();
        for _ in 0..=SCRIPT_THREADS_MAX {
            assert_eq!(in_time(threads.run(|_| panic!("on purpose"))).await, None::<()>);
        }
        assert_eq!(in_time(threads.run(|_| 1)).await, Some(1));
    }

    #[tokio::test]
    async fn the_threads_end_with_the_listener() {
        let threads = ScriptThreads::default();
        in_time(threads.run(|_| ())).await;
        let shared = Arc::downgrade(&threads.0);
        drop(threads);
        in_time(async {
            while shared.strong_count() > 0 {
                tokio::time::sleep(PATIENCE).await;
            }
        })
        .await;
    }
}
