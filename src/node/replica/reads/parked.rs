//! Watch requests that wait for a change of their keys (long polling). Between two requests a mirror costs a member nothing.
//!
//! Requests are indexed by key prefix. A write looks up its key's prefixes of the lengths in use: none if no request waits.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::kv::WatchRequest;
use crate::node::replica::{Asker, ClientId};

/// Prefixes are truncated to this length, which bounds the lookups per write.
const PREFIX_BYTES: usize = 64;
/// Maximum number of watch requests that one connection may have waiting. Further ones are refused with `Busy`.
const OF_ONE_MAX: usize = 16_384;
/// Maximum bytes of all parked requests. Overflow is refused with `Busy`.
const BYTES_MAX: usize = 64 << 20;
/// The memory of a request, besides its keys.
const REQUEST_BYTES: usize = 512;

/// The tick at which a request times out, and its sequence number.
type Ticket = (u64, u64);

#[derive(Debug)]
pub(super) struct Parked {
    pub(in crate::node::replica) asker: Asker,
    pub(super) watch: Box<WatchRequest>,
    /// The watched keys have not changed up to this index. The history may have dropped that range meanwhile.
    pub(super) quiet_until: u64,
}

#[derive(Debug, Default)]
pub(super) struct ParkedRequests {
    parked: BTreeMap<Ticket, Parked>,
    /// By the length of a prefix, and by the prefix.
    prefixes: BTreeMap<usize, BTreeMap<Vec<u8>, BTreeSet<Ticket>>>,
    /// Watch requests whose wait has ended, and that are still to be answered.
    woken: VecDeque<Parked>,
    /// How many watch requests each connection has waiting, parked or woken. `OF_ONE_MAX` bounds each count.
    of_each: BTreeMap<ClientId, usize>,
    bytes: usize,
    ticks: u64,
    numbered: u64,
}

impl ParkedRequests {
    pub(in crate::node::replica) fn len(&self) -> usize {
        self.parked.len() + self.woken.len()
    }

    /// Parks a request for at most `ticks`. `false`: there is no room for it.
    pub(super) fn park(&mut self, asker: Asker, watch: Box<WatchRequest>, ticks: u32) -> bool {
        let is_greedy = self.of_each.get(&asker.client).is_some_and(|count| *count >= OF_ONE_MAX);
        if is_greedy || self.bytes + bytes(&watch) > BYTES_MAX {
            return false;
        }
        *self.of_each.entry(asker.client).or_default() += 1;
        self.bytes += bytes(&watch);
        self.numbered += 1;
        let (ticket, prefix) = ((self.ticks + u64::from(ticks), self.numbered), prefix(&watch));
        self.prefixes.entry(prefix.len()).or_default().entry(prefix.to_vec()).or_default().insert(ticket);
        self.parked.insert(ticket, Parked { asker, quiet_until: watch.after, watch });
        true
    }

    /// The entry at `index` has changed `key`.
    pub(in crate::node::replica) fn changed(&mut self, index: u64, key: &[u8]) {
        if self.parked.is_empty() {
            return;
        }
        let near = self.prefixes.iter().filter_map(|(length, prefixes)| prefixes.get(key.get(..*length)?));
        let is_news = |parked: &Parked| parked.watch.after < index && parked.watch.keys.contains(key);
        let concerned = near.flatten().filter(|ticket| self.parked.get(ticket).is_some_and(is_news));
        for ticket in concerned.copied().collect::<Vec<_>>() {
            self.wake(ticket, index - 1);
        }
    }

    /// Ticks until the first request times out.
    pub(in crate::node::replica) fn acts_in(&self) -> Option<u32> {
        let (due, _) = self.parked.keys().next()?;
        Some(u32::try_from(due.saturating_sub(self.ticks)).unwrap_or(u32::MAX))
    }

    /// Wakes the requests that have timed out. The map has applied everything up to `applied`.
    pub(in crate::node::replica) fn tick(&mut self, applied: u64) {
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

    fn wake(&mut self, ticket: Ticket, quiet_until: u64) {
        let Some(mut parked) = self.parked.remove(&ticket) else { return };
        let prefix = prefix(&parked.watch);
        if let Some(prefixes) = self.prefixes.get_mut(&prefix.len()) {
            if prefixes.get_mut(prefix).is_some_and(|tickets| tickets.remove(&ticket) && tickets.is_empty()) {
                prefixes.remove(prefix);
            }
            if prefixes.is_empty() {
                self.prefixes.remove(&prefix.len());
            }
        }
        parked.quiet_until = parked.quiet_until.max(quiet_until);
        self.woken.push_back(parked);
    }

    pub(in crate::node::replica) fn has_woken(&self) -> bool {
        !self.woken.is_empty()
    }

    pub(super) fn next_woken(&mut self) -> Option<Parked> {
        let parked = self.woken.pop_front()?;
        self.bytes -= bytes(&parked.watch);
        match self.of_each.get_mut(&parked.asker.client) {
            Some(count @ 2..) => *count -= 1,
            Some(_) | None => _ = self.of_each.remove(&parked.asker.client),
        }
        Some(parked)
    }
}

fn prefix(watch: &WatchRequest) -> &[u8] {
    let shared = watch.keys.common_prefix();
    shared.get(..PREFIX_BYTES).unwrap_or(shared)
}

fn bytes(watch: &WatchRequest) -> usize {
    REQUEST_BYTES + 3 * watch.longest_key()
}
