//! Holds the watch requests that wait for a change of their keys (long polling).
//!
//! A request that has nothing to report is *parked*. It is *woken* when one of its keys changes or its time is up, and
//! the caller then takes it out and answers it. Between two requests, a watching client costs the node nothing.
//!
//! Each write must find the requests that it concerns without scanning them all. So requests are indexed by the common
//! prefix of the keys that they watch. The index is sorted, and a write searches it backwards from its key.
//!
//! For example, the index has `j`, `jobs/`, `jobs/3` and `jobs/5`, and `jobs/7` is written. The prefix before that key
//! is `jobs/5`, which differs from it after `jobs/`. No longer prefix can match, so the search goes on from `jobs/`,
//! and finds that and then `j`. If no request waits, a write looks up nothing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use super::takers::Takers;
use crate::kv::{KeyEffect, WatchRequest};
use crate::replica::machine::{ClientId, Requester};

/// The maximum number of watch requests that one connection may have waiting. Further requests get `Busy`.
const PARKED_WATCHES_PER_CLIENT_MAX: usize = 16_384;
/// The maximum total memory of all waiting requests. Further requests get `Busy`.
const PARKED_WATCH_BYTES_MAX: usize = 64 << 20;
/// The estimated memory of a waiting request, apart from its keys.
const PARKED_WATCH_OVERHEAD_BYTES: usize = 512;

/// Identifies a parked request by the tick at which it times out, and a sequence number. Ids sort by timeout.
type ParkedId = (u64, u64);

/// A watch request that waits.
#[derive(Debug)]
pub(super) struct ParkedWatch {
    pub(in crate::replica::machine) requester: Requester,
    pub(super) watch: Box<WatchRequest>,
    /// The watched keys have not changed between the request's index and this index. The response can say so even if
    /// the history of changes has dropped that range meanwhile.
    pub(super) unchanged_through: u64,
}

/// All waiting watch requests of a node.
#[derive(Debug, Default)]
pub(super) struct ParkedWatches {
    /// The parked requests, in the order in which they time out.
    parked: BTreeMap<ParkedId, ParkedWatch>,
    /// The index of `parked`, by the prefix that all keys of a request have in common.
    by_prefix: BTreeMap<Vec<u8>, BTreeSet<ParkedId>>,
    /// The index of the requests that wait for a job, which are not in `by_prefix`.
    takers: Takers<ParkedId>,
    /// The requests whose wait has ended, and that are still to be answered.
    woken: VecDeque<ParkedWatch>,
    /// The number of parked or woken requests of each connection.
    count_by_client: BTreeMap<ClientId, usize>,
    /// The estimated memory of all parked and woken requests.
    bytes: usize,
    /// The ticks since the start.
    ticks: u64,
    /// The sequence number in the latest [`ParkedId`].
    last_sequence: u64,
}

impl ParkedWatches {
    /// Returns the number of parked and woken requests.
    pub(in crate::replica::machine) fn len(&self) -> usize {
        self.parked.len() + self.woken.len()
    }

    /// Parks a request for at most `ticks`. Returns `false`, without parking it, if that would exceed a limit.
    pub(super) fn park(&mut self, requester: Requester, watch: Box<WatchRequest>, ticks: u32) -> bool {
        let waiting = self.count_by_client.get(&requester.client).copied().unwrap_or(0);
        let bytes = watch_request_memory_bytes(&watch);
        if waiting >= PARKED_WATCHES_PER_CLIENT_MAX || self.bytes + bytes > PARKED_WATCH_BYTES_MAX {
            return false;
        }

        *self.count_by_client.entry(requester.client).or_default() += 1;
        self.bytes += bytes;

        self.last_sequence += 1;
        let id = (self.ticks + u64::from(ticks), self.last_sequence);
        if watch.awaits_job {
            self.takers.insert(watch.keys.start_key(), id);
        } else {
            self.by_prefix.entry(watch.keys.common_prefix().to_vec()).or_default().insert(id);
        }
        self.parked.insert(id, ParkedWatch { requester, unchanged_through: watch.after, watch });
        true
    }

    /// Wakes the requests that watch `key`, which the entry at `index` has changed.
    pub(in crate::replica::machine) fn on_key_changed(
        &mut self,
        index: u64,
        key: &[u8],
        effect: KeyEffect<'_>,
    ) {
        if self.parked.is_empty() {
            return;
        }

        // A matching prefix is not enough: the key must be in the watched range, and the change new to the client.
        let mut concerned = self.ids_under_prefixes_of(key);
        concerned.retain(|id| {
            self.parked
                .get(id)
                .is_some_and(|parked| parked.watch.after < index && parked.watch.keys.reaches(key))
        });

        for id in concerned.into_iter().chain(self.takers.on_key_changed(self.ticks, key, effect)) {
            self.wake(id, index - 1);
        }
    }

