//! The event queue: ordered by time, and then by insertion.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

/// A priority queue of events by their due time.
#[derive(Debug)]
pub struct EventQueue<E> {
    /// A min-heap of small items: the time in nanoseconds and the insertion number in one integer, and the index in `events`.
    heap: BinaryHeap<Reverse<(u128, usize)>>,
    events: Vec<Option<E>>,
    /// The unused indexes of `events`.
    free_slots: Vec<usize>,
    pushed_count: u64,
}

impl<E> EventQueue<E> {
    pub fn new() -> Self {
        Self { heap: BinaryHeap::new(), events: Vec::new(), free_slots: Vec::new(), pushed_count: 0 }
    }

    pub fn push(&mut self, at: Duration, event: E) {
        self.pushed_count += 1;
        let place = self.free_slots.pop().unwrap_or_else(|| {
            self.events.push(None);
            self.events.len() - 1
        });
        self.events[place] = Some(event);
        self.heap.push(Reverse((at.as_nanos() << 64 | u128::from(self.pushed_count), place)));
    }

    /// When the next event is due.
    pub fn next_due(&self) -> Option<Duration> {
        self.heap.peek().map(|Reverse((key, _))| time_of_key(*key))
    }

    pub fn pop(&mut self) -> Option<(Duration, E)> {
        let Reverse((key, place)) = self.heap.pop()?;
        self.free_slots.push(place);
        self.events[place].take().map(|event| (time_of_key(key), event))
    }
}

impl<E> Default for EventQueue<E> {
    fn default() -> Self {
        Self::new()
    }
}

fn time_of_key(key: u128) -> Duration {
    Duration::from_nanos((key >> 64) as u64)
}
