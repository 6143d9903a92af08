//! A cluster of cores whose network and disks the test controls. It checks Raft's safety properties at every step, and the core's
//! own invariants.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use raftmap_storage::types::{
    DiskId, Entry, HardState, Index, NodeId, Position, SnapshotId, StaticMembership, Term,
};

use super::disk::{Disk, Queue, at_each_index, frames};
use crate::raft::log::EntryBatchLimits;
use crate::raft::membership::configuration::{Address, Configuration, Role, WILDCARD_DISK_ID};
use crate::raft::message::AppendOutcome;
use crate::raft::tests::members::member;
use crate::raft::{
    Incarnation, Leadership, Leaderships, Message, MessageBody, NodeRunId, Outbound, PersistedRaftState,
    Raft, RaftConfig, ReadId, ReadIndexError, Ready, RoleKind, entry,
};

/// A message in flight.
#[derive(Clone, Debug)]
pub(in crate::raft::tests) struct Envelope {
    pub(in crate::raft::tests) from: Incarnation,
    pub(in crate::raft::tests) to: NodeId,
    pub(in crate::raft::tests) message: Message,
}

#[derive(Debug)]
pub(in crate::raft::tests) struct Member {
    pub(in crate::raft::tests) config: RaftConfig,
    /// `None` while it is down.
    pub(in crate::raft::tests) raft: Option<Raft>,
    pub(in crate::raft::tests) disk: Disk,
    pub(in crate::raft::tests) queue: Queue,
    /// The node joined after the log's first entry, so with an empty log it knows no members.
    late: bool,
    /// Syncs complete only when the test says so.
    pub(in crate::raft::tests) held: bool,
    /// The map: every entry since the first, as applied.
    pub(in crate::raft::tests) machine: Vec<Entry>,
    /// The commit index at the start of each pending read.
    pub(in crate::raft::tests) reads: BTreeMap<ReadId, Index>,
}

#[derive(Debug, Default)]
pub(in crate::raft::tests) struct Cluster {
    /// The configuration that is in effect at the start of the log. It has no entry, and so takes no index.
    initial: Option<Arc<Configuration>>,
    pub(in crate::raft::tests) members: BTreeMap<NodeId, Member>,
    pub(in crate::raft::tests) network: VecDeque<Envelope>,
    /// Partitioned links.
    pub(in crate::raft::tests) cut: BTreeSet<(NodeId, NodeId)>,
    /// Bytes of a snapshot for each entry that it holds.
    pub(in crate::raft::tests) map_bytes: u64,
    /// Lost disks with their contents: their acknowledgements were valid when they were sent.
    lost: BTreeMap<Incarnation, Disk>,
    /// Incarnations that were voters in some configuration.
    voters: BTreeSet<Incarnation>,
    /// Snapshot contents, by position.
    files: BTreeMap<(Index, Term), Vec<Entry>>,
    /// The trace, one event per line.
    pub(in crate::raft::tests) trace: Vec<String>,
    /// Turns the trace off.
    pub(in crate::raft::tests) quiet: bool,
    /// Leaders by term: one each (Election Safety).
    leaders: BTreeMap<Term, Incarnation>,
    /// Granted votes, by term and voter: one each.
    votes: BTreeMap<(Term, Incarnation), NodeId>,
    /// All entries that any member has committed.
    pub(in crate::raft::tests) committed_entries: Vec<Entry>,
    /// A disk has lost synced data, so a committed entry need not be on a majority any more.
    pub(in crate::raft::tests) has_lost_data: bool,
    /// The voter check that a script began last.
    pub(in crate::raft::tests) voter_check: Option<crate::raft::VoterLivenessCheck>,
}

pub(in crate::raft::tests) fn config(id: NodeId) -> RaftConfig {
    RaftConfig {
        id,
        disk: disk_id(id, 1),
        start: NodeRunId::default(),
        addresses: (1..=9).map(|id| (NodeId(id), address(NodeId(id)))).collect(),
        tick_ms: 10,
        election_ticks: (10, 20),
        startup_wait_ticks: 0,
        wait_unit_ticks: 20,
        heartbeat_ticks: 3,
        append_bytes_max: 1000,
        append_entries_max: 8,
        inflight_appends_max: 4,
        inflight_bytes_max: 4000,
        uncommitted_bytes_max: 10_000,
        log_bytes_max: None,
        payload_max: 1 << 20,
        tail_bytes: 1_000_000,
        seed: 7,
    }
}

