//! Builds the handshake that this node sends, and decides which peers' handshakes it admits.
//!
//! Two members exchange handshakes before any Raft message. Raft trusts every peer, so this is where a node keeps out
//! peers of other clusters, and finds out that it was itself started on a wrong or copied data directory.
//!
//! A [`PeerAdmission`] is a plain value with everything that the checks need. The node's main loop, the *replica*,
//! keeps it up to date and gives the network a copy, so that the network answers handshakes without waiting. The
//! replica then checks each handshake again against its current state.
//!
//! # Who is who
//!
//! | identifier | names                                    | in a copy of the data directory |
//! |------------|------------------------------------------|---------------------------------|
//! | cluster id | one log; new at a bootstrap or a restore | the same                        |
//! | disk id    | one data directory                       | the same                        |
//! | process id | one run of a node                        | different                       |
//!
//! All three are random. A node id together with a disk id is an *incarnation*. Two processes that run as one
//! incarnation, from a directory and its copy, are *rivals*. A node without a log is *empty*.
//!
//! # Handshakes and versions
//!
//! A handshake has two parts: the *hello*, which all software releases read, and the *extension*, which release 0.3.0
//! added. A `contact` is a peer's handshake together with its connection. The extension's `receiver` field holds what
//! the sender knows about the receiver.
//!
//! The *cluster version* is the format that the log uses. A node's *protocol* range, `protocol_min` to `protocol_max`,
//! says which formats the node accepts:
//!
//! | version | what it adds                                                  | test                     |
//! |---------|---------------------------------------------------------------|--------------------------|
//! | 1       | fixed members, known by node id alone (release 0.1.0)         | `has_static_membership`  |
//! | 2       | changing members; configurations hold disk ids and cluster id | `has_dynamic_membership` |
//! | 3       | entries with several writes                                   | `has_multi_write_spans`  |
//! | 4       | entries with several transactions                             | `has_transaction_spans`  |
//!
//! # Checks
//!
//! [`PeerAdmission::recheck_peer`] runs these checks in order:
//!
//! 1. The handshake must not prove that this node's own log is wrong. If it does, this node is *fenced*: it stops and
//!    refuses to start again.
//! 2. The peer's settings must be compatible, and its release must be able to read this cluster's log.
//! 3. The peer must belong to the same cluster.
//! 4. An empty node admits only the cluster that it is meant to join.
//! 5. The peer must not be connected to a rival that takes precedence over this process.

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
use super::peers::{PeerHandshake, PeerTable};
use super::siblings::SiblingWait;
use crate::raft::membership::configuration::{Address, ClusterUuid, Configuration, WILDCARD_DISK_ID};
use crate::raft::{Incarnation, Version};
use crate::wire::handshake::{
    ClusterIdLocation, Handshake, HandshakeExtension, HandshakeReceiverInfo, NodeProcess,
};
use crate::wire::hello::{DiskIdPrefix, MemberHello};

/// The parts of a node's handshake that come from its settings and its process, and not from its log.
#[derive(Clone, Debug)]
pub struct LocalHandshake {
    /// The node's hello, without the fields that depend on its log or on the receiver.
    pub hello: MemberHello,
    /// The id and address of this process.
    pub process: NodeProcess,
    /// The members that the command line lists, including this node.
    pub peers: BTreeMap<NodeId, Address>,
    /// The addresses given with `--join`.
    pub join: Vec<Address>,
}

impl LocalHandshake {
    /// Returns whether the command line lists this address, with `--join` or `--peers`.
    pub(super) fn lists(&self, address: &Address) -> bool {
        self.join.contains(address) || self.peers.values().any(|listed| listed == address)
    }
}

/// The facts about the log and about Raft on which admission depends.
#[derive(Clone, Debug)]
pub(super) struct AdmissionLogSummary {
    /// The newest configuration, committed or not.
    pub(super) newest: Arc<Configuration>,
    /// The newest configuration that is known to be committed.
    pub(super) committed: Arc<Configuration>,
    /// The log positions of `newest` and `committed`, in that order.
    pub(super) configuration_positions: [Position; 2],
    /// The cluster id, once it is known to be committed.
    pub(super) cluster_id: Option<ClusterUuid>,
    /// Whether the log is known to hold a client's command.
    pub(super) has_writes: bool,
    /// Whether the log is empty, and this node has heard of a cluster.
    pub(super) awaits_leader: bool,
    /// Whether this run has bootstrapped the log, as the only voter.
    pub(super) bootstrapped_alone: bool,
    /// The current leader, if this node knows it.
    pub(super) leader: Option<NodeId>,
    /// Whether this node is still asking the voters if its data directory is stale, as it does after each start.
    pub(super) is_in_startup_check: bool,
}

