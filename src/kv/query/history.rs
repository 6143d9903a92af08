//! The map's recent changes, which serve watches. The history is not replicated state: each member holds the changes that it
//! applied itself, up to a memory limit.
//!
//! Changes are appended to blocks, so that a write needs no allocation of its own here. An evicted block is used again.

use std::collections::VecDeque;
use std::iter;

use bytes::{Buf, BufMut};

/// The block size; a longer change gets its own block. A reader scans one block to find its starting index.
const HISTORY_BLOCK_BYTES: usize = 16 << 10;
/// Index (8), kind (1), bytes of the key (4) and of the value (4).
const HISTORY_RECORD_HEADER_BYTES: usize = 17;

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
    blocks: VecDeque<ChangeHistoryBlock>,
    /// The history holds every change after this index.
    since: u64,
    bytes: usize,
    /// Above this size the oldest changes are evicted.
    bytes_max: usize,
}

#[derive(Debug)]
struct ChangeHistoryBlock {
    /// The index of its last change.
    last: u64,
    records: Vec<u8>,
}

impl ChangeHistory {
    /// An empty history at the start of the log that uses at most `bytes_max` of memory.
    pub fn new(bytes_max: usize) -> Self {
        Self { blocks: VecDeque::new(), since: 0, bytes: 0, bytes_max }
    }

    /// Resets the history after the map was loaded from a snapshot at `index`: earlier changes are unknown.
    pub fn reset_at(&mut self, index: u64) {
        *self = Self { since: index, ..Self::new(self.bytes_max) };
    }

    /// Sets the memory limit, effective from the next change.
    pub fn set_bytes_max(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
    }

    /// The history holds every change after this index.
    pub fn complete_after(&self) -> u64 {
        self.since
    }

    /// Records what the entry at `index` did to `key`. Indexes never decrease.
    pub fn record_change(&mut self, index: u64, key: &[u8], effect: KeyEffect<'_>) {
        let (kind, value) = match effect {
            KeyEffect::Stored(value) => (0, value),
            KeyEffect::Removed => (1, &[][..]),
            KeyEffect::Expired => (2, &[][..]),
        };
        let length = HISTORY_RECORD_HEADER_BYTES + key.len() + value.len();
        if length > self.bytes_max {
            return self.reset_at(index);
        }
        if self.blocks.back().is_none_or(|block| block.records.len() + length > block.records.capacity()) {
            self.add_block(HISTORY_BLOCK_BYTES.min(self.bytes_max / 4).max(length));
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

    fn add_block(&mut self, capacity: usize) {
        let mut spare = None;
        while self.bytes + capacity > self.bytes_max
            && let Some(oldest) = self.blocks.pop_front()
        {
            self.bytes -= oldest.records.capacity();
            self.since = oldest.last;
            spare = Some(oldest.records).filter(|records| records.capacity() == capacity);
        }
        let mut records = spare.unwrap_or_else(|| Vec::with_capacity(capacity));
        records.clear();
        self.bytes += records.capacity();
        self.blocks.push_back(ChangeHistoryBlock { last: self.since, records });
    }

    /// The retained changes after `index`, in order, each with its log index.
    pub(crate) fn changes_after(&self, index: u64) -> impl Iterator<Item = (u64, &[u8], KeyEffect<'_>)> {
        let first = self.blocks.partition_point(|block| block.last <= index);
        self.blocks
            .range(first..)
            .flat_map(ChangeHistoryBlock::changes)
            .skip_while(move |(at, ..)| *at <= index)
    }
}

impl ChangeHistoryBlock {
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
                0 => KeyEffect::Stored(value),
                1 => KeyEffect::Removed,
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
