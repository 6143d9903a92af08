//! Read-only questions that the [driver](crate::raft) can ask about a Raft node's state.
//!
//! The driver uses the answers for status reports, and for decisions that lie outside Raft: when to take a snapshot,
//! whether it may sleep, or whether the node can stop without harming the cluster. The methods that change the state
//! are in the parent module.

use raftmap_storage::types::{Index, Position};

use super::log::EntryBatchLimits;
use super::{EvictedEntries, EvictedReadError, PeerStatus, Raft, RaftRole, RaftStatus, RoleKind, SoftState};

/// The result of looking up a position (an index and a term) in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryLookup {
    /// The log has an entry at that position. Holds the checksum of its payload.
    Entry(u32),
    /// The log has no entry at that index, or has an entry of another term.
    Absent,
    /// A snapshot has replaced the entry at that index.
    Compacted,
    /// The entry is being read from disk. Ask again after [`Raft::on_evicted_read`].
    Reading,
}

impl Raft {
    /// Returns a summary of the node's current state.
    pub fn status(&self) -> RaftStatus {
        let core = &self.core;
        let SoftState { term, leader, role } = self.soft_state();
        let peers = match &self.role {
            RaftRole::Leader(leader) => {
                leader.peers().iter().map(|(id, progress)| PeerStatus::new(core, *id, progress)).collect()
            }
            RaftRole::Follower(_) | RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => Vec::new(),
        };

        RaftStatus {
            id: core.id(),
            term,
            role,
            leader,
            last: core.log.last(),
            committed: core.committed,
            applied: core.applied,
            durable: core.disk.durable_index(),
            snapshot: core.log.snapshot_index(),
            raft_state_bytes: core.raft_state_bytes(),
            dropped: core.dropped,
            configuration: core.configurations.newest().0,
            peers,
        }
    }

    /// Looks up the entry at `position`. Nodes compare the result to find out whether their logs have the same history.
    ///
    /// # Errors
    /// If the entry was evicted from memory, and cannot be read back from disk.
    pub fn look_up_entry(
        &self,
        position: Position,
        evicted: &mut dyn EvictedEntries,
    ) -> Result<EntryLookup, EvictedReadError> {
        let log = &self.core.log;
        let index = position.index;
        let base = log.base();

        if index <= base.index {
            // Terms never decrease, so no compacted entry has a higher term than the base.
            let has_later_term = position.term > base.term;
            let differs_from_base = index == base.index && position != base;
            if has_later_term || differs_from_base {
                return Ok(EntryLookup::Absent);
            }
            return Ok(EntryLookup::Compacted);
        }

        if !log.holds(position) {
            return Ok(EntryLookup::Absent);
        }

        let entries = log.read(index, index, EntryBatchLimits { count_max: 1, bytes_max: 1 }, evicted)?;
        let entries = entries.unwrap_or_default();
        let Some(entry) = entries.first() else { return Ok(EntryLookup::Reading) };
        Ok(EntryLookup::Entry(entry.payload_crc))
    }

    /// Returns the position of the newest configuration, followed by that of the newest configuration that cannot be
    /// rolled back. A configuration that has been compacted gets the position at which the log starts.
    pub fn configuration_positions(&self) -> [Position; 2] {
        let log = &self.core.log;
        let configurations = &self.core.configurations;
        let (newest, _) = configurations.newest();
        let (irrevocable, _) = configurations.newest_irrevocable_with_index(self.core.committed);
        [newest, *irrevocable].map(|index| log.position_at(index).unwrap_or(log.base()))
    }

    /// Returns the last index that the newest durable or installed snapshot covers, or 0 if there is no snapshot.
    pub fn snapshot_index(&self) -> Index {
        self.core.log.snapshot_index()
    }

    /// Returns the highest index up to which the log is durable on this node.
    pub fn durable_index(&self) -> Index {
        self.core.disk.durable_index()
    }

    /// Returns whether a batch is on its way to the disk, and no sync has completed for more than `ticks`.
    pub(crate) fn has_awaited_sync_for(&self, ticks: u32) -> bool {
        self.core.disk.is_stuck(self.core.now, ticks.into())
    }

    /// Returns whether the next [`Ready`](super::Ready) can deliver committed entries. Each `Ready` delivers a few
    /// hundred at most.
    pub fn has_entries_to_apply(&self) -> bool {
        self.core.has_entries_to_apply()
    }

