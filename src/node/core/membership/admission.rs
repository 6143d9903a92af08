//! The handshake that this node sends, and which handshakes it admits.
//!
//! An [`PeerAdmission`] is a value. The replica keeps it up to date and gives the network a copy, which answers handshakes from it
//! without waiting; the replica then checks each handshake again against its current state.

mod callers;
pub(super) mod dialling;
mod fencing;
mod incarnations;
pub(super) mod legacy;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use raftmap_storage::types::{NodeId, Position};

use self::callers::DialledClusters;
use super::lineage::RestoreLineage;
use super::peers::{Peer, PeerHandshake, PeerTable};
use super::siblings::SiblingWait;
use crate::raft::membership::configuration::{Address, ClusterUuid, Configuration, WILDCARD_DISK_ID};
use crate::raft::{Incarnation, Version};
use crate::wire::handshake::{
    ClusterIdLocation, Handshake, HandshakeExtension, HandshakeReceiverInfo, NodeProcess,
};
use crate::wire::hello::{DiskIdPrefix, MemberHello};

/// The facts that are constant for one run of a node.
#[derive(Clone, Debug)]
pub struct LocalHandshake {
    /// Its hello, without what depends on its log or on the receiver.
    pub hello: MemberHello,
    /// The id and address of this process.
    pub process: NodeProcess,
    /// The members on its command line, including itself.
    pub peers: BTreeMap<NodeId, Address>,
    /// The addresses after `--join`.
    pub join: Vec<Address>,
}

impl LocalHandshake {
    /// Whether the command line has this address, after `--join` or `--peers`.
    pub(super) fn lists(&self, address: &Address) -> bool {
        self.join.contains(address) || self.peers.values().any(|listed| listed == address)
    }
}

/// What admission needs to know of the log and of Raft.
#[derive(Clone, Debug)]
pub(super) struct AdmissionLogSummary {
    /// The newest configuration, committed or not.
    pub(super) newest: Arc<Configuration>,
    /// The newest configuration that is known to be committed.
    pub(super) committed: Arc<Configuration>,
    /// The log positions of `newest` and `settled`.
    pub(super) configuration_positions: [Position; 2],
    /// The cluster id, once it is known to be committed.
    pub(super) cluster_id: Option<ClusterUuid>,
    pub(super) has_writes: bool,
    /// The log is empty, and this node has heard of a cluster.
    pub(super) awaits_leader: bool,
    /// This run bootstrapped the log, as the only voter.
    pub(super) bootstrapped_alone: bool,
    pub(super) leader: Option<NodeId>,
    pub(super) is_in_startup_check: bool,
}

impl AdmissionLogSummary {
    pub(super) fn has_log(&self) -> bool {
        !self.newest.members.is_empty()
    }

    pub(super) fn has_leader(&self) -> bool {
        self.leader.is_some()
    }

    /// Whether nothing has changed. Configurations are compared by pointer, which is cheap.
    pub(super) fn is_same_as(&self, other: &Self) -> bool {
        let flags = |view: &Self| {
            [view.has_writes, view.awaits_leader, view.bootstrapped_alone, view.is_in_startup_check]
        };
        let is_same =
            Arc::ptr_eq(&self.newest, &other.newest) && Arc::ptr_eq(&self.committed, &other.committed);
        is_same
            && self.cluster_id == other.cluster_id
            && self.leader == other.leader
            && flags(self) == flags(other)
    }

    /// The cluster id, even if this node does not know yet that its configuration is committed.
    pub(super) fn tentative_cluster_id(&self) -> Option<ClusterUuid> {
        self.cluster_id.or(self.newest.cluster_id())
    }

    fn cluster_id_with_source(&self) -> Option<(ClusterUuid, ClusterIdLocation)> {
        let source = match self.newest.cluster_id() == self.cluster_id {
            false => ClusterIdLocation::Entry,
            true if self.newest.origin_ignores_v1_id() => ClusterIdLocation::Replacement,
            true => ClusterIdLocation::Configuration,
        };
        Some((self.cluster_id?, source))
    }
}

/// Why a handshake is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HandshakeRefusal {
    /// The consequence for this node.
    pub cause: HandshakeRefusalCause,
    /// The reason, for the logs of both sides.
    pub message: String,
}

/// The consequence of a refusal for the node that refuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandshakeRefusalCause {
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
    Suspended,
    /// This node never bootstraps: it is empty, and a cluster that does not have it as a member has dialled it.
    Uninvited,
}

impl HandshakeRefusalCause {
    pub(super) fn with_message(self, message: impl Into<String>) -> HandshakeRefusal {
        HandshakeRefusal { cause: self, message: message.into() }
    }
}

