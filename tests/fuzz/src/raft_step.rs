//! One member's Raft core under arbitrary inputs: proposals, reads, ticks, syncs, snapshots, crashes and messages. It does not
//! panic and keeps its invariants. Term and vote survive restarts, no message claims durability before the sync, and memory is
//! bounded.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raftmap::raft::membership::configuration::{self, Configuration, Role};
use raftmap::raft::message::{INDEX_MAX, TERM_JUMP_MAX, TERM_MAX};
use raftmap::raft::{
    Append, AppendOutcome, BatchNumber, Greeting, Incarnation, Leadership, Message, MessageBody, Outbound,
    PersistedRaftState, Raft, RaftConfig, ReadId, Ready, entry,
};
use raftmap_storage::types::{DiskId, Entry, HardState, Index, NodeId, Position, SnapshotId, Term};

use crate::input::Input;
use crate::{memory, messages};

#[path = "../../../src/raft/tests/harness/disk.rs"]
#[allow(dead_code, reason = "the core's own tests use the rest")]
mod disk;
use disk::{Disk, Queue, frames};

const ME: NodeId = NodeId(1);
/// The most calls into the core that one input makes.
const CALLS_MAX: usize = 500;
/// The heap bound for one input, which covers the core and this harness.
const MEMORY: usize = 512 * 1024;
/// The log bound. A log may exceed it by less than one entry, plus the no-ops of new leaders.
const LOG_BYTES: u64 = 4000;

/// Input: the limits, then for each call a byte that selects it and some bytes for its arguments.
pub(crate) fn raft_step(data: &[u8]) {
    memory::within(MEMORY, "a core and its driver", || run_calls(Input::new(data)));
}

fn run_calls(mut input: Input<'_>) {
    let mut member = Member::new(config(&mut input));
    let mut calls = 0;
    while !input.is_empty() && calls < CALLS_MAX {
        calls += 1;
        member.random_call(&mut input);
        member.raft.check_invariants();
        member.check_monotonic();
        member.take_all_ready();
    }
}

fn incarnation(id: NodeId) -> Incarnation {
    Incarnation { id, disk: DiskId([1; 16]) }
}

pub(crate) fn config(input: &mut Input<'_>) -> RaftConfig {
    RaftConfig {
        id: ME,
        disk: incarnation(ME).disk,
        start: raftmap::raft::NodeRunId { count: 1, mark: 0 },
        addresses: BTreeMap::new(),
        tick_ms: 10,
        election_ticks: (10, 20),
        startup_wait_ticks: 0,
        wait_unit_ticks: 20,
        heartbeat_ticks: 3,
        append_bytes_max: 100 << input.below(4),
        append_entries_max: 1 + input.below(8),
        inflight_appends_max: 1 + input.below(4),
        inflight_bytes_max: 400,
        uncommitted_bytes_max: 1_000,
        log_bytes_max: Some(LOG_BYTES),
        payload_max: 200,
        tail_bytes: [0, 60, 500, 100_000][input.below(4)],
        seed: u64::from(input.byte()),
    }
}

struct Member {
    config: RaftConfig,
    raft: Raft,
    disk: Disk,
    queue: Queue,
    /// The highest term that the core has reported, with its vote. Terms never decrease, and a vote stays for its term.
    state: HardState,
    /// The candidate that got the vote in each term. A term has one vote, even across restarts.
    votes: BTreeMap<Term, NodeId>,
    /// The last committed entry that the core has delivered since the last restart.
    delivered: Position,
    applied: Index,
    commit: Index,
    reads: BTreeMap<ReadId, Index>,
    wanted: BTreeSet<Incarnation>,
    /// The configuration of the empty log, and of each snapshot.
    bases: BTreeMap<Index, Arc<Configuration>>,
}

/// The configuration of three voters with which the log begins. An eighth of the seeds give static voters.
fn first_configuration(seed: u64) -> Configuration {
    let mut first = Configuration::from_bootstrap_voters(&(1..=3).map(NodeId).collect());
    if seed % 8 == 1 {
        return first;
    }
    for (id, member) in &mut first.members {
        let address = Some("a:1".parse().expect("it has a host and a port"));
        *member = configuration::Member { disk: incarnation(*id).disk, role: Role::Voter, address };
    }
    first
}

/// Starts a core from its disk. `at_base` is the configuration at the start of the log.
fn start(config: &RaftConfig, disk: &Disk, at_base: &Arc<Configuration>) -> Raft {
    let of_entry =
        |entry: &Entry| Some((entry.position.index, Configuration::decode(&entry.payload).ok()?.into()));
    let in_log = disk.log.iter().filter_map(of_entry);
    let restored = PersistedRaftState {
        hard_state: disk.hard_state,
        snapshot: disk.snapshot,
        membership: at_base.membership(),
        configurations: [(disk.base().index, at_base.clone())].into_iter().chain(in_log).collect(),
        leaderships: disk.log.iter().filter_map(Leadership::of_no_op).collect(),
        log: disk.metas(),
        tail: disk.log.chunk_by(PartialEq::eq).map(|same| same[0].clone()).collect(),
        sealed_through: disk.base().index,
    };
    let mut raft = Raft::new(config.clone(), restored).expect("a core restarts from the state that it wrote");

    // Arbitrary greetings rarely end the startup check, during which the core ignores all other messages.
    for peer in [NodeId(2), NodeId(3)] {
        let greeting = Greeting {
            to: config.start,
            last: Position::ZERO,
            voters: Vec::new(),
            known: None,
            testimony: None,
        };
        raft.step(incarnation(peer), Message { term: Term(0), body: MessageBody::Greeting(greeting.into()) });
    }
    raft
}

