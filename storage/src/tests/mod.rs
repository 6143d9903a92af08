//! Tests of the log through its API, on the model disk and on real files.

mod counting;
mod damage;
mod failed_reads;
mod failed_writes;
mod foreign;
mod forged;
mod os;
mod pinned;
mod purging;
mod rebinding;
mod reclaim;
mod recovery;
mod recycling;
mod sealed;
mod segment_sizes;
mod sharing;
mod shortages;
mod spans;
mod spares;
mod threads;
mod upkeep;
mod usage;
mod verifying;
mod writing;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use crate::fs::Fs;
use crate::lsn::SegmentId;
use crate::model::{FaultEffect, FsOperation, ModelFs, ScheduledFsFault};
use crate::snapshot;
use crate::types::{
    Batch, ClusterId, Entry, HardState, Index, NodeId, Position, SnapshotId, SnapshotMark, StaticMembership,
    Term,
};
use crate::{
    DataDirIdentity, OpenError, RecoveredLog, SealedSegment, StoreError, Wal, WalOptions, WalSyncOutcome,
    find, open, open_keeping,
};

const CLUSTER: ClusterId = ClusterId([0xC1; 16]);
const IDENTITY: DataDirIdentity = DataDirIdentity { cluster: CLUSTER, node: NodeId(1) };
const DIR: &str = "/data/1";
const PAYLOAD_MAX: u32 = 1024;
/// Entries 7, 70 to 79, and so on are kept.
const KEEP: u8 = b'7';

/// Segments of 8 KiB: 4 KiB of header, and a few dozen small entries.
fn options() -> WalOptions {
    WalOptions { segment_bytes: 8192, payload_max: PAYLOAD_MAX, spares: 1, batch_bytes: 1 << 20 }
}

/// A log, with the state that a node would keep beside it.
struct Log<F: Fs> {
    fs: F,
    dir: PathBuf,
    wal: Wal<F>,
    recovered: RecoveredLog,
    sealed: Vec<Arc<SealedSegment>>,
    last: Position,
    number: u64,
}

fn open_model(fs: &ModelFs) -> Result<Log<ModelFs>, OpenError> {
    Log::open(fs, Path::new(DIR), options())
}

impl<F: Fs> Log<F> {
    fn open(fs: &F, dir: &Path, options: WalOptions) -> Result<Self, OpenError> {
        let (wal, recovered, kept) = open_keeping(fs.clone(), dir, IDENTITY, options, KEEP)?;
        let sealed = recovered.sealed.clone();
        let last = recovered.last;
        let log = Self { fs: fs.clone(), dir: dir.to_owned(), wal, recovered, sealed, last, number: 0 };
        let to_keep = |entry: &Entry| entry.payload.first() == Some(&KEEP);
        assert_eq!(kept, log.all().into_iter().filter(to_keep).collect::<Vec<_>>());
        Ok(log)
    }

    /// Queues a batch.
    fn push(&mut self, batch: Batch) -> u64 {
        self.number += 1;
        self.wal.push(self.number, batch).unwrap();
        self.number
    }

    /// Syncs once, and records a sealed segment.
    fn sync(&mut self) -> Result<WalSyncOutcome, StoreError> {
        let synced = self.wal.sync()?;
        self.sealed.extend(synced.sealed.clone());
        Ok(synced)
    }

    fn run_all_maintenance_jobs(&mut self) {
        while let Some(job) = self.wal.next_maintenance_job() {
            let done = job.run().unwrap();
            let stop = done.no_space();
            self.wal.finish_maintenance_job(done).unwrap();
            if stop {
                break;
            }
        }
    }

    /// Syncs, with maintenance jobs as needed, until nothing is queued.
    fn sync_all(&mut self) {
        while self.wal.queued() {
            let _ = self.sync().unwrap();
            self.run_all_maintenance_jobs();
        }
    }

