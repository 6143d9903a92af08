//! The log's two threads: one owns the log writer and waits for orders and for the disk, the other runs segment maintenance
//! jobs. While the first one sleeps, the replica may borrow the writer for a small batch.

use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use raftmap_storage::fs::Fs;
use raftmap_storage::types::Batch;
use raftmap_storage::{SpaceReclaimStep, StoreError, Wal, WalMaintenanceJob};

use crate::node::core::log::writer::{LogWriter, LogWriterAction, LogWriterCommand, LogWriterOutput};
use crate::node::core::replica::ReplicaInput;
use crate::node::core::stop::StopReason;
use crate::node::io::inbox::InboxLane;
use crate::node::io::node_state::{NodeGuard, SharedNodeState, lock};
use crate::node::io::worker::{self, ThreadStartPolicy, WorkSender, WorkerJoinHandle};
use crate::raft::BatchNumber;

/// Hands batches to the writer, in order.
pub struct LogWriterHandle<F: Fs> {
    messages: Sender<LogWriterMessage<F>>,
    writer: Weak<Mutex<LogWriterState<F>>>,
    last_submitted: Option<BatchNumber>,
}

/// What wakes the log's thread.
enum LogWriterMessage<F: Fs> {
    Command(LogWriterCommand<F>),
    /// The replica returns the borrowed writer with work left, or with an error.
    Resume(Result<(), StoreError>),
}

impl<F: Fs> LogWriterHandle<F> {
    /// Queues a batch. A writer that has stopped takes none; the node is stopping then.
    pub fn submit(&mut self, number: BatchNumber, batch: Batch) {
        self.last_submitted = Some(number);
        let _stopped = self.messages.send(LogWriterMessage::Command(LogWriterCommand::Write(number, batch)));
    }

    /// Queues a step of giving disk space back.
    pub fn reclaim(&self, step: SpaceReclaimStep) {
        let _stopped = self.messages.send(LogWriterMessage::Command(LogWriterCommand::Reclaim(step)));
    }

    /// Writes and syncs a batch on this thread if the log is idle and its disk is fast; otherwise queues it.
    pub fn submit_inline(&mut self, number: BatchNumber, batch: Batch) {
        let writer = self.writer.upgrade();
        let idle = writer.as_ref().and_then(|writer| writer.try_lock().ok());
        let Some(mut writer) =
            idle.filter(|writer| writer.last_taken == self.last_submitted && writer.log.can_sync_inline())
        else {
            return self.submit(number, batch);
        };
        self.last_submitted = Some(number);
        match writer.write_inline(number, batch) {
            Ok(LogWriterAction::Wait(_)) => {}
            left => _ = self.messages.send(LogWriterMessage::Resume(left.map(drop))),
        }
    }
}

/// Stops the writer on drop, so that a node that fails to start releases its data directory. The writer first finishes the queued
/// batches and syncs the last witness.
pub struct LogWriterGuard<F: Fs>(Sender<LogWriterMessage<F>>);

impl<F: Fs> Drop for LogWriterGuard<F> {
    fn drop(&mut self) {
        let _stopped = self.0.send(LogWriterMessage::Command(LogWriterCommand::Stop));
    }
}

/// The two threads.
pub struct LogWriterThreads<F: Fs> {
    /// Ends with the fault that stopped the log, if one did.
    pub writer: JoinHandle<Option<StopReason>>,
    /// Ends after the writer.
    pub maintenance: WorkerJoinHandle,
    /// Drop it before waiting for them.
    pub stop: LogWriterGuard<F>,
}

