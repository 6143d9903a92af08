//! Executes a transaction atomically. This is the general path, and `plain` is a faster one for simple transactions.
//!
//! A step must see the effects of earlier steps, but a step that fails must leave the map unchanged. The steps
//! therefore write to an *overlay*, a set of pending changes on top of the unchanged map:
//!
//! 1. The transaction is checked against the limits, and its conditions are tested against the map.
//! 2. Each step reads through the overlay and writes to it. If a step fails, the overlay is dropped.
//! 3. Once all steps have succeeded, the overlay is written to the map in key order.
//!
//! Every stored key gets the index of the transaction's log entry as its *version*.
//!
//! For example, `a` holds `1`, and a transaction adds 2 to `a` and then appends `0` to it. The add leaves `3` in the
//! overlay. The append reads that, and leaves `30`. Only then does the map change, and watchers see a single change.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use raftmap_storage::table::TableError;

use super::command::LogTime;
use super::layers::ReadResult;
use super::limits::Limits;
use super::query::history::KeyChangeObserver;
use super::query::scan::Keys;
use super::store::pairs::PairStore;
use super::transaction::{
    AbortReason, Aborted, Condition, PAIRS_COUNTED_OR_CLEARED_MAX, Transacted, Transaction,
    TransactionWriteStep, add_to_decimal, pushed_key,
};

/// The pending changes of the steps that have run so far.
struct TransactionOverlay<'a> {
    /// The map as it was before the transaction.
    pairs: &'a PairStore,
    limits: &'a Limits,
    /// The index of the transaction's log entry.
    version: u64,
    /// The log time from which TTLs are measured.
    now: LogTime,
    /// The new value of each changed key, or `None` if the key is removed.
    changed: BTreeMap<Bytes, Option<Bytes>>,
    /// The new expiry time of each key whose TTL is set, or `None` if the key is left without a TTL.
    expiries: BTreeMap<Bytes, Option<LogTime>>,
    /// The total length of all values stored so far, including those that a later step overwrote.
    stored: u64,
    /// The number of pairs that clear steps have examined so far.
    examined: usize,
    /// The number that the transaction returns: the result of its last add, clear or touch step.
    number: i64,
}

/// Why a step has ended its transaction.
enum TransactionStepFailure {
    /// The step is invalid for the current data. All members reach this same outcome.
    Aborted(AbortReason),
    /// This member could not read a table, so the transaction has no outcome yet.
    TableRead(TableError),
}

impl From<AbortReason> for TransactionStepFailure {
    fn from(reason: AbortReason) -> Self {
        Self::Aborted(reason)
    }
}

impl From<TableError> for TransactionStepFailure {
    fn from(error: TableError) -> Self {
        Self::TableRead(error)
    }
}

impl PairStore {
    /// Returns the index of the first condition that is not met, and the version or count that was found instead.
    /// Returns `None` if all conditions are met.
    pub(super) fn first_unmet_condition(&self, conditions: &[Condition]) -> ReadResult<Option<(usize, u64)>> {
        for (position, condition) in conditions.iter().enumerate() {
            if let Some(current) = self.check_condition(condition)? {
                return Ok(Some((position, current)));
            }
        }
        Ok(None)
    }

    /// Tests one condition. Returns `None` if it is met, and otherwise the version or count that was found instead.
    pub(super) fn check_condition(&self, condition: &Condition) -> ReadResult<Option<u64>> {
        match condition {
            Condition::At { key, version } => {
                let current = self.version(key)?;
                Ok(if current == *version { None } else { Some(current) })
            }
            Condition::Present { key } => {
                let is_present = self.version(key)? != 0;
                Ok(if is_present { None } else { Some(0) })
            }
            Condition::Holds { key, value } => {
                let Some(found) = self.find(key)? else { return Ok(Some(0)) };

                // Compare the lengths first, because reading the value may need the disk.
                let is_equal = found.value_length() == value.len() && *found.value()? == **value;
                Ok(if is_equal { None } else { Some(found.version()) })
            }
            Condition::Count { keys, pairs, since } => self.check_count(keys, pairs, *since),
        }
    }

