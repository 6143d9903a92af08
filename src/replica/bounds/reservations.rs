//! Counts the writes that the leader has proposed but not yet applied.
//!
//! The leader checks each write against the [bounds](super) on the map's growth, such as the quota. The map shows only
//! the applied writes, so many writes that each fit could exceed a bound together. Each accepted write therefore
//! *reserves* the most bytes that it can add, until it is applied.
//!
//! For example, take a map of 990 bytes with a quota of 1,000. A put of 8 bytes passes, and reserves them. A second put
//! of 8 bytes does not pass, although the map still has 990 bytes.
//!
//! A write that does not fit may still get an *exemption*, because it also frees keys or may use the *headroom*, a
//! small allowance beyond the bound. What it relies on is recorded too, so that no second write relies on the same.

use std::collections::{BTreeSet, VecDeque};

use raftmap_storage::types::Index;

use super::kinds::{BoundKind, PerBound};

/// What one write takes of the bounds until it is applied.
#[derive(Debug)]
pub(in crate::replica) struct Reservation {
    /// The most that the write adds to each bound.
    pub(super) bytes: PerBound<u64>,
    /// `Some` if what the write adds exceeds a bound.
    pub(super) exemption: Option<Exemption>,
    /// Whether the write may take much memory that no flush can free. One such write is unapplied at a time.
    pub(super) amplifies: bool,
}

/// What a write relies on to pass, although what it adds exceeds a bound.
#[derive(Debug)]
pub(super) struct Exemption {
    /// The keys that the write removes or makes smaller.
    pub(super) freed_keys: Vec<Vec<u8>>,
    /// The bytes that the write takes from each bound's headroom.
    pub(super) headroom_bytes: PerBound<u64>,
}

/// The reservations of all unapplied writes.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    /// The bytes of each write, in the order of the log.
    bytes: VecDeque<(Index, PerBound<u64>)>,
    /// The sum of `bytes`.
    total: PerBound<u64>,
    /// The exemptions of the few writes that have one, in the order of the log.
    exemptions: VecDeque<(Index, Exemption)>,
    /// The freed keys of all `exemptions`. No key is in two exemptions.
    freed_keys: BTreeSet<Vec<u8>>,
    /// The index of the write that [amplifies](Reservation::amplifies), if there is one.
    amplifying: Option<Index>,
}

impl Reservations {
    /// Adds the reservation of the write that was proposed at `index`.
    pub(super) fn add(&mut self, index: Index, reservation: Reservation) {
        let Reservation { bytes, exemption, amplifies } = reservation;
        if amplifies {
            self.amplifying = Some(index);
        }

        self.bytes.push_back((index, bytes));
        self.total.quota += bytes.quota;
        self.total.merge += bytes.merge;

        if let Some(exemption) = exemption {
            self.freed_keys.extend(exemption.freed_keys.iter().cloned());
            self.exemptions.push_back((index, exemption));
        }
    }

    /// Releases the reservations of the writes up to `index`, which are applied or never will be.
    pub(super) fn release_through(&mut self, index: Index) {
        self.amplifying.take_if(|amplifying| *amplifying <= index);

        while let Some(bytes) = pop_through(&mut self.bytes, index) {
            self.total.quota -= bytes.quota;
            self.total.merge -= bytes.merge;
        }

        while let Some(exemption) = pop_through(&mut self.exemptions, index) {
            for key in &exemption.freed_keys {
                self.freed_keys.remove(key);
            }
        }
    }

    pub(super) fn has_amplifying_write(&self) -> bool {
        self.amplifying.is_some()
    }

    /// Returns whether no unapplied write has a reservation.
    pub(super) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Returns the most bytes that all unapplied writes together add to each bound.
    #[inline]
    pub(super) fn total(&self) -> PerBound<u64> {
        self.total
    }

    /// Returns whether an unapplied write relies on freeing any of `keys`.
    pub(super) fn frees_any_of(&self, keys: &[Vec<u8>]) -> bool {
        keys.iter().any(|key| self.freed_keys.contains(key))
    }

    /// Returns the bytes that the unapplied writes take from the headroom of one bound.
    pub(super) fn headroom_taken(&self, kind: BoundKind) -> u64 {
        self.exemptions.iter().map(|(_, exemption)| *exemption.headroom_bytes.get(kind)).sum()
    }
}

/// Removes and returns the first value of `queue`, if its log index is at most `index`.
fn pop_through<T>(queue: &mut VecDeque<(Index, T)>, index: Index) -> Option<T> {
    let (first, _) = queue.front()?;
    if *first > index {
        return None;
    }
    queue.pop_front().map(|(_, value)| value)
}
