//! Runs the replica's background jobs: the work that is too slow for the replica's own task.
//!
//! The replica passes each job to [`JobSender::start`], which chooses a thread for it. The job reports its result to
//! the replica's inbox, or responds directly to a client.
//!
//! | thread          | jobs                                                                                  |
//! |-----------------|---------------------------------------------------------------------------------------|
//! | snapshot worker | writes snapshots, starts sending them, computes digests and drops maps, one at a time |
//! | file worker     | reads evicted log entries for other members, and writes state files                   |
//! | table threads   | all jobs that work on [tables](crate::replica::tables)                            |
//! | backup threads  | each holds one image, and serves its parts                                            |
//!
//! An *image* is a copy of the map at one log index, and a *digest* is a hash of an image. *Evicted* entries are in the
//! log's files but no longer in memory. *State files* are the small files beside the log.

use std::mem::discriminant;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use raftmap_net::PeerTransport;
use raftmap_storage::DirGuard;
use raftmap_storage::fs::Fs;
use raftmap_storage::table::TableDir;

use crate::kv::SnapshotImage;
use crate::raft::membership::configuration::Configuration;
use crate::replica::log::evicted::SegmentJob;
use crate::replica::machine::BackgroundJob;
use crate::replica::membership::files::StateFileWrite;
use crate::replica::tables::jobs::{TableJob, TableJobContext};
use crate::server::io::cluster_name::ClusterName;
use crate::server::io::inbox::{Inbox, InboxLane};
use crate::server::io::node_state::{NodeGuard, SharedNodeState, lock};
use crate::server::io::pace::{SnapshotPauseRequest, SnapshotWriteThrottle};
use crate::server::io::snapshot::backup::{BackupImages, report_if_damage};
use crate::server::io::snapshot::receive::SnapshotReceiver;
use crate::server::io::snapshot::save::{SnapshotWriteDestination, run_snapshot_job};
use crate::server::io::snapshot::send::SnapshotSendAttempt;
use crate::server::io::state_files::StateFiles;
use crate::server::io::table_threads::TableThreads;
use crate::server::io::worker::{self, ThreadStartPolicy, WorkSender, WorkerJoinHandle};
use crate::wire::client::{Refusal, Response, ResponseBody};
use crate::wire::peer::SnapshotAnnouncement;

/// The maximum number of digests that are queued or running. Each holds an image. Further requests are refused with
/// `Busy`.
pub const QUEUED_DIGEST_JOBS_MAX: usize = 16;

/// What the jobs need in order to run.
pub struct JobResources<F: Fs> {
    /// The file system.
    pub fs: F,
    /// The node's data directory.
    pub dir: PathBuf,
    /// The cluster that the snapshots belong to.
    pub cluster: ClusterName,
    /// The inbox for the jobs' results, and the clients for their responses.
    pub shared: Arc<SharedNodeState>,
    /// The connections to other members. `None` for a private map, which has no network.
    pub peers: Option<Arc<PeerTransport>>,
    /// Keeps the data directory locked while a snapshot is written.
    pub guard: DirGuard<F>,
    /// The small files beside the log.
    pub files: StateFiles<F>,
    /// The map's tables.
    pub tables: Arc<TableDir<F>>,
    /// The receiver of other members' snapshots.
    pub snapshot_receiver: SnapshotReceiver<F>,
    /// The maximum number of threads that read from tables at once. See
    /// [`TableSizeLimits::readers`](crate::replica::tables::sizes::TableSizeLimits).
    pub readers: usize,
}

/// A task for the file worker.
enum FileWorkerTask {
    /// Read or close sealed segments of the log.
    Segments(SegmentJob),
    /// Write all state files that wait in [`UnwrittenFiles`].
    StoreStateFiles,
}

/// The state files that wait to be written. Only the latest content of each file is kept, so that a slow disk builds up
/// no queue.
type UnwrittenFiles = Arc<Mutex<Vec<StateFileWrite>>>;

