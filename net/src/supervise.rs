//! Supervision of the transport's tasks.
//!
//! Tokio catches a task's panic and carries on. A node would then keep running although it no longer receives anything.
//! So every task of a transport, including quinn's own, holds a [`PanicReporter`], and the first panic calls the
//! owner's [`OnDead`] callback.
//!
//! The [`TransportTaskSupervisor`] also carries the signal to stop, and counts the running tasks so that a shutdown can
//! wait for them.

use std::fmt;
use std::future::Future;
use std::io;
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
use raftmap_process::ParentOnly;
use raftmap_process::held::share_with_callers;
use raftmap_process::runtime::{Boxed, boxed};
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::socket::CountingSocket;
use crate::timer::QuicTimer;

/// A callback that is called once, with the reason, when the transport has failed.
pub type OnDead = Box<dyn FnOnce(String) + Send>;

/// Locks `mutex`, ignoring poisoning: the guarded data is consistent at every step, and the panic is reported
/// separately.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Spawns tasks, reports their panics, and signals them to stop. Cheap to clone.
#[derive(Clone)]
pub(crate) struct TransportTaskSupervisor(Arc<SupervisorState>);

struct SupervisorState {
    /// The runtime on which the tasks run.
    handle: Handle,
    /// The owner's callback, or `None` once a failure has been reported.
    on_dead: Mutex<Option<OnDead>>,
    /// Whether the tasks have been asked to stop.
    stopping: watch::Sender<bool>,
    /// The number of spawned tasks that have not ended.
    running: AtomicUsize,
    /// Signalled whenever `running` falls.
    changed: watch::Sender<()>,
    /// The number of packets sent by all sockets of this transport.
    datagrams_sent: Arc<AtomicU64>,
}

impl fmt::Debug for TransportTaskSupervisor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tasks").field("running", &self.0.running).finish_non_exhaustive()
    }
}

impl TransportTaskSupervisor {
    pub(crate) fn new(handle: Handle, on_dead: OnDead) -> Self {
        TransportTaskSupervisor(Arc::new(SupervisorState {
            handle,
            on_dead: Mutex::new(Some(on_dead)),
            stopping: watch::Sender::new(false),
            running: AtomicUsize::new(0),
            changed: watch::Sender::new(()),
            datagrams_sent: Arc::default(),
        }))
    }

    /// Returns the counter of sent packets, to which each socket of this transport adds.
    pub(crate) fn datagram_counter(&self) -> Arc<AtomicU64> {
        self.0.datagrams_sent.clone()
    }

    /// Returns the runtime on which the tasks run.
    pub(crate) fn handle(&self) -> &Handle {
        &self.0.handle
    }

    /// Runs `future` as a task that [`wait_for_all_tasks`](Self::wait_for_all_tasks) waits for. `name` identifies the
    /// task in the report of a panic.
    pub(crate) fn spawn(&self, name: &'static str, future: impl Future<Output = ()> + Send + 'static) {
        self.0.running.fetch_add(1, Ordering::SeqCst);
        let counted = RunningTaskGuard(self.0.clone());

        let guarded = self.with_panic_reporting(name, future);
        self.0.handle.spawn(boxed(async move {
            let _counted = counted;
            guarded.await;
        }));
    }

