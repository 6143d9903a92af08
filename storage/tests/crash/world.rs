//! A log on a model disk together with its history, and the steps of which scripts are made.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use raftmap_storage::model::{ModelFs, PowerCutEffect};
use raftmap_storage::snapshot::{SnapshotFileHeader, SnapshotFileWriter};
use raftmap_storage::types::{
    Batch, ClusterId, Entry, EntryMeta, HardState, Index, NodeId, Position, SnapshotId, SnapshotMark,
    StaticMembership, Term,
};
use raftmap_storage::{
    DataDirIdentity, OpenError, RecoveredLog, SpaceReclaimStep, Wal, WalMaintenanceJob,
    WalMaintenanceOutcome, WalOptions, find, open, open_keeping,
};

use crate::history::{Item, State, StateHistory};

pub(crate) const DIR: &str = "/data";

/// Entries with this serial number are kept, and each 256th after it.
const KEEP: u8 = 3;

pub(crate) fn dir() -> &'static Path {
    Path::new(DIR)
}

pub(crate) fn identity() -> DataDirIdentity {
    DataDirIdentity { cluster: ClusterId([7; 16]), node: NodeId(1) }
}

/// Segments of 8 KiB, half of it header: a few entries fill one.
pub(crate) fn options() -> WalOptions {
    WalOptions { segment_bytes: 8192, payload_max: 600, spares: 1, batch_bytes: 2048 }
}

/// One step of a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogStep {
    /// Queues this many entries of this many bytes, as one batch.
    Append(usize, usize),
    /// Queues one entry that spans so many indexes before its own, of so many bytes.
    Span(u8, usize),
    /// Queues a new term with a vote.
    Vote,
    /// Queues one batch with a new term, a truncation by this many entries, and one entry, as for a new leader.
    Overwrite(usize),
    /// Queues a truncation by so many entries, alone.
    Truncate(usize),
    /// Publishes a snapshot so many entries below the last one, and queues its record.
    Snapshot(usize),
    /// Publishes a leader's snapshot so many entries beyond the last one, and queues its record with a reset.
    Install(u64),
    /// Syncs until nothing is queued, maintenance jobs in between.
    Sync,
    /// One call of sync, whatever is queued.
    SyncOnce,
    /// Does all maintenance jobs.
    Maintenance,
    /// Takes the next maintenance job for another thread, which has not started it yet.
    TakeMaintenanceJob,
    /// That thread runs the maintenance job. The log does not get the result yet.
    RunMaintenanceJob,
    /// Begins a step of giving space back, and runs syncs and maintenance jobs until it has ended.
    GiveBack(SpaceReclaimStep),
    /// The last witness is made durable.
    Idle,
    /// The last witness is made durable, and the log is opened again without a new stop mark.
    Reopen,
    /// The log is closed with a stop mark, and opened again.
    Close,
    /// The same without a sync of the last witness, as a private map does it.
    CloseWithoutWitness,
    /// Killed, and opened again.
    Kill,
    /// The power is cut, and it is opened again.
    PowerCut(u64),
}

/// The disk at one moment, and the states that recovery may find on it.
#[derive(Clone, Debug)]
pub(crate) struct Moment {
    pub(crate) disk: ModelFs,
    pub(crate) call: u64,
    pub(crate) history: StateHistory,
    /// The step that was running.
    pub(crate) act: Option<LogStep>,
}

/// A log and its history.
pub(crate) struct World {
    pub(crate) fs: ModelFs,
    pub(crate) options: WalOptions,
    /// Whether the segments grow from the smallest size to that of `options`.
    grows: bool,
    pub(crate) wal: Option<Wal<ModelFs>>,
    pub(crate) history: StateHistory,
    next_number: u64,
    /// The history as of certain calls of `fs`, oldest first.
    known: Vec<(u64, StateHistory, Option<LogStep>)>,
    pub(crate) moments: Vec<Moment>,
    records_states: bool,
    acting: Option<LogStep>,
    /// A maintenance job that another thread has taken, and one that it has finished.
    job: Option<WalMaintenanceJob<ModelFs>>,
    done: Option<WalMaintenanceOutcome<ModelFs>>,
}

