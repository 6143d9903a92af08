//! The keys of a queue.
//!
//! Each is in [`InternalSpace::Jobs`], and begins with the queue's *head*: its name and [`LAYOUT_MARK`]. Numbers are big-endian.
//!
//! | after the head | value |
//! |---|---|
//! | nothing | the [`QueueRecord`](super::QueueRecord) |
//! | `j`, id | the job's [record](super::JobRecord) |
//! | `j`, id, `v` | the job's value, which is written once |
//! | `r`, priority, due time, id | none: the *place* of a job that is due |
//! | `s`, priority, due time, id | none: the place of a suspect that is due |
//! | `d`, due time, id | none: the place of a delayed job |
//! | `f`, id | none: the place of a failed job |
//! | `a` | none: the *alarm*, whose TTL ends when the first delayed job is due |
//!
//! A running job has no place, because its lease lists it. A job's id is the log index of its push, times 4,096, plus the step.

use bytes::Bytes;

use crate::kv::internal::InternalSpace;
use crate::kv::query::scan::Keys;

/// Ends a queue's name. The slash gives a queue the rights of a lock with its name, and the digit is the layout's version.
const LAYOUT_MARK: &[u8] = b"/\xffq2";

/// A sorted list of places. The discriminant is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Lane {
    Ready = b'r',
    Suspects = b's',
    Delayed = b'd',
    Failed = b'f',
}

/// What a key of a queue stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueuePart {
    /// The record of the job with this id.
    Record(u64),
    /// Its value.
    Value(u64),
    /// The alarm.
    Alarm,
    /// The place of a job that is due.
    Due,
    /// Anything else. It follows from the jobs' records.
    Other,
}

/// Makes the whole keys of one queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueueKeys {
    /// The key of the queue's record, and of the steps on the queue.
    pub head: Bytes,
}

impl QueueKeys {
    /// Returns the keys of the queue whose whole name, with any handle's prefix, is `name`.
    pub fn of(name: &[u8]) -> Self {
        Self { head: InternalSpace::Jobs.key(&[name, LAYOUT_MARK].concat()) }
    }

    /// Returns the queue that has `key`, and what that key stores.
    pub fn parse(key: &[u8]) -> Option<(Self, QueuePart)> {
        let name = InternalSpace::Jobs.name_in(key)?;
        let mark_at = name.windows(LAYOUT_MARK.len()).position(|window| window == LAYOUT_MARK)?;
        let rest = &name[mark_at + LAYOUT_MARK.len()..];
        let part = match (rest, rest.get(1..).and_then(<[u8]>::split_first_chunk)) {
            ([b'a'], _) => QueuePart::Alarm,
            ([b'r' | b's', ..], _) => QueuePart::Due,
            ([b'j', ..], Some((id, []))) => QueuePart::Record(u64::from_be_bytes(*id)),
            ([b'j', ..], Some((id, [b'v']))) => QueuePart::Value(u64::from_be_bytes(*id)),
            _ => QueuePart::Other,
        };
        Some((Self { head: Bytes::copy_from_slice(&key[..key.len() - rest.len()]) }, part))
    }

    /// Returns the queue's whole name.
    pub fn name(&self) -> &[u8] {
        let name = InternalSpace::Jobs.name_in(&self.head).unwrap_or_default();
        name.strip_suffix(LAYOUT_MARK).unwrap_or(name)
    }

    /// Returns the key of the record of the job `id`.
    pub fn record(&self, id: u64) -> Bytes {
        [&self.head[..], b"j", &id.to_be_bytes()].concat().into()
    }

    /// Returns the key of the value of the job `id`.
    pub fn value(&self, id: u64) -> Bytes {
        [&self.head[..], b"j", &id.to_be_bytes(), b"v"].concat().into()
    }

    pub(super) fn alarm(&self) -> Bytes {
        [&self.head[..], b"a"].concat().into()
    }

    /// Returns the key of the place in `lane` that sorts by `rank`.
    pub(super) fn place(&self, lane: Lane, rank: &[u8]) -> Bytes {
        [&self.head[..], &[lane as u8], rank].concat().into()
    }

    /// Returns the places of the failed jobs.
    pub fn failed(&self) -> Keys {
        Keys::Prefix(self.place(Lane::Failed, b""))
    }
}

/// Returns the id of the job that has `place`.
pub fn job_in_place(place: &[u8]) -> u64 {
    place.last_chunk().map_or(0, |id| u64::from_be_bytes(*id))
}