/// Hands each job to its thread without waiting. A thread that has ended drops its jobs, because the node is stopping
/// then.
pub struct JobSender {
    /// The queue of the snapshot worker.
    jobs: WorkSender<BackgroundJob>,
    /// The queue of the file worker.
    file_tasks: WorkSender<FileWorkerTask>,
    unwritten: UnwrittenFiles,
    shared: Arc<SharedNodeState>,
    /// The number of digests that are queued or running.
    queued_digests: Arc<AtomicUsize>,
    images: BackupImages,
    /// Asks a running snapshot or merge to pause.
    pause: SnapshotPauseRequest,
    /// Starts a job on a table thread. Gives the job back if no thread is available.
    start_on_table_thread: Box<dyn Fn(BackgroundJob) -> Option<BackgroundJob> + Send>,
}

impl JobSender {
    /// Starts a job, or responds with `Busy` if too many jobs of its kind are queued.
    pub fn start(&mut self, job: BackgroundJob) {
        // Backups and reads of the log have threads of their own. A digest is counted here, and started below.
        match job {
            BackgroundJob::HoldImage { requester, image, configuration } => {
                return self.images.hold(requester, image, &configuration);
            }
            BackgroundJob::SendImagePart { requester, image, offset } => {
                return self.images.send_part(requester, image, offset);
            }
            BackgroundJob::ReadEvicted(read_job) => {
                return self.file_tasks.send(FileWorkerTask::Segments(read_job));
            }
            BackgroundJob::Digest { client, id, ref image } => {
                // `copies_max` lowers the limit to 1 if the image has tables, because such an image is costly to hold.
                let queued = self.queued_digests.load(Ordering::Relaxed);
                if queued >= image.copies_max(QUEUED_DIGEST_JOBS_MAX) {
                    return self.shared.clients.reply(client, Response { id, body: Err(Refusal::Busy) });
                }
                self.queued_digests.fetch_add(1, Ordering::Relaxed);
            }
            BackgroundJob::WriteSnapshot { .. }
            | BackgroundJob::SendSnapshot { .. }
            | BackgroundJob::DropMap { .. }
            | BackgroundJob::Tables(_) => {}
        }

        // A job that reads all tables may take long. It gets a table thread, so that the next snapshot does not wait
        // behind it.
        let reads_tables = match &job {
            BackgroundJob::Digest { image, .. } => image.has_tables(),
            BackgroundJob::SendSnapshot { tables, stream, .. } => !tables.is_empty() || stream.is_some(),
            job => matches!(job, BackgroundJob::Tables(_)),
        };
        let unstarted = if reads_tables { (self.start_on_table_thread)(job) } else { Some(job) };

        // Any other job goes to the snapshot worker, and so does a job for which no table thread was available.
        if let Some(job) = unstarted {
            self.jobs.send(job);
        }
    }

    /// Makes the running snapshot or merge pause once, unless a digest is outstanding, which may be waiting behind the
    /// snapshot.
    pub fn pause_snapshot(&self) {
        if self.queued_digests.load(Ordering::Relaxed) == 0 {
            self.pause.request_pause();
        }
    }

    /// Queues a state file for the file worker, in place of any content for the same file that is still queued.
    pub fn store_state_file(&self, file: StateFileWrite) {
        let mut unwritten = lock(&self.unwritten);
        let is_first = unwritten.is_empty();
        unwritten.retain(|waiting| discriminant(waiting) != discriminant(&file));
        unwritten.push(file);
        drop(unwritten);

        // If other files were waiting, the worker already has a task, which will write this file too.
        if is_first {
            self.file_tasks.send(FileWorkerTask::StoreStateFiles);
        }
    }
}

