//! Transactions: atomicity, exactly-once execution, limits, and snapshots.

use std::time::Duration;

use super::*;
use crate::kv::cached_reply::CachedReply;

impl Log {
    /// One transaction in a session of its own.
    fn transact(&mut self, transaction: Transaction) -> Result<Transacted, Aborted> {
        let session = self.open_session(0, ALICE);
        let outcome = self.apply(0, transact(session, (1, 1), transaction));
        self.close_session(0, ALICE, session);
        match outcome {
            ApplyOutcome::Transacted { result, .. } => result,
            other => panic!("not executed: {other:?}"),
        }
    }
}

fn done(version: u64, number: i64) -> Result<Transacted, Aborted> {
    Ok(Transacted::Done { version, number })
}

fn aborted(step: usize, why: AbortReason) -> Result<Transacted, Aborted> {
    Err(Aborted { step, why })
}

#[test]
fn each_transaction_step_sees_the_effects_of_earlier_steps() {
    let mut log = Log::new(SMALL_LIMITS);
    let steps =
        Transaction::new().put("a", "1").append("a", "2").add("a", 3).put("b", "x").delete("b").delete("c");
    assert_eq!(log.transact(steps), done(2, 15));
    assert_eq!((log.value("a"), log.version("a"), log.map.len()), (Some(b"15".to_vec()), 2, 1));
    assert_eq!(log.map.data_bytes(), 3);
}

#[test]
fn a_failing_step_rolls_back_the_whole_transaction() {
    let mut log = Log::new(SMALL_LIMITS);
    log.write_in_new_session(put("word", "x"));
    log.write_in_new_session(put("full", &i64::MAX.to_string()));
    let (before, begun) = (log.map.pairs.clone(), Transaction::new().put("a", "1").delete("word"));
    let mut check = |transaction: Transaction, expected| {
        assert_eq!(log.transact(transaction), expected);
        assert!(
            log.map
                .pairs
                .tree
                .pages_from(&[])
                .flat_map(|page| page.pairs())
                .eq(before.tree.pages_from(&[]).flat_map(|page| page.pairs()))
        );
        assert_eq!((log.map.pairs.length, log.map.pairs.bytes), (before.length, before.bytes));
    };
    check(begun.clone().add("full", 1), aborted(2, AbortReason::Overflow));
    check(Transaction::new().put("a", "1").add("word", 1), aborted(1, AbortReason::NoNumber));
    check(begun.clone().put("b", "v".repeat(32)).append("b", "v"), aborted(3, AbortReason::TooLong));
    check(begun.when(Condition::absent("word")), Ok(Transacted::Unmet { condition: 0, current: 2 }));
}

#[test]
fn an_unmet_condition_reports_the_version_or_count_it_found() {
    let mut log = Log::new(SMALL_LIMITS);
    log.write_in_new_session(put("a1", "x"));
    log.write_in_new_session(put("a2", "y"));
    let mut check = |condition: Condition, found: Option<u64>| {
        let expected = found.map(|current| Transacted::Unmet { condition: 0, current });
        let transacted = log.transact(Transaction::new().when(condition)).unwrap();
        assert_eq!(expected.is_some().then_some(transacted), expected);
        assert_eq!(matches!(transacted, Transacted::Done { .. }), expected.is_none());
    };
    check(Condition::at("a1", 2), None);
    check(Condition::at("a1", 3), Some(2));
    check(Condition::absent("a1"), Some(2));
    check(Condition::absent("b"), None);
    check(Condition::present("b"), Some(0));
    check(Condition::holds("a2", "y"), None);
    check(Condition::holds("a2", "x"), Some(5));
    check(Condition::holds("b", ""), Some(0));
    let count = |pairs, since| Condition::Count { keys: Keys::prefix("a"), pairs, since };
    check(count(2..=2, 5), None);
    check(count(2..=2, 4), Some(5));
    check(count(0..=1, 9), Some(2));
    check(count(3..=9, 9), Some(2));
}

