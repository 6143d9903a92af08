//! The invariants that must hold after every event, checked from outside the nodes and on their disks. A disk is assumed to
//! hold everything that its log reported as synced. That assumption is checked on the disk itself at each start, at each purge,
//! and periodically.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raftmap::raft::entry::{Kind, kind};
use raftmap::raft::membership::configuration::Configuration;
use raftmap::raft::{Append, AppendOutcome, Body, Incarnation, Outbound, RoleKind, SoftState};
use raftmap::storage::types::{Batch, Index, NodeId, SnapshotId, Term, frame_len};
use raftmap::wire::client::{Answer, Response};

use crate::atlas::Harm;
use crate::entries::{self, Entries};
use crate::incarnations::{self, Configurations, Lost};
use crate::node::Node;
use crate::reads::Reads;
use crate::shadow::Mark;

/// Frames that may come on top of a full log: no-ops of new leaders, one each. Where there are more, they are
/// counted.
const NO_OPS: u64 = 16;

/// See the module's description. A failed check returns its message as an error.
#[derive(Debug, Default)]
pub struct Watch {
    leaders: BTreeMap<Term, Incarnation>,
    pub lost: Lost,
    configurations: Configurations,
    /// All entries that were ever seen committed, from index 1.
    committed: Vec<Mark>,
    /// The term in which each was.
    committed_in: Vec<Term>,
    entries: Entries,
    pub reads: Reads,
    digests: BTreeMap<Index, [u8; 32]>,
    /// Maps that were compared with another node's at the same index.
    pub compared: u64,
    /// By index, and whether the file leaves its pairs to tables.
    snapshots: BTreeMap<(Index, bool), SnapshotId>,
    /// For each node, the events since its whole log was checked.
    unseen: Vec<u64>,
    /// Bytes of the largest entry so far.
    largest: u64,
    largest_snapshot: u64,
    /// Bytes of each entry with a configuration.
    configurations_written: BTreeMap<Index, u64>,
    pub max_term: Term,
    pub elections: u64,
}

type Checked = Result<(), String>;

impl Watch {
    /// A node writes this.
    pub fn submitted(&mut self, node: &mut Node, number: u64, batch: &Batch) -> Checked {
        let id = node.id();
        let largest = batch.entries.iter().map(|entry| frame_len(entry.payload.len() as u64)).max();
        self.largest = self.largest.max(largest.unwrap_or(0));
        for entry in batch.entries.iter().filter(|entry| kind(&entry.payload) == Ok(Kind::Configuration)) {
            let bytes = frame_len(entry.payload.len() as u64);
            let most = self.configurations_written.entry(entry.position.index).or_default();
            *most = bytes.max(*most);
        }
        node.shadow.submit(number, batch).map_err(|error| format!("{id} {error}"))?;
        self.entries.written(id, &node.shadow.log, &batch.entries)
    }

    /// A sole voter restarts in this term.
    pub fn reborn_alone(&mut self, term: Term) {
        self.entries.forget_above(term);
        self.reads.forget_above(term);
    }

    /// All entries that were ever seen committed: the first one has index 1.
    pub fn committed(&self) -> &[Mark] {
        &self.committed
    }

    /// The newest configuration that was ever seen committed.
    pub fn configuration(&self) -> Option<&Arc<Configuration>> {
        self.configurations.newest()
    }

    /// Whether a leader was elected in a later term.
    pub fn reigns_after(&self, term: Term) -> bool {
        self.leaders.last_key_value().is_some_and(|(latest, _)| *latest > term)
    }

    /// At most one leader a term (election safety, Raft paper Figure 3), and it has everything that was
    /// committed.
    pub fn changed(&mut self, now: Duration, node: &Node, state: SoftState) -> Checked {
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
        self.reads.elected(now, state.term);
        entries::complete(id, state.term, &node.shadow.log, &self.committed, &self.committed_in)
    }

