//! The client protocol: the requests that a client sends to a node, and the node's responses.
//!
//! After the [`ClientHello`] and the [`ServerWelcome`], the client sends [`Request`]s. Each request or response is one
//! frame, or part of a [pack](super::pack) of several small messages. Many requests can be in flight at once, and a
//! [`Response`] is matched to its request by `id`.
//!
//! A response holds either a [`ResponseBody`] or a [`Refusal`]. It never claims more than the node knows: if a write
//! may still take effect, the refusal is [`Refusal::Lost`].
//!
//! # Terms
//!
//! - Each write carries the id of its [session](crate::kv::SessionId) and a sequence number, so that a retry is
//!   recognized and the write is executed only once.
//! - A *batch* is one request with several writes. A batch with the id 7 and three writes stands for the *single*
//!   requests 7, 8 and 9, each of which gets its own result.
//! - An *image* is a point-in-time copy of the map, which a backup downloads in parts.
//! - "Thesis" refers to Diego Ongaro's dissertation on Raft.
//!
//! Variants are encoded by their position, so a new one goes last. A node answers a request that it does not know with
//! [`Refusal::Unsupported`]. It must send a new kind of response only for a new kind of request.

use std::net::SocketAddr;

use bytes::Bytes;
use raftmap_storage::types::{ClusterId, Index, NodeId, Position, StaticMembership};
use serde::{Deserialize, Serialize};

use super::addresses::NodeAddresses;
use super::cluster::{ClusterInfo, ClusterInitRequest, RestoredCopyRequest};
use super::members::{Members, NodeInfo};
use super::protocol::RELEASE;
use super::quota::{NAMED_MEMBERS_MAX, Quota, QuotaSource};
use super::report::NodeReport;
pub use super::status::{Metrics, NodeStatus};
use super::turn::TransactionTurnRequest;
pub use super::welcome::{ClientHello, REPORTED_LEADERSHIPS_MAX, ServerHistory, ServerTiming, ServerWelcome};
use super::{WireError, tagged};
use crate::codec::{self, ZeroCopyDecoder, octets, text};
pub use crate::kv::Aborted;
use crate::kv::{
    self, ApplyOutcome, ConditionalSelect, Page, PrefixableKeys, ReadSnapshotRequest, ReadSnapshotResponse,
    Reply, Scan, SelectResult, SessionId, Transact, Transacted, Versioned, WRITES_PER_BATCH_MAX,
    WatchRequest, WatchResponse, Write, WriteBatch, WriteOperation,
};
use crate::raft::membership::request::{AdminError, AdminRequest};
pub use crate::raft::{Leadership, ReadStamp};

/// The maximum size of a request in bytes: the largest key and value that any limits allow, plus overhead.
pub const REQUEST_BYTES_MAX: usize = 2 << 20;
/// The maximum size of a response in bytes. It allows for a page of a scan with one pair of the largest size.
pub const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// The target size in bytes of a part of an image. A part ends with the record that reaches this size.
pub const BACKUP_IMAGE_PART_BYTES: usize = 1 << 20;

/// The estimated size in bytes of a request or a response without its keys and values.
const MESSAGE_OVERHEAD_BYTES: usize = 64;

/// The most keys that a scan or a watch names.
const RANGE_QUERY_KEYS_MAX: usize = 3;

/// A client's request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// An id that the client chooses, and that the response repeats.
    pub id: u64,
    /// The operation.
    pub body: RequestBody,
}

impl Request {
    /// Returns the number of single requests that this request stands for, which is 1 unless it is a batch.
    pub fn single_request_count(&self) -> usize {
        if let RequestBody::WriteBatch(batch) = &self.body { batch.count() } else { 1 }
    }

    /// Returns the ids that get a response: the request's own id, and the following ids for the further writes of a
    /// batch.
    pub fn response_ids(&self) -> impl Iterator<Item = u64> + use<> {
        (self.id..=u64::MAX).take(self.single_request_count())
    }

    /// Splits a [`RequestBody::WriteBatch`] into one request for each write. Any other request is returned as it is.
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

