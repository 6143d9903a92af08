//! The threads for jobs on [tables](crate::replica::tables).
//!
//! Such jobs block on the disk, and a short read must not wait behind a long merge. So a job first *reserves* a thread,
//! which is an idle thread or a new one, and then runs on it. The replica bounds how many jobs are running. Only the
//! pool for scans has a limit of its own, at which a scan waits behind another.
//!
//! Threads start on demand and end after a second without work, so a map without tables has none.
//!
//! Three services for running jobs are here too:
//!
//! - *Reading ahead.* A job that is about to look up many keys first has their blocks read into the cache by several
//!   threads at once. With 10 keys in chunks of 4, the job's own thread and two *helpers* can take a chunk each.
//! - *Sharing lookups.* Most of the CPU time of an overwrite goes into finding the old pair. So helpers look up the later
//!   keys of a batch of writes, while the job looks up and applies the first ones.
//! - *Pacing.* A merge pauses now and then if the replica asks for that, to leave the disk to the log.

use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

use crate::kv::{KeyLookup, StateMachine};
use crate::replica::effects::ReplicaInput;
use crate::replica::stop::StopReason;
use crate::replica::tables::jobs::{TableJob, TableJobContext};
use crate::replica::tables::reads::announce_lookups;
use crate::server::io::inbox::InboxLane;
use crate::server::io::node_state::{SharedNodeState, lock};
use crate::server::io::pace::{SnapshotPauseRequest, SnapshotWriteThrottle};
use crate::server::io::runtime::processor_count;
use crate::server::io::worker::{self, ThreadStartPolicy, WorkSender, WorkerJoinHandle};

/// The number of keys that a thread takes at once when it reads ahead. Neighbouring keys often share a block.
const READ_AHEAD_CHUNK_KEYS: usize = 4;
/// The fewest lookups of a batch of writes that are worth waking a helper.
const SHARED_LOOKUP_KEYS_MIN: usize = 24;

/// The number of records after which a merge checks whether it should pause.
const PACE_STEP_RECORDS: usize = 256;
/// The bytes that [`PACE_STEP_RECORDS`] records count as for pacing, whatever their real size.
const PACE_STEP_BYTES: usize = 64 << 10;

/// The pool for scans has one thread for this many readers.
const READERS_PER_PAGE_READ_THREAD: usize = 4;
/// The size to which the pool for scans may grow, however few the readers are.
const PAGE_READ_THREADS_MIN: usize = 2;

/// Work for a table thread. Its result, if there is any, goes to the replica's inbox.
type Task = Box<dyn FnOnce() -> Option<ReplicaInput> + Send>;

/// Runs the jobs on one node's tables.
#[derive(Clone)]
pub(crate) struct TableThreads(Arc<TableThreadPools>);

/// A thread that is reserved for one task.
pub(crate) struct ReservedTableThread(Arc<WorkSender<Task>>);

/// One pool of threads for each kind of job.
struct TableThreadPools {
    /// Applies log entries to the map. This pool is separate, so that the branches of the map's tree are allocated
    /// from a single thread's heap.
    apply: TableThreadPool,
    /// Looks up single keys, and reads ahead.
    reads: TableThreadPool,
    /// Reads the pages of scans. This pool is small, because each thread's heap keeps the mebibytes that a page has
    /// needed.
    page_reads: TableThreadPool,
    /// Runs merges, sweeps (which unlink replaced tables), scrubs (which check tables for damage), and whatever reads
    /// the whole map.
    long_jobs: TableThreadPool,
    /// The number of further helpers that may read ahead at the moment.
    spare_readers: AtomicUsize,
    /// The number of processors. Finding it reads several files, so that waits until a job needs it.
    processors: OnceLock<usize>,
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

impl TablePoolWorker {
    fn task_count(&self) -> usize {
        self.queued_tasks.load(Ordering::Acquire)
    }
}

impl TableThreads {
    /// Creates the pools, without starting a thread. `readers` limits how many threads read ahead at once, including
    /// the job that needs the keys.
    pub(crate) fn new(shared: Arc<SharedNodeState>, readers: usize, pause: SnapshotPauseRequest) -> Self {
        let page_read_threads = (readers / READERS_PER_PAGE_READ_THREAD).max(PAGE_READ_THREADS_MIN);
        Self(Arc::new(TableThreadPools {
            apply: TableThreadPool::new("raftmap-apply", usize::MAX),
            reads: TableThreadPool::new("raftmap-read", usize::MAX),
            page_reads: TableThreadPool::new("raftmap-read", page_read_threads),
            long_jobs: TableThreadPool::new("raftmap-tables", usize::MAX),
            spare_readers: AtomicUsize::new(readers.saturating_sub(1)),
            processors: OnceLock::new(),
            is_stopping: AtomicBool::new(false),
            pause,
            shared,
        }))
    }

