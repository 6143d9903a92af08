//! Maps each source to its fault settings: its own, or the default.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::link::{DatagramCounts, LinkFaults, OneWayLink};

/// Both directions between sources and the target.
#[derive(Clone, Debug)]
pub(super) struct RelayRoute {
    pub(super) there: Arc<OneWayLink>,
    pub(super) back: Arc<OneWayLink>,
}

impl RelayRoute {
    /// The two directions get different random sequences from one seed.
    fn new(seed: u64) -> Self {
        Self { there: Arc::new(OneWayLink::new(seed)), back: Arc::new(OneWayLink::new(!seed)) }
    }

    pub(super) fn weather(&self) -> (LinkFaults, LinkFaults) {
        (self.there.weather(), self.back.weather())
    }
}

/// The default road, and the roads of sources with their own fault settings.
#[derive(Debug)]
pub(super) struct RelayRoutes {
    seed: u64,
    default_route: RelayRoute,
    per_source: Mutex<BTreeMap<SocketAddr, RelayRoute>>,
}

impl RelayRoutes {
    pub(super) fn new(seed: u64) -> Self {
        Self { seed, default_route: RelayRoute::new(seed), per_source: Mutex::default() }
    }

    fn lock_per_source(&self) -> MutexGuard<'_, BTreeMap<SocketAddr, RelayRoute>> {
        // A panic elsewhere cannot leave the map inconsistent.
        self.per_source.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn default_route(&self) -> &RelayRoute {
        &self.default_route
    }

    /// The source's own road, created on first use.
    pub(super) fn own_route(&self, source: SocketAddr) -> RelayRoute {
        let mut per_source = self.lock_per_source();
        let seed = self.seed.wrapping_add(1 + per_source.len() as u64);
        per_source.entry(source).or_insert_with(|| RelayRoute::new(seed)).clone()
    }

    /// The road that a source's datagrams take.
    pub(super) fn of(&self, source: SocketAddr) -> RelayRoute {
        self.lock_per_source().get(&source).unwrap_or(&self.default_route).clone()
    }

    pub(super) fn counts(&self) -> (DatagramCounts, DatagramCounts) {
        let (mut there, mut back) = (self.default_route.there.counts(), self.default_route.back.counts());
        for route in self.lock_per_source().values() {
            there += route.there.counts();
            back += route.back.counts();
        }
        (there, back)
    }
}
