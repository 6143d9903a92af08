//! The reads of ranges within an [`Attempt`], which is one run of a transaction's closure.
//!
//! The attempt may commit only if what it has read, its *read set*, is unchanged. Each page that it reads therefore
//! becomes a condition of the commit: the page's range still has the same number of pairs, and none has changed since
//! the read. This detects inserts, updates and deletes.
//!
//! A condition covers only the part of the range that its page covers. For example, if `jobs/` has the keys `jobs/1` to
//! `jobs/9`, then `first` with a count of 2 depends on the range from `jobs/` through `jobs/2`. A new `jobs/99` is no
//! conflict.
//!
//! The caller sees each page with the attempt's own buffered writes applied. If the attempt has deleted `jobs/1`, the
//! page above has only `jobs/2` left for the caller: `jobs/1` is *hidden*. `first` then reads a further page, from
//! after `jobs/2`.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Attempt;
use crate::clerk::error::{Error, Result};
use crate::clerk::unexpected_response;
use crate::kv::{
    Condition, Keys, PAIRS_COUNTED_OR_CLEARED_MAX, PAIRS_COUNTED_PER_TRANSACTION_MAX, Page, Pair,
    PrefixableKeys, Scan, SelectResult, SelectTarget, Versioned,
};

/// The key order in which a range is read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Ascending,
    Descending,
}

impl Attempt {
    /// Returns all pairs of a range in ascending key order. The range may hold at most 1,024 pairs and 1 MiB.
    ///
    /// # Errors
    /// As [`get`](Self::get). [`Error::TooLarge`]: the range holds more than that.
    pub async fn range(&self, mut keys: Keys) -> Result<Vec<Pair>> {
        keys.prepend_prefix(&self.prefix);
        let _one_read_at_a_time = self.reads.lock().await;

        let scan = Scan { keys: keys.clone(), after: None, limit: PAIRS_COUNTED_OR_CLEARED_MAX };
        let (index, page) = self.read_page(SelectTarget::Page(scan)).await?;
        if page.more {
            return Err(Error::TooLarge(format!(
                "more than {PAIRS_COUNTED_OR_CLEARED_MAX} pairs, or 1 MiB of them, cannot be read in a transaction at once: read the \
                 ends of a long range with `first` or `last`"
            )));
        }

        self.add_to_read_set(keys, index, page.pairs)
    }

    /// Returns the first `count` pairs of a range of any length, in ascending key order.
    ///
    /// A change beyond the last of these pairs is no conflict, so the consumers of a queue do not conflict with its
    /// producers. All ranges of an attempt may read 4,096 pairs together.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> raftmap::Result<()> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::Node::open(dir.path()).await?;
    /// map.load((0..5_000).map(|number| (format!("jobs/{number:04}"), "new"))).await?;
    /// let taken = map.transact(async |t| {
    ///     let head = t.first(raftmap::Keys::prefix("jobs/"), 1).await?.pop();
    ///     for job in &head {
    ///         t.delete(&job.key);
    ///     }
    ///     Ok::<_, raftmap::Error>(head)
    /// });
    /// assert!(taken.await?.is_some_and(|job| job.key == "jobs/0000"));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`get`](Self::get). [`Error::TooLarge`]: the attempt has read too many pairs.
    #[doc(alias("head", "peek", "pop"))]
    pub async fn first(&self, keys: Keys, count: usize) -> Result<Vec<Pair>> {
        self.read_from_end(keys, count, Direction::Ascending).await
    }

    /// As [`first`](Self::first), from the other end: the highest key comes first.
    ///
    /// # Errors
    /// As [`first`](Self::first).
    #[doc(alias("tail", "newest"))]
    pub async fn last(&self, keys: Keys, count: usize) -> Result<Vec<Pair>> {
        self.read_from_end(keys, count, Direction::Descending).await
    }

