//! Remembers the nodes of other restored clusters that this node has found by dialling.
//!
//! A *restore* makes a new cluster from the backup of an original cluster. Clusters that were restored from the same
//! original, their *parent*, are [siblings](crate::replica::membership::siblings).
//!
//! A node learns of another restored cluster in two ways:
//!
//! - This node dials an address, and a node of that cluster answers. That is a *sighting*.
//! - That cluster dials this node. For the next few seconds it is a *caller*, and is kept in `callers`. A caller can
//!   claim any address, so a call without a sighting never makes this node stop.
//!
//! For each sighting, [`judge`] compares the two clusters and returns a [`Verdict`]. From the mildest to the most
//! severe, this node may serve, waits for the other cluster to stop, waits for an operator to choose, or stops. The
//! most severe verdict of all sightings applies.
//!
//! A `contact` is a peer's handshake together with its connection. All times are ticks of 10 ms since this node
//! started.
//!
//! # Callers
//!
//! Remembers the *callers*: the other restored clusters that have dialled this node recently.
//!
//! A restored node dials the addresses on its command line. A call therefore shows that the operator of the other
//! cluster has listed this node, and means the two to form one cluster. A restore that only tests a backup is listed
//! nowhere and gets no calls, so it is never drawn into the real cluster.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use raftmap_storage::types::NodeId;

use super::verdict::{DialsUs, Relation, RestoredNode, Verdict, judge};
use super::{SIBLING_CLUSTER_TTL_TICKS, Siblings, TRACKED_SIBLING_CLUSTERS_MAX};
use crate::raft::membership::configuration::{Address, ClusterUuid};
use crate::replica::membership::admission::PeerAdmission;
use crate::replica::membership::peers::PeerHandshake;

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

impl Siblings {
    /// Records that the restored cluster `cluster` has just dialled this node. Does nothing while the table of callers
    /// is full.
    fn record_restored_caller(&mut self, cluster: ClusterUuid, now: u64) {
        let Callers(callers) = &mut self.callers;
        if callers.len() >= TRACKED_SIBLING_CLUSTERS_MAX {
            return;
        }

        let caller = callers.entry(cluster).or_insert(Caller { first_tick: now, last_tick: now });
        caller.last_tick = now;
        self.sightings.note_call_from(cluster);
    }

    /// Forgets old sightings, and the clusters that have stopped calling.
    pub(in crate::replica::membership) fn expire(&mut self, admission: &PeerAdmission, now: u64) {
        self.expire_sightings(admission, now);

        let Callers(callers) = &mut self.callers;
        callers.retain(|_, caller| now < caller.last_tick + SIBLING_CLUSTER_TTL_TICKS);
    }

    /// Returns whether any caller remains. While there is a caller, even a cluster with several voters dials the
    /// addresses on its command line. A cluster that was restored late thus learns that it is listed.
    pub(in crate::replica::membership) fn has_caller(&self) -> bool {
        !self.callers.0.is_empty()
    }
}

/// The recent sightings, by the address that was dialled and the id of the node that answered.
#[derive(Debug, Default)]
pub(super) struct Sightings(BTreeMap<(Address, NodeId), Sighting>);

/// A node of another restored cluster, as it answered a dial.
#[derive(Clone, Copy, Debug)]
struct Sighting {
    /// The id of the other cluster.
    cluster: ClusterUuid,
    /// Whether the other cluster is a sibling. If so, this also holds what its node has reported, such as how new its
    /// backup was and whether it has writes.
    relation: Relation,
    /// The socket address from which the node answered.
    socket: SocketAddr,
    /// The tick at which the node answered.
    seen_tick: u64,
    /// Whether the other cluster was a caller at `seen_tick`, or at any time since.
    has_been_caller: bool,
}

/// A sighting that keeps this node from serving.
#[derive(Debug)]
pub(super) struct Conflict {
    /// What this node must do. Never [`Verdict::Serve`].
    pub(super) verdict: Verdict,
    /// The other node, in words for the operator.
    pub(super) description: String,
}

impl Sighting {
    /// Returns what this node, `ours`, must do about the sighted cluster, given the present callers.
    fn verdict(&self, ours: RestoredNode, callers: &Callers) -> Verdict {
        if callers.contains(self.cluster) {
            judge(ours, self.relation, DialsUs::Now)
        } else {
            self.verdict_without_calls(ours)
        }
    }

    /// Returns what this node, `ours`, must do about the sighted cluster if that cluster is not a caller now.
    fn verdict_without_calls(&self, ours: RestoredNode) -> Verdict {
        let dials_us = if self.has_been_caller { DialsUs::Formerly } else { DialsUs::Never };
        judge(ours, self.relation, dials_us)
    }
}

impl Sightings {
    /// Returns whether there is a sighting of a node of `cluster`.
    pub(super) fn contains(&self, cluster: ClusterUuid) -> bool {
        self.0.values().any(|sighting| sighting.cluster == cluster)
    }

    /// Records in the sightings of `cluster` that the cluster has dialled this node.
    fn note_call_from(&mut self, cluster: ClusterUuid) {
        for sighting in self.0.values_mut() {
            if sighting.cluster == cluster {
                sighting.has_been_caller = true;
            }
        }
    }

