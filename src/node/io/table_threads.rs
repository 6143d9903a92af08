//! The threads for jobs on *tables*, the sorted files of a map that is larger than memory.
//!
//! Such jobs block on the disk, and a short read must not wait behind a long merge. So a job first *reserves* a thread,
//! which is an idle thread or a new one, and then runs on it. The replica bounds how many jobs are running. Only the
//! pool for scans has a limit of its own, at which a scan waits behind another.
//!
//! Threads start on demand and end after a second without work, so a map without tables has none.

use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use crate::kv::StateMachine;
use crate::node::core::effects::ReplicaInput;
use crate::node::core::stop::StopReason;
use crate::node::core::tables::jobs::{TableJob, TableJobContext};
use crate::node::io::inbox::InboxLane;
use crate::node::io::node_state::{SharedNodeState, lock};
use crate::node::io::snapshot::pace::{SnapshotPauseRequest, SnapshotWriteThrottle};
use crate::node::io::worker::{self, ThreadStartPolicy, WorkSender, WorkerJoinHandle};

/// The number of keys that a thread takes at once when it reads ahead. Neighbouring keys often share a block.
const READ_AHEAD_CHUNK_KEYS: usize = 4;

/// The number of records after which a merge checks whether it should pause.
const PACE_STEP_RECORDS: usize = 256;
/// The bytes that [`PACE_STEP_RECORDS`] records count as for pacing, whatever their real size.
const PACE_STEP_BYTES: usize = 64 << 10;

/// Work for a table thread. Its result, if there is any, goes to the replica's inbox.
type Task = Box<dyn FnOnce() -> Option<ReplicaInput> + Send>;

/// Runs the jobs on one node's tables.
#[derive(Clone)]
pub(in crate::node) struct TableThreads(Arc<TableThreadPools>);

/// A thread that is reserved for one task.
pub(in crate::node) struct ReservedTableThread(Arc<WorkSender<Task>>);

/// One pool of threads for each kind of job.
struct TableThreadPools {
    /// Applies log entries to the map. This pool is separate, so that the map's tree is allocated from a single
    /// thread's heap.
    apply: TableThreadPool,
    /// Looks up single keys, and reads ahead.
    reads: TableThreadPool,
    /// Reads the pages of scans. This pool is small, because each thread's heap keeps the mebibytes that a page has
    /// needed.
    page_reads: TableThreadPool,
    /// Runs merges, unlinks, and whatever reads the whole map.
    long_jobs: TableThreadPool,
    /// The number of further threads that may help to read ahead.
    spare_readers: AtomicUsize,
    /// Tells the running jobs to give up.
    is_stopping: AtomicBool,
    /// The replica's request that a merge should pause and leave the disk to the log.
    pause: SnapshotPauseRequest,
    shared: Arc<SharedNodeState>,
}

/// A set of workers that grows on demand.
struct TableThreadPool {
    /// The name of the pool's threads.
    name: &'static str,
    /// The number of workers at which the pool stops growing, and a task waits behind another.
    threads_max: usize,
    /// `None` once the node has stopped.
    workers: Mutex<Option<Vec<TablePoolWorker>>>,
}

/// A queue of tasks, which has a thread while there is work.
struct TablePoolWorker {
    tasks: Arc<WorkSender<Task>>,
    /// The number of tasks that are reserved, queued or running on this worker.
    queued_tasks: Arc<AtomicUsize>,
    join_handle: WorkerJoinHandle,
}

impl TableThreads {
    /// Creates the pools, without starting a thread. `readers` limits how many threads read ahead at once, including
    /// the job that needs the keys.
    pub(in crate::node) fn new(
        shared: Arc<SharedNodeState>,
        readers: usize,
        pause: SnapshotPauseRequest,
    ) -> Self {
        let pool =
            |name, threads_max| TableThreadPool { name, threads_max, workers: Mutex::new(Some(Vec::new())) };
        let [apply, reads, long_jobs] =
            ["raftmap-apply", "raftmap-read", "raftmap-tables"].map(|name| pool(name, usize::MAX));
        let page_reads = pool("raftmap-read", (readers / 4).max(2));

        let spare_readers = readers.saturating_sub(1).into();
        let is_stopping = false.into();
        Self(Arc::new(TableThreadPools {
            apply,
            reads,
            page_reads,
            long_jobs,
            spare_readers,
            is_stopping,
            pause,
            shared,
        }))
    }

    /// Reserves a thread for `job`, or with `None` for other work that reads the whole map. Returns `None` if no thread
    /// can be started, or if the node has stopped.
    pub(in crate::node) fn reserve(&self, job: Option<&TableJob>) -> Option<ReservedTableThread> {
        let pool = match job {
            Some(TableJob::Apply(_)) => &self.0.apply,
            Some(TableJob::Read { batch, .. }) if batch.is_scan() => &self.0.page_reads,
            Some(TableJob::Read { .. } | TableJob::MeasureGrowth { .. }) => &self.0.reads,
            Some(
                TableJob::Merge { .. }
                | TableJob::Sweep { .. }
                | TableJob::Scrub { .. }
                | TableJob::DropTree(_),
            )
            | None => &self.0.long_jobs,
        };
        pool.reserve(&self.0.shared)
    }