impl AdmissionLogSummary {
    /// Returns whether the log has an entry or a snapshot. Only an empty log has a configuration without members.
    pub(super) fn has_log(&self) -> bool {
        !self.newest.members.is_empty()
    }

    pub(super) fn has_leader(&self) -> bool {
        self.leader.is_some()
    }

    /// Returns the log position of the newest configuration.
    pub(super) fn newest_position(&self) -> Position {
        self.configuration_positions[0]
    }

    /// Returns the log position of the newest committed configuration.
    fn committed_position(&self) -> Position {
        self.configuration_positions[1]
    }

    /// Returns whether the two summaries are equal. Configurations are compared by pointer, which is cheap.
    pub(super) fn is_same_as(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.newest, &other.newest)
            && Arc::ptr_eq(&self.committed, &other.committed)
            && self.cluster_id == other.cluster_id
            && self.leader == other.leader
            && self.has_writes == other.has_writes
            && self.awaits_leader == other.awaits_leader
            && self.bootstrapped_alone == other.bootstrapped_alone
            && self.is_in_startup_check == other.is_in_startup_check
    }

    /// Returns the cluster id, even if this node does not know yet that the configuration with the id is committed.
    pub(super) fn tentative_cluster_id(&self) -> Option<ClusterUuid> {
        self.cluster_id.or(self.newest.cluster_id())
    }

    /// Returns the committed cluster id, and where the log stores it.
    fn cluster_id_with_source(&self) -> Option<(ClusterUuid, ClusterIdLocation)> {
        let id = self.cluster_id?;
        let location = if self.newest.cluster_id() != Some(id) {
            ClusterIdLocation::Entry
        } else if self.newest.origin_ignores_v1_id() {
            ClusterIdLocation::Replacement
        } else {
            ClusterIdLocation::Configuration
        };
        Some((id, location))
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
    /// The peer differs in version, certificate authority or settings. This has no consequence for this node.
    Incompatible,
    /// The peer belongs to another cluster. This node logs an error.
    OtherCluster,
    /// The peer may belong to another cluster, whose other members could not be told apart from this cluster's members.
    /// This node stops.
    Indistinguishable,
    /// This node bootstrapped or led because no peer responded, and the peer proves that decision wrong. This node is
    /// fenced.
    Fenced,
    /// The peer's cluster was restored from this node's cluster. This node is fenced once it has no leader.
    Successor,
    /// The peer is connected to another process of this node's data directory. This node is *suspended*: it takes no
    /// part in Raft.
    SecondProcess,
    /// This node is already suspended, and leaves the peer to the other process. This has no further consequence.
    Suspended,
    /// This node is empty, and was dialled by a cluster that does not list it as a member. This node never bootstraps
    /// afterwards.
    Uninvited,
}

impl HandshakeRefusalCause {
    /// Returns a refusal with this cause.
    pub(super) fn with_message(self, message: impl Into<String>) -> HandshakeRefusal {
        HandshakeRefusal { cause: self, message: message.into() }
    }
}

/// The state from which handshakes are built and checked.
#[derive(Clone, Debug)]
pub struct PeerAdmission {
    /// This node's identity and command line.
    pub(super) local: Arc<LocalHandshake>,
    /// The current facts about the log.
    pub(super) log: AdmissionLogSummary,
    /// What this node knows about each peer.
    pub(super) peers: PeerTable,
    /// The bytes of memory that this node may use, if it knows of a limit.
    pub(super) memory: Option<u64>,
    /// The addresses that are dialled whichever node is there. They are those of `--join`, and also those of `--peers`
    /// if the node started with a restored log.
    pub(super) seed_addresses: Arc<[Address]>,
    /// The clusters that this node has found at its addresses while its log was empty.
    pub(super) dialled_clusters: DialledClusters,
    /// How new the backup was from which this log was restored, and whether the log has had a write since. `None` if
    /// the log was not restored, or if this node does not know.
    pub(super) lineage: Option<RestoreLineage>,
    /// What a restored node waits for before it serves. The same backup may have been restored on other machines too,
    /// and only one of the resulting clusters, the *siblings*, may serve.
    pub(super) restore_wait: SiblingWait,
    /// Whether this cluster was restored, and another restored cluster has dialled this node recently.
    pub(super) has_restored_caller: bool,
    /// Whether this node has had no leader for longer than elections take, so that its configuration may be out of
    /// date.
    pub(super) is_stranded: bool,
}