/// The state of a recovered log, with every entry read back.
pub(crate) fn read_state(recovered: &RecoveredLog) -> Result<State, String> {
    let base = recovered.snapshot.map_or(Position::ZERO, |snapshot| snapshot.position);
    let mut items = Vec::new();
    while items.len() < recovered.log.len() {
        let index = Index(base.index.0 + 1 + items.len() as u64);
        let entry = read_entry(recovered, index)?;
        let term = entry.position.term;
        let item = item(&entry.payload, term).ok_or(format!("entry {index} has a payload never proposed"))?;
        let mut expected = vec![EntryMeta { term, payload_len: 0 }; item.earlier.into()];
        expected.push(EntryMeta { term, payload_len: item.size as u32 });
        let same = entry.position.index.0 == index.0 + u64::from(item.earlier);
        if !same || !recovered.log[items.len()..].starts_with(&expected) || !entry.is_intact() {
            return Err(format!("entry {index} is {entry:?}, expected {:?}", recovered.log[items.len()]));
        }
        items.extend(std::iter::repeat_n(item, expected.len()));
    }
    let state = State { hard_state: recovered.hard_state, snapshot: recovered.snapshot, items };
    if state.last() != recovered.last {
        return Err(format!("last is {}, the entries end at {}", recovered.last, state.last()));
    }
    Ok(state)
}

fn read_entry(recovered: &RecoveredLog, index: Index) -> Result<Entry, String> {
    let begins_there = |entry: &&Entry| entry.position.index.0 == index.0 + span_of(&entry.payload) - 1;
    if let Some(entry) = recovered.tail.iter().find(begins_there) {
        return Ok(entry.clone());
    }
    let segment = find(&recovered.sealed, index).ok_or(format!("entry {index} is nowhere"))?;
    segment.entry(index).map_err(|error| error.to_string())
}

fn span_of(payload: &[u8]) -> u64 {
    1 + payload.get(7).copied().map_or(0, u64::from)
}

fn item(payload: &Bytes, term: Term) -> Option<Item> {
    let serial = u64::from_le_bytes(*payload.first_chunk()?) << 8 >> 8;
    let item = Item { term, serial, size: payload.len(), earlier: payload[7] };
    (item.payload() == payload).then_some(item)
}

/// Opens the log and reads all of it.
pub(crate) fn open_and_read(fs: &ModelFs) -> Result<(Wal<ModelFs>, State), String> {
    open_and_read_with(fs, options())
}

pub(crate) fn open_and_read_with(fs: &ModelFs, options: WalOptions) -> Result<(Wal<ModelFs>, State), String> {
    let opened = open_keeping(fs.clone(), dir(), identity(), options, KEEP);
    let (mut wal, recovered, kept) = opened.map_err(|error| error.to_string())?;
    wal.allow_spans(span_of);
    let state = read_state(&recovered)?;
    let payloads = state
        .items
        .chunk_by(Item::eq)
        .map(|same| same[0].payload())
        .filter(|payload| payload.first() == Some(&KEEP));
    if !payloads.eq(kept.iter().map(|entry| entry.payload.clone())) {
        return Err(format!("other entries were kept: {kept:?}"));
    }
    Ok((wal, state))
}

/// Opens a crashed disk that may have a fault scheduled. Returns whether it opened.
pub(crate) fn attempt_open(fs: &ModelFs, options: WalOptions) -> Result<bool, String> {
    match open_and_read_with(fs, options) {
        Ok(_) => Ok(true),
        Err(_) if was_fault_injected(fs) => Ok(false),
        Err(error) => Err(format!("a sound disk does not open: {error}")),
    }
}

