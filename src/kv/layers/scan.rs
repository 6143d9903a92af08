//! Scans a range of keys across all layers of the LSM tree.
//!
//! The layers are the active tree, a frozen tree that is being flushed, and the tables on disk. Each holds pairs and,
//! separately, [tombstones](crate::kv::layers). A layer's *age* is 0 for the newest layer, and higher for older ones.
//! [`MergedScan`] finds each next pair as follows:
//!
//! 1. It keeps a cursor over the pairs of each layer, sorted by their next keys. The first cursor has the candidate.
//! 2. It asks the newer layers for a tombstone of that key. If there is one, it skips the key and starts again.
//! 3. To move on, it advances every cursor that is at the key, which also skips the key's older values.
//!
//! The scan looks tombstones up, but never iterates over them. Each release of a lock leaves a tombstone in the range
//! that the next holder scans, so iterating would make locks slower and slower.
//!
//! A *log index* is the position of an entry in the Raft log, and `index` always means that here. A tombstone stores
//! the log index of its removal. A scan reads one [key space](crate::kv::layers).
//!
//! # Hints
//!
//! The scan does have to step over removed pairs that are still in a table. A range that is used as a queue has many of
//! them at its head. The scan therefore notes each long run of removed pairs as a *hint* in the table, and later scans
//! jump over the run.
//!
//! For example, a table holds `job/001` to `job/900`, and entries up to index 70 have removed the first 800. A scan
//! steps over those 800 pairs once, and leaves the hint "`job/001` to `job/800` are removed as of index 70". The next
//! scan finds `job/001` removed, looks for a hint, and continues at `job/801`.
//!
//! All clones of a map share the tables and their hints, which has two consequences:
//!
//! - A clone of an older state, such as index 60, still has some of those pairs. It ignores a hint with a later index.
//! - The leader tries some writes out on a clone, and those removals may never happen. So a hint rests only on
//!   *settled* removals, whose entries are committed and fully applied.
//!
//! # Limits on skipping
//!
//! `skip_removed` normally skips any number of removed pairs. There are two exceptions:
//!
//! - A *non-blocking* scan runs on a thread that must not wait. After too many removed pairs it fails, and the caller
//!   repeats it on another thread.
//! - An *impatient* scan, which searches for expired keys, stops skipping and may return a removed pair. See
//!   [`MergedScan::impatient_from`].

use bytes::Bytes;
use raftmap_storage::table::{
    Direction, DiskWaitPolicy, KeySpace, ScanSkipHint, Table, TableCursor, TableError, TablePart, TableRecord,
};
use raftmap_storage::view::ViewCursor;

use super::{ReadResult, StorageLayers};
use crate::kv::query::scan::Pair;
use crate::kv::query::visit::PairRef;
use crate::kv::store::tree::{Located, PairTree};

/// A run of removed pairs is noted as a hint whenever it has grown by this many pairs.
const REMOVED_RUN_RECORDING_INTERVAL_PAIRS: u32 = 16;
/// Within a run of removed pairs, the scan looks for an existing hint at the first pair, and then once per this many
/// pairs.
const HINT_LOOKUP_INTERVAL_PAIRS: u32 = REMOVED_RUN_RECORDING_INTERVAL_PAIRS / 2;
/// So many steps of a scan count as one read towards the load of a resident copy, which would save little on each.
const STEPS_PER_COUNTED_READ: u64 = 32;
/// The age of the active tree, which takes all writes.
const ACTIVE_TREE_AGE: usize = 0;
/// The age of the frozen tree.
const FROZEN_TREE_AGE: usize = 1;
/// The age of the newest table. Each older table has the next higher age.
const NEWEST_TABLE_AGE: usize = 2;
/// The maximum number of removed pairs that a non-blocking scan skips. Its thread must not be held up for long, so the
/// scan then fails as if it needed the disk, and the caller repeats it on a thread that may block.
const NONBLOCKING_SCAN_REMOVED_PAIRS_MAX: u32 = 2_048;
/// The number of removed pairs after which a scan from [`MergedScan::impatient_from`] may stop skipping.
const IMPATIENT_SCAN_REMOVED_PAIRS_MAX: u32 = 1_024;

