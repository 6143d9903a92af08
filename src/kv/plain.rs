//! The fast path for *plain* transactions, in which no step sees the effect of another and no step fails.
//!
//! In general a transaction runs on an [overlay](super::overlay), which holds its changes back until every step has
//! succeeded. That needs copies of all keys and values. Most transactions do not need an overlay, and run in place,
//! straight from their encoded bytes. For example, "add 5 to `a`, and put `b`" is plain. "Put `a`, and then add 5 to
//! `a`" is not, because the second step reads the result of the first.
//!
//! After the conditions have been tested, there are three cases:
//!
//! 1. A single step that clears a range, in a map with LSM tables, removes the range in one scan.
//! 2. A transaction of only puts inserts them in key order, whole pages at a time where possible.
//! 3. Any other transaction is first *planned*: the effect of each step is computed without changing the map. The plan
//!    is applied if all steps succeed and their keys are distinct.
//!
//! A transaction that turns out not to be plain has changed nothing, and the caller runs it on an overlay. Both paths
//! must give the same outcome and state, and report changes in the same order. The tests compare the two.
//!
//! Apart from put, append and delete, a step can *add* to a decimal number, *insert* under a generated key, *touch* a
//! key to set its TTL, *replace* a value but keep its TTL, or *clear* a range. A transaction returns one *number*: the
//! result of its last add, touch or clear.

use std::borrow::Cow;

use bytes::Bytes;
use smallvec::SmallVec;

use super::command::LogTime;
use super::encoded::{StepKind, TransactionRef, TransactionStepRef};
use super::layers::ReadResult;
use super::limits::Limits;
use super::query::history::{KeyChangeObserver, KeyEffect};
use super::store::pairs::PairStore;
use super::transaction::{Transacted, add_to_decimal, pushed_key};

/// The minimum number of puts for which a transaction tries to insert whole pages into the tree.
const PUTS_FOR_BULK_INSERT_MIN: usize = 3;

/// The effects of a transaction's steps. Up to two steps need no allocation.
type StepPlan<'a> = SmallVec<PlannedTransactionStep<'a>, 2>;

/// What one step does to its key.
struct PlannedTransactionStep<'a> {
    key: Cow<'a, [u8]>,
    value: PlannedStepValue<'a>,
    ttl: PlannedStepTtl,
}

/// What one step does to its key's value.
enum PlannedStepValue<'a> {
    Kept,
    Stored(Cow<'a, [u8]>),
    Removed,
}

/// What one step does to its key's TTL.
enum PlannedStepTtl {
    Kept,
    /// The key gets this TTL in milliseconds, or is left without a TTL if this is `None`.
    Set(Option<u64>),
}

