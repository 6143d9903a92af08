//! What clients ask and what they are told. One request or response is one frame; many are under way at once,
//! told apart by `id`. A response never says more than the node knows: `Refusal::Lost` is the only one after
//! which the request may still take effect.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use raftmap_storage::types::{ClusterId, Index, Membership, NodeId, Position, Term};

use super::WireError;
use super::cluster::{ClusterInfo, ClusterUuid, Init};
use super::members::{Members, NodeInfo};
use super::quota::Quota;
use crate::codec::{self, named_numbers, octets, text};
pub use crate::kv::Aborted;
use crate::kv::{
    self, Outcome, Page, Prefixed, Reply, Scan, Select, Selected, SessionId, Transact, Transacted, Versioned,
    WatchRequest, WatchResponse, Write,
};
use crate::raft::membership::request::{AdminError, AdminRequest};

/// Most bytes of a request: the largest key and value any limits allow, and some words.
pub const REQUEST_MAX: usize = 2 << 20;
/// Most bytes of a response: a page of a scan with one largest pair.
pub const RESPONSE_MAX: usize = 4 << 20;

/// A part of an image ends with the record that fills it to this many bytes.
pub const PART_BYTES: usize = 1 << 20;

/// Most bytes of either hello.
const HELLO_MAX: usize = 16 * 1024;
/// The first protocol of clients.
const PROTOCOL: u32 = 1;
/// The protocol of clients that are told a node's era. Its requests and responses are those of [`PROTOCOL`].
const WITH_ERA: u32 = 2;
/// The protocol of clients that are also told a node's cluster id: in the welcome, and in a notice when it changes.
const WITH_CLUSTER_ID: u32 = 3;
/// The first bytes of a notice. No response begins so: after its id comes 0 or 1.
const NOTICE: [u8; 2] = [0, 2];

/// A client's first words on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientHello {
    /// The oldest protocol it understands.
    pub protocol_min: u32,
    /// The newest protocol it understands.
    pub protocol_max: u32,
}

/// A node's answer to them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerHello {
    /// The protocol that this connection speaks.
    pub protocol: u32,
    /// The node.
    pub node: NodeId,
}

/// A node's answer in any protocol: a [`ServerHello`], from protocol 2 on the era, and from 3 on the cluster id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Welcome {
    /// The node.
    pub node: NodeId,
    /// How often its log was restored; 0 also where it has none yet, or does not tell.
    #[doc(alias("epoch"))]
    pub era: u32,
    /// Its cluster id.
    pub cluster: NodeCluster,
}

/// What a node tells a client about its cluster id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NodeCluster {
    /// Nothing, now or later: the node or the client is of version 0.2.0 or earlier.
    #[default]
    Untold,
    /// The node has no id. A notice comes before the first response after it has got one.
    NoId,
    /// The committed id.
    Id(ClusterUuid),
}

impl NodeCluster {
    /// The id, if the node told one.
    pub fn id(self) -> Option<ClusterUuid> {
        match self {
            Self::Id(id) => Some(id),
            Self::Untold | Self::NoId => None,
        }
    }
}

impl From<Option<ClusterUuid>> for NodeCluster {
    fn from(id: Option<ClusterUuid>) -> Self {
        id.map_or(Self::NoId, Self::Id)
    }
}

impl ClientHello {
    /// What this version says.
    pub const OURS: Self = Self { protocol_min: PROTOCOL, protocol_max: WITH_CLUSTER_ID };

    /// Whether the client understands cluster ids and notices.
    pub fn takes_cluster_id(&self) -> bool {
        self.protocol_max >= WITH_CLUSTER_ID
    }

    /// Its bytes.
    pub fn encode(&self) -> Result<Bytes, WireError> {
        super::encode("client hello", self, HELLO_MAX)
    }

    /// Reads one back.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        codec::decode(bytes, HELLO_MAX)
            .map_err(|_| WireError::Malformed { what: "client hello", length: bytes.len() })
    }

    /// Whether this node speaks what the client understands.
    pub fn check(&self) -> Result<(), String> {
        if (self.protocol_min..=self.protocol_max).contains(&PROTOCOL) {
            return Ok(());
        }
        Err(format!(
            "the node speaks protocol {PROTOCOL}, the client {} to {}: upgrade the older one",
            self.protocol_min, self.protocol_max
        ))
    }
}

