//! Which node answers at each member's address, and so which address clients and the configuration get.
//!
//! An address is a claim until this node has found the member there. Members dial from their listening sockets, so a connection
//! from an address shows who is there. Any other address is probed: once if the member answers, and again and again if not.
//!
//! | at the address answers | clients get it                       | the configuration gets it                      |
//! |------------------------|--------------------------------------|------------------------------------------------|
//! | the member             | yes                                  | yes                                            |
//! | not known yet          | if it is in the configuration        | not yet                                        |
//! | nobody                 | the same, while the member is away   | only the leader's own, if it has no better one |
//! | another node           | no                                   | no                                             |
//!
//! In place of a wrong address, clients get the one from which the member is connected.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use raftmap_storage::types::NodeId;

use super::Membership;
use super::admission::dialling::can_be_dialled;
use super::peers::Contact;
use crate::node::host::MembershipEffects;
use crate::raft::Incarnation;
use crate::raft::membership::configuration::{ANY_DISK, Address, ClusterUuid, MEMBERS_MAX};
use crate::raft::membership::request::{AdminError, Joiner};
use crate::wire::addresses::{AddressFault, Addresses, WrongAddress};

/// Ticks between two looks at the addresses, and until a probe that nobody has answered is repeated for the first time.
const LOOK_EVERY: u64 = 100;
/// Ticks until any other probe is repeated. A node also waits so long after its start before it probes an absent member.
const PROBE_EVERY: u64 = 1_000;
/// Probes in a row without an answer, after which the address of a running member is wrong.
const MISSES_MAX: u32 = 2;
/// Addresses whose probes are remembered. At the limit, the one that is due first is forgotten.
const PROBES_MAX: usize = 8 * MEMBERS_MAX;

/// Who has answered a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Responder {
    /// A node that accepts this node's certificate.
    Node {
        /// Its id and data directory. Any disk, if it is of version 0.2.0 or earlier.
        incarnation: Incarnation,
        /// Its cluster id, if it has one and tells it.
        cluster_id: Option<ClusterUuid>,
    },
    /// Nobody, for this reason.
    Nobody(String),
}

/// The probes of one run, and what they have shown.
#[derive(Debug)]
pub(super) struct AddressBook {
    /// `None`: this node has no network, and probes nothing.
    listen: Option<SocketAddr>,
    probes: BTreeMap<Address, Probe>,
    next_look: u64,
    /// As of the latest look.
    wrong: Vec<WrongAddress>,
}

#[derive(Debug, Default)]
struct Probe {
    /// `None` until the first probe has ended.
    responder: Option<Responder>,
    misses: u32,
    /// The tick from which it may be repeated.
    due: u64,
}

/// That a node is at an address.
#[derive(Clone, Copy, Debug)]
struct Claim<'a> {
    id: NodeId,
    address: &'a Address,
    runs: Runs<'a>,
}

/// How this node knows that the node of a claim runs.
#[derive(Clone, Copy, Debug)]
enum Runs<'a> {
    Here,
    Connected(&'a Contact),
    /// It asks to join, from this data directory.
    Joins(Incarnation),
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Confirmed,
    Pending,
    /// Nobody answers, which proves nothing: the member may be down, or this node may be behind NAT and unable to reach itself.
    Silent,
    Wrong(AddressFault),
}

impl AddressBook {
    pub(super) fn new(listen: Option<SocketAddr>) -> Self {
        Self { listen, probes: BTreeMap::new(), next_look: 0, wrong: Vec::new() }
    }

    fn probe(&mut self, address: Address) -> &mut Probe {
        if self.probes.len() >= PROBES_MAX && !self.probes.contains_key(&address) {
            let first = self.probes.iter().min_by_key(|(_, probe)| probe.due).map(|(at, _)| at.clone());
            first.into_iter().for_each(|first| _ = self.probes.remove(&first));
        }
        self.probes.entry(address).or_default()
    }
}

/// Probing.
impl Membership {
    /// Starts the probes that are due, and logs the addresses that have turned out wrong.
    pub(super) fn tend_addresses(&mut self, host: &mut impl MembershipEffects) {
        if self.now < self.addresses.next_look || self.addresses.listen.is_none() {
            return;
        }
        let (now, claims) = (self.now, self.claims());
        let mut wrong: Vec<WrongAddress> = claims.iter().filter_map(|claim| self.wrong(*claim)).collect();
        wrong.dedup_by_key(|wrong| wrong.node);
        wrong.truncate(MEMBERS_MAX);
        let due = claims.iter().filter(|claim| self.is_due(**claim)).map(|claim| claim.address.clone());
        let (due, claimed): (Vec<Address>, Vec<Address>) =
            (due.collect(), claims.iter().map(|claim| claim.address.clone()).collect());

        let book = &mut self.addresses;
        wrong.iter().filter(|new| !book.wrong.contains(new)).for_each(|new| tracing::warn!("{new}"));
        (book.wrong, book.next_look) = (wrong, now + LOOK_EVERY);
        book.probes.retain(|address, probe| now < probe.due || claimed.contains(address));
        for address in due {
            let probe = book.probe(address.clone());
            if probe.due <= now {
                probe.due = now + PROBE_EVERY;
                host.probe(address);
            }
        }
    }

