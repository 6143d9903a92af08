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
//! A claim's `liveness` says how this node knows that the claimed node runs.
//!
//! # Claims
//!
//! Collects the addresses that need checking.
//!
//! A [`Claim`] says that a certain node answers at a certain address. Claims have two sources:
//!
//! - Each node *advertises* an address in its handshake.
//! - The cluster's configuration *lists* an address for each member. If it has none, this node's command line stands
//!   in.
//!
//! The two differ after a member has moved, until the leader has updated the configuration. For example, node 2 is
//! listed at `a:7000` and advertises `b:7000`. Both claims are checked at first. Once node 2 is found at `b:7000`, the
//! claim for `a:7000` is dropped, so that it is not reported as a mistake.

use std::net::{IpAddr, SocketAddr};

use raftmap_storage::types::{DiskId, NodeId};

use super::AddressEvidence;
use super::probes::AddressProbeResult;
use crate::raft::Incarnation;
use crate::raft::membership::configuration::{Address, ClusterUuid, Member, WILDCARD_DISK_ID};
use crate::replica::membership::admission::dialling::can_be_dialled;
use crate::replica::membership::peers::PeerHandshake;
use crate::wire::addresses::{AddressFault, WrongAddress};

/// The expectation that node `id` answers at `address`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claim<'a> {
    pub(super) id: NodeId,
    pub(super) address: &'a Address,
    /// What shows that the node is running, if anything does.
    pub(super) liveness: Liveness<'a>,
}

/// How this node knows that the node of a claim is running. Silence at an address proves a claim wrong only for a
/// running node.
#[derive(Clone, Copy, Debug)]
pub(super) enum Liveness<'a> {
    /// The claim is about this node itself.
    ThisNode,
    /// The node is connected, with this handshake.
    Connected(&'a PeerHandshake),
    /// The node asks to join, as this [incarnation](crate::replica::membership::peers).
    Joining(Incarnation),
    /// The node may be down.
    Unknown,
}

impl AddressEvidence<'_> {
    /// Returns the claims for all addresses that clients or the configuration may get, in order of node id.
    pub(super) fn claims_to_verify(&self) -> Vec<Claim<'_>> {
        let mut claims = vec![self.own_address_claim()];
        for peer in self.admission.peers.connected() {
            claims.push(advertised_claim(peer));
        }
        for (id, member) in self.admission.log.newest.members_and_leaving_voters() {
            claims.extend(self.listed_claim(*id, member));
        }

        claims.retain(|claim| can_be_dialled(claim.address));
        claims.sort_by_key(|claim| claim.id);
        claims
    }

    /// Returns the claim that this node is at the address that it advertises.
    pub(super) fn own_address_claim(&self) -> Claim<'_> {
        let own = &self.admission.local;
        Claim { id: own.hello.node, address: &own.hello.process.address, liveness: Liveness::ThisNode }
    }

    /// Returns the claim that a member is at its listed address. Returns `None` if the member has no such address, or
    /// if its advertised address makes the listed one irrelevant.
    fn listed_claim<'a>(&'a self, id: NodeId, member: &'a Member) -> Option<Claim<'a>> {
        let address = member.address.as_ref().or(self.admission.local.peers.get(&id))?;
        let incarnation = Incarnation { id, disk: member.disk };
        let liveness = self.liveness_of(incarnation);

        let has_better_address = if matches!(liveness, Liveness::ThisNode) {
            // This node trusts its own advertised address already while the first probe is under way.
            let verdict = self.judge_claim(self.own_address_claim());
            matches!(verdict, AddressVerdict::Confirmed | AddressVerdict::Pending)
        } else {
            // If the configuration has no address, clients get the one from the command line, so it needs checking.
            member.address.is_some() && self.confirmed_address(incarnation).is_some()
        };
        if has_better_address { None } else { Some(Claim { id, address, liveness }) }
    }

    /// Returns the address that a connected member advertises, if the member was found there.
    pub(super) fn confirmed_address(&self, member: Incarnation) -> Option<&Address> {
        let address = self.admission.advertised_address_of(member)?;
        let claim = Claim { id: member.id, address, liveness: self.liveness_of(member) };
        self.is_claim_confirmed(claim).then_some(address)
    }

    /// Returns what shows that `member` is running. A process with the same node id and another data directory does not
    /// count.
    pub(super) fn liveness_of(&self, member: Incarnation) -> Liveness<'_> {
        let own = self.admission.incarnation();
        if member.id == own.id && matches_disk(member, own.disk) {
            return Liveness::ThisNode;
        }

        match self.admission.connected_peer(member.id) {
            Some(contact) if matches_disk(member, contact.hello().disk) => Liveness::Connected(contact),
            Some(_) | None => Liveness::Unknown,
        }
    }
}

/// Returns the claim that a connected peer is at the address that it advertises.
fn advertised_claim(peer: &PeerHandshake) -> Claim<'_> {
    Claim { id: peer.id, address: &peer.hello().process.address, liveness: Liveness::Connected(peer) }
}

/// Returns whether `node` has the [disk id](crate::replica::membership::peers) `disk`, or the wildcard that matches any
/// disk id.
fn matches_disk(node: Incarnation, disk: DiskId) -> bool {
    node.disk == disk || node.disk == WILDCARD_DISK_ID
}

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

impl AddressEvidence<'_> {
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
            Liveness::ThisNode => *claim.address == self.admission.local.hello.process.address,
            Liveness::Connected(contact) => contact.hello().process.address == *claim.address,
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
            Liveness::Unknown => match (cluster_id, self.admission.cluster_id()) {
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
