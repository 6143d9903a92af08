//! Tracks which of the addresses on a restored node's command line, its *seeds*, keep the node from serving.
//!
//! The same backup may have been restored at any seed. A restored node therefore waits until each seed has answered, or
//! until its startup wait is over.
//!
//! A seed may answer with this node's own id. The responder is then either this node itself, or a *twin*: a node of
//! another cluster that was started with the same id. Nodes with one id exchange no handshake, so this node sends a
//! *probe*, a short connection that asks for the responder's cluster id. Without a handshake, twins cannot agree on
//! which of them goes on either, so a node that finds a twin before it serves keeps waiting.

use std::collections::BTreeSet;

use super::SiblingWait;
use crate::node::core::effects::MembershipEffects;
use crate::node::core::membership::admission::PeerAdmission;
use crate::node::core::membership::{AddressProbeResult, Membership};
use crate::raft::membership::configuration::Address;

/// The seeds that this node waits for.
#[derive(Debug, Default)]
pub(super) struct Seeds {
    /// The seeds that have not answered since this node started.
    unanswered: BTreeSet<Address>,
    /// The seeds at which a twin has answered.
    twins: BTreeSet<Address>,
    /// The seeds to which a probe is under way.
    probing: BTreeSet<Address>,
}

impl Seeds {
    /// Creates the state of a starting node. Only the sole voter of a restored cluster waits for answers.
    pub(super) fn new(admission: &PeerAdmission) -> Self {
        if !admission.is_restored_sole_voter() {
            return Self::default();
        }
        Self { unanswered: admission.seed_addresses.iter().cloned().collect(), ..Self::default() }
    }

    /// Returns the seeds whose answer this node still waits for.
    pub(super) fn unanswered(&self) -> Vec<&str> {
        self.unanswered.iter().map(Address::as_str).collect()
    }

    /// Returns the seeds at which a twin has answered.
    pub(super) fn twins(&self) -> Vec<&str> {
        self.twins.iter().map(Address::as_str).collect()
    }

    /// Stops waiting for the seeds that have not answered. Twins are still waited for.
    pub(super) fn give_up_on_unanswered(&mut self) {
        self.unanswered.clear();
    }

    /// Returns whether `address` keeps this node from serving.
    fn is_awaited(&self, address: &Address) -> bool {
        self.unanswered.contains(address) || self.twins.contains(address)
    }
}

impl Membership {
    /// Records that a node has answered at the seed `address`.
    pub(in crate::node::core::membership) fn on_seed_answered(&mut self, address: &Address) {
        let seeds = &mut self.siblings.seeds;
        seeds.unanswered.remove(address);
        seeds.twins.remove(address);
    }

    /// Probes a seed at which this node's own id has answered, to find out whether the responder is a twin.
    pub(in crate::node::core::membership) fn probe_same_id_seed(
        &mut self,
        address: Address,
        effects: &mut impl MembershipEffects,
    ) {
        let seeds = &mut self.siblings.seeds;
        if seeds.is_awaited(&address) && !seeds.probing.contains(&address) {
            seeds.probing.insert(address.clone());
            effects.probe_address(address);
        }
    }

    /// Handles the result of a probe that [`Self::probe_same_id_seed`] has started. Ignores any other probe.
    pub(in crate::node::core::membership) fn on_same_id_probe(
        &mut self,
        address: &Address,
        responder: &AddressProbeResult,
    ) {
        let was_probing = self.siblings.seeds.probing.remove(address);
        if !was_probing {
            return;
        }
        let AddressProbeResult::Node { cluster_id, .. } = responder else { return };
        self.on_seed_answered(address);

        // A node of the original cluster is no twin, because a restore that only tests a backup is expected to find the
        // original running.
        let ours = &self.admission.log.newest;
        let is_own_cluster = *cluster_id == ours.cluster_id();
        let is_original_cluster = *cluster_id == ours.restored_from_cluster_id();
        let is_twin = cluster_id.is_some() && !is_own_cluster && !is_original_cluster;

        let is_waiting = self.admission.sibling_wait != SiblingWait::Nothing;
        if is_twin && is_waiting {
            self.siblings.seeds.twins.insert(address.clone());
        }
    }
}
