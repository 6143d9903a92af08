//! Carries out the Raft core's `Ready` through the host, in the order that safety requires: send, persist, apply.

use std::time::Duration;

use raftmap_storage::types::{Batch, Index};

use super::Replica;
use crate::node::host::{Host, Job};
use crate::node::stop::{StopReason, chain};
use crate::raft::{Contradiction, Ready, RoleKind, SoftState, StaleDirectoryReport, entry};
use crate::wire::client::Refusal;

/// Whether everything that was ready is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Advanced {
    /// All of it.
    Wholly,
    /// Work is left. Process new inputs and ticks first, because other members wait to hear from this node, then call again.
    Partly,
}

/// The limits of a small batch: entries, and bytes per entry.
const SMALL_ENTRIES: usize = 2;

const SMALL_BYTES: usize = 4_096;

impl Replica {
    /// Carries out what is ready. Call after one or several steps: their effects are batched.
    ///
    /// # Errors
    /// The log on this disk, or an entry that a majority committed, cannot be read: the node must stop.
    pub fn advance(&mut self, now: Duration, host: &mut impl Host) -> Result<Advanced, StopReason> {
        self.carry_out_ready(now, host).inspect_err(|_| self.withdraw(host))
    }

    fn carry_out_ready(&mut self, now: Duration, host: &mut impl Host) -> Result<Advanced, StopReason> {
        self.check_fault()?;
        self.hand_over(now);
        self.answer_members(host);
        self.start_read_round(host);
        // A node that does not lead has no pending writes, and so refuses new ones at once.
        if self.rounds.is_due(now, self.raft.commit_index())
            || self.waiting.writes() < self.config.round_writes
        {
            self.begin_round(now, host);
        }
        while self.raft.has_ready() {
            let ready =
                self.raft.ready(&mut self.evicted).map_err(|error| StopReason::Storage(chain(&error)))?;
            self.carry_out(now, ready, host)?;
            self.check_fault()?;
            if self.raft.has_committed() {
                // Under load there may always be more to apply, so snapshots and reads cannot wait until that ends.
                self.maybe_snapshot(host);
                self.tend_tables(host);
                self.answer_reads(now, host);
                return Ok(Advanced::Partly);
            }
        }
        let has_applied = self.apply_backlog(now, host)?;
        let has_cleaned = self.clean_up(now, host);
        self.discard_late(host);
        self.maybe_snapshot(host);
        self.tend_tables(host);
        self.answer_reads(now, host);
        let has_more = has_applied
            || self.raft.has_committed()
            || has_cleaned
            || self.has_merged_for_compaction()
            || self.waiting.has_readable()
            || self.waiting.has_cold() && self.has_idle_reader()
            || self.watches.has_woken()
            || self.has_compaction_to_record();
        Ok(if has_more { Advanced::Partly } else { Advanced::Wholly })
    }