impl ServerHello {
    /// Its bytes.
    pub fn encode(&self) -> Result<Bytes, WireError> {
        super::encode("server hello", self, HELLO_MAX)
    }

    /// Reads one back.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        codec::decode(bytes, HELLO_MAX)
            .map_err(|_| WireError::Malformed { what: "server hello", length: bytes.len() })
    }
}

impl Welcome {
    /// Its bytes, for a client that has said `hello`.
    pub fn encode(&self, hello: &ClientHello) -> Result<Bytes, WireError> {
        let said = |protocol| ServerHello { protocol, node: self.node };
        if hello.protocol_max < WITH_ERA {
            return said(PROTOCOL).encode();
        }
        if !hello.takes_cluster_id() || self.cluster == NodeCluster::Untold {
            return super::encode("server hello", &(said(WITH_ERA), self.era), HELLO_MAX);
        }
        super::encode("server hello", &(said(WITH_CLUSTER_ID), self.era, self.cluster.id()), HELLO_MAX)
    }

    /// Reads one back.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        if let Ok((ServerHello { protocol: WITH_CLUSTER_ID, node }, era, id)) =
            codec::decode::<(_, _, Option<ClusterUuid>)>(bytes, HELLO_MAX)
        {
            return Ok(Self { node, era, cluster: id.into() });
        }
        let cluster = NodeCluster::Untold;
        match codec::decode(bytes, HELLO_MAX) {
            Ok((ServerHello { protocol: WITH_ERA, node }, era)) => Ok(Self { node, era, cluster }),
            _ => ServerHello::decode(bytes).map(|hello| Self { node: hello.node, era: 0, cluster }),
        }
    }

    /// Its bytes as a notice: a frame among the responses, which replaces the connection's welcome.
    pub fn encode_notice(&self) -> Result<Bytes, WireError> {
        Ok([&NOTICE[..], &self.encode(&ClientHello::OURS)?].concat().into())
    }

    /// Reads a notice back. `None`: the frame is no notice.
    pub fn decode_notice(bytes: &[u8]) -> Option<Self> {
        Self::decode(bytes.strip_prefix(&NOTICE)?).ok()
    }
}

/// A client asks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Chosen by the client; comes back with the response.
    pub id: u64,
    /// What it wants.
    pub body: Ask,
}

impl Request {
    /// Bytes of memory it holds, about.
    pub fn approximate_len(&self) -> usize {
        64 + match &self.body {
            Ask::Write(Write { command, .. }) => command.key().len() + command.value_len(),
            Ask::Read(query) | Ask::Stale(query) | Ask::ReadAt { query, .. } => query.memory(),
            Ask::Transact(Transact { transaction, .. }) => transaction.memory(),
            Ask::Open
            | Ask::Close { .. }
            | Ask::Status
            | Ask::Digest
            | Ask::Metrics
            | Ask::NodeInfo
            | Ask::ClusterInfo
            | Ask::Quota
            | Ask::Init(_)
            | Ask::Image { .. }
            | Ask::Part { .. }
            | Ask::Members
            | Ask::AdminRequest(_) => 0,
        }
    }
}

