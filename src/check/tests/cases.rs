//! Hand-written cases: correct histories are not flagged, and each checker that can see a violation counts it once, under its
//! kind.

use super::operations::{TextOperation, TextRequest, TextResponse, history};
use crate::check::ViolationKind::{
    self, Doubled, Lost, Miscompared, NeverSent, NoOrder, Reordered, StaleRead, TornRead,
};
use crate::check::{CheckTally, LinearizabilityCheckCounts, Violations, run_linearizability_checkers};

const LOG: &str = "log";
const REGISTER: &str = "register";

fn text_operation(
    key: &'static str,
    number: u32,
    request: TextRequest,
    (invoked, returned): (u64, u64),
    index: u64,
    response: TextResponse,
) -> TextOperation {
    TextOperation { client: 1, number, key, request, invoked, returned, index, response, is_last: false }
}

fn token(number: u32) -> String {
    format!("c1-{number:06};")
}

fn text(numbers: &[u32]) -> String {
    numbers.iter().map(|number| token(*number)).collect()
}

fn append(number: u32, times: (u64, u64), index: u64) -> TextOperation {
    text_operation(LOG, number, TextRequest::Append(token(number)), times, index, TextResponse::Stored(index))
}

fn put(number: u32, times: (u64, u64), index: u64) -> TextOperation {
    text_operation(
        REGISTER,
        number,
        TextRequest::Put(token(number)),
        times,
        index,
        TextResponse::Stored(index),
    )
}

/// A read of these tokens at this version, from the state at `index`.
fn get(key: &'static str, times: (u64, u64), index: u64, (version, numbers): (u64, &[u32])) -> TextOperation {
    let response =
        if numbers.is_empty() { TextResponse::Absent } else { TextResponse::Found(version, text(numbers)) };
    text_operation(key, 90 + times.0 as u32, TextRequest::Get, times, index, response)
}

fn last(key: &'static str, seen: (u64, &[u32])) -> TextOperation {
    TextOperation { is_last: true, ..get(key, (1_000, 1_001), 20, seen) }
}

/// Three appends one after the other, a fourth unknown, a fifth refused, and reads in between.
fn log() -> Vec<TextOperation> {
    vec![
        append(1, (0, 10), 5),
        append(2, (20, 30), 6),
        append(3, (40, 50), 9),
        TextOperation { response: TextResponse::Unknown, ..append(4, (45, 90), 0) },
        TextOperation { response: TextResponse::Refused, ..append(5, (60, 70), 0) },
        get(LOG, (1, 2), 4, (0, &[])),
        get(LOG, (12, 13), 5, (5, &[1])),
        get(LOG, (35, 60), 7, (6, &[1, 2])),
        get(LOG, (61, 62), 9, (9, &[1, 2, 3])),
        last(LOG, (9, &[1, 2, 3])),
    ]
}

/// Two puts one after the other, a third unknown, a fourth refused.
fn register() -> Vec<TextOperation> {
    vec![
        put(1, (0, 10), 3),
        put(2, (20, 30), 4),
        TextOperation { response: TextResponse::Unknown, ..put(3, (25, 90), 0) },
        TextOperation { response: TextResponse::Refused, ..put(4, (25, 26), 0) },
        get(REGISTER, (11, 12), 3, (3, &[1])),
        get(REGISTER, (21, 22), 3, (3, &[1])),
        get(REGISTER, (31, 32), 4, (4, &[2])),
        last(REGISTER, (4, &[2])),
    ]
}

/// The append-only history without its reads, and with another final value.
fn appends_ending_as(numbers: &[u32]) -> Vec<TextOperation> {
    let mut ops = log();
    ops.retain(|op| op.request != TextRequest::Get);
    ops.push(last(LOG, (9, numbers)));
    ops
}

fn with(mut ops: Vec<TextOperation>, more: TextOperation) -> Vec<TextOperation> {
    ops.push(more);
    ops
}

fn kinds(findings: &Violations) -> Vec<(&'static str, u64)> {
    findings.counts_by_kind_name().collect()
}

