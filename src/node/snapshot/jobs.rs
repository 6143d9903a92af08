//! Background jobs: writing a snapshot file, reading a received one, hashing an image. One thread runs these in sequence. A
//! second thread reads the evicted log entries that members wait for, and writes the state files in between. Results go back
//! through the inbox.

use std::mem::discriminant;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use raftmap_net::Peers;
use raftmap_storage::DirGuard;
use raftmap_storage::fs::Fs;
use raftmap_storage::table::{TableDir, TableError};
use raftmap_storage::types::ClusterId;

use super::backup::BackupImages;
use super::pace::{PauseRequest, WriteThrottle};
use super::receive::SnapshotReceiver;
use super::save::{SnapshotTarget, run_snapshot_job};
use super::send::SendAttempt;
use crate::node::io::inbox::{Inbox, Lane};
use crate::node::io::state_files::StateFiles;
use crate::node::io::worker::{self, ThreadPolicy, WorkSender, WorkerJoinHandle};
use crate::node::log::evicted::SegmentJob;
use crate::node::membership::files::StateFile;
use crate::node::replica::{Input, Job};
use crate::node::shared::{CloseOnDrop, SharedState, lock};
use crate::node::tables::damage::TableDamage;
use crate::node::tables::jobs::{JobContext, TableEvent, TableJob};
use crate::node::tables::threads::TableThreads;
use crate::wire::client::{Refusal, Response, ResponseBody};
use crate::wire::peer::SnapshotAnnouncement;

/// Maximum of queued digests. Overflow is refused with `Busy`.
pub const DIGESTS_MAX: usize = 16;

/// The resources of the job threads.
pub struct JobResources<F: Fs> {
    /// The disk.
    pub fs: F,
    /// The node's directory.
    pub dir: PathBuf,
    /// The cluster that the snapshots belong to.
    pub cluster: ClusterId,
    /// Where results and answers go.
    pub shared: Arc<SharedState>,
    /// How members are reached. `None` for a private map.
    pub peers: Option<Arc<Peers>>,
    /// Keeps the data directory locked while a snapshot is written.
    pub guard: DirGuard<F>,
    /// The small files beside the log.
    pub files: StateFiles<F>,
    /// The tables of a map that outgrows memory.
    pub tables: Arc<TableDir<F>>,
    /// The receiver of other members' snapshots.
    pub snapshot_receiver: SnapshotReceiver<F>,
    /// See [`TableSizes::readers`](crate::node::tables::sizes::TableSizes).
    pub readers: usize,
}

/// A job for the second thread.
enum FileTask {
    Segments(SegmentJob),
    /// [`UnwrittenFiles`] has a file.
    StoreStateFiles,
}

/// The latest unwritten content of each file, so that a slow disk builds no queue.
type UnwrittenFiles = Arc<Mutex<Vec<StateFile>>>;

/// Hands each thread its jobs, and never waits. Threads that have ended take none; the node is stopping then.
pub struct JobSender {
    jobs: WorkSender<Job>,
    file_tasks: WorkSender<FileTask>,
    unwritten: UnwrittenFiles,
    shared: Arc<SharedState>,
    /// How many digests wait.
    queued_digests: Arc<AtomicUsize>,
    images: BackupImages,
    pause: PauseRequest,
    /// Starts a job on a thread of its own, or returns it if there is none to be had.
    start_on_table_thread: Box<dyn Fn(Job) -> Option<Job> + Send>,
}

impl JobSender {
    /// Starts a job, or responds `Busy` if too many of its kind are queued.
    pub fn start(&mut self, job: Job) {
        match job {
            Job::HoldImage { requester, image, configuration } => {
                return self.images.hold(requester, image, &configuration);
            }
            Job::SendImagePart { requester, image, offset } => {
                return self.images.send_part(requester, image, offset);
            }
            Job::ReadEvicted(read_job) => return self.file_tasks.send(FileTask::Segments(read_job)),
            // One with tables keeps two trees for as long as it takes to read the whole map.
            Job::Digest { client, id, ref image }
                if self.queued_digests.load(Ordering::Relaxed)
                    >= if image.has_tables() { 1 } else { DIGESTS_MAX } =>
            {
                return self.shared.clients.reply(client, Response { id, body: Err(Refusal::Busy) });
            }
            Job::Digest { .. } => {
                self.queued_digests.fetch_add(1, Ordering::Relaxed);
            }
            Job::WriteSnapshot { .. } | Job::SendSnapshot { .. } | Job::DropMap { .. } | Job::Tables(_) => {}
        }
        // The next table must not wait behind a job that reads all others.
        let reads_tables = match &job {
            Job::Digest { image, .. } => image.has_tables(),
            Job::SendSnapshot { tables, stream, .. } => !tables.is_empty() || stream.is_some(),
            job => matches!(job, Job::Tables(_)),
        };
        if let Some(job) = if reads_tables { (self.start_on_table_thread)(job) } else { Some(job) } {
            self.jobs.send(job);
        }
    }

