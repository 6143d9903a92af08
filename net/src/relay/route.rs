//! Maps each source to its fault settings: its own, or the default.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::link::{DatagramCounts, FaultyLink, LinkFaults};

/// Both directions between sources and the target.
#[derive(Clone, Debug)]
pub(super) struct FaultyRoute {
    pub(super) there: Arc<FaultyLink>,
    pub(super) back: Arc<FaultyLink>,
}

impl FaultyRoute {
    /// The two directions get different random sequences from one seed.
    fn new(seed: u64) -> Self {
        Self { there: Arc::new(FaultyLink::new(seed)), back: Arc::new(FaultyLink::new(!seed)) }
    }

    pub(super) fn faults(&self) -> (LinkFaults, LinkFaults) {
        (self.there.faults(), self.back.faults())
    }
}

/// The default road, and the roads of sources with their own fault settings.
#[derive(Debug)]
pub(super) struct FaultyRoutes {
    seed: u64,
    default_route: FaultyRoute,
    per_source: Mutex<BTreeMap<SocketAddr, FaultyRoute>>,
}

impl FaultyRoutes {
    pub(super) fn new(seed: u64) -> Self {
        Self { seed, default_route: FaultyRoute::new(seed), per_source: Mutex::default() }
    }

    fn lock_per_source(&self) -> MutexGuard<'_, BTreeMap<SocketAddr, FaultyRoute>> {
        // A panic elsewhere cannot leave the map inconsistent.
        self.per_source.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn default_route(&self) -> &FaultyRoute {
        &self.default_route
    }

    /// The source's own road, created on first use.
    pub(super) fn route_from(&self, source: SocketAddr) -> FaultyRoute {
        let mut per_source = self.lock_per_source();
        let seed = self.seed.wrapping_add(1 + per_source.len() as u64);
        per_source.entry(source).or_insert_with(|| FaultyRoute::new(seed)).clone()
    }

    /// The road that a source's datagrams take.
    pub(super) fn route_for_source(&self, source: SocketAddr) -> FaultyRoute {
        self.lock_per_source().get(&source).unwrap_or(&self.default_route).clone()
    }

    pub(super) fn counts(&self) -> (DatagramCounts, DatagramCounts) {
        let mut there = self.default_route.there.counts();
        let mut back = self.default_route.back.counts();
        for route in self.lock_per_source().values() {
            there += route.there.counts();
            back += route.back.counts();
        }
        (there, back)
    }
}