    /// The order is the one that Raft requires: send messages, persist, apply.
    fn carry_out(&mut self, now: Duration, ready: Ready, host: &mut impl Host) -> Result<(), StopReason> {
        self.check_loan(host);
        if let Some(Contradiction { leader, committed, shown }) = ready.contradiction {
            let why = format!(
                "this node has entry {committed}, which is committed, and node {leader}, elected by the others, has {shown}: some \
                 member was started on the wrong data directory; stop all members, give each the directory that it last used, \
                 and delete nothing"
            );
            self.membership.fence(&why, host);
            return self.check_fault();
        }
        if let Some(StaleDirectoryReport { by, loss }) = ready.forgot {
            let why = format!("a stale copy, or has lost synced data: {loss}, as node {by} remembers");
            host.forgot(&why);
            return Err(StopReason::StaleDirectory(format!(
                "the data directory is {why}; start the node again, and it is rebuilt from the other members"
            )));
        }
        let is_withheld = |to| self.soft.role == RoleKind::Leader && self.membership.reaches_replaced(to);
        ready
            .messages
            .into_iter()
            .filter(|outbound| !is_withheld(outbound.to))
            .for_each(|outbound| host.send(outbound));
        let marked = ready.batch.as_ref().and_then(|(number, batch)| Some((*number, batch.snapshot?)));
        if let Some((number, batch)) = ready.batch {
            let last = batch.entries.last().map(|entry| entry.position.index);
            match self.may_wait_for(&batch) {
                true => host.submit_at_once(number, batch),
                false => host.submit(number, batch),
            }
            last.into_iter().for_each(|last| self.stages.sent(number, last, now));
        }
        if let Some(state) = ready.status {
            self.role_changed(now, state, host);
        }
        if let Some(from) = ready.truncated_from {
            self.evicted.log_was_cut();
            self.found = self.found.min(from.prev());
            self.waiting.lost_from(from, host);
        }
        if let Some(snapshot) = ready.restore {
            // Or the end of the loan would drop the old map on this thread.
            self.withdraw(host);
            self.restore(snapshot, host)?;
            self.tend_repair(host);
        }
        marked
            .into_iter()
            .for_each(|(number, mark)| self.tables.submitted(number, mark.snapshot.position.index));
        // Before anything is acknowledged: the cluster id is recorded first.
        self.membership.look_at_raft(&self.raft, host);
        self.check_fault()?;
        if let Some(configuration) = &ready.configuration {
            host.configuration(configuration);
            host.view(self.view());
            // A leader may have moved since it was elected.
            self.leader_at = self.soft.leader.and_then(|id| self.socket_of(id));
        }
        self.apply(now, ready.committed, host)?;
        self.waiting.reads_failed(&ready.reads_failed, &self.not_leader(), host);
        for (id, index) in ready.reads {
            self.waiting.read_confirmed(id, index);
        }
        self.evicted.read_jobs().for_each(|read_job| host.start(Job::ReadEvicted(read_job)));
        ready.snapshots_wanted.into_iter().for_each(|peer| self.send_snapshot(peer, host));
        for regression in ready.regressions {
            self.regressions = (self.regressions.0 + 1, Some(regression));
            tracing::error!(
                node = %regression.peer, acknowledged = %regression.acknowledged, shown = %regression.shown,
                "a member's log is shorter than it acknowledged: it lost data, and does not count towards a quorum until it is rebuilt"
            );
        }
        Ok(())
    }

    /// Whether this node may block while the batch is synced. A node without peers may. In a cluster only a minority of followers
    /// do, so that a quorum still responds to the leader if all disks stall at once.
    fn may_wait_for(&self, batch: &Batch) -> bool {
        let Batch { entries, hard_state: None, truncate: None, snapshot: None } = batch else { return false };
        let indexes = entries.iter().map(|entry| entry::span(&entry.payload) as usize).sum();
        let is_small = (1..=SMALL_ENTRIES).contains(&indexes)
            && entries.iter().all(|entry| entry.payload.len() <= SMALL_BYTES);
        is_small && (self.raft.is_spare_follower() || self.is_alone())
    }

    fn role_changed(&mut self, now: Duration, state: SoftState, host: &mut impl Host) {
        let was_leader = self.soft.role == RoleKind::Leader;
        let is_new = (state.term, state.leader) != (self.soft.term, self.soft.leader);
        self.counts.leader_changes += u64::from(is_new && state.leader.is_some());
        self.soft = state;
        self.stages.break_off();
        self.accounting.release(Index(u64::MAX));
        self.leader_at = state.leader.and_then(|id| self.socket_of(id));
        if state.role == RoleKind::Leader {
            self.expiry.lead_from(now, self.map.log_time());
        } else if was_leader {
            // Our entries may still commit under the next leader, so their outcome is unknown.
            self.waiting.fail_all(&Refusal::Lost, &self.not_leader(), host);
            self.refuse_turns(&self.not_leader(), host);
            self.transfers.drop_streams();
        }
        if state.leader.is_some() {
            self.offer_arrived();
        }
        host.changed(state);
        host.view(self.view());
    }
}
