//! The inputs to [`Raft::new`](super::Raft::new): the node's settings, and the state that it recovered from disk.
//!
//! Both are validated once, here, so the rest of the Raft core can rely on them. [`RaftConfig`] holds the settings of a
//! single node. It is unrelated to [`Configuration`], the replicated list of the cluster's members.
//!
//! # Terms
//!
//! - The core has no clock. Its [driver](crate::raft) reports time in *ticks* of a fixed length.
//! - The *bootstrap entry* is the first entry of the log, which names the voters until a configuration follows.
//! - The *tail* is the newest part of the log, whose payloads are in memory. Of older entries, only the term and the
//!   length are.
//! - An entry with several writes occupies one log index for each.

use std::collections::BTreeMap;
use std::sync::Arc;

use raftmap_storage::types::{
    DiskId, Entry, EntryMeta, HardState, Index, NodeId, Position, SnapshotId, StaticMembership,
};

use super::entry::{self, VOTERS_MAX};
use super::history::leaderships::{Leadership, Leaderships};
use super::membership::configuration::{Address, Configuration};
use super::membership::history::ConfigurationHistory;
use super::startup_check::remembered::NodeRunId;

/// The wait before a silent member may be replaced, in units of [`RaftConfig::wait_unit_ticks`].
const MEMBER_REPLACEMENT_WAIT_UNITS: u64 = 20;

/// The identity, timeouts and size limits of one Raft node. All times are in ticks, whose length the driver chooses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftConfig {
    /// The id of this node.
    pub id: NodeId,
    /// The id of this node's data directory.
    pub disk: DiskId,
    /// Identifies this run of the node, so that peers can tell it from earlier runs and from a copy of its data
    /// directory.
    pub start: NodeRunId,
    /// The addresses that the node was given, its own among them, for the first configuration of a log.
    pub addresses: BTreeMap<NodeId, Address>,
    /// The length of a tick in milliseconds, for converting between ticks and real time.
    pub tick_ms: u64,
    /// The minimum and the maximum election timeout, inclusive. A new timeout is drawn for every wait (thesis 3.4).
    ///
    /// The minimum is also how long a follower refuses votes after hearing from its leader, how long a leader may lack
    /// a quorum, and how long a sync may take before a normally fast disk counts as stuck.
    pub election_ticks: (u32, u32),
    /// The ticks between two heartbeats. Must be less than the minimum election timeout.
    pub heartbeat_ticks: u32,
    /// How long a restarted node waits for its peers to confirm that its data directory is not stale (the *startup
    /// check*). Values below twice the maximum election timeout have no effect.
    pub startup_wait_ticks: u32,
    /// The unit of the long wait before a member is replaced. Outside tests, this is the maximum election timeout.
    pub wait_unit_ticks: u32,
    /// The maximum payload bytes in one append. A single larger entry is still sent.
    pub append_bytes_max: usize,
    /// The maximum number of log indexes in one append.
    pub append_entries_max: usize,
    /// The maximum number of unacknowledged appends to one follower.
    pub inflight_appends_max: usize,
    /// The maximum unacknowledged payload bytes to one follower. A single larger append is still sent.
    pub inflight_bytes_max: usize,
    /// The maximum payload bytes that a leader may have uncommitted, or not yet synced to its own disk. A single larger
    /// proposal is still accepted.
    pub uncommitted_bytes_max: u64,
    /// The limit on [`Raft::raft_state_bytes`](super::Raft::raft_state_bytes), or `None` for no limit. The log may
    /// exceed the limit by less than one entry.
    ///
    /// At the limit, a leader refuses proposals and a follower skips entries. A new leader's no-op and the entries of
    /// earlier terms are exempt, because they must commit before the log can be compacted.
    pub log_bytes_max: Option<u64>,
    /// The largest payload that the storage accepts, in bytes. An append with a larger entry is dropped as invalid.
    pub payload_max: usize,
    /// The payload bytes of the newest entries to keep in memory. Entries that cannot yet be read back from disk are
    /// kept even beyond this limit.
    pub tail_bytes: usize,
    /// The random seed for the election timeouts. Each member needs a different seed.
    pub seed: u64,
}

/// The state recovered from disk, as of the last synced batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PersistedRaftState {
    /// The current term, and the vote cast in that term.
    pub hard_state: HardState,
    /// The snapshot that replaces the start of the log, if any. The driver has already restored the map from it.
    pub snapshot: Option<SnapshotId>,
    /// The voters of the bootstrap entry, or an empty set. Ignored if `configurations` has a configuration for the
    /// start of the log.
    pub membership: StaticMembership,
    /// The configuration in the snapshot, if any, followed by the configurations in the log. Each comes with its log
    /// index.
    pub configurations: Vec<(Index, Arc<Configuration>)>,
    /// The leaderships that the no-ops above the snapshot begin.
    pub leaderships: Vec<Leadership>,
    /// The term and payload length at every index above the snapshot, in order.
    pub log: Vec<EntryMeta>,
    /// The last entries of `log`, with their payloads.
    pub tail: Vec<Entry>,
    /// The highest index that can be read back from a *sealed* segment, a log file that is no longer written to.
    pub sealed_through: Index,
}

