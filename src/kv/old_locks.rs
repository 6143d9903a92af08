//! The locks of releases up to 0.9.0, as stored logs and maps still have them.
//!
//! Their contenders have the [present](super::locks) keys and values, but no lease. Each has a TTL instead, and counts as a holder
//! until that ends.
//!
//! A client took a free permit of the queue `jobs/` with one transaction: a count of the keys that begin with `jobs/0000`, and a push
//! with a TTL. The map knew this shape, and compared the numbers of permits. These entries must keep their results:
//!
//! | the count is of | the push goes to | the map counts |
//! |---|---|---|
//! | internal keys | internal keys | internal keys |
//! | the user's keys | internal keys | both |
//! | the user's keys | the user's keys | both |

use bytes::Bytes;

use super::command::LogTime;
use super::internal::{InternalSpace, is_internal};
use super::layers::ReadResult;
use super::locks::{Contender, FIRST_DIGITS};
use super::query::scan::{Keys, Scan};
use super::store::pairs::PairStore;
use super::transaction::{Condition, Transaction, TransactionWriteStep};

/// The most contenders that one entry ends.
const ENDED_CONTENDERS_MAX: usize = 16_384;

impl Condition {
    /// Returns a queue's prefix and a number of permits, if this condition asks whether one of those permits is free.
    pub(super) fn wanted_permit(&self) -> Option<(&[u8], u32)> {
        let Self::Count { keys: Keys::Prefix(start), pairs, since: u64::MAX } = self else { return None };
        let queue = start.strip_suffix(FIRST_DIGITS)?;
        (queue.ends_with(b"/") && *pairs.start() == 0).then_some((queue, pairs.end().saturating_add(1)))
    }
}

impl PairStore {
    /// Returns some of the old contenders whose TTLs end after `now`.
    pub(super) fn old_contenders(&self, now: LogTime) -> ReadResult<Vec<Bytes>> {
        let space = InternalSpace::Locks.key(b"");
        if !self.expiries_from(&space, 1)?.iter().any(|(key, _)| key.starts_with(&space)) {
            return Ok(Vec::new());
        }
        let ttls = self.expiries_from(&space, ENDED_CONTENDERS_MAX)?.into_iter();
        Ok(ttls.filter(|(key, end)| key.starts_with(&space) && *end > now).map(|(key, _)| key).collect())
    }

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
            || internal.pairs.iter().any(|pair| u32::from(Contender::decode(&pair.value).permits) != permits)
            || (internal_queue.is_some() && among_users_keys > 0);
        let contenders = (among_users_keys + internal.pairs.len()) as u64;
        Ok((may_differ || contenders >= u64::from(permits)).then_some(contenders))
    }
}
