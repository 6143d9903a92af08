//! The cursors of `SCAN`.
//!
//! A scan of the map resumes after a key, but Redis clients expect a cursor to be a number. The listener therefore
//! numbers the keys at which pages have ended, and remembers the most recent ones. A cursor is valid only at the
//! listener that has issued it.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;

use crate::redis::resp::parse_canonical_integer;

/// The most unused cursors that are remembered, and separately the most used ones. Beyond this number, the oldest
/// cursor is forgotten.
const SCAN_CURSORS_MAX: usize = 4_096;
/// The size of the first cursor. Later ones then stay within 53 bits, which every language can represent exactly.
const FIRST_CURSOR_BITS: u32 = 52;

/// The cursors of one listener.
pub(in crate::redis) struct ScanCursors(Mutex<ScanCursorTables>);

/// Maps each remembered cursor to the key after which its scan resumes.
struct ScanCursorTables {
    /// The number of the newest cursor.
    last: i64,
    /// The cursors that no client has sent back yet: one for each scan in progress. They are kept apart from the used
    /// cursors, so that the many pages of a long scan cannot evict another scan's cursor.
    unused: BTreeMap<i64, Bytes>,
    /// The cursors that clients have sent back, which are kept in case a client asks for the same page again.
    used: BTreeMap<i64, Bytes>,
}

impl ScanCursors {
    /// Returns an empty table. Numbering starts at random, so that a cursor from another node is rejected.
    pub(in crate::redis) fn new() -> Self {
        let last = (RandomState::new().hash_one(()) >> (u64::BITS - FIRST_CURSOR_BITS)) as i64;
        Self(Mutex::new(ScanCursorTables { last, unused: BTreeMap::new(), used: BTreeMap::new() }))
    }

    /// Returns a new cursor that resumes a scan after the key `after`.
    pub(in crate::redis) fn new_cursor(&self, after: Bytes) -> i64 {
        let known = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.last += 1;
        insert_cursor_evicting_oldest(&mut known.unused, known.last, after);
        known.last
    }

    /// Returns the key after which `cursor` resumes, and marks the cursor as used. Returns `None` for an unknown
    /// cursor.
    pub(in crate::redis) fn resume_key(&self, cursor: &[u8]) -> Option<Bytes> {
        let cursor = parse_canonical_integer(cursor)?;
        let known = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let after = known.unused.remove(&cursor).or_else(|| known.used.remove(&cursor))?;
        insert_cursor_evicting_oldest(&mut known.used, cursor, after.clone());
        Some(after)
    }
}

fn insert_cursor_evicting_oldest(cursors: &mut BTreeMap<i64, Bytes>, cursor: i64, after: Bytes) {
    if cursors.len() == SCAN_CURSORS_MAX {
        cursors.pop_first();
    }

    // Copy the key, because it may share its buffer with a whole page, which it would keep alive.
    cursors.insert(cursor, Bytes::copy_from_slice(&after));
}
