//! Serves watch requests: at once if there are changes to report, otherwise when the next change is applied.

use super::PAGE_COST;
use super::parked::{Parked, ParkedRequests};
use crate::config::TICK;
use crate::kv::{Effect, History, LoadedThrough, PAGE_BYTES, StateMachine, WatchRequest, WatchResponse};
use crate::node::replica::{Asker, Host};
use crate::wire::client::{Answer, Refusal, Response};

/// The longest that a request waits for a change.
const WAIT_MS_MAX: u32 = 10_000;
/// The longest that a request waits for this member to catch up: a follower learns of a commit some ticks late.
const CATCH_UP_MS: u32 = 200;
/// Scanning this many entries of history costs as much as reading one value.
const LOOKED_THROUGH: u64 = 128;

/// The latest changes of the map, and the requests that wait for the next ones.
#[derive(Debug)]
pub(in crate::node::replica) struct Watches {
    history: History,
    /// The bound of `history` from the first request on. Before that it has a quarter.
    history_bytes: usize,
    parked: ParkedRequests,
}

/// What a replica lends to its watches for one call.
pub(super) struct Source<'a> {
    pub(in crate::node::replica) map: &'a StateMachine,
    pub(super) is_leader: bool,
    /// The refusal that redirects a client to the leader.
    pub(super) redirect: Refusal,
}

impl Watches {
    pub(in crate::node::replica) fn new(history_bytes: usize, applied: u64) -> Self {
        let mut history = History::new(history_bytes / 4);
        history.reset_at(applied);
        Self { history, history_bytes, parked: ParkedRequests::default() }
    }

    pub(in crate::node::replica) fn history(&self) -> &History {
        &self.history
    }

    /// How many requests wait.
    pub(in crate::node::replica) fn len(&self) -> usize {
        self.parked.len()
    }

    /// The entry at `index` has changed `key`.
    pub(in crate::node::replica) fn changed(&mut self, index: u64, key: &[u8], effect: Effect<'_>) {
        self.history.record_change(index, key, effect);
        self.parked.changed(index, key);
    }

    /// Ticks until the wait of a request is over, if one waits.
    pub(in crate::node::replica) fn acts_in(&self) -> Option<u32> {
        self.parked.acts_in()
    }

    pub(in crate::node::replica) fn tick(&mut self, applied: u64) {
        self.parked.tick(applied);
    }

    /// A snapshot at `index` replaces the map, which had applied the entries up to `applied`.
    pub(in crate::node::replica) fn skip_to(&mut self, applied: u64, index: u64) {
        self.parked.wake_all(applied);
        self.history.reset_at(index);
    }

    /// Answers a request, or parks it if there is no change to report. Returns the cost, or the request if its page needs the disk.
    pub(super) fn answer(
        &mut self,
        asker: Asker,
        watch: Box<WatchRequest>,
        source: Source<'_>,
        host: &mut impl Host,
    ) -> Result<usize, Box<WatchRequest>> {
        self.history.set_bytes_max(self.history_bytes);
        if watch.through != LoadedThrough::Nothing && self.leader_may_know_more(&source, watch.after) {
            tell(asker, Err(source.redirect), host);
            return Ok(1);
        }
        let Ok(response) = source.map.serve_watch(&self.history, &watch) else { return Err(watch) };
        let cost = cost(&response);
        match watch.wait_ms > 0 && response == WatchResponse::without_changes(watch.after..response.index) {
            true => self.park(asker, watch, WAIT_MS_MAX, host),
            false => tell(asker, Ok(response), host),
        }
        Ok(cost)
    }

    /// A follower that has restarted or installed a snapshot reports no gap: its leader may still have the history.
    fn leader_may_know_more(&self, source: &Source<'_>, after: u64) -> bool {
        !source.is_leader && after < self.history.complete_after()
    }

    /// Parks the request of a client that has seen a later index than this member has applied.
    pub(super) fn answer_later(&mut self, asker: Asker, watch: Box<WatchRequest>, host: &mut impl Host) {
        self.park(asker, watch, CATCH_UP_MS, host);
    }

    fn park(&mut self, asker: Asker, watch: Box<WatchRequest>, wait_ms_max: u32, host: &mut impl Host) {
        let ticks = watch.wait_ms.min(wait_ms_max) / TICK.as_millis() as u32;
        if !self.parked.park(asker, watch, ticks) {
            tell(asker, Err(Refusal::Busy), host);
        }
    }

    pub(in crate::node::replica) fn has_woken(&self) -> bool {
        self.parked.has_woken()
    }

    /// Answers the next request that was woken, if there is one. Returns the cost.
    pub(super) fn answer_woken(&mut self, source: &Source<'_>, host: &mut impl Host) -> Option<usize> {
        let Parked { asker, mut watch, quiet_until } = self.parked.next_woken()?;
        if source.map.applied().index.0 < watch.after || self.leader_may_know_more(source, quiet_until) {
            tell(asker, Err(source.redirect.clone()), host);
            return Some(1);
        }
        let asked_after = std::mem::replace(&mut watch.after, quiet_until);
        // A request that gets a page is never parked.
        let (mut response, _) = source.map.watch_changes(&self.history, &watch);
        let cost = cost(&response);
        if response.after == quiet_until {
            response.after = asked_after;
        }
        tell(asker, Ok(response), host);
        Some(cost)
    }

    /// Refuses all parked requests: this member is partitioned, or stops.
    pub(in crate::node::replica) fn refuse_all(
        &mut self,
        applied: u64,
        refusal: &Refusal,
        host: &mut impl Host,
    ) {
        self.parked.wake_all(applied);
        while let Some(parked) = self.parked.next_woken() {
            tell(parked.asker, Err(refusal.clone()), host);
        }
    }
}

fn tell(Asker { client, id }: Asker, response: Result<WatchResponse, Refusal>, host: &mut impl Host) {
    host.reply(
        client,
        Response { id, body: response.map(|response| Answer::WatchResponse(Box::new(response))) },
    );
}

/// The cost of a response, where reading one value costs 1.
fn cost(response: &WatchResponse) -> usize {
    let looked = (response.index - response.after) / LOOKED_THROUGH;
    let bytes: usize =
        response.changes.iter().flat_map(|change| &change.value).map(|value| value.len()).sum();
    let page = if response.page.is_some() { PAGE_COST } else { 0 };
    1 + looked as usize + response.changes.len() + bytes * PAGE_COST / PAGE_BYTES as usize + page
}
