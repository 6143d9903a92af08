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

use super::backup::Images;
use super::pace::{Pace, PauseRequest};
use super::receive::Arrivals;
use super::save::{Target, write_own};
use super::send::Sending;
use crate::node::io::inbox::{Inbox, Lane};
use crate::node::io::state_files::StateFiles;
use crate::node::io::worker::{self, Threading, WorkSender, WorkerEnd};
use crate::node::log::evicted::ReadJob;
use crate::node::membership::files::StateFile;
use crate::node::replica::{Input, Job};
use crate::node::shared::{CloseOnDrop, Shared, lock};
use crate::node::tables::damage::Damage;
use crate::node::tables::jobs::{Runner, TableEvent, TableJob};
use crate::node::tables::threads::TableThreads;
use crate::wire::client::{Answer, Refusal, Response};
use crate::wire::peer::Announcement;

/// Maximum of queued digests. Overflow is refused with `Busy`.
pub const DIGESTS_MAX: usize = 16;

/// The resources of the job threads.
pub struct Jobs<F: Fs> {
    /// The disk.
    pub fs: F,
    /// The node's directory.
    pub dir: PathBuf,
    /// The cluster that the snapshots belong to.
    pub cluster: ClusterId,
    /// Where results and answers go.
    pub shared: Arc<Shared>,
    /// How members are reached. `None` for a private map.
    pub peers: Option<Arc<Peers>>,
    /// Keeps the data directory locked while a snapshot is written.
    pub guard: DirGuard<F>,
    /// The small files beside the log.
    pub files: StateFiles<F>,
    /// The tables of a map that outgrows memory.
    pub tables: Arc<TableDir<F>>,
    /// The receiver of other members' snapshots.
    pub arrivals: Arrivals<F>,
    /// See [`TableSizes::readers`](crate::node::tables::sizes::TableSizes).
    pub readers: usize,
}

/// A job for the second thread.
enum Short {
    ReadJob(ReadJob),
    /// [`Unwritten`] has a file.
    Store,
}

/// The latest unwritten content of each file, so that a slow disk builds no queue.
type Unwritten = Arc<Mutex<Vec<StateFile>>>;

/// Hands each thread its jobs, and never waits. Threads that have ended take none; the node is stopping then.
pub struct JobSender {
    jobs: WorkSender<Job>,
    read_jobs: WorkSender<Short>,
    unwritten: Unwritten,
    shared: Arc<Shared>,
    /// How many digests wait.
    digests: Arc<AtomicUsize>,
    images: Images,
    pause: PauseRequest,
    /// Starts a job on a thread of its own, or returns it if there is none to be had.
    on_tables: Box<dyn Fn(Job) -> Option<Job> + Send>,
}

impl JobSender {
    /// Starts a job, or responds `Busy` if too many of its kind are queued.
    pub fn start(&mut self, job: Job) {
        match job {
            Job::HoldImage { asker, image, configuration } => {
                return self.images.hold(asker, image, &configuration);
            }
            Job::GivePart { asker, image, offset } => return self.images.part(asker, image, offset),
            Job::ReadEvicted(read_job) => return self.read_jobs.send(Short::ReadJob(read_job)),
            // One with tables keeps two trees for as long as it takes to read the whole map.
            Job::Digest { client, id, ref image }
                if self.digests.load(Ordering::Relaxed)
                    >= if image.has_tables() { 1 } else { DIGESTS_MAX } =>
            {
                return self.shared.clients.reply(client, Response { id, body: Err(Refusal::Busy) });
            }
            Job::Digest { .. } => {
                self.digests.fetch_add(1, Ordering::Relaxed);
            }
            Job::WriteSnapshot { .. } | Job::SendSnapshot { .. } | Job::Discard { .. } | Job::Tables(_) => {}
        }
        // The next table must not wait behind a job that reads all others.
        let reads_tables = match &job {
            Job::Digest { image, .. } => image.has_tables(),
            Job::SendSnapshot { tables, stream, .. } => !tables.is_empty() || stream.is_some(),
            job => matches!(job, Job::Tables(_)),
        };
        if let Some(job) = if reads_tables { (self.on_tables)(job) } else { Some(job) } {
            self.jobs.send(job);
        }
    }

