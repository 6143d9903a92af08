//! Presents several consecutive tables as one: for each key, only the newest record.
//!
//! A table is an immutable sorted file with the keys that changed in a range of log indexes: after `after`, up to
//! `through`. A [`MergedTableView`] is the input of a merge, which writes the records to a new table. It is also what a
//! leader sends to a member that has fallen behind its log.
//!
//! A tombstone, the record of a removed key, is needed for two reasons. It hides the key's value in older tables, and
//! it tells a lagging member to remove the key. A merge that includes the oldest table has no older value to hide, so
//! it may drop the tombstones up to some log index. That index is the *horizon* of the resulting table. A member whose
//! map is older than the horizon would miss removals, and is sent the whole map instead of the changes.
//!
//! For example, table `0-100` has `a` and `b`, and table `100-200` has a new `a` and a tombstone for `b` from
//! index 150. With the horizon 100, their view has the new `a` and the tombstone. With the horizon 200 it has only the
//! new `a`, so a member at index 120 could not learn from it that `b` is gone.
//!
//! A table has several [key spaces](crate::table::parts). They are merged one after the other.

use super::cursor::{Direction, TableCursor};
use super::name::TableName;
use super::read::Table;
use super::{DiskWaitPolicy, KeySpace, TableError, TablePart, TableRecord};

/// Selects the tombstones that are kept by a merge that includes the oldest table. Any other merge keeps all
/// tombstones, because they hide pairs in older tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TombstonePolicy {
    /// Keeps all tombstones, so that the horizon does not move.
    KeepAll,
    /// Drops the tombstones of the oldest table, and keeps the newer ones for members that catch up.
    KeepRecent,
    /// Drops all tombstones.
    DropAll,
}

/// The changes within a range of log indexes, read from several tables as if they were one table for that range.
#[derive(Clone, Debug)]
pub struct MergedTableView {
    /// The tables that hold the changes, oldest first.
    tables: Vec<Table>,
    /// The range of log indexes. Records from before this range are left out.
    name: TableName,
    /// The log index up to which tombstones are left out.
    horizon: u64,
}

impl MergedTableView {
    /// Returns a view of everything in these consecutive tables, which are given oldest first. Returns `None` if
    /// `tables` is empty.
    pub fn merged(tables: &[Table], tombstones: TombstonePolicy) -> Option<Self> {
        let oldest = tables.first()?;
        let name = TableName { after: oldest.name().after, through: tables.last()?.name().through };

        // If there are tables older than these, every tombstone must stay.
        let has_older_tables = name.after > 0;
        let horizon = if has_older_tables {
            0
        } else {
            match tombstones {
                TombstonePolicy::KeepAll => oldest.tombstone_horizon(),
                TombstonePolicy::KeepRecent => oldest.name().through,
                TombstonePolicy::DropAll => name.through,
            }
        };
        Some(Self { tables: tables.into(), name, horizon })
    }

    /// Returns the changes that bring a map from log index `index` up to the end of `tables`, or `None` if that map is
    /// up to date. If tombstones after `index` have been dropped, the view holds the whole map instead.
    pub fn changes_since(tables: &[Table], index: u64) -> Option<Self> {
        let through = tables.last()?.name().through;
        if index >= through {
            return None;
        }

        let lacks_tombstones = index < tables.first()?.tombstone_horizon();
        let after = if lacks_tombstones { 0 } else { index };
        let tables = tables.iter().filter(|table| table.name().through > after).cloned().collect();

        // A whole map replaces the receiver's map, and so needs no tombstones.
        let horizon = if after == 0 { through } else { 0 };
        Some(Self { tables, name: TableName { after, through }, horizon })
    }

    /// Returns the range of log indexes whose changes the view holds.
    pub fn name(&self) -> TableName {
        self.name
    }

    /// Returns the log index up to which the view omits tombstones. See [`Table::tombstone_horizon`].
    pub fn tombstone_horizon(&self) -> u64 {
        self.horizon
    }

    /// Returns the tables that hold the changes, oldest first.
    pub fn tables(&self) -> &[Table] {
        &self.tables
    }

