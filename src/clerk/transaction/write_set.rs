//! The buffered writes of one attempt of a transaction, and what its own reads see of them.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use crate::clerk::error::{Error, Result};
use crate::kv::{
    Aborted, Keys, TransactionWriteStep, Versioned, add_to_decimal, pushed_key, pushed_keys_range,
};

/// The steps on ranges are committed first. That equals the caller's order, because a clear drops the earlier steps in its range.
#[derive(Debug, Default)]
pub(in crate::clerk) struct WriteSet {
    /// The clears and pushes, in order.
    on_ranges: Vec<TransactionWriteStep>,
    /// The steps on each key, in order, from its latest put or delete on.
    on_keys: BTreeMap<Bytes, Vec<TransactionWriteStep>>,
    /// The version of the commit.
    version: Arc<OnceLock<u64>>,
}

/// The key that [`Attempt::push`](crate::Attempt::push) creates.
#[derive(Clone, Debug)]
pub struct PushedKey {
    prefix: Bytes,
    step: usize,
    version: Arc<OnceLock<u64>>,
}

impl PushedKey {
    /// The key. `None` unless its attempt has committed.
    pub fn get(&self) -> Option<Bytes> {
        Some(pushed_key(&self.prefix, *self.version.get()?, self.step))
    }
}

impl WriteSet {
    pub(in crate::clerk) fn push(&mut self, step: TransactionWriteStep) {
        match &step {
            TransactionWriteStep::Put { key, .. } | TransactionWriteStep::Delete { key } => {
                _ = self.on_keys.insert(key.clone(), vec![step])
            }
            TransactionWriteStep::Append { key, .. }
            | TransactionWriteStep::Add { key, .. }
            | TransactionWriteStep::Touch { key, .. }
            | TransactionWriteStep::Replace { key, .. } => {
                self.on_keys.entry(key.clone()).or_default().push(step)
            }
            TransactionWriteStep::Insert { .. } => self.on_ranges.push(step),
            TransactionWriteStep::Clear { keys } => {
                self.on_keys.retain(|key, _| !keys.contains(key));
                self.on_ranges.push(step);
            }
        }
    }

    /// The key of the last push step. `prefix` is as the caller gave it.
    pub(in crate::clerk) fn last_pushed_key(&self, prefix: Bytes) -> PushedKey {
        PushedKey { prefix, step: self.on_ranges.len().saturating_sub(1), version: self.version.clone() }
    }

    pub(in crate::clerk) fn set_commit_version(&self, version: u64) {
        self.version.get_or_init(|| version);
    }

    /// All steps, in the order of the commit.
    pub(in crate::clerk) fn steps(&self) -> impl Iterator<Item = TransactionWriteStep> {
        self.on_ranges.iter().chain(self.on_keys.values().flatten()).cloned()
    }

    /// The keys that have steps of their own.
    pub(in crate::clerk) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.on_keys.keys()
    }

    /// The ranges that it clears or pushes into.
    pub(in crate::clerk) fn cleared_or_pushed_ranges(&self) -> impl Iterator<Item = Keys> {
        self.on_ranges.iter().filter_map(|step| match step {
            TransactionWriteStep::Clear { keys } => Some(keys.clone()),
            TransactionWriteStep::Insert { prefix, .. } => Some(pushed_keys_range(prefix)),
            _ => None,
        })
    }

    /// Whether the new value of `key` does not depend on the stored one.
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

    fn is_cleared(&self, key: &Bytes) -> bool {
        self.on_ranges
            .iter()
            .any(|step| matches!(step, TransactionWriteStep::Clear { keys } if keys.contains(key)))
    }

    /// The value of `key` after these writes, given the `stored` one. A written value has version 0.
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
                TransactionWriteStep::Touch { .. }
                | TransactionWriteStep::Insert { .. }
                | TransactionWriteStep::Clear { .. } => continue,
            };
            found = new.map(|value| Versioned { value, version: 0 });
        }
        Ok(found)
    }

    fn count_steps_before(&self, key: &Bytes) -> usize {
        self.on_ranges.len()
            + self.on_keys.range::<Bytes, _>(..key).map(|(_, steps)| steps.len()).sum::<usize>()
    }
}
