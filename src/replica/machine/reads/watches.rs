//! Serves watch requests, with which a client follows the changes to a range of keys.
//!
//! A request asks for the changes after the log index `after`. Each member answers from its own bounded *history* of
//! recent changes:
//!
//! - If there are changes to report, the response is sent at once.
//! - Otherwise the request is *parked* until one of its keys changes or its wait ends (long polling).
//! - If the history does not reach back to the index, a follower redirects to the leader. The leader reports the gap.
//!
//! A client that keeps a *mirror*, a local copy of the range, also gets a page of pairs with each response until its
//! copy is complete. The request's field `through` says how far the mirror is loaded, and is `All` without a mirror.
//!
//! For example, a client asks for the changes to `jobs/` after index 100, and is parked. Other keys change up to index
//! 149, and `jobs/7` at 150, which *wakes* the request. Only the history after 149 is searched, but the response covers
//! all indexes after 100.
//!
//! The functions that answer return a *cost*, in units of reading one value, so that the replica can bound its work per
//! batch.

use raftmap_storage::types::SnapshotId;

use super::SCAN_PAGE_READ_COST;
use super::parked::{ParkedWatch, ParkedWatches};
use crate::kv::{
    ChangeHistory, ChangedKeys, KeyEffect, Keys, MirrorLoadProgress, SCAN_PAGE_BYTES_MAX, StateMachine,
    WatchRequest, WatchResponse,
};
use crate::replica::machine::{ReplicaEnvironment, Requester};
use crate::replica::ticks::RAFT_TICK;
use crate::wire::client::{Refusal, ResponseBody};

/// The longest that a request waits for a change, in milliseconds.
const WATCH_WAIT_MS_MAX: u32 = 10_000;
/// The longest that a request waits for this member to catch up, in milliseconds. A follower learns of a commit a few
/// ticks after the leader.
const WATCH_CATCH_UP_TIMEOUT_MS: u32 = 200;
/// Scanning this many entries of history costs as much as reading one value.
const ENTRIES_PER_COST_UNIT: u64 = 128;
/// Until the first watch request, the history's size limit is divided by this number.
const UNWATCHED_HISTORY_DIVISOR: usize = 4;

/// The latest changes of the map, and the requests that wait for further changes.
#[derive(Debug)]
pub(in crate::replica::machine) struct Watches {
    history: ChangeHistory,
    /// The size limit of `history` from the first watch request on. Until then the history is kept smaller.
    history_bytes: usize,
    /// Whether any watch request has arrived.
    was_requested: bool,
    /// The snapshot of the [`ChangedKeys`] that an earlier run has left, if any.
    summarised_snapshot: Option<[u8; 32]>,
    parked: ParkedWatches,
}

/// The parts of the replica's state that are needed to answer a watch.
pub(super) struct WatchContext<'a> {
    pub(in crate::replica::machine) map: &'a StateMachine,
    pub(super) is_leader: bool,
    /// The refusal that redirects a client to the leader.
    pub(super) redirect: Refusal,
}

impl Watches {
    /// Creates an empty history for a map that has applied the index `applied`.
    pub(in crate::replica::machine) fn new(history_bytes: usize, applied: u64) -> Self {
        let mut history = ChangeHistory::new(history_bytes / UNWATCHED_HISTORY_DIVISOR);
        history.reset_at(applied);
        Self {
            history,
            history_bytes,
            was_requested: false,
            summarised_snapshot: None,
            parked: ParkedWatches::default(),
        }
    }

    /// Sets the history's size limit: a quarter of `unwatched` until the first watch request, and `watched` from then
    /// on.
    pub(in crate::replica::machine) fn set_history_bytes(&mut self, unwatched: usize, watched: usize) {
        self.history_bytes = watched;
        let bytes_max = if self.was_requested { watched } else { unwatched / UNWATCHED_HISTORY_DIVISOR };
        self.history.set_bytes_max(bytes_max);
    }

    /// Takes over the `summary` of an earlier run. `snapshot` is the one from which the map was loaded.
    pub(in crate::replica::machine) fn resume(&mut self, summary: ChangedKeys, snapshot: Option<SnapshotId>) {
        self.summarised_snapshot = Some(summary.snapshot);
        let start = self.history.complete_after();
        if snapshot.is_some_and(|id| id.digest == summary.snapshot && id.position.index.0 == start) {
            self.history.set_earlier(summary);
        }
    }

