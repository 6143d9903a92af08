//! One node's membership over a real Raft core. Its peers are nodes of the same kind, so each handshake is one that the
//! product would send.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use raftmap_storage::types::{
    ClusterId, DiskId, Entry, EntryMeta, HardState, Index, Position, SnapshotId, Term,
};

use super::files::{ClusterRecord, PeerStartRecord, PeerStartRecords, StateFileError};
use super::*;
use crate::kv::Limits;
use crate::raft::Raft;
use crate::raft::entry::{BootstrapEntry, no_op_payload};
use crate::raft::membership::configuration::{
    Address, ClusterUuid, Configuration, LOST_MEMBER_PLACEHOLDER_DISK_ID, Member, Role,
};
use crate::raft::membership::request::JoinerWantedRole;
use crate::raft::{Greeting, Incarnation, Message, MessageBody, NodeRunId, PersistedRaftState, RaftConfig};
use crate::replica::effects::MeasurementEffects;
use crate::replica::log::evicted::EvictedLogReader;
use crate::wire::cluster::CommittedEntryFingerprint;
use crate::wire::hello::{MemberHello, NodeProcess};
use crate::wire::notes::PeerNote;

mod addresses;
mod admission;
mod bootstrap;
mod cluster_name;
mod commit_mark;
mod fencing;
mod guards;
mod incarnations;
mod restored;
mod without_id;

/// Two cluster ids.
const CLUSTER_A: ClusterUuid = ClusterUuid::from_bytes([0xAA; 16]);
const CLUSTER_B: ClusterUuid = ClusterUuid::from_bytes([0xBB; 16]);
/// The cluster name of a node, unless a test gives it another.
const DEVELOPMENT_NAME: ClusterId = ClusterId([9; 16]);
/// Nodes 1 to 3, each on the data directory of its own number.
const THREE_VOTERS: &[(u64, u8)] = &[(1, 1), (2, 2), (3, 3)];
/// Ticks of the longest election timeout.
const ELECTION_TICKS: u32 = 50;

fn disk(byte: u8) -> DiskId {
    DiskId([byte; 16])
}

fn address(id: u64) -> Address {
    SocketAddr::from(([127, 0, 0, 1], 7000 + id as u16)).into()
}

/// Where a node is that has moved, or a copy of it.
fn moved_address(id: u64) -> Address {
    address(1000 + id)
}

/// A configuration with these voters on these data directories.
fn configuration_with_disks(cluster: ClusterUuid, voters: &[(u64, u8)]) -> Configuration {
    let member = |&(id, on): &(u64, u8)| {
        (NodeId(id), Member { disk: disk(on), role: Role::Voter, address: Some(address(id)) })
    };
    let members = voters.iter().map(member).collect();
    Configuration {
        origin: cluster.concat_with_parent_id(None),
        members,
        ..Configuration::from_bootstrap_voters(&[].into())
    }
}

/// A node's command line and data directory.
#[derive(Clone)]
pub(crate) struct NodeSetup {
    id: u64,
    name: ClusterId,
    disk: DiskId,
    boot: u64,
    process: u64,
    address: Address,
    /// `None`: it probes nothing.
    listen: Option<SocketAddr>,
    peers: BTreeMap<NodeId, Address>,
    joins: bool,
    is_standalone: bool,
    /// Stands for the hash of its bootstrap entry.
    bootstrap_hash_byte: u8,
    /// Without members the log is empty. At cluster version 1 this is the bootstrap entry, otherwise a snapshot at `snapshot`.
    committed: Configuration,
    snapshot: Position,
    /// The entry after that.
    uncommitted: Option<Configuration>,
    /// Entries at the log's end.
    no_ops: u64,
    is_in_startup_check: bool,
    recovered: RecoveredMembership,
}

impl NodeSetup {
    /// An empty node whose command line lists nodes 1 to 3.
    pub(crate) fn empty(id: u64) -> Self {
        let setup = Self {
            id,
            name: DEVELOPMENT_NAME,
            disk: disk(id as u8),
            boot: 1,
            process: id,
            address: address(id),
            listen: None,
            peers: BTreeMap::new(),
            joins: false,
            is_standalone: false,
            bootstrap_hash_byte: 0,
            committed: Configuration::from_bootstrap_voters(&[].into()),
            snapshot: Position::new(5, 1),
            uncommitted: None,
            no_ops: 0,
            is_in_startup_check: false,
            recovered: RecoveredMembership::default(),
        };
        setup.with_peers(1..=3)
    }

