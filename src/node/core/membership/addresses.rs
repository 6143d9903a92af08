//! Finds out which node really answers at each member's address, and keeps wrong addresses from clients and from the
//! configuration.
//!
//! Each node *advertises* an address in its handshake. That address may be mistyped, or copied from another machine's
//! command line, so it is only a *claim* until this node has found the member there. Members dial from their listening
//! sockets, so a connection from an address already shows who is there. Any other address is *probed*: this node dials
//! it to see who answers. A probe is repeated until the member answers.
//!
//! | who answers   | do clients get the address?       | does the configuration get it?          |
//! |---------------|-----------------------------------|-----------------------------------------|
//! | the member    | yes                               | yes                                     |
//! | not known yet | if the configuration lists it     | not yet                                 |
//! | no node       | if listed, and the member is down | only the leader's own, as a last resort |
//! | another node  | no                                | no                                      |
//!
//! In place of a wrong address, clients get the address from which the member is connected.
//!
//! An *incarnation* is a node id together with the random id of one data directory, its *disk id*.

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

/// The ticks between two checks of the addresses (1 s). An unanswered probe is first repeated after the same time.
const ADDRESS_CHECK_INTERVAL_TICKS: u64 = 100;

/// The ticks until any other probe may be repeated (10 s). A node also waits this long after its start before it probes
/// a member that is not connected.
const ADDRESS_PROBE_INTERVAL_TICKS: u64 = 1_000;

/// The number of consecutive unanswered probes after which the address of a running member counts as wrong.
const FAILED_ADDRESS_PROBES_MAX: u32 = 2;

/// The maximum number of addresses whose probes are remembered. At the limit, the probe that is due first is forgotten.
const REMEMBERED_ADDRESS_PROBES_MAX: usize = 8 * MEMBERS_MAX;

/// The result of a probe: the node that has answered, if any.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressProbeResult {
    /// A node has answered, and accepts this node's certificate.
    Node {
        /// The node's id and disk id. A node of release 0.2.0 or earlier gets the wildcard disk id, which matches any
        /// disk.
        incarnation: Incarnation,
        /// The node's cluster id, if the node has one and reports it.
        cluster_id: Option<ClusterUuid>,
    },
    /// No node has answered, for this reason.
    Unreachable(String),
}

/// The probes of one run, and what they have shown.
#[derive(Debug)]
pub(super) struct AddressProbeTracker {
    /// The address of this node's socket. `None` if this node has no network, and so probes nothing.
    listen: Option<SocketAddr>,
    /// The state of each address that has been probed.
    probes: BTreeMap<Address, AddressProbeState>,
    /// The tick at which the addresses are checked next.
    next_check_tick: u64,
    /// The addresses that were wrong at the latest check.
    wrong: Vec<WrongAddress>,
}

/// The probes of one address.
#[derive(Debug, Default)]
struct AddressProbeState {
    /// The result of the latest probe, or `None` until the first probe has ended.
    result: Option<AddressProbeResult>,
    /// The number of consecutive probes without an answer.
    failures: u32,
    /// The tick from which the probe may be repeated.
    due_tick: u64,
}

/// The claim that a node is at an address.
#[derive(Clone, Copy, Debug)]
struct ExpectedNode<'a> {
    id: NodeId,
    address: &'a Address,
    /// What shows that the node is running, if anything does.
    liveness: MemberLivenessEvidence<'a>,
}

/// How this node knows that the node of a claim is running. Silence at an address proves a claim wrong only for a
/// running node.
#[derive(Clone, Copy, Debug)]
enum MemberLivenessEvidence<'a> {
    /// The claim is about this node itself.
    ThisNode,
    /// The node is connected, with this handshake.
    Connected(&'a PeerHandshake),
    /// The node asks to join, as this incarnation.
    Joining(Incarnation),
    /// The node may be down.
    Unknown,
}

/// The judgement on a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AddressVerdict {
    /// The claimed node answers at the address.
    Confirmed,
    /// No probe of the address has ended yet.
    Pending,
    /// No node answers, which proves nothing: the member may be down, or this node may be behind NAT and unable to reach itself.
    Inconclusive,
    /// The address does not lead to the claimed node.
    Wrong(AddressFault),
}

impl AddressProbeTracker {
    pub(super) fn new(listen: Option<SocketAddr>) -> Self {
        Self { listen, probes: BTreeMap::new(), next_check_tick: 0, wrong: Vec::new() }
    }

    /// Returns the state of an address, and adds it if the address is new. A full tracker first forgets another
    /// address.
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

        // Forget a probe that is due again if nobody claims its address any more.
        book.probes.retain(|address, probe| now < probe.due_tick || claimed.contains(address));

