//! Groups waiting items into queues, so that items with a key in common are in the same queue.
//!
//! The items are the jobs of [`rounds`](super::rounds). One task serves each queue: it takes all waiting items as a
//! batch, executes them, and comes back for the next batch. Jobs on the same key thus run one after another instead of
//! conflicting, while jobs on other keys run concurrently.
//!
//! A queue *claims* the keys of its items, from their arrival until their batch has finished. For example:
//!
//! 1. An item with the keys `a` and `total` starts a queue, which claims both keys. The queue's task takes the item.
//! 2. An item with the keys `b` and `total` finds `total` claimed, and waits in the same queue, which claims `b` too.
//! 3. The task finishes the first item and takes the second. This releases `a`, but `total` stays claimed.
//! 4. The task finds no further item. The queue releases its keys, and ends.
//!
//! An item whose keys are claimed by different queues joins only one of them. It may then conflict with the other
//! queue, which costs a retry but is safe.

use std::collections::BTreeMap;

use bytes::Bytes;

/// Identifies a queue to the task that serves it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyQueueId(u64);

struct KeyQueue<T> {
    /// The items that the queue's task has not taken yet, oldest first.
    waiting: Vec<T>,
    /// One entry for each claim of a key: first those of the running batch, then those of the items that came later.
    claimed: Vec<Bytes>,
    /// How many entries at the start of `claimed` belong to the running batch.
    batch_claims: usize,
}

/// The queues that exist now, and the keys that they have claimed.
pub(super) struct KeyQueues<T> {
    queues: BTreeMap<KeyQueueId, KeyQueue<T>>,
    /// For each claimed key, the queue that has claimed it and the number of that queue's claims.
    by_key: BTreeMap<Bytes, (KeyQueueId, usize)>,
    /// A number that no queue has had as its id.
    next_id: u64,
}

impl<T> Default for KeyQueues<T> {
    fn default() -> Self {
        Self { queues: BTreeMap::new(), by_key: BTreeMap::new(), next_id: 0 }
    }
}

impl<T> KeyQueues<T> {
    /// Adds an item to the queue that has claimed one of its keys, or else to a new queue. Returns the queue's id only
    /// if the queue is new: the caller must then start a task for it.
    pub(super) fn push(&mut self, item: T, keys: Vec<Bytes>) -> Option<KeyQueueId> {
        let existing = keys.iter().find_map(|key| Some(self.by_key.get(key)?.0));
        let id = existing.unwrap_or(KeyQueueId(self.next_id));
        self.next_id += 1;

        let queue = self.queues.entry(id).or_insert(KeyQueue {
            waiting: Vec::new(),
            claimed: Vec::new(),
            batch_claims: 0,
        });
        queue.waiting.push(item);

        // Claim each key, unless another queue has claimed it already.
        for key in keys {
            let (owner, claims) = self.by_key.entry(key.clone()).or_insert((id, 0));
            if *owner == id {
                *claims += 1;
                queue.claimed.push(key);
            }
        }

        if existing.is_some() { None } else { Some(id) }
    }

    /// Takes the waiting items that `wanted` selects, so that they join the running batch. Their keys stay claimed
    /// until a later batch has finished, or the queue ends.
    pub(super) fn take_waiting_items_matching(
        &mut self,
        id: KeyQueueId,
        wanted: impl FnMut(&mut T) -> bool,
    ) -> Vec<T> {
        let Some(queue) = self.queues.get_mut(&id) else { return Vec::new() };
        queue.waiting.extract_if(.., wanted).collect()
    }

    /// Finishes the running batch, and takes all waiting items as the next batch. Returns `None` if no item waits,
    /// which ends the queue.
    pub(super) fn take_next_batch(&mut self, id: KeyQueueId) -> Option<Vec<T>> {
        let queue = self.queues.get_mut(&id)?;

        // Release the claims of the finished batch, or all claims if the queue is about to end.
        let finished = if queue.waiting.is_empty() { queue.claimed.len() } else { queue.batch_claims };
        for key in queue.claimed.drain(..finished) {
            match self.by_key.get_mut(&key) {
                Some((_, claims @ 2..)) => *claims -= 1,
                Some(_) | None => _ = self.by_key.remove(&key),
            }
        }

        queue.batch_claims = queue.claimed.len();
        let items = std::mem::take(&mut queue.waiting);
        if items.is_empty() {
            self.queues.remove(&id);
            return None;
        }
        Some(items)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_with_a_common_key_share_a_queue_and_finished_items_release_their_keys() {
        let mut queues = KeyQueues::default();
        let id = queues.push(1, vec!["a".into(), "total".into()]).unwrap();
        assert_eq!(queues.take_next_batch(id), Some(vec![1]));
        assert_eq!(queues.push(2, vec!["b".into(), "total".into()]), None);
        assert_eq!(queues.take_next_batch(id), Some(vec![2]));
        assert_eq!(
            (queues.push(4, vec!["total".into()]), queues.take_waiting_items_matching(id, |_| true)),
            (None, vec![4])
        );
        let other = queues.push(3, vec!["a".into()]).expect("the first item is finished");
        assert_eq!(
            (queues.take_next_batch(id), queues.take_next_batch(other), queues.take_next_batch(other)),
            (None, Some(vec![3]), None)
        );
        assert!(queues.queues.is_empty() && queues.by_key.is_empty());
    }
}
