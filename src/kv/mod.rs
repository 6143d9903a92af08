//! The replicated map and its sessions: a pure function of the log.
//!
//! Committed entries are applied in index order, and replicas that have applied the same entries hold the same state and
//! [digest](StateMachine::digest). This module uses no clock (entries carry log time), threads or random numbers, and
//! always iterates in key order. It opens no file: a map that is larger than memory is given its tables (`layers`).

#![deny(clippy::disallowed_methods)]

mod batch;
mod cached_reply;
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
mod session;
mod snapshot;
mod span;
mod store;
#[cfg(test)]
mod tests;
mod transaction;
mod void;

pub use self::batch::{BATCH_BYTES_MAX, BATCH_WRITES_MAX, WriteBatch};
pub(crate) use self::batch::{BatchBuilder, UnencodedWrite};
pub use self::command::{
    Command, Fingerprint, LogTime, Outcome, Owner, Proposal, Reply, Request, RequestId, SessionError,
    SessionId, Write,
};
pub(crate) use self::command_ref::{CommandRef, CommandVerb};
pub use self::layers::{FrozenTree, ReadResult};
pub use self::leftovers::LeasedKeyExpiry;
pub use self::limits::{KEY_BYTES_MAX, LimitError, Limits, LimitsError, VALUE_BYTES_MAX, WINDOW_MIN};
pub use self::machine::{ApplyError, StateMachine};
pub(crate) use self::operation::{Operation, WriteRef};
pub use self::prefix::Prefixed;
pub use self::query::history::{Effect, History, Observer};
pub use self::query::read_snapshot::{
    HeldStates, ReadSnapshotId, ReadSnapshotLimits, ReadSnapshots, SnapshotRead, SnapshotRequest,
    SnapshotResponse,
};
pub use self::query::scan::{Keys, PAGE_BYTES, PAGE_PAIRS, Page, Pair, Scan};
pub use self::query::select::{SELECTED_BYTES_MAX, Select, Selected, Wanted, WantedKey, WithTtl};
pub use self::query::watch::{KeyChange, LoadedThrough, WatchRequest, WatchResponse};
pub(crate) use self::snapshot::read::SnapshotOutline;
pub use self::snapshot::read::{RestoreError, SnapshotDecoder};
pub use self::snapshot::write::{Chunks, Image};
pub(crate) use self::span::SpanBuilder;
pub use self::span::{MalformedSpan, Span};
pub use self::store::footprint::{ConditionState, Growth};
pub use self::store::pairs::Versioned;
pub use self::store::tree::PREFETCH_KEYS;
pub use self::transaction::{
    AbortReason, Aborted, COUNTED_MAX, Condition, PARTS_MAX, Step, Transact, Transacted, Transaction,
    TransactionError,
};
pub(crate) use self::transaction::{add_to_decimal, pushed_key, pushed_keys_range};
pub use crate::codec::CodecError;