    /// Wraps `future` so that a panic in it is reported.
    pub(crate) fn with_panic_reporting<T>(
        &self,
        name: &'static str,
        future: impl Future<Output = T> + Send + 'static,
    ) -> Boxed<'static, T> {
        let reporter = self.panic_reporter(name);
        boxed(async move {
            let _reporter = reporter;
            future.await
        })
    }

    /// Returns a guard that reports a panic of the task called `name`, if the panic unwinds through the guard.
    pub(crate) fn panic_reporter(&self, name: &'static str) -> PanicReporter {
        PanicReporter { name, inner: self.0.clone() }
    }

    /// Reports that the transport has failed. Only the first report reaches the owner.
    pub(crate) fn report_transport_failure(&self, reason: String) {
        self.0.report_transport_failure(reason);
    }

    /// Returns the number of packets that the sockets of this transport have sent.
    pub(crate) fn datagrams_sent(&self) -> u64 {
        self.0.datagrams_sent.load(Ordering::Relaxed)
    }

    /// Asks all tasks to stop, without waiting for them.
    pub(crate) fn stop(&self) {
        self.0.stopping.send_replace(true);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        *self.0.stopping.borrow()
    }

    /// Waits until [`stop`](Self::stop) has been called.
    pub(crate) async fn wait_for_stop_signal(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.0.stopping.subscribe().wait_for(|stopping| *stopping).await;
    }

    /// Waits until every task from [`spawn`](Self::spawn) has ended.
    pub(crate) async fn wait_for_all_tasks(&self) {
        // Subscribe before reading the count, so that no task can end unnoticed in between.
        let mut changed = self.0.changed.subscribe();
        while self.0.running.load(Ordering::SeqCst) > 0 {
            let _ = changed.changed().await;
        }
    }
}

impl SupervisorState {
    /// Calls the owner's callback, unless an earlier failure has already done so.
    fn report_transport_failure(&self, reason: String) {
        let on_dead = lock(&self.on_dead).take();
        if let Some(on_dead) = on_dead {
            tracing::error!(reason, "the transport is dead");
            on_dead(reason);
        }
    }
}

/// Counts a task as running until the guard is dropped, whether the task finishes, panics or is cancelled.
struct RunningTaskGuard(Arc<SupervisorState>);

impl Drop for RunningTaskGuard {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Ordering::SeqCst);
        self.0.changed.send_replace(());
    }
}

/// A guard held inside a task, which reports a panic that unwinds through it.
pub(crate) struct PanicReporter {
    name: &'static str,
    inner: Arc<SupervisorState>,
}

impl Drop for PanicReporter {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.inner.report_transport_failure(format!("the transport's {} task panicked", self.name));
        }
    }
}

/// The adapter through which quinn uses Tokio. It reports panics in quinn's own tasks, which one hostile packet may
/// cause, and supplies this crate's timer and socket.
#[derive(Debug)]
pub(crate) struct SupervisedRuntime(pub(crate) TransportTaskSupervisor);

impl Runtime for SupervisedRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        Box::pin(QuicTimer::new(at))
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.0.handle().spawn(share_with_callers(self.0.with_panic_reporting("QUIC", future)));
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        Ok(Arc::new(CountingSocket::new(ParentOnly::adopt(socket), self.0.datagram_counter())?))
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    fn tasks() -> (TransportTaskSupervisor, mpsc::Receiver<String>) {
        let (dead, reports) = mpsc::channel();
        (
            TransportTaskSupervisor::new(
                Handle::current(),
                Box::new(move |reason| dead.send(reason).unwrap()),
            ),
            reports,
        )
    }

    #[tokio::test]
    async fn several_task_panics_are_reported_once() {
        let (tasks, reports) = tasks();
        for _ in 0..2 {
            tasks.spawn("test", async {
                tokio::task::yield_now().await;
                panic!("on purpose");
            });
        }
        SupervisedRuntime(tasks.clone()).spawn(Box::pin(async { panic!("on purpose") }));
        tasks.wait_for_all_tasks().await;
        let reason = reports.try_recv().unwrap();
        assert!(reason.contains("panicked"), "{reason}");
        assert!(reports.try_recv().is_err(), "only the first panic is reported");
    }

    #[tokio::test]
    async fn a_finished_or_aborted_task_is_not_reported_as_a_panic() {
        let (tasks, reports) = tasks();
        tasks.spawn("ends", async {});
        let mut set = tokio::task::JoinSet::new();
        set.spawn(tasks.with_panic_reporting("aborted", std::future::pending::<()>()));
        tokio::task::yield_now().await;
        set.shutdown().await;
        tasks.wait_for_all_tasks().await;
        assert!(reports.try_recv().is_err());
    }
}