fn counts(expected: &[(ViolationKind, u64)]) -> Vec<(&'static str, u64)> {
    let mut findings = Violations::default();
    for (kind, count) in expected {
        (0..*count).for_each(|_| findings.note(*kind, String::new));
    }
    findings.counts_by_kind_name().collect()
}

/// Checks the order checker's findings, and whether the witness and search checkers find anything.
#[track_caller]
fn assert_findings(ops: &[TextOperation], order: &[(ViolationKind, u64)], witness: bool, search: bool) {
    let verdict = run_linearizability_checkers(&history(ops));
    assert_eq!(kinds(&verdict.order), counts(order), "{verdict}");
    assert_eq!(!verdict.witness.is_clean(), witness, "{verdict}");
    assert_eq!(kinds(&verdict.search), counts(if search { &[(NoOrder, 1)] } else { &[] }), "{verdict}");
    assert_eq!((verdict.checks.undecided_count(), verdict.checks.ordered), (0, 1), "{verdict}");
}

#[test]
fn linearizable_histories_are_not_flagged() {
    assert_findings(&log(), &[], false, false);
    assert_findings(&register(), &[], false, false);
}

#[test]
fn a_write_without_a_response_may_take_effect_once() {
    let mut ops = log();
    ops.pop();
    assert_findings(&with(ops, last(LOG, (12, &[1, 2, 3, 4]))), &[], false, false);
    let mut ops = register();
    ops.pop();
    assert_findings(&with(ops, last(REGISTER, (7, &[3]))), &[], false, false);
}

#[test]
fn a_missing_acknowledged_append_is_flagged_as_lost() {
    assert_findings(&appends_ending_as(&[1, 3]), &[(Lost, 1)], true, true);
    assert_findings(&appends_ending_as(&[]), &[(Lost, 3)], true, true);
    let mut ops = log();
    ops.pop();
    // Earlier reads had seen the missing token.
    assert_findings(&with(ops, last(LOG, (9, &[1, 3]))), &[(Lost, 1), (TornRead, 2)], true, true);
}

#[test]
fn an_append_that_appears_twice_is_flagged_as_doubled() {
    for numbers in [&[1, 2, 2, 3][..], &[1, 2, 3, 1], &[1, 2, 3, 4, 4]] {
        assert_findings(&appends_ending_as(numbers), &[(Doubled, 1)], true, true);
    }
}

#[test]
fn swapped_appends_are_flagged_unless_they_were_concurrent() {
    assert_findings(&appends_ending_as(&[1, 3, 2]), &[(Reordered, 1)], true, true);
    // The fourth was sent after two others had been acknowledged, and concurrently with the third.
    assert_findings(&appends_ending_as(&[4, 1, 2, 3]), &[(Reordered, 2)], true, true);
    assert_findings(&appends_ending_as(&[1, 2, 4, 3]), &[], false, false);
}

#[test]
fn versions_that_contradict_the_append_order_are_flagged() {
    let mut ops = appends_ending_as(&[1, 2, 3]);
    ops[1].response = TextResponse::Stored(10);
    assert_findings(&ops, &[(Reordered, 1)], true, true);
}

#[test]
fn a_value_that_was_never_sent_or_was_refused_is_flagged() {
    assert_findings(&appends_ending_as(&[1, 2, 3, 77]), &[(NeverSent, 1)], true, true);
    assert_findings(&appends_ending_as(&[1, 2, 3, 5]), &[(NeverSent, 1)], true, true);
    let mut ops = appends_ending_as(&[]);
    let end = ops.last_mut().expect("a last get");
    end.response = TextResponse::Found(9, text(&[1, 2, 3]) + "c1-00");
    assert_findings(&ops, &[(NeverSent, 1)], true, true);
}

#[test]
fn a_read_that_misses_an_acknowledged_write_is_flagged_as_stale() {
    assert_findings(&with(log(), get(LOG, (31, 32), 6, (5, &[1]))), &[(StaleRead, 1)], true, true);
    assert_findings(&with(log(), get(LOG, (31, 32), 6, (0, &[]))), &[(StaleRead, 1)], true, true);
    assert_findings(&with(log(), get(LOG, (29, 32), 5, (5, &[1]))), &[], false, false);
}

