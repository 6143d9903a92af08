//! Decides how `init` founds a cluster if some of the listed nodes hold a
//! [restored copy](crate::replica::membership::restored).
//!
//! 1. Every listed node must answer, and be empty or hold a copy. All copies must be of one cluster.
//! 2. The copy whose sources end last is chosen, and its node is the *founder*.
//! 3. No other cluster and no unlisted copy may answer at the nodes' join addresses, or where the sources list their members.
//!    So a test of a backup never takes the place of a member of a cluster that still works.
//! 4. The other copies are set aside, after which their nodes are empty.
//! 5. The founder is asked to add all the empty nodes.
//!
//! `init` starts over after step 4, and may be killed anywhere. The copies have one order in every call, so the best is never
//! set aside. An empty node that has set a copy aside refuses to bootstrap an empty cluster.
//!
//! The module does no I/O, so the simulator runs it too.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::InitError;
use super::init_addresses::{self, ReportedAddresses};
use crate::wire::cluster::{
    BootstrapState, ClusterInfo, ClusterInitRequest, InitialMember, RestoredCopy, RestoredCopyRequest,
};
use crate::wire::members::Address;

/// What to do about a cluster that answers where a restored one is to be founded.
const LIVE_CLUSTER_ADVICE: &str = "if the restored cluster is to replace that one, stop all its members; to test a backup, \
     restore it as a private map, or give its nodes a secret of their own";

/// The next requests on the way to a restored cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestorePlan {
    /// All listed nodes.
    pub init: ClusterInitRequest,
    /// The id of the node whose copy is chosen.
    pub founder: u64,
    /// The requests to send once [`check_addresses`](Self::check_addresses) passes, each with its receiver.
    pub requests: Vec<(InitialMember, RestoredCopyRequest)>,
    /// The members' addresses in the sources of all copies.
    source_addresses: BTreeSet<Address>,
}

/// Refuses a list that has both a restored copy and a member of a cluster. `answers` are those of the listed nodes.
pub(super) fn check_no_cluster_is_listed(answers: &[&ClusterInfo]) -> Result<(), InitError> {
    let restored = answers.iter().find(|info| info.restored.is_some());
    let member = answers.iter().find(|info| is_in_cluster(info));
    let (Some(restored), Some(member)) = (restored, member) else { return Ok(()) };

    Err(InitError::Refused(format!(
        "node {restored} was restored, but node {member} belongs to a cluster: to keep that cluster, start node {restored} with \
         a new data directory; to replace it, stop all its members, and start them with new data directories",
        restored = restored.node,
        member = member.node
    )))
}

/// Returns whether the node has the log of a cluster that is founded.
fn is_in_cluster(info: &ClusterInfo) -> bool {
    matches!(info.state, BootstrapState::Initializing | BootstrapState::HasLog)
}

impl RestorePlan {
    /// Plans the next requests, given the `answers` of all members of `init` in their order. Returns `None` if no node holds a
    /// restored copy.
    pub(super) fn new(
        init: &ClusterInitRequest,
        answers: &[&ClusterInfo],
    ) -> Result<Option<Self>, InitError> {
        let mut copies = Vec::new();
        for (member, info) in init.members.iter().zip(answers) {
            copies.extend(info.restored.as_deref().map(|copy| (member, copy)));
        }

        // Logs are compared as in an election (Raft paper 5.4.1).
        let best = copies.iter().max_by_key(|(member, copy)| {
            (copy.source_end.term, copy.source_end.index, copy.is_complete, Reverse(member.incarnation.id))
        });
        let Some(&(founder, chosen)) = best else { return Ok(None) };

        let mut requests = Vec::new();
        for &(member, copy) in copies.iter().filter(|(member, _)| *member != founder) {
            if !are_comparable(chosen, copy) {
                return Err(InitError::Refused(format!(
                    "nothing shows that nodes {} and {} were restored from the same cluster: keep one copy, and start the \
                     other node with a new data directory",
                    founder.incarnation.id, member.incarnation.id
                )));
            }

            // An older copy may hold the last value of a deleted key, or writes that were rolled back. It is kept.
            let is_duplicate = chosen.is_complete
                && chosen.source_cluster_id.is_some()
                && chosen.source_end == copy.source_end;
            let duplicate_of = is_duplicate.then_some(chosen.cluster_id);
            let request = RestoredCopyRequest::SetAside { disk: member.incarnation.disk, duplicate_of };
            requests.push((member.clone(), request));
        }
        if requests.is_empty() {
            requests.push((founder.clone(), RestoredCopyRequest::Found(init.clone())));
        }

        let source_addresses = copies.iter().flat_map(|(_, copy)| &copy.source_addresses).cloned().collect();
        Ok(Some(Self { init: init.clone(), founder: founder.incarnation.id.0, requests, source_addresses }))
    }

    /// Returns the addresses that `init` has yet to dial: those of the nodes and of the sources that are not in the list.
    pub fn addresses_to_dial(&self, reported: &ReportedAddresses) -> BTreeSet<Address> {
        let mut addresses = init_addresses::unlisted_addresses_to_dial(&self.init, reported);
        addresses.extend(self.source_addresses.iter().filter(|address| !self.lists(address)).cloned());
        addresses
    }

    /// Takes step 3. Returns `None` if the requests may be sent, and otherwise a reason to wait. `found` has the responses
    /// from the [`addresses_to_dial`](Self::addresses_to_dial).
    ///
    /// # Errors
    /// Fails if another cluster or copy answers, or if a node advertises a wrong address.
    pub fn check_addresses(
        &self,
        reported: &ReportedAddresses,
        found: &BTreeMap<Address, ClusterInfo>,
    ) -> Result<Option<String>, InitError> {
        let waits_for = init_addresses::check_advertised_addresses(&self.init, reported, found)?;
        for (address, other) in found {
            if is_in_cluster(other) {
                return Err(InitError::Refused(format!(
                    "node {} at {address} belongs to a cluster, and the restored nodes or their sources list that address: \
                     {LIVE_CLUSTER_ADVICE}",
                    other.node
                )));
            }
            init_addresses::check_not_an_unlisted_copy(&self.init, address, other)?;
        }

        // The sources' members are expected to be lost. But the founder's own addresses name the new cluster.
        Ok(init_addresses::check_join_addresses_answer(self.founder, &self.init, reported, found)
            .or(waits_for))
    }

    /// Returns whether the list of members has `address`.
    fn lists(&self, address: &Address) -> bool {
        self.init.members.iter().any(|member| member.address == *address)
    }
}

/// Returns whether the ends of the sources tell which of two copies is newer. Sources without a cluster id may belong to
/// any cluster, so they must end alike.
fn are_comparable(one: &RestoredCopy, other: &RestoredCopy) -> bool {
    one.source_cluster_id == other.source_cluster_id
        && (one.source_cluster_id.is_some() || one.source_end == other.source_end)
}

#[cfg(test)]
mod tests;
