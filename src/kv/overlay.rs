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

use super::action::Action;
use super::command::{LogTime, SessionOwner};
use super::layers::ReadResult;
use super::limits::Limits;
use super::locks::LockKeys;
use super::machine::StateMachine;
use super::prefix::first_key_after_prefix;
use super::query::history::KeyChangeObserver;
use super::query::scan::Keys;
use super::store::pairs::PairStore;
use super::transaction::{
    AbortReason, Aborted, Condition, PAIRS_COUNTED_OR_CLEARED_MAX, Transacted, Transaction,
    TransactionWriteStep, add_to_decimal, pushed_key,
};

/// The most keys that the actions of one transaction may list, before it is aborted.
const KEYS_LISTED_MAX: usize = 32_768;

/// The result of a step, or of a part of one.
pub(super) type StepResult<T = ()> = Result<T, TransactionStepFailure>;

/// The pending changes of the steps that have run so far.
pub(super) struct TransactionOverlay<'a> {
    /// The map as it was before the transaction.
    pub(super) pairs: &'a PairStore,
    pub(super) limits: &'a Limits,
    /// The index of the transaction's log entry.
    pub(super) version: u64,
    /// The log time from which TTLs are measured.
    pub(super) now: LogTime,
    /// The client that has sent the transaction.
    pub(super) owner: SessionOwner,
    /// The new value of each changed key, or `None` if the key is removed.
    pub(super) changed: BTreeMap<Bytes, Option<Bytes>>,
    /// The new expiry time of each key whose TTL is set, or `None` if the key is left without a TTL.
    expiries: BTreeMap<Bytes, Option<LogTime>>,
    /// The total length of all values stored so far, including those that a later step overwrote.
    stored: u64,
    /// The number of pairs that clear steps have examined so far.
    examined: usize,
    /// The number of keys that actions have listed so far.
    listed: usize,
    /// The number that the transaction returns: the result of its last add, clear, touch or action.
    number: i64,
}

/// Why a step has ended its transaction.
pub(super) enum TransactionStepFailure {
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
        owner: SessionOwner,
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
        let mut overlay = TransactionOverlay { owner, ..TransactionOverlay::new(self, version, now, limits) };
        for (position, step) in transaction.steps.iter().enumerate() {
            match overlay.apply_step(position, step) {
                Ok(()) => {}
                Err(TransactionStepFailure::Aborted(why)) => return Ok(Err(Aborted { step: position, why })),
                Err(TransactionStepFailure::TableRead(error)) => return Err(error),
            }
        }

        let TransactionOverlay { changed, expiries, number, .. } = overlay;
        self.write_changes(changed, expiries, version, observer)?;
        Ok(Ok(Transacted::Done { version, number }))
    }

    /// Writes the values and then the TTLs of an overlay to the map. Any of the keys may have an old TTL to replace.
    fn write_changes(
        &mut self,
        changed: BTreeMap<Bytes, Option<Bytes>>,
        expiries: BTreeMap<Bytes, Option<LogTime>>,
        version: u64,
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<()> {
        for (key, value) in changed {
            match value {
                Some(value) => _ = self.put_and_notify(&key, &value, version, observer)?,
                None => _ = self.delete_and_notify(&key, observer)?,
            }
        }
        expiries.into_iter().try_for_each(|(key, expires_at)| self.set_expiry(&key, true, expires_at))
    }
}

impl StateMachine {
    /// Returns an overlay without changes, for the current entry.
    pub(super) fn overlay(&self) -> TransactionOverlay<'_> {
        TransactionOverlay::new(&self.pairs, self.applied.index.0, self.log_time, &self.limits)
    }

    /// Makes the changes of `work` as a part of the current entry. Returns `None`, and changes nothing, if `work` aborts.
    pub(super) fn change<T>(
        &mut self,
        observer: &mut impl KeyChangeObserver,
        work: impl FnOnce(&mut TransactionOverlay<'_>) -> StepResult<T>,
    ) -> ReadResult<Option<T>> {
        let mut overlay = self.overlay();
        let result = match work(&mut overlay) {
            Ok(result) => result,
            Err(TransactionStepFailure::Aborted(_)) => return Ok(None),
            Err(TransactionStepFailure::TableRead(error)) => return Err(error),
        };

        let TransactionOverlay { changed, expiries, version, .. } = overlay;
        self.pairs.write_changes(changed, expiries, version, observer).map(|()| Some(result))
    }
}

