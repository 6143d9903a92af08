//! The two threads that write the log.
//!
//! The *log writer* (`LogWriter`) decides when the write-ahead log is written and synced, but has no thread. This
//! module runs it:
//!
//! - The *log thread* takes batches of entries from the replica, writes and syncs them, and reports the results to the
//!   replica's inbox.
//! - The *maintenance thread* creates, recycles and unlinks the log's segment files, so that no batch waits for that
//!   work.
//!
//! The writer is behind a mutex, which the log thread releases only while it sleeps. In that time the replica may
//! borrow the writer and write a small batch *inline*, on its own thread, which saves two thread switches. If
//! that write hangs, the replica can report nothing. The log thread then reports it, while it waits for the writer.
//!
//! After each sync the log appends a *witness*, a small record which proves that everything before it was durable. If
//! no further batch comes, the log thread syncs the witness by itself.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, TryLockError, Weak};
use std::thread::{JoinHandle, Thread};
use std::time::{Duration, Instant};

use raftmap_storage::fs::Fs;
use raftmap_storage::types::Batch;
use raftmap_storage::{SpaceReclaimStep, StoreError, WalMaintenanceJob};

use crate::raft::BatchNumber;
use crate::replica::log::writer::{LogWriter, LogWriterAction, LogWriterCommand, LogWriterOutput};
use crate::replica::machine::ReplicaInput;
use crate::replica::machine::stall::{ANSWERING_LOG_MESSAGE, HANGING_LOG_MESSAGE, STALL_TICKS};
use crate::replica::stop::StopReason;
use crate::replica::ticks::RAFT_TICK;
use crate::server::io::inbox::InboxLane;
use crate::server::io::node_state::{NodeGuard, SharedNodeState};
use crate::server::io::worker::{self, ThreadStartPolicy, WorkSender, WorkerJoinHandle};

/// How often the log thread looks at an inline write that has not ended.
const INLINE_WRITE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The replica's handle to the log writer. Batches are written in the order in which they are submitted.
pub struct LogWriterHandle<F: Fs> {
    messages: Sender<LogWriterMessage<F>>,
    /// The writer, for inline writes. The reference is weak, so that the log is closed when the log thread ends.
    writer: Weak<SharedLogWriter<F>>,
    /// The log thread, which parks while it waits for the end of an inline write.
    log_thread: Thread,
    /// The latest batch that was submitted, whether queued or written inline.
    last_submitted: Option<BatchNumber>,
}

/// The writer, which the log thread and the replica use in turn.
struct SharedLogWriter<F: Fs> {
    state: Mutex<LogWriterState<F>>,
    /// Whether the log thread must be unparked at the end of the current inline write.
    is_awaited: AtomicBool,
}

impl<F: Fs> SharedLogWriter<F> {
    /// Locks the writer for the log thread. Reports a hanging disk for as long as one inline write keeps the lock
    /// beyond [`STALL_TICKS`].
    fn lock_reporting_hang(&self, shared: &SharedNodeState) -> MutexGuard<'_, LogWriterState<F>> {
        // This adds up intervals instead of reading the clock, so that a pause of the process does not count.
        let mut waited = Duration::ZERO;
        let writer = loop {
            let is_same_write = self.is_awaited.swap(true, Ordering::AcqRel);
            waited = if is_same_write { waited + INLINE_WRITE_CHECK_INTERVAL } else { Duration::ZERO };

            match self.state.try_lock() {
                Ok(writer) => break writer,
                Err(TryLockError::Poisoned(poisoned)) => break poisoned.into_inner(),
                Err(TryLockError::WouldBlock) => {}
            }
            report_inline_hang(shared, waited >= RAFT_TICK * STALL_TICKS);
            std::thread::park_timeout(INLINE_WRITE_CHECK_INTERVAL);
        };

        self.is_awaited.store(false, Ordering::Release);
        report_inline_hang(shared, false);
        writer
    }
}

/// Tells the monitors whether an inline write hangs, and logs when that begins and ends.
fn report_inline_hang(shared: &SharedNodeState, is_hanging: bool) {
    if *shared.is_inline_write_hanging.borrow() == is_hanging {
        return;
    }

    shared.is_inline_write_hanging.send_replace(is_hanging);
    if is_hanging {
        tracing::warn!("{HANGING_LOG_MESSAGE}");
    } else {
        tracing::info!("{ANSWERING_LOG_MESSAGE}");
    }
}