    /// Returns the requests whose indexed prefix is a prefix of `key`, those with the shortest prefix first.
    fn ids_under_prefixes_of(&self, key: &[u8]) -> Vec<ParkedId> {
        let mut found = Vec::new();
        let mut end = Bound::Included(key);
        while let Some((prefix, ids)) = self.by_prefix.range::<[u8], _>((Bound::Unbounded, end)).next_back() {
            let shared = prefix.iter().zip(key).take_while(|(one, other)| one == other).count();
            if shared == prefix.len() {
                found.extend(ids.iter().rev());
                end = Bound::Excluded(&key[..shared]);
            } else {
                end = Bound::Included(&key[..shared]);
            }
        }

        found.reverse();
        found
    }

    /// Returns the ticks until the first request times out, or `None` if no request is parked.
    pub(in crate::replica::machine) fn ticks_until_timeout(&self) -> Option<u32> {
        let (due, _) = self.parked.keys().next()?;
        let due = self.takers.next_tick().map_or(*due, |tick| tick.min(*due));
        Some(u32::try_from(due.saturating_sub(self.ticks)).unwrap_or(u32::MAX))
    }

    /// Advances time by one tick, and wakes the requests that have timed out. `applied` is the map's applied index.
    pub(in crate::replica::machine) fn tick(&mut self, applied: u64) {
        self.ticks += 1;
        for id in self.takers.on_tick(self.ticks) {
            self.wake(id, applied);
        }
        while let Some(&(due, sequence)) = self.parked.keys().next()
            && due <= self.ticks
        {
            self.wake((due, sequence), applied);
        }
    }

    /// Wakes all requests. Every change up to index `applied` must have been reported to [`Self::on_key_changed`].
    pub(super) fn wake_all(&mut self, applied: u64) {
        while let Some(id) = self.parked.keys().next() {
            self.wake(*id, applied);
        }
    }

    /// Moves a request from `parked` to `woken`. Its keys have not changed up to the given index.
    fn wake(&mut self, id: ParkedId, unchanged_through: u64) {
        let Some(mut parked) = self.parked.remove(&id) else { return };

        // Remove the request from the index, and leave no empty collection behind.
        self.takers.remove(parked.watch.keys.start_key(), id);
        let prefix = parked.watch.keys.common_prefix();
        if let Some(ids) = self.by_prefix.get_mut(prefix) {
            ids.remove(&id);
            if ids.is_empty() {
                self.by_prefix.remove(prefix);
            }
        }

        parked.unchanged_through = parked.unchanged_through.max(unchanged_through);
        self.woken.push_back(parked);
    }

    pub(in crate::replica::machine) fn has_woken(&self) -> bool {
        !self.woken.is_empty()
    }

    /// Removes and returns the request that was woken first.
    pub(super) fn next_woken(&mut self) -> Option<ParkedWatch> {
        let parked = self.woken.pop_front()?;

        self.bytes -= watch_request_memory_bytes(&parked.watch);
        let client = parked.requester.client;
        match self.count_by_client.get_mut(&client) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                self.count_by_client.remove(&client);
            }
        }
        Some(parked)
    }
}

/// Estimates the memory of a waiting request. It holds about three keys: the two ends of its range, or its prefix
/// and a copy of that in the index, and how far its client has loaded the range.
fn watch_request_memory_bytes(watch: &WatchRequest) -> usize {
    PARKED_WATCH_OVERHEAD_BYTES + 3 * watch.longest_key()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_finds_exactly_the_prefixes_of_its_key_however_long_they_are() {
        // Every word of up to five binary digits, behind a long stem.
        let word = |number: u64| format!("{}{}", "t".repeat(70), &format!("{number:b}")[1..]).into_bytes();
        let mut watches = ParkedWatches::default();
        let indexed = Vec::from_iter((1..64).filter(|number| number % 3 != 0));
        for &number in &indexed {
            watches.by_prefix.entry(word(number)).or_default().insert((0, number));
        }

        for key in (1..128).map(word) {
            let expected = indexed.iter().filter(|number| key.starts_with(&word(**number)));
            assert_eq!(
                watches.ids_under_prefixes_of(&key),
                Vec::from_iter(expected.map(|number| (0, *number)))
            );
        }
    }
}
