//! The inputs for starting a Raft core: its limits, and the state restored from disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use raftmap_storage::types::{
    DiskId, Entry, EntryMeta, HardState, Index, NodeId, Position, SnapshotId, StaticMembership,
};

use super::Version;
use super::entry::{self, VOTERS_MAX};
use super::membership::configuration::{Address, Configuration};
use super::membership::history::ConfigurationHistory;
use super::startup_check::remembered::NodeRunId;

/// The limits of one core. All times are in ticks, whose length is the host's choice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftConfig {
    /// This node.
    pub id: NodeId,
    /// The id of this node's data directory.
    pub disk: DiskId,
    /// Identifies this run of the node: the boot counter and a random mark.
    pub start: NodeRunId,
    /// The newest protocol version that this node supports.
    pub max_protocol: Version,
    /// Addresses of the initial members. The bootstrap configuration has none.
    pub addresses: BTreeMap<NodeId, Address>,
    /// Length of a tick in milliseconds, for reporting durations.
    pub tick_ms: u64,
    /// Minimum and maximum election timeout, inclusive. A new timeout is drawn for every wait (thesis 3.4). The minimum is also
    /// how long a follower refuses votes after hearing its leader, how long a leader may lack a quorum, and how long a sync may
    /// take before the disk counts as stuck.
    pub election_ticks: (u32, u32),
    /// Ticks between two heartbeats; below the shortest election timeout.
    pub heartbeat_ticks: u32,
    /// How long the startup check waits for the peers' greetings, if that is to exceed twice the maximum election timeout.
    pub startup_wait_ticks: u32,
    /// The unit of the waits before a member is replaced and before the cluster version is raised. Outside tests, the maximum
    /// election timeout.
    pub wait_unit_ticks: u32,
    /// Payload bytes in one append; one entry always fits.
    pub append_bytes_max: usize,
    /// Entries in one append.
    pub append_entries_max: usize,
    /// Unacknowledged appends in flight to one follower.
    pub inflight_appends_max: usize,
    /// Payload bytes in flight to one follower; one append is always allowed.
    pub inflight_bytes_max: usize,
    /// Payload bytes proposed here that are not yet committed, or not yet durable here; one proposal is always allowed.
    pub uncommitted_bytes_max: u64,
    /// Limit on [`Raft::raft_state_bytes`](super::Raft::raft_state_bytes), exceeded by less than one entry. At the limit,
    /// proposals are refused and a follower skips entries, except a new leader's no-op and the entries of earlier terms that must
    /// commit with it before compaction is possible. `None`: no limit.
    pub log_bytes_max: Option<u64>,
    /// The largest payload that the storage accepts, in bytes. An append with a larger entry is dropped as invalid.
    pub payload_max: usize,
    /// Payload bytes of the log's tail to keep in memory. Entries that are not sealed yet are kept even beyond this limit.
    pub tail_bytes: usize,
    /// Random seed for the election timeouts. Each member needs a different seed.
    pub seed: u64,
}

/// The state recovered from disk, as of the last synced batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PersistedRaftState {
    /// Term and vote.
    pub hard_state: HardState,
    /// The snapshot that replaces the start of the log. The host has restored the map from it.
    pub snapshot: Option<SnapshotId>,
    /// The voters of the bootstrap entry, or none. Ignored if `configurations` has a configuration for the start of the log.
    pub membership: StaticMembership,
    /// The snapshot's configuration, if it has one, and those of the entries above it, in order.
    pub configurations: Vec<(Index, Arc<Configuration>)>,
    /// Every live entry above the snapshot, in order.
    pub log: Vec<EntryMeta>,
    /// The last entries of `log`, with their payloads.
    pub tail: Vec<Entry>,
    /// Entries up to here can be read back from sealed segments.
    pub sealed_through: Index,
}

/// Why a Raft core could not be started.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RaftConfigError {
    /// Node ids count from 1.
    #[error("node id 0 is not a member: choose ids from 1")]
    NodeIdZero,
    /// A limit is zero.
    #[error("{field} is 0: it must be at least 1")]
    Zero {
        /// The field's name.
        field: &'static str,
    },
    /// Followers would campaign between two heartbeats.
    #[error("election timeout of {election} ticks is not above the heartbeat of {heartbeat} ticks")]
    ElectionTooShort {
        /// Ticks between two heartbeats.
        heartbeat: u32,
        /// The shortest election timeout.
        election: u32,
    },
    /// The minimum election timeout is above the maximum.
    #[error("election timeout goes from {min} to {max} ticks: the minimum must not be above the maximum")]
    ElectionRange {
        /// The minimum.
        min: u32,
        /// The maximum.
        max: u32,
    },
    /// This node is not among the voters.
    #[error(
        "node {id} is not among the voters {voters:?}: start the node with the id that its data directory belongs to, or on \
         another directory"
    )]
    NotAVoter {
        /// This node.
        id: NodeId,
        /// The voters.
        voters: Vec<NodeId>,
    },
    /// More voters than a bootstrap entry can name.
    #[error("{count} voters: at most {VOTERS_MAX} are supported")]
    TooManyVoters {
        /// How many there are.
        count: usize,
    },
    /// The restored state is inconsistent.
    #[error("restored log is inconsistent at index {}: {what}", at.index)]
    Restored {
        /// The position of the inconsistency.
        at: Position,
        /// What is wrong.
        what: &'static str,
    },
}