impl Member {
    fn new(config: RaftConfig) -> Self {
        let disk = Disk::default();
        let first = Arc::new(first_configuration(config.seed));
        let raft = start(&config, &disk, &first);
        Self {
            config,
            raft,
            disk,
            queue: Queue::new(),
            state: HardState::default(),
            votes: BTreeMap::new(),
            delivered: Position::ZERO,
            applied: Index(0),
            commit: Index(0),
            reads: BTreeMap::new(),
            wanted: BTreeSet::new(),
            bases: [(Index(0), first)].into(),
        }
    }

    fn random_call(&mut self, input: &mut Input<'_>) {
        match input.byte() % 32 {
            0..=3 => (0..input.below(24)).for_each(|_| self.raft.tick()),
            4..=15 => {
                let from = NodeId(1 + input.below(5) as u64);
                let message = self.arbitrary_message(input);
                self.raft.step(incarnation(from), message);
            }
            16..=17 => {
                let from = NodeId(2 + input.below(2) as u64);
                let message = self.plausible_message(input);
                self.raft.step(incarnation(from), message);
            }
            18..=19 => self.propose(input),
            20 => self.read(),
            21..=24 => (0..=input.below(4)).for_each(|_| self.sync()),
            25 => self.raft.on_durable(BatchNumber(0)),
            26 => {
                self.applied = self.delivered.index;
                self.raft.on_applied(self.applied);
            }
            27 => self.raft.mark_evictable_through(self.disk.last().index),
            28 => self.publish(input),
            29 => self.report_snapshot(input),
            30 => self.raft.set_disk_full(input.coin()),
            _ => self.crash(input.below(8)),
        }
    }

    /// Any message, except a snapshot whose configuration contradicts the log that it matches. The core trusts a leader in that.
    fn arbitrary_message(&self, input: &mut Input<'_>) -> Message {
        let mut message = messages::message(input, self.raft.status().term);
        if let MessageBody::InstallSnapshot { snapshot, configuration } = &mut message.body
            && let Some(own) = self.raft.configuration_at(snapshot.position.index)
            && own != self.raft.configuration()
        {
            *configuration = own.clone();
        }
        message
    }

    /// A message that a correct member might send now: arbitrary numbers rarely get a candidate elected.
    fn plausible_message(&self, input: &mut Input<'_>) -> Message {
        let status = self.raft.status();
        let body = match input.below(6) {
            0 => MessageBody::PreVoteReply { granted: true },
            1 => MessageBody::VoteReply { granted: true },
            2 => {
                let behind = Index(status.last.index.0.saturating_sub(input.below(3) as u64));
                MessageBody::AppendReply(AppendOutcome::Accepted { matched: behind, full: input.coin() })
            }
            3 => MessageBody::HeartbeatReply { round: input.number(), stuck: false },
            4 => MessageBody::Heartbeat { commit: status.last.index, round: 1 },
            _ => {
                let position = Position { index: status.last.index.next(), term: status.term };
                let entries = vec![Entry::new(position, entry::command_payload(&[7; 50]))];
                MessageBody::Append(Append {
                    number: 1,
                    prev: status.last,
                    commit: status.last.index,
                    entries,
                })
            }
        };
        let asked = matches!(body, MessageBody::PreVoteReply { .. });
        Message { term: if asked { status.term.next() } else { status.term }, body }
    }

    fn propose(&mut self, input: &mut Input<'_>) {
        let payload = match input.byte() {
            0..=31 => bytes::Bytes::copy_from_slice(input.take(3)),
            size => entry::command_payload(&[size; 190][..usize::from(size) % 190]),
        };
        let _position_or_why_not = self.raft.propose(payload);
    }

    fn read(&mut self) {
        if let Ok(id) = self.raft.read_index() {
            assert!(self.reads.insert(id, self.raft.status().committed).is_none(), "{id:?} drawn twice");
        }
    }

    /// The oldest batch becomes durable.
    fn sync(&mut self) {
        let Some((number, batch)) = self.queue.pop_front() else { return };
        frames(&batch).into_iter().for_each(|frame| self.disk.write(frame));
        self.raft.on_durable(number);
        self.take_all_ready();
    }