impl<F: Fs> JobResources<F> {
    /// Starts the snapshot worker and the file worker, which end when the sender is dropped. Table threads start on
    /// demand.
    ///
    /// Returns the sender, and the handles that wait for the table threads, the snapshot worker and the file worker, in
    /// that order.
    pub fn start_workers(
        self,
        threading: ThreadStartPolicy,
    ) -> std::io::Result<(JobSender, [WorkerJoinHandle; 3])> {
        let shared = self.shared.clone();
        let unwritten = UnwrittenFiles::default();
        let (file_tasks, file_worker) =
            start_file_worker(&shared, self.files.clone(), unwritten.clone(), threading)?;

        let images = BackupImages::new(shared.clone(), self.cluster.clone());
        let queued_digests = Arc::<AtomicUsize>::default();
        let pause = SnapshotPauseRequest::default();
        let threads = TableThreads::new(shared.clone(), self.readers, pause.clone());
        let runner = Arc::new(JobRunner {
            threads: threads.clone(),
            queued_digests: queued_digests.clone(),
            pause: pause.clone(),
            resources: self,
        });

        // The guard stops the node if the worker ends, so the worker's function must own it.
        let node_guard = NodeGuard(shared.clone());
        // The sender gets only a weak reference to the runner, because the sender may outlive the node, and must not
        // keep the data directory locked.
        let weak_runner = Arc::downgrade(&runner);
        let (jobs, snapshot_worker) = worker::start_worker("raftmap-snap", threading, move |job| {
            let _owned = &node_guard;
            runner.run(job);
        })?;
        let start_on_table_thread = Box::new(move |job| weak_runner.upgrade()?.start_on_table_thread(job));

        let table_threads = WorkerJoinHandle::new(move || threads.join_all());
        let sender = JobSender {
            jobs,
            file_tasks,
            unwritten,
            shared,
            queued_digests,
            images,
            pause,
            start_on_table_thread,
        };
        Ok((sender, [table_threads, snapshot_worker, file_worker]))
    }
}

/// Runs jobs. The snapshot worker and the table threads share one runner.
struct JobRunner<F: Fs> {
    resources: JobResources<F>,
    threads: TableThreads,
    /// The number of digests that are queued or running.
    queued_digests: Arc<AtomicUsize>,
    pause: SnapshotPauseRequest,
}

impl<F: Fs> JobRunner<F> {
    /// Starts `job` on a table thread. Gives the job back if no thread is available.
    fn start_on_table_thread(self: Arc<Self>, job: BackgroundJob) -> Option<BackgroundJob> {
        let table_job = if let BackgroundJob::Tables(job) = &job { Some(job) } else { None };
        let Some(thread) = self.threads.reserve(table_job) else { return Some(job) };

        // A job on tables returns its result for the replica. Any other job reports by itself.
        thread.run(move || match job {
            BackgroundJob::Tables(job) => job.run(&self.resources.tables, &self.threads),
            job => {
                self.run(job);
                None
            }
        });
        None
    }

    /// Runs `job` on the calling thread.
    fn run(&self, job: BackgroundJob) {
        let JobResources { fs, dir, shared, tables, .. } = &self.resources;
        match job {
            BackgroundJob::WriteSnapshot { image, configuration } => {
                self.write_snapshot(image, &configuration)
            }
            BackgroundJob::SendSnapshot { peer, term, snapshot, tables, stream, configuration } => {
                let Some(peers) = &self.resources.peers else { return };
                let announcement =
                    SnapshotAnnouncement { term, snapshot, membership: configuration.membership() };
                let attempt = SnapshotSendAttempt {
                    fs: fs.clone(),
                    dir: dir.clone(),
                    shared: shared.clone(),
                    threads: self.threads.clone(),
                    peer,
                    announcement,
                };
                attempt.start(peers, tables, stream);
            }
            // Freeing a large map takes too long for the replica's task.
            BackgroundJob::DropMap { map } => drop(map),
            BackgroundJob::ReadEvicted(read_job) => run_segment_job(read_job, &shared.inbox),
            // This job comes here only if no table thread was available.
            BackgroundJob::Tables(job) => {
                if let Some(input) = TableJob::run(job, tables, &self.threads) {
                    let _stopping = shared.inbox.push(InboxLane::Internal, input);
                }
            }
            // The sender passes these jobs to the backup threads.
            BackgroundJob::HoldImage { .. } | BackgroundJob::SendImagePart { .. } => {}
            BackgroundJob::Digest { client, id, image } => {
                let body = self.compute_digest(&image);
                drop(image);
                self.queued_digests.fetch_sub(1, Ordering::Relaxed);
                shared.clients.reply(client, Response { id, body });
            }
        }
    }

