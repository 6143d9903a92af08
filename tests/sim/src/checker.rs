//! The invariants that must hold after every event, checked from outside the nodes and on their disks. A disk is assumed to
//! hold everything that its log reported as synced. That assumption is checked on the disk itself at each start, at each purge,
//! and periodically.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raftmap::raft::entry::{EntryKind, entry_kind};
use raftmap::raft::membership::configuration::Configuration;
use raftmap::raft::{Append, AppendOutcome, Incarnation, MessageBody, Outbound, RoleKind, SoftState};
use raftmap::storage::types::{Batch, Index, NodeId, Position, SnapshotId, Term, frame_len};
use raftmap::wire::client::{Response, ResponseBody};

use crate::atlas::DiskDamage;
use crate::entries::{self, WrittenEntries};
use crate::incarnations::{self, CommittedConfigurations, LostDisks};
use crate::node::SimNode;
use crate::reads::ReadChecker;
use crate::shadow::EntryFingerprint;

/// The number of no-op entries, one per new leader, by which a full log may always exceed its bound. Beyond that, the terms in
/// the log are counted.
const NO_OPS_ALLOWED: u64 = 16;

/// The history that the safety invariants are checked against. A failed check returns its message as an error.
#[derive(Debug, Default)]
pub struct InvariantChecker {
    leaders: BTreeMap<Term, Incarnation>,
    pub lost_disks: LostDisks,
    pub configurations: CommittedConfigurations,
    /// All entries that were ever seen committed, from index 1.
    committed: Vec<EntryFingerprint>,
    /// The term in which each entry was first seen committed.
    committed_in: Vec<Term>,
    entries: WrittenEntries,
    pub reads: ReadChecker,
    digests: BTreeMap<Index, [u8; 32]>,
    /// The number of map digests that were compared with an earlier one at the same index.
    pub digests_compared: u64,
    /// The first snapshot file seen for each index, separately for files whose pairs are in tables.
    snapshots: BTreeMap<(Index, bool), SnapshotId>,
    /// For each node, the number of events since its whole log was checked.
    events_since_full_check: Vec<u64>,
    largest_entry_bytes: u64,
    largest_snapshot_bytes: u64,
    /// The size in bytes of the largest configuration entry at each index.
    configurations_written: BTreeMap<Index, u64>,
    pub max_term: Term,
    pub elections: u64,
    /// The number of elections that the world's faults, their ends and its crashes may have caused. Terms must not
    /// rise much further than this.
    pub election_budget: u64,
    /// Whether the map's quota may ever have followed disk space instead of memory, as it does once all voters can use
    /// tables. The map's size is then no longer checked against the memory.
    pub has_quota_by_disk: bool,
}

type CheckResult = Result<(), String>;

impl InvariantChecker {
    /// Adds a batch that a node submits to its shadow log, and checks Log Matching.
    pub fn check_submitted_batch(&mut self, node: &mut SimNode, number: u64, batch: &Batch) -> CheckResult {
        let id = node.id();
        let largest = batch.entries.iter().map(|entry| frame_len(entry.payload.len() as u64)).max();
        self.largest_entry_bytes = self.largest_entry_bytes.max(largest.unwrap_or(0));
        for entry in
            batch.entries.iter().filter(|entry| entry_kind(&entry.payload) == Ok(EntryKind::Configuration))
        {
            let bytes = frame_len(entry.payload.len() as u64);
            let most = self.configurations_written.entry(entry.position.index).or_default();
            *most = bytes.max(*most);
        }
        if let Some(last) = retracted_to(node, batch) {
            self.check_retraction(node, last.index)?;
            self.entries.forget_retracted(last);
        }
        node.shadow.submit(number, batch).map_err(|error| format!("{id} {error}"))?;
        self.entries.check_log_matching(id, &node.shadow.log, &batch.entries)
    }