    /// Drops the sightings of the process that has sent `contact`, if `is_obsolete` is true for them.
    fn forget_process_if(&mut self, contact: &PeerHandshake, is_obsolete: impl Fn(&Sighting) -> bool) {
        self.0.retain(|(_, id), sighting| {
            let is_same_process = *id == contact.id && sighting.socket == contact.socket;
            let is_dropped = is_same_process && is_obsolete(sighting);
            !is_dropped
        });
    }
}

impl Siblings {
    /// Records the sighting or the caller that a handshake shows, whether or not the handshake was admitted.
    pub(in crate::replica::membership) fn on_handshake(
        &mut self,
        contact: &PeerHandshake,
        admission: &PeerAdmission,
        now: u64,
    ) {
        // Forget what this handshake makes obsolete. A new sighting replaces the earlier ones of the same process. Any
        // other handshake does so only if the process has changed its cluster.
        let is_sighting = self.may_be_sighting(contact, admission);
        let their_cluster = contact.handshake.cluster_id();
        let is_obsolete = |earlier: &Sighting| is_sighting || their_cluster != Some(earlier.cluster);
        self.sightings.forget_process_if(contact, is_obsolete);

        // Only a cluster that was restored independently of this one is recorded, and an unrelated one at a listed address.
        let unrelated = || admission.unrelated_cluster_id(contact).filter(|_| is_sighting);
        let Some(cluster) = admission.separately_restored_cluster_id(contact).or_else(unrelated) else {
            return;
        };
        match &contact.dialled_address {
            Some(address) if is_sighting => self.record_sighting(address, cluster, contact, admission, now),
            // This node has dialled, so the peer is no caller. But an answer at this address does not count.
            Some(_) => {}
            None => self.record_restored_caller(cluster, now),
        }
    }

    /// Returns whether this node has dialled the peer at an address at which an answer counts as a sighting.
    fn may_be_sighting(&self, contact: &PeerHandshake, admission: &PeerAdmission) -> bool {
        let Some(address) = &contact.dialled_address else { return false };
        if admission.local.is_on_command_line(address) {
            return true;
        }

        // Besides the addresses on its command line, a sole voter dials only those of its learners. The learner may be
        // gone, and its machine may now run a restore that merely tests a backup. Such a test must not disturb this
        // node. So an answer counts here only if it comes from a sibling that dials this node too.
        let Some(cluster) = contact.handshake.cluster_id() else { return false };
        self.callers.contains(cluster) && admission.has_same_parent(contact)
    }

    /// Records that a node of `cluster` has answered at `address`. Does nothing while the table of sightings is full.
    fn record_sighting(
        &mut self,
        address: &Address,
        cluster: ClusterUuid,
        contact: &PeerHandshake,
        admission: &PeerAdmission,
        now: u64,
    ) {
        let Sightings(sightings) = &mut self.sightings;
        if sightings.len() >= TRACKED_SIBLING_CLUSTERS_MAX {
            return;
        }

        let sighting = Sighting {
            cluster,
            relation: admission.relation_to(contact),
            socket: contact.socket,
            seen_tick: now,
            has_been_caller: self.callers.contains(cluster),
        };
        sightings.insert((address.clone(), contact.id), sighting);
    }

    /// Forgets the sightings of nodes that have not answered recently, except those on which an operator must decide.
    fn expire_sightings(&mut self, admission: &PeerAdmission, now: u64) {
        let ttl = SIBLING_CLUSTER_TTL_TICKS.max(self.startup_wait_ticks);
        let ours = admission.as_restored_node();

        let Self { sightings: Sightings(sightings), seeds, .. } = self;
        sightings.retain(|(address, _), sighting| {
            if now < sighting.seen_tick + ttl {
                return true;
            }
            let Some(ours) = ours else { return false };
            if !admission.local.is_on_command_line(address) {
                return false;
            }

            // Suppose that a sibling at an address on the command line has served clients, and then goes down. It may
            // hold acknowledged writes that this node lacks. So if only an operator can choose between the two clusters,
            // the sighting stays until a handshake makes it obsolete or this node restarts.
            let needs_operator = sighting.relation.is_sibling_that_may_have_acknowledged_writes()
                && sighting.verdict_without_calls(ours) == Verdict::AwaitOperator;

            // Any other cluster may merely be cut off, and about to forget this node too.
            if !needs_operator {
                seeds.await_again(address.clone());
            }
            needs_operator
        });
    }

    /// Returns the conflict with the most severe verdict, or `None` if all sightings let this node serve. Only the sole
    /// voter of a restored cluster has conflicts.
    pub(super) fn most_severe_conflict(&self, admission: &PeerAdmission) -> Option<Conflict> {
        if !admission.is_restored_sole_voter() {
            return None;
        }
        let ours = admission.as_restored_node()?;
        let Sightings(sightings) = &self.sightings;
        let callers = &self.callers;

        // Among equal verdicts, name the node with the lowest id.
        let ((address, id), sighting) = sightings
            .iter()
            .max_by_key(|((_, id), sighting)| (sighting.verdict(ours, callers), Reverse(*id)))?;
        let verdict = sighting.verdict(ours, callers);
        if verdict == Verdict::Serve {
            return None;
        }

        let cluster = sighting.cluster;
        let description = match sighting.relation {
            Relation::NeverRestored => format!("node {id} at {address} runs another cluster, {cluster}"),
            Relation::Sibling(_) | Relation::OtherParent => {
                format!("node {id} at {address} was restored too, as cluster {cluster}")
            }
        };
        Some(Conflict { verdict, description })
    }
}
