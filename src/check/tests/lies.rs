//! One violation injected into a correct history, and the checkers that must find it. Each is injected into dozens of histories;
//! every message has the seed.

use super::deeds::{Ask, Deed, Told, history};
use super::world::{Dice, SHAPE, Shape, run};
use crate::check::{Checks, check};

const SEEDS: u64 = 40;

/// The checkers that must find it: order, witness, search.
const ALL: [bool; 3] = [true, true, true];
const NOT_ORDER: [bool; 3] = [false, true, true];
const WITNESS: [bool; 3] = [false, true, false];

#[test]
fn generated_linearizable_histories_are_never_flagged() {
    let shapes = [
        SHAPE,
        Shape { unknown: 0, ..SHAPE },
        Shape { unknown: 4, clients: 4, ..SHAPE },
        Shape { clients: 8, operations: 100, unknown: 0, ..SHAPE },
        Shape { last: false, clients: 3, ..SHAPE },
    ];
    for (number, shape) in shapes.into_iter().enumerate() {
        let mut checks = Checks::default();
        for seed in 0..40 {
            let verdict = check(&history(&run(shape, seed)));
            assert!(verdict.is_clean(), "shape {number}, seed {seed}:\n{verdict}");
            checks += verdict.checks;
        }
        // Without the final value of an append-only key, indeterminate appends have too many possible positions.
        assert!(!checks.too_many_unknown() || !shape.last, "shape {number}: {checks:?}");
    }
}

/// Injects the violation into many histories. The expected checkers must find it each time.
#[track_caller]
fn told(shape: Shape, [order, witness, search]: [bool; 3], lie: impl Fn(&mut Vec<Deed>, &mut Dice) -> bool) {
    let mut count = 0;
    for seed in 0..SEEDS {
        let mut deeds = run(shape, seed);
        if !lie(&mut deeds, &mut Dice::new(seed, 1)) {
            continue;
        }
        count += 1;
        let verdict = check(&history(&deeds));
        assert!(!order || !verdict.order.is_clean(), "seed {seed}: not seen by order\n{verdict}");
        assert!(!witness || !verdict.witness.is_clean(), "seed {seed}: not seen by witness\n{verdict}");
        assert!(!search || !verdict.search.is_clean(), "seed {seed}: not seen by search\n{verdict}");
        assert!(!verdict.passed(), "seed {seed}");
    }
    assert!(count > SEEDS / 3, "only {count} histories allowed the injection");
}

fn places(deeds: &[Deed], wanted: impl Fn(&Deed) -> bool) -> Vec<usize> {
    (0..deeds.len()).filter(|at| wanted(&deeds[*at])).collect()
}

fn is_append_only(deed: &Deed) -> bool {
    deed.key.starts_with("log")
}

fn is_register(deed: &Deed) -> bool {
    deed.key.starts_with("reg")
}

/// The pairs of operations on one key in which the second began after the first had returned.
fn pairs(
    deeds: &[Deed],
    first: impl Fn(&Deed) -> bool,
    second: impl Fn(&Deed, &Deed) -> bool,
) -> Vec<(usize, usize)> {
    let mut pairs = Vec::new();
    for one in places(deeds, first) {
        let follows = |deed: &Deed| deed.key == deeds[one].key && deed.invoked > deeds[one].returned;
        pairs.extend(
            places(deeds, |deed| follows(deed) && second(&deeds[one], deed))
                .into_iter()
                .map(|other| (one, other)),
        );
    }
    pairs
}

/// Changes the value that each get of `key` found.
fn reword(deeds: &mut [Deed], key: &str, change: impl Fn(&str) -> String) {
    for deed in deeds.iter_mut().filter(|deed| deed.key == key) {
        if let Told::Found(_, value) = &mut deed.told {
            *value = change(value);
        }
    }
}

/// The response of a get just before the write at `position`, as far as the reads show it.
fn before(deeds: &[Deed], place: usize) -> Option<Told> {
    let key = deeds[place].key;
    let version = deeds[place].stored()?;
    let mut older =
        deeds.iter().filter(|deed| deed.key == key && deed.found().is_some_and(|(found, _)| found < version));
    Some(older.next_back().map_or(Told::Absent, |deed| deed.told.clone()))
}

#[test]
fn an_injected_stale_read_is_found_by_all_checkers() {
    for kind in [is_log as fn(&Deed) -> bool, is_register] {
        told(SHAPE, ALL, |deeds, dice| {
            let write = |deed: &Deed| kind(deed) && deed.stored().is_some();
            let pairs = pairs(deeds, write, |_, deed| !deed.is_last && deed.found().is_some());
            let Some((write, read)) = dice.pick(&pairs) else { return false };
            deeds[read].told = before(deeds, write).expect("it was stored");
            true
        });
    }
}