#[test]
fn pushed_keys_ascend_and_a_clear_returns_the_number_of_removed_keys() {
    let mut log = Log::new(Limits { key_bytes: 32, ..SMALL_LIMITS });
    assert_eq!(log.transact(Transaction::new().push("q/", "one").push("q/", "two")), done(2, 0));
    assert_eq!(log.transact(Transaction::new().push("q/", "three")), done(5, 0));
    let page = log.map.scan(&Scan::prefix("q/")).unwrap();
    let keys: Vec<_> = page.pairs.iter().map(|pair| (&pair.key[..], &pair.value[..])).collect();
    let expected: [(&[u8], &[u8]); 3] = [
        (b"q/0000000000000002000", b"one"),
        (b"q/0000000000000002001", b"two"),
        (b"q/0000000000000005000", b"three"),
    ];
    assert_eq!(keys, expected);
    let clear = Transaction::new().put("q/a", "").delete("q/0000000000000002000").clear(Keys::prefix("q/"));
    assert_eq!(log.transact(clear), done(8, 3));
    assert!(log.map.is_empty());
}

#[test]
fn a_duplicate_transaction_is_executed_once_even_after_a_snapshot_restore() {
    let mut log = Log::new(SMALL_LIMITS);
    let session = log.open_session(0, ALICE);
    let add = |sequence| transact(session, (sequence, 1), Transaction::new().add("n", 1));
    let first = ApplyOutcome::Transacted { at: Index(2), result: done(2, 1) };
    assert_eq!(log.apply(0, add(1)), first);
    assert_eq!(log.apply(0, add(1)), first);
    assert_eq!(
        log.apply(0, transact(session, (1, 1), Transaction::new().add("n", 2))),
        refused(SessionError::NumberTaken)
    );
    assert_eq!(log.write(0, session, (1, 1), put("n", "1")), refused(SessionError::NumberTaken));
    log.write(0, session, (2, 1), put("a", "x"));
    assert_eq!(log.apply(0, add(2)), refused(SessionError::NumberTaken));
    let mut restored = Log { map: restore_in_chunks(&snapshot_bytes(&log.map.snapshot_image()), 7).unwrap() };
    assert_eq!(restored.apply(0, add(1)), first);
    assert_eq!(restored.apply(0, add(2)), refused(SessionError::NumberTaken), "a write's number");
    assert_eq!(restored.write(0, session, (1, 1), put("n", "1")), refused(SessionError::NumberTaken));
    assert_eq!(restored.value("n"), Some(b"1".to_vec()));
}

/// A log entry switches the format, not a member's release: logcabin#125, rabbitmq/ra#60,
/// databend#19794.
#[test]
fn snapshots_switch_to_format_version_2_at_the_first_transaction() {
    let mut log = Log::new(SMALL_LIMITS);
    log.write_in_new_session(put("a", "x"));
    assert_eq!(snapshot_bytes(&log.map.snapshot_image())[0], 1);
    let _unmet = log.transact(Transaction::new().when(Condition::absent("a")));
    let content = snapshot_bytes(&log.map.snapshot_image());
    assert_eq!(content[0], 2);
    let mut restored = Log { map: restore_in_chunks(&content, 9).unwrap() };
    restored.write_in_new_session(put("a", "y"));
    assert_eq!(snapshot_bytes(&restored.map.snapshot_image())[0], 2);
}

#[test]
fn every_transaction_result_round_trips_through_the_session_cache() {
    let reasons = [
        AbortReason::NoNumber,
        AbortReason::Overflow,
        AbortReason::TooLong,
        AbortReason::TooMany,
        AbortReason::Outside,
        AbortReason::LeaseEnding,
        AbortReason::QueueUsed,
    ];
    // It does not compile as long as one is missing above.
    let _complete = |reason: AbortReason| match reason {
        AbortReason::NoNumber
        | AbortReason::Overflow
        | AbortReason::TooLong
        | AbortReason::TooMany
        | AbortReason::Outside
        | AbortReason::LeaseEnding
        | AbortReason::QueueUsed => (),
    };
    let results = reasons.map(|why| aborted(7, why)).into_iter();
    let unmet = Ok(Transacted::Unmet { condition: 3, current: 9 });
    for result in results.chain([done(5, i64::MIN), done(5, 9), unmet]) {
        let kept = CachedReply::from(result);
        assert!(kept.is_valid_in_format(2) && !kept.is_valid_in_format(1));
        assert_eq!((kept.to_transaction_result(), kept.to_reply()), (Some(result), None));
    }
    assert!(!CachedReply { kind: 11, first: 0, second: 0 }.is_valid_in_format(2));
    let cancelled = CachedReply { kind: 12, first: 0, second: 0 };
    assert!(cancelled.is_valid_in_format(2) && !cancelled.is_valid_in_format(1));
    assert!(!CachedReply { kind: 13, ..cancelled }.is_valid_in_format(2));
}