    /// Reads the first `count` pairs of `keys` in `direction`, in as many pages as that takes.
    async fn read_from_end(&self, mut keys: Keys, count: usize, direction: Direction) -> Result<Vec<Pair>> {
        keys.prepend_prefix(&self.prefix);
        let _one_read_at_a_time = self.reads.lock().await;

        let mut pairs = Vec::new();
        // The part of the range that no page has covered yet.
        let mut unread = Some(keys);
        // The number of stored pairs that the attempt's own deletes have hidden. Each makes later pages longer by one.
        let mut hidden = 0;
        while let Some(keys) = unread
            && pairs.len() < count
        {
            if pairs.len() + hidden >= PAIRS_COUNTED_PER_TRANSACTION_MAX as usize {
                return Err(Error::TooLarge(format!(
                    "an attempt cannot read more than {PAIRS_COUNTED_PER_TRANSACTION_MAX} pairs of ranges: ask `first` or `last` for \
                     fewer"
                )));
            }

            // Ask for the pairs that are still missing, and allow for more hidden ones.
            let limit =
                (count - pairs.len()).saturating_add(hidden).min(PAIRS_COUNTED_OR_CLEARED_MAX as usize);
            let scan = Scan { keys: keys.clone(), after: None, limit: limit as u32 };
            let wanted = match direction {
                Direction::Ascending => SelectTarget::Page(scan),
                Direction::Descending => SelectTarget::PageBack(scan),
            };
            let (index, page) = self.read_page(wanted).await?;

            // If the range may continue beyond the page, the condition covers only the keys up to the page's last one.
            let is_cut_short = page.more || page.pairs.len() == limit;
            let (covered, rest) = match page.pairs.last() {
                Some(last) if is_cut_short => split_behind(&keys, &last.key, direction),
                Some(_) | None => (keys, None),
            };
            unread = rest;

            // Record the page as a condition, and add what the caller sees of it to the result.
            let stored = page.pairs.len();
            let mut seen = self.add_to_read_set(covered, index, page.pairs)?;
            hidden += stored.saturating_sub(seen.len());
            if direction == Direction::Descending {
                seen.reverse();
            }
            pairs.append(&mut seen);
        }

        pairs.truncate(count);
        Ok(pairs)
    }

    /// Reads a page if all earlier reads are still current. Returns the log index of the state that was read, and the
    /// page.
    async fn read_page(&self, wanted: SelectTarget) -> Result<(u64, Page)> {
        match self.select_if_reads_current(wanted).await? {
            (index, SelectResult::Page(page)) => Ok((index, page)),
            (_, other) => Err(unexpected_response(&other)),
        }
    }

    /// Records that the pairs `stored` were all pairs of the range `keys` at the log index `index`. Returns the pairs
    /// of that range after the attempt's own writes, in ascending order and without the prefix.
    fn add_to_read_set(&self, keys: Keys, index: u64, stored: Vec<Pair>) -> Result<Vec<Pair>> {
        let count = u32::try_from(stored.len()).unwrap_or(u32::MAX);
        let mut state = self.lock_state();

        // Replace an earlier condition on the same range, which this read has just checked. A loop that takes one item
        // of a queue at a time would otherwise pile up such conditions.
        state
            .range_conditions
            .retain(|it| !matches!(it, Condition::Count { keys: read, .. } if *read == keys));
        // The condition is met while the range has exactly `count` pairs, and none has a version above `index`.
        state.range_conditions.push(Condition::Count {
            keys: keys.clone(),
            pairs: count..=count,
            since: index,
        });

        // Include the keys that this attempt has written and that are not stored. For a key in both lists, collecting
        // into a map keeps the later entry, which has the stored value.
        let own = state.written.keys().filter(|key| keys.contains(key)).map(|key| (key.clone(), None));
        let stored =
            stored.into_iter().map(|Pair { key, value, version }| (key, Some(Versioned { value, version })));

        let mut pairs = Vec::new();
        for (key, stored) in own.chain(stored).collect::<BTreeMap<_, _>>() {
            if let Some(Versioned { value, version }) = state.written.value_after_writes(&key, stored)? {
                pairs.push(Pair { key: key.slice(self.prefix.len().min(key.len())..), value, version });
            }
        }
        Ok(pairs)
    }
}

/// Splits `keys` in two. Returns the part up to and including `last` when read in `direction`, and then the rest.
fn split_behind(keys: &Keys, last: &Bytes, direction: Direction) -> (Keys, Option<Keys>) {
    // The cut is the first key of the upper part. Appending a zero byte gives the next possible key.
    let cut: Bytes = match direction {
        Direction::Ascending => [&last[..], &[0]].concat().into(),
        Direction::Descending => last.clone(),
    };
    let lower = Keys::Range { start: Bytes::copy_from_slice(keys.start_key()), end: Some(cut.clone()) };
    let upper = Keys::Range { start: cut, end: keys.end_key() };

    match direction {
        Direction::Ascending => (lower, Some(upper)),
        Direction::Descending => (upper, Some(lower)),
    }
}
