//! A snapshot's content: its golden bytes, round trips, and the validation of damaged input.

use super::*;
use crate::kv::cached_reply::CachedReply;

/// An example of each kind. It does not compile as long as one is missing.
macro_rules! one_of_each {
    ($($kind:pat => $example:expr,)*) => {{
        let _complete = |reply: Reply| match reply { $($kind => (),)* };
        [$($example),*]
    }};
}

/// Alice's commands in [`log_with_every_record_kind`], from sequence number 2 on.
fn commands_with_every_reply() -> Vec<Command> {
    let (long, longer) = ("v".repeat(33), "k".repeat(9));
    vec![
        put("a", "x"),
        append("a", "yz"),
        delete("b"),
        delete("a"),
        compare_and_put("c", 0, "swapped"),
        compare_and_put("c", 1, "never"),
        put("", ""),
        put(&longer, ""),
        put("d", &long),
        put("empty", ""),
    ]
}

/// A state with pairs, an idle session, a session with a gap in its replies, and every kind of reply.
fn log_with_every_record_kind() -> Log {
    let mut log = Log::new(Limits { window: 16, ..SMALL_LIMITS });
    log.open_session(10, BOB);
    let session = log.open_session(20, ALICE);
    for (sequence, command) in (2..).zip(commands_with_every_reply()) {
        log.write(500, session, (sequence, 1), command);
    }
    log.write(600, session, (14, 3), put("d", "late"));
    // The first pass over the expiry queue requeues Alice's session under its last use.
    log.apply(1_009, Request::Tick);
    log
}

fn damage_reason(result: Result<StateMachine, SnapshotDecodeError>) -> &'static str {
    match result {
        Err(SnapshotDecodeError::Damaged { what, .. }) => what,
        other => panic!("not found damaged: {other:?}"),
    }
}

/// A cached reply that cannot be decoded would make a snapshot from which no member can start.
#[test]
fn every_command_reply_round_trips_through_the_session_cache() {
    let replies = one_of_each! {
        Reply::Put { .. } => Reply::Put { version: 3 },
        Reply::Append { .. } => Reply::Append { version: 3, length: 4 },
        Reply::Delete { .. } => Reply::Delete { existed: true },
        Reply::Swapped { .. } => Reply::Swapped { version: 3 },
        Reply::Mismatch { .. } => Reply::Mismatch { current: 3 },
        Reply::OutsideLimits(LimitError::KeyEmpty) => Reply::OutsideLimits(LimitError::KeyEmpty),
        Reply::OutsideLimits(LimitError::KeyTooLong { .. }) =>
            Reply::OutsideLimits(LimitError::KeyTooLong { length: 9, limit: 8 }),
        Reply::OutsideLimits(LimitError::ValueTooLong { .. }) =>
            Reply::OutsideLimits(LimitError::ValueTooLong { length: 33, limit: 32 }),
    };
    for reply in replies {
        let kept = CachedReply::from(reply);
        assert!(kept.is_valid_in_format(1));
        assert_eq!((kept.to_reply(), kept.to_transaction_result()), (Some(reply), None));
    }
}

#[test]
fn snapshot_content_matches_its_golden_bytes() {
    let mut log = Log::new(SMALL_LIMITS);
    let session = log.open_session(256, ALICE);
    log.write(513, session, (2, 1), append("key", "v1"));
    #[rustfmt::skip]
    let expected: &[&[u8]] = &[
        &[1],                               // version
        &[1, 64, 0, 0, 0],                  // head of 64 bytes
        &[8, 0, 0, 0, 32, 0, 0, 0],         // key, value
        &[4, 0, 0, 0, 4, 0, 0, 0],          // sessions, window
        &[0xE8, 3, 0, 0, 0, 0, 0, 0],       // time to live
        &[1, 2, 0, 0, 0, 0, 0, 0],          // log time
        &[2, 0, 0, 0, 0, 0, 0, 0],          // applied index
        &[1, 0, 0, 0, 0, 0, 0, 0],          // and term
        &[1, 0, 0, 0, 0, 0, 0, 0],          // pairs
        &[1, 0, 0, 0, 0, 0, 0, 0],          // sessions
        &[2, 17, 0, 0, 0],                  // pair of 17 bytes
        &[2, 0, 0, 0, 0, 0, 0, 0],          // version
        &[3, 0, 0, 0], b"key", b"v1",
        &[3, 81, 0, 0, 0],                  // session of 81 bytes
        &[1, 0, 0, 0, 0, 0, 0, 0],          // id
        &[0xA1; 16],                        // owner
        &[1, 2, 0, 0, 0, 0, 0, 0],          // last used
        &[0, 1, 0, 0, 0, 0, 0, 0],          // queued
        &[1, 0, 0, 0, 0, 0, 0, 0],          // acknowledged below
        &[2, 0, 0, 0, 0, 0, 0, 0],          // sequence
        &[2, 0, 0, 0, 0, 0, 0, 0],          // executed by
        &[2],                               // an append
        &[2, 0, 0, 0, 0, 0, 0, 0],          // version
        &[2, 0, 0, 0, 0, 0, 0, 0],          // length
    ];
    assert_eq!(snapshot_bytes(&log.map.snapshot_image()), expected.concat());
    let digest: String = log.map.digest().unwrap().iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(digest, blake3::hash(&expected.concat()).to_hex().as_str());
}