    /// Returns the summary for a run that starts from `snapshot`. Returns `None` if the stored summary will do, or if
    /// the map has never been watched.
    pub(in crate::replica::machine) fn summary(&self, snapshot: Option<SnapshotId>) -> Option<ChangedKeys> {
        // Without a snapshot, an empty summary tells later runs that the map is watched.
        let (index, digest) = snapshot.map_or((0, [0; 32]), |id| (id.position.index.0, id.digest));
        let is_due = self.summarised_snapshot.map_or(self.was_requested, |stored| stored != digest);
        is_due.then(|| self.history.summarise(index, digest))
    }

    pub(in crate::replica::machine) fn history(&self) -> &ChangeHistory {
        &self.history
    }

    /// Returns the number of waiting requests.
    pub(in crate::replica::machine) fn len(&self) -> usize {
        self.parked.len()
    }

    /// Records that the entry at `index` has changed `key`, and wakes the requests that watch the key.
    pub(in crate::replica::machine) fn on_key_changed(
        &mut self,
        index: u64,
        key: &[u8],
        effect: KeyEffect<'_>,
    ) {
        self.history.record_change(index, key, effect);
        self.parked.on_key_changed(index, key, effect);
    }

    /// Returns the ticks until the first request times out, or `None` if no request is parked.
    pub(in crate::replica::machine) fn ticks_until_timeout(&self) -> Option<u32> {
        self.parked.ticks_until_timeout()
    }

    /// Wakes the requests that have timed out. `applied` is the map's applied index.
    pub(in crate::replica::machine) fn tick(&mut self, applied: u64) {
        self.parked.tick(applied);
    }

    /// Wakes all parked requests. Their responses will say that nothing has changed up to `applied`.
    pub(in crate::replica::machine) fn wake_all(&mut self, applied: u64) {
        self.parked.wake_all(applied);
    }

    /// Restarts the history, because a snapshot at `index` replaces the map. The old map had applied the index
    /// `applied`.
    pub(in crate::replica::machine) fn on_snapshot_installed(&mut self, applied: u64, index: u64) {
        self.parked.wake_all(applied);
        self.history.reset_at(index);
    }

    /// Answers a request, or parks it if there is no change to report. Returns the cost.
    ///
    /// If the response has a page that needs the disk, nothing is sent, and the request is returned as the error.
    pub(super) fn answer_or_park(
        &mut self,
        requester: Requester,
        watch: Box<WatchRequest>,
        context: WatchContext<'_>,
        effects: &mut impl ReplicaEnvironment,
    ) -> Result<usize, Box<WatchRequest>> {
        if watch.awaits_job {
            // If the queue's record needs the disk, the worker reads it, and asks again.
            if context.map.queue_record(watch.keys.start_key()).is_ok_and(|queue| queue.due == 0) {
                self.park(requester, watch, WATCH_WAIT_MS_MAX, effects);
            } else {
                send_watch_response(requester, Ok(wake_up_call(&context)), effects);
            }
            return Ok(1);
        }

        self.was_requested = true;
        self.history.set_bytes_max(self.history_bytes);

        // A mirror that has loaded nothing yet needs no history.
        if watch.through != MirrorLoadProgress::Nothing
            && self.leader_may_remember_more(&context, &watch.keys, watch.after)
        {
            send_watch_response(requester, Err(context.redirect), effects);
            return Ok(1);
        }

        let Ok(response) = context.map.serve_watch(&self.history, &watch) else { return Err(watch) };
        let cost = response_cost(&response);
        let should_wait =
            watch.wait_ms > 0 && response == WatchResponse::without_changes(watch.after..response.index);
        if should_wait {
            self.park(requester, watch, WATCH_WAIT_MS_MAX, effects);
        } else {
            send_watch_response(requester, Ok(response), effects);
        }
        Ok(cost)
    }

