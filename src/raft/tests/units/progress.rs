//! What a leader knows of one follower.

use super::*;

fn replicating(matched: u64) -> FollowerProgress {
    let mut progress = FollowerProgress::new(Index(matched), limits(2, 100), 0);
    progress.record_sent_append(Index(matched), 0, Index(0));
    assert!(progress.on_accepted(Index(matched), false, Index(0), Index(0)));
    assert_eq!(progress.replication_mode(), ReplicationMode::Replicate);
    progress
}

#[test]
fn appends_in_flight_are_limited_by_count_and_bytes() {
    let mut progress = replicating(5);
    let last = Index(20);
    progress.record_sent_append(Index(6), 10, Index(0));
    assert!(progress.may_send(last));
    progress.record_sent_append(Index(7), 10, Index(0));
    assert!(!progress.may_send(last), "two appends are in flight");
    assert!(progress.on_accepted(Index(6), false, Index(0), Index(0)));
    assert!(progress.may_send(last));
    progress.record_sent_append(Index(8), 100, Index(0));
    assert!(progress.on_accepted(Index(7), false, Index(0), Index(0)));
    assert!(!progress.may_send(last), "a hundred bytes are in flight");
    assert!(progress.on_accepted(Index(8), false, Index(0), Index(0)));
    assert!(!progress.may_send(Index(8)), "nothing is left to send");
}

#[test]
fn an_acknowledgement_beyond_the_sent_entries_is_ignored() {
    let mut progress = replicating(5);
    assert!(!progress.on_accepted(Index(6), false, Index(0), Index(0)));
    assert_eq!(progress.matched(), Index(5));
    assert!(progress.on_accepted(Index(3), false, Index(0), Index(0)), "a late acknowledgement");
    assert_eq!(progress.matched(), Index(5));
}

#[test]
fn a_rejection_lowers_the_next_index_by_at_least_one() {
    let mut progress = FollowerProgress::new(Index(9), limits(2, 100), 0);
    let mut number = progress.record_sent_append(Index(9), 0, Index(0));
    // A useless hint: the follower claims a last index at or above the probed one.
    for prev in (0..=9).rev() {
        let refusal = progress.on_rejected(number, Index(prev), Index(9), None, Index(10));
        assert_eq!(refusal, AppendRejectionEffect::BackUp);
        assert_eq!(progress.next(), Index(prev).max(Index(1)));
        number = progress.record_sent_append(Index(prev), 0, Index(0));
    }
}

#[test]
fn follower_data_loss_is_confirmed_only_by_a_probe_sent_after_the_first_sign() {
    let mut progress = replicating(5);
    let reject = |progress: &mut FollowerProgress, number| {
        progress.on_rejected(number, Index(5), Index(2), None, Index(3))
    };
    let before = progress.record_sent_append(Index(5), 0, Index(0));
    assert_eq!(reject(&mut progress, before), AppendRejectionEffect::BackUp);
    assert_eq!(progress.index_counted_for_commit(), Index(0));
    let after = progress.record_sent_append(Index(5), 0, Index(0));
    assert_eq!(
        reject(&mut progress, before),
        AppendRejectionEffect::Late,
        "this rejection may be as late as the first"
    );
    assert_eq!(reject(&mut progress, after + 1), AppendRejectionEffect::Late, "no append had this number");
    let expected = AppendRejectionEffect::Regressed { acknowledged: Index(5), shown: Index(2) };
    assert_eq!(reject(&mut progress, after), expected);
    assert_eq!(progress.next(), Index(3));
    progress.record_sent_append(Index(4), 0, Index(0));
    assert!(!progress.on_accepted(Index(5), false, Index(0), Index(0)), "a response from before the loss");
    assert!(progress.on_accepted(Index(4), false, Index(0), Index(0)));
    assert_eq!(progress.index_counted_for_commit(), Index(0));
    progress.record_sent_append(Index(6), 0, Index(0));
    for number in [before, after] {
        assert_eq!(
            reject(&mut progress, number),
            AppendRejectionEffect::Late,
            "this loss was reported already"
        );
    }
    assert_eq!((progress.matched(), progress.next()), (Index(4), Index(7)), "the progress is unchanged");
    let reject_behind = |progress: &mut FollowerProgress, number| {
        progress.on_rejected(number, Index(4), Index(3), None, Index(4))
    };
    // A rejection that later responses have overtaken, which can happen with any follower.
    let overtaken = progress.record_sent_append(Index(6), 0, Index(0));
    assert_eq!(
        reject_behind(&mut progress, overtaken),
        AppendRejectionEffect::BackUp,
        "a new suspicion of data loss"
    );
    assert_eq!(reject_behind(&mut progress, overtaken), AppendRejectionEffect::Late);
    assert!(progress.on_accepted(Index(6), false, Index(0), Index(0)));
    assert_eq!(progress.index_counted_for_commit(), Index(6));
}

