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
//! A leader may have been replaced without knowing it, so it uses heartbeats to check that it still leads. A read
//! waits until a quorum has answered a round of heartbeats that was sent after the read arrived (ReadIndex, thesis
//! 6.4). A leader that hears from no quorum for an election timeout steps down (CheckQuorum, thesis 6.2).
//!
//! # Terms
//!
//! - The *driver* is the code that performs the node's I/O, and reports time in *ticks*. The [`RaftCore`] holds the log
//!   and the other state that every role shares.
//! - The *no-op* is the empty entry with which a leader begins its term, at index [`Leader::first`].
//! - A [*span*](entry) is a single entry that carries several writes, with a log index for each.
//! - An [`Incarnation`] is a node id together with the *disk id* of one data directory.
//! - An entry is *evicted* when its payload has left memory, and must be read back from disk to be sent.
//! - The state machine, or *map*, is *damaged* if its files are corrupt (`core.needs_snapshot`). A damaged leader
//!   cannot send snapshots, and tries to give up its leadership.
//! - A voter *declines leadership* if it is configured to transfer leadership whenever it is elected.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftmap_storage::types::{Entry, Index, NodeId, Position, SnapshotId};

use super::progress::{AppendRejectionEffect, FollowerProgress};
use super::read_index::{PENDING_READS_MAX, UnconfirmedReads};
use super::transfer::LeadershipTransfer;
use crate::raft::core::RaftCore;
use crate::raft::entry::{self, EntryKind};
use crate::raft::log::EntryBatchLimits;
use crate::raft::membership::change;
use crate::raft::membership::configuration::{Incarnation, WILDCARD_DISK_ID};
use crate::raft::message::{Append, AppendOutcome, MessageBody};
use crate::raft::ready::{FollowerLogRegression, ReadId};
use crate::raft::{EvictedEntries, EvictedReadError, ProposeError, ReadIndexError, RoleTransition};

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

        leader.append(core, entry::no_op_payload());
        leader
    }

    /// Appends an entry to the leader's log without checking any limit, and returns its position. An entry with
    /// several writes spans several indexes, and its position is the last of them.
    pub(in crate::raft) fn append(&mut self, core: &mut RaftCore, payload: Bytes) -> Position {
        let position = Position {
            index: Index(core.log.last().index.0 + entry::log_indexes_spanned(&payload)),
            term: core.term(),
        };
        self.uncommitted_bytes += payload.len() as u64;
        core.append(Entry::new(position, payload));
        position
    }

    /// Appends a command or a span of writes, unless a limit or a leadership transfer forbids it. `bound_reached`
    /// is the log's size limit, if the log has reached that limit and this entry is not exempt.
    pub(in crate::raft) fn propose(
        &mut self,
        core: &mut RaftCore,
        bound_reached: Option<u64>,
        payload: Bytes,
    ) -> Result<Position, ProposeError> {
        // Only Raft itself appends no-ops and configurations. A span needs every member to understand it.
        match entry::entry_kind(&payload)? {
            EntryKind::Command => {}
            EntryKind::Span if allows_multi_write_spans(core) => {}
            EntryKind::NoOp | EntryKind::Bootstrap | EntryKind::Configuration | EntryKind::Span => {
                return Err(ProposeError::OwnKind);
            }
        }

        // The successor must hold the whole log, so the log must not grow during a transfer.
        if self.is_transferring_leadership() {
            return Err(ProposeError::TransferringLeadership);
        }

        if let Some(max) = bound_reached {
            sometimes!("a proposal was refused for a full log");
            return Err(ProposeError::LogFull { bytes: core.raft_state_bytes(), max });
        }

        // Apply backpressure. With no backlog any payload passes, or an oversized entry could never be appended.
        let backlog = self.backlog_bytes(core);
        let max = core.config.uncommitted_bytes_max;
        if backlog > 0 && backlog.saturating_add(payload.len() as u64) > max {
            sometimes!("a proposal was refused at the limit of uncommitted bytes");
            return Err(ProposeError::Busy { bytes: backlog, max });
        }

        let is_reserved = core.reserve_disk_space(payload.len());
        if !is_reserved {
            sometimes!("an entry was refused on a nearly full disk");
            // The disk, not the backlog, is the limit here, so report the current backlog as the maximum.
            return Err(ProposeError::Busy { bytes: backlog, max: backlog });
        }

        Ok(self.append(core, payload))
    }

    /// Returns the backlog of writes: the bytes not yet committed or the bytes not yet synced, whichever is larger.
    /// If the followers' disks are faster, even committed entries may still be waiting for the leader's disk.
    fn backlog_bytes(&self, core: &RaftCore) -> u64 {
        self.uncommitted_bytes.max(core.disk.in_flight_bytes())
    }

    /// Returns the payload size of the largest span that can be proposed now, or 0 if spans are refused. See
    /// [`Raft::free_span_bytes`](crate::raft::Raft::free_span_bytes).
    pub(in crate::raft) fn free_span_bytes(&self, core: &RaftCore) -> u64 {
        if self.is_transferring_leadership() || !allows_multi_write_spans(core) {
            return 0;
        }

        let left_in_backlog = core.config.uncommitted_bytes_max.saturating_sub(self.backlog_bytes(core));
        core.free_span_bytes().min(left_in_backlog)
    }

    /// Queues a linearizable read. The next round of heartbeats for reads confirms it.
    pub(in crate::raft) fn read_index(&mut self, core: &mut RaftCore) -> Result<ReadId, ReadIndexError> {
        // Until the no-op commits, the commit index may lag what earlier leaders have acknowledged (thesis 6.4).
        if core.committed < self.first {
            sometimes!("a read waited for its leader's no-op to commit");
            return Err(ReadIndexError::NotReady);
        }
        if self.reads.len() >= PENDING_READS_MAX {
            return Err(ReadIndexError::Busy { max: PENDING_READS_MAX });
        }

        let id = core.allocate_read_id();
        self.reads.add(id);
        Ok(id)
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

    /// Abandons a leadership transfer that has found no successor in time.
    fn expire_transfer(&mut self, core: &RaftCore) {
        let Some(transfer) = &self.transfer else { return };
        if transfer.should_give_up(core.now, &core.config) {
            self.transfer = None;
        }
    }

    /// Advances the heartbeat timer by one tick, and sends the heartbeats that are due.
    fn tick_heartbeats(&mut self, core: &mut RaftCore) {
        let previous_commit = self.commit_at_last_tick;
        // Heartbeats carry the commit index only as far as this node's own disk has synced it.
        self.commit_at_last_tick = core.durable_commit_index(core.committed);
        self.heartbeat_elapsed = self.heartbeat_elapsed.saturating_add(1);

        // Between periodic heartbeats, appends usually carry the commit index. A follower gets an extra heartbeat
        // only if it still lacks the commit index of the previous tick.
        if self.heartbeat_elapsed < core.config.heartbeat_ticks {
            self.send_heartbeats(core, |peer| peer.lacks_commit_index(previous_commit));
            return;
        }

        self.heartbeat_elapsed = 0;
        for peer in self.peers.values_mut() {
            peer.end_heartbeat_interval();
        }
        self.send_heartbeats(core, |_| true);
    }

    /// Returns the number of ticks until the leader next needs to act. An idle leader, whose followers hold the
    /// whole log and know that it is committed, can wait for the next heartbeat.
    pub(in crate::raft) fn ticks_until_due(&self, core: &RaftCore) -> u32 {
        let last = core.log.last().index;
        if self.is_transferring_leadership() || core.committed != last {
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

    /// Tells the log to keep the entries that responsive followers still need, unless the disk is full. Under heavy
    /// writes, a follower that is receiving a snapshot would otherwise need one snapshot after another.
    fn retain_trailing_log(&self, core: &mut RaftCore) {
        if core.no_space {
            core.log.set_retained_from(None);
            return;
        }

        let first_needed = self.peers.values().filter_map(FollowerProgress::first_needed_index).min();
        core.log.set_retained_from(first_needed);
    }

    /// Requests another snapshot for each active follower whose last snapshot failed to arrive, once its backoff has
    /// passed.
    fn retry_snapshots(&mut self, core: &mut RaftCore) {
        let now = core.now;
        let backoff = core.config.election_timeout_min();
        for (id, peer) in &mut self.peers {
            if peer.should_retry_snapshot(now, backoff) {
                request_snapshot(core, *id, peer);
            }
        }
    }

    /// Sends a heartbeat with the current round number to each follower that `is_recipient` selects.
    fn send_heartbeats(&mut self, core: &mut RaftCore, is_recipient: impl Fn(&FollowerProgress) -> bool) {
        let round = self.reads.round();
        for (id, peer) in self.peers.iter_mut().filter(|(_, peer)| is_recipient(peer)) {
            let commit = peer.heartbeat_commit(core.durable_commit_index(core.committed));
            peer.heartbeat_sent(commit);
            core.send(*id, MessageBody::Heartbeat { commit, round });
        }
    }

    /// Handles a follower's response to the heartbeats of `round`. `stuck` is set if the follower's disk hangs.
    pub(in crate::raft) fn on_heartbeat_reply(
        &mut self,
        core: &mut RaftCore,
        incarnation: Incarnation,
        round: u64,
        stuck: bool,
    ) {
        // Drop a response from an unknown node, or for a round that this leader has not begun.
        let from = incarnation.id;
        let peer = match self.peers.get_mut(&from) {
            Some(peer) if round <= self.reads.round() => peer,
            _ => {
                core.dropped += 1;
                return;
            }
        };

        peer.on_response(incarnation.disk, core.now);
        peer.stuck = stuck;
        if !stuck {
            peer.recent_active = true;
        }

        // A follower with a stuck disk still knows its term, which is all that confirming a read requires.
        peer.round = peer.round.max(round);
        let (_, election_timeout_max) = core.config.election_ticks;
        peer.follow_up_if_overdue(core.now, election_timeout_max);
        self.confirm_reads(core);

        // Only a follower with a working disk can take over in a leadership transfer.
        if stuck {
            return;
        }
        if let Some(transfer) = &mut self.transfer
            && is_eligible_successor(core, from)
        {
            transfer.on_voter_response(from);
        }
        self.maybe_send_timeout_now(core);
    }

    /// Sends a new round of heartbeats to all followers, and returns the round number that their responses will carry.
    pub(in crate::raft) fn broadcast_heartbeat_round(&mut self, core: &mut RaftCore) -> u64 {
        let round = self.reads.begin_empty_round();
        self.send_heartbeats(core, |_| true);
        round
    }

    /// Starts a leadership transfer to the voter `to`, or to any voter if `to` is `None`. A transfer that is already
    /// in progress continues unchanged. Returns `false` if no transfer can start because there is no other voter.
    pub(in crate::raft) fn transfer_leadership(&mut self, core: &mut RaftCore, to: Option<NodeId>) -> bool {
        if self.is_transferring_leadership() {
            return true;
        }
        if core.other_voters().is_empty() {
            return false;
        }

        // The responses to the heartbeats show which voters are alive.
        self.transfer = Some(LeadershipTransfer::new(core.now, to));
        self.send_heartbeats(core, |_| true);
        true
    }

    pub(in crate::raft) fn is_transferring_leadership(&self) -> bool {
        self.transfer.is_some()
    }

    /// Advances a leadership transfer: once all entries are committed, sends `TimeoutNow` to a voter that holds the
    /// whole log, which makes that voter start an election (thesis 3.10).
    pub(in crate::raft) fn maybe_send_timeout_now(&mut self, core: &mut RaftCore) {
        let Some(transfer) = &mut self.transfer else { return };

        // A leader whose map is damaged does not wait for the commit. It cannot send snapshots, and the quorum may
        // need a snapshot before it accepts another entry.
        let last = core.log.last().index;
        if core.committed != last && !core.needs_snapshot {
            return;
        }

        // A voter that declines leadership would only cause a second election. Pass it over while a willing voter
        // may still catch up.
        let needs_willing_voter = awaits_willing_voter(core, &self.peers, transfer);
        let declines = |member: NodeId| core.declines_leadership(member);
        let can_take_over = |member: NodeId| {
            if needs_willing_voter && declines(member) {
                return false;
            }
            let Some(peer) = self.peers.get(&member) else { return false };
            peer.index_counted_for_commit() == last
        };

        let timeout = core.config.heartbeat_ticks;
        let successor = transfer.next_transfer_target(core.now, timeout, can_take_over, declines);
        if let Some(successor) = successor {
            sometimes!("a leader asked a follower to take over");
            core.send(successor, MessageBody::TimeoutNow);
        }
    }

    /// Releases the reads of the running heartbeat round, if a quorum has answered that round or a later round.
    pub(in crate::raft) fn confirm_reads(&mut self, core: &mut RaftCore) {
        if !self.reads.is_round_in_flight() {
            return;
        }

        let rounds =
            self.value_per_voter(core, self.reads.round(), FollowerProgress::round_counted_for_reads);
        let confirmed_round = core.configuration().quorum_value(rounds);
        core.ready.reads.extend(self.reads.confirm(confirmed_round));
    }

    /// Handles a follower's response to an append. An acceptance may advance the commit index, and a rejection
    /// makes the leader retry from an earlier index.
    pub(in crate::raft) fn on_append_reply(
        &mut self,
        core: &mut RaftCore,
        incarnation: Incarnation,
        outcome: AppendOutcome,
    ) {
        if outcome == AppendOutcome::EMPTY_LOG_REJECTION {
            // The member has no log at all, and can only start from a snapshot.
            return self.seed_empty_member(core, incarnation);
        }

        let from = incarnation.id;
        let Some(peer) = self.peers.get_mut(&from) else {
            core.dropped += 1;
            return;
        };
        peer.on_response(incarnation.disk, core.now);

        match outcome {
            AppendOutcome::Accepted { matched, full } => {
                // A valid acknowledgement does not end inside an entry.
                if core.log.entry_continues_after_index(matched) {
                    core.dropped += 1;
                    return;
                }

                // A follower cannot acknowledge more than it was sent.
                let was_sent = peer.on_accepted(matched, full, core.log.base().index, core.committed);
                if !was_sent {
                    core.dropped += 1;
                    return;
                }

                self.advance_commit(core);
                self.maybe_send_timeout_now(core);
            }
            AppendOutcome::Rejected { number, prev, last, conflict } => {
                let hint = next_index_after_rejection(core, last, conflict);
                let effect = peer.on_rejected(number, prev, last, conflict, hint);
                match effect {
                    AppendRejectionEffect::Late | AppendRejectionEffect::BackUp => {}
                    // The follower has lost entries that it had acknowledged.
                    AppendRejectionEffect::Regressed { acknowledged, shown } => {
                        core.ready.regressions.push(FollowerLogRegression {
                            peer: from,
                            acknowledged,
                            shown,
                        });
                    }
                }
            }
        }
    }

    /// Resets the progress of a member that has just connected. The member may have restarted, so it must show
    /// again which entries it holds.
    pub(in crate::raft) fn reset_progress(&mut self, core: &RaftCore, incarnation: Incarnation) {
        if !core.configuration().contains_incarnation(incarnation) {
            return;
        }
        let Some(peer) = self.peers.get_mut(&incarnation.id) else { return };

        peer.reset_progress(last_sendable_index(core, peer), inflight_limits(core), core.now);
        peer.record_heard(incarnation.disk, core.now);
    }

    /// Returns the index that each follower has acknowledged since its progress was last reset, even if the follower is now
    /// suspected of data loss. Followers that have not responded are left out.
    pub(in crate::raft) fn acknowledged_indexes(&self) -> impl Iterator<Item = (Incarnation, Index)> {
        self.peers.iter().filter_map(|(id, peer)| {
            let disk = peer.responding_disk_id()?;
            Some((Incarnation { id: *id, disk }, peer.matched()))
        })
    }

    /// Requests a snapshot for a member that reports an empty log.
    fn seed_empty_member(&mut self, core: &mut RaftCore, incarnation: Incarnation) {
        // At cluster version 1, the log names members by node id alone. An empty node with a member's id may have lost
        // that member's votes, and must not take its place.
        let (configured_at, configuration) = core.configurations.newest();
        if configuration.cluster_version.has_static_membership() {
            return;
        }

        // While the newest configuration is uncommitted, the member could end up with a log but no membership.
        if core.committed < configured_at {
            return;
        }

        // Progress that was recorded for another disk says nothing about this disk.
        let Some(peer) = self.peers.get_mut(&incarnation.id) else { return };
        if let Some(known_disk) = peer.last_heard_disk_id()
            && known_disk != incarnation.disk
        {
            peer.reset_progress(core.committed, inflight_limits(core), core.now);
        }

        peer.on_response(incarnation.disk, core.now);
        peer.on_empty_log();
        if peer.needs_initial_snapshot(core.now, &core.config) {
            sometimes!("a snapshot was requested for an empty member");
            request_snapshot(core, incarnation.id, peer);
        }
    }

    /// Advances the commit index to the highest index that is durable on a quorum. The leader's own copy counts
    /// only as far as it has been synced.
    pub(in crate::raft) fn advance_commit(&mut self, core: &mut RaftCore) {
        let durable_indexes =
            self.value_per_voter(core, core.disk.durable_index(), FollowerProgress::index_counted_for_commit);
        let quorum_index = core.configuration().quorum_value(durable_indexes);
        if quorum_index <= core.committed {
            return;
        }

        // Counting replicas does not commit an entry of an earlier term, because a later leader may still overwrite
        // it. Such an entry commits with the first entry of this term (thesis 3.6.2; Raft paper, Figure 8).
        if core.log.term_at(quorum_index) != Some(core.term()) {
            sometimes!("an earlier term's entry on a quorum was not committed");
            return;
        }

        let committed_bytes = core.log.payload_bytes(core.committed.next(), quorum_index);
        self.uncommitted_bytes = self.uncommitted_bytes.saturating_sub(committed_bytes);
        core.commit(quorum_index);
    }

    /// Records the result of sending a snapshot to a follower.
    pub(in crate::raft) fn on_snapshot_transfer_result(
        &mut self,
        core: &RaftCore,
        incarnation: Incarnation,
        result: Result<SnapshotId, ()>,
    ) {
        // The result for a removed incarnation says nothing about the incarnation that replaced it. The wildcard stands
        // for a member whose disk id is not recorded.
        let is_current =
            incarnation.disk == WILDCARD_DISK_ID || core.configuration().contains_incarnation(incarnation);
        if !is_current {
            return;
        }
        let Some(peer) = self.peers.get_mut(&incarnation.id) else { return };

        let last = core.log.last().index;
        let sent_through = result.map(|snapshot| snapshot.position.index.min(last));
        peer.on_snapshot_result(sent_through, core.now);
    }

    /// Returns whether [`Self::prepare_messages`] has anything to send.
    pub(in crate::raft) fn has_work(&self, core: &RaftCore) -> bool {
        self.reads.can_begin()
            || self.peers.values().any(|peer| peer.may_send(last_sendable_index(core, peer)))
    }

    /// Builds the appends that are due, and the heartbeats for waiting reads. Messages are built as late as
    /// possible, so that the entries proposed in the meantime share a message.
    pub(in crate::raft) fn prepare_messages(
        &mut self,
        core: &mut RaftCore,
        evicted: &mut dyn EvictedEntries,
    ) -> Result<(), EvictedReadError> {
        let began_round = self.reads.try_begin_round(core.committed);
        if began_round {
            self.send_heartbeats(core, |_| true);
            self.confirm_reads(core); // in case this node alone is a quorum
        }

        for (id, peer) in &mut self.peers {
            while peer.may_send(last_sendable_index(core, peer)) {
                let was_sent = send_append(core, *id, peer, evicted)?;
                if !was_sent {
                    break;
                }
            }
        }

        Ok(())
    }

    /// Resumes sending to the followers that were waiting for evicted entries to be read back from disk.
    pub(in crate::raft) fn on_evicted_read(&mut self) {
        for peer in self.peers.values_mut() {
            peer.awaits_evicted = false;
        }
    }

    /// Consumes a leader that steps down, and returns the reads that it has not confirmed.
    pub(in crate::raft) fn abandon_reads(self) -> impl Iterator<Item = ReadId> {
        self.reads.abandon()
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

/// Returns whether every member can read spans, according to a configuration that cannot be rolled back.
fn allows_multi_write_spans(core: &RaftCore) -> bool {
    core.configurations.newest_irrevocable(core.committed).cluster_version.has_multi_write_spans()
}

/// Returns the index of the last entry that may be sent to a follower. A non-voter gets only committed entries.
fn last_sendable_index(core: &RaftCore, peer: &FollowerProgress) -> Index {
    if peer.has_vote { core.log.last().index } else { core.committed }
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

/// Returns whether leadership may be transferred to `member`.
fn is_eligible_successor(core: &RaftCore, member: NodeId) -> bool {
    if core.is_voter(member) {
        return true;
    }

    // A leader whose map is damaged needs a snapshot, which perhaps only a voter that is being removed can send.
    core.needs_snapshot && core.other_voters().contains(&member)
}

/// Returns whether `transfer` still waits for an active voter that is willing to lead.
fn awaits_willing_voter(
    core: &RaftCore,
    peers: &BTreeMap<NodeId, FollowerProgress>,
    transfer: &LeadershipTransfer,
) -> bool {
    peers.iter().any(|(id, peer)| {
        let is_willing = core.is_voter(*id) && !core.declines_leadership(*id);
        is_willing && peer.is_recently_active() && transfer.is_still_preferred(*id, core.now, &core.config)
    })
}

/// Asks the driver to send a snapshot to a follower, and keeps the entries that the follower will need afterwards.
fn request_snapshot(core: &mut RaftCore, to: NodeId, peer: &mut FollowerProgress) {
    peer.on_snapshot_requested(core.log.snapshot_index());
    core.log.lower_retained_from(peer.next());

    let disk = core.configuration().disk_of(to).unwrap_or(WILDCARD_DISK_ID);
    core.ready.snapshots_wanted.push(Incarnation { id: to, disk });
}

/// Sends the next append to a follower. Returns `false` without sending if the follower needs a snapshot instead,
/// or if the entries must first be read back from disk.
fn send_append(
    core: &mut RaftCore,
    to: NodeId,
    peer: &mut FollowerProgress,
    evicted: &mut dyn EvictedEntries,
) -> Result<bool, EvictedReadError> {
    // After a rejection, the next index may lie inside an entry that spans several indexes. Move it to the start
    // of that entry.
    let previous_entry_end = core.log.floor_entry_end(peer.next().prev());
    peer.rewind_next_to(previous_entry_end.next());

    let Some(prev) = core.log.position_at(peer.next().prev()) else {
        sometimes!("a follower's next entry was compacted");
        request_snapshot(core, to, peer);
        return Ok(false);
    };
    let Some(entries) = read_next_entries(core, peer, evicted)? else {
        peer.awaits_evicted = true;
        return Ok(false);
    };

    // An append without entries still makes the follower report its position.
    let through = match entries.last() {
        Some(entry) => entry.position.index,
        None => prev.index,
    };
    let bytes = entries.iter().map(|entry| entry.payload.len()).sum();
    let commit = core.committed;
    let number = peer.record_sent_append(through, bytes, commit);
    core.send(to, MessageBody::Append(Append { number, prev, commit, entries }));
    Ok(true)
}

/// Returns the entries for the next append to a follower. The list is empty if the follower's window is closed or
/// there is nothing new to send. Returns `None` if the entries must first be read back from disk.
#[inline]
fn read_next_entries(
    core: &RaftCore,
    peer: &FollowerProgress,
    evicted: &mut dyn EvictedEntries,
) -> Result<Option<Vec<Entry>>, EvictedReadError> {
    if peer.is_window_closed() {
        sometimes!("an empty append was sent because the window was full");
        return Ok(Some(Vec::new()));
    }

    let last = last_sendable_index(core, peer);
    if peer.next() > last {
        return Ok(Some(Vec::new()));
    }

    let limits = EntryBatchLimits {
        count_max: core.config.append_entries_max,
        bytes_max: core.config.append_bytes_max,
    };
    core.log.read(peer.next(), last, limits, evicted)
}

/// Returns the index to send next after a follower has rejected an append (Raft paper 5.3, last paragraph).
///
/// `last` is the follower's last index. If the follower holds a conflicting entry, `conflict` gives the term of
/// that entry and the follower's first index in that term.
fn next_index_after_rejection(core: &RaftCore, last: Index, conflict: Option<Position>) -> Index {
    // Without a conflict, the follower's log is merely too short.
    let Some(conflict) = conflict else { return last.next() };

    // If the leader has entries of the conflicting term too, resume after the last of them.
    let last_in_term = core.log.last_index_up_to_term(conflict.term);
    if core.log.term_at(last_in_term) == Some(conflict.term) {
        return last_in_term.next();
    }

    sometimes!("log backtracking skipped a whole term");
    conflict.index
}