    /// A message reflects only durable state of its sender, and only real commits.
    pub fn sent(&self, nodes: &mut [Node], at: usize, to: Option<usize>, outbound: &Outbound) -> Checked {
        if let Some(to) = to {
            acknowledges_what_the_leader_has(nodes, at, to, outbound)?;
        }
        let node = &mut nodes[at];
        let (id, term) = (node.id(), outbound.message.term);
        let named = |error| format!("{id} {error}");
        let asks_ahead = matches!(outbound.message.body, Body::PreVote { .. } | Body::PreVoteReply { .. });
        if term > node.shadow.durable.hard_state.term && !asks_ahead {
            return Err(format!(
                "{id} speaks in term {term}, its disk says {:?}",
                node.shadow.durable.hard_state
            ));
        }
        if let Body::Append(Append { commit, .. }) | Body::Heartbeat { commit, .. } = &outbound.message.body
            && commit.0 as usize > self.committed.len()
        {
            return Err(format!(
                "{id} tells of a commit at {commit}, {} are committed",
                self.committed.len()
            ));
        }
        if let Body::Append(Append { entries, .. }) = &outbound.message.body
            && node.configuration.as_ref().is_some_and(|it| it.cluster_version.0 < 4)
            && entries.iter().any(crate::shadow::is_span_with_transaction)
        {
            return Err(format!("{id} sends a transaction in a span, at which a member of 0.3.0 would stop"));
        }
        match &outbound.message.body {
            Body::Vote { .. } => node.shadow.speaks(term, id).map_err(named),
            Body::VoteReply { granted: true } => node.shadow.speaks(term, outbound.to).map_err(named),
            Body::AppendReply(AppendOutcome::Accepted { matched, .. }) => {
                node.shadow.held(*matched, term).map_err(named)
            }
            Body::VoteReply { granted: false }
            | Body::AppendReply(AppendOutcome::Rejected { .. })
            | Body::PreVote { .. }
            | Body::PreVoteReply { .. }
            | Body::Append(_)
            | Body::Heartbeat { .. }
            | Body::HeartbeatReply { .. }
            | Body::InstallSnapshot { .. }
            | Body::TimeoutNow
            | Body::Call { .. }
            | Body::Greeting(_) => Ok(()),
        }
    }

    /// A write may be acknowledged once it is committed and on a majority of disks.
    pub fn answered(&mut self, nodes: &[Node], by: &[&Arc<Configuration>], response: &Response) -> Checked {
        let Ok(Answer::Written { index, .. } | Answer::Transacted { index, .. }) = &response.body else {
            return Ok(());
        };
        self.reads.acknowledged(*index);
        match self.committed.get(index.0 as usize - 1) {
            Some(mark) => self.on_a_majority(nodes, by, *index, *mark),
            None => Err(format!("entry {index} is acknowledged and was never seen committed")),
        }
    }

