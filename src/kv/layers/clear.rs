//! Removes a range of keys in one pass, in a map that keeps its older pairs in LSM tables.
//!
//! The map tracks its size, so a delete must know the length of the value that it removes. Deleting a range key by key
//! would look up each key in the tables again. Here a single scan finds the keys together with those lengths.
//!
//! The removed pairs stay in their tables until a merge, and would slow down every later scan of the range. A large
//! clear therefore leaves a *hint* in each table, which tells scans that they can jump over the range.

use bytes::Bytes;
use raftmap_storage::table::{Direction, KeySpace, ScanSkipHint, TablePart};

use super::{MergedScan, ReadResult};
use crate::kv::query::history::{KeyChangeObserver, KeyEffect};
use crate::kv::query::scan::Keys;
use crate::kv::store::pairs::PairStore;
use crate::kv::transaction::PAIRS_COUNTED_OR_CLEARED_MAX;

/// The minimum number of pairs that a clear must remove to leave a hint.
const HINTED_PAIRS_MIN: usize = 16;

/// A pair that the scan has found, and that is about to be removed.
struct ClearedPair {
    /// The offset at which the key ends in the buffer of all keys. It begins where the previous key ends.
    key_end: usize,
    value_length: usize,
    /// Whether the pair's current value is in a table, and not in memory.
    is_in_table: bool,
}

impl PairStore {
    /// Removes the range `keys` for a transaction's *clear* step, and returns the number of pairs removed. Calls
    /// `observer` for each removed key.
    ///
    /// Returns `None`, and changes nothing, if the map has no tables or the range spans internal keys or has more than
    /// `PAIRS_COUNTED_OR_CLEARED_MAX` pairs. The caller then removes the keys one by one, or aborts the transaction.
    ///
    /// All clones of the map share the tables, and so see the hints. After a trial run on a clone, the caller must call
    /// `StateMachine::forget_later_scan_hints`.
    pub(in crate::kv) fn clear_through_layers(
        &mut self,
        keys: &Keys,
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<Option<usize>> {
        let Some(pairs) = self.layered_pairs() else { return Ok(None) };
        if self.parts_around_internal(keys, Direction::Ascending).is_some() {
            return Ok(None);
        }

        // Collect the pairs first, because the scan borrows the map. All keys go into one buffer.
        let end = keys.end_key();
        let mut scan = MergedScan::new(pairs, (keys.start_key(), end.as_deref()), Direction::Ascending)?;
        let mut key_bytes = Vec::new();
        let mut cleared = Vec::new();
        while let Some((key, _)) = scan.current_key()? {
            if cleared.len() == PAIRS_COUNTED_OR_CLEARED_MAX as usize {
                return Ok(None);
            }
            key_bytes.extend_from_slice(key);
            let (value_length, is_in_table) = scan.locate_current_value()?;
            cleared.push(ClearedPair { key_end: key_bytes.len(), value_length, is_in_table });
            scan.advance()?;
        }
        drop(scan);

        // Remove the pairs. Each key has existed, and so may have a TTL to remove too.
        let mut key_range = 0..0;
        for pair in &cleared {
            key_range = key_range.end..pair.key_end;
            let key = &key_bytes[key_range.clone()];
            self.remove_existing_pair(key, pair.value_length, !pair.is_in_table);
            self.set_expiry(key, true, None)?;
            observer(key, KeyEffect::Removed);
        }

        // After the loop, `key_range` locates the last key.
        if cleared.len() >= HINTED_PAIRS_MIN {
            let last_key = &key_bytes[key_range];
            self.hint_cleared_range(keys.start_key(), last_key);
        }
        Ok(Some(cleared.len()))
    }

    /// Notes in each overlapping table that the current entry has removed all keys from `first` to `last`, inclusive.
    /// The hint carries the entry's index, so that scans of older states ignore it.
    fn hint_cleared_range(&self, first: &[u8], last: &[u8]) {
        let Some(layers) = &self.layers else { return };
        let hint = ScanSkipHint {
            first: Bytes::copy_from_slice(first),
            last: Bytes::copy_from_slice(last),
            index: layers.index,
        };

        for table in &layers.older.tables {
            let Some((lowest, highest)) = table.key_range(TablePart::Pairs) else { continue };
            let overlaps = **lowest <= *last && *first <= **highest;
            if overlaps {
                sometimes!("a clear left a hint");
                table.add_scan_skip_hint(KeySpace::Pairs, hint.clone());
            }
        }
    }
}
