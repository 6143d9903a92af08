//! Decides which jobs of an export a map accepts, so that an import repeats no finished job.
//!
//! A finished job leaves no trace. So a queue takes an export's jobs only if it has never had any others, and takes each of them once.
//! [`InternalSpace::UsedQueues`] remembers both:
//!
//! | name | value |
//! |---|---|
//! | 2 bytes of the hash of a queue's name | the export that has first used such a queue, or nothing if a push has |
//! | an export, and 8 bytes of that hash | the position of the last job that the queue has got from it |
//!
//! The short hash bounds the space, however many queues come and go. A queue that shares its hash with a used one counts as used.

use bytes::Bytes;

use super::{JobRecord, JobState, QueueKeys};
use crate::kv::action::JobImport;
use crate::kv::command::LogTime;
use crate::kv::internal::InternalSpace;
use crate::kv::overlay::{StepResult, TransactionOverlay};
use crate::kv::transaction::AbortReason;

impl TransactionOverlay<'_> {
    /// Notes that a queue has had a job, from the export `source` or from a push. Returns whether that was the first use.
    pub(super) fn mark_as_used(&mut self, queue: &QueueKeys, source: Option<u64>) -> StepResult<bool> {
        let key = InternalSpace::UsedQueues.key(&crc32fast::hash(queue.name()).to_be_bytes()[2..]);
        let user = Vec::from_iter(source.into_iter().flat_map(u64::to_be_bytes));
        match self.value(&key)? {
            Some(first) => Ok(*first == *user),
            None => self.store_record(key, user.into()).map(|()| true),
        }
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

        let hash = blake3::hash(queue.keys.name());
        let progress =
            InternalSpace::UsedQueues.key(&[&source.to_be_bytes(), &hash.as_bytes()[..8]].concat());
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