impl PeerAdmission {
    /// Creates the admission state of a starting node.
    pub(super) fn new(
        local: LocalHandshake,
        log: AdmissionLogSummary,
        peers: PeerTable,
        lineage: Option<RestoreLineage>,
    ) -> Self {
        // A restored node also dials its listed peers, which may have been restored too. A configuration's `era` counts
        // how often the cluster was restored.
        let mut seed_addresses = local.join.clone();
        let is_restored = log.newest.era > 0;
        for (id, address) in &local.peers {
            if is_restored && *id != local.hello.node && !local.join.contains(address) {
                seed_addresses.push(address.clone());
            }
        }

        Self {
            local: Arc::new(local),
            log,
            peers,
            memory: None,
            seed_addresses: seed_addresses.into(),
            dialled_clusters: DialledClusters::new(),
            lineage,
            restore_wait: SiblingWait::Nothing,
            has_restored_caller: false,
            is_stranded: false,
        }
    }
}

/// Outgoing handshakes.
impl PeerAdmission {
    /// Returns whether an operator has removed node `id`, and has not allowed it back since.
    pub fn is_removed(&self, id: NodeId) -> bool {
        // `closed` holds the node ids that may not join again.
        self.log.newest.closed.contains(&id)
    }

    /// Builds the hello for `peer`.
    pub fn hello_for(&self, peer: NodeId) -> MemberHello {
        let mut hello = self.local.hello.clone().with_log_state(&self.log.newest, &self.log.committed);
        if self.log.awaits_leader {
            // This node is empty and knows that a cluster exists, so the peer must not count on it for a bootstrap. The
            // hello has no field to say so. But every new log begins at version 1, so a node that refuses protocol 1
            // can only join, and peers read the raised minimum that way.
            hello.protocol_min = hello.protocol_min.max(Version::V2);
        }

        if let Some(info) = self.restored_info() {
            hello = hello.with_restored_info(info);
        }

        // Tell the peer by which disk id it is known: that in the configuration, or else that of its last start.
        let known_disk = match self.log.newest.disk_of(peer) {
            Some(disk) if disk != WILDCARD_DISK_ID => Some(disk),
            Some(_) | None => self.peers.get(peer).and_then(|peer| peer.last_start).map(|start| start.disk),
        };
        hello.with_receiver_disk(known_disk)
    }

    /// Builds the handshake for `peer`, whose connection comes from `socket`. The peer must be able to read an
    /// extension.
    pub fn handshake_for(&self, peer: NodeId, socket: SocketAddr) -> Handshake {
        let log = &self.log;
        let committed_position = log.committed_position();
        let extension = self.uses_handshake_extension().then(|| HandshakeExtension {
            process: self.local.process.clone(),
            cluster_id: log.cluster_id_with_source(),
            parent_id: log.newest.restored_from_cluster_id(),
            has_writes: log.has_writes,
            awaits_leader: log.awaits_leader,
            multi_voter_configuration: (log.committed.voters().count() > 1).then_some(committed_position),
            receiver: self.receiver_info(peer, socket),
            memory: self.memory,
        });

        Handshake { hello: self.hello_for(peer), extension }
    }

    /// Returns what this node knows about the node id `peer`, for a handshake with the process at `socket`.
    fn receiver_info(&self, peer: NodeId, socket: SocketAddr) -> HandshakeReceiverInfo {
        // If another process is connected under that node id, the receiver may be its copy and needs to know.
        let mut connected = None;
        if let Some(existing) = self.connected_peer(peer)
            && existing.socket != socket
            && let Some(extension) = existing.extension()
        {
            connected = Some((extension.process.clone(), existing.hello().disk));
        }

        let member = self.log.newest.member(peer);
        HandshakeReceiverInfo {
            is_in_command_line: self.local.peers.contains_key(&peer),
            disk: member.map(|member| member.disk),
            address: member.and_then(|member| member.address.clone()),
            connected,
        }
    }