    /// Tests a [`Condition::Count`]. Returns `None` if it is met, and otherwise the first version above `since`, or
    /// the count that is outside `allowed`.
    fn check_count(&self, keys: &Keys, allowed: &RangeInclusive<u32>, since: u64) -> ReadResult<Option<u64>> {
        let mut count: u32 = 0;
        let mut too_new = None;
        self.for_each_key(keys, None, |_, version| {
            count += 1;
            if version > since {
                too_new = Some(version);
                return false;
            }

            // One pair over the bound is enough to show that there are too many.
            count <= *allowed.end()
        })?;

        if too_new.is_some() {
            return Ok(too_new);
        }
        Ok(if allowed.contains(&count) { None } else { Some(u64::from(count)) })
    }

    /// Executes a transaction atomically for the entry at index `version`, and calls `observer` for each changed key.
    /// The outer error is a failure to read a table.
    pub(super) fn transact_on_overlay(
        &mut self,
        transaction: &Transaction,
        version: u64,
        now: LogTime,
        limits: &Limits,
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<Result<Transacted, Aborted>> {
        if transaction.check_parts(limits).is_err() {
            return Ok(Err(Aborted { step: 0, why: AbortReason::Outside }));
        }
        if let Some((condition, current)) = self.first_unmet_condition(&transaction.conditions)? {
            return Ok(Ok(Transacted::Unmet { condition, current }));
        }
        if let Some(current) = self.contenders_in_the_way(transaction)? {
            return Ok(Ok(Transacted::Unmet { condition: 0, current }));
        }

        // Run the steps without changing the map.
        let mut overlay = TransactionOverlay::new(self, version, now, limits);
        for (position, step) in transaction.steps.iter().enumerate() {
            match overlay.apply_step(position, step) {
                Ok(()) => {}
                Err(TransactionStepFailure::Aborted(why)) => return Ok(Err(Aborted { step: position, why })),
                Err(TransactionStepFailure::TableRead(error)) => return Err(error),
            }
        }

        // Every step has succeeded, so write the values to the map.
        let TransactionOverlay { changed, expiries, number, .. } = overlay;
        for (key, value) in changed {
            match value {
                Some(value) => _ = self.put_and_notify(&key, &value, version, observer)?,
                None => _ = self.delete_and_notify(&key, observer)?,
            }
        }

        // Then write the TTLs. Any of the keys may have an old TTL to replace. A transaction with a *lease mark* sets
        // TTLs that its client keeps renewing, as for a lock, and the map remembers those keys: see `leftovers`.
        for (key, expires_at) in expiries {
            self.set_expiry(&key, true, expires_at)?;
            if let Some(expires_at) = expires_at
                && let Some(kind) = transaction.lease_kind()
            {
                self.mark_leased(kind, &key, expires_at);
            }
        }

        Ok(Ok(Transacted::Done { version, number }))
    }
}

impl<'a> TransactionOverlay<'a> {
    fn new(pairs: &'a PairStore, version: u64, now: LogTime, limits: &'a Limits) -> Self {
        let changed = BTreeMap::new();
        let expiries = BTreeMap::new();
        Self { pairs, limits, version, now, changed, expiries, stored: 0, examined: 0, number: 0 }
    }

