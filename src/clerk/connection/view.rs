//! Lets the callers of a guest read its host's [view](raftmap_storage::view), as a loan like that of a node in this process.
//!
//! The guest's connection fetches a view when the [`ViewCell`] wants one, and puts it there. A caller that finds a new state
//! in the view makes the loan for that state.

use std::panic::RefUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use raftmap_storage::view::View;
use tokio::sync::Notify;

use super::kept_list::{KeptList, KeptState};
use super::shelf::{Loan, ReadCounter};
use crate::kv::{KeptStates, LogTime, ReadSnapshotStates, StateMachine};
use crate::kv::{LentClock, LentMap};

/// A guest's view, if it has one, and its need for a better one.
#[derive(Debug, Default)]
pub(crate) struct ViewCell {
    held: ArcSwapOption<HeldView>,
    /// The reads since the last wish that were requests, or that may have read tables.
    slow_reads: AtomicU32,
    /// The number of slow reads at which `is_wanted` is notified, or 0 if no host has views.
    slow_reads_max: AtomicU32,
    pub(crate) is_wanted: Notify,
    /// The states of views that read snapshots keep.
    pub(crate) kept: KeptList,
    has_kept: Notify,
    /// The reads that views have served.
    pub(in crate::clerk) reads: ReadCounter,
}

// A panic cannot leave the cell inconsistent: its view is replaced in one step.
impl RefUnwindSafe for ViewCell {}

/// A view, with the loan of the newest state that a caller has found in it.
#[derive(Debug)]
struct HeldView {
    view: View,
    /// The stamp of that state, or 0 before the first.
    stamp: u32,
    loan: Arc<Loan>,
    /// At most the milliseconds by which this process's uptime is ahead of the host's, as in another time namespace.
    uptime_offset_ms: i64,
}

impl ViewCell {
    /// Serves reads from `view`, which `map` reads.
    pub(crate) fn hold(&self, view: View, map: StateMachine, uptime_offset_ms: i64) {
        let loan = loan_of(map, None);
        self.held.store(Some(Arc::new(HeldView { view, stamp: 0, loan, uptime_offset_ms })));
    }

    /// Drops the view. Read snapshots keep their states of it.
    pub(crate) fn clear(&self) {
        self.held.store(None);
    }

    /// Keeps the state of `map`, which reads a view, for a read snapshot.
    pub(in crate::clerk) fn keep(&self, map: &StateMachine) -> KeptState {
        let state = self.kept.keep(map);
        self.has_kept.notify_one();
        state
    }

    /// Waits until a state is kept, or was kept since the last call.
    pub(crate) async fn wait_for_kept_state(&self) {
        if self.kept.count() == 0 {
            self.has_kept.notified().await;
        }
    }

    /// Returns whether there is a view that may get further states.
    pub(crate) fn has_live_view(&self) -> bool {
        self.held.load().as_ref().is_some_and(|held| !held.view.has_ended())
    }

    /// Returns the number of slow reads since the last call, and notifies `is_wanted` after `next` more. 0 means never.
    pub(crate) fn take_slow_reads(&self, next: u32) -> u32 {
        self.slow_reads_max.store(next, Ordering::Relaxed);
        self.slow_reads.swap(0, Ordering::Relaxed)
    }

    /// Applies `read` to the loan of the newest state. Returns `None` if there is none.
    #[inline]
    pub(super) fn read<T>(&self, read: impl FnOnce(&Arc<Loan>) -> Option<T>) -> Option<T> {
        let guard = self.held.load();
        let newest = guard.as_ref().and_then(|held| Some((held, held.view.stamp()?)));
        if newest.is_none_or(|(held, _)| !held.loan.lent.map.tables().is_empty()) {
            self.note_slow_read();
        }

        let (held, stamp) = newest?;
        if stamp == held.stamp {
            return read(&held.loan);
        }
        let renewed = Arc::new(held.at(stamp)?);
        self.held.compare_and_swap(held, Some(renewed.clone()));
        read(&renewed.loan)
    }

    #[inline]
    fn note_slow_read(&self) {
        let max = self.slow_reads_max.load(Ordering::Relaxed);
        if max != 0 && self.slow_reads.fetch_add(1, Ordering::Relaxed) == max - 1 {
            self.is_wanted.notify_one();
        }
    }
}

impl HeldView {
    fn at(&self, stamp: u32) -> Option<Self> {
        let state = self.view.published(stamp)?;
        let deadline_ms = (state.deadline_ms != u64::MAX).then_some(state.deadline_ms);
        let deadline =
            deadline_ms.map(|ms| Duration::from_millis(ms.saturating_add_signed(self.uptime_offset_ms)));
        let loan = loan_of(self.loan.lent.map.at_state(state), deadline);
        Some(Self { view: self.view.clone(), stamp, loan, ..*self })
    }
}

/// Returns the loan of a guest's `map`, which serves no read after the uptime `deadline`.
fn loan_of(map: StateMachine, deadline: Option<Duration>) -> Arc<Loan> {
    let clock =
        deadline.map(|_| LentClock { log_time: LogTime::default(), runs_for: Duration::ZERO, deadline });
    let snapshots = ReadSnapshotStates::default();
    Loan::begin(LentMap { map, snapshots, is_linearizable: true, clock, counts_table_reads: false })
}
