//! Watch requests that wait for a change of their keys (long polling). Between two requests a mirror costs a member nothing.
//!
//! Requests are indexed by key prefix. A write looks up its key's prefixes of the lengths in use: none if no request waits.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::kv::WatchRequest;
use crate::node::core::replica::{ClientId, Requester};

/// Prefixes are truncated to this length, which bounds the lookups per write.
const WATCH_INDEX_PREFIX_BYTES_MAX: usize = 64;
/// Maximum number of watch requests that one connection may have waiting. Further ones are refused with `Busy`.
const PARKED_WATCHES_PER_CLIENT_MAX: usize = 16_384;
/// Maximum bytes of all parked requests. Overflow is refused with `Busy`.
const PARKED_WATCH_BYTES_MAX: usize = 64 << 20;
/// The memory of a request, besides its keys.
const PARKED_WATCH_OVERHEAD_BYTES: usize = 512;

/// The tick at which a request times out, and its sequence number.
type ParkedId = (u64, u64);

#[derive(Debug)]
pub(super) struct ParkedWatch {
    pub(in crate::node::core::replica) requester: Requester,
    pub(super) watch: Box<WatchRequest>,
    /// The watched keys have not changed up to this index. The history may have dropped that range meanwhile.
    pub(super) unchanged_through: u64,
}

#[derive(Debug, Default)]
pub(super) struct ParkedWatches {
    parked: BTreeMap<ParkedId, ParkedWatch>,
    /// By the length of a prefix, and by the prefix.
    by_prefix: BTreeMap<usize, BTreeMap<Vec<u8>, BTreeSet<ParkedId>>>,
    /// Watch requests whose wait has ended, and that are still to be answered.
    woken: VecDeque<ParkedWatch>,
    /// How many watch requests each connection has waiting, parked or woken. `PARKED_WATCHES_PER_CLIENT_MAX` bounds each count.
    count_by_client: BTreeMap<ClientId, usize>,
    bytes: usize,
    ticks: u64,
    last_sequence: u64,
}

impl ParkedWatches {
    pub(in crate::node::core::replica) fn len(&self) -> usize {
        self.parked.len() + self.woken.len()
    }

    /// Parks a request for at most `ticks`. `false`: there is no room for it.
    pub(super) fn park(&mut self, requester: Requester, watch: Box<WatchRequest>, ticks: u32) -> bool {
        let is_greedy = self
            .count_by_client
            .get(&requester.client)
            .is_some_and(|count| *count >= PARKED_WATCHES_PER_CLIENT_MAX);
        if is_greedy || self.bytes + watch_request_memory_bytes(&watch) > PARKED_WATCH_BYTES_MAX {
            return false;
        }
        *self.count_by_client.entry(requester.client).or_default() += 1;
        self.bytes += watch_request_memory_bytes(&watch);
        self.last_sequence += 1;
        let ticket = (self.ticks + u64::from(ticks), self.last_sequence);
        let prefix = indexed_prefix(&watch);
        self.by_prefix.entry(prefix.len()).or_default().entry(prefix.to_vec()).or_default().insert(ticket);
        self.parked.insert(ticket, ParkedWatch { requester, unchanged_through: watch.after, watch });
        true
    }

    /// The entry at `index` has changed `key`.
    pub(in crate::node::core::replica) fn on_key_changed(&mut self, index: u64, key: &[u8]) {
        if self.parked.is_empty() {
            return;
        }
        let near = self.by_prefix.iter().filter_map(|(length, prefixes)| prefixes.get(key.get(..*length)?));
        let is_news = |parked: &ParkedWatch| parked.watch.after < index && parked.watch.keys.contains(key);
        let concerned = near.flatten().filter(|ticket| self.parked.get(ticket).is_some_and(is_news));
        for ticket in concerned.copied().collect::<Vec<_>>() {
            self.wake(ticket, index - 1);
        }
    }

    /// Ticks until the first request times out.
    pub(in crate::node::core::replica) fn ticks_until_timeout(&self) -> Option<u32> {
        let (due, _) = self.parked.keys().next()?;
        Some(u32::try_from(due.saturating_sub(self.ticks)).unwrap_or(u32::MAX))
    }

    /// Wakes the requests that have timed out. The map has applied everything up to `applied`.
    pub(in crate::node::core::replica) fn tick(&mut self, applied: u64) {
        self.ticks += 1;
        while let Some(ticket) = self.parked.keys().next().filter(|(due, _)| *due <= self.ticks) {
            self.wake(*ticket, applied);
        }
    }

    /// Wakes all requests. The map has applied everything up to `applied`, entry by entry.
    pub(super) fn wake_all(&mut self, applied: u64) {
        while let Some(ticket) = self.parked.keys().next() {
            self.wake(*ticket, applied);
        }
    }

    fn wake(&mut self, ticket: ParkedId, quiet_until: u64) {
        let Some(mut parked) = self.parked.remove(&ticket) else { return };
        let prefix = indexed_prefix(&parked.watch);
        if let Some(prefixes) = self.by_prefix.get_mut(&prefix.len()) {
            if prefixes.get_mut(prefix).is_some_and(|tickets| tickets.remove(&ticket) && tickets.is_empty()) {
                prefixes.remove(prefix);
            }
            if prefixes.is_empty() {
                self.by_prefix.remove(&prefix.len());
            }
        }
        parked.unchanged_through = parked.unchanged_through.max(quiet_until);
        self.woken.push_back(parked);
    }

    pub(in crate::node::core::replica) fn has_woken(&self) -> bool {
        !self.woken.is_empty()
    }

    pub(super) fn next_woken(&mut self) -> Option<ParkedWatch> {
        let parked = self.woken.pop_front()?;
        self.bytes -= watch_request_memory_bytes(&parked.watch);
        match self.count_by_client.get_mut(&parked.requester.client) {
            Some(count @ 2..) => *count -= 1,
            Some(_) | None => _ = self.count_by_client.remove(&parked.requester.client),
        }
        Some(parked)
    }
}

fn indexed_prefix(watch: &WatchRequest) -> &[u8] {
    let shared = watch.keys.common_prefix();
    shared.get(..WATCH_INDEX_PREFIX_BYTES_MAX).unwrap_or(shared)
}

fn watch_request_memory_bytes(watch: &WatchRequest) -> usize {
    PARKED_WATCH_OVERHEAD_BYTES + 3 * watch.longest_key()
}
