//! The handshake that this node sends, and which handshakes it admits.
//!
//! An [`Admission`] is a value. The replica keeps it up to date and gives the network a copy, which answers handshakes from it
//! without waiting; the replica then checks each handshake again against its current state.

mod callers;
pub(super) mod dialling;
mod fencing;
pub(super) mod legacy;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use raftmap_storage::types::{NodeId, Position};

use self::callers::Dialled;
use super::lineage::Lineage;
use super::peers::{Contact, Peer, Peers};
use super::siblings::Awaits;
use crate::raft::membership::configuration::{ANY_DISK, Address, ClusterUuid, Configuration};
use crate::raft::{Incarnation, Version};
use crate::wire::handshake::{Extension, Handshake, IdSource, Process, Receiver};
use crate::wire::hello::{DiskMark, Hello};

/// The facts that are constant for one run of a node.
#[derive(Clone, Debug)]
pub struct Own {
    /// Its hello, without what depends on its log or on the receiver.
    pub hello: Hello,
    /// The id and address of this process.
    pub process: Process,
    /// The members on its command line, including itself.
    pub peers: BTreeMap<NodeId, Address>,
    /// The addresses after `--join`.
    pub join: Vec<Address>,
}

/// What admission needs to know of the log and of Raft.
#[derive(Clone, Debug)]
pub(super) struct LogView {
    /// The newest configuration, committed or not.
    pub(super) newest: Arc<Configuration>,
    /// The newest configuration that is known to be committed.
    pub(super) settled: Arc<Configuration>,
    /// The log positions of `newest` and `settled`.
    pub(super) positions: [Position; 2],
    /// The cluster id, once it is known to be committed.
    pub(super) cluster_id: Option<ClusterUuid>,
    pub(super) has_writes: bool,
    /// The log is empty, and this node has heard of a cluster.
    pub(super) awaits_leader: bool,
    /// This run bootstrapped the log, as the only voter.
    pub(super) bootstrapped_alone: bool,
    pub(super) has_leader: bool,
    pub(super) is_in_startup_check: bool,
}

impl LogView {
    pub(super) fn has_begun(&self) -> bool {
        !self.newest.members.is_empty()
    }

    /// Whether nothing has changed. Configurations are compared by pointer, which is cheap.
    pub(super) fn is_like(&self, other: &Self) -> bool {
        let flags = |view: &Self| {
            [
                view.has_writes,
                view.awaits_leader,
                view.bootstrapped_alone,
                view.has_leader,
                view.is_in_startup_check,
            ]
        };
        let is_same = Arc::ptr_eq(&self.newest, &other.newest) && Arc::ptr_eq(&self.settled, &other.settled);
        is_same && self.cluster_id == other.cluster_id && flags(self) == flags(other)
    }

    /// The cluster id, even if this node does not know yet that its configuration is committed.
    pub(super) fn likely_id(&self) -> Option<ClusterUuid> {
        self.cluster_id.or(self.newest.cluster_id())
    }

    fn id_with_source(&self) -> Option<(ClusterUuid, IdSource)> {
        let source = match self.newest.cluster_id() == self.cluster_id {
            false => IdSource::Entry,
            true if self.newest.replaces_cluster_id() => IdSource::Replacement,
            true => IdSource::Configuration,
        };
        Some((self.cluster_id?, source))
    }
}

/// Why a handshake is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The consequence for this node.
    pub cause: Cause,
    /// The reason, for the logs of both sides.
    pub words: String,
}

/// The consequence of a refusal for the node that refuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// Nothing: the peer differs in version, certificate authority or settings.
    Incompatible,
    /// An error is logged: the peer is of another cluster.
    OtherCluster,
    /// This node stops: the peer may be of another cluster, whose other members could not be told apart from this cluster's.
    Indistinguishable,
    /// This node is fenced: it bootstrapped or led because no peer responded, and this peer proves that wrong.
    Fenced,
    /// This node is fenced once it has no leader: the peer's cluster was restored from this one.
    Successor,
    /// This node stands back (takes no part in Raft): the peer is connected to another process of this data directory.
    SecondProcess,
    /// Nothing more: this node stands back already, and leaves the peer to the other process.
    StandsBack,
    /// This node never bootstraps: it is empty, and a cluster that does not have it as a member has dialled it.
    Uninvited,
}