        for address in due {
            let probe = book.probe_state_mut(address.clone());
            if probe.due_tick <= now {
                probe.due_tick = now + ADDRESS_PROBE_INTERVAL_TICKS;
                host.probe_address(address);
            }
        }
    }

    /// Records the result of a probe, and checks all addresses again.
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

    /// Discards the probes of a peer that has just connected, and repeats all other probes soon. The peer may have
    /// moved, even to an address at which no node answered before.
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

    /// Returns whether the address of a claim should be probed. The address of an absent member is probed regularly,
    /// and any other address until it is confirmed.
    fn needs_probe(&self, claim: ExpectedNode<'_>) -> bool {
        let is_absent = matches!(claim.liveness, MemberLivenessEvidence::Unknown);
        let is_open = if is_absent {
            self.now_tick >= ADDRESS_PROBE_INTERVAL_TICKS
        } else {
            self.judge_probed_address(claim) != AddressVerdict::Confirmed
        };

        is_open && self.admission.uses_handshake_extension() && self.node_connected_at(claim).is_none()
    }

    /// Returns the claims for all addresses that clients or the configuration may get, in order of node id.
    fn addresses_to_verify(&self) -> Vec<ExpectedNode<'_>> {
        let admission = &self.admission;
        let configuration = &self.admission.log.newest;
        let own = self.own_address_claim();

        // The addresses that the connected peers advertise.
        let advertised = admission.peers.connected().filter_map(|contact| {
            let address = &contact.extension()?.process.address;
            Some(ExpectedNode {
                id: contact.id,
                address,
                liveness: MemberLivenessEvidence::Connected(contact),
            })
        });

        // The addresses that the configuration, or else the command line, lists for the members.
        let listed = configuration.members_and_leaving_voters().filter_map(|(id, member)| {
            let incarnation = Incarnation { id: *id, disk: member.disk };
            let address = member.address.as_ref().or(admission.local.peers.get(id))?;
            let claim = ExpectedNode { id: *id, address, liveness: self.liveness_of(incarnation) };
            // A member that has moved updates its entry by itself, so its old address needs no check.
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

    /// Returns the claim that this node is at the address that it advertises.
    fn own_address_claim(&self) -> ExpectedNode<'_> {
        let own = &self.admission.local;
        ExpectedNode {
            id: own.hello.node,
            address: &own.process.address,
            liveness: MemberLivenessEvidence::ThisNode,
        }
    }

    /// Returns what shows that `member` is running. A process with the same node id and another data directory does not
    /// count.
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
    /// Judges a claim by what connections and probes have shown so far.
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

    /// Returns the node whose socket has the claimed address: either this node or a connected peer.
    fn node_connected_at(&self, claim: ExpectedNode<'_>) -> Option<Incarnation> {
        let plain = |socket: SocketAddr| (socket.ip().to_canonical(), socket.port());
        let address = plain(claim.address.socket()?);

        let own = self.addresses.listen.map(|listen| (listen, self.admission.incarnation()));
        let peers = self.admission.peers.connected().map(|contact| (contact.socket, contact.incarnation()));
        let there = own.into_iter().chain(peers).filter(|(socket, _)| plain(*socket) == address);

        // Prefer the claimed node. The connection of a process that had the address before may not have timed out yet.
        there.map(|(_, incarnation)| incarnation).min_by_key(|incarnation| incarnation.id != claim.id)
    }

    /// Returns whether the node of a claim talks to another member over an address other than loopback. A loopback
    /// address is then useless for reaching that node.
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

    /// Describes the fault of a claim, or returns `None` unless the claim is known to be wrong.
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

    /// Returns the address that a connected member advertises, if the member was found there.
    fn confirmed_address(&self, member: Incarnation) -> Option<&Address> {
        let address = self.admission.advertised_address_of(member)?;
        let claim = ExpectedNode { id: member.id, address, liveness: self.liveness_of(member) };
        (self.judge_probed_address(claim) == AddressVerdict::Confirmed).then_some(address)
    }
}

/// The addresses that clients and the configuration get.
impl Membership {
    /// Returns the address to which clients are sent for a member, or `None` if no usable address is known. `listed` is
    /// the member's address in the configuration, and `configured` is its address on the command line.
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

    /// Returns the socket address from which a peer is connected.
    pub fn socket_of(&self, peer: NodeId) -> Option<SocketAddr> {
        Some(self.admission.connected_peer(peer)?.socket)
    }

    /// Checks that this node, as the leader, may write the address that it advertises into the configuration.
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

    /// Checks that the leader may write a joining node's address into the configuration. The network probes the
    /// address before it passes the request on.
    pub(super) fn check_joiner_address(&self, joiner: &JoinRequest) -> Result<(), AdminError> {
        let JoinRequest { incarnation, address, .. } = joiner;
        let configuration = &self.admission.log.newest;

        // Only an address that would be written needs a check. A non-member that has a log is refused wherever it is.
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

    /// Returns whether it is worth asking the leader to record the address that this node advertises. `leads` says
    /// whether this node is the leader.
    pub(super) fn may_record_own_address(&self, leads: bool) -> bool {
        if leads {
            self.check_own_address().is_ok()
        } else {
            self.wrong_probed_address(self.own_address_claim()).is_none()
        }
    }

    /// Returns whether the configuration lists this node at the socket on which it listens.
    pub(super) fn is_listed_at_own_socket(&self) -> bool {
        let own = self.own_address_claim();
        let listed = self.admission.log.newest.member(own.id).and_then(|member| member.address.as_ref());
        listed.is_some_and(|address| {
            can_be_dialled(address)
                && self.node_connected_at(ExpectedNode { address, ..own })
                    == Some(self.admission.incarnation())
        })
    }

    /// Returns the addresses that were wrong at the latest check. This node gives them to no client.
    pub fn wrong_addresses(&self) -> &[WrongAddress] {
        &self.addresses.wrong
    }

    /// Reports this node's own addresses, and the wrong addresses that it has found.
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
