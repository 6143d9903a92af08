//! The client protocol. Each request or response is one frame, or a part of a [pack](super::pack). Many can be in flight at
//! once, matched by `id`. A response never claims more than the node knows: `Refusal::Lost` is the only refusal after which the
//! request may still take effect.

use std::net::SocketAddr;

use bytes::Bytes;
use raftmap_storage::types::{ClusterId, Index, NodeId, Position, StaticMembership};
use serde::{Deserialize, Serialize};

use super::WireError;
use super::addresses::NodeAddresses;
use super::cluster::{ClusterInfo, ClusterInitRequest};
use super::members::{Members, NodeInfo};
use super::quota::{Quota, QuotaSource};
pub use super::status::{Metrics, NodeStatus};
use super::turn::TransactionTurnRequest;
pub use super::welcome::{ClientHello, ReportedClusterId, ServerHello, ServerTiming, ServerWelcome};
use crate::codec::{self, octets, text};
pub use crate::kv::Aborted;
use crate::kv::{
    self, ApplyOutcome, ConditionalSelect, Page, PrefixableKeys, ReadSnapshotRequest, ReadSnapshotResponse,
    Reply, Scan, SelectResult, SessionId, Transact, Transacted, Versioned, WRITES_PER_BATCH_MAX,
    WatchRequest, WatchResponse, Write, WriteBatch, WriteOperation,
};
pub use crate::raft::ReadStamp;
use crate::raft::membership::request::{AdminError, AdminRequest};

/// Maximum size of a request in bytes: the largest key and value that any limits allow, plus overhead.
pub const REQUEST_BYTES_MAX: usize = 2 << 20;
/// Maximum size of a response in bytes: a page of a scan with one pair of the largest size.
pub const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// A part of an image ends with the record that fills it to this many bytes.
pub const BACKUP_IMAGE_PART_BYTES: usize = 1 << 20;

/// The name of [`RequestBody`] in the releases up to 0.3.0.
#[doc(hidden)]
pub type Ask = RequestBody;
/// The name of [`ResponseBody`] in the releases up to 0.3.0.
#[doc(hidden)]
pub type Answer = ResponseBody;

/// A client's request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Chosen by the client; comes back with the response.
    pub id: u64,
    /// The operation.
    pub body: RequestBody,
}

impl Request {
    /// The number of single requests that it stands for.
    pub fn single_request_count(&self) -> usize {
        if let RequestBody::WriteBatch(batch) = &self.body { batch.count() } else { 1 }
    }

    /// The ids that get a response: its own, and the following ones for the further writes of a batch.
    pub fn response_ids(&self) -> impl Iterator<Item = u64> + use<> {
        (self.id..=u64::MAX).take(self.single_request_count())
    }

    /// The single requests that this one stands for: itself, unless it is an [`RequestBody::WriteBatch`].
    pub fn into_singles(self) -> Vec<Self> {
        let RequestBody::WriteBatch(batch) = &self.body else { return vec![self] };
        let bodies = batch.operations().map(|(id, operation)| match operation {
            WriteOperation::Command(change) => RequestBody::Write(Write { id, command: change.into() }),
            WriteOperation::Transaction(transaction) => {
                RequestBody::Transact(Transact { id, transaction: transaction.into() })
            }
        });
        self.response_ids().zip(bodies).map(|(id, body)| Self { id, body }).collect()
    }

    /// Its approximate size in memory, in bytes.
    pub fn approximate_len(&self) -> usize {
        64 + match &self.body {
            RequestBody::Write(Write { command, .. }) => command.key().len() + command.value_len(),
            RequestBody::WriteBatch(batch) => batch.encoded_bytes(),
            RequestBody::Read(query)
            | RequestBody::Stale(query)
            | RequestBody::ReadAt { query, .. }
            | RequestBody::ReadAtLeader { query, .. }
            | RequestBody::StampedRead { query, .. } => query.memory_bytes(),
            RequestBody::Turn(request) => request.memory_bytes(),
            RequestBody::Transact(Transact { transaction, .. }) => transaction.memory_bytes(),
            RequestBody::Open
            | RequestBody::Close { .. }
            | RequestBody::Status
            | RequestBody::Digest
            | RequestBody::Metrics
            | RequestBody::NodeInfo
            | RequestBody::ClusterInfo
            | RequestBody::Quota
            | RequestBody::Addresses
            | RequestBody::Init(_)
            | RequestBody::Image { .. }
            | RequestBody::Part { .. }
            | RequestBody::Members
            | RequestBody::Compact
            | RequestBody::AdminRequest(_) => 0,
        }
    }
}

