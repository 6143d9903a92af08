//! The search checker against brute force, on small histories with and without tampering.

use std::collections::BTreeSet;

use raftmap_storage::random::SplitMix64;

use super::operations::{TextOperation, TextRequest, TextResponse, history};
use super::world::{HistoryShape, pick, rng_for, run};
use crate::check::{Violations, by_key, search, witness};

const HISTORIES: u64 = 4_000;

/// Decides by brute force whether any order explains all responses. It shares nothing with the search: values are text, and every
/// version is tried.
struct BruteForce<'a> {
    ops: Vec<&'a TextOperation>,
    /// The versions that appear in requests or responses.
    versions: BTreeSet<u64>,
}

/// Version and value. Without a value the key is absent, and the version is that of its last change.
type Key = (u64, Option<String>);

impl<'a> BruteForce<'a> {
    fn new(ops: &'a [TextOperation]) -> Self {
        let mut versions = BTreeSet::new();
        for op in ops {
            if let TextRequest::Compare(version, _) = op.request {
                versions.insert(version);
            }
            if let TextResponse::Stored(version)
            | TextResponse::Mismatch(version)
            | TextResponse::Found(version, _) = op.response
            {
                versions.insert(version);
            }
        }
        Self { ops: ops.iter().filter(|op| op.response != TextResponse::Refused).collect(), versions }
    }

    fn has_valid_order(&self, done: &mut BTreeSet<usize>, key: &Key) -> bool {
        let left: Vec<usize> = (0..self.ops.len()).filter(|at| !done.contains(at)).collect();
        if left.iter().all(|at| self.ops[*at].response == TextResponse::Unknown) {
            return true;
        }
        for at in &left {
            let had_returned = |other: &usize| {
                let other = self.ops[*other];
                other.response != TextResponse::Unknown && other.returned < self.ops[*at].invoked
            };
            if left.iter().any(had_returned) {
                continue;
            }
            done.insert(*at);
            let explained =
                self.next_states(self.ops[*at], key).iter().any(|next| self.has_valid_order(done, next));
            done.remove(at);
            if explained {
                return true;
            }
        }
        false
    }

    /// The possible states of the key after this operation.
    fn next_states(&self, op: &TextOperation, key: &Key) -> Vec<Key> {
        let (version, value) = key;
        let current = if value.is_some() { *version } else { 0 };
        let old = value.clone().unwrap_or_default();
        let (fits, new) = match &op.request {
            TextRequest::Put(new) => (true, Some(Some(new.clone()))),
            TextRequest::Append(more) => (true, Some(Some(old + more))),
            TextRequest::Compare(wanted, new) if *wanted == current => (true, Some(Some(new.clone()))),
            TextRequest::Compare(..) => {
                (op.response == TextResponse::Mismatch(current) || op.response == TextResponse::Unknown, None)
            }
            TextRequest::Delete => {
                let fits = op.response == TextResponse::Deleted(value.is_some())
                    || op.response == TextResponse::Unknown;
                (fits, value.is_some().then_some(None))
            }
            TextRequest::Get => {
                let seen =
                    value.clone().map_or(TextResponse::Absent, |value| TextResponse::Found(*version, value));
                (op.response == seen || op.response == TextResponse::Unknown, None)
            }
        };
        match (fits, new) {
            (false, _) => Vec::new(),
            (true, None) => vec![key.clone()],
            // A delete does not report its version.
            (true, Some(None)) => vec![(*version, None)],
            (true, Some(new)) => match op.response {
                TextResponse::Stored(reported) if reported > *version => vec![(reported, new)],
                TextResponse::Unknown => {
                    let higher = self.versions.iter().copied().filter(|known| known > version);
                    higher.chain([version + 1]).map(|version| (version, new.clone())).collect()
                }
                TextResponse::Stored(_)
                | TextResponse::Refused
                | TextResponse::Mismatch(_)
                | TextResponse::Deleted(_) => Vec::new(),
                TextResponse::Absent | TextResponse::Found(..) => Vec::new(),
            },
        }
    }
}

fn is_linearizable_by_brute_force(ops: &[TextOperation]) -> bool {
    BruteForce::new(ops).has_valid_order(&mut BTreeSet::new(), &(0, None))
}

