//! Serves watch requests: at once if there are changes to report, otherwise when the next change is applied.

use super::SCAN_PAGE_READ_COST;
use super::parked::{ParkedWatch, ParkedWatches};
use crate::config::RAFT_TICK;
use crate::kv::{
    ChangeHistory, KeyEffect, MirrorLoadProgress, SCAN_PAGE_BYTES_MAX, StateMachine, WatchRequest,
    WatchResponse,
};
use crate::node::core::replica::{ReplicaHost, Requester};
use crate::wire::client::{Refusal, Response, ResponseBody};

/// The longest that a request waits for a change.
const WATCH_WAIT_MS_MAX: u32 = 10_000;
/// The longest that a request waits for this member to catch up: a follower learns of a commit some ticks late.
const WATCH_CATCH_UP_TIMEOUT_MS: u32 = 200;
/// Scanning this many entries of history costs as much as reading one value.
const ENTRIES_PER_COST_UNIT: u64 = 128;

/// The latest changes of the map, and the requests that wait for the next ones.
#[derive(Debug)]
pub(in crate::node::core::replica) struct Watches {
    history: ChangeHistory,
    /// The bound of `history` from the first request on. Before that it has a quarter.
    history_bytes: usize,
    was_requested: bool,
    parked: ParkedWatches,
}

/// What a replica lends to its watches for one call.
pub(super) struct WatchContext<'a> {
    pub(in crate::node::core::replica) map: &'a StateMachine,
    pub(super) is_leader: bool,
    /// The refusal that redirects a client to the leader.
    pub(super) redirect: Refusal,
}

impl Watches {
    pub(in crate::node::core::replica) fn new(history_bytes: usize, applied: u64) -> Self {
        let mut history = ChangeHistory::new(history_bytes / 4);
        history.reset_at(applied);
        Self { history, history_bytes, was_requested: false, parked: ParkedWatches::default() }
    }

    /// Sets the bound of which the history has a quarter before the first request, and its bound from then on.
    pub(in crate::node::core::replica) fn set_history_bytes(&mut self, unwatched: usize, watched: usize) {
        self.history_bytes = watched;
        self.history.set_bytes_max(if self.was_requested { watched } else { unwatched / 4 });
    }

    pub(in crate::node::core::replica) fn history(&self) -> &ChangeHistory {
        &self.history
    }

    /// How many requests wait.
    pub(in crate::node::core::replica) fn len(&self) -> usize {
        self.parked.len()
    }

    /// The entry at `index` has changed `key`.
    pub(in crate::node::core::replica) fn on_key_changed(
        &mut self,
        index: u64,
        key: &[u8],
        effect: KeyEffect<'_>,
    ) {
        self.history.record_change(index, key, effect);
        self.parked.on_key_changed(index, key);
    }

    /// Ticks until the wait of a request is over, if one waits.
    pub(in crate::node::core::replica) fn ticks_until_timeout(&self) -> Option<u32> {
        self.parked.ticks_until_timeout()
    }

    pub(in crate::node::core::replica) fn tick(&mut self, applied: u64) {
        self.parked.tick(applied);
    }

    /// Has all waiting requests answered now, with the news that nothing has changed up to `applied`.
    pub(in crate::node::core::replica) fn wake_all(&mut self, applied: u64) {
        self.parked.wake_all(applied);
    }

    /// A snapshot at `index` replaces the map, which had applied the entries up to `applied`.
    pub(in crate::node::core::replica) fn on_snapshot_installed(&mut self, applied: u64, index: u64) {
        self.parked.wake_all(applied);
        self.history.reset_at(index);
    }