impl Cause {
    pub(super) fn because(self, words: impl Into<String>) -> Refusal {
        Refusal { cause: self, words: words.into() }
    }
}

/// The state from which handshakes are built and checked.
#[derive(Clone, Debug)]
pub struct Admission {
    pub(super) own: Arc<Own>,
    pub(super) log: LogView,
    pub(super) peers: Peers,
    /// Bytes of memory that this node may use, if it knows of a limit.
    pub(super) memory: Option<u64>,
    /// The addresses that are dialled whoever is there: `--join`, and `--peers` if the log at the start was a restored one.
    pub(super) sought: Arc<[Address]>,
    pub(super) dialled: Dialled,
    /// The content of `LINEAGE`, brought up to date with the applied entries.
    pub(super) lineage: Option<Lineage>,
    pub(super) awaits: Awaits,
    /// This cluster was restored, and another restored one has dialled this node lately.
    pub(super) is_called: bool,
}

impl Admission {
    pub(super) fn new(own: Own, log: LogView, peers: Peers, lineage: Option<Lineage>) -> Self {
        let is_sought = |(id, address): &(&NodeId, &Address)| {
            log.newest.era > 0 && **id != own.hello.node && !own.join.contains(address)
        };
        let others = own.peers.iter().filter(is_sought).map(|(_, address)| address);
        let sought = own.join.iter().chain(others).cloned().collect();
        let (own, dialled, awaits) = (Arc::new(own), Dialled::new(), Awaits::Nothing);
        Self { own, log, peers, memory: None, sought, dialled, lineage, awaits, is_called: false }
    }
}

/// Outgoing handshakes.
impl Admission {
    /// Whether an operator has removed this node, and has not allowed it since.
    pub fn is_removed(&self, id: NodeId) -> bool {
        self.log.newest.closed.contains(&id)
    }

    /// The hello for `peer`.
    pub fn hello(&self, peer: NodeId) -> Hello {
        let mut hello = self.own.hello.clone().of_log(&self.log.newest, &self.log.settled);
        if self.log.awaits_leader {
            // No peer may count this node among those that bootstrap with it.
            hello.protocol_min = hello.protocol_min.max(Version::V2);
        }
        let hello = self.account().into_iter().fold(hello, Hello::accounting);
        let named = self.log.newest.disk_of(peer).filter(|disk| *disk != ANY_DISK);
        hello.knowing(named.or_else(|| Some(self.peers.get(peer)?.last_start?.disk)))
    }

    /// The hello for `peer` with its extension, for a peer at `socket` that can read one.
    pub fn handshake(&self, peer: NodeId, socket: SocketAddr) -> Handshake {
        let (log, member) = (&self.log, self.log.newest.member(peer));
        let process = |contact: &Contact| Some((contact.extension()?.process.clone(), contact.hello().disk));
        let extension = self.speaks_extension().then(|| Extension {
            process: self.own.process.clone(),
            cluster_id: log.id_with_source(),
            parent_id: log.newest.parent_id(),
            has_writes: log.has_writes,
            awaits_leader: log.awaits_leader,
            configuration_of_several: (log.settled.voters().count() > 1).then_some(log.positions[1]),
            receiver: Receiver {
                is_in_command_line: self.own.peers.contains_key(&peer),
                disk: member.map(|member| member.disk),
                address: member.and_then(|member| member.address.clone()),
                connected: self
                    .connected(peer)
                    .filter(|standing| standing.socket != socket)
                    .and_then(process),
            },
            memory: self.memory,
        });
        Handshake { hello: self.hello(peer), extension }
    }

    /// The handshake with which this node opens a connection. A restored sole voter may be a trial, and leaves out what would fence a
    /// member of version 0.3.0, which believes callers.
    pub fn calling_handshake(&self, peer: NodeId, socket: SocketAddr) -> Handshake {
        let mut handshake = self.handshake(peer, socket);
        if let Some(extension) = handshake.extension.as_mut().filter(|_| self.is_restored_alone()) {
            (extension.parent_id, extension.has_writes) = (None, false);
        }
        handshake
    }

    /// Whether this node uses the handshake extension. Limited to protocol 1, it behaves like version 0.1.0.
    pub fn speaks_extension(&self) -> bool {
        self.own.hello.protocol_max.has_dynamic_membership()
    }

    /// Whether the membership may change: the node supports protocol 2, or its log requires it.
    pub fn members_may_change(&self) -> bool {
        self.speaks_extension() || self.log.settled.cluster_id().is_some()
    }

