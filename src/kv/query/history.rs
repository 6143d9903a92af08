//! The map's recent changes, from which watches are served.
//!
//! A *watch* asks what has changed in a range of keys since some log index. The map itself holds only current values,
//! so the node records each change in a [`ChangeHistory`] as it applies entries. The history is not replicated state:
//! each member holds the changes that it applied itself, and evicts the oldest at a memory limit.
//!
//! Changes are appended to blocks, so that recording one needs no allocation. Blocks are evicted whole, and their
//! memory is reused. A change is encoded as follows, with little-endian numbers:
//!
//! ```text
//! log index (8) | kind of effect (1) | key length (4) | value length (4) | key | value
//! ```

use std::collections::VecDeque;
use std::iter;

use bytes::{Buf, BufMut};

use super::changed_keys::ChangedKeys;
use super::scan::Keys;

/// The size of a block in bytes. A longer change gets a block of its own. A reader scans up to one block to find its
/// starting index.
const HISTORY_BLOCK_BYTES: usize = 16 << 10;
/// The length in bytes of the fields before a change's key.
const HISTORY_RECORD_HEADER_BYTES: usize = 17;
/// Under a small memory limit, a block takes one part in this many of the limit. Evicting a block then leaves most
/// of the history.
const HISTORY_BLOCKS_MIN: usize = 4;

// The encoded kinds of `KeyEffect`.
const STORED_KIND: u8 = 0;
const REMOVED_KIND: u8 = 1;
const EXPIRED_KIND: u8 = 2;

/// What an entry has done to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyEffect<'a> {
    /// The key has this value from now on.
    Stored(&'a [u8]),
    /// A request removed the key.
    Removed,
    /// The key's TTL expired.
    Expired,
}

