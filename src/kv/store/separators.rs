//! The separator keys of a branch in the map's B+tree, laid out for a fast search.
//!
//! A *separator* lies between two children of a branch, and a search finds its child by comparing its key with the
//! separators. Comparing byte strings would follow a pointer for each one. Each separator is therefore split in three:
//!
//! 1. The *prefix* that all separators of the branch share is stored once.
//! 2. The *head* is the next seven bytes, packed into a `u64` that compares as the bytes do.
//! 3. The *tail* is the rest. Separators are chosen as short as possible, so tails are usually empty.
//!
//! For example, the separators `user/alice` and `user/bartholomew` have the prefix `user/`, the heads `alice` and
//! `barthol`, and the tails "" and `omew`.
//!
//! A search compares the prefix once, and then only numbers in a flat array. It reads tails only if heads are equal.

use super::key::CompactKey;

/// The maximum number of children of a branch.
pub(super) const BRANCH_CHILDREN_MAX: usize = 64;
/// The number of key bytes in a head. They fill the `u64` from the top, padded with zeros. The lowest byte holds their
/// count, so that a key sorts before its extensions by zero bytes.
const KEY_BYTES_PER_SEPARATOR_HEAD: usize = 7;
/// The number of heads in a cache line of 64 bytes.
const SEPARATOR_HEADS_PER_CACHE_LINE: usize = 8;
/// The head of an unused slot. It is above the head of any key, so a search need not check the length.
const UNUSED_SEPARATOR_HEAD: u64 = u64::MAX;

/// The separators of one branch, in ascending order. There are fewer than [`BRANCH_CHILDREN_MAX`], except in a branch
/// that is about to be split.
#[derive(Clone, Debug)]
pub(super) struct SeparatorKeys {
    /// A prefix that all separators share.
    prefix: CompactKey,
    /// The number of separators.
    length: usize,
    /// The head of each separator, and [`UNUSED_SEPARATOR_HEAD`] from `length` on. There are two more slots than a full
    /// branch needs, because a leaf can split in three before the branch itself is split.
    heads: [u64; BRANCH_CHILDREN_MAX + 1],
    /// The tail of each separator, or an empty vector while all tails are empty.
    tails: Vec<CompactKey>,
}

/// Splits the part of a key after the prefix into its head and its tail. The results compare as their keys do.
#[inline]
fn split_key(rest: &[u8]) -> (u64, &[u8]) {
    match rest.first_chunk() {
        // Eight bytes or more: load eight, and replace the last with the count.
        Some(bytes) => {
            let head = (u64::from_be_bytes(*bytes) & !0xFF) | KEY_BYTES_PER_SEPARATOR_HEAD as u64;
            (head, &rest[KEY_BYTES_PER_SEPARATOR_HEAD..])
        }
        // Up to seven bytes: shift each into its place, above the count.
        None => {
            let bytes = rest
                .iter()
                .enumerate()
                .map(|(at, byte)| u64::from(*byte) << (8 * (KEY_BYTES_PER_SEPARATOR_HEAD - at)));
            (bytes.fold(rest.len() as u64, |head, byte| head | byte), &[])
        }
    }
}

fn common_prefix_length(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one == other).count()
}

/// Returns the shortest key that is above `below` and at most `from`. It is a prefix of `from`.
pub(super) fn shortest_separator_between(below: &[u8], from: &[u8]) -> CompactKey {
    CompactKey::copy(from.get(..=common_prefix_length(below, from)).unwrap_or(from))
}

impl SeparatorKeys {
    /// Returns the bytes allocated for the tails, without the separate allocations of long tails.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&self.tails[..])
    }

    /// Creates the separators from `keys`, which must be in ascending order.
    pub(super) fn from_keys(keys: &[CompactKey]) -> Self {
        // The keys are sorted, so all share the prefix that the first and the last have in common.
        let prefix = match (keys.first(), keys.last()) {
            (Some(first), Some(last)) => CompactKey::copy(&first[..common_prefix_length(first, last)]),
            _ => CompactKey::default(),
        };

        let heads = [UNUSED_SEPARATOR_HEAD; BRANCH_CHILDREN_MAX + 1];
        let mut separators = Self { prefix, length: 0, heads, tails: Vec::new() };
        for (at, key) in keys.iter().enumerate() {
            separators.insert(at, key);
        }
        separators
    }

    /// Reassembles all separators, in order.
    pub(super) fn keys(&self) -> Vec<CompactKey> {
        (0..self.length).map(|at| self.key(at)).collect()
    }

    /// Reassembles the separator at index `at`.
    pub(super) fn key(&self, at: usize) -> CompactKey {
        let [head @ .., length] = self.heads[at].to_be_bytes();
        let tail = self.tails.get(at).map_or(&[][..], |tail| tail);
        CompactKey::copy(&[&self.prefix, &head[..usize::from(length)], tail].concat())
    }

    /// Returns the index of the child that would hold `key`, which is the number of separators that are at most `key`.
    #[inline]
    pub(super) fn child_index(&self, key: &[u8]) -> usize {
        // A key without the prefix is below or above all separators.
        let Some(rest) = key.strip_prefix(&self.prefix[..]) else {
            return if *key < self.prefix[..] { 0 } else { self.length };
        };
        let (head, tail) = split_key(rest);

        // Count the heads that are at most `head`: first whole cache lines, by one head of each, and then within one
        // line. These reads overlap, whereas a binary search would wait for each cache line in turn.
        let lines_below = (1..BRANCH_CHILDREN_MAX / SEPARATOR_HEADS_PER_CACHE_LINE)
            .filter(|line| self.heads[line * SEPARATOR_HEADS_PER_CACHE_LINE] <= head)
            .count();
        let line_start = lines_below * SEPARATOR_HEADS_PER_CACHE_LINE;
        let line = &self.heads[line_start..line_start + SEPARATOR_HEADS_PER_CACHE_LINE];
        let end = line_start + line.iter().filter(|other| **other <= head).count();

        // That is the answer, unless the key's head equals some separators' heads and their tails must decide.
        if self.tails.is_empty() || self.heads[..end].last() != Some(&head) {
            return end;
        }
        let start = self.heads[..end].partition_point(|other| *other < head);
        start + self.tails[start..end].partition_point(|other| other[..] <= *tail)
    }

    /// Loads each cache line that a search needs into the processor's cache. The result is meaningless, and serves only
    /// to keep the reads from being optimized away.
    pub(super) fn prefetch(&self) -> usize {
        let heads = self.heads.iter().step_by(SEPARATOR_HEADS_PER_CACHE_LINE).fold(0, |sum, head| sum ^ head);
        heads as usize ^ self.prefix.len() ^ self.tails.len()
    }

    /// Inserts `key` as the separator at index `at`.
    pub(super) fn insert(&mut self, at: usize, key: &CompactKey) {
        // A key without the prefix needs a shorter prefix, which changes all heads.
        let Some(rest) = key.strip_prefix(&self.prefix[..]) else {
            let mut keys = self.keys();
            keys.insert(at, key.clone());
            *self = Self::from_keys(&keys);
            return;
        };

        let (head, tail) = split_key(rest);
        self.heads.copy_within(at..self.length, at + 1);
        self.heads[at] = head;

        // The first tail that is not empty makes all separators store their tails.
        if !tail.is_empty() || !self.tails.is_empty() {
            self.tails.reserve_exact(self.length + 1 - self.tails.len());
            self.tails.resize(self.length, CompactKey::default());
            self.tails.insert(at, CompactKey::copy(tail));
        }

        self.length += 1;
    }

    /// Removes the separator at index `at`.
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
