//! The golden bytes of messages and log entries. They change only with a new format, and later versions must still read these.

use serde::{Deserialize, Serialize};

use super::*;
use crate::codec;

fn assert_golden_bytes<T>(value: T, expected: &str)
where
    T: Serialize + for<'de> Deserialize<'de> + PartialEq + std::fmt::Debug,
{
    let bytes = codec::encode(&value, 1_000).unwrap();
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, expected.replace([' ', '\n'], ""), "{value:?}");
    assert_eq!(codec::decode::<T>(&bytes, 1_000).unwrap(), value);
}

fn proposal(request: Request) -> Proposal {
    Proposal { at: LogTime(1_000), request }
}

fn write_proposal(command: Command) -> Proposal {
    let (owner, session) = (SessionOwner([0xA1; 16]), SessionId(300));
    proposal(Request::Write {
        owner,
        write: Write { id: RequestId { session, sequence: 7, acked_below: 5 }, command },
    })
}

const OWNER: &str = "a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1";

#[test]
fn proposals_match_their_golden_bytes() {
    let (owner, session) = (SessionOwner([0xA1; 16]), SessionId(300));
    // Log time 1000, the request's number, its fields.
    assert_golden_bytes(proposal(Request::Open { owner }), &format!("fbe803 00 {OWNER}"));
    assert_golden_bytes(proposal(Request::Close { owner, session }), &format!("fbe803 01 {OWNER} fb2c01"));
    assert_golden_bytes(proposal(Request::Tick), "fbe803 03");
    let leased = vec![crate::kv::SelectedKey("lock".into())];
    assert_golden_bytes(proposal(Request::Resume { leased }), "fbe803 05 01 04 6c6f636b");
    assert_golden_bytes(proposal(Request::ShortTick { keys_max: 256 }), "fbe803 06 fb0001");
    let id = RequestId { session, sequence: 7, acked_below: 5 };
    assert_golden_bytes(proposal(Request::Cancel { owner, id }), &format!("fbe803 07 {OWNER} fb2c01 07 05"));
    // Owner, session 300, sequence 7, acknowledged below 5, the command's number, its fields.
    let execute = format!("fbe803 02 {OWNER} fb2c01 07 05");
    assert_golden_bytes(write_proposal(put("key", "v1")), &format!("{execute} 00 03 6b6579 02 7631"));
    assert_golden_bytes(write_proposal(append("key", "")), &format!("{execute} 01 03 6b6579 00"));
    assert_golden_bytes(write_proposal(delete("key")), &format!("{execute} 02 03 6b6579"));
    assert_golden_bytes(
        write_proposal(compare_and_put("key", 65_536, "v")),
        &format!("{execute} 03 03 6b6579 fc00000100 01 76"),
    );
}

#[test]
fn transaction_proposals_match_their_golden_bytes() {
    let check = |transaction: Transaction, expected: &str| {
        let begin = format!("fbe803 04 {OWNER} fb2c01 07 05");
        assert_golden_bytes(
            proposal(transact(SessionId(300), (7, 5), transaction)),
            &format!("{begin} {expected}"),
        );
    };
    check(Transaction::new(), "00 00");
    let asked = Transaction::new().when(Condition::at("a", 300)).when(Condition::present("a"));
    check(asked, "02 00 01 61 fb2c01 01 01 61 00");
    let count = Condition::Count { keys: Keys::prefix("a"), pairs: 1..=2, since: 9 };
    check(
        Transaction::new().when(Condition::holds("a", "x")).when(count),
        "02 02 01 61 01 78 03 00 01 61 01 02 09 00",
    );
    check(
        Transaction::new().put("a", "x").append("a", "y").delete("a"),
        "00 03 00 01 61 01 78 00 01 01 61 01 79 02 01 61",
    );
    check(
        Transaction::new().add("a", -2).push("a", "x").clear(Keys::prefix("a")),
        "00 03 03 01 61 03 00 04 01 61 01 78 00 05 00 01 61",
    );
}

#[test]
fn encoded_limits_match_their_golden_bytes() {
    let bytes = Limits::default().encode().unwrap();
    let expected = [251, 0, 16, 252, 0, 0, 16, 0, 252, 0, 0, 2, 0, 252, 0x80, 0xEE, 0x36, 0, 251, 0, 4];
    assert_eq!(bytes, expected);
    assert_eq!(Limits::decode(&bytes), Ok(Limits::default()));
    assert!(matches!(Limits::decode(&bytes[..20]), Err(CodecError::Malformed { .. })));
    let longest = Limits {
        key_bytes: u32::MAX,
        value_bytes: u32::MAX,
        sessions: u32::MAX,
        session_ttl_ms: u64::MAX,
        window: u32::MAX,
    };
    assert_eq!(Limits::decode(&longest.encode().unwrap()), Ok(longest));
}

