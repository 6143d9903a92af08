//! Decides which jobs of an export a map accepts, so that an import repeats no finished job.
//!
//! A finished job leaves no trace. So a queue takes an export's jobs only if it has never had any others, and takes each of them once.
//! [`InternalSpace::UsedQueues`] remembers both:
//!
//! | name | value |
//! |---|---|
//! | `n`, the hash of a queue's name | the source that has first used the queue, or nothing if a push has |
//! | `p`, that hash, a source | the position of the last job that the queue has got from it |
//!
//! Queues may come and go without end, so only a few names are kept for each two first bytes of a hash. Any further one counts as
//! used. That begins to happen at some 50,000 names.

use bytes::Bytes;

use super::{JobRecord, JobState, QueueKeys};
use crate::kv::action::JobImport;
use crate::kv::command::LogTime;
use crate::kv::internal::InternalSpace;
use crate::kv::overlay::{StepResult, TransactionOverlay};
use crate::kv::transaction::AbortReason;

/// The most names that are kept of those whose hashes begin alike.
const NAMES_PER_BUCKET_MAX: usize = 4;

fn key_of(kind: u8, queue: &QueueKeys, rest: &[u8]) -> Bytes {
    InternalSpace::UsedQueues.key(&[&[kind], &blake3::hash(queue.name()).as_bytes()[..8], rest].concat())
}

impl TransactionOverlay<'_> {
    /// Notes that a queue has had a job, from an export's `source` or from a push. Returns whether that is its first user.
    pub(super) fn mark_as_used(&mut self, queue: &QueueKeys, source: Option<u64>) -> StepResult<bool> {
        let (key, user) =
            (key_of(b'n', queue, b""), Vec::from_iter(source.into_iter().flat_map(u64::to_be_bytes)));
        if let Some(first) = self.value(&key)? {
            return Ok(*first == *user);
        }

        let bucket = key.slice(..key.len() - 6);
        let has_room = self.first_keys(&bucket, &bucket, NAMES_PER_BUCKET_MAX)?.len() < NAMES_PER_BUCKET_MAX;
        if has_room {
            self.store_record(key, user.into())?;
        }
        Ok(has_room)
    }

    /// Carries out [`Action::Import`](crate::kv::Action::Import) as the transaction's `step`. Returns false if the queue has got the job before.
    pub(in crate::kv) fn import_job(
        &mut self,
        (head, step): (&Bytes, usize),
        content: &Bytes,
        import: JobImport,
    ) -> StepResult<bool> {
        let JobImport { source, position, is_forced, delay_ms, priority, attempts, unix_ms, reason_bytes } =
            import;
        let (reason, value) = content.split_at_checked(reason_bytes.into()).ok_or(AbortReason::Outside)?;
        let mut queue = self.queue_of_step(head)?;

        let progress = key_of(b'p', &queue.keys, &source.to_be_bytes());
        if self.value(&progress)?.is_some_and(|last| *last >= position.to_be_bytes()[..]) {
            return Ok(false);
        }
        if !self.mark_as_used(&queue.keys, Some(source))? && !is_forced {
            return Err(AbortReason::QueueUsed.into());
        }
        self.store_record(progress, Bytes::copy_from_slice(&position.to_be_bytes()))?;

        let job = JobRecord {
            state: if delay_ms.is_some() { JobState::Due } else { JobState::Failed },
            due: LogTime(self.now.0.saturating_add(delay_ms.unwrap_or(0))),
            reason: content.slice_ref(reason),
            priority,
            attempts,
            unix_ms,
            ..JobRecord::default()
        };
        self.add_job(&mut queue, self.new_job_id(step), job, content.slice_ref(value))?;
        self.save_queue(queue)?;
        Ok(true)
    }
}