#[test]
fn a_snapshot_restores_the_same_state_for_any_chunk_size() {
    let log = log_with_every_record_kind();
    let content = snapshot_bytes(&log.map.snapshot_image());
    for piece in [1, 2, 3, 7, 64, content.len()] {
        let restored = restore_in_chunks(&content, piece).unwrap();
        assert_eq!(snapshot_bytes(&restored.snapshot_image()), content, "{piece}");
        assert_eq!(restored.applied(), log.map.applied());
        assert_eq!(restored.log_time(), log.map.log_time());
        assert_eq!(restored.limits(), log.map.limits());
        assert_eq!(restored.data_bytes(), log.map.data_bytes());
        assert_eq!(restored.cached_reply_count(), log.map.cached_reply_count());
        assert_eq!(restored.next_session_expiry(), log.map.next_session_expiry());
    }
}

#[test]
fn an_empty_map_round_trips_through_a_snapshot() {
    let map = StateMachine::new(Limits::default());
    let restored = restore_in_chunks(&snapshot_bytes(&map.snapshot_image()), 9).unwrap();
    assert_eq!((restored.applied(), restored.digest().unwrap()), (Position::ZERO, map.digest().unwrap()));
}

#[test]
fn retried_writes_get_the_same_outcomes_after_a_snapshot_restore() {
    let mut log = log_with_every_record_kind();
    let mut restored =
        Log { map: restore_in_chunks(&snapshot_bytes(&log.map.snapshot_image()), 50).unwrap() };
    let session = SessionId(2);
    let asked = [vec![append("c", "!")], commands_with_every_reply()].concat();
    for sequence in 1..=20 {
        let command = match sequence {
            14 => put("d", "late"),
            _ => asked.get(sequence - 1).cloned().unwrap_or_else(|| append("c", "!")),
        };
        let numbers = (sequence as u64, 3);
        let expected = log.write(1_100, session, numbers, command.clone());
        assert_eq!(restored.write(1_100, session, numbers, command), expected, "{sequence}");
    }
    assert_eq!(restored.map.digest().unwrap(), log.map.digest().unwrap());
}

/// The expiry queue is processed lazily, so a snapshot must keep its progress. Otherwise the copy would expire other sessions
/// than the original in the same entry, and diverge.
#[test]
fn the_session_expiry_queue_round_trips_through_a_snapshot() {
    let mut log = Log::new(Limits { sessions: 200, ..SMALL_LIMITS });
    let sessions: Vec<_> = (0..150).map(|_| log.open_session(0, ALICE)).collect();
    for session in &sessions[..100] {
        log.write(600, *session, (1, 1), put("a", "x"));
    }
    log.apply(1_000, Request::Tick);
    let mut restored =
        Log { map: restore_in_chunks(&snapshot_bytes(&log.map.snapshot_image()), 1_000).unwrap() };
    for at in [1_000, 1_000, 1_000, 1_600, 1_600] {
        log.apply(at, Request::Tick);
        restored.apply(at, Request::Tick);
        assert_eq!(restored.map.sessions_len(), log.map.sessions_len());
        assert_eq!(restored.map.digest().unwrap(), log.map.digest().unwrap());
    }
    assert_eq!(log.map.sessions_len(), 0);
}

#[test]
fn the_digest_depends_on_the_state_and_not_on_the_order_of_writes() {
    let mut one = Log::new(SMALL_LIMITS);
    let mut other = Log::new(SMALL_LIMITS);
    let (first, second) = (one.open_session(0, ALICE), other.open_session(0, ALICE));
    assert_eq!(one.map.digest().unwrap(), other.map.digest().unwrap());
    let keys: Vec<String> = (0..500).map(|number| format!("k{number}")).collect();
    for key in &keys {
        one.map.pairs.put(key.as_bytes(), b"v", 1).unwrap();
    }
    for key in keys.iter().rev() {
        other.map.pairs.put(key.as_bytes(), b"v", 1).unwrap();
        other.map.pairs.put(b"passing", b"v", 1).unwrap();
    }
    assert_ne!(one.map.digest().unwrap(), other.map.digest().unwrap());
    one.write(0, first, (1, 1), delete("passing"));
    other.write(0, second, (1, 1), delete("passing"));
    assert_ne!(one.map.digest().unwrap(), other.map.digest().unwrap()); // the replies differ: only one of them was there
    one.write(0, first, (2, 2), put("a", "x"));
    other.write(0, second, (2, 2), put("a", "x"));
    assert_eq!(one.map.digest().unwrap(), other.map.digest().unwrap());
}

