//! Exactly-once execution: sequence numbers, acknowledgements, the window, and session ownership.

use super::*;

#[test]
fn a_session_id_is_the_log_index_of_the_entry_that_opened_the_session() {
    let mut log = Log::new(SMALL_LIMITS);
    log.map.skip_entry(Position::new(1, 1));
    assert_eq!(log.open_session(0, ALICE), SessionId(2));
    assert_eq!(log.open_session(0, ALICE), SessionId(3));
    assert_eq!(log.map.sessions_len(), 2);
}

#[test]
fn a_duplicate_write_is_executed_once_and_gets_the_cached_reply() {
    let mut log = Log::new(SMALL_LIMITS);
    let session = log.open_session(0, ALICE);
    let reply = Reply::Append { version: 2, length: 1 };
    assert_eq!(log.write(0, session, (1, 1), append("a", "x")), executed(2, reply));
    assert_eq!(log.write(0, session, (1, 1), append("a", "x")), duplicate(2, reply));
    assert_eq!(log.value("a"), Some(b"x".to_vec()));
}

/// Two clients share one session: a cloned process, or a client that outlived its cluster's log.
#[test]
fn a_different_command_with_an_executed_sequence_number_is_refused_and_changes_nothing() {
    let mut log = Log::new(SMALL_LIMITS);
    let session = log.open_session(0, ALICE);
    let others =
        [delete("a"), append("a", "y"), put("a", "x"), append("b", "x"), compare_and_put("a", 0, "x")];
    let reply = Reply::Append { version: 2, length: 1 };
    assert_eq!(log.write(0, session, (1, 1), append("a", "x")), executed(2, reply));
    for other in &others {
        assert_eq!(
            log.write(0, session, (1, 1), other.clone()),
            refused(SessionError::NumberTaken),
            "{other:?}"
        );
    }
    assert_eq!(log.write(0, session, (1, 1), append("a", "x")), duplicate(2, reply));
    // Snapshots keep replies without their fingerprints.
    let (digest, content) = (log.map.digest().unwrap(), snapshot_bytes(&log.map.snapshot_image()));
    log.map = restore_in_chunks(&content, 100).unwrap();
    assert_eq!(log.map.digest().unwrap(), digest);
    assert_eq!(log.write(0, session, (1, 1), delete("a")), duplicate(2, reply));
    assert_eq!(log.value("a"), Some(b"x".to_vec()));
}

#[test]
fn each_part_of_a_command_counts_in_its_fingerprint() {
    let commands = [
        put("ab", "c"),
        put("a", "bc"),
        put("ab", "d"),
        append("ab", "c"),
        delete("abc"),
        delete("ab"),
        compare_and_put("ab", 0, "c"),
        compare_and_put("ab", 1, "c"),
    ];
    let different: std::collections::BTreeSet<_> = commands.iter().map(Command::fingerprint).collect();
    assert_eq!(different.len(), commands.len());
}

#[test]
fn each_bit_and_each_position_of_a_value_counts_in_its_fingerprint() {
    let mut values: Vec<Vec<u8>> = (0..70).map(|length| vec![0; length]).collect();
    for bit in 0..8 * 70 {
        values.push((0..70).map(|at| u8::from(at == bit / 8) << (bit % 8)).collect());
    }
    let of = |value: &Vec<u8>| Command::Put { key: bytes("k"), value: value.clone().into() }.fingerprint();
    assert_eq!(values.iter().map(of).collect::<std::collections::BTreeSet<_>>().len(), values.len());
}

#[test]
fn acknowledged_replies_still_in_memory_are_neither_counted_nor_snapshotted() {
    let mut log = Log::new(Limits::default());
    let session = log.open_session(0, ALICE);
    for sequence in 1..200_u64 {
        log.write(0, session, (sequence, sequence.saturating_sub(39).max(1)), put("k", "v"));
        assert_eq!(log.map.cached_reply_count() as u64, sequence.min(40));
        assert!(log.map.sessions.table[&session].replies.len() <= 40 * 4 / 3);
        let restored = restore_in_chunks(&snapshot_bytes(&log.map.snapshot_image()), 100).unwrap();
        assert_eq!(restored.cached_reply_count(), log.map.cached_reply_count());
    }
    log.close_session(0, ALICE, session);
    assert_eq!(log.map.cached_reply_count(), 0);
}