    /// Answers a request, or parks it if there is no change to report. Returns the cost, or the request if its page needs the disk.
    pub(super) fn answer_or_park(
        &mut self,
        requester: Requester,
        watch: Box<WatchRequest>,
        source: WatchContext<'_>,
        host: &mut impl ReplicaHost,
    ) -> Result<usize, Box<WatchRequest>> {
        self.was_requested = true;
        self.history.set_bytes_max(self.history_bytes);
        if watch.through != MirrorLoadProgress::Nothing && self.leader_may_remember_more(&source, watch.after)
        {
            send_watch_response(requester, Err(source.redirect), host);
            return Ok(1);
        }
        let Ok(response) = source.map.serve_watch(&self.history, &watch) else { return Err(watch) };
        let cost = response_cost(&response);
        match watch.wait_ms > 0 && response == WatchResponse::without_changes(watch.after..response.index) {
            true => self.park(requester, watch, WATCH_WAIT_MS_MAX, host),
            false => send_watch_response(requester, Ok(response), host),
        }
        Ok(cost)
    }

    /// A follower that has restarted or installed a snapshot reports no gap: its leader may still have the history.
    fn leader_may_remember_more(&self, source: &WatchContext<'_>, after: u64) -> bool {
        !source.is_leader && after < self.history.complete_after()
    }

    /// Parks the request of a client that has seen a later index than this member has applied.
    pub(super) fn park_until_caught_up(
        &mut self,
        requester: Requester,
        watch: Box<WatchRequest>,
        host: &mut impl ReplicaHost,
    ) {
        self.park(requester, watch, WATCH_CATCH_UP_TIMEOUT_MS, host);
    }

    fn park(
        &mut self,
        requester: Requester,
        watch: Box<WatchRequest>,
        wait_ms_max: u32,
        host: &mut impl ReplicaHost,
    ) {
        let ticks = watch.wait_ms.min(wait_ms_max) / RAFT_TICK.as_millis() as u32;
        if !self.parked.park(requester, watch, ticks) {
            send_watch_response(requester, Err(Refusal::Busy), host);
        }
    }

    pub(in crate::node::core::replica) fn has_woken(&self) -> bool {
        self.parked.has_woken()
    }

    /// Answers the next request that was woken, if there is one. Returns the cost.
    pub(super) fn answer_woken(
        &mut self,
        source: &WatchContext<'_>,
        host: &mut impl ReplicaHost,
    ) -> Option<usize> {
        let ParkedWatch { requester, mut watch, unchanged_through } = self.parked.next_woken()?;
        if source.map.applied().index.0 < watch.after
            || self.leader_may_remember_more(source, unchanged_through)
        {
            send_watch_response(requester, Err(source.redirect.clone()), host);
            return Some(1);
        }
        let asked_after = std::mem::replace(&mut watch.after, unchanged_through);
        // A request that gets a page is never parked.
        let (mut response, _) = source.map.plan_watch_response(&self.history, &watch);
        let cost = response_cost(&response);
        if response.after == unchanged_through {
            response.after = asked_after;
        }
        send_watch_response(requester, Ok(response), host);
        Some(cost)
    }

    /// Refuses all parked requests: this member is partitioned, or stops.
    pub(in crate::node::core::replica) fn refuse_all(
        &mut self,
        applied: u64,
        refusal: &Refusal,
        host: &mut impl ReplicaHost,
    ) {
        self.parked.wake_all(applied);
        while let Some(parked) = self.parked.next_woken() {
            send_watch_response(parked.requester, Err(refusal.clone()), host);
        }
    }
}

fn send_watch_response(
    Requester { client, id }: Requester,
    response: Result<WatchResponse, Refusal>,
    host: &mut impl ReplicaHost,
) {
    host.reply(
        client,
        Response { id, body: response.map(|response| ResponseBody::WatchResponse(Box::new(response))) },
    );
}

/// The cost of a response, where reading one value costs 1.
fn response_cost(response: &WatchResponse) -> usize {
    let looked = (response.index - response.after) / ENTRIES_PER_COST_UNIT;
    let bytes: usize =
        response.changes.iter().flat_map(|change| &change.value).map(|value| value.len()).sum();
    let page = if response.page.is_some() { SCAN_PAGE_READ_COST } else { 0 };
    1 + looked as usize
        + response.changes.len()
        + bytes * SCAN_PAGE_READ_COST / SCAN_PAGE_BYTES_MAX as usize
        + page
}