/// A node's address.
pub(in crate::raft::tests) fn address(id: NodeId) -> Address {
    format!("n{id}:1").parse().unwrap()
}

/// The id of a node's `count`th disk.
pub(in crate::raft::tests) fn disk_id(id: NodeId, count: u8) -> DiskId {
    let mut bytes = [count; 16];
    bytes[..8].copy_from_slice(&id.0.to_le_bytes());
    DiskId(bytes)
}

/// How the first configuration of a log names its voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::raft::tests) enum Voters {
    Static,
    WithDiskIds,
}

/// The configuration of these voters, each on its first disk.
pub(in crate::raft::tests) fn configuration_of_voters(
    naming: Voters,
    voters: &BTreeSet<NodeId>,
) -> Configuration {
    let without_disks = Configuration::from_bootstrap_voters(voters);
    if naming == Voters::Static {
        return without_disks;
    }

    let voter = |&id: &NodeId| (id, member(Incarnation { id, disk: disk_id(id, 1) }, Role::Voter));
    let members = voters.iter().map(voter).collect();
    Configuration { origin: [7; 32], members, ..without_disks }
}

/// Lets a core that has just started take part at once, without the greetings of its peers.
pub(in crate::raft::tests) fn skip_startup_check(raft: &mut Raft) {
    raft.core.greetings = Default::default();
}

/// The disk of an initial member, which holds the bootstrap entry.
fn bootstrapped_disk(voters: &BTreeSet<NodeId>) -> Disk {
    let cluster = Default::default();
    let bootstrap = entry::BootstrapEntry { cluster, voters: voters.clone(), limits: Bytes::new() };
    Disk {
        hard_state: HardState { term: Term(1), vote: None },
        snapshot: None,
        log: vec![bootstrap.entry().unwrap()],
        ..Disk::default()
    }
}

impl Cluster {
    /// Voters whose log takes writes.
    pub(in crate::raft::tests) fn new(size: u64, config: impl Fn(NodeId) -> RaftConfig) -> Self {
        Self::stored(Voters::WithDiskIds, size, config)
    }

    /// Voters that start on a stored log.
    pub(in crate::raft::tests) fn stored(
        naming: Voters,
        size: u64,
        config: impl Fn(NodeId) -> RaftConfig,
    ) -> Self {
        let voters: BTreeSet<NodeId> = (1..=size).map(NodeId).collect();
        let initial = Arc::new(configuration_of_voters(naming, &voters));
        let mut cluster =
            Self { voters: initial.voters().collect(), initial: Some(initial), ..Self::default() };
        for id in &voters {
            let member = Member {
                config: config(*id),
                raft: None,
                disk: bootstrapped_disk(&voters),
                queue: Queue::new(),
                late: false,
                held: false,
                machine: Vec::new(),
                reads: BTreeMap::new(),
            };
            cluster.members.insert(*id, member);
        }
        for id in voters {
            cluster.start_unchecked(id);
        }
        cluster
    }

    /// Connects a member to all running members.
    pub(in crate::raft::tests) fn connect(&mut self, id: NodeId) {
        let runs = |other: &NodeId| self.members[other].raft.is_some();
        for other in self.ids().into_iter().filter(runs).filter(|other| *other != id).collect::<Vec<_>>() {
            for (at, met) in [(id, other), (other, id)] {
                let incarnation = self.incarnation(met);
                if let Some(raft) = self.raft(at) {
                    raft.on_peer_connected(incarnation, ([127, 0, 0, 1], 7000).into());
                }
                self.process_ready(at);
            }
        }
    }

    /// A node id with its current disk id.
    pub(in crate::raft::tests) fn incarnation(&self, id: NodeId) -> Incarnation {
        Incarnation { id, disk: self.members[&id].config.disk }
    }

    /// Whether this incarnation's disk still exists and holds the entry.
    pub(in crate::raft::tests) fn is_on_disk(&self, incarnation: Incarnation, position: Position) -> bool {
        let has_disk =
            |member: &Member| incarnation.disk == WILDCARD_DISK_ID || member.config.disk == incarnation.disk;
        self.members
            .get(&incarnation.id)
            .is_some_and(|member| has_disk(member) && member.disk.holds(position))
    }