#[test]
fn writes_within_the_session_window_are_executed_in_any_order_of_arrival() {
    let mut log = Log::new(SMALL_LIMITS);
    let session = log.open_session(0, ALICE);
    for (sequence, text) in [(3, "c"), (1, "a"), (4, "d"), (2, "b")] {
        assert!(matches!(
            log.write(0, session, (sequence, 1), append("k", text)),
            ApplyOutcome::Executed { .. }
        ));
    }
    assert_eq!(log.value("k"), Some(b"cadb".to_vec()));
    for (sequence, at, length) in [(1, 3, 2), (2, 5, 4), (3, 2, 1), (4, 4, 3)] {
        let reply = Reply::Append { version: at, length };
        let text = ["a", "b", "c", "d"][sequence as usize - 1];
        assert_eq!(log.write(0, session, (sequence, 1), append("k", text)), duplicate(at, reply));
    }
}

#[test]
fn a_write_with_an_acknowledged_sequence_number_is_refused() {
    let mut log = Log::new(SMALL_LIMITS);
    let session = log.open_session(0, ALICE);
    log.write(0, session, (1, 1), append("k", "a"));
    log.write(0, session, (2, 2), append("k", "b"));
    let acknowledged = refused(SessionError::BelowAcknowledged { acked_below: 2 });
    assert_eq!(log.write(0, session, (1, 1), append("k", "a")), acknowledged);
    assert_eq!(log.value("k"), Some(b"ab".to_vec()));
    assert!(matches!(log.write(0, session, (2, 2), append("k", "b")), ApplyOutcome::Duplicate { .. }));
}

#[test]
fn a_skipped_sequence_number_is_refused_once_a_later_acknowledgement_covers_it() {
    let mut log = Log::new(SMALL_LIMITS);
    let session = log.open_session(0, ALICE);
    log.write(0, session, (3, 3), append("k", "c"));
    let acknowledged = refused(SessionError::BelowAcknowledged { acked_below: 3 });
    assert_eq!(log.write(0, session, (2, 1), append("k", "b")), acknowledged);
    assert_eq!(log.value("k"), Some(b"c".to_vec()));
}

#[test]
fn session_sequence_numbers_start_at_one() {
    let mut log = Log::new(SMALL_LIMITS);
    let session = log.open_session(0, ALICE);
    let acknowledged = refused(SessionError::BelowAcknowledged { acked_below: 1 });
    assert_eq!(log.write(0, session, (0, 0), append("k", "a")), acknowledged);
    assert!(matches!(log.write(0, session, (1, 0), append("k", "a")), ApplyOutcome::Executed { .. }));
}

#[test]
fn a_sessions_acknowledgement_never_decreases_and_frees_cached_replies() {
    let mut log = Log::new(SMALL_LIMITS);
    let session = log.open_session(0, ALICE);
    (1..=4).for_each(|sequence| {
        log.write(0, session, (sequence, 1), append("k", "x"));
    });
    assert_eq!(log.map.cached_reply_count(), 4);
    log.write(0, session, (5, 4), append("k", "x"));
    assert_eq!(log.map.cached_reply_count(), 2);
    // A late, older request does not lower the acknowledgement.
    assert!(matches!(log.write(0, session, (5, 1), append("k", "x")), ApplyOutcome::Duplicate { .. }));
    let acknowledged = refused(SessionError::BelowAcknowledged { acked_below: 4 });
    assert_eq!(log.write(0, session, (3, 1), append("k", "x")), acknowledged);
    log.close_session(0, ALICE, session);
    assert_eq!(log.map.cached_reply_count(), 0);
}

#[test]
fn the_acknowledgement_in_a_write_takes_effect_before_the_write_is_checked() {
    let mut log = Log::new(SMALL_LIMITS);
    let session = log.open_session(0, ALICE);
    (1..=4).for_each(|sequence| {
        log.write(0, session, (sequence, 1), append("k", "x"));
    });
    // The window has moved with the acknowledgement that this very request carries.
    assert!(matches!(log.write(0, session, (5, 2), append("k", "x")), ApplyOutcome::Executed { .. }));
    // A request that acknowledges its own sequence number is refused.
    let acknowledged = refused(SessionError::BelowAcknowledged { acked_below: 10 });
    assert_eq!(log.write(0, session, (6, 10), append("k", "x")), acknowledged);
    assert_eq!(log.map.cached_reply_count(), 0);
}

#[test]
fn a_sequence_number_beyond_the_session_window_is_refused() {
    let mut log = Log::new(SMALL_LIMITS);
    let session = log.open_session(0, ALICE);
    assert!(matches!(log.write(0, session, (4, 1), put("a", "x")), ApplyOutcome::Executed { .. }));
    let over = refused(SessionError::WindowExceeded { below: 5 });
    assert_eq!(log.write(0, session, (5, 1), put("b", "x")), over);
    assert_eq!(log.value("b"), None);
    assert!(matches!(log.write(0, session, (5, 2), put("b", "x")), ApplyOutcome::Executed { .. }));
    let far = refused(SessionError::WindowExceeded { below: 6 });
    assert_eq!(log.write(0, session, (u64::MAX, 2), put("b", "x")), far);
}

