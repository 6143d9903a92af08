//! The zero-copy decoder of writes accepts and rejects exactly the bytes that [`Proposal::decode`] does.

use super::*;
use crate::kv::operation::WriteRef;

/// The numbers at each boundary of the variable-length encoding.
const NUMBERS: [u64; 8] = [0, 250, 251, 0xFFFF, 0x1_0000, 0xFFFF_FFFF, 0x1_0000_0000, u64::MAX];

const ROOMY_LIMITS: Limits = Limits { key_bytes: 64, value_bytes: 64, ..SMALL_LIMITS };

/// Asserts that the zero-copy decoder and serde agree on these bytes.
fn assert_decoders_agree(bytes: &[u8]) {
    let expected =
        Proposal::decode(bytes, &ROOMY_LIMITS).ok().filter(|it| it.request.owner_and_request_id().is_some());
    let read = WriteRef::read_proposal(bytes, &ROOMY_LIMITS);
    assert_eq!(read.map(|(at, write)| Proposal { at, request: write.into() }), expected, "{bytes:?}");
    let Some(((at, write), Proposal { request, .. })) = read.zip(expected) else { return };
    assert_eq!(write.encode_entry_payload(1, at), [&[1], bytes].concat());
    assert_eq!(Some(write.operation.fingerprint()), request.fingerprint());
    if let Request::Transact { transact: Transact { transaction, .. }, .. } = request {
        assert!(write.operation.payload_bytes() <= transaction.encoded_length_bound());
        for limits in [SMALL_LIMITS, ROOMY_LIMITS, Limits { key_bytes: 20, value_bytes: 1, ..SMALL_LIMITS }] {
            assert_eq!(write.operation.check(&limits), transaction.check(&limits), "{transaction:?}");
        }
    }
}

fn encoded(at: u64, request: Request) -> Vec<u8> {
    let mut out = Vec::new();
    Proposal { at: LogTime(at), request }.encode_into(&mut out, &ROOMY_LIMITS).unwrap();
    out
}

fn encoded_sample_writes() -> Vec<Vec<u8>> {
    let commands = [put("key", "value"), append("k", ""), delete("key"), put("", "")];
    let swaps = NUMBERS.map(|version| compare_and_put("key", version, "v"));
    let commands = commands.into_iter().chain(swaps).zip(NUMBERS.into_iter().cycle());
    let write = |(command, number): (Command, u64)| {
        let (session, acked_below) = (SessionId(number), number / 2);
        let write =
            Write { id: RequestId { session, sequence: number.rotate_left(8), acked_below }, command };
        encoded(number, Request::Write { owner: ALICE, write })
    };
    let transact = |transaction| encoded(300, transact(SessionId(1), (2, 1), transaction));
    commands.map(write).chain(sample_transactions().map(transact)).collect()
}

/// Every kind of condition and step.
fn sample_transactions() -> [Transaction; 6] {
    let (new, ttl) = (Transaction::new, std::time::Duration::from_millis(300));
    let range = |end: Option<&str>| Keys::Range { start: bytes("a"), end: end.map(bytes) };
    let count = |keys, most| Condition::Count { keys, pairs: 1..=most, since: 300 };
    [
        new().when(Condition::at("a", 300)).when(Condition::present("b")).when(Condition::holds("c", "d")),
        new().when(count(Keys::prefix("p"), 1_024)).when(count(range(Some("z")), 70_000)),
        new().put("a", "b").put_for("c", "de", ttl).append("f", "g").replace("h", "i").delete("j"),
        new().add("a", i64::MIN).add_for("b", 200, ttl).add("c", i64::MAX),
        new().push("", "a").push_for("b/", "", ttl).touch("c", ttl).keep("d"),
        new().clear(Keys::prefix("")).clear(range(None)).clear(range(Some("z"))),
    ]
}

