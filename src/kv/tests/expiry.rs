//! Session expiry: by log time alone, exact to the millisecond, with bounded work in each entry.

use super::*;

#[test]
fn a_session_expires_exactly_at_the_end_of_its_ttl() {
    for (at, is_alive) in [(0, true), (999, true), (1_000, false), (u64::MAX, false)] {
        let mut log = Log::new(SMALL_LIMITS);
        let session = log.open_session(0, ALICE);
        let outcome = log.write(at, session, (1, 1), put("a", "x"));
        assert_eq!(matches!(outcome, ApplyOutcome::Executed { .. }), is_alive, "{at}");
        assert_eq!(outcome == refused(SessionError::SessionExpired), !is_alive, "{at}");
        assert_eq!(log.map.sessions_len(), usize::from(is_alive), "{at}");
    }
}

#[test]
fn every_request_of_its_owner_keeps_a_session_alive() {
    let mut log = Log::new(SMALL_LIMITS);
    let session = log.open_session(0, ALICE);
    log.write(900, session, (1, 1), put("a", "x"));
    log.write(1_800, session, (1, 1), put("a", "x")); // a duplicate
    log.write(2_700, session, (99, 1), put("a", "x")); // refused by the window
    log.write(3_600, session, (0, 1), put("a", "x")); // refused as acknowledged
    assert!(matches!(log.write(4_599, session, (2, 1), put("a", "y")), ApplyOutcome::Executed { .. }));
    assert_eq!(log.apply(5_598, Request::Tick), ApplyOutcome::Ticked);
    assert_eq!(log.map.sessions_len(), 1);
    log.apply(5_599, Request::Tick);
    assert_eq!(log.map.sessions_len(), 0);
}

#[test]
fn log_time_never_goes_back() {
    let mut log = Log::new(SMALL_LIMITS);
    log.apply(1_000, Request::Tick);
    let session = log.open_session(3, ALICE); // a new leader with an earlier clock: counts as 1,000
    assert_eq!(log.map.log_time(), LogTime(1_000));
    assert!(matches!(log.write(1_999, session, (1, 1), put("a", "x")), ApplyOutcome::Executed { .. }));
    assert_eq!(log.write(2_999, session, (1, 1), put("a", "x")), refused(SessionError::SessionExpired));
}

#[test]
fn a_session_past_its_ttl_is_refused_before_it_is_removed_from_the_table() {
    let mut log = Log::new(Limits { sessions: 200, ..SMALL_LIMITS });
    let sessions: Vec<_> = (0..130).map(|_| log.open_session(0, ALICE)).collect();
    // The first entry removes 64 sessions, the second 64 more. The last two are refused although still in the table.
    let last = sessions[129];
    assert_eq!(log.write(1_000, last, (1, 1), put("a", "x")), refused(SessionError::SessionExpired));
    assert_eq!(log.map.sessions_len(), 66);
    assert_eq!(log.close_session(1_000, ALICE, last), refused(SessionError::SessionExpired));
    assert_eq!(log.map.sessions_len(), 2);
    assert_eq!(log.apply(1_000, Request::Tick), ApplyOutcome::Ticked);
    assert_eq!((log.map.sessions_len(), log.map.next_session_expiry()), (0, None));
    assert!(log.map.is_empty());
}

#[test]
fn active_sessions_are_requeued_and_do_not_block_the_expiry_of_idle_sessions() {
    let mut log = Log::new(Limits { sessions: 200, ..SMALL_LIMITS });
    let sessions: Vec<_> = (0..130).map(|_| log.open_session(0, ALICE)).collect();
    for session in &sessions[..100] {
        log.write(600, *session, (1, 1), put("a", "x"));
    }
    log.apply(1_000, Request::Tick); // 64 of the used ones go back into the queue
    assert_eq!(log.map.sessions_len(), 130);
    log.apply(1_000, Request::Tick); // 36 more, and 28 of the idle 30 go
    assert_eq!(log.map.sessions_len(), 102);
    log.apply(1_000, Request::Tick);
    assert_eq!(log.map.sessions_len(), 100);
    assert_eq!(log.map.next_session_expiry(), Some(LogTime(1_600)));
}

#[test]
fn the_next_session_expiry_is_that_of_the_oldest_open_session() {
    let mut log = Log::new(SMALL_LIMITS);
    assert_eq!(log.map.next_session_expiry(), None);
    let session = log.open_session(5, ALICE);
    log.open_session(7, ALICE);
    assert_eq!(log.map.next_session_expiry(), Some(LogTime(1_005)));
    log.close_session(8, ALICE, session);
    assert_eq!(log.map.next_session_expiry(), Some(LogTime(1_007)));
}

#[test]
fn closed_sessions_are_removed_from_the_expiry_queue() {
    let mut log = Log::new(SMALL_LIMITS);
    for _ in 0..1_000 {
        let session = log.open_session(0, ALICE);
        log.write(1, session, (1, 1), put("a", "x"));
        log.close_session(2, ALICE, session);
    }
    assert_eq!(
        (log.map.sessions_len(), log.map.cached_reply_count(), log.map.next_session_expiry()),
        (0, 0, None)
    );
}

#[test]
fn a_session_with_the_maximum_ttl_expires_only_at_the_maximum_log_time() {
    let mut log = Log::new(Limits { session_ttl_ms: u64::MAX, ..SMALL_LIMITS });
    let session = log.open_session(10, ALICE);
    assert!(matches!(log.write(u64::MAX - 1, session, (1, 1), put("a", "x")), ApplyOutcome::Executed { .. }));
    assert_eq!(log.write(u64::MAX, session, (2, 1), put("a", "x")), refused(SessionError::SessionExpired));
    // Log time cannot advance any further, and nothing overflows.
    log.open_session(u64::MAX, ALICE);
    log.apply(u64::MAX, Request::Tick);
    assert_eq!(log.map.sessions_len(), 0);
}