    /// The configuration of a snapshot of these entries, which start at index 1.
    pub(in crate::raft::tests) fn configuration_of(&self, content: &[Entry]) -> Arc<Configuration> {
        let mut newest = self.initial.clone().unwrap();
        let mut leaderships = Leaderships::default();
        for (index, configuration) in configurations(content) {
            configuration.leadership_begun_at(index).into_iter().for_each(|begun| leaderships.insert(begun));
            newest = configuration;
        }
        content.iter().filter_map(Leadership::of_no_op).for_each(|begun| leaderships.insert(begun));

        let leaderships = leaderships.for_snapshot(Index(content.len() as u64));
        Arc::new(Configuration { leaderships, ..(*newest).clone() })
    }

    /// The newest configuration that a member would find after a crash.
    pub(in crate::raft::tests) fn newest_on_disk(&self, id: NodeId) -> Arc<Configuration> {
        let in_log =
            configurations(&self.members[&id].disk.log).next_back().map(|(_, configuration)| configuration);
        in_log.unwrap_or_else(|| self.snapshot_configuration(id))
    }

    /// The configuration where a member's log begins.
    pub(in crate::raft::tests) fn snapshot_configuration(&self, id: NodeId) -> Arc<Configuration> {
        let base = self.members[&id].disk.base();
        self.configuration_of(self.files.get(&(base.index, base.term)).map_or(&[][..], Vec::as_slice))
    }

    /// Starts a node on a new disk: empty, or with a snapshot of another member's applied entries.
    pub(in crate::raft::tests) fn join(&mut self, id: NodeId, from: Option<NodeId>) {
        let snapshot = from.map(|from| self.add_file(self.members[&from].machine.clone()));
        let before = self.members.get(&id).map_or(0, |member| member.config.disk.0[15]);
        let config = self.members.values().next().unwrap().config.clone();
        let term = snapshot.map_or(Term(0), |snapshot| snapshot.position.term);
        let member = Member {
            config: RaftConfig { id, disk: disk_id(id, before + 1), ..config },
            raft: None,
            disk: Disk { hard_state: HardState { term, vote: None }, snapshot, ..Disk::default() },
            queue: Queue::new(),
            late: true,
            held: false,
            machine: Vec::new(),
            reads: BTreeMap::new(),
        };
        if let Some(before) = self.members.insert(id, member) {
            self.lost.insert(Incarnation { id, disk: before.config.disk }, before.disk);
        }
        self.start_unchecked(id);
    }

    pub(in crate::raft::tests) fn ids(&self) -> Vec<NodeId> {
        self.members.keys().copied().collect()
    }

    pub(in crate::raft::tests) fn member(&mut self, id: NodeId) -> &mut Member {
        self.members.get_mut(&id).unwrap()
    }

    pub(in crate::raft::tests) fn raft(&mut self, id: NodeId) -> Option<&mut Raft> {
        self.member(id).raft.as_mut()
    }

    pub(in crate::raft::tests) fn trace_line(&mut self, line: String) {
        self.trace.push(line);
    }

    /// Starts a member from its disk, without the startup check.
    pub(in crate::raft::tests) fn start_unchecked(&mut self, id: NodeId) {
        self.start(id);
        skip_startup_check(self.raft(id).unwrap());
    }

    /// Starts a member from its disk.
    pub(in crate::raft::tests) fn start(&mut self, id: NodeId) {
        let Member { late, disk, .. } = &self.members[&id];
        let base = disk.base();
        let at_base = (!late || disk.snapshot.is_some()).then(|| self.snapshot_configuration(id));

        // As in a driver, the static voters come without a configuration.
        let membership = match (&at_base, disk.log.first()) {
            (Some(configuration), _) => configuration.membership(),
            (None, Some(_)) => StaticMembership { voters: [id].into() },
            (None, None) => StaticMembership::default(),
        };
        let at_base = at_base.filter(|configuration| configuration.has_disk_ids());
        let at_base = at_base.map(|configuration| (base.index, configuration));

        let member = self.members.get_mut(&id).unwrap();
        member.config.start.count += 1;
        let tail_bytes = member.config.tail_bytes;
        let mut from = member.disk.log.len();
        let mut bytes = 0;
        while from > 0 && bytes + member.disk.log[from - 1].payload.len() <= tail_bytes {
            from -= 1;
            bytes += member.disk.log[from].payload.len();
        }
        let mut tail = member.disk.log[from..].to_vec();
        tail.dedup();
        let restored = PersistedRaftState {
            hard_state: member.disk.hard_state,
            snapshot: member.disk.snapshot,
            membership,
            configurations: at_base.into_iter().chain(configurations(&member.disk.log)).collect(),
            leaderships: member.disk.log.iter().filter_map(Leadership::of_no_op).collect(),
            log: member.disk.metas(),
            tail,
            sealed_through: member.disk.last().index,
        };
        member.machine = match base.index {
            Index(0) => Vec::new(),
            _ => self.files[&(base.index, base.term)].clone(),
        };
        member.raft = Some(Raft::new(member.config.clone(), restored).unwrap());
    }

