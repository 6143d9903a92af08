//! One violation injected into a correct history, and the checkers that must find it. Each is injected into dozens of histories;
//! every message has the seed.

use raftmap_storage::random::SplitMix64;

use super::operations::{TextOperation, TextRequest, TextResponse, history};
use super::world::{HistoryShape, SHAPE, pick, rng_for, run};
use crate::check::{LinearizabilityCheckCounts, run_linearizability_checkers};

/// The checkers that must find it: order, witness, search.
const ALL: [bool; 3] = [true, true, true];
const NOT_ORDER: [bool; 3] = [false, true, true];
const WITNESS: [bool; 3] = [false, true, false];

#[test]
fn generated_linearizable_histories_are_never_flagged() {
    let shapes = [
        SHAPE,
        HistoryShape { unknown: 0, ..SHAPE },
        HistoryShape { unknown: 4, clients: 4, ..SHAPE },
        HistoryShape { clients: 8, operations: 100, unknown: 0, ..SHAPE },
        HistoryShape { last: false, clients: 3, ..SHAPE },
    ];
    for (number, shape) in shapes.into_iter().enumerate() {
        let mut checks = LinearizabilityCheckCounts::default();
        for seed in 0..sample!(16, 40) {
            let verdict = run_linearizability_checkers(&history(&run(shape, seed)));
            assert!(verdict.is_clean(), "shape {number}, seed {seed}:\n{verdict}");
            checks += verdict.checks;
        }
        // Without the final value of an append-only key, indeterminate appends have too many possible positions.
        assert!(!checks.has_too_many_undecided() || !shape.last, "shape {number}: {checks:?}");
    }
}

/// Injects the violation into many histories. The expected checkers must find it each time.
#[track_caller]
fn check_injection_is_found(
    shape: HistoryShape,
    [order, witness, search]: [bool; 3],
    inject: impl Fn(&mut Vec<TextOperation>, &mut SplitMix64) -> bool,
) {
    let seeds = sample!(16, 40);
    let mut count = 0;
    for seed in 0..seeds {
        let mut ops = run(shape, seed);
        if !inject(&mut ops, &mut rng_for(seed, 1)) {
            continue;
        }
        count += 1;
        let verdict = run_linearizability_checkers(&history(&ops));
        assert!(!order || !verdict.order.is_clean(), "seed {seed}: not seen by order\n{verdict}");
        assert!(!witness || !verdict.witness.is_clean(), "seed {seed}: not seen by witness\n{verdict}");
        assert!(!search || !verdict.search.is_clean(), "seed {seed}: not seen by search\n{verdict}");
        assert!(!verdict.is_clean_and_conclusive(), "seed {seed}");
    }
    assert!(count > seeds / 3, "only {count} histories allowed the injection");
}

fn positions_where(ops: &[TextOperation], wanted: impl Fn(&TextOperation) -> bool) -> Vec<usize> {
    (0..ops.len()).filter(|at| wanted(&ops[*at])).collect()
}

fn is_append_only(op: &TextOperation) -> bool {
    op.key.starts_with("log")
}

fn is_register(op: &TextOperation) -> bool {
    op.key.starts_with("reg")
}

/// The pairs of operations on one key in which the second began after the first had returned.
fn pairs(
    ops: &[TextOperation],
    first: impl Fn(&TextOperation) -> bool,
    second: impl Fn(&TextOperation, &TextOperation) -> bool,
) -> Vec<(usize, usize)> {
    let mut pairs = Vec::new();
    for one in positions_where(ops, first) {
        let follows = |op: &TextOperation| op.key == ops[one].key && op.invoked > ops[one].returned;
        pairs.extend(
            positions_where(ops, |op| follows(op) && second(&ops[one], op))
                .into_iter()
                .map(|other| (one, other)),
        );
    }
    pairs
}

