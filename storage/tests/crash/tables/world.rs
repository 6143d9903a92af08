//! A log with tables, and the steps of which scripts are made. The change at each index follows from the index alone.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use raftmap_storage::Wal;
use raftmap_storage::model::{FsOperation, ModelFs, PowerCutEffect};
use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::table::{
    BlockCache, Direction, DiskWaitPolicy, KeySorter, KeySpace, Table, TableCursor, TableDir, TableFormat,
    TableName, TablePart, TableRecord, TableWriter, TombstonePolicy,
};

use crate::history::StateHistory;
use crate::world::{LogStep, World, dir, open_and_read};

/// Each key's version, and its value unless it was removed.
pub(super) type Records = BTreeMap<Vec<u8>, (u64, Option<Vec<u8>>)>;

/// Tables that end after this index have the second format, and the changes since then also as expiries.
const UPGRADE_INDEX: u64 = 5;

/// One step of a script.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    /// Commits so many entries, writes their table and the snapshot file, and queues the SNAPSHOT record.
    Snapshot(usize),
    /// Receives another member's changes from the first index to the second, writes the snapshot file, and queues its record.
    Install(u64, u64),
    /// Makes the queued record durable, and purges the log.
    Record,
    /// Merges the tables from this position on.
    Merge(usize, TombstonePolicy),
    Unlink,
    Kill,
    PowerCut(u64),
}

/// Why a step has ended early.
#[derive(Debug)]
pub(super) enum Failure {
    Log(#[expect(dead_code, reason = "shown by Debug")] String),
    Table(SnapshotError),
}

impl From<String> for Failure {
    fn from(error: String) -> Self {
        Self::Log(error)
    }
}

impl From<SnapshotError> for Failure {
    fn from(error: SnapshotError) -> Self {
        Self::Table(error)
    }
}

pub(super) struct Node {
    pub(super) log: World,
    pub(super) dir: TableDir<ModelFs>,
    /// The index of the snapshot whose record is durable.
    pub(super) recorded: u64,
}

/// The last change of each key within a range of indexes.
fn changes(name: TableName) -> Records {
    let change = |index: u64| {
        let value =
            (!index.is_multiple_of(3)).then(|| vec![index as u8; [0, 20, 400, 20][index as usize % 4]]);
        (format!("key {}", index % 7).into(), (index, value))
    };
    (name.after + 1..=name.through).map(change).collect()
}

fn expiry_changes(name: TableName) -> Records {
    changes(TableName { after: name.after.max(UPGRADE_INDEX), ..name })
}

pub(super) fn add_all(
    writer: &mut TableWriter<ModelFs>,
    space: KeySpace,
    records: &Records,
) -> Result<(), SnapshotError> {
    for (key, (version, value)) in records {
        let part = if value.is_some() { space.records() } else { space.tombstones() };
        writer.add(TableRecord {
            part,
            key,
            value: value.as_deref().unwrap_or_default(),
            version: *version,
        })?;
    }
    Ok(())
}

/// Adds the changes of `name` in the format of its time. `kept` chooses among them.
fn add_changes(
    writer: &mut TableWriter<ModelFs>,
    name: TableName,
    kept: fn(Records) -> Records,
) -> Result<(), SnapshotError> {
    if name.through <= UPGRADE_INDEX {
        writer.set_format(TableFormat::First);
    }
    add_all(writer, KeySpace::Pairs, &kept(changes(name)))?;
    add_all(writer, KeySpace::Expiries, &kept(expiry_changes(name)))
}

fn pairs(mut records: Records) -> Records {
    records.retain(|_, (_, value)| value.is_some());
    records
}

/// The map of these tables, which are given oldest first.
fn map_of(tables: &[Table], space: KeySpace) -> Result<Records, SnapshotError> {
    let mut records = Records::new();
    for (table, part) in
        tables.iter().flat_map(|table| [(table, space.records()), (table, space.tombstones())])
    {
        let mut cursor =
            TableCursor::new(table.clone(), part, Direction::Ascending, DiskWaitPolicy::Blocking);
        while cursor.key().is_some() {
            let TableRecord { key, value, version, .. } = cursor.record()?;
            records.insert(key.into(), (version, (!part.is_tombstones()).then(|| value.into())));
            cursor.step()?;
        }
    }
    Ok(pairs(records))
}

fn tables_of(fs: &ModelFs, wal: &Wal<ModelFs>) -> TableDir<ModelFs> {
    TableDir::new(fs.clone(), dir(), wal.disk_id(), BlockCache::new(0))
        .guarded(wal.guard())
        .with_block_bytes(256)
}

/// Starts on a crashed disk, and checks all of it. Returns the index of the recorded snapshot, and the number of calls before the
/// tables' recovery.
pub(super) fn start(disk: &ModelFs, history: &StateHistory) -> Result<(u64, u64), String> {
    let (wal, state) = open_and_read(disk)?;
    history.find_state(&state)?;
    let (dir, index, calls) = (tables_of(disk, &wal), state.base().index.0, disk.total_call_count());
    let tables = dir.recover(index).map_err(|error| error.to_string())?;
    let whole = TableName { after: 0, through: index };
    for (space, expected) in [(KeySpace::Pairs, changes(whole)), (KeySpace::Expiries, expiry_changes(whole))]
    {
        if map_of(&tables, space).map_err(|error| error.to_string())? != pairs(expected) {
            return Err(format!("{tables:?} are not the map at index {index}"));
        }
    }
    let left = dir.list().map_err(|error| error.to_string())?;
    let has_temporary = disk.files().iter().any(|path| path.to_string_lossy().contains("tmp-"));
    if has_temporary || !left.iter().copied().eq(tables.iter().map(Table::name)) {
        return Err(format!("index {index} needs {tables:?}, and {:?} are left", disk.files()));
    }
    Ok((index, calls))
}

impl Node {
    /// With `records_states`, every moment of the disk is recorded.
    pub(super) fn new(records_states: bool) -> Self {
        let mut log = World::new(1, records_states);
        Self { dir: tables_of(&log.fs.clone(), log.wal()), log, recorded: 0 }
    }