    /// Returns the request's approximate size in memory, in bytes.
    pub fn approximate_len(&self) -> usize {
        let content_bytes = match &self.body {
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
            | RequestBody::Cancel(_)
            | RequestBody::Status
            | RequestBody::Digest
            | RequestBody::Metrics
            | RequestBody::NodeInfo
            | RequestBody::ClusterInfo
            | RequestBody::Quota
            | RequestBody::Addresses
            | RequestBody::Report
            | RequestBody::Init(_)
            | RequestBody::InitRestored(_)
            | RequestBody::Image { .. }
            | RequestBody::Part { .. }
            | RequestBody::Members
            | RequestBody::Compact
            | RequestBody::AdminRequest(_) => 0,
        };

        MESSAGE_OVERHEAD_BYTES + content_bytes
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
    /// Asks for the node's status.
    Status,
    /// Asks for a BLAKE3 hash of the node's map and sessions at its applied index.
    Digest,
    /// Asks for the node's metrics.
    Metrics,
    /// Takes a point-in-time image of the map, for a backup.
    Image {
        /// The image must include all entries up to this index.
        at_least: Index,
    },
    /// Asks for the next part of an image.
    Part {
        /// The image, as the node numbered it.
        image: u64,
        /// The number of bytes already received.
        offset: u64,
    },
    /// Asks for the membership, as the node knows it.
    Members,
    /// An admin request. Only the leader handles it, and it is idempotent.
    AdminRequest(AdminRequest),
    /// A transaction, executed once however often it is retried.
    Transact(Transact),
    /// A read at any member that has applied the index `at_least`. A member that is further behind treats the request
    /// as a [`RequestBody::Read`].
    ReadAt {
        /// The state that is read must include all entries up to this index.
        at_least: Index,
        /// The query.
        query: Query,
    },
    /// Asks for the node's [`NodeInfo`].
    NodeInfo,
    /// Asks which cluster the node belongs to.
    ClusterInfo,
    /// Bootstraps a cluster on the node.
    Init(#[serde(with = "tagged")] ClusterInitRequest),
    /// Asks for the map's quota and its current size.
    Quota,
    /// The same as one [`RequestBody::Write`] or [`RequestBody::Transact`] for each write of the batch, with
    /// consecutive ids that start at this request's id.
    WriteBatch(WriteBatch),
    /// Asks for the node's [`NodeAddresses`].
    Addresses,
    /// A read of the leader's applied state, which no quorum confirms: a deposed leader may answer it.
    ReadAtLeader {
        /// A leader that has not applied this index treats the request as a [`RequestBody::Read`].
        at_least: Index,
        /// The query.
        query: Query,
    },
    /// Takes or ends a [turn](super::turn), during which a transaction has some keys to itself.
    Turn(Box<TransactionTurnRequest>),
    /// A [`RequestBody::Read`] from a client in a follower's process. Its *stamp* is that follower's statement that it
    /// follows the leader, which can save the leader a round of heartbeats.
    StampedRead {
        /// The follower's stamp at a moment after the call began.
        stamp: ReadStamp,
        /// The query.
        query: Query,
    },
    /// Compacts the data directory. Sent only by a guest of a [shared map](super::sharing) that has write access.
    Compact,
    /// Cancels the write with this id. If that write was executed, the response is the write's.
    Cancel(kv::RequestId),
    /// Asks for the node's [`NodeReport`], without the members.
    Report,
    /// Founds a cluster on the node's restored copy, or sets that copy aside.
    InitRestored(RestoredCopyRequest),
}

impl RequestBody {
    /// Returns the query, if the request is a read of the map.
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

    /// Returns the session and the sequence number of the request's first write, or `None` if the request is not a
    /// write, a transaction, a batch or a cancellation.
    pub(crate) fn first_write_id(&self) -> Option<kv::RequestId> {
        match self {
            Self::Write(write) => Some(write.id),
            Self::Transact(transact) => Some(transact.id),
            Self::Cancel(id) => Some(*id),
            Self::WriteBatch(batch) => Some(batch.request_id_at(0)),
            _ => None,
        }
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
    /// The number of pairs in the map.
    Len,
    /// Several keys, or a page, read atomically and under conditions.
    Select(ConditionalSelect),
    /// The changes to some keys since a log index.
    WatchRequest(Box<WatchRequest>),
    /// A part of the changes of a single log entry, the next that the watch has to report. This is needed if those
    /// changes do not fit into one response.
    Entry {
        /// The watched keys, and the index after which to look for changes.
        watch: Box<WatchRequest>,
        /// How many of the entry's changes the client already has.
        skip: u32,
    },
    /// Opens, reads or closes a read snapshot, a past state of the map that the node keeps for this client.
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
    /// Returns how many reads the query is in the metrics: one for each key that it lists, since a client gathers its
    /// concurrent gets into such a list.
    #[inline]
    pub(crate) fn read_count(&self) -> usize {
        match self {
            Self::Select(select) => select.wanted.keys().len().max(1),
            Self::Get { .. }
            | Self::Scan(_)
            | Self::Len
            | Self::Snapshot(_)
            | Self::WatchRequest(_)
            | Self::Entry { .. } => 1,
        }
    }

    /// Returns the length in bytes of the longest key that the query names.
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

    /// Returns the query's approximate size in memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        match self {
            Self::Get { key } => key.len(),
            Self::Scan(_) | Self::WatchRequest(_) | Self::Entry { .. } | Self::Len => {
                RANGE_QUERY_KEYS_MAX * self.longest_key_len()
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
    /// Splits a [`ResponseBody::WrittenBatch`] or a [`ResponseBody::TransactedBatch`] into one response for each write.
    /// Any other response is returned as it is.
    pub fn into_singles(self) -> impl Iterator<Item = Self> {
        // Only one of the three parts is filled. Chaining them gives every case the same type of iterator.
        let (written, transacted, single) = match self.body {
            Ok(ResponseBody::WrittenBatch(batch)) => (batch, Vec::new(), None),
            Ok(ResponseBody::TransactedBatch(batch)) => (Vec::new(), batch, None),
            body => (Vec::new(), Vec::new(), Some(body)),
        };

        let written = written.into_iter().map(|(index, reply)| Ok(ResponseBody::Written { index, reply }));
        let transacted =
            transacted.into_iter().map(|(index, result)| Ok(ResponseBody::Transacted { index, result }));
        let bodies = written.chain(transacted).chain(single);
        (self.id..=u64::MAX).zip(bodies).map(|(id, body)| Self { id, body })
    }

    /// Returns whether the response should go into a pack: it is the result of a write, or a short result of reading
    /// some keys. Other responses are rare or long.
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

    /// Returns whether the response answers a write in the client's session. Only the cluster that opened the session
    /// can answer such a write, so the client need not check the cluster id again.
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

/// The result of a [`RequestBody`] that has succeeded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ResponseBody {
    /// A new session.
    Opened {
        /// The session's id.
        session: SessionId,
    },
    /// The session is closed.
    Closed,
    /// The write was executed, by this attempt or an earlier one.
    Written {
        /// The write's log index.
        index: Index,
        /// The write's result.
        reply: Reply,
    },
    /// The result of a [`Query::Get`].
    Got {
        /// The applied index of the state that was read.
        index: Index,
        /// The value and its version, or `None` if the key is absent.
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
        /// The number of pairs in the map.
        pairs: u64,
    },
    /// The node's status.
    Status(Box<NodeStatus>),
    /// A hash of the node's state, which is equal on any two nodes that have applied the same entries.
    Digest {
        /// The applied index.
        applied: Index,
        /// The BLAKE3 hash of the map and the sessions.
        digest: [u8; 32],
    },
    /// The node's metrics.
    Metrics(Metrics),
    /// A point-in-time image of the map was taken.
    Image {
        /// The number by which [`RequestBody::Part`] refers to the image.
        image: u64,
        /// The last log entry whose effect the image contains.
        position: Position,
        /// The cluster that the map belongs to.
        cluster: ClusterId,
        /// The voters at that point of the log.
        membership: StaticMembership,
        /// The cluster configuration, encoded as in snapshots. It is empty at cluster version 1, whose membership is
        /// fixed.
        #[serde(with = "octets")]
        configuration: Bytes,
        /// The further fields for the backup's header, which the client stores as they are.
        #[serde(with = "octets")]
        fields: Bytes,
    },
    /// A part of an image.
    Part {
        /// The part's content, of about [`BACKUP_IMAGE_PART_BYTES`].
        #[serde(with = "octets")]
        bytes: Bytes,
        /// Whether this is the last part.
        last: bool,
    },
    /// The membership.
    Members(#[serde(with = "tagged")] Box<Members>),
    /// A request without any other result has succeeded. For an admin request, the desired state is reached and
    /// committed.
    Granted,
    /// The result of a transaction, executed by this attempt or an earlier one.
    Transacted {
        /// The transaction's log index.
        index: Index,
        /// The transaction's result, or why it was aborted.
        result: Result<Transacted, Aborted>,
    },
    /// The result of a [`Query::Select`].
    Selected {
        /// The applied index of the state that was read.
        index: Index,
        /// What was found.
        selected: SelectResult,
    },
    /// The changes that a watch has asked for.
    WatchResponse(Box<WatchResponse>),
    /// The node's [`NodeInfo`].
    NodeInfo(#[serde(with = "tagged")] Box<NodeInfo>),
    /// Which cluster the node belongs to.
    ClusterInfo(#[serde(with = "tagged")] ClusterInfo),
    /// The map's quota and its current size.
    Quota(#[serde(with = "tagged")] Quota),
    /// The same as one [`ResponseBody::Written`] for each element, with consecutive ids that start at this response's
    /// id. Only writes that came in a batch are answered this way, but the responses need not be grouped as the
    /// requests were.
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
    Addresses(#[serde(with = "tagged")] Box<NodeAddresses>),
    /// Like [`ResponseBody::WrittenBatch`], but each element stands for a [`ResponseBody::Transacted`].
    TransactedBatch(
        #[serde(deserialize_with = "codec::deserialize_at_most::<WRITES_PER_BATCH_MAX, _, _>")]
        Vec<(Index, Result<Transacted, Aborted>)>,
    ),
    /// The requested turn has not begun yet, and the client should ask again.
    Queued,
    /// The write has not been executed and never will be, because its client has [cancelled](RequestBody::Cancel) it.
    Cancelled {
        /// The index of the cancellation's entry.
        index: Index,
    },
    /// The node's [`NodeReport`].
    Report(#[serde(with = "tagged")] Box<NodeReport>),
}

impl ResponseBody {
    /// Returns the log index of the state that this result reflects, if there is one.
    pub fn index(&self) -> Option<Index> {
        match self {
            Self::Written { index, .. }
            | Self::Got { index, .. }
            | Self::Page { index, .. }
            | Self::Len { index, .. }
            | Self::Transacted { index, .. }
            | Self::Cancelled { index }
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
            | Self::Report(_)
            | Self::Queued
            | Self::Granted => None,
        }
    }
}

/// Why a request was refused. A refusal means that this attempt had no effect and never will, except for
/// [`Lost`](Self::Lost) and for an admin request that is still under way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The node is not the leader, and only the leader can handle the request.
    NotLeader {
        /// The leader and its address, if known.
        leader: Option<(NodeId, SocketAddr)>,
    },
    /// The node has reached a temporary limit. The client should retry a little later.
    Busy,
    /// The leader's disk, or one in every quorum, has no free space for more log entries.
    NoSpace,
    /// The key or value is over its limit.
    TooLarge {
        /// A description, with the size and the limit.
        #[serde(with = "text")]
        what: String,
    },
    /// The client's session is unknown. It has expired or was closed, or its id belongs to another client, as can
    /// happen after a cluster was bootstrapped again.
    SessionExpired,
    /// The cluster has as many sessions as it allows.
    SessionTableFull,
    /// The request cannot be understood.
    BadRequest {
        /// A description of the problem.
        #[serde(with = "text")]
        what: String,
    },
    /// The request reached the log, but the node cannot tell whether it will be committed.
    Lost,
    /// The node is stopping.
    Stopping,
    /// An admin request has not succeeded, or not yet.
    AdminRequest(AdminError),
    /// The request needs the identity of a member, or of a client named `operator`.
    NotAllowed,
    /// The node cannot decode the request, which may be of a later release.
    Unsupported {
        /// The node's release, and what to do.
        #[serde(with = "text")]
        why: String,
    },
    /// The client's certificate does not permit access to a key of the request.
    PermissionDenied {
        /// The key, or where the range starts.
        #[serde(with = "octets")]
        key: Bytes,
        /// Whether a range was requested.
        is_range: bool,
        /// Whether the access was a write.
        is_write: bool,
    },
    /// The write would grow the map beyond its quota.
    AtQuota {
        /// The map's size in bytes.
        used: u64,
        /// The map's quota in bytes.
        quota: u64,
        /// What determines the quota.
        set_by: QuotaSource,
    },
    /// The node has been out of file descriptors for its log or its tables for a long time.
    NoDescriptors,
    /// Like [`NotLeader`](Self::NotLeader), but from a node that currently serves no requests.
    NotServing {
        /// The leader and its address, if known.
        leader: Option<(NodeId, SocketAddr)>,
        /// What the node waits for.
        #[serde(with = "text")]
        why: String,
    },
    /// No quorum has the disk space for a write that stores a value.
    ShortOfSpace {
        /// The ids of the voters that lack space, filled up with zeros.
        members: [u64; NAMED_MEMBERS_MAX],
        /// The bytes that the first of them has for the map, or 0 if the leader does not know.
        space: u64,
        /// The bytes that the map, another copy of it and the log need.
        needed: u64,
        /// Whether deletes are refused too.
        is_full: bool,
    },
    /// Like [`NotLeader`](Self::NotLeader) without a leader, from a node that can tell why it has none.
    Leaderless {
        /// What the node waits for.
        #[serde(with = "text")]
        why: String,
    },
    /// The request needs a damaged table, which no other member can repair.
    Damaged {
        /// What is damaged, and what to do.
        #[serde(with = "text")]
        why: String,
    },
}

impl Refusal {
    /// Returns the reason, if this is a refusal [for damage](Self::Damaged).
    pub(crate) fn damage(&self) -> Option<&str> {
        if let Self::Damaged { why } = self { Some(why) } else { None }
    }
}

/// Converts the outcome of applying a log entry into the response for the client.
pub fn response_for_outcome(outcome: ApplyOutcome) -> Result<ResponseBody, Refusal> {
    match outcome {
        ApplyOutcome::Opened { session } => Ok(ResponseBody::Opened { session }),
        ApplyOutcome::TableFull => Err(Refusal::SessionTableFull),
        ApplyOutcome::Closed | ApplyOutcome::Ticked => Ok(ResponseBody::Closed),
        ApplyOutcome::Executed { at, reply } | ApplyOutcome::Duplicate { at, reply } => {
            Ok(ResponseBody::Written { index: at, reply })
        }
        ApplyOutcome::Transacted { at, result } => Ok(ResponseBody::Transacted { index: at, result }),
        ApplyOutcome::Cancelled { at } => Ok(ResponseBody::Cancelled { index: at }),
        // A session's own client never sends a sequence number that is refused. So each of these reasons means that the
        // session is not, or is no longer, this client's.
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

/// Returns the response to a request that cannot be decoded, or `None` if `bytes` do not even begin with an id.
pub fn refuse_unknown_request(bytes: &[u8]) -> Option<Response> {
    let id = ZeroCopyDecoder(bytes).read_varint()?;
    let why = format!("the node runs raftmap {RELEASE}, which does not know this request: upgrade the node");
    Some(Response { id, body: Err(Refusal::Unsupported { why }) })
}

/// Encodes a response.
pub fn encode_response(response: &Response) -> Result<Bytes, WireError> {
    // Size the buffer for the value of a get, so that encoding does not reallocate.
    let value_bytes = match &response.body {
        Ok(ResponseBody::Got { found: Some(found), .. }) => found.value.len(),
        _ => 0,
    };

    let buffer = Vec::with_capacity(MESSAGE_OVERHEAD_BYTES + value_bytes);
    super::encode_into(buffer, "response", response, RESPONSE_BYTES_MAX)
}

/// Decodes a response.
pub fn decode_response(bytes: &[u8]) -> Result<Response, WireError> {
    codec::decode_without_canonical_check(bytes, RESPONSE_BYTES_MAX)
        .map_err(|_| WireError::Malformed { what: "response", length: bytes.len() })
}