/// Changes the value that each get of `key` found.
fn change_read_values(ops: &mut [TextOperation], key: &str, change: impl Fn(&str) -> String) {
    for op in ops.iter_mut().filter(|op| op.key == key) {
        if let TextResponse::Found(_, value) = &mut op.response {
            *value = change(value);
        }
    }
}

/// The response of a get just before the write at `position`, as far as the reads show it.
fn response_before(ops: &[TextOperation], position: usize) -> Option<TextResponse> {
    let key = ops[position].key;
    let version = ops[position].stored()?;
    let mut older =
        ops.iter().filter(|op| op.key == key && op.found().is_some_and(|(found, _)| found < version));
    Some(older.next_back().map_or(TextResponse::Absent, |op| op.response.clone()))
}

#[test]
fn an_injected_stale_read_is_found_by_all_checkers() {
    for kind in [is_append_only as fn(&TextOperation) -> bool, is_register] {
        check_injection_is_found(SHAPE, ALL, |ops, rng| {
            let write = |op: &TextOperation| kind(op) && op.stored().is_some();
            let pairs = pairs(ops, write, |_, op| !op.is_last && op.found().is_some());
            let Some((write, read)) = pick(rng, &pairs) else { return false };
            ops[read].response = response_before(ops, write).expect("it was stored");
            true
        });
    }
}

#[test]
fn an_injected_lost_append_is_found_by_all_checkers() {
    check_injection_is_found(SHAPE, ALL, |ops, rng| {
        let Some(append) = pick(rng, &positions_where(ops, |op| is_append_only(op) && op.is_acked_write()))
        else {
            return false;
        };
        let (key, token) = (ops[append].key, ops[append].token().expect("an append").to_string());
        change_read_values(ops, key, |value| value.replace(&token, ""));
        true
    });
}

#[test]
fn an_injected_lost_put_is_found_by_all_checkers() {
    check_injection_is_found(SHAPE, ALL, |ops, rng| {
        let is_put = |op: &TextOperation| is_register(op) && op.stored().is_some();
        let pairs = pairs(ops, is_put, |_, op| op.is_last);
        let Some((write, last)) = pick(rng, &pairs) else { return false };
        ops[last].response = response_before(ops, write).expect("it was stored");
        true
    });
}

#[test]
fn injected_swapped_appends_are_found_by_all_checkers() {
    check_injection_is_found(SHAPE, ALL, |ops, rng| {
        let acked = |op: &TextOperation| is_append_only(op) && op.is_acked_write();
        let Some((one, other)) = pick(rng, &pairs(ops, acked, |_, op| acked(op))) else { return false };
        let token = |at: usize| ops[at].token().expect("an append").to_string();
        let (key, a, b) = (ops[one].key, token(one), token(other));
        change_read_values(ops, key, |value| value.replace(&a, "#").replace(&b, &a).replace('#', &b));
        true
    });
}

#[test]
fn an_injected_duplicate_append_is_found_whether_or_not_it_was_acknowledged() {
    for unknown in [false, true] {
        check_injection_is_found(SHAPE, ALL, |ops, rng| {
            let Some(last) = pick(rng, &positions_where(ops, |op| op.is_last && is_append_only(op))) else {
                return false;
            };
            let Some((version, value)) = ops[last].found() else { return false };
            let value = value.to_string();
            let there = |op: &TextOperation| {
                op.key == ops[last].key
                    && (op.response == TextResponse::Unknown) == unknown
                    && op.token().is_some_and(|token| value.contains(token))
            };
            let Some(append) = pick(rng, &positions_where(ops, there)) else { return false };
            let token = ops[append].token().expect("an append");
            ops[last].response = TextResponse::Found(version, format!("{value}{token}"));
            true
        });
    }
}

