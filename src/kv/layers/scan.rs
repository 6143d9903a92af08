//! A range of keys through the layers.
//!
//! A scan merges the layers' pairs, and asks the newer layers whether each was removed. It never walks over tombstones: every turn
//! of a lock leaves one in the range that the next turn scans. It does pass removed pairs, and notes long runs of them in their
//! table, so that the next scan of a queue's head can jump.

use bytes::Bytes;
use raftmap_storage::table::{
    Direction, DiskWaitPolicy, KeySpace, ScanSkipHint, Table, TableCursor, TableError, TablePart, TableRecord,
};

use super::{ReadResult, StorageLayers};
use crate::kv::query::scan::Pair;
use crate::kv::query::visit::PairRef;
use crate::kv::store::tree::{Located, PairTree};

/// A run of removed pairs is noted whenever it has grown by this many.
const REMOVED_RUN_RECORDING_INTERVAL_PAIRS: u32 = 16;
/// A scan that may not block gives up after this many removed pairs: it must not take long either.
const NONBLOCKING_SCAN_REMOVED_PAIRS_MAX: u32 = 2_048;
/// An impatient scan passes this many removed pairs.
const IMPATIENT_SCAN_REMOVED_PAIRS_MAX: u32 = 1_024;

/// One key space: its newest layer, and those below.
#[derive(Clone, Copy)]
pub(in crate::kv) struct LayeredSpace<'a> {
    pub(in crate::kv) space: KeySpace,
    pub(in crate::kv) records: &'a PairTree,
    pub(in crate::kv) tombstones: &'a PairTree,
    pub(in crate::kv) layers: &'a StorageLayers,
}

/// The pairs of a range, in order. It is at a pair that exists, or at its end.
pub(in crate::kv) struct MergedScan<'a> {
    /// The layers that have pairs left, by their next keys, and the newer first.
    #[expect(clippy::vec_box, reason = "they change places at every step, and a cursor is large")]
    sources: Vec<Box<LayerCursor<'a>>>,
    /// The layers that have tombstones in the range, each with its age, newest first.
    tombstones: Vec<(usize, LayerTombstoneCursor<'a>)>,
    start: &'a [u8],
    end: Option<&'a [u8]>,
    direction: Direction,
    space: KeySpace,
    layers: &'a StorageLayers,
    /// The entries below this index are applied in full. Only they make hints.
    settled_below: u64,
    /// From this key on, the scan may stop at a removed pair.
    impatient_from: Option<&'a [u8]>,
    /// How many keys were passed as removed.
    removed: u32,
    /// How many more records were skipped than returned.
    skipped: i64,
}

/// The pairs of one layer.
struct LayerCursor<'a> {
    /// 0 for the newest layer.
    age: usize,
    pairs: LayerPairSource<'a>,
}

#[expect(clippy::large_enum_variant, reason = "it is boxed as a whole")]
enum LayerPairSource<'a> {
    Tree(Option<Located<'a>>, Box<dyn Iterator<Item = Located<'a>> + 'a>),
    Table(TableCursor, Option<RemovedRun>),
}

/// Consecutive pairs of a table that are all removed.
struct RemovedRun {
    /// The first key, in the scan's direction.
    from: Bytes,
    /// Pairs since the last jump.
    passed: u32,
    /// The latest of the removals.
    index: u64,
}

enum LayerTombstoneCursor<'a> {
    Tree(&'a PairTree),
    Table(Box<TableCursor>),
}

impl<'a> MergedScan<'a> {
    /// The keys from `start` up to but excluding `end`. The current entry may be a trial, or applied in part.
    pub(in crate::kv) fn new(
        space: LayeredSpace<'a>,
        range: (&'a [u8], Option<&'a [u8]>),
        direction: Direction,
    ) -> ReadResult<Self> {
        Self::without_sources(space, range, direction).begin(space)
    }

