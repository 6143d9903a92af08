//! *Disposable* pairs: the entries of caches, which the leader evicts to make
//! space for other writes (`replica/machine/writes/eviction.rs`).
//!
//! Only a pair in [`InternalSpace::Python`] can be disposable. There the first byte of a value tells its kind:
//!
//! | first byte | kind | [`Rank`] |
//! |---|---|---|
//! | `c` | what Django's `set` has stored | `Computed` |
//! | `r` | a result of `memoize` | `Computed` |
//! | `b` | a large value of Django's `add` | `Added` |
//! | any other | a session, a counter, a lock or other state | none |
//!
//! The map keeps no index of these pairs. A [search](EvictionSearch) takes the oldest from one *window* of consecutive keys,
//! so its cost does not depend on the size of the map. The entry that removes them names each with its version, and thereby
//! spares a key that was written in between.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::internal::InternalSpace;
use super::layers::ReadResult;
use super::machine::StateMachine;
use super::query::history::KeyChangeObserver;
use super::query::scan::{Keys, Scan};
use super::store::footprint::pair_footprint;
use crate::codec::octets;

/// The keys of a window. The victims of a full entry are then its oldest eighth.
const WINDOW_KEYS: usize = 8 * VICTIMS_MAX;
/// The most pairs that one entry evicts.
pub(super) const VICTIMS_MAX: usize = 1_024;
/// The footprint after which a search ends, because it reads the values of its victims while a write waits.
const SEARCH_BYTES_MAX: u64 = 16 << 20;
/// The most bytes that an entry takes for a victim, besides its key.
const VICTIM_OVERHEAD_BYTES: usize = 16;

/// How readily a disposable pair is given up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rank {
    /// The pair can be computed again.
    Computed,
    /// The pair goes only for a write that would otherwise be refused.
    Added,
}

impl Rank {
    /// All ranks, in the order of their eviction.
    pub(crate) const ALL: [Self; 2] = [Self::Computed, Self::Added];

    /// Returns the rank of a pair, or `None` if the pair is not disposable.
    #[inline]
    pub(super) fn of(key: &[u8], value: &[u8]) -> Option<Self> {
        InternalSpace::Python.name_in(key)?;
        match value.first()? {
            b'c' | b'r' => Some(Self::Computed),
            b'b' => Some(Self::Added),
            _ => None,
        }
    }
}

/// A pair to evict.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Victim {
    /// The key.
    #[serde(with = "octets")]
    pub key: Bytes,
    /// The version that the key must still have.
    pub version: u64,
}

/// What to look for in one window.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EvictionSearch {
    /// The key after which the window begins, or `None` for the first window.
    pub(crate) after: Option<Bytes>,
    pub(crate) rank: Rank,
    /// The newest version that may go.
    pub(crate) through: u64,
}

/// The result of an [`EvictionSearch`].
#[derive(Debug)]
pub struct SearchedWindow {
    /// The oldest pairs that match, which fit into one entry.
    pub(crate) victims: Vec<Victim>,
    /// The key after which the next window begins, or `None` if this was the last.
    pub(crate) next_after: Option<Bytes>,
}

impl StateMachine {
    /// Returns the footprint of all pairs of `rank` that were stored since the map was loaded, as if each had a TTL.
    pub(crate) fn disposable_bytes_stored(&self, rank: Rank) -> u64 {
        self.pairs.disposable_bytes_stored[rank as usize]
    }

    /// Returns `false` if the map surely has no disposable pair. This never waits for the disk.
    pub(crate) fn may_have_disposable_pairs(&self) -> bool {
        let first = Scan { limit: 1, ..Scan::prefix(InternalSpace::Python.key(b"")) };
        self.pairs.internal.all > 0 && !self.pairs.scan_keys(&first).is_ok_and(|page| page.pairs.is_empty())
    }

    /// Searches one window for victims with a footprint of up to about `bytes` in all.
    pub(crate) fn find_victims(&self, search: &EvictionSearch, bytes: u64) -> ReadResult<SearchedWindow> {
        let mut window = Vec::new();
        let space = Keys::Prefix(InternalSpace::Python.key(b""));
        self.pairs.for_each_key(&space, search.after.as_deref(), |key, version| {
            window.push(Victim { key: Bytes::copy_from_slice(key), version });
            window.len() < WINDOW_KEYS
        })?;
        let next_after = window.get(WINDOW_KEYS - 1).map(|last| last.key.clone());

        window.retain(|pair| pair.version <= search.through);
        window.sort_by_key(|pair| pair.version);

        let mut victims = Vec::new();
        let mut entry_bytes = 0;
        let mut bytes = bytes.min(SEARCH_BYTES_MAX);
        for pair in window {
            let value = self.pairs.value(&pair.key)?.unwrap_or_default();
            if Rank::of(&pair.key, &value) != Some(search.rank) {
                continue;
            }

            // Any one key fits into an entry.
            entry_bytes += pair.key.len() + VICTIM_OVERHEAD_BYTES;
            if entry_bytes > self.limits.value_bytes as usize && !victims.is_empty() {
                break;
            }
            bytes = bytes.saturating_sub(pair_footprint(&pair.key, &value));
            victims.push(pair);
            if bytes == 0 || victims.len() == VICTIMS_MAX {
                break;
            }
        }
        Ok(SearchedWindow { victims, next_after })
    }

    /// Carries out [`Request::Evict`](super::Request::Evict).
    pub(super) fn evict(
        &mut self,
        victims: &[Victim],
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<()> {
        for Victim { key, version } in victims {
            if self.pairs.version(key)? == *version {
                self.pairs.delete_and_notify(key, observer)?;
            }
        }
        Ok(())
    }
}