    /// Checks the one exception to Leader Append-Only (Raft paper, Figure 3). A sole voter may take back its entries after `last` if
    /// a read of a table has kept it from applying them, and none was applied or acknowledged.
    fn check_retraction(&self, node: &mut SimNode, last: Index) -> CheckResult {
        let id = node.id();
        let Some(process) = &mut node.process else { return Ok(()) };
        let has_failed_to_apply = std::mem::take(&mut process.has_failed_to_apply);

        // Each entry that was ever applied or acknowledged is among the committed ones.
        let kept = process.replica.map().applied_index().max(Index(self.committed.len() as u64));
        let is_own = node.shadow.log.term_at(last.next()) == Some(process.replica.soft_state().term);
        let wrong = if !process.votes_alone() {
            "it has other voters"
        } else if !has_failed_to_apply {
            "no read of a table has failed"
        } else if last < kept {
            "some were applied or acknowledged"
        } else if !is_own {
            "an earlier run has written some"
        } else {
            return Ok(());
        };
        Err(format!("{id} takes back the entries after {last}, although {wrong}"))
    }

    /// Forgets the terms after `term`, the one in which a sole voter has restarted.
    pub fn on_sole_voter_restart(&mut self, term: Term) {
        self.entries.forget_terms_above(term);
        self.reads.forget_terms_above(term);
    }

    /// All entries that were ever seen committed: the first one has index 1.
    pub fn committed(&self) -> &[EntryFingerprint] {
        &self.committed
    }

    /// The newest configuration that was ever seen committed.
    pub fn committed_configuration(&self) -> Option<&Arc<Configuration>> {
        self.configurations.newest()
    }

    /// Whether a leader was elected in a later term.
    pub fn has_leader_after(&self, term: Term) -> bool {
        self.leaders.last_key_value().is_some_and(|(latest, _)| *latest > term)
    }

    /// Checks Election Safety and Leader Completeness (Raft paper, Figure 3) when a node's role or term changes.
    pub fn check_soft_state(&mut self, now: Duration, node: &SimNode, state: SoftState) -> CheckResult {
        let (id, incarnation) = (node.id(), node.incarnation());
        self.max_term = self.max_term.max(state.term);
        if state.role != RoleKind::Leader {
            return Ok(());
        }
        let first = *self.leaders.entry(state.term).or_insert(incarnation);
        self.elections = self.leaders.len() as u64;
        if first != incarnation {
            return Err(format!("two leaders in term {}: {first:?} and {incarnation:?}", state.term));
        }
        self.reads.record_election(now, state.term);
        entries::check_leader_completeness(
            id,
            state.term,
            &node.shadow.log,
            &self.committed,
            &self.committed_in,
        )
    }

    /// Checks that a message reflects only durable state of its sender, and announces only entries that are really committed.
    pub fn check_outbound_message(
        &self,
        nodes: &mut [SimNode],
        node_index: usize,
        to: Option<usize>,
        outbound: &Outbound,
    ) -> CheckResult {
        if let Some(to) = to {
            check_acknowledged_entry_matches_leader(nodes, node_index, to, outbound)?;
        }
        let node = &mut nodes[node_index];
        let (id, term) = (node.id(), outbound.message.term);
        let named = |error| format!("{id} {error}");
        let asks_ahead =
            matches!(outbound.message.body, MessageBody::PreVote { .. } | MessageBody::PreVoteReply { .. });
        if term > node.shadow.durable.hard_state.term && !asks_ahead {
            return Err(format!(
                "{id} speaks in term {term}, its disk says {:?}",
                node.shadow.durable.hard_state
            ));
        }
        if let MessageBody::Append(Append { commit, .. }) | MessageBody::Heartbeat { commit, .. } =
            &outbound.message.body
            && commit.0 as usize > self.committed.len()
        {
            return Err(format!(
                "{id} tells of a commit at {commit}, {} are committed",
                self.committed.len()
            ));
        }
        match &outbound.message.body {
            MessageBody::Vote { .. } => node.shadow.check_vote_is_durable(term, id).map_err(named),
            MessageBody::VoteReply { granted: true } => {
                node.shadow.check_vote_is_durable(term, outbound.to).map_err(named)
            }
            MessageBody::AppendReply(AppendOutcome::Accepted { matched, .. }) => {
                node.shadow.check_acknowledgement_is_durable(*matched, term).map_err(named)
            }
            MessageBody::VoteReply { granted: false }
            | MessageBody::AppendReply(AppendOutcome::Rejected { .. })
            | MessageBody::PreVote { .. }
            | MessageBody::PreVoteReply { .. }
            | MessageBody::Append(_)
            | MessageBody::Heartbeat { .. }
            | MessageBody::HeartbeatReply { .. }
            | MessageBody::InstallSnapshot { .. }
            | MessageBody::TimeoutNow
            | MessageBody::CompareLog { .. }
            | MessageBody::LogCompared { .. }
            | MessageBody::GreetingRequest { .. }
            | MessageBody::Greeting(_) => Ok(()),
        }
    }