    /// An empty node that was started with `--join`.
    fn joiner(id: u64) -> Self {
        Self { joins: true, ..Self::empty(id) }.with_peers([id])
    }

    /// An empty node that was given neither an id nor members.
    fn standalone() -> Self {
        Self { is_standalone: true, ..Self::empty(1) }.with_peers([1])
    }

    /// A node with the bootstrap entry of nodes 1 to 3 and itself.
    pub(crate) fn at_version_1(id: u64) -> Self {
        Self {
            committed: Configuration::from_bootstrap_voters(&[1, 2, 3, id].map(NodeId).into()),
            ..Self::empty(id)
        }
    }

    /// A node whose snapshot has this configuration.
    fn with_snapshot(id: u64, committed: Configuration) -> Self {
        Self { committed, ..Self::empty(id) }
    }

    pub(crate) fn with_peers(self, ids: impl IntoIterator<Item = u64>) -> Self {
        Self { peers: ids.into_iter().map(|id| (NodeId(id), address(id))).collect(), ..self }
    }

    pub(crate) fn on_disk(self, byte: u8) -> Self {
        Self { disk: disk(byte), process: byte.into(), ..self }
    }

    fn with_boot_count(self, boot: u64) -> Self {
        Self { boot, ..self }
    }

    /// Another process of the same data directory, at another address.
    fn copied_elsewhere(self) -> Self {
        Self { process: self.process + 1000, address: moved_address(self.id), ..self }
    }

    /// `PEERS` has this peer on this data directory, at its fourth start.
    fn with_known_peer(mut self, peer: u64, on: u8) -> Self {
        self.recovered.last_starts.insert(
            NodeId(peer),
            PeerStartRecord { disk: disk(on), boot: 4, memory: None, disk_space: None },
        );
        self
    }

    /// `CLUSTER` has this id.
    fn with_cluster_id(mut self, id: ClusterUuid) -> Self {
        self.recovered.cluster_record = Some(ClusterRecord { id: Some(id), ..ClusterRecord::default() });
        self
    }

    fn bootstrap(&self, voters: BTreeSet<NodeId>) -> BootstrapEntry {
        let limits = Limits::default().encode().unwrap().into();
        BootstrapEntry { cluster: self.name, voters, limits }
    }

    fn local_handshake(&self) -> LocalHandshake {
        let process = NodeProcess { id: self.process, address: self.address.clone() };
        let hello = MemberHello {
            bootstrap: [self.bootstrap_hash_byte; 32],
            settings_text: format!("terms {}", self.bootstrap_hash_byte),
            ..MemberHello::new(self.name, NodeId(self.id), self.disk, self.boot, process)
        };
        let other_peers =
            self.peers.iter().filter(|(id, _)| id.0 != self.id).map(|(_, address)| address.clone());
        let join = (1..=3).filter(|_| self.joins).map(address).chain(other_peers).collect();
        LocalHandshake { hello, peers: self.peers.clone(), join }
    }

    /// The membership of this node over a core of the caller's.
    pub(crate) fn new_membership(&self, raft: &mut Raft) -> Membership {
        let settings = MembershipSettings {
            local: self.local_handshake(),
            listen: self.listen,
            listed: [].into(),
            dir: "/data".into(),
            wanted_role: JoinerWantedRole::Vote { replacing: None },
            new_cluster: NewCluster {
                id: ClusterUuid::from_bytes([self.id as u8; 16]),
                limits: Limits::default().encode().unwrap().into(),
            },
            is_standalone: self.is_standalone,
        };
        Membership::new(settings, self.recovered.clone(), raft)
    }