fn was_fault_injected(fs: &ModelFs) -> bool {
    !fs.take_injected_faults().is_empty()
}

pub(crate) fn try_open(fs: &ModelFs) -> Result<(Wal<ModelFs>, RecoveredLog), OpenError> {
    open(fs.clone(), dir(), identity(), options())
}

/// Every file but the lock, with its bytes.
pub(crate) fn segments(fs: &ModelFs) -> Vec<PathBuf> {
    let ours = |path: &PathBuf| path.file_name().is_some_and(|name| name != "LOCK");
    fs.files().into_iter().filter(ours).collect()
}

impl World {
    /// A log in a new directory. With `records_states`, every moment is recorded from the first call on.
    pub(crate) fn new(seed: u64, records_states: bool) -> Self {
        Self::on(ModelFs::new(seed), records_states).expect("a disk without faults")
    }

    /// A log on `fs`, which is empty or has no acknowledged state.
    pub(crate) fn on(fs: ModelFs, records_states: bool) -> Result<Self, String> {
        Self::with(fs, options(), records_states)
    }

    /// The same, with other options than the usual ones.
    pub(crate) fn with(fs: ModelFs, options: WalOptions, records_states: bool) -> Result<Self, String> {
        let mut world = Self { options, ..Self::closed(fs, records_states) };
        world.open()?;
        Ok(world)
    }

    /// The same, with segments that grow to those of `options`.
    pub(crate) fn growing(fs: ModelFs, options: WalOptions, records_states: bool) -> Result<Self, String> {
        let mut world = Self { options, grows: true, ..Self::closed(fs, records_states) };
        world.open()?;
        Ok(world)
    }

    /// Continues on `fs`, which holds `state`, with a history that begins there.
    pub(crate) fn take_over(fs: ModelFs, state: &State) -> Result<Self, String> {
        let history = StateHistory::beginning_with(state.clone());
        let mut world = Self { history, ..Self::closed(fs, false) };
        world.open()?;
        Ok(world)
    }

    fn closed(fs: ModelFs, records_states: bool) -> Self {
        Self {
            fs,
            options: options(),
            grows: false,
            wal: None,
            history: StateHistory::default(),
            next_number: 1,
            known: Vec::new(),
            moments: Vec::new(),
            records_states,
            acting: None,
            job: None,
            done: None,
        }
    }

    /// Continues the same history on the disk that a crash has left.
    pub(crate) fn recover_on(&mut self, fs: ModelFs) -> Result<(), String> {
        self.close();
        self.fs = fs;
        self.open()
    }

    /// Opens the log. The history continues from the recovered state.
    fn open(&mut self) -> Result<(), String> {
        if self.records_states {
            self.fs.record_states();
        }
        self.note();
        let first = if self.grows { self.options.with_initial_segment_bytes(0) } else { self.options };
        let (mut wal, state) = open_and_read_with(&self.fs, first)?;
        if self.grows {
            wal.enable_segment_growth_up_to(self.options).map_err(text)?;
        }
        wal.recycle_segments(2 * self.options.segment_bytes);
        let at = self.history.find_state(&state)?;
        self.history.continue_from(at);
        self.note();
        self.wal = Some(wal);
        Ok(())
    }

    fn note(&mut self) {
        if self.records_states {
            self.known.push((self.fs.total_call_count(), self.history.clone(), self.acting));
        }
    }

    /// Drops the log, and pairs each recorded disk with the history of its moment.
    fn close(&mut self) {
        (self.wal, self.job, self.done) = (None, None, None);
        let known = std::mem::take(&mut self.known);
        for (call, disk) in self.fs.take_recorded_states() {
            let last = known.iter().rev().find(|(at, ..)| *at <= call);
            let (_, history, act) = last.expect("noted before the first call").clone();
            self.moments.push(Moment { disk, call, history, act });
        }
    }

