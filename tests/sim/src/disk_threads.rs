//! A node's log writer thread and job threads. Their durability reports are checked against the disk.

use std::time::Duration;

use raftmap::kv::Image;
use raftmap::node::log::evicted::ReadJob;
use raftmap::node::replica::{Durable, Input, Job};
use raftmap::raft::membership::configuration::Configuration;
use raftmap::storage::Recovered;
use raftmap::storage::model::Cut;
use raftmap::storage::snapshot::SnapshotError;
use raftmap::storage::types::frame_len;
use raftmap::wire::client::{Answer, Refusal, Response};

use crate::atlas::Harm;
use crate::damage::is_segment;
use crate::shadow::Log;
use crate::table_jobs::{is_on_tables, with_fault};
use crate::world::{Inner, World};

/// The fewest batches between two comparisons of the durable state with the disk. Recovery also compares them after each crash,
/// but by then a premature durability report may have come true.
const LOOK_EVERY: u64 = 128;
/// The same where the seed wants it often.
const LOOK_OFTEN: u64 = 32;
/// Bytes of a disk that may be read for this, for each batch.
const BYTES_A_BATCH: u64 = 512;

/// When the disk calls of a node's threads began. Each thread waits for its own alone: a sync that began
/// later may end first.
#[derive(Default)]
pub struct Calls {
    sync: Duration,
    chore: Duration,
    job: Duration,
    /// When the latest sync began that has ended.
    synced: Duration,
}

impl World {
    // ---- The log's threads ----

    pub fn writer_turn(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let clock = node.clock(self.now);
        let Some(life) = &mut node.life else { return };
        let done = match life.writer.turn(clock) {
            Ok(done) => done,
            Err(error) => return self.halt_log(at, &error),
        };
        if done.chore {
            life.calls.chore = self.now;
        }
        if done.syncs {
            life.calls.sync = self.now;
        }
        self.tell(at, done.tell);
        if done.chore {
            let time = self.lengthy(at, self.setup.chores);
            self.inside(at, time, Inner::Chore);
            if self.nodes[at].doomed {
                return self.die(at);
            }
        }
        if done.syncs {
            let time = self.disk_time(at);
            self.inside(at, time, Inner::Sync);
        }
        if let Some(until) = done.until {
            self.set_alarm(at, until.saturating_sub(clock));
        }
    }

    /// Has the thread woken after `wait` by the node's clock, unless it wakes before that anyway. A little
    /// late, as timers are: never because of rounding too early.
    fn set_alarm(&mut self, at: usize, wait: Duration) {
        let time = self.nodes[at].truly(wait) + Duration::from_micros(1);
        let due = self.now + time;
        let Some(life) = &mut self.nodes[at].life else { return };
        if life.writer.alarm.is_none_or(|earlier| due < earlier) {
            life.writer.alarm = Some(due);
            self.inside(at, time, Inner::Alarm);
        }
    }

    pub fn alarm(&mut self, at: usize) {
        let now = self.now;
        let Some(life) = &mut self.nodes[at].life else { return };
        // Another one may have come first.
        if life.writer.alarm.take_if(|due| *due <= now).is_some() {
            self.writer_turn(at);
        }
    }

    pub(crate) fn disk_time(&mut self, at: usize) -> Duration {
        let node = &self.nodes[at];
        node.sync * node.slowness * self.latencies.between(500, 1_500) as u32 / 1_000
    }

    /// `times` as long as a sync, but capped on disks that are already slow, so that no job outlasts the world.
    pub(crate) fn lengthy(&mut self, at: usize, times: u32) -> Duration {
        let time = self.disk_time(at);
        time.max((time * times).min(Duration::from_secs(1)))
    }

    pub fn synced(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let clock = node.clock(self.now);
        let Some(life) = &mut node.life else { return };
        life.calls.synced = life.calls.sync;
        match life.writer.sync(clock) {
            Ok(tell) => {
                self.tell(at, tell);
                self.writer_turn(at);
            }
            Err(error) => self.halt_log(at, &error),
        }
    }

    fn tell(&mut self, at: usize, tell: Option<Input>) {
        if let Some(input) = tell {
            self.count_durable(at, &input);
            self.push(at, input);
        }
    }

    fn count_durable(&mut self, at: usize, input: &Input) {
        match input {
            Input::Durable(Durable { through, sealed, .. }) => {
                if sealed.is_some() {
                    self.trace.sometimes("a segment was sealed");
                }
                if let Some(through) = through {
                    self.trace.note(self.now, at, "synced", through.0, 0);
                    let checked = self.nodes[at].shadow.synced(through.0).and_then(|()| self.is_synced(at));
                    self.must(checked);
                    let node = &mut self.nodes[at];
                    if node.short_of.take_if(|last| *last <= node.shadow.durable.last()).is_some() {
                        node.refilled = Some(self.now);
                    }
                    if self.setup.watched && self.looks_after(at, through.0) {
                        self.look_at_disk(at);
                    }
                }
            }
            Input::NoSpace(true) => self.trace.sometimes("a log ran out of space"),
            Input::NoSpace(false) => self.trace.sometimes("a log found space again without a restart"),
            _ => {}
        }
    }

