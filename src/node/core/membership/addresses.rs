//! Which node answers at each member's address, and so which address clients and the configuration get.
//!
//! An address is a claim until this node has found the member there. Members dial from their listening sockets, so a connection
//! from an address shows who is there. Any other address is probed: once if the member answers, and again and again if not.
//!
//! | at the address answers | clients get it                       | the configuration gets it                      |
//! |------------------------|--------------------------------------|------------------------------------------------|
//! | the member             | yes                                  | yes                                            |
//! | not known yet          | if it is in the configuration        | not yet                                        |
//! | no node                | the same, while the member is away   | only the leader's own, if it has no better one |
//! | another node           | no                                   | no                                             |
//!
//! In place of a wrong address, clients get the one from which the member is connected.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use raftmap_storage::types::NodeId;

use super::Membership;
use super::admission::dialling::can_be_dialled;
use super::peers::PeerHandshake;
use crate::node::core::effects::MembershipEffects;
use crate::raft::Incarnation;
use crate::raft::membership::configuration::{Address, ClusterUuid, MEMBERS_MAX, WILDCARD_DISK_ID};
use crate::raft::membership::request::{AdminError, JoinRequest};
use crate::wire::addresses::{AddressFault, NodeAddresses, WrongAddress};

/// Ticks between two checks of the addresses, and until an unanswered probe is repeated for the first time.
const ADDRESS_CHECK_INTERVAL_TICKS: u64 = 100;
/// Ticks until any other probe is repeated. A node also waits so long after its start before it probes an absent member.
const ADDRESS_PROBE_INTERVAL_TICKS: u64 = 1_000;
/// Probes in a row without an answer, after which the address of a running member is wrong.
const FAILED_ADDRESS_PROBES_MAX: u32 = 2;
/// Addresses whose probes are remembered. At the limit, the one that is due first is forgotten.
const REMEMBERED_ADDRESS_PROBES_MAX: usize = 8 * MEMBERS_MAX;

/// The node that has answered a probe, if any.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressProbeResult {
    /// A node that accepts this node's certificate.
    Node {
        /// Its id and data directory. Any disk, if it is of version 0.2.0 or earlier.
        incarnation: Incarnation,
        /// Its cluster id, if it has one and tells it.
        cluster_id: Option<ClusterUuid>,
    },
    /// No node has answered, for this reason.
    Unreachable(String),
}

/// The probes of one run, and what they have shown.
#[derive(Debug)]
pub(super) struct AddressProbeTracker {
    /// `None`: this node has no network, and probes nothing.
    listen: Option<SocketAddr>,
    probes: BTreeMap<Address, AddressProbeState>,
    next_check_tick: u64,
    /// As of the latest check.
    wrong: Vec<WrongAddress>,
}

#[derive(Debug, Default)]
struct AddressProbeState {
    /// `None` until the first probe has ended.
    result: Option<AddressProbeResult>,
    failures: u32,
    /// The tick from which it may be repeated.
    due_tick: u64,
}

/// The claim that a node is at an address.
#[derive(Clone, Copy, Debug)]
struct ExpectedNode<'a> {
    id: NodeId,
    address: &'a Address,
    liveness: MemberLivenessEvidence<'a>,
}