#[test]
fn request_outcomes_match_their_golden_bytes() {
    assert_golden_bytes(ApplyOutcome::Opened { session: SessionId(9) }, "00 09");
    assert_golden_bytes(ApplyOutcome::TableFull, "01");
    assert_golden_bytes(ApplyOutcome::Closed, "02");
    assert_golden_bytes(executed(9, Reply::Put { version: 9 }), "03 09 00 09");
    assert_golden_bytes(duplicate(9, Reply::Append { version: 9, length: 4 }), "04 09 01 09 04");
    assert_golden_bytes(ApplyOutcome::Ticked, "05");
    assert_golden_bytes(executed(9, Reply::Delete { existed: true }), "03 09 02 01");
    assert_golden_bytes(executed(9, Reply::Swapped { version: 9 }), "03 09 03 09");
    assert_golden_bytes(executed(9, Reply::Mismatch { current: 0 }), "03 09 04 00");
    assert_golden_bytes(executed(9, Reply::OutsideLimits(LimitError::KeyEmpty)), "03 09 05 00");
    let long = LimitError::KeyTooLong { length: 9, limit: 8 };
    assert_golden_bytes(executed(9, Reply::OutsideLimits(long)), "03 09 05 01 09 08");
    let long = LimitError::ValueTooLong { length: 9, limit: 8 };
    assert_golden_bytes(executed(9, Reply::OutsideLimits(long)), "03 09 05 02 09 08");
    assert_golden_bytes(refused(SessionError::BelowAcknowledged { acked_below: 3 }), "06 00 03");
    assert_golden_bytes(refused(SessionError::SessionExpired), "06 01");
    assert_golden_bytes(refused(SessionError::NotOwner), "06 02");
    assert_golden_bytes(refused(SessionError::WindowExceeded { below: 5 }), "06 03 05");
    let transacted = |result| ApplyOutcome::Transacted { at: Index(9), result };
    assert_golden_bytes(transacted(Ok(Transacted::Done { version: 9, number: -1 })), "07 09 00 00 09 01");
    assert_golden_bytes(transacted(Ok(Transacted::Unmet { condition: 1, current: 7 })), "07 09 00 01 01 07");
    assert_golden_bytes(transacted(Err(Aborted { step: 1, why: AbortReason::Overflow })), "07 09 01 01 01");
}

#[test]
fn scans_and_pages_match_their_golden_bytes() {
    assert_golden_bytes(Scan { keys: Keys::Prefix(bytes("a")), after: None, limit: 9 }, "00 01 61 00 09");
    let keys = Keys::Range { start: bytes("a"), end: Some(bytes("b")) };
    assert_golden_bytes(Scan { keys, after: Some(bytes("aa")), limit: 9 }, "01 01 61 01 01 62 01 02 6161 09");
    let keys = Keys::Range { start: Bytes::new(), end: None };
    assert_golden_bytes(Scan { keys, after: None, limit: 9 }, "01 00 00 00 09");
    let pair = Pair { key: bytes("a"), value: bytes("xy"), version: 3 };
    assert_golden_bytes(Page { pairs: vec![pair], more: true }, "01 01 61 02 7879 03 01");
    assert_golden_bytes(Versioned { value: bytes("xy"), version: 3 }, "02 7879 03");
}

#[test]
fn the_longest_proposal_fits_its_limit_and_one_byte_more_does_not() {
    let encode = |value: usize| {
        let proposal = Proposal {
            at: LogTime(u64::MAX),
            request: Request::Write {
                owner: ALICE,
                write: Write {
                    id: RequestId { session: SessionId(u64::MAX), sequence: u64::MAX, acked_below: u64::MAX },
                    command: Command::CompareAndPut {
                        key: Bytes::from(vec![1; SMALL_LIMITS.key_bytes as usize]),
                        version: u64::MAX,
                        value: Bytes::from(vec![2; value]),
                    },
                },
            },
        };
        let mut out = vec![0xEE];
        proposal.encode_into(&mut out, &SMALL_LIMITS).map(|()| (proposal, out))
    };
    let (proposal, out) = encode(SMALL_LIMITS.value_bytes as usize).unwrap();
    assert_eq!((out[0], Proposal::decode(&out[1..], &SMALL_LIMITS)), (0xEE, Ok(proposal)));
    let spare = SMALL_LIMITS.proposal_bytes() + 1 - out.len();
    let (_, out) = encode(SMALL_LIMITS.value_bytes as usize + spare).unwrap();
    assert_eq!(out.len(), SMALL_LIMITS.proposal_bytes() + 1);
    assert!(matches!(encode(SMALL_LIMITS.value_bytes as usize + spare + 1), Err(CodecError::TooLong { .. })));
    let longer = [&out[1..], &[0]].concat();
    assert!(matches!(Proposal::decode(&longer, &SMALL_LIMITS), Err(CodecError::TooLong { .. })));
}

