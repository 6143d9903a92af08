//! The start of a client's connection.
//!
//! 1. The client sends a [`ClientHello`] with the range of client protocol versions that it supports.
//! 2. The node answers with a [`ServerWelcome`], in the newest version that both sides support.
//! 3. If the node's cluster id changes later, it sends a *notice*: a new welcome among its responses.
//!
//! Each version appends to the welcome of the version before it:
//!
//! | version | since release | the welcome gains |
//! |---|---|---|
//! | 1 | 0.1.0 | the [`ServerHello`]: the version and the node id |
//! | 2 | 0.2.0 | the *restore epoch*, which counts how often the cluster was restored from a backup |
//! | 3 | 0.3.0 | the *cluster id*, which is drawn at random at each bootstrap and restore |
//! | 4 | 0.4.0 | the [`ServerTiming`] |
//! | 5 | 0.5.0 | nothing |
//!
//! The epoch and the id let a client notice that it has reached a different cluster than before.

use std::time::Duration;

use bytes::Bytes;
use raftmap_storage::types::NodeId;
use serde::{Deserialize, Serialize};

use super::WireError;
use super::client::Refusal;
use super::cluster::ClusterUuid;
use super::quota::QuotaSource;
use crate::codec;

/// The maximum size in bytes of a client's hello, and of a node's welcome.
const CLIENT_HELLO_BYTES_MAX: usize = 16 * 1024;
/// The first version of the client protocol.
const FIRST_CLIENT_PROTOCOL: u32 = 1;
/// The version that adds the restore epoch to the welcome. Its requests and responses are those of
/// [`FIRST_CLIENT_PROTOCOL`].
const PROTOCOL_WITH_RESTORE_EPOCH: u32 = 2;
/// The version that adds the cluster id to the welcome, and notices. It also adds write batches, and packs of several
/// messages in one frame.
const PROTOCOL_WITH_CLUSTER_ID: u32 = 3;
/// The version that adds the node's timing to the welcome. A write batch may hold transactions, and a refusal at the
/// quota says what determines the quota.
const PROTOCOL_WITH_BATCHED_TRANSACTIONS: u32 = 4;
/// The version that adds more specific refusals, such as for a lack of disk space for a merge or of file descriptors.
/// Transactions may have more than 1,024 conditions and steps, and a conditional read may ask for a page backwards or
/// for keys only.
const PROTOCOL_WITH_NAMED_BOUNDS: u32 = 5;
/// The version that adds two refusals: one with the members that lack disk space, and one with the reason for a missing
/// leader. Only a client states it, because a node's welcome and all requests are those of version 5.
const PROTOCOL_WITH_SHORT_MEMBERS: u32 = 6;
/// The first bytes of a notice. No response starts with them, because a response's id is followed by 0 for `Ok` or 1
/// for `Err`.
const CLUSTER_ID_NOTICE_PREFIX: [u8; 2] = [0, 2];

/// A client's first message on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientHello {
    /// The oldest protocol version that the client supports.
    pub protocol_min: u32,
    /// The newest protocol version that the client supports.
    pub protocol_max: u32,
}

/// The first part of a node's response to a [`ClientHello`], and all of it in protocol version 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerHello {
    /// The protocol version of this connection.
    pub protocol: u32,
    /// The id of the responding node.
    pub node: NodeId,
}

/// A node's complete response to a [`ClientHello`], in any protocol version. The fields that the connection's version
/// lacks have neutral values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerWelcome {
    /// The id of the responding node.
    pub node: NodeId,
    /// The restore epoch of the node's log. This is also 0 if the node has no log yet, or does not report the epoch.
    #[doc(alias("epoch"))]
    pub era: u32,
    /// The node's cluster id.
    pub cluster: ReportedClusterId,
    /// The node's timing. `None` if the node or the client is of release 0.3.0 or earlier.
    pub timing: Option<ServerTiming>,
    /// Whether both sides support client protocol 5, the version of release 0.5.0.
    pub is_since_0_5: bool,
}

/// What a node tells a client of its Raft timing, so that the client knows how soon a dead leader can have a successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerTiming {
    /// The heartbeat interval, in milliseconds.
    pub heartbeat_ms: u32,
    /// The shortest election timeout, in milliseconds.
    pub election_min_ms: u32,
}

