//! The map's part in the wait queues of locks: it shows the contenders of one lock as one queue, wherever they are stored.
//!
//! The *listed key* of a contender is the queue's prefix, which ends with a slash, and the 19 digits of a push. A contender
//! is stored in one of two places:
//!
//! | stored by | key | value |
//! |---|---|---|
//! | a client from cluster version 7 on | the listed key in [`InternalSpace::Locks`] | its number of permits (2 bytes, big-endian), then what it publishes |
//! | any client before that, and a client of release 0.8.0 | the listed key | what it publishes |
//!
//! Clients of every release read a queue with the same four requests, which name only listed keys. The map knows them by
//! their shapes, and answers with the contenders from both places. So no two clients hold one lock, whichever place each uses.
//!
//! | request | shape, for the queue `jobs/` |
//! |---|---|
//! | join if a permit is free | a count of the prefix `jobs/0000`, and a push with a TTL |
//! | find the holder, or watch it | a scan or a watch of the prefix `jobs/0000` |
//! | find those ahead | a descending scan from a listed key down to `jobs/0000` |
//! | wait for those ahead | a watch from one listed key through another |
//!
//! A user may ask for the prefix `jobs/0000` too. The client then [spells it differently](Keys::avoid_queue_shape).

use bytes::Bytes;
use raftmap_storage::table::Direction;

use super::internal::{InternalSpace, is_internal};
use super::layers::ReadResult;
use super::machine::StateMachine;
use super::prefix::PrefixableKeys;
use super::query::scan::{Keys, Page, Scan};
use super::store::pairs::PairStore;
use super::transaction::{Condition, PUSHED_KEY_SUFFIX_DIGITS, Transaction, TransactionWriteStep};

/// The digits with which every listed key goes on after its queue's prefix.
const FIRST_DIGITS: &[u8] = b"0000";
/// The length in bytes of the number of permits in a contender's value.
const PERMITS_BYTES: usize = 2;

/// Returns the value of an internal contender that publishes `published`.
pub(crate) fn contender_value(permits: u32, published: &[u8]) -> Vec<u8> {
    [&u16::try_from(permits).unwrap_or(u16::MAX).to_be_bytes()[..], published].concat()
}

/// Splits the value of an internal contender into its number of permits and what it publishes.
pub(crate) fn split_contender_value(value: &[u8]) -> (u32, &[u8]) {
    match value.split_first_chunk::<PERMITS_BYTES>() {
        Some((permits, published)) => (u16::from_be_bytes(*permits).into(), published),
        None => (0, value),
    }
}

/// Returns the prefix of the queue whose range begins at `start`.
pub(super) fn queue_starting_at(start: &[u8]) -> Option<&[u8]> {
    start.strip_suffix(FIRST_DIGITS).filter(|queue| queue.ends_with(b"/") && !is_internal(queue))
}

/// Returns the prefix of the queue in which `key` can be a listed key. A contender is pushed by step 0.
fn queue_of(key: &[u8]) -> Option<&[u8]> {
    let digits_at = key.strip_suffix(b"000").and(key.len().checked_sub(PUSHED_KEY_SUFFIX_DIGITS))?;
    queue_starting_at(&key[..digits_at + FIRST_DIGITS.len()])
}

/// Returns the version that a pushed `key` has in its digits.
fn pushed_version(key: &[u8]) -> Option<u64> {
    let digits = key.last_chunk::<PUSHED_KEY_SUFFIX_DIGITS>()?.get(..16)?;
    u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}

impl Keys {
    /// Returns the prefix of the queue, if this range is a whole queue.
    fn whole_queue(&self) -> Option<&[u8]> {
        if let Self::Prefix(start) = self { queue_starting_at(start) } else { None }
    }

    /// Returns whether this range ends with a listed key, and `queue_of_start` finds the same queue at its start.
    fn ends_at_contender(&self, queue_of_start: fn(&[u8]) -> Option<&[u8]>) -> bool {
        let Self::Range { start, end: Some(end) } = self else { return false };
        let queue = end.strip_suffix(&[0]).and_then(queue_of);
        queue.is_some() && queue == queue_of_start(start)
    }