    /// A probe has ended.
    pub fn probed(&mut self, address: Address, responder: Responder, host: &mut impl MembershipEffects) {
        self.note_probed(&address, &responder);
        let probe = self.addresses.probe(address);
        probe.misses =
            if matches!(responder, Responder::Nobody(_)) { probe.misses.saturating_add(1) } else { 0 };
        probe.due = self.now + if probe.misses == 1 { LOOK_EVERY } else { PROBE_EVERY };
        probe.responder = Some(responder);
        self.addresses.next_look = 0;
        self.tend_addresses(host);
    }

    /// A peer has connected. It may have moved, also to an address at which nobody answered before.
    pub fn probe_again(&mut self, peer: NodeId, host: &mut impl MembershipEffects) {
        let of_peer = self.claims().into_iter().filter(|claim| claim.id == peer);
        for address in of_peer.map(|claim| claim.address.clone()).collect::<Vec<_>>() {
            self.addresses.probes.remove(&address);
        }
        self.addresses.probes.values_mut().for_each(|probe| probe.due = probe.due.min(self.now + LOOK_EVERY));
        self.addresses.next_look = 0;
        self.tend_addresses(host);
    }

    fn is_due(&self, claim: Claim<'_>) -> bool {
        let is_absent = matches!(claim.runs, Runs::Unknown);
        let is_open =
            if is_absent { self.now >= PROBE_EVERY } else { self.verdict(claim) != Verdict::Confirmed };
        is_open && self.admission.speaks_extension() && self.connected_at(claim).is_none()
    }

    /// The addresses that clients or the configuration may get, in order of node id.
    fn claims(&self) -> Vec<Claim<'_>> {
        let (admission, configuration) = (&self.admission, &self.admission.log.newest);
        let own = self.own_claim();
        let advertised = admission.peers.connected().filter_map(|contact| {
            let address = &contact.extension()?.process.address;
            Some(Claim { id: contact.id, address, runs: Runs::Connected(contact) })
        });
        let listed = configuration.named().filter_map(|(id, member)| {
            let incarnation = Incarnation { id: *id, disk: member.disk };
            let address = member.address.as_ref().or(admission.own.peers.get(id))?;
            let claim = Claim { id: *id, address, runs: self.runs(incarnation) };
            // A member that has moved replaces its entry by itself.
            let is_replaced = match claim.runs {
                Runs::Here => matches!(self.verdict(own), Verdict::Confirmed | Verdict::Pending),
                _ => member.address.is_some() && self.confirmed_address(incarnation).is_some(),
            };
            (!is_replaced).then_some(claim)
        });
        let mut claims: Vec<_> = [own].into_iter().chain(advertised).chain(listed).collect();
        claims.retain(|claim| can_be_dialled(claim.address));
        claims.sort_by_key(|claim| claim.id);
        claims
    }

    fn own_claim(&self) -> Claim<'_> {
        let own = &self.admission.own;
        Claim { id: own.hello.node, address: &own.process.address, runs: Runs::Here }
    }

    fn runs(&self, member: Incarnation) -> Runs<'_> {
        let is_member = |disk| [disk, ANY_DISK].contains(&member.disk);
        match self.admission.connected(member.id) {
            _ if member.id == self.admission.own.hello.node && is_member(self.admission.own.hello.disk) => {
                Runs::Here
            }
            Some(contact) if is_member(contact.hello().disk) => Runs::Connected(contact),
            Some(_) | None => Runs::Unknown,
        }
    }
}