/// The operation that a client requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestBody {
    /// Opens a session for writes (thesis 6.3).
    Open,
    /// Closes a session.
    Close {
        /// The session.
        session: SessionId,
    },
    /// A write, executed once however often it is retried.
    Write(Write),
    /// A linearizable read, confirmed by a quorum (thesis 6.4).
    Read(Query),
    /// A read of the state that this node has applied.
    Stale(Query),
    /// This node's status.
    Status,
    /// BLAKE3 of this node's map and sessions at its applied index.
    Digest,
    /// This node's metrics. Nodes of 0.1.0 reject this and all later variants as not understood.
    Metrics,
    /// Takes a point-in-time image of the map, for a backup.
    Image {
        /// The image must include all entries up to this index.
        at_least: Index,
    },
    /// The next part of an image.
    Part {
        /// The image, as the node numbered it.
        image: u64,
        /// The number of bytes already received.
        offset: u64,
    },
    /// The membership, as this node knows it.
    Members,
    /// An admin request. Only the leader handles it, and it is idempotent.
    AdminRequest(AdminRequest),
    /// A transaction, executed once however often it is retried.
    Transact(Transact),
    /// A read at any member that has applied `at_least`. A member that has not treats it as [`RequestBody::Read`].
    ReadAt {
        /// The state that is read must include all entries up to this index.
        at_least: Index,
        /// The query.
        query: Query,
    },
    /// This node's [`NodeInfo`].
    NodeInfo,
    /// Which cluster this node belongs to. Nodes of 0.2.0 reject this and all later variants as not understood.
    ClusterInfo,
    /// Bootstrap a cluster on this node.
    Init(ClusterInitRequest),
    /// The quota of the map, and its use.
    Quota,
    /// The same as one [`RequestBody::Write`] or [`RequestBody::Transact`] for each write of the batch, with consecutive ids from this request's id
    /// on. Only a server of client protocol 4 reads a batch with a transaction.
    WriteBatch(WriteBatch),
    /// This node's [`NodeAddresses`]. Only for a node whose metrics have [`WRONG_ADDRESSES_GAUGE`](super::addresses::WRONG_ADDRESSES_GAUGE).
    Addresses,
    /// A read of the leader's applied state, which no quorum confirms: a deposed leader may answer it.
    ReadAtLeader {
        /// A leader that has not applied this index treats it as [`RequestBody::Read`].
        at_least: Index,
        /// The query.
        query: Query,
    },
    /// Takes or ends a turn on some keys.
    Turn(Box<TransactionTurnRequest>),
    /// A [`RequestBody::Read`] from a follower's own client. Only a server of client protocol 5 reads it.
    StampedRead {
        /// The follower's stamp at a moment after the call began.
        stamp: ReadStamp,
        /// The query.
        query: Query,
    },
    /// Compacts the directory. Only from a guest of a shared map that may write.
    Compact,
}

impl RequestBody {
    /// What it reads, if it is a read of the map.
    pub fn query(&self) -> Option<&Query> {
        match self {
            Self::Read(query)
            | Self::Stale(query)
            | Self::ReadAt { query, .. }
            | Self::ReadAtLeader { query, .. }
            | Self::StampedRead { query, .. } => Some(query),
            _ => None,
        }
    }

    /// The session and the sequence number of its first write, if it is a write or a batch of them.
    pub(crate) fn first_write_id(&self) -> Option<kv::RequestId> {
        match self {
            Self::Write(write) => Some(write.id),
            Self::Transact(transact) => Some(transact.id),
            Self::WriteBatch(batch) => Some(batch.request_id_at(0)),
            _ => None,
        }
    }

    /// Whether servers of version 0.4.0 and earlier cannot read it.
    pub fn needs_release_0_5(&self) -> bool {
        match self {
            Self::Transact(transact) => transact.transaction.is_wide(),
            Self::StampedRead { .. } => true,
            Self::Read(query)
            | Self::Stale(query)
            | Self::ReadAt { query, .. }
            | Self::ReadAtLeader { query, .. } => {
                matches!(query, Query::Select(select) if select.needs_client_protocol_5())
            }
            _ => false,
        }
    }

    /// Whether servers of version 0.3.0 and earlier cannot read it.
    pub fn needs_release_0_4(&self) -> bool {
        matches!(self, Self::ReadAtLeader { .. } | Self::Turn(_))
    }