/// What a client wants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ask {
    /// A session to write in (thesis 6.3).
    Open,
    /// Its session is no longer needed.
    Close {
        /// The session.
        session: SessionId,
    },
    /// A write, executed once however often it is asked.
    Write(Write),
    /// A read of the newest state, confirmed by a majority (thesis 6.4).
    Read(Query),
    /// A read of the state that this node has applied.
    Stale(Query),
    /// How this node is.
    Status,
    /// BLAKE3 of this node's map and sessions at its applied index.
    Digest,
    /// What this node has counted. Nodes of 0.1.0 say that they cannot understand it, nor what follows.
    Metrics,
    /// The map held still, for a backup.
    Image {
        /// Everything up to here must be in it.
        at_least: Index,
    },
    /// A piece of its content, in order.
    Part {
        /// The image, as the node numbered it.
        image: u64,
        /// Bytes that came before.
        offset: u64,
    },
    /// Who the members are, as this node knows it.
    Members,
    /// Something shall be true of the members. Only the leader sees to it, and it may be asked again and again.
    AdminRequest(AdminRequest),
    /// A transaction, executed once however often it is asked.
    Transact(Transact),
    /// A read at any member that has applied so much. One that has not treats it as [`Ask::Read`].
    ReadAt {
        /// Everything up to here must be in the state that is read.
        at_least: Index,
        /// The question.
        query: Query,
    },
    /// What this node waits for, and whom it refuses.
    NodeInfo,
    /// Which cluster this node belongs to. Nodes of 0.2.0 say that they cannot understand it, nor what follows.
    ClusterInfo,
    /// Bootstrap a cluster on this node.
    Init(Init),
    /// The quota of the map, and its use.
    Quota,
}

impl Ask {
    /// Whether servers of version 0.2.0 and earlier cannot read it.
    pub fn is_since_0_3(&self) -> bool {
        if let Self::Read(query) | Self::Stale(query) | Self::ReadAt { query, .. } = self {
            return matches!(query, Query::Entry { .. });
        }
        matches!(
            self,
            Self::ClusterInfo | Self::Init(_) | Self::Quota | Self::AdminRequest(AdminRequest::Quota(_))
        )
    }
}

/// A question to the map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// The value of a key.
    Get {
        /// The key.
        #[serde(with = "octets")]
        key: Bytes,
    },
    /// Pairs in key order.
    Scan(Scan),
    /// How many pairs there are.
    Len,
    /// Several keys, or a page, of one state and under conditions.
    Select(Select),
    /// What has changed since an index.
    WatchRequest(Box<WatchRequest>),
    /// The changes of the next entry that has any, where they do not fit into one answer.
    Entry {
        /// Which keys, and since which index.
        watch: Box<WatchRequest>,
        /// How many of its changes the asker has already.
        skip: u32,
    },
}

impl Prefixed for Query {
    fn put_behind(&mut self, prefix: &[u8]) {
        match self {
            Self::Get { key } => key.put_behind(prefix),
            Self::Scan(scan) => scan.put_behind(prefix),
            Self::Len => {}
            Self::Select(select) => select.put_behind(prefix),
            Self::WatchRequest(watch) | Self::Entry { watch, .. } => watch.put_behind(prefix),
        }
    }
}

impl Query {
    /// Bytes of the longest key it names.
    pub fn longest_key(&self) -> usize {
        match self {
            Self::Get { key } => key.len(),
            Self::Scan(scan) => scan.longest_key(),
            Self::Len => 0,
            Self::Select(select) => select.longest_key(),
            Self::WatchRequest(watch) | Self::Entry { watch, .. } => watch.longest_key(),
        }
    }

    /// Bytes of memory that it holds, about.
    pub fn memory(&self) -> usize {
        match self {
            Self::Get { key } => key.len(),
            // Each has three keys at most.
            Self::Scan(_) | Self::WatchRequest(_) | Self::Entry { .. } | Self::Len => 3 * self.longest_key(),
            Self::Select(select) => select.memory(),
        }
    }
}

/// A node answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response {
    /// The request's id.
    pub id: u64,
    /// The answer, or why there is none.
    pub body: Result<Answer, Refusal>,
}

impl Response {
    /// Whether it answers a write in the client's session. Only the log that opened the session does so, and therefore
    /// nobody needs to look at the cluster id again for it.
    pub fn proves_session(&self) -> bool {
        matches!(self.body, Ok(Answer::Written { .. } | Answer::Transacted { .. }))
    }
}