impl ServerTiming {
    /// Creates the timing, rounding both durations down to milliseconds.
    pub fn new(heartbeat: Duration, election_min: Duration) -> Self {
        let ms = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        Self { heartbeat_ms: ms(heartbeat), election_min_ms: ms(election_min) }
    }
}

/// What a node tells a client about its cluster id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReportedClusterId {
    /// The connection never reports an id, because the node or the client is of release 0.2.0 or earlier.
    #[default]
    NotReported,
    /// The node has no id yet. Once it has one, it sends a notice before its next response.
    NoId,
    /// The committed id.
    Id(ClusterUuid),
}

impl ReportedClusterId {
    /// Returns the id, if the node has reported one.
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
        Self { protocol_min: FIRST_CLIENT_PROTOCOL, protocol_max: PROTOCOL_WITH_SHORT_MEMBERS };

    /// Returns whether the client understands cluster ids and notices.
    pub fn supports_cluster_id(&self) -> bool {
        self.protocol_max >= PROTOCOL_WITH_CLUSTER_ID
    }

    /// Replaces a refusal that this client is too old to decode by the closest refusal that it knows.
    pub fn downgrade_refusal(&self, refusal: &mut Refusal) {
        if let Refusal::ShortOfSpace { members: [first, ..], space, needed, is_full } = *refusal
            && self.protocol_max < PROTOCOL_WITH_SHORT_MEMBERS
        {
            let set_by = QuotaSource::merge(Some(first), space, needed);
            let at_quota = Refusal::AtQuota { used: needed, quota: space, set_by };
            *refusal = if is_full { Refusal::NoSpace } else { at_quota };
        }

        if matches!(refusal, Refusal::Leaderless { .. }) && self.protocol_max < PROTOCOL_WITH_SHORT_MEMBERS {
            *refusal = Refusal::NotLeader { leader: None };
        }

        // Two refusals are new in version 5.
        let is_before_version_5 = self.protocol_max < PROTOCOL_WITH_NAMED_BOUNDS;
        if is_before_version_5 {
            match *refusal {
                Refusal::NoDescriptors => *refusal = Refusal::Busy,
                Refusal::NotServing { leader, .. } => *refusal = Refusal::NotLeader { leader },
                _ => {}
            }
        }

        // `AtQuota` is new in version 4, and version 3 has the simpler `QuotaExceeded`. A limit that comes from the
        // disk space for a merge is new in version 5.
        let Refusal::AtQuota { used, quota, set_by } = *refusal else { return };
        let is_before_version_3 = self.protocol_max < PROTOCOL_WITH_CLUSTER_ID;
        let is_source_too_new = is_before_version_5 && matches!(set_by, QuotaSource::Merge { .. });
        if is_before_version_3 || is_source_too_new {
            // Among the refusals that the client knows, only `NoSpace` is final and yet leaves a write in doubt if an
            // earlier attempt may have succeeded.
            *refusal = Refusal::NoSpace;
        } else if self.protocol_max < PROTOCOL_WITH_BATCHED_TRANSACTIONS {
            *refusal = Refusal::QuotaExceeded { used, quota };
        }
    }

    /// Encodes the hello.
    pub fn encode(&self) -> Result<Bytes, WireError> {
        super::encode("client hello", self, CLIENT_HELLO_BYTES_MAX)
    }

    /// Decodes a client's hello.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        codec::decode(bytes, CLIENT_HELLO_BYTES_MAX)
            .map_err(|_| WireError::Malformed { what: "client hello", length: bytes.len() })
    }

    /// Checks that the client's range includes the first protocol version, on which all later versions build.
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
    /// Encodes the hello.
    pub fn encode(&self) -> Result<Bytes, WireError> {
        super::encode("server hello", self, CLIENT_HELLO_BYTES_MAX)
    }

    /// Decodes a node's hello of protocol version 1.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        codec::decode(bytes, CLIENT_HELLO_BYTES_MAX)
            .map_err(|_| WireError::Malformed { what: "server hello", length: bytes.len() })
    }
}