/// Why a Raft core could not be started.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RaftConfigError {
    /// Node ids count from 1.
    #[error("node id 0 is not a member: choose ids from 1")]
    NodeIdZero,
    /// A setting that must be positive is zero.
    #[error("{field} is 0: it must be at least 1")]
    Zero {
        /// The name of the setting.
        field: &'static str,
    },
    /// Followers would campaign between two heartbeats.
    #[error("election timeout of {election} ticks is not above the heartbeat of {heartbeat} ticks")]
    ElectionTooShort {
        /// The ticks between two heartbeats.
        heartbeat: u32,
        /// The minimum election timeout, in ticks.
        election: u32,
    },
    /// The minimum election timeout is above the maximum.
    #[error("election timeout goes from {min} to {max} ticks: the minimum must not be above the maximum")]
    ElectionRange {
        /// The minimum election timeout, in ticks.
        min: u32,
        /// The maximum election timeout, in ticks.
        max: u32,
    },
    /// This node is not among the voters of the log's bootstrap entry.
    #[error(
        "node {id} is not among the voters {voters:?}: start the node with the id that its data directory belongs to, or on \
         another directory"
    )]
    NotAVoter {
        /// The id of this node.
        id: NodeId,
        /// The voters of the bootstrap entry.
        voters: Vec<NodeId>,
    },
    /// The restored state has more voters than a bootstrap entry can name.
    #[error("{count} voters: at most {VOTERS_MAX} are supported")]
    TooManyVoters {
        /// The number of voters.
        count: usize,
    },
    /// The restored state is inconsistent.
    #[error("restored log is inconsistent at index {}: {what}", at.index)]
    Restored {
        /// The position of the inconsistency.
        at: Position,
        /// A description of the inconsistency.
        what: &'static str,
    },
}

impl RaftConfig {
    /// Returns the minimum election timeout: the ticks for which a leader, a quorum or a disk may be unresponsive
    /// without consequence.
    pub(super) fn election_timeout_min(&self) -> u32 {
        self.election_ticks.0
    }

    /// Returns the ticks for which a member must be silent before a node with a new data directory may take its id.
    /// This is 10 s by default.
    pub(super) fn member_replacement_wait_ticks(&self) -> u64 {
        MEMBER_REPLACEMENT_WAIT_UNITS * u64::from(self.wait_unit_ticks)
    }

    /// Returns the ticks for which the [startup check](super::startup_check) waits for the peers' greetings. The
    /// default is 1 s.
    pub(super) fn startup_check_timeout(&self) -> u64 {
        let (_, election_timeout_max) = self.election_ticks;
        (2 * u64::from(election_timeout_max)).max(self.startup_wait_ticks.into())
    }

    /// Returns the ticks without a leader after which a restarted node stops insisting on the longest log that its
    /// peers reported. The peer with that log may have started last, so this allows for that peer's own startup check
    /// and two of its campaigns.
    pub(super) fn vote_restriction_timeout(&self) -> u64 {
        let (_, election_timeout_max) = self.election_ticks;
        self.startup_check_timeout() + 2 * u64::from(election_timeout_max)
    }

    /// Checks each setting, and the relations between the timeouts.
    ///
    /// # Errors
    /// Returns an error for the first invalid setting.
    pub fn validate(&self) -> Result<(), RaftConfigError> {
        if self.id.0 == 0 {
            return Err(RaftConfigError::NodeIdZero);
        }

        let limits = [
            ("heartbeat_ticks", u64::from(self.heartbeat_ticks)),
            ("append_bytes_max", self.append_bytes_max as u64),
            ("append_entries_max", self.append_entries_max as u64),
            ("inflight_appends_max", self.inflight_appends_max as u64),
            ("payload_max", self.payload_max as u64),
            ("inflight_bytes_max", self.inflight_bytes_max as u64),
            ("uncommitted_bytes_max", self.uncommitted_bytes_max),
            ("log_bytes_max", self.log_bytes_max.unwrap_or(1)),
        ];
        if let Some((field, _)) = limits.into_iter().find(|(_, limit)| *limit == 0) {
            return Err(RaftConfigError::Zero { field });
        }

        let (min, max) = self.election_ticks;
        if min > max {
            return Err(RaftConfigError::ElectionRange { min, max });
        }
        if min <= self.heartbeat_ticks {
            return Err(RaftConfigError::ElectionTooShort { heartbeat: self.heartbeat_ticks, election: min });
        }

        Ok(())
    }
}

impl PersistedRaftState {
    /// Returns the position just before the first log entry: the snapshot's position, or zero without a snapshot.
    pub(super) fn position_before_first_entry(&self) -> Position {
        self.snapshot.map_or(Position::ZERO, |snapshot| snapshot.position)
    }