    /// Everything reported durable has left the page cache. Only the SYNCED frame after it may be unsynced. The disk's contents
    /// are checked less often.
    fn is_synced(&self, at: usize) -> Result<(), String> {
        let node = &self.nodes[at];
        if !self.setup.watched || matches!(node.harm, Harm::Latent) {
            return Ok(());
        }
        let unsynced = node.disk.unsynced(is_segment);
        if unsynced.len() <= 1 && unsynced.iter().all(|bytes| is_witness(bytes)) {
            return Ok(());
        }
        let bytes: usize = unsynced.iter().map(Vec::len).sum();
        Err(format!("{} calls a batch durable, and {bytes} bytes of its log are not synced", node.id()))
    }

    /// Whether to check the disk after this batch. The check reads the whole disk, so it is rarer on a fuller disk.
    fn looks_after(&mut self, at: usize, batch: u64) -> bool {
        let node = &mut self.nodes[at];
        let Some(life) = &mut node.life else { return false };
        let least = if self.setup.looks_often { LOOK_OFTEN } else { LOOK_EVERY };
        let due = |every: u64| batch / every > life.looked / every;
        // How much the disk holds is asked only where that may matter.
        if !due(least) || !self.setup.looks_often && !due(least.max(node.disk.used() / BYTES_A_BATCH)) {
            return false;
        }
        life.looked = batch;
        true
    }

    /// Everything that the log has just reported durable is on the disk itself, and within the log's bound.
    fn look_at_disk(&mut self, at: usize) {
        let node = &self.nodes[at];
        if matches!(node.harm, Harm::Latent) {
            return;
        }
        self.trace.sometimes("a disk was looked at while its node ran");
        let kept = node.look(&node.disk.cut(Cut::LoseAll)).and_then(|recovered| {
            node.shadow.keeps(&Log::of(&recovered)?)?;
            self.watch.bytes(node, frames_of(&recovered))
        });
        self.must(kept.map_err(|error| format!("{} after a sync: {error}", node.id())));
    }

    pub fn chore(&mut self, at: usize) {
        let before = self.segments(at);
        if let Some(life) = &mut self.nodes[at].life {
            if life.calls.synced > life.calls.chore {
                self.trace.sometimes("a later sync ended before a chore");
            }
            life.writer.run_chore();
            if self.segments(at) < before {
                self.purged(at);
            }
            self.writer_turn(at);
        }
    }

    fn segments(&self, at: usize) -> usize {
        self.nodes[at].disk.files().iter().filter(|path| is_segment(path)).count()
    }

    /// Segments went: the log must still begin somewhere if the power goes now.
    fn purged(&mut self, at: usize) {
        self.trace.sometimes("segments were purged");
        let node = &self.nodes[at];
        if !self.setup.watched || matches!(node.harm, Harm::Latent) || node.excuse.is_given() {
            return;
        }
        let left = node.look(&node.disk.cut(Cut::LoseAll)).and_then(|recovered| Log::of(&recovered));
        let kept = left.and_then(|left| node.shadow.keeps(&left));
        self.must(kept.map_err(|error| format!("{} after a purge: {error}", node.id())));
    }

    // ---- The jobs' thread ----

    pub fn start_job(&mut self, at: usize, job: Job) {
        let Some(life) = &mut self.nodes[at].life else { return };
        let job = match job {
            Job::ReadEvicted(read_job) => {
                life.read_jobs.push_back(read_job);
                return if life.read_jobs.len() == 1 {
                    self.begin_errand(at)
                };
            }
            job if is_on_tables(&job) => return self.start_table_job(at, job),
            job => job,
        };
        let writes = matches!(job, Job::WriteSnapshot { .. });
        life.jobs.push_back(job);
        if life.jobs.len() == 1 {
            self.begin_job(at);
            if writes && self.nodes[at].doomed {
                self.die(at);
            }
        }
    }

    fn begin_errand(&mut self, at: usize) {
        let time = self.lengthy(at, self.setup.reads);
        self.inside(at, time, Inner::ReadJob);
    }

    pub fn read_job(&mut self, at: usize) {
        let Some(life) = &mut self.nodes[at].life else { return };
        let input = life.read_jobs.pop_front().and_then(ReadJob::run);
        if !life.read_jobs.is_empty() {
            self.begin_errand(at);
        }
        if let Some(input) = input {
            let input = self.as_read_back(at, input);
            self.push(at, input);
        }
    }

