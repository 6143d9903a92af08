//! Finds out which node really answers at each member's address, and keeps wrong addresses from clients and from the
//! configuration.
//!
//! Each node *advertises* an address in its handshake. That address may be mistyped, or copied from another machine's
//! command line, so it is only a *claim* ([`ExpectedNode`]) until this node has found the member there. Members dial
//! from their listening sockets, so a connection from an address already shows who is there. Any other address is
//! *probed*: this node dials it to see who answers. A probe is repeated until the member answers.
//!
//! | who answers   | do clients get the address?       | does the configuration get it?          |
//! |---------------|-----------------------------------|-----------------------------------------|
//! | the member    | yes                               | yes                                     |
//! | not known yet | if the configuration lists it     | not yet                                 |
//! | no node       | if listed, and the member is down | only the leader's own, as a last resort |
//! | another node  | no                                | no                                      |
//!
//! For example, node 3 was started with a copy of node 2's command line, and advertises `b:7000`. Node 2 answers there,
//! so the claim is wrong. Clients that look for node 3 get the address from which node 3 is connected instead.
//!
//! # Terms
//!
//! A member can have four addresses:
//!
//! | address    | where it comes from                | in the code                            |
//! |------------|------------------------------------|----------------------------------------|
//! | advertised | the member's handshake             | `process.address`                      |
//! | listed     | the cluster's newest configuration | `admission.log.newest`                 |
//! | configured | this node's command line           | `admission.local.peers`                |
//! | socket     | the member's connection            | `contact.socket`; this node's `listen` |
//!
//! - A node has *moved* if its advertised address differs from its listed address.
//! - An *incarnation* is a node id together with the random id of one data directory, its *disk id*.
//! - A `contact` is a connected peer's handshake. Its `extension()` describes the peer's `process`, and is `None` for
//!   releases before 0.3.0. `admission.local` describes this node itself.
//! - A *tick* is 10 ms.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use raftmap_storage::types::{DiskId, NodeId};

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

/// A claim: the expectation that node `id` answers at `address`.
#[derive(Clone, Copy, Debug)]
struct ExpectedNode<'a> {
    id: NodeId,
    address: &'a Address,
    /// What shows that the node is running, if anything does.
    liveness: Liveness<'a>,
}

/// How this node knows that the node of a claim is running. Silence at an address proves a claim wrong only for a
/// running node.
#[derive(Clone, Copy, Debug)]
enum Liveness<'a> {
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
        let is_full = self.probes.len() >= REMEMBERED_ADDRESS_PROBES_MAX;
        if is_full
            && !self.probes.contains_key(&address)
            && let Some((due_first, _)) = self.probes.iter().min_by_key(|(_, probe)| probe.due_tick)
        {
            let due_first = due_first.clone();
            self.probes.remove(&due_first);
        }

        self.probes.entry(address).or_default()
    }
}

/// Probing.
impl Membership {
    /// Starts the probes that are due, and logs the addresses that have turned out wrong.
    pub(super) fn check_addresses(&mut self, effects: &mut impl MembershipEffects) {
        if self.now_tick < self.addresses.next_check_tick || self.addresses.listen.is_none() {
            return;
        }

        // Judge all claims, and find the addresses to probe. The claims borrow `self`, so the addresses are copied.
        let now = self.now_tick;
        let claims = self.claims_to_verify();
        let mut wrong: Vec<WrongAddress> =
            claims.iter().filter_map(|claim| self.fault_of_claim(*claim)).collect();
        wrong.dedup_by_key(|wrong| wrong.node);
        wrong.truncate(MEMBERS_MAX);

        let due = claims.iter().filter(|claim| self.needs_probe(**claim)).map(|claim| claim.address.clone());
        let due: Vec<Address> = due.collect();
        let claimed: Vec<Address> = claims.iter().map(|claim| claim.address.clone()).collect();

        // Log each wrong address once.
        let tracker = &mut self.addresses;
        for new in wrong.iter().filter(|new| !tracker.wrong.contains(new)) {
            tracing::warn!("{new}");
        }
        tracker.wrong = wrong;
        tracker.next_check_tick = now + ADDRESS_CHECK_INTERVAL_TICKS;

        // Forget a probe that is due again if nobody claims its address any more.
        tracker.probes.retain(|address, probe| now < probe.due_tick || claimed.contains(address));

        for address in due {
            let probe = tracker.probe_state_mut(address.clone());
            if probe.due_tick <= now {
                probe.due_tick = now + ADDRESS_PROBE_INTERVAL_TICKS;
                effects.probe_address(address);
            }
        }
    }