    /// Checks that an acknowledged write is committed and on a majority of disks.
    pub fn check_write_response(
        &mut self,
        nodes: &[SimNode],
        by: &[&Arc<Configuration>],
        response: &Response,
    ) -> CheckResult {
        let Ok(ResponseBody::Written { index, .. } | ResponseBody::Transacted { index, .. }) = &response.body
        else {
            return Ok(());
        };
        self.reads.record_acknowledged_write(*index);
        match self.committed.get(index.0 as usize - 1) {
            Some(mark) => self.check_entry_on_quorum(nodes, by, *index, *mark),
            None => Err(format!("entry {index} is acknowledged and was never seen committed")),
        }
    }

    /// Checks a node after a replica step: its committed entries must equal those of every other node, and be on a majority of
    /// disks. Returns the commit index that was checked.
    pub fn check_commit_progress(&mut self, nodes: &[SimNode], node_index: usize) -> Result<Index, String> {
        let node = &nodes[node_index];
        let Some(process) = &node.process else { return Ok(Index(0)) };
        let (id, raft) = (node.id(), process.replica.raft());
        let status = raft.status();
        raft.check_log_ends();
        if self.is_full_log_check_due(node_index, raft.log_length()) {
            raft.check_invariants();
        }
        if status.committed < process.committed {
            return Err(format!("{id} committed {} and now says {}", process.committed, status.committed));
        }
        let (snapshot, applied) = (status.snapshot, process.replica.map().applied_index());
        // A node that stops in the step in which a snapshot arrives never installs the snapshot in its map.
        let has_snapshot = snapshot <= applied || raft.has_ready();
        if !(has_snapshot && applied <= status.committed && status.committed <= status.last.index) {
            let (committed, last) = (status.committed, status.last);
            return Err(format!(
                "{id}: snapshot {snapshot}, applied {applied}, committed {committed}, last {last}"
            ));
        }
        let leads = status.role == RoleKind::Leader && status.committed > process.committed;
        if leads && node.shadow.log.term_at(status.committed) != Some(status.term) {
            // Thesis 3.6.2, Figure 8: counting replicas does not commit an entry of an earlier term.
            let found = node.shadow.log.term_at(status.committed);
            return Err(format!(
                "{id} leads in term {} and commits {} of {found:?}",
                status.term, status.committed
            ));
        }
        // A node that cannot read its log stops in mid-step. Entries that it has not yet submitted to the disk do not count.
        let committed = match raft.has_ready() {
            true => status.committed.min(node.shadow.log.last()),
            false => status.committed,
        };
        // A sole voter's entry is final only once it is applied: see `check_retraction`.
        let committed =
            if process.votes_alone() { committed.min(applied.max(process.committed)) } else { committed };
        let mut index = process.committed.max(Index(node.shadow.log.base.index.0.min(status.committed.0)));
        while index < committed {
            index = index.next();
            let Some(mark) = node.shadow.log.entries.get(index) else {
                return Err(format!("{id} calls {index} committed and does not have it"));
            };
            let by: Vec<_> =
                [Some(raft.configuration()), raft.configuration_at(index)].into_iter().flatten().collect();
            self.check_committed_entry(nodes, &by, index, mark, status.term)?;
            if let Some(configuration) = raft.configuration_at(index) {
                self.configurations.check_no_dropped_disk_returns(nodes, index, configuration)?;
            }
        }
        // The size of the last entry is known only once the node has submitted it.
        if node.shadow.log.term_at(status.last.index) == Some(status.last.term) {
            self.check_log_size(node, status.raft_state_bytes)?;
        }
        check_waiting_requests_bound(node)?;
        Ok(committed)
    }

    /// Checking a whole log takes time in proportion to its length, so the check runs once every `length` events.
    fn is_full_log_check_due(&mut self, node_index: usize, length: u64) -> bool {
        self.events_since_full_check.resize(self.events_since_full_check.len().max(node_index + 1), 0);
        self.events_since_full_check[node_index] += 1;
        let due = self.events_since_full_check[node_index] >= length.max(8);
        if due {
            self.events_since_full_check[node_index] = 0;
        }
        due
    }