#[test]
fn transactions_over_the_limits_on_parts_bytes_or_counted_pairs_are_refused() {
    let many = |parts: usize| (0..parts).fold(Transaction::new(), |transaction, _| transaction.add("n", 1));
    assert_eq!(many(4_096).check(&Limits::default()), Ok(()));
    assert_eq!(many(4_097).check(&Limits::default()), Err(TransactionLimitError::Parts { found: 4_097 }));
    let mut log = Log::new(Limits::default());
    assert_eq!(log.transact(many(4_096)), done(2, 4_096));
    assert_eq!(log.transact(many(4_097)), aborted(0, AbortReason::Outside));

    let count = |pairs| Condition::Count { keys: Keys::prefix(""), pairs: 0..=pairs, since: 0 };
    let counts = |number, pairs| (0..number).fold(Transaction::new(), |all, _| all.when(count(pairs)));
    assert_eq!(many(16).check(&SMALL_LIMITS), Ok(()));
    assert_eq!(many(21).check(&SMALL_LIMITS), Err(TransactionLimitError::Length { length: 107, limit: 82 }));
    assert_eq!(counts(4, 1_024).check(&Limits::default()), Ok(()));
    assert_eq!(
        counts(5, 1_000).check(&Limits::default()),
        Err(TransactionLimitError::Counted { found: 5_000 })
    );
    assert_eq!(
        counts(1, 1_025).check(&Limits::default()),
        Err(TransactionLimitError::Counted { found: 1_025 })
    );

    let key = "k".repeat(9);
    let long = LimitError::KeyTooLong { length: 9, limit: 8 };
    assert_eq!(Transaction::new().add(&key, 1).check(&SMALL_LIMITS), Err(long.into()));
    assert_eq!(Transaction::new().put("", "").check(&SMALL_LIMITS), Err(LimitError::KeyEmpty.into()));

    // One long value that is stored over and over would be copied each time.
    log.write_in_new_session(Command::Put { key: bytes("long"), value: Bytes::from(vec![0; 1 << 20]) });
    let append = Transaction::new().append("long", "").append("long", "");
    assert_eq!(log.transact(append), aborted(1, AbortReason::TooLong));
    for number in 0..1_025 {
        log.map.pairs.put(format!("many/{number}").as_bytes(), b"", 1).unwrap();
    }
    let clear = || Transaction::new().clear(Keys::prefix("many/"));
    assert_eq!(log.transact(clear()), aborted(0, AbortReason::TooMany));
    log.write_in_new_session(delete("many/7"));
    let version = log.map.applied().index.0 + 2;
    assert_eq!(log.transact(clear()), done(version, 1_024));
}

/// The transactions with the most encoding overhead still fit into an entry.
#[test]
fn every_transaction_within_the_limits_fits_into_a_proposal() {
    let key = "k".repeat(SMALL_LIMITS.key_bytes as usize);
    let start = Bytes::from(key.clone());
    let count = Condition::Count {
        keys: Keys::Range { start, end: Some(Bytes::from(vec![1; SMALL_LIMITS.value_bytes as usize])) },
        pairs: 1_000..=1_000,
        since: u64::MAX,
    };
    for transaction in [
        Transaction::new().put(&key, "v".repeat(SMALL_LIMITS.value_bytes as usize)),
        Transaction::new().add(&key, i64::MIN),
        Transaction::new().when(count),
    ] {
        assert_eq!(transaction.check(&SMALL_LIMITS), Ok(()));
        let request = transact(SessionId(u64::MAX), (u64::MAX, u64::MAX), transaction);
        let mut out = Vec::new();
        Proposal { at: LogTime(u64::MAX), request }.encode_into(&mut out, &SMALL_LIMITS).unwrap();
    }
    for parts in [1_024, 300, 100] {
        let widest = (0..parts).fold(Transaction::new(), |all, _| all.delete("k"));
        let mut out = Vec::new();
        let proposal = Proposal { at: LogTime(1), request: transact(SessionId(1), (1, 1), widest) };
        proposal.encode_into(&mut out, &Limits::default()).unwrap();
        assert_eq!(Proposal::decode(&out, &Limits::default()), Ok(proposal));
    }
}

