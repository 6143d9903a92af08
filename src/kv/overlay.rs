//! Executes a transaction. Steps run against an overlay on the map, so each sees the effects of earlier ones; the overlay is
//! written to the map once all have succeeded.

use std::borrow::Cow;
use std::collections::BTreeMap;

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

/// The pending changes of the steps so far.
struct TransactionOverlay<'a> {
    pairs: &'a PairStore,
    limits: &'a Limits,
    version: u64,
    now: LogTime,
    /// New values by key; `None`: removed.
    changed: BTreeMap<Bytes, Option<Bytes>>,
    /// New expiry times by key; `None`: no TTL.
    expiries: BTreeMap<Bytes, Option<LogTime>>,
    /// Bytes of all values stored, including those that a later step overwrote.
    stored: u64,
    /// Pairs examined by clear steps.
    examined: usize,
    /// The number that the transaction returns.
    number: i64,
}

/// Why a step has ended its transaction.
enum TransactionStepFailure {
    Aborted(AbortReason),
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
    /// The first condition that is not met, and what was found instead.
    pub(super) fn first_unmet_condition(&self, conditions: &[Condition]) -> ReadResult<Option<(usize, u64)>> {
        for (position, condition) in conditions.iter().enumerate() {
            if let Some(current) = self.check_condition(condition)? {
                return Ok(Some((position, current)));
            }
        }
        Ok(None)
    }

    pub(super) fn check_condition(&self, condition: &Condition) -> ReadResult<Option<u64>> {
        Ok(match condition {
            Condition::At { key, version } => Some(self.version(key)?).filter(|current| current != version),
            Condition::Present { key } => Some(self.version(key)?).filter(|current| *current == 0),
            Condition::Holds { key, value } => match self.find(key)? {
                Some(found) if found.value_length() == value.len() && *found.value()? == **value => None,
                found => Some(found.map_or(0, |found| found.version())),
            },
            Condition::Count { keys, pairs, since } => {
                let mut count = 0;
                let mut too_new = None;
                self.for_each_key(keys, None, |_, version| {
                    count += 1;
                    too_new = Some(version).filter(|version| version > since);
                    // One pair over the bound is enough to show that there are too many.
                    too_new.is_none() && count <= *pairs.end()
                })?;
                too_new.or((!pairs.contains(&count)).then_some(count.into()))
            }
        })
    }

    /// Executes a transaction atomically for the entry at index `version`.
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
        let mut overlay = TransactionOverlay::new(self, version, now, limits);
        for (position, step) in transaction.steps.iter().enumerate() {
            match overlay.apply_step(position, step) {
                Ok(()) => {}
                Err(TransactionStepFailure::Aborted(why)) => return Ok(Err(Aborted { step: position, why })),
                Err(TransactionStepFailure::TableRead(error)) => return Err(error),
            }
        }
        let TransactionOverlay { changed, expiries, number, .. } = overlay;
        for (key, value) in changed {
            match value {
                Some(value) => _ = self.put_and_notify(&key, &value, version, observer)?,
                None => _ = self.delete_and_notify(&key, observer)?,
            }
        }
        for (key, end) in expiries {
            self.set_expiry(&key, true, end)?;
            if let Some(end) = end
                && transaction.has_lease_mark()
            {
                self.mark_leased(&key, end);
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
                if found.is_none() {
                    self.set_ttl(key, *ttl_ms);
                }
                self.number = add_to_decimal(found.as_deref(), *by)?;
                self.store(key.clone(), self.number.to_string().into())
            }
            TransactionWriteStep::Insert { prefix, value, ttl_ms } => {
                let key = pushed_key(prefix, self.version, position);
                self.set_ttl(&key, *ttl_ms);
                self.store(key, value.clone())
            }
            TransactionWriteStep::Touch { key, ttl_ms } => {
                let is_there = self.contains_key(key)?;
                if is_there {
                    self.set_ttl(key, *ttl_ms);
                }
                self.number = is_there.into();
                Ok(())
            }
            TransactionWriteStep::Clear { keys } => self.clear(keys),
        }
    }

    fn set_ttl(&mut self, key: &Bytes, ttl_ms: Option<u64>) {
        let end = ttl_ms.map(|ttl| LogTime(self.now.0.saturating_add(ttl)));
        self.expiries.insert(key.clone(), end);
    }

    fn remove(&mut self, key: Bytes) {
        self.expiries.insert(key.clone(), None);
        self.changed.insert(key, None);
    }

    /// The key's value, including pending changes.
    fn value(&self, key: &[u8]) -> ReadResult<Option<Cow<'a, [u8]>>> {
        match self.changed.get(key) {
            Some(changed) => Ok(changed.as_ref().map(|value| value.to_vec().into())),
            None => self.pairs.value(key),
        }
    }

    fn contains_key(&self, key: &[u8]) -> ReadResult<bool> {
        self.changed
            .get(key)
            .map_or_else(|| Ok(self.pairs.find(key)?.is_some()), |changed| Ok(changed.is_some()))
    }

    /// The total is limited too: repeated appends to one value could copy far more bytes than the transaction holds.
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

    /// Removes a range, and returns as the transaction's number how many of its keys existed. A stored key that an earlier step has
    /// changed is examined twice.
    fn clear(&mut self, keys: &Keys) -> Result<(), TransactionStepFailure> {
        let room = (PAIRS_COUNTED_OR_CLEARED_MAX as usize).saturating_sub(self.examined);
        // One key beyond the room shows that there are too many.
        let mut candidates = Vec::new();
        self.pairs.for_each_key(keys, None, |key, _| {
            candidates.push(Bytes::copy_from_slice(key));
            candidates.len() <= room
        })?;
        let changed = self.changed.range(Bytes::copy_from_slice(keys.start_key())..);
        let changed_keys = changed.map(|(key, _)| key.clone()).take_while(|key| keys.is_before_end(key));
        candidates.extend(changed_keys.take(room + 1));
        if candidates.len() > room {
            return Err(AbortReason::TooMany.into());
        }
        self.examined += candidates.len();
        let mut removed = 0;
        for key in candidates {
            removed += i64::from(self.contains_key(&key)?);
            self.remove(key);
        }
        self.number = removed;
        Ok(())
    }
}