#[test]
fn an_unacknowledged_put_that_takes_effect_twice_is_found_by_all_checkers() {
    let shape = HistoryShape { clients: 3, keys: &["reg-0"], ..SHAPE };
    check_injection_is_found(shape, ALL, |ops, rng| {
        let unknown = positions_where(ops, |op| op.response == TextResponse::Unknown && op.token().is_some());
        let seen = |token: &str| {
            let read = ops.iter().find(|op| op.found().is_some_and(|(_, value)| value == token))?;
            let over = ops.iter().find(|op| op.stored().is_some() && op.invoked > read.returned)?;
            Some((token.to_string(), over.index))
        };
        let twice: Vec<_> = unknown.iter().filter_map(|at| seen(ops[*at].token()?)).collect();
        let Some((token, _)) = pick(rng, &twice) else { return false };
        let Some(last) = ops.iter_mut().find(|op| op.is_last) else { return false };
        last.index += 1_000;
        last.response = TextResponse::Found(last.index, token);
        true
    });
}

#[test]
fn an_injected_value_that_no_client_wrote_is_found_by_all_checkers() {
    check_injection_is_found(SHAPE, ALL, |ops, rng| {
        let found = |op: &TextOperation| {
            op.found().is_some() && !op.key.starts_with("mix") && (op.is_last || is_register(op))
        };
        let Some(read) = pick(rng, &positions_where(ops, found)) else { return false };
        if let TextResponse::Found(_, value) = &mut ops[read].response {
            *value = if value.len() > 20 { format!("{value}zzz;") } else { "zzz;".into() };
        }
        true
    });
}

#[test]
fn a_refused_write_that_is_visible_is_found_by_all_checkers() {
    check_injection_is_found(SHAPE, ALL, |ops, rng| {
        let Some(write) = pick(rng, &visible_writes(ops)) else { return false };
        ops[write].response = TextResponse::Refused;
        true
    });
}

#[test]
fn a_visible_write_missing_from_the_history_is_found_by_all_checkers() {
    check_injection_is_found(SHAPE, ALL, |ops, rng| {
        let Some(write) = pick(rng, &visible_writes(ops)) else { return false };
        ops.remove(write);
        true
    });
}

#[test]
fn a_write_that_was_read_before_it_was_sent_is_found_by_all_checkers() {
    check_injection_is_found(SHAPE, ALL, |ops, rng| {
        let Some(write) = pick(rng, &visible_writes(ops)) else { return false };
        let token = ops[write].token().expect("a write");
        let sees = |op: &&TextOperation| {
            op.key == ops[write].key && op.found().is_some_and(|(_, value)| value.contains(token))
        };
        let seen = ops.iter().find(sees).expect("it is visible").returned;
        (ops[write].invoked, ops[write].returned) = (seen + 1, seen + 2);
        true
    });
}

/// Acknowledged writes whose token some get found, except on keys with mixed kinds of writes.
fn visible_writes(ops: &[TextOperation]) -> Vec<usize> {
    positions_where(ops, |write| {
        let token = write.token().filter(|_| write.stored().is_some() && !write.key.starts_with("mix"));
        token.is_some_and(|token| {
            ops.iter()
                .any(|op| op.key == write.key && op.found().is_some_and(|(_, value)| value.contains(token)))
        })
    })
}

/// Without indeterminate writes, which could explain the violation.
const KNOWN: HistoryShape = HistoryShape { unknown: 0, ..SHAPE };

#[test]
fn a_compare_that_succeeds_against_a_wrong_version_is_found() {
    check_injection_is_found(SHAPE, NOT_ORDER, |ops, rng| {
        let swapped =
            |op: &TextOperation| matches!(op.request, TextRequest::Compare(..)) && op.stored().is_some();
        let Some(at) = pick(rng, &positions_where(ops, swapped)) else { return false };
        if let TextRequest::Compare(version, _) = &mut ops[at].request {
            *version += 1_000;
        }
        true
    });
}