impl PairStore {
    /// Executes a plain transaction for the entry at index `version`, with the same effect as
    /// [`PairStore::transact_on_overlay`]. Returns `None`, and changes nothing, if the transaction is not plain.
    ///
    /// TTLs are measured from the log time `now`. `observer` is called for each key that changes.
    pub(super) fn transact_in_place(
        &mut self,
        transaction: TransactionRef<'_>,
        version: u64,
        now: LogTime,
        limits: &Limits,
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<Option<Transacted>> {
        if !transaction.is_surely_within_limits(limits) {
            return Ok(None);
        }

        let mut wants_permit = false;
        for (position, condition) in transaction.conditions().enumerate() {
            if let Some(current) = self.check_condition(&condition)? {
                return Ok(Some(Transacted::Unmet { condition: position, current }));
            }
            wants_permit |= condition.wanted_permit().is_some();
        }

        // Only the overlay replays the locks of earlier releases.
        if wants_permit {
            return Ok(None);
        }

        // A single clear.
        if transaction.step_count == 1
            && let Some(TransactionStepRef { verb: StepKind::Clear(end), key, .. }) =
                transaction.steps().next()
        {
            let keys = end.into_keys(Bytes::copy_from_slice(key), Bytes::copy_from_slice);
            let cleared = self.clear_through_layers(&keys, observer)?;
            return Ok(cleared.map(|count| Transacted::Done { version, number: count as i64 }));
        }

        // Only puts, without TTLs.
        let is_put = |step: TransactionStepRef<'_>| step.verb == StepKind::Put && step.ttl_ms.is_none();
        if transaction.step_count >= PUTS_FOR_BULK_INSERT_MIN && transaction.steps().all(is_put) {
            return self.apply_bulk_puts(transaction, version, limits, observer);
        }

        // Any other mix of steps.
        let Some((plan, number)) = self.plan_steps(transaction, version, limits)? else { return Ok(None) };
        for PlannedTransactionStep { key, value, ttl } in &plan {
            // Only a touch keeps the value, and it sets a TTL only if its key exists.
            let has_existed = match value {
                PlannedStepValue::Kept => true,
                PlannedStepValue::Stored(value) => self.put_and_notify(key, value, version, observer)?,
                PlannedStepValue::Removed => self.delete_and_notify(key, observer)?,
            };

            let PlannedStepTtl::Set(ttl_ms) = ttl else { continue };
            let expires_at = ttl_ms.map(|ttl| LogTime(now.0.saturating_add(ttl)));
            self.set_expiry(key, has_existed, expires_at)?;
        }

        Ok(Some(Transacted::Done { version, number }))
    }

    /// Computes the effects of the steps in key order, and the number that the transaction returns. Returns `None` if
    /// the transaction is not plain.
    fn plan_steps<'a>(
        &self,
        transaction: TransactionRef<'a>,
        version: u64,
        limits: &Limits,
    ) -> ReadResult<Option<(StepPlan<'a>, i64)>> {
        let mut plan = StepPlan::new();
        let mut number = 0;
        let mut stored_bytes = 0;

        for (position, TransactionStepRef { verb, key, value, ttl_ms }) in transaction.steps().enumerate() {
            let (value, ttl) = match verb {
                StepKind::Put | StepKind::Insert => {
                    (PlannedStepValue::Stored(value.into()), PlannedStepTtl::Set(ttl_ms))
                }
                StepKind::Replace => (PlannedStepValue::Stored(value.into()), PlannedStepTtl::Kept),
                // Removing a pair removes its TTL too.
                StepKind::Delete => (PlannedStepValue::Removed, PlannedStepTtl::Kept),
                StepKind::Add { by } => {
                    let found = self.value(key)?;
                    let Ok(sum) = add_to_decimal(found.as_deref(), by) else { return Ok(None) };
                    number = sum;

                    // The TTL applies only if this step creates the key.
                    let ttl =
                        if found.is_none() { PlannedStepTtl::Set(ttl_ms) } else { PlannedStepTtl::Kept };
                    (PlannedStepValue::Stored(sum.to_string().into_bytes().into()), ttl)
                }
                StepKind::Touch => {
                    let exists = self.find(key)?.is_some();
                    number = i64::from(exists);
                    let ttl = if exists { PlannedStepTtl::Set(ttl_ms) } else { PlannedStepTtl::Kept };
                    (PlannedStepValue::Kept, ttl)
                }
                StepKind::Append | StepKind::Clear(_) | StepKind::Perform(_) => return Ok(None),
            };

            // A step that would abort the transaction is left to the overlay, which reports the reason.
            if let PlannedStepValue::Stored(value) = &value {
                if limits.check_value(value.len() as u64).is_err() {
                    return Ok(None);
                }
                stored_bytes += value.len() as u64;
            }

            let key = if verb == StepKind::Insert {
                Cow::Owned(Vec::from(pushed_key(key, version, position)))
            } else {
                Cow::Borrowed(key)
            };
            plan.push(PlannedTransactionStep { key, value, ttl });
        }

        // The overlay reports changes in key order. Two steps on the same key need the overlay.
        plan.sort_unstable_by(|one, other| one.key.cmp(&other.key));
        let are_distinct = plan.is_sorted_by(|one, next| one.key < next.key);
        if !are_distinct || stored_bytes > limits.transaction_stored_bytes_max() {
            return Ok(None);
        }
        Ok(Some((plan, number)))
    }

    /// Executes a transaction whose steps are all puts without a TTL. Returns `None`, and changes nothing, if the
    /// values are too long in total.
    fn apply_bulk_puts(
        &mut self,
        transaction: TransactionRef<'_>,
        version: u64,
        limits: &Limits,
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<Option<Transacted>> {
        let mut pairs = Vec::with_capacity(transaction.step_count);
        pairs.extend(transaction.steps().map(|step| (step.key, step.value)));

        let stored_bytes: u64 = pairs.iter().map(|(_, value)| value.len() as u64).sum();
        if stored_bytes > limits.transaction_stored_bytes_max() {
            return Ok(None);
        }

        // Sort by key, and keep only the last put of each key. The sort is stable, so after the reversal that put comes
        // first among its equals.
        if !pairs.is_sorted_by(|one, next| one.0 < next.0) {
            pairs.reverse();
            pairs.sort_by_key(|(key, _)| *key);
            pairs.dedup_by_key(|(key, _)| *key);
        }

        self.put_ascending(&pairs, version)?;
        for (key, value) in pairs.iter() {
            observer(key, KeyEffect::Stored(value));
        }
        Ok(Some(Transacted::Done { version, number: 0 }))
    }
}
