//! Remembers ranges of a table whose records have all been removed, so that scans can skip them.
//!
//! A removal only adds a tombstone to a newer table, and the removed record stays in its own table until a merge drops
//! it. If a map is used as a queue, every scan for the head would have to pass all the items that were ever taken. To
//! avoid that, scans and clears leave a *hint* about the removed range, and later scans jump over it.
//!
//! A hint never becomes false, because a superseded record stays superseded whatever is written later. Hints also
//! change no result, so they may be forgotten at any time. They live in memory, and each new table stores some hints
//! about older tables in its footer, for the first scan after a restart.
//!
//! A [table](crate::table) is named after the range of log indexes whose changes it holds (`after` to `through`). A
//! *tombstone* is its record of a removed key, and a *key space* is one of its separately sorted sets of keys. An
//! *index* is always a log index.
//!
//! A hint carries the log index of its latest removal. A reader of an older state of the map must not use it, because
//! that reader still sees some of the records. When a range grows, a few of its earlier hints are therefore kept:
//!
//! 1. A scan notes that the keys `a` to `f` were removed by index 10.
//! 2. A later scan notes that `a` to `k` were removed by index 20. This hint now describes the whole range.
//! 3. A reader at index 15 cannot use the second hint, but still finds the first.
//!
//! [`ScanSkipHints`] is the shared store. For each table and key space (a *subject*), it has [`HintedRange`]s that do
//! not overlap, each with the hint for the whole range and the earlier ones.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::block::{put_key, put_varint, take_key, take_varint};
use super::name::TableName;
use super::parts::KeySpace;

/// The memory limit for the hints of one directory. Beyond it, the least recently changed ranges are forgotten.
const HINT_MEMORY_BYTES_MAX: usize = 1 << 20;

/// The estimated memory that a hint needs besides its keys.
const HINT_OVERHEAD_BYTES: usize = 160;

/// The most bytes that an encoded hint needs besides its keys: three log indexes (10 each), the key space (1), and two
/// key lengths (3 each).
const STORED_HINT_OVERHEAD_BYTES: usize = 37;

/// The maximum number of earlier hints that are kept for one growing range. They serve readers of a state that is a few
/// log entries old.
const EARLIER_HINTS_MAX: usize = 3;

/// States that all records of a table from `first` to `last`, both included, were removed by log entries up to `index`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanSkipHint {
    /// The lowest key of the range.
    pub first: Bytes,
    /// The highest key of the range.
    pub last: Bytes,
    /// The log index of the latest removal.
    pub index: u64,
}

/// The table and the key space that a hint is about. The name suffices to identify the records, because tables of the
/// same name hold the same records.
pub(super) type HintSubject = (TableName, KeySpace);

/// A hint about an older table, as stored in the footer of a newer table.
#[derive(Clone, Debug)]
pub(super) struct StoredHint(HintSubject, ScanSkipHint);

/// The hints for all tables of a directory. Clones share the hints.
#[derive(Clone, Default)]
pub(super) struct ScanSkipHints(Arc<Mutex<HintMap>>);

/// The hinted ranges, indexed both by key and by age.
#[derive(Default)]
struct HintMap {
    /// The ranges of each subject, by their first keys. The ranges of one subject do not overlap.
    ranges: BTreeMap<HintSubject, BTreeMap<Bytes, HintedRange>>,
    /// The subject and the first key of each range, by its [`HintedRange::changed_at`].
    by_age: BTreeMap<u64, (HintSubject, Bytes)>,
    /// The number of insertions so far, which serves as a logical clock.
    changes: u64,
    /// The estimated memory of all ranges.
    bytes: usize,
}

/// A range of removed records, formed from one or more overlapping hints.
struct HintedRange {
    /// The hint for the whole range.
    whole: ScanSkipHint,
    /// Hints for parts of the range that have lower indexes than `whole`, highest index first.
    earlier: Vec<ScanSkipHint>,
    /// The value of [`HintMap::changes`] when the range was inserted.
    changed_at: u64,
}

impl ScanSkipHint {
    fn contains(&self, key: &[u8]) -> bool {
        *self.first <= *key && *key <= *self.last
    }

    fn key_bytes(&self) -> usize {
        self.first.len() + self.last.len()
    }
}