    /// Returns whether waiting for more committed entries is futile, because no leader was heard for an election
    /// timeout, or because the disk hangs while reading them.
    pub fn cannot_catch_up(&self) -> bool {
        let is_leaderless = match &self.role {
            RaftRole::Follower(follower) => follower.timed_out,
            RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => true,
            RaftRole::Leader(_) => false,
        };
        is_leaderless || self.core.is_stuck_reading()
    }

    /// Returns whether a membership change is in progress, as far as this node knows, and may still need this node to
    /// complete.
    pub fn is_changing_members(&self) -> bool {
        let (index, configuration) = self.core.configurations.newest();
        let is_uncommitted =
            index > self.core.committed && configuration.members_and_leaving_voters().count() > 1;

        match &self.role {
            RaftRole::Leader(leader) => is_uncommitted || leader.is_automatic_change_due(&self.core),
            RaftRole::Follower(follower) if follower.timed_out => false,
            // A restarted node does not know what is committed until it has a leader.
            RaftRole::Follower(follower) => {
                configuration.is_joint() || (is_uncommitted && follower.leader.is_some())
            }
            // A leader that is being removed transfers leadership in the midst of the change.
            RaftRole::Candidate(_) => configuration.is_joint(),
            RaftRole::PreCandidate(_) => false,
        }
    }

    /// Returns whether this node is a follower that the quorum can do without, and so may block on its disk. The
    /// followers with the lowest ids are chosen, so that all nodes agree on them.
    pub fn is_spare_follower(&self) -> bool {
        let Some(leader) = self.leader() else { return false };
        let configuration = self.core.configuration();
        if configuration.is_joint() {
            return false;
        }

        // A majority remains without this many voters.
        let spare_count = configuration.voters().count().saturating_sub(1) / 2;
        let followers = configuration.voters().filter(|voter| voter.id != leader);
        followers.take(spare_count).any(|voter| voter.id == self.core.id())
    }

    /// Returns whether ticks have no effect until the next input. That is so if this node leads a cluster of one, every
    /// entry is committed, and no change of the configuration is due.
    pub fn is_idle_sole_leader(&self) -> bool {
        let core = &self.core;
        let configuration = self.core.configuration();
        matches!(&self.role, RaftRole::Leader(leader) if leader.peers().is_empty())
            && core.committed == core.log.last().index
            && !configuration.is_joint()
            && configuration.has_disk_ids()
    }

    /// Returns the number of members with a lower id than this node's.
    pub fn rank_by_id(&self) -> usize {
        self.core.configuration().members.range(..self.core.id()).count()
    }

    /// Returns the highest index that is known to be committed.
    pub fn commit_index(&self) -> Index {
        self.core.committed
    }

    /// Returns the index of the last entry in the log.
    pub fn last_index(&self) -> Index {
        self.core.log.last().index
    }

    /// Returns whether this node leads and is sending a snapshot to a follower.
    pub fn sends_snapshot(&self) -> bool {
        let RaftRole::Leader(leader) = &self.role else { return false };
        let now = self.core.now;
        let timeout = self.core.config.election_ticks.1;
        leader.peers().values().any(|peer| peer.awaits_snapshot(now, timeout))
    }

    /// Returns whether an entry with a payload of `payload_len` bytes fits in the log's existing files.
    pub fn has_disk_space_for(&self, payload_len: usize) -> bool {
        self.core.has_disk_space_for(payload_len)
    }

    /// Returns the size that counts against the log's limit: the bytes on disk of the entries above the last durable
    /// snapshot, plus one record of the term and vote.
    pub fn raft_state_bytes(&self) -> u64 {
        self.core.raft_state_bytes()
    }

    /// Returns this node's term and role, and the leader as far as this node knows.
    pub fn soft_state(&self) -> SoftState {
        let role = match &self.role {
            RaftRole::Follower(_) => RoleKind::Follower,
            RaftRole::PreCandidate(_) => RoleKind::PreCandidate,
            RaftRole::Candidate(_) => RoleKind::Candidate,
            RaftRole::Leader(_) => RoleKind::Leader,
        };
        SoftState { term: self.core.term(), leader: self.leader(), role }
    }

    /// Returns the number of indexes that the log tracks in memory, which determines the cost of
    /// [`Raft::check_invariants`].
    pub fn log_length(&self) -> u64 {
        self.core.log.last().index.0 - self.core.log.base().index.0
    }
}