    /// Ends the script: all its moments.
    pub(crate) fn finish(mut self) -> (ModelFs, StateHistory, Vec<Moment>) {
        self.close();
        (self.fs, self.history, self.moments)
    }

    /// Performs the steps; ends at the first that fails.
    pub(crate) fn run(&mut self, script: &[LogStep]) -> Result<(), String> {
        script.iter().try_for_each(|act| self.act(*act))
    }

    pub(crate) fn act(&mut self, act: LogStep) -> Result<(), String> {
        self.acting = Some(act);
        self.note();
        match act {
            LogStep::Append(count, size) => self.append(&vec![0; count], size),
            LogStep::Span(earlier, size) => self.append(&[earlier], size),
            LogStep::Vote => self.batch(None, &[], 0, true),
            LogStep::Overwrite(back) => self.batch(Some(back), &[0], 40, true),
            LogStep::Truncate(back) => self.batch(Some(back), &[], 0, false),
            LogStep::Snapshot(back) => self.snapshot(back),
            LogStep::Install(beyond) => self.install(beyond),
            LogStep::Sync => self.sync_all(),
            LogStep::SyncOnce => self.sync().map(|_| ()),
            LogStep::Maintenance => self.run_all_maintenance_jobs(),
            LogStep::TakeMaintenanceJob => {
                self.job = self.job.take().or_else(|| self.wal.as_mut()?.next_maintenance_job());
                Ok(())
            }
            LogStep::RunMaintenanceJob => self.run_maintenance_job(),
            LogStep::GiveBack(step) => self.give_back(step),
            LogStep::Idle => self.go_idle(),
            LogStep::Reopen => {
                self.wal().sync_last_witness().map_err(text).and_then(|()| self.recover_on(self.fs.clone()))
            }
            LogStep::Close => self.close_and_open(),
            LogStep::CloseWithoutWitness => {
                self.wal().waive_last_witness();
                self.close_and_open()
            }
            LogStep::Kill => self.recover_on(self.fs.fork_after_process_kill()),
            LogStep::PowerCut(seed) => {
                self.recover_on(self.fs.fork_after_power_cut(PowerCutEffect::Some(seed)))
            }
        }
    }

    /// Runs a step on a disk that may have a fault scheduled. `false`: the fault failed the log. An error without a fault is a
    /// bug.
    pub(crate) fn attempt(&mut self, act: LogStep) -> Result<bool, String> {
        match self.act(act) {
            Ok(()) => Ok(true),
            Err(_) if was_fault_injected(&self.fs) => Ok(false),
            Err(error) => Err(format!("{act:?} failed on a sound disk: {error}")),
        }
    }

    pub(crate) fn wal(&mut self) -> &mut Wal<ModelFs> {
        self.wal.as_mut().expect("open between steps")
    }

    fn append(&mut self, earlier: &[u8], size: usize) -> Result<(), String> {
        self.batch(None, earlier, size, self.history.now().hard_state.term.0 == 0)
    }

    /// One batch: a new term if `vote`, a truncation if `back`, and an entry of that term for each number of `earlier` indexes.
    fn batch(&mut self, back: Option<usize>, earlier: &[u8], size: usize, vote: bool) -> Result<(), String> {
        let mut state = self.history.now().clone();
        let mut batch = Batch::default();
        if vote {
            state.hard_state = HardState {
                term: state.hard_state.term.next(),
                vote: Some(NodeId(earlier.len() as u64 + 1)),
            };
            batch.hard_state = Some(state.hard_state);
        }
        let mut last = state.last();
        if let Some(back) = back {
            last = state.back(back);
            batch.truncate = Some(last);
        }
        let mut items = Vec::new();
        for earlier in earlier {
            let (entry, item) = self.history.propose(last, state.hard_state.term, size, *earlier);
            last = entry.position;
            batch.entries.push(entry);
            items.push(item);
        }
        self.push(batch, &items)
    }