    /// Records the result of a probe, and checks all addresses again.
    pub fn on_probe_finished(
        &mut self,
        address: Address,
        responder: AddressProbeResult,
        effects: &mut impl MembershipEffects,
    ) {
        // A restored node also probes, to find out whether another cluster's node uses its id (see `siblings`).
        self.on_same_id_probe(&address, &responder);

        let probe = self.addresses.probe_state_mut(address);
        probe.failures = match responder {
            AddressProbeResult::Unreachable(_) => probe.failures.saturating_add(1),
            AddressProbeResult::Node { .. } => 0,
        };

        // One lost probe proves little, so the first failure is retried soon.
        let pause =
            if probe.failures == 1 { ADDRESS_CHECK_INTERVAL_TICKS } else { ADDRESS_PROBE_INTERVAL_TICKS };
        probe.due_tick = self.now_tick + pause;
        probe.result = Some(responder);

        self.addresses.next_check_tick = 0;
        self.check_addresses(effects);
    }

    /// Discards the probes of a peer that has just connected, and repeats all other probes soon. The peer may have
    /// moved, even to an address at which no node answered before.
    pub fn reprobe_peer(&mut self, peer: NodeId, effects: &mut impl MembershipEffects) {
        let of_peer = self.claims_to_verify().into_iter().filter(|claim| claim.id == peer);
        for address in of_peer.map(|claim| claim.address.clone()).collect::<Vec<_>>() {
            self.addresses.probes.remove(&address);
        }

        for probe in self.addresses.probes.values_mut() {
            probe.due_tick = probe.due_tick.min(self.now_tick + ADDRESS_CHECK_INTERVAL_TICKS)
        }

        self.addresses.next_check_tick = 0;
        self.check_addresses(effects);
    }

    /// Returns whether the address of a claim should be probed. The address of a member that is not connected is probed
    /// regularly, and any other address until it is confirmed.
    fn needs_probe(&self, claim: ExpectedNode<'_>) -> bool {
        let is_absent = matches!(claim.liveness, Liveness::Unknown);
        let is_in_doubt = if is_absent {
            self.now_tick >= ADDRESS_PROBE_INTERVAL_TICKS
        } else {
            self.judge_probed_address(claim) != AddressVerdict::Confirmed
        };

        // A node that is limited to the protocol of release 0.1.0 uses no handshake extension, and never probes. An
        // address from which a node is connected needs no probe.
        is_in_doubt && self.admission.uses_handshake_extension() && self.node_connected_at(claim).is_none()
    }

    /// Returns the claims for all addresses that clients or the configuration may get, in order of node id. They are
    /// this node's advertised address, those of the connected peers, and the listed or configured address of each
    /// member.
    fn claims_to_verify(&self) -> Vec<ExpectedNode<'_>> {
        let admission = &self.admission;
        let configuration = &self.admission.log.newest;
        let own = self.own_address_claim();

        // The addresses that the connected peers advertise.
        let advertised = admission.peers.connected().filter_map(|contact| {
            let address = &contact.extension()?.process.address;
            Some(ExpectedNode { id: contact.id, address, liveness: Liveness::Connected(contact) })
        });

        // The addresses that the configuration, or else the command line, lists for the members.
        let listed = configuration.members_and_leaving_voters().filter_map(|(id, member)| {
            let incarnation = Incarnation { id: *id, disk: member.disk };
            let address = member.address.as_ref().or(admission.local.peers.get(id))?;
            let claim = ExpectedNode { id: *id, address, liveness: self.liveness_of(incarnation) };

            // Skip the listed address if the member's advertised address is confirmed. If the two differ, the member
            // has moved, and asks the leader to update the listed address. This node also skips its own listed address
            // while the probe of its advertised address is pending.
            let has_better_address = if matches!(claim.liveness, Liveness::ThisNode) {
                matches!(self.judge_probed_address(own), AddressVerdict::Confirmed | AddressVerdict::Pending)
            } else {
                member.address.is_some() && self.confirmed_address(incarnation).is_some()
            };
            if has_better_address { None } else { Some(claim) }
        });