    /// Builds the handshake with which this node opens a connection.
    ///
    /// The handshake leaves two facts out if this node is the only voter of a restored cluster: the id of the original
    /// cluster (`parent_id`), and that the log has writes. The restore may be a mere test of a backup, while the
    /// original cluster still runs. A member of that cluster with release 0.3.0 would fence itself if any caller told
    /// it those facts.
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

    /// Returns whether this node uses the handshake extension. A node that is limited to protocol 1 does not, and
    /// behaves like release 0.1.0.
    pub fn uses_handshake_extension(&self) -> bool {
        self.local.hello.protocol_max.has_dynamic_membership()
    }

    /// Returns whether the membership may change: this node supports protocol 2, or its log requires that protocol.
    pub fn members_may_change(&self) -> bool {
        self.uses_handshake_extension() || self.log.committed.cluster_id().is_some()
    }

    /// Combines a peer's handshake with the details of its connection. Drops the extension if this node does not use
    /// extensions.
    pub fn wrap_peer_handshake(
        &self,
        id: NodeId,
        socket: SocketAddr,
        dialled_address: Option<Address>,
        mut handshake: Handshake,
    ) -> PeerHandshake {
        if !self.uses_handshake_extension() {
            handshake.extension = None;
        }
        PeerHandshake { id, socket, dialled_address, handshake: Arc::new(handshake) }
    }
}

/// Incoming handshakes.
impl PeerAdmission {
    /// Checks whether the peer of a new connection is admitted.
    ///
    /// # Errors
    /// Returns the reason for the refusal, and its consequence for this node.
    pub fn check_new_connection(&self, contact: &PeerHandshake) -> Result<(), HandshakeRefusal> {
        self.recheck_peer(contact)?;

        // An empty node refuses a peer that has dialled it, if the peer's cluster does not list this node as a member.
        if contact.dialled_address.is_some() { Ok(()) } else { self.check_listed_by_caller(contact) }
    }

    /// Checks whether a peer may stay connected. These checks apply whichever side has dialled.
    pub(super) fn recheck_peer(&self, contact: &PeerHandshake) -> Result<(), HandshakeRefusal> {
        let ours = self.hello_for(contact.id);
        let theirs = contact.hello();

        // Check 1. Only a peer that is who its certificate says, and that has this node's cluster name, can fence this
        // node. The cluster name (`cluster`) comes from the certificate authority, and is not the cluster id.
        if theirs.node == contact.id && theirs.cluster == ours.cluster {
            self.check_not_fenced_by(contact)?;
        }

        // Check 2: settings and release.
        ours.check_compatible(theirs, contact.id)
            .map_err(|message| HandshakeRefusalCause::Incompatible.with_message(message))?;
        self.check_peer_can_read_log(contact)?;

        // Check 3: compare the cluster ids. If one is missing, fall back on the weaker evidence in the hellos.
        match self.is_same_cluster(contact) {
            Some(true) => {}
            Some(false) => self.refuse_other_cluster(contact)?,
            None => legacy::check_same_cluster(self, &ours, theirs)?,
        }

        // Check 4: an empty node that has found a cluster at its own addresses refuses callers from any other cluster.
        self.check_cluster_was_dialled(contact)?;

        // Check 5: rivals.
        self.check_not_duplicate_process(contact)
    }

    /// Refuses a peer whose release is too old for this cluster's log, whatever protocol version it claims. A peer that
    /// sends no extension counts as release 0.2.0 or earlier.
    fn check_peer_can_read_log(&self, contact: &PeerHandshake) -> Result<(), HandshakeRefusal> {
        let lacks_extension = contact.extension().is_none();
        if self.log.newest.quota.is_some() && lacks_extension {
            return Err(HandshakeRefusalCause::Incompatible.with_message(format!(
                "this cluster has a quota, which node {} is too old to read: upgrade it",
                contact.id
            )));
        }

        // The peer's protocol range proves nothing here, because releases 0.2.0 and 0.3.0 claim any cluster version
        // that they find in their logs. So look for other signs:
        // - A peer that can read version 3 sends an extension.
        // - A peer that can read version 4 says so in its hello.
        let version = self.log.committed.cluster_version;
        let is_too_old = (version.has_multi_write_spans() && lacks_extension)
            || (version.has_transaction_spans() && !contact.hello().supports_version_4());
        if is_too_old {
            return Err(HandshakeRefusalCause::Incompatible.with_message(format!(
                "this cluster has cluster version {version}, for which node {} is too old: upgrade it",
                contact.id
            )));
        }

        Ok(())
    }