/// Judging an address.
impl Membership {
    fn verdict(&self, claim: Claim<'_>) -> Verdict {
        if !can_be_dialled(claim.address) {
            return Verdict::Silent;
        }
        if claim.address.is_loopback() && self.is_on_another_machine(claim) {
            return Verdict::Wrong(AddressFault::Loopback);
        }
        let probe = self.addresses.probes.get(claim.address);
        let (found, cluster_id) =
            match (self.connected_at(claim), probe.and_then(|probe| probe.responder.as_ref())) {
                (Some(incarnation), _) => (incarnation, None),
                (None, Some(Responder::Node { incarnation, cluster_id })) => (*incarnation, *cluster_id),
                (None, None) => return Verdict::Pending,
                (None, Some(Responder::Nobody(_))) => {
                    return match claim.runs {
                        Runs::Joins(_) => Verdict::Wrong(AddressFault::NoAnswer),
                        Runs::Connected(_) if probe.is_some_and(|probe| probe.misses >= MISSES_MAX) => {
                            Verdict::Wrong(AddressFault::NoAnswer)
                        }
                        Runs::Here | Runs::Connected(_) | Runs::Unknown => Verdict::Silent,
                    };
                }
            };
        let has_disk = |running: Incarnation| [running.disk, ANY_DISK].contains(&found.disk);
        let is_same = match claim.runs {
            Runs::Here => has_disk(self.admission.incarnation()),
            Runs::Connected(contact) => has_disk(contact.incarnation()),
            Runs::Joins(joiner) => has_disk(joiner),
            // An absent member may be about to return with a new data directory.
            Runs::Unknown => cluster_id.zip(self.cluster_id()).is_none_or(|(theirs, ours)| theirs == ours),
        };
        match found.id == claim.id {
            true if is_same => Verdict::Confirmed,
            true => Verdict::Wrong(AddressFault::SameId),
            false => Verdict::Wrong(AddressFault::OtherNode(found.id.0)),
        }
    }

    /// The node whose socket has this address: this one, or a connected peer.
    fn connected_at(&self, claim: Claim<'_>) -> Option<Incarnation> {
        let plain = |socket: SocketAddr| (socket.ip().to_canonical(), socket.port());
        let address = plain(claim.address.socket()?);
        let own = self.addresses.listen.map(|listen| (listen, self.admission.incarnation()));
        let peers = self.admission.peers.connected().map(|contact| (contact.socket, contact.incarnation()));
        let there = own.into_iter().chain(peers).filter(|(socket, _)| plain(*socket) == address);
        // The connection of a process that had the address before may not have timed out yet.
        there.map(|(_, incarnation)| incarnation).min_by_key(|incarnation| incarnation.id != claim.id)
    }

    /// Whether the node of this claim and another member are connected by other addresses than loopback.
    fn is_on_another_machine(&self, claim: Claim<'_>) -> bool {
        let is_remote = |contact: &Contact| !contact.socket.ip().to_canonical().is_loopback();
        match claim.runs {
            Runs::Here => {
                let members = self.admission.peers.connected();
                members.filter(|peer| self.admission.log.newest.names(peer.incarnation())).any(is_remote)
            }
            Runs::Connected(contact) => is_remote(contact),
            Runs::Joins(_) | Runs::Unknown => false,
        }
    }

    fn wrong(&self, claim: Claim<'_>) -> Option<WrongAddress> {
        let Verdict::Wrong(fault) = self.verdict(claim) else { return None };
        let is_advertised = match claim.runs {
            Runs::Here => *claim.address == self.admission.own.process.address,
            Runs::Connected(contact) => {
                contact.extension().is_some_and(|said| said.process.address == *claim.address)
            }
            Runs::Joins(_) => true,
            Runs::Unknown => false,
        };
        Some(WrongAddress { node: claim.id.0, address: claim.address.clone(), is_advertised, fault })
    }

    /// The address that a connected member advertises, if it was found there.
    fn confirmed_address(&self, member: Incarnation) -> Option<&Address> {
        let address = self.admission.advertised(member)?;
        let claim = Claim { id: member.id, address, runs: self.runs(member) };
        (self.verdict(claim) == Verdict::Confirmed).then_some(address)
    }
}

/// What clients and the configuration get.
impl Membership {
    /// Where clients are sent for a member. `listed` is its address in the configuration, and `told` that on the command line.
    pub fn address_for_clients(
        &self,
        member: Incarnation,
        listed: Option<&Address>,
        told: Option<&Address>,
    ) -> Option<Address> {
        let (admission, runs) = (&self.admission, self.runs(member));
        let verdict = |address| self.verdict(Claim { id: member.id, address, runs });
        let is_usable = |address: &_| !matches!(verdict(*address), Verdict::Wrong(_));
        let listen = || self.addresses.listen.map(Address::from).filter(can_be_dialled);
        let is_found_here =
            || self.addresses.listen.is_none() || self.verdict(self.own_claim()) == Verdict::Confirmed;
        // A node that has moved may be a copy, whose clients must not find the originals.
        let has_moved = admission.has_moved();
        match runs {
            Runs::Here if has_moved && is_found_here() => Some(admission.own.process.address.clone()),
            Runs::Here if has_moved => {
                listed.filter(|at| verdict(at) == Verdict::Confirmed).cloned().or_else(listen)
            }
            Runs::Here => listed.or(told).filter(is_usable).cloned().or_else(listen),
            Runs::Connected(contact) => {
                // At cluster version 1 the addresses are those of the command line.
                let advertised = listed.and(self.confirmed_address(member));
                let listed =
                    listed.filter(|listed| !has_moved || admission.advertised(member) == Some(listed));
                let mut others = listed.into_iter().chain(told).filter(|address| can_be_dialled(address));
                Some(advertised.or_else(|| others.find(is_usable)).cloned().unwrap_or(contact.socket.into()))
            }
            Runs::Joins(_) | Runs::Unknown => {
                listed.filter(|_| !has_moved).into_iter().chain(told).find(is_usable).cloned()
            }
        }
    }