/// The state from which handshakes are built and checked.
#[derive(Clone, Debug)]
pub struct PeerAdmission {
    pub(super) local: Arc<LocalHandshake>,
    pub(super) log: AdmissionLogSummary,
    pub(super) peers: PeerTable,
    /// Bytes of memory that this node may use, if it knows of a limit.
    pub(super) memory: Option<u64>,
    /// The addresses that are dialled whichever node is there: `--join`, and `--peers` if the log at the start was a restored one.
    pub(super) seed_addresses: Arc<[Address]>,
    pub(super) dialled_clusters: DialledClusters,
    /// The content of `LINEAGE`, brought up to date with the applied entries.
    pub(super) lineage: Option<RestoreLineage>,
    pub(super) restore_wait: SiblingWait,
    /// This cluster was restored, and another restored one has dialled this node lately.
    pub(super) has_restored_caller: bool,
    /// This node has had no leader for longer than elections take, so its configuration may be out of date.
    pub(super) is_stranded: bool,
}

impl PeerAdmission {
    pub(super) fn new(
        local: LocalHandshake,
        log: AdmissionLogSummary,
        peers: PeerTable,
        lineage: Option<RestoreLineage>,
    ) -> Self {
        let is_sought = |(id, address): &(&NodeId, &Address)| {
            log.newest.era > 0 && **id != local.hello.node && !local.join.contains(address)
        };
        let others = local.peers.iter().filter(is_sought).map(|(_, address)| address);
        let seed_addresses = local.join.iter().chain(others).cloned().collect();
        let local = Arc::new(local);
        let dialled_clusters = DialledClusters::new();
        let restore_wait = SiblingWait::Nothing;
        Self {
            local,
            log,
            peers,
            memory: None,
            seed_addresses,
            dialled_clusters,
            lineage,
            restore_wait,
            has_restored_caller: false,
            is_stranded: false,
        }
    }
}

/// Outgoing handshakes.
impl PeerAdmission {
    /// Whether an operator has removed this node, and has not allowed it since.
    pub fn is_removed(&self, id: NodeId) -> bool {
        self.log.newest.closed.contains(&id)
    }

    /// The hello for `peer`.
    pub fn hello_for(&self, peer: NodeId) -> MemberHello {
        let mut hello = self.local.hello.clone().with_log_state(&self.log.newest, &self.log.committed);
        if self.log.awaits_leader {
            // No peer may count this node among those that bootstrap with it.
            hello.protocol_min = hello.protocol_min.max(Version::V2);
        }
        let hello = self.restored_info().into_iter().fold(hello, MemberHello::with_restored_info);
        let named = self.log.newest.disk_of(peer).filter(|disk| *disk != WILDCARD_DISK_ID);
        hello.with_receiver_disk(named.or_else(|| Some(self.peers.get(peer)?.last_start?.disk)))
    }

    /// The hello for `peer` with its extension, for a peer at `socket` that can read one.
    pub fn handshake_for(&self, peer: NodeId, socket: SocketAddr) -> Handshake {
        let log = &self.log;
        let member = self.log.newest.member(peer);
        let process =
            |contact: &PeerHandshake| Some((contact.extension()?.process.clone(), contact.hello().disk));
        let extension = self.uses_handshake_extension().then(|| HandshakeExtension {
            process: self.local.process.clone(),
            cluster_id: log.cluster_id_with_source(),
            parent_id: log.newest.restored_from_cluster_id(),
            has_writes: log.has_writes,
            awaits_leader: log.awaits_leader,
            multi_voter_configuration: (log.committed.voters().count() > 1)
                .then_some(log.configuration_positions[1]),
            receiver: HandshakeReceiverInfo {
                is_in_command_line: self.local.peers.contains_key(&peer),
                disk: member.map(|member| member.disk),
                address: member.and_then(|member| member.address.clone()),
                connected: self
                    .connected_peer(peer)
                    .filter(|existing| existing.socket != socket)
                    .and_then(process),
            },
            memory: self.memory,
        });
        Handshake { hello: self.hello_for(peer), extension }
    }

    /// The handshake with which this node opens a connection. A restored sole voter may be a trial, and leaves out what would fence a
    /// member of version 0.3.0, which believes callers.
    pub fn outbound_handshake_for(&self, peer: NodeId, socket: SocketAddr) -> Handshake {
        let mut handshake = self.handshake_for(peer, socket);
        if let Some(extension) = handshake.extension.as_mut()
            && self.is_restored_sole_voter()
        {
            extension.parent_id = None;
            extension.has_writes = false;
        }
        handshake
    }

    /// Whether this node uses the handshake extension. Limited to protocol 1, it behaves like version 0.1.0.
    pub fn uses_handshake_extension(&self) -> bool {
        self.local.hello.protocol_max.has_dynamic_membership()
    }

    /// Whether the membership may change: the node supports protocol 2, or its log requires it.
    pub fn members_may_change(&self) -> bool {
        self.uses_handshake_extension() || self.log.committed.cluster_id().is_some()
    }