    /// Wraps a peer's handshake, without the extension if this node does not use one.
    pub fn contact(
        &self,
        id: NodeId,
        socket: SocketAddr,
        dialled: Option<Address>,
        mut handshake: Handshake,
    ) -> Contact {
        handshake.extension.take_if(|_| !self.speaks_extension());
        Contact { id, socket, dialled, handshake: Arc::new(handshake) }
    }
}

/// Incoming handshakes.
impl Admission {
    /// Whether a peer may be connected.
    ///
    /// # Errors
    /// The reason for the refusal, and its consequence.
    pub fn judge(&self, contact: &Contact) -> Result<(), Refusal> {
        self.check(contact)?;
        if contact.dialled.is_some() { Ok(()) } else { self.check_caller(contact) }
    }

    /// Whether a peer may stay connected, whichever side has dialled.
    pub(super) fn check(&self, contact: &Contact) -> Result<(), Refusal> {
        let (ours, theirs) = (self.hello(contact.id), contact.hello());
        if theirs.node == contact.id && theirs.cluster == ours.cluster {
            self.check_fencing(contact)?;
        }
        ours.check(theirs, contact.id).map_err(|words| Cause::Incompatible.because(words))?;
        if self.log.newest.quota.is_some() && contact.extension().is_none() {
            return Err(Cause::Incompatible.because(format!(
                "this cluster has a quota, which node {} is too old to read: upgrade it",
                contact.id
            )));
        }
        // Releases 0.2.0 and 0.3.0 claim any cluster version that they find in their logs.
        let version = self.log.settled.cluster_version;
        if version.has_spans() && contact.extension().is_none()
            || version.has_transactions_in_spans() && !theirs.reads_version_4()
        {
            return Err(Cause::Incompatible.because(format!(
                "this cluster has cluster version {version}, for which node {} is too old: upgrade it",
                contact.id
            )));
        }
        match (self.is_same_cluster(contact), self.log.cluster_id.zip(contact.handshake.cluster_id())) {
            (Some(false), Some((our_id, their_id))) if self.is_sibling(contact) => {
                return Err(Cause::OtherCluster.because(format!(
                    "node {} (cluster {their_id}) and node {} (cluster {our_id}) were restored separately, and have different logs: \
                     unless one is a trial, only one of the two clusters may go on",
                    contact.id, ours.node
                )));
            }
            (Some(false), Some((our_id, their_id))) => {
                return Err(Cause::OtherCluster.because(format!(
                    "node {} (cluster {their_id}) has the log of another cluster than node {} (cluster {our_id}), and nothing was \
                     touched: one of the two was started on the wrong data directory, or with the wrong addresses",
                    contact.id, ours.node
                )));
            }
            (Some(_), _) => {}
            (None, _) => legacy::check(self, &ours, theirs)?,
        }
        self.check_against_dialled(contact)?;
        self.check_second_process(contact)
    }

    /// Whether the peer's cluster id is this node's. `None`: one of the two has none, or does not send it.
    pub(super) fn is_same_cluster(&self, contact: &Contact) -> Option<bool> {
        let extension = contact.extension()?;
        let ((ours, our_source), (theirs, their_source)) =
            (self.log.id_with_source()?, extension.cluster_id?);
        Some(match (our_source, their_source) {
            _ if ours == theirs => true,
            // The new id holds for every data directory that its configuration names.
            (IdSource::Entry, IdSource::Replacement) => extension.receiver.disk == Some(self.own.hello.disk),
            (IdSource::Replacement, IdSource::Entry) => self.log.newest.names(contact.incarnation()),
            (IdSource::Entry | IdSource::Configuration | IdSource::Replacement, _) => false,
        })
    }

    /// A process that a voter refuses as the second one of its data directory holds no other voter's connection: the first
    /// process may be cut off from that voter for a moment, and then both would have a quorum.
    fn check_second_process(&self, contact: &Contact) -> Result<(), Refusal> {
        let (id, log) = (self.own.hello.node, &self.log);
        if let Some(first) = self.first_process(contact) {
            return Err(Cause::SecondProcess.because(format!(
                "node {id} runs twice, from one data directory and its copy: node {} is connected to the process at {first}, which \
                 keeps its place; stop one of the two",
                contact.id
            )));
        }
        let refuses =
            |(other, peer): (NodeId, &Peer)| other != contact.id && peer.is_refused_for(Cause::SecondProcess);
        // A peer that has also moved is a copy too, or will be once the first process is gone.
        let listed = log.newest.member(contact.id).and_then(|member| member.address.as_ref());
        let has_moved =
            listed.zip(contact.extension()).is_some_and(|(listed, said)| *listed != said.process.address);
        if !has_moved && self.peers.iter().any(refuses) {
            return Err(
                Cause::StandsBack.because(format!("another process of node {id} is connected to a voter"))
            );
        }
        Ok(())
    }

