//! Exactly once: any log of requests, mostly with plausible numbers, gives the same outcomes as a naive model, entry for entry.
//! So does a map that is restored from its own snapshot in between.

use bytes::Bytes;
use raftmap::kv::*;
use raftmap_storage::types::{Index, Position};

use crate::input::Input;
use crate::memory;

#[path = "../../../src/kv/tests/naive/mod.rs"]
mod naive;
use naive::Model;

const ENTRIES_MAX: usize = 400;
/// The heap bound for the map, its restored copy and the model, under [`limits`].
const MEMORY: usize = 1024 * 1024;

/// Input: the limits, then some bytes for each entry.
pub(crate) fn session_table(data: &[u8]) {
    memory::within(MEMORY, "a map and its model", || run_entries(Input::new(data)));
}

/// Draws the map's limits. With at most 64 sessions, one entry removes all expired sessions, so the model needs no expiry queue.
fn limits(input: &mut Input<'_>) -> Limits {
    Limits {
        key_bytes: 8,
        value_bytes: 32,
        sessions: 1 + input.below(8) as u32,
        session_ttl_ms: [1, 100, 1_000, u64::MAX][input.below(4)],
        window: 1 + input.below(6) as u32,
    }
}

fn run_entries(mut input: Input<'_>) {
    let limits = limits(&mut input);
    let (mut model, mut map) = (Model::default(), StateMachine::new(limits));
    let mut clock = 0_u64;
    for entry in 0..ENTRIES_MAX {
        if input.is_empty() {
            break;
        }
        let (at, request) = (log_time(&mut input, &mut clock), request(&mut input, &model));
        let proposal = Proposal { at, request };
        let mut bytes = Vec::new();
        proposal.encode_into(&mut bytes, &limits).unwrap();
        assert_eq!(Proposal::decode(&bytes, &limits).as_ref(), Ok(&proposal));
        let expected = model.apply(&limits, &proposal);
        let position = Position::new(map.applied().index.0 + 1, 1);
        assert_eq!(map.apply(position, proposal.clone()).unwrap(), expected, "entry {entry}: {proposal:?}");
        if input.below(16) == 15 {
            model.assert_equals(&map);
            map = restored(&map, 1 + usize::from(input.byte()));
            model.forget_fingerprints();
        }
    }
    model.assert_equals(&map);
    restored(&map, 4096);
}

/// Draws an entry's log time. The time mostly advances, sometimes lags as under a leader with a slow clock, and rarely jumps to
/// an arbitrary value.
fn log_time(input: &mut Input<'_>, clock: &mut u64) -> LogTime {
    match input.byte() {
        255 => *clock = input.number(),
        step @ 224..255 => *clock = clock.saturating_add(u64::from(step - 223) * 50),
        step => *clock = clock.saturating_add(u64::from(step / 8)),
    }
    LogTime(clock.saturating_sub(input.below(4) as u64 * 20))
}

fn request(input: &mut Input<'_>, model: &Model) -> Request {
    let kind = input.byte();
    let owner = SessionOwner([kind & 1; 16]);
    let session = match input.byte() {
        any @ 240.. => SessionId(u64::from(any - 240)),
        nth => {
            let nth = usize::from(nth) % model.sessions.len().max(1);
            SessionId(model.sessions.keys().nth(nth).copied().unwrap_or(1))
        }
    };
    match kind {
        0..=24 => Request::Open { owner },
        25..=34 => Request::Close { owner, session },
        35..=38 => Request::Tick,
        39..=40 => Request::ShortTick { keys_max: input.byte().into() },
        _ => {
            let (acked, owner) =
                model.sessions.get(&session.0).map_or((1, owner), |found| (found.acked_below, found.owner));
            // Sometimes the request comes from another certificate.
            let owner = if kind >= 250 { SessionOwner([9; 16]) } else { owner };
            let sequence = match input.byte() {
                250.. => input.number(),
                near => acked.saturating_add(u64::from(near % 10)).saturating_sub(1),
            };
            let acked_below = match input.byte() {
                250.. => input.number(),
                near @ 200.. => acked.saturating_add(u64::from(near % 4)),
                _ => acked,
            };
            let id = RequestId { session, sequence, acked_below };
            if kind <= 55 {
                return Request::Cancel { owner, id };
            }
            Request::Write { owner, write: Write { id, command: command(input, model) } }
        }
    }
}

fn command(input: &mut Input<'_>, model: &Model) -> Command {
    let shape = input.byte();
    let key = match shape {
        0 => Bytes::new(),
        1 => Bytes::from_static(b"ninebytes"),
        _ => Bytes::copy_from_slice(&[b'a' + shape % 7]),
    };
    let size = input.byte();
    let value =
        Bytes::copy_from_slice(&[size; 40][..usize::from(size % 12) * if size > 250 { 3 } else { 1 }]);
    match shape / 64 {
        0 => Command::Put { key, value },
        1 => Command::Append { key, value },
        2 => Command::Delete { key },
        _ => {
            let current = model.pairs.get(&key[..]).map_or(0, |(_, version)| *version);
            let version = if size >= 192 { input.number() } else { current };
            Command::CompareAndPut { key, version, value }
        }
    }
}

fn restored(map: &StateMachine, piece: usize) -> StateMachine {
    let mut restore = SnapshotDecoder::new();
    let content: Vec<u8> =
        map.snapshot_image().chunks().map(Result::unwrap).flat_map(|chunk| chunk.to_vec()).collect();
    content.chunks(piece).for_each(|bytes| restore.feed(bytes).unwrap());
    let again = restore.finish().unwrap();
    assert_eq!(again.digest().unwrap(), map.digest().unwrap(), "the restored map differs");
    again
}

// Constructors of outcomes, under the names that the model uses.

fn refused(reason: SessionError) -> ApplyOutcome {
    ApplyOutcome::Refused { reason }
}

fn executed(at: u64, reply: Reply) -> ApplyOutcome {
    ApplyOutcome::Executed { at: Index(at), reply }
}

fn duplicate(at: u64, reply: Reply) -> ApplyOutcome {
    ApplyOutcome::Duplicate { at: Index(at), reply }
}