    /// Passes each record to `take`, ordered by key space and then by key. Returns `true` after the last record, or
    /// `false` as soon as `is_cancelled` returns `true`. Blocks on the disk.
    ///
    /// # Errors
    /// A table cannot be read, or `take` has failed.
    pub fn for_each(
        &self,
        is_cancelled: impl Fn() -> bool,
        mut take: impl FnMut(TableRecord<'_>) -> Result<(), TableError>,
    ) -> Result<bool, TableError> {
        let mut records = self.records_after(KeySpace::Pairs, &[])?;
        while !is_cancelled() {
            let has_stepped = records.step(&mut take)?;
            if !has_stepped {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns a cursor that starts after `key` in `space`, and continues through the later key spaces. An empty `key`
    /// starts at the beginning of `space`. Blocks on the disk.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn records_after(&self, space: KeySpace, key: &[u8]) -> Result<MergedRecordCursor, TableError> {
        // Each table contributes two inputs: its records and its tombstones. Records count if they lie within the
        // view's range, and tombstones only if they also lie above the horizon.
        let tombstones_after = self.name.after.max(self.horizon);
        let mut inputs = Vec::with_capacity(2 * self.tables.len());
        for (age, table) in self.tables.iter().rev().enumerate() {
            inputs.push(Box::new(MergeInput::new(table, space.records(), age, self.name.after)));
            inputs.push(Box::new(MergeInput::new(table, space.tombstones(), age, tombstones_after)));
        }

        // Move each input to `key`, drop those that have ended, and put the input with the next record first.
        for input in &mut inputs {
            input.cursor.seek(key)?;
        }
        inputs.retain(|input| input.cursor.key().is_some());
        inputs.sort_by(|one, other| one.rank().cmp(&other.rank()));

        // With `key` as the last key seen, the cursor skips the records of `key` itself.
        let last = if key.is_empty() { None } else { Some(key.to_vec()) };
        Ok(MergedRecordCursor { view: self.clone(), space, inputs, last })
    }
}

/// A position in the records of a [`MergedTableView`]. It performs a k-way merge of the tables, one key space at a
/// time.
#[derive(Debug)]
pub struct MergedRecordCursor {
    view: MergedTableView,
    /// The key space that is being merged.
    space: KeySpace,
    /// The inputs that have records left, sorted by [`MergeInput::rank`]. The first input has the next record.
    #[allow(clippy::vec_box, reason = "they are rotated at each step")]
    inputs: Vec<Box<MergeInput>>,
    /// The last key seen. Further records of this key come from older tables, and are skipped.
    last: Option<Vec<u8>>,
}

impl MergedRecordCursor {
    /// Consumes one record of one table, and passes it to `take` if it belongs to the view. Returns `false` if no
    /// record was left.
    ///
    /// A step may return `true` without calling `take`, because the record was superseded, too old, or a dropped
    /// tombstone.
    ///
    /// # Errors
    /// A table cannot be read, or `take` has failed. The cursor must not be used after an error.
    #[inline]
    pub fn step(
        &mut self,
        take: impl FnOnce(TableRecord<'_>) -> Result<(), TableError>,
    ) -> Result<bool, TableError> {
        // Move on to the next key space that has records.
        while self.inputs.is_empty()
            && let Some(next) = KeySpace::from_number(self.space as u64 + 1)
        {
            *self = self.view.records_after(next, &[])?;
        }
        let Self { inputs, last, .. } = self;
        let Some(first) = inputs.first_mut() else { return Ok(false) };

        // The first record of each key is the newest, and the only one that counts. Even if it is left out, it hides
        // the older records of its key.
        let key = first.cursor.key();
        if key != last.as_deref() {
            key.unwrap_or_default().clone_into(last.get_or_insert_default());
            if first.cursor.version()? > first.after {
                take(first.cursor.record()?)?;
            }
        }

        // Advance the input, and move it to its new place in the order.
        first.cursor.step()?;
        if first.cursor.key().is_none() {
            inputs.remove(0);
        } else {
            let new_position = inputs[1..].iter().take_while(|other| other.rank() < inputs[0].rank()).count();
            inputs[..=new_position].rotate_left(1);
        }
        Ok(true)
    }
}

/// One sorted input of a merge: either the records or the tombstones of one table, in one key space.
#[derive(Debug)]
struct MergeInput {
    cursor: TableCursor,
    /// The position of the table, counted from 0 for the newest.
    age: usize,
    /// Records whose version (log index) is at most this are left out of the view.
    after: u64,
}

impl MergeInput {
    /// Creates an input at the first record of `part` in `table`.
    fn new(table: &Table, part: TablePart, age: usize, after: u64) -> Self {
        let cursor = TableCursor::new(table.clone(), part, Direction::Ascending, DiskWaitPolicy::Blocking);
        Self { cursor, age, after }
    }

    /// Returns the sort key of this input. The lowest key comes first, and among equal keys the newest table.
    fn rank(&self) -> (Option<&[u8]>, usize) {
        (self.cursor.key(), self.age)
    }
}