    /// Whether servers of version 0.2.0 and earlier cannot read it.
    pub fn needs_release_0_3(&self) -> bool {
        if let Self::Read(query) | Self::Stale(query) | Self::ReadAt { query, .. } = self {
            return matches!(query, Query::Entry { .. } | Query::Snapshot(_));
        }
        matches!(
            self,
            Self::ClusterInfo
                | Self::Init(_)
                | Self::Quota
                | Self::Addresses
                | Self::WriteBatch(_)
                | Self::AdminRequest(AdminRequest::Quota(_))
        )
    }
}

/// A read-only query of the map.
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
    /// Several keys, or a page, read atomically and under conditions.
    Select(ConditionalSelect),
    /// What has changed since an index.
    WatchRequest(Box<WatchRequest>),
    /// The changes of the next entry that has any, if they do not fit into one response.
    Entry {
        /// Which keys, and since which index.
        watch: Box<WatchRequest>,
        /// How many of its changes the client already has.
        skip: u32,
    },
    /// Opens, reads or closes a read snapshot.
    Snapshot(Box<ReadSnapshotRequest>),
}

impl PrefixableKeys for Query {
    fn prepend_prefix(&mut self, prefix: &[u8]) {
        match self {
            Self::Get { key } => key.prepend_prefix(prefix),
            Self::Scan(scan) => scan.prepend_prefix(prefix),
            Self::Len => {}
            Self::Select(select) => select.prepend_prefix(prefix),
            Self::WatchRequest(watch) | Self::Entry { watch, .. } => watch.prepend_prefix(prefix),
            Self::Snapshot(request) => request.prepend_prefix(prefix),
        }
    }
}

impl Query {
    /// Bytes of the longest key it names.
    pub fn longest_key_len(&self) -> usize {
        match self {
            Self::Get { key } => key.len(),
            Self::Scan(scan) => scan.longest_key(),
            Self::Len => 0,
            Self::Select(select) => select.longest_key(),
            Self::WatchRequest(watch) | Self::Entry { watch, .. } => watch.longest_key(),
            Self::Snapshot(request) => request.longest_key(),
        }
    }

    /// Its approximate size in memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        match self {
            Self::Get { key } => key.len(),
            // Each has three keys at most.
            Self::Scan(_) | Self::WatchRequest(_) | Self::Entry { .. } | Self::Len => {
                3 * self.longest_key_len()
            }
            Self::Select(select) => select.memory_bytes(),
            Self::Snapshot(request) => request.memory_bytes(),
        }
    }
}

/// A node's response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response {
    /// The request's id.
    pub id: u64,
    /// The result, or why the request was refused.
    pub body: Result<ResponseBody, Refusal>,
}

impl Response {
    /// The single responses that this one stands for: itself, unless it is an [`ResponseBody::WrittenBatch`] or an
    /// [`ResponseBody::TransactedBatch`].
    pub fn into_singles(self) -> impl Iterator<Item = Self> {
        let (written, transacted, single) = match self.body {
            Ok(ResponseBody::WrittenBatch(batch)) => (batch, Vec::new(), None),
            Ok(ResponseBody::TransactedBatch(batch)) => (Vec::new(), batch, None),
            body => (Vec::new(), Vec::new(), Some(body)),
        };
        let written = written.into_iter().map(|(index, reply)| Ok(ResponseBody::Written { index, reply }));
        let transacted =
            transacted.into_iter().map(|(index, result)| Ok(ResponseBody::Transacted { index, result }));
        (self.id..=u64::MAX).zip(written.chain(transacted).chain(single)).map(|(id, body)| Self { id, body })
    }

    /// Whether this is the result of a write or of a read of some keys, and short enough for a pack. Other responses are rare or long.
    pub fn fits_in_packed_frame(&self) -> bool {
        match &self.body {
            Ok(ResponseBody::Got { found: Some(found), .. }) => {
                found.value.len() < super::pack::PACKED_MESSAGE_BYTES_MAX
            }
            Ok(ResponseBody::Got { found: None, .. }) => true,
            Ok(ResponseBody::Selected { selected, .. }) => {
                selected.approximate_bytes_read() < super::pack::PACKED_MESSAGE_BYTES_MAX
            }
            _ => self.answers_write(),
        }
    }

    /// Whether this responds to a write in the client's session. Only the cluster that opened the session can do so, so the
    /// client need not check the cluster id again.
    pub fn answers_write(&self) -> bool {
        matches!(
            self.body,
            Ok(ResponseBody::Written { .. }
                | ResponseBody::Transacted { .. }
                | ResponseBody::WrittenBatch(_)
                | ResponseBody::TransactedBatch(_))
        )
    }
}

