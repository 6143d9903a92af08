//! Which waiting commands share their rounds: those that have a key in common.

use std::collections::BTreeMap;

use bytes::Bytes;

/// Names a queue while a task works it off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyQueueId(u64);

struct KeyQueue<T> {
    waiting: Vec<T>,
    /// The keys that it has claimed for the waiting items, and for those that were taken last.
    claimed: Vec<Bytes>,
    /// How many of `claimed` are of the items that were taken last.
    taken: usize,
}

/// Queues of items, and for each of the items' keys the queue that a new item joins.
pub(super) struct KeyQueues<T> {
    queues: BTreeMap<KeyQueueId, KeyQueue<T>>,
    /// With the number of times that the queue has claimed the key.
    by_key: BTreeMap<Bytes, (KeyQueueId, usize)>,
    next: u64,
}

impl<T> Default for KeyQueues<T> {
    fn default() -> Self {
        Self { queues: BTreeMap::new(), by_key: BTreeMap::new(), next: 0 }
    }
}

impl<T> KeyQueues<T> {
    /// Adds an item to a queue that has one of its keys. Returns the id of a new queue, which needs a task.
    pub(super) fn push(&mut self, item: T, keys: Vec<Bytes>) -> Option<KeyQueueId> {
        let found = keys.iter().find_map(|key| Some(self.by_key.get(key)?.0));
        let id = found.unwrap_or(KeyQueueId(self.next));
        self.next += 1;
        let queue =
            self.queues.entry(id).or_insert(KeyQueue { waiting: Vec::new(), claimed: Vec::new(), taken: 0 });
        queue.waiting.push(item);
        for key in keys {
            let (owner, claims) = self.by_key.entry(key.clone()).or_insert((id, 0));
            if *owner == id {
                *claims += 1;
                queue.claimed.push(key);
            }
        }
        found.is_none().then_some(id)
    }

    /// Takes the waiting items that are `wanted` now, beside those that were taken last.
    pub(super) fn take_waiting_items_matching(
        &mut self,
        id: KeyQueueId,
        wanted: impl FnMut(&mut T) -> bool,
    ) -> Vec<T> {
        self.queues
            .get_mut(&id)
            .map(|queue| queue.waiting.extract_if(.., wanted).collect())
            .unwrap_or_default()
    }

    /// The waiting items, now that those taken before are finished. `None`: the queue has ended.
    pub(super) fn take_next_batch(&mut self, id: KeyQueueId) -> Option<Vec<T>> {
        let queue = self.queues.get_mut(&id)?;
        let finished = if queue.waiting.is_empty() { queue.claimed.len() } else { queue.taken };
        for key in queue.claimed.drain(..finished) {
            match self.by_key.get_mut(&key) {
                Some((_, claims @ 2..)) => *claims -= 1,
                Some(_) | None => _ = self.by_key.remove(&key),
            }
        }
        queue.taken = queue.claimed.len();
        let items = std::mem::take(&mut queue.waiting);
        if items.is_empty() {
            self.queues.remove(&id);
        }
        Some(items).filter(|items| !items.is_empty())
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
