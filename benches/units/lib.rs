//! What the measurements share: writes of a key of 16 bytes and a value of 256, and a map of them.

use bytes::Bytes;
use raftmap::kv::{
    Command, Limits, LogTime, Proposal, Request, RequestId, SessionId, SessionOwner, StateMachine, Write,
};
use raftmap::storage::types::Position;

/// Counts allocations.
#[global_allocator]
static HEAP: divan::AllocProfiler = divan::AllocProfiler::system();

/// Who owns the one session.
pub const OWNER: SessionOwner = SessionOwner([7; 16]);

/// The write under this number, whose predecessors are acknowledged.
pub fn write(sequence: u64, key: u64) -> Write {
    let command =
        Command::Put { key: Bytes::from(format!("key-{key:012}")), value: Bytes::from(vec![7; 256]) };
    Write { id: RequestId { session: SessionId(1), sequence, acked_below: sequence }, command }
}

/// The proposal that a log entry holds for [`write`].
pub fn proposal(sequence: u64, key: u64) -> Proposal {
    Proposal { at: LogTime(0), request: Request::Write { owner: OWNER, write: write(sequence, key) } }
}

/// The bytes of [`proposal`].
pub fn entry(sequence: u64, key: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    proposal(sequence, key).encode_into(&mut bytes, &Limits::default()).expect("within the limits");
    bytes
}

/// Where the next entry of `map` stands.
pub fn next(map: &StateMachine) -> Position {
    Position::new(map.applied().index.0 + 1, 1)
}

/// A key somewhere in a map of `pairs`, another one for each `number`.
pub fn scattered(number: u64, pairs: u64) -> u64 {
    number * 7_368_787 % pairs
}

/// A map of so many pairs, put in no order.
pub fn map(pairs: u64) -> StateMachine {
    let mut map = StateMachine::new(Limits::default());
    map.apply(Position::new(1, 1), Proposal { at: LogTime(0), request: Request::Open { owner: OWNER } });
    for number in 1..=pairs {
        map.apply(next(&map), proposal(number, scattered(number, pairs)));
    }
    map
}