#[test]
fn the_largest_scan_pages_fit_their_encoded_size_limit() {
    let check = |limits: Limits, pairs: usize, key: usize, value: usize| {
        let pair =
            Pair { key: Bytes::from(vec![1; key]), value: Bytes::from(vec![2; value]), version: u64::MAX };
        let page = Page { pairs: vec![pair; pairs], more: true };
        let bytes = codec::encode(&page, limits.page_bytes()).unwrap();
        assert!(codec::decode::<Page>(&bytes, limits.page_bytes()).unwrap() == page);
    };
    let largest = Limits { key_bytes: 64 * 1024, value_bytes: 1024 * 1024, ..SMALL_LIMITS };
    check(largest, 1, 64 * 1024, 1024 * 1024);
    check(Limits::default(), 1, 4 * 1024, 1024 * 1024);
    check(SMALL_LIMITS, SCAN_PAGE_PAIRS_MAX as usize, 52, 52);
    check(SMALL_LIMITS, 4, 0, 256 * 1024);
}

#[test]
fn damaged_proposals_are_refused_or_harmless() {
    let mut out = Vec::new();
    write_proposal(compare_and_put("key", 3, "value")).encode_into(&mut out, &SMALL_LIMITS).unwrap();
    for cut in 0..out.len() {
        assert!(Proposal::decode(&out[..cut], &SMALL_LIMITS).is_err(), "{cut}");
    }
    assert_eq!(
        Proposal::decode(&[&out[..], &[0]].concat(), &SMALL_LIMITS),
        Err(CodecError::Trailing { extra: 1 })
    );
    for bit in 0..out.len() * 8 {
        let mut flipped = out.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        if let Ok(proposal) = Proposal::decode(&flipped, &SMALL_LIMITS) {
            let mut log = Log::new(SMALL_LIMITS);
            log.open_session(0, ALICE);
            log.map.apply(log.next_position(), proposal).unwrap();
        }
    }
}

#[test]
fn actions_match_their_golden_bytes() {
    assert_golden_bytes(proposal(Request::EndPrivateLeases { spares: true }), "fbe803 08 01");
    assert_golden_bytes(proposal(Request::ConvertJobs), "fbe803 09");
    let victims = vec![Victim { key: bytes("k"), version: 7 }];
    assert_golden_bytes(proposal(Request::Evict { victims }), "fbe803 0a 01 016b 07");
    assert_golden_bytes(proposal(Request::Anchor { anchors: "ab".into() }), "fbe803 0b 026162");

    // Anchors fit a map with any limits.
    let (longest, mut out) =
        (proposal(Request::Anchor { anchors: vec![1; crate::kv::ANCHORS_BYTES_MAX].into() }), Vec::new());
    longest.encode_into(&mut out, &SMALL_LIMITS).unwrap();
    assert_eq!(Proposal::decode(&out, &SMALL_LIMITS), Ok(longest));

    let check = |action, expected: &str| {
        let step = Transaction::new().perform(action, bytes("k"), bytes("v"));
        let expected = format!("fbe803 04 {OWNER} fb2c01 07 05 00 01 08 01 6b 01 76 {expected}");
        assert_golden_bytes(proposal(transact(SessionId(300), (7, 5), step)), &expected);
    };
    let lease = LeaseTerms { id: 9, ttl_ms: 1_000, is_private: true };
    check(Action::Renew(lease), "00 09 fbe803 01");
    check(Action::Claim(lease), "01 09 fbe803 01");
    for (number, if_taken) in
        [IfTaken::Leave, IfTaken::Wait, IfTaken::WaitForSamePermits].into_iter().enumerate()
    {
        check(Action::Acquire { lease, permits: 3, if_taken }, &format!("02 09 fbe803 01 03 0{number}"));
    }
    check(Action::Release { lease: 9, token: 4 }, "03 09 04");
    check(Action::Resign { lease: 9, begun_through: 4 }, "08 09 04");
    check(Action::Push { delay_ms: 1, priority: 128, unix_ms: 2 }, "04 01 80 02");
    check(Action::Take { lease, attempts_max: 20, unix_ms: 2 }, "05 09 fbe803 01 14 02");

    use Ending::*;
    let endings = [Done, Retry(None), Retry(Some(8)), Fail, Release, Pass, Undo, Revive];
    for (ending, hex) in endings.into_iter().zip(["00", "0100", "010108", "02", "03", "04", "05", "06"]) {
        check(Action::End { job: 7, ending, unix_ms: 2 }, &format!("06 07 {hex} 02"));
    }
    let (is_forced, delay_ms) = (true, Some(3));
    let import = JobImport { is_forced, delay_ms, priority: 4, attempts: 5, unix_ms: 6, reason_bytes: 1 };
    check(Action::Import(import), "07 01 0103 04 05 06 01");
}