    /// Cuts the power. Of the unsynced frames, the first `frames_kept` survive.
    pub(in crate::raft::tests) fn crash(&mut self, id: NodeId, mut frames_kept: usize) {
        let member = self.member(id);
        member.raft = None;
        member.reads.clear();
        for (_, batch) in std::mem::take(&mut member.queue) {
            for frame in frames(&batch) {
                if frames_kept > 0 {
                    frames_kept -= 1;
                    member.disk.write(frame);
                }
            }
        }
    }

    /// Takes and carries out everything that the core has ready.
    pub(in crate::raft::tests) fn process_ready(&mut self, id: NodeId) {
        loop {
            let member = self.members.get_mut(&id).unwrap();
            let Some(raft) = &mut member.raft else { return };
            raft.check_invariants();
            if raft.has_ready() {
                let ready = raft.ready(&mut member.disk).unwrap();
                raft.check_invariants();
                self.carry_out_ready(id, ready);
            } else if member.held || member.queue.is_empty() {
                return self.check_safety(id);
            } else {
                self.sync(id);
            }
        }
    }

    fn carry_out_ready(&mut self, id: NodeId, ready: Ready) {
        if !self.quiet {
            self.trace_ready(id, &ready);
        }
        if let Some(forgot) = ready.forgot {
            assert!(self.has_lost_data, "n{id} reports {forgot:?} although its disk is intact");
            self.member(id).raft = None;
            return;
        }
        for Outbound { to, message } in ready.messages {
            self.check_durable(id, to, &message);
            self.network.push_back(Envelope { from: self.incarnation(id), to, message });
        }
        let member = self.members.get_mut(&id).unwrap();
        member.queue.extend(ready.batch);
        // A follower loses acknowledged entries only if the test has made its disk lose data.
        assert!(self.has_lost_data || ready.regressions.is_empty(), "n{id} reports {:?}", ready.regressions);
        if let Some(snapshot) = ready.restore {
            member.machine = self.files[&(snapshot.position.index, snapshot.position.term)].clone();
        }
        self.apply(id, ready.committed);
        for (read, index) in ready.reads {
            let asked = self.member(id).reads.remove(&read).unwrap();
            assert!(index >= asked, "read {read:?} at {index}, but {asked} was acknowledged before it began");
        }
        for read in ready.reads_failed {
            self.member(id).reads.remove(&read).unwrap();
        }
    }

    fn apply(&mut self, id: NodeId, entries: Vec<Entry>) {
        for entry in entries {
            let member = self.members.get_mut(&id).unwrap();
            assert_eq!(
                entry::first_index(&entry).0,
                member.machine.len() as u64 + 1,
                "n{id} skips or repeats"
            );
            member.machine.extend(at_each_index(entry));
        }
        let member = self.members.get_mut(&id).unwrap();
        let applied = Index(member.machine.len() as u64);
        member.raft.as_mut().unwrap().on_applied(applied);
    }

    /// The oldest batch becomes durable.
    pub(in crate::raft::tests) fn sync(&mut self, id: NodeId) {
        let member = self.members.get_mut(&id).unwrap();
        let Some((number, batch)) = member.queue.pop_front() else { return };
        frames(&batch).into_iter().for_each(|frame| member.disk.write(frame));
        if let Some(raft) = &mut member.raft {
            raft.on_durable(number);
            raft.check_invariants();
        }
    }

    /// Completes the pending reads of a slow disk.
    pub(in crate::raft::tests) fn complete_reads(&mut self, id: NodeId) {
        let member = self.member(id);
        member.disk.complete_reads();
        if let Some(raft) = &mut member.raft {
            raft.on_evicted_read();
        }
        self.process_ready(id);
    }