    fn restored_raft_state(&self) -> PersistedRaftState {
        if self.committed.members.is_empty() {
            return PersistedRaftState::default();
        }
        let (membership, mut configurations, mut tail) =
            (self.committed.membership(), Vec::new(), Vec::new());
        let snapshot = SnapshotId { position: self.snapshot, length: 1, digest: [0; 32] };
        let snapshot = (self.committed.has_disk_ids()).then_some(snapshot);
        match snapshot {
            Some(_) => configurations.push((self.snapshot.index, Arc::new(self.committed.clone()))),
            None => tail.push(self.bootstrap(membership.voters.clone()).entry().unwrap()),
        }
        let Position { mut index, term } = snapshot.map_or(Position::new(1, 1), |_| self.snapshot);
        configurations
            .extend(self.uncommitted.clone().map(|configuration| (index.next(), Arc::new(configuration))));
        let configuration = self.uncommitted.iter().map(|configuration| configuration.encode().unwrap());
        for payload in configuration.chain((0..self.no_ops).map(|_| no_op_payload())) {
            index = index.next();
            tail.push(Entry::new(Position { index, term }, payload));
        }
        let meta = |entry: &Entry| EntryMeta { term, payload_len: entry.payload.len() as u32 };
        PersistedRaftState {
            hard_state: HardState { term, vote: None },
            snapshot,
            membership,
            configurations,
            leaderships: Vec::new(),
            log: tail.iter().map(meta).collect(),
            sealed_through: Index(index.0 - tail.len() as u64),
            tail,
        }
    }

    fn start(&self) -> TestNode {
        let config = RaftConfig {
            id: NodeId(self.id),
            disk: self.disk,
            start: NodeRunId::default(),
            addresses: self.peers.clone(),
            ..crate::replica::tests::raft_config(self.id, None)
        };
        let mut raft = Raft::new(config, self.restored_raft_state()).unwrap();
        while raft.is_in_startup_check() && !self.is_in_startup_check {
            raft.tick();
        }
        let membership = self.new_membership(&mut raft);
        TestNode { membership, raft, effects: RecordingEffects::default() }
    }

    /// The admission with which this node starts.
    pub(crate) fn admission(&self) -> Arc<PeerAdmission> {
        self.start().membership.admission().clone()
    }

    /// Its first handshake to node 1.
    fn handshake(&self) -> MemberHello {
        self.admission().handshake_for(NodeId(1), address(1).socket().unwrap())
    }
}

/// The effects that a node has requested.
#[derive(Default)]
struct RecordingEffects {
    files: Vec<StateFileWrite>,
    /// Why no file is written.
    store_error: Option<StateFileError>,
    notes: Vec<(NodeId, PeerNote)>,
    disconnected: Vec<NodeId>,
    has_deleted_quarantine: bool,
    probes: Vec<Address>,
    /// The cluster names that it has taken.
    names: Vec<ClusterId>,
}

impl MembershipEffects for RecordingEffects {
    fn send_peer_control_message(&mut self, to: NodeId, note: PeerNote) {
        self.notes.push((to, note));
    }

    fn disconnect(&mut self, peer: NodeId, _: &str) {
        self.disconnected.push(peer);
    }

    fn probe_address(&mut self, address: Address) {
        self.probes.push(address);
    }

    fn store_state_file(&mut self, file: StateFileWrite) -> Result<(), StateFileError> {
        self.store_error.clone().map_or(Ok(()), Err)?;
        self.files.push(file);
        Ok(())
    }

    fn rename_cluster(&mut self, name: ClusterId) -> Result<bool, String> {
        match &self.store_error {
            Some(StateFileError::NoSpace) => return Ok(false),
            Some(StateFileError::Failed(why)) => return Err(why.clone()),
            None => self.names.push(name),
        }
        Ok(true)
    }

    fn delete_quarantine(&mut self) {
        self.has_deleted_quarantine = true;
    }

    fn publish_handshake_admission_state(&mut self, _admission: &Arc<PeerAdmission>) {}
    fn send_to_leader(&mut self, _question: RequestToLeader) {}
}

impl MeasurementEffects for RecordingEffects {}

struct TestNode {
    membership: Membership,
    raft: Raft,
    effects: RecordingEffects,
}

impl TestNode {
    fn admission(&self) -> &PeerAdmission {
        &self.membership.admission
    }

    /// A handshake that a peer sends from its own address.
    fn inbound_handshake(&self, handshake: MemberHello) -> PeerHandshake {
        let id = handshake.node;
        let from = handshake.process.address.clone();
        self.admission().wrap_peer_handshake(id, from.socket().unwrap(), None, handshake)
    }

