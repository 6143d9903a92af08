//! The leader role: appends entries, replicates them to followers, and decides when they are committed.
//!
//! A write takes these steps (Raft paper 5.3):
//!
//! 1. [`Leader::propose`] appends an entry to the leader's own log. Nothing is sent yet.
//! 2. [`Leader::prepare_messages`] sends each follower the entries that it lacks, or requests a snapshot for the
//!    follower if those entries have been compacted.
//! 3. [`Leader::on_append_reply`] records the response in the follower's [`FollowerProgress`]. After a rejection,
//!    the leader backs up until it finds the point where the two logs match.
//! 4. [`Leader::advance_commit`] commits the entry once it is durable on a quorum.
//!
//! [`proposals`] has step 1, [`appends`] and [`snapshots`] have step 2, and [`acknowledgements`] has steps 3 and 4.
//!
//! A leader may have been replaced without knowing it, so it uses [`heartbeats`] to check that it still leads. Its
//! [`reads`] wait for their responses, and so does the choice of a voter that takes over ([`succession`]). A leader
//! that hears from no quorum for an election timeout steps down (CheckQuorum, thesis 6.2).
//!
//! This file holds the leader's state, and runs its timers.
//!
//! # Terms
//!
//! - The [driver](crate::raft) reports time in *ticks*. The [`RaftCore`] holds the log and the other state that every
//!   role shares.
//! - The *no-op* is the empty entry with which a leader begins its term, at index [`Leader::first`].
//! - A member is known by its [`Incarnation`].

mod acknowledgements;
mod appends;
mod heartbeats;
mod proposals;
mod reads;
mod snapshots;
mod succession;

use std::collections::BTreeMap;

use raftmap_storage::types::{Index, NodeId};

use super::progress::FollowerProgress;
use super::read_index::UnconfirmedReads;
use super::transfer::LeadershipTransfer;
use crate::raft::core::RaftCore;
use crate::raft::log::EntryBatchLimits;
use crate::raft::membership::change;
use crate::raft::membership::configuration::Incarnation;
use crate::raft::{RoleTransition, entry};

/// A round of heartbeats that a quorum must answer before a change of voters starts.
#[derive(Clone, Copy, Debug)]
pub(in crate::raft) struct QuorumProbe {
    /// The round number that the responses must carry.
    pub(in crate::raft) round: u64,
    /// The tick at which the heartbeats were sent.
    pub(in crate::raft) sent_at: u64,
}

/// The state that a node keeps while it leads, for a single term.
#[derive(Debug)]
pub(in crate::raft) struct Leader {
    /// The replication progress of every other node in the newest configuration.
    pub(in crate::raft) peers: BTreeMap<NodeId, FollowerProgress>,
    /// The reads that wait for a quorum to confirm this node's leadership.
    reads: UnconfirmedReads,
    /// The index of the no-op that began this term. Once the no-op commits, the commit index is up to date.
    pub(in crate::raft) first: Index,
    /// The total payload size of the entries above the commit index.
    uncommitted_bytes: u64,
    /// The ticks since the last periodic heartbeat.
    heartbeat_elapsed: u32,
    /// The ticks since the last quorum check.
    quorum_elapsed: u32,
    /// The commit index that heartbeats could carry at the last tick.
    commit_at_last_tick: Index,
    /// The commit index at the last quorum check.
    pub(in crate::raft) commit_at_quorum_check: Index,
    /// The tick at which this node became leader.
    pub(in crate::raft) began: u64,
    /// The heartbeat round that was sent for a change of voters, if any.
    pub(in crate::raft) probe: Option<QuorumProbe>,
    /// The leadership transfer in progress, if any.
    transfer: Option<LeadershipTransfer>,
}

impl Leader {
    /// Starts a term as leader by appending a no-op.
    ///
    /// The no-op lets entries of earlier terms commit (thesis 3.6.2) and gives reads a valid commit index (thesis
    /// 6.4). It is exempt from every limit, because otherwise a full log could never commit and be compacted.
    pub(in crate::raft) fn new(core: &mut RaftCore) -> Self {
        let last = core.log.last().index;
        let mut leader = Self {
            peers: BTreeMap::new(),
            reads: UnconfirmedReads::default(),
            first: last.next(),
            uncommitted_bytes: core.log.payload_bytes(core.committed.next(), last),
            heartbeat_elapsed: 0,
            quorum_elapsed: 0,
            commit_at_last_tick: core.committed,
            commit_at_quorum_check: core.committed,
            began: core.now,
            probe: None,
            transfer: None,
        };
        leader.sync_peers_with_configuration(core);

        // Keep all entries until the followers' first responses show what they need.
        core.log.set_retained_from(Some(Index(0)));

        let no_op = if core.configuration().has_disk_ids() {
            entry::named_no_op_payload(core.random.random_id())
        } else {
            entry::no_op_payload()
        };
        leader.append(core, no_op);
        leader
    }

    /// Forgets the entries that a [retraction](crate::raft::Raft::retract_unapplied) has removed.
    pub(in crate::raft) fn on_retracted(&mut self, core: &RaftCore) {
        self.uncommitted_bytes = 0;
        self.commit_at_last_tick = self.commit_at_last_tick.min(core.committed);
        self.commit_at_quorum_check = self.commit_at_quorum_check.min(core.committed);
    }