/// All layers of one key space: either the pairs, or one of the two indexes of their TTLs.
#[derive(Clone, Copy)]
pub(in crate::kv) struct LayeredSpace<'a> {
    /// Which of the key spaces this is.
    pub(in crate::kv) space: KeySpace,
    /// The records of the newest layer.
    pub(in crate::kv) records: &'a PairTree,
    /// The tombstones of the newest layer.
    pub(in crate::kv) tombstones: &'a PairTree,
    /// The older layers.
    pub(in crate::kv) layers: &'a StorageLayers,
}

/// A cursor over a range of keys in all layers. Between calls it is at a pair that exists, or at its end.
pub(in crate::kv) struct MergedScan<'a> {
    /// The cursors of the layers that have pairs left, sorted by their next keys. For equal keys the newer layer comes
    /// first, so the first cursor is at the current pair.
    #[expect(clippy::vec_box, reason = "they change places at every step, and a cursor is large")]
    cursors: Vec<Box<LayerCursor<'a>>>,
    /// The layers that may have tombstones in the range, each as its age and a cursor, newest first.
    tombstones: Vec<(usize, LayerTombstoneCursor<'a>)>,
    /// The inclusive lower bound of the range.
    start: &'a [u8],
    /// The exclusive upper bound of the range, or `None` if it is unbounded.
    end: Option<&'a [u8]>,
    direction: Direction,
    /// The key space that is scanned.
    space: KeySpace,
    /// The layers below the active tree, with the index of the current entry and the policy on waiting for the disk.
    layers: &'a StorageLayers,
    /// The entries below this index are settled. The scan records and follows hints only for their removals.
    settled_below: u64,
    /// The key from which on the scan may stop at a removed pair, or `None` if it must skip all removed pairs.
    impatient_from: Option<&'a [u8]>,
    /// The number of keys that were skipped because they are removed.
    removed_key_count: u32,
    /// The number of records that were skipped, minus the number that `current_pair` has returned. If this is positive,
    /// the caller keeps less than half of each block that the scan reads from a table, and `current_pair` copies the
    /// pairs.
    ///
    /// `advance_layer` adds 1 for every record that it passes, whether skipped or returned. `current_pair` subtracts 2,
    /// so a returned record counts as -1 in all.
    skipped_minus_returned: i64,
    /// The number of times that the scan has advanced.
    steps: u64,
}

/// A cursor over the pairs of one layer.
struct LayerCursor<'a> {
    /// The layer's age: 0 for the active tree, 1 for the frozen tree, and 2 or more for tables.
    age: usize,
    pairs: LayerPairSource<'a>,
}