    /// Returns whether this node is a follower whose history lacks changes after the index `after`, as after a restart.
    /// The client is then redirected instead of being told of a gap, because the leader may still have the changes.
    fn leader_may_remember_more(&self, context: &WatchContext<'_>, keys: &Keys, after: u64) -> bool {
        !context.is_leader && after < self.history.complete_for(keys, after)
    }

    /// Briefly parks the request of a client that has seen a later index than this member has applied.
    pub(super) fn park_until_caught_up(
        &mut self,
        requester: Requester,
        watch: Box<WatchRequest>,
        effects: &mut impl ReplicaEnvironment,
    ) {
        self.park(requester, watch, WATCH_CATCH_UP_TIMEOUT_MS, effects);
    }

    /// Parks a request for as long as it asks, but at most `wait_ms_max`. Refuses it if too many requests wait.
    fn park(
        &mut self,
        requester: Requester,
        watch: Box<WatchRequest>,
        wait_ms_max: u32,
        effects: &mut impl ReplicaEnvironment,
    ) {
        let ticks = watch.wait_ms.min(wait_ms_max) / RAFT_TICK.as_millis() as u32;
        let is_parked = self.parked.park(requester, watch, ticks);
        if !is_parked {
            send_watch_response(requester, Err(Refusal::Busy), effects);
        }
    }

    pub(in crate::replica::machine) fn has_woken(&self) -> bool {
        self.parked.has_woken()
    }

    /// Answers the next woken request, and returns the cost. Returns `None` if no request is woken.
    pub(super) fn answer_woken(
        &mut self,
        context: &WatchContext<'_>,
        effects: &mut impl ReplicaEnvironment,
    ) -> Option<usize> {
        let ParkedWatch { requester, mut watch, unchanged_through } = self.parked.next_woken()?;

        if watch.awaits_job && context.map.applied().index.0 >= watch.after {
            send_watch_response(requester, Ok(wake_up_call(context)), effects);
            return Some(1);
        }

        // Redirect if this member has not caught up with the client, or its history has a gap.
        if context.map.applied().index.0 < watch.after
            || self.leader_may_remember_more(context, &watch.keys, unchanged_through)
        {
            send_watch_response(requester, Err(context.redirect.clone()), effects);
            return Some(1);
        }

        // Search the history only from where a change is possible. A request that needs a page is never parked.
        let asked_after = std::mem::replace(&mut watch.after, unchanged_through);
        let (mut response, _) = context.map.plan_watch_response(&self.history, &watch);
        let cost = response_cost(&response);

        // Report the range from the index that the client asked for, or it would see a gap.
        if response.after == unchanged_through {
            response.after = asked_after;
        }
        send_watch_response(requester, Ok(response), effects);
        Some(cost)
    }

    /// Refuses all waiting requests, for example because this member is partitioned or stops.
    pub(in crate::replica::machine) fn refuse_all(
        &mut self,
        applied: u64,
        refusal: &Refusal,
        effects: &mut impl ReplicaEnvironment,
    ) {
        self.parked.wake_all(applied);
        while let Some(parked) = self.parked.next_woken() {
            send_watch_response(parked.requester, Err(refusal.clone()), effects);
        }
    }
}

/// Returns the response that lets an idle worker look at its queue.
fn wake_up_call(context: &WatchContext<'_>) -> WatchResponse {
    let applied = context.map.applied().index.0;
    WatchResponse::without_changes(applied..applied)
}

fn send_watch_response(
    requester: Requester,
    response: Result<WatchResponse, Refusal>,
    effects: &mut impl ReplicaEnvironment,
) {
    let body = response.map(|response| ResponseBody::WatchResponse(Box::new(response)));
    requester.reply(body, effects);
}

/// Returns the cost of building a response, where reading one value costs 1.
fn response_cost(response: &WatchResponse) -> usize {
    let scan_cost = ((response.index - response.after) / ENTRIES_PER_COST_UNIT) as usize;
    let value_bytes: usize =
        response.changes.iter().flat_map(|change| &change.value).map(|value| value.len()).sum();
    let bytes_cost = value_bytes * SCAN_PAGE_READ_COST / SCAN_PAGE_BYTES_MAX as usize;
    let page_cost = if response.page.is_some() { SCAN_PAGE_READ_COST } else { 0 };

    1 + scan_cost + response.changes.len() + bytes_cost + page_cost
}