impl<'a> TransactionOverlay<'a> {
    fn new(pairs: &'a PairStore, version: u64, now: LogTime, limits: &'a Limits) -> Self {
        let changed = BTreeMap::new();
        let expiries = BTreeMap::new();
        let owner = SessionOwner::default();
        Self {
            pairs,
            limits,
            version,
            now,
            owner,
            changed,
            expiries,
            stored: 0,
            examined: 0,
            listed: 0,
            number: 0,
        }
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
            TransactionWriteStep::Perform { .. } if self.listed > KEYS_LISTED_MAX => {
                Err(AbortReason::TooMany.into())
            }
            TransactionWriteStep::Perform { key, value, action } => {
                self.number = self.perform(**action, (key, position), value)?;
                Ok(())
            }
        }
    }

    /// Carries out an action, and returns its result. `step` has its key, and its position in the transaction.
    fn perform(
        &mut self,
        action: Action,
        step @ (key, _): (&Bytes, usize),
        value: &Bytes,
    ) -> StepResult<i64> {
        Ok(match action {
            Action::Renew(lease) => self.renew(lease)?.into(),
            Action::Resign { lease, begun_through } => self.resign(lease, begun_through).map(|()| 0)?,
            Action::Claim(lease) => self.claim(lease, key, value).map(|()| 0)?,
            Action::Acquire { lease, permits, if_taken } => {
                self.acquire(lease, &LockKeys { prefix: key.clone() }, (permits, if_taken), value)?.into()
            }
            Action::Release { lease, token } => self.release(lease, token, key)?.cast_signed(),
            Action::Push { delay_ms, priority, unix_ms } => {
                self.push(step, value, (delay_ms, priority, unix_ms))?.cast_signed()
            }
            Action::Take { lease, attempts_max, unix_ms } => {
                self.take(lease, key, attempts_max, unix_ms)?.into()
            }
            Action::End { job, ending, unix_ms } => self.end_job(step, value, (job, ending, unix_ms))?.into(),
            Action::Import(import) => self.import_job(step, value, import).map(|()| 0)?,
        })
    }

    /// Makes `key` expire at `end`.
    pub(super) fn set_expiry(&mut self, key: Bytes, end: LogTime) {
        self.expiries.insert(key, Some(end));
    }

    /// Returns the expiry time of `key`, taking pending changes into account.
    pub(super) fn expiry(&self, key: &[u8]) -> ReadResult<Option<LogTime>> {
        match (self.expiries.get(key), self.changed.get(key)) {
            (Some(end), _) => Ok(*end),
            (None, Some(None)) => Ok(None),
            (None, _) => self.pairs.expiry(key),
        }
    }

    /// Returns the version of `key`, or 0 if it is absent, taking pending changes into account.
    pub(super) fn version_of(&self, key: &[u8]) -> ReadResult<u64> {
        match self.changed.get(key) {
            Some(value) => Ok(value.as_ref().map_or(0, |_| self.version)),
            None => self.pairs.version(key),
        }
    }

    /// Returns the first `limit` keys with `prefix` from `start` on, taking pending changes into account.
    pub(super) fn first_keys(
        &mut self,
        prefix: &[u8],
        start: &Bytes,
        limit: usize,
    ) -> ReadResult<Vec<Bytes>> {
        let mut found = Vec::new();
        if limit == 0 {
            return Ok(found);
        }

        let range = Keys::Range { start: start.clone(), end: first_key_after_prefix(prefix) };
        self.pairs.for_each_key(&range, None, |key, _| {
            self.listed += 1;
            if !self.changed.contains_key(key) {
                found.push(Bytes::copy_from_slice(key));
            }
            found.len() < limit
        })?;
        let changed = self.changed.range::<Bytes, _>(start..).take_while(|(key, _)| key.starts_with(prefix));
        found.extend(changed.filter(|(_, value)| value.is_some()).take(limit).map(|(key, _)| key.clone()));

        found.sort_unstable();
        found.truncate(limit);
        Ok(found)
    }

    /// Stores a pair that an action has derived. Only a forged record can take that beyond the limits.
    pub(super) fn store_record(&mut self, key: Bytes, value: Bytes) -> StepResult {
        if self.limits.check_key(&key).and(self.limits.check_value(value.len() as u64)).is_err() {
            return Err(AbortReason::Outside.into());
        }
        self.changed.insert(key, Some(value));
        Ok(())
    }

    /// Removes a pair that no later step of the transaction stores without setting its TTL. That saves a lookup.
    pub(super) fn remove_record(&mut self, key: Bytes) {
        self.expiries.remove(&key);
        self.changed.insert(key, None);
    }

    /// Makes `key` expire `ttl_ms` from now, or never if that is `None`.
    pub(super) fn set_ttl(&mut self, key: &Bytes, ttl_ms: Option<u64>) {
        let expires_at = ttl_ms.map(|ttl| LogTime(self.now.0.saturating_add(ttl)));
        self.expiries.insert(key.clone(), expires_at);
    }

    /// Removes `key` and its TTL.
    pub(super) fn remove(&mut self, key: Bytes) {
        self.expiries.insert(key.clone(), None);
        self.changed.insert(key, None);
    }

    /// Returns the value of `key`, taking pending changes into account.
    pub(super) fn value(&self, key: &[u8]) -> ReadResult<Option<Cow<'a, [u8]>>> {
        match self.changed.get(key) {
            Some(changed) => Ok(changed.as_ref().map(|value| value.to_vec().into())),
            None => self.pairs.value(key),
        }
    }

    /// Returns whether `key` exists, taking pending changes into account.
    pub(super) fn contains_key(&self, key: &[u8]) -> ReadResult<bool> {
        match self.changed.get(key) {
            Some(changed) => Ok(changed.is_some()),
            None => Ok(self.pairs.find(key)?.is_some()),
        }
    }

    /// Stores a value, unless it is too long. The total of all stored values is limited too, because repeated appends
    /// to one value could copy far more bytes than the transaction holds.
    pub(super) fn store(&mut self, key: Bytes, value: Bytes) -> Result<(), TransactionStepFailure> {
        self.count_stored(value.len())?;
        self.changed.insert(key, Some(value));
        Ok(())
    }

    /// Counts a value of `length` bytes against the limits of [`Self::store`].
    pub(super) fn count_stored(&mut self, length: usize) -> StepResult {
        self.stored += length as u64;
        let fits = self.limits.check_value(length as u64).is_ok()
            && self.stored <= self.limits.transaction_stored_bytes_max();
        if fits { Ok(()) } else { Err(AbortReason::TooLong.into()) }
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