/// Changes a random response or time.
fn tamper(ops: &mut [TextOperation], rng: &mut SplitMix64) {
    let at = rng.scaled_below(ops.len() as u64) as usize;
    let other = ops[rng.scaled_below(ops.len() as u64) as usize].clone();
    let op = &mut ops[at];
    match (rng.scaled_below(5), &mut op.response) {
        (0, _) => {
            let shift = rng.scaled_below(60);
            (op.invoked, op.returned) = (op.invoked + shift, op.returned + shift);
        }
        (1, TextResponse::Found(version, _)) => *version = (rng.scaled_below(6) + 1) * 100,
        (2, TextResponse::Found(_, value)) => *value = other.token().unwrap_or("z;").to_string(),
        (3, TextResponse::Found(_, value)) => value.push_str(other.token().unwrap_or_default()),
        (_, TextResponse::Found(..)) => op.response = TextResponse::Absent,
        (_, TextResponse::Absent) => {
            op.response = TextResponse::Found(other.index, other.token().unwrap_or("").to_string())
        }
        (_, TextResponse::Deleted(existed)) => *existed = !*existed,
        (_, TextResponse::Mismatch(current)) => *current = rng.scaled_below(6) * 100,
        (1, TextResponse::Stored(_)) if matches!(op.request, TextRequest::Compare(..)) => {
            op.response = TextResponse::Mismatch(other.index)
        }
        (2, TextResponse::Stored(_)) => op.response = TextResponse::Unknown,
        (_, TextResponse::Stored(version)) => *version = (rng.scaled_below(6) + 1) * 100,
        (_, TextResponse::Unknown) if op.request == TextRequest::Put(String::new()) => {}
        (_, TextResponse::Unknown | TextResponse::Refused) => op.response = TextResponse::Refused,
    }
}

#[test]
fn the_search_checker_agrees_with_brute_force() {
    let (mut good, mut bad) = (0, 0);
    for seed in 0..HISTORIES {
        let mut rng = rng_for(seed, 2);
        let keys = pick(&mut rng, &[&["log-0"], &["reg-0"], &["mix-0"]]).expect("three");
        let (clients, operations) =
            pick(&mut rng, &[(2, 2), (2, 3), (3, 2), (5, 1), (1, 5), (6, 1)]).expect("six");
        let last = clients * operations < 6;
        let shape =
            HistoryShape { clients, operations, keys, unknown: rng.scaled_below(7), stride: 100, last };
        let mut ops = run(shape, seed);
        for _ in 0..rng.scaled_below(3) {
            tamper(&mut ops, &mut rng);
        }
        let expected = is_linearizable_by_brute_force(&ops);
        let history = history(&ops);
        for key_history in by_key::split_by_key(&history) {
            let possible_values = key_history.appended_values();
            for possible_values in [None, possible_values.as_ref()] {
                let mut findings = Violations::default();
                let windows = search::search_for_linearization(&key_history, possible_values, &mut findings);
                assert_eq!(windows.unknown, 0, "seed {seed}");
                assert_eq!(findings.is_clean(), expected, "seed {seed}: {ops:#?}\n{findings:?}");
            }
        }
        (good, bad) = (good + u64::from(expected), bad + u64::from(!expected));
    }
    assert!(good > HISTORIES / 5 && bad > HISTORIES / 5, "{good} are linearizable, {bad} are not");
}

/// If real time allows only one order, the witness checker decides the same question.
#[test]
fn the_witness_checker_agrees_with_brute_force_on_sequential_histories() {
    let (mut good, mut bad) = (0, 0);
    for seed in 0..HISTORIES / 2 {
        let mut rng = rng_for(seed, 3);
        let keys = pick(&mut rng, &[&["log-0"], &["reg-0"], &["mix-0"]]).expect("three");
        let shape = HistoryShape { clients: 1, operations: 5, keys, unknown: 0, stride: 100, last: true };
        let mut ops = run(shape, seed);
        ops.retain(|op| op.response != TextResponse::Refused);
        ops.windows(2).for_each(|pair| assert!(pair[0].returned <= pair[1].invoked, "seed {seed}"));
        let changed = ops.len() - 1;
        if rng.scaled_below(2) == 0 {
            falsify_response(&mut ops, changed);
        }
        // Concurrent operations could be swapped, so make them sequential.
        for (at, op) in ops.iter_mut().enumerate() {
            (op.invoked, op.returned) = (at as u64 * 10, at as u64 * 10 + 5);
        }
        let expected = is_linearizable_by_brute_force(&ops);
        let history = history(&ops);
        for key_history in by_key::split_by_key(&history) {
            let mut findings = Violations::default();
            witness::check_in_log_order(&key_history, key_history.appended_values().as_ref(), &mut findings);
            assert_eq!(findings.is_clean(), expected, "seed {seed}: {ops:#?}\n{findings:?}");
        }
        (good, bad) = (good + u64::from(expected), bad + u64::from(!expected));
    }
    assert!(good > HISTORIES / 8 && bad > HISTORIES / 8, "{good} are linearizable, {bad} are not");
}

fn falsify_response(ops: &mut [TextOperation], at: usize) {
    ops[at].response = match &ops[at].response {
        TextResponse::Absent => TextResponse::Found(100, "z;".into()),
        TextResponse::Found(version, value) if version % 200 == 0 => {
            TextResponse::Found(version - 100, value.clone())
        }
        _ => TextResponse::Absent,
    };
}