/// A message that wakes the log thread.
enum LogWriterMessage<F: Fs> {
    Command(LogWriterCommand<F>),
    /// Makes the thread look at the writer again. The replica sends this if an inline write must be watched, has
    /// failed, or has left work to do.
    Resume(Result<(), StoreError>),
}

impl<F: Fs> LogWriterHandle<F> {
    /// Queues a batch for the log thread. If that thread has ended, the node is stopping, and the batch is dropped.
    pub fn submit(&mut self, number: BatchNumber, batch: Batch) {
        self.last_submitted = Some(number);
        let _stopped = self.messages.send(LogWriterMessage::Command(LogWriterCommand::Write(number, batch)));
    }

    /// Queues one step of freeing the log's disk space.
    pub fn reclaim(&self, step: SpaceReclaimStep) {
        let _stopped = self.messages.send(LogWriterMessage::Command(LogWriterCommand::Reclaim(step)));
    }

    /// Writes and syncs a batch on the calling thread if the log is idle, and that thread can afford to wait for the
    /// disk. Otherwise queues the batch.
    pub fn submit_inline(&mut self, number: BatchNumber, batch: Batch) {
        let Some(shared) = self.writer.upgrade() else { return self.submit(number, batch) };

        // The lock is free only while the log thread sleeps.
        let Ok(writer) = shared.state.try_lock() else { return self.submit(number, batch) };
        if writer.is_ready_for_inline_write(self.last_submitted) {
            self.write_inline(writer, number, batch);
        } else {
            drop(writer);
            self.submit(number, batch);
        }

        if shared.is_awaited.swap(false, Ordering::AcqRel) {
            self.log_thread.unpark();
        }
    }

    /// Writes and syncs a batch with the borrowed `writer`, and releases it.
    fn write_inline(
        &mut self,
        mut writer: MutexGuard<'_, LogWriterState<F>>,
        number: BatchNumber,
        batch: Batch,
    ) {
        // Only a log thread that wakes up can notice a hang. Between frequent writes, its timer for the witness runs.
        if !writer.wakes_up_by(Some(writer.now() + INLINE_WRITE_CHECK_INTERVAL)) {
            let _stopped = self.messages.send(LogWriterMessage::Resume(Ok(())));
        }

        self.last_submitted = Some(number);
        let next = writer.write_inline(number, batch);
        let may_sleep_on = matches!(next, Ok(LogWriterAction::Wait(until)) if writer.wakes_up_by(until));

        // Release the writer first, or the log thread would wake up only to wait for it. But that thread must find an
        // error before it uses the writer again.
        if next.is_ok() {
            drop(writer);
        }

        // The log thread must set its timer for the witness, do the rest of the work, or end with the error.
        if !may_sleep_on {
            let _stopped = self.messages.send(LogWriterMessage::Resume(next.map(drop)));
        }
    }
}

/// Stops the writer when dropped, so that a node that fails to start releases its data directory. The writer first
/// finishes the queued batches and syncs the last witness.
pub struct LogWriterGuard<F: Fs>(Sender<LogWriterMessage<F>>);

impl<F: Fs> Drop for LogWriterGuard<F> {
    fn drop(&mut self) {
        let _stopped = self.0.send(LogWriterMessage::Command(LogWriterCommand::Stop));
    }
}

/// The handles with which a stopping node ends the two threads and waits for them.
pub struct LogWriterThreads<F: Fs> {
    /// The log thread. It returns the failure that stopped the log, if there was any.
    pub writer: JoinHandle<Option<StopReason>>,
    /// The maintenance thread, which ends after the log thread.
    pub maintenance: WorkerJoinHandle,
    /// Must be dropped before waiting for the threads.
    pub stop: LogWriterGuard<F>,
}

