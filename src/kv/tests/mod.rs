//! Tests of the map, on a log that each test writes entry by entry.
#![allow(clippy::disallowed_methods, reason = "a seed may come from the environment")]

mod catching_up;
mod commands;
mod content;
mod expiry;
mod formats;
mod layers;
mod model;
mod naive;
mod pages;
mod plain;
mod property;
mod read_snapshots;
mod scans;
mod sessions;
mod transactions;
mod writes;

use bytes::Bytes;
use raftmap_storage::types::{Index, Position};

use super::*;

const ALICE: SessionOwner = SessionOwner([0xA1; 16]);
const BOB: SessionOwner = SessionOwner([0xB0; 16]);

/// Small enough that every boundary is near.
const SMALL_LIMITS: Limits =
    Limits { key_bytes: 8, value_bytes: 32, sessions: 4, session_ttl_ms: 1_000, window: 4 };

/// A log that is applied as it is written.
struct Log {
    map: StateMachine,
}

impl Log {
    fn new(limits: Limits) -> Self {
        Self { map: StateMachine::new(limits) }
    }

    fn next_position(&self) -> Position {
        Position::new(self.map.applied().index.0 + 1, 1)
    }

    fn apply(&mut self, at: u64, request: Request) -> ApplyOutcome {
        self.map.apply(self.next_position(), Proposal { at: LogTime(at), request }).unwrap()
    }

    fn open_session(&mut self, at: u64, owner: SessionOwner) -> SessionId {
        match self.apply(at, Request::Open { owner }) {
            ApplyOutcome::Opened { session } => session,
            other => panic!("not opened: {other:?}"),
        }
    }

    fn close_session(&mut self, at: u64, owner: SessionOwner, session: SessionId) -> ApplyOutcome {
        self.apply(at, Request::Close { owner, session })
    }

    /// Alice's request `sequence`, with all below `acked_below` acknowledged.
    fn write(
        &mut self,
        at: u64,
        session: SessionId,
        (sequence, acked_below): (u64, u64),
        command: Command,
    ) -> ApplyOutcome {
        self.apply(
            at,
            Request::Write {
                owner: ALICE,
                write: Write { id: RequestId { session, sequence, acked_below }, command },
            },
        )
    }

    /// One command in a session of its own.
    fn write_in_new_session(&mut self, command: Command) -> Reply {
        let session = self.open_session(0, ALICE);
        let outcome = self.write(0, session, (1, 1), command);
        self.close_session(0, ALICE, session);
        match outcome {
            ApplyOutcome::Executed { reply, .. } => reply,
            other => panic!("not executed: {other:?}"),
        }
    }

    fn value(&self, key: &str) -> Option<Vec<u8>> {
        self.map.get(key.as_bytes()).unwrap().map(|found| found.value.to_vec())
    }

    fn version(&self, key: &str) -> u64 {
        self.map.get(key.as_bytes()).unwrap().map_or(0, |found| found.version)
    }
}

fn transact(session: SessionId, (sequence, acked_below): (u64, u64), transaction: Transaction) -> Request {
    Request::Transact {
        owner: ALICE,
        transact: Transact { id: RequestId { session, sequence, acked_below }, transaction },
    }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn put(key: &str, value: &str) -> Command {
    Command::Put { key: bytes(key), value: bytes(value) }
}

fn append(key: &str, value: &str) -> Command {
    Command::Append { key: bytes(key), value: bytes(value) }
}

fn delete(key: &str) -> Command {
    Command::Delete { key: bytes(key) }
}

fn compare_and_put(key: &str, version: u64, value: &str) -> Command {
    Command::CompareAndPut { key: bytes(key), version, value: bytes(value) }
}

fn executed(at: u64, reply: Reply) -> ApplyOutcome {
    ApplyOutcome::Executed { at: Index(at), reply }
}

fn duplicate(at: u64, reply: Reply) -> ApplyOutcome {
    ApplyOutcome::Duplicate { at: Index(at), reply }
}

fn refused(reason: SessionError) -> ApplyOutcome {
    ApplyOutcome::Refused { reason }
}

fn snapshot_bytes(image: &SnapshotImage) -> Vec<u8> {
    image.chunks().flat_map(Result::unwrap).collect()
}

fn restore_in_chunks(content: &[u8], piece: usize) -> Result<StateMachine, SnapshotDecodeError> {
    let mut restore = SnapshotDecoder::new();
    for bytes in content.chunks(piece) {
        restore.feed(bytes)?;
    }
    restore.finish()
}
