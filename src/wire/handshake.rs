//! The handshake between members: the [`MemberHello`] that every version reads, and an extension for members that announce
//! `raftmap-peer/2` in their TLS handshake. Such members also send each other [`PeerNote`]s.

use bytes::Bytes;
use raftmap_storage::types::{DiskId, Position, Term};
use serde::{Deserialize, Serialize};

use super::WireError;
use super::cluster::{ClusterUuid, CommittedEntryFingerprint};
use super::hello::{MEMBER_HELLO_BYTES_MAX, MemberHello};
use super::table_report::MemberTableReport;
use crate::codec;
use crate::raft::membership::configuration::Address;

/// A member's first message on a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handshake {
    /// What every version reads.
    pub hello: MemberHello,
    /// `None` from a member of version 0.2.0 or earlier, or of protocol 1.
    pub extension: Option<HandshakeExtension>,
}

/// What members of version 0.3.0 add to their hello.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandshakeExtension {
    /// The sender's process.
    pub process: NodeProcess,
    /// The cluster id, once the sender knows that it is committed.
    pub cluster_id: Option<(ClusterUuid, ClusterIdLocation)>,
    /// The id of the cluster from which the sender's was restored.
    pub parent_id: Option<ClusterUuid>,
    /// The sender's log holds a client's command.
    pub has_writes: bool,
    /// The sender's log is empty, and the sender has heard of a cluster.
    pub awaits_leader: bool,
    /// The position of the sender's newest committed configuration, if that has more than one voter.
    pub multi_voter_configuration: Option<Position>,
    /// What the sender knows of the receiver.
    pub receiver: HandshakeReceiverInfo,
    /// Bytes of memory that the sender may use, if it knows of a limit.
    pub memory: Option<u64>,
}

/// One run of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeProcess {
    /// Drawn at random at each start: a copy of a data directory has the same id and boot counter as its original.
    pub id: u64,
    /// The address that it advertises.
    pub address: Address,
}

/// Where a log stores the cluster id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterIdLocation {
    /// In an entry, at cluster version 1.
    Entry,
    /// In the configuration.
    Configuration,
    /// In a configuration whose leader drew a new id, unaware of the id from cluster version 1.
    Replacement,
}

/// What the sender of a handshake knows of its receiver's node id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandshakeReceiverInfo {
    /// The sender's command line lists it among the peers.
    pub is_in_command_line: bool,
    /// The receiver's data directory in the sender's newest configuration, if that names the receiver.
    pub disk: Option<DiskId>,
    /// The receiver's address in the sender's newest configuration.
    pub address: Option<Address>,
    /// The process that is connected to the sender under this node id from another socket address, and its data directory.
    pub connected: Option<(NodeProcess, DiskId)>,
}

/// What members tell each other outside of Raft, once they are connected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerNote {
    /// The sender's current handshake: its cluster id may have changed.
    Handshake(Box<Handshake>),
    /// Does the receiver's log have this entry, which the sender knows to be committed?
    CompareMark(CommittedEntryFingerprint),
    /// The response to [`PeerNote::CompareMark`].
    MarkCompared {
        /// The entry.
        mark: CommittedEntryFingerprint,
        /// The sender's log lacks it. False also where a snapshot has replaced it.
        is_absent: bool,
        /// The term in which the sender leads, if it does.
        leader_term: Option<Term>,
    },
    /// Only between members of protocol 4.
    Tables(MemberTableReport),
}

impl Handshake {
    /// Encodes the hello, followed by the extension.
    pub fn encode(&self) -> Result<Bytes, WireError> {
        match &self.extension {
            Some(extension) => super::encode("handshake", &(&self.hello, extension), MEMBER_HELLO_BYTES_MAX),
            None => self.hello.encode(),
        }
    }

    /// Decodes the message.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        match codec::decode(bytes, MEMBER_HELLO_BYTES_MAX) {
            Ok((hello, extension)) => Ok(Self { hello, extension: Some(extension) }),
            Err(_) => MemberHello::decode(bytes).map(|hello| Self { hello, extension: None }),
        }
    }

    /// The sender's cluster id, if it has one and tells it.
    pub fn cluster_id(&self) -> Option<ClusterUuid> {
        self.extension.as_ref()?.cluster_id.map(|(id, _)| id)
    }
}

impl PeerNote {
    /// Encodes the message.
    pub fn encode(&self) -> Result<Bytes, WireError> {
        super::encode("note", self, MEMBER_HELLO_BYTES_MAX)
    }

    /// Decodes the message.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        codec::decode(bytes, MEMBER_HELLO_BYTES_MAX)
            .map_err(|_| WireError::Malformed { what: "note", length: bytes.len() })
    }
}