    /// Wraps a peer's handshake, without the extension if this node does not use one.
    pub fn wrap_peer_handshake(
        &self,
        id: NodeId,
        socket: SocketAddr,
        dialled_address: Option<Address>,
        mut handshake: Handshake,
    ) -> PeerHandshake {
        handshake.extension.take_if(|_| !self.uses_handshake_extension());
        PeerHandshake { id, socket, dialled_address, handshake: Arc::new(handshake) }
    }
}

/// Incoming handshakes.
impl PeerAdmission {
    /// Whether a peer may be connected.
    ///
    /// # Errors
    /// The reason for the refusal, and its consequence.
    pub fn check_new_connection(&self, contact: &PeerHandshake) -> Result<(), HandshakeRefusal> {
        self.recheck_peer(contact)?;
        if contact.dialled_address.is_some() { Ok(()) } else { self.check_listed_by_caller(contact) }
    }

    /// Whether a peer may stay connected, whichever side has dialled.
    pub(super) fn recheck_peer(&self, contact: &PeerHandshake) -> Result<(), HandshakeRefusal> {
        let ours = self.hello_for(contact.id);
        let theirs = contact.hello();
        if theirs.node == contact.id && theirs.cluster == ours.cluster {
            self.check_not_fenced_by(contact)?;
        }
        ours.check_compatible(theirs, contact.id)
            .map_err(|message| HandshakeRefusalCause::Incompatible.with_message(message))?;
        if self.log.newest.quota.is_some() && contact.extension().is_none() {
            return Err(HandshakeRefusalCause::Incompatible.with_message(format!(
                "this cluster has a quota, which node {} is too old to read: upgrade it",
                contact.id
            )));
        }
        // Releases 0.2.0 and 0.3.0 claim any cluster version that they find in their logs.
        let version = self.log.committed.cluster_version;
        if version.has_multi_write_spans() && contact.extension().is_none()
            || version.has_transaction_spans() && !theirs.supports_version_4()
        {
            return Err(HandshakeRefusalCause::Incompatible.with_message(format!(
                "this cluster has cluster version {version}, for which node {} is too old: upgrade it",
                contact.id
            )));
        }
        match (self.is_same_cluster(contact), self.log.cluster_id.zip(contact.handshake.cluster_id())) {
            (Some(false), Some((our_id, their_id))) if self.has_same_parent(contact) => {
                return Err(HandshakeRefusalCause::OtherCluster.with_message(format!(
                    "node {} (cluster {their_id}) and node {} (cluster {our_id}) were restored separately, and have different logs: \
                     unless one is a trial, only one of the two clusters may go on",
                    contact.id, ours.node
                )));
            }
            (Some(false), Some((our_id, their_id))) => {
                return Err(HandshakeRefusalCause::OtherCluster.with_message(format!(
                    "node {} (cluster {their_id}) has the log of another cluster than node {} (cluster {our_id}), and nothing was \
                     touched: one of the two was started on the wrong data directory, or with the wrong addresses",
                    contact.id, ours.node
                )));
            }
            (Some(_), _) => {}
            (None, _) => legacy::check_same_cluster(self, &ours, theirs)?,
        }
        self.check_cluster_was_dialled(contact)?;
        self.check_not_duplicate_process(contact)
    }

    /// Whether the peer's cluster id is this node's. `None`: one of the two has none, or does not send it.
    pub(super) fn is_same_cluster(&self, contact: &PeerHandshake) -> Option<bool> {
        let extension = contact.extension()?;
        let (ours, our_source) = self.log.cluster_id_with_source()?;
        let (theirs, their_source) = extension.cluster_id?;
        Some(match (our_source, their_source) {
            _ if ours == theirs => true,
            // The new id holds for every data directory that its configuration names.
            (ClusterIdLocation::Entry, ClusterIdLocation::Replacement) => {
                extension.receiver.disk == Some(self.local.hello.disk)
            }
            (ClusterIdLocation::Replacement, ClusterIdLocation::Entry) => {
                self.log.newest.contains_incarnation(contact.incarnation())
            }
            (
                ClusterIdLocation::Entry | ClusterIdLocation::Configuration | ClusterIdLocation::Replacement,
                _,
            ) => false,
        })
    }