/// How this node knows that the node of a claim runs.
#[derive(Clone, Copy, Debug)]
enum MemberLivenessEvidence<'a> {
    ThisNode,
    Connected(&'a PeerHandshake),
    /// It asks to join, from this data directory.
    Joining(Incarnation),
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AddressVerdict {
    Confirmed,
    Pending,
    /// No node answers, which proves nothing: the member may be down, or this node may be behind NAT and unable to reach itself.
    Inconclusive,
    Wrong(AddressFault),
}

impl AddressProbeTracker {
    pub(super) fn new(listen: Option<SocketAddr>) -> Self {
        Self { listen, probes: BTreeMap::new(), next_check_tick: 0, wrong: Vec::new() }
    }

    fn probe_state_mut(&mut self, address: Address) -> &mut AddressProbeState {
        if self.probes.len() >= REMEMBERED_ADDRESS_PROBES_MAX && !self.probes.contains_key(&address) {
            let first = self.probes.iter().min_by_key(|(_, probe)| probe.due_tick).map(|(at, _)| at.clone());
            if let Some(first) = first {
                _ = self.probes.remove(&first);
            }
        }
        self.probes.entry(address).or_default()
    }
}

/// Probing.
impl Membership {
    /// Starts the probes that are due, and logs the addresses that have turned out wrong.
    pub(super) fn check_addresses(&mut self, host: &mut impl MembershipEffects) {
        if self.now_tick < self.addresses.next_check_tick || self.addresses.listen.is_none() {
            return;
        }
        let now = self.now_tick;
        let claims = self.addresses_to_verify();
        let mut wrong: Vec<WrongAddress> =
            claims.iter().filter_map(|claim| self.wrong_probed_address(*claim)).collect();
        wrong.dedup_by_key(|wrong| wrong.node);
        wrong.truncate(MEMBERS_MAX);
        let due = claims.iter().filter(|claim| self.needs_probe(**claim)).map(|claim| claim.address.clone());
        let due: Vec<Address> = due.collect();
        let claimed: Vec<Address> = claims.iter().map(|claim| claim.address.clone()).collect();

        let book = &mut self.addresses;
        for new in wrong.iter().filter(|new| !book.wrong.contains(new)) {
            tracing::warn!("{new}");
        }
        book.wrong = wrong;
        book.next_check_tick = now + ADDRESS_CHECK_INTERVAL_TICKS;
        book.probes.retain(|address, probe| now < probe.due_tick || claimed.contains(address));
        for address in due {
            let probe = book.probe_state_mut(address.clone());
            if probe.due_tick <= now {
                probe.due_tick = now + ADDRESS_PROBE_INTERVAL_TICKS;
                host.probe_address(address);
            }
        }
    }

    /// A probe has ended.
    pub fn on_probe_finished(
        &mut self,
        address: Address,
        responder: AddressProbeResult,
        host: &mut impl MembershipEffects,
    ) {
        self.on_same_id_probe(&address, &responder);
        let probe = self.addresses.probe_state_mut(address);
        probe.failures = if matches!(responder, AddressProbeResult::Unreachable(_)) {
            probe.failures.saturating_add(1)
        } else {
            0
        };
        probe.due_tick = self.now_tick
            + if probe.failures == 1 { ADDRESS_CHECK_INTERVAL_TICKS } else { ADDRESS_PROBE_INTERVAL_TICKS };
        probe.result = Some(responder);
        self.addresses.next_check_tick = 0;
        self.check_addresses(host);
    }

    /// A peer has connected. It may have moved, also to an address at which no node answered before.
    pub fn reprobe_peer(&mut self, peer: NodeId, host: &mut impl MembershipEffects) {
        let of_peer = self.addresses_to_verify().into_iter().filter(|claim| claim.id == peer);
        for address in of_peer.map(|claim| claim.address.clone()).collect::<Vec<_>>() {
            self.addresses.probes.remove(&address);
        }
        for probe in self.addresses.probes.values_mut() {
            probe.due_tick = probe.due_tick.min(self.now_tick + ADDRESS_CHECK_INTERVAL_TICKS)
        }
        self.addresses.next_check_tick = 0;
        self.check_addresses(host);
    }

    fn needs_probe(&self, claim: ExpectedNode<'_>) -> bool {
        let is_absent = matches!(claim.liveness, MemberLivenessEvidence::Unknown);
        let is_open = if is_absent {
            self.now_tick >= ADDRESS_PROBE_INTERVAL_TICKS
        } else {
            self.judge_probed_address(claim) != AddressVerdict::Confirmed
        };
        is_open && self.admission.uses_handshake_extension() && self.node_connected_at(claim).is_none()
    }

    /// The addresses that clients or the configuration may get, in order of node id.
    fn addresses_to_verify(&self) -> Vec<ExpectedNode<'_>> {
        let admission = &self.admission;
        let configuration = &self.admission.log.newest;
        let own = self.own_address_claim();
        let advertised = admission.peers.connected().filter_map(|contact| {
            let address = &contact.extension()?.process.address;
            Some(ExpectedNode {
                id: contact.id,
                address,
                liveness: MemberLivenessEvidence::Connected(contact),
            })
        });
        let listed = configuration.members_and_leaving_voters().filter_map(|(id, member)| {
            let incarnation = Incarnation { id: *id, disk: member.disk };
            let address = member.address.as_ref().or(admission.local.peers.get(id))?;
            let claim = ExpectedNode { id: *id, address, liveness: self.liveness_of(incarnation) };
            // A member that has moved replaces its entry by itself.
            let is_replaced = match claim.liveness {
                MemberLivenessEvidence::ThisNode => {
                    matches!(
                        self.judge_probed_address(own),
                        AddressVerdict::Confirmed | AddressVerdict::Pending
                    )
                }
                _ => member.address.is_some() && self.confirmed_address(incarnation).is_some(),
            };
            (!is_replaced).then_some(claim)
        });
        let mut claims: Vec<_> = [own].into_iter().chain(advertised).chain(listed).collect();
        claims.retain(|claim| can_be_dialled(claim.address));
        claims.sort_by_key(|claim| claim.id);
        claims
    }

    fn own_address_claim(&self) -> ExpectedNode<'_> {
        let own = &self.admission.local;
        ExpectedNode {
            id: own.hello.node,
            address: &own.process.address,
            liveness: MemberLivenessEvidence::ThisNode,
        }
    }

    fn liveness_of(&self, member: Incarnation) -> MemberLivenessEvidence<'_> {
        let is_member = |disk| [disk, WILDCARD_DISK_ID].contains(&member.disk);
        match self.admission.connected_peer(member.id) {
            _ if member.id == self.admission.local.hello.node
                && is_member(self.admission.local.hello.disk) =>
            {
                MemberLivenessEvidence::ThisNode
            }
            Some(contact) if is_member(contact.hello().disk) => MemberLivenessEvidence::Connected(contact),
            Some(_) | None => MemberLivenessEvidence::Unknown,
        }
    }
}

