//! The log in memory.

use super::*;

#[test]
fn the_log_finds_the_term_of_an_index_and_the_bounds_of_a_term() {
    let log = log(&[1, 1, 4, 4, 5], 1000);
    let check = |index, first, term| {
        assert_eq!(log.term_at(Index(index)), Some(Term(term)));
        assert_eq!(log.first_of_term(Index(index)), Some(Index(first)));
    };
    check(1, 1, 1);
    check(2, 1, 1);
    check(3, 3, 4);
    check(4, 3, 4);
    check(5, 5, 5);
    assert_eq!(log.term_at(Index(6)), None);
    let check = |term, last| assert_eq!(log.last_index_up_to_term(Term(term)), Index(last), "term {term}");
    check(0, 0);
    check(1, 2);
    check(3, 2);
    check(4, 4);
    check(9, 5);
}

#[test]
fn the_log_size_stays_correct_through_truncation_compaction_and_reset() {
    let mut log = log(&[1, 1, 2, 2, 2], 1000);
    let frame = frame_len(10);
    assert_eq!(log.frame_bytes_above_snapshot(), 5 * frame);
    log.truncate(Index(4));
    assert_eq!(log.frame_bytes_above_snapshot(), 4 * frame);
    log.compact(Index(3), 0);
    assert_eq!(log.frame_bytes_above_snapshot(), frame);
    log.check_invariants();
    log.compact(Index(2), 0); // late news of an older one
    assert_eq!(log.frame_bytes_above_snapshot(), frame);
    assert_eq!(log.payload_bytes(Index(1), Index(9)), 40);
    log.reset(Position::new(9, 3));
    assert_eq!((log.frame_bytes_above_snapshot(), log.last()), (0, Position::new(9, 3)));
    log.append(entry_of_size(10, 3, 10));
    log.check_invariants();
}

#[test]
fn the_log_evicts_only_sealed_or_compacted_entries() {
    let mut log = log(&[1, 1, 1, 1, 1], 25);
    let mut store = Store((1..=5).map(|index| entry_of_size(index, 1, 10)).collect());
    let read = |log: &RaftLog, from, store: &mut dyn EvictedEntries| {
        let read = log.read(Index(from), Index(5), limits(9, 1000), store);
        read.map(|entries| indexes(&entries.unwrap()))
    };
    assert_eq!(read(&log, 1, &mut NoStore).unwrap(), [1, 2, 3, 4, 5]);
    log.mark_evictable_through(Index(2));
    log.check_invariants();
    assert!(read(&log, 2, &mut NoStore).is_err());
    assert_eq!(read(&log, 3, &mut NoStore).unwrap(), [3, 4, 5]);
    // A read from the disk ends with the sealed entries.
    assert_eq!(read(&log, 1, &mut store).unwrap(), [1, 2]);
    // Entries below the snapshot are dropped for good.
    log.compact(Index(4), 0);
    log.check_invariants();
    assert_eq!(log.base(), Position::new(3, 1));
    assert_eq!(log.term_at(Index(2)), None);
}

#[test]
fn a_reader_reaches_the_tail_although_an_entry_is_evicted_during_its_read() {
    let mut log = log(&[1, 1, 1, 1, 1], 30);
    log.mark_evictable_through(Index(4));
    let mut store = Store((1..=4).map(|index| entry_of_size(index, 1, 10)).collect());
    let from_disk = log.read(Index(1), Index(5), limits(9, 1000), &mut store).unwrap().unwrap();

    log.append(entry_of_size(6, 1, 10));
    let next = from_disk.last().unwrap().position.index.next();
    let from_memory = log.read(next, Index(6), limits(9, 1000), &mut NoStore).unwrap().unwrap();
    assert_eq!(indexes(&[from_disk, from_memory].concat()), [1, 2, 3, 4, 5, 6]);
}

#[test]
fn a_log_read_respects_its_limits_but_returns_at_least_one_entry() {
    let log = log(&[1, 1, 1, 1, 1], 1000);
    let check = |from, through, limits, expected: &[u64]| {
        let read = log.read(Index(from), Index(through), limits, &mut NoStore).unwrap().unwrap();
        assert_eq!(indexes(&read), expected, "{from}..={through} within {limits:?}");
    };
    check(1, 5, limits(3, 1000), &[1, 2, 3]);
    check(1, 5, limits(9, 20), &[1, 2]);
    check(1, 5, limits(9, 29), &[1, 2]);
    check(1, 5, limits(9, 1), &[1]);
    check(4, 5, limits(9, 1000), &[4, 5]);
    check(2, 3, limits(9, 1000), &[2, 3]);
}

#[test]
fn missing_or_mismatched_entries_from_the_store_are_an_error() {
    let mut log = log(&[1, 1, 1, 1, 1], 0);
    log.mark_evictable_through(Index(5));
    let read = |mut store: Store| log.read(Index(1), Index(5), limits(9, 1000), &mut store);
    assert!(matches!(read(Store(Vec::new())), Err(EvictedReadError::Missing { from: Index(1) })));
    assert!(matches!(read(Store(vec![entry_of_size(2, 1, 10)])), Err(EvictedReadError::Mismatch { .. })));
    assert!(matches!(read(Store(vec![entry_of_size(1, 2, 10)])), Err(EvictedReadError::Mismatch { .. })));
    let gap = Store(vec![entry_of_size(1, 1, 10), entry_of_size(3, 1, 10)]);
    assert!(matches!(read(gap), Err(EvictedReadError::Mismatch { wanted: Index(2), .. })));
}
