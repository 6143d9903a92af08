//! Work queues: where a job waits, who takes it, and how it ends.
//!
//! ```text
//!            push ──> due ──take──> running ──done──> gone
//!              │       ^ ^            │ │ │
//!              v       │ └──release,──┘ │ └──fail, or the last attempt──> failed
//!           delayed ───┘     death      │
//!              ^────────retry, pass─────┘
//! ```
//!
//! A job that has seen two workers die is a *suspect*, because it may be what kills them. It may also just have run beside the
//! killer. So a lease runs a suspect alone at first, and only the killer goes on counting deaths. Other jobs join it after a while,
//! or long suspects would stall their worker. But a job whose next death would be its last never joins another suspect.
//!
//! | module | job |
//! |---|---|
//! | `keys`, `records` | how a queue is stored |
//! | `runs` | the take of a job, and the endings of its run |
//! | `imports` | which jobs of an export a map accepts |
//! | `old_layout` | converting the jobs of release 0.9.0 |
//!
//! This file moves jobs between the lanes.

mod imports;
mod keys;
mod old_layout;
mod records;
mod runs;

use bytes::Bytes;

use self::keys::Lane;
pub use self::keys::{QueueKeys, QueuePart, job_in_place};
pub use self::old_layout::OldQueuePart;
use self::records::{JOB_RECORD_BYTES, RANK_BYTES};
pub use self::records::{JobRecord, JobState, LastEnding, QueueRecord};
use super::command::LogTime;
use super::internal::InternalSpace;
use super::layers::ReadResult;
use super::machine::StateMachine;
use super::overlay::{StepResult, TransactionOverlay};
use super::store::footprint::PAIR_FOOTPRINT_BYTES;
use super::transaction::{AbortReason, STEPS_MAX};

/// The priority of a job for which none is given.
pub const DEFAULT_PRIORITY: u8 = 128;
/// The longest reason that a job keeps, in bytes.
pub const REASON_BYTES_MAX: usize = 1_024;
/// The deaths from which a job is a suspect.
const SUSPECT_DEATHS: u16 = 2;

/// A queue whose record is being changed. [`TransactionOverlay::save_queue`] stores it.
struct OpenQueue {
    keys: QueueKeys,
    record: QueueRecord,
}

impl JobRecord {
    fn is_suspect(&self) -> bool {
        self.deaths >= SUSPECT_DEATHS
    }

    /// Returns the bytes by which the job `id` sorts while it is due. Without the first, they sort it while it is delayed.
    fn rank(&self, id: u64) -> [u8; RANK_BYTES] {
        let mut rank = [self.priority; RANK_BYTES];
        rank[1..9].copy_from_slice(&self.due.0.to_be_bytes());
        rank[9..].copy_from_slice(&id.to_be_bytes());
        rank
    }
}

impl OpenQueue {
    /// Counts the job `id` in or out by its state, and returns its place.
    fn count(&mut self, id: u64, job: &JobRecord, by: i8) -> Option<Bytes> {
        let (record, rank) = (&mut self.record, job.rank(id));
        let add = |count: &mut u64| *count = count.saturating_add_signed(by.into());
        match job.state {
            JobState::Due if job.is_suspect() => {
                add(&mut record.due);
                record.suspects = record.suspects.saturating_add_signed(by.into());
                Some(self.keys.place(Lane::Suspects, &rank))
            }
            JobState::Due => {
                add(&mut record.due);
                record.floor = record.floor.min(rank);
                Some(self.keys.place(Lane::Ready, &rank))
            }
            JobState::Delayed => {
                add(&mut record.delayed);
                Some(self.keys.place(Lane::Delayed, &rank[1..]))
            }
            JobState::Failed => {
                add(&mut record.failed);
                Some(self.keys.place(Lane::Failed, &rank[9..]))
            }
            JobState::Running => {
                record.running = record.running.saturating_add_signed(by.into());
                None
            }
        }
    }
}