/// Orders hints by descending index. Among equal indexes, a hint comes before the hints that it contains.
fn newest_and_widest_first(one: &ScanSkipHint, other: &ScanSkipHint) -> Ordering {
    let by_index = other.index.cmp(&one.index);
    by_index.then_with(|| one.first.cmp(&other.first)).then_with(|| other.last.cmp(&one.last))
}

impl HintedRange {
    /// Yields the hint for the whole range, and then the earlier hints.
    fn hints(&self) -> impl Iterator<Item = &ScanSkipHint> {
        std::iter::once(&self.whole).chain(&self.earlier)
    }

    fn memory_bytes(&self) -> usize {
        self.hints().map(|hint| hint.key_bytes() + HINT_OVERHEAD_BYTES).sum()
    }
}

impl ScanSkipHints {
    /// Adds a hint, and joins it with all ranges that it overlaps.
    pub(super) fn add(&self, subject: HintSubject, hint: ScanSkipHint) {
        let mut map = self.lock();
        // Take out every range that the new hint overlaps, and pool their hints.
        let mut hints = vec![hint.clone()];
        while let Some(overlapping) = map.take_overlapping(subject, &hint) {
            hints.push(overlapping.whole);
            hints.extend(overlapping.earlier);
        }

        // The joined range extends over all these hints.
        let first = hints.iter().map(|other| &other.first).min().unwrap_or(&hint.first).clone();
        let last = hints.iter().map(|other| &other.last).max().unwrap_or(&hint.last).clone();

        // Choose the index of the joined range. If a single hint covers all of it, the lowest index of such a hint will
        // do. Otherwise the range is proven only by the hints together, and needs the highest index among them.
        hints.sort_by(newest_and_widest_first);
        let oldest_spanning = hints.iter().rev().find(|other| other.first == first && other.last == last);
        let index = oldest_spanning.or(hints.first()).unwrap_or(&hint).index;

        // Only hints with a lower index remain useful, for readers of older states. Keep the widest for each index.
        hints.retain(|earlier| earlier.index < index);
        hints.dedup_by_key(|earlier| earlier.index);
        hints.truncate(EARLIER_HINTS_MAX);
        map.insert(subject, ScanSkipHint { first, last, index }, hints);
    }

    /// Returns the most recent hint that contains `key` and whose removals all happened before log index `index`.
    pub(super) fn containing(&self, subject: HintSubject, key: &[u8], index: u64) -> Option<ScanSkipHint> {
        let map = self.lock();
        let range = map.range_at_or_before(subject, key)?;
        range.hints().find(|hint| hint.index < index && hint.contains(key)).cloned()
    }

    /// Forgets the hints about all tables for which `is_kept` returns `false`.
    pub(super) fn retain_tables(&self, is_kept: impl Fn(TableName) -> bool) {
        let mut map = self.lock();
        let gone = map.by_age.values().filter(|((table, _), _)| !is_kept(*table));
        for (subject, first) in gone.cloned().collect::<Vec<_>>() {
            map.remove(subject, &first);
        }
    }

    /// Forgets the ranges that an entry after the log index `index` has extended.
    pub(super) fn forget_after(&self, index: u64) {
        let mut map = self.lock();
        let is_later = |(subject, first): &&(HintSubject, Bytes)| {
            map.range_at_or_before(*subject, first).is_some_and(|range| range.whole.index > index)
        };
        for (subject, first) in map.by_age.values().filter(is_later).cloned().collect::<Vec<_>>() {
            map.remove(subject, &first);
        }
    }

    /// Selects the hints for the footer of the new table `name`: the most recently changed hints that it may store, up
    /// to a total size of `bytes`. Returns them oldest first, so that loading them restores their order of age.
    pub(super) fn to_store_in(&self, name: TableName, mut bytes: usize) -> Vec<StoredHint> {
        let map = self.lock();
        let mut stored = Vec::new();

        for (subject, first) in map.by_age.values().rev() {
            let Some(hint) = map.storable_hint(*subject, first, name) else { continue };
            let needed = hint.encoded_bytes_max();
            if needed > bytes {
                break;
            }
            bytes -= needed;
            stored.push(hint);
        }

        stored.reverse();
        stored
    }

