//! The configurations of one log, by the index of their entries. The newest counts, committed or not; if its entry
//! is cut, the one before it counts again.

use std::sync::Arc;

use raftmap_storage::types::Index;

use super::configuration::Configuration;

/// The configuration at the log's beginning, and those in its entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Configurations {
    /// In force where the log begins: committed, so never cut.
    first: (Index, Arc<Configuration>),
    /// Above it, in order.
    later: Vec<(Index, Arc<Configuration>)>,
}

impl Configurations {
    /// Of a log that begins behind `base`, where `configuration` is in force.
    pub fn new(base: Index, configuration: Arc<Configuration>) -> Self {
        Self { first: (base, configuration), later: Vec::new() }
    }

    /// The configuration that counts, and the index of its entry.
    pub fn newest(&self) -> (Index, &Arc<Configuration>) {
        let (index, configuration) = self.later.last().unwrap_or(&self.first);
        (*index, configuration)
    }

    /// The configuration in force at `index`; `None` before the log's beginning.
    pub fn at(&self, index: Index) -> Option<&Arc<Configuration>> {
        self.iter().rev().find(|(at, _)| *at <= index).map(|(_, configuration)| configuration)
    }

    /// The newest configuration that cannot be taken back, of a log that is committed through `committed`: a leader
    /// appends none before the one before it is committed.
    pub fn settled(&self, committed: Index) -> &Arc<Configuration> {
        &self.settled_at(committed).1
    }

    /// The same, with the index of its entry.
    pub fn settled_at(&self, committed: Index) -> &(Index, Arc<Configuration>) {
        let through = committed.max(self.newest().0.prev());
        self.later.iter().rfind(|(at, _)| *at <= through).unwrap_or(&self.first)
    }

    /// All configurations, in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &(Index, Arc<Configuration>)> {
        [&self.first].into_iter().chain(&self.later)
    }

    /// An entry with a configuration was appended.
    pub fn append(&mut self, index: Index, configuration: Arc<Configuration>) {
        assert!(index > self.newest().0, "configuration at {index} behind one at {}", self.newest().0);
        self.later.push((index, configuration));
    }

    /// `last` is the log's new end.
    pub fn truncate(&mut self, last: Index) {
        self.later.retain(|(index, _)| *index <= last);
    }

    /// A snapshot stands for everything up to `snapshot`: of the configurations up to there the one in force stays.
    pub fn compact(&mut self, snapshot: Index) {
        let gone = self.later.partition_point(|(index, _)| *index <= snapshot);
        if let Some(first) = self.later.drain(..gone).next_back() {
            self.first = first;
        }
    }

    /// A leader's snapshot takes the place of the log up to `snapshot`, and what stands behind it stays.
    pub fn install(&mut self, snapshot: Index, configuration: Arc<Configuration>) {
        self.later.retain(|(index, _)| *index > snapshot);
        self.first = (snapshot, configuration);
    }

    /// A leader's snapshot takes the place of the whole log.
    pub fn reset(&mut self, snapshot: Index, configuration: Arc<Configuration>) {
        *self = Self::new(snapshot, configuration);
    }

    /// Panics when a configuration may not follow the one before it, or stands behind the log's end.
    pub(in crate::raft) fn check_invariants(&self, last: Index) {
        let mut before = &self.first.1;
        for (index, configuration) in &self.later {
            assert_eq!(configuration.may_follow(before), Ok(()), "9: the configuration at {index}");
            assert!(*index <= last, "9: a configuration at {index}, and the log ends at {last}");
            before = configuration;
        }
    }
}
