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
//!
//! An *incarnation* is a node id together with the random id of one data directory, its *disk id*.

use raftmap_storage::types::{DiskId, NodeId};

use super::verdict::AddressVerdict;
use crate::node::core::membership::Membership;
use crate::node::core::membership::admission::dialling::can_be_dialled;
use crate::node::core::membership::peers::PeerHandshake;
use crate::raft::Incarnation;
use crate::raft::membership::configuration::{Address, Member, WILDCARD_DISK_ID};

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
    /// The node asks to join, as this incarnation.
    Joining(Incarnation),
    /// The node may be down.
    Unknown,
}

impl Membership {
    /// Returns the claims for all addresses that clients or the configuration may get, in order of node id.
    pub(super) fn claims_to_verify(&self) -> Vec<Claim<'_>> {
        let mut claims = vec![self.own_address_claim()];
        for peer in self.admission.peers.connected() {
            claims.extend(advertised_claim(peer));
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
        Claim { id: own.hello.node, address: &own.process.address, liveness: Liveness::ThisNode }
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

/// Returns the claim that a connected peer is at the address that it advertises. Returns `None` for a release before
/// 0.3.0, whose handshake has no extension and thus no address.
fn advertised_claim(peer: &PeerHandshake) -> Option<Claim<'_>> {
    let address = &peer.extension()?.process.address;
    Some(Claim { id: peer.id, address, liveness: Liveness::Connected(peer) })
}

/// Returns whether `node` has the disk id `disk`, or the wildcard that matches any disk id.
pub(super) fn matches_disk(node: Incarnation, disk: DiskId) -> bool {
    node.disk == disk || node.disk == WILDCARD_DISK_ID
}
