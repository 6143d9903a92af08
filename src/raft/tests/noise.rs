//! Messages with any numbers in them, to cores in every role: nothing panics, and no invariant breaks.

use std::sync::Arc;

use raftmap_storage::random::Lcg;
use raftmap_storage::types::{Entry, Index, NodeId, Position, SnapshotId, Term};

use super::harness::cluster::Voters;
use super::harness::cluster::configuration_of_voters;
use super::harness::steady::incarnation;
use super::units::started;
use crate::raft::message::AppendOutcome;
use crate::raft::{
    Append, BatchNumber, EvictedEntries, EvictedReadError, Message, MessageBody, PersistedRaftState, Raft,
    entry,
};

const MESSAGES: usize = 30_000;

/// Mostly small, sometimes at the edges of what a number can be.
fn random_number(rng: &mut Lcg) -> u64 {
    match rng.below(12) {
        0 => u64::MAX - rng.below(3) as u64,
        1 => (1 << 62) - 1 + rng.below(3) as u64,
        2 => 0,
        _ => rng.below(12) as u64,
    }
}

fn flip_coin(rng: &mut Lcg) -> bool {
    rng.below(2) == 0
}

fn random_naming(rng: &mut Lcg) -> Voters {
    [Voters::Static, Voters::WithDiskIds, Voters::WithDiskIds, Voters::WithDiskIds][rng.below(4)]
}

fn random_position(rng: &mut Lcg) -> Position {
    Position::new(random_number(rng), random_number(rng))
}

/// Contiguous more often than not.
fn random_entries(rng: &mut Lcg, prev: Position) -> Vec<Entry> {
    let mut position = prev;
    let mut entries = Vec::new();
    for _ in 0..rng.below(4) {
        position.index = position.index.next();
        position.term = Term(position.term.0.saturating_add(rng.below(2) as u64));
        if rng.below(10) == 0 {
            position = random_position(rng);
        }
        entries.push(Entry::new(position, entry::command_payload(&[7; 9])));
    }
    entries
}

fn random_body(rng: &mut Lcg) -> MessageBody {
    match rng.below(11) {
        0 => MessageBody::PreVote { last: random_position(rng) },
        1 => MessageBody::PreVoteReply { granted: flip_coin(rng) },
        2 => MessageBody::Vote { last: random_position(rng), transfer: flip_coin(rng) },
        3 => MessageBody::VoteReply { granted: flip_coin(rng) },
        4 | 5 => {
            let prev = random_position(rng);
            MessageBody::Append(Append {
                number: random_number(rng),
                prev,
                commit: Index(random_number(rng)),
                entries: random_entries(rng, prev),
            })
        }
        6 => MessageBody::AppendReply(AppendOutcome::Accepted {
            matched: Index(random_number(rng)),
            full: flip_coin(rng),
        }),
        7 => MessageBody::AppendReply(AppendOutcome::Rejected {
            number: random_number(rng),
            prev: Index(random_number(rng)),
            last: Index(random_number(rng)),
            conflict: flip_coin(rng).then(|| random_position(rng)),
        }),
        8 => MessageBody::Heartbeat { commit: Index(random_number(rng)), round: random_number(rng) },
        9 => MessageBody::HeartbeatReply { round: random_number(rng), stuck: flip_coin(rng) },
        _ => random_snapshot(rng),
    }
}

fn random_snapshot(rng: &mut Lcg) -> MessageBody {
    let snapshot = SnapshotId { position: random_position(rng), length: random_number(rng), digest: [0; 32] };
    let voters = (0..rng.below(4)).map(|_| NodeId(random_number(rng).max(1))).chain([NodeId(1)]).collect();
    MessageBody::InstallSnapshot {
        snapshot,
        configuration: Arc::new(configuration_of_voters(random_naming(rng), &voters)),
    }
}

struct NoStore;

impl EvictedEntries for NoStore {
    fn read(&mut self, from: Index, _: Index, _: usize) -> Result<Option<Vec<Entry>>, EvictedReadError> {
        Err(EvictedReadError::Missing { from })
    }
}

fn core(naming: Voters) -> Raft {
    let configuration = configuration_of_voters(naming, &(1..=3).map(NodeId).collect());
    let (membership, configurations) = (configuration.membership(), vec![(Index(0), configuration.into())]);
    started(PersistedRaftState { membership, configurations, ..PersistedRaftState::default() })
}

/// Makes one random call and carries out the resulting work. Most batches are synced at once.
fn random_call(raft: &mut Raft, rng: &mut Lcg, term: u64) {
    for _ in 0..rng.below(4) {
        raft.tick();
    }
    let from = 1 + rng.below(4) as u64;
    let term = if rng.below(8) == 0 { random_number(rng) } else { term + rng.below(2) as u64 };
    raft.step(incarnation(from), Message { term: Term(term), body: random_body(rng) });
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
    let mut rng = Lcg(1);
    let mut raft = core(Voters::WithDiskIds);
    let mut roles = std::collections::BTreeSet::new();
    for message in 0..MESSAGES {
        // A very high term stops all progress, so start over with a new core.
        let term = raft.status().term.0;
        if term > 1_000 || message % 500 == 0 {
            raft = core(random_naming(&mut rng));
        }
        let term = raft.status().term.0;
        random_call(&mut raft, &mut rng, term);
        roles.insert(format!("{:?}", raft.status().role));
        raft.on_durable(BatchNumber(random_number(&mut rng)));
    }
    assert_eq!(roles.len(), 4, "only {roles:?} were reached");
}