#[test]
fn an_injected_lost_append_is_found_by_all_checkers() {
    told(SHAPE, ALL, |deeds, dice| {
        let Some(append) = dice.pick(&places(deeds, |deed| is_append_only(deed) && deed.is_acked_write()))
        else {
            return false;
        };
        let (key, token) = (deeds[append].key, deeds[append].token().expect("an append").to_string());
        reword(deeds, key, |value| value.replace(&token, ""));
        true
    });
}

#[test]
fn an_injected_lost_put_is_found_by_all_checkers() {
    told(SHAPE, ALL, |deeds, dice| {
        let is_put = |deed: &Deed| is_register(deed) && deed.stored().is_some();
        let pairs = pairs(deeds, is_put, |_, deed| deed.is_last);
        let Some((write, last)) = dice.pick(&pairs) else { return false };
        deeds[last].told = before(deeds, write).expect("it was stored");
        true
    });
}

#[test]
fn injected_swapped_appends_are_found_by_all_checkers() {
    told(SHAPE, ALL, |deeds, dice| {
        let acked = |deed: &Deed| is_append_only(deed) && deed.is_acked_write();
        let Some((one, other)) = dice.pick(&pairs(deeds, acked, |_, deed| acked(deed))) else { return false };
        let token = |at: usize| deeds[at].token().expect("an append").to_string();
        let (key, a, b) = (deeds[one].key, token(one), token(other));
        reword(deeds, key, |value| value.replace(&a, "#").replace(&b, &a).replace('#', &b));
        true
    });
}

#[test]
fn an_injected_duplicate_append_is_found_whether_or_not_it_was_acknowledged() {
    for unknown in [false, true] {
        told(SHAPE, ALL, |deeds, dice| {
            let Some(last) = dice.pick(&places(deeds, |deed| deed.is_last && is_append_only(deed))) else {
                return false;
            };
            let Some((version, value)) = deeds[last].found() else { return false };
            let value = value.to_string();
            let there = |deed: &Deed| {
                deed.key == deeds[last].key
                    && (deed.told == Told::Unknown) == unknown
                    && deed.token().is_some_and(|token| value.contains(token))
            };
            let Some(append) = dice.pick(&places(deeds, there)) else { return false };
            let token = deeds[append].token().expect("an append");
            deeds[last].told = Told::Found(version, format!("{value}{token}"));
            true
        });
    }
}

#[test]
fn an_unacknowledged_put_that_takes_effect_twice_is_found_by_all_checkers() {
    let shape = Shape { clients: 3, keys: &["reg-0"], ..SHAPE };
    told(shape, ALL, |deeds, dice| {
        let unknown = places(deeds, |deed| deed.told == Told::Unknown && deed.token().is_some());
        let seen = |token: &str| {
            let read = deeds.iter().find(|deed| deed.found().is_some_and(|(_, value)| value == token))?;
            let over = deeds.iter().find(|deed| deed.stored().is_some() && deed.invoked > read.returned)?;
            Some((token.to_string(), over.index))
        };
        let twice: Vec<_> = unknown.iter().filter_map(|at| seen(deeds[*at].token()?)).collect();
        let Some((token, _)) = dice.pick(&twice) else { return false };
        let Some(last) = deeds.iter_mut().find(|deed| deed.is_last) else { return false };
        last.index += 1_000;
        last.told = Told::Found(last.index, token);
        true
    });
}

#[test]
fn an_injected_value_that_no_client_wrote_is_found_by_all_checkers() {
    told(SHAPE, ALL, |deeds, dice| {
        let found = |deed: &Deed| {
            deed.found().is_some() && !deed.key.starts_with("mix") && (deed.is_last || is_register(deed))
        };
        let Some(read) = dice.pick(&places(deeds, found)) else { return false };
        if let Told::Found(_, value) = &mut deeds[read].told {
            *value = if value.len() > 20 { format!("{value}zzz;") } else { "zzz;".into() };
        }
        true
    });
}

#[test]
fn a_refused_write_that_is_visible_is_found_by_all_checkers() {
    told(SHAPE, ALL, |deeds, dice| {
        let Some(write) = dice.pick(&visible(deeds)) else { return false };
        deeds[write].told = Told::Refused;
        true
    });
}

#[test]
fn a_visible_write_missing_from_the_history_is_found_by_all_checkers() {
    told(SHAPE, ALL, |deeds, dice| {
        let Some(write) = dice.pick(&visible(deeds)) else { return false };
        deeds.remove(write);
        true
    });
}

#[test]
fn a_write_that_was_read_before_it_was_sent_is_found_by_all_checkers() {
    told(SHAPE, ALL, |deeds, dice| {
        let Some(write) = dice.pick(&visible(deeds)) else { return false };
        let token = deeds[write].token().expect("a write");
        let sees = |deed: &&Deed| {
            deed.key == deeds[write].key && deed.found().is_some_and(|(_, value)| value.contains(token))
        };
        let seen = deeds.iter().find(sees).expect("it is visible").returned;
        (deeds[write].invoked, deeds[write].returned) = (seen + 1, seen + 2);
        true
    });
}