impl TransactionOverlay<'_> {
    /// Opens the queue whose head is the key of a step.
    fn queue_of_step(&self, head: &Bytes) -> StepResult<OpenQueue> {
        let keys = QueueKeys::parse(head).map(|(keys, _)| keys).filter(|keys| keys.head == *head);
        Ok(self.open_queue(keys.ok_or(AbortReason::Outside)?)?)
    }

    fn open_queue(&self, keys: QueueKeys) -> ReadResult<OpenQueue> {
        let stored = self.value(&keys.head)?.and_then(|bytes| QueueRecord::decode(&bytes));
        let record = stored.unwrap_or(QueueRecord { floor: [u8::MAX; RANK_BYTES], ..QueueRecord::default() });
        Ok(OpenQueue { keys, record })
    }

    fn save_queue(&mut self, OpenQueue { keys, record }: OpenQueue) -> StepResult {
        if record.jobs() == 0 {
            self.remove_record(keys.head);
            return Ok(());
        }
        self.store_record(keys.head, record.encode())
    }

    fn job(&self, keys: &QueueKeys, id: u64) -> ReadResult<Option<JobRecord>> {
        Ok(self.value(&keys.record(id))?.and_then(|bytes| JobRecord::decode(&bytes)))
    }

    /// Returns the id of a job that this entry adds at its `step`.
    fn new_job_id(&self, step: usize) -> u64 {
        self.version.wrapping_mul(STEPS_MAX as u64).wrapping_add(step as u64)
    }

    /// Stores the record of a job, and gives it the place of its state. A job that waits is due or delayed by its due time.
    fn put_job(&mut self, queue: &mut OpenQueue, id: u64, mut job: JobRecord) -> StepResult {
        if let JobState::Due | JobState::Delayed = job.state {
            job.state = if job.due <= self.now { JobState::Due } else { JobState::Delayed };
        }
        if job.state == JobState::Delayed && self.expiry(&queue.keys.alarm())?.is_none_or(|end| end > job.due)
        {
            self.set_alarm(&queue.keys, job.due)?;
        }
        if let Some(place) = queue.count(id, &job, 1) {
            self.store_record(place, Bytes::new())?;
        }

        let room = (self.limits.value_bytes as usize).saturating_sub(JOB_RECORD_BYTES);
        job.reason.truncate(room.min(REASON_BYTES_MAX));
        self.store_record(queue.keys.record(id), job.encode())
    }

    /// Takes a job out of its place, or away from its lease. [`Self::put_job`] or [`Self::remove_job`] must follow.
    fn lift_job(&mut self, queue: &mut OpenQueue, id: u64, job: &JobRecord) -> StepResult {
        if let Some(place) = queue.count(id, job, -1) {
            self.remove_record(place);
            return Ok(());
        }
        self.disown(job.holder, &queue.keys.record(id), |lease| {
            lease.jobs = lease.jobs.saturating_sub(1);
            lease.suspects = lease.suspects.saturating_sub(job.is_suspect().into());
        })
    }

    fn add_job(&mut self, queue: &mut OpenQueue, id: u64, job: JobRecord, value: Bytes) -> StepResult {
        let value_bytes = value.len() as u32;
        queue.record.value_bytes = queue.record.value_bytes.saturating_add(value_bytes.into());
        self.store_record(queue.keys.value(id), value)?;
        self.put_job(queue, id, JobRecord { value_bytes, ..job })
    }

    fn remove_job(&mut self, queue: &mut OpenQueue, id: u64, job: &JobRecord) {
        queue.record.value_bytes = queue.record.value_bytes.saturating_sub(job.value_bytes.into());
        self.remove_record(queue.keys.value(id));
        self.remove_record(queue.keys.record(id));
    }

    fn set_alarm(&mut self, keys: &QueueKeys, at: LogTime) -> StepResult {
        self.set_expiry(keys.alarm(), at);
        self.store_record(keys.alarm(), Bytes::new())
    }

    /// Carries out [`Action::Push`](super::Action::Push) as the transaction's `step`.
    pub(super) fn push(
        &mut self,
        (head, step): (&Bytes, usize),
        value: &Bytes,
        (delay_ms, priority, unix_ms): (u64, u8, u64),
    ) -> StepResult<u64> {
        let (mut queue, id) = (self.queue_of_step(head)?, self.new_job_id(step));
        if queue.record.jobs() == 0 {
            self.mark_as_used(&queue.keys)?;
        }

        let (due, unix_ms) = (LogTime(self.now.0.saturating_add(delay_ms)), unix_ms.saturating_add(delay_ms));
        self.add_job(
            &mut queue,
            id,
            JobRecord { priority, due, unix_ms, ..JobRecord::default() },
            value.clone(),
        )?;
        self.save_queue(queue)?;
        Ok(id)
    }

    /// Makes up to `limit` delayed jobs due, because the queue's alarm has expired at `end`. Returns their number.
    pub(super) fn ring_alarm(&mut self, keys: QueueKeys, end: LogTime, limit: usize) -> StepResult<usize> {
        self.remove_record(keys.alarm());
        let (lane, from) = (keys.place(Lane::Delayed, b""), keys.place(Lane::Delayed, &end.0.to_be_bytes()));
        let (mut queue, mut moved) = (self.open_queue(keys)?, 0);

        for place in self.first_keys(&lane, &from, limit + 1)? {
            let due = place[lane.len()..].first_chunk().map_or(end, |due| LogTime(u64::from_be_bytes(*due)));
            if due > self.now || moved == limit {
                self.set_alarm(&queue.keys, due)?;
                break;
            }

            let id = job_in_place(&place);
            self.remove_record(place);
            if let Some(job) = self.job(&queue.keys, id)?.filter(|job| job.state == JobState::Delayed) {
                self.lift_job(&mut queue, id, &job)?;
                self.put_job(&mut queue, id, JobRecord { due, ..job })?;
            }
            moved += 1;
        }
        if moved > 0 {
            self.save_queue(queue)?;
        }
        Ok(moved)
    }

    /// Builds all queues again from the values of their jobs and any records, whatever else a salvage has left. Running jobs wait again.
    pub(super) fn rebuild_queues(&mut self) -> StepResult {
        let (space, mut jobs) = (InternalSpace::Jobs.key(b""), Vec::new());
        for key in self.first_keys(&space, &space, usize::MAX)? {
            let Some((keys, QueuePart::Value(id))) = QueueKeys::parse(&key) else {
                self.remove(key);
                continue;
            };
            let record = self.pairs.value(&keys.record(id))?.and_then(|bytes| JobRecord::decode(&bytes));
            let job = record.unwrap_or(JobRecord { priority: DEFAULT_PRIORITY, ..JobRecord::default() });
            let value_bytes = self.pairs.find(&key)?.map_or(0, |found| found.value_length() as u32);
            let state = if job.state == JobState::Running { JobState::Due } else { job.state };
            jobs.push((keys, id, JobRecord { state, value_bytes, ..job }));
        }

        for (keys, id, job) in jobs {
            let mut queue = self.open_queue(keys)?;
            queue.record.value_bytes += u64::from(job.value_bytes);
            self.put_job(&mut queue, id, job)?;
            self.save_queue(queue)?;
        }
        Ok(())
    }
}

impl StateMachine {
    /// Returns the record of the queue with the key `head`, or that of an empty queue.
    pub(crate) fn queue_record(&self, head: &[u8]) -> ReadResult<QueueRecord> {
        Ok(self.pairs.value(head)?.and_then(|bytes| QueueRecord::decode(&bytes)).unwrap_or_default())
    }

    /// Returns about the bytes that the quota counts for the jobs of the queue with the key `head`.
    pub(crate) fn queue_footprint(&self, head: &[u8]) -> ReadResult<u64> {
        let record = self.queue_record(head)?;
        let per_job = 3 * (PAIR_FOOTPRINT_BYTES + (head.len() + RANK_BYTES) as u64);
        Ok(record.jobs().saturating_mul(per_job).saturating_add(record.value_bytes))
    }
}