    /// Checks that a message's claims are durable on its sender's disk.
    fn check_durable(&mut self, id: NodeId, to: NodeId, message: &Message) {
        let disk = &self.members[&id].disk;
        let asks =
            matches!(message.body, MessageBody::PreVote { .. } | MessageBody::PreVoteReply { granted: true });
        assert!(asks || message.term <= disk.hard_state.term, "n{id} sends {message:?} before it is durable");
        match &message.body {
            MessageBody::AppendReply(AppendOutcome::Accepted { matched, .. }) => {
                assert!(*matched <= disk.last().index, "n{id} acknowledges {matched} at {}", disk.last());
            }
            MessageBody::VoteReply { granted: true } => {
                let voter = self.incarnation(id);
                let vote = *self.votes.entry((message.term, voter)).or_insert(to);
                assert_eq!(vote, to, "n{id} votes twice in term {}", message.term);
            }
            MessageBody::Vote { .. } => {
                assert_eq!(
                    disk.hard_state.vote,
                    Some(id),
                    "n{id} requests votes before its own vote is durable"
                );
            }
            MessageBody::AppendReply(AppendOutcome::Rejected { .. })
            | MessageBody::VoteReply { granted: false }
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
            | MessageBody::Greeting(_) => {}
        }
    }

    /// Checks Raft's safety properties (Raft paper, Figure 3) after this member's last step.
    fn check_safety(&mut self, id: NodeId) {
        let Some(raft) = &self.members[&id].raft else { return };
        let status = raft.status();
        self.voters.extend(raft.configuration().voters());
        if status.role == RoleKind::Leader {
            let is_new = !self.leaders.contains_key(&status.term);
            let incarnation = self.incarnation(id);
            let leader = *self.leaders.entry(status.term).or_insert(incarnation);
            assert_eq!(leader, incarnation, "two leaders in term {}", status.term);
            // Leader Completeness, for the entries committed before this leader's term.
            for position in self.committed_entries.iter().map(|entry| entry.position).filter(|_| is_new) {
                let holds = position.index < raft.core.log.base().index || raft.core.log.holds(position);
                assert!(holds || position.term > status.term, "n{id} leads without {position}");
            }
        }
        // State Machine Safety, and copies on a majority of disks before anything counts as committed.
        for index in self.committed_entries.len() as u64 + 1..=status.committed.0 {
            let entry = self.entry_at(id, Index(index));
            // By the configuration in effect at that entry: the next one may have been appended since.
            let is_on = |incarnation: Incarnation| {
                let is_named = |lost: &Incarnation| {
                    lost.id == incarnation.id && [lost.disk, WILDCARD_DISK_ID].contains(&incarnation.disk)
                };
                let was_on =
                    self.lost.iter().any(|(lost, disk)| is_named(lost) && disk.holds(entry.position));
                was_on || self.is_on_disk(incarnation, entry.position)
            };
            let by_its_own = raft
                .configuration_at(entry.position.index)
                .is_some_and(|configuration| configuration.is_quorum(is_on));
            let is_copied = by_its_own || raft.configuration().is_quorum(is_on);
            assert!(
                is_copied || self.has_lost_data,
                "{} committed without a majority of copies",
                entry.position
            );
            self.committed_entries.push(entry);
        }
        let machine = &self.members[&id].machine;
        let from = machine.len().saturating_sub(32); // the rest was looked at before
        for (applied, committed_entries) in machine.iter().zip(&self.committed_entries).skip(from) {
            assert_eq!(applied, committed_entries, "n{id} applied something else");
        }
    }

    /// Checks that a member uses the newest configuration of its log, also after a leader has truncated that log.
    fn check_configuration(&self, id: NodeId) {
        let member = &self.members[&id];
        let Some(raft) = &member.raft else { return };
        // The disk shows the log only when every batch is durable, and an empty log has no configuration.
        if member.queue.is_empty() && member.disk.last() != Position::ZERO {
            let on_disk = Configuration { leaderships: None, ..(*self.newest_on_disk(id)).clone() };
            assert_eq!(**raft.configuration(), on_disk, "n{id} uses another configuration");
        }
    }

    /// A committed entry of a member, wherever it has it.
    fn entry_at(&self, id: NodeId, index: Index) -> Entry {
        let member = &self.members[&id];
        if let Some(entry) = member.machine.get(index.0 as usize - 1) {
            return entry.clone();
        }
        let log = &member.raft.as_ref().unwrap().core.log;
        let mut disk = Disk { slow: false, ..member.disk.clone() };
        log.read(index, index, EntryBatchLimits { count_max: 1, bytes_max: usize::MAX }, &mut disk)
            .unwrap()
            .unwrap()
            .remove(0)
    }