/// A callback for each key that an entry changes.
pub trait KeyChangeObserver: FnMut(&[u8], KeyEffect<'_>) {}

impl<F: FnMut(&[u8], KeyEffect<'_>)> KeyChangeObserver for F {}

/// A bounded buffer of the map's most recent changes.
#[derive(Debug)]
pub struct ChangeHistory {
    /// The encoded changes, oldest first.
    blocks: VecDeque<ChangeHistoryBlock>,
    /// The history holds every change after this index.
    since: u64,
    /// The keys that an earlier run has changed up to `since`, if known.
    earlier: Option<Box<ChangedKeys>>,
    /// The total capacity of the blocks in bytes.
    bytes: usize,
    /// Above this size the oldest changes are evicted.
    bytes_max: usize,
}

/// Consecutive changes in one allocation, which never grows.
#[derive(Debug)]
struct ChangeHistoryBlock {
    /// The log index of the block's last change.
    last: u64,
    /// The encoded changes.
    records: Vec<u8>,
}

impl ChangeHistory {
    /// Creates an empty history at the start of the log, which uses at most `bytes_max` of memory.
    pub fn new(bytes_max: usize) -> Self {
        Self { blocks: VecDeque::new(), since: 0, earlier: None, bytes: 0, bytes_max }
    }

    /// Forgets all changes up to and including `index`, for example after the map was loaded from a snapshot at that
    /// index.
    pub fn reset_at(&mut self, index: u64) {
        *self = Self { since: index, ..Self::new(self.bytes_max) };
    }

    /// Sets the memory limit in bytes. It takes effect when the next block is added.
    pub fn set_bytes_max(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
    }

    /// Returns the index after which the history holds every change.
    pub fn complete_after(&self) -> u64 {
        self.since
    }

    /// Returns the lowest index from `after` on after which the history holds every change of `keys`.
    pub(crate) fn complete_for(&self, keys: &Keys, after: u64) -> u64 {
        match &self.earlier {
            Some(earlier) if after < self.since && earlier.are_unchanged(keys, after) => after,
            Some(_) | None => after.max(self.since),
        }
    }

    /// Adds the summary that ends at the snapshot from which this history begins.
    pub(crate) fn set_earlier(&mut self, earlier: ChangedKeys) {
        self.earlier = Some(Box::new(earlier));
    }

    /// Summarises the known changes up to the snapshot at `index`, which has this `digest`.
    pub(crate) fn summarise(&self, index: u64, digest: [u8; 32]) -> ChangedKeys {
        let changes = self.changes_after(self.since).take_while(|(at, ..)| *at <= index);
        let changes = Vec::from_iter(changes.map(|(at, key, _)| (at, key)));
        let nothing = ChangedKeys { since: self.since, ..ChangedKeys::default() };
        ChangedKeys::extended(self.earlier.as_deref().unwrap_or(&nothing), &changes, digest)
    }

    /// Records what the entry at `index` did to `key`. The index must not be lower than in any earlier call.
    pub fn record_change(&mut self, index: u64, key: &[u8], effect: KeyEffect<'_>) {
        let (kind, value) = match effect {
            KeyEffect::Stored(value) => (STORED_KIND, value),
            KeyEffect::Removed => (REMOVED_KIND, &[][..]),
            KeyEffect::Expired => (EXPIRED_KIND, &[][..]),
        };

        // A change that can never fit leaves a gap, so the history is complete only after it.
        let length = HISTORY_RECORD_HEADER_BYTES + key.len() + value.len();
        if length > self.bytes_max {
            self.reset_at(index);
            return;
        }

        let fits =
            self.blocks.back().is_some_and(|block| block.records.len() + length <= block.records.capacity());
        if !fits {
            let usual_capacity = HISTORY_BLOCK_BYTES.min(self.bytes_max / HISTORY_BLOCKS_MIN);
            self.add_block(usual_capacity.max(length));
        }

        let Some(ChangeHistoryBlock { last, records }) = self.blocks.back_mut() else { return };
        *last = index;
        records.put_u64_le(index);
        records.put_u8(kind);
        // The map's limits are far below 4 GiB.
        records.put_u32_le(key.len() as u32);
        records.put_u32_le(value.len() as u32);
        records.put_slice(key);
        records.put_slice(value);
    }

    /// Appends an empty block of `capacity` bytes, evicting as many old blocks as the memory limit requires.
    fn add_block(&mut self, capacity: usize) {
        let mut spare = None;
        while self.bytes + capacity > self.bytes_max
            && let Some(oldest) = self.blocks.pop_front()
        {
            self.bytes -= oldest.records.capacity();
            self.since = oldest.last;
            self.earlier = None;
            spare = Some(oldest.records).filter(|records| records.capacity() == capacity);
        }

        // Reuse the last evicted block if it has the right size.
        let mut records = spare.unwrap_or_else(|| Vec::with_capacity(capacity));
        records.clear();
        self.bytes += records.capacity();
        self.blocks.push_back(ChangeHistoryBlock { last: self.since, records });
    }

    /// Returns the retained changes after `index`, in order, each as its log index, key and effect.
    pub(crate) fn changes_after(&self, index: u64) -> impl Iterator<Item = (u64, &[u8], KeyEffect<'_>)> {
        let first = self.blocks.partition_point(|block| block.last <= index);
        self.blocks
            .range(first..)
            .flat_map(ChangeHistoryBlock::changes)
            .skip_while(move |(at, ..)| *at <= index)
    }
}

impl ChangeHistoryBlock {
    /// Decodes the block's changes, each as its log index, key and effect.
    fn changes(&self) -> impl Iterator<Item = (u64, &[u8], KeyEffect<'_>)> {
        let mut rest = &self.records[..];
        iter::from_fn(move || {
            let (mut head, body) = rest.split_at_checked(HISTORY_RECORD_HEADER_BYTES)?;
            let index = head.get_u64_le();
            let kind = head.get_u8();
            let (key, body) = body.split_at_checked(head.get_u32_le() as usize)?;
            let (value, body) = body.split_at_checked(head.get_u32_le() as usize)?;
            rest = body;

            let effect = match kind {
                STORED_KIND => KeyEffect::Stored(value),
                REMOVED_KIND => KeyEffect::Removed,
                _ => KeyEffect::Expired,
            };
            Some((index, key, effect))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_of_an_earlier_run_counts_only_until_the_history_loses_a_change() {
        for length in [100, 2_000] {
            let mut history = ChangeHistory::new(1_000);
            history.reset_at(10);
            history.set_earlier(ChangedKeys::default());
            assert_eq!(history.complete_for(&Keys::all(), 5), 5);

            for index in 11..30 {
                history.record_change(index, b"key", KeyEffect::Stored(&vec![7; length]));
            }
            assert!(history.complete_for(&Keys::all(), 5) > 10);
        }
    }

    #[test]
    fn a_recycled_block_of_the_change_history_holds_only_new_changes() {
        let mut history = ChangeHistory::new(1_000);
        for index in 1..500 {
            history.record_change(
                index,
                b"key",
                KeyEffect::Stored(&vec![7; if index % 50 == 0 { 400 } else { 30 }]),
            );
            assert!(history.changes_after(0).map(|(at, ..)| at).eq(history.complete_after() + 1..=index));
            assert!(history.blocks.iter().map(|block| block.records.capacity()).sum::<usize>() <= 1_000);
        }
    }
}
