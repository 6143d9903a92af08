//! The threads for the jobs on tables. A job gets an idle thread or a new one, and only a scan ever waits behind another: the
//! replica bounds how many are out. A map without tables has none of these threads, and each ends after a second
//! without work.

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

/// The keys that a thread takes at once when it reads ahead. Neighbours often share a block.
const READ_AHEAD_CHUNK_KEYS: usize = 4;

/// A merge looks at the clock after this many records.
const PACE_STEP_RECORDS: usize = 256;
/// Those records count as this many bytes.
const PACE_STEP_BYTES: usize = 64 << 10;

type Task = Box<dyn FnOnce() -> Option<ReplicaInput> + Send>;

/// Runs the jobs on one node's tables.
#[derive(Clone)]
pub(in crate::node) struct TableThreads(Arc<TableThreadPools>);

/// A thread that waits for one task.
pub(in crate::node) struct ReservedTableThread(Arc<WorkSender<Task>>);

struct TableThreadPools {
    /// Apart from the others, so that all pages of the tree come from one thread's heap.
    apply: TableThreadPool,
    reads: TableThreadPool,
    /// The reads of pages. They are few, because each thread's heap keeps the mebibytes that a page has needed.
    page_reads: TableThreadPool,
    /// Merges, unlinks, and whatever reads the whole map.
    long_jobs: TableThreadPool,
    /// How many more threads may read ahead.
    spare_readers: AtomicUsize,
    is_stopping: AtomicBool,
    pause: SnapshotPauseRequest,
    shared: Arc<SharedNodeState>,
}

struct TableThreadPool {
    name: &'static str,
    /// With this many threads, a task waits behind another.
    threads_max: usize,
    /// `None` once the node has stopped.
    workers: Mutex<Option<Vec<TablePoolWorker>>>,
}

struct TablePoolWorker {
    tasks: Arc<WorkSender<Task>>,
    /// How many tasks it has.
    queued_tasks: Arc<AtomicUsize>,
    join_handle: WorkerJoinHandle,
}

impl TableThreads {
    /// Starts no thread. At most `readers` threads read ahead for the keys that could not be announced, beside
    /// the jobs that need them.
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

    /// A thread for `job`, or for other work that reads the whole map. `None`: the process cannot have another, or the node stops.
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

    /// Cancels the long jobs, and waits for all. Returns whether one has panicked.
    pub(in crate::node) fn join_all(&self) -> bool {
        self.0.is_stopping.store(true, Ordering::Relaxed);
        let workers = [&self.0.apply, &self.0.reads, &self.0.page_reads, &self.0.long_jobs]
            .map(|pool| lock(&pool.workers).take());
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

    /// This thread reads too, and waits for no other: the reads that are left over are at worst repeated.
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
    /// Runs `work`, and passes its result to the replica.
    pub(in crate::node) fn run(self, work: impl FnOnce() -> Option<ReplicaInput> + Send + 'static) {
        self.0.send(Box::new(work));
    }
}

impl TableThreadPool {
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

    fn new_worker(&self, shared: Arc<SharedNodeState>) -> Option<TablePoolWorker> {
        let queued_tasks = Arc::<AtomicUsize>::default();
        let count = queued_tasks.clone();
        let run = move |task: Task| {
            let panicked = |_| Some(ReplicaInput::Failed(StopReason::Thread("a job on the tables".into())));
            let input = std::panic::catch_unwind(std::panic::AssertUnwindSafe(task)).unwrap_or_else(panicked);
            // First, so that the job that this result leads to finds the thread.
            count.fetch_sub(1, Ordering::Release);
            let _stopping = input.map(|input| shared.inbox.push(InboxLane::Internal, input));
        };
        let (tasks, join_handle) = worker::start_worker(self.name, ThreadStartPolicy::OnDemand, run).ok()?;
        Some(TablePoolWorker { tasks: tasks.into(), queued_tasks, join_handle })
    }
}
