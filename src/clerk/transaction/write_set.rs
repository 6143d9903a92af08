//! The buffered writes of one attempt of a transaction, and what the attempt's own reads see of them.
//!
//! An *attempt* is one run of the closure given to `Clerk::transact`. Its writes, or *steps*, stay in a [`WriteSet`]
//! until the commit. Steps that a later step makes irrelevant are dropped. For example, these calls:
//!
//! ```text
//! put("b", "1"); put("tmp/x", "2"); append("b", "0"); clear(prefix "tmp/"); add("a", 5)
//! ```
//!
//! are committed as `clear(prefix "tmp/")`, `add("a", 5)`, `put("b", "1")`, `append("b", "0")`. Before the commit, the
//! attempt reads `b` as `10`, whatever the map holds.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use crate::clerk::error::{Error, Result};
use crate::kv::{
    Aborted, Keys, TransactionWriteStep, Versioned, add_to_decimal, pushed_key, pushed_keys_range,
};

/// The buffered steps of one attempt.
///
/// The steps on ranges are committed first, and then the steps on single keys, in key order. This has the same effect
/// as the caller's order, because a clear drops the earlier steps on the keys in its range.
#[derive(Debug, Default)]
pub(in crate::clerk) struct WriteSet {
    /// The clears, the pushes and the steps on queues, in the caller's order.
    on_ranges: Vec<TransactionWriteStep>,
    /// The steps on each key, in the caller's order, from the key's latest put or delete on.
    on_keys: BTreeMap<Bytes, Vec<TransactionWriteStep>>,
    /// The version of the commit, once the attempt has committed. Each [`PushedKey`] shares it.
    version: Arc<OnceLock<u64>>,
}

/// The key that [`Attempt::push`](crate::Attempt::push) creates.
#[derive(Clone, Debug)]
pub struct PushedKey {
    /// The prefix under which the caller has pushed.
    prefix: Bytes,
    /// The position of the push among the steps of the commit.
    step: usize,
    /// The version of the commit, once the attempt has committed.
    version: Arc<OnceLock<u64>>,
}

impl PushedKey {
    /// Returns the key, or `None` if its attempt has not committed. The key contains the version of the commit.
    pub fn get(&self) -> Option<Bytes> {
        Some(pushed_key(&self.prefix, *self.version.get()?, self.step))
    }
}

impl WriteSet {
    /// Adds a step of any kind, and drops the earlier steps that it makes irrelevant.
    pub(in crate::clerk) fn push(&mut self, step: TransactionWriteStep) {
        match &step {
            // These two replace both the value and the TTL, so no earlier step on the key matters.
            TransactionWriteStep::Put { key, .. } | TransactionWriteStep::Delete { key } => {
                self.on_keys.insert(key.clone(), vec![step]);
            }
            TransactionWriteStep::Append { key, .. }
            | TransactionWriteStep::Add { key, .. }
            | TransactionWriteStep::Touch { key, .. }
            | TransactionWriteStep::Replace { key, .. } => {
                self.on_keys.entry(key.clone()).or_default().push(step)
            }
            // An `Insert` is the step of `Attempt::push`. Its key is not known before the commit.
            TransactionWriteStep::Insert { .. } | TransactionWriteStep::Perform { .. } => {
                self.on_ranges.push(step)
            }
            TransactionWriteStep::Clear { keys } => {
                self.on_keys.retain(|key, _| !keys.reaches(key));
                self.on_ranges.push(step);
            }
        }
    }

    /// Returns the handle to the key of the push that was just added. `prefix` is the prefix as the caller gave it.
    pub(in crate::clerk) fn last_pushed_key(&self, prefix: Bytes) -> PushedKey {
        PushedKey { prefix, step: self.on_ranges.len().saturating_sub(1), version: self.version.clone() }
    }

    /// Returns what gets the version of the commit, once the attempt has committed.
    pub(in crate::clerk) fn commit_version(&self) -> Arc<OnceLock<u64>> {
        self.version.clone()
    }

    /// Records the version of the commit, which completes the keys of all pushes.
    pub(in crate::clerk) fn set_commit_version(&self, version: u64) {
        self.version.get_or_init(|| version);
    }

    /// Returns all steps, in the order of the commit.
    pub(in crate::clerk) fn steps(&self) -> impl Iterator<Item = TransactionWriteStep> {
        self.on_ranges.iter().chain(self.on_keys.values().flatten()).cloned()
    }

    /// Returns the keys that have steps of their own, in ascending order.
    pub(in crate::clerk) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.on_keys.keys()
    }

    /// Returns the ranges that the steps clear or push into.
    pub(in crate::clerk) fn cleared_or_pushed_ranges(&self) -> impl Iterator<Item = Keys> {
        self.on_ranges.iter().filter_map(|step| match step {
            TransactionWriteStep::Clear { keys } => Some(keys.clone()),
            TransactionWriteStep::Insert { prefix, .. } => Some(pushed_keys_range(prefix)),
            _ => None,
        })
    }

    /// Returns whether the steps replace or remove the value of `key`, so that the new value does not depend on the
    /// stored one.
    pub(in crate::clerk) fn blindly_overwrites_key(&self, key: &Bytes) -> bool {
        let overwrites = |step: &TransactionWriteStep| {
            matches!(
                step,
                TransactionWriteStep::Put { .. }
                    | TransactionWriteStep::Delete { .. }
                    | TransactionWriteStep::Replace { .. }
            )
        };

        self.is_cleared(key) || self.on_keys.get(key).is_some_and(|steps| steps.iter().any(overwrites))
    }

    /// Returns whether a clear covers `key`.
    fn is_cleared(&self, key: &Bytes) -> bool {
        self.on_ranges
            .iter()
            .any(|step| matches!(step, TransactionWriteStep::Clear { keys } if keys.reaches(key)))
    }

    /// Returns the value of `key` after these writes, given the `stored` value. A written value has version 0.
    ///
    /// # Errors
    /// [`Error::Undone`]: an addition would abort the commit.
    pub(in crate::clerk) fn value_after_writes(
        &self,
        key: &Bytes,
        stored: Option<Versioned>,
    ) -> Result<Option<Versioned>> {
        let mut found = if self.is_cleared(key) { None } else { stored };

        for (position, step) in self.on_keys.get(key).into_iter().flatten().enumerate() {
            let old = found.as_ref().map(|found| &found.value[..]);
            let new = match step {
                TransactionWriteStep::Put { value, .. } | TransactionWriteStep::Replace { value, .. } => {
                    Some(value.clone())
                }
                TransactionWriteStep::Append { value, .. } => {
                    Some([old.unwrap_or_default(), value].concat().into())
                }
                TransactionWriteStep::Add { by, .. } => {
                    let aborted =
                        |why| Error::Undone(Aborted { step: self.count_steps_before(key) + position, why });
                    Some(add_to_decimal(old, *by).map_err(aborted)?.to_string().into())
                }
                TransactionWriteStep::Delete { .. } => None,
                // These steps leave the key's value and version as they are.
                TransactionWriteStep::Touch { .. }
                | TransactionWriteStep::Insert { .. }
                | TransactionWriteStep::Perform { .. }
                | TransactionWriteStep::Clear { .. } => continue,
            };
            found = new.map(|value| Versioned { value, version: 0 });
        }

        Ok(found)
    }

    /// Returns the number of steps that precede the first step on `key` in the commit.
    fn count_steps_before(&self, key: &Bytes) -> usize {
        self.on_ranges.len()
            + self.on_keys.range::<Bytes, _>(..key).map(|(_, steps)| steps.len()).sum::<usize>()
    }
}