    /// The address of another process of this data directory that is connected to this voter, if this process must stand back: it
    /// has only just started, or its address is not the one in the voter's configuration.
    fn first_process<'a>(&self, contact: &'a Contact) -> Option<&'a Address> {
        let (own, receiver) = (&self.own.process, &contact.extension()?.receiver);
        let (first, disk) = receiver.connected.as_ref()?;
        let is_other = *disk == self.own.hello.disk && first.id != own.id;
        let has_moved = receiver.address.as_ref().is_some_and(|listed| *listed != own.address);
        // The peer may itself be the second process of its data directory, and be reporting this node's copy.
        let is_admissible =
            self.connected(contact.id).is_none_or(|standing| self.displaces(standing, contact).is_ok());
        let counts = is_admissible && self.log.newest.has_vote(contact.incarnation());
        (is_other && counts && (has_moved || self.log.is_in_startup_check)).then_some(&first.address)
    }

    /// Whether `newer`, which has the id of a connected peer, is another process that replaces the existing connection
    /// `standing`.
    ///
    /// # Errors
    /// Why the existing connection is kept.
    pub fn displaces(&self, standing: &Contact, newer: &Contact) -> Result<bool, String> {
        let (peer, at, disk) = (standing.id, standing.socket, DiskMark::of(standing.hello().disk));
        // Protocol 1 identifies members by node id only.
        let by_id_alone = self.own.hello.protocol_max.has_static_membership();
        if standing.incarnation() != newer.incarnation() {
            let names = |contact: &Contact| self.log.newest.names(contact.incarnation());
            if by_id_alone || names(newer) && !names(standing) {
                return Ok(true);
            }
            return Err(format!(
                "node {peer} is already connected with another disk id, {disk}, from {at}: if that machine still runs, stop one \
                 of the two"
            ));
        }
        let process = |contact: &Contact| contact.extension().map(|extension| extension.process.id);
        let is_same_process = match process(standing).zip(process(newer)) {
            Some((one, other)) => one == other,
            None => standing.hello().is_of_one_start(newer.hello()),
        };
        // Two processes cannot have one socket address: the standing one is gone.
        if is_same_process || by_id_alone || standing.socket == newer.socket {
            return Ok(!is_same_process);
        }
        Err(format!(
            "node {peer} runs twice, from one data directory and its copy: the process that is connected from {at} keeps its \
             place; stop one of the two"
        ))
    }

    /// The connected peers that have a log, in another data directory than the one that the configuration names for their id.
    pub(super) fn replaced(&self) -> impl Iterator<Item = NodeId> {
        let newest = &self.log.newest;
        let is_replaced = |peer: &&Contact| {
            peer.hello().has_begun() && newest.member(peer.id).is_some() && !newest.names(peer.incarnation())
        };
        self.peers.connected().filter(is_replaced).map(|peer| peer.id)
    }

    /// Whether a voter refuses this node as the second process of its data directory.
    pub fn stands_back(&self) -> bool {
        self.peers.iter().any(|(_, peer)| peer.is_refused_for(Cause::SecondProcess))
    }
}

/// Connected peers.
impl Admission {
    pub(super) fn connected(&self, peer: NodeId) -> Option<&Contact> {
        self.peers.get(peer)?.connected()
    }
}

/// Facts from this node's log.
impl Admission {
    /// The cluster id, once this node knows that it is committed.
    pub fn cluster_id(&self) -> Option<ClusterUuid> {
        self.log.cluster_id
    }

    /// The restore epoch: how often the cluster was restored. `None`: the log is empty.
    pub fn era(&self) -> Option<u32> {
        self.log.has_begun().then_some(self.log.settled.era)
    }

    /// This node's id and disk id.
    pub fn incarnation(&self) -> Incarnation {
        Incarnation { id: self.own.hello.node, disk: self.own.hello.disk }
    }
}
