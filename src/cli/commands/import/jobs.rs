//! Imports the jobs of an export.
//!
//! An export has a queue's keys as they are stored. They are not copied, because they depend on their map's clock and leases. Each
//! job is instead added by a step of its own, in the order of the file, and the map refuses one that it may have run (`kv/jobs`).

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use raftmap::errors::{AbortReason, Aborted};
use raftmap::lines::pairs::ImportedPair;
use raftmap::results::Bytes;
use raftmap::settings::Limits;
use raftmap::{
    Action, Clerk, DEFAULT_PRIORITY, Error, JobImport, JobRecord, JobState, OldQueuePart, QueueKeys,
    QueuePart, Transacted, Transaction,
};

use super::ImportCounts;
use super::batches::{BatchFailure, IfPresent, PairError};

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
    queue: QueueKeys,
    import: JobImport,
    reason: Bytes,
    value: Bytes,
}

/// Puts jobs together from the pairs of a file. The pairs that describe a job precede its value.
#[derive(Default)]
pub(super) struct JobReader {
    /// The source of each queue, and the position of its last job.
    progress: BTreeMap<QueueKeys, (u64, u64)>,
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

        // Exports that begin with the same job are of one queue, whose ids rise. The jobs of 0.9.0 have no such order, so each import
        // of theirs is a source of its own.
        let id =
            if let Some((_, QueuePart::Value(id))) = QueueKeys::parse(&pair.key) { Some(id) } else { None };
        let (source, position) = self.progress.entry(queue.clone()).or_insert_with(|| {
            let time = if id.is_some() { record.unix_ms } else { now.as_nanos() as u64 };
            let hash = blake3::hash(&[&time.to_be_bytes()[..], &pair.key, &pair.value].concat());
            (hash.as_bytes().first_chunk().copied().map_or(0, u64::from_be_bytes), 0)
        });
        *position = id.unwrap_or(position.saturating_add(1));

        let delay_ms = match record.state {
            JobState::Failed => None,
            JobState::Delayed => Some(record.unix_ms.saturating_sub(now.as_millis() as u64)),
            JobState::Due | JobState::Running => Some(0),
        };
        let JobRecord { priority, attempts, unix_ms, reason, .. } = record;
        let import = JobImport {
            source: *source,
            position: *position,
            is_forced: false,
            delay_ms,
            priority,
            attempts,
            unix_ms,
            reason_bytes: 0,
        };
        Ok(Some(ImportedJob {
            line: pair.line,
            queue,
            import,
            reason,
            value: Bytes::copy_from_slice(&pair.value),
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

/// Adds `jobs` in their order, and adds the outcomes to `done`.
pub(super) async fn put_jobs(
    clerk: &Clerk,
    jobs: &[ImportedJob],
    choice: Option<JobChoice>,
    if_present: IfPresent,
    done: &mut ImportCounts,
) -> Result<(), BatchFailure> {
    if choice == Some(JobChoice::Skip) {
        done.jobs_left_out += jobs.len() as u64;
        return Ok(());
    }

    for mut rest in jobs.chunk_by(|one, next| one.queue == next.queue) {
        let failure = |job: &ImportedJob, error| BatchFailure { line: job.line, error };
        let limits = clerk.limits().await.map_err(|error| failure(&rest[0], PairError::Call(error)))?;
        while let Some(first) = rest.first() {
            // Halve the jobs until they fit one transaction.
            let steps = |jobs: &[ImportedJob]| {
                jobs.iter()
                    .fold(Transaction::new(), |steps, job| job.add_to(steps, choice.is_some(), &limits))
            };
            let mut count = rest.len();
            while count > 1 && steps(&rest[..count]).check(&limits).is_err() {
                count /= 2;
            }

            let added = match clerk.with_whole_keys().commit(steps(&rest[..count])).await {
                Ok(Transacted::Done { number, .. }) => number.unsigned_abs(),
                Ok(Transacted::Unmet { .. }) => 0,
                Err(Error::Undone(Aborted { why: AbortReason::QueueUsed, .. })) => match if_present {
                    IfPresent::RefuseOldCopy => {
                        return Err(failure(first, PairError::QueueUsed(first.queue.name().into())));
                    }
                    IfPresent::Keep | IfPresent::Overwrite => 0,
                },
                Err(error) => return Err(failure(first, PairError::Call(error))),
            };
            done.jobs_added += added;
            done.jobs_left_out += (count as u64).saturating_sub(added);
            rest = &rest[count..];
        }
    }
    Ok(())
}
