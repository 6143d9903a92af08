//! Which callers an empty node admits. It has no cluster id to compare, and the first process to connect under a node id keeps that
//! place. So a trial restore or a stray node could shut a member out, or fill this node with its own log.
//!
//! What the node finds by dialling its own addresses counts first. A caller is believed only if it has this node's id as a member,
//! and only while no dial has found another cluster.

use std::collections::BTreeMap;

use super::{Admission, Cause, Refusal};
use crate::node::host::MembershipEffects;
use crate::node::membership::Membership;
use crate::node::membership::peers::Contact;
use crate::raft::membership::configuration::{ClusterUuid, MEMBERS_MAX};

/// Ticks after which a cluster that was not dialled again may be gone.
const FOUND_LASTS: u64 = 2_000;

/// The clusters that an empty node has dialled lately, and at which tick.
pub(in crate::node::membership) type Dialled = BTreeMap<ClusterUuid, u64>;

impl Admission {
    /// Refuses a call to this node, if that is empty, from a cluster that does not have it as a member.
    pub(super) fn check_caller(&self, contact: &Contact) -> Result<(), Refusal> {
        let is_unlisted = contact.extension().is_some_and(|said| said.receiver.disk.is_none());
        if self.log.has_begun() || contact.hello().origin().is_none() || !is_unlisted {
            return Ok(());
        }
        Err(Cause::Uninvited.because(format!(
            "node {} is empty, and no member of the cluster of node {}: it joins that cluster only if it finds it at an address in \
             `NodeOptions::join`",
            self.own.hello.node, contact.id
        )))
    }

    /// Refuses a peer of this node, if that is empty, whose cluster is not the one at this node's own addresses.
    pub(super) fn check_against_dialled(&self, contact: &Contact) -> Result<(), Refusal> {
        let is_decided = !self.log.has_begun() && !self.dialled.is_empty() && contact.dialled.is_none();
        match contact.handshake.cluster_id().filter(|id| is_decided && !self.dialled.contains_key(id)) {
            Some(id) => Err(Cause::OtherCluster.because(format!(
                "node {} is empty, and finds another cluster at its addresses than that of node {} (cluster {id})",
                self.own.hello.node, contact.id
            ))),
            None => Ok(()),
        }
    }

    /// Whether this node must learn who answers each dial, also where it makes no connection of it.
    pub fn checks_every_address(&self) -> bool {
        !self.log.has_begun() || self.is_restored_alone() || self.is_called
    }
}

impl Membership {
    /// This node has dialled a peer that it would admit.
    pub(in crate::node::membership) fn note_dialled(
        &mut self,
        contact: &Contact,
        host: &mut impl MembershipEffects,
    ) {
        let has_room = !self.admission.log.has_begun() && self.admission.dialled.len() < MEMBERS_MAX;
        let Some(id) = contact.handshake.cluster_id().filter(|_| has_room) else { return };
        let now = self.now;
        if self.admission_mut().dialled.insert(id, now).is_none() {
            self.admit_again(host);
        }
    }

    /// Forgets the clusters that were neither dialled lately nor are connected.
    pub(in crate::node::membership) fn forget_dialled(&mut self) {
        let is_gone = |id: &ClusterUuid, at: u64| {
            let is_of_it = |peer: &Contact| peer.handshake.cluster_id() == Some(*id);
            self.now >= at + FOUND_LASTS && !self.admission.peers.connected().any(is_of_it)
        };
        let gone: Vec<ClusterUuid> =
            self.admission.dialled.iter().filter(|(id, at)| is_gone(id, **at)).map(|(id, _)| *id).collect();
        gone.iter().for_each(|id| _ = self.admission_mut().dialled.remove(id));
    }
}