    /// Lets the snapshot that is being written pause once, unless a digest waits behind it.
    pub fn pause_snapshot(&self) {
        if self.digests.load(Ordering::Relaxed) == 0 {
            self.pause.set();
        }
    }

    /// Writes a file in the background, replacing earlier content that is still queued.
    pub fn store(&self, file: StateFile) {
        let mut unwritten = lock(&self.unwritten);
        let is_first = unwritten.is_empty();
        unwritten.retain(|waiting| discriminant(waiting) != discriminant(&file));
        unwritten.push(file);
        drop(unwritten);
        if is_first {
            self.read_jobs.send(Short::Store);
        }
    }
}

impl<F: Fs> Jobs<F> {
    /// Starts the two workers, which end when the sender is dropped. The threads for tables come on demand.
    pub fn start(self, threading: Threading) -> std::io::Result<(JobSender, [WorkerEnd; 3])> {
        let (shared, unwritten) = (self.shared.clone(), Unwritten::default());
        let (read_jobs, reader) = start_reader(&shared, self.files.clone(), unwritten.clone(), threading)?;
        let images = Images::new(shared.clone(), self.cluster);
        let (digests, pause) = (Arc::<AtomicUsize>::default(), PauseRequest::default());
        let threads = TableThreads::new(shared.clone(), self.readers, pause.clone());
        let running = Arc::new(Running {
            threads: threads.clone(),
            digests: digests.clone(),
            pause: pause.clone(),
            jobs: self,
        });
        // The sender may outlive the node, and must not keep its directory locked.
        let (close, weak) = (CloseOnDrop(shared.clone()), Arc::downgrade(&running));
        let (jobs, writer) = worker::start("raftmap-jobs", threading, move |job| {
            let _owned = &close;
            running.run(job);
        })?;
        let on_tables = Box::new(move |job| weak.upgrade()?.start_on_tables(job));
        let ends = [WorkerEnd::new(move || threads.join()), writer, reader];
        Ok((JobSender { jobs, read_jobs, unwritten, shared, digests, images, pause, on_tables }, ends))
    }
}

/// What the threads of the jobs share.
struct Running<F: Fs> {
    jobs: Jobs<F>,
    threads: TableThreads,
    digests: Arc<AtomicUsize>,
    pause: PauseRequest,
}

impl<F: Fs> Running<F> {
    fn start_on_tables(self: Arc<Self>, job: Job) -> Option<Job> {
        let of_tables = if let Job::Tables(job) = &job { Some(job) } else { None };
        let Some(thread) = self.threads.reserve(of_tables) else { return Some(job) };
        thread.run(move || match job {
            Job::Tables(job) => job.run(&self.jobs.tables, &self.threads),
            job => {
                self.run(job);
                None
            }
        });
        None
    }