/// Starts the log thread and the maintenance thread. `threading` applies only to the maintenance thread. If the node
/// crashes, both end without a last sync.
pub fn start_log_writer<F: Fs>(
    log: LogWriter<F>,
    shared: Arc<SharedNodeState>,
    threading: ThreadStartPolicy,
) -> std::io::Result<(LogWriterHandle<F>, LogWriterThreads<F>)> {
    let (messages, received) = channel();
    let job_results = messages.clone();

    // Each thread owns a guard that stops the node when the thread ends, even by a panic. A leader that cannot write
    // its log must not stay leader.
    let node_guard = NodeGuard(shared.clone());
    let (maintenance, maintenance_thread) =
        worker::start_worker("raftmap-segment", threading, move |job: WalMaintenanceJob<F>| {
            let _owned = &node_guard;
            let _stopped =
                job_results.send(LogWriterMessage::Command(LogWriterCommand::MaintenanceJobDone(job.run())));
        })?;

    let node_guard = NodeGuard(shared.clone());
    let state = Mutex::new(LogWriterState {
        log,
        shared,
        last_taken: None,
        maintenance,
        started: Instant::now(),
        wake_at: Duration::ZERO,
    });
    let writer = Arc::new(SharedLogWriter { state, is_awaited: AtomicBool::new(false) });
    let weak_writer = Arc::downgrade(&writer);

    let writer_thread = raftmap_process::threads::spawn("raftmap-log", move || {
        let node_guard = node_guard;
        let error = run_log_thread(&writer, &received, &node_guard.0).err()?;
        let fault = StopReason::Storage(crate::replica::stop::chain(&error));
        node_guard.0.fault.failure.set(&fault);
        Some(fault)
    })?;

    let handle = LogWriterHandle {
        messages: messages.clone(),
        writer: weak_writer,
        log_thread: writer_thread.thread().clone(),
        last_submitted: None,
    };
    let stop = LogWriterGuard(messages);
    Ok((handle, LogWriterThreads { writer: writer_thread, maintenance: maintenance_thread, stop }))
}

/// Runs the log thread until the writer is stopped or fails, or the node crashes. Holds the writer's lock except while
/// it sleeps.
fn run_log_thread<F: Fs>(
    shared_writer: &SharedLogWriter<F>,
    messages: &Receiver<LogWriterMessage<F>>,
    shared: &SharedNodeState,
) -> Result<(), StoreError> {
    let mut writer = shared_writer.lock_reporting_hang(shared);
    loop {
        // Take all messages that arrived during the last disk operation, so that their batches share a sync.
        messages.try_iter().try_for_each(|message| writer.handle_message(message))?;

        // A poisoned lock means that an inline write has panicked halfway. Nothing more may be written then.
        if writer.shared.crashed.load(Ordering::Acquire) || shared_writer.state.is_poisoned() {
            return Ok(());
        }

        match writer.poll() {
            LogWriterAction::Sync => writer.sync()?,
            LogWriterAction::SyncWitness => writer.log.sync_last_durability_witness()?,
            LogWriterAction::End => return writer.log.close(),
            LogWriterAction::Wait(until) => {
                writer.wake_at = until.unwrap_or(Duration::MAX);
                let timeout = writer.wake_at.saturating_sub(writer.now());
                // Release the writer while sleeping, so that the replica can write inline.
                drop(writer);
                let message = match messages.recv_timeout(timeout) {
                    Ok(message) => message,
                    Err(RecvTimeoutError::Timeout) => LogWriterMessage::Resume(Ok(())),
                    Err(RecvTimeoutError::Disconnected) => LogWriterMessage::Command(LogWriterCommand::Stop),
                };

                writer = shared_writer.lock_reporting_hang(shared);
                writer.handle_message(message)?;
            }
        }
    }
}

/// The log writer, with what is needed to carry out its requests.
struct LogWriterState<F: Fs> {
    log: LogWriter<F>,
    shared: Arc<SharedNodeState>,
    /// The latest batch that was passed to `log`.
    last_taken: Option<BatchNumber>,
    /// The queue of the maintenance thread.
    maintenance: WorkSender<WalMaintenanceJob<F>>,
    /// The origin of the times that `log` is given.
    started: Instant,
    /// When the sleeping log thread will wake up by itself, or `Duration::MAX` if it will not.
    wake_at: Duration,
}

impl<F: Fs> LogWriterState<F> {
    /// Passes a command to the writer, or returns the error of an inline write.
    fn handle_message(&mut self, message: LogWriterMessage<F>) -> Result<(), StoreError> {
        if let LogWriterMessage::Command(LogWriterCommand::Write(number, _)) = message {
            self.last_taken = Some(number);
        }

        match message {
            LogWriterMessage::Command(command) => self.log.handle_command(command, self.now()),
            LogWriterMessage::Resume(result) => result,
        }
    }

    /// Passes on the writer's report and maintenance job, if it has any, and returns what the writer wants done next.
    fn poll(&mut self) -> LogWriterAction {
        let LogWriterOutput { report, job, step } = self.log.poll(self.now());
        if let Some(input) = report {
            self.report_to_replica(input);
        }
        if let Some(job) = job {
            self.maintenance.send(job);
        }
        step
    }

    /// Returns whether a batch may be written inline. It must not overtake a queued batch, so the writer must have taken
    /// everything up to `last_submitted`.
    #[inline]
    fn is_ready_for_inline_write(&self, last_submitted: Option<BatchNumber>) -> bool {
        // A caller that runs the replica would wait for this sync anyway, however slow the disk is.
        let may_wait = self.log.is_disk_fast() || self.shared.is_run_by_caller.load(Ordering::Relaxed);
        may_wait && self.last_taken == last_submitted && self.log.is_ready_for_batch()
    }