    /// Log Matching: two logs that share an entry share all before it. Every map is a prefix of the committed entries.
    pub(in crate::raft::tests) fn check_logs_and_maps(&self) {
        let rafts: Vec<&Raft> = self.members.values().filter_map(|member| member.raft.as_ref()).collect();
        for (a, b) in rafts.iter().flat_map(|a| rafts.iter().map(move |b| (&a.core.log, &b.core.log))) {
            let mut shared = false;
            for index in (1..=a.last().index.0.min(b.last().index.0)).rev().map(Index) {
                let (Some(left), Some(right)) = (a.term_at(index), b.term_at(index)) else { break };
                assert!(!shared || left == right, "logs share an entry above {index}, and not this one");
                shared |= left == right;
            }
        }
        for raft in rafts {
            let (incarnation, last) = (raft.core.incarnation(), raft.core.log.last());
            let had_vote = raft.configuration().is_static() || self.voters.contains(&incarnation);
            assert!(
                had_vote || last.index.0 <= self.committed_entries.len() as u64,
                "14: {incarnation:?} holds {last}"
            );
        }
        for member in self.members.values() {
            assert!(member.machine.len() <= self.committed_entries.len());
            assert_eq!(
                member.machine,
                self.committed_entries[..member.machine.len()],
                "n{}",
                member.config.id
            );
        }
    }

    pub(in crate::raft::tests) fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.cut.contains(&(from, to)) || self.members[&to].raft.is_none()
    }

    /// Delivers a message, and carries out the receiver's work.
    pub(in crate::raft::tests) fn deliver(&mut self, envelope: Envelope) {
        if let Some(raft) = self.raft(envelope.to) {
            raft.step(envelope.from, envelope.message);
        }
        self.process_ready(envelope.to);
        self.check_configuration(envelope.to);
    }

    pub(in crate::raft::tests) fn tick(&mut self, id: NodeId) {
        if let Some(raft) = self.raft(id) {
            raft.tick();
        }
        self.process_ready(id);
    }

    pub(in crate::raft::tests) fn leader(&self) -> Option<NodeId> {
        let leads = |member: &&Member| {
            member.raft.as_ref().is_some_and(|raft| raft.soft_state().role == RoleKind::Leader)
        };
        self.members.values().filter(leads).map(|member| member.config.id).next_back()
    }

    pub(in crate::raft::tests) fn read(&mut self, id: NodeId) -> Option<Result<ReadId, ReadIndexError>> {
        let acknowledged = Index(self.committed_entries.len() as u64);
        let read = self.raft(id)?.read_index();
        if let Ok(read) = read {
            self.member(id).reads.insert(read, acknowledged);
        }
        Some(read)
    }

    /// Publishes a snapshot of what is applied and durable.
    pub(in crate::raft::tests) fn snapshot(&mut self, id: NodeId) -> Option<SnapshotId> {
        let member = self.members.get_mut(&id).unwrap();
        let raft = member.raft.as_mut()?;
        let status = raft.status();
        let index = status.applied.min(status.durable);
        if index <= status.snapshot {
            return None;
        }
        let position = raft.core.log.position_at(index)?;
        let content = member.machine[..index.0 as usize].to_vec();
        self.files.insert((position.index, position.term), content);
        let snapshot = snapshot_id(position, self.map_bytes);
        raft.snapshot_published(snapshot);
        self.process_ready(id);
        Some(snapshot)
    }

    /// Delivers a complete snapshot file.
    pub(in crate::raft::tests) fn install(
        &mut self,
        from: NodeId,
        to: NodeId,
        term: Term,
        snapshot: SnapshotId,
    ) {
        let configuration =
            self.configuration_of(&self.files[&(snapshot.position.index, snapshot.position.term)]);
        let message = Message { term, body: MessageBody::InstallSnapshot { snapshot, configuration } };
        self.deliver(Envelope { from: self.incarnation(from), to, message });
    }

    /// Pretends that a file with these committed entries exists.
    pub(in crate::raft::tests) fn add_file(&mut self, content: Vec<Entry>) -> SnapshotId {
        let position = content.last().unwrap().position;
        self.files.insert((position.index, position.term), content);
        snapshot_id(position, self.map_bytes)
    }
}

/// The configurations among these entries, by index.
fn configurations(entries: &[Entry]) -> impl DoubleEndedIterator<Item = (Index, Arc<Configuration>)> {
    let read =
        |entry: &Entry| Some((entry.position.index, Arc::new(Configuration::decode(&entry.payload).ok()?)));
    entries.iter().filter_map(read)
}

fn snapshot_id(position: Position, bytes: u64) -> SnapshotId {
    SnapshotId { position, length: position.index.0 * bytes, digest: [position.index.0 as u8; 32] }
}