#[test]
fn a_point_in_time_image_is_unchanged_by_later_writes_to_the_map() {
    let mut log = log_with_every_record_kind();
    let image = log.map.snapshot_image();
    let (content, digest) = (snapshot_bytes(&image), image.digest().unwrap());
    log.write(1_100, SessionId(2), (14, 14), delete("d"));
    log.write(1_100, SessionId(2), (15, 15), put("d", "newer"));
    log.close_session(1_100, ALICE, SessionId(2));
    assert_eq!((snapshot_bytes(&image), image.digest().unwrap()), (content, digest));
    assert_ne!(log.map.digest().unwrap(), digest);
    assert_eq!(image.applied().index.next().next().next(), log.map.applied().index);
}

#[test]
fn the_map_its_image_and_the_snapshot_decoder_are_send_and_sync() {
    fn sendable<T: Send + Sync + 'static>() {}
    sendable::<SnapshotImage>();
    sendable::<StateMachine>();
    sendable::<SnapshotDecoder>();
}

#[test]
fn snapshot_chunks_are_bounded_in_size() {
    let mut log = Log::new(Limits::default());
    for number in 0..40_u8 {
        log.write_in_new_session(Command::Put {
            key: Bytes::from(vec![number]),
            value: Bytes::from(vec![number; 10_000]),
        });
    }
    log.write_in_new_session(Command::Put { key: bytes("big"), value: Bytes::from(vec![7; 1024 * 1024]) });
    let image = log.map.snapshot_image();
    let lengths: Vec<usize> = image.chunks().map(Result::unwrap).map(|chunk| chunk.len()).collect();
    let (big, rest): (Vec<usize>, Vec<usize>) = lengths.iter().partition(|length| **length > 1024 * 1024);
    assert_eq!(big.len(), 1);
    assert!(big[0] < 64 * 1024 + 1024 * 1024 + 64);
    assert!(rest.iter().all(|length| *length < 64 * 1024 + 10_064), "{lengths:?}");
    assert!(lengths.len() >= 6, "{lengths:?}");
    assert_eq!(
        restore_in_chunks(&snapshot_bytes(&image), 4_096).unwrap().digest().unwrap(),
        log.map.digest().unwrap()
    );
}

#[test]
fn snapshot_content_truncated_at_any_byte_is_rejected_as_incomplete() {
    let content = snapshot_bytes(&log_with_every_record_kind().map.snapshot_image());
    for cut in 0..content.len() {
        let result = restore_in_chunks(&content[..cut], 64);
        assert_eq!(result.err(), Some(SnapshotDecodeError::Incomplete { at: cut as u64 }));
    }
}

#[test]
fn snapshot_content_with_trailing_bytes_is_rejected() {
    let mut content = snapshot_bytes(&log_with_every_record_kind().map.snapshot_image());
    content.push(0);
    for piece in [1, content.len()] {
        assert_eq!(damage_reason(restore_in_chunks(&content, piece)), "bytes after the last record");
    }
}

/// The file's checksum detects flipped bits. The decoder must only not panic, and not accept bytes that it would encode
/// differently.
#[test]
fn snapshot_content_with_a_flipped_bit_is_rejected_or_reencodes_to_the_same_bytes() {
    let content = snapshot_bytes(&log_with_every_record_kind().map.snapshot_image());
    let mut refused = 0;
    for bit in 0..content.len() * 8 {
        let mut flipped = content.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        match restore_in_chunks(&flipped, 100) {
            Ok(map) => assert!(snapshot_bytes(&map.snapshot_image()) == flipped, "bit {bit} was overlooked"),
            Err(_) => refused += 1,
        }
    }
    assert!(refused > content.len(), "{refused}");
}

#[test]
fn snapshot_content_of_a_newer_format_is_rejected_with_both_version_numbers() {
    let error = restore_in_chunks(&[3, 0, 0], 1).unwrap_err();
    assert_eq!(error, SnapshotDecodeError::Version { found: 3 });
    assert_eq!(
        error.to_string(),
        "snapshot content has version 3, this program reads up to 2: run the version that wrote it"
    );
}