/// Judging an address.
impl Membership {
    fn judge_probed_address(&self, claim: ExpectedNode<'_>) -> AddressVerdict {
        if !can_be_dialled(claim.address) {
            return AddressVerdict::Inconclusive;
        }
        if claim.address.is_loopback() && self.is_on_another_machine(claim) {
            return AddressVerdict::Wrong(AddressFault::Loopback);
        }
        let probe = self.addresses.probes.get(claim.address);
        let (found, cluster_id) =
            match (self.node_connected_at(claim), probe.and_then(|probe| probe.result.as_ref())) {
                (Some(incarnation), _) => (incarnation, None),
                (None, Some(AddressProbeResult::Node { incarnation, cluster_id })) => {
                    (*incarnation, *cluster_id)
                }
                (None, None) => return AddressVerdict::Pending,
                (None, Some(AddressProbeResult::Unreachable(_))) => {
                    return match claim.liveness {
                        MemberLivenessEvidence::Joining(_) => AddressVerdict::Wrong(AddressFault::NoAnswer),
                        MemberLivenessEvidence::Connected(_)
                            if probe.is_some_and(|probe| probe.failures >= FAILED_ADDRESS_PROBES_MAX) =>
                        {
                            AddressVerdict::Wrong(AddressFault::NoAnswer)
                        }
                        MemberLivenessEvidence::ThisNode
                        | MemberLivenessEvidence::Connected(_)
                        | MemberLivenessEvidence::Unknown => AddressVerdict::Inconclusive,
                    };
                }
            };
        let has_disk = |running: Incarnation| [running.disk, WILDCARD_DISK_ID].contains(&found.disk);
        let is_same = match claim.liveness {
            MemberLivenessEvidence::ThisNode => has_disk(self.admission.incarnation()),
            MemberLivenessEvidence::Connected(contact) => has_disk(contact.incarnation()),
            MemberLivenessEvidence::Joining(joiner) => has_disk(joiner),
            // An absent member may be about to return with a new data directory.
            MemberLivenessEvidence::Unknown => {
                cluster_id.zip(self.cluster_id()).is_none_or(|(theirs, ours)| theirs == ours)
            }
        };
        match found.id == claim.id {
            true if is_same => AddressVerdict::Confirmed,
            true => AddressVerdict::Wrong(AddressFault::SameId),
            false => AddressVerdict::Wrong(AddressFault::OtherNode(found.id.0)),
        }
    }

    /// The node whose socket has this address: this one, or a connected peer.
    fn node_connected_at(&self, claim: ExpectedNode<'_>) -> Option<Incarnation> {
        let plain = |socket: SocketAddr| (socket.ip().to_canonical(), socket.port());
        let address = plain(claim.address.socket()?);
        let own = self.addresses.listen.map(|listen| (listen, self.admission.incarnation()));
        let peers = self.admission.peers.connected().map(|contact| (contact.socket, contact.incarnation()));
        let there = own.into_iter().chain(peers).filter(|(socket, _)| plain(*socket) == address);
        // The connection of a process that had the address before may not have timed out yet.
        there.map(|(_, incarnation)| incarnation).min_by_key(|incarnation| incarnation.id != claim.id)
    }