impl RaftConfig {
    /// The minimum election timeout: ticks for which a leader, a quorum or a disk may be unresponsive without consequence.
    pub(super) fn election_timeout_min(&self) -> u32 {
        self.election_ticks.0
    }

    /// Ticks without contact after which a new incarnation may replace a member: 10 s by default.
    pub(super) fn member_replacement_wait_ticks(&self) -> u64 {
        20 * u64::from(self.wait_unit_ticks)
    }

    /// Ticks for which all voters must have supported a version before the leader raises the cluster version automatically: a
    /// minute by default. Until then an upgrade can be rolled back.
    pub(super) fn upgrade_wait_ticks(&self) -> u64 {
        6 * self.member_replacement_wait_ticks()
    }

    /// Ticks for which the startup check waits for the peers' greetings: 1 s by default.
    pub(super) fn startup_check_timeout(&self) -> u64 {
        (2 * u64::from(self.election_ticks.1)).max(self.startup_wait_ticks.into())
    }

    /// Ticks without a leader after which the longest log seen in the startup check stops restricting votes. The node with that
    /// log may have started last, so this allows for its own startup check and two of its campaigns.
    pub(super) fn vote_restriction_timeout(&self) -> u64 {
        self.startup_check_timeout() + 2 * u64::from(self.election_ticks.1)
    }

    /// Checks each limit, and the relations between them.
    ///
    /// # Errors
    /// The first invalid limit.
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
    /// The position just before the first log entry.
    pub(super) fn position_before_first_entry(&self) -> Position {
        self.snapshot.map_or(Position::ZERO, |snapshot| snapshot.position)
    }

    /// The configuration history, from the start of the log.
    pub(super) fn configurations(&self) -> ConfigurationHistory {
        let base = self.position_before_first_entry().index;
        let mut configurations = ConfigurationHistory::new(
            base,
            Arc::new(Configuration::from_bootstrap_voters(&self.membership.voters)),
        );
        for (index, configuration) in &self.configurations {
            match *index > base {
                true => configurations.append(*index, configuration.clone()),
                false => configurations.install(base, configuration.clone()),
            }
        }
        configurations
    }

    /// Whether the node has no log yet, and so knows no members.
    fn is_empty(&self) -> bool {
        self.log.is_empty() && self.snapshot.is_none() && self.membership.voters.is_empty()
    }

    /// Checks the restored state against the core's invariants.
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

    fn check_terms(&self) -> Result<(), RaftConfigError> {
        let mut at = self.position_before_first_entry();
        for meta in &self.log {
            let next = Position { index: at.index.next(), term: meta.term };
            if meta.term < at.term {
                return Err(RaftConfigError::Restored { at: next, what: "the term goes back" });
            }
            at = next;
        }
        if self.log.last().is_some_and(|meta| meta.payload_len == 0) {
            return Err(RaftConfigError::Restored { at, what: "the entry is empty" });
        }
        if at.term > self.hard_state.term {
            return Err(RaftConfigError::Restored { at, what: "its term is above the node's" });
        }
        Ok(())
    }

    fn check_tail(&self) -> Result<(), RaftConfigError> {
        let last = Index(self.position_before_first_entry().index.0.saturating_add(self.log.len() as u64));
        let spanned: u64 = self.tail.iter().map(|entry| entry::log_indexes_spanned(&entry.payload)).sum();
        let Some(skipped) = self.log.len().checked_sub(spanned as usize) else {
            let at = self.tail.first().map_or(Position::ZERO, |entry| entry.position);
            return Err(RaftConfigError::Restored { at, what: "the tail has more entries than the log" });
        };
        let mut index = Index(self.position_before_first_entry().index.0.saturating_add(skipped as u64));
        if index > self.sealed_through.min(last) {
            let at = Position { index, ..Position::ZERO };
            return Err(RaftConfigError::Restored { at, what: "the entry is neither sealed nor in memory" });
        }
        let found = self.tail.iter().flat_map(|entry| {
            entry::spanned_positions(entry)
                .map(|at| (at, if at == entry.position { entry.payload.len() } else { 0 }))
        });
        for (meta, found) in self.log.iter().skip(skipped).zip(found) {
            index = index.next();
            let expected = Position { index, term: meta.term };
            if found != (expected, meta.payload_len as usize) {
                return Err(RaftConfigError::Restored {
                    at: expected,
                    what: "the entry differs from its metadata",
                });
            }
        }
        Ok(())
    }
}
