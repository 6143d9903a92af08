//! The take of a job, and the ways in which its run ends.

use bytes::Bytes;

use super::{JobRecord, JobState, Lane, LastEnding, OpenQueue, QueueKeys, QueuePart, job_in_place};
use crate::kv::action::{Ending, LeaseTerms, Took};

use crate::kv::command::LogTime;
use crate::kv::layers::ReadResult;
use crate::kv::leases::LeaseRecord;
use crate::kv::overlay::{StepResult, TransactionOverlay};

/// The pause after a job's first failure. Each further one doubles it.
const FIRST_PAUSE_MS: u64 = 1_000;
const PAUSE_MS_MAX: u64 = 3_600_000;
/// How often a job comes back without using an attempt. A job that is always cancelled must fail in the end.
const FREE_RETURNS_MAX: u16 = 20;
/// A job is set aside once this share of its attempts has ended in a death, but at least [`DEATHS_MIN`].
const ATTEMPTS_PER_DEATH: u32 = 4;
const DEATHS_MIN: u32 = 5;
/// For how long a suspect waits for a lease without jobs, and then keeps other jobs from its lease. Longer would stall a busy worker.
const SOLITUDE_MS: u64 = 30_000;

/// Returns the pause after the `failures`th failure, within a quarter either way. `seed` chooses the jitter.
fn pause_ms(failures: u32, seed: u64) -> u64 {
    let pause = (FIRST_PAUSE_MS << failures.saturating_sub(1).min(32)).min(PAUSE_MS_MAX);
    pause * 3 / 4 + u64::from(crc32fast::hash(&seed.to_le_bytes())) % (pause / 2)
}

impl JobRecord {
    /// Gives back the attempt of a run that has ended by `ending`, if that is no fault of the job. Returns whether it has.
    fn return_for_free(&mut self, ending: Ending) -> bool {
        // A single attempt means "at most once", and a job that is released may have run.
        let is_free = self.returns < FREE_RETURNS_MAX
            && (ending == Ending::Pass || (ending == Ending::Release && self.attempts_max > 1));
        if is_free {
            self.returns += 1;
            self.attempts = self.attempts.saturating_sub(1);
        }
        is_free
    }
}