#[test]
fn the_maximum_sequence_number_does_not_overflow() {
    let mut log = Log::new(SMALL_LIMITS);
    let session = log.open_session(0, ALICE);
    let last = (u64::MAX, u64::MAX);
    assert_eq!(log.write(0, session, last, put("a", "x")), executed(2, Reply::Put { version: 2 }));
    assert_eq!(log.write(0, session, last, put("a", "x")), duplicate(2, Reply::Put { version: 2 }));
    let acknowledged = refused(SessionError::BelowAcknowledged { acked_below: u64::MAX });
    assert_eq!(log.write(0, session, (u64::MAX - 1, 1), put("a", "x")), acknowledged);
}

#[test]
fn a_session_refuses_requests_from_a_client_other_than_its_owner() {
    let mut log = Log::new(SMALL_LIMITS);
    let session = log.open_session(0, BOB);
    assert_eq!(log.write(500, session, (1, 1), put("a", "x")), refused(SessionError::NotOwner));
    assert_eq!(log.close_session(500, ALICE, session), refused(SessionError::NotOwner));
    assert_eq!(log.value("a"), None);
    // Another client's request neither keeps the session alive nor acknowledges a reply.
    log.write(999, session, (9, 9), put("a", "x"));
    let command = put("a", "bob");
    let request = |sequence| Request::Write {
        owner: BOB,
        write: Write { id: RequestId { session, sequence, acked_below: 1 }, command: command.clone() },
    };
    let mut twin = Log { map: log.map.clone() };
    assert!(matches!(log.apply(999, request(1)), ApplyOutcome::Executed { .. }));
    assert_eq!(twin.apply(1_000, request(1)), refused(SessionError::SessionExpired));
}

#[test]
fn requests_in_an_unknown_or_closed_session_are_refused() {
    let mut log = Log::new(SMALL_LIMITS);
    let gone = refused(SessionError::SessionExpired);
    assert_eq!(log.write(0, SessionId(0), (1, 1), put("a", "x")), gone);
    assert_eq!(log.write(0, SessionId(77), (1, 1), put("a", "x")), gone);
    let session = log.open_session(0, ALICE);
    assert_eq!(log.close_session(0, ALICE, session), ApplyOutcome::Closed);
    assert_eq!(log.close_session(0, ALICE, session), gone);
    assert_eq!(log.write(0, session, (1, 1), put("a", "x")), gone);
    assert!(log.map.is_empty());
}

#[test]
fn sequence_numbers_of_different_sessions_are_independent() {
    let mut log = Log::new(SMALL_LIMITS);
    let (one, two) = (log.open_session(0, ALICE), log.open_session(0, ALICE));
    log.write(0, one, (1, 1), append("k", "a"));
    assert!(matches!(log.write(0, two, (1, 1), append("k", "b")), ApplyOutcome::Executed { .. }));
    assert_eq!(log.value("k"), Some(b"ab".to_vec()));
}

#[test]
fn a_full_session_table_refuses_new_sessions_and_evicts_no_session() {
    let mut log = Log::new(SMALL_LIMITS);
    let sessions: Vec<_> = (0..4).map(|_| log.open_session(0, ALICE)).collect();
    assert_eq!(log.apply(999, Request::Open { owner: BOB }), ApplyOutcome::TableFull);
    assert!(matches!(log.write(999, sessions[0], (1, 1), put("a", "x")), ApplyOutcome::Executed { .. }));
    log.close_session(999, ALICE, sessions[1]);
    log.open_session(999, BOB);
    assert_eq!(log.apply(999, Request::Open { owner: BOB }), ApplyOutcome::TableFull);
    // Two sessions have expired by now. The session that was used, and Bob's, have not.
    log.open_session(1_000, BOB);
    log.open_session(1_000, BOB);
    assert_eq!(log.apply(1_000, Request::Open { owner: BOB }), ApplyOutcome::TableFull);
}

#[test]
fn a_session_releases_its_reply_memory_once_a_burst_of_writes_is_acknowledged() {
    let mut log = Log::new(Limits { window: 1_024, ..SMALL_LIMITS });
    let session = log.open_session(0, ALICE);
    (1..=1_024).for_each(|sequence| {
        log.write(0, session, (sequence, 1), put("a", "x"));
    });
    assert_eq!(log.map.cached_reply_count(), 1_024);
    log.write(0, session, (1_025, 1_025), put("a", "x"));
    let session = log.map.sessions.table.get(&session).unwrap();
    assert_eq!((session.replies.len(), session.replies.spilled()), (1, false));
}
