//! Ranges of a table whose records are all known to be removed.
//!
//! Until a merge drops them, each scan of a queue's head would pass every item that was ever taken. So scans and clears leave a
//! hint, and later scans jump. A hint never becomes false: a record of a table stays superseded, whatever is written later. Hints
//! change no result. A new table stores those of older ones, for the first scan after a restart.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::block::{put_key, put_varint, take_key, take_varint};
use super::name::TableName;
use super::parts::KeySpace;

/// The most memory for the hints of one directory.
const HINT_MEMORY_BYTES_MAX: usize = 1 << 20;
/// The memory of a hint besides its keys.
const HINT_OVERHEAD_BYTES: usize = 160;
/// The most bytes of a stored hint besides its keys.
const STORED_HINT_OVERHEAD_BYTES: usize = 37;
/// The most earlier forms of one growing range. They serve readers of a state that is a few entries old.
const EARLIER_HINTS_MAX: usize = 3;

/// All records of a table from `first` to `last`, both included, were removed by entries up to `index`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanSkipHint {
    /// The lowest key.
    pub first: Bytes,
    /// The highest key.
    pub last: Bytes,
    /// The latest of the removals.
    pub index: u64,
}

/// The records that a hint is about. Tables of one name have the same ones.
pub(super) type HintSubject = (TableName, KeySpace);

/// A hint in the footer of a newer table.
#[derive(Clone, Debug)]
pub(super) struct StoredHint(HintSubject, ScanSkipHint);

/// The hints of a directory's tables. Clones share them.
#[derive(Clone, Default)]
pub(super) struct ScanSkipHints(Arc<Mutex<HintMap>>);

#[derive(Default)]
struct HintMap {
    /// Ranges that do not overlap, by their first keys.
    ranges: BTreeMap<HintSubject, BTreeMap<Bytes, HintedRange>>,
    /// The same by the time of their last change.
    by_age: BTreeMap<u64, (HintSubject, Bytes)>,
    changes: u64,
    bytes: usize,
}

struct HintedRange {
    whole: ScanSkipHint,
    /// Parts of it with lower indexes, the highest first.
    earlier: Vec<ScanSkipHint>,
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

impl HintedRange {
    fn hints(&self) -> impl Iterator<Item = &ScanSkipHint> {
        std::iter::once(&self.whole).chain(&self.earlier)
    }

    fn memory_bytes(&self) -> usize {
        self.hints().map(|hint| hint.key_bytes() + HINT_OVERHEAD_BYTES).sum()
    }
}

impl ScanSkipHints {
    pub(super) fn add(&self, subject: HintSubject, hint: ScanSkipHint) {
        let mut map = self.lock();
        let mut hints = vec![hint.clone()];
        while let Some(overlapping) = map.take_overlapping(subject, &hint) {
            hints.push(overlapping.whole);
            hints.extend(overlapping.earlier);
        }
        let first = hints.iter().map(|it| &it.first).min().unwrap_or(&hint.first).clone();
        let last = hints.iter().map(|it| &it.last).max().unwrap_or(&hint.last).clone();
        // Of equal indexes the widest stays.
        hints.sort_by(|one, other| {
            (other.index, &one.first, &other.last).cmp(&(one.index, &other.first, &one.last))
        });
        let spanning = hints.iter().rev().find(|it| it.first == first && it.last == last);
        let index = spanning.or(hints.first()).map_or(hint.index, |it| it.index);
        hints.retain(|it| it.index < index);
        hints.dedup_by_key(|it| it.index);
        hints.truncate(EARLIER_HINTS_MAX);
        map.insert(subject, ScanSkipHint { first, last, index }, hints);
    }

    /// The widest hint that holds `key`, of removals before `index`.
    pub(super) fn containing(&self, subject: HintSubject, key: &[u8], index: u64) -> Option<ScanSkipHint> {
        let map = self.lock();
        let range = map.last_beginning_through(subject, key)?;
        range.hints().find(|hint| hint.index < index && hint.contains(key)).cloned()
    }

    /// Forgets the hints of tables that are gone.
    pub(super) fn retain_tables(&self, is_kept: impl Fn(TableName) -> bool) {
        let mut map = self.lock();
        let gone = map.by_age.values().filter(|((table, _), _)| !is_kept(*table));
        for (subject, first) in gone.cloned().collect::<Vec<_>>() {
            map.remove(subject, &first);
        }
    }

    /// The newest hints that the table `name` may store within `bytes`, oldest first.
    pub(super) fn to_store_in(&self, name: TableName, mut bytes: usize) -> Vec<StoredHint> {
        let map = self.lock();
        let storable = |(subject, first): &(HintSubject, Bytes)| {
            let hints = map.ranges.get(subject)?.get(first)?.hints();
            hints.map(|hint| StoredHint(*subject, hint.clone())).find(|hint| hint.may_be_stored_in(name))
        };
        let fits = |StoredHint(_, hint): &StoredHint| {
            bytes
                .checked_sub(hint.key_bytes() + STORED_HINT_OVERHEAD_BYTES)
                .map(|left| bytes = left)
                .is_some()
        };
        let mut stored: Vec<_> = map.by_age.values().rev().filter_map(storable).take_while(fits).collect();
        stored.reverse();
        stored
    }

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
    fn last_beginning_through(&self, subject: HintSubject, key: &[u8]) -> Option<&HintedRange> {
        let mut ranges =
            self.ranges.get(&subject)?.range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        ranges.next_back().map(|(_, range)| range)
    }

    fn take_overlapping(&mut self, subject: HintSubject, hint: &ScanSkipHint) -> Option<HintedRange> {
        let range = self.last_beginning_through(subject, &hint.last)?;
        if range.whole.last < hint.first {
            return None;
        }
        let first = range.whole.first.clone();
        self.remove(subject, &first)
    }

    fn insert(&mut self, subject: HintSubject, whole: ScanSkipHint, earlier: Vec<ScanSkipHint>) {
        self.changes += 1;
        let first = whole.first.clone();
        let range = HintedRange { whole, earlier, changed_at: self.changes };
        self.bytes += range.memory_bytes();
        self.by_age.insert(self.changes, (subject, first.clone()));
        self.ranges.entry(subject).or_default().insert(first, range);
        while self.bytes > HINT_MEMORY_BYTES_MAX
            && let Some((_, (subject, first))) = self.by_age.pop_first()
        {
            self.remove(subject, &first);
        }
    }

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
    /// A table speaks only of older tables, and only of entries up to its end: a salvage may cut the log there.
    pub(super) fn may_be_stored_in(&self, name: TableName) -> bool {
        let Self((table, _), hint) = self;
        table.through <= name.after && hint.index <= name.through && hint.first <= hint.last
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        let Self((table, space), hint) = self;
        for it in [table.after, table.through, *space as u64, hint.index] {
            put_varint(out, it);
        }
        put_key(out, &hint.first);
        put_key(out, &hint.last);
    }

    pub(super) fn take(bytes: &mut &[u8]) -> Option<Self> {
        let table = TableName { after: take_varint(bytes)?, through: take_varint(bytes)? };
        let space = KeySpace::from_number(take_varint(bytes)?)?;
        let index = take_varint(bytes)?;
        Some(Self((table, space), ScanSkipHint { first: take_key(bytes)?, last: take_key(bytes)?, index }))
    }
}