/// The answer to an [`Ask`], in the same order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// A new session.
    Opened {
        /// Its id.
        session: SessionId,
    },
    /// The session is gone.
    Closed,
    /// The write has been executed, now or when it was asked before.
    Written {
        /// Where in the log.
        index: Index,
        /// What came of it.
        reply: Reply,
    },
    /// The value, if the key is there.
    Got {
        /// The state that was read: everything up to here is in it.
        index: Index,
        /// The value and its version.
        found: Option<Versioned>,
    },
    /// A page of pairs.
    Page {
        /// The state that was read.
        index: Index,
        /// The pairs.
        page: Page,
    },
    /// The number of pairs.
    Len {
        /// The state that was read.
        index: Index,
        /// Pairs in the map.
        pairs: u64,
    },
    /// How the node is.
    Status(Box<NodeStatus>),
    /// Equal on any two nodes that have applied the same entries.
    Digest {
        /// What had been applied.
        applied: Index,
        /// BLAKE3 of map and sessions.
        digest: [u8; 32],
    },
    /// What the node has counted.
    Metrics(Metrics),
    /// The map is held still.
    Image {
        /// Its number on this node.
        image: u64,
        /// The last entry whose effect it contains.
        position: Position,
        /// Whose map it is.
        cluster: ClusterId,
        /// The voters at that point of the log.
        membership: Membership,
        /// All that was agreed on about the members, as snapshots have it; empty at the first level.
        #[serde(with = "octets")]
        configuration: Bytes,
    },
    /// A piece of an image's content.
    Part {
        /// About [`PART_BYTES`].
        #[serde(with = "octets")]
        bytes: Bytes,
        /// Nothing follows.
        last: bool,
    },
    /// Who the members are.
    Members(Box<Members>),
    /// What was wished is true, and final.
    Granted,
    /// What came of a transaction, now or when it was asked before.
    Transacted {
        /// Where in the log.
        index: Index,
        /// Done, or why not.
        result: Result<Transacted, Aborted>,
    },
    /// What was read at once.
    Selected {
        /// The state that was read.
        index: Index,
        /// What was found.
        selected: Selected,
    },
    /// What has changed.
    WatchResponse(Box<WatchResponse>),
    /// What the node waits for, and whom it refuses.
    NodeInfo(Box<NodeInfo>),
    /// Which cluster the node belongs to.
    ClusterInfo(ClusterInfo),
    /// The quota of the map, and its use.
    Quota(Quota),
}

impl Answer {
    /// The state that it tells of: everything up to there is in it. `None` where it tells of none.
    pub fn index(&self) -> Option<Index> {
        match self {
            Self::Written { index, .. }
            | Self::Got { index, .. }
            | Self::Page { index, .. }
            | Self::Len { index, .. }
            | Self::Transacted { index, .. }
            | Self::Selected { index, .. } => Some(*index),
            Self::WatchResponse(followed) => Some(Index(followed.index)),
            Self::Digest { applied, .. } => Some(*applied),
            Self::Opened { .. }
            | Self::Closed
            | Self::Status(_)
            | Self::Metrics(_)
            | Self::Image { .. }
            | Self::Part { .. }
            | Self::Members(_)
            | Self::NodeInfo(_)
            | Self::ClusterInfo(_)
            | Self::Quota(_)
            | Self::Granted => None,
        }
    }
}

/// Why there is no answer. All but `Lost` mean that this attempt did nothing and never will.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// Ask the leader.
    NotLeader {
        /// Who that is, where known.
        leader: Option<(NodeId, SocketAddr)>,
    },
    /// At a limit; try again a little later.
    Busy,
    /// The leader's disk has no room for more log.
    NoSpace,
    /// The key or value is over its limit.
    TooLarge {
        /// In words, with both numbers.
        #[serde(with = "text")]
        what: String,
    },
    /// This client has no such session (any more): it expired, was closed, or is another client's, as where a
    /// cluster was begun anew. Nodes of 0.1.0 say `BadRequest` in the last case.
    SessionExpired,
    /// The session table is full.
    SessionTableFull,
    /// The request cannot be understood.
    BadRequest {
        /// In words.
        #[serde(with = "text")]
        what: String,
    },
    /// The request reached the log but this node cannot say whether it stays there.
    Lost,
    /// The node is stopping.
    Stopping,
    /// A wish is not granted, or not yet.
    AdminRequest(AdminError),
    /// Not everybody may ask this: it takes a member's identity, or that of a client named `operator`.
    NotAllowed,
    /// The write would grow the map beyond its quota. Clients of 0.2.0 and earlier are told `NoSpace`.
    QuotaExceeded {
        /// The map's size in bytes.
        used: u64,
        /// Its quota.
        quota: u64,
    },
}

