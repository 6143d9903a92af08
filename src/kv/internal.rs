//! The internal key space: pairs that the library keeps for itself, out of the reach of the user's ranges.
//!
//! An internal key is [`INTERNAL_PREFIX`], one byte for its [`InternalSpace`], and a *name*. The name is a key of the user,
//! such as that of a lock, and decides who has the right to the internal key.
//!
//! Internal keys are stored like any other. But a range has them only if it begins among them. Any other range jumps over
//! them, and so is read as two *parts*:
//!
//! ```text
//! Keys::all()     a  b  ...  z  \xff  |  \xff\xffraftmap\xc1...  |  \xff\xff\xff
//!                 the first part         left out                   the second part
//! ```

use std::borrow::Cow;

use bytes::Bytes;
use raftmap_storage::table::Direction;

use super::layers::ReadResult;
use super::prefix::first_key_after_prefix;
use super::query::scan::{Keys, Page, Scan};
use super::store::pairs::PairStore;

/// The start of every internal key. It is not text in UTF-8, and sorts after nearly all other keys.
pub const INTERNAL_PREFIX: &[u8] = b"\xff\xffraftmap\xc1";
/// The length in bytes of an internal key without its name.
pub(crate) const INTERNAL_HEAD_BYTES: usize = INTERNAL_PREFIX.len() + 1;
/// The byte before a segment of a lock's name that begins like a contender's digits, or with this byte.
pub(super) const LOCK_ESCAPE: u8 = b'~';

/// A part of the internal key space. The discriminant is stored in the keys. A space with data also belongs in
/// [`Self::EXPORTED`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum InternalSpace {
    /// The contenders for locks, semaphores and elections.
    Locks = b'l',
    /// What each typed map has recorded of itself.
    TypedMaps = b't',
    /// The prefixes under which the cluster serves Redis clients.
    RedisPrefixes = b'r',
    /// What the Python package keeps for Django, `limits` and `memoize`. Some of it is disposable.
    Python = b'p',
    /// The work queues of release 0.9.0, until they are converted.
    OldQueues = b'q',
    /// Work queues and their jobs.
    Jobs = b'j',
    /// Which queues have had jobs.
    UsedQueues = b'u',
    /// How far each imported file has come.
    Imports = b'i',
    /// Leases, and the lists of their property.
    Leases = b'e',
    /// Never stored. The condition of a held lock has such a key until the client commits it.
    HeldLocks = b'h',
}

impl InternalSpace {
    /// The spaces of leases, locks and jobs, whose keys depend on each other.
    pub(crate) const OF_ACTIONS: [Self; 3] = [Self::Leases, Self::Locks, Self::Jobs];

    /// The spaces with the user's data, in key order. The others are *local*: their keys mean nothing in another map, and so are
    /// neither exported nor counted.
    pub const EXPORTED: &[Self] = &[Self::Jobs, Self::Python, Self::OldQueues, Self::TypedMaps];

    /// Returns the name in `key`, or `None` if `key` is in none of the [exported](Self::EXPORTED) spaces.
    pub fn exported_name_in(key: &[u8]) -> Option<&[u8]> {
        Self::EXPORTED.iter().find_map(|space| space.name_in(key))
    }

    /// Returns whether a pair is a lock of Django's cache. Its holder releases it only in its own map.
    pub fn is_cache_lock(key: &[u8], value: &[u8]) -> bool {
        Self::Python.name_in(key).is_some() && value.starts_with(b"l")
    }

    /// Returns the internal key for `name` in this space.
    pub fn key(self, name: &[u8]) -> Bytes {
        [INTERNAL_PREFIX, &[self as u8], name].concat().into()
    }

    /// Returns the name in `key`, or `None` if `key` is not in this space.
    pub fn name_in(self, key: &[u8]) -> Option<&[u8]> {
        key.strip_prefix(INTERNAL_PREFIX)?.strip_prefix(&[self as u8])
    }
}

/// Returns whether `key` is in the internal key space.
#[inline]
pub fn is_internal(key: &[u8]) -> bool {
    key.starts_with(INTERNAL_PREFIX)
}

/// How many keys of a map are internal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct InternalCounts {
    pub(crate) all: usize,
    /// Those that are not [exported](InternalSpace::EXPORTED). This lacks any that 0.9.0 has written to tables.
    pub(crate) local: usize,
}

impl InternalCounts {
    /// Counts `key` in or out, if it is internal.
    #[inline]
    pub(crate) fn add(&mut self, key: &[u8], by: isize) {
        if !is_internal(key) {
            return;
        }
        self.all = self.all.saturating_add_signed(by);
        if InternalSpace::exported_name_in(key).is_none() {
            self.local = self.local.saturating_add_signed(by);
        }
    }
}

/// Returns the key on which a client needs rights to use `key`: the name of an internal key, and any other key itself. The keys
/// that have no name of the user's need the rights to all keys.
pub(crate) fn key_for_rights(key: &[u8]) -> Cow<'_, [u8]> {
    if let Some(name) = InternalSpace::Locks.name_in(key) {
        return unescaped(name);
    }
    let is_nameless = InternalSpace::Leases.name_in(key).or(InternalSpace::UsedQueues.name_in(key)).is_some();
    match is_internal(key) {
        true => key.get(INTERNAL_HEAD_BYTES..).filter(|_| !is_nameless).unwrap_or_default().into(),
        false => key.into(),
    }
}

