//! The host's side of a shared map's [views](raftmap_storage::view), from which its guests read without a request.
//!
//! A view mirrors the node's linearizable *loan*, the clone of the map that it publishes for readers in its own process:
//!
//! 1. Each change is appended when it is applied, and stays invisible.
//! 2. The view is withdrawn while the loan is replaced, so neither shows a state after the other has shown a later one.
//! 3. The new loan's state is published before any response shows it.
//!
//! A view is *retired* when it is full, or when a merge has replaced one of its tables. The next *generation* is built only
//! if guests ask again. One thread builds it from a loan, while the changes meanwhile wait in a backlog. That thread then
//! holds the view's lifeline, and sleeps. A host without a view has no such thread.

mod plan;
#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests;

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use raftmap_process::shared_memory::{Lifeline, read_ledger};
use raftmap_storage::os::{ParentOnly, SharedDir};
use raftmap_storage::table::Table;
use raftmap_storage::view::{Base, Published, ViewRecord, ViewWriter};
use tokio::sync::{oneshot, watch};

use self::plan::{Allowance, Demand, LedgerEntry, MapFacts, Scope, allowance, capacity_for, limit_for, plan};
use crate::clerk::connection::shelf::LentMapCell;
use crate::kv::LentMap;
use crate::kv::{KeyEffect, StateMachine};
use crate::wire::sharing::{Urgency, ViewWish};

/// How often, and at what interval, a build looks for a loan. There is none while writes are applied.
const LOAN_ATTEMPTS: u32 = 200;
const LOAN_INTERVAL: Duration = Duration::from_micros(500);
/// The most memory of the changes that wait for a build. A bulk load thus ends the build.
const BACKLOG_BYTES_MAX: u64 = 2 << 20;

/// A view for a guest.
pub(crate) struct Offer {
    /// The number of the view among those of this host, from 1.
    pub(crate) generation: u64,
    pub(crate) file: Arc<ParentOnly<File>>,
}

/// The views of one host.
#[derive(Debug)]
pub(crate) struct Views {
    shelf: Arc<LentMapCell>,
    state: Mutex<State>,
    /// Wakes the views' thread.
    has_work: Condvar,
    /// Whether the running build is in vain, because it has lost its backlog.
    is_cancelled: AtomicBool,
    /// Changes whenever a view was retired, and its lifeline dropped.
    retirements: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct State {
    current: Option<Generation>,
    /// The changes since a build began. `None` if there is no build, or if it is to fail.
    backlog: Option<Backlog>,
    /// The state of the present loan, if that is linearizable.
    lent: Option<Published>,
    /// The log index of the latest change.
    changed_at: u64,
    /// The most bytes of a view.
    limit: u64,
    demand: Demand,
    /// The wishes that are not decided yet. Dropping one answers it.
    wishes: Vec<oneshot::Sender<()>>,
    generations: u64,
    has_begun_whole: bool,
    thread: Option<JoinHandle<()>>,
    /// Whether there will be no more views, because the node has stopped or the system has none.
    has_ended: bool,
}

#[derive(Debug)]
struct Generation {
    writer: ViewWriter,
    scope: Scope,
    base: Base,
    entry: LedgerEntry,
}

#[derive(Debug, Default)]
struct Backlog {
    changes: Vec<(u64, Vec<u8>, Option<Vec<u8>>)>,
    bytes: u64,
}

impl Views {
    /// Creates the views of a map that lends itself on `shelf`, and may use `memory` bytes.
    pub(crate) fn new(shelf: Arc<LentMapCell>, memory: Option<u64>) -> Arc<Self> {
        let state = State { limit: limit_for(memory.unwrap_or(u64::MAX)), ..State::default() };
        Arc::new(Self {
            shelf,
            state: state.into(),
            has_work: Condvar::new(),
            is_cancelled: false.into(),
            retirements: watch::Sender::new(()),
        })
    }

    /// Keeps the views within their part of `memory` bytes, which shrink when the process opens further maps.
    pub(crate) fn set_memory(&self, memory: u64) {
        let mut state = lock(&self.state);
        state.limit = limit_for(memory);
        if state.current.as_ref().is_some_and(|current| current.entry.capacity > state.limit) {
            self.retire(&mut state);
        }
    }