    /// A process that a voter refuses as the second one of its data directory holds no other voter's connection: the first
    /// process may be cut off from that voter for a moment, and then both would have a quorum.
    fn check_not_duplicate_process(&self, contact: &PeerHandshake) -> Result<(), HandshakeRefusal> {
        let id = self.local.hello.node;
        let log = &self.log;
        if let Some(first) = self.prevailing_rival(contact) {
            return Err(HandshakeRefusalCause::SecondProcess.with_message(format!(
                "node {id} runs twice, from one data directory and its copy: node {} is connected to the process at {first}, which \
                 keeps its place; stop one of the two",
                contact.id
            )));
        }
        let refuses = |(other, peer): (NodeId, &Peer)| {
            other != contact.id && peer.is_refused_for(HandshakeRefusalCause::SecondProcess)
        };
        // A peer that has also moved is a copy too, or will be once the first process is gone.
        let listed = log.newest.member(contact.id).and_then(|member| member.address.as_ref());
        let has_moved = listed
            .zip(contact.extension())
            .is_some_and(|(listed, extension)| *listed != extension.process.address);
        if !has_moved && self.peers.iter().any(refuses) {
            return Err(HandshakeRefusalCause::Suspended
                .with_message(format!("another process of node {id} is connected to a voter")));
        }
        Ok(())
    }

    /// The address of another process of this data directory that is connected to this voter, if this process must stand back: it
    /// has only just started, or its address is not the one in the voter's configuration.
    fn prevailing_rival<'a>(&self, contact: &'a PeerHandshake) -> Option<&'a Address> {
        let own = &self.local.process;
        let receiver = &contact.extension()?.receiver;
        let (first, disk) = receiver.connected.as_ref()?;
        let is_other = *disk == self.local.hello.disk && first.id != own.id;
        let has_moved = receiver.address.as_ref().is_some_and(|listed| *listed != own.address);
        // The peer may itself be the second process of its data directory, and be reporting this node's copy.
        let is_admissible = self
            .connected_peer(contact.id)
            .is_none_or(|existing| self.replaces_connection(existing, contact).is_ok());
        let counts = is_admissible && self.log.newest.has_vote(contact.incarnation());
        (is_other && counts && (has_moved || self.log.is_in_startup_check)).then_some(&first.address)
    }

    /// Whether `newer`, which has the id of a connected peer, is another process that replaces the existing connection
    /// `standing`.
    ///
    /// # Errors
    /// Why the existing connection is kept.
    pub fn replaces_connection(
        &self,
        existing: &PeerHandshake,
        newer: &PeerHandshake,
    ) -> Result<bool, String> {
        let peer = existing.id;
        let at = existing.socket;
        let disk = DiskIdPrefix::of(existing.hello().disk);
        // Protocol 1 identifies members by node id only.
        let by_id_alone = self.local.hello.protocol_max.has_static_membership();
        if existing.incarnation() != newer.incarnation() {
            if by_id_alone || self.prefers_incarnation(newer, existing) {
                return Ok(true);
            }
            return Err(format!(
                "node {peer} is already connected with another disk id, {disk}, from {at}: if that machine still runs, stop one \
                 of the two"
            ));
        }
        let process = |contact: &PeerHandshake| contact.extension().map(|extension| extension.process.id);
        let is_same_process = match process(existing).zip(process(newer)) {
            Some((one, other)) => one == other,
            None => existing.hello().is_from_same_process(newer.hello()),
        };
        // Two processes cannot have one socket address: the standing one is gone.
        if is_same_process || by_id_alone || existing.socket == newer.socket {
            return Ok(!is_same_process);
        }
        Err(format!(
            "node {peer} runs twice, from one data directory and its copy: the process that is connected from {at} keeps its \
             place; stop one of the two"
        ))
    }

    /// The connected peers that have a log, in another data directory than the one that the configuration names for their id.
    pub(super) fn peers_on_unlisted_disks(&self) -> impl Iterator<Item = NodeId> {
        let newest = &self.log.newest;
        let is_replaced = |peer: &&PeerHandshake| {
            peer.hello().has_log()
                && newest.member(peer.id).is_some()
                && !newest.contains_incarnation(peer.incarnation())
        };
        self.peers.connected().filter(is_replaced).map(|peer| peer.id)
    }

    /// Whether a voter refuses this node as the second process of its data directory.
    pub fn is_refused_duplicate(&self) -> bool {
        self.peers.iter().any(|(_, peer)| peer.is_refused_for(HandshakeRefusalCause::SecondProcess))
    }
}

/// Connected peers.
impl PeerAdmission {
    pub(super) fn connected_peer(&self, peer: NodeId) -> Option<&PeerHandshake> {
        self.peers.get(peer)?.handshake_if_connected()
    }
}

/// Facts from this node's log.
impl PeerAdmission {
    /// The cluster id, once this node knows that it is committed.
    pub fn cluster_id(&self) -> Option<ClusterUuid> {
        self.log.cluster_id
    }

    /// The restore epoch: how often the cluster was restored. `None`: the log is empty.
    pub fn restore_epoch(&self) -> Option<u32> {
        self.log.has_log().then_some(self.log.committed.era)
    }

    /// This node's id and disk id.
    pub fn incarnation(&self) -> Incarnation {
        Incarnation { id: self.local.hello.node, disk: self.local.hello.disk }
    }
}