    fn deliver_event(&mut self, event: PeerEvent) {
        self.membership.on_peer_event(
            event,
            &mut self.raft,
            &mut EvictedLogReader::new(Vec::new()),
            &mut self.effects,
        );
    }

    /// Judges a handshake as the network does, and reports it.
    fn check_and_report(&mut self, contact: PeerHandshake) -> Result<(), HandshakeRefusal> {
        let verdict = self.admission().check_new_connection(&contact);
        self.deliver_event(match verdict.clone() {
            Ok(()) => PeerEvent::Connected(contact),
            Err(refusal) => PeerEvent::Refused(contact, refusal),
        });
        // A longer reason is cut off in the packet that closes the connection.
        verdict.inspect_err(|refusal| assert!(refusal.message.len() <= 300, "{refusal:?}"))
    }

    /// A peer connects to this node. Returns why the peer is refused.
    fn accept(&mut self, peer: &TestNode) -> Option<HandshakeRefusalCause> {
        self.accept_seen_at(self.admission().local.hello.process.address.clone(), peer)
    }

    /// A peer that sees this node at `seen_at` calls. Returns why the peer is refused.
    fn accept_seen_at(&mut self, seen_at: Address, peer: &TestNode) -> Option<HandshakeRefusalCause> {
        let hello =
            peer.admission().handshake_for(self.admission().incarnation().id, seen_at.socket().unwrap());
        let contact = self.inbound_handshake(hello);
        self.check_and_report(contact).err().map(|refusal| refusal.cause)
    }

    /// This node dials a peer at the address of its id. Returns why the peer is refused.
    fn dial(&mut self, peer: &TestNode) -> Option<HandshakeRefusalCause> {
        let own = &self.admission().local;
        let hello =
            peer.admission().handshake_for(own.hello.node, own.hello.process.address.socket().unwrap());
        let contact =
            PeerHandshake { dialled_address: Some(address(hello.node.0)), ..self.inbound_handshake(hello) };
        if self.admission().check_new_connection(&contact).is_ok() {
            self.deliver_event(PeerEvent::Dialled(contact.clone()));
        }
        self.check_and_report(contact).err().map(|refusal| refusal.cause)
    }

    /// Time passes for the membership alone: Raft keeps its leader.
    fn tick(&mut self, ticks: u64) {
        (0..ticks).for_each(|_| self.membership.tick(&mut self.raft, &mut self.effects));
    }

    /// Before this, Raft hears nothing on a new connection.
    fn receive_greeting(&mut self, peer: u64) {
        let greeting = Greeting {
            to: NodeRunId::default(),
            last: Position::ZERO,
            voters: Vec::new(),
            known: None,
            testimony: None,
        };
        self.raft.step(
            incarnation(peer),
            Message { term: Term(1), body: MessageBody::Greeting(Box::new(greeting)) },
        );
    }

    fn follow_leader(&mut self, leader: u64) {
        let message = heartbeat(self.raft.soft_state().term);
        self.receive_greeting(leader);
        self.raft.step(incarnation(leader), message);
        self.membership.refresh_from_raft(&self.raft, &mut self.effects);
        assert!(self.admission().log.has_leader());
    }

    fn lose_leader(&mut self) {
        (0..2 * ELECTION_TICKS).for_each(|_| self.raft.tick());
        self.membership.refresh_from_raft(&self.raft, &mut self.effects);
        assert!(!self.admission().log.has_leader());
    }

    /// Whether it has written `FENCED`. Then it stops, too.
    #[track_caller]
    fn is_fenced(&self) -> bool {
        let is_fenced = self.effects.files.iter().any(|file| matches!(file, StateFileWrite::Fenced(_)));
        assert_eq!(self.membership.stop_reason().is_some(), is_fenced, "{:?}", self.membership.stop_reason());
        is_fenced
    }

    /// The latest error that was logged about a peer, and its tick.
    fn last_error_about(&self, peer: u64) -> Option<(String, u64)> {
        let error = self.admission().peers.get(NodeId(peer))?.errors.latest()?;
        Some((error.message.clone(), error.tick))
    }
}

fn incarnation(id: u64) -> Incarnation {
    Incarnation { id: NodeId(id), disk: disk(id as u8) }
}

fn heartbeat(term: Term) -> Message {
    Message { term, body: MessageBody::Heartbeat { commit: Index(0), round: 1 } }
}