    /// Advances the leader's timers by one tick, and returns whether the node stays leader or steps down.
    pub(in crate::raft) fn tick(&mut self, core: &mut RaftCore) -> RoleTransition {
        // A leader whose disk hangs cannot count its own replica, or cannot apply entries.
        if core.is_disk_stuck() {
            sometimes!("a leader with a stuck disk stepped down");
            return RoleTransition::Follow { term: core.term(), leader: None };
        }

        // Once per election timeout, check that a quorum still responds.
        self.quorum_elapsed = self.quorum_elapsed.saturating_add(1);
        if self.quorum_elapsed >= core.config.election_timeout_min() {
            let has_quorum = self.has_active_quorum(core);
            self.start_quorum_interval();
            if !has_quorum {
                sometimes!("a leader without a quorum stepped down");
                return RoleTransition::Follow { term: core.term(), leader: None };
            }

            self.commit_at_quorum_check = core.committed;
            self.retain_trailing_log(core);
            probe_disk_if_writes_stalled(core);
        }

        self.expire_transfer(core);
        self.retry_snapshots(core);
        self.advance_membership(core);
        self.tick_heartbeats(core);
        RoleTransition::Stay
    }

    /// Returns the number of ticks until the leader next needs to act. An idle leader, which has no reads and whose
    /// followers hold the whole log and know that it is committed, can wait for the next heartbeat.
    pub(in crate::raft) fn ticks_until_due(&self, core: &RaftCore) -> u32 {
        let last = core.log.last().index;
        if self.is_transferring_leadership() || core.committed != last || self.reads.len() > 0 {
            return 1;
        }

        for peer in self.peers.values() {
            if peer.index_counted_for_commit() != last || peer.lacks_commit_index(last) {
                return 1;
            }
        }

        core.config.heartbeat_ticks.saturating_sub(self.heartbeat_elapsed)
    }

    /// Returns a function that gives each voter's value in a quorum calculation: `own` for this node, `value_of`
    /// its progress for a follower, and the default value for an unknown node.
    pub(in crate::raft) fn value_per_voter<T: Copy + Default>(
        &self,
        core: &RaftCore,
        own: T,
        value_of: impl Fn(&FollowerProgress) -> T,
    ) -> impl Fn(Incarnation) -> T {
        let own_id = core.id();
        move |incarnation| {
            if incarnation.id == own_id {
                return own;
            }
            match self.peers.get(&incarnation.id) {
                Some(peer) => value_of(peer),
                None => T::default(),
            }
        }
    }

    /// Returns whether a quorum, including this node, has responded since the last check (CheckQuorum, thesis
    /// 6.2). A heartbeat response that reports a stuck disk does not count, because that follower cannot help to
    /// commit.
    fn has_active_quorum(&self, core: &RaftCore) -> bool {
        core.configuration().is_quorum(self.value_per_voter(core, true, |peer| peer.recent_active))
    }

    /// Restarts the timer of the quorum check. Each follower must respond again to count as active.
    fn start_quorum_interval(&mut self) {
        self.quorum_elapsed = 0;
        for peer in self.peers.values_mut() {
            peer.on_quorum_check();
        }
    }

    pub(in crate::raft) fn peers(&self) -> &BTreeMap<NodeId, FollowerProgress> {
        &self.peers
    }

    /// Panics if a leader breaks an invariant. The numbers in the messages refer to the
    /// [list of invariants](crate::raft#invariants).
    pub(in crate::raft) fn check_invariants(&self, core: &RaftCore) {
        let last = core.log.last().index;
        let bytes = core.log.payload_bytes(core.committed.next(), last);
        assert_eq!(self.uncommitted_bytes, bytes, "6: uncommitted bytes");

        assert!(self.first <= last, "6: our no-op at {} is gone", self.first);
        if self.first > core.log.base().index {
            assert_eq!(core.log.term_at(self.first), Some(core.term()), "6: our no-op at {}", self.first);
        }

        for peer in self.peers.values() {
            peer.check_invariants(last);
        }

        // `peers` must match the configuration. Avoid building a set: the simulator checks this after every input.
        let others = || {
            core.configuration()
                .members_and_leaving_voters()
                .map(|(id, _)| id)
                .filter(|id| **id != core.config.id)
        };
        let peers_match = others().all(|id| self.peers.contains_key(id))
            && self.peers.keys().all(|peer| others().any(|id| id == peer));
        assert!(peers_match, "11: {:?}", self.peers.keys());

        change::check_membership_invariants(core, self.first);
    }
}

/// Returns the limits on the unacknowledged appends to one follower.
pub(in crate::raft) fn inflight_limits(core: &RaftCore) -> EntryBatchLimits {
    EntryBatchLimits {
        count_max: core.config.inflight_appends_max,
        bytes_max: core.config.inflight_bytes_max,
    }
}

/// Probes the disk if writes may have stopped, because only a write reveals a hung disk.
fn probe_disk_if_writes_stalled(core: &mut RaftCore) {
    let is_full = !core.can_hold_more_entries();
    let awaits_commit = core.committed < core.log.last().index;
    let is_reading_back = core.awaits_evicted.is_some();
    if is_full || awaits_commit || is_reading_back {
        core.probe_disk();
    }
}
