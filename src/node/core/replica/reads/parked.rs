//! Holds the watch requests that wait for a change of their keys (long polling).
//!
//! A request that has nothing to report is *parked*. It is *woken* when one of its keys changes or its time is up, and
//! the caller then takes it out and answers it. Between two requests, a watching client costs the node nothing.
//!
//! Each write must find the requests that it concerns without scanning them all. So requests are indexed by the common
//! prefix of the keys that they watch. For example, with requests for `a/` and `jobs/`, a write to `jobs/7` looks up
//! its first 2 and its first 5 bytes. If no request waits, a write looks up nothing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::kv::WatchRequest;
use crate::node::core::replica::{ClientId, Requester};

/// Indexed prefixes are cut to this many bytes, which bounds the number of lookups per write.
const WATCH_INDEX_PREFIX_BYTES_MAX: usize = 64;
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
    pub(in crate::node::core::replica) requester: Requester,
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
    /// The index of `parked`: first by the length of a request's prefix, then by the prefix itself.
    by_prefix: BTreeMap<usize, BTreeMap<Vec<u8>, BTreeSet<ParkedId>>>,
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
    pub(in crate::node::core::replica) fn len(&self) -> usize {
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
        let prefix = indexed_prefix(&watch);
        let prefixes = self.by_prefix.entry(prefix.len()).or_default();
        prefixes.entry(prefix.to_vec()).or_default().insert(id);
        self.parked.insert(id, ParkedWatch { requester, unchanged_through: watch.after, watch });
        true
    }

    /// Wakes the requests that watch `key`, which the entry at `index` has changed.
    pub(in crate::node::core::replica) fn on_key_changed(&mut self, index: u64, key: &[u8]) {
        if self.parked.is_empty() {
            return;
        }

        let mut concerned = Vec::new();
        for (length, prefixes) in &self.by_prefix {
            let Some(prefix) = key.get(..*length) else { continue };
            let Some(ids) = prefixes.get(prefix) else { continue };

            // A matching prefix is not enough: the key must be in the watched range, and the change new to the client.
            for id in ids {
                if let Some(parked) = self.parked.get(id)
                    && parked.watch.after < index
                    && parked.watch.keys.contains(key)
                {
                    concerned.push(*id);
                }
            }
        }

        for id in concerned {
            self.wake(id, index - 1);
        }
    }

    /// Returns the ticks until the first request times out, or `None` if no request is parked.
    pub(in crate::node::core::replica) fn ticks_until_timeout(&self) -> Option<u32> {
        let (due, _) = self.parked.keys().next()?;
        Some(u32::try_from(due.saturating_sub(self.ticks)).unwrap_or(u32::MAX))
    }

    /// Advances time by one tick, and wakes the requests that have timed out. `applied` is the map's applied index.
    pub(in crate::node::core::replica) fn tick(&mut self, applied: u64) {
        self.ticks += 1;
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
        let prefix = indexed_prefix(&parked.watch);
        if let Some(prefixes) = self.by_prefix.get_mut(&prefix.len()) {
            if let Some(ids) = prefixes.get_mut(prefix) {
                ids.remove(&id);
                if ids.is_empty() {
                    prefixes.remove(prefix);
                }
            }
            if prefixes.is_empty() {
                self.by_prefix.remove(&prefix.len());
            }
        }

        parked.unchanged_through = parked.unchanged_through.max(unchanged_through);
        self.woken.push_back(parked);
    }

    pub(in crate::node::core::replica) fn has_woken(&self) -> bool {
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

/// Returns the prefix under which a request is indexed.
fn indexed_prefix(watch: &WatchRequest) -> &[u8] {
    let shared = watch.keys.common_prefix();
    shared.get(..WATCH_INDEX_PREFIX_BYTES_MAX).unwrap_or(shared)
}

/// Estimates the memory of a waiting request. It holds up to three keys: the two ends of its range, and how far its
/// client has loaded that range.
fn watch_request_memory_bytes(watch: &WatchRequest) -> usize {
    PARKED_WATCH_OVERHEAD_BYTES + 3 * watch.longest_key()
}
