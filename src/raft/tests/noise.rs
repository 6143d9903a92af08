//! Messages with any numbers in them, to cores in every role: nothing panics, and no invariant breaks.

use std::sync::Arc;

use raftmap_storage::types::{Entry, Index, NodeId, Position, SnapshotId, StaticMembership, Term};

use super::harness::cluster::config;
use super::harness::rng::TestRng;
use crate::raft::membership::configuration::{Configuration, WILDCARD_DISK_ID};
use crate::raft::message::AppendOutcome;
use crate::raft::{
    Append, BatchNumber, EvictedEntries, EvictedEntriesReadError, Incarnation, Message, MessageBody,
    PersistedRaftState, Raft, entry,
};

const MESSAGES: usize = 30_000;

impl TestRng {
    /// Mostly small, sometimes at the edges of what a number can be.
    fn number(&mut self) -> u64 {
        match self.below(12) {
            0 => u64::MAX - self.below(3) as u64,
            1 => (1 << 62) - 1 + self.below(3) as u64,
            2 => 0,
            _ => self.below(12) as u64,
        }
    }

    fn coin(&mut self) -> bool {
        self.below(2) == 0
    }

    fn position(&mut self) -> Position {
        Position::new(self.number(), self.number())
    }

    /// Contiguous more often than not.
    fn entries(&mut self, prev: Position) -> Vec<Entry> {
        let mut position = prev;
        let mut entries = Vec::new();
        for _ in 0..self.below(4) {
            position.index = position.index.next();
            position.term = Term(position.term.0.saturating_add(self.below(2) as u64));
            if self.below(10) == 0 {
                position = self.position();
            }
            entries.push(Entry::new(position, entry::command_payload(&[7; 9])));
        }
        entries
    }

    fn body(&mut self) -> MessageBody {
        match self.below(11) {
            0 => MessageBody::PreVote { last: self.position() },
            1 => MessageBody::PreVoteReply { granted: self.coin() },
            2 => MessageBody::Vote { last: self.position(), transfer: self.coin() },
            3 => MessageBody::VoteReply { granted: self.coin() },
            4 | 5 => {
                let prev = self.position();
                MessageBody::Append(Append {
                    number: self.number(),
                    prev,
                    commit: Index(self.number()),
                    entries: self.entries(prev),
                })
            }
            6 => MessageBody::AppendReply(AppendOutcome::Accepted {
                matched: Index(self.number()),
                full: self.coin(),
            }),
            7 => MessageBody::AppendReply(AppendOutcome::Rejected {
                number: self.number(),
                prev: Index(self.number()),
                last: Index(self.number()),
                conflict: self.coin().then(|| self.position()),
            }),
            8 => MessageBody::Heartbeat { commit: Index(self.number()), round: self.number() },
            9 => MessageBody::HeartbeatReply { round: self.number(), stuck: self.coin() },
            _ => self.snapshot(),
        }
    }

    fn snapshot(&mut self) -> MessageBody {
        let snapshot = SnapshotId { position: self.position(), length: self.number(), digest: [0; 32] };
        let voters = (0..self.below(4)).map(|_| NodeId(self.number())).chain([NodeId(1)]).collect();
        MessageBody::InstallSnapshot {
            snapshot,
            configuration: Arc::new(Configuration::from_bootstrap_voters(&voters)),
        }
    }
}

struct NoStore;

impl EvictedEntries for NoStore {
    fn read(
        &mut self,
        from: Index,
        _: Index,
        _: usize,
    ) -> Result<Option<Vec<Entry>>, EvictedEntriesReadError> {
        Err(EvictedEntriesReadError::Missing { from })
    }
}

fn core() -> Raft {
    let membership = StaticMembership { voters: (1..=3).map(NodeId).collect() };
    Raft::new(config(NodeId(1)), PersistedRaftState { membership, ..PersistedRaftState::default() }).unwrap()
}

/// Makes one random call and carries out the resulting work. Most batches are synced at once.
fn random_call(raft: &mut Raft, rng: &mut TestRng, term: u64) {
    for _ in 0..rng.below(4) {
        raft.tick();
    }
    let from = NodeId(1 + rng.below(4) as u64);
    let term = if rng.below(8) == 0 { rng.number() } else { term + rng.below(2) as u64 };
    raft.step(
        Incarnation { id: from, disk: WILDCARD_DISK_ID },
        Message { term: Term(term), body: rng.body() },
    );
    raft.check_invariants();
    if rng.below(4) == 0 {
        let _follower_or_full = raft.propose(entry::command_payload(&[1; 30]));
        let _follower_or_early = raft.read_index();
    }
    while raft.has_ready() {
        let ready = raft.ready(&mut NoStore).unwrap();
        raft.check_invariants();
        if let Some((number, _)) = ready.batch.filter(|_| rng.below(4) > 0) {
            raft.on_durable(number);
            raft.check_invariants();
        }
    }
}

#[test]
fn random_messages_cause_no_panic_and_break_no_invariant() {
    let mut rng = TestRng(1);
    let mut raft = core();
    let mut roles = std::collections::BTreeSet::new();
    for message in 0..MESSAGES {
        // A very high term stops all progress, so start over with a new core.
        let term = raft.status().term.0;
        if term > 1_000 || message % 500 == 0 {
            raft = core();
        }
        let term = raft.status().term.0;
        random_call(&mut raft, &mut rng, term);
        roles.insert(format!("{:?}", raft.status().role));
        raft.on_durable(BatchNumber(rng.number()));
    }
    assert_eq!(roles.len(), 4, "only {roles:?} were reached");
}
