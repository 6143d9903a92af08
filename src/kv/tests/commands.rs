//! The effect of each command on the map, and its limits.

use super::*;

#[test]
fn a_put_gives_the_key_the_log_index_as_its_version() {
    let mut log = Log::new(SMALL_LIMITS);
    let session = log.open_session(0, ALICE);
    assert_eq!(log.write(0, session, (1, 1), put("a", "x")), executed(2, Reply::Put { version: 2 }));
    assert_eq!(log.write(0, session, (2, 2), put("a", "")), executed(3, Reply::Put { version: 3 }));
    assert_eq!((log.value("a"), log.version("a")), (Some(vec![]), 3));
}

#[test]
fn append_creates_an_absent_key_and_returns_the_total_length() {
    let mut log = Log::new(SMALL_LIMITS);
    assert_eq!(log.write_in_new_session(append("a", "one")), Reply::Append { version: 2, length: 3 });
    assert_eq!(log.write_in_new_session(append("a", ",two")), Reply::Append { version: 5, length: 7 });
    assert_eq!(log.value("a"), Some(b"one,two".to_vec()));
    assert_eq!(log.write_in_new_session(append("empty", "")), Reply::Append { version: 8, length: 0 });
    assert_eq!(log.value("empty"), Some(vec![]));
}

#[test]
fn delete_returns_whether_the_key_existed() {
    let mut log = Log::new(SMALL_LIMITS);
    log.write_in_new_session(put("a", "x"));
    assert_eq!(log.write_in_new_session(delete("a")), Reply::Delete { existed: true });
    assert_eq!(log.write_in_new_session(delete("a")), Reply::Delete { existed: false });
    assert_eq!((log.value("a"), log.map.len(), log.map.is_empty()), (None, 0, true));
}

#[test]
fn compare_and_put_succeeds_only_at_the_exact_version() {
    let mut log = Log::new(SMALL_LIMITS);
    assert_eq!(log.write_in_new_session(compare_and_put("a", 1, "x")), Reply::Mismatch { current: 0 });
    assert_eq!(log.write_in_new_session(compare_and_put("a", 0, "x")), Reply::Swapped { version: 5 });
    assert_eq!(log.write_in_new_session(compare_and_put("a", 0, "y")), Reply::Mismatch { current: 5 });
    assert_eq!(log.write_in_new_session(compare_and_put("a", 4, "y")), Reply::Mismatch { current: 5 });
    assert_eq!(log.write_in_new_session(compare_and_put("a", 5, "y")), Reply::Swapped { version: 14 });
    assert_eq!(log.value("a"), Some(b"y".to_vec()));
}

#[test]
fn a_deleted_and_recreated_key_has_a_higher_version_than_before() {
    let mut log = Log::new(SMALL_LIMITS);
    log.write_in_new_session(put("a", "x"));
    let before = log.version("a");
    log.write_in_new_session(delete("a"));
    log.write_in_new_session(put("a", "x"));
    assert!(log.version("a") > before);
    assert_eq!(
        log.write_in_new_session(compare_and_put("a", before, "y")),
        Reply::Mismatch { current: log.version("a") }
    );
}

#[test]
fn commands_outside_the_key_and_value_limits_are_refused() {
    let check = |command: Command, expected: Result<(), LimitError>| {
        assert_eq!(command.check(&SMALL_LIMITS), expected, "{command:?}");
        let mut log = Log::new(SMALL_LIMITS);
        let reply = log.write_in_new_session(command);
        match expected {
            Ok(()) => assert!(!matches!(reply, Reply::OutsideLimits(_)), "{reply:?}"),
            Err(error) => {
                assert_eq!(reply, Reply::OutsideLimits(error));
                assert!(log.map.is_empty());
            }
        }
    };
    let (key, value) = ("k".repeat(8), "v".repeat(32));
    let (long_key, long_value) = ("k".repeat(9), "v".repeat(33));
    let key_long = LimitError::KeyTooLong { length: 9, limit: 8 };
    let value_long = LimitError::ValueTooLong { length: 33, limit: 32 };
    check(put(&key, &value), Ok(()));
    check(append(&key, &value), Ok(()));
    check(delete(&key), Ok(()));
    check(compare_and_put(&key, 0, &value), Ok(()));
    check(put(&key, &long_value), Err(value_long));
    check(append(&key, &long_value), Err(value_long));
    check(compare_and_put(&key, 0, &long_value), Err(value_long));
    check(put(&long_key, ""), Err(key_long));
    check(append(&long_key, ""), Err(key_long));
    check(delete(&long_key), Err(key_long));
    check(compare_and_put(&long_key, 0, ""), Err(key_long));
    check(put("", "v"), Err(LimitError::KeyEmpty));
    check(delete(""), Err(LimitError::KeyEmpty));
}