    /// Checks an entry that a node considers committed in `term`: no other entry was committed at its index, and a quorum has it.
    pub fn check_committed_entry(
        &mut self,
        nodes: &[SimNode],
        by: &[&Arc<Configuration>],
        index: Index,
        mark: EntryFingerprint,
        term: Term,
    ) -> CheckResult {
        match self.committed.get(index.0 as usize - 1) {
            Some(first) if *first == mark => return Ok(()),
            Some(first) => {
                return Err(format!("entry {index} was committed as {first:?}, and now as {mark:?}"));
            }
            None if index.0 as usize == self.committed.len() + 1 => {
                self.committed.push(mark);
                self.committed_in.push(term);
            }
            None => return Err(format!("entry {index} is committed, those before it never were")),
        }
        self.check_entry_on_quorum(nodes, by, index, mark)
    }

    fn check_entry_on_quorum(
        &self,
        nodes: &[SimNode],
        by: &[&Arc<Configuration>],
        index: Index,
        mark: EntryFingerprint,
    ) -> CheckResult {
        if incarnations::quorum_holds_entry(nodes, &self.lost_disks, by, index, mark) {
            return Ok(());
        }
        let holders = nodes.iter().filter(|node| node.shadow.durable.holds(index, mark)).count();
        Err(format!("entry {index} {mark:?} is on {holders} of {} disks, by {by:?}", nodes.len()))
    }

    /// The largest value that a node's log bound may have grown to.
    pub fn log_bound(&self, node: &SimNode) -> Option<u64> {
        let grown = if node.log_follows_map { self.largest_snapshot_bytes / 2 } else { 0 };
        node.config.max_raft_state.map(|bound| bound.max(grown))
    }

    /// Checks that the log is within twice its bound, plus the last entry, configurations and the no-ops of new leaders.
    pub fn check_log_size(&self, node: &SimNode, bytes: u64) -> CheckResult {
        let Some(bound) = self.log_bound(node) else { return Ok(()) };
        let full = 2 * bound + self.largest_entry_bytes;
        if bytes <= full + NO_OPS_ALLOWED * frame_len(8) {
            return Ok(());
        }
        let configurations: u64 =
            self.configurations_written.range(snapshot_index_of(node).next()..).map(|(_, bytes)| bytes).sum();
        let log = &node.sizes.log;
        let places = if node.was_full { (1 + log.spares as u64) * log.segment_bytes } else { 0 };
        // A node that awaits repair cannot compact, and must accept a new leader's uncommitted entries of earlier terms.
        let uncommitted = if snapshot_index_of(node) < node.last_index_awaiting_repair { full } else { 0 };
        let most = full
            + uncommitted
            + configurations
            + places
            + term_count_since_snapshot(node).max(NO_OPS_ALLOWED) * frame_len(8);
        if bytes <= most {
            return Ok(());
        }
        Err(format!("{}: {bytes} bytes of Raft state, bound {bound}, at most {most}", node.id()))
    }

    /// Checks that all nodes have the same map and sessions at the same applied index.
    pub fn check_map_digest(&mut self, id: NodeId, applied: Index, digest: [u8; 32]) -> CheckResult {
        let Some(first) = self.digests.insert(applied, digest) else { return Ok(()) };
        self.digests_compared += 1;
        if first == digest {
            return Ok(());
        }
        Err(format!("{id} has another map at {applied} than a node before it"))
    }

    /// Checks that all nodes write the same snapshot file for an index. Files with and without tables are compared separately.
    pub fn check_snapshot_id(&mut self, id: NodeId, snapshot: SnapshotId, has_tables: bool) -> CheckResult {
        let index = snapshot.position.index;
        self.largest_snapshot_bytes = self.largest_snapshot_bytes.max(snapshot.length);
        // A node with tables keeps a received file with all pairs that has the position of its own snapshot.
        let is_whole_file = self.snapshots.get(&(index, false)) == Some(&snapshot);
        if is_whole_file || *self.snapshots.entry((index, has_tables)).or_insert(snapshot) == snapshot {
            return Ok(());
        }
        Err(format!("{id} wrote another snapshot of {index} than a node before it"))
    }

