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
//! borrow the writer and write a small batch *inline*, on its own thread, which saves two thread switches.
//!
//! After each sync the log appends a *witness*, a small record which proves that everything before it was durable. If
//! no further batch comes, the log thread syncs the witness by itself.

use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use raftmap_storage::fs::Fs;
use raftmap_storage::types::Batch;
use raftmap_storage::{SpaceReclaimStep, StoreError, WalMaintenanceJob};

use crate::node::core::log::writer::{LogWriter, LogWriterAction, LogWriterCommand, LogWriterOutput};
use crate::node::core::replica::ReplicaInput;
use crate::node::core::stop::StopReason;
use crate::node::io::inbox::InboxLane;
use crate::node::io::node_state::{NodeGuard, SharedNodeState, lock};
use crate::node::io::worker::{self, ThreadStartPolicy, WorkSender, WorkerJoinHandle};
use crate::raft::BatchNumber;

/// The replica's handle to the log writer. Batches are written in the order in which they are submitted.
pub struct LogWriterHandle<F: Fs> {
    messages: Sender<LogWriterMessage<F>>,
    /// The writer, for inline writes. The reference is weak, so that the log is closed when the log thread ends.
    writer: Weak<Mutex<LogWriterState<F>>>,
    /// The latest batch that was submitted, whether queued or written inline.
    last_submitted: Option<BatchNumber>,
}

/// A message that wakes the log thread.
enum LogWriterMessage<F: Fs> {
    Command(LogWriterCommand<F>),
    /// Makes the thread look at the writer again. The replica sends this if an inline write has failed or has left work
    /// to do.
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
        // The lock is free only while the log thread sleeps.
        let writer = self.writer.upgrade();
        let borrowed = writer.as_ref().and_then(|writer| writer.try_lock().ok());
        let idle = borrowed.filter(|writer| writer.is_ready_for_inline_write(self.last_submitted));
        let Some(mut writer) = idle else { return self.submit(number, batch) };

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
    let writer = Arc::new(Mutex::new(LogWriterState {
        log,
        shared,
        last_taken: None,
        maintenance,
        started: Instant::now(),
        wake_at: Duration::ZERO,
    }));
    let handle =
        LogWriterHandle { messages: messages.clone(), writer: Arc::downgrade(&writer), last_submitted: None };

    let writer_thread = raftmap_process::threads::spawn("raftmap-log", move || {
        let node_guard = node_guard;
        let error = run_log_thread(&writer, &received).err()?;
        let fault = StopReason::Storage(crate::node::core::stop::chain(&error));
        node_guard.0.failure.set(&fault);
        Some(fault)
    })?;

    let stop = LogWriterGuard(messages);
    Ok((handle, LogWriterThreads { writer: writer_thread, maintenance: maintenance_thread, stop }))
}

/// Runs the log thread until the writer is stopped or fails, or the node crashes. Holds the writer's lock except while
/// it sleeps.
fn run_log_thread<F: Fs>(
    mutex: &Mutex<LogWriterState<F>>,
    messages: &Receiver<LogWriterMessage<F>>,
) -> Result<(), StoreError> {
    let mut writer = lock(mutex);
    loop {
        // Take all messages that arrived during the last disk operation, so that their batches share a sync.
        messages.try_iter().try_for_each(|message| writer.handle_message(message))?;

        // A poisoned lock means that an inline write has panicked halfway. Nothing more may be written then.
        if writer.shared.crashed.load(Ordering::Acquire) || mutex.is_poisoned() {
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

                writer = lock(mutex);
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
    use std::path::Path;

    use raftmap_storage::model::ModelFs;
    use raftmap_storage::types::{ClusterId, NodeId};
    use raftmap_storage::{DataDirIdentity, WalOptions};

    use super::*;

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
        let end = Instant::now() + Duration::from_secs(60);
        while open().is_err() {
            assert!(Instant::now() < end, "still in use");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}