#[test]
fn an_append_beyond_the_value_limit_is_refused_and_its_retry_gets_the_cached_refusal() {
    let mut log = Log::new(SMALL_LIMITS);
    let session = log.open_session(0, ALICE);
    log.write(0, session, (1, 1), put("a", &"v".repeat(30)));
    assert_eq!(
        log.write(0, session, (2, 2), append("a", "xx")),
        executed(3, Reply::Append { version: 3, length: 32 })
    );
    let over = Reply::OutsideLimits(LimitError::ValueTooLong { length: 33, limit: 32 });
    assert_eq!(log.write(0, session, (3, 3), append("a", "y")), executed(4, over));
    log.write(0, session, (4, 3), delete("a"));
    // The append would fit by now, but a retry gets the cached refusal.
    assert_eq!(log.write(0, session, (3, 3), append("a", "y")), duplicate(4, over));
    assert_eq!(log.value("a"), None);
}

#[test]
fn a_stored_pair_shares_no_memory_with_its_log_entry() {
    let mut log = Log::new(SMALL_LIMITS);
    let session = log.open_session(0, ALICE);
    for (sequence, command) in (1..).zip([put("a", "x"), compare_and_put("b", 0, "x"), append("c", "x")]) {
        let write = Write { id: RequestId { session, sequence, acked_below: 1 }, command };
        let request = Request::Write { owner: ALICE, write };
        let mut entry = Vec::new();
        Proposal { at: LogTime(0), request }.encode_into(&mut entry, &SMALL_LIMITS).unwrap();
        let entry = Bytes::from(entry);
        log.map.apply(log.next_position(), Proposal::decode(&entry, &SMALL_LIMITS).unwrap()).unwrap();
        // `try_into_mut` succeeds only if the map holds no reference to the entry's buffer.
        assert!(entry.try_into_mut().is_ok());
    }
    assert_eq!(log.map.len(), 3);
}

#[test]
fn the_maps_count_of_data_bytes_follows_every_write() {
    let mut log = Log::new(SMALL_LIMITS);
    let mut check = |command: Command, expected: u64| {
        log.write_in_new_session(command);
        assert_eq!(log.map.data_bytes(), expected);
    };
    check(put("ab", "123"), 5);
    check(put("ab", "1"), 3);
    check(append("ab", "2345"), 7);
    check(append("c", ""), 8);
    check(compare_and_put("c", 0, "zz"), 8);
    check(delete("ab"), 1);
    check(delete("ab"), 1);
    check(delete("c"), 0);
}

#[test]
fn validation_names_the_limit_that_is_out_of_range() {
    assert_eq!(Limits::default().validate(), Ok(()));
    const WIDE: Limits = Limits { window: 1_024, ..SMALL_LIMITS };
    assert_eq!(WIDE.validate(), Ok(()));
    let check = |limits: Limits, limit: &str| {
        assert_eq!(limits.validate().map_err(|error| error.limit), Err(limit));
    };
    check(Limits { key_bytes: 0, ..WIDE }, "key_bytes");
    check(Limits { key_bytes: 64 * 1024 + 1, ..WIDE }, "key_bytes");
    check(Limits { value_bytes: 0, ..WIDE }, "value_bytes");
    check(Limits { value_bytes: 1024 * 1024 + 1, ..WIDE }, "value_bytes");
    check(Limits { sessions: 0, ..WIDE }, "sessions");
    check(Limits { sessions: 1024 * 1024 + 1, ..WIDE }, "sessions");
    check(Limits { session_ttl_ms: 0, ..WIDE }, "session_ttl_ms");
    check(Limits { window: 1_023, ..WIDE }, "window");
    check(Limits { window: 16 * 1024 + 1, ..WIDE }, "window");
    let error = Limits { window: 1_023, ..WIDE }.validate().unwrap_err();
    assert_eq!(error.to_string(), "limit window is 1023, choose one from 1024 to 16384");
}

#[test]
#[should_panic(expected = "entry 3@1 does not follow 1@1")]
fn applying_an_entry_after_a_gap_in_the_log_panics() {
    let mut map = StateMachine::new(SMALL_LIMITS);
    map.skip_entry(Position::new(1, 1));
    map.skip_entry(Position::new(3, 1));
}

#[test]
#[should_panic(expected = "entry 1@1 does not follow 1@1")]
fn applying_the_same_log_entry_twice_panics() {
    let mut map = StateMachine::new(SMALL_LIMITS);
    map.skip_entry(Position::new(1, 1));
    map.skip_entry(Position::new(1, 1));
}

#[test]
fn skipping_an_entry_changes_only_the_applied_position() {
    let mut log = Log::new(SMALL_LIMITS);
    log.write_in_new_session(put("a", "x"));
    let (before, digest) = (log.map.clone(), log.map.digest().unwrap());
    log.map.skip_entry(Position::new(4, 2));
    assert_eq!(log.map.applied(), Position::new(4, 2));
    assert_eq!(log.map.log_time(), before.log_time());
    assert_eq!(log.map.get(b"a").unwrap(), before.get(b"a").unwrap());
    assert_ne!(log.map.digest().unwrap(), digest);
}