    /// Cancels the long jobs, and waits for all threads. Returns whether any has panicked.
    pub(in crate::node) fn join_all(&self) -> bool {
        self.0.is_stopping.store(true, Ordering::Relaxed);
        let workers = [&self.0.apply, &self.0.reads, &self.0.page_reads, &self.0.long_jobs]
            .map(|pool| lock(&pool.workers).take());

        // Dropping all senders before the first join lets the threads end together.
        let ends: Vec<_> = workers.into_iter().flatten().flatten().map(|worker| worker.join_handle).collect();
        ends.into_iter().fold(false, |has_panicked, end| end.join_and_report_panic() | has_panicked)
    }
}

impl TableJobContext for TableThreads {
    fn is_cancelled(&self) -> bool {
        self.0.is_stopping.load(Ordering::Relaxed)
    }

    fn merge_pacer(&self) -> impl Fn() -> bool {
        let pace = RefCell::new(SnapshotWriteThrottle::new(&self.0.pause, Instant::now()));
        let records = Cell::new(0_usize);

        move || {
            if records.replace(records.get().wrapping_add(1)).is_multiple_of(PACE_STEP_RECORDS) {
                std::thread::sleep(pace.borrow_mut().pause_after(PACE_STEP_BYTES, Instant::now()));
            }
            self.is_cancelled()
        }
    }

    /// Reads the keys on this thread and on helper threads, which all take chunks from one list. This thread does not
    /// wait for the helpers: at worst, the job repeats a read that a helper has not finished.
    fn read_ahead(&self, map: &StateMachine, keys: Vec<bytes::Bytes>) {
        let helpers = keys.len().div_ceil(READ_AHEAD_CHUNK_KEYS).saturating_sub(1);
        if helpers == 0 {
            return;
        }

        let work = Arc::new((map.without_sessions(), keys, AtomicUsize::new(0)));
        let read = |(map, keys, next): &(StateMachine, Vec<bytes::Bytes>, AtomicUsize)| {
            while let Some(some) =
                keys.chunks(READ_AHEAD_CHUNK_KEYS).nth(next.fetch_add(1, Ordering::Relaxed))
            {
                for key in some.iter() {
                    map.warm_block_cache(key);
                }
            }
        };

        let take = |spare: usize| spare.checked_sub(1);
        for _ in 0..helpers {
            if self.0.spare_readers.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_err() {
                break;
            }
            let Some(thread) = self.0.reads.reserve(&self.0.shared) else {
                self.0.spare_readers.fetch_add(1, Ordering::Relaxed);
                break;
            };

            let work = work.clone();
            let pools = self.0.clone();
            let help = move || {
                read(&work);
                pools.spare_readers.fetch_add(1, Ordering::Relaxed);
                None
            };
            thread.run(help);
        }

        read(&work);
    }
}

impl ReservedTableThread {
    /// Runs `work` on the reserved thread, and passes its result to the replica.
    pub(in crate::node) fn run(self, work: impl FnOnce() -> Option<ReplicaInput> + Send + 'static) {
        self.0.send(Box::new(work));
    }
}

impl TableThreadPool {
    /// Reserves the worker with the fewest tasks, after adding a worker if all are busy. Returns `None` if no thread
    /// can be started, or if the node has stopped.
    fn reserve(&self, shared: &Arc<SharedNodeState>) -> Option<ReservedTableThread> {
        let mut workers = lock(&self.workers);
        let workers = workers.as_mut()?;

        let load = |worker: &&TablePoolWorker| worker.queued_tasks.load(Ordering::Acquire);
        if workers.len() < self.threads_max && workers.iter().all(|worker| load(&worker) > 0) {
            workers.push(self.new_worker(shared.clone())?);
        }

        let worker = workers.iter().min_by_key(load).filter(|worker| worker.tasks.ensure_thread())?;
        worker.queued_tasks.fetch_add(1, Ordering::Relaxed);
        Some(ReservedTableThread(worker.tasks.clone()))
    }

    /// Creates a worker that passes each task's result to the replica. A task that panics stops the node.
    fn new_worker(&self, shared: Arc<SharedNodeState>) -> Option<TablePoolWorker> {
        let queued_tasks = Arc::<AtomicUsize>::default();
        let count = queued_tasks.clone();
        let run = move |task: Task| {
            let panicked = |_| Some(ReplicaInput::Failed(StopReason::Thread("a job on the tables".into())));
            let input = std::panic::catch_unwind(std::panic::AssertUnwindSafe(task)).unwrap_or_else(panicked);
            // Become idle before reporting, so that a job which follows from the result can reuse this thread.
            count.fetch_sub(1, Ordering::Release);
            let _stopping = input.map(|input| shared.inbox.push(InboxLane::Internal, input));
        };

        let (tasks, join_handle) = worker::start_worker(self.name, ThreadStartPolicy::OnDemand, run).ok()?;
        Some(TablePoolWorker { tasks: tasks.into(), queued_tasks, join_handle })
    }
}
