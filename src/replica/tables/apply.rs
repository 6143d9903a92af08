//! Applies a batch of committed entries to a clone of the map.
//!
//! A write to a map with tables may have to read the disk, and that read can fail or be slow. So the entries are
//! applied to a clone, and their results are buffered. If a read fails, the clone is dropped and nothing has changed.
//! Otherwise the replica adopts the clone as its map.
//!
//! The replica first calls [`apply_to_clone`] itself, with only the block cache. After a cache miss, a background job
//! calls [`ApplyBatch::run`], which may wait for the disk.
//!
//! An entry holds either one command, or a [span](crate::kv::span).

use raftmap_storage::table::TableError;
use raftmap_storage::types::{Entry, Position};

use crate::kv::{
    ApplyError, ApplyOutcome, ChangeHistory, KeyEffect, KeyLookup, MultiWriteSpan, ReadAheadKeys,
    StateMachine,
};
use crate::raft::entry::{self, EntryKind};
use crate::replica::stop::StopReason;

/// A batch ends once its changed keys and values reach this many bytes. This bounds the buffered results.
const APPLY_BATCH_CHANGED_BYTES_MAX: usize = 4 << 20;

/// The input of a job that applies entries.
#[derive(Debug)]
pub struct ApplyBatch {
    /// A clone of the map before the entries, whose reads may wait for the disk.
    pub(in crate::replica) map: StateMachine,
    /// Consecutive entries that hold commands or spans.
    pub(in crate::replica) entries: Vec<Entry>,
    /// The batch ends early once the map's changes in memory reach this many bytes.
    pub(in crate::replica) tree_bytes_max: u64,
    /// The batch also ends early once its entries look up this many keys.
    pub(in crate::replica) keys_max: usize,
}

/// The result of applying the first entries of a batch, of which there is at least one.
#[derive(Debug)]
pub struct AppliedEntryBatch {
    /// The position that the map had applied before the batch.
    pub(in crate::replica) base: Position,
    /// The map after the batch.
    pub(in crate::replica) map: StateMachine,
    /// The number of entries that were applied.
    pub(in crate::replica) entries: usize,
    /// The outcome of each write, in log order.
    pub(in crate::replica) outcomes: Vec<(Position, ApplyOutcome)>,
    /// The keys that the writes have changed, for watches.
    pub(in crate::replica) changes: ChangeHistory,
    /// The number of transactions in the batch's spans, for metrics.
    pub(in crate::replica) span_transactions: usize,
}

/// Why an entry was not applied.
#[derive(Debug)]
pub enum ApplyBatchError {
    /// A table cannot be read, or the read would have to wait for the disk.
    Table(TableError),
    /// The entry cannot be decoded.
    Entry(StopReason),
}

