//! Removes a range of a map with layers in one pass: the scan knows each pair's length, so no key is looked up.

use bytes::Bytes;
use raftmap_storage::table::{Direction, KeySpace, ScanSkipHint, TablePart};

use super::{MergedScan, ReadResult};
use crate::kv::query::history::{KeyChangeObserver, KeyEffect};
use crate::kv::query::scan::Keys;
use crate::kv::store::pairs::PairStore;
use crate::kv::transaction::PAIRS_COUNTED_OR_CLEARED_MAX;

/// A clear of fewer pairs leaves no hint.
const HINTED_PAIRS_MIN: usize = 16;

/// A pair that a clear has found. Its key ends at `key_end` of the keys of all.
struct ClearedPair {
    key_end: usize,
    value_length: usize,
    is_in_table: bool,
}

impl PairStore {
    /// Removes `keys`, and returns their number. `None`: there are too many or no layers, and nothing has changed.
    ///
    /// Only for a committed entry: the hints that it leaves in the tables are seen by every copy of the map.
    pub(in crate::kv) fn clear_through_layers(
        &mut self,
        keys: &Keys,
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<Option<usize>> {
        let Some(pairs) = self.layered_pairs() else { return Ok(None) };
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
        let mut last = 0..0;
        for pair in &cleared {
            last = last.end..pair.key_end;
            let key = &key_bytes[last.clone()];
            self.remove_existing_pair(key, pair.value_length, !pair.is_in_table);
            self.set_expiry(key, true, None)?;
            observer(key, KeyEffect::Removed);
        }
        if cleared.len() >= HINTED_PAIRS_MIN {
            self.hint_cleared_range(keys.start_key(), &key_bytes[last]);
        }
        Ok(Some(cleared.len()))
    }

    fn hint_cleared_range(&self, first: &[u8], last: &[u8]) {
        let Some(layers) = &self.layers else { return };
        let hint = ScanSkipHint {
            first: Bytes::copy_from_slice(first),
            last: Bytes::copy_from_slice(last),
            index: layers.index,
        };
        for table in &layers.older.tables {
            if table
                .key_range(TablePart::Pairs)
                .is_some_and(|(lowest, highest)| **lowest <= *last && *first <= **highest)
            {
                sometimes!("a clear left a hint");
                table.add_scan_skip_hint(KeySpace::Pairs, hint.clone());
            }
        }
    }
}
