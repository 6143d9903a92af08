//! Imports the jobs of an export.
//!
//! An export has a queue's keys as they are stored. They are not copied, because they depend on their map's clock and leases. Each
//! job is instead added by a step of its own, in the order of the file, and the map refuses one that it may have run (`kv/jobs`).
//!
//! The map recognises a repeated import by the *source*: the hash of all of a queue's lines. So the jobs wait in a temporary file until
//! the input has ended, and `--from-line` does not apply to them.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Seek, Write};
use std::time::{Duration, SystemTime};

use raftmap::errors::{AbortReason, Aborted};
use raftmap::lines::pairs::{ImportedPair, pair_to_json};
use raftmap::results::Bytes;
use raftmap::settings::Limits;
use raftmap::{
    Action, Clerk, DEFAULT_PRIORITY, Error, JobImport, JobRecord, JobState, OldQueuePart, QueueKeys,
    QueuePart, Transacted, Transaction,
};

use super::ImportCounts;
use super::batches::{BatchFailure, IfPresent, PairError};
use super::formats::{ImportFormat, ImportOptions};
use super::spool::spool_error;

/// The shortest TTL that a line can have.
const MILLISECOND: Duration = Duration::from_millis(1);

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
    /// Whether release 0.9.0 has exported the job.
    is_old: bool,
}

/// Puts jobs together from the pairs of a file. The pairs that describe a job precede its value.
#[derive(Default)]
pub(super) struct JobReader {
    /// The hash of each queue's lines, and the number of its jobs so far.
    progress: BTreeMap<QueueKeys, ([u8; 32], u64)>,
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

/// Keeps the lines of all queues until the input has ended.
#[derive(Default)]
pub(super) struct JobSpool {
    /// The lines, and the number of the first in the input.
    file: Option<(BufWriter<File>, usize)>,
    reader: JobReader,
}

impl JobSpool {
    /// Keeps `pair`, which belongs to `queue`.
    pub(super) fn add(&mut self, queue: QueueKeys, pair: &ImportedPair) -> io::Result<()> {
        let (hash, _) = self.reader.progress.entry(queue).or_default();
        let numbers = [pair.version, pair.key.len() as u64].map(u64::to_be_bytes);
        *hash = blake3::hash(&[&hash[..], numbers.as_flattened(), &pair.key, &pair.value].concat()).into();

        let (file, _) = match &mut self.file {
            Some(file) => file,
            none => none.insert((BufWriter::new(tempfile::tempfile().map_err(spool_error)?), pair.line)),
        };
        let now = SystemTime::now();
        writeln!(
            file,
            "{}",
            pair_to_json(
                &pair.key,
                &pair.value,
                pair.version,
                pair.ttl_at(now).map(|left| left.max(MILLISECOND)),
                now
            )
        )
        .map_err(spool_error)
    }

    /// Passes each job to `take`.
    pub(super) fn replay(
        mut self,
        mut take: impl FnMut(ImportedJob) -> Result<(), String>,
    ) -> Result<(), String> {
        let Some((file, first_line)) = self.file else { return Ok(()) };
        let rewound =
            file.into_inner().map_err(io::Error::from).and_then(|mut file| file.rewind().map(|()| file));
        let lines = BufReader::new(rewound.map_err(|error| spool_error(error).to_string())?);
        let read = ImportFormat::Jsonl.read(
            lines,
            &ImportOptions { partial: true, empty_values: true, ..ImportOptions::default() },
            &mut |pair| {
                self.reader
                    .read(&ImportedPair { line: first_line + pair.line - 1, ..pair })?
                    .map_or(Ok(()), &mut take)
            },
        );
        read.map(drop)
    }
}

impl JobReader {
    /// Reads the next pair of the file, and returns the job whose value that is.
    pub(super) fn read(&mut self, pair: &ImportedPair) -> Result<Option<ImportedJob>, String> {
        let Some(queue) = queue_with_key(&pair.key) else { return Ok(None) };
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let Some(record) = self.record_of_value(&queue, pair, now)? else { return Ok(None) };

        let (hash, position) = self.progress.entry(queue.clone()).or_default();
        *position += 1;

        let delay_ms = match record.state {
            JobState::Failed => None,
            JobState::Delayed => Some(record.unix_ms.saturating_sub(now.as_millis() as u64)),
            JobState::Due | JobState::Running => Some(0),
        };
        let JobRecord { priority, attempts, unix_ms, reason, .. } = record;
        let import = JobImport {
            source: hash.first_chunk().copied().map_or(0, u64::from_be_bytes),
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
    pub(super) fn bytes(&self) -> usize {
        self.queue.head.len() + self.reason.len() + self.value.len()
    }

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
        // These flags are for a map with a past, and no map knows which queues it used before its upgrade.
        if choice.is_none() && if_present != IfPresent::RefuseOldCopy && rest[0].is_old {
            done.jobs_left_out += rest.len() as u64;
            continue;
        }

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

            match clerk.with_whole_keys().commit(steps(&rest[..count])).await {
                Ok(Transacted::Done { number, .. }) => {
                    done.jobs_added += number.unsigned_abs();
                    done.jobs_known += (count as u64).saturating_sub(number.unsigned_abs());
                }
                Err(Error::Undone(Aborted { why: AbortReason::QueueUsed, .. }))
                    if if_present == IfPresent::RefuseOldCopy =>
                {
                    return Err(failure(first, PairError::QueueUsed(first.queue.name().into())));
                }
                Ok(Transacted::Unmet { .. })
                | Err(Error::Undone(Aborted { why: AbortReason::QueueUsed, .. })) => {
                    done.jobs_left_out += count as u64
                }
                Err(error) => return Err(failure(first, PairError::Call(error))),
            }
            rest = &rest[count..];
        }
    }
    Ok(())
}