    /// Checks that no node has reached a term above `most`.
    pub fn check_term_at_most(&self, most: u64) -> CheckResult {
        if self.max_term.0 <= most {
            return Ok(());
        }
        Err(format!("term {} after {} elections, at most {most} expected", self.max_term, self.elections))
    }

    /// Checks that every committed entry is on a quorum of disks, not counting directories that do not open.
    pub fn check_committed_entries_on_quorum(
        &self,
        nodes: &[SimNode],
        configuration: &Configuration,
    ) -> CheckResult {
        self.committed.iter().enumerate().try_for_each(|(at, mark)| {
            let index = Index(at as u64 + 1);
            let is_sound = |node: &SimNode| !matches!(node.damage, DiskDamage::Unopenable(_));
            let holds = |node: &SimNode| is_sound(node) && node.shadow.durable.holds(index, *mark);
            if configuration.is_quorum(|incarnation| {
                nodes.iter().any(|node| node.is_incarnation(incarnation) && holds(node))
            }) {
                return Ok(());
            }
            let holders = nodes.iter().filter(|node| holds(node)).count();
            Err(format!("entry {index} {mark:?} is on {holders} sound disks at the end"))
        })
    }
}

/// The last entry that stays, if the `batch` removes entries that the node has appended as the leader of its present term. The
/// node's shadow log does not have the batch yet.
pub fn retracted_to(node: &SimNode, batch: &Batch) -> Option<Position> {
    let (last, state) = (batch.truncate?, node.process.as_ref()?.replica.soft_state());
    let log = &node.shadow.log;
    let removes_own_entry = last.index < log.last() && log.term_at(log.last()) == Some(state.term);
    (state.role == RoleKind::Leader && removes_own_entry).then_some(last)
}

/// The index of a node's current snapshot: the running process's, or else the shadow log's.
fn snapshot_index_of(node: &SimNode) -> Index {
    let running = node.process.as_ref().map(|process| process.replica.raft().snapshot_index());
    running.unwrap_or(node.shadow.log.base.index)
}

/// The number of distinct terms in a node's log after its snapshot.
fn term_count_since_snapshot(node: &SimNode) -> u64 {
    let entries = node.shadow.log.entries.iter_from(snapshot_index_of(node).next());
    let mut terms: Vec<Term> = entries.map(|(_, mark)| mark.0).collect();
    terms.dedup();
    terms.len() as u64
}

/// Checks that the number of pending requests at a node is within its limit.
fn check_waiting_requests_bound(node: &SimNode) -> CheckResult {
    let Some(process) = &node.process else { return Ok(()) };
    let held = process.replica.held_counts();
    // The limit applies to writes and to reads separately. With tables, each reader thread holds some more.
    let readers = if node.table_rng.is_some() {
        node.sizes.tables.readers * node.sizes.tables.reads_per_job
    } else {
        0
    };
    let most = 2 * node.sizes.pending_requests + readers;
    if held.pending_requests <= most {
        return Ok(());
    }
    Err(format!("{} holds {held:?}, at most {most} may wait", node.id()))
}

/// The last entry that a follower acknowledges equals the leader's at that index. A follower that has moved to a later term may
/// have replaced it, which is equivalent to a long-delayed acknowledgement.
fn check_acknowledged_entry_matches_leader(
    nodes: &[SimNode],
    node_index: usize,
    to: usize,
    outbound: &Outbound,
) -> CheckResult {
    let MessageBody::AppendReply(AppendOutcome::Accepted { matched, .. }) = &outbound.message.body else {
        return Ok(());
    };
    if nodes[node_index]
        .process
        .as_ref()
        .is_none_or(|process| process.replica.soft_state().term != outbound.message.term)
    {
        return Ok(());
    }
    let leader = &nodes[to];
    let state = leader.process.as_ref().map(|process| process.replica.soft_state());
    let leads = |state: SoftState| state.role == RoleKind::Leader && state.term == outbound.message.term;
    let Some(mark) =
        nodes[node_index].shadow.durable.entries.get(*matched).filter(|_| state.is_some_and(leads))
    else {
        return Ok(());
    };
    if leader.shadow.log.holds(*matched, mark) {
        return Ok(());
    }
    Err(format!(
        "{} acknowledges {matched} as {mark:?}, which is not {}'s",
        nodes[node_index].id(),
        leader.id()
    ))
}