    /// Builds the history of the configurations in the restored log.
    pub(super) fn configurations(&self) -> ConfigurationHistory {
        let base = self.position_before_first_entry().index;
        let mut configurations = ConfigurationHistory::new(
            base,
            Arc::new(Configuration::from_bootstrap_voters(&self.membership.voters)),
        );

        // A configuration at or below `base` comes from the snapshot, and replaces the bootstrap voters.
        for (index, configuration) in &self.configurations {
            if *index > base {
                configurations.append(*index, configuration.clone());
            } else {
                configurations.install(base, configuration.clone());
            }
        }

        configurations
    }

    /// Collects the leaderships from the snapshot, the configuration entries and the no-ops.
    pub(super) fn all_leaderships(&self) -> Leaderships {
        let base = self.position_before_first_entry().index;
        let mut all = Leaderships::default();

        for (index, configuration) in &self.configurations {
            if *index <= base {
                all.install(base, configuration.leaderships.clone().unwrap_or_default());
            } else if let Some(leadership) = configuration.leadership_begun_at(*index) {
                all.insert(leadership);
            }
        }
        for leadership in &self.leaderships {
            all.insert(*leadership);
        }

        all
    }

    /// Returns whether the node has no log yet, and so knows no members.
    fn is_empty(&self) -> bool {
        self.log.is_empty() && self.snapshot.is_none() && self.membership.voters.is_empty()
    }

    /// Checks that the state restored for node `id` satisfies the invariants of the Raft core.
    pub(super) fn validate(&self, id: NodeId) -> Result<(), RaftConfigError> {
        let voters = &self.membership.voters;

        // Once the log has configuration entries, a node may hold it without being a member yet.
        if self.configurations.is_empty() && !self.is_empty() && !voters.contains(&id) {
            return Err(RaftConfigError::NotAVoter { id, voters: voters.iter().copied().collect() });
        }
        if voters.len() > VOTERS_MAX {
            return Err(RaftConfigError::TooManyVoters { count: voters.len() });
        }

        self.check_terms()?;
        self.check_tail()
    }

    /// Checks that the terms in the log never decrease and do not exceed the node's term, and that the log ends
    /// with a whole entry.
    fn check_terms(&self) -> Result<(), RaftConfigError> {
        let mut at = self.position_before_first_entry();
        for meta in &self.log {
            let next = Position { index: at.index.next(), term: meta.term };
            if meta.term < at.term {
                return Err(RaftConfigError::Restored { at: next, what: "the term goes back" });
            }
            at = next;
        }

        // An entry with several indexes has length 0 at all but the last of them, so a log that ends in 0 ends inside
        // an entry.
        if self.log.last().is_some_and(|meta| meta.payload_len == 0) {
            return Err(RaftConfigError::Restored { at, what: "the entry is empty" });
        }

        if at.term > self.hard_state.term {
            return Err(RaftConfigError::Restored { at, what: "its term is above the node's" });
        }

        Ok(())
    }

    /// Checks that `tail` matches the end of `log`, and that all earlier entries can be read back from disk.
    fn check_tail(&self) -> Result<(), RaftConfigError> {
        let base = self.position_before_first_entry().index;
        let last = Index(base.0.saturating_add(self.log.len() as u64));

        let tail_indexes: u64 =
            self.tail.iter().map(|entry| entry::log_indexes_spanned(&entry.payload)).sum();
        let Some(indexes_before_tail) = self.log.len().checked_sub(tail_indexes as usize) else {
            let at = self.tail.first().map_or(Position::ZERO, |entry| entry.position);
            return Err(RaftConfigError::Restored { at, what: "the tail has more entries than the log" });
        };

        // The entries before the tail are not in memory, so they must be in sealed segments.
        let mut index = Index(base.0.saturating_add(indexes_before_tail as u64));
        if index > self.sealed_through.min(last) {
            let at = Position { index, ..Position::ZERO };
            return Err(RaftConfigError::Restored { at, what: "the entry is neither sealed nor in memory" });
        }

        // Compare the tail with the metadata, index by index.
        let metas = self.log.iter().skip(indexes_before_tail);
        let tail = self.tail.iter().flat_map(positions_with_lengths);
        for (meta, (position, payload_len)) in metas.zip(tail) {
            index = index.next();
            let expected = Position { index, term: meta.term };
            if position != expected || payload_len != meta.payload_len as usize {
                return Err(RaftConfigError::Restored {
                    at: expected,
                    what: "the entry differs from its metadata",
                });
            }
        }

        Ok(())
    }
}

/// Returns the position of each index that `entry` occupies, with the payload length that the log records there. An
/// entry with several indexes has its length at the last of them, and 0 at the others.
fn positions_with_lengths(entry: &Entry) -> impl Iterator<Item = (Position, usize)> {
    entry::spanned_positions(entry).map(move |position| {
        let payload_len = if position == entry.position { entry.payload.len() } else { 0 };
        (position, payload_len)
    })
}
