//! Reads the queues of release 0.9.0, and converts them through the log.
//!
//! Their keys are in [`InternalSpace::OldQueues`]: a queue's name, [`LAYOUT_MARK`], a letter, and an *id*. The id of a job that was
//! never delayed is `r` and the 19 digits of its push. That of any other is `d`, its Unix due time as 12 hex digits, and those 19.
//!
//! | letter | value |
//! |---|---|
//! | `a` | the job's attempts, in decimal |
//! | `d` | none. Its TTL ends when the job is due. Its last three digits may differ from the job's |
//! | `f` | the value of a failed job. A slash and its attempts follow the id |
//! | `j` | the value of a job that waits or runs |
//! | `c`, `h` | none. They belonged to workers, which cannot reach this release |

use bytes::Bytes;

use super::{DEFAULT_PRIORITY, JobRecord, JobState, QueueKeys};
use crate::kv::action::RECORD_BYTES_MAX;
use crate::kv::internal::InternalSpace;
use crate::kv::layers::ReadResult;
use crate::kv::machine::StateMachine;
use crate::kv::overlay::{StepResult, TransactionOverlay};

const LAYOUT_MARK: &[u8] = b"/\xffq1";
/// The digits at the end of an id that number its step in the transaction.
const STEP_DIGITS: usize = 3;
/// The most keys that one entry converts or removes.
const KEYS_PER_ENTRY_MAX: usize = 1_024;
/// The bytes of values after which an entry ends.
const VALUE_BYTES_PER_ENTRY: usize = 1 << 20;

/// What a key of release 0.9.0 stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum OldQueuePart<'a> {
    /// The attempts of the job with this id.
    Attempts(&'a [u8]),
    /// The timer of the jobs whose ids begin with these bytes.
    Timer(&'a [u8]),
    /// The value of a failed job.
    Failed { attempts: u32 },
    /// The value of the job `id`, whose `timer` may delay it.
    Job { id: &'a [u8], timer: &'a [u8] },
    /// Nothing that lasts.
    Other,
}

impl<'a> OldQueuePart<'a> {
    /// Returns the whole name of the queue that has `key`, and what that key stores.
    pub fn parse(key: &'a [u8]) -> Option<(&'a [u8], Self)> {
        let name = InternalSpace::OldQueues.name_in(key)?;
        let mark_at = name.windows(LAYOUT_MARK.len()).rposition(|window| window == LAYOUT_MARK)?;
        let (letter, id) = name[mark_at + LAYOUT_MARK.len()..].split_first()?;
        let timer = &id[..id.len().saturating_sub(STEP_DIGITS)];
        let part = match letter {
            b'a' => Self::Attempts(id),
            b'd' => Self::Timer(timer),
            b'f' => Self::Failed { attempts: Self::attempts_in(id.rsplit(|byte| *byte == b'/').next()?) },
            b'j' => Self::Job { id, timer },
            _ => Self::Other,
        };
        Some((&name[..mark_at], part))
    }

    /// Parses a number of attempts.
    pub fn attempts_in(digits: &[u8]) -> u32 {
        str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok()).unwrap_or(0)
    }
}

fn old_key(name: &[u8], letter: &[u8], id: &[u8]) -> Bytes {
    InternalSpace::OldQueues.key(&[name, LAYOUT_MARK, letter, id].concat())
}

impl TransactionOverlay<'_> {
    /// Converts some jobs of the first old queue, or else removes some of its other keys. Returns whether there was such a queue.
    pub(in crate::kv) fn convert_old_jobs(&mut self) -> StepResult<bool> {
        let space = InternalSpace::OldQueues.key(b"");
        let Some(first) = self.first_keys(&space, &space, 1)?.pop() else { return Ok(false) };
        let Some((name, _)) = OldQueuePart::parse(&first) else {
            self.remove(first);
            return Ok(true);
        };

        let [waiting, failed, all] = [&b"j"[..], b"f", b""].map(|letter| old_key(name, letter, b""));
        let mut jobs = self.first_keys(&waiting, &waiting, KEYS_PER_ENTRY_MAX)?;
        jobs.extend(self.first_keys(&failed, &failed, KEYS_PER_ENTRY_MAX - jobs.len())?);
        if jobs.is_empty() {
            self.first_keys(&all, &all, KEYS_PER_ENTRY_MAX)?.into_iter().for_each(|key| self.remove(key));
            return Ok(true);
        }

        let mut queue = self.open_queue(QueueKeys::of(name))?;
        self.mark_as_used(&queue.keys)?;
        let mut bytes = 0;
        for (step, key) in jobs.into_iter().enumerate() {
            let (job, value) =
                (self.old_job(name, &key)?, self.value(&key)?.unwrap_or_default().into_owned());
            bytes += value.len();
            self.add_job(&mut queue, self.new_job_id(step), job, value.into())?;
            self.remove(key);
            if bytes >= VALUE_BYTES_PER_ENTRY {
                break;
            }
        }
        self.save_queue(queue)?;
        Ok(true)
    }

    /// Returns the record for the job with `key` in the old queue `name`. Unless it is delayed, it goes before all later pushes.
    fn old_job(&mut self, name: &[u8], key: &[u8]) -> ReadResult<JobRecord> {
        let mut job = JobRecord { priority: DEFAULT_PRIORITY, ..JobRecord::default() };
        match OldQueuePart::parse(key) {
            Some((_, OldQueuePart::Failed { attempts })) => {
                job = JobRecord { state: JobState::Failed, attempts, ..job }
            }
            Some((_, OldQueuePart::Job { id, timer })) => {
                job.attempts =
                    OldQueuePart::attempts_in(&self.value(&old_key(name, b"a", id))?.unwrap_or_default());
                if let Some(digits) = id.strip_prefix(b"d").and_then(|id| str::from_utf8(id.get(..12)?).ok())
                {
                    let timer = old_key(name, b"d", timer);
                    let timer = self.first_keys(&timer, &timer, 1)?.pop();
                    job.due = timer.map_or(Ok(None), |timer| self.expiry(&timer))?.unwrap_or_default();
                    job.unix_ms = u64::from_str_radix(digits, 16).unwrap_or(0);
                }
            }
            Some(_) | None => {}
        }
        Ok(job)
    }
}

impl StateMachine {
    /// Returns whether [`Request::ConvertJobs`](crate::kv::Request::ConvertJobs) has work left.
    pub(crate) fn has_old_jobs(&self) -> ReadResult<bool> {
        let can_store_records = self.limits.value_bytes as usize >= RECORD_BYTES_MAX;
        if self.has_converted_jobs || self.pairs.internal.all == 0 || !can_store_records {
            return Ok(false);
        }
        let space = InternalSpace::OldQueues.key(b"");
        Ok(!self.overlay().first_keys(&space, &space, 1)?.is_empty())
    }
}
