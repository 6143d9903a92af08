//! Correct histories: concurrent clients of a linearizable map, generated from a seed.

use std::collections::BTreeMap;

use raftmap_storage::random::SplitMix64;

use super::operations::{TextOperation, TextRequest, TextResponse};

/// The generator of `purpose` for the history of `seed`.
pub(super) fn rng_for(seed: u64, purpose: u64) -> SplitMix64 {
    SplitMix64(seed.wrapping_mul(0xD134_2543_DE82_EF95).wrapping_add(purpose << 32 | 1))
}

pub(super) fn pick<T: Clone>(rng: &mut SplitMix64, items: &[T]) -> Option<T> {
    items.get(rng.scaled_below(items.len() as u64) as usize).cloned()
}

/// The parameters of a generated history.
#[derive(Clone, Copy)]
pub(super) struct HistoryShape {
    pub(super) clients: u64,
    /// Of each client.
    pub(super) operations: u64,
    pub(super) keys: &'static [&'static str],
    /// Indeterminate writes, of every ten.
    pub(super) unknown: u64,
    /// The step between two versions.
    pub(super) stride: u64,
    /// Whether every key is read at the end.
    pub(super) last: bool,
}

pub(super) const SHAPE: HistoryShape = HistoryShape {
    clients: 6,
    operations: 40,
    keys: &["log-0", "log-1", "reg-0", "mix-0"],
    unknown: 2,
    stride: 1,
    last: true,
};

/// An operation's key and times, before it is executed.
struct PlannedOperation {
    client: u32,
    number: u32,
    key: &'static str,
    invoked: u64,
    point: u64,
    returned: u64,
    outcome: PlannedOutcome,
}

#[derive(Clone, Copy, PartialEq)]
enum PlannedOutcome {
    Done,
    UnknownAndDone,
    UnknownAndNever,
    Refused,
}

fn plans(shape: HistoryShape, rng: &mut SplitMix64) -> Vec<PlannedOperation> {
    let mut plans = Vec::new();
    for client in 0..shape.clients as u32 {
        let mut now = rng.scaled_below(20);
        for number in 1..=shape.operations as u32 {
            let (mut point, key) =
                (now + rng.scaled_below(40), pick(rng, shape.keys).expect("there are keys"));
            let returned = point + rng.scaled_below(40);
            let outcome = match rng.scaled_below(20) {
                roll if roll < shape.unknown => PlannedOutcome::UnknownAndDone,
                roll if roll < 2 * shape.unknown => PlannedOutcome::UnknownAndNever,
                19 => PlannedOutcome::Refused,
                _ => PlannedOutcome::Done,
            };
            if outcome == PlannedOutcome::UnknownAndDone {
                point += rng.scaled_below(200);
            }
            plans.push(PlannedOperation { client, number, key, invoked: now, point, returned, outcome });
            now = returned + rng.scaled_below(10);
        }
    }
    plans.sort_by_key(|plan| plan.point);
    plans
}

/// A linearizable map.
#[derive(Default)]
struct Map {
    pairs: BTreeMap<&'static str, (u64, String)>,
    index: u64,
}

impl Map {
    fn execute(&mut self, key: &'static str, request: &TextRequest, stride: u64) -> TextResponse {
        if *request == TextRequest::Get {
            return self.pairs.get(key).map_or(TextResponse::Absent, |(version, value)| {
                TextResponse::Found(*version, value.clone())
            });
        }
        self.index += stride;
        let at = self.index;
        let current = self.pairs.get(key).map_or(0, |(version, _)| *version);
        match request {
            TextRequest::Compare(version, _) if *version != current => {
                return TextResponse::Mismatch(current);
            }
            TextRequest::Put(value) | TextRequest::Compare(_, value) => {
                drop(self.pairs.insert(key, (at, value.clone())))
            }
            TextRequest::Append(value) => {
                let (version, whole) = self.pairs.entry(key).or_default();
                *version = at;
                whole.push_str(value);
            }
            TextRequest::Delete => return TextResponse::Deleted(self.pairs.remove(key).is_some()),
            TextRequest::Get => {}
        }
        TextResponse::Stored(at)
    }

    fn draw(&self, plan: &PlannedOperation, rng: &mut SplitMix64) -> TextRequest {
        let token = format!("c{}-{:06};", plan.client, plan.number);
        if rng.scaled_below(5) < 2 {
            return TextRequest::Get;
        }
        let current = self.pairs.get(plan.key).map_or(0, |(version, _)| *version);
        let guess = if rng.scaled_below(3) > 0 { current } else { rng.scaled_below(current + 1) };
        match (plan.key.split_once('-').map_or("", |(kind, _)| kind), rng.scaled_below(6)) {
            ("log", _) => TextRequest::Append(token),
            ("mix", 0) => TextRequest::Append(token),
            ("mix", 1) => TextRequest::Delete,
            (_, 2 | 3) => TextRequest::Compare(guess, token),
            (_, _) => TextRequest::Put(token),
        }
    }
}

/// In the order in which they took effect.
pub(super) fn run(shape: HistoryShape, seed: u64) -> Vec<TextOperation> {
    let mut rng = rng_for(seed, 0);
    // The cluster's first entry is not a write.
    let mut map = Map { index: shape.stride, ..Map::default() };
    let mut ops = Vec::new();
    for plan in plans(shape, &mut rng) {
        let request = map.draw(&plan, &mut rng);
        // Other entries of the log.
        map.index += rng.scaled_below(3) * shape.stride;
        let response = match plan.outcome {
            PlannedOutcome::Done => map.execute(plan.key, &request, shape.stride),
            PlannedOutcome::UnknownAndDone => {
                map.execute(plan.key, &request, shape.stride);
                TextResponse::Unknown
            }
            PlannedOutcome::UnknownAndNever => TextResponse::Unknown,
            PlannedOutcome::Refused => TextResponse::Refused,
        };
        let PlannedOperation { client, number, key, invoked, returned, .. } = plan;
        ops.push(TextOperation {
            client,
            number,
            key,
            request,
            invoked,
            returned,
            index: map.index,
            response,
            is_last: false,
        });
    }
    if shape.last {
        let end = ops.iter().map(|op| op.returned).max().unwrap_or(0) + 1_000;
        for (number, key) in (1..).zip(shape.keys) {
            let response = map.execute(key, &TextRequest::Get, shape.stride);
            let (invoked, returned, index) = (end + u64::from(number), end + u64::from(number), map.index);
            let request = TextRequest::Get;
            ops.push(TextOperation {
                client: 99,
                number,
                key,
                request,
                invoked,
                returned,
                index,
                response,
                is_last: true,
            });
        }
    }
    ops
}