/// How a node is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Which node.
    pub id: NodeId,
    /// `leader`, `follower`, `candidate` or `pre-candidate`.
    #[serde(with = "text")]
    pub role: String,
    /// Its term.
    pub term: Term,
    /// Whom it follows.
    pub leader: Option<NodeId>,
    /// Last entry of its log.
    pub last: Index,
    /// Known to be committed.
    pub committed: Index,
    /// Executed on its map.
    pub applied: Index,
    /// Safe on its disk.
    pub durable: Index,
    /// Bytes of log above the last durable snapshot, and one hard state: what `max_raft_state` bounds.
    pub raft_state_bytes: u64,
    /// Its bound; `None` is none.
    pub max_raft_state: Option<u64>,
    /// Bytes of all its segments and snapshots.
    pub disk_bytes: u64,
    /// The last durable snapshot holds everything up to here; 0 is none.
    pub snapshot: Index,
    /// Median of its latest syncs.
    pub fsync_p50_us: u64,
    /// 99th percentile of its latest syncs.
    pub fsync_p99_us: u64,
    /// Syncs since it started.
    pub syncs: u64,
    /// Pairs in its map.
    pub pairs: u64,
    /// Sessions in its table.
    pub sessions: u64,
    /// Its disk has no room for more log.
    pub no_space: bool,
}

/// What a node has counted since it started, for monitoring. [`NodeStatus`] has fixed fields, so that every
/// version can read it; what is new has a name here.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Metrics {
    /// Each counter by its name. They only grow, but for those that end in `_now`; versions differ in which they have.
    #[serde(with = "named_numbers")]
    pub counters: BTreeMap<String, u64>,
}

impl<N: Into<String>> FromIterator<(N, u64)> for Metrics {
    fn from_iter<I: IntoIterator<Item = (N, u64)>>(counters: I) -> Self {
        Self { counters: counters.into_iter().map(|(name, count)| (name.into(), count)).collect() }
    }
}

/// What a client is told of what the map made of its request.
pub fn answer_to(outcome: Outcome) -> Result<Answer, Refusal> {
    match outcome {
        Outcome::Opened { session } => Ok(Answer::Opened { session }),
        Outcome::TableFull => Err(Refusal::SessionTableFull),
        Outcome::Closed | Outcome::Ticked => Ok(Answer::Closed),
        Outcome::Executed { at, reply } | Outcome::Duplicate { at, reply } => {
            Ok(Answer::Written { index: at, reply })
        }
        Outcome::Transacted { at, result } => Ok(Answer::Transacted { index: at, result }),
        // The session's own client never sends a number that is refused: this one has no such session, or no
        // longer.
        Outcome::Refused {
            reason:
                kv::SessionError::SessionExpired
                | kv::SessionError::NotOwner
                | kv::SessionError::BelowAcknowledged { .. }
                | kv::SessionError::WindowExceeded { .. }
                | kv::SessionError::NumberTaken,
        } => Err(Refusal::SessionExpired),
    }
}

/// The bytes of a request.
pub fn encode_request(request: &Request) -> Result<Bytes, WireError> {
    super::encode_in(Vec::with_capacity(request.approximate_len()), "request", request, REQUEST_MAX)
}

/// Reads a request back.
pub fn decode_request(bytes: &[u8]) -> Result<Request, WireError> {
    codec::decode_any_spelling(bytes, REQUEST_MAX)
        .map_err(|_| WireError::Malformed { what: "request", length: bytes.len() })
}

/// The bytes of a response.
pub fn encode_response(response: &Response) -> Result<Bytes, WireError> {
    let value =
        if let Ok(Answer::Got { found: Some(found), .. }) = &response.body { found.value.len() } else { 0 };
    super::encode_in(Vec::with_capacity(64 + value), "response", response, RESPONSE_MAX)
}

/// Reads a response back.
pub fn decode_response(bytes: &[u8]) -> Result<Response, WireError> {
    codec::decode_any_spelling(bytes, RESPONSE_MAX)
        .map_err(|_| WireError::Malformed { what: "response", length: bytes.len() })
}
