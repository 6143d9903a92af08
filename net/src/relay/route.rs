//! Chooses the fault settings for each *source*, an address that sends to the relay.
//!
//! A *route* is a pair of links: one towards the relay's target, and one back. All sources share the default route,
//! except for those that a test has given settings of their own. That lets one relay cut a server off from some sources
//! and not from others.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::link::{DatagramCounts, FaultyLink, LinkFaults};

/// Both directions between sources and the target.
#[derive(Clone, Debug)]
pub(super) struct FaultyRoute {
    /// The direction towards the target.
    pub(super) there: Arc<FaultyLink>,
    /// The direction from the target back to the source.
    pub(super) back: Arc<FaultyLink>,
}

impl FaultyRoute {
    /// Creates a route without faults. Its two directions get different random sequences from the one `seed`.
    fn new(seed: u64) -> Self {
        Self { there: Arc::new(FaultyLink::new(seed)), back: Arc::new(FaultyLink::new(!seed)) }
    }

    /// Returns the fault settings: first towards the target, then back.
    pub(super) fn faults(&self) -> (LinkFaults, LinkFaults) {
        (self.there.faults(), self.back.faults())
    }
}

/// All routes of one relay.
#[derive(Debug)]
pub(super) struct FaultyRoutes {
    /// The relay's seed, from which each route's seed is derived.
    seed: u64,
    /// The route of every source that has no route of its own.
    default_route: FaultyRoute,
    /// The routes of the sources that have their own fault settings.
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

    /// Returns the source's own route, and creates it if the source has used the default route so far.
    pub(super) fn own_route_for_source(&self, source: SocketAddr) -> FaultyRoute {
        let mut per_source = self.lock_per_source();
        // Give each route a different seed.
        let seed = self.seed.wrapping_add(1 + per_source.len() as u64);
        per_source.entry(source).or_insert_with(|| FaultyRoute::new(seed)).clone()
    }

    /// Returns the route that a source's datagrams take: its own route if it has one, or else the default route.
    pub(super) fn route_for_source(&self, source: SocketAddr) -> FaultyRoute {
        self.lock_per_source().get(&source).unwrap_or(&self.default_route).clone()
    }

    /// Returns the counters summed over all routes: first towards the target, then back.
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