/// Receives the results of writes as they are applied.
pub(in crate::replica) trait WriteObserver {
    /// Reports that the write at `index` has changed `key`.
    fn on_key_changed(&mut self, index: u64, key: &[u8], effect: KeyEffect<'_>);

    /// Reports the outcome of the write at `position`, after all of its changes.
    fn on_outcome(&mut self, position: Position, outcome: ApplyOutcome);
}

/// Applies an entry that holds a command or a span. Returns the number of transactions in the span, or 0 for a command.
#[inline]
pub(in crate::replica) fn apply_commands(
    map: &mut StateMachine,
    entry: &Entry,
    results: &mut impl WriteObserver,
) -> Result<usize, ApplyBatchError> {
    if holds_span(entry) {
        return apply_span(map, entry, results);
    }

    let position = entry.position;
    let on_change = |key: &[u8], effect: KeyEffect<'_>| results.on_key_changed(position.index.0, key, effect);
    let outcome = match map.apply_bytes(position, command_body(entry), on_change) {
        Ok(outcome) => outcome,
        Err(ApplyError::Malformed(error)) => {
            return Err(ApplyBatchError::Entry(undecodable_entry_error(entry, &error)));
        }
        Err(ApplyError::Table(error)) => return Err(ApplyBatchError::Table(error)),
    };
    results.on_outcome(position, outcome);
    Ok(0)
}

/// Applies each write of a span at its own log index. Returns how many of the writes are transactions.
#[inline]
fn apply_span(
    map: &mut StateMachine,
    entry: &Entry,
    results: &mut impl WriteObserver,
) -> Result<usize, ApplyBatchError> {
    let (count, body) = entry::split_span_payload(&entry.payload);
    let span = MultiWriteSpan::decode(count, body)
        .map_err(|error| ApplyBatchError::Entry(undecodable_entry_error(entry, &error)))?;

    for (place_in_span, position) in entry::spanned_positions(entry).enumerate() {
        let on_change =
            |key: &[u8], effect: KeyEffect<'_>| results.on_key_changed(position.index.0, key, effect);
        let outcome =
            map.apply_from_span(position, &span, place_in_span, on_change).map_err(ApplyBatchError::Table)?;
        results.on_outcome(position, outcome);
    }
    Ok(span.transaction_count())
}

#[inline]
fn holds_span(entry: &Entry) -> bool {
    matches!(entry::entry_kind(&entry.payload), Ok(EntryKind::Span))
}

/// Returns the encoded command of an entry, which follows the one-byte tag of the entry's kind.
#[inline]
fn command_body(entry: &Entry) -> &[u8] {
    entry.payload.get(1..).unwrap_or_default()
}

/// Returns the reason to stop the node at a committed entry that it cannot decode.
pub(in crate::replica) fn undecodable_entry_error(entry: &Entry, what: &dyn std::fmt::Display) -> StopReason {
    StopReason::Entry { index: entry.position.index, term: entry.position.term, what: what.to_string() }
}

impl ApplyBatch {
    /// Applies the batch, waiting for the disk where necessary.
    ///
    /// `read_ahead` is first called with the keys that the entries will look up, so that it can fetch their blocks
    /// together.
    ///
    /// # Errors
    /// See [`ApplyBatchError`].
    pub fn run(
        mut self,
        read_ahead: impl FnOnce(&StateMachine, Vec<KeyLookup>),
    ) -> Result<AppliedEntryBatch, ApplyBatchError> {
        // Collect the keys of as many entries as `keys_max` allows, but of at least one entry.
        let mut keys = ReadAheadKeys::new(&self.map);
        let mut taken = 0;
        for entry in &self.entries {
            if holds_span(entry) {
                // A span that cannot be decoded is reported when it is applied.
                let (count, body) = entry::split_span_payload(&entry.payload);
                if let Ok(span) = MultiWriteSpan::decode(count, body) {
                    keys.add_span(&span);
                }
            } else {
                keys.add_proposal(command_body(entry));
            }

            taken += 1;
            if keys.count() >= self.keys_max {
                break;
            }
        }
        self.entries.truncate(taken);

        let keys = keys.finish();
        self.map.remember_searches(keys.iter().map(|lookup| &lookup.key));
        read_ahead(&self.map, keys);
        apply_to_clone(self.map, &self.entries, self.tree_bytes_max)
    }
}

/// Applies `entries` to `map`. Stops after the entry with which the map's changes in memory reach `tree_bytes_max`, or
/// the buffered changes reach [`APPLY_BATCH_CHANGED_BYTES_MAX`].
pub(in crate::replica) fn apply_to_clone<'a>(
    mut map: StateMachine,
    entries: impl IntoIterator<Item = &'a Entry>,
    tree_bytes_max: u64,
) -> Result<AppliedEntryBatch, ApplyBatchError> {
    let mut results =
        BufferedApplyResults { outcomes: Vec::new(), changes: ChangeHistory::new(usize::MAX), bytes: 0 };
    let base = map.applied();

    let mut applied = 0;
    let mut span_transactions = 0;
    for entry in entries {
        span_transactions += apply_commands(&mut map, entry, &mut results)?;
        applied += 1;
        if map.active_tree_memory_bytes() >= tree_bytes_max || results.bytes >= APPLY_BATCH_CHANGED_BYTES_MAX
        {
            break;
        }
    }

    let BufferedApplyResults { outcomes, changes, .. } = results;
    Ok(AppliedEntryBatch { base, map, entries: applied, outcomes, changes, span_transactions })
}

/// The results of a batch. Neither clients nor watches see them until the replica adopts the batch.
struct BufferedApplyResults {
    outcomes: Vec<(Position, ApplyOutcome)>,
    changes: ChangeHistory,
    /// The total size of the keys and values in `changes`.
    bytes: usize,
}

impl WriteObserver for BufferedApplyResults {
    fn on_key_changed(&mut self, index: u64, key: &[u8], effect: KeyEffect<'_>) {
        self.bytes += key.len();
        if let KeyEffect::Stored(value) = effect {
            self.bytes += value.len();
        }
        self.changes.record_change(index, key, effect);
    }

    fn on_outcome(&mut self, position: Position, outcome: ApplyOutcome) {
        self.outcomes.push((position, outcome));
    }
}