#[test]
fn the_zero_copy_decoder_accepts_every_write_and_no_other_request() {
    for bytes in encoded_sample_writes() {
        assert!(WriteRef::read_proposal(&bytes, &ROOMY_LIMITS).is_some(), "{bytes:?}");
        assert_decoders_agree(&bytes);
    }
    let (owner, session) = (ALICE, SessionId(7));
    for other in [Request::Open { owner }, Request::Close { owner, session }, Request::Tick] {
        assert_decoders_agree(&encoded(1, other));
    }
}

#[test]
fn the_zero_copy_and_serde_decoders_reject_the_same_bytes() {
    for bytes in encoded_sample_writes() {
        (0..bytes.len()).for_each(|cut| assert_decoders_agree(&bytes[..cut]));
        assert_decoders_agree(&[&bytes[..], &[0]].concat());
        for at in 0..bytes.len() {
            let (before, after) = (&bytes[..at], &bytes[at + 1..]);
            // Tags, short lengths and the marks of long numbers are at the two ends.
            for byte in (0..sample!(16, 248)).chain(248..=255) {
                assert_decoders_agree(&[before, &[byte], after].concat());
            }
            // The same number in more bytes than it needs.
            for (mark, length) in [(251, 2), (252, 4), (253, 8), (254, 16)] {
                let mut long = vec![0; length];
                long[0] = bytes[at];
                assert_decoders_agree(&[before, &[mark], &long, after].concat());
            }
        }
    }
}

#[test]
fn an_oversized_write_is_rejected_by_the_zero_copy_and_serde_decoders() {
    let value = Bytes::from(vec![1; ROOMY_LIMITS.proposal_bytes()]);
    let write = Write {
        id: RequestId { session: SessionId(1), sequence: 1, acked_below: 1 },
        command: Command::Put { key: bytes("k"), value },
    };
    let mut out = Vec::new();
    let proposal = Proposal { at: LogTime(1), request: Request::Write { owner: ALICE, write } };
    proposal.encode_into(&mut out, &Limits::default()).unwrap();
    assert_decoders_agree(&out);
    assert!(WriteRef::read_proposal(&out, &Limits::default()).is_some());
}

#[test]
fn a_transaction_with_too_many_steps_is_rejected_by_the_zero_copy_and_serde_decoders() {
    for steps in [STEPS_MAX, STEPS_MAX + 1] {
        let transaction = (0..steps).fold(Transaction::new(), |all, _| all.delete("k"));
        let (mut out, limits) = (Vec::new(), Limits::default());
        Proposal { at: LogTime(1), request: transact(SessionId(1), (1, 1), transaction) }
            .encode_into(&mut out, &limits)
            .unwrap();
        let are_read =
            [WriteRef::read_proposal(&out, &limits).is_some(), Proposal::decode(&out, &limits).is_ok()];
        assert_eq!(are_read, [steps == STEPS_MAX; 2]);
    }
}

#[test]
fn applying_an_encoded_entry_equals_applying_its_decoded_proposal() {
    let (mut one, mut other) = (Log::new(SMALL_LIMITS), Log::new(SMALL_LIMITS));
    let session = one.open_session(0, ALICE);
    assert_eq!(other.open_session(0, ALICE), session);
    let commands = [put("a", "x"), append("a", "yz"), compare_and_put("a", 3, "w"), delete("a"), delete("a")];
    for (sequence, command) in (1..).zip(commands) {
        let request = Request::Write {
            owner: ALICE,
            write: Write { id: RequestId { session, sequence, acked_below: 1 }, command },
        };
        let expected = one.apply(sequence, request.clone());
        let next = other.next_position();
        assert_eq!(other.map.apply_bytes(next, &encoded(sequence, request), |_, _| {}).unwrap(), expected);
    }
    assert_eq!(one.map.digest().unwrap(), other.map.digest().unwrap());
    let next = other.next_position();
    assert!(other.map.apply_bytes(next, &[1, 99], |_, _| {}).is_err());
    assert_eq!(
        one.map.digest().unwrap(),
        other.map.digest().unwrap(),
        "a refused entry has changed something"
    );
}