    /// As [`new`](Self::new), for a read between two entries.
    pub(in crate::kv) fn of_applied_state(
        space: LayeredSpace<'a>,
        range: (&'a [u8], Option<&'a [u8]>),
        direction: Direction,
    ) -> ReadResult<Self> {
        let settled_below = space.layers.index.saturating_add(1);
        Self { settled_below, ..Self::without_sources(space, range, direction) }.begin(space)
    }

    /// The keys from `start` on. Beyond `impatient_from` it passes few removed pairs, and may then be at one.
    pub(in crate::kv) fn impatient_from(
        space: LayeredSpace<'a>,
        start: &'a [u8],
        impatient_from: Option<&'a [u8]>,
    ) -> ReadResult<Self> {
        Self { impatient_from, ..Self::without_sources(space, (start, None), Direction::Ascending) }
            .begin(space)
    }

    fn without_sources(
        LayeredSpace { space, layers, .. }: LayeredSpace<'a>,
        (start, end): (&'a [u8], Option<&'a [u8]>),
        direction: Direction,
    ) -> Self {
        Self {
            sources: Vec::new(),
            tombstones: Vec::new(),
            start,
            end,
            direction,
            space,
            layers,
            settled_below: layers.index,
            impatient_from: None,
            removed: 0,
            skipped: 0,
        }
    }

