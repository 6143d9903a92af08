//! The start of a client's connection.
//!
//! 1. The client sends a [`ClientHello`], with its [protocol and release](super::protocol).
//! 2. The node answers with a [`ServerWelcome`], or closes the connection with a text that says why it refuses.
//! 3. If the node's cluster id or its leaderships change later, it sends a *notice*: a new welcome among its responses.
//!
//! The welcome has the *restore epoch*, which counts how often the cluster was restored from a backup, and the *cluster
//! id*, which is drawn at random at each bootstrap and restore. With the node's [`ServerHistory`], they let a client notice
//! that it has reached a different cluster than before.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftmap_storage::types::{Index, NodeId};
use serde::{Deserializer, Serializer};

use super::cluster::ClusterUuid;
use super::protocol::{decode_hello, encode_hello};
use super::{WireError, tagged};
use crate::codec::fields::{Fields, Tagged, tagged_fields};
use crate::codec::{CodecError, deserialize_at_most};
use crate::raft::Leadership;

/// The maximum size in bytes of a client's hello, and of a node's welcome.
const CLIENT_HELLO_BYTES_MAX: usize = 16 * 1024;
/// The first bytes of a notice. No response starts with them, because a response's id is followed by 0 for `Ok` or 1
/// for `Err`.
const CLUSTER_ID_NOTICE_PREFIX: [u8; 2] = [0, 2];

/// The most leaderships that a node reports.
pub const REPORTED_LEADERSHIPS_MAX: usize = 128;

/// A client's first message on a connection. So far it has no field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientHello {}

impl Tagged for ClientHello {
    fn to_fields(&self) -> Result<Fields, CodecError> {
        Ok(Fields::default())
    }

    fn from_fields(_: &Fields) -> Result<Self, CodecError> {
        Ok(Self {})
    }
}

/// A node's response to a [`ClientHello`].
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
    /// Where the node's data comes from.
    pub history: ServerHistory,
}

tagged_fields!(ServerWelcome {
    1 => node: NodeId,
    2 => era: u32 = 0,
    3 => cluster: Option<ClusterUuid> = None,
    #[serde(with = "tagged")]
    4 => timing: ServerTiming,
    #[serde(with = "tagged")]
    5 => history: ServerHistory,
});

/// What a node tells a client of where its data comes from. The default tells nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerHistory {
    /// The id of the cluster from which the node's cluster was restored, if any.
    pub restored_from: Option<ClusterUuid>,
    /// The latest leaderships that have written the node's committed entries, oldest first. The node sends a notice of a
    /// new leadership before any response that reflects one of its entries.
    pub leaderships: Arc<[Leadership]>,
}

tagged_fields!(ServerHistory {
    1 => restored_from: Option<ClusterUuid> = None,
    #[serde(serialize_with = "serialize_leaderships", deserialize_with = "deserialize_leaderships")]
    2 => leaderships: Arc<[Leadership]>,
});

impl ServerHistory {
    /// Returns the leadership that wrote the committed entry at `index`, or `None` if it is forgotten or has no id.
    #[inline]
    pub fn leadership_at(&self, index: Index) -> Option<Leadership> {
        let found = self.leaderships.iter().rfind(|leadership| leadership.first <= index);
        found.copied().filter(|leadership| *leadership != Leadership::UNNAMED)
    }
}

fn serialize_leaderships<S: Serializer>(list: &[Leadership], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(list)
}

fn deserialize_leaderships<'de, D: Deserializer<'de>>(input: D) -> Result<Arc<[Leadership]>, D::Error> {
    deserialize_at_most::<REPORTED_LEADERSHIPS_MAX, Leadership, _>(input).map(Arc::from)
}

/// What a node tells a client of its Raft timing, so that the client knows how soon a dead leader can have a successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerTiming {
    /// The heartbeat interval, in milliseconds.
    pub heartbeat_ms: u32,
    /// The shortest election timeout, in milliseconds.
    pub election_min_ms: u32,
}

tagged_fields!(ServerTiming {
    1 => heartbeat_ms: u32,
    2 => election_min_ms: u32,
});

impl ServerTiming {
    /// Creates the timing, rounding both durations down to milliseconds.
    pub fn new(heartbeat: Duration, election_min: Duration) -> Self {
        let ms = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        Self { heartbeat_ms: ms(heartbeat), election_min_ms: ms(election_min) }
    }
}

impl ClientHello {
    /// The hello that this build sends.
    pub const CURRENT: Self = Self {};

    /// Encodes the hello.
    pub fn encode(&self) -> Result<Bytes, WireError> {
        encode_hello("hello", self, CLIENT_HELLO_BYTES_MAX)
    }

    /// Decodes a client's hello.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        decode_hello("hello", bytes, CLIENT_HELLO_BYTES_MAX)
    }
}

impl ServerWelcome {
    /// Encodes the welcome.
    pub fn encode(&self) -> Result<Bytes, WireError> {
        encode_hello("welcome", self, CLIENT_HELLO_BYTES_MAX)
    }

    /// Decodes a welcome.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        decode_hello("welcome", bytes, CLIENT_HELLO_BYTES_MAX)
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
