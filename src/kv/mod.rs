//! The replicated map and its sessions: a pure function of the log.
//!
//! Committed entries are applied in index order, and replicas that have applied the same entries hold the same state and
//! [digest](StateMachine::digest). This module uses no clock (entries carry log time), threads or random numbers, and
//! always iterates in key order. It opens no file: a map that is larger than memory is given its tables (`layers`).

#![deny(clippy::disallowed_methods)]

mod batch;
mod cached_reply;
mod cancellation;
mod command;
mod command_ref;
mod encoded;
mod layers;
mod leftovers;
mod limits;
mod machine;
mod operation;
mod overlay;
mod plain;
mod prefix;
mod query;
mod read_ahead;
mod session;
mod snapshot;
mod span;
mod store;
#[cfg(test)]
mod tests;
mod transaction;

pub use self::batch::{BATCH_BYTES_MAX, WRITES_PER_BATCH_MAX, WriteBatch};
pub(crate) use self::batch::{UnencodedWrite, WriteBatchBuilder};
pub use self::command::{
    ApplyOutcome, Command, LogTime, Proposal, Reply, Request, RequestId, SessionError, SessionId,
    SessionOwner, Write, WriteFingerprint,
};
pub(crate) use self::command_ref::{CommandRef, MapCommandKind};
pub use self::layers::{FrozenTree, ReadResult};
pub use self::leftovers::LeasedKeyExpiry;
pub use self::limits::{KEY_BYTES_MAX, LimitError, Limits, LimitsError, SESSION_WINDOW_MIN, VALUE_BYTES_MAX};
pub use self::machine::{ApplyError, StateMachine};
pub(crate) use self::operation::{WriteOperation, WriteRef};
pub use self::prefix::PrefixableKeys;
pub use self::query::history::{ChangeHistory, KeyChangeObserver, KeyEffect};
pub use self::query::read_snapshot::{
    ReadSnapshotId, ReadSnapshotLimits, ReadSnapshotRequest, ReadSnapshotResponse, ReadSnapshotSelection,
    ReadSnapshotStates, ReadSnapshots,
};
pub use self::query::scan::{Keys, Page, Pair, SCAN_PAGE_BYTES_MAX, SCAN_PAGE_PAIRS_MAX, Scan};
pub use self::query::select::{
    ConditionalSelect, KEYS_PER_READ_MAX, SELECT_RESPONSE_BYTES_MAX, SelectResult, SelectTarget, SelectedKey,
    WithTtl,
};
pub use self::query::visit::PairRef;
pub(crate) use self::query::visit::{Visit, VisitEnd};
pub use self::query::watch::{KeyChange, MirrorLoadProgress, WatchRequest, WatchResponse};
pub(crate) use self::read_ahead::ReadAheadKeys;
pub(crate) use self::snapshot::outline::SnapshotWithoutPairs;
pub(crate) use self::snapshot::read::FootprintEstimate;
pub use self::snapshot::read::{SnapshotDecodeError, SnapshotDecoder};
pub use self::snapshot::write::{SnapshotChunks, SnapshotImage};
pub(crate) use self::span::SpanBuilder;
pub use self::span::{MalformedSpan, MultiWriteSpan};
pub use self::store::footprint::{FootprintGrowth, WriteConditionState};
pub use self::store::pairs::Versioned;
pub use self::store::tree::KEYS_PER_PREFETCH_MAX;
pub(crate) use self::store::ttl::{EXPIRY_TIME_BYTES, map_key_length, queue_key_of};
pub use self::transaction::{
    AbortReason, Aborted, CONDITIONS_MAX, Condition, NARROW_TRANSACTION_PARTS_MAX,
    PAIRS_COUNTED_OR_CLEARED_MAX, PAIRS_COUNTED_PER_TRANSACTION_MAX, STEPS_MAX, Transact, Transacted,
    Transaction, TransactionLimitError, TransactionWriteStep,
};
pub(crate) use self::transaction::{add_to_decimal, pushed_key, pushed_keys_range, ttl_as_millis};
pub use crate::codec::CodecError;
pub(crate) use raftmap_storage::table::Direction;