    fn hard_state(&mut self, term: u64, vote: Option<u64>) {
        let hard_state = HardState { term: Term(term), vote: vote.map(NodeId) };
        self.push(Batch { hard_state: Some(hard_state), ..Batch::default() });
    }

    /// Queues entries of the log's term, each with its index in its payload.
    fn entries(&mut self, count: u64, term: u64, len: usize) {
        let entries: Vec<Entry> = (1..=count).map(|at| entry(self.last.index.0 + at, term, len)).collect();
        self.last = entries.last().map_or(self.last, |entry| entry.position);
        self.push(Batch { entries, ..Batch::default() });
    }

    fn truncate(&mut self, index: u64, term: u64) {
        self.last = Position::new(index, term);
        self.push(Batch { truncate: Some(self.last), ..Batch::default() });
    }

    /// Publishes a snapshot file and queues its record.
    fn snapshot(&mut self, index: u64, term: u64, reset: bool) -> SnapshotId {
        let snapshot = publish(&self.fs, &self.dir, index, term);
        if reset {
            self.last = snapshot.position;
        }
        self.push(Batch { snapshot: Some(SnapshotMark { snapshot, reset }), ..Batch::default() });
        snapshot
    }

    /// An entry from a sealed segment.
    fn sealed_entry(&self, index: u64) -> Entry {
        find(&self.sealed, Index(index)).unwrap().entry(Index(index)).unwrap()
    }

    /// Every entry that recovery found, from the sealed segments and the tail.
    fn all(&self) -> Vec<Entry> {
        let base = self.recovered.snapshot.map_or(0, |snapshot| snapshot.position.index.0);
        let tail = &self.recovered.tail;
        let tail_from = tail.first().map_or(self.recovered.last.index.0 + 1, |entry| entry.position.index.0);
        (base + 1..tail_from).map(|index| self.sealed_entry(index)).chain(tail.iter().cloned()).collect()
    }
}

fn publish<F: Fs>(fs: &F, dir: &Path, index: u64, term: u64) -> SnapshotId {
    let membership = StaticMembership { voters: [NodeId(1)].into() };
    let header =
        snapshot::SnapshotFileHeader { position: Position::new(index, term), cluster: CLUSTER, membership };
    let mut writer = snapshot::SnapshotFileWriter::create(fs.clone(), dir, header).unwrap();
    writer.write(format!("everything up to {index}").as_bytes()).unwrap();
    writer.publish().unwrap()
}

fn entry(index: u64, term: u64, len: usize) -> Entry {
    let mut payload = format!("{index}@{term} ").into_bytes();
    payload.resize(len.max(payload.len()), b'.');
    Entry::new(Position::new(index, term), Bytes::from(payload))
}

fn entries(range: std::ops::RangeInclusive<u64>, term: u64, len: usize) -> Vec<Entry> {
    range.map(|index| entry(index, term, len)).collect()
}

fn segment(id: u64) -> PathBuf {
    Path::new(DIR).join(crate::segment::file_name(SegmentId(id)))
}

/// The ids of the segment files.
fn segments(fs: &ModelFs) -> Vec<u64> {
    let names = fs.list(Path::new(DIR)).unwrap();
    names.iter().filter_map(|name| crate::segment::parse_file_name(name)).map(|id| id.0).collect()
}

/// The segment, offset, kind and durable_lsn of each frame.
fn frames(fs: &ModelFs) -> Vec<(u64, u64, &'static str, crate::Lsn)> {
    let mut frames = Vec::new();
    crate::dump(fs.fork_after_process_kill(), Path::new(DIR), |line| {
        if let crate::DumpLine::Frame { at, kind, durable, .. } = line {
            frames.push((at.segment(), at.offset(), kind, durable));
        }
    })
    .unwrap();
    frames
}

/// Makes the next call of this kind fail.
fn fail_next(fs: &ModelFs, operation: FsOperation, effect: FaultEffect) {
    fs.schedule_fault(ScheduledFsFault { on: Some(operation), after: 0, effect, lasting: false });
}