    /// Writes a snapshot of `image`, with the pauses that the replica asks for, and reports the results to the replica.
    fn write_snapshot(&self, image: SnapshotImage, configuration: &Configuration) {
        let JobResources { fs, dir, cluster, shared, guard, tables, .. } = &self.resources;

        // Free the space of a half-received snapshot that this node has overtaken.
        self.resources.snapshot_receiver.drop_obsolete_transfer(image.applied().index);

        let mut pace = SnapshotWriteThrottle::new(&self.pause, Instant::now());
        let pause_after_chunk = |bytes| std::thread::sleep(pace.pause_after(bytes, Instant::now()));
        let report = |input| _ = shared.inbox.push(InboxLane::Internal, input);
        let target = SnapshotWriteDestination { fs, dir, cluster: cluster.settle(), guard: Some(guard) };
        run_snapshot_job(target, tables, image, configuration, pause_after_chunk, report);
    }

    /// Hashes `image`, and returns the response for the client that has asked for the digest.
    fn compute_digest(&self, image: &SnapshotImage) -> Result<ResponseBody, Refusal> {
        let applied = image.applied().index;
        match image.digest_unless_cancelled(|| self.threads.is_cancelled()) {
            Ok(Some(digest)) => Ok(ResponseBody::Digest { applied, digest }),
            Ok(None) => Err(Refusal::Stopping),
            Err(error) => {
                // A table could not be read. The client may try again.
                let _damage = report_if_damage(&error, &self.resources.shared);
                Err(Refusal::Busy)
            }
        }
    }
}

/// Starts the file worker, which stops the node if it ends.
fn start_file_worker<F: Fs>(
    shared: &Arc<SharedNodeState>,
    files: StateFiles<F>,
    unwritten: UnwrittenFiles,
    threading: ThreadStartPolicy,
) -> std::io::Result<(WorkSender<FileWorkerTask>, WorkerJoinHandle)> {
    let node_guard = NodeGuard(shared.clone());
    let shared = shared.clone();
    worker::start_worker("raftmap-files", threading, move |task| {
        let _owned = &node_guard;
        match task {
            FileWorkerTask::Segments(read_job) => run_segment_job(read_job, &shared.inbox),
            FileWorkerTask::StoreStateFiles => {
                let waiting = std::mem::take(&mut *lock(&unwritten));
                for file in waiting.iter() {
                    drop(files.store(file));
                }
            }
        }
    })
}

/// Reads or closes segments of the log, and reports the result, if the job has any.
fn run_segment_job(read_job: SegmentJob, inbox: &Inbox) {
    if let Some(input) = read_job.run() {
        let _stopping = inbox.push(InboxLane::Internal, input);
    }
}

#[cfg(test)]
mod tests {
    use raftmap_storage::types::{ClusterId, Position};

    use super::*;
    use crate::wire::cluster::CommittedEntryFingerprint;

    #[test]
    fn only_the_latest_content_of_each_state_file_is_queued_for_a_slow_disk() {
        let shared = Arc::<SharedNodeState>::default();
        let (wake, woken) = std::sync::mpsc::channel();
        let (file_tasks, _) =
            worker::start_worker("reader", ThreadStartPolicy::OnDemand, move |_| wake.send(()).unwrap())
                .unwrap();
        let (jobs, _) = worker::start_worker("writer", ThreadStartPolicy::OnDemand, drop).unwrap();
        let images = BackupImages::new(shared.clone(), ClusterId([1; 16]));
        let (unwritten, queued_digests, pause) = Default::default();
        let sender = JobSender {
            jobs,
            file_tasks,
            unwritten,
            shared,
            queued_digests,
            images,
            pause,
            start_on_table_thread: Box::new(Some),
        };
        let commit = |checksum| StateFileWrite::Commit {
            mark: CommittedEntryFingerprint { position: Position::ZERO, checksum },
            sync: false,
        };
        for checksum in 0..100 {
            sender.store_state_file(StateFileWrite::Peers([].into()));
            sender.store_state_file(commit(checksum));
        }
        assert_eq!(*lock(&sender.unwritten), [StateFileWrite::Peers([].into()), commit(99)]);
        drop(sender);
        assert_eq!(woken.iter().count(), 1);
    }
}
