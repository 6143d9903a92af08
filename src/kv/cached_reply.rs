//! The reply that a session caches for each executed request until the client acknowledges it: a kind and two numbers, both in
//! memory and in snapshots.
//!
//! | kind   | stands for                        | first            | second                |
//! |--------|-----------------------------------|------------------|-----------------------|
//! | 1 to 5 | a write that was executed         | version          | length                |
//! | 6 to 8 | a write outside the limits        | length           | limit                 |
//! | 9      | a transaction that was executed   | version          | number                |
//! | 10     | one with a condition unmet        | which condition  | what was found        |
//! | 11     | one that was aborted              | which step       | the abort reason      |
//!
//! Unused numbers are 0. Kinds 9 and above occur only in snapshot format version 2.

use super::command::Reply;
use super::limits::LimitError;
use super::snapshot::format::FIRST_SNAPSHOT_FORMAT_VERSION;
use super::transaction::{AbortReason, Aborted, Transacted};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CachedReply {
    pub(super) kind: u8,
    pub(super) first: u64,
    pub(super) second: u64,
}

/// Abort reasons in the order of their codes, which start at 1.
const ABORT_REASONS: [AbortReason; 5] = [
    AbortReason::NoNumber,
    AbortReason::Overflow,
    AbortReason::TooLong,
    AbortReason::TooMany,
    AbortReason::Outside,
];

impl From<Reply> for CachedReply {
    fn from(reply: Reply) -> Self {
        let (kind, first, second) = match reply {
            Reply::Put { version } => (1, version, 0),
            Reply::Append { version, length } => (2, version, length),
            Reply::Delete { existed } => (3, u64::from(existed), 0),
            Reply::Swapped { version } => (4, version, 0),
            Reply::Mismatch { current } => (5, current, 0),
            Reply::OutsideLimits(LimitError::KeyEmpty) => (6, 0, 0),
            Reply::OutsideLimits(LimitError::KeyTooLong { length, limit }) => (7, length, u64::from(limit)),
            Reply::OutsideLimits(LimitError::ValueTooLong { length, limit }) => (8, length, u64::from(limit)),
        };
        Self { kind, first, second }
    }
}

impl From<Result<Transacted, Aborted>> for CachedReply {
    fn from(result: Result<Transacted, Aborted>) -> Self {
        let (kind, first, second) = match result {
            Ok(Transacted::Done { version, number }) => (9, version, number.cast_unsigned()),
            Ok(Transacted::Unmet { condition, current }) => (10, condition as u64, current),
            Err(Aborted { step, why }) => {
                let position = ABORT_REASONS.iter().position(|reason| *reason == why);
                (11, step as u64, position.map_or(0, |position| position as u64 + 1))
            }
        };
        Self { kind, first, second }
    }
}

impl CachedReply {
    /// The reply to a write; `None` if this is not a write's reply.
    pub(super) fn to_reply(self) -> Option<Reply> {
        Some(match (self.kind, self.first, self.second) {
            (1, version, 0) => Reply::Put { version },
            (2, version, length) => Reply::Append { version, length },
            (3, existed @ 0..=1, 0) => Reply::Delete { existed: existed == 1 },
            (4, version, 0) => Reply::Swapped { version },
            (5, current, 0) => Reply::Mismatch { current },
            (6, 0, 0) => Reply::OutsideLimits(LimitError::KeyEmpty),
            (7, length, limit) => {
                Reply::OutsideLimits(LimitError::KeyTooLong { length, limit: u32::try_from(limit).ok()? })
            }
            (8, length, limit) => {
                Reply::OutsideLimits(LimitError::ValueTooLong { length, limit: u32::try_from(limit).ok()? })
            }
            _ => return None,
        })
    }

    /// The result of a transaction; `None` if this is not a transaction's result.
    pub(super) fn to_transaction_result(self) -> Option<Result<Transacted, Aborted>> {
        let position = |number: u64| usize::try_from(number).ok();
        Some(match (self.kind, self.first, self.second) {
            (9, version, number) => Ok(Transacted::Done { version, number: number.cast_signed() }),
            (10, condition, current) => Ok(Transacted::Unmet { condition: position(condition)?, current }),
            (11, step, reason) => {
                let why = *ABORT_REASONS.get(position(reason.checked_sub(1)?)?)?;
                Err(Aborted { step: position(step)?, why })
            }
            _ => return None,
        })
    }

    /// Whether this is a valid reply in the given snapshot format version.
    pub(super) fn is_valid_in_format(self, version: u8) -> bool {
        self.to_reply().is_some()
            || version > FIRST_SNAPSHOT_FORMAT_VERSION && self.to_transaction_result().is_some()
    }
}