#[test]
fn a_read_that_sees_less_than_an_earlier_read_is_flagged_as_stale() {
    // While the second append was in flight one read saw it, and a later one did not.
    let ops = with(log(), get(LOG, (21, 22), 6, (6, &[1, 2])));
    assert_findings(&with(ops, get(LOG, (23, 24), 6, (5, &[1]))), &[(StaleRead, 1)], true, true);
}

#[test]
fn a_read_of_a_value_that_the_key_never_had_is_flagged_as_torn() {
    for numbers in [&[1, 3][..], &[3, 2, 1]] {
        assert_findings(&with(log(), get(LOG, (61, 62), 9, (9, numbers))), &[(TornRead, 1)], true, true);
    }
    assert_findings(&with(log(), get(LOG, (61, 62), 9, (8, &[1, 2, 3]))), &[(TornRead, 1)], true, true);
}

#[test]
fn a_read_before_the_write_was_sent_is_flagged() {
    assert_findings(&with(log(), get(LOG, (15, 19), 6, (6, &[1, 2]))), &[(NeverSent, 1)], true, true);
    // It also orders the second write, which was sent later, after a version that was already seen.
    let expected = [(Reordered, 1), (NeverSent, 1), (StaleRead, 1)];
    assert_findings(&with(register(), get(REGISTER, (15, 19), 4, (4, &[2]))), &expected, true, true);
}

#[test]
fn a_final_read_that_misses_the_last_put_is_flagged_as_lost() {
    for end in [(3, &[1][..]), (0, &[])] {
        let mut ops = register();
        ops.pop();
        assert_findings(&with(ops, last(REGISTER, end)), &[(Lost, 1)], true, true);
    }
}

#[test]
fn a_put_seen_with_two_versions_is_flagged_as_doubled() {
    let mut ops = register();
    ops.pop();
    assert_findings(&with(ops, last(REGISTER, (6, &[1]))), &[(Doubled, 1)], true, true);
    let mut ops = register();
    ops.pop();
    for times in [(50, 51), (52, 53)] {
        ops.push(get(REGISTER, times, 8, (8, &[2])));
    }
    assert_findings(&with(ops, last(REGISTER, (9, &[3]))), &[(Doubled, 1)], true, true);
}

#[test]
fn stale_and_foreign_values_of_a_register_are_flagged() {
    assert_findings(&with(register(), get(REGISTER, (31, 32), 4, (3, &[1]))), &[(StaleRead, 1)], true, true);
    for number in [77, 4] {
        assert_findings(
            &with(register(), get(REGISTER, (33, 34), 4, (4, &[number]))),
            &[(NeverSent, 1)],
            true,
            true,
        );
    }
    assert_findings(&with(register(), get(REGISTER, (33, 34), 4, (4, &[3]))), &[(TornRead, 1)], true, true);
}

#[test]
fn put_versions_that_contradict_real_time_are_flagged() {
    let ops = vec![put(1, (0, 10), 3), put(2, (20, 30), 2), last(REGISTER, (3, &[1]))];
    assert_findings(&ops, &[(Reordered, 1)], true, true);
}

#[test]
fn without_a_final_read_stale_reads_are_still_found_by_witness_and_search() {
    let mut ops = log();
    ops.pop();
    let verdict = run_linearizability_checkers(&history(&ops));
    assert!(verdict.is_clean() && verdict.checks.ordered == 0, "{verdict}");
    ops.push(get(LOG, (63, 64), 9, (6, &[1, 2])));
    let verdict = run_linearizability_checkers(&history(&ops));
    assert_eq!((verdict.witness.count(StaleRead), verdict.search.count(NoOrder)), (1, 1), "{verdict}");
}

