//! The latest changes of the map, for those who follow it. It is no part of the replicated state: each member
//! has as much of it as it has applied by itself, and has room for.
//!
//! Changes are copied one behind the other into blocks, so that a write costs no allocation here.

use std::collections::VecDeque;
use std::iter;

use bytes::{Buf, BufMut};

/// Bytes of a block; a longer change has a block of its own. A reader looks through one to find its place.
const BLOCK_BYTES: usize = 16 << 10;
/// Index (8), kind (1), bytes of the key (4) and of the value (4).
const HEAD_BYTES: usize = 17;

/// What an entry has done to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect<'a> {
    /// The key has this value from now on.
    Stored(&'a [u8]),
    /// Somebody removed the key.
    Removed,
    /// The key's life was over.
    Expired,
}

/// Whoever is told of each key that an entry changes.
pub trait Observer: FnMut(&[u8], Effect<'_>) {}

impl<F: FnMut(&[u8], Effect<'_>)> Observer for F {}

/// See the module's description.
#[derive(Debug)]
pub struct History {
    blocks: VecDeque<Block>,
    /// Every change behind this index is here.
    since: u64,
    bytes: usize,
    /// Beyond it the oldest changes go.
    bytes_max: usize,
}

#[derive(Debug)]
struct Block {
    /// The index of its last change.
    last: u64,
    records: Vec<u8>,
}

impl History {
    /// Takes `bytes_max` of memory at most, and begins with the log.
    pub fn new(bytes_max: usize) -> Self {
        Self { blocks: VecDeque::new(), since: 0, bytes: 0, bytes_max }
    }

    /// The map comes from a snapshot of `index`: nothing is known of the way there.
    pub fn begin_at(&mut self, index: u64) {
        *self = Self { since: index, ..Self::new(self.bytes_max) };
    }

    /// Another bound, from the next change on.
    pub fn allow(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
    }

    /// Every change behind this index is here.
    pub fn since(&self) -> u64 {
        self.since
    }

    /// Notes what the entry at `index` has done to `key`. Indexes never fall.
    pub fn note(&mut self, index: u64, key: &[u8], effect: Effect<'_>) {
        let (kind, value) = match effect {
            Effect::Stored(value) => (0, value),
            Effect::Removed => (1, &[][..]),
            Effect::Expired => (2, &[][..]),
        };
        let length = HEAD_BYTES + key.len() + value.len();
        if length > self.bytes_max {
            return self.begin_at(index);
        }
        if self.blocks.back().is_none_or(|block| block.records.len() + length > block.records.capacity()) {
            self.add_block(BLOCK_BYTES.min(self.bytes_max / 4).max(length));
        }
        let Some(Block { last, records }) = self.blocks.back_mut() else { return };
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
        while self.bytes + capacity > self.bytes_max
            && let Some(oldest) = self.blocks.pop_front()
        {
            self.bytes -= oldest.records.capacity();
            self.since = oldest.last;
        }
        let records = Vec::with_capacity(capacity);
        self.bytes += records.capacity();
        self.blocks.push_back(Block { last: self.since, records });
    }

    /// The changes behind `index` that are here, in order, each with the index of its entry.
    pub(in crate::kv) fn after(&self, index: u64) -> impl Iterator<Item = (u64, &[u8], Effect<'_>)> {
        let first = self.blocks.partition_point(|block| block.last <= index);
        self.blocks.range(first..).flat_map(Block::changes).skip_while(move |(at, ..)| *at <= index)
    }
}

impl Block {
    fn changes(&self) -> impl Iterator<Item = (u64, &[u8], Effect<'_>)> {
        let mut rest = &self.records[..];
        iter::from_fn(move || {
            let (mut head, body) = rest.split_at_checked(HEAD_BYTES)?;
            let (index, kind) = (head.get_u64_le(), head.get_u8());
            let (key, body) = body.split_at_checked(head.get_u32_le() as usize)?;
            let (value, body) = body.split_at_checked(head.get_u32_le() as usize)?;
            rest = body;
            let effect = match kind {
                0 => Effect::Stored(value),
                1 => Effect::Removed,
                _ => Effect::Expired,
            };
            Some((index, key, effect))
        })
    }
}