    /// Returns the key under which a watch of this range reports a change of `key`, or `None` if it reports none.
    #[inline]
    pub(crate) fn key_as_watched<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        if self.reaches(key) {
            return Some(key);
        }

        let listed = InternalSpace::Locks.name_in(key).filter(|listed| self.contains(listed))?;
        self.watches_contenders().then_some(listed)
    }

    /// Returns whether a watch of this range reports the contenders for a lock.
    pub(crate) fn watches_contenders(&self) -> bool {
        self.whole_queue().is_some() || self.ends_at_contender(queue_of)
    }

    /// Turns a prefix that has the shape of a queue into a range of the same keys, in which the map shows no contenders.
    pub(crate) fn avoid_queue_shape(&mut self) {
        if self.whole_queue().is_some() {
            *self = Self::Range { start: Bytes::copy_from_slice(self.start_key()), end: self.end_key() };
        }
    }
}

impl Condition {
    /// Returns a queue's prefix and a number of permits, if this condition asks whether one of those permits is free.
    pub(super) fn wanted_permit(&self) -> Option<(&[u8], u32)> {
        let Self::Count { keys, pairs, since: u64::MAX } = self else { return None };
        let queue = keys.whole_queue().filter(|_| *pairs.start() == 0)?;
        Some((queue, pairs.end().saturating_add(1)))
    }
}

impl StateMachine {
    /// Answers a client's scan. Unlike [`StateMachine::scan`], this shows the whole queue of a lock.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn serve_scan(&self, scan: &Scan) -> ReadResult<Page> {
        if scan.keys.whole_queue().is_none() {
            return self.pairs.scan(scan);
        }
        self.pairs.queue_page(scan, Direction::Ascending, PairStore::scan)
    }

    /// Answers a client's descending scan.
    pub(super) fn serve_scan_back(&self, scan: &Scan) -> ReadResult<Page> {
        if !scan.keys.ends_at_contender(queue_starting_at) {
            return self.pairs.scan_back(scan);
        }
        self.pairs.queue_page(scan, Direction::Descending, PairStore::scan_back)
    }
}

impl PairStore {
    /// Returns the next page of a queue, with the contenders from both places.
    fn queue_page(
        &self,
        scan: &Scan,
        direction: Direction,
        read: fn(&Self, &Scan) -> ReadResult<Page>,
    ) -> ReadResult<Page> {
        let head = InternalSpace::Locks.key(b"");
        let mut internal_scan = scan.clone();
        internal_scan.prepend_prefix(&head);

        let mut internal = read(self, &internal_scan)?;
        for pair in &mut internal.pairs {
            pair.key = pair.key.slice(head.len()..);
            // A holder that has changed its value keeps the version of its push, which is its fencing token.
            pair.version = pushed_version(&pair.key).unwrap_or(pair.version);
            pair.value = pair.value.slice_ref(split_contender_value(&pair.value).1);
        }
        Ok(internal.merge(read(self, scan)?, direction, scan.limit))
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
        let Some((queue, permits)) = condition.wanted_permit() else { return Ok(None) };
        let is_internal_join = InternalSpace::Locks.name_in(prefix) == Some(queue);
        if !is_internal_join && prefix != queue {
            return Ok(None);
        }

        let start = [queue, FIRST_DIGITS].concat();
        let listed = self.scan_keys(&Scan { limit: permits, ..Scan::prefix(&start) })?;
        let internal =
            self.scan(&Scan { limit: permits, ..Scan::prefix(InternalSpace::Locks.key(&start)) })?;

        // A contender among the user's keys has not stored its number of permits.
        let may_differ = internal.more
            || internal.pairs.iter().any(|pair| split_contender_value(&pair.value).0 != permits)
            || (is_internal_join && !listed.pairs.is_empty());
        let contenders = (listed.pairs.len() + internal.pairs.len()) as u64;
        Ok((may_differ || contenders >= u64::from(permits)).then_some(contenders))
    }
}