    /// Whether the node of this claim and another member are connected by other addresses than loopback.
    fn is_on_another_machine(&self, claim: ExpectedNode<'_>) -> bool {
        let is_remote = |contact: &PeerHandshake| !contact.socket.ip().to_canonical().is_loopback();
        match claim.liveness {
            MemberLivenessEvidence::ThisNode => {
                let members = self.admission.peers.connected();
                members
                    .filter(|peer| self.admission.log.newest.contains_incarnation(peer.incarnation()))
                    .any(is_remote)
            }
            MemberLivenessEvidence::Connected(contact) => is_remote(contact),
            MemberLivenessEvidence::Joining(_) | MemberLivenessEvidence::Unknown => false,
        }
    }

    fn wrong_probed_address(&self, claim: ExpectedNode<'_>) -> Option<WrongAddress> {
        let AddressVerdict::Wrong(fault) = self.judge_probed_address(claim) else { return None };
        let is_advertised = match claim.liveness {
            MemberLivenessEvidence::ThisNode => *claim.address == self.admission.local.process.address,
            MemberLivenessEvidence::Connected(contact) => {
                contact.extension().is_some_and(|extension| extension.process.address == *claim.address)
            }
            MemberLivenessEvidence::Joining(_) => true,
            MemberLivenessEvidence::Unknown => false,
        };
        Some(WrongAddress { node: claim.id.0, address: claim.address.clone(), is_advertised, fault })
    }

    /// The address that a connected member advertises, if it was found there.
    fn confirmed_address(&self, member: Incarnation) -> Option<&Address> {
        let address = self.admission.advertised_address_of(member)?;
        let claim = ExpectedNode { id: member.id, address, liveness: self.liveness_of(member) };
        (self.judge_probed_address(claim) == AddressVerdict::Confirmed).then_some(address)
    }
}

/// What clients and the configuration get.
impl Membership {
    /// Where clients are sent for a member. `listed` is its address in the configuration, and `configured` that on the command line.
    pub fn address_for_clients(
        &self,
        member: Incarnation,
        listed: Option<&Address>,
        configured: Option<&Address>,
    ) -> Option<Address> {
        let admission = &self.admission;
        let liveness = self.liveness_of(member);
        let verdict = |address| self.judge_probed_address(ExpectedNode { id: member.id, address, liveness });
        let is_usable = |address: &_| !matches!(verdict(*address), AddressVerdict::Wrong(_));
        let listen = || self.addresses.listen.map(Address::from).filter(can_be_dialled);
        let is_found_here = || {
            self.addresses.listen.is_none()
                || self.judge_probed_address(self.own_address_claim()) == AddressVerdict::Confirmed
        };
        // A node that has moved may be a copy, whose clients must not find the originals.
        let has_moved = admission.advertises_new_address();
        match liveness {
            MemberLivenessEvidence::ThisNode if has_moved && is_found_here() => {
                Some(admission.local.process.address.clone())
            }
            MemberLivenessEvidence::ThisNode if has_moved => {
                listed.filter(|at| verdict(at) == AddressVerdict::Confirmed).cloned().or_else(listen)
            }
            MemberLivenessEvidence::ThisNode => {
                listed.or(configured).filter(is_usable).cloned().or_else(listen)
            }
            MemberLivenessEvidence::Connected(contact) => {
                // At cluster version 1 the addresses are those of the command line.
                let advertised = listed.and(self.confirmed_address(member));
                let listed = listed
                    .filter(|listed| !has_moved || admission.advertised_address_of(member) == Some(listed));
                let mut others =
                    listed.into_iter().chain(configured).filter(|address| can_be_dialled(address));
                Some(advertised.or_else(|| others.find(is_usable)).cloned().unwrap_or(contact.socket.into()))
            }
            MemberLivenessEvidence::Joining(_) | MemberLivenessEvidence::Unknown => {
                let listed = if has_moved { None } else { listed };
                listed.into_iter().chain(configured).find(is_usable).cloned()
            }
        }
    }

    /// The socket from which a peer is connected.
    pub fn socket_of(&self, peer: NodeId) -> Option<SocketAddr> {
        Some(self.admission.connected_peer(peer)?.socket)
    }