#[test]
fn impossible_compare_and_delete_results_are_flagged() {
    let swap = |version, number, times, index, response| {
        text_operation(REGISTER, number, TextRequest::Compare(version, token(number)), times, index, response)
    };
    let remove = |times, existed| {
        text_operation(REGISTER, 80, TextRequest::Delete, times, 9, TextResponse::Deleted(existed))
    };
    for (more, right) in [
        (swap(4, 9, (40, 50), 9, TextResponse::Stored(9)), true),
        (swap(3, 9, (40, 50), 9, TextResponse::Stored(9)), false),
        (swap(0, 9, (40, 50), 9, TextResponse::Stored(9)), false),
        (swap(3, 9, (40, 50), 9, TextResponse::Mismatch(4)), true),
        (swap(3, 9, (40, 50), 9, TextResponse::Mismatch(3)), false),
        (swap(3, 9, (40, 50), 9, TextResponse::Mismatch(0)), false),
        (remove((40, 50), true), true),
        (remove((40, 50), false), false),
    ] {
        let verdict =
            run_linearizability_checkers(&history(&[put(1, (0, 10), 3), put(2, (20, 30), 4), more.clone()]));
        let expected = if right { vec![] } else { counts(&[(Miscompared, 1)]) };
        assert_eq!(kinds(&verdict.witness), expected, "{more:?}\n{verdict}");
        assert_eq!(verdict.search.is_clean(), right, "{more:?}\n{verdict}");
    }
}

#[test]
fn a_key_with_two_equal_appends_skips_the_order_checker_but_not_the_others() {
    let ops = [append(1, (0, 10), 5), append(1, (20, 30), 6), last(LOG, (6, &[1, 1]))];
    let verdict = run_linearizability_checkers(&history(&ops));
    assert!(
        verdict.is_clean() && (verdict.checks.ordered, verdict.checks.answers.checks) == (0, 3),
        "{verdict}"
    );
    let ops = [append(1, (0, 10), 5), append(1, (20, 30), 6), last(LOG, (6, &[1]))];
    let verdict = run_linearizability_checkers(&history(&ops));
    assert!(!verdict.witness.is_clean() && !verdict.search.is_clean(), "{verdict}");
}

/// Forty appends without a response, and a value that none of them wrote: there are too many orders to try.
#[test]
fn a_search_that_exceeds_its_budget_is_unknown_and_fails_the_verdict() {
    let mut ops: Vec<TextOperation> = (1..=40)
        .map(|number| TextOperation { response: TextResponse::Unknown, ..append(number, (0, 1), 0) })
        .collect();
    let strange =
        text_operation(LOG, 99, TextRequest::Get, (10, 11), 0, TextResponse::Found(0, "z".repeat(4_000)));
    ops.push(strange);
    let verdict = run_linearizability_checkers(&history(&ops));
    assert_eq!(verdict.checks.windows, CheckTally { checks: 1, unknown: 1 }, "{verdict}");
    assert!(
        verdict.is_clean()
            && !verdict.is_clean_and_conclusive()
            && verdict.to_string().contains("of a kind is unknown"),
        "{verdict}"
    );
}

/// Between two responses lie more indeterminate appends than the witness checker tracks. No later response of that key is
/// checked, and each counts as unknown.
#[test]
fn each_response_that_the_witness_cannot_check_counts_as_unknown() {
    let mut ops = vec![append(1, (0, 10), 5)];
    ops.extend((1..=64).map(|number| TextOperation {
        response: TextResponse::Unknown,
        ..append(100 + number, (20, 21), 0)
    }));
    ops.extend((2..=4).map(|number| {
        append(number, (20 * u64::from(number), 20 * u64::from(number) + 10), 100 + u64::from(number))
    }));
    let verdict = run_linearizability_checkers(&history(&ops));
    assert_eq!(verdict.checks.answers, CheckTally { checks: 4, unknown: 3 }, "{verdict}");
}

#[test]
fn many_passed_checks_of_one_checker_do_not_hide_unknown_results_of_another() {
    let budget = |checks, unknown| CheckTally { checks, unknown };
    for (answers, windows, too_many) in [
        (budget(1_000, 1), budget(1_000, 1), false),
        (budget(999, 1), budget(1_000_000, 0), true),
        (budget(1_000_000, 0), budget(999, 1), true),
        (budget(0, 0), budget(0, 0), false),
    ] {
        let checks = LinearizabilityCheckCounts { ordered: 1_000_000, answers, windows };
        assert_eq!(checks.has_too_many_undecided(), too_many, "{checks:?}");
    }
}
