//! Imports the jobs of an export.
//!
//! An export has a queue's keys as they are stored. They are not copied, because they depend on their map's clock and leases. Each
//! job is instead added by a step of its own, in the order of the file. The map refuses a queue's first job if the
//! queue has had others (`kv/jobs`). From then on the queue's [bookmark](super::bookmarks) says which jobs it has got.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use raftmap::errors::{AbortReason, Aborted};
use raftmap::lines::pairs::ImportedPair;
use raftmap::results::Bytes;
use raftmap::settings::Limits;
use raftmap::{
    Action, DEFAULT_PRIORITY, Error, JobImport, JobRecord, JobState, OldQueuePart, QueueKeys, QueuePart,
    Transaction,
};

use super::Import;
use super::batches::{BatchFailure, IfPresent, PairError, in_transactions};

/// The values of `--jobs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum JobChoice {
    /// Add them even to queues that have had other jobs
    Add,
    /// Leave all of them out
    Skip,
}

/// A job of the file.
pub(super) struct ImportedJob {
    /// The line of its value.
    line: usize,
    /// Its number among the jobs of its queue, from 1.
    number: u64,
    queue: QueueKeys,
    import: JobImport,
    reason: Bytes,
    value: Bytes,
    /// Whether release 0.9.0 has exported the job.
    is_old: bool,
}

/// Puts jobs together from the pairs of a file. The pairs that describe a job precede its value.
#[derive(Default)]
pub(super) struct JobReader {
    /// The number of each queue's jobs so far.
    counts: BTreeMap<QueueKeys, u64>,
    /// The last record, with its key.
    record: Option<(Vec<u8>, JobRecord)>,
    /// The attempts of the jobs of release 0.9.0, by queue and id.
    old_attempts: BTreeMap<(QueueKeys, Vec<u8>), u32>,
    /// The ends of its timers.
    old_timers: BTreeMap<(QueueKeys, Vec<u8>), Duration>,
}

/// Returns the queue to which `key` belongs.
pub(super) fn queue_with_key(key: &[u8]) -> Option<QueueKeys> {
    let old = || OldQueuePart::parse(key).map(|(name, _)| QueueKeys::of(name));
    QueueKeys::parse(key).map(|(queue, _)| queue).or_else(old)
}

impl JobReader {
    /// Reads the next pair of the file, and returns the job whose value that is.
    pub(super) fn read(&mut self, pair: &ImportedPair) -> Result<Option<ImportedJob>, String> {
        let Some(queue) = queue_with_key(&pair.key) else { return Ok(None) };
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let Some(record) = self.record_of_value(&queue, pair, now)? else { return Ok(None) };

        let number = self.counts.entry(queue.clone()).or_default();
        *number += 1;

        let delay_ms = match record.state {
            JobState::Failed => None,
            JobState::Delayed => Some(record.unix_ms.saturating_sub(now.as_millis() as u64)),
            JobState::Due | JobState::Running => Some(0),
        };
        let JobRecord { priority, attempts, unix_ms, reason, .. } = record;
        let import = JobImport { is_forced: false, delay_ms, priority, attempts, unix_ms, reason_bytes: 0 };
        Ok(Some(ImportedJob {
            line: pair.line,
            number: *number,
            queue,
            import,
            reason,
            value: Bytes::copy_from_slice(&pair.value),
            is_old: OldQueuePart::parse(&pair.key).is_some(),
        }))
    }

