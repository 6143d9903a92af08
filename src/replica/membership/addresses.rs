//! Finds out which node really answers at each member's address, and keeps wrong addresses from clients and from the
//! configuration.
//!
//! Each node *advertises* an address in its handshake. That address may be mistyped, or copied from another machine's
//! command line, so it is only a *claim* until this node has found the member there. Members dial from their listening
//! sockets, so a connection from an address already shows who is there. Any other address is *probed*: this node dials
//! it to see who answers.
//!
//! For example, node 3 was started with a copy of node 2's command line, and advertises `b:7000`. Node 2 answers there,
//! so the claim is wrong. Clients that look for node 3 get the address from which node 3 is connected instead.
//!
//! This file runs the periodic check: it collects the claims, judges each of them (`verdict`), and probes
//! those that are in doubt (`probes`). The verdicts decide which addresses clients get (`clients`), and which the
//! leader writes into the configuration (`recording`).

mod clients;
mod probes;
mod recording;
mod verdict;

use std::net::SocketAddr;

use raftmap_storage::types::NodeId;

pub use self::probes::AddressProbeResult;
use self::probes::ProbeTable;
use self::verdict::{Claim, Liveness};
use super::admission::PeerAdmission;
use crate::raft::membership::configuration::{Address, MEMBERS_MAX};
use crate::wire::addresses::{NodeAddresses, WrongAddress};
use crate::wire::roster::AddressFamilies;

/// The ticks between two checks of the addresses (1 s).
const ADDRESS_CHECK_INTERVAL_TICKS: u64 = 100;

/// The ticks for which a node waits after its start before it probes a member that is not connected (10 s).
const ABSENT_MEMBER_PROBE_DELAY_TICKS: u64 = 1_000;

/// The state of the periodic check.
#[derive(Debug)]
pub(super) struct AddressProbeTracker {
    /// The address of this node's socket, or `None` if this node has no network.
    listen: Option<SocketAddr>,
    /// The state of each address that has been probed.
    probes: ProbeTable,
    /// The tick at which the addresses are checked next.
    next_check_tick: u64,
    /// The addresses that were wrong at the latest check.
    wrong: Vec<WrongAddress>,
}

impl AddressProbeTracker {
    pub(super) fn new(listen: Option<SocketAddr>) -> Self {
        Self { listen, probes: ProbeTable::default(), next_check_tick: 0, wrong: Vec::new() }
    }

    /// Returns whether this node has a network. A node without one checks no address.
    fn has_network(&self) -> bool {
        self.listen.is_some()
    }

    /// Returns the address families of this node's socket, if it has one.
    pub(super) fn families(&self) -> Option<AddressFamilies> {
        self.listen.map(AddressFamilies::of_socket)
    }

    /// Returns the addresses that were wrong at the latest check.
    pub(super) fn wrong(&self) -> &[WrongAddress] {
        &self.wrong
    }

    /// Combines the probes with the connections and the configuration in `admission`.
    pub(super) fn evidence<'a>(&'a self, admission: &'a PeerAdmission) -> AddressEvidence<'a> {
        AddressEvidence { addresses: self, admission }
    }

    /// Judges all claims if a check is due, and logs the addresses that have turned out wrong. Returns the addresses
    /// that the caller must probe.
    pub(super) fn check(&mut self, admission: &PeerAdmission, now: u64) -> Vec<Address> {
        if now < self.next_check_tick || !self.has_network() {
            return Vec::new();
        }

        // The claims borrow `self`, so their addresses are copied.
        let evidence = self.evidence(admission);
        let claims = evidence.claims_to_verify();
        let wrong = evidence.wrong_addresses_among(&claims);
        let claimed: Vec<Address> = claims.iter().map(|claim| claim.address.clone()).collect();
        let in_doubt = claims.iter().filter(|claim| evidence.needs_probe(**claim, now));
        let to_probe: Vec<Address> = in_doubt.map(|claim| claim.address.clone()).collect();

        self.set_wrong(wrong);
        self.next_check_tick = now + ADDRESS_CHECK_INTERVAL_TICKS;

        self.probes.forget_unclaimed(&claimed, now);
        self.probes.start_due(to_probe, now)
    }

    /// Records the result of a probe. A check is then due at once.
    pub(super) fn record_probe(&mut self, address: Address, responder: AddressProbeResult, now: u64) {
        self.probes.record(address, responder, now);
        self.next_check_tick = 0;
    }

    /// Discards the probes of a peer that has just connected, and repeats all other probes soon. The peer may have
    /// moved, even to an address at which no node answered before. A check is then due at once.
    pub(super) fn on_connected(&mut self, peer: NodeId, admission: &PeerAdmission, now: u64) {
        let evidence = self.evidence(admission);
        let of_peer = evidence.claims_to_verify().into_iter().filter(|claim| claim.id == peer);
        let addresses: Vec<Address> = of_peer.map(|claim| claim.address.clone()).collect();
        for address in &addresses {
            self.probes.forget(address);
        }

        self.probes.repeat_all_soon(now);
        self.next_check_tick = 0;
    }

    /// Replaces the list of wrong addresses, and logs those that are new.
    fn set_wrong(&mut self, wrong: Vec<WrongAddress>) {
        for new in wrong.iter().filter(|new| !self.wrong.contains(new)) {
            tracing::warn!("{new}");
        }
        self.wrong = wrong;
    }
}

/// The probes together with this node's connections and configuration: all that is needed to judge an address.
#[derive(Clone, Copy)]
pub(super) struct AddressEvidence<'a> {
    addresses: &'a AddressProbeTracker,
    admission: &'a PeerAdmission,
}

impl AddressEvidence<'_> {
    /// Returns the first wrong address of each node. `claims` must be in order of node id.
    fn wrong_addresses_among(&self, claims: &[Claim<'_>]) -> Vec<WrongAddress> {
        let mut wrong: Vec<WrongAddress> =
            claims.iter().filter_map(|claim| self.fault_of_claim(*claim)).collect();
        wrong.dedup_by_key(|wrong| wrong.node);
        wrong.truncate(MEMBERS_MAX);
        wrong
    }

    /// Returns whether the address of a claim should be probed. The address of a member that is not connected is probed
    /// regularly, and any other address until it is confirmed.
    fn needs_probe(&self, claim: Claim<'_>, now: u64) -> bool {
        let is_absent = matches!(claim.liveness, Liveness::Unknown);
        let is_in_doubt =
            if is_absent { now >= ABSENT_MEMBER_PROBE_DELAY_TICKS } else { !self.is_claim_confirmed(claim) };

        // An address from which a node is connected needs no probe.
        is_in_doubt && self.node_connected_at(claim).is_none()
    }

    /// Returns the ids of the connected peers that this node has found at the addresses that they advertise.
    pub(super) fn peers_found_at_address(&self) -> Vec<u64> {
        let peers = self.admission.peers.connected();
        peers
            .filter(|peer| self.confirmed_address(peer.incarnation()).is_some())
            .map(|peer| peer.id.0)
            .collect()
    }

    /// Reports this node's own addresses, and the wrong addresses that it has found.
    pub(super) fn report(&self) -> NodeAddresses {
        let own = &self.admission.local;
        NodeAddresses {
            advertised: own.hello.process.address.clone(),
            is_confirmed: self.is_claim_confirmed(self.own_address_claim()),
            join: own.join.iter().take(MEMBERS_MAX).cloned().collect(),
            wrong: self.addresses.wrong.clone(),
        }
    }
}