/// The position of a [`LayerCursor`].
enum LayerPairSource<'a> {
    /// A layer in memory. The first field is the current pair with the tree page that stores it, or `None` at the end.
    /// The second field yields the pairs after it.
    Tree(Option<Located<'a>>, Box<dyn Iterator<Item = Located<'a>> + 'a>),
    /// A guest's view.
    View(ViewCursor<'a>),
    /// A layer on disk. The first field is the position in the table. The second field is the run of removed pairs that
    /// the cursor has just skipped, if any.
    Table(TableCursor, Option<RemovedRun>),
}

/// Consecutive pairs of a table that are all removed.
struct RemovedRun {
    /// The run's first key, in the scan's direction.
    from: Bytes,
    /// The number of pairs stepped over since the run began, or since the last jump over a hint.
    stepped_over: u32,
    /// The log index of the latest removal in the run.
    latest_removal: u64,
}

/// Looks up the tombstones of one layer.
enum LayerTombstoneCursor<'a> {
    Tree(&'a PairTree),
    View(&'a StorageLayers),
    Table(Box<TableCursor>),
}

impl<'a> MergedScan<'a> {
    /// Begins a scan of `range`, whose start is inclusive and whose end is exclusive.
    ///
    /// This is safe to call while an entry is being applied, or tried out on a clone, because the current entry does
    /// not count as settled.
    pub(in crate::kv) fn new(
        layered: LayeredSpace<'a>,
        range: (&'a [u8], Option<&'a [u8]>),
        direction: Direction,
    ) -> ReadResult<Self> {
        Self::without_cursors(layered, range, direction).begin(layered)
    }

    /// Begins a scan like [`new`](Self::new), for a read between two entries. The last applied entry counts as settled.
    pub(in crate::kv) fn of_applied_state(
        layered: LayeredSpace<'a>,
        range: (&'a [u8], Option<&'a [u8]>),
        direction: Direction,
    ) -> ReadResult<Self> {
        let settled_below = layered.layers.index.saturating_add(1);
        Self { settled_below, ..Self::without_cursors(layered, range, direction) }.begin(layered)
    }

    /// Begins an *impatient* ascending scan from `start`. Below the key `impatient_from` it is an ordinary scan. From
    /// that key on, it gives up skipping once it has met many removed pairs, and may then return a removed pair.
    ///
    /// This suits the search for expired keys. Beyond the current time, that search needs only a lower bound of the
    /// remaining keys.
    pub(in crate::kv) fn impatient_from(
        layered: LayeredSpace<'a>,
        start: &'a [u8],
        impatient_from: Option<&'a [u8]>,
    ) -> ReadResult<Self> {
        Self { impatient_from, ..Self::without_cursors(layered, (start, None), Direction::Ascending) }
            .begin(layered)
    }

    /// Creates a scan that has no cursors yet.
    fn without_cursors(
        LayeredSpace { space, layers, .. }: LayeredSpace<'a>,
        (start, end): (&'a [u8], Option<&'a [u8]>),
        direction: Direction,
    ) -> Self {
        Self {
            cursors: Vec::new(),
            tombstones: Vec::new(),
            start,
            end,
            direction,
            space,
            layers,
            settled_below: layers.index,
            impatient_from: None,
            removed_key_count: 0,
            skipped_minus_returned: 0,
            steps: 0,
        }
    }

    /// Opens the cursors of all layers, and moves to the first pair that exists.
    fn begin(mut self, newest: LayeredSpace<'a>) -> ReadResult<Self> {
        let Self { space, layers, .. } = self;
        layers.allowance.spend();

        // Add the layers from newest to oldest, which is the order that `tombstones` must have.
        if let Some(view) = &layers.older.view {
            let pairs =
                LayerPairSource::View(layers.cursor_in(view, (self.start, self.end), self.direction)?);
            self.cursors.push(Box::new(LayerCursor { age: ACTIVE_TREE_AGE, pairs }));
            if !layers.older.tables.is_empty() {
                self.tombstones.push((ACTIVE_TREE_AGE, LayerTombstoneCursor::View(layers)));
            }
        } else {
            self.add_tree(ACTIVE_TREE_AGE, newest.records, newest.tombstones);
        }
        if let Some(frozen) = &layers.older.frozen {
            self.add_tree(FROZEN_TREE_AGE, frozen.tree(space.records()), frozen.tree(space.tombstones()));
        }
        for (age, table) in (NEWEST_TABLE_AGE..).zip(layers.older.tables.iter().rev()) {
            self.add_table(age, table)?;
        }

        // Drop the exhausted cursors, and put the cursor with the first key in front.
        let direction = self.direction;
        self.cursors.retain(|layer| layer.key().is_some());
        self.cursors.sort_by(|one, other| one.merge_order(other, direction));

        self.skip_removed()?;
        Ok(self)
    }

    /// Adds a layer that is in memory, with its cursor at the beginning of the range.
    fn add_tree(&mut self, age: usize, pairs: &'a PairTree, tombstones: &'a PairTree) {
        let mut pairs: Box<dyn Iterator<Item = Located<'a>> + 'a> = match self.direction {
            Direction::Ascending => Box::new(pairs.ascending(self.start)),
            Direction::Descending => Box::new(pairs.descending(self.end)),
        };
        let first = pairs.next();
        self.cursors.push(Box::new(LayerCursor { age, pairs: LayerPairSource::Tree(first, pairs) }));

        let has_tombstones = tombstones.page_for(self.start).is_some();
        if has_tombstones {
            self.tombstones.push((age, LayerTombstoneCursor::Tree(tombstones)));
        }
    }

    /// Adds a table, with its cursor at the beginning of the range. Parts outside the range are left out.
    fn add_table(&mut self, age: usize, table: &Table) -> ReadResult<()> {
        if let Some(mut cursor) = self.cursor_if_overlapping(table, self.space.records()) {
            match (self.direction, self.end) {
                (Direction::Ascending, _) => cursor.seek(self.start)?,
                (Direction::Descending, Some(end)) => seek_past(&mut cursor, end)?,
                (Direction::Descending, None) => {}
            }
            self.cursors.push(Box::new(LayerCursor { age, pairs: LayerPairSource::Table(cursor, None) }));
        }

        if let Some(cursor) = self.cursor_if_overlapping(table, self.space.tombstones()) {
            self.tombstones.push((age, LayerTombstoneCursor::Table(Box::new(cursor))));
        }
        Ok(())
    }

    /// Opens a cursor over one part of a table, or returns `None` if that part has no keys in the range.
    fn cursor_if_overlapping(&self, table: &Table, part: TablePart) -> Option<TableCursor> {
        let (first, last) = table.key_range(part)?;
        let overlaps = **last >= *self.start && self.end.is_none_or(|end| **first < *end);
        overlaps.then(|| TableCursor::new(table.clone(), part, self.direction, self.layers.access))
    }

    /// Returns the current key and its version, or `None` at the end.
    pub(in crate::kv) fn current_key(&mut self) -> ReadResult<Option<(&[u8], u64)>> {
        Ok(match self.cursors.first_mut().map(|layer| &mut layer.pairs) {
            None => None,
            Some(LayerPairSource::Tree(next, _)) => next.map(|(_, pair)| (pair.key, pair.version)),
            Some(LayerPairSource::View(cursor)) => cursor.current().map(|(key, _, version)| (key, version)),
            Some(LayerPairSource::Table(cursor, _)) => {
                let version = cursor.version()?;
                cursor.key().map(|key| (key, version))
            }
        })
    }

    /// Returns `(length, is_in_table)` for the current value: its length in bytes, and whether it is in a table instead
    /// of in memory. Returns `(0, false)` at the end.
    pub(in crate::kv) fn locate_current_value(&mut self) -> ReadResult<(usize, bool)> {
        Ok(match self.cursors.first_mut().map(|layer| &mut layer.pairs) {
            None => (0, false),
            Some(LayerPairSource::Tree(next, _)) => (next.map_or(0, |(_, pair)| pair.value.len()), false),
            Some(LayerPairSource::View(cursor)) => {
                (cursor.current().map_or(0, |(_, value, _)| value.len()), false)
            }
            Some(LayerPairSource::Table(cursor, _)) => (cursor.value_length()?, true),
        })
    }

    /// Returns the current pair without copying it, or `None` at the end.
    #[inline]
    pub(in crate::kv) fn current_pair_ref(&mut self) -> ReadResult<Option<PairRef<'_>>> {
        Ok(match self.cursors.first_mut().map(|layer| &mut layer.pairs) {
            None => None,
            Some(LayerPairSource::Tree(next, _)) => {
                next.map(|(_, pair)| PairRef { key: pair.key, value: pair.value, version: pair.version })
            }
            Some(LayerPairSource::View(cursor)) => {
                cursor.current().map(|(key, value, version)| PairRef { key, value, version })
            }
            Some(LayerPairSource::Table(cursor, _)) => {
                let TableRecord { key, value, version, .. } = cursor.record()?;
                Some(PairRef { key, value, version })
            }
        })
    }

    /// Returns the current pair in a form that outlives the scan, or `None` at the end.
    pub(in crate::kv) fn current_pair(&mut self) -> ReadResult<Option<Pair>> {
        // A returned pair must count as -1, and `advance_layer` will add 1 when it moves past the pair.
        self.skipped_minus_returned -= 2;

        Ok(match self.cursors.first_mut().map(|layer| &mut layer.pairs) {
            None => None,
            Some(LayerPairSource::Tree(next, _)) => next.map(|(page, pair)| Pair {
                key: Bytes::copy_from_slice(pair.key),
                value: page.value(pair),
                version: pair.version,
            }),
            Some(LayerPairSource::View(cursor)) => cursor.current().map(|(key, value, version)| Pair {
                key: Bytes::copy_from_slice(key),
                value: Bytes::copy_from_slice(value),
                version,
            }),
            // A pair that is sliced from a table's block keeps the whole block in memory. If most records are skipped,
            // a copy is smaller.
            Some(LayerPairSource::Table(cursor, _)) if self.skipped_minus_returned > 0 => {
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
        self.cursors.is_empty()
    }

    /// Moves to the next pair that exists.
    pub(in crate::kv) fn advance(&mut self) -> ReadResult<()> {
        self.steps += 1;
        if self.steps.is_multiple_of(STEPS_PER_COUNTED_READ) {
            self.layers.allowance.spend();
        }

        self.skip_current_key(None)?;
        self.skip_removed()
    }

    /// Advances until the current key exists, or the range ends.
    fn skip_removed(&mut self) -> ReadResult<()> {
        while let Some(first) = self.cursors.first()
            && let Some(key) = first.key()
        {
            let is_beyond_range = match self.direction {
                Direction::Ascending => self.end.is_some_and(|end| key >= end),
                Direction::Descending => key < self.start,
            };
            if is_beyond_range {
                self.cursors.clear();
                break;
            }

            // An impatient scan stops here, without asking whether the key is removed.
            let has_skipped_many = self.removed_key_count >= IMPATIENT_SCAN_REMOVED_PAIRS_MAX;
            if has_skipped_many && self.impatient_from.is_some_and(|from| key >= from) {
                break;
            }

            // The key exists unless a newer layer has removed it.
            let Some(index) = find_removal(&mut self.tombstones, first.age, key)? else { break };

            // The key is removed. Skip it, unless that would hold up a thread that must not block.
            self.removed_key_count = self.removed_key_count.saturating_add(1);
            let may_block = self.layers.access == DiskWaitPolicy::Blocking;
            if !may_block && self.removed_key_count > NONBLOCKING_SCAN_REMOVED_PAIRS_MAX {
                return Err(TableError::NotCached);
            }

            // Only a settled removal may become part of a hint.
            let settled_removal = if index < self.settled_below { Some(index) } else { None };
            self.skip_current_key(settled_removal)?;
        }
        Ok(())
    }

    /// Moves every layer that is at the current key past it. `removal` is the index of the entry that removed the key,
    /// or `None` if the key exists or its removal is not settled.
    fn skip_current_key(&mut self, removal: Option<u64>) -> ReadResult<()> {
        // Skip the key's older values first, while the first cursor still identifies the key.
        while matches!(&self.cursors[..], [first, second, ..] if first.key() == second.key()) {
            self.advance_layer(1, removal)?;
        }
        self.advance_layer(0, removal)
    }

    /// Advances the cursor `cursors[at]`, and restores the order of `cursors`. `removal` is as for `skip_current_key`.
    fn advance_layer(&mut self, at: usize, removal: Option<u64>) -> ReadResult<()> {
        self.skipped_minus_returned += 1;

        // `layer` is the cursor to advance, and `later` are the cursors behind it in the sorted list.
        let Some((layer, later)) = self.cursors.get_mut(at..).and_then(<[_]>::split_first_mut) else {
            return Ok(());
        };

        match (&mut layer.pairs, removal) {
            (LayerPairSource::Tree(next, rest), _) => *next = rest.next(),
            (LayerPairSource::View(cursor), _) => cursor.step()?,
            // The pair exists, or its removal is not settled. No hint may cover it, so it ends the run.
            (LayerPairSource::Table(cursor, run), None) => {
                *run = None;
                cursor.step()?;
            }
            // The pair begins or extends a run of removed pairs.
            (LayerPairSource::Table(cursor, run), Some(index)) => {
                let from = || Bytes::copy_from_slice(cursor.key().unwrap_or_default());
                let run = run.get_or_insert_with(|| RemovedRun {
                    from: from(),
                    stepped_over: 0,
                    latest_removal: index,
                });
                run.latest_removal = run.latest_removal.max(index);
                run.skip_removed_pair(cursor, self.space, self.direction, self.settled_below)?;
            }
        }

        // Drop the cursor if it is exhausted. Otherwise sort it back in. If the cursors were at `a`, `c` and `f`, and
        // the first has moved on to `d`, it has overtaken one cursor. Rotating `[d, c]` gives `c`, `d`, `f`.
        if layer.key().is_none() {
            self.cursors.remove(at);
        } else {
            let overtaken =
                later.iter().take_while(|other| other.merge_order(layer, self.direction).is_lt()).count();
            self.cursors[at..=at + overtaken].rotate_left(1);
        }
        Ok(())
    }
}

/// Returns the log index at which a layer newer than `age` removed `key`, or `None` if no such layer has a
/// tombstone for it. `tombstones` holds each layer's age and cursor, newest first.
#[inline]
fn find_removal(
    tombstones: &mut [(usize, LayerTombstoneCursor<'_>)],
    age: usize,
    key: &[u8],
) -> ReadResult<Option<u64>> {
    for (layer_age, cursor) in tombstones {
        if *layer_age >= age {
            break;
        }
        if let Some(index) = cursor.tombstone_index_of(key)? {
            return Ok(Some(index));
        }
    }
    Ok(None)
}

impl RemovedRun {
    /// Moves `cursor` past its current pair, which is removed. If a hint covers that pair, jumps past the whole hint.
    fn skip_removed_pair(
        &mut self,
        cursor: &mut TableCursor,
        space: KeySpace,
        direction: Direction,
        settled_below: u64,
    ) -> ReadResult<()> {
        let table = cursor.table();
        let key = cursor.key().unwrap_or_default();
        let hint = if self.stepped_over.is_multiple_of(HINT_LOOKUP_INTERVAL_PAIRS) {
            table.scan_skip_hint_containing(space, key, settled_below)
        } else {
            None
        };

        // Without a hint, step over the pair, and from time to time note the run so far.
        let Some(ScanSkipHint { first, last, index }) = hint else {
            self.stepped_over = self.stepped_over.wrapping_add(1);
            if self.stepped_over.is_multiple_of(REMOVED_RUN_RECORDING_INTERVAL_PAIRS) {
                table.add_scan_skip_hint(space, self.hint_through(Bytes::copy_from_slice(key), direction));
            }
            return cursor.step();
        };

        // With a hint, jump over it. A hint's `first` and `last` are in ascending order, while `near` and `far` are the
        // same keys in the scan's order. There are two cases, with the scan moving to the right:
        //
        // ```text
        // near ... self.from ... key ... far     the hint covers the run
        // self.from ... near ... key ... far     the run began before the hint
        // ```
        sometimes!("a scan jumped over removed pairs");
        let (near, far) = if direction == Direction::Ascending { (first, last) } else { (last, first) };
        self.latest_removal = self.latest_removal.max(index);

        if direction.order(&near, &self.from).is_le() {
            // The hint already covers the whole run, and the run now begins where the hint does.
            self.from = near;
        } else {
            // The run began before the hint. Note both as one hint, so that the next scan needs a single jump.
            table.add_scan_skip_hint(space, self.hint_through(far.clone(), direction));
        }

        self.stepped_over = 0;
        seek_past(cursor, &far)
    }

    /// Returns a hint for this run, from its first key through `key`.
    fn hint_through(&self, key: Bytes, direction: Direction) -> ScanSkipHint {
        let from = self.from.clone();
        let (first, last) = if direction == Direction::Ascending { (from, key) } else { (key, from) };
        ScanSkipHint { first, last, index: self.latest_removal }
    }
}

/// Moves `cursor` to the first key beyond `key`, in the cursor's direction.
fn seek_past(cursor: &mut TableCursor, key: &[u8]) -> ReadResult<()> {
    cursor.seek(key)?;
    if cursor.key() == Some(key) { cursor.step() } else { Ok(()) }
}

impl LayerCursor<'_> {
    /// Returns the cursor's current key, or `None` if it is exhausted.
    #[inline]
    fn key(&self) -> Option<&[u8]> {
        match &self.pairs {
            LayerPairSource::Tree(next, _) => next.map(|(_, pair)| pair.key),
            LayerPairSource::View(cursor) => cursor.current().map(|(key, ..)| key),
            LayerPairSource::Table(cursor, _) => cursor.key(),
        }
    }

    /// Orders two cursors by their current keys in the scan's direction, and the newer layer first for equal keys.
    fn merge_order(&self, other: &Self, direction: Direction) -> std::cmp::Ordering {
        let key = self.key().unwrap_or_default();
        let other_key = other.key().unwrap_or_default();
        direction.order(key, other_key).then(self.age.cmp(&other.age))
    }
}

impl LayerTombstoneCursor<'_> {
    /// Returns the log index at which this layer removed `key`, or `None` if it has no tombstone for the key. Keys must
    /// be asked for in the scan's order.
    fn tombstone_index_of(&mut self, key: &[u8]) -> ReadResult<Option<u64>> {
        match self {
            Self::Tree(tree) => Ok(tree.get(key).map(|(_, tombstone)| tombstone.version)),
            // A key that has a value in the view is taken from there, and is never asked for.
            Self::View(layers) => Ok(layers.find_in_view(key)?.map(|removal| removal.version)),
            Self::Table(cursor) => {
                cursor.seek(key)?;
                if cursor.key() != Some(key) {
                    return Ok(None);
                }
                cursor.version().map(Some)
            }
        }
    }
}
