//! Executes a transaction. Steps run against an overlay on the map, so each sees the effects of earlier ones; the overlay is
//! written to the map once all have succeeded.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::command::LogTime;
use super::limits::Limits;
use super::query::history::Observer;
use super::query::scan::Keys;
use super::store::pairs::Pairs;
use super::transaction::{
    AbortReason, Aborted, COUNTED_MAX, Condition, Step, Transacted, Transaction, pushed_key, sum,
};

/// The pending changes of the steps so far.
struct Overlay<'a> {
    pairs: &'a Pairs,
    limits: &'a Limits,
    version: u64,
    now: LogTime,
    /// New values by key; `None`: removed.
    changed: BTreeMap<Bytes, Option<Bytes>>,
    /// New expiry times by key; `None`: no TTL.
    ends: BTreeMap<Bytes, Option<LogTime>>,
    /// Bytes of all values stored, including those that a later step overwrote.
    stored: u64,
    /// Pairs examined by clear steps.
    cleared: usize,
    number: i64,
}

impl Pairs {
    /// The first condition that is not met, and what was found instead.
    pub(super) fn first_unmet(&self, conditions: &[Condition]) -> Option<(usize, u64)> {
        conditions.iter().enumerate().find_map(|(place, condition)| Some((place, self.unmet(condition)?)))
    }

    pub(super) fn unmet(&self, condition: &Condition) -> Option<u64> {
        let current = |key: &[u8]| self.find(key).map_or(0, |found| found.version);
        match condition {
            Condition::At { key, version } => Some(current(key)).filter(|current| current != version),
            Condition::Present { key } => Some(current(key)).filter(|current| *current == 0),
            Condition::Holds { key, value } => {
                let found = self.find(key);
                let differs = found.is_none_or(|found| found.value != value);
                differs.then(|| found.map_or(0, |found| found.version))
            }
            Condition::Count { keys, pairs, since } => {
                let mut count = 0;
                // One pair over the bound is enough to show that there are too many.
                for pair in self.within(keys).take(pairs.end().saturating_add(1) as usize) {
                    if pair.version > *since {
                        return Some(pair.version);
                    }
                    count += 1;
                }
                (!pairs.contains(&count)).then_some(count.into())
            }
        }
    }

    /// Executes a transaction atomically for the entry at index `version`.
    pub(super) fn transact(
        &mut self,
        transaction: &Transaction,
        version: u64,
        now: LogTime,
        limits: &Limits,
        observer: &mut impl Observer,
    ) -> Result<Transacted, Aborted> {
        if transaction.check_parts(limits).is_err() {
            return Err(Aborted { step: 0, why: AbortReason::Outside });
        }
        if let Some((condition, current)) = self.first_unmet(&transaction.conditions) {
            return Ok(Transacted::Unmet { condition, current });
        }
        let mut overlay = Overlay::new(self, version, now, limits);
        for (place, step) in transaction.steps.iter().enumerate() {
            overlay.play(place, step).map_err(|why| Aborted { step: place, why })?;
        }
        let Overlay { changed, ends, number, .. } = overlay;
        for (key, value) in changed {
            match value {
                Some(value) => self.store(&key, &value, version, observer),
                None => _ = self.remove(&key, observer),
            }
        }
        for (key, end) in ends {
            self.let_live(&key, end);
            if end.is_some() && transaction.is_of_lease() {
                self.ttls.lease(&key);
            }
        }
        Ok(Transacted::Done { version, number })
    }
}

impl<'a> Overlay<'a> {
    fn new(pairs: &'a Pairs, version: u64, now: LogTime, limits: &'a Limits) -> Self {
        let (changed, ends) = (BTreeMap::new(), BTreeMap::new());
        Self { pairs, limits, version, now, changed, ends, stored: 0, cleared: 0, number: 0 }
    }

    fn play(&mut self, place: usize, step: &Step) -> Result<(), AbortReason> {
        match step {
            Step::Put { key, value, life_ms } => {
                self.let_live(key, *life_ms);
                self.store(key.clone(), value.clone())
            }
            Step::Append { key, value } => {
                let whole = [self.value(key).unwrap_or_default(), &value[..]].concat();
                self.store(key.clone(), whole.into())
            }
            Step::Replace { key, value } => self.store(key.clone(), value.clone()),
            Step::Delete { key } => {
                self.remove(key.clone());
                Ok(())
            }
            Step::Add { key, by, life_ms } => {
                if self.value(key).is_none() {
                    self.let_live(key, *life_ms);
                }
                self.number = sum(self.value(key), *by)?;
                self.store(key.clone(), self.number.to_string().into())
            }
            Step::Insert { prefix, value, life_ms } => {
                let key = pushed_key(prefix, self.version, place);
                self.let_live(&key, *life_ms);
                self.store(key, value.clone())
            }
            Step::Touch { key, life_ms } => {
                let is_there = self.value(key).is_some();
                if is_there {
                    self.let_live(key, *life_ms);
                }
                self.number = is_there.into();
                Ok(())
            }
            Step::Clear { keys } => self.clear(keys),
        }
    }

    fn let_live(&mut self, key: &Bytes, life_ms: Option<u64>) {
        let end = life_ms.map(|ttl| LogTime(self.now.0.saturating_add(ttl)));
        self.ends.insert(key.clone(), end);
    }

    fn remove(&mut self, key: Bytes) {
        self.ends.insert(key.clone(), None);
        self.changed.insert(key, None);
    }

    /// The key's value, including pending changes.
    fn value(&self, key: &[u8]) -> Option<&[u8]> {
        match self.changed.get(key) {
            Some(changed) => changed.as_deref(),
            None => self.pairs.find(key).map(|found| found.value),
        }
    }

    /// The total is limited too: repeated appends to one value could copy far more bytes than the transaction holds.
    fn store(&mut self, key: Bytes, value: Bytes) -> Result<(), AbortReason> {
        let length = value.len() as u64;
        self.stored += length;
        if self.limits.check_value(length).is_err() || self.stored > self.limits.stored_bytes() {
            return Err(AbortReason::TooLong);
        }
        self.changed.insert(key, Some(value));
        Ok(())
    }

    fn clear(&mut self, keys: &Keys) -> Result<(), AbortReason> {
        let room = (COUNTED_MAX as usize).saturating_sub(self.cleared);
        let stored = self.pairs.within(keys).map(|pair| Bytes::copy_from_slice(pair.key));
        let new = self.changed.range(Bytes::copy_from_slice(keys.first())..);
        let new = new.map(|(key, _)| key.clone()).take_while(|key| keys.holds(key));
        let there: Vec<Bytes> = stored.take(room + 1).chain(new.take(room + 1)).collect();
        if there.len() > room {
            return Err(AbortReason::TooMany);
        }
        self.cleared += there.len();
        let mut removed = 0;
        for key in there {
            removed += i64::from(self.value(&key).is_some());
            self.remove(key);
        }
        self.number = removed;
        Ok(())
    }
}
