//! Client requests and responses with arbitrary fields.

use std::net::SocketAddr;

use bytes::Bytes;
use raftmap::kv::{
    Command, Condition, Keys, LimitError, Page, Pair, Reply, RequestId, Scan, SessionId, Transact,
    Transaction, Versioned, Write,
};
use raftmap::wire::client::{NodeStatus, Query, Refusal, Request, RequestBody, Response, ResponseBody};
use raftmap_storage::types::{Index, NodeId, Term};

use crate::input::Input;

pub(crate) fn request(input: &mut Input<'_>) -> Request {
    Request { id: input.number(), body: ask(input) }
}

fn ask(input: &mut Input<'_>) -> RequestBody {
    match input.below(10) {
        0 => RequestBody::Open,
        1 => RequestBody::Close { session: SessionId(input.number()) },
        2 | 3 => RequestBody::Write(Write {
            id: RequestId {
                session: SessionId(input.number()),
                sequence: input.number(),
                acked_below: input.number(),
            },
            command: command(input),
        }),
        4 => RequestBody::Read(query(input)),
        5 => RequestBody::Stale(query(input)),
        6 => RequestBody::Status,
        7 => RequestBody::Digest,
        9 => RequestBody::Cancel(RequestId {
            session: SessionId(input.number()),
            sequence: input.number(),
            acked_below: input.number(),
        }),
        _ => RequestBody::Transact(Transact {
            id: RequestId {
                session: SessionId(input.number()),
                sequence: input.number(),
                acked_below: input.number(),
            },
            transaction: transaction(input),
        }),
    }
}

fn transaction(input: &mut Input<'_>) -> Transaction {
    let mut transaction = Transaction::new();
    for _ in 0..input.below(4) {
        let key = octets(input);
        transaction = transaction.when(match input.below(4) {
            0 => Condition::at(key, input.number()),
            1 => Condition::present(key),
            2 => Condition::holds(key, octets(input)),
            _ => {
                let pairs = input.number() as u32..=input.number() as u32;
                Condition::Count { keys: Keys::Prefix(key), pairs, since: input.number() }
            }
        });
    }
    for _ in 0..input.below(4) {
        let key = octets(input);
        transaction = match input.below(6) {
            0 => transaction.put(key, octets(input)),
            1 => transaction.append(key, octets(input)),
            2 => transaction.delete(key),
            3 => transaction.add(key, input.number() as i64),
            4 => transaction.push(key, octets(input)),
            _ => transaction.clear(Keys::Prefix(key)),
        };
    }
    transaction
}

fn command(input: &mut Input<'_>) -> Command {
    let (key, value) = (octets(input), octets(input));
    match input.below(4) {
        0 => Command::Put { key, value },
        1 => Command::Append { key, value },
        2 => Command::Delete { key },
        _ => Command::CompareAndPut { key, version: input.number(), value },
    }
}

fn query(input: &mut Input<'_>) -> Query {
    match input.below(4) {
        0 => Query::Get { key: octets(input) },
        1 => Query::Len,
        2 => Query::Scan(scan(input, Keys::Prefix)),
        _ => {
            let end = input.coin().then(|| octets(input));
            Query::Scan(scan(input, |start| Keys::Range { start, end }))
        }
    }
}

fn scan(input: &mut Input<'_>, keys: impl FnOnce(Bytes) -> Keys) -> Scan {
    let after = input.coin().then(|| octets(input));
    Scan { keys: keys(octets(input)), after, limit: input.number() as u32 }
}

pub(crate) fn response(input: &mut Input<'_>) -> Response {
    let id = input.number();
    Response { id, body: if input.coin() { Ok(answer(input)) } else { Err(refusal(input)) } }
}

fn answer(input: &mut Input<'_>) -> ResponseBody {
    let index = Index(input.number());
    match input.below(9) {
        8 => ResponseBody::Cancelled { index },
        0 => ResponseBody::Opened { session: SessionId(index.0) },
        1 => ResponseBody::Closed,
        2 => ResponseBody::Written { index, reply: reply(input) },
        3 => {
            let found = input.coin().then(|| Versioned { value: octets(input), version: input.number() });
            ResponseBody::Got { index, found }
        }
        4 => {
            let pair = |input: &mut Input<'_>| Pair {
                key: octets(input),
                value: octets(input),
                version: input.number(),
            };
            let pairs = (0..input.below(5)).map(|_| pair(input)).collect();
            ResponseBody::Page { index, page: Page { pairs, more: input.coin() } }
        }
        5 => ResponseBody::Len { index, pairs: input.number() },
        6 => ResponseBody::Status(Box::new(status(input))),
        _ => ResponseBody::Digest { applied: index, digest: [input.byte(); 32] },
    }
}

fn reply(input: &mut Input<'_>) -> Reply {
    match input.below(8) {
        0 => Reply::Put { version: input.number() },
        1 => Reply::Append { version: input.number(), length: input.number() },
        2 => Reply::Delete { existed: input.coin() },
        3 => Reply::Swapped { version: input.number() },
        4 => Reply::Mismatch { current: input.number() },
        5 => Reply::OutsideLimits(LimitError::KeyEmpty),
        6 => Reply::OutsideLimits(LimitError::KeyTooLong {
            length: input.number(),
            limit: input.number() as u32,
        }),
        _ => Reply::OutsideLimits(LimitError::ValueTooLong {
            length: input.number(),
            limit: input.number() as u32,
        }),
    }
}

fn refusal(input: &mut Input<'_>) -> Refusal {
    match input.below(9) {
        0 => Refusal::NotLeader { leader: input.coin().then(|| (NodeId(input.number()), address(input))) },
        1 => Refusal::Busy,
        2 => Refusal::NoSpace,
        3 => Refusal::TooLarge { what: text(input) },
        4 => Refusal::SessionExpired,
        5 => Refusal::SessionTableFull,
        6 => Refusal::BadRequest { what: text(input) },
        7 => Refusal::Lost,
        _ => Refusal::Stopping,
    }
}

fn status(input: &mut Input<'_>) -> NodeStatus {
    NodeStatus {
        id: NodeId(input.number()),
        role: text(input),
        term: Term(input.number()),
        leader: input.coin().then(|| NodeId(input.number())),
        last: Index(input.number()),
        committed: Index(input.number()),
        applied: Index(input.number()),
        durable: Index(input.number()),
        raft_state_bytes: input.number(),
        max_raft_state: input.coin().then(|| input.number()),
        disk_bytes: input.number(),
        snapshot: Index(input.number()),
        fsync_p50_us: input.number(),
        fsync_p99_us: input.number(),
        syncs: input.number(),
        pairs: input.number(),
        sessions: input.number(),
        no_space: input.coin(),
    }
}

fn address(input: &mut Input<'_>) -> SocketAddr {
    let port = input.u16();
    match input.coin() {
        true => ([input.byte(); 4], port).into(),
        false => ([input.u16(); 8], port).into(),
    }
}

fn octets(input: &mut Input<'_>) -> Bytes {
    let length = usize::from(input.byte() / 8);
    Bytes::copy_from_slice(input.take(length))
}

fn text(input: &mut Input<'_>) -> String {
    String::from_utf8_lossy(&octets(input)).into_owned()
}