/// The result of an [`RequestBody`]. The variants are in the same order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ResponseBody {
    /// A new session.
    Opened {
        /// Its id.
        session: SessionId,
    },
    /// The session is gone.
    Closed,
    /// The write was executed, by this attempt or an earlier one.
    Written {
        /// Its log index.
        index: Index,
        /// Its result.
        reply: Reply,
    },
    /// The value, if the key is there.
    Got {
        /// The applied index of the state that was read.
        index: Index,
        /// The value and its version.
        found: Option<Versioned>,
    },
    /// A page of pairs.
    Page {
        /// The applied index of the state that was read.
        index: Index,
        /// The pairs.
        page: Page,
    },
    /// The number of pairs.
    Len {
        /// The applied index of the state that was read.
        index: Index,
        /// Pairs in the map.
        pairs: u64,
    },
    /// The node's status.
    Status(Box<NodeStatus>),
    /// Equal on any two nodes that have applied the same entries.
    Digest {
        /// The applied index.
        applied: Index,
        /// BLAKE3 of map and sessions.
        digest: [u8; 32],
    },
    /// The node's metrics.
    Metrics(Metrics),
    /// A point-in-time image of the map was taken.
    Image {
        /// Its number on this node.
        image: u64,
        /// The last entry whose effect it contains.
        position: Position,
        /// The cluster that the map belongs to.
        cluster: ClusterId,
        /// The voters at that point of the log.
        membership: StaticMembership,
        /// The cluster configuration, encoded as in snapshots; empty at cluster version 1.
        #[serde(with = "octets")]
        configuration: Bytes,
    },
    /// A part of an image.
    Part {
        /// About [`BACKUP_IMAGE_PART_BYTES`].
        #[serde(with = "octets")]
        bytes: Bytes,
        /// This is the last part.
        last: bool,
    },
    /// The membership.
    Members(Box<Members>),
    /// The admin request's desired state is reached and committed.
    Granted,
    /// The result of a transaction, executed by this attempt or an earlier one.
    Transacted {
        /// Its log index.
        index: Index,
        /// Its result, or why it was aborted.
        result: Result<Transacted, Aborted>,
    },
    /// The result of a [`Query::Select`].
    Selected {
        /// The applied index of the state that was read.
        index: Index,
        /// What was found.
        selected: SelectResult,
    },
    /// What has changed.
    WatchResponse(Box<WatchResponse>),
    /// The node's [`NodeInfo`].
    NodeInfo(Box<NodeInfo>),
    /// Which cluster the node belongs to.
    ClusterInfo(ClusterInfo),
    /// The quota of the map, and its use.
    Quota(Quota),
    /// The same as one [`ResponseBody::Written`] for each element, with consecutive ids from this response's id on. Only writes that
    /// came in a batch are answered so, but the responses need not be grouped as the requests were.
    WrittenBatch(
        #[serde(deserialize_with = "codec::deserialize_at_most::<WRITES_PER_BATCH_MAX, _, _>")]
        Vec<(Index, Reply)>,
    ),
    /// The result of a [`Query::Snapshot`].
    Snapshot {
        /// The log index of the read snapshot's state.
        index: Index,
        /// What was done or found.
        response: ReadSnapshotResponse,
    },
    /// The node's [`NodeAddresses`].
    Addresses(Box<NodeAddresses>),
    /// As [`ResponseBody::WrittenBatch`], with one [`ResponseBody::Transacted`] for each element.
    TransactedBatch(
        #[serde(deserialize_with = "codec::deserialize_at_most::<WRITES_PER_BATCH_MAX, _, _>")]
        Vec<(Index, Result<Transacted, Aborted>)>,
    ),
    /// The turn has not begun yet: ask again.
    Queued,
}

impl ResponseBody {
    /// The log index of the state that this result reflects, if there is one.
    pub fn index(&self) -> Option<Index> {
        match self {
            Self::Written { index, .. }
            | Self::Got { index, .. }
            | Self::Page { index, .. }
            | Self::Len { index, .. }
            | Self::Transacted { index, .. }
            | Self::Snapshot { index, .. }
            | Self::Selected { index, .. } => Some(*index),
            Self::WrittenBatch(batch) => batch.iter().map(|(index, _)| *index).max(),
            Self::TransactedBatch(batch) => batch.iter().map(|(index, _)| *index).max(),
            Self::WatchResponse(watch_response) => Some(Index(watch_response.index)),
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
            | Self::Addresses(_)
            | Self::Queued
            | Self::Granted => None,
        }
    }
}