    /// Refuses a peer whose cluster id differs from this node's, with a message that names both ids. The caller has
    /// just compared the two ids, so both exist and the result is always an error.
    fn refuse_other_cluster(&self, contact: &PeerHandshake) -> Result<(), HandshakeRefusal> {
        let (Some(our_id), Some(their_id)) = (self.log.cluster_id, contact.handshake.cluster_id()) else {
            return Ok(());
        };

        let own = self.local.hello.node;
        let message = if self.has_same_parent(contact) {
            format!(
                "node {} (cluster {their_id}) and node {} (cluster {our_id}) were restored separately, and have different logs: \
                 unless one is a trial, only one of the two clusters may go on",
                contact.id, own
            )
        } else {
            format!(
                "node {} (cluster {their_id}) has the log of another cluster than node {} (cluster {our_id}), and nothing was \
                 touched: one of the two was started on the wrong data directory, or with the wrong addresses",
                contact.id, own
            )
        };
        Err(HandshakeRefusalCause::OtherCluster.with_message(message))
    }

    /// Returns whether the peer's cluster id is that of this node. Returns `None` if either side has no id, or does not
    /// send it.
    pub(super) fn is_same_cluster(&self, contact: &PeerHandshake) -> Option<bool> {
        let extension = contact.extension()?;
        let (ours, our_source) = self.log.cluster_id_with_source()?;
        let (theirs, their_source) = extension.cluster_id?;

        Some(match (our_source, their_source) {
            _ if ours == theirs => true,
            // Two different ids can still mean one cluster, after an upgrade:
            // 1. At cluster version 1, the cluster stores id A in a log entry (`Entry`).
            // 2. A leader of release 0.2.0 raises the version. It does not understand that entry, and so writes a new
            //    id B into the configuration (`Replacement`).
            // 3. A member that lags still reports A, while the others report B.
            //
            // The two sides are one cluster if the configuration with B lists the data directory that reports A. In
            // this arm, this node reports A, and `receiver.disk` is its disk id in the peer's configuration.
            (ClusterIdLocation::Entry, ClusterIdLocation::Replacement) => {
                extension.receiver.disk == Some(self.local.hello.disk)
            }
            // The peer reports A, and this node has the configuration with B.
            (ClusterIdLocation::Replacement, ClusterIdLocation::Entry) => {
                self.log.newest.contains_incarnation(contact.incarnation())
            }
            (
                ClusterIdLocation::Entry | ClusterIdLocation::Configuration | ClusterIdLocation::Replacement,
                _,
            ) => false,
        })
    }

    /// Refuses the peer if this process must stand back for a rival, another process with the same node id and disk id.
    ///
    /// For example, node 1 runs, and an operator starts a copy of its data directory. The copy dials node 2, whose
    /// handshake says that it is already connected to another process of node 1. The copy then refuses node 2, and node
    /// 3 as well. If it kept node 3, the original could form a quorum with node 2, and the copy another quorum with
    /// node 3.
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

        // This peer reports no rival, but another peer may have done so.
        let is_refused_elsewhere = self.peers.iter().any(|(other, peer)| {
            other != contact.id && peer.is_refused_for(HandshakeRefusalCause::SecondProcess)
        });

        // Make an exception for a peer that advertises another address than the configuration lists. That peer runs
        // from a copied or moved data directory too, and is not the original member, so it may stay connected.
        let listed = log.newest.member(contact.id).and_then(|member| member.address.as_ref());
        let has_peer_moved = match (listed, contact.extension()) {
            (Some(listed), Some(extension)) => *listed != extension.process.address,
            (None, _) | (_, None) => false,
        };

