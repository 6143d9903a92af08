//! The start of a client's connection: its hello, and the node's welcome, which a later notice may replace.

use std::time::Duration;

use bytes::Bytes;
use raftmap_storage::types::NodeId;
use serde::{Deserialize, Serialize};

use super::WireError;
use super::client::Refusal;
use super::cluster::ClusterUuid;
use super::quota::QuotaSource;
use crate::codec;

/// Maximum size of either hello in bytes.
const CLIENT_HELLO_BYTES_MAX: usize = 16 * 1024;
/// The first version of the client protocol.
const FIRST_CLIENT_PROTOCOL: u32 = 1;
/// The version in which clients are told a node's restore epoch. Its requests and responses are those of [`FIRST_CLIENT_PROTOCOL`].
const PROTOCOL_WITH_RESTORE_EPOCH: u32 = 2;
/// The version in which clients are also told a node's cluster id: in the welcome, and in a notice when it changes. It also has packs
/// and write batches.
const PROTOCOL_WITH_CLUSTER_ID: u32 = 3;
/// The version of release 0.4.0, in which a write batch may hold transactions, and a refusal at the quota says what sets it. Its
/// welcome also has the node's timing.
const PROTOCOL_WITH_BATCHED_TRANSACTIONS: u32 = 4;
/// The version of release 0.5.0: transactions may be wide, a conditional read may ask for a page backwards or of keys, and a refusal
/// may name the room for a merge, or the limit on open files. Its welcome has the fields of version 4.
const PROTOCOL_WITH_NAMED_BOUNDS: u32 = 5;
/// The first bytes of a notice. No response starts with them: a response's id is followed by 0 or 1.
const CLUSTER_ID_NOTICE_PREFIX: [u8; 2] = [0, 2];

/// A client's first message on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientHello {
    /// The oldest protocol version that the client supports.
    pub protocol_min: u32,
    /// The newest protocol version that the client supports.
    pub protocol_max: u32,
}

/// A node's response to a [`ClientHello`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerHello {
    /// The protocol version of this connection.
    pub protocol: u32,
    /// The node.
    pub node: NodeId,
}

/// A node's response in any protocol version: a [`ServerHello`], from version 2 on the restore epoch, from 3 on the cluster
/// id, and from 4 on the timing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerWelcome {
    /// The node.
    pub node: NodeId,
    /// The restore epoch of its log. Also 0 if it has no log yet, or does not report the epoch.
    #[doc(alias("epoch"))]
    pub era: u32,
    /// Its cluster id.
    pub cluster: ReportedClusterId,
    /// Its timing. `None` if the node or the client is of version 0.3.0 or earlier.
    pub timing: Option<ServerTiming>,
    /// Both sides speak client protocol 5.
    pub is_since_0_5: bool,
}

/// What a node tells a client of its Raft timing, so that the client knows how soon a dead leader can have a successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerTiming {
    /// The heartbeat interval.
    pub heartbeat_ms: u32,
    /// The shortest election timeout.
    pub election_min_ms: u32,
}

impl ServerTiming {
    /// Rounds both down to milliseconds.
    pub fn new(heartbeat: Duration, election_min: Duration) -> Self {
        let ms = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        Self { heartbeat_ms: ms(heartbeat), election_min_ms: ms(election_min) }
    }
}

/// What a node tells a client about its cluster id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReportedClusterId {
    /// Nothing, now or later: the node or the client is of version 0.2.0 or earlier.
    #[default]
    NotReported,
    /// The node has no id yet. Once it has one, it sends a notice before its next response.
    NoId,
    /// The committed id.
    Id(ClusterUuid),
}

impl ReportedClusterId {
    /// The id, if the node told one.
    pub fn id(self) -> Option<ClusterUuid> {
        match self {
            Self::Id(id) => Some(id),
            Self::NotReported | Self::NoId => None,
        }
    }
}

impl From<Option<ClusterUuid>> for ReportedClusterId {
    fn from(id: Option<ClusterUuid>) -> Self {
        id.map_or(Self::NoId, Self::Id)
    }
}

impl ClientHello {
    /// The hello that this build sends.
    pub const CURRENT: Self =
        Self { protocol_min: FIRST_CLIENT_PROTOCOL, protocol_max: PROTOCOL_WITH_NAMED_BOUNDS };

    /// Whether the client understands cluster ids and notices.
    pub fn supports_cluster_id(&self) -> bool {
        self.protocol_max >= PROTOCOL_WITH_CLUSTER_ID
    }

    /// Replaces a refusal that the client cannot read by one that it can.
    pub fn downgrade_refusal(&self, refusal: &mut Refusal) {
        match *refusal {
            _ if self.protocol_max >= PROTOCOL_WITH_NAMED_BOUNDS => {}
            Refusal::NoDescriptors => *refusal = Refusal::Busy,
            Refusal::NotServing { leader, .. } => *refusal = Refusal::NotLeader { leader },
            _ => {}
        }
        let Refusal::AtQuota { used, quota, set_by } = *refusal else { return };
        let is_for_room = matches!(set_by, QuotaSource::Merge { .. });
        if !self.supports_cluster_id() || is_for_room && self.protocol_max < PROTOCOL_WITH_NAMED_BOUNDS {
            // Of the refusals that such a client knows, only this one is final and keeps a write in doubt if it was.
            *refusal = Refusal::NoSpace;
        } else if self.protocol_max < PROTOCOL_WITH_BATCHED_TRANSACTIONS {
            *refusal = Refusal::QuotaExceeded { used, quota };
        }
    }