/// Acknowledged writes whose token some get found, except on keys with mixed kinds of writes.
fn visible(deeds: &[Deed]) -> Vec<usize> {
    places(deeds, |write| {
        let token = write.token().filter(|_| write.stored().is_some() && !write.key.starts_with("mix"));
        token.is_some_and(|token| {
            deeds.iter().any(|deed| {
                deed.key == write.key && deed.found().is_some_and(|(_, value)| value.contains(token))
            })
        })
    })
}

/// Without indeterminate writes, which could explain the violation.
const KNOWN: Shape = Shape { unknown: 0, ..SHAPE };

#[test]
fn a_compare_that_succeeds_against_a_wrong_version_is_found() {
    told(SHAPE, NOT_ORDER, |deeds, dice| {
        let swapped = |deed: &Deed| matches!(deed.ask, Ask::Compare(..)) && deed.stored().is_some();
        let Some(at) = dice.pick(&places(deeds, swapped)) else { return false };
        if let Ask::Compare(version, _) = &mut deeds[at].ask {
            *version += 1_000;
        }
        true
    });
}

#[test]
fn a_compare_falsely_reported_as_matched_is_found() {
    told(KNOWN, NOT_ORDER, |deeds, dice| {
        let Some(at) = dice.pick(&places(deeds, |deed| matches!(deed.told, Told::Mismatch(_)))) else {
            return false;
        };
        deeds[at].told = Told::Stored(deeds[at].index);
        true
    });
}

#[test]
fn a_compare_falsely_reported_as_mismatched_is_found() {
    told(KNOWN, NOT_ORDER, |deeds, dice| {
        let swapped = |deed: &Deed| matches!(deed.ask, Ask::Compare(..)) && deed.stored().is_some();
        let Some(at) = dice.pick(&places(deeds, swapped)) else { return false };
        let Ask::Compare(version, _) = deeds[at].ask else { return false };
        deeds[at].told = Told::Mismatch(version + 1);
        true
    });
}

#[test]
fn a_delete_with_a_wrong_existed_flag_is_found() {
    let lie = |deeds: &mut Vec<Deed>, dice: &mut Dice| {
        let removals = places(deeds, |deed| matches!(deed.told, Told::Deleted(_)));
        let Some(at) = dice.pick(&removals) else { return false };
        if let Told::Deleted(existed) = &mut deeds[at].told {
            *existed = !*existed;
        }
        true
    };
    // Among concurrent writes it might fit elsewhere, so only the witness checker must find it.
    let mixed = Shape { keys: &["mix-0"], ..KNOWN };
    told(mixed, WITNESS, lie);
    told(Shape { clients: 1, operations: 60, ..mixed }, NOT_ORDER, |deeds, dice| {
        for (at, deed) in (1..).zip(deeds.iter_mut()) {
            (deed.invoked, deed.returned) = (10 * at, 10 * at + 5);
        }
        lie(deeds, dice)
    });
}

#[test]
fn write_versions_that_contradict_real_time_are_found_by_all_checkers() {
    told(SHAPE, ALL, |deeds, dice| {
        let stored = |deed: &Deed| (is_append_only(deed) || is_register(deed)) && deed.stored().is_some();
        let Some((one, other)) = dice.pick(&pairs(deeds, stored, |_, deed| stored(deed))) else {
            return false;
        };
        let (low, high) = (deeds[one].index, deeds[other].index);
        (deeds[one].index, deeds[one].told) = (high, Told::Stored(high));
        (deeds[other].index, deeds[other].told) = (low, Told::Stored(low));
        true
    });
}

#[test]
fn log_indexes_that_contradict_real_time_are_found_by_the_witness_checker() {
    told(SHAPE, WITNESS, |deeds, dice| {
        let acked = Deed::is_acked_write;
        let Some((one, other)) = dice.pick(&pairs(deeds, acked, |_, deed| deed.is_acked_write())) else {
            return false;
        };
        let (low, high) = (deeds[one].index, deeds[other].index);
        (deeds[one].index, deeds[other].index) = (high, low);
        true
    });
    told(SHAPE, WITNESS, |deeds, dice| {
        let got = |write: &Deed, deed: &Deed| {
            deed.ask == Ask::Get && deed.index > 0 && write.index > 1 && told_place(deed)
        };
        let Some((write, read)) = dice.pick(&pairs(deeds, Deed::is_acked_write, got)) else { return false };
        deeds[read].index = deeds[write].index - 1;
        true
    });
}

fn told_place(deed: &Deed) -> bool {
    matches!(deed.told, Told::Absent | Told::Found(..))
}

#[test]
fn two_writes_with_one_log_index_are_found_by_the_witness_checker() {
    told(SHAPE, WITNESS, |deeds, dice| {
        let acked = places(deeds, Deed::is_acked_write);
        let (Some(one), Some(other)) = (dice.pick(&acked), dice.pick(&acked)) else { return false };
        deeds[one].index = deeds[other].index;
        one != other
    });
}