#[test]
fn a_conditional_read_enforces_its_conditions_and_its_size_limit() {
    let mut log = Log::new(Limits::default());
    log.write_in_new_session(put("a", "x"));
    let keys = |keys: &[&str]| SelectTarget::Keys(keys.iter().map(|key| SelectedKey(bytes(key))).collect());
    let select = |condition, wanted| ConditionalSelect { conditions: vec![condition], wanted };
    let found = log.map.select(&select(Condition::at("a", 2), keys(&["b", "a"])), LogTime(0)).unwrap();
    assert_eq!(found, SelectResult::Values(vec![None, log.map.get(b"a").unwrap()]));
    assert_eq!(
        log.map.select(&select(Condition::at("a", 1), keys(&["a"])), LogTime(0)).unwrap(),
        SelectResult::Unmet
    );
    let page = log.map.scan(&Scan::prefix("a")).unwrap();
    assert_eq!(
        log.map
            .select(&select(Condition::present("a"), SelectTarget::Page(Scan::prefix("a"))), LogTime(0))
            .unwrap(),
        SelectResult::Page(page)
    );
    log.write_in_new_session(Command::Put { key: bytes("long"), value: Bytes::from(vec![0; 1 << 20]) });
    let long = |times| keys(&vec!["long"; times]);
    assert!(matches!(
        log.map.select(&select(Condition::present("a"), long(2)), LogTime(0)).unwrap(),
        SelectResult::Values(_)
    ));
    assert_eq!(
        log.map.select(&select(Condition::present("a"), long(3)), LogTime(0)).unwrap(),
        SelectResult::TooLong
    );
}

#[test]
fn many_pairs_stored_by_one_transaction_round_trip_through_a_snapshot() {
    let mut log = Log::new(Limits::default());
    let many = (0..1_000).fold(Transaction::new(), |all, number| all.put(format!("{number}"), ""));
    assert_eq!(log.transact(many), done(2, 0));
    let restored = restore_in_chunks(&snapshot_bytes(&log.map.snapshot_image()), 100).unwrap();
    assert_eq!((restored.len(), restored.digest().unwrap()), (1_000, log.map.digest().unwrap()));
}

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

#[test]
fn a_key_expires_exactly_at_the_end_of_its_ttl() {
    let mut log = Log::new(SMALL_LIMITS);
    let _done = log.transact(Transaction::new().put_for("a", "x", seconds(2)).put("b", "y"));
    assert_eq!(log.map.next_key_expiry(), Some(LogTime(2_000)));
    log.apply(1_999, Request::Tick);
    assert_eq!(log.value("a"), Some(b"x".to_vec()));
    log.apply(2_000, Request::Tick);
    assert_eq!((log.value("a"), log.value("b")), (None, Some(b"y".to_vec())));
    assert_eq!((log.map.next_key_expiry(), log.map.data_bytes()), (None, 2));
}

#[test]
fn a_ttl_is_changed_by_touch_and_put_but_not_by_add_or_append() {
    let mut log = Log::new(SMALL_LIMITS);
    let _done = log.transact(Transaction::new().put_for("a", "1", seconds(2)).add_for("n", 1, seconds(2)));
    let version = log.version("a");
    log.apply(1_000, Request::Tick);
    assert!(matches!(
        log.transact(Transaction::new().touch("a", seconds(9))),
        Ok(Transacted::Done { number: 1, .. })
    ));
    assert!(matches!(
        log.transact(Transaction::new().touch("b", seconds(9))),
        Ok(Transacted::Done { number: 0, .. })
    ));
    let _sum = log.transact(Transaction::new().add_for("n", 1, seconds(9)));
    log.write_in_new_session(append("n", "0"));
    assert_eq!((log.version("a"), log.map.keys_with_ttl_count()), (version, 2), "the same version");
    log.apply(2_000, Request::Tick);
    assert_eq!((log.value("a"), log.value("n")), (Some(b"1".to_vec()), None));
    log.write_in_new_session(put("a", "2"));
    assert_eq!(log.map.next_key_expiry(), None, "a put clears the TTL");
    let _done = log.transact(Transaction::new().put_for("a", "3", seconds(1)).keep("a"));
    assert_eq!(log.map.next_key_expiry(), None);
}

