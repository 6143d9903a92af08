//! The start of a client's connection.
//!
//! 1. The client sends a [`ClientHello`] with the range of client protocol versions that it supports.
//! 2. The node answers with a [`ServerWelcome`], or closes the connection with a text that says why it refuses.
//! 3. If the node's cluster id or its leaderships change later, it sends a *notice*: a new welcome among its responses.
//!
//! The welcome has the *restore epoch*, which counts how often the cluster was restored from a backup, and the *cluster
//! id*, which is drawn at random at each bootstrap and restore. They let a client notice that it has reached a different
//! cluster than before. A client of protocol 7 also gets the node's [`ServerHistory`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftmap_storage::types::{Index, NodeId};
use serde::{Deserialize, Serialize};

use super::WireError;
use super::cluster::ClusterUuid;
use crate::codec;
use crate::raft::Leadership;

/// The maximum size in bytes of a client's hello, and of a node's welcome.
const CLIENT_HELLO_BYTES_MAX: usize = 16 * 1024;
/// The version of the client protocol that this build speaks.
const CLIENT_PROTOCOL: u32 = 7;
/// The oldest version that a client may speak. Version 7 differs from it only in the welcome's [`ServerHistory`].
const OLDEST_CLIENT_PROTOCOL: u32 = 6;
/// The first release that speaks [`OLDEST_CLIENT_PROTOCOL`].
const FIRST_RELEASE_OF_PROTOCOL: &str = "0.8.0";
/// The start of the range in this build's hello. Nodes of release 0.8.0 refuse a range without 1.
const STATED_PROTOCOL_MIN: u32 = 1;
/// The version that a node states in a welcome without a history. Clients of release 0.8.0 cannot decode a welcome that says 6.
///
/// Version 6 differs from 5 only in two more refusals, so a client also works with a node that speaks only 5.
const WELCOME_PROTOCOL: u32 = 5;
/// The first bytes of a notice. No response starts with them, because a response's id is followed by 0 for `Ok` or 1
/// for `Err`.
const CLUSTER_ID_NOTICE_PREFIX: [u8; 2] = [0, 2];

/// The most leaderships that a node reports.
pub const REPORTED_LEADERSHIPS_MAX: usize = 128;

/// A client's first message on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientHello {
    /// The oldest protocol version that the client supports.
    pub protocol_min: u32,
    /// The newest protocol version that the client supports.
    pub protocol_max: u32,
}

/// The first part of a node's response to a [`ClientHello`], which is the same in every protocol version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ServerHello {
    /// The protocol version of this connection.
    protocol: u32,
    /// The id of the responding node.
    node: NodeId,
}

/// A node's complete response to a [`ClientHello`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerWelcome {
    /// The id of the responding node.
    pub node: NodeId,
    /// The restore epoch of the node's log. This is also 0 if the node has no log yet.
    #[doc(alias("epoch"))]
    pub era: u32,
    /// The committed cluster id. `None` if the node has none yet: once it has, it sends a notice before its next response.
    pub cluster: Option<ClusterUuid>,
    /// The node's timing.
    pub timing: ServerTiming,
    /// Where the node's data comes from. `None` if the node or the client is of release 0.8.0.
    pub history: Option<ServerHistory>,
}

/// What a node tells a client of where its data comes from. The default tells nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerHistory {
    /// The id of the cluster from which the node's cluster was restored, if any.
    pub restored_from: Option<ClusterUuid>,
    /// The latest leaderships that have written the node's committed entries, oldest first. The node sends a notice of a
    /// new leadership before any response that reflects one of its entries.
    pub leaderships: Arc<[Leadership]>,
}

impl ServerHistory {
    /// Returns the leadership that wrote the committed entry at `index`, or `None` if it is forgotten or has no id.
    #[inline]
    pub fn leadership_at(&self, index: Index) -> Option<Leadership> {
        let found = self.leaderships.iter().rfind(|leadership| leadership.first <= index);
        found.copied().filter(|leadership| *leadership != Leadership::UNNAMED)
    }
}

/// The leaderships of a welcome, as they are decoded.
#[derive(Serialize, Deserialize)]
struct BoundedLeaderships(
    #[serde(deserialize_with = "codec::deserialize_at_most::<REPORTED_LEADERSHIPS_MAX, _, _>")]
    Vec<Leadership>,
);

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