/// The follower loses more before it has regained the acknowledged entries.
#[test]
fn a_second_data_loss_is_reported_before_the_follower_has_recovered_from_the_first() {
    let mut progress = replicating(5);
    let lose = |progress: &mut FollowerProgress, prev, last| {
        let number = progress.record_sent_append(Index(prev), 0, Index(0));
        progress.on_rejected(number, Index(prev), Index(last), None, Index(last + 1))
    };
    let named = |last| AppendRejectionEffect::Regressed { acknowledged: Index(5), shown: Index(last) };
    assert_eq!(lose(&mut progress, 5, 2), AppendRejectionEffect::BackUp);
    assert_eq!(lose(&mut progress, 5, 2), named(2));
    progress.record_sent_append(Index(4), 0, Index(0));
    assert!(progress.on_accepted(Index(4), false, Index(0), Index(0)));
    assert_eq!(lose(&mut progress, 4, 1), AppendRejectionEffect::BackUp, "the rejection may be late");
    assert_eq!(lose(&mut progress, 4, 1), named(1));
    assert_eq!((progress.index_counted_for_commit(), progress.next()), (Index(0), Index(2)));
}

/// The follower's log is long enough, but has a different entry at an acknowledged index.
#[test]
fn a_conflict_at_an_acknowledged_index_counts_as_data_loss() {
    let mut progress = replicating(5);
    let mut reject = || {
        let number = progress.record_sent_append(Index(5), 0, Index(0));
        progress.on_rejected(number, Index(5), Index(9), Some(Position::new(4, 1)), Index(4))
    };
    assert_eq!(reject(), AppendRejectionEffect::BackUp);
    assert_eq!(reject(), AppendRejectionEffect::Regressed { acknowledged: Index(5), shown: Index(3) });
    assert_eq!(progress.index_counted_for_commit(), Index(0));
}

/// One of several appends in flight is lost. The others are rejected, and each rejection may arrive after the acknowledgement of
/// the resent entries.
#[test]
fn a_series_of_late_rejections_is_not_reported_as_data_loss() {
    let mut progress = replicating(5);
    let reject = |progress: &mut FollowerProgress, number| {
        progress.on_rejected(number, Index(5), Index(3), None, Index(4))
    };
    let refused: Vec<u64> = (0..10).map(|_| progress.record_sent_append(Index(5), 0, Index(0))).collect();
    assert_eq!(reject(&mut progress, refused[0]), AppendRejectionEffect::BackUp);
    for (now, number) in (1..).zip(&refused[1..]) {
        progress.end_heartbeat_interval();
        progress.follow_up_if_overdue(now, 10);
        assert!(progress.may_send(Index(5)), "the follower is probed again");
        progress.record_sent_append(Index(5), 0, Index(0));
        assert_eq!(reject(&mut progress, *number), AppendRejectionEffect::Late);
    }
    assert!(progress.on_accepted(Index(5), false, Index(0), Index(0)));
    assert_eq!(
        (progress.index_counted_for_commit(), progress.replication_mode()),
        (Index(5), ReplicationMode::Replicate)
    );
    assert_eq!(
        reject(&mut progress, refused[9]),
        AppendRejectionEffect::BackUp,
        "a new suspicion starts over"
    );
}