impl TransactionOverlay<'_> {
    /// Returns the place of the job that `lease` may take next. `deaths_max` deaths set a job aside.
    fn next_place(
        &mut self,
        queue: &OpenQueue,
        lease: &LeaseRecord,
        deaths_max: u32,
    ) -> ReadResult<Option<Bytes>> {
        if lease.suspects > 0 && !lease.suspects_since.has_expired(SOLITUDE_MS, self.now) {
            return Ok(None);
        }

        if queue.record.suspects > 0 {
            let lane = queue.keys.place(Lane::Suspects, b"");
            if let Some(place) = self.first_keys(&lane, &lane, 1)?.pop() {
                let job = self.job(&queue.keys, job_in_place(&place))?.unwrap_or_default();
                let may_join = lease.suspects == 0 || u32::from(job.deaths) + 1 != deaths_max;
                if lease.jobs == 0 || (may_join && job.due.has_expired(SOLITUDE_MS, self.now)) {
                    return Ok(Some(place));
                }
            }
        }

        if queue.record.due <= queue.record.suspects.into() {
            return Ok(None);
        }
        let floor = queue.keys.place(Lane::Ready, &queue.record.floor);
        Ok(self.first_keys(&queue.keys.place(Lane::Ready, b""), &floor, 1)?.pop())
    }

    /// Carries out [`Action::Take`](crate::kv::Action::Take).
    pub(in crate::kv) fn take(
        &mut self,
        terms: LeaseTerms,
        head: &Bytes,
        attempts_max: u32,
        unix_ms: u64,
    ) -> StepResult<Took> {
        let mut queue = self.queue_of_step(head)?;
        if queue.record.due == 0 {
            return Ok(Took::Nothing);
        }
        let mut lease = self.open_lease(terms)?;
        let deaths_max = DEATHS_MIN.max(attempts_max / ATTEMPTS_PER_DEATH);
        let Some(id) = self.next_place(&queue, &lease, deaths_max)?.map(|place| job_in_place(&place)) else {
            return Ok(Took::HeldBack);
        };
        let Some(mut job) = self.job(&queue.keys, id)?.filter(|job| job.state == JobState::Due) else {
            return Ok(Took::HeldBack);
        };

        self.lift_job(&mut queue, id, &job)?;
        if !job.is_suspect() {
            queue.record.floor = job.rank(id);
        }

        let took = if job.attempts >= attempts_max || u32::from(job.deaths) >= deaths_max {
            job = JobRecord { state: JobState::Failed, unix_ms, ..job };
            Took::SetAside
        } else {
            lease.jobs = lease.jobs.saturating_add(1);
            if job.is_suspect() {
                sometimes!("a job that has seen its workers die was taken");
                if lease.suspects == 0 {
                    lease.suspects_since = self.now;
                }
                lease.suspects = lease.suspects.saturating_add(1);
            }
            self.own(terms, lease, &queue.keys.record(id))?;
            let attempts = job.attempts + 1;
            job = JobRecord { state: JobState::Running, attempts, attempts_max, holder: terms.id, ..job };
            Took::Job(id)
        };
        self.put_job(&mut queue, id, job)?;
        self.save_queue(queue)?;
        Ok(took)
    }

    /// Carries out [`Action::End`](crate::kv::Action::End) as the transaction's `step`. Returns whether the job was set aside.
    pub(in crate::kv) fn end_job(
        &mut self,
        (head, step): (&Bytes, usize),
        reason: &Bytes,
        (id, ending, unix_ms): (u64, Ending, u64),
    ) -> StepResult<bool> {
        let mut queue = self.queue_of_step(head)?;
        let fits = |job: &JobRecord| match ending {
            Ending::Done => matches!(job.state, JobState::Running | JobState::Failed),
            Ending::Revive => job.state == JobState::Failed,
            _ => job.state == JobState::Running,
        };
        let Some(job) = self.job(&queue.keys, id)?.filter(fits) else { return Ok(false) };
        self.lift_job(&mut queue, id, &job)?;

        let mut is_set_aside = false;
        match ending {
            Ending::Done => self.remove_job(&mut queue, id, &job),
            Ending::Revive => {
                let value = self.value(&queue.keys.value(id))?.unwrap_or_default().into_owned();
                self.count_stored(value.len())?;
                self.remove_job(&mut queue, id, &job);
                let new =
                    JobRecord { priority: job.priority, due: self.now, unix_ms, ..JobRecord::default() };
                self.add_job(&mut queue, self.new_job_id(step), new, value.into())?;
            }
            Ending::Undo => {
                let attempts = job.attempts.saturating_sub(1);
                self.put_job(&mut queue, id, JobRecord { state: JobState::Due, attempts, ..job })?;
            }
            Ending::Retry(_) | Ending::Fail | Ending::Release | Ending::Pass => {
                let job = self.after_run(id, JobRecord { reason: reason.clone(), ..job }, ending, unix_ms);
                is_set_aside = job.state == JobState::Failed;
                self.put_job(&mut queue, id, job)?;
            }
        }
        self.save_queue(queue)?;
        Ok(is_set_aside)
    }

    /// Returns the record of a job whose run has ended without success.
    fn after_run(&self, id: u64, mut job: JobRecord, ending: Ending, unix_ms: u64) -> JobRecord {
        let is_free = job.return_for_free(ending);
        job.last_ending = match ending {
            Ending::Release => LastEnding::Release,
            Ending::Pass => LastEnding::Pass,
            _ => LastEnding::Failure,
        };
        if ending == Ending::Fail || job.attempts >= job.attempts_max {
            return JobRecord { state: JobState::Failed, unix_ms, ..job };
        }

        let seed = id ^ self.version;
        let pause = match ending {
            Ending::Retry(Some(pause)) => pause,
            Ending::Release if is_free => 0,
            _ if is_free => pause_ms(job.returns.into(), seed),
            _ => pause_ms(job.attempts, seed),
        };
        // Without a pause, the job is back in its old place.
        if pause > 0 {
            job.due = LogTime(self.now.0.saturating_add(pause));
            job.unix_ms = unix_ms.saturating_add(pause);
        }
        JobRecord { state: JobState::Due, ..job }
    }

    /// Gives back the job with the record `key`, because its `lease` has ended. The next take sets it aside if that is due, so that
    /// a worker can log it.
    pub(in crate::kv) fn take_back(&mut self, lease: u64, key: &[u8]) -> StepResult {
        let Some((keys, QueuePart::Record(id))) = QueueKeys::parse(key) else { return Ok(()) };
        let is_held = |job: &JobRecord| job.state == JobState::Running && job.holder == lease;
        let Some(mut job) = self.job(&keys, id)?.filter(is_held) else { return Ok(()) };
        let (resigned_after, token) =
            (self.lease(lease)?.and_then(|lease| lease.resigned_after), self.version_of(key)?);
        let mut queue = self.open_queue(keys)?;
        self.lift_job(&mut queue, id, &job)?;

        job.state = JobState::Due;
        match resigned_after {
            Some(begun_through) if token > begun_through => job.attempts = job.attempts.saturating_sub(1),
            Some(_) => {
                job.return_for_free(Ending::Release);
                (job.last_ending, job.reason) = (LastEnding::Release, Bytes::new());
            }
            None => {
                sometimes!("a job came back after its lease had expired");
                (job.last_ending, job.reason) = (LastEnding::Death, Bytes::new());
                job.deaths = job.deaths.saturating_add(1);
                if job.is_suspect() {
                    job.due = self.now;
                }
            }
        }
        self.put_job(&mut queue, id, job)?;
        self.save_queue(queue)
    }
}
