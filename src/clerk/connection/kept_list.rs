//! The states of the read snapshots that a client keeps by itself, and the list of them that it shares with its node.
//!
//! A client that can read a [lent map](crate::kv::LentMap) opens a read snapshot by keeping that map as a
//! [`KeptState`]. If a node has lent the map, the state is entered in that node's [`KeptList`]. The node then counts
//! its memory, and can take it away when it expires. A guest of a shared map has a list of its own.

use std::any::Any;
use std::panic::RefUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use imbl::OrdMap;
use raftmap_storage::types::Index;

use crate::kv::LentMap;
use crate::kv::{KeptStates, PastState, StateMachine};

/// The place of a state in a [`KeptList`]: its log index, and a number that tells the states of one index apart.
type Place = (u64, u64);

/// A past state that a client keeps. Dropping it releases the state.
#[derive(Debug)]
pub(in crate::clerk) struct KeptState {
    slot: Arc<Slot>,
    listing: Option<(KeptList, Place)>,
}

/// What the client and the node share of a kept state.
#[derive(Debug)]
struct Slot {
    /// `None` once the node has taken the state away.
    state: ArcSwapOption<PastState>,
    last_use: LastUse,
}

/// When a past state was last used. Readers on any thread note their uses, and the node, which has the clock, dates them.
#[derive(Debug, Default)]
struct LastUse {
    /// Whether a use has no date yet.
    is_recent: AtomicBool,
    /// The time of the last use that has a date, in milliseconds by the node's clock.
    at_ms: AtomicU64,
}

impl LastUse {
    #[inline]
    fn note(&self) {
        // Load first, so that most reads write nothing.
        if !self.is_recent.load(Ordering::Relaxed) {
            self.is_recent.store(true, Ordering::Relaxed);
        }
    }

    /// Returns for how long the state has not been used. A use since the previous call counts as one at `now`.
    fn idle_time(&self, now: Duration) -> Duration {
        if self.is_recent.swap(false, Ordering::Relaxed) {
            self.at_ms.store(now.as_millis() as u64, Ordering::Relaxed);
        }
        now.saturating_sub(Duration::from_millis(self.at_ms.load(Ordering::Relaxed)))
    }
}

impl Slot {
    fn new(state: PastState) -> Arc<Self> {
        let slot = Self { state: ArcSwapOption::from_pointee(state), last_use: LastUse::default() };
        slot.last_use.note();
        Arc::new(slot)
    }
}

impl KeptState {
    /// Keeps the state of `lent`, in the list of the node that has lent it, if that is in this process.
    pub(in crate::clerk) fn of(lent: &LentMap) -> Self {
        let list =
            lent.snapshots.kept_states().and_then(|list| (list as &dyn Any).downcast_ref::<KeptList>());
        list.map_or_else(|| Self::unlisted(&lent.map), |list| list.keep(&lent.map))
    }

    /// Keeps the state of `map` without telling any node, so that it never expires.
    pub(in crate::clerk) fn unlisted(map: &StateMachine) -> Self {
        Self { slot: Slot::new(PastState::whole(map)), listing: None }
    }

    /// Applies `read` to the state. Returns `None` if the state has expired.
    pub(in crate::clerk) fn read<T>(&self, read: impl FnOnce(&Arc<PastState>) -> T) -> Option<T> {
        self.note_use();
        self.slot.state.load().as_ref().map(read)
    }

    /// Puts off the state's expiry.
    #[inline]
    pub(in crate::clerk) fn note_use(&self) {
        self.slot.last_use.note();
    }
}

impl Drop for KeptState {
    fn drop(&mut self) {
        if let Some((list, place)) = &self.listing {
            list.remove(*place);
        }
    }
}

/// The states that clients keep of one node's map. Clones refer to the same list. It is replaced as a whole, so that
/// the node never waits for a client.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeptList(Arc<ArcSwap<List>>);

#[derive(Clone, Debug, Default)]
struct List {
    /// The states that have not expired, oldest first.
    slots: OrdMap<Place, Arc<Slot>>,
    next_number: u64,
}

impl KeptList {
    /// Keeps the state of `map`, and enters it in this list.
    pub(super) fn keep(&self, map: &StateMachine) -> KeptState {
        let slot = Slot::new(PastState::lean(map, map.log_time()));
        let place_in = |list: &List| (map.applied_index().0, list.next_number);
        let before = self.0.rcu(|list| List {
            slots: list.slots.update(place_in(list), Arc::clone(&slot)),
            next_number: list.next_number + 1,
        });
        KeptState { slot, listing: Some((self.clone(), place_in(&before))) }
    }

    fn release(&self, place: Place, slot: &Slot) {
        self.remove(place);
        slot.state.store(None);
    }

    fn remove(&self, place: Place) {
        self.0.rcu(|list| List { slots: list.slots.without(&place), ..**list });
    }
}

// A panic cannot leave the list inconsistent: it is replaced in one step.
impl RefUnwindSafe for KeptList {}

impl KeptStates for KeptList {
    fn count(&self) -> usize {
        self.0.load().slots.len()
    }

    fn oldest(&self) -> Option<(Index, Arc<PastState>)> {
        self.0.load().slots.get_min().and_then(index_and_state)
    }

    fn newest(&self) -> Option<(Index, Arc<PastState>)> {
        self.0.load().slots.get_max().and_then(index_and_state)
    }

    fn first_from(&self, first: u64) -> Option<(Index, Arc<PastState>)> {
        let list = self.0.load();
        let ((index, _), slot) = list.slots.get_next(&(first, 0))?;
        Some((Index(*index), slot.state.load_full()?))
    }

    fn release_oldest(&self) -> bool {
        self.0.load().slots.get_min().map(|(place, slot)| self.release(*place, slot)).is_some()
    }

    fn release_unused(&self, now: Duration, lifetime: Duration) {
        for (place, slot) in &self.0.load().slots {
            if slot.last_use.idle_time(now) >= lifetime {
                self.release(*place, slot);
            }
        }
    }
}

fn index_and_state(((index, _), slot): &(Place, Arc<Slot>)) -> Option<(Index, Arc<PastState>)> {
    Some((Index(*index), slot.state.load_full()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{Limits, ReadSnapshotLimits, ReadSnapshots};

    #[test]
    fn a_kept_state_ends_when_it_is_dropped_or_unused_or_its_node_has_gone() {
        let (map, list) = (StateMachine::new(Limits::default()), KeptList::default());
        let mut node = ReadSnapshots::new(ReadSnapshotLimits::default(), Some(Arc::new(list.clone())));
        let [used, unused, _] = [(); 3].map(|()| list.keep(&map));
        let states = || [&used, &unused].map(|kept| kept.slot.state.load().is_some());

        for (second, expected) in [(0, [true, true]), (299, [true, true]), (598, [true, false])] {
            used.note_use();
            node.release_expired(Duration::from_secs(second));
            assert_eq!(states(), expected, "at second {second}");
        }
        drop(list.keep(&map));
        assert_eq!(node.count(), 1);

        drop(node);
        assert_eq!(states(), [false, false]);
    }
}