    /// Encodes the message.
    pub fn encode(&self) -> Result<Bytes, WireError> {
        super::encode("client hello", self, CLIENT_HELLO_BYTES_MAX)
    }

    /// Decodes the message.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        codec::decode(bytes, CLIENT_HELLO_BYTES_MAX)
            .map_err(|_| WireError::Malformed { what: "client hello", length: bytes.len() })
    }

    /// Checks that this node supports one of the client's protocol versions.
    pub fn check_protocol(&self) -> Result<(), String> {
        if (self.protocol_min..=self.protocol_max).contains(&FIRST_CLIENT_PROTOCOL) {
            return Ok(());
        }
        Err(format!(
            "the node supports protocol {FIRST_CLIENT_PROTOCOL}, and the client supports {} to {}: upgrade the older one",
            self.protocol_min, self.protocol_max
        ))
    }
}

impl ServerHello {
    /// Encodes the message.
    pub fn encode(&self) -> Result<Bytes, WireError> {
        super::encode("server hello", self, CLIENT_HELLO_BYTES_MAX)
    }

    /// Decodes the message.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        codec::decode(bytes, CLIENT_HELLO_BYTES_MAX)
            .map_err(|_| WireError::Malformed { what: "server hello", length: bytes.len() })
    }
}

impl ServerWelcome {
    /// Encodes the welcome for a client that sent `hello`.
    pub fn encode(&self, hello: &ClientHello) -> Result<Bytes, WireError> {
        let server_hello = |protocol| ServerHello { protocol, node: self.node };
        if hello.protocol_max < PROTOCOL_WITH_RESTORE_EPOCH {
            return server_hello(FIRST_CLIENT_PROTOCOL).encode();
        }
        if !hello.supports_cluster_id() || self.cluster == ReportedClusterId::NotReported {
            return super::encode(
                "server hello",
                &(server_hello(PROTOCOL_WITH_RESTORE_EPOCH), self.era),
                CLIENT_HELLO_BYTES_MAX,
            );
        }
        if let Some(timing) = self.timing
            && hello.protocol_max >= PROTOCOL_WITH_BATCHED_TRANSACTIONS
        {
            let newest = if self.is_since_0_5 {
                PROTOCOL_WITH_NAMED_BOUNDS
            } else {
                PROTOCOL_WITH_BATCHED_TRANSACTIONS
            };
            let welcome = (server_hello(newest.min(hello.protocol_max)), self.era, self.cluster.id(), timing);
            return super::encode("server hello", &welcome, CLIENT_HELLO_BYTES_MAX);
        }
        super::encode(
            "server hello",
            &(server_hello(PROTOCOL_WITH_CLUSTER_ID), self.era, self.cluster.id()),
            CLIENT_HELLO_BYTES_MAX,
        )
    }

    /// Decodes the message.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        if let Ok((
            ServerHello {
                protocol: protocol @ PROTOCOL_WITH_BATCHED_TRANSACTIONS..=PROTOCOL_WITH_NAMED_BOUNDS,
                node,
            },
            era,
            id,
            timing,
        )) = codec::decode::<(_, _, Option<ClusterUuid>, _)>(bytes, CLIENT_HELLO_BYTES_MAX)
        {
            return Ok(Self {
                node,
                era,
                cluster: id.into(),
                timing: Some(timing),
                is_since_0_5: protocol == PROTOCOL_WITH_NAMED_BOUNDS,
            });
        }
        if let Ok((ServerHello { protocol: PROTOCOL_WITH_CLUSTER_ID, node }, era, id)) =
            codec::decode::<(_, _, Option<ClusterUuid>)>(bytes, CLIENT_HELLO_BYTES_MAX)
        {
            return Ok(Self { node, era, cluster: id.into(), timing: None, is_since_0_5: false });
        }
        let cluster = ReportedClusterId::NotReported;
        let timing = None;
        match codec::decode(bytes, CLIENT_HELLO_BYTES_MAX) {
            Ok((ServerHello { protocol: PROTOCOL_WITH_RESTORE_EPOCH, node }, era)) => {
                Ok(Self { node, era, cluster, timing, is_since_0_5: false })
            }
            _ => ServerHello::decode(bytes).map(|hello| Self {
                node: hello.node,
                era: 0,
                cluster,
                timing,
                is_since_0_5: false,
            }),
        }
    }

    /// Encodes the welcome as a notice for a client that sent `hello`: a frame among the responses, which replaces the
    /// connection's welcome.
    pub fn encode_notice(&self, hello: &ClientHello) -> Result<Bytes, WireError> {
        Ok([&CLUSTER_ID_NOTICE_PREFIX[..], &self.encode(hello)?].concat().into())
    }

    /// Decodes a notice. `None`: the frame is not a notice.
    pub fn decode_notice(bytes: &[u8]) -> Option<Self> {
        Self::decode(bytes.strip_prefix(&CLUSTER_ID_NOTICE_PREFIX)?).ok()
    }
}