    fn push(&mut self, batch: Batch, items: &[Item]) -> Result<(), String> {
        let number = self.next_number;
        self.next_number += 1;
        self.history.push(number, &batch, items);
        self.note();
        self.wal().push(number, batch).map_err(text)
    }

    fn snapshot(&mut self, back: usize) -> Result<(), String> {
        let state = self.history.now();
        let position = state.back(back);
        if position == state.base() {
            return Ok(());
        }
        let snapshot = self.publish(position)?;
        let mark = SnapshotMark { snapshot, reset: false };
        self.push(Batch { snapshot: Some(mark), ..Batch::default() }, &[])
    }

    fn install(&mut self, beyond: u64) -> Result<(), String> {
        let state = self.history.now();
        let term = state.hard_state.term.next();
        // A snapshot needs at least one entry.
        let position = Position { index: Index((state.last().index.0 + beyond).max(1)), term };
        let snapshot = self.publish(position)?;
        let mark = SnapshotMark { snapshot, reset: true };
        let hard_state = HardState { term, vote: None };
        self.push(Batch { hard_state: Some(hard_state), snapshot: Some(mark), ..Batch::default() }, &[])
    }

    fn publish(&self, position: Position) -> Result<SnapshotId, String> {
        let membership = StaticMembership { voters: [NodeId(1)].into() };
        let header = SnapshotFileHeader { position, cluster: identity().cluster, membership };
        let mut writer = SnapshotFileWriter::create(self.fs.clone(), dir(), header).map_err(text)?;
        writer.write(position.to_string().as_bytes()).map_err(text)?;
        writer.publish().map_err(text)
    }

    /// One call of sync. Returns whether it made progress.
    fn sync(&mut self) -> Result<bool, String> {
        let synced = self.wal().sync().map_err(text)?;
        if let Some(through) = synced.through {
            self.history.acknowledge(through);
        }
        self.note();
        Ok(!synced.waiting_for_spare)
    }

    fn sync_all(&mut self) -> Result<(), String> {
        let mut stuck = 0;
        while self.wal().queued() {
            if self.sync()? {
                stuck = 0;
                continue;
            }
            self.wal().retry_maintenance();
            self.run_all_maintenance_jobs()?;
            stuck += 1;
            if stuck > 3 {
                return Err("no spare comes".to_owned());
            }
        }
        Ok(())
    }

    fn give_back(&mut self, step: SpaceReclaimStep) -> Result<(), String> {
        self.wal().begin_space_reclaim(step);
        for _ in 0..4 {
            self.run_all_maintenance_jobs()?;
            self.sync()?;
            if self.wal().take_space_reclaim_outcome().is_some() {
                return Ok(());
            }
            self.wal().sync_last_witness().map_err(text)?;
        }
        Err(format!("{step:?} does not end"))
    }

    fn close_and_open(&mut self) -> Result<(), String> {
        self.wal().close().map_err(text)?;
        self.recover_on(self.fs.clone())
    }

    /// The log has been idle for a while.
    fn go_idle(&mut self) -> Result<(), String> {
        self.wal().retry_maintenance();
        self.wal().sync_last_witness().map_err(text)
    }

    fn run_maintenance_job(&mut self) -> Result<(), String> {
        let Some(job) = self.job.take() else { return Ok(()) };
        self.done = Some(job.run().map_err(text)?);
        Ok(())
    }

    fn run_all_maintenance_jobs(&mut self) -> Result<(), String> {
        loop {
            self.run_maintenance_job()?;
            if let Some(done) = self.done.take() {
                self.wal().finish_maintenance_job(done).map_err(text)?;
            }
            self.job = self.wal().next_maintenance_job();
            if self.job.is_none() || self.wal().no_space() {
                return Ok(());
            }
        }
    }
}

fn text(error: impl std::error::Error) -> String {
    error.to_string()
}