    /// A node has made progress. Its committed entries must equal those of every other node, and be on a majority of disks.
    pub fn moved(&mut self, nodes: &[Node], at: usize) -> Result<Index, String> {
        let node = &nodes[at];
        let Some(life) = &node.life else { return Ok(Index(0)) };
        let (id, raft) = (node.id(), life.replica.raft());
        let status = raft.status();
        raft.check_boundary_invariants();
        if self.looks_within(at, raft.log_length()) {
            raft.check_invariants();
        }
        if status.committed < life.committed {
            return Err(format!("{id} committed {} and now says {}", life.committed, status.committed));
        }
        let (snapshot, applied) = (status.snapshot, life.replica.map().applied_index());
        // A node that stops in the turn in which a snapshot arrives never hands it to its map.
        let has_snapshot = snapshot <= applied || raft.has_ready();
        if !(has_snapshot && applied <= status.committed && status.committed <= status.last.index) {
            let (committed, last) = (status.committed, status.last);
            return Err(format!(
                "{id}: snapshot {snapshot}, applied {applied}, committed {committed}, last {last}"
            ));
        }
        let leads = status.role == RoleKind::Leader && status.committed > life.committed;
        if leads && node.shadow.log.term_at(status.committed) != Some(status.term) {
            // Thesis 3.6.2, Figure 8: copies of an old entry commit nothing.
            let found = node.shadow.log.term_at(status.committed);
            return Err(format!(
                "{id} leads in term {} and commits {} of {found:?}",
                status.term, status.committed
            ));
        }
        // A node that cannot read its log stops midway. Entries that it has not handed out do not count.
        let committed = match raft.has_ready() {
            true => status.committed.min(node.shadow.log.last()),
            false => status.committed,
        };
        let mut index = life.committed.max(Index(node.shadow.log.base.index.0.min(status.committed.0)));
        while index < committed {
            index = index.next();
            let Some(mark) = node.shadow.log.entries.get(index) else {
                return Err(format!("{id} calls {index} committed and does not have it"));
            };
            let by: Vec<_> =
                [Some(raft.configuration()), raft.configuration_at(index)].into_iter().flatten().collect();
            self.commit(nodes, &by, index, mark, status.term)?;
            if let Some(configuration) = raft.configuration_at(index) {
                self.configurations.committed(nodes, index, configuration)?;
            }
        }
        // The size of the last entry is known only once the node has submitted it.
        if node.shadow.log.term_at(status.last.index) == Some(status.last.term) {
            self.bytes(node, status.raft_state_bytes)?;
        }
        held(node)?;
        Ok(committed)
    }

    /// Checking a whole log costs its length, so it is done once in that many events.
    fn looks_within(&mut self, at: usize, length: u64) -> bool {
        self.unseen.resize(self.unseen.len().max(at + 1), 0);
        self.unseen[at] += 1;
        let due = self.unseen[at] >= length.max(8);
        if due {
            self.unseen[at] = 0;
        }
        due
    }

    /// A node calls this entry committed, in this term.
    pub fn commit(
        &mut self,
        nodes: &[Node],
        by: &[&Arc<Configuration>],
        index: Index,
        mark: Mark,
        term: Term,
    ) -> Checked {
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
        self.on_a_majority(nodes, by, index, mark)
    }

    fn on_a_majority(&self, nodes: &[Node], by: &[&Arc<Configuration>], index: Index, mark: Mark) -> Checked {
        if incarnations::hold(nodes, &self.lost, by, index, mark) {
            return Ok(());
        }
        let holders = nodes.iter().filter(|node| node.shadow.durable.holds(index, mark)).count();
        Err(format!("entry {index} {mark:?} is on {holders} of {} disks, by {by:?}", nodes.len()))
    }

    /// The most that a node's bound may have grown to.
    pub fn bound(&self, node: &Node) -> Option<u64> {
        let grown = if node.log_follows_map { self.largest_snapshot / 2 } else { 0 };
        node.config.max_raft_state.map(|bound| bound.max(grown))
    }

    /// The log keeps to its bound, but for the last entry, configurations and the no-ops of new leaders.
    pub fn bytes(&self, node: &Node, bytes: u64) -> Checked {
        let Some(bound) = self.bound(node) else { return Ok(()) };
        let full = 2 * bound + self.largest;
        if bytes <= full + NO_OPS * frame_len(8) {
            return Ok(());
        }
        let configurations: u64 =
            self.configurations_written.range(snapshot_of(node).next()..).map(|(_, bytes)| bytes).sum();
        let log = &node.sizes.log;
        let places = if node.was_full { (1 + log.spares as u64) * log.segment_bytes } else { 0 };
        let most = full + configurations + places + terms_of(node).max(NO_OPS) * frame_len(8);
        if bytes <= most {
            return Ok(());
        }
        Err(format!("{}: {bytes} bytes of Raft state, bound {bound}, at most {most}", node.id()))
    }

    /// Equal logs make equal maps and sessions.
    pub fn digest(&mut self, id: NodeId, applied: Index, digest: [u8; 32]) -> Checked {
        let Some(first) = self.digests.insert(applied, digest) else { return Ok(()) };
        self.compared += 1;
        if first == digest {
            return Ok(());
        }
        Err(format!("{id} has another map at {applied} than a node before it"))
    }