    /// Appends what the write at `index` has done to `key`.
    pub(crate) fn on_key_changed(&self, index: u64, key: &[u8], effect: KeyEffect<'_>) {
        let value = match effect {
            KeyEffect::Stored(value) => Some(value),
            KeyEffect::Removed | KeyEffect::Expired => None,
        };
        let mut state = lock(&self.state);
        state.changed_at = index;
        if state.current.as_mut().is_some_and(|current| current.writer.write(key, value, index).is_err()) {
            self.retire(&mut state);
        }

        if let Some(backlog) = &mut state.backlog {
            backlog.bytes += ViewWriter::bytes_for(1, (key.len() + value.map_or(0, <[u8]>::len)) as u64);
            backlog.changes.push((index, key.into(), value.map(Vec::from)));
            if backlog.bytes > BACKLOG_BYTES_MAX {
                self.cancel_build(&mut state);
            }
        }
    }

    /// Replaces the node's loan, and lets the view follow.
    pub(crate) fn lend(&self, lent: Option<LentMap>) {
        let mut state = lock(&self.state);
        state.lent = lent.as_ref().and_then(published_state);
        if let Some(current) = &state.current {
            current.writer.withdraw();
            // Guests would keep the disk space of a replaced table.
            if lent.as_ref().is_some_and(|lent| !has_tables_of(&lent.map, &current.base)) {
                self.retire(&mut state);
            }
        }

        self.shelf.set_lent_map(lent);
        self.publish(&mut state);
    }

    /// Retires the view for good. Call this before the directory is unlocked.
    pub(crate) fn close(&self) {
        let mut state = lock(&self.state);
        state.has_ended = true;
        self.cancel_build(&mut state);
        self.retire(&mut state);

        // A build has descriptors, which must not outlive the map.
        let thread = state.thread.take();
        drop(state);
        let _has_panicked = thread.map(JoinHandle::join);
    }

    /// Counts a guest that reads views, until the result is dropped.
    pub(crate) fn add_guest(&self) -> ViewGuest<'_> {
        ViewGuest { views: self, retirements: self.retirements.subscribe() }
    }

    /// Takes a guest's `wish`, and returns the view once any build for it has ended. `dir` is the map's directory.
    pub(crate) async fn ask(self: &Arc<Self>, wish: ViewWish, dir: &SharedDir) -> Option<Offer> {
        let (wish_sender, decided) = oneshot::channel();
        self.add_wish(wish, dir, wish_sender);
        let _is_dropped = decided.await;

        let state = lock(&self.state);
        Some(Offer { generation: state.generations, file: state.current.as_ref()?.writer.file().clone() })
    }

    /// Returns whether a guest may get a view later.
    pub(crate) fn may_have_view(&self) -> bool {
        !lock(&self.state).has_ended
    }

    fn add_wish(self: &Arc<Self>, wish: ViewWish, dir: &SharedDir, sender: oneshot::Sender<()>) {
        let mut state = lock(&self.state);
        let is_served = |current: &Generation| current.base.tables.is_empty() || wish.urgency == Urgency::Now;
        if state.has_ended || state.current.as_ref().is_some_and(is_served) {
            return;
        }

        state.demand.slow_reads = state.demand.slow_reads.saturating_add(wish.slow_reads.into());
        state.demand.urgency = state.demand.urgency.max(wish.urgency);
        if state.thread.is_none() {
            let views = self.clone();
            let dir = dir.clone();
            state.thread = raftmap_process::threads::spawn("raftmap-view", move || views.run(&dir)).ok();
        }
        if state.thread.is_some() {
            state.wishes.push(sender);
            self.has_work.notify_one();
        }
    }