/// Why a request was refused. All variants but `Lost` mean that this attempt had no effect and never will.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// Ask the leader.
    NotLeader {
        /// The leader and its address, if known.
        leader: Option<(NodeId, SocketAddr)>,
    },
    /// At a limit; try again a little later.
    Busy,
    /// The leader's disk has no room for more log.
    NoSpace,
    /// The key or value is over its limit.
    TooLarge {
        /// A description, with the size and the limit.
        #[serde(with = "text")]
        what: String,
    },
    /// This client has no such session: it expired, was closed, or belongs to another client, as after a cluster was bootstrapped
    /// again. Nodes of 0.1.0 respond with `BadRequest` in the last case.
    SessionExpired,
    /// The session table is full.
    SessionTableFull,
    /// The request cannot be understood.
    BadRequest {
        /// A description of the problem.
        #[serde(with = "text")]
        what: String,
    },
    /// The request reached the log but this node cannot say whether it stays there.
    Lost,
    /// The node is stopping.
    Stopping,
    /// An admin request has not succeeded, or not yet.
    AdminRequest(AdminError),
    /// The request needs the identity of a member, or of a client named `operator`.
    NotAllowed,
    /// [`AtQuota`](Self::AtQuota), from a node or for a client of version 0.3.0.
    QuotaExceeded {
        /// The map's size in bytes.
        used: u64,
        /// Its quota.
        quota: u64,
    },
    /// The client's certificate does not cover a key of the request. Clients of 0.2.0 and earlier cannot load such a certificate.
    PermissionDenied {
        /// The key, or where the range starts.
        #[serde(with = "octets")]
        key: Bytes,
        /// Whether a range was requested.
        is_range: bool,
        /// Whether it was to be written.
        is_write: bool,
    },
    /// The write would grow the map beyond its quota. Clients of 0.3.0 are told `QuotaExceeded`, and earlier ones `NoSpace`.
    AtQuota {
        /// The map's size in bytes.
        used: u64,
        /// Its quota.
        quota: u64,
        /// What determines the quota.
        set_by: QuotaSource,
    },
    /// The node has long had no file descriptor for its log or its tables. Clients of 0.4.0 and earlier are told `Busy`.
    NoDescriptors,
    /// [`NotLeader`](Self::NotLeader), from a node that serves nothing for now. Clients of 0.4.0 and earlier are told that.
    NotServing {
        /// The leader and its address, if known.
        leader: Option<(NodeId, SocketAddr)>,
        /// What the node waits for.
        #[serde(with = "text")]
        why: String,
    },
}

/// Converts the state machine's outcome into the response for the client.
pub fn response_for_outcome(outcome: ApplyOutcome) -> Result<ResponseBody, Refusal> {
    match outcome {
        ApplyOutcome::Opened { session } => Ok(ResponseBody::Opened { session }),
        ApplyOutcome::TableFull => Err(Refusal::SessionTableFull),
        ApplyOutcome::Closed | ApplyOutcome::Ticked => Ok(ResponseBody::Closed),
        ApplyOutcome::Executed { at, reply } | ApplyOutcome::Duplicate { at, reply } => {
            Ok(ResponseBody::Written { index: at, reply })
        }
        ApplyOutcome::Transacted { at, result } => Ok(ResponseBody::Transacted { index: at, result }),
        // A session's own client never sends a sequence number that is refused, so this client does not have the session (any
        // more).
        ApplyOutcome::Refused {
            reason:
                kv::SessionError::SessionExpired
                | kv::SessionError::NotOwner
                | kv::SessionError::BelowAcknowledged { .. }
                | kv::SessionError::WindowExceeded { .. }
                | kv::SessionError::NumberTaken,
        } => Err(Refusal::SessionExpired),
    }
}

/// Encodes a request.
pub fn encode_request(request: &Request) -> Result<Bytes, WireError> {
    super::encode_into(Vec::with_capacity(request.approximate_len()), "request", request, REQUEST_BYTES_MAX)
}

/// Decodes a request.
pub fn decode_request(bytes: &[u8]) -> Result<Request, WireError> {
    codec::decode_without_canonical_check(bytes, REQUEST_BYTES_MAX)
        .map_err(|_| WireError::Malformed { what: "request", length: bytes.len() })
}

/// Encodes a response.
pub fn encode_response(response: &Response) -> Result<Bytes, WireError> {
    let value = if let Ok(ResponseBody::Got { found: Some(found), .. }) = &response.body {
        found.value.len()
    } else {
        0
    };
    super::encode_into(Vec::with_capacity(64 + value), "response", response, RESPONSE_BYTES_MAX)
}

/// Decodes a response.
pub fn decode_response(bytes: &[u8]) -> Result<Response, WireError> {
    codec::decode_without_canonical_check(bytes, RESPONSE_BYTES_MAX)
        .map_err(|_| WireError::Malformed { what: "response", length: bytes.len() })
}
