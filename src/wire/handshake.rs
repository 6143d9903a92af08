//! The handshake between members, and the notes that follow it.
//!
//! When two members connect, each sends a [`Handshake`]. From it the receiver decides whether the sender belongs to the
//! same cluster, and whether either side runs on a wrong or copied data directory. A handshake has two parts:
//!
//! 1. The [`MemberHello`], which every release reads, and whose fields are therefore fixed.
//! 2. The [`HandshakeExtension`], with all further facts.
//!
//! Members also send each other [`PeerNote`]s for as long as they are connected.

use bytes::Bytes;
use raftmap_storage::types::{DiskId, Position, Term};
use serde::{Deserialize, Serialize};

use super::WireError;
use super::cluster::{ClusterUuid, CommittedEntryFingerprint};
use super::health::MemberHealth;
use super::hello::{MEMBER_HELLO_BYTES_MAX, MemberHello};
use super::table_report::MemberTableReport;
use crate::codec;
use crate::kv::LogTime;
use crate::raft::membership::configuration::{Address, MEMBERS_MAX};
use crate::raft::{Incarnation, Witnessed};

/// A member's first message on a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handshake {
    /// The part that every release reads.
    pub hello: MemberHello,
    /// All further facts.
    #[serde(with = "always_some")]
    pub extension: HandshakeExtension,
}

/// Encodes a value as an `Option` that has it, which is how a note carries the extension.
mod always_some {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<T: Serialize, S: Serializer>(
        value: &T,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_some(value)
    }

    pub(super) fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
        input: D,
    ) -> Result<T, D::Error> {
        Option::deserialize(input)?.ok_or_else(|| D::Error::missing_field("extension"))
    }
}

/// The facts that members add to their hello.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandshakeExtension {
    /// The sender's process.
    pub process: NodeProcess,
    /// The cluster id and where the sender's log stores it, once the sender knows that the id is committed. The id is
    /// drawn at random at each bootstrap and restore.
    pub cluster_id: Option<(ClusterUuid, ClusterIdLocation)>,
    /// The id of the cluster from which the sender's cluster was restored, if any.
    pub parent_id: Option<ClusterUuid>,
    /// Whether the sender's log may hold a command from a client. Only release 0.8.0 reads this.
    pub has_writes: bool,
    /// Whether the sender's log is empty although it has heard of a cluster. Only release 0.8.0 reads this.
    pub awaits_leader: bool,
    /// The log position of the sender's newest committed configuration. `None` unless that configuration has more than
    /// one voter.
    pub multi_voter_configuration: Option<Position>,
    /// What the sender knows of the receiver.
    pub receiver: HandshakeReceiverInfo,
    /// The bytes of memory that the sender may use, if it knows of a limit.
    pub memory: Option<u64>,
}

/// Identifies one run of a node, from its start to its stop.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeProcess {
    /// A number drawn at random at each start. It tells apart two nodes that run on a data directory and on its copy,
    /// which have the same disk id and boot counter.
    pub id: u64,
    /// The address that the node advertises.
    pub address: Address,
}

/// Where a log stores the cluster id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterIdLocation {
    /// In an ordinary log entry. This is the place at cluster version 1, whose configuration has no id.
    Entry,
    /// In the configuration, from cluster version 2 on.
    Configuration,
    /// In a configuration whose leader drew a new id, unaware of the id in an entry from cluster version 1. A leader of
    /// release 0.2.0 does that.
    Replacement,
}

/// What the sender of a handshake knows about the receiver's node id. The receiver compares this with its own state,
/// and so learns whether it has been replaced or duplicated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandshakeReceiverInfo {
    /// Whether the sender's command line lists the receiver among the peers. Only release 0.8.0 reads this.
    pub is_in_command_line: bool,
    /// The id of the receiver's data directory in the sender's newest configuration, if that names the receiver.
    pub disk: Option<DiskId>,
    /// The receiver's address in the sender's newest configuration.
    pub address: Option<Address>,
    /// A process that is already connected to the sender under the receiver's node id, but from another socket address,
    /// and the id of its data directory.
    pub connected: Option<(NodeProcess, DiskId)>,
}

/// A message between connected members that is not part of Raft.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerNote {
    /// The sender's current handshake, sent again because its content, such as the cluster id, may have changed.
    Handshake(Box<Handshake>),
    /// Asks whether the receiver's log has the *mark*, an entry that the sender knows to be committed. A leader that
    /// lacks the mark has lost committed entries, and the sender does not follow it.
    CompareMark(CommittedEntryFingerprint),
    /// The response to [`PeerNote::CompareMark`].
    MarkCompared {
        /// The entry in question.
        mark: CommittedEntryFingerprint,
        /// Whether the sender's log lacks the entry. This is `false` if a snapshot has replaced that part of the log.
        is_absent: bool,
        /// The term in which the sender leads, if it does.
        leader_term: Option<Term>,
    },
    /// The state of the sender's tables and disk.
    Tables(MemberTableReport),
    /// What the sender cannot do. Sent at each change.
    Health(MemberHealth),
    /// What the sender, a leader, knows of each member's data directory. Needs protocol 7.
    Witnessed(
        #[serde(deserialize_with = "codec::deserialize_at_most::<{ 2 * MEMBERS_MAX }, _, _>")]
        Vec<(Incarnation, Witnessed)>,
    ),
    /// A question for the time by which keys expire, or its answer. Needs protocol 7.
    Time(TimeNote),
}

/// How members compare their times, so that TTLs run on through an outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TimeNote {
    /// Asks for the receiver's time.
    Question {
        /// The sender's uptime, which the answer repeats.
        asked_at_ms: u64,
    },
    /// The answer to a question.
    Answer {
        /// As in the question.
        asked_at_ms: u64,
        /// The present log time, by the sender's clocks.
        time: LogTime,
        /// The term in which the sender has last set that time.
        term: Term,
        /// Whether the sender leads in that term, and is sure of the time.
        is_leading: bool,
    },
}

impl Handshake {
    /// Encodes the hello, followed by the extension.
    pub fn encode(&self) -> Result<Bytes, WireError> {
        super::encode("handshake", &(&self.hello, &self.extension), MEMBER_HELLO_BYTES_MAX)
    }

    /// Decodes a handshake.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        let (hello, extension) = codec::decode(bytes, MEMBER_HELLO_BYTES_MAX)
            .map_err(|_| WireError::Malformed { what: "hello", length: bytes.len() })?;
        Ok(Self { hello, extension })
    }

    /// Returns the sender's cluster id, or `None` if it has no id.
    pub fn cluster_id(&self) -> Option<ClusterUuid> {
        self.extension.cluster_id.map(|(id, _)| id)
    }
}

impl PeerNote {
    /// Encodes the note.
    pub fn encode(&self) -> Result<Bytes, WireError> {
        super::encode("note", self, MEMBER_HELLO_BYTES_MAX)
    }

    /// Decodes a note.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        codec::decode(bytes, MEMBER_HELLO_BYTES_MAX)
            .map_err(|_| WireError::Malformed { what: "note", length: bytes.len() })
    }
}