    fn cancel_build(&self, state: &mut State) {
        state.backlog = None;
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    fn publish(&self, state: &mut State) {
        if let (Some(current), Some(lent)) = (&mut state.current, state.lent)
            && current.writer.publish(lent).is_err()
        {
            self.retire(state);
        }
    }

    /// Withdraws the view, by dropping its writer. The memory is freed on the views' thread.
    fn retire(&self, state: &mut State) {
        if state.current.take().is_some() {
            self.has_work.notify_one();
        }
    }

    /// The views' thread. It ends when there is neither a view nor a wish.
    fn run(&self, dir: &SharedDir) {
        let mut lifeline = None;
        let mut state = lock(&self.state);
        loop {
            if state.current.is_none() && lifeline.is_some() {
                drop(state);
                self.drop_lifeline(&mut lifeline);
                state = lock(&self.state);
            } else if !state.wishes.is_empty() {
                let wishes = std::mem::take(&mut state.wishes);
                self.decide(state, dir, &mut lifeline);
                drop(wishes);
                state = lock(&self.state);
            } else if lifeline.is_some() {
                state = self.has_work.wait(state).unwrap_or_else(PoisonError::into_inner);
            } else {
                state.thread = None;
                return;
            }
        }
    }

    fn drop_lifeline(&self, lifeline: &mut Option<Lifeline>) {
        if lifeline.take().is_some() {
            self.retirements.send_replace(());
        }
    }

    /// Builds the view that the demand calls for, if any.
    fn decide(&self, mut state: MutexGuard<'_, State>, dir: &SharedDir, lifeline: &mut Option<Lifeline>) {
        // The loan must have every change from before the backlog.
        state.backlog = (!state.has_ended).then(Backlog::default);
        self.is_cancelled.store(state.has_ended, Ordering::Relaxed);
        let changed_at = state.changed_at;
        let current_entry = state.current.as_ref().map(|current| current.entry);
        drop(state);
        let map = self.lent_map_through(changed_at);

        // A guest enters a view before it reads it, so a retired view that the ledger lacks cannot be kept any more.
        let ledger = dir.open_ledger().and_then(|directory| read_ledger(directory.as_fd()));
        let ledger = ledger.inspect_err(|error| tracing::debug!(%error, "guests get no view"));

        let mut state = lock(&self.state);
        let current = state.current.as_ref().map(|current| current.scope);
        let planned = map.filter(|_| state.backlog.is_some()).and_then(|map| {
            let allowance = allowance(ledger.ok()?, current_entry, state.limit)?;
            let scope = plan(facts_of(&map), allowance, state.demand, current, !state.has_begun_whole)?;
            Some((scope, allowance, map))
        });
        state.demand.urgency = Urgency::Counted;
        let Some((scope, allowance, map)) = planned else {
            state.backlog = None;
            return;
        };

        // The host has only one view at a time.
        state.demand = Demand::default();
        state.has_begun_whole |= scope == Scope::Whole;
        state.current = None;
        drop(state);
        self.drop_lifeline(lifeline);
        let built = build(&map, scope, allowance, &self.is_cancelled);

        let mut state = lock(&self.state);
        let backlog = state.backlog.take();
        match built.and_then(|(next, line)| Ok((catch_up(next, backlog, map.applied_index().0)?, line))) {
            Ok((next, _)) if !self.is_still_of_use(&next) => {}
            Ok((next, line)) => {
                *lifeline = Some(line);
                state.generations += 1;
                state.current = Some(next);
                self.publish(&mut state);
            }
            Err(error) => {
                state.has_ended |= error.kind() == io::ErrorKind::Unsupported;
                tracing::debug!(%error, ?scope, "guests get no view");
            }
        }
    }

    /// Returns whether a new view has outlasted its build, during which its guests may have left or its tables been replaced.
    fn is_still_of_use(&self, view: &Generation) -> bool {
        match view.scope {
            Scope::Whole => self.retirements.receiver_count() > 0,
            Scope::Recent => {
                self.shelf.blocking_clone_of_map().is_none_or(|map| has_tables_of(&map, &view.base))
            }
        }
    }

    /// Returns a lent map that has the log `index`, and whose reads wait for the disk.
    fn lent_map_through(&self, index: u64) -> Option<StateMachine> {
        for _ in (0..LOAN_ATTEMPTS).take_while(|_| !self.is_cancelled.load(Ordering::Relaxed)) {
            if let Some(map) = self.shelf.blocking_clone_of_map().filter(|map| map.applied_index().0 >= index)
            {
                return Some(map);
            }
            std::thread::sleep(LOAN_INTERVAL);
        }
        None
    }
}

/// A guest that reads views. When the last one leaves, a whole view is retired. A small one stays for the next short run.
pub(crate) struct ViewGuest<'a> {
    views: &'a Views,
    retirements: watch::Receiver<()>,
}

