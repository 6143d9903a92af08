//! The log's two threads: one owns the log writer and waits for orders and for the disk, the other does segment maintenance
//! (chores). While the first one sleeps, the replica may borrow the writer for a small batch.

use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use raftmap_storage::fs::Fs;
use raftmap_storage::types::Batch;
use raftmap_storage::{Chore, Reclaim, StoreError, Wal};

use super::writer::{LogWriter, Order, Step, Turn};
use crate::node::io::inbox::Lane;
use crate::node::io::worker::{self, Threading, WorkSender, WorkerEnd};
use crate::node::replica::Input;
use crate::node::shared::{CloseOnDrop, Shared, lock};
use crate::node::stop::StopReason;
use crate::raft::BatchNumber;

/// Hands batches to the writer, in order.
pub struct WriterHandle<F: Fs> {
    orders: Sender<Call<F>>,
    writer: Weak<Mutex<Writer<F>>>,
    submitted: Option<BatchNumber>,
}

/// What wakes the log's thread.
enum Call<F: Fs> {
    Order(Order<F>),
    /// The replica returns the borrowed writer with work left, or with an error.
    GoOn(Result<(), StoreError>),
}

impl<F: Fs> WriterHandle<F> {
    /// Queues a batch. A writer that has stopped takes none; the node is stopping then.
    pub fn submit(&mut self, number: BatchNumber, batch: Batch) {
        self.submitted = Some(number);
        let _stopped = self.orders.send(Call::Order(Order::Write(number, batch)));
    }

    /// Queues a step of giving disk space back.
    pub fn reclaim(&self, step: Reclaim) {
        let _stopped = self.orders.send(Call::Order(Order::Reclaim(step)));
    }

    /// Writes and syncs a batch on this thread if the log is idle and its disk is fast; otherwise queues it.
    pub fn submit_at_once(&mut self, number: BatchNumber, batch: Batch) {
        let writer = self.writer.upgrade();
        let idle = writer.as_ref().and_then(|writer| writer.try_lock().ok());
        let Some(mut writer) = idle.filter(|writer| writer.taken == self.submitted && writer.log.is_quick())
        else {
            return self.submit(number, batch);
        };
        self.submitted = Some(number);
        match writer.at_once(number, batch) {
            Ok(Step::Wait(_)) => {}
            left => _ = self.orders.send(Call::GoOn(left.map(drop))),
        }
    }
}

/// Stops the writer on drop, so that a node that fails to start releases its data directory. The writer first finishes the queued
/// batches and syncs the last witness.
pub struct StopOnDrop<F: Fs>(Sender<Call<F>>);

impl<F: Fs> Drop for StopOnDrop<F> {
    fn drop(&mut self) {
        let _stopped = self.0.send(Call::Order(Order::Stop));
    }
}

/// The two threads.
pub struct WriterThreads<F: Fs> {
    /// Ends with the fault that stopped the log, if one did.
    pub writer: JoinHandle<Option<StopReason>>,
    /// Ends after the writer.
    pub chores: WorkerEnd,
    /// Drop it before waiting for them.
    pub stop: StopOnDrop<F>,
}

/// Starts both threads. If the node crashes, they end at once, without a last sync.
pub fn start<F: Fs>(
    wal: Wal<F>,
    shared: Arc<Shared>,
    threading: Threading,
) -> std::io::Result<(WriterHandle<F>, WriterThreads<F>)> {
    let (orders, received) = channel();
    let done = orders.clone();
    // A panic of either thread stops the node: a leader without a disk must not stay leader.
    let close = CloseOnDrop(shared.clone());
    let (chores, chores_end) = worker::start("raftmap-chores", threading, move |chore: Chore<F>| {
        let _owned = &close;
        let _stopped = done.send(Call::Order(Order::ChoreDone(chore.run())));
    })?;
    let log = LogWriter::new(wal);
    let close = CloseOnDrop(shared.clone());
    let writer = Arc::new(Mutex::new(Writer { log, shared, taken: None, chores, started: Instant::now() }));
    let handle = WriterHandle { orders: orders.clone(), writer: Arc::downgrade(&writer), submitted: None };
    let writer_thread = std::thread::Builder::new().name("raftmap-log".into()).spawn(move || {
        let _close = close;
        work(&writer, &received).err().map(|error| StopReason::Storage(crate::node::stop::chain(&error)))
    })?;
    let stop = StopOnDrop(orders);
    Ok((handle, WriterThreads { writer: writer_thread, chores: chores_end, stop }))
}

