//! The replicated key-value map: the state machine that Raft's committed log entries are applied to.
//!
//! A node passes each committed entry to [`StateMachine`], in index order, and sends the outcome to the client. A write
//! takes these steps:
//!
//! 1. The client sends a [`Command`], which changes one key, or a [`Transaction`], which changes several keys
//!    atomically. The request carries a sequence number in the client's [session](SessionId).
//! 2. The leader appends the request to the log as a [`Proposal`], together with the current [`LogTime`], the clock by
//!    which sessions and keys expire.
//! 3. Once the entry commits, every member applies it. If the session has already executed the sequence number, the
//!    request is a retry and gets the cached reply (`session`).
//! 4. Otherwise the write changes the pairs (`store`). Each stored key gets the entry's index as its *version*.
//!
//! Reads do not pass through the log (`query`). The whole state can be serialized, so that the log can be compacted
//! (`snapshot`). A large map keeps its older pairs in the tables of an LSM tree (`layers`). The library's own keys lie
//! where the user's ranges do not reach (`internal`). Those of `leases`, `locks` and `jobs` have steps of their own (`action`).
//! The entries of caches may be evicted (`disposable`).
//!
//! # Determinism
//!
//! Members that have applied the same entries must hold the same state, and so the same [digest](StateMachine::digest).
//! This module therefore uses no clock, threads or random numbers, and always iterates in key order. It opens no file
//! either: the node opens the tables and passes them in. Data that may differ between members is marked as "not
//! replicated state".

#![deny(clippy::disallowed_methods)]

mod action;
mod batch;
mod cached_reply;
mod cancellation;
mod command;
mod command_ref;
pub(crate) mod disposable;
mod encoded;
mod expiry;
mod internal;
mod jobs;
pub(crate) mod layers;
mod leases;
mod lent;
mod limits;
mod locks;
mod machine;
mod old_entries;
mod old_locks;
mod operation;
mod outage;
mod overdue;
mod overlay;
mod plain;
mod prefix;
mod query;
mod read_ahead;
mod salvage;
pub(crate) mod session;
mod snapshot;
pub(crate) mod span;
mod store;
#[cfg(test)]
mod tests;
mod transaction;

pub use self::action::{Acquired, Action, Ending, IfTaken, JobImport, LeaseTerms, Renewal, Took};
pub use self::batch::{BATCH_BYTES_MAX, WRITES_PER_BATCH_MAX, WriteBatch};
pub(crate) use self::batch::{UnencodedWrite, WriteBatchBuilder};
pub use self::command::{
    ANCHORS_BYTES_MAX, ApplyOutcome, Command, LogTime, Proposal, Reply, Request, RequestId, SessionError,
    SessionId, SessionOwner, Write, WriteFingerprint,
};
pub(crate) use self::command_ref::{CommandRef, MapCommandKind};
pub(crate) use self::disposable::Rank;
pub use self::disposable::{EvictionSearch, SearchedWindow, Victim};
pub use self::internal::{INTERNAL_PREFIX, InternalSpace, is_internal};
pub(crate) use self::internal::{is_of_lease_lock_or_job, key_for_rights};
pub use self::jobs::{
    DEFAULT_PRIORITY, JobRecord, JobState, LastEnding, OldQueuePart, QueueKeys, QueuePart, QueueRecord,
    REASON_BYTES_MAX, job_in_place,
};
pub use self::layers::{FlushKind, FrozenTree, ReadResult, ResidentCopy};
pub use self::leases::lease_key;
pub use self::lent::{LentClock, LentMap};
pub use self::limits::{KEY_BYTES_MAX, LimitError, Limits, LimitsError, SESSION_WINDOW_MIN, VALUE_BYTES_MAX};
pub use self::locks::{Contender, LockKeys, PERMITS_MAX};
pub use self::machine::{ApplyError, StateMachine};
pub(crate) use self::operation::{WriteOperation, WriteRef};
pub(crate) use self::overdue::HiddenKeys;
pub use self::prefix::PrefixableKeys;
pub use self::query::changed_keys::ChangedKeys;
pub use self::query::history::{ChangeHistory, KeyChangeObserver, KeyEffect};
pub use self::query::past_state::{KeptStates, PastState};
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
pub(crate) use self::query::visit::{Visit, VisitEnd, VisitedState};
pub use self::query::watch::{KeyChange, MirrorLoadProgress, WatchRequest, WatchResponse};
pub use self::read_ahead::KeyLookup;
pub(crate) use self::read_ahead::ReadAheadKeys;
pub(crate) use self::salvage::RecordCounts;
pub(crate) use self::snapshot::outline::SnapshotWithoutPairs;
pub use self::snapshot::read::{SnapshotDecodeError, SnapshotDecoder};
pub(crate) use self::snapshot::salvage::{ContentSalvage, SalvagedRecord};
pub use self::snapshot::write::{SnapshotChunks, SnapshotImage};
pub(crate) use self::span::SpanBuilder;
pub use self::span::{MalformedSpan, MultiWriteSpan};
pub use self::store::footprint::{FootprintGrowth, WriteConditionState};
pub use self::store::pairs::Versioned;
pub use self::store::tree::KEYS_PER_PREFETCH_MAX;
pub(crate) use self::store::ttl::{EXPIRY_TIME_BYTES, map_key_length, queue_key_of, split_queue_key};
pub(crate) use self::transaction::PartsOwner;
pub use self::transaction::ttl_as_millis;
pub use self::transaction::{
    AbortReason, Aborted, CONDITIONS_MAX, Condition, NARROW_TRANSACTION_PARTS_MAX,
    PAIRS_COUNTED_OR_CLEARED_MAX, PAIRS_COUNTED_PER_TRANSACTION_MAX, STEPS_MAX, Transact, Transacted,
    Transaction, TransactionLimitError, TransactionWriteStep,
};
pub(crate) use self::transaction::{add_to_decimal, pushed_key, pushed_keys_range};
pub use crate::codec::CodecError;
pub(crate) use raftmap_storage::table::Direction;
