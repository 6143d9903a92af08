//! The configurations of one log, by entry index. The newest is in effect, committed or not. If its entry is truncated, the
//! previous one takes effect again.

use std::sync::Arc;

use raftmap_storage::types::Index;

use super::configuration::Configuration;

/// The configuration at the log's beginning, and those in its entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigurationHistory {
    /// In effect at the start of the log. It is committed, so it is never truncated.
    first: (Index, Arc<Configuration>),
    /// The later configurations, in order.
    later: Vec<(Index, Arc<Configuration>)>,
}

impl ConfigurationHistory {
    /// The history of a log that starts after `base`, with `configuration` in effect there.
    pub fn new(base: Index, configuration: Arc<Configuration>) -> Self {
        Self { first: (base, configuration), later: Vec::new() }
    }

    /// The configuration in effect, and the index of its entry.
    pub fn newest(&self) -> (Index, &Arc<Configuration>) {
        let (index, configuration) = self.later.last().unwrap_or(&self.first);
        (*index, configuration)
    }

    /// The configuration in force at `index`; `None` before the log's beginning.
    pub fn at(&self, index: Index) -> Option<&Arc<Configuration>> {
        self.iter().rev().find(|(at, _)| *at <= index).map(|(_, configuration)| configuration)
    }

    /// The newest configuration that cannot be rolled back, given the commit index. Every configuration but the last qualifies: a
    /// leader appends one only after its predecessor is committed.
    pub fn newest_irrevocable(&self, committed: Index) -> &Arc<Configuration> {
        &self.newest_irrevocable_with_index(committed).1
    }

    /// Like [`Self::newest_irrevocable`], with the index of its entry.
    pub fn newest_irrevocable_with_index(&self, committed: Index) -> &(Index, Arc<Configuration>) {
        let through = committed.max(self.newest().0.prev());
        self.later.iter().rfind(|(at, _)| *at <= through).unwrap_or(&self.first)
    }

    /// All configurations, in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &(Index, Arc<Configuration>)> {
        [&self.first].into_iter().chain(&self.later)
    }

    /// Records an appended configuration entry.
    pub fn append(&mut self, index: Index, configuration: Arc<Configuration>) {
        assert!(index > self.newest().0, "configuration at {index} after one at {}", self.newest().0);
        self.later.push((index, configuration));
    }

    /// Drops the configurations above `last`.
    pub fn truncate(&mut self, last: Index) {
        self.later.retain(|(index, _)| *index <= last);
    }

    /// Drops the configurations up to `snapshot`, except the one in effect there.
    pub fn compact(&mut self, snapshot: Index) {
        let gone = self.later.partition_point(|(index, _)| *index <= snapshot);
        if let Some(first) = self.later.drain(..gone).next_back() {
            self.first = first;
        }
    }

    /// Installs the configuration of a leader's snapshot at `snapshot`, and keeps the configurations after it.
    pub fn install(&mut self, snapshot: Index, configuration: Arc<Configuration>) {
        self.later.retain(|(index, _)| *index > snapshot);
        self.first = (snapshot, configuration);
    }

    /// Replaces the whole history with the configuration of a leader's snapshot.
    pub fn reset(&mut self, snapshot: Index, configuration: Arc<Configuration>) {
        *self = Self::new(snapshot, configuration);
    }

    /// Panics if a configuration is not a valid successor of the previous one, or lies after the end of the log.
    pub(in crate::raft) fn check_invariants(&self, last: Index) {
        let mut before = &self.first.1;
        for (index, configuration) in &self.later {
            assert_eq!(
                configuration.check_valid_successor_of(before),
                Ok(()),
                "9: the configuration at {index}"
            );
            assert!(*index <= last, "9: a configuration at {index}, and the log ends at {last}");
            before = configuration;
        }
    }
}
