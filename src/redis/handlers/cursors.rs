//! The numeric cursors of `SCAN`, each of which stands for the key to resume after.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;

use crate::redis::resp::parse_canonical_integer;

/// The most unused cursors, and separately the most used ones. Beyond it the oldest is forgotten.
const SCAN_CURSORS_MAX: usize = 4_096;

/// The cursors of one listener.
pub(in crate::redis) struct ScanCursors(Mutex<ScanCursorTables>);

struct ScanCursorTables {
    last: i64,
    /// One for each scan in progress, so that a long scan evicts no other scan's.
    unused: BTreeMap<i64, Bytes>,
    /// Kept for clients that ask for a page again.
    used: BTreeMap<i64, Bytes>,
}

impl ScanCursors {
    /// Numbering starts at random, so that another node's cursor is rejected. Cursors fit in 53 bits, which every language can
    /// represent.
    pub(in crate::redis) fn new() -> Self {
        let last = (RandomState::new().hash_one(()) >> 12) as i64;
        Self(Mutex::new(ScanCursorTables { last, unused: BTreeMap::new(), used: BTreeMap::new() }))
    }

    pub(in crate::redis) fn new_cursor(&self, after: Bytes) -> i64 {
        let known = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.last += 1;
        insert_cursor_evicting_oldest(&mut known.unused, known.last, after);
        known.last
    }

    pub(in crate::redis) fn resume_key(&self, cursor: &[u8]) -> Option<Bytes> {
        let (known, cursor) =
            (&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner), parse_canonical_integer(cursor)?);
        let after = known.unused.remove(&cursor).or_else(|| known.used.remove(&cursor))?;
        insert_cursor_evicting_oldest(&mut known.used, cursor, after.clone());
        Some(after)
    }
}

fn insert_cursor_evicting_oldest(cursors: &mut BTreeMap<i64, Bytes>, cursor: i64, after: Bytes) {
    if cursors.len() == SCAN_CURSORS_MAX {
        cursors.pop_first();
    }
    // A copy, because the key may share its buffer with a whole page.
    cursors.insert(cursor, Bytes::copy_from_slice(&after));
}
