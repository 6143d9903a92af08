//! The keys that divide a branch's children, laid out so that a search compares numbers and follows no pointer.
//!
//! A separator is the prefix that all of them share, then a head of up to seven bytes, then a tail, which is usually empty.

use super::key::CompactKey;

/// Children of a branch, at most.
pub(super) const BRANCH_CHILDREN_MAX: usize = 64;
/// Bytes of a key in its head. The eighth byte of the number is their count.
const KEY_BYTES_PER_SEPARATOR_HEAD: usize = 7;
/// Heads in a cache line.
const SEPARATOR_HEADS_PER_CACHE_LINE: usize = 8;
/// The head of an unused slot, above that of any key.
const UNUSED_SEPARATOR_HEAD: u64 = u64::MAX;

/// Keys in ascending order: fewer than [`BRANCH_CHILDREN_MAX`], except in a branch that is about to be split.
#[derive(Clone, Debug)]
pub(super) struct SeparatorKeys {
    prefix: CompactKey,
    length: usize,
    /// [`UNUSED_SEPARATOR_HEAD`] from `length` on. The last slot is the spare for a page that splits in three.
    heads: [u64; BRANCH_CHILDREN_MAX + 1],
    /// One for each separator, or none while all tails are empty.
    tails: Vec<CompactKey>,
}

/// The head and the tail of what follows the prefix. These pairs compare as their keys do.
#[inline]
fn split_key(rest: &[u8]) -> (u64, &[u8]) {
    match rest.first_chunk() {
        Some(bytes) => (
            u64::from_be_bytes(*bytes) & !0xFF | KEY_BYTES_PER_SEPARATOR_HEAD as u64,
            &rest[KEY_BYTES_PER_SEPARATOR_HEAD..],
        ),
        None => {
            let bytes = rest.iter().enumerate().map(|(at, byte)| u64::from(*byte) << (56 - 8 * at));
            (bytes.fold(rest.len() as u64, |head, byte| head | byte), &[])
        }
    }
}

fn common_prefix_length(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one == other).count()
}

/// The shortest key that is above `below` and at most `from`.
pub(super) fn shortest_separator_between(below: &[u8], from: &[u8]) -> CompactKey {
    CompactKey::copy(from.get(..=common_prefix_length(below, from)).unwrap_or(from))
}

impl SeparatorKeys {
    /// The bytes of its allocations, without those of long keys.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&self.tails[..])
    }

    pub(super) fn from_keys(keys: &[CompactKey]) -> Self {
        let ends = keys.first().zip(keys.last());
        let prefix = ends.map(|(first, last)| CompactKey::copy(&first[..common_prefix_length(first, last)]));
        let prefix = prefix.unwrap_or_default();
        let heads = [UNUSED_SEPARATOR_HEAD; BRANCH_CHILDREN_MAX + 1];
        let mut separators = Self { prefix, length: 0, heads, tails: Vec::new() };
        for (at, key) in keys.iter().enumerate() {
            separators.insert(at, key);
        }
        separators
    }

    pub(super) fn keys(&self) -> Vec<CompactKey> {
        (0..self.length).map(|at| self.key(at)).collect()
    }

    pub(super) fn key(&self, at: usize) -> CompactKey {
        let [head @ .., length] = self.heads[at].to_be_bytes();
        let tail = self.tails.get(at).map_or(&[][..], |tail| tail);
        CompactKey::copy(&[&self.prefix, &head[..usize::from(length)], tail].concat())
    }

    /// How many separators are at most `key`: the index of the child that would hold it.
    #[inline]
    pub(super) fn child_index(&self, key: &[u8]) -> usize {
        let Some(rest) = key.strip_prefix(&self.prefix[..]) else {
            return if *key < self.prefix[..] { 0 } else { self.length };
        };
        let (head, tail) = split_key(rest);
        // One head of each cache line, then one line. A binary search would wait for each line in turn.
        let line = SEPARATOR_HEADS_PER_CACHE_LINE
            * (1..BRANCH_CHILDREN_MAX / SEPARATOR_HEADS_PER_CACHE_LINE)
                .filter(|line| self.heads[line * SEPARATOR_HEADS_PER_CACHE_LINE] <= head)
                .count();
        let end = line
            + self.heads[line..line + SEPARATOR_HEADS_PER_CACHE_LINE]
                .iter()
                .filter(|other| **other <= head)
                .count();
        if self.tails.is_empty() || self.heads[..end].last() != Some(&head) {
            return end;
        }
        let start = self.heads[..end].partition_point(|other| *other < head);
        start + self.tails[start..end].partition_point(|other| other[..] <= *tail)
    }

    /// Reads each cache line that a search needs. The result means nothing.
    pub(super) fn prefetch(&self) -> usize {
        let heads = self.heads.iter().step_by(SEPARATOR_HEADS_PER_CACHE_LINE).fold(0, |sum, head| sum ^ head);
        heads as usize ^ self.prefix.len() ^ self.tails.len()
    }

    pub(super) fn insert(&mut self, at: usize, key: &CompactKey) {
        let Some(rest) = key.strip_prefix(&self.prefix[..]) else {
            let mut keys = self.keys();
            keys.insert(at, key.clone());
            *self = Self::from_keys(&keys);
            return;
        };
        let (head, tail) = split_key(rest);
        self.heads.copy_within(at..self.length, at + 1);
        self.heads[at] = head;
        if !tail.is_empty() || !self.tails.is_empty() {
            self.tails.reserve_exact(self.length + 1 - self.tails.len());
            self.tails.resize(self.length, CompactKey::default());
            self.tails.insert(at, CompactKey::copy(tail));
        }
        self.length += 1;
    }

    pub(super) fn remove(&mut self, at: usize) {
        self.heads.copy_within(at + 1..self.length, at);
        self.length -= 1;
        self.heads[self.length] = UNUSED_SEPARATOR_HEAD;
        if !self.tails.is_empty() {
            self.tails.remove(at);
            self.tails.shrink_to_fit();
        }
    }
}