impl ServerWelcome {
    /// Encodes the welcome for a client that sent `hello`, in the newest version that both the client and this
    /// welcome's fields allow.
    pub fn encode(&self, hello: &ClientHello) -> Result<Bytes, WireError> {
        let node = self.node;

        // Version 1 has only the server's hello.
        if hello.protocol_max < PROTOCOL_WITH_RESTORE_EPOCH {
            return ServerHello { protocol: FIRST_CLIENT_PROTOCOL, node }.encode();
        }

        // Version 2 adds the restore epoch.
        if !hello.supports_cluster_id() || self.cluster == ReportedClusterId::NotReported {
            let head = ServerHello { protocol: PROTOCOL_WITH_RESTORE_EPOCH, node };
            return encode_welcome(&(head, self.era));
        }

        // Versions 4 and 5 add the cluster id and the timing.
        if let Some(timing) = self.timing
            && hello.protocol_max >= PROTOCOL_WITH_BATCHED_TRANSACTIONS
        {
            let newest = if self.is_since_0_5 {
                PROTOCOL_WITH_NAMED_BOUNDS
            } else {
                PROTOCOL_WITH_BATCHED_TRANSACTIONS
            };
            let head = ServerHello { protocol: newest.min(hello.protocol_max), node };
            return encode_welcome(&(head, self.era, self.cluster.id(), timing));
        }

        // Version 3 has the cluster id, but no timing.
        let head = ServerHello { protocol: PROTOCOL_WITH_CLUSTER_ID, node };
        encode_welcome(&(head, self.era, self.cluster.id()))
    }

    /// Decodes a welcome of any version. The layouts are tried from the newest to the oldest.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        let extended = Self::decode_version_4_or_5(bytes)
            .or_else(|| Self::decode_version_3(bytes))
            .or_else(|| Self::decode_version_2(bytes));

        match extended {
            Some(welcome) => Ok(welcome),
            None => ServerHello::decode(bytes).map(Self::from_hello),
        }
    }

    /// Decodes a welcome of version 4 or 5, which have the same layout. Returns `None` for any other bytes.
    fn decode_version_4_or_5(bytes: &[u8]) -> Option<Self> {
        let (hello, era, id, timing): (ServerHello, u32, Option<ClusterUuid>, ServerTiming) =
            codec::decode(bytes, CLIENT_HELLO_BYTES_MAX).ok()?;

        let is_since_0_5 = match hello.protocol {
            PROTOCOL_WITH_BATCHED_TRANSACTIONS => false,
            PROTOCOL_WITH_NAMED_BOUNDS => true,
            _ => return None,
        };
        Some(Self { node: hello.node, era, cluster: id.into(), timing: Some(timing), is_since_0_5 })
    }

    /// Decodes a welcome of version 3. Returns `None` for any other bytes.
    fn decode_version_3(bytes: &[u8]) -> Option<Self> {
        let (hello, era, id): (ServerHello, u32, Option<ClusterUuid>) =
            codec::decode(bytes, CLIENT_HELLO_BYTES_MAX).ok()?;
        if hello.protocol != PROTOCOL_WITH_CLUSTER_ID {
            return None;
        }
        Some(Self { era, cluster: id.into(), ..Self::from_hello(hello) })
    }

    /// Decodes a welcome of version 2. Returns `None` for any other bytes.
    fn decode_version_2(bytes: &[u8]) -> Option<Self> {
        let (hello, era): (ServerHello, u32) = codec::decode(bytes, CLIENT_HELLO_BYTES_MAX).ok()?;
        if hello.protocol != PROTOCOL_WITH_RESTORE_EPOCH {
            return None;
        }
        Some(Self { era, ..Self::from_hello(hello) })
    }

    /// Returns the welcome of version 1, which has only the node id in `hello`.
    fn from_hello(hello: ServerHello) -> Self {
        Self {
            node: hello.node,
            era: 0,
            cluster: ReportedClusterId::NotReported,
            timing: None,
            is_since_0_5: false,
        }
    }

    /// Encodes the welcome as a notice for a client that sent `hello`: a frame among the responses, which replaces the
    /// connection's welcome.
    pub fn encode_notice(&self, hello: &ClientHello) -> Result<Bytes, WireError> {
        let welcome = self.encode(hello)?;
        Ok([&CLUSTER_ID_NOTICE_PREFIX[..], &welcome[..]].concat().into())
    }

    /// Decodes a notice, or returns `None` if the frame is not a notice.
    pub fn decode_notice(bytes: &[u8]) -> Option<Self> {
        Self::decode(bytes.strip_prefix(&CLUSTER_ID_NOTICE_PREFIX)?).ok()
    }
}

/// Encodes a tuple of a [`ServerHello`] and the fields that its version appends.
fn encode_welcome<T: Serialize>(fields: &T) -> Result<Bytes, WireError> {
    super::encode("server hello", fields, CLIENT_HELLO_BYTES_MAX)
}
