//! The map's part in the wait queues of locks: only contenders with the same number of permits may hold together.
//!
//! A contender is stored in [`InternalSpace::Locks`]. Its name is the queue's prefix, which ends with a slash, and the 19
//! digits of a push. Its value is its number of permits (2 bytes, big-endian), and then what it publishes.
//!
//! A client takes a free permit of the queue `jobs/` with one transaction: a count of the keys that begin with `jobs/0000`,
//! and a push with a TTL. A count cannot look at values, so the map knows this shape, and compares the numbers itself.
//!
//! Stored logs have the shape in two older forms, which must keep their results:
//!
//! | written by | the count is of | the push goes to | the map counts |
//! |---|---|---|---|
//! | this release | internal keys | internal keys | internal keys |
//! | release 0.9.0 | the user's keys | internal keys | both |
//! | earlier releases | the user's keys | the user's keys | both |

use super::internal::{InternalSpace, is_internal};
use super::layers::ReadResult;
use super::query::scan::{Keys, Scan};
use super::store::pairs::PairStore;
use super::transaction::{Condition, Transaction, TransactionWriteStep};

/// The digits with which the key of every contender goes on after its queue's prefix.
const FIRST_DIGITS: &[u8] = b"0000";
/// The length in bytes of the number of permits in a contender's value.
const PERMITS_BYTES: usize = 2;

/// Returns the value of a contender that publishes `published`.
pub(crate) fn contender_value(permits: u32, published: &[u8]) -> Vec<u8> {
    [&u16::try_from(permits).unwrap_or(u16::MAX).to_be_bytes()[..], published].concat()
}

/// Splits the value of a contender into its number of permits and what it publishes.
pub(crate) fn split_contender_value(value: &[u8]) -> (u32, &[u8]) {
    match value.split_first_chunk::<PERMITS_BYTES>() {
        Some((permits, published)) => (u16::from_be_bytes(*permits).into(), published),
        None => (0, value),
    }
}

impl Condition {
    /// Returns a queue's prefix and a number of permits, if this condition asks whether one of those permits is free.
    pub(super) fn wanted_permit(&self) -> Option<(&[u8], u32)> {
        let Self::Count { keys: Keys::Prefix(start), pairs, since: u64::MAX } = self else { return None };
        let queue = start.strip_suffix(FIRST_DIGITS)?;
        (queue.ends_with(b"/") && *pairs.start() == 0).then_some((queue, pairs.end().saturating_add(1)))
    }
}

impl PairStore {
    /// Checks a transaction that joins a queue if a permit is free, and whose conditions are met. Returns the number of
    /// contenders if no permit is free after all: they are too many, or one may have another number of permits. Returns
    /// `None` for any other transaction.
    pub(super) fn contenders_in_the_way(&self, transaction: &Transaction) -> ReadResult<Option<u64>> {
        let ([condition, ..], [TransactionWriteStep::Insert { prefix, ttl_ms: Some(_), .. }]) =
            transaction.parts()
        else {
            return Ok(None);
        };
        let Some((counted, permits)) = condition.wanted_permit() else { return Ok(None) };
        let internal_queue = InternalSpace::Locks.name_in(prefix);
        let first_keys =
            |queue: &[u8]| Scan { limit: permits, ..Scan::prefix([queue, FIRST_DIGITS].concat()) };

        let (queue, among_users_keys) = match internal_queue {
            Some(queue) if prefix == counted => (queue, 0),
            _ if is_internal(counted) => return Ok(None),
            _ if internal_queue == Some(counted) || prefix == counted => {
                (counted, self.scan_keys(&first_keys(counted))?.pairs.len())
            }
            _ => return Ok(None),
        };
        let internal = self.scan(&first_keys(&InternalSpace::Locks.key(queue)))?;

        // A contender among the user's keys has not stored its number of permits.
        let may_differ = internal.more
            || internal.pairs.iter().any(|pair| split_contender_value(&pair.value).0 != permits)
            || (internal_queue.is_some() && among_users_keys > 0);
        let contenders = (among_users_keys + internal.pairs.len()) as u64;
        Ok((may_differ || contenders >= u64::from(permits)).then_some(contenders))
    }
}