    fn begin(mut self, newest: LayeredSpace<'a>) -> ReadResult<Self> {
        let Self { start, end, direction, space, layers, .. } = self;
        let frozen =
            layers.older.frozen.as_ref().map(|it| (it.tree(space.records()), it.tree(space.tombstones())));
        for (age, (pairs, tombstones)) in
            [(newest.records, newest.tombstones)].into_iter().chain(frozen).enumerate()
        {
            let mut pairs: Box<dyn Iterator<Item = Located<'a>>> = match direction {
                Direction::Ascending => Box::new(pairs.ascending(start)),
                Direction::Descending => Box::new(pairs.descending(end)),
            };
            self.sources
                .push(Box::new(LayerCursor { age, pairs: LayerPairSource::Tree(pairs.next(), pairs) }));
            self.tombstones
                .extend(tombstones.page_for(start).map(|_| (age, LayerTombstoneCursor::Tree(tombstones))));
        }
        for (age, table) in (2..).zip(layers.older.tables.iter().rev()) {
            if let Some(mut cursor) = self.cursor_if_overlapping(table, space.records()) {
                match (direction, end) {
                    (Direction::Ascending, _) => cursor.seek(start)?,
                    (Direction::Descending, Some(end)) => seek_past(&mut cursor, end)?,
                    (Direction::Descending, None) => {}
                }
                self.sources.push(Box::new(LayerCursor { age, pairs: LayerPairSource::Table(cursor, None) }));
            }
            let tombstones = self.cursor_if_overlapping(table, space.tombstones());
            self.tombstones
                .extend(tombstones.map(|cursor| (age, LayerTombstoneCursor::Table(cursor.into()))));
        }
        self.sources.retain(|source| source.key().is_some());
        self.sources.sort_by(|one, other| one.merge_order(other, direction));
        self.skip_removed().map(|()| self)
    }

    /// A cursor, if the part may have keys in the range.
    fn cursor_if_overlapping(&self, table: &Table, part: TablePart) -> Option<TableCursor> {
        let (first, last) = table.key_range(part)?;
        let overlaps = **last >= *self.start && self.end.is_none_or(|end| **first < *end);
        overlaps.then(|| TableCursor::new(table.clone(), part, self.direction, self.layers.access))
    }

    /// The current key and its version; `None` at the end.
    pub(in crate::kv) fn current_key(&mut self) -> ReadResult<Option<(&[u8], u64)>> {
        Ok(match self.sources.first_mut().map(|source| &mut source.pairs) {
            None => None,
            Some(LayerPairSource::Tree(next, _)) => next.map(|(_, pair)| (pair.key, pair.version)),
            Some(LayerPairSource::Table(cursor, _)) => {
                let version = cursor.version()?;
                cursor.key().map(|key| (key, version))
            }
        })
    }

    /// The length of the current value, and whether a table has it.
    pub(in crate::kv) fn locate_current_value(&mut self) -> ReadResult<(usize, bool)> {
        Ok(match self.sources.first_mut().map(|source| &mut source.pairs) {
            None => (0, false),
            Some(LayerPairSource::Tree(next, _)) => (next.map_or(0, |(_, pair)| pair.value.len()), false),
            Some(LayerPairSource::Table(cursor, _)) => (cursor.value_length()?, true),
        })
    }

    /// The current pair, in place; `None` at the end.
    #[inline]
    pub(in crate::kv) fn current_pair_ref(&mut self) -> ReadResult<Option<PairRef<'_>>> {
        Ok(match self.sources.first_mut().map(|source| &mut source.pairs) {
            None => None,
            Some(LayerPairSource::Tree(next, _)) => {
                next.map(|(_, pair)| PairRef { key: pair.key, value: pair.value, version: pair.version })
            }
            Some(LayerPairSource::Table(cursor, _)) => {
                let TableRecord { key, value, version, .. } = cursor.record()?;
                Some(PairRef { key, value, version })
            }
        })
    }

    /// The current pair; `None` at the end.
    pub(in crate::kv) fn current_pair(&mut self) -> ReadResult<Option<Pair>> {
        self.skipped -= 2;
        Ok(match self.sources.first_mut().map(|source| &mut source.pairs) {
            None => None,
            Some(LayerPairSource::Tree(next, _)) => next.map(|(page, pair)| Pair {
                key: Bytes::copy_from_slice(pair.key),
                value: page.value(pair),
                version: pair.version,
            }),
            // Where most records are skipped, each pair would keep a block of its own in memory.
            Some(LayerPairSource::Table(cursor, _)) if self.skipped > 0 => {
                let TableRecord { key, value, version, .. } = cursor.record()?;
                Some(Pair { key: Bytes::copy_from_slice(key), value: Bytes::copy_from_slice(value), version })
            }
            Some(LayerPairSource::Table(cursor, _)) => {
                let (key, value) = cursor.key_and_value_zero_copy()?;
                Some(Pair { key, value, version: cursor.version()? })
            }
        })
    }

    pub(in crate::kv) fn is_at_end(&self) -> bool {
        self.sources.is_empty()
    }

    /// Moves to the next pair.
    pub(in crate::kv) fn advance(&mut self) -> ReadResult<()> {
        self.skip_current_key(None)?;
        self.skip_removed()
    }

    fn skip_removed(&mut self) -> ReadResult<()> {
        while let Some((first, key)) = self.sources.first().and_then(|first| Some((first, first.key()?))) {
            let is_beyond = match self.direction {
                Direction::Ascending => self.end.is_some_and(|end| key >= end),
                Direction::Descending => key < self.start,
            };
            if is_beyond {
                self.sources.clear();
                break;
            }
            if self.removed >= IMPATIENT_SCAN_REMOVED_PAIRS_MAX
                && self.impatient_from.is_some_and(|from| key >= from)
            {
                break;
            }
            let mut newer = self.tombstones.iter_mut().take_while(|(age, _)| *age < first.age);
            let Some(index) = newer.find_map(|(_, it)| it.tombstone_index_of(key).transpose()).transpose()?
            else {
                break;
            };
            self.removed = self.removed.saturating_add(1);
            if self.layers.access != DiskWaitPolicy::Blocking
                && self.removed > NONBLOCKING_SCAN_REMOVED_PAIRS_MAX
            {
                return Err(TableError::NotCached);
            }
            self.skip_current_key(Some(index).filter(|index| *index < self.settled_below))?;
        }
        Ok(())
    }

    /// Moves every layer that has the current key beyond it. `removal` is the index of the entry that has removed the key.
    fn skip_current_key(&mut self, removal: Option<u64>) -> ReadResult<()> {
        while matches!(&self.sources[..], [first, second, ..] if first.key() == second.key()) {
            self.advance_layer(1, removal)?;
        }
        self.advance_layer(0, removal)
    }

    fn advance_layer(&mut self, at: usize, removal: Option<u64>) -> ReadResult<()> {
        self.skipped += 1;
        let Some((source, later)) = self.sources.get_mut(at..).and_then(<[_]>::split_first_mut) else {
            return Ok(());
        };
        match (&mut source.pairs, removal) {
            (LayerPairSource::Tree(next, rest), _) => *next = rest.next(),
            (LayerPairSource::Table(cursor, run), None) => {
                *run = None;
                cursor.step()?;
            }
            (LayerPairSource::Table(cursor, run), Some(index)) => {
                let from = || Bytes::copy_from_slice(cursor.key().unwrap_or_default());
                let run = run.get_or_insert_with(|| RemovedRun { from: from(), passed: 0, index });
                run.index = run.index.max(index);
                run.skip_removed_pair(cursor, (self.space, self.direction), self.settled_below)?;
            }
        }
        if source.key().is_none() {
            self.sources.remove(at);
        } else {
            let passed =
                later.iter().take_while(|other| other.merge_order(source, self.direction).is_lt()).count();
            self.sources[at..=at + passed].rotate_left(1);
        }
        Ok(())
    }
}

