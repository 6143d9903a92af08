//! Chooses which idle worker to wake for a job.
//!
//! A worker that finds its queue without a due job [parks](super::parked) a request. Each job that becomes due wakes one such request,
//! the latest, whose worker is the most likely to be alive. If jobs are still due a moment later, those workers may have left. Twice as
//! many are then woken, and so on.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::kv::{KeyEffect, QueueRecord};

/// The ticks that a woken worker has to take its job.
const PATIENCE_TICKS: u64 = 5;

/// The parked requests of idle workers, by their queue's key. `Id` sorts by age.
#[derive(Debug)]
pub(super) struct Takers<Id>(BTreeMap<Bytes, Waiting<Id>>);

#[derive(Debug)]
struct Waiting<Id> {
    ids: BTreeSet<Id>,
    /// The queue's due jobs.
    due: u64,
    /// While jobs are due: the tick at which further requests are woken, and how many.
    next_wake: Option<(u64, u64)>,
}

impl<Id> Default for Takers<Id> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<Id: Ord + Copy> Takers<Id> {
    pub(super) fn insert(&mut self, queue: &[u8], id: Id) {
        let new = || Waiting { ids: BTreeSet::new(), due: 0, next_wake: None };
        self.0.entry(Bytes::copy_from_slice(queue)).or_insert_with(new).ids.insert(id);
    }

    pub(super) fn remove(&mut self, queue: &[u8], id: Id) {
        if self.0.get_mut(queue).is_some_and(|waiting| waiting.ids.remove(&id) && waiting.ids.is_empty()) {
            self.0.remove(queue);
        }
    }

    /// Returns the requests to wake, because `key` has changed at `tick`.
    pub(super) fn on_key_changed(&mut self, tick: u64, key: &[u8], effect: KeyEffect<'_>) -> Vec<Id> {
        let Some(waiting) = self.0.get_mut(key) else { return Vec::new() };
        let due = match effect {
            KeyEffect::Stored(record) => QueueRecord::decode(record).map_or(0, |record| record.due),
            KeyEffect::Removed | KeyEffect::Expired => 0,
        };

        let new_jobs = due.saturating_sub(std::mem::replace(&mut waiting.due, due));
        waiting.next_wake = waiting.next_wake.or(Some((tick + PATIENCE_TICKS, 1))).filter(|_| due > 0);
        waiting.ids.iter().rev().take(new_jobs as usize).copied().collect()
    }

    /// Returns the requests to wake at `tick`, because earlier ones have left their jobs.
    pub(super) fn on_tick(&mut self, tick: u64) -> Vec<Id> {
        let mut woken = Vec::new();
        for Waiting { ids, next_wake, .. } in self.0.values_mut() {
            if let Some((_, count)) = next_wake.filter(|(at, _)| *at <= tick) {
                woken.extend(ids.iter().rev().take(count as usize));
                *next_wake = Some((tick + PATIENCE_TICKS, count.saturating_mul(2)));
            }
        }
        woken
    }

    /// Returns the first tick at which [`Self::on_tick`] wakes a request.
    pub(super) fn next_tick(&self) -> Option<u64> {
        self.0.values().filter_map(|waiting| Some(waiting.next_wake?.0)).min()
    }
}
