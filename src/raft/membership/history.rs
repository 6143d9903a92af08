//! The sequence of cluster configurations in one node's log.
//!
//! A configuration takes effect as soon as its entry is appended, even before the entry commits (thesis 4.1). If a new
//! leader overwrites that entry, the previous configuration must take effect again. A snapshot also needs the
//! configuration as of its own index. So a node keeps every configuration since the start of its log, and the Raft core
//! mirrors each append, truncation and compaction of the log here.

use std::sync::Arc;

use raftmap_storage::types::Index;

use super::configuration::Configuration;

/// The configuration at the start of a log and the configurations in its entries, each with its log index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigurationHistory {
    /// The configuration in effect at the start of the log. It is committed, so it is never truncated.
    first: (Index, Arc<Configuration>),
    /// The later configurations, in log order.
    later: Vec<(Index, Arc<Configuration>)>,
}

impl ConfigurationHistory {
    /// Creates the history of a log that starts after `base`, with `configuration` in effect there.
    pub fn new(base: Index, configuration: Arc<Configuration>) -> Self {
        Self { first: (base, without_leaderships(configuration)), later: Vec::new() }
    }

    /// Returns the configuration that is in effect, with the index of its entry.
    pub fn newest(&self) -> (Index, &Arc<Configuration>) {
        let (index, configuration) = self.later.last().unwrap_or(&self.first);
        (*index, configuration)
    }

    /// Returns the configuration that was in effect at `index`, or `None` if `index` precedes the oldest known
    /// configuration.
    pub fn at(&self, index: Index) -> Option<&Arc<Configuration>> {
        self.iter().rev().find(|(at, _)| *at <= index).map(|(_, configuration)| configuration)
    }

    /// Returns the newest configuration that cannot be rolled back, given the commit index.
    ///
    /// Every configuration but the last qualifies even above the commit index, because a leader appends a configuration
    /// only after its predecessor is committed.
    pub fn newest_irrevocable(&self, committed: Index) -> &Arc<Configuration> {
        &self.newest_irrevocable_with_index(committed).1
    }

    /// Returns the same configuration as [`Self::newest_irrevocable`], with the index of its entry.
    pub fn newest_irrevocable_with_index(&self, committed: Index) -> &(Index, Arc<Configuration>) {
        let through = committed.max(self.newest().0.prev());
        self.later.iter().rfind(|(at, _)| *at <= through).unwrap_or(&self.first)
    }

    /// Returns all configurations with their indexes, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &(Index, Arc<Configuration>)> {
        [&self.first].into_iter().chain(&self.later)
    }

    /// Records a configuration whose entry was appended at `index`.
    pub fn append(&mut self, index: Index, configuration: Arc<Configuration>) {
        assert!(index > self.newest().0, "configuration at {index} after one at {}", self.newest().0);
        self.later.push((index, without_leaderships(configuration)));
    }

    /// Drops the configurations above `last`, after the log was truncated to that index.
    pub fn truncate(&mut self, last: Index) {
        self.later.retain(|(index, _)| *index <= last);
    }

    /// Drops the configurations up to index `snapshot`, except the configuration that is in effect there.
    pub fn compact(&mut self, snapshot: Index) {
        let compacted_count = self.later.partition_point(|(index, _)| *index <= snapshot);
        if let Some(first) = self.later.drain(..compacted_count).next_back() {
            self.first = first;
        }
    }

    /// Installs the configuration of a leader's snapshot at index `snapshot`, and keeps the configurations after that
    /// index.
    pub fn install(&mut self, snapshot: Index, configuration: Arc<Configuration>) {
        self.later.retain(|(index, _)| *index > snapshot);
        self.first = (snapshot, without_leaderships(configuration));
    }

    /// Replaces the whole history with the configuration of a leader's snapshot.
    pub fn reset(&mut self, snapshot: Index, configuration: Arc<Configuration>) {
        *self = Self::new(snapshot, configuration);
    }

    /// Panics if a configuration is not a valid successor of its predecessor, or lies after `last`, the end of the log.
    /// This is [invariant](crate::raft#invariants) 9.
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

/// Removes the leaderships, which belong to the snapshot or the entry, and which the next configuration must not copy.
fn without_leaderships(mut configuration: Arc<Configuration>) -> Arc<Configuration> {
    if configuration.leaderships.is_some() {
        Arc::make_mut(&mut configuration).leaderships = None;
    }
    configuration
}
