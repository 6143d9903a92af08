//! Decides which jobs of an export a map accepts, so that an import repeats no finished job.
//!
//! A finished job leaves no trace. So a queue takes an export's jobs only if it has never had any others.
//! [`InternalSpace::UsedQueues`] has an empty value for each queue that has, under `n` and the hash of its name.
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

impl TransactionOverlay<'_> {
    /// Notes that a queue has had a job. Returns whether that is its first.
    pub(super) fn mark_as_used(&mut self, queue: &QueueKeys) -> StepResult<bool> {
        let key =
            InternalSpace::UsedQueues.key(&[b"n", &blake3::hash(queue.name()).as_bytes()[..8]].concat());
        if self.contains_key(&key)? {
            return Ok(false);
        }

        let bucket = key.slice(..key.len() - 6);
        let has_room = self.first_keys(&bucket, &bucket, NAMES_PER_BUCKET_MAX)?.len() < NAMES_PER_BUCKET_MAX;
        if has_room {
            self.store_record(key, Bytes::new())?;
        }
        Ok(has_room)
    }

    /// Carries out [`Action::Import`](crate::kv::Action::Import) as the transaction's `step`.
    pub(in crate::kv) fn import_job(
        &mut self,
        (head, step): (&Bytes, usize),
        content: &Bytes,
        import: JobImport,
    ) -> StepResult {
        let JobImport { is_forced, delay_ms, priority, attempts, unix_ms, reason_bytes } = import;
        let (reason, value) = content.split_at_checked(reason_bytes.into()).ok_or(AbortReason::Outside)?;
        let mut queue = self.queue_of_step(head)?;

        if !self.mark_as_used(&queue.keys)? && !is_forced {
            return Err(AbortReason::QueueUsed.into());
        }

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
        self.save_queue(queue)
    }
}