        let mut claims: Vec<_> = [own].into_iter().chain(advertised).chain(listed).collect();
        claims.retain(|claim| can_be_dialled(claim.address));
        claims.sort_by_key(|claim| claim.id);
        claims
    }

    /// Returns the claim that this node is at the address that it advertises.
    fn own_address_claim(&self) -> ExpectedNode<'_> {
        let own = &self.admission.local;
        ExpectedNode { id: own.hello.node, address: &own.process.address, liveness: Liveness::ThisNode }
    }

    /// Returns what shows that `member` is running. A process with the same node id and another data directory does not
    /// count.
    fn liveness_of(&self, member: Incarnation) -> Liveness<'_> {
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

        // A connection from the address is better evidence than a probe.
        if let Some(found) = self.node_connected_at(claim) {
            return self.judge_responder(claim, found, None);
        }

        let Some(probe) = self.addresses.probes.get(claim.address) else { return AddressVerdict::Pending };
        match &probe.result {
            None => AddressVerdict::Pending,
            Some(AddressProbeResult::Node { incarnation, cluster_id }) => {
                self.judge_responder(claim, *incarnation, *cluster_id)
            }
            Some(AddressProbeResult::Unreachable(_)) => judge_silence(claim.liveness, probe.failures),
        }
    }

    /// Judges a claim whose address leads to the node `found`. `cluster_id` is that node's cluster id, if known.
    fn judge_responder(
        &self,
        claim: ExpectedNode<'_>,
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
    fn node_connected_at(&self, claim: ExpectedNode<'_>) -> Option<Incarnation> {
        let claimed = canonical_socket(claim.address.socket()?);

        let own = self.addresses.listen.map(|listen| (listen, self.admission.incarnation()));
        let peers = self.admission.peers.connected().map(|contact| (contact.socket, contact.incarnation()));
        let at_address =
            own.into_iter().chain(peers).filter(|(socket, _)| canonical_socket(*socket) == claimed);

        // Two nodes may match, because the connection of a process that had the address before may not have timed out
        // yet. Prefer the claimed node: its key is `false`, which sorts before `true`.
        at_address.map(|(_, incarnation)| incarnation).min_by_key(|incarnation| incarnation.id != claim.id)
    }

    /// Returns whether the node of a claim talks to another member over an address other than loopback. A loopback
    /// address is then useless for reaching that node.
    fn is_on_another_machine(&self, claim: ExpectedNode<'_>) -> bool {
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

    /// Describes the fault of a claim, or returns `None` unless the claim is known to be wrong.
    fn fault_of_claim(&self, claim: ExpectedNode<'_>) -> Option<WrongAddress> {
        let AddressVerdict::Wrong(fault) = self.judge_probed_address(claim) else { return None };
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
    ///
    /// Addresses that are known to be wrong are skipped. The order of preference is:
    ///
    /// - For this node: the listed address (or the configured address if none is listed), then the socket.
    /// - For a connected member: the advertised address once it is confirmed, then the listed address, the configured
    ///   address, and the socket.
    /// - For any other member: the listed address, then the configured address.
    pub fn address_for_clients(
        &self,
        member: Incarnation,
        listed: Option<&Address>,
        configured: Option<&Address>,
    ) -> Option<Address> {
        let liveness = self.liveness_of(member);
        let is_usable = |address: &Address| {
            let verdict = self.judge_probed_address(ExpectedNode { id: member.id, address, liveness });
            !matches!(verdict, AddressVerdict::Wrong(_))
        };

        // The order changes if *this* node has moved. It may then run from a copy of its data directory, whose
        // configuration lists the addresses of the original cluster. Clients of the copy must not be sent there, so
        // this node distrusts a listed address unless the member is known to use it.
        let has_moved = self.admission.advertises_new_address();

        match liveness {
            Liveness::ThisNode if has_moved => self.own_address_after_move(listed),
            Liveness::ThisNode => match listed.or(configured) {
                Some(address) if is_usable(address) => Some(address.clone()),
                Some(_) | None => self.own_socket_address(),
            },
            Liveness::Connected(contact) => {
                // Prefer the advertised address once it is confirmed. The exception is an old cluster with fixed
                // members (cluster version 1), which lists no addresses and gives clients the configured addresses.
                if listed.is_some()
                    && let Some(advertised) = self.confirmed_address(member)
                {
                    return Some(advertised.clone());
                }

                // Otherwise take the listed or the configured address, and as a last resort that of the connection.
                let is_listed_trusted = !has_moved || self.admission.advertised_address_of(member) == listed;
                let listed = if is_listed_trusted { listed } else { None };
                let mut candidates = listed.into_iter().chain(configured);
                match candidates.find(|&address| can_be_dialled(address) && is_usable(address)) {
                    Some(address) => Some(address.clone()),
                    None => Some(contact.socket.into()),
                }
            }
            Liveness::Joining(_) | Liveness::Unknown => {
                let listed = if has_moved { None } else { listed };
                listed.into_iter().chain(configured).find(|&address| is_usable(address)).cloned()
            }
        }
    }

    /// Returns the address that clients get for this node, if it advertises another address than `listed`, its
    /// address in the configuration. Either address is used only if this node was found there.
    fn own_address_after_move(&self, listed: Option<&Address>) -> Option<Address> {
        let own = self.own_address_claim();
        if self.addresses.listen.is_none() || self.judge_probed_address(own) == AddressVerdict::Confirmed {
            return Some(own.address.clone());
        }

        if let Some(address) = listed
            && self.judge_probed_address(ExpectedNode { address, ..own }) == AddressVerdict::Confirmed
        {
            return Some(address.clone());
        }

        self.own_socket_address()
    }

    /// Returns the address of this node's socket, if the node has a socket that can be dialled.
    fn own_socket_address(&self) -> Option<Address> {
        self.addresses.listen.map(Address::from).filter(can_be_dialled)
    }

    /// Returns the socket address from which a peer is connected.
    pub fn socket_of(&self, peer: NodeId) -> Option<SocketAddr> {
        Some(self.admission.connected_peer(peer)?.socket)
    }

    /// Checks that this node, as the leader, may write the address that it advertises into the configuration.
    ///
    /// Returns `AdminError::UnderWay` while a probe is pending, and `AdminError::Refused` if the address is wrong.
    pub(super) fn check_own_address(&self) -> Result<(), AdminError> {
        if self.addresses.listen.is_none() {
            return Ok(());
        }

        let own = self.own_address_claim();
        let fault = match self.judge_probed_address(own) {
            AddressVerdict::Confirmed => return Ok(()),
            AddressVerdict::Pending => return Err(probe_pending_error(own.address)),
            AddressVerdict::Wrong(fault) => fault,
            // No node answers at the advertised address. That alone proves nothing, because a node behind NAT may be
            // unable to reach itself at any address. So try the listed address too. If this node reaches itself there,
            // NAT is not the cause, and the advertised address is wrong. Otherwise the advertised address is accepted.
            AddressVerdict::Inconclusive => {
                let has_other_members = self.admission.log.newest.members.len() > 1;
                let listed = if has_other_members { self.own_listed_address() } else { None };
                let Some(address) = listed else { return Ok(()) };

                match self.judge_probed_address(ExpectedNode { address, ..own }) {
                    AddressVerdict::Confirmed => AddressFault::NoAnswer,
                    AddressVerdict::Pending => return Err(probe_pending_error(address)),
                    AddressVerdict::Inconclusive | AddressVerdict::Wrong(_) => return Ok(()),
                }
            }
        };

        let wrong = WrongAddress { node: own.id.0, address: own.address.clone(), is_advertised: true, fault };
        Err(AdminError::Refused(wrong.to_string()))
    }

    /// Returns this node's address in the newest configuration.
    fn own_listed_address(&self) -> Option<&Address> {
        self.admission.log.newest.member(self.node_id())?.address.as_ref()
    }

    /// Checks that the leader may write a joining node's address into the configuration. The network probes the
    /// address before it passes the request on.
    pub(super) fn check_joiner_address(&self, joiner: &JoinRequest) -> Result<(), AdminError> {
        let JoinRequest { incarnation, address, .. } = joiner;
        let configuration = &self.admission.log.newest;

        // Only an address that would be written needs a check: the new address of a member, or the address of a new
        // node with an empty log. `origin` identifies the cluster of the joiner's log, and is `None` if that log is
        // empty. A non-member that has a log is refused whatever its address.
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
        let claim = ExpectedNode { id: incarnation.id, address, liveness: Liveness::Joining(*incarnation) };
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
            self.fault_of_claim(self.own_address_claim()).is_none()
        }
    }

    /// Returns whether the configuration lists this node at the socket on which it listens.
    pub(super) fn is_listed_at_own_socket(&self) -> bool {
        let Some(address) = self.own_listed_address() else { return false };
        let claim = ExpectedNode { address, ..self.own_address_claim() };
        can_be_dialled(address) && self.node_connected_at(claim) == Some(self.admission.incarnation())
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

/// Returns whether `node` has the disk id `disk`, or the wildcard that matches any disk id.
fn matches_disk(node: Incarnation, disk: DiskId) -> bool {
    node.disk == disk || node.disk == WILDCARD_DISK_ID
}

/// Returns a socket's IP address and port in a form in which an IPv4 address equals its IPv6 mapping.
fn canonical_socket(socket: SocketAddr) -> (IpAddr, u16) {
    (socket.ip().to_canonical(), socket.port())
}

/// Returns the error that tells the sender of a request to try again once `address` has been probed.
fn probe_pending_error(address: &Address) -> AdminError {
    AdminError::UnderWay { waits_for: format!("an answer at {address}") }
}