impl ClientHello {
    /// The hello that this build sends.
    pub const CURRENT: Self = Self { protocol_min: STATED_PROTOCOL_MIN, protocol_max: CLIENT_PROTOCOL };

    /// Returns whether the client can decode a welcome with a [`ServerHistory`].
    pub fn takes_history(&self) -> bool {
        self.protocol_max >= CLIENT_PROTOCOL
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

    /// Checks that the client's range includes a version that this build speaks. The error is the text for the client,
    /// which clients of every version display.
    pub fn check_protocol(&self) -> Result<(), String> {
        let Self { protocol_min, protocol_max } = *self;
        let node = format!(
            "the node runs raftmap {} with client protocol {CLIENT_PROTOCOL}",
            env!("CARGO_PKG_VERSION")
        );

        if protocol_max < OLDEST_CLIENT_PROTOCOL {
            return Err(format!(
                "{node}, and the client supports at most protocol {protocol_max}: upgrade the client to raftmap \
                 {FIRST_RELEASE_OF_PROTOCOL} or later"
            ));
        }
        if protocol_min > CLIENT_PROTOCOL {
            return Err(format!(
                "{node}, and the client needs at least protocol {protocol_min}: upgrade the node"
            ));
        }
        Ok(())
    }
}

impl ServerWelcome {
    /// Encodes the welcome.
    pub fn encode(&self) -> Result<Bytes, WireError> {
        let head =
            |protocol| (ServerHello { protocol, node: self.node }, self.era, self.cluster, self.timing);
        match &self.history {
            None => super::encode("server hello", &head(WELCOME_PROTOCOL), CLIENT_HELLO_BYTES_MAX),
            Some(ServerHistory { restored_from, leaderships }) => {
                let fields = (head(CLIENT_PROTOCOL), restored_from, &leaderships[..]);
                super::encode("server hello", &fields, CLIENT_HELLO_BYTES_MAX)
            }
        }
    }

    /// Checks that the encoded welcome `bytes` is not that of a node that is too old for this client. The error is the
    /// text for the user.
    pub fn check_protocol(bytes: &[u8]) -> Result<(), String> {
        // Every welcome begins with its version, and a small number takes one byte.
        match bytes.first() {
            Some(&protocol) if u32::from(protocol) < WELCOME_PROTOCOL => Err(format!(
                "supports at most client protocol {protocol}, and this client runs raftmap {} with protocol \
                 {CLIENT_PROTOCOL}: upgrade the node to raftmap {FIRST_RELEASE_OF_PROTOCOL} or later",
                env!("CARGO_PKG_VERSION")
            )),
            Some(_) | None => Ok(()),
        }
    }

    /// Decodes a welcome.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        if let Ok((ServerHello { protocol: WELCOME_PROTOCOL, node }, era, cluster, timing)) =
            codec::decode(bytes, CLIENT_HELLO_BYTES_MAX)
        {
            return Ok(Self { node, era, cluster, timing, history: None });
        }

        match codec::decode(bytes, CLIENT_HELLO_BYTES_MAX) {
            Ok((
                ServerHello { protocol: CLIENT_PROTOCOL, node },
                era,
                cluster,
                timing,
                restored_from,
                list,
            )) => {
                let BoundedLeaderships(leaderships) = list;
                let history = Some(ServerHistory { restored_from, leaderships: leaderships.into() });
                Ok(Self { node, era, cluster, timing, history })
            }
            Ok(_) | Err(_) => Err(WireError::Malformed { what: "server hello", length: bytes.len() }),
        }
    }

    /// Encodes the welcome as a notice: a frame among the responses, which replaces the connection's welcome.
    pub fn encode_notice(&self) -> Result<Bytes, WireError> {
        let welcome = self.encode()?;
        Ok([&CLUSTER_ID_NOTICE_PREFIX[..], &welcome[..]].concat().into())
    }

    /// Decodes a notice, or returns `None` if the frame is not a notice.
    pub fn decode_notice(bytes: &[u8]) -> Option<Self> {
        Self::decode(bytes.strip_prefix(&CLUSTER_ID_NOTICE_PREFIX)?).ok()
    }
}
