//! The records of a queue and of a job.
//!
//! The fields have fixed widths, so that a change of state needs no space. Each record begins with its format, so a later release can
//! add a longer one beside it.

use bytes::{Buf, BufMut, Bytes};

use crate::kv::command::LogTime;

const RECORD_FORMAT: u8 = 1;
/// The length of a job's record without its reason.
pub(super) const JOB_RECORD_BYTES: usize = 44;
/// The length of the priority, the due time and the id by which a job that is due sorts.
pub(super) const RANK_BYTES: usize = 17;

/// The counts of a queue. It exists while the queue has jobs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueRecord {
    /// The jobs that wait and are due, with the suspects.
    pub due: u64,
    pub(super) suspects: u32,
    /// The jobs that wait and are not due.
    pub delayed: u64,
    /// The jobs that a lease holds.
    pub running: u32,
    /// The jobs that were set aside.
    pub failed: u64,
    /// The length of all jobs' values.
    pub(super) value_bytes: u64,
    /// No job in the ready lane has a lower rank. A search that starts here need not step over the removed places.
    pub(super) floor: [u8; RANK_BYTES],
}

/// Where a job is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum JobState {
    /// In the ready lane, or in that of the suspects.
    #[default]
    Due,
    /// In the delayed lane.
    Delayed,
    /// With a worker.
    Running,
    /// Set aside.
    Failed,
}

/// How a job's last run has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LastEnding {
    /// It has not run, or its worker has reported a failure.
    #[default]
    Failure,
    /// Its lease has expired.
    Death,
    /// Its worker has given it back.
    Release,
    /// Its worker could not decode it.
    Pass,
}

/// All that is known of a job, apart from its value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobRecord {
    /// Where the job is.
    pub state: JobState,
    /// How its last run has ended.
    pub last_ending: LastEnding,
    /// A lower number goes first.
    pub priority: u8,
    /// The takes that count.
    pub attempts: u32,
    /// The limit of the worker that has last taken the job.
    pub(super) attempts_max: u32,
    /// How often its lease has expired.
    pub deaths: u16,
    /// How often it has come back without using an attempt.
    pub(super) returns: u16,
    pub(super) value_bytes: u32,
    pub(super) due: LogTime,
    /// When the job is due or has failed, by the wall clock of a client. It is for people and for exports.
    pub unix_ms: u64,
    /// The lease of a running job.
    pub(super) holder: u64,
    /// What the worker of the last run has said of its failure, if anything.
    pub reason: Bytes,
}

impl QueueRecord {
    pub(super) fn encode(&self) -> Bytes {
        let mut bytes = vec![RECORD_FORMAT];
        bytes.put_u64(self.due);
        bytes.put_u32(self.suspects);
        bytes.put_u64(self.delayed);
        bytes.put_u32(self.running);
        bytes.put_u64(self.failed);
        bytes.put_u64(self.value_bytes);
        bytes.put_slice(&self.floor);
        bytes.into()
    }

    /// Decodes a stored record.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut rest = bytes.strip_prefix(&[RECORD_FORMAT])?;
        Some(Self {
            due: rest.try_get_u64().ok()?,
            suspects: rest.try_get_u32().ok()?,
            delayed: rest.try_get_u64().ok()?,
            running: rest.try_get_u32().ok()?,
            failed: rest.try_get_u64().ok()?,
            value_bytes: rest.try_get_u64().ok()?,
            floor: rest.try_into().ok()?,
        })
    }

    pub(super) fn jobs(&self) -> u64 {
        [self.delayed, self.running.into(), self.failed].into_iter().fold(self.due, u64::saturating_add)
    }
}

impl JobRecord {
    pub(super) fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(JOB_RECORD_BYTES + self.reason.len());
        bytes.put_slice(&[RECORD_FORMAT, self.state as u8, self.last_ending as u8, self.priority]);
        bytes.put_u32(self.attempts);
        bytes.put_u32(self.attempts_max);
        bytes.put_u16(self.deaths);
        bytes.put_u16(self.returns);
        bytes.put_u32(self.value_bytes);
        [self.due.0, self.unix_ms, self.holder].into_iter().for_each(|number| bytes.put_u64(number));
        bytes.put_slice(&self.reason);
        bytes.into()
    }

    /// Decodes a stored record.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        use JobState::{Delayed, Due, Failed, Running};
        use LastEnding::{Death, Failure, Pass, Release};

        let (&[RECORD_FORMAT, state, last_ending, priority], mut rest) = bytes.split_first_chunk()? else {
            return None;
        };
        Some(Self {
            state: *[Due, Delayed, Running, Failed].get(usize::from(state))?,
            last_ending: *[Failure, Death, Release, Pass].get(usize::from(last_ending))?,
            priority,
            attempts: rest.try_get_u32().ok()?,
            attempts_max: rest.try_get_u32().ok()?,
            deaths: rest.try_get_u16().ok()?,
            returns: rest.try_get_u16().ok()?,
            value_bytes: rest.try_get_u32().ok()?,
            due: LogTime(rest.try_get_u64().ok()?),
            unix_ms: rest.try_get_u64().ok()?,
            holder: rest.try_get_u64().ok()?,
            reason: Bytes::copy_from_slice(rest),
        })
    }

    /// Says why the job's last run has ended.
    pub fn describe_ending(&self) -> String {
        match self.last_ending {
            _ if !self.reason.is_empty() => String::from_utf8_lossy(&self.reason).into(),
            LastEnding::Failure => {
                "its last attempt has failed, without a reason or without room for one".into()
            }
            LastEnding::Death => "its worker has died, or was cut off".into(),
            LastEnding::Release => "its worker has stopped".into(),
            LastEnding::Pass => "its worker could not decode it".into(),
        }
    }
}
