//! Judges a *claim*, the expectation that a certain node answers at a certain address.
//!
//! There are two kinds of evidence. Nodes dial from their listening sockets, so a connection from the address shows who
//! is there. Otherwise the latest *probe* counts, for which this node has dialled the address to see who answers.
//!
//! | at the address is                                           | verdict        |
//! |-------------------------------------------------------------|----------------|
//! | the claimed node                                            | `Confirmed`    |
//! | another node, or the same node id on another data directory | `Wrong`        |
//! | no node, although the claimed peer is known to run          | `Wrong`        |
//! | no node, and the claimed peer may be down                   | `Inconclusive` |
//! | not known yet                                               | `Pending`      |
//!
//! A claim's `liveness` says how this node knows that the claimed node runs. An *incarnation* is a node id together
//! with the id of one data directory, its *disk id*.

use std::net::{IpAddr, SocketAddr};

use super::claims::{Claim, Liveness, matches_disk};
use super::probes::AddressProbeResult;
use crate::node::core::membership::Membership;
use crate::node::core::membership::admission::dialling::can_be_dialled;
use crate::node::core::membership::peers::PeerHandshake;
use crate::raft::Incarnation;
use crate::raft::membership::configuration::ClusterUuid;
use crate::wire::addresses::{AddressFault, WrongAddress};

/// The number of consecutive unanswered probes after which the address of a running member counts as wrong.
const FAILED_ADDRESS_PROBES_MAX: u32 = 2;

/// The judgement on a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AddressVerdict {
    /// The claimed node answers at the address.
    Confirmed,
    /// No probe of the address has ended yet.
    Pending,
    /// No node answers, which proves nothing: the member may be down, or this node may be behind NAT and unable to
    /// reach itself.
    Inconclusive,
    /// The address does not lead to the claimed node.
    Wrong(AddressFault),
}

impl Membership {
    /// Judges a claim by what connections and probes have shown so far.
    pub(super) fn judge_claim(&self, claim: Claim<'_>) -> AddressVerdict {
        if !can_be_dialled(claim.address) {
            return AddressVerdict::Inconclusive;
        }
        if claim.address.is_loopback() && self.is_on_another_machine(claim) {
            return AddressVerdict::Wrong(AddressFault::Loopback);
        }

        // A connection from the address is better evidence than a probe.
        if let Some(found) = self.node_connected_at(claim) {
            return self.judge_responder(claim, found, None);
        }

        let probes = &self.addresses.probes;
        match probes.result(claim.address) {
            None => AddressVerdict::Pending,
            Some(AddressProbeResult::Node { incarnation, cluster_id }) => {
                self.judge_responder(claim, *incarnation, *cluster_id)
            }
            Some(AddressProbeResult::Unreachable(_)) => {
                judge_silence(claim.liveness, probes.failures(claim.address))
            }
        }
    }

    /// Returns whether the claimed node was found at the claimed address.
    pub(super) fn is_claim_confirmed(&self, claim: Claim<'_>) -> bool {
        self.judge_claim(claim) == AddressVerdict::Confirmed
    }

    /// Describes the fault of a claim, or returns `None` unless the claim is known to be wrong.
    pub(super) fn fault_of_claim(&self, claim: Claim<'_>) -> Option<WrongAddress> {
        let AddressVerdict::Wrong(fault) = self.judge_claim(claim) else { return None };
        let is_advertised = match claim.liveness {
            Liveness::ThisNode => *claim.address == self.admission.local.process.address,
            Liveness::Connected(contact) => {
                contact.extension().is_some_and(|extension| extension.process.address == *claim.address)
            }
            Liveness::Joining(_) => true,
            Liveness::Unknown => false,
        };

        Some(WrongAddress { node: claim.id.0, address: claim.address.clone(), is_advertised, fault })
    }

    /// Judges a claim whose address leads to the node `found`. `cluster_id` is that node's cluster id, if known.
    fn judge_responder(
        &self,
        claim: Claim<'_>,
        found: Incarnation,
        cluster_id: Option<ClusterUuid>,
    ) -> AddressVerdict {
        if found.id != claim.id {
            return AddressVerdict::Wrong(AddressFault::OtherNode(found.id.0));
        }

        // The node id is right, but another data directory may be using it too.
        let is_same_node = match claim.liveness {
            Liveness::ThisNode => matches_disk(found, self.admission.incarnation().disk),
            Liveness::Connected(contact) => matches_disk(found, contact.hello().disk),
            Liveness::Joining(joiner) => matches_disk(found, joiner.disk),
            // An absent member may be about to return with a new data directory, so only its cluster must match.
            Liveness::Unknown => match (cluster_id, self.cluster_id()) {
                (Some(theirs), Some(ours)) => theirs == ours,
                (None, _) | (_, None) => true,
            },
        };
        if is_same_node { AddressVerdict::Confirmed } else { AddressVerdict::Wrong(AddressFault::SameId) }
    }

    /// Returns the node whose socket has the claimed address: either this node or a connected peer.
    pub(super) fn node_connected_at(&self, claim: Claim<'_>) -> Option<Incarnation> {
        let claimed = canonical_socket(claim.address.socket()?);

        let own = self.addresses.listen.map(|listen| (listen, self.admission.incarnation()));
        let peers = self.admission.peers.connected().map(|contact| (contact.socket, contact.incarnation()));

        // Two nodes may match, because the connection of a process that had the address before may not have timed out
        // yet. Prefer the claimed node.
        let mut first_other = None;
        for (socket, node) in own.into_iter().chain(peers) {
            if canonical_socket(socket) != claimed {
                continue;
            }
            if node.id == claim.id {
                return Some(node);
            }
            first_other = first_other.or(Some(node));
        }
        first_other
    }

    /// Returns whether the node of a claim talks to another member over an address other than loopback. A loopback
    /// address is then useless for reaching that node.
    fn is_on_another_machine(&self, claim: Claim<'_>) -> bool {
        let is_remote = |contact: &PeerHandshake| !contact.socket.ip().to_canonical().is_loopback();
        match claim.liveness {
            Liveness::ThisNode => {
                let members = self.admission.peers.connected();
                members
                    .filter(|peer| self.admission.log.newest.contains_incarnation(peer.incarnation()))
                    .any(is_remote)
            }
            Liveness::Connected(contact) => is_remote(contact),
            Liveness::Joining(_) | Liveness::Unknown => false,
        }
    }
}

/// Judges a claim after `failures` consecutive probes of its address have gone unanswered. A node that asks to join is
/// certainly running, and will ask again, so one failure suffices for it.
fn judge_silence(liveness: Liveness<'_>, failures: u32) -> AddressVerdict {
    let is_wrong = match liveness {
        Liveness::Joining(_) => true,
        Liveness::Connected(_) => failures >= FAILED_ADDRESS_PROBES_MAX,
        Liveness::ThisNode | Liveness::Unknown => false,
    };
    if is_wrong { AddressVerdict::Wrong(AddressFault::NoAnswer) } else { AddressVerdict::Inconclusive }
}

/// Returns a socket's IP address and port in a form in which an IPv4 address equals its IPv6 mapping.
fn canonical_socket(socket: SocketAddr) -> (IpAddr, u16) {
    (socket.ip().to_canonical(), socket.port())
}