    /// The socket from which a peer is connected.
    pub fn socket_of(&self, peer: NodeId) -> Option<SocketAddr> {
        Some(self.admission.connected(peer)?.socket)
    }

    /// Whether this node, as the leader, may write the address that it advertises into the configuration.
    pub(super) fn check_own_address(&self) -> Result<(), AdminError> {
        let (own, configuration) = (self.own_claim(), &self.admission.log.newest);
        let listed = configuration.member(own.id).and_then(|member| member.address.as_ref());
        let listed = listed.filter(|_| configuration.members.len() > 1);
        let fault = match self.verdict(own) {
            _ if self.addresses.listen.is_none() => return Ok(()),
            Verdict::Confirmed => return Ok(()),
            Verdict::Pending => return Err(awaits_answer(own.address)),
            Verdict::Wrong(fault) => fault,
            Verdict::Silent => {
                match listed.map(|address| (address, self.verdict(Claim { address, ..own }))) {
                    Some((_, Verdict::Confirmed)) => AddressFault::NoAnswer,
                    Some((listed, Verdict::Pending)) => return Err(awaits_answer(listed)),
                    Some((_, Verdict::Silent | Verdict::Wrong(_))) | None => return Ok(()),
                }
            }
        };
        let wrong = WrongAddress { node: own.id.0, address: own.address.clone(), is_advertised: true, fault };
        Err(AdminError::Refused(wrong.to_string()))
    }

    /// Whether the leader may write a joiner's address into the configuration. The network probes it before it passes a request on.
    pub(super) fn check_joiner_address(&self, joiner: &Joiner) -> Result<(), AdminError> {
        let Joiner { incarnation, address, .. } = joiner;
        let configuration = &self.admission.log.newest;
        // A joiner with a log that is not a member is told that, wherever it is.
        let is_written =
            match configuration.member(incarnation.id).filter(|_| configuration.names(*incarnation)) {
                Some(member) => member.address.as_ref() != Some(address),
                None => joiner.origin.is_none(),
            };
        if !is_written || self.addresses.listen.is_none() {
            return Ok(());
        }
        if *incarnation == self.admission.incarnation() {
            return self.check_own_address();
        }
        let probed = self.addresses.probes.get(address).and_then(|probe| probe.responder.as_ref());
        let claim = Claim { id: incarnation.id, address, runs: Runs::Joins(*incarnation) };
        let why = match (self.verdict(claim), probed) {
            (Verdict::Confirmed, _) => return Ok(()),
            (Verdict::Pending, _) => return Err(awaits_answer(address)),
            (Verdict::Wrong(AddressFault::NoAnswer), Some(Responder::Nobody(why))) => why.clone(),
            (Verdict::Wrong(fault), _) => fault.to_string(),
            (Verdict::Silent, _) => AddressFault::NoAnswer.to_string(),
        };
        Err(AdminError::Refused(format!(
            "the leader cannot reach node {} at {address}, the address that it advertises ({why}): correct its \
             `NodeOptions::advertise`, or its own entry in `NodeConfig::peers`",
            incarnation.id
        )))
    }

    /// Whether it is of any use to ask the leader to record the address that this node advertises.
    pub(super) fn may_move(&self, leads: bool) -> bool {
        if leads { self.check_own_address().is_ok() } else { self.wrong(self.own_claim()).is_none() }
    }

    /// Whether the configuration has this node at the socket on which it listens.
    pub(super) fn is_listed_at_socket(&self) -> bool {
        let own = self.own_claim();
        let listed = self.admission.log.newest.member(own.id).and_then(|member| member.address.as_ref());
        listed.is_some_and(|address| {
            can_be_dialled(address)
                && self.connected_at(Claim { address, ..own }) == Some(self.admission.incarnation())
        })
    }

    /// The addresses that this node gives to no client.
    pub fn wrong_addresses(&self) -> &[WrongAddress] {
        &self.addresses.wrong
    }

    /// What this node knows of addresses.
    pub fn addresses(&self) -> Addresses {
        let own = &self.admission.own;
        Addresses {
            advertised: own.process.address.clone(),
            is_confirmed: self.verdict(self.own_claim()) == Verdict::Confirmed,
            join: own.join.iter().take(MEMBERS_MAX).cloned().collect(),
            wrong: self.addresses.wrong.clone(),
        }
    }
}

fn awaits_answer(address: &Address) -> AdminError {
    AdminError::UnderWay { waits_for: format!("an answer at {address}") }
}