#[test]
fn a_snapshot_keeps_ttls_and_is_rejected_if_a_ttl_has_no_key() {
    let mut log = Log::new(SMALL_LIMITS);
    let _done = log.transact(Transaction::new().put_for("a", "x", seconds(2)).put_for("b", "y", seconds(3)));
    let content = snapshot_bytes(&log.map.snapshot_image());
    let restored = restore_in_chunks(&content, 7).unwrap();
    assert_eq!(
        (restored.next_key_expiry(), restored.digest().unwrap()),
        (log.map.next_key_expiry(), log.map.digest().unwrap())
    );
    let mut other = content.clone();
    *other.last_mut().unwrap() = b'c';
    assert!(matches!(
        restore_in_chunks(&other, 99),
        Err(SnapshotDecodeError::Damaged { what: "TTL of an absent key", .. })
    ));
    for bit in 0..content.len() * 8 {
        let mut flipped = content.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        if let Ok(map) = restore_in_chunks(&flipped, 100) {
            assert!(snapshot_bytes(&map.snapshot_image()) == flipped, "bit {bit} was overlooked");
        }
    }
}

/// etcd#9360: keys that expire together held up all other writes.
#[test]
fn many_keys_that_expire_at_once_are_removed_over_several_entries() {
    let mut log = Log::new(Limits::default());
    for part in 0..3 {
        let many =
            (0..1_000).fold(Transaction::new(), |all, n| all.put_for(format!("{part}/{n}"), "", seconds(1)));
        let _done = log.transact(many);
    }
    let left = [1_976, 952, 0].map(|left| {
        log.apply(1_000, Request::Tick);
        (log.map.len(), left)
    });
    assert!(left.iter().all(|(found, expected)| found == expected), "{left:?}");
}

/// Stored logs have the older forms, so their results must never change.
#[test]
fn each_form_of_taking_a_free_permit_counts_its_own_contenders() {
    use crate::kv::{Contender, InternalSpace};

    let (of_user, internal) = (Bytes::from("jobs/"), InternalSpace::Locks.key(b"jobs/"));
    let join = |queue: &Bytes, permits| {
        Transaction::new().push_for(
            queue,
            Contender { permits, waits: false, published: b"" }.encode(),
            Duration::MAX,
        )
    };
    let check = |ahead: &[(&Bytes, u16)], in_the_way: [Option<u64>; 3]| {
        let forms = [(&internal, &internal), (&of_user, &internal), (&of_user, &of_user)];
        for ((counted, pushed_to), expected) in forms.into_iter().zip(in_the_way) {
            let mut log = Log::new(Limits::default());
            for (queue, permits) in ahead {
                let _joined = log.transact(join(queue, *permits)).unwrap();
            }
            let keys = Keys::prefix([&counted[..], b"0000"].concat());
            let take = join(pushed_to, 2).when(Condition::Count { keys, pairs: 0..=1, since: u64::MAX });
            let found = match log.transact(take).unwrap() {
                Transacted::Unmet { current, .. } => Some(current),
                Transacted::Done { .. } => None,
            };
            assert_eq!(found, expected, "{counted:?}, {pushed_to:?} behind {ahead:?}");
        }
    };

    check(&[(&internal, 2)], [None; 3]);
    check(&[(&internal, 3)], [Some(1); 3]);
    check(&[(&internal, 2), (&internal, 2)], [Some(2); 3]);
    check(&[(&of_user, 2)], [None, Some(1), None]);
    check(&[(&of_user, 2), (&internal, 2)], [None, Some(2), Some(2)]);
}

#[test]
fn the_stored_short_ticks_and_cancellations_of_earlier_releases_keep_their_effects() {
    let mut log = Log::new(Limits::default());
    let put = |all: Transaction, key| all.put_for(key, "", Duration::from_millis(5));
    let _stored =
        log.transact(["a", "b", "c", "d", "e", "f"].into_iter().fold(Transaction::new(), put)).unwrap();
    let session = log.open_session(0, ALICE);

    // At the log time 7, a transaction of two steps, whose owner and id are all zeros.
    let stored = [&[7, 4][..], &[0; 16 + 3], &[0, 2, 2, 0, 2, 0]].concat();
    let short_tick = Proposal::decode(&stored, log.map.limits()).unwrap();
    assert!(!short_tick.request.is_client_write());
    log.apply(short_tick.at.0, short_tick.request);
    assert_eq!(log.map.len(), 3);

    let cancellation = transact(session, (1, 1), Transaction::new().when(Condition::at("k", u64::MAX)));
    assert!(cancellation.is_client_write());
    log.apply(7, cancellation);
    let late = log.apply(7, transact(session, (1, 1), Transaction::new().put("k", "late")));
    assert_eq!((late, log.value("k")), (refused(SessionError::NumberTaken), None));
}
