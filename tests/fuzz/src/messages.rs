//! Raft messages with arbitrary fields.

use std::sync::Arc;

use raftmap::raft::membership::configuration::Configuration;
use raftmap::raft::{
    Append, AppendOutcome, Greeting, Message, MessageBody, NodeRunId, RememberedPeerProgress, Testimony,
    Witnessed, entry,
};
use raftmap_storage::types::{Entry, Index, NodeId, Position, SnapshotId, Term};

use crate::input::Input;

/// An arbitrary message, usually of `term`, and sometimes of the next term or a random one.
pub(crate) fn message(input: &mut Input<'_>, term: Term) -> Message {
    let term = match input.below(8) {
        0 => Term(input.number()),
        1 => term.next(),
        _ => term,
    };
    Message { term, body: body(input, term) }
}

fn body(input: &mut Input<'_>, term: Term) -> MessageBody {
    match input.below(15) {
        0 => MessageBody::PreVote { last: position(input) },
        1 => MessageBody::PreVoteReply { granted: input.coin() },
        2 => MessageBody::Vote { last: position(input), transfer: input.coin() },
        3 => MessageBody::VoteReply { granted: input.coin() },
        4..=6 => {
            let prev = position(input);
            MessageBody::Append(Append {
                number: 1,
                prev,
                commit: Index(input.number()),
                entries: entries(input, prev, term),
            })
        }
        7 => MessageBody::AppendReply(AppendOutcome::Accepted {
            matched: Index(input.number()),
            full: input.coin(),
        }),
        8 => MessageBody::AppendReply(AppendOutcome::Rejected {
            prev: Index(input.number()),
            last: Index(input.number()),
            conflict: input.coin().then(|| position(input)),
            number: input.number(),
        }),
        9 => MessageBody::Heartbeat { commit: Index(input.number()), round: input.number() },
        10 => MessageBody::HeartbeatReply { round: input.number(), stuck: input.coin() },
        11 => installed(input),
        12 => MessageBody::GreetingRequest { start: NodeRunId { count: input.number(), mark: 0 } },
        13 => {
            let (to, last) = (NodeRunId { count: input.below(3) as u64, mark: 0 }, position(input));
            let [term, voted, held] = [(); 3].map(|()| input.number());
            let known = RememberedPeerProgress {
                followed: input.coin(),
                term: Term(term),
                voted: Term(voted),
                held: Index(held),
            };
            let known = input.coin().then_some(known);
            let run = NodeRunId { count: input.number(), mark: 0 };
            let seen = Witnessed { run, held: position(input) };
            let testimony =
                Testimony { seen, is_intact: input.coin(), run: Some(run), ..Testimony::default() };
            let testimony = input.coin().then_some(testimony);
            MessageBody::Greeting(Box::new(Greeting { to, last, voters: Vec::new(), known, testimony }))
        }
        _ => MessageBody::TimeoutNow,
    }
}

fn installed(input: &mut Input<'_>) -> MessageBody {
    let snapshot = SnapshotId { position: position(input), length: input.number(), digest: [0; 32] };
    let voters = (0..input.below(4)).map(|_| NodeId(input.number())).chain([NodeId(1)]).collect();
    MessageBody::InstallSnapshot {
        snapshot,
        configuration: Arc::new(Configuration::from_bootstrap_voters(&voters)),
    }
}

pub(crate) fn position(input: &mut Input<'_>) -> Position {
    Position::new(input.number(), input.number())
}

/// Up to four entries after `prev`. Their indexes are usually contiguous, and their terms usually do not decrease.
fn entries(input: &mut Input<'_>, prev: Position, term: Term) -> Vec<Entry> {
    let mut at = prev;
    (0..input.below(5))
        .map(|_| {
            let shape = input.byte();
            at = match shape {
                0..=15 => position(input),
                16..=63 => Position { index: at.index.next(), term: at.term.next() },
                64..=127 => Position { index: at.index.next(), term: term.max(at.term) },
                128.. => Position { index: at.index.next(), ..at },
            };
            let payload = match shape % 8 {
                0 => entry::no_op_payload(),
                1 => bytes::Bytes::copy_from_slice(input.take(usize::from(shape / 8))),
                2 => entry::multi_write_span_payload(2 + usize::from(shape / 8 % 3), &[shape]),
                _ => entry::command_payload(&[shape; 40][..usize::from(shape % 41)]),
            };
            at.index.0 = at.index.0.saturating_add(entry::log_indexes_spanned(&payload) - 1);
            Entry::new(at, payload)
        })
        .collect()
}