    /// Reserves a thread for `job`, or with `None` for other work that reads the whole map. Returns `None` if no thread
    /// can be started, or if the node has stopped.
    pub(crate) fn reserve(&self, job: Option<&TableJob>) -> Option<ReservedTableThread> {
        let pool = match job {
            Some(TableJob::Apply(_)) => &self.0.apply,
            Some(TableJob::Read { batch, .. }) if batch.is_scan() => &self.0.page_reads,
            Some(TableJob::Read { .. } | TableJob::MeasureGrowth { .. } | TableJob::FindVictims { .. }) => {
                &self.0.reads
            }
            Some(
                TableJob::Merge { .. }
                | TableJob::Sweep { .. }
                | TableJob::Scrub { .. }
                | TableJob::LoadCopy { .. }
                | TableJob::DropTree(_)
                | TableJob::DropCopy(_),
            )
            | None => &self.0.long_jobs,
        };
        pool.reserve(&self.0.shared)
    }

    /// Cancels the long jobs, and waits for all threads. Returns whether any has panicked.
    pub(crate) fn join_all(&self) -> bool {
        self.0.is_stopping.store(true, Ordering::Relaxed);
        let workers = [&self.0.apply, &self.0.reads, &self.0.page_reads, &self.0.long_jobs]
            .map(|pool| lock(&pool.workers).take());

        // Dropping all senders before the first join lets the threads end together.
        let join_handles: Vec<_> =
            workers.into_iter().flatten().flatten().map(|worker| worker.join_handle).collect();

        let mut has_panicked = false;
        for join_handle in join_handles {
            has_panicked |= join_handle.join_and_report_panic();
        }
        has_panicked
    }
}

impl TableJobContext for TableThreads {
    fn is_cancelled(&self) -> bool {
        self.0.is_stopping.load(Ordering::Relaxed)
    }

    /// Returns the function that a merge calls before each record. The function may sleep, and returns whether the
    /// merge is cancelled.
    fn merge_pacer(&self) -> impl Fn() -> bool {
        let pace = RefCell::new(SnapshotWriteThrottle::new(&self.0.pause, Instant::now()));
        let records = Cell::new(0_usize);

        move || {
            let count = records.get();
            records.set(count.wrapping_add(1));
            if count.is_multiple_of(PACE_STEP_RECORDS) {
                std::thread::sleep(pace.borrow_mut().pause_after(PACE_STEP_BYTES, Instant::now()));
            }
            self.is_cancelled()
        }
    }

    /// Reads the keys on this thread and on helper threads, which all take chunks from one list. This thread does not
    /// wait for the helpers: at worst, the job repeats a read that a helper has not finished.
    fn read_ahead(&self, map: &StateMachine, keys: Vec<KeyLookup>) {
        // This thread takes one of the chunks itself.
        let helpers = keys.len().div_ceil(READ_AHEAD_CHUNK_KEYS).saturating_sub(1);
        if helpers == 0 {
            return;
        }

        let work = Arc::new(ReadAhead { map: map.without_sessions(), keys, next_chunk: AtomicUsize::new(0) });
        for _ in 0..helpers {
            let Some(thread) = self.0.reserve_spare_reader() else { break };
            let work = work.clone();
            let pools = self.0.clone();
            thread.run(move || {
                work.read_remaining_chunks();
                pools.release_spare_reader();
                None
            });
        }

        work.read_remaining_chunks();
    }