/// Starts both threads. If the node crashes, they end at once, without a last sync.
pub fn start_log_writer<F: Fs>(
    wal: Wal<F>,
    shared: Arc<SharedNodeState>,
    threading: ThreadStartPolicy,
) -> std::io::Result<(LogWriterHandle<F>, LogWriterThreads<F>)> {
    let (messages, received) = channel();
    let done = messages.clone();
    // A panic of either thread stops the node: a leader without a disk must not stay leader.
    let close = NodeGuard(shared.clone());
    let (maintenance, maintenance_thread) =
        worker::start_worker("raftmap-segment", threading, move |job: WalMaintenanceJob<F>| {
            let _owned = &close;
            let _stopped =
                done.send(LogWriterMessage::Command(LogWriterCommand::MaintenanceJobDone(job.run())));
        })?;
    let log = LogWriter::new(wal);
    let close = NodeGuard(shared.clone());
    let writer = Arc::new(Mutex::new(LogWriterState {
        log,
        shared,
        last_taken: None,
        maintenance,
        started: Instant::now(),
    }));
    let handle =
        LogWriterHandle { messages: messages.clone(), writer: Arc::downgrade(&writer), last_submitted: None };
    let writer_thread = raftmap_process::threads::spawn("raftmap-log", move || {
        let close = close;
        let error = run_log_thread(&writer, &received).err()?;
        let fault = StopReason::Storage(crate::node::core::stop::chain(&error));
        close.0.failure.set(&fault);
        Some(fault)
    })?;
    let stop = LogWriterGuard(messages);
    Ok((handle, LogWriterThreads { writer: writer_thread, maintenance: maintenance_thread, stop }))
}

/// The log's thread. It holds the writer's lock except while it sleeps.
fn run_log_thread<F: Fs>(
    shared: &Mutex<LogWriterState<F>>,
    messages: &Receiver<LogWriterMessage<F>>,
) -> Result<(), StoreError> {
    let mut writer = lock(shared);
    loop {
        // Take all orders that arrived during the last disk operation.
        messages.try_iter().try_for_each(|message| writer.handle_message(message))?;
        // After a panic in the middle of a write, nothing more is written.
        if writer.shared.crashed.load(Ordering::Acquire) || shared.is_poisoned() {
            return Ok(());
        }
        match writer.poll() {
            LogWriterAction::Sync => writer.sync()?,
            LogWriterAction::SyncWitness => writer.log.sync_last_durability_witness()?,
            LogWriterAction::End => return writer.log.close(),
            LogWriterAction::Wait(until) => {
                let time = until.map_or(Duration::MAX, |until| until.saturating_sub(writer.now()));
                drop(writer);
                let message = messages.recv_timeout(time).unwrap_or_else(|error| match error {
                    RecvTimeoutError::Timeout => LogWriterMessage::Resume(Ok(())),
                    RecvTimeoutError::Disconnected => LogWriterMessage::Command(LogWriterCommand::Stop),
                });
                writer = lock(shared);
                writer.handle_message(message)?;
            }
        }
    }
}

struct LogWriterState<F: Fs> {
    log: LogWriter<F>,
    shared: Arc<SharedNodeState>,
    /// The latest batch that the writer has taken.
    last_taken: Option<BatchNumber>,
    maintenance: WorkSender<WalMaintenanceJob<F>>,
    started: Instant,
}

impl<F: Fs> LogWriterState<F> {
    fn handle_message(&mut self, message: LogWriterMessage<F>) -> Result<(), StoreError> {
        if let LogWriterMessage::Command(LogWriterCommand::Write(number, _)) = message {
            self.last_taken = Some(number);
        }
        match message {
            LogWriterMessage::Command(command) => self.log.handle_command(command, self.now()),
            LogWriterMessage::Resume(result) => result,
        }
    }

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

    /// One batch and one sync. Returns what is left for the log's thread.
    fn write_inline(&mut self, number: BatchNumber, batch: Batch) -> Result<LogWriterAction, StoreError> {
        self.handle_message(LogWriterMessage::Command(LogWriterCommand::Write(number, batch)))?;
        if self.poll() == LogWriterAction::Sync {
            self.sync()?;
        }
        Ok(self.poll())
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        let synced = self.log.sync()?;
        let reports = self.log.on_synced(synced, self.now());
        if let Some(input) = reports {
            self.report_to_replica(input);
        }
        Ok(())
    }

    fn report_to_replica(&self, input: ReplicaInput) {
        // Refused only when the node is stopping, and then nothing waits for the input.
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
        let started = start_log_writer(wal, Arc::default(), ThreadStartPolicy::Permanent).unwrap();
        assert!(open().is_err(), "in use");
        drop(started);
        let end = Instant::now() + Duration::from_secs(60);
        while open().is_err() {
            assert!(Instant::now() < end, "still in use");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}