    /// Returns whether the sleeping log thread will wake up in time for work that is `due`, if any is.
    fn wakes_up_by(&self, due: Option<Duration>) -> bool {
        due.is_none_or(|due| self.wake_at <= due)
    }

    /// Takes one batch, and syncs at most once. Returns the action that is left for the log thread.
    fn write_inline(&mut self, number: BatchNumber, batch: Batch) -> Result<LogWriterAction, StoreError> {
        self.handle_message(LogWriterMessage::Command(LogWriterCommand::Write(number, batch)))?;
        if self.poll() == LogWriterAction::Sync {
            self.sync()?;
        }
        Ok(self.poll())
    }

    /// Writes and syncs the queued batches, and reports the result to the replica.
    fn sync(&mut self) -> Result<(), StoreError> {
        let synced = self.log.sync()?;
        let report = self.log.on_synced(synced, self.now());
        if let Some(input) = report {
            self.report_to_replica(input);
        }
        Ok(())
    }

    fn report_to_replica(&self, input: ReplicaInput) {
        // The inbox refuses the input only when the node is stopping, and then nothing waits for it.
        let _stopping = self.shared.inbox.push(InboxLane::Internal, input);
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};

    use raftmap_storage::model::ModelFs;
    use raftmap_storage::types::{ClusterId, HardState, NodeId, Term};
    use raftmap_storage::{DataDirIdentity, WalOptions};

    use super::*;

    fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
        let end = Instant::now() + Duration::from_secs(60);
        while !holds() {
            assert!(Instant::now() < end, "waited in vain for {what}");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// The log thread of an idle private map has no timer.
    #[test]
    fn a_blocking_callers_write_that_hangs_on_an_idle_log_is_reported_until_it_ends() {
        let fs = ModelFs::new(1);
        let identity = DataDirIdentity { cluster: ClusterId([1; 16]), node: NodeId(1) };
        let options = WalOptions::new(Some(1_000), 512);
        let (wal, _) = raftmap_storage::open(fs.clone(), Path::new("/log"), identity, options).unwrap();
        let shared = Arc::new(SharedNodeState::default());
        shared.is_run_by_caller.store(true, Ordering::Relaxed);
        let (mut handle, _threads) =
            start_log_writer(LogWriter::new(wal), shared.clone(), ThreadStartPolicy::Permanent).unwrap();

        let writer = handle.writer.upgrade().unwrap();
        wait_until("the log to rest with a spare segment", || {
            let Ok(state) = writer.state.try_lock() else { return false };
            let is_segment = |path: &&PathBuf| path.extension().is_some_and(|end| end == "wal");
            state.wake_at == Duration::MAX && fs.files().iter().filter(is_segment).count() > 1
        });

        let (answer, answered) = channel::<()>();
        let caller = std::thread::spawn(move || {
            let own = std::thread::current().id();
            let (note_hang, hangs) = channel();
            fs.after_each_call(move |_| {
                if std::thread::current().id() == own {
                    let _answered = answered.recv();
                    let _ended = note_hang.send(());
                }
            });

            // A batch is queued instead if the log thread happens to be awake.
            let mut number = 0;
            wait_until("an inline write", || {
                number += 1;
                let hard_state = Some(HardState { term: Term(number), vote: None });
                handle.submit_inline(BatchNumber(number), Batch { hard_state, ..Batch::default() });
                hangs.try_recv().is_ok()
            });
        });
        wait_until("the report", || *shared.is_inline_write_hanging.borrow());

        drop(answer);
        caller.join().unwrap();
        wait_until("the end of the report", || !*shared.is_inline_write_hanging.borrow());
    }

    #[test]
    fn dropping_the_log_threads_unlocks_the_data_directory() {
        let fs = ModelFs::new(1);
        let open = || {
            let identity = DataDirIdentity { cluster: ClusterId([1; 16]), node: NodeId(1) };
            let options = WalOptions::new(Some(1_000), 512);
            raftmap_storage::open(fs.clone(), Path::new("/log"), identity, options)
        };
        let (wal, _) = open().unwrap();
        let started =
            start_log_writer(LogWriter::new(wal), Arc::default(), ThreadStartPolicy::Permanent).unwrap();
        assert!(open().is_err(), "in use");
        drop(started);
        wait_until("the directory to be unlocked", || open().is_ok());
    }
}