    /// Divides the keys equally among the processors. The job keeps the first part, and a helper takes each other.
    fn share_lookups(&self, map: &StateMachine, keys: &mut Vec<KeyLookup>) {
        let processors = *self.0.processors.get_or_init(processor_count);
        let parts = (keys.len() / SHARED_LOOKUP_KEYS_MIN).clamp(1, processors);
        let part_keys = keys.len() / parts;
        for _ in 1..parts {
            let Some(thread) = self.0.reserve_spare_reader() else { return };
            let part = keys.split_off(keys.len() - part_keys);
            let map = map.without_sessions();
            let threads = self.clone();
            thread.run(move || {
                let cold = announce_lookups(&map, part);
                threads.read_ahead(&map, cold.unannounced);
                for lookup in &cold.announced {
                    map.warm_block_cache(lookup);
                }
                threads.0.release_spare_reader();
                None
            });
        }
    }
}

impl TableThreadPools {
    /// Reserves a thread that helps to read ahead. Returns `None` if all helpers are busy, or no thread is available.
    fn reserve_spare_reader(&self) -> Option<ReservedTableThread> {
        self.spare_readers
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |spare| spare.checked_sub(1))
            .ok()?;

        let thread = self.reads.reserve(&self.shared);
        if thread.is_none() {
            self.release_spare_reader();
        }
        thread
    }

    fn release_spare_reader(&self) {
        self.spare_readers.fetch_add(1, Ordering::Relaxed);
    }
}

/// The keys whose blocks several threads read into the cache together, before a job looks the keys up.
struct ReadAhead {
    map: StateMachine,
    keys: Vec<KeyLookup>,
    /// The number of the first chunk of `keys` that no thread has taken.
    next_chunk: AtomicUsize,
}

impl ReadAhead {
    /// Takes and reads one chunk of keys after another, until none is left.
    fn read_remaining_chunks(&self) {
        loop {
            let number = self.next_chunk.fetch_add(1, Ordering::Relaxed);
            let Some(chunk) = self.keys.chunks(READ_AHEAD_CHUNK_KEYS).nth(number) else { return };
            for key in chunk {
                self.map.warm_block_cache(key);
            }
        }
    }
}

impl ReservedTableThread {
    /// Runs `work` on the reserved thread, and passes its result to the replica.
    pub(crate) fn run(self, work: impl FnOnce() -> Option<ReplicaInput> + Send + 'static) {
        self.0.send(Box::new(work));
    }
}

impl TableThreadPool {
    fn new(name: &'static str, threads_max: usize) -> Self {
        Self { name, threads_max, workers: Mutex::new(Some(Vec::new())) }
    }

    /// Reserves the worker with the fewest tasks, after adding a worker if all are busy. Returns `None` if no thread
    /// can be started, or if the node has stopped.
    fn reserve(&self, shared: &Arc<SharedNodeState>) -> Option<ReservedTableThread> {
        let mut workers = lock(&self.workers);
        let workers = workers.as_mut()?;

        if workers.len() < self.threads_max && workers.iter().all(|worker| worker.task_count() > 0) {
            workers.push(self.new_worker(shared.clone())?);
        }

        let worker = workers.iter().min_by_key(|worker| worker.task_count())?;
        let has_thread = worker.tasks.ensure_thread();
        if !has_thread {
            return None;
        }

        worker.queued_tasks.fetch_add(1, Ordering::Relaxed);
        Some(ReservedTableThread(worker.tasks.clone()))
    }

    /// Creates a worker that passes each task's result to the replica. A task that panics stops the node.
    fn new_worker(&self, shared: Arc<SharedNodeState>) -> Option<TablePoolWorker> {
        let queued_tasks = Arc::<AtomicUsize>::default();
        let count = queued_tasks.clone();
        let run = move |task: Task| {
            let input = match std::panic::catch_unwind(std::panic::AssertUnwindSafe(task)) {
                Ok(input) => input,
                Err(_) => Some(ReplicaInput::Failed(StopReason::Thread("a job on the tables".into()))),
            };

            // Become idle before reporting, so that a job which follows from the result can reuse this thread.
            count.fetch_sub(1, Ordering::Release);
            if let Some(input) = input {
                let _stopping = shared.inbox.push(InboxLane::Internal, input);
            }
        };

        let (tasks, join_handle) = worker::start_worker(self.name, ThreadStartPolicy::OnDemand, run).ok()?;
        Some(TablePoolWorker { tasks: tasks.into(), queued_tasks, join_handle })
    }
}
