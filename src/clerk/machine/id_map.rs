//! An ordered map for ids that a counter hands out, such as call ids, request ids and sequence numbers.
//!
//! The client inserts such ids in ascending order, and removes them in roughly the same order. [`IdMap`] therefore
//! keeps its entries in a sorted queue: it inserts at the back, leaves an empty slot for a removed value, and drops
//! empty slots from the front. Nearly every operation then takes constant time and allocates nothing.

use std::collections::VecDeque;

/// The number of empty slots that are tolerated in addition to one per value, so that a small map is rarely compacted.
const ID_MAP_SPARE_SLOTS_MAX: usize = 32;

/// The queue's allocation shrinks once its capacity exceeds this multiple of its slots, plus [`SPARE_CAPACITY_MAX`].
const CAPACITY_TO_SLOTS_RATIO_MAX: usize = 4;

/// The unused capacity, in slots, that is always tolerated, so that a small map is never reallocated to shrink.
const SPARE_CAPACITY_MAX: usize = 1_024;

/// A map that is ordered by id. Its memory is proportional to the number of values, however far apart their ids are.
#[derive(Debug)]
pub struct IdMap<K, V> {
    /// The entries, sorted by id. A removed value leaves an empty slot, but the first slot is never empty.
    slots: VecDeque<(K, Option<V>)>,
    /// The number of slots that hold a value.
    len: usize,
}

impl<K, V> Default for IdMap<K, V> {
    fn default() -> Self {
        Self { slots: VecDeque::new(), len: 0 }
    }
}

impl<K: Copy + Ord + Into<u64>, V> IdMap<K, V> {
    /// Returns `Ok` with the position of the slot of `id`, or `Err` with the position at which it would be inserted.
    fn find_slot(&self, id: K) -> Result<usize, usize> {
        let last_id = match self.slots.back() {
            Some((last_id, _)) if id <= *last_id => *last_id,
            _ => return Err(self.slots.len()),
        };

        // Recent ids usually have no gaps, so the distance from the last id gives the position.
        let distance: u64 = last_id.into() - id.into();
        let guess = ((self.slots.len() - 1) as u64).saturating_sub(distance) as usize;
        if self.slots[guess].0 == id {
            Ok(guess)
        } else {
            self.slots.binary_search_by_key(&id, |slot| slot.0)
        }
    }

    /// Returns the number of values.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the map has no value.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the value of `id`.
    pub fn get(&self, id: &K) -> Option<&V> {
        let at = self.find_slot(*id).ok()?;
        self.slots[at].1.as_ref()
    }

    /// Returns the value of `id`, for modification.
    pub fn get_mut(&mut self, id: &K) -> Option<&mut V> {
        let at = self.find_slot(*id).ok()?;
        self.slots[at].1.as_mut()
    }

    /// Sets the value of `id`, replacing any previous value.
    pub fn insert(&mut self, id: K, value: V) {
        match self.find_slot(id) {
            Ok(at) => {
                let previous = self.slots[at].1.replace(value);
                if previous.is_none() {
                    self.len += 1;
                }
            }
            Err(at) => {
                self.slots.insert(at, (id, Some(value)));
                self.len += 1;
            }
        }
    }

    /// Removes and returns the value of `id`.
    pub fn remove(&mut self, id: &K) -> Option<V> {
        let at = self.find_slot(*id).ok()?;
        let value = self.slots[at].1.take()?;
        self.len -= 1;

        while self.slots.front().is_some_and(|slot| slot.1.is_none()) {
            self.slots.pop_front();
        }

        // A long-lived value at the front, such as a watch, keeps the empty slots behind it from being dropped.
        if self.slots.len() > 2 * self.len + ID_MAP_SPARE_SLOTS_MAX {
            self.slots.retain(|slot| slot.1.is_some());
        }

        // Release the memory that a burst has left behind, but keep capacity for the map to double.
        if self.slots.capacity() > CAPACITY_TO_SLOTS_RATIO_MAX * self.slots.len() + SPARE_CAPACITY_MAX {
            self.slots.shrink_to(2 * self.slots.len());
        }

        Some(value)
    }

    /// Removes all values.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Returns the ids and their values, lowest id first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (K, &V)> {
        self.slots.iter().filter_map(|(id, value)| Some((*id, value.as_ref()?)))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use raftmap_storage::random::SplitMix64;

    use super::*;

    #[test]
    fn an_id_map_matches_a_btree_map_and_keeps_few_empty_slots() {
        for seed in 0..20 {
            let mut random = SplitMix64(seed);
            let mut ours = IdMap::default();
            let mut model = BTreeMap::new();
            for next in 0..5_000_u64 {
                let recent = next.saturating_sub(random.draw() % (1 + seed * seed));
                let id = if random.draw() % 10 == 3 { recent } else { next + random.draw() % 2 };
                ours.insert(id, next);
                model.insert(id, next);
                // The first id stays, as a watch does.
                for id in (recent.max(1)..next).take(4) {
                    assert_eq!(ours.remove(&id), model.remove(&id), "seed {seed}");
                }
                assert_eq!((ours.get(&recent), ours.len()), (model.get(&recent), model.len()), "seed {seed}");
                assert!(ours.slots.len() <= 2 * ours.len() + ID_MAP_SPARE_SLOTS_MAX + 1, "seed {seed}");
            }
            assert!(ours.iter().eq(model.iter().map(|(id, value)| (*id, value))), "seed {seed}");
        }
    }
}