    fn run(&self, job: Job) {
        let Jobs { fs, dir, cluster, shared, guard, files, tables, .. } = &self.jobs;
        match job {
            Job::WriteSnapshot { image, configuration } => {
                self.jobs.arrivals.drop_obsolete(image.applied().index);
                files.store_leased(&image);
                let mut pace = Pace::new(&self.pause, Instant::now());
                let wrote = |bytes| std::thread::sleep(pace.wrote(bytes, Instant::now()));
                let report = |input| _ = shared.inbox.push(Lane::Own, input);
                write_own(
                    Target { fs, dir, cluster: *cluster, guard: Some(guard) },
                    tables,
                    (image, &configuration),
                    wrote,
                    report,
                );
            }
            Job::SendSnapshot { peer, term, snapshot, tables, stream, configuration } => {
                let Some(peers) = &self.jobs.peers else { return };
                let announcement = Announcement { term, snapshot, membership: configuration.membership() };
                let (fs, dir, shared, threads) =
                    (fs.clone(), dir.clone(), shared.clone(), self.threads.clone());
                Sending { fs, dir, shared, threads, peer, announcement }.start(peers, tables, stream);
            }
            Job::Discard { map } => drop(map),
            Job::ReadEvicted(read_job) => run_read_job(read_job, &shared.inbox),
            Job::Tables(job) => {
                _ = TableJob::run(job, tables, &self.threads).map(|it| shared.inbox.push(Lane::Own, it))
            }
            // Each image has a thread of its own.
            Job::HoldImage { .. } | Job::GivePart { .. } => {}
            Job::Digest { client, id, image } => {
                let (applied, digest) =
                    (image.applied().index, image.digest_until(|| self.threads.is_cancelled()));
                let body = match digest {
                    Ok(digest) => {
                        digest.map(|digest| Answer::Digest { applied, digest }).ok_or(Refusal::Stopping)
                    }
                    Err(error) => {
                        reports_damage(&error, shared);
                        Err(Refusal::Busy)
                    }
                };
                drop(image);
                self.digests.fetch_sub(1, Ordering::Relaxed);
                shared.clients.reply(client, Response { id, body });
            }
        }
    }
}

/// Tells the replica of damage that a request for the whole map has met. Returns whether it is damage.
pub(super) fn reports_damage(error: &TableError, shared: &Shared) -> bool {
    let report = |damage| shared.inbox.push(Lane::Own, Input::Tables(TableEvent::Damaged(damage, None)));
    Damage::of_read(error).map(report).is_some()
}

fn start_reader<F: Fs>(
    shared: &Arc<Shared>,
    files: StateFiles<F>,
    unwritten: Unwritten,
    threading: Threading,
) -> std::io::Result<(WorkSender<Short>, WorkerEnd)> {
    let (close, shared) = (CloseOnDrop(shared.clone()), shared.clone());
    worker::start("raftmap-older", threading, move |short| {
        let _owned = &close;
        match short {
            Short::ReadJob(read_job) => run_read_job(read_job, &shared.inbox),
            Short::Store => {
                let waiting = std::mem::take(&mut *lock(&unwritten));
                waiting.iter().for_each(|file| drop(files.store(file)));
            }
        }
    })
}

fn run_read_job(read_job: ReadJob, inbox: &Inbox) {
    if let Some(input) = read_job.run() {
        let _stopping = inbox.push(Lane::Own, input);
    }
}

#[cfg(test)]
mod tests {
    use raftmap_storage::types::Position;

    use super::*;
    use crate::wire::cluster::CommitMark;

    #[test]
    fn only_the_latest_content_of_each_file_waits_for_a_slow_disk() {
        let (shared, (wake, woken)) = (Arc::<Shared>::default(), std::sync::mpsc::channel());
        let (read_jobs, _) =
            worker::start("reader", Threading::OnDemand, move |_| wake.send(()).unwrap()).unwrap();
        let (jobs, _) = worker::start("writer", Threading::OnDemand, drop).unwrap();
        let images = Images::new(shared.clone(), ClusterId([1; 16]));
        let (unwritten, digests, pause) = Default::default();
        let sender = JobSender {
            jobs,
            read_jobs,
            unwritten,
            shared,
            digests,
            images,
            pause,
            on_tables: Box::new(Some),
        };
        let commit = |checksum| StateFile::Commit {
            mark: CommitMark { position: Position::ZERO, checksum },
            sync: false,
        };
        for checksum in 0..100 {
            sender.store(StateFile::Peers([].into()));
            sender.store(commit(checksum));
        }
        assert_eq!(*lock(&sender.unwritten), [StateFile::Peers([].into()), commit(99)]);
        drop(sender);
        assert_eq!(woken.iter().count(), 1);
    }
}