    /// Whether this node, as the leader, may write the address that it advertises into the configuration.
    pub(super) fn check_own_address(&self) -> Result<(), AdminError> {
        let own = self.own_address_claim();
        let configuration = &self.admission.log.newest;
        let listed = configuration.member(own.id).and_then(|member| member.address.as_ref());
        let listed = if configuration.members.len() > 1 { listed } else { None };
        let fault = match self.judge_probed_address(own) {
            _ if self.addresses.listen.is_none() => return Ok(()),
            AddressVerdict::Confirmed => return Ok(()),
            AddressVerdict::Pending => return Err(probe_pending_error(own.address)),
            AddressVerdict::Wrong(fault) => fault,
            AddressVerdict::Inconclusive => {
                match listed
                    .map(|address| (address, self.judge_probed_address(ExpectedNode { address, ..own })))
                {
                    Some((_, AddressVerdict::Confirmed)) => AddressFault::NoAnswer,
                    Some((listed, AddressVerdict::Pending)) => return Err(probe_pending_error(listed)),
                    Some((_, AddressVerdict::Inconclusive | AddressVerdict::Wrong(_))) | None => {
                        return Ok(());
                    }
                }
            }
        };
        let wrong = WrongAddress { node: own.id.0, address: own.address.clone(), is_advertised: true, fault };
        Err(AdminError::Refused(wrong.to_string()))
    }

    /// Whether the leader may write a joiner's address into the configuration. The network probes it before it passes a request on.
    pub(super) fn check_joiner_address(&self, joiner: &JoinRequest) -> Result<(), AdminError> {
        let JoinRequest { incarnation, address, .. } = joiner;
        let configuration = &self.admission.log.newest;
        // A joiner with a log that is not a member is told that, wherever it is.
        let is_member = configuration.contains_incarnation(*incarnation);
        let is_written = match configuration.member(incarnation.id) {
            Some(member) if is_member => member.address.as_ref() != Some(address),
            _ => joiner.origin.is_none(),
        };
        if !is_written || self.addresses.listen.is_none() {
            return Ok(());
        }
        if *incarnation == self.admission.incarnation() {
            return self.check_own_address();
        }
        let probed = self.addresses.probes.get(address).and_then(|probe| probe.result.as_ref());
        let claim = ExpectedNode {
            id: incarnation.id,
            address,
            liveness: MemberLivenessEvidence::Joining(*incarnation),
        };
        let why = match (self.judge_probed_address(claim), probed) {
            (AddressVerdict::Confirmed, _) => return Ok(()),
            (AddressVerdict::Pending, _) => return Err(probe_pending_error(address)),
            (AddressVerdict::Wrong(AddressFault::NoAnswer), Some(AddressProbeResult::Unreachable(why))) => {
                why.clone()
            }
            (AddressVerdict::Wrong(fault), _) => fault.to_string(),
            (AddressVerdict::Inconclusive, _) => AddressFault::NoAnswer.to_string(),
        };
        Err(AdminError::Refused(format!(
            "the leader cannot reach node {} at {address}, the address that it advertises ({why}): correct its \
             `NodeOptions::advertise`, or its own entry in `NodeConfig::peers`",
            incarnation.id
        )))
    }

    /// Whether it is of any use to ask the leader to record the address that this node advertises.
    pub(super) fn may_record_own_address(&self, leads: bool) -> bool {
        if leads {
            self.check_own_address().is_ok()
        } else {
            self.wrong_probed_address(self.own_address_claim()).is_none()
        }
    }

    /// Whether the configuration has this node at the socket on which it listens.
    pub(super) fn is_listed_at_own_socket(&self) -> bool {
        let own = self.own_address_claim();
        let listed = self.admission.log.newest.member(own.id).and_then(|member| member.address.as_ref());
        listed.is_some_and(|address| {
            can_be_dialled(address)
                && self.node_connected_at(ExpectedNode { address, ..own })
                    == Some(self.admission.incarnation())
        })
    }

    /// The addresses that this node gives to no client.
    pub fn wrong_addresses(&self) -> &[WrongAddress] {
        &self.addresses.wrong
    }

    /// What this node knows of addresses.
    pub fn address_report(&self) -> NodeAddresses {
        let own = &self.admission.local;
        NodeAddresses {
            advertised: own.process.address.clone(),
            is_confirmed: self.judge_probed_address(self.own_address_claim()) == AddressVerdict::Confirmed,
            join: own.join.iter().take(MEMBERS_MAX).cloned().collect(),
            wrong: self.addresses.wrong.clone(),
        }
    }
}

fn probe_pending_error(address: &Address) -> AdminError {
    AdminError::UnderWay { waits_for: format!("an answer at {address}") }
}