        if is_refused_elsewhere && !has_peer_moved {
            return Err(HandshakeRefusalCause::Suspended
                .with_message(format!("another process of node {id} is connected to a voter")));
        }
        Ok(())
    }

    /// Returns the address of a rival that takes precedence over this process, or `None` if the handshake shows no such
    /// rival.
    ///
    /// The peer must be a voter that is connected to the rival. The rival then takes precedence if this process has
    /// only just started, or is not at the address in the voter's configuration.
    fn prevailing_rival<'a>(&self, contact: &'a PeerHandshake) -> Option<&'a Address> {
        // `receiver.connected` is the process that the peer already has a connection to under this node's id.
        let own = &self.local.process;
        let receiver = &contact.extension()?.receiver;
        let (rival, rival_disk) = receiver.connected.as_ref()?;
        if *rival_disk != self.local.hello.disk || rival.id == own.id {
            return None;
        }

        // Ignore the report if it comes from a second process of the peer, which this node refuses anyway. That process
        // may be a copy that is connected to a copy of this node.
        if let Some(existing) = self.connected_peer(contact.id)
            && self.replaces_connection(existing, contact).is_err()
        {
            return None;
        }
        if !self.log.newest.has_vote(contact.incarnation()) {
            return None;
        }

        let has_moved = receiver.address.as_ref().is_some_and(|listed| *listed != own.address);
        (has_moved || self.log.is_in_startup_check).then_some(&rival.address)
    }

    /// Decides between two connections with the same node id. There are three outcomes:
    ///
    /// - `Ok(true)`: `newer` comes from another process, which replaces the process of `existing`.
    /// - `Ok(false)`: both connections come from the same process.
    /// - `Err`: `newer` comes from another process, and is refused.
    ///
    /// # Errors
    /// Returns the reason why `existing` is kept.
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

        // The connections come from two data directories. `prefers_incarnation` chooses by which of them the
        // configuration lists.
        if existing.incarnation() != newer.incarnation() {
            if by_id_alone || self.prefers_incarnation(newer, existing) {
                return Ok(true);
            }
            return Err(format!(
                "node {peer} is already connected with another disk id, {disk}, from {at}: if that machine still runs, stop one \
                 of the two"
            ));
        }

        // The connections come from one data directory, or from a directory and its copy.
        let is_same_process = match (existing.extension(), newer.extension()) {
            (Some(one), Some(other)) => one.process.id == other.process.id,
            (None, _) | (_, None) => existing.hello().is_from_same_process(newer.hello()),
        };
        // Two processes cannot share a socket address, so an earlier process at the same address is gone.
        if is_same_process || by_id_alone || existing.socket == newer.socket {
            return Ok(!is_same_process);
        }

        Err(format!(
            "node {peer} runs twice, from one data directory and its copy: the process that is connected from {at} keeps its \
             place; stop one of the two"
        ))
    }

    /// Returns the connected peers that have a log, but in another data directory than the configuration lists for
    /// their node id.
    pub(super) fn peers_on_unlisted_disks(&self) -> impl Iterator<Item = NodeId> {
        let newest = &self.log.newest;
        let is_replaced = |peer: &&PeerHandshake| {
            peer.hello().has_log()
                && newest.member(peer.id).is_some()
                && !newest.contains_incarnation(peer.incarnation())
        };
        self.peers.connected().filter(is_replaced).map(|peer| peer.id)
    }

    /// Returns whether a voter is connected to another process of this node's data directory, so that this node is
    /// suspended.
    pub fn is_refused_duplicate(&self) -> bool {
        self.peers.iter().any(|(_, peer)| peer.is_refused_for(HandshakeRefusalCause::SecondProcess))
    }
}

/// Connected peers.
impl PeerAdmission {
    /// Returns the handshake of `peer`, or `None` if the peer is not connected.
    pub(super) fn connected_peer(&self, peer: NodeId) -> Option<&PeerHandshake> {
        self.peers.get(peer)?.handshake_if_connected()
    }
}

/// Facts from this node's log.
impl PeerAdmission {
    /// Returns the cluster id, or `None` until this node knows that the id is committed.
    pub fn cluster_id(&self) -> Option<ClusterUuid> {
        self.log.cluster_id
    }

    /// Returns how often the cluster was restored, or `None` if the log is empty. Users know this number as the
    /// *restore epoch*, and a configuration calls it `era`.
    pub fn restore_epoch(&self) -> Option<u32> {
        self.log.has_log().then_some(self.log.committed.era)
    }

    /// Returns this node's id and disk id.
    pub fn incarnation(&self) -> Incarnation {
        Incarnation { id: self.local.hello.node, disk: self.local.hello.disk }
    }
}