impl ViewGuest<'_> {
    /// Waits until a view was retired, and returns `true`.
    pub(crate) async fn wait_for_retirement(&mut self) -> bool {
        self.retirements.changed().await.is_ok()
    }
}

impl Drop for ViewGuest<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.views.state);
        let is_whole = state.current.as_ref().is_some_and(|current| current.scope == Scope::Whole);
        if is_whole && self.views.retirements.receiver_count() == 1 {
            self.views.retire(&mut state);
        }
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the state that a view may show beside `lent`, if any.
fn published_state(lent: &LentMap) -> Option<Published> {
    let deadline = lent.clock.and_then(|clock| clock.deadline);
    let deadline_ms = deadline.map_or(u64::MAX, |deadline| deadline.as_millis() as u64);
    lent.map.to_published(deadline_ms).filter(|_| lent.is_linearizable)
}

/// Returns whether `map` still has the tables of `base`. A later table only repeats changes that the view has.
fn has_tables_of(map: &StateMachine, base: &Base) -> bool {
    map.tables().iter().map(Table::name).take(base.tables.len()).eq(base.tables.iter().copied())
}

fn facts_of(map: &StateMachine) -> MapFacts {
    let (pairs, bytes) = map.size_of_all_pairs();
    MapFacts {
        has_tables: !map.tables().is_empty(),
        pairs,
        whole_bytes: ViewWriter::bytes_for(pairs, bytes),
        recent_records: map.records_above_tables_max(),
    }
}

/// Builds an unpublished view of `map`. It lacks pairs if the build was cancelled.
fn build(
    map: &StateMachine,
    scope: Scope,
    allowance: Allowance,
    is_cancelled: &AtomicBool,
) -> io::Result<(Generation, Lifeline)> {
    let add = |(keys, bytes), record: ViewRecord<'_>| {
        (keys + 1, bytes + (record.key.len() + record.value.map_or(0, <[u8]>::len)) as u64)
    };
    let ((keys, bytes), tables) = match scope {
        Scope::Whole => (map.size_of_all_pairs(), &[][..]),
        Scope::Recent => (map.records_above_tables().fold((0, 0), add), map.tables()),
    };
    let disk = tables.first().map(Table::disk).unwrap_or_default();
    let base = Base { disk, tables: tables.iter().map(Table::name).collect() };

    let capacity = capacity_for(ViewWriter::bytes_for(keys, bytes), allowance.limit)
        .ok_or(io::ErrorKind::StorageFull)?;
    let seeds = [0, 1].map(|number| RandomState::new().hash_one(number));
    let (mut writer, lifeline) = ViewWriter::create(capacity, keys, &base, seeds)?;
    writer.set_ledger_line(allowance.line as u32);
    let entry = LedgerEntry { line: allowance.line, capacity };

    let mut written = Ok(());
    let mut write = |record: ViewRecord<'_>| {
        written = writer.write(record.key, record.value, record.version);
        written.is_ok() && !is_cancelled.load(Ordering::Relaxed)
    };
    match scope {
        Scope::Whole => map.for_each_pair(write).map_err(io::Error::other)?,
        Scope::Recent => _ = map.records_above_tables().all(&mut write),
    }
    written.map(|()| (Generation { writer, scope, base, entry }, lifeline))
}

/// Appends the changes after the log index `built_at` to a new view.
fn catch_up(mut view: Generation, backlog: Option<Backlog>, built_at: u64) -> io::Result<Generation> {
    let backlog = backlog.ok_or_else(|| io::Error::other("the map has changed too much during the build"))?;
    for (index, key, value) in backlog.changes.iter().filter(|(index, ..)| *index > built_at) {
        view.writer.write(key, value.as_deref(), *index)?;
    }
    Ok(view)
}