#[test]
fn the_snapshot_decoder_repeats_its_first_error_on_every_later_call() {
    let content = snapshot_bytes(&log_with_every_record_kind().map.snapshot_image());
    let mut restore = SnapshotDecoder::new();
    assert_eq!(restore.feed(&[9]), Err(SnapshotDecodeError::Version { found: 9 }));
    assert_eq!(restore.feed(&content), Err(SnapshotDecodeError::Version { found: 9 }));
    assert_eq!(restore.finish().err(), Some(SnapshotDecodeError::Version { found: 9 }));
}

/// The offsets below are those of `snapshot_content_matches_its_golden_bytes`.
#[test]
fn invalid_snapshot_content_is_rejected_with_the_name_of_the_failed_check() {
    let mut log = Log::new(SMALL_LIMITS);
    let session = log.open_session(256, ALICE);
    log.write(513, session, (2, 1), append("key", "v1"));
    let content = snapshot_bytes(&log.map.snapshot_image());
    let check = |position: usize, byte: u8, expected: &str| {
        let mut broken = content.clone();
        broken[position] = byte;
        assert_eq!(damage_reason(restore_in_chunks(&broken, 1_000)), expected, "byte {position}");
    };
    check(1, 2, "unexpected record kind");
    check(1, 77, "unexpected record kind");
    check(2, 63, "wrong head length");
    check(2, 65, "length over the limits");
    check(6, 0, "limits out of range");
    check(14, 0, "limits out of range"); // no sessions at all
    check(38, 1, "more records than entries"); // applied index
    check(54, 2, "more records than entries"); // pairs
    check(62, 5, "more sessions than the limits allow");
    check(70, 3, "unexpected record kind");
    check(71, 255, "length over the limits");
    check(71, 0, "empty body");
    check(71, 11, "pair shorter than its key");
    check(75, 0, "version out of range");
    check(75, 3, "version out of range");
    check(83, 0, "key outside the limits");
    check(83, 6, "pair shorter than its key");
    check(93, 200, "length over the limits");
    check(93, 80, "malformed session");
    check(97, 0, "session id out of range");
    check(97, 3, "session id out of range");
    check(122, 3, "session used in the future"); // last used
    check(130, 3, "session queued after its last use");
    check(137, 0, "sequence numbers start at 1");
    check(137, 3, "reply outside the window");
    check(145, 5, "reply outside the window"); // sequence
    check(153, 1, "reply index out of range"); // the entry that opened the session
    check(153, 3, "reply index out of range");
    check(161, 9, "malformed session"); // kind of reply
    check(161, 3, "malformed session"); // a delete with two numbers
}

#[test]
fn snapshot_records_out_of_order_are_rejected() {
    let mut log = Log::new(SMALL_LIMITS);
    let (one, two) = (log.open_session(0, ALICE), log.open_session(0, ALICE));
    log.write(0, one, (1, 1), put("a", "x"));
    log.write(0, two, (1, 1), put("b", "x"));
    log.write(0, two, (2, 1), delete("c"));
    let content = snapshot_bytes(&log.map.snapshot_image());
    let (head, pair, session, reply) = (70, 5 + 12 + 2, 5 + 48 + 33, 33);
    let swapped = |at: usize, first: usize, second: usize| {
        let (before, rest) = content.split_at(at);
        let (one, rest) = rest.split_at(first);
        let (two, rest) = rest.split_at(second);
        restore_in_chunks(&[before, two, one, rest].concat(), 1_000)
    };
    assert_eq!(damage_reason(swapped(head, pair, pair)), "keys out of order");
    assert_eq!(damage_reason(swapped(head + 2 * pair, session, session + reply)), "sessions out of order");
    let replies = content.len() - 2 * reply;
    assert_eq!(damage_reason(swapped(replies, reply, reply)), "replies out of order");
    let twice = [&content[..head + pair], &content[head..head + pair], &content[head + 2 * pair..]].concat();
    assert_eq!(damage_reason(restore_in_chunks(&twice, 1_000)), "keys out of order");
}

#[test]
fn an_oversized_snapshot_record_is_rejected_before_its_body_arrives() {
    let mut log = Log::new(SMALL_LIMITS);
    log.write_in_new_session(put("a", "x"));
    let content = snapshot_bytes(&log.map.snapshot_image());
    let mut restore = SnapshotDecoder::new();
    restore.feed(&content[..71]).unwrap();
    let error = SnapshotDecodeError::Damaged { at: 70, what: "length over the limits" };
    assert_eq!(restore.feed(&u32::MAX.to_le_bytes()), Err(error));
}