    /// Lets the snapshot that is being written pause once, unless a digest waits behind it.
    pub fn pause_snapshot(&self) {
        if self.queued_digests.load(Ordering::Relaxed) == 0 {
            self.pause.request_pause();
        }
    }

    /// Writes a file in the background, replacing earlier content that is still queued.
    pub fn store_state_file(&self, file: StateFile) {
        let mut unwritten = lock(&self.unwritten);
        let is_first = unwritten.is_empty();
        unwritten.retain(|waiting| discriminant(waiting) != discriminant(&file));
        unwritten.push(file);
        drop(unwritten);
        if is_first {
            self.file_tasks.send(FileTask::StoreStateFiles);
        }
    }
}

impl<F: Fs> JobResources<F> {
    /// Starts the two workers, which end when the sender is dropped. The threads for tables come on demand.
    pub fn start_workers(
        self,
        threading: ThreadPolicy,
    ) -> std::io::Result<(JobSender, [WorkerJoinHandle; 3])> {
        let (shared, unwritten) = (self.shared.clone(), UnwrittenFiles::default());
        let (file_tasks, reader) =
            start_file_worker(&shared, self.files.clone(), unwritten.clone(), threading)?;
        let images = BackupImages::new(shared.clone(), self.cluster);
        let (queued_digests, pause) = (Arc::<AtomicUsize>::default(), PauseRequest::default());
        let threads = TableThreads::new(shared.clone(), self.readers, pause.clone());
        let running = Arc::new(JobRunner {
            threads: threads.clone(),
            queued_digests: queued_digests.clone(),
            pause: pause.clone(),
            resources: self,
        });
        // The sender may outlive the node, and must not keep its directory locked.
        let (close, weak) = (CloseOnDrop(shared.clone()), Arc::downgrade(&running));
        let (jobs, writer) = worker::start("raftmap-snap", threading, move |job| {
            let _owned = &close;
            running.run(job);
        })?;
        let start_on_table_thread = Box::new(move |job| weak.upgrade()?.start_on_table_thread(job));
        let ends = [WorkerJoinHandle::new(move || threads.join()), writer, reader];
        Ok((
            JobSender {
                jobs,
                file_tasks,
                unwritten,
                shared,
                queued_digests,
                images,
                pause,
                start_on_table_thread,
            },
            ends,
        ))
    }
}

/// What the threads of the jobs share.
struct JobRunner<F: Fs> {
    resources: JobResources<F>,
    threads: TableThreads,
    queued_digests: Arc<AtomicUsize>,
    pause: PauseRequest,
}

impl<F: Fs> JobRunner<F> {
    fn start_on_table_thread(self: Arc<Self>, job: Job) -> Option<Job> {
        let of_tables = if let Job::Tables(job) = &job { Some(job) } else { None };
        let Some(thread) = self.threads.reserve(of_tables) else { return Some(job) };
        thread.run(move || match job {
            Job::Tables(job) => job.run(&self.resources.tables, &self.threads),
            job => {
                self.run(job);
                None
            }
        });
        None
    }

