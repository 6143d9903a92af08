//! What the core knows of its disk.

use super::*;

#[test]
fn the_durable_index_excludes_synced_entries_that_were_truncated() {
    let mut log = log(&[1, 1, 1], 1000);
    let mut disk = DurabilityTracker::new(Term(1), Index(0), Index(0));
    let (first, batch) = disk.take_batch(IN_TERM_1, &log, 0).unwrap();
    assert_eq!((first, indexes(&batch.entries)), (BatchNumber(1), vec![1, 2, 3]));
    assert!(disk.take_batch(IN_TERM_1, &log, 0).is_none(), "nothing new");
    // While the batch is in flight, its last two entries are replaced.
    log.truncate(Index(1));
    disk.on_truncated(Position::new(1, 1));
    log.append(entry_of_size(2, 2, 10));
    disk.hard_state_changed();
    let (second, batch) = disk.take_batch(IN_TERM_1, &log, 0).unwrap();
    assert_eq!((batch.truncate, indexes(&batch.entries)), (Some(Position::new(1, 1)), vec![2]));
    disk.on_batches_durable(first, &mut Vec::new());
    assert_eq!(disk.durable_index(), Index(1));
    disk.check_invariants(&log, Term(2));
    disk.on_batches_durable(second, &mut Vec::new());
    assert_eq!(disk.durable_index(), Index(2));
}

#[test]
fn a_batch_truncates_to_the_lowest_point_and_only_submitted_entries() {
    let mut log = log(&[1, 1, 1, 1], 1000);
    let mut disk = DurabilityTracker::new(Term(1), Index(0), Index(3));
    let hard_state = HardState::default();
    log.truncate(Index(3)); // entry 4 was never handed out
    disk.on_truncated(Position::new(3, 1));
    assert!(!disk.has_batch(&log));
    log.truncate(Index(1));
    disk.on_truncated(Position::new(1, 1));
    log.append(entry_of_size(2, 2, 10));
    log.truncate(Index(1));
    disk.on_truncated(Position::new(1, 1));
    log.append(entry_of_size(2, 3, 10));
    let (_, batch) = disk.take_batch(hard_state, &log, 0).unwrap();
    assert_eq!(batch.truncate, Some(Position::new(1, 1)));
    assert_eq!(batch.entries.len(), 1);
    assert_eq!(batch.entries[0].position, Position::new(2, 3));
}

#[test]
fn the_disk_counts_as_stuck_only_after_the_sync_timeout() {
    let log = log(&[1], 1000);
    let mut disk = DurabilityTracker::new(Term(1), Index(0), Index(0));
    assert!(!disk.is_stuck(1000, 10), "no batch is in flight");
    let (number, _) = disk.take_batch(HardState::default(), &log, 5).unwrap();
    assert!(!disk.is_stuck(15, 10));
    assert!(disk.is_stuck(16, 10));
    disk.record_sync_duration(16, 1000);
    assert!(!disk.is_stuck(26, 10), "a part of the batch is durable, so the disk is working");
    assert!(disk.is_stuck(27, 10));
    disk.on_batches_durable(number, &mut Vec::new());
    assert!(!disk.is_stuck(1000, 10));
}

#[test]
fn the_recorded_slowest_sync_is_capped() {
    let mut disk = DurabilityTracker::new(Term(1), Index(0), Index(0));
    disk.take_batch(HardState::default(), &log(&[1], 1000), 0).unwrap();
    disk.record_sync_duration(6_000, 67);
    assert_eq!(disk.slowest_sync_ticks(), 67);
}

/// A hung disk must not make messages pile up without limit.
#[test]
fn a_bounded_number_of_messages_is_held_until_the_newest_batch_is_durable() {
    let mut disk = DurabilityTracker::new(Term(1), Index(0), Index(0));
    let mut leaving = Vec::new();
    let mut hold_and_release = |disk: &mut DurabilityTracker, count| {
        let body = MessageBody::VoteReply { granted: false };
        let message = Outbound { to: NodeId(2), message: Message { term: Term(1), body } };
        (0..count).for_each(|_| disk.hold_message_until_durable(message.clone()));
        disk.release_held_messages(&mut leaving);
        std::mem::take(&mut leaving).len()
    };
    assert_eq!(hold_and_release(&mut disk, 1), 1, "no batch is in flight");
    let (first, _) = disk.take_batch(IN_TERM_1, &log(&[1], 1000), 0).unwrap();
    assert_eq!(hold_and_release(&mut disk, 2), 0);
    disk.force_batch();
    let (second, _) = disk.take_batch(IN_TERM_1, &log(&[1], 1000), 0).unwrap();
    assert_eq!(hold_and_release(&mut disk, 5_000), 0);
    disk.check_invariants(&log(&[1], 1000), Term(1));
    disk.on_batches_durable(first, &mut leaving);
    assert_eq!(std::mem::take(&mut leaving).len(), 2);
    disk.on_batches_durable(second, &mut leaving);
    assert_eq!(leaving.len(), 4_094);
}

#[test]
fn only_the_newest_snapshot_is_recorded_in_a_batch() {
    let log = log(&[1, 1, 1], 1000);
    let mut disk = DurabilityTracker::new(Term(1), Index(0), Index(3));
    let snapshot = |index| SnapshotId { position: Position::new(index, 1), length: 0, digest: [0; 32] };
    let mark = |index| SnapshotMark { snapshot: snapshot(index), reset: false };
    assert!(disk.queue_snapshot_mark(mark(2)));
    assert!(!disk.queue_snapshot_mark(mark(2)));
    assert!(!disk.queue_snapshot_mark(mark(1)));
    let (number, batch) = disk.take_batch(HardState::default(), &log, 0).unwrap();
    assert_eq!(batch.snapshot, Some(mark(2)));
    assert_eq!(disk.on_batches_durable(number, &mut Vec::new()), Some(snapshot(2)));
}
