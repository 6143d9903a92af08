//! A batch of committed entries, applied to a clone of a map with tables. After a failed read of a table, nothing has changed.

use raftmap_storage::table::TableError;
use raftmap_storage::types::{Entry, Position};

use crate::kv::{
    ApplyError, ApplyOutcome, ChangeHistory, KeyEffect, MultiWriteSpan, ReadAheadKeys, StateMachine,
};
use crate::node::core::stop::StopReason;
use crate::raft::entry::{self, EntryKind};

/// A batch ends once its changes have this many bytes.
const APPLY_BATCH_CHANGED_BYTES_MAX: usize = 4 << 20;

/// Entries that hold commands, and the map before them.
#[derive(Debug)]
pub struct ApplyBatch {
    pub(in crate::node::core::replica) map: StateMachine,
    pub(in crate::node::core::replica) entries: Vec<Entry>,
    /// The batch ends early once the tree is this large.
    pub(super) tree_bytes_max: u64,
    /// It also ends once it has read ahead for this many keys.
    pub(super) keys_max: usize,
}

/// The first entries of a batch, at least one, applied.
#[derive(Debug)]
pub struct AppliedEntryBatch {
    /// The position of the map before them.
    pub(in crate::node::core::replica) base: Position,
    pub(in crate::node::core::replica) map: StateMachine,
    pub(in crate::node::core::replica) entries: usize,
    pub(super) outcomes: Vec<(Position, ApplyOutcome)>,
    pub(in crate::node::core::replica) changes: ChangeHistory,
    pub(in crate::node::core::replica) span_transactions: usize,
}

/// Why an entry was not applied.
#[derive(Debug)]
pub enum ApplyBatchError {
    /// A table cannot be read, or not without waiting.
    Table(TableError),
    /// The entry cannot be decoded.
    Entry(StopReason),
}

/// Takes what the writes of an entry do.
pub(super) trait WriteObserver {
    fn on_key_changed(&mut self, index: u64, key: &[u8], effect: KeyEffect<'_>);
    fn on_outcome(&mut self, position: Position, outcome: ApplyOutcome);
}

/// Applies an entry that is a command or a span. Returns how many transactions a span has.
#[inline]
pub(super) fn apply_commands(
    map: &mut StateMachine,
    entry: &Entry,
    results: &mut impl WriteObserver,
) -> Result<usize, ApplyBatchError> {
    let position = entry.position;
    if !matches!(entry::entry_kind(&entry.payload), Ok(EntryKind::Span)) {
        let body = entry.payload.get(1..).unwrap_or_default();
        match map
            .apply_bytes(position, body, |key, effect| results.on_key_changed(position.index.0, key, effect))
        {
            Ok(outcome) => results.on_outcome(position, outcome),
            Err(ApplyError::Malformed(error)) => {
                return Err(ApplyBatchError::Entry(undecodable_entry_error(entry, &error)));
            }
            Err(ApplyError::Table(error)) => return Err(ApplyBatchError::Table(error)),
        }
        return Ok(0);
    }
    let (count, body) = entry::split_span_payload(&entry.payload);
    let span = MultiWriteSpan::decode(count, body)
        .map_err(|error| ApplyBatchError::Entry(undecodable_entry_error(entry, &error)))?;
    for (position_in_batch, position) in entry::spanned_positions(entry).enumerate() {
        let changed =
            |key: &[u8], effect: KeyEffect<'_>| results.on_key_changed(position.index.0, key, effect);
        let outcome = map
            .apply_from_span(position, &span, position_in_batch, changed)
            .map_err(ApplyBatchError::Table)?;
        results.on_outcome(position, outcome);
    }
    Ok(span.transaction_count())
}

pub(super) fn undecodable_entry_error(entry: &Entry, what: &dyn std::fmt::Display) -> StopReason {
    StopReason::Entry { index: entry.position.index, term: entry.position.term, what: what.to_string() }
}

impl ApplyBatch {
    /// Applies the batch to a map that blocks. `read_ahead` first gets the keys that the entries look up.
    ///
    /// # Errors
    /// See [`ApplyBatchError`].
    pub fn run(
        mut self,
        read_ahead: impl FnOnce(&StateMachine, Vec<bytes::Bytes>),
    ) -> Result<AppliedEntryBatch, ApplyBatchError> {
        let mut keys = ReadAheadKeys::new(&self.map);
        let mut entries = 0;
        while let Some(entry) = self.entries.get(entries)
            && (entries == 0 || keys.count() < self.keys_max)
        {
            if matches!(entry::entry_kind(&entry.payload), Ok(EntryKind::Span)) {
                let (count, body) = entry::split_span_payload(&entry.payload);
                for span in MultiWriteSpan::decode(count, body).iter() {
                    keys.add_span(span);
                }
            } else {
                keys.add_proposal(entry.payload.get(1..).unwrap_or_default());
            }
            entries += 1;
        }
        self.entries.truncate(entries);
        read_ahead(&self.map, keys.finish());
        apply_to_clone(self.map, &self.entries, self.tree_bytes_max)
    }
}

/// Applies `entries` until the tree has `tree_bytes_max`.
pub(super) fn apply_to_clone<'a>(
    mut map: StateMachine,
    entries: impl IntoIterator<Item = &'a Entry>,
    tree_bytes_max: u64,
) -> Result<AppliedEntryBatch, ApplyBatchError> {
    let mut kept =
        BufferedApplyResults { outcomes: Vec::new(), changes: ChangeHistory::new(usize::MAX), bytes: 0 };
    let base = map.applied();
    let mut applied = 0;
    let mut span_transactions = 0;
    for entry in entries {
        span_transactions += apply_commands(&mut map, entry, &mut kept)?;
        applied += 1;
        if map.active_tree_memory_bytes() >= tree_bytes_max || kept.bytes >= APPLY_BATCH_CHANGED_BYTES_MAX {
            break;
        }
    }
    let BufferedApplyResults { outcomes, changes, .. } = kept;
    Ok(AppliedEntryBatch { base, map, entries: applied, outcomes, changes, span_transactions })
}

/// Results that nothing sees before the replica adopts their batch.
struct BufferedApplyResults {
    outcomes: Vec<(Position, ApplyOutcome)>,
    changes: ChangeHistory,
    bytes: usize,
}

impl WriteObserver for BufferedApplyResults {
    fn on_key_changed(&mut self, index: u64, key: &[u8], effect: KeyEffect<'_>) {
        self.bytes += key.len() + if let KeyEffect::Stored(value) = effect { value.len() } else { 0 };
        self.changes.record_change(index, key, effect);
    }

    fn on_outcome(&mut self, position: Position, outcome: ApplyOutcome) {
        self.outcomes.push((position, outcome));
    }
}