    /// The index of the newest snapshot.
    fn latest(&self) -> u64 {
        self.log.history.now().base().index.0
    }

    fn last(&self) -> u64 {
        self.log.history.now().last().index.0
    }

    pub(super) fn run(&mut self, script: &[Step]) {
        for step in script {
            self.step(*step).unwrap_or_else(|failure| panic!("{step:?}: {failure:?}"));
        }
    }

    pub(super) fn step(&mut self, step: Step) -> Result<(), Failure> {
        match step {
            Step::Snapshot(entries) => {
                let name = TableName { after: self.latest(), through: self.latest() + entries as u64 };
                if self.last() < name.through {
                    self.log.run(&[LogStep::Append(entries, 8), LogStep::Sync])?;
                    self.recorded = name.after;
                }
                let mut writer = self.dir.create(name, 0)?;
                add_changes(&mut writer, name, |all| all)?;
                writer.publish()?;
                self.log.act(LogStep::Snapshot(0))?;
            }
            Step::Install(after, through) => {
                let name = TableName { after, through };
                let mut writer = self.dir.create_writer_for_received_table(name, self.recorded)?;
                add_changes(&mut writer, name, if after == 0 { pairs } else { |all| all })?;
                if after == 0 && through > UPGRADE_INDEX {
                    // Blocks this small make runs of two keys.
                    let mut sorter = KeySorter::new(
                        &self.dir.clone().with_block_bytes(16),
                        through,
                        TablePart::ExpiryQueue,
                    );
                    (0..5).rev().try_for_each(|key| sorter.add([key].into()))?;
                    sorter.finish(&mut writer)?;
                }
                writer.publish()?;
                self.log.act(LogStep::Install(through - self.last()))?;
            }
            Step::Record => {
                self.log.act(LogStep::Sync)?;
                self.recorded = self.latest();
                self.log.act(LogStep::Maintenance)?;
            }
            Step::Merge(from, tombstones) => {
                let tables = self.dir.open_snapshot_tables(self.latest())?;
                assert!(self.dir.merge(&tables[from..], self.recorded, tombstones, || false)?.is_some());
            }
            Step::Unlink => _ = self.dir.unlink_obsolete(self.recorded, true)?,
            Step::Kill => self.restart(LogStep::Kill)?,
            Step::PowerCut(seed) => self.restart(LogStep::PowerCut(seed))?,
        }
        Ok(())
    }

    fn restart(&mut self, crash: LogStep) -> Result<(), Failure> {
        self.log.act(crash)?;
        (self.dir, self.recorded) = (tables_of(&self.log.fs.clone(), self.log.wal()), self.latest());
        Ok(self.dir.recover(self.recorded).map(drop)?)
    }

    /// Lets another thread do all of `work` after `calls` more calls. The result says whether it has. That thread would wait for a
    /// directory sync to return, so these do not count.
    pub(super) fn interleave_after(
        &self,
        mut calls: u64,
        work: impl FnOnce(&TableDir<ModelFs>) + Send + 'static,
    ) -> Box<dyn FnOnce() -> bool> {
        let pending = Arc::new(Mutex::new(Some((work, self.dir.clone()))));
        let due = pending.clone();
        self.log.fs.after_each_call(move |op| {
            calls = calls.saturating_sub((op != FsOperation::SyncDir).into());
            if calls == 0 && op != FsOperation::SyncDir {
                let taken = due.lock().unwrap().take();
                taken.into_iter().for_each(|(work, dir)| work(&dir));
            }
        });
        Box::new(move || pending.lock().unwrap().take().is_none())
    }
}

/// Checks that a start on `disk` succeeds, and that the next one finds the same snapshot after any of these power cuts.
pub(super) fn start_twice(disk: &ModelFs, history: &StateHistory, cuts: &[PowerCutEffect], when: &str) {
    let (index, _) = start(disk, history).unwrap_or_else(|error| panic!("{error}\n{when}"));
    for cut in cuts {
        let later = start(&disk.fork_after_power_cut(*cut), history).map(|(index, _)| index);
        assert_eq!(later, Ok(index), "{when}, a start, and a power cut ({cut:?})");
    }
}
