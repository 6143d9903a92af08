//! Writes read from their entries: what [`Proposal::decode`] reads and refuses, byte for byte.

use super::*;
use crate::kv::write::{self, Change};

/// Around every length that a number may have.
const NUMBERS: [u64; 8] = [0, 250, 251, 0xFFFF, 0x1_0000, 0xFFFF_FFFF, 0x1_0000_0000, u64::MAX];

/// Both readers say the same of these bytes.
fn check(bytes: &[u8]) {
    let decoded = Proposal::decode(bytes, &SMALL);
    let expected = match &decoded {
        Ok(Proposal { at, request: Request::Write { owner, write } }) => {
            Some((*at, *owner, write.id, Change::from(&write.command)))
        }
        Ok(_) | Err(_) => None,
    };
    assert_eq!(write::read(bytes, &SMALL), expected, "{bytes:?}");
    if let Some((at, owner, id, change)) = expected {
        let mut encoded = Vec::new();
        change.encode_proposal(at, owner, id, &mut encoded);
        assert_eq!(encoded, bytes);
        assert_eq!(Change::from(&Command::from(change)), change);
    }
}

fn encoded(at: u64, request: Request) -> Vec<u8> {
    let mut out = Vec::new();
    Proposal { at: LogTime(at), request }.encode_into(&mut out, &SMALL).unwrap();
    out
}

fn writes() -> Vec<Vec<u8>> {
    let commands = [put("key", "value"), append("k", ""), delete("key"), put("", "")];
    let swaps = NUMBERS.map(|version| compare_and_put("key", version, "v"));
    let commands = commands.into_iter().chain(swaps).zip(NUMBERS.into_iter().cycle());
    let write = |(command, number): (Command, u64)| {
        let (session, acked_below) = (SessionId(number), number / 2);
        let write =
            Write { id: RequestId { session, sequence: number.rotate_left(8), acked_below }, command };
        encoded(number, Request::Write { owner: ALICE, write })
    };
    commands.map(write).collect()
}

#[test]
fn every_write_is_read_and_nothing_else() {
    for bytes in writes() {
        assert!(write::read(&bytes, &SMALL).is_some(), "{bytes:?}");
        check(&bytes);
    }
    let (owner, session) = (ALICE, SessionId(7));
    for other in [Request::Open { owner }, Request::Close { owner, session }, Request::Tick] {
        check(&encoded(1, other));
    }
}

#[test]
fn both_readers_refuse_the_same_bytes() {
    for bytes in writes() {
        (0..bytes.len()).for_each(|cut| check(&bytes[..cut]));
        check(&[&bytes[..], &[0]].concat());
        for at in 0..bytes.len() {
            let (before, after) = (&bytes[..at], &bytes[at + 1..]);
            (0..=255).for_each(|byte| check(&[before, &[byte], after].concat()));
            // The same number in more bytes than it needs.
            for (mark, length) in [(251, 2), (252, 4), (253, 8), (254, 16)] {
                let mut long = vec![0; length];
                long[0] = bytes[at];
                check(&[before, &[mark], &long, after].concat());
            }
        }
    }
}

#[test]
fn a_write_over_the_limit_is_refused_by_both() {
    let value = Bytes::from(vec![1; SMALL.proposal_bytes()]);
    let write = Write {
        id: RequestId { session: SessionId(1), sequence: 1, acked_below: 1 },
        command: Command::Put { key: bytes("k"), value },
    };
    let mut out = Vec::new();
    let proposal = Proposal { at: LogTime(1), request: Request::Write { owner: ALICE, write } };
    proposal.encode_into(&mut out, &Limits::default()).unwrap();
    check(&out);
    assert!(write::read(&out, &Limits::default()).is_some());
}

#[test]
fn an_entry_does_what_its_proposal_does() {
    let (mut one, mut other) = (Log::new(SMALL), Log::new(SMALL));
    let session = one.open(0, ALICE);
    assert_eq!(other.open(0, ALICE), session);
    let commands = [put("a", "x"), append("a", "yz"), compare_and_put("a", 3, "w"), delete("a"), delete("a")];
    for (sequence, command) in (1..).zip(commands) {
        let request = Request::Write {
            owner: ALICE,
            write: Write { id: RequestId { session, sequence, acked_below: 1 }, command },
        };
        let expected = one.apply(sequence, request.clone());
        let next = other.next();
        assert_eq!(other.map.apply_bytes(next, &encoded(sequence, request), |_, _| {}), Ok(expected));
    }
    assert_eq!(one.map.digest(), other.map.digest());
    let next = other.next();
    assert!(other.map.apply_bytes(next, &[1, 9], |_, _| {}).is_err());
    assert_eq!(one.map.digest(), other.map.digest(), "a refused entry has changed something");
}
