//! Maps each source to its fault settings: its own, or the default.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::way::{Counts, Way, Weather};

/// Both directions between sources and the target.
#[derive(Clone, Debug)]
pub(super) struct Road {
    pub(super) there: Arc<Way>,
    pub(super) back: Arc<Way>,
}

impl Road {
    /// The two directions get different random sequences from one seed.
    fn new(seed: u64) -> Self {
        Self { there: Arc::new(Way::new(seed)), back: Arc::new(Way::new(!seed)) }
    }

    pub(super) fn weather(&self) -> (Weather, Weather) {
        (self.there.weather(), self.back.weather())
    }
}

/// The default road, and the roads of sources with their own fault settings.
#[derive(Debug)]
pub(super) struct Roads {
    seed: u64,
    usual: Road,
    apart: Mutex<BTreeMap<SocketAddr, Road>>,
}

impl Roads {
    pub(super) fn new(seed: u64) -> Self {
        Self { seed, usual: Road::new(seed), apart: Mutex::default() }
    }

    fn all_apart(&self) -> MutexGuard<'_, BTreeMap<SocketAddr, Road>> {
        // A panic elsewhere cannot leave the map inconsistent.
        self.apart.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn usual(&self) -> &Road {
        &self.usual
    }

    /// The source's own road, created on first use.
    pub(super) fn apart(&self, source: SocketAddr) -> Road {
        let mut apart = self.all_apart();
        let seed = self.seed.wrapping_add(1 + apart.len() as u64);
        apart.entry(source).or_insert_with(|| Road::new(seed)).clone()
    }

    /// The road that a source's datagrams take.
    pub(super) fn of(&self, source: SocketAddr) -> Road {
        self.all_apart().get(&source).unwrap_or(&self.usual).clone()
    }

    pub(super) fn counts(&self) -> (Counts, Counts) {
        let (mut there, mut back) = (self.usual.there.counts(), self.usual.back.counts());
        for road in self.all_apart().values() {
            there += road.there.counts();
            back += road.back.counts();
        }
        (there, back)
    }
}
