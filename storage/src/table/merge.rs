//! The newest record of each key in consecutive tables, and which tombstones must stay among them.

use super::cursor::{Direction, TableCursor};
use super::name::TableName;
use super::read::Table;
use super::{DiskWaitPolicy, KeySpace, TableError, TableRecord};

/// Which tombstones a merge with the oldest table keeps. Any other merge keeps all: they hide pairs of older tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TombstonePolicy {
    /// All, so that the horizon stays.
    KeepAll,
    /// Those that the oldest table did not have yet, for members that catch up.
    KeepRecent,
    /// None.
    DropAll,
}

/// What has changed within a range of log indexes, as a table of that name holds it.
#[derive(Clone, Debug)]
pub struct MergedTableView {
    tables: Vec<Table>,
    name: TableName,
    horizon: u64,
}

impl MergedTableView {
    /// All that these consecutive tables hold, which are given oldest first. `None`: there is no table.
    pub fn merged(tables: &[Table], tombstones: TombstonePolicy) -> Option<Self> {
        let oldest = tables.first()?.name();
        let through = tables.last()?.name().through;
        let horizon = match tombstones {
            _ if oldest.after > 0 => 0,
            TombstonePolicy::KeepRecent => oldest.through,
            TombstonePolicy::DropAll => through,
            TombstonePolicy::KeepAll => tables.first()?.tombstone_horizon(),
        };
        Some(Self { tables: tables.into(), name: TableName { after: oldest.after, through }, horizon })
    }

    /// What a map that is at `index` lacks of the map of these tables. That is the whole map if tombstones since then are gone.
    /// `None`: it lacks nothing.
    pub fn changes_since(tables: &[Table], index: u64) -> Option<Self> {
        let through = tables.last()?.name().through;
        if index >= through {
            return None;
        }
        let after = if index < tables.first()?.tombstone_horizon() { 0 } else { index };
        let tables = tables.iter().filter(|table| table.name().through > after).cloned().collect();
        Some(Self {
            tables,
            name: TableName { after, through },
            horizon: if after == 0 { through } else { 0 },
        })
    }

    /// The range of log indexes.
    pub fn name(&self) -> TableName {
        self.name
    }

    /// See [`Table::tombstone_horizon`].
    pub fn tombstone_horizon(&self) -> u64 {
        self.horizon
    }

    /// The tables that have the changes, oldest first.
    pub fn tables(&self) -> &[Table] {
        &self.tables
    }

    /// Passes the records to `take` by key space and key, until `is_cancelled`. Returns whether it has passed all. Blocks on the disk.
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
            if !records.step(&mut take)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The records of `space` whose keys are above `key`, all of them if that is empty, and those of the later spaces. Blocks on the
    /// disk.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn records_after(&self, space: KeySpace, key: &[u8]) -> Result<MergedRecordCursor, TableError> {
        let of_table = |(age, table): (usize, &Table)| {
            let parts =
                [(space.records(), self.name.after), (space.tombstones(), self.name.after.max(self.horizon))];
            parts.map(|(part, after)| {
                let cursor =
                    TableCursor::new(table.clone(), part, Direction::Ascending, DiskWaitPolicy::Blocking);
                Box::new(MergeInput { cursor, age, after })
            })
        };
        let mut inputs: Vec<_> = self.tables.iter().rev().enumerate().flat_map(of_table).collect();
        inputs.iter_mut().try_for_each(|input| input.cursor.seek(key))?;
        inputs.retain(|input| input.cursor.key().is_some());
        inputs.sort_by(|one, other| one.rank().cmp(&other.rank()));
        Ok(MergedRecordCursor {
            view: self.clone(),
            space,
            inputs,
            last: (!key.is_empty()).then(|| key.into()),
        })
    }
}

/// A position in the records of [`MergedTableView`].
#[derive(Debug)]
pub struct MergedRecordCursor {
    view: MergedTableView,
    space: KeySpace,
    /// In the order of their ranks.
    #[allow(clippy::vec_box, reason = "they are rotated at each step")]
    inputs: Vec<Box<MergeInput>>,
    last: Option<Vec<u8>>,
}

impl MergedRecordCursor {
    /// Moves past one record of one table, and passes it to `take` unless it is left out. `false`: there was none.
    ///
    /// # Errors
    /// A table cannot be read, or `take` has failed. No further step may follow.
    #[inline]
    pub fn step(
        &mut self,
        take: impl FnOnce(TableRecord<'_>) -> Result<(), TableError>,
    ) -> Result<bool, TableError> {
        while self.inputs.is_empty()
            && let Some(next) = KeySpace::from_number(self.space as u64 + 1)
        {
            *self = self.view.records_after(next, &[])?;
        }
        let Self { inputs, last, .. } = self;
        let Some(first) = inputs.first_mut() else { return Ok(false) };
        if first.cursor.key() != last.as_deref() {
            first.cursor.key().unwrap_or_default().clone_into(last.get_or_insert_default());
            if first.cursor.version()? > first.after {
                take(first.cursor.record()?)?;
            }
        }
        first.cursor.step()?;
        if first.cursor.key().is_none() {
            inputs.remove(0);
        } else {
            let passed = inputs[1..].iter().take_while(|other| other.rank() < inputs[0].rank()).count();
            inputs[..=passed].rotate_left(1);
        }
        Ok(true)
    }
}

/// One part of one table.
#[derive(Debug)]
struct MergeInput {
    cursor: TableCursor,
    /// 0 for the newest table.
    age: usize,
    /// Records up to this version are left out.
    after: u64,
}

impl MergeInput {
    /// The lowest key comes first, and of equal keys the newest record.
    fn rank(&self) -> (Option<&[u8]>, usize) {
        (self.cursor.key(), self.age)
    }
}
