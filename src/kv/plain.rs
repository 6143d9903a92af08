//! Plain transactions: no step sees the effect of another, and none fails. Counters, TTLs, locks, most transfers and bulk loads
//! are such. They run in place, without an overlay.
//!
//! Outcome, state and the order of the reported changes are those of the [overlay](super::overlay); the tests compare the two.

use std::borrow::Cow;

use smallvec::SmallVec;

use super::command::LogTime;
use super::encoded::{StepRef, StepVerb, TransactionRef};
use super::layers::ReadResult;
use super::limits::Limits;
use super::query::history::{Effect, Observer};
use super::store::pairs::Pairs;
use super::transaction::{Transacted, pushed_key, sum};

/// From this many puts on, whole pages may go into the tree.
const BULK_MIN: usize = 3;

type Plan<'a> = SmallVec<[Planned<'a>; 2]>;

/// What one step does to its key.
struct Planned<'a> {
    key: Cow<'a, [u8]>,
    value: Value<'a>,
    /// The key's new TTL in milliseconds, or that it has none. `None`: unchanged.
    life_ms: Option<Option<u64>>,
}

enum Value<'a> {
    Kept,
    Stored(Cow<'a, [u8]>),
    Removed,
}

impl Pairs {
    /// As [`Pairs::transact`], if the transaction is plain. Otherwise `None`, and nothing has changed.
    pub(super) fn transact_in_place(
        &mut self,
        transaction: TransactionRef<'_>,
        version: u64,
        now: LogTime,
        limits: &Limits,
        observer: &mut impl Observer,
    ) -> ReadResult<Option<Transacted>> {
        if !transaction.is_within(limits) {
            return Ok(None);
        }
        let mut is_of_lease = false;
        for (place, condition) in transaction.conditions().enumerate() {
            if let Some(current) = self.unmet(&condition)? {
                return Ok(Some(Transacted::Unmet { condition: place, current }));
            }
            is_of_lease = condition.marks_lease();
        }
        let is_put = |step: StepRef<'_>| step.verb == StepVerb::Put && step.life_ms.is_none();
        if transaction.step_count >= BULK_MIN && transaction.steps().all(is_put) {
            return self.put_all(transaction, version, limits, observer);
        }
        let Some((plan, number)) = self.plan(transaction, version, limits)? else { return Ok(None) };
        for Planned { key, value, life_ms } in &plan {
            match value {
                Value::Kept => {}
                Value::Stored(value) => self.store(key, value, version, observer)?,
                Value::Removed => _ = self.remove(key, observer)?,
            }
            let Some(life_ms) = life_ms else { continue };
            self.let_live(key, life_ms.map(|ttl| LogTime(now.0.saturating_add(ttl))));
            if life_ms.is_some() && is_of_lease {
                self.ttls.lease(key);
            }
        }
        Ok(Some(Transacted::Done { version, number }))
    }

    /// The effects of the steps in key order, and the transaction's number.
    fn plan<'a>(
        &self,
        transaction: TransactionRef<'a>,
        version: u64,
        limits: &Limits,
    ) -> ReadResult<Option<(Plan<'a>, i64)>> {
        let (mut plan, mut number, mut stored) = (Plan::new(), 0, 0);
        for (place, StepRef { verb, key, value, life_ms }) in transaction.steps().enumerate() {
            let (value, life_ms) = match verb {
                StepVerb::Put | StepVerb::Insert => (Value::Stored(value.into()), Some(life_ms)),
                StepVerb::Replace => (Value::Stored(value.into()), None),
                StepVerb::Delete => (Value::Removed, None),
                StepVerb::Add { by } => {
                    let found = self.value(key)?;
                    let Ok(sum) = sum(found.as_deref(), by) else { return Ok(None) };
                    number = sum;
                    (
                        Value::Stored(number.to_string().into_bytes().into()),
                        found.is_none().then_some(life_ms),
                    )
                }
                StepVerb::Touch => {
                    number = self.find(key)?.is_some().into();
                    (Value::Kept, (number == 1).then_some(life_ms))
                }
                StepVerb::Append | StepVerb::Clear(_) => return Ok(None),
            };
            if let Value::Stored(value) = &value {
                if limits.check_value(value.len() as u64).is_err() {
                    return Ok(None);
                }
                stored += value.len() as u64;
            }
            let key = match verb == StepVerb::Insert {
                true => Vec::from(pushed_key(key, version, place)).into(),
                false => key.into(),
            };
            plan.push(Planned { key, value, life_ms });
        }
        plan.sort_unstable_by(|one, other| one.key.cmp(&other.key));
        let are_distinct = plan.is_sorted_by(|one, next| one.key < next.key);
        Ok((are_distinct && stored <= limits.stored_bytes()).then_some((plan, number)))
    }

    /// Runs steps that are all puts without a TTL.
    fn put_all(
        &mut self,
        transaction: TransactionRef<'_>,
        version: u64,
        limits: &Limits,
        observer: &mut impl Observer,
    ) -> ReadResult<Option<Transacted>> {
        let mut pairs = Vec::with_capacity(transaction.step_count);
        pairs.extend(transaction.steps().map(|step| (step.key, step.value)));
        if pairs.iter().map(|(_, value)| value.len() as u64).sum::<u64>() > limits.stored_bytes() {
            return Ok(None);
        }
        if !pairs.is_sorted_by(|one, next| one.0 < next.0) {
            // The sort is stable, so the last value of each key comes first, and stays.
            pairs.reverse();
            pairs.sort_by_key(|(key, _)| *key);
            pairs.dedup_by_key(|(key, _)| *key);
        }
        self.put_ascending(&pairs, version)?;
        pairs.iter().for_each(|(key, value)| observer(key, Effect::Stored(value)));
        Ok(Some(Transacted::Done { version, number: 0 }))
    }
}