    /// Returns the record of the job whose value `pair` is. Keeps what any other pair says of a job.
    fn record_of_value(
        &mut self,
        queue: &QueueKeys,
        pair: &ImportedPair,
        now: Duration,
    ) -> Result<Option<JobRecord>, String> {
        let mut new = JobRecord::default();
        new.priority = DEFAULT_PRIORITY;
        let of_queue = |id: &[u8]| (queue.clone(), id.to_vec());

        match (QueueKeys::parse(&pair.key), OldQueuePart::parse(&pair.key)) {
            (Some((_, QueuePart::Record(_))), _) => {
                let unknown = || {
                    format!(
                        "line {}: this job's record is damaged, or from a later release: upgrade raftmap, or export again",
                        pair.line
                    )
                };
                self.record = Some((pair.key.clone(), JobRecord::decode(&pair.value).ok_or_else(unknown)?));
                return Ok(None);
            }
            // Damage may have cost the record.
            (Some((_, QueuePart::Value(id))), _) => {
                return Ok(Some(
                    self.record
                        .take()
                        .filter(|(key, _)| *key == queue.record(id))
                        .map_or(new, |(_, record)| record),
                ));
            }
            (_, Some((_, OldQueuePart::Attempts(id)))) => {
                self.old_attempts.insert(of_queue(id), OldQueuePart::attempts_in(&pair.value));
                return Ok(None);
            }
            (_, Some((_, OldQueuePart::Timer(timer)))) => {
                let left = pair.ttl_at(SystemTime::UNIX_EPOCH + now).unwrap_or_default();
                self.old_timers.insert(of_queue(timer), now.saturating_add(left));
                return Ok(None);
            }
            (_, Some((_, OldQueuePart::Failed { attempts }))) => {
                (new.state, new.attempts) = (JobState::Failed, attempts)
            }
            (_, Some((_, OldQueuePart::Job { id, timer }))) => {
                new.attempts = self.old_attempts.remove(&of_queue(id)).unwrap_or(0);
                if let Some(end) = self.old_timers.get(&of_queue(timer)) {
                    (new.state, new.unix_ms) =
                        (JobState::Delayed, u64::try_from(end.as_millis()).unwrap_or(u64::MAX));
                }
            }
            _ => return Ok(None),
        }
        Ok(Some(new))
    }
}

impl ImportedJob {
    /// Adds this job's step to `transaction`. A value that nearly fills `limits` leaves no room for the reason.
    pub(super) fn add_to(&self, transaction: Transaction, is_forced: bool, limits: &Limits) -> Transaction {
        let fits = limits.check_value((self.reason.len() + self.value.len()) as u64).is_ok();
        let reason_bytes = u16::try_from(self.reason.len()).ok().filter(|_| fits).unwrap_or(0);
        let content = [&self.reason[..reason_bytes.into()], &self.value].concat();
        let import = JobImport { is_forced, reason_bytes, ..self.import };
        transaction.perform(Action::Import(import), self.queue.head.clone(), content.into())
    }
}

impl Import<'_> {
    /// Adds `jobs` in their order, and counts their outcomes.
    pub(super) async fn put_jobs(&mut self, jobs: &[ImportedJob]) -> Result<(), BatchFailure> {
        if self.args.jobs == Some(JobChoice::Skip) {
            self.done.jobs_left_out += jobs.len() as u64;
            return Ok(());
        }
        for jobs in jobs.chunk_by(|one, next| one.queue == next.queue) {
            in_transactions(jobs, async |jobs| self.put_jobs_at_once(jobs).await).await?;
        }
        Ok(())
    }

    /// Adds some `jobs` of one queue in one transaction. Returns false if another import has come in between.
    async fn put_jobs_at_once(&mut self, jobs: &[ImportedJob]) -> Result<bool, BatchFailure> {
        let first = &jobs[0];
        let last = &jobs[jobs.len() - 1];
        let (failure, part) = (BatchFailure::of_call(first.line), Some(first.queue.clone()));
        let bookmark = self.bookmarks.read(&self.clerk, &self.limits, &part).await.map_err(&failure)?;
        let (known, new) = jobs.split_at(jobs.partition_point(|job| job.number <= bookmark.passed));

        let needs_unused_queue = bookmark.passed == 0 && self.args.jobs.is_none();
        // No map knows which queues it used before its upgrade, and the flags for existing keys show that it has a past.
        let has_no_flag = self.args.if_present() == IfPresent::RefuseOldCopy;
        let is_new_map = self.is_map_younger && has_no_flag;
        let mut may_have_run = needs_unused_queue && first.is_old && !is_new_map;
        if !may_have_run && !new.is_empty() {
            let steps = new.iter().enumerate().fold(Transaction::new(), |steps, (at, job)| {
                job.add_to(steps, at > 0 || !needs_unused_queue, &self.limits)
            });
            match self.commit(bookmark.moved_with(steps, last.number)).await {
                Ok(true) => self.done.jobs_added += new.len() as u64,
                Ok(false) => return Ok(false),
                Err(Error::Undone(Aborted { why: AbortReason::QueueUsed, .. })) => may_have_run = true,
                Err(error) => return Err(failure(error)),
            }
        }

        if may_have_run && has_no_flag {
            return Err(BatchFailure {
                line: first.line,
                error: PairError::QueueUsed(first.queue.name().into()),
            });
        }
        self.done.jobs_left_out += if may_have_run { new.len() as u64 } else { 0 };
        self.done.jobs_known += known.len() as u64;
        Ok(true)
    }
}
