//! Remembers the *callers*: the other restored clusters that have dialled this node recently.
//!
//! A restored node dials the addresses on its command line. A call therefore shows that the operator of the other
//! cluster has listed this node, and means the two to form one cluster. A restore that only tests a backup is listed
//! nowhere and gets no calls, so it is never drawn into the real cluster.
//!
//! All times are ticks of 10 ms since this node started.

use std::collections::BTreeMap;

use super::{SIBLING_CLUSTER_TTL_TICKS, TRACKED_SIBLING_CLUSTERS_MAX};
use crate::node::core::membership::Membership;
use crate::raft::membership::configuration::ClusterUuid;

/// The ticks within which this node dials a new caller back, provided that the caller is at one of this node's
/// addresses (2 s).
pub(super) const DIAL_BACK_TICKS: u64 = 200;

/// The recent callers, by cluster id.
#[derive(Debug, Default)]
pub(super) struct Callers(BTreeMap<ClusterUuid, Caller>);

/// The ticks at which a restored cluster first and last dialled this node.
#[derive(Clone, Copy, Debug)]
struct Caller {
    first_tick: u64,
    last_tick: u64,
}

impl Callers {
    /// Returns whether `cluster` has dialled this node recently.
    pub(super) fn contains(&self, cluster: ClusterUuid) -> bool {
        self.0.contains_key(&cluster)
    }

    /// Returns the clusters whose first call is so recent that this node may not have dialled them back yet.
    pub(super) fn new_clusters(&self, now: u64) -> impl Iterator<Item = ClusterUuid> {
        self.0
            .iter()
            .filter(move |(_, caller)| now < caller.first_tick + DIAL_BACK_TICKS)
            .map(|(cluster, _)| *cluster)
    }
}

impl Membership {
    /// Records that the restored cluster `cluster` has just dialled this node. Does nothing while the table of callers
    /// is full.
    pub(super) fn record_restored_caller(&mut self, cluster: ClusterUuid) {
        let now = self.now_tick;
        let Callers(callers) = &mut self.siblings.callers;
        if callers.len() >= TRACKED_SIBLING_CLUSTERS_MAX {
            return;
        }

        let caller = callers.entry(cluster).or_insert(Caller { first_tick: now, last_tick: now });
        caller.last_tick = now;
        self.siblings.sightings.note_call_from(cluster);
    }

    /// Forgets the clusters that have stopped calling, and tells the network whether any caller remains.
    pub(super) fn expire_callers(&mut self) {
        let now = self.now_tick;
        let Callers(callers) = &mut self.siblings.callers;
        callers.retain(|_, caller| now < caller.last_tick + SIBLING_CLUSTER_TTL_TICKS);

        // While there is a caller, even a cluster with several voters dials the addresses on its command line. A
        // cluster that was restored late thus learns that it is listed.
        let has_caller = !callers.is_empty();
        if self.admission.has_restored_caller != has_caller {
            self.admission_mut().has_restored_caller = has_caller;
        }
    }
}