    /// Adds the hints from the footer of a table that was just opened.
    pub(super) fn load(&self, stored: Vec<StoredHint>) {
        for StoredHint(subject, hint) in stored {
            self.add(subject, hint);
        }
    }

    fn lock(&self) -> MutexGuard<'_, HintMap> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl HintMap {
    /// Returns the most recent hint of the range that begins with `first`, among those that the table `name` may store.
    fn storable_hint(&self, subject: HintSubject, first: &[u8], name: TableName) -> Option<StoredHint> {
        let range = self.ranges.get(&subject)?.get(first)?;
        range.hints().map(|hint| StoredHint(subject, hint.clone())).find(|hint| hint.may_be_stored_in(name))
    }

    /// Returns the last range that begins at or before `key`. No other range can contain `key`.
    fn range_at_or_before(&self, subject: HintSubject, key: &[u8]) -> Option<&HintedRange> {
        let mut ranges =
            self.ranges.get(&subject)?.range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        ranges.next_back().map(|(_, range)| range)
    }

    /// Removes and returns a range that overlaps `hint`, if there is one.
    fn take_overlapping(&mut self, subject: HintSubject, hint: &ScanSkipHint) -> Option<HintedRange> {
        // The ranges do not overlap each other. So if any overlaps the hint, the last one that begins at or before the
        // hint's end does.
        let range = self.range_at_or_before(subject, &hint.last)?;
        if range.whole.last < hint.first {
            return None;
        }

        let first = range.whole.first.clone();
        self.remove(subject, &first)
    }

    /// Inserts a range that overlaps no other, and enforces the memory limit.
    fn insert(&mut self, subject: HintSubject, whole: ScanSkipHint, earlier: Vec<ScanSkipHint>) {
        self.changes += 1;
        let first = whole.first.clone();
        let range = HintedRange { whole, earlier, changed_at: self.changes };

        self.bytes += range.memory_bytes();
        self.by_age.insert(self.changes, (subject, first.clone()));
        self.ranges.entry(subject).or_default().insert(first, range);

        // Forget the least recently changed ranges until the rest fits.
        while self.bytes > HINT_MEMORY_BYTES_MAX
            && let Some((_, (subject, first))) = self.by_age.pop_first()
        {
            self.remove(subject, &first);
        }
    }

    /// Removes and returns the range that begins with the key `first`.
    fn remove(&mut self, subject: HintSubject, first: &[u8]) -> Option<HintedRange> {
        let ranges = self.ranges.get_mut(&subject)?;
        let range = ranges.remove(first)?;
        if ranges.is_empty() {
            self.ranges.remove(&subject);
        }

        self.by_age.remove(&range.changed_at);
        self.bytes -= range.memory_bytes();
        Some(range)
    }
}

impl StoredHint {
    /// Returns whether the table `name` may store this hint. The hint must be about an older table. Its removals must
    /// also lie within the log up to the end of `name`, because a salvage of a damaged directory may cut the log there.
    pub(super) fn may_be_stored_in(&self, name: TableName) -> bool {
        let Self((table, _), hint) = self;
        table.through <= name.after && hint.index <= name.through && hint.first <= hint.last
    }

    /// Returns an upper bound on the length of the encoded hint.
    fn encoded_bytes_max(&self) -> usize {
        let Self(_, hint) = self;
        hint.key_bytes() + STORED_HINT_OVERHEAD_BYTES
    }

    /// Appends the encoded hint to `out`.
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        let Self((table, space), hint) = self;
        for number in [table.after, table.through, *space as u64, hint.index] {
            put_varint(out, number);
        }
        put_key(out, &hint.first);
        put_key(out, &hint.last);
    }

    /// Decodes a hint from the front of `bytes`, and advances `bytes`. Returns `None` if the hint is malformed.
    pub(super) fn take(bytes: &mut &[u8]) -> Option<Self> {
        let table = TableName { after: take_varint(bytes)?, through: take_varint(bytes)? };
        let space = KeySpace::from_number(take_varint(bytes)?)?;
        let index = take_varint(bytes)?;
        Some(Self((table, space), ScanSkipHint { first: take_key(bytes)?, last: take_key(bytes)?, index }))
    }
}