    /// Equal maps make equal files: one with all pairs, and one that leaves them to tables.
    pub fn snapshot(&mut self, id: NodeId, snapshot: SnapshotId, has_tables: bool) -> Checked {
        let index = snapshot.position.index;
        self.largest_snapshot = self.largest_snapshot.max(snapshot.length);
        if *self.snapshots.entry((index, has_tables)).or_insert(snapshot) == snapshot {
            return Ok(());
        }
        Err(format!("{id} wrote another snapshot of {index} than a node before it"))
    }

    /// Terms rise by elections, and elections take time.
    pub fn terms(&self, most: u64) -> Checked {
        if self.max_term.0 <= most {
            return Ok(());
        }
        Err(format!("term {} after {} elections, at most {most} expected", self.max_term, self.elections))
    }

    /// All that was ever committed is on a majority of disks, those not counted whose directories do not
    /// open.
    pub fn whole(&self, nodes: &[Node], configuration: &Configuration) -> Checked {
        self.committed.iter().enumerate().try_for_each(|(at, mark)| {
            let index = Index(at as u64 + 1);
            let is_sound = |node: &Node| !matches!(node.harm, Harm::Spoiled(_));
            let holds = |node: &Node| is_sound(node) && node.shadow.durable.holds(index, *mark);
            if configuration
                .is_quorum(|incarnation| nodes.iter().any(|node| node.has_seat(incarnation) && holds(node)))
            {
                return Ok(());
            }
            let holders = nodes.iter().filter(|node| holds(node)).count();
            Err(format!("entry {index} {mark:?} is on {holders} sound disks at the end"))
        })
    }
}

/// The snapshot that a node goes by.
fn snapshot_of(node: &Node) -> Index {
    let running = node.life.as_ref().map(|life| life.replica.raft().snapshot_index());
    running.unwrap_or(node.shadow.log.base.index)
}

/// The number of terms in its log after its snapshot.
fn terms_of(node: &Node) -> u64 {
    let entries = node.shadow.log.entries.from(snapshot_of(node).next());
    let mut terms: Vec<Term> = entries.map(|(_, mark)| mark.0).collect();
    terms.dedup();
    terms.len() as u64
}

/// The requests that wait at a node are bounded.
fn held(node: &Node) -> Checked {
    let Some(life) = &node.life else { return Ok(()) };
    let held = life.replica.held();
    // That many writes, and as many reads. With tables, the readers hold some more.
    let readers = if node.table_dice.is_some() { node.sizes.tables.readers } else { 0 };
    let most = 2 * node.sizes.waiting + readers;
    if held.waiting <= most {
        return Ok(());
    }
    Err(format!("{} holds {held:?}, at most {most} may wait", node.id()))
}

/// The last entry that a follower acknowledges equals the leader's at that index. A follower that has moved to a later term may
/// have replaced it, which is equivalent to a long-delayed acknowledgement.
fn acknowledges_what_the_leader_has(nodes: &[Node], at: usize, to: usize, outbound: &Outbound) -> Checked {
    let Body::AppendReply(AppendOutcome::Accepted { matched, .. }) = &outbound.message.body else {
        return Ok(());
    };
    if nodes[at].life.as_ref().is_none_or(|life| life.replica.soft_state().term != outbound.message.term) {
        return Ok(());
    }
    let leader = &nodes[to];
    let state = leader.life.as_ref().map(|life| life.replica.soft_state());
    let leads = |state: SoftState| state.role == RoleKind::Leader && state.term == outbound.message.term;
    let Some(mark) = nodes[at].shadow.durable.entries.get(*matched).filter(|_| state.is_some_and(leads))
    else {
        return Ok(());
    };
    if leader.shadow.log.holds(*matched, mark) {
        return Ok(());
    }
    Err(format!("{} acknowledges {matched} as {mark:?}, which is not {}'s", nodes[at].id(), leader.id()))
}
