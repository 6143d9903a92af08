//! Ranges of a table whose pairs are all known to be removed.
//!
//! Until a merge drops them, each scan of a queue's head would pass every item that was ever taken. So scans leave a note, and
//! later ones jump. A note never becomes false: a pair of a table stays superseded, whatever is written later. Notes are in memory
//! only, and change no result.

use std::collections::VecDeque;

use bytes::Bytes;

/// The most notes for one table.
const SCAN_SKIP_HINTS_MAX: usize = 128;
/// The most notes of one growing range. The shorter ones serve readers of a state that is a few entries old.
const NESTED_SCAN_SKIP_HINTS_MAX: usize = 4;

/// All pairs of a table from `first` to `last`, both included, were removed by entries up to `index`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanSkipHint {
    /// The lowest key.
    pub first: Bytes,
    /// The highest key.
    pub last: Bytes,
    /// The latest of the removals.
    pub index: u64,
}

/// The notes of one table, newest first.
#[derive(Debug, Default)]
pub(super) struct ScanSkipHints(VecDeque<ScanSkipHint>);

impl ScanSkipHints {
    pub(super) fn note(&mut self, range: ScanSkipHint) {
        let mut stages = 0;
        self.0.retain(|other| {
            let is_stage = range.first <= other.first && other.last <= range.last;
            stages += usize::from(is_stage);
            !is_stage || stages < NESTED_SCAN_SKIP_HINTS_MAX
        });
        self.0.truncate(SCAN_SKIP_HINTS_MAX - 1);
        self.0.push_front(range);
    }

    /// The newest note that holds `key`, of removals before `index`.
    pub(super) fn newest_containing_key(&self, key: &[u8], index: u64) -> Option<ScanSkipHint> {
        self.0
            .iter()
            .find(|range| range.index < index && *range.first <= *key && *key <= *range.last)
            .cloned()
    }
}