    /// Runs the step at `position` of the transaction.
    fn apply_step(
        &mut self,
        position: usize,
        step: &TransactionWriteStep,
    ) -> Result<(), TransactionStepFailure> {
        match step {
            TransactionWriteStep::Put { key, value, ttl_ms } => {
                self.set_ttl(key, *ttl_ms);
                self.store(key.clone(), value.clone())
            }
            TransactionWriteStep::Append { key, value } => {
                let whole = [&self.value(key)?.unwrap_or_default(), &value[..]].concat();
                self.store(key.clone(), whole.into())
            }
            TransactionWriteStep::Replace { key, value } => self.store(key.clone(), value.clone()),
            TransactionWriteStep::Delete { key } => {
                self.remove(key.clone());
                Ok(())
            }
            TransactionWriteStep::Add { key, by, ttl_ms } => {
                let found = self.value(key)?;
                // The TTL applies only if this step creates the key.
                if found.is_none() {
                    self.set_ttl(key, *ttl_ms);
                }
                self.number = add_to_decimal(found.as_deref(), *by)?;
                self.store(key.clone(), self.number.to_string().into())
            }
            TransactionWriteStep::Insert { prefix, value, ttl_ms } => {
                // The new key is the prefix, followed by the entry's index and the step's position.
                let key = pushed_key(prefix, self.version, position);
                self.set_ttl(&key, *ttl_ms);
                self.store(key, value.clone())
            }
            TransactionWriteStep::Touch { key, ttl_ms } => {
                // A touch sets only the TTL. Its number is 1 if the key exists, and 0 otherwise.
                let exists = self.contains_key(key)?;
                if exists {
                    self.set_ttl(key, *ttl_ms);
                }
                self.number = exists.into();
                Ok(())
            }
            TransactionWriteStep::Clear { keys } => self.clear(keys),
        }
    }

    /// Makes `key` expire `ttl_ms` from now, or never if that is `None`.
    fn set_ttl(&mut self, key: &Bytes, ttl_ms: Option<u64>) {
        let expires_at = ttl_ms.map(|ttl| LogTime(self.now.0.saturating_add(ttl)));
        self.expiries.insert(key.clone(), expires_at);
    }

    /// Removes `key` and its TTL.
    fn remove(&mut self, key: Bytes) {
        self.expiries.insert(key.clone(), None);
        self.changed.insert(key, None);
    }

    /// Returns the value of `key`, taking pending changes into account.
    fn value(&self, key: &[u8]) -> ReadResult<Option<Cow<'a, [u8]>>> {
        match self.changed.get(key) {
            Some(changed) => Ok(changed.as_ref().map(|value| value.to_vec().into())),
            None => self.pairs.value(key),
        }
    }

    /// Returns whether `key` exists, taking pending changes into account.
    fn contains_key(&self, key: &[u8]) -> ReadResult<bool> {
        match self.changed.get(key) {
            Some(changed) => Ok(changed.is_some()),
            None => Ok(self.pairs.find(key)?.is_some()),
        }
    }

    /// Stores a value, unless it is too long. The total of all stored values is limited too, because repeated appends
    /// to one value could copy far more bytes than the transaction holds.
    fn store(&mut self, key: Bytes, value: Bytes) -> Result<(), TransactionStepFailure> {
        let length = value.len() as u64;
        self.stored += length;
        if self.limits.check_value(length).is_err()
            || self.stored > self.limits.transaction_stored_bytes_max()
        {
            return Err(AbortReason::TooLong.into());
        }

        self.changed.insert(key, Some(value));
        Ok(())
    }

    /// Removes a range of keys, and sets the transaction's number to the count of those that existed.
    ///
    /// All clear steps together may examine `PAIRS_COUNTED_OR_CLEARED_MAX` keys. A key that is both in the map and in
    /// the overlay counts twice.
    fn clear(&mut self, keys: &Keys) -> Result<(), TransactionStepFailure> {
        let remaining = (PAIRS_COUNTED_OR_CLEARED_MAX as usize).saturating_sub(self.examined);

        // Collect the range's keys from the map, and then from the overlay. One key over the limit is enough to show
        // that there are too many.
        let mut candidates = Vec::new();
        self.pairs.for_each_key(keys, None, |key, _| {
            candidates.push(Bytes::copy_from_slice(key));
            candidates.len() <= remaining
        })?;
        let changed = self.changed.range(Bytes::copy_from_slice(keys.start_key())..);
        let changed_keys = changed.map(|(key, _)| key.clone()).take_while(|key| keys.is_before_end(key));
        candidates.extend(changed_keys.filter(|key| keys.reaches(key)).take(remaining + 1));

        if candidates.len() > remaining {
            return Err(AbortReason::TooMany.into());
        }
        self.examined += candidates.len();

        // A key that is listed twice no longer exists the second time, so it is counted once.
        let mut removed = 0;
        for key in candidates {
            removed += i64::from(self.contains_key(&key)?);
            self.remove(key);
        }
        self.number = removed;
        Ok(())
    }
}
