//! The compact form in which a client's session caches the result of a request.
//!
//! A session keeps each result until the client acknowledges it, so that a retry gets the same answer without being
//! executed again. Results of commands and of transactions share one form, a kind and two numbers, both in memory and
//! in snapshots:
//!
//! | kind | result                                      | first                  | second                  |
//! |------|---------------------------------------------|------------------------|-------------------------|
//! | 1    | a put                                       | new version            |                         |
//! | 2    | an append                                   | new version            | new length of the value |
//! | 3    | a delete                                    | 1 if the key existed   |                         |
//! | 4    | a compare-and-put that stored its value     | new version            |                         |
//! | 5    | a compare-and-put that met another version  | version found          |                         |
//! | 6    | a command with an empty key                 |                        |                         |
//! | 7    | a command whose key is too long             | length                 | limit                   |
//! | 8    | a command whose value is too long           | length                 | limit                   |
//! | 9    | a transaction that was applied              | new version            | the number it returned  |
//! | 10   | a transaction with an unmet condition       | index of the condition | version or count found  |
//! | 11   | a transaction that was aborted              | index of the step      | code of the reason      |
//! | 12   | a cancellation                              |                        |                         |
//!
//! Unused numbers are 0. The kinds are part of the snapshot format and must not change. Kinds 9 and above occur only in
//! snapshot format version 2.

use super::command::Reply;
use super::limits::LimitError;
use super::snapshot::format::FIRST_SNAPSHOT_FORMAT_VERSION;
use super::transaction::{AbortReason, Aborted, Transacted};

/// The result of a command or a transaction. The module's table gives the meaning of the fields for each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CachedReply {
    pub(super) kind: u8,
    pub(super) first: u64,
    pub(super) second: u64,
}

/// Abort reasons in the order of their codes, which start at 1.
const ABORT_REASONS: [AbortReason; 7] = [
    AbortReason::NoNumber,
    AbortReason::Overflow,
    AbortReason::TooLong,
    AbortReason::TooMany,
    AbortReason::Outside,
    AbortReason::LeaseEnding,
    AbortReason::QueueUsed,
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
    pub(super) const CANCELLED: Self = Self { kind: 12, first: 0, second: 0 };

    /// Returns the reply to a command, or `None` if this is not a valid reply to a command.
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

    /// Returns the result of a transaction, or `None` if this is not a valid result of a transaction.
    pub(super) fn to_transaction_result(self) -> Option<Result<Transacted, Aborted>> {
        Some(match (self.kind, self.first, self.second) {
            (9, version, number) => Ok(Transacted::Done { version, number: number.cast_signed() }),
            (10, condition, current) => {
                Ok(Transacted::Unmet { condition: usize::try_from(condition).ok()?, current })
            }
            (11, step, reason) => {
                let position = usize::try_from(reason.checked_sub(1)?).ok()?;
                let why = *ABORT_REASONS.get(position)?;
                Err(Aborted { step: usize::try_from(step).ok()?, why })
            }
            _ => return None,
        })
    }

    /// Returns whether a snapshot of the format `version` may contain this reply.
    pub(super) fn is_valid_in_format(self, version: u8) -> bool {
        let is_of_later_format = self == Self::CANCELLED || self.to_transaction_result().is_some();
        self.to_reply().is_some() || (is_of_later_format && version > FIRST_SNAPSHOT_FORMAT_VERSION)
    }
}