    /// Reports a new snapshot to the core, at an index that is both applied and durable.
    fn publish(&mut self, input: &mut Input<'_>) {
        let index = self.applied.min(self.raft.status().durable).min(self.disk.last().index);
        let index = Index(index.0.saturating_sub(input.below(4) as u64));
        let position =
            self.disk.position_at(index).filter(|position| position.index > self.disk.base().index);
        if let Some(position) = position {
            self.raft.snapshot_published(SnapshotId { position, length: 100, digest: [1; 32] });
        }
    }

    fn report_snapshot(&mut self, input: &mut Input<'_>) {
        let result = if input.coin() { self.disk.snapshot.ok_or(()) } else { Err(()) };
        let to = self.wanted.pop_first().unwrap_or_else(|| incarnation(NodeId(input.number())));
        self.raft.on_snapshot_transfer_result(to, result);
    }

    /// Keeps the first `kept` unsynced frames, and loses all other volatile state.
    fn crash(&mut self, kept: usize) {
        let all: Vec<_> = self.queue.iter().flat_map(|(_, batch)| frames(batch)).take(kept).collect();
        all.into_iter().for_each(|frame| self.disk.write(frame));
        self.raft = start(&self.config, &self.disk, &self.bases[&self.disk.base().index]);
        self.queue.clear();
        self.reads.clear();
        self.wanted.clear();
        self.state = self.disk.hard_state;
        self.delivered = self.disk.base();
        (self.applied, self.commit) = (self.delivered.index, self.delivered.index);
        self.raft.on_applied(self.applied);
    }

    fn take_all_ready(&mut self) {
        let mut rounds = 0;
        while self.raft.has_ready() {
            let ready = self.raft.ready(&mut self.disk).expect("sealed entries can be read");
            self.raft.check_invariants();
            self.take(ready);
            rounds += 1;
            assert!(rounds < 1_000, "the core never runs out of work");
        }
    }

    fn take(&mut self, ready: Ready) {
        ready.messages.iter().for_each(|outbound| self.check_durable(outbound));
        if let Some(mark) = ready.batch.as_ref().and_then(|(_, batch)| batch.snapshot) {
            let index = mark.snapshot.position.index;
            let configuration = self.raft.configuration_at(index).expect("a snapshot has a configuration");
            self.bases.insert(index, configuration.clone());
        }
        self.queue.extend(ready.batch);
        if let Some(snapshot) = ready.restore {
            assert!(snapshot.position.index > self.delivered.index, "the map goes back");
            self.delivered = snapshot.position;
            self.applied = snapshot.position.index;
            self.raft.on_applied(self.applied);
        }
        for entry in &ready.committed {
            assert_eq!(
                entry::first_index(entry),
                self.delivered.index.next(),
                "handed out twice, or left out"
            );
            assert!(entry.position.term >= self.delivered.term && entry.is_intact());
            self.delivered = entry.position;
        }
        for (id, index) in ready.reads {
            let asked = self.reads.remove(&id).expect("a pending read");
            assert!(index >= asked, "read at {index}, {asked} was committed before");
        }
        for id in ready.reads_failed {
            self.reads.remove(&id).expect("a pending read");
        }
        self.wanted.extend(ready.snapshots_wanted);
    }

    /// Checks that the term and the commit index never decrease, and stay in range. `check_durable` checks the votes.
    fn check_monotonic(&mut self) {
        let status = self.raft.status();
        assert!(status.term >= self.state.term, "the term goes back to {}", status.term);
        assert!(status.term <= TERM_MAX.next(), "term {} is above the maximum", status.term);
        // No message extends a log beyond `INDEX_MAX`, and a leader adds at most one entry per call.
        let most = Index(INDEX_MAX.0 + CALLS_MAX as u64);
        assert!(status.last.index <= most && status.committed <= most, "{status:?} is beyond a log");
        // Within one input, a message raises the term by at most `TERM_JUMP_MAX`, and a campaign by one.
        let risen = status.term.0 - self.state.term.0;
        assert!(risen <= TERM_JUMP_MAX + 1, "the term rises by {risen} to {}", status.term);
        assert!(status.committed >= self.commit, "the commit index goes back to {}", status.committed);
        (self.state.term, self.commit) = (status.term, status.committed);
    }

    /// Checks that a message claims only state that is durable now.
    fn check_durable(&mut self, Outbound { to, message }: &Outbound) {
        let HardState { term, vote } = self.disk.hard_state;
        let asks =
            matches!(message.body, MessageBody::PreVote { .. } | MessageBody::PreVoteReply { granted: true });
        assert!(asks || message.term <= term, "{message:?} leaves, but only term {term} is durable");
        match &message.body {
            MessageBody::Vote { .. } if message.term == term => assert_eq!(vote, Some(ME), "{message:?}"),
            MessageBody::VoteReply { granted: true } => {
                if message.term == term {
                    assert_eq!(vote, Some(*to), "{message:?}");
                }
                let before = *self.votes.entry(message.term).or_insert(*to);
                assert_eq!(before, *to, "two votes in term {}", message.term);
            }
            MessageBody::AppendReply(AppendOutcome::Accepted { matched, .. }) if message.term == term => {
                assert!(*matched <= self.disk.last().index, "{matched} is not on the disk");
            }
            _ => {}
        }
    }
}