/// The log's thread. It holds the writer's lock except while it sleeps.
fn work<F: Fs>(shared: &Mutex<Writer<F>>, calls: &Receiver<Call<F>>) -> Result<(), StoreError> {
    let mut writer = lock(shared);
    loop {
        // Take all orders that arrived during the last disk operation.
        calls.try_iter().try_for_each(|call| writer.take(call))?;
        // After a panic in the middle of a write, nothing more is written.
        if writer.shared.crashed.load(Ordering::Acquire) || shared.is_poisoned() {
            return Ok(());
        }
        match writer.turn() {
            Step::Sync => writer.sync()?,
            Step::SyncWitness => writer.log.sync_witness()?,
            Step::End => return Ok(()),
            Step::Wait(until) => {
                let time = until.map_or(Duration::MAX, |until| until.saturating_sub(writer.now()));
                drop(writer);
                let call = calls.recv_timeout(time).unwrap_or_else(|error| match error {
                    RecvTimeoutError::Timeout => Call::GoOn(Ok(())),
                    RecvTimeoutError::Disconnected => Call::Order(Order::Stop),
                });
                writer = lock(shared);
                writer.take(call)?;
            }
        }
    }
}

struct Writer<F: Fs> {
    log: LogWriter<F>,
    shared: Arc<Shared>,
    /// The latest batch that the writer has taken.
    taken: Option<BatchNumber>,
    chores: WorkSender<Chore<F>>,
    started: Instant,
}

impl<F: Fs> Writer<F> {
    fn take(&mut self, call: Call<F>) -> Result<(), StoreError> {
        if let Call::Order(Order::Write(number, _)) = call {
            self.taken = Some(number);
        }
        match call {
            Call::Order(order) => self.log.take(order, self.now()),
            Call::GoOn(result) => result,
        }
    }

    fn turn(&mut self) -> Step {
        let Turn { tell, chore, step } = self.log.turn(self.now());
        tell.into_iter().for_each(|input| self.tell(input));
        chore.into_iter().for_each(|chore| self.chores.send(chore));
        step
    }

    /// One batch and one sync. Returns what is left for the log's thread.
    fn at_once(&mut self, number: BatchNumber, batch: Batch) -> Result<Step, StoreError> {
        self.take(Call::Order(Order::Write(number, batch)))?;
        if self.turn() == Step::Sync {
            self.sync()?;
        }
        Ok(self.turn())
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        let synced = self.log.sync()?;
        let news = self.log.synced(synced, self.now());
        news.into_iter().for_each(|input| self.tell(input));
        Ok(())
    }

    fn tell(&self, input: Input) {
        // Refused only when the node is stopping, and then nothing waits for the input.
        let _stopping = self.shared.inbox.push(Lane::Own, input);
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
    use raftmap_storage::{Identity, Options};

    use super::*;

    #[test]
    fn threads_that_nobody_took_let_go_of_the_directory() {
        let fs = ModelFs::new(1);
        let open = || {
            let identity = Identity { cluster: ClusterId([1; 16]), node: NodeId(1) };
            let options = Options::new(Some(1_000), 512);
            raftmap_storage::open(fs.clone(), Path::new("/log"), identity, options)
        };
        let (wal, _) = open().unwrap();
        let started = start(wal, Arc::default(), Threading::Permanent).unwrap();
        assert!(open().is_err(), "in use");
        drop(started);
        let end = Instant::now() + Duration::from_secs(60);
        while open().is_err() {
            assert!(Instant::now() < end, "still in use");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}