#[test]
fn a_compare_falsely_reported_as_matched_is_found() {
    check_injection_is_found(KNOWN, NOT_ORDER, |ops, rng| {
        let Some(at) =
            pick(rng, &positions_where(ops, |op| matches!(op.response, TextResponse::Mismatch(_))))
        else {
            return false;
        };
        ops[at].response = TextResponse::Stored(ops[at].index);
        true
    });
}

#[test]
fn a_compare_falsely_reported_as_mismatched_is_found() {
    check_injection_is_found(KNOWN, NOT_ORDER, |ops, rng| {
        let swapped =
            |op: &TextOperation| matches!(op.request, TextRequest::Compare(..)) && op.stored().is_some();
        let Some(at) = pick(rng, &positions_where(ops, swapped)) else { return false };
        let TextRequest::Compare(version, _) = ops[at].request else { return false };
        ops[at].response = TextResponse::Mismatch(version + 1);
        true
    });
}

#[test]
fn a_delete_with_a_wrong_existed_flag_is_found() {
    let inject = |ops: &mut Vec<TextOperation>, rng: &mut SplitMix64| {
        let removals = positions_where(ops, |op| matches!(op.response, TextResponse::Deleted(_)));
        let Some(at) = pick(rng, &removals) else { return false };
        if let TextResponse::Deleted(existed) = &mut ops[at].response {
            *existed = !*existed;
        }
        true
    };
    // Among concurrent writes it might fit elsewhere, so only the witness checker must find it.
    let mixed = HistoryShape { keys: &["mix-0"], ..KNOWN };
    check_injection_is_found(mixed, WITNESS, inject);
    check_injection_is_found(HistoryShape { clients: 1, operations: 60, ..mixed }, NOT_ORDER, |ops, rng| {
        for (at, op) in (1..).zip(ops.iter_mut()) {
            (op.invoked, op.returned) = (10 * at, 10 * at + 5);
        }
        inject(ops, rng)
    });
}

#[test]
fn write_versions_that_contradict_real_time_are_found_by_all_checkers() {
    check_injection_is_found(SHAPE, ALL, |ops, rng| {
        let stored = |op: &TextOperation| (is_append_only(op) || is_register(op)) && op.stored().is_some();
        let Some((one, other)) = pick(rng, &pairs(ops, stored, |_, op| stored(op))) else {
            return false;
        };
        let (low, high) = (ops[one].index, ops[other].index);
        (ops[one].index, ops[one].response) = (high, TextResponse::Stored(high));
        (ops[other].index, ops[other].response) = (low, TextResponse::Stored(low));
        true
    });
}

#[test]
fn log_indexes_that_contradict_real_time_are_found_by_the_witness_checker() {
    check_injection_is_found(SHAPE, WITNESS, |ops, rng| {
        let acked = TextOperation::is_acked_write;
        let Some((one, other)) = pick(rng, &pairs(ops, acked, |_, op| op.is_acked_write())) else {
            return false;
        };
        let (low, high) = (ops[one].index, ops[other].index);
        (ops[one].index, ops[other].index) = (high, low);
        true
    });
    check_injection_is_found(SHAPE, WITNESS, |ops, rng| {
        let got = |write: &TextOperation, op: &TextOperation| {
            op.request == TextRequest::Get && op.index > 0 && write.index > 1 && is_read_response(op)
        };
        let Some((write, read)) = pick(rng, &pairs(ops, TextOperation::is_acked_write, got)) else {
            return false;
        };
        ops[read].index = ops[write].index - 1;
        true
    });
}

fn is_read_response(op: &TextOperation) -> bool {
    matches!(op.response, TextResponse::Absent | TextResponse::Found(..))
}

#[test]
fn two_writes_with_one_log_index_are_found_by_the_witness_checker() {
    check_injection_is_found(SHAPE, WITNESS, |ops, rng| {
        let acked = positions_where(ops, TextOperation::is_acked_write);
        let (Some(one), Some(other)) = (pick(rng, &acked), pick(rng, &acked)) else { return false };
        ops[one].index = ops[other].index;
        one != other
    });
}