/// Returns the name of a key in [`InternalSpace::Locks`] as the user has spelled it.
fn unescaped(name: &[u8]) -> Cow<'_, [u8]> {
    if !name.contains(&LOCK_ESCAPE) {
        return name.into();
    }
    let segments = name
        .split(|byte| *byte == b'/')
        .map(|segment| segment.strip_prefix(&[LOCK_ESCAPE]).unwrap_or(segment));
    Vec::from_iter(segments).join(&b'/').into()
}

/// Returns whether `key` is of a lease, a lock or a job.
pub(crate) fn is_of_lease_lock_or_job(key: &[u8]) -> bool {
    is_internal(key) && InternalSpace::OF_ACTIONS.iter().any(|space| space.name_in(key).is_some())
}

impl Keys {
    /// Returns whether a read or a clear of this range includes `key`.
    pub fn reaches(&self, key: &[u8]) -> bool {
        self.contains(key) && (!is_internal(key) || is_internal(self.start_key()))
    }

    /// Returns the range on which a client needs rights to use this range, or `None` if that is this range itself.
    pub(crate) fn range_for_rights(&self) -> Option<Self> {
        let start = self.start_key();
        if !is_internal(start) {
            return None;
        }

        // A range that leaves its space may have any names.
        let head = start.get(..INTERNAL_HEAD_BYTES).filter(|head| self.is_within_prefix(head));
        let Some(head) = head else { return Some(Self::all()) };

        // Escaped names of locks sort differently, but a prefix stays a prefix.
        if let Self::Range { end, .. } = self
            && InternalSpace::Locks.name_in(start).is_some()
            && [Some(start), end.as_deref()].into_iter().flatten().any(|bound| bound.contains(&LOCK_ESCAPE))
        {
            let shared =
                start.iter().zip(end.iter().flatten()).take_while(|(one, other)| one == other).count();
            return Self::prefix(&start[..shared.max(head.len())]).range_for_rights();
        }

        let name = |key: &[u8]| key.starts_with(head).then(|| Bytes::copy_from_slice(&key_for_rights(key)));
        let start = name(start).unwrap_or_default();
        Some(match self {
            Self::Prefix(_) => Self::Prefix(start),
            Self::Range { end, .. } => Self::Range { start, end: end.as_deref().and_then(name) },
        })
    }
}

impl PairStore {
    /// Returns the two parts of a range that must jump over internal keys, in the order in which they are read. Returns
    /// `None` for any other range.
    #[inline]
    pub(super) fn parts_around_internal(&self, keys: &Keys, direction: Direction) -> Option<[Keys; 2]> {
        if self.internal.all == 0 || is_internal(keys.start_key()) || !keys.contains(INTERNAL_PREFIX) {
            return None;
        }

        let start = Bytes::copy_from_slice(keys.start_key());
        let below = Keys::Range { start, end: Some(Bytes::from_static(INTERNAL_PREFIX)) };
        let above = Keys::Range { start: first_key_after_prefix(INTERNAL_PREFIX)?, end: keys.end_key() };
        Some(match direction {
            Direction::Ascending => [below, above],
            Direction::Descending => [above, below],
        })
    }

    /// Returns the next page of `scan` without internal keys. `read` returns a page of all stored keys.
    #[inline]
    pub(super) fn page_around_internal(
        &self,
        scan: &Scan,
        direction: Direction,
        read: impl Fn(&Self, &Scan) -> ReadResult<Page>,
    ) -> ReadResult<Page> {
        let Some([first, second]) = self.parts_around_internal(&scan.keys, direction) else {
            return read(self, scan);
        };

        let first = read(self, &Scan { keys: first, ..scan.clone() })?;
        if first.more {
            return Ok(first);
        }
        let second = read(self, &Scan { keys: second, ..scan.clone() })?;
        Ok(first.merge(second, direction, scan.limit))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_internal_range_needs_the_rights_to_every_name_in_it() {
        let lock = |name: &str| InternalSpace::Locks.key(name.as_bytes());
        let check = |keys: Keys, is_allowed| {
            assert_eq!(keys.range_for_rights().unwrap().is_within_prefix(b"app/"), is_allowed, "{keys:?}");
        };

        assert_eq!(*key_for_rights(&lock("app/job")), *b"app/job");
        assert_eq!(*key_for_rights(&lock("~00001/~~job/")), *b"00001/~job/");
        assert!(key_for_rights(&InternalSpace::Leases.key(b"app/")).is_empty());
        check(Keys::prefix(lock("app/job/")), true);
        check(Keys::Range { start: lock("app/a"), end: Some(lock("app/b")) }, true);
        check(Keys::prefix(lock("ap")), false);
        check(Keys::Range { start: lock("app/~0000/a"), end: Some(lock("app/~0000/b")) }, true);
        check(Keys::Range { start: lock("app/"), end: Some(lock("~app/z")) }, false);
        check(Keys::prefix(INTERNAL_PREFIX), false);
        check(Keys::Range { start: lock("app/a"), end: Some(lock("b")) }, false);
        check(Keys::Range { start: lock("app/a"), end: Some(InternalSpace::TypedMaps.key(b"app/b")) }, false);
        check(Keys::Range { start: lock("app/a"), end: None }, false);
    }
}