    fn run(&self, job: Job) {
        let JobResources { fs, dir, cluster, shared, guard, files, tables, .. } = &self.resources;
        match job {
            Job::WriteSnapshot { image, configuration } => {
                self.resources.snapshot_receiver.drop_obsolete_transfer(image.applied().index);
                files.store_leased_keys(&image);
                let mut pace = WriteThrottle::new(&self.pause, Instant::now());
                let wrote = |bytes| std::thread::sleep(pace.pause_after(bytes, Instant::now()));
                let report = |input| _ = shared.inbox.push(Lane::Internal, input);
                run_snapshot_job(
                    SnapshotTarget { fs, dir, cluster: *cluster, guard: Some(guard) },
                    tables,
                    (image, &configuration),
                    wrote,
                    report,
                );
            }
            Job::SendSnapshot { peer, term, snapshot, tables, stream, configuration } => {
                let Some(peers) = &self.resources.peers else { return };
                let announcement =
                    SnapshotAnnouncement { term, snapshot, membership: configuration.membership() };
                let (fs, dir, shared, threads) =
                    (fs.clone(), dir.clone(), shared.clone(), self.threads.clone());
                SendAttempt { fs, dir, shared, threads, peer, announcement }.start(peers, tables, stream);
            }
            Job::DropMap { map } => drop(map),
            Job::ReadEvicted(read_job) => run_segment_job(read_job, &shared.inbox),
            Job::Tables(job) => {
                _ = TableJob::run(job, tables, &self.threads).map(|it| shared.inbox.push(Lane::Internal, it))
            }
            // Each image has a thread of its own.
            Job::HoldImage { .. } | Job::SendImagePart { .. } => {}
            Job::Digest { client, id, image } => {
                let (applied, digest) =
                    (image.applied().index, image.digest_until(|| self.threads.is_cancelled()));
                let body = match digest {
                    Ok(digest) => {
                        digest.map(|digest| ResponseBody::Digest { applied, digest }).ok_or(Refusal::Stopping)
                    }
                    Err(error) => {
                        report_if_damage(&error, shared);
                        Err(Refusal::Busy)
                    }
                };
                drop(image);
                self.queued_digests.fetch_sub(1, Ordering::Relaxed);
                shared.clients.reply(client, Response { id, body });
            }
        }
    }
}

/// Tells the replica of damage that a request for the whole map has met. Returns whether it is damage.
pub(super) fn report_if_damage(error: &TableError, shared: &SharedState) -> bool {
    let report = |damage| shared.inbox.push(Lane::Internal, Input::Tables(TableEvent::Damaged(damage, None)));
    TableDamage::from_read_error(error).map(report).is_some()
}

fn start_file_worker<F: Fs>(
    shared: &Arc<SharedState>,
    files: StateFiles<F>,
    unwritten: UnwrittenFiles,
    threading: ThreadPolicy,
) -> std::io::Result<(WorkSender<FileTask>, WorkerJoinHandle)> {
    let (close, shared) = (CloseOnDrop(shared.clone()), shared.clone());
    worker::start("raftmap-logread", threading, move |short| {
        let _owned = &close;
        match short {
            FileTask::Segments(read_job) => run_segment_job(read_job, &shared.inbox),
            FileTask::StoreStateFiles => {
                let waiting = std::mem::take(&mut *lock(&unwritten));
                waiting.iter().for_each(|file| drop(files.store(file)));
            }
        }
    })
}

fn run_segment_job(read_job: SegmentJob, inbox: &Inbox) {
    if let Some(input) = read_job.run() {
        let _stopping = inbox.push(Lane::Internal, input);
    }
}

#[cfg(test)]
mod tests {
    use raftmap_storage::types::Position;

    use super::*;
    use crate::wire::cluster::CommitMark;

    #[test]
    fn only_the_latest_content_of_each_state_file_is_queued_for_a_slow_disk() {
        let (shared, (wake, woken)) = (Arc::<SharedState>::default(), std::sync::mpsc::channel());
        let (file_tasks, _) =
            worker::start("reader", ThreadPolicy::OnDemand, move |_| wake.send(()).unwrap()).unwrap();
        let (jobs, _) = worker::start("writer", ThreadPolicy::OnDemand, drop).unwrap();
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
        let commit = |checksum| StateFile::Commit {
            mark: CommitMark { position: Position::ZERO, checksum },
            sync: false,
        };
        for checksum in 0..100 {
            sender.store_state_file(StateFile::Peers([].into()));
            sender.store_state_file(commit(checksum));
        }
        assert_eq!(*lock(&sender.unwritten), [StateFile::Peers([].into()), commit(99)]);
        drop(sender);
        assert_eq!(woken.iter().count(), 1);
    }
}