impl RemovedRun {
    /// Moves `cursor` beyond its removed pair, or beyond a hint around it.
    fn skip_removed_pair(
        &mut self,
        cursor: &mut TableCursor,
        (space, direction): (KeySpace, Direction),
        settled_below: u64,
    ) -> ReadResult<()> {
        let table = cursor.table();
        let key = cursor.key().unwrap_or_default();
        let hint = self
            .passed
            .is_multiple_of(REMOVED_RUN_RECORDING_INTERVAL_PAIRS / 2)
            .then(|| table.scan_skip_hint_containing(space, key, settled_below))
            .flatten();
        let Some(ScanSkipHint { first, last, index }) = hint else {
            self.passed = self.passed.wrapping_add(1);
            if self.passed.is_multiple_of(REMOVED_RUN_RECORDING_INTERVAL_PAIRS) {
                table.add_scan_skip_hint(space, self.hint_through(Bytes::copy_from_slice(key), direction));
            }
            return cursor.step();
        };
        sometimes!("a scan jumped over removed pairs");
        let (near, far) = if direction == Direction::Ascending { (first, last) } else { (last, first) };
        self.index = self.index.max(index);
        if direction.order(&near, &self.from).is_le() {
            self.from = near;
        } else {
            // The next scan needs one jump for both.
            table.add_scan_skip_hint(space, self.hint_through(far.clone(), direction));
        }
        self.passed = 0;
        seek_past(cursor, &far)
    }

    fn hint_through(&self, key: Bytes, direction: Direction) -> ScanSkipHint {
        let from = self.from.clone();
        let (first, last) = if direction == Direction::Ascending { (from, key) } else { (key, from) };
        ScanSkipHint { first, last, index: self.index }
    }
}

fn seek_past(cursor: &mut TableCursor, key: &[u8]) -> ReadResult<()> {
    cursor.seek(key)?;
    if cursor.key() == Some(key) { cursor.step() } else { Ok(()) }
}

impl LayerCursor<'_> {
    #[inline]
    fn key(&self) -> Option<&[u8]> {
        match &self.pairs {
            LayerPairSource::Tree(next, _) => next.map(|(_, pair)| pair.key),
            LayerPairSource::Table(cursor, _) => cursor.key(),
        }
    }

    fn merge_order(&self, other: &Self, direction: Direction) -> std::cmp::Ordering {
        let key = self.key().unwrap_or_default();
        let other_key = other.key().unwrap_or_default();
        direction.order(key, other_key).then(self.age.cmp(&other.age))
    }
}

impl LayerTombstoneCursor<'_> {
    /// The index at which this layer has removed `key`. Keys are asked for in the scan's order.
    fn tombstone_index_of(&mut self, key: &[u8]) -> ReadResult<Option<u64>> {
        match self {
            Self::Tree(tree) => Ok(tree.get(key).map(|(_, tombstone)| tombstone.version)),
            Self::Table(cursor) => {
                cursor.seek(key)?;
                (cursor.key() == Some(key)).then(|| cursor.version()).transpose()
            }
        }
    }
}
