//! The load on the logged device: a private map grows, shrinks and grows again, and is crashed and closed in between.

use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raftmap::storage::random::SplitMix64;
use raftmap::{Clerk, Node, OpenOptions, Transaction};

use super::files::{self, TableChanges};
use super::history::{KEYS, RecordedWrite, WRITERS, WriteHistory, key_name, ttl_of, value};
use crate::block_log;
use crate::error::{Result, ScriptError, SetupContext};
use crate::ledger::BlockLogPosition;
use crate::skipped_syncs::{SkippedSync, SyncSkippingFs};

/// For each run of the map: the writes of each writer, and the percentage of their changes that are deletes.
type Runs = &'static [(usize, u64)];
pub(super) const LONG_RUNS: Runs = &[(250, 15), (150, 30), (100, 85), (200, 15)];
/// With these, most of the device's writes belong to an open, a run's first write, or a close.
pub(super) const SHORT_RUNS: Runs = &[(1, 15); 300];
/// The longest value that a table stores next to its key. Longer values are stored separately.
const INLINE_VALUE_MAX: u64 = 2048;

/// The events of one recording.
#[derive(Debug)]
pub(super) struct Recording {
    pub(super) history: WriteHistory,
    pub(super) changes: TableChanges,
    /// The position from which the map exists on the device.
    pub(super) begin: BlockLogPosition,
    /// The position at which each open of the map began.
    pub(super) opens: Vec<BlockLogPosition>,
    pub(super) end: BlockLogPosition,
}

/// A recording in progress.
struct Recorder {
    dir: Box<Path>,
    log: File,
    changes: Mutex<TableChanges>,
}

impl Recorder {
    fn now(&self) -> Result<BlockLogPosition> {
        block_log::read_entry_count(&self.log).or_broken("reading the block log's count")
    }

    fn changes(&self) -> MutexGuard<'_, TableChanges> {
        self.changes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn list_tables(&self) -> Result<()> {
        let mut changes = self.changes();
        changes.record_listing(files::list_tables(&self.dir), self.now()?);
        Ok(())
    }
}

/// Runs the load in `dir`, on the device whose block log is `log`. `inherited`: the writes that the directory holds already.
pub(super) async fn run(
    dir: &Path,
    log: File,
    options: &OpenOptions,
    runs: Runs,
    lie: Option<SkippedSync>,
    seed: u64,
    inherited: Option<WriteHistory>,
) -> Result<Recording> {
    let changes = Mutex::new(TableChanges::new(files::list_tables(dir)));
    let recorder = Arc::new(Recorder { dir: dir.into(), log, changes });
    let mut begin = 0;
    if inherited.is_none() {
        close(open(dir, options, None).await?).await?;
        begin = recorder.now()?;
    }
    let (mut history, mut random, mut opens) = (inherited.unwrap_or_default(), SplitMix64(seed), Vec::new());
    for &(writes, deletes) in runs {
        opens.push(recorder.now()?);
        let node = open(dir, options, lie).await?;
        recorder.list_tables()?;
        let spawn = |(id, done): (usize, &mut Vec<RecordedWrite>)| {
            let (done, random) = (std::mem::take(done), SplitMix64(random.draw()));
            let writer = Writer { id, done, random, deletes, map: node.clerk(), recorder: recorder.clone() };
            tokio::spawn(writer.run(writes))
        };
        let tasks: Vec<_> = history.0.iter_mut().enumerate().map(spawn).collect();
        for (done, task) in history.0.iter_mut().zip(tasks) {
            *done = task.await.or_broken("waiting for a writer")??;
        }
        match random.below(2) {
            0 => node.crash(),
            _ => close(node).await?,
        }
        recorder.list_tables()?;
    }
    let changes = std::mem::take(&mut *recorder.changes());
    Ok(Recording { history, changes, begin, opens, end: recorder.now()? })
}

async fn open(dir: &Path, options: &OpenOptions, lie: Option<SkippedSync>) -> Result<Node> {
    let opened = match lie {
        None => Node::open_with(dir, options.clone()).await,
        Some(lie) => Node::open_on(SyncSkippingFs(lie), dir.into(), options.clone()).await,
    };
    opened.map_err(|error| {
        ScriptError::CheckFailed(format!("the map does not open: {}", raftmap::chain(&error)))
    })
}

async fn close(node: Node) -> Result<()> {
    node.shutdown().await.map_err(|fault| ScriptError::CheckFailed(format!("the map has stopped: {fault}")))
}

struct Writer {
    id: usize,
    done: Vec<RecordedWrite>,
    random: SplitMix64,
    /// The percentage of changes that are deletes.
    deletes: u64,
    map: Clerk,
    recorder: Arc<Recorder>,
}

impl Writer {
    async fn run(mut self, writes: usize) -> Result<Vec<RecordedWrite>> {
        for _ in 0..writes {
            let keys = if self.random.below(3) == 0 { 2 + self.random.below(7) } else { 1 };
            let changes: Vec<_> = (0..keys).map(|_| self.draw_change()).collect();
            let sent = self.recorder.now()?;
            let mut write =
                RecordedWrite { changes: changes.into_iter().collect(), version: 0, sent, acked: 0 };
            write.version = (self.send(&write).await).map_err(|error| {
                ScriptError::CheckFailed(format!("a write failed: {}", raftmap::chain(&error)))
            })?;
            write.acked = self.recorder.now()?;
            self.done.push(write);
            self.recorder.list_tables()?;
        }
        Ok(self.done)
    }

    fn draw_change(&mut self) -> (usize, Option<usize>) {
        let key = self.random.below((KEYS / WRITERS) as u64) as usize * WRITERS + self.id;
        let length = match self.random.below(12) {
            0 => INLINE_VALUE_MAX + self.random.below(2 * INLINE_VALUE_MAX),
            _ => self.random.below(500),
        };
        (key, (self.random.below(100) >= self.deletes).then_some(length as usize))
    }

    /// Sends the write, and returns the version of the keys that it put.
    async fn send(&self, write: &RecordedWrite) -> raftmap::Result<u64> {
        let nth = self.done.len();
        let steps: Vec<_> = (write.changes.iter())
            .map(|(key, length)| (key_name(*key), length.map(|length| value(*key, nth, length))))
            .collect();
        match steps.as_slice() {
            [(key, Some(value))] if ttl_of(value).is_none() => self.map.put(key, value).await,
            [(key, None)] => self.map.delete(key).await.map(|_| 0),
            _ => {
                let add =
                    |transaction: Transaction, (key, value): &(String, Option<bytes::Bytes>)| match value {
                        Some(value) => match ttl_of(value) {
                            Some(ttl) => transaction.put_for(key, value, ttl),
                            None => transaction.put(key, value),
                        },
                        None => transaction.delete(key),
                    };
                self.map.apply(steps.iter().fold(Transaction::new(), add)).await
            }
        }
    }
}