    fn begin_job(&mut self, at: usize) {
        let time = self.disk_time(at) * 4 + self.lateness();
        if let Some(life) = &mut self.nodes[at].life {
            life.calls.job = self.now;
        }
        self.inside(at, time, Inner::Job);
    }

    pub fn job(&mut self, at: usize) {
        let Some(life) = &mut self.nodes[at].life else { return };
        let Some(job) = life.jobs.pop_front() else { return };
        if matches!(job, Job::WriteSnapshot { .. }) && life.calls.synced > life.calls.job {
            self.trace.sometimes("a later sync ended before a snapshot was written");
        }
        if !life.jobs.is_empty() {
            self.begin_job(at);
        }
        self.run_job(at, job);
    }

    pub(crate) fn run_job(&mut self, at: usize, job: Job) {
        match job {
            Job::WriteSnapshot { image, configuration } => self.write_snapshot(at, image, &configuration),
            Job::Discard { map } => drop(map),
            Job::ReadEvicted(_) | Job::Tables(_) => unreachable!("it has a thread of its own"),
            Job::HoldImage { .. } | Job::GivePart { .. } => unreachable!("no client here takes backups"),
            Job::SendSnapshot { peer, term, snapshot, tables, stream, configuration } => {
                self.send_snapshot(at, peer, term, (snapshot, tables, stream), configuration.membership());
            }
            Job::Digest { client, id, image } => {
                let digest = self.nodes[at].unless_rotten(self.nodes[at].inspect(|| image.digest()));
                let answer = digest.map(|digest| Answer::Digest { applied: image.applied().index, digest });
                self.reply(at, client, Response { id, body: answer.ok_or(Refusal::Busy) });
            }
        }
    }

    fn write_snapshot(&mut self, at: usize, image: Image, configuration: &Configuration) {
        let (fault, node) = (self.draw_job_fault(true), &self.nodes[at]);
        let (id, Some(life)) = (node.id(), &node.life) else { return };
        let (index, has_tables) = (image.applied().index, image.has_tables());
        life.arrivals.drop_obsolete(index);
        // An image whose table was written at an earlier try has let go of its pairs.
        let has_pairs = !has_tables || image.frozen().is_some();
        let digest = (self.setup.watched && has_pairs).then(|| node.inspect(|| image.digest()));
        let digest = digest.and_then(|digest| node.unless_rotten(digest));
        let inputs =
            with_fault(&node.disk, fault, || life.table_jobs.write_snapshot(node, image, configuration));
        for input in inputs {
            let is_excused = self.nodes[at].excuse.is_given();
            match &input {
                Input::SnapshotWritten(Ok(snapshot)) if self.setup.watched => {
                    let checked = self.watch.snapshot(id, *snapshot, has_tables);
                    let checked =
                        checked.and_then(|()| digest.map_or(Ok(()), |it| self.watch.digest(id, index, it)));
                    self.must(checked);
                }
                Input::SnapshotWritten(Err(error)) if fault.is_some() => {
                    self.nodes[at].was_full |= matches!(error, SnapshotError::NoSpace { .. });
                    self.trace.sometimes("a snapshot could not be written");
                }
                Input::SnapshotWritten(Err(SnapshotError::Exists { .. })) if self.setup.tables.is_some() => {}
                Input::SnapshotWritten(Err(_)) | Input::Failed(_) => {
                    assert!(is_excused, "{id}: {input:?}");
                    self.trace.sometimes("a snapshot could not be written");
                }
                _ => {}
            }
            // The replica runs between a table and its snapshot file.
            if has_tables && matches!(input, Input::SnapshotWritten(_)) {
                let time = self.disk_time(at) * 2;
                self.report_later(at, time, input);
            } else {
                self.push(at, input);
            }
        }
    }
}

/// Whether the bytes are one frame that records an earlier sync: SYNCED, or OPEN at the start of a segment (FORMAT.md).
fn is_witness(bytes: &[u8]) -> bool {
    // In a recycled file the zeros up to the end of the page are a change too, and the first bytes may happen to be none.
    let length = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1);
    match bytes[0] {
        1 => length <= frame_len(96),
        6 => length <= frame_len(0),
        _ => length < frame_len(0),
    }
}

/// Bytes of the frames above the snapshot, and of one hard state.
fn frames_of(recovered: &Recovered) -> u64 {
    let entries = recovered
        .log
        .iter()
        .filter(|meta| meta.payload_len > 0)
        .map(|meta| frame_len(u64::from(meta.payload_len)));
    entries.sum::<u64>() + frame_len(16)
}
