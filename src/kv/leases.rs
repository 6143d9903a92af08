//! Leases: what a client owns for as long as it keeps renewing one record.
//!
//! A lease's *property* is its claimed keys, its places in the queues of locks, and its running jobs. The lease exists while it has
//! any. Its keys lie in [`InternalSpace::Leases`]:
//!
//! | name | value |
//! |---|---|
//! | `r`, the lease's id | the [`LeaseRecord`]. Its TTL is the lease's deadline |
//! | `c`, the id, a claimed key | none. The version is that with which the lease has stored the key |
//! | `h`, the id, the space and the name of a contender or a job | none |
//!
//! When the TTL ends, entries free the property in place of expired keys, and so in bounded steps. A claimed key is the user's, and
//! has a TTL of its own, so that reads and exports show it as a key that expires. A renewal sets that TTL too.

use bytes::{Buf, BufMut, Bytes};

use super::action::{LeaseTerms, Renewal};
use super::command::{LogTime, SessionOwner};
use super::internal::{INTERNAL_PREFIX, InternalSpace, is_internal};
use super::layers::ReadResult;
use super::machine::StateMachine;
use super::overlay::{StepResult, TransactionOverlay, TransactionStepFailure};
use super::query::scan::Keys;
use super::store::pairs::PairStore;
use super::transaction::AbortReason;

/// The most keys that one lease claims, which bounds the work of a renewal.
const CLAIMS_PER_LEASE_MAX: u32 = 10_000;
/// The first byte of a record.
const RECORD_FORMAT: u8 = 1;

const RECORD: u8 = b'r';
const CLAIM: u8 = b'c';
const HOLD: u8 = b'h';

/// The state of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeaseRecord {
    /// The only client that may renew the lease, or add to it.
    owner: SessionOwner,
    is_private: bool,
    /// The log index at which the record was created.
    since: u64,
    claims: u32,
    /// The number of contenders and jobs.
    holds: u32,
    pub(super) jobs: u32,
    /// The number of [suspects](super::jobs) among the jobs.
    pub(super) suspects: u32,
    /// Since when the lease has had any.
    pub(super) suspects_since: LogTime,
    /// If the client has ended the lease in order: the last log index of a take whose job a worker may have seen.
    pub(super) resigned_after: Option<u64>,
}

impl LeaseRecord {
    fn encode(&self) -> Bytes {
        let mut bytes = vec![RECORD_FORMAT, self.is_private.into()];
        bytes.put_slice(&self.owner.0);
        bytes.put_u64(self.since);
        [self.claims, self.holds, self.jobs, self.suspects]
            .into_iter()
            .for_each(|count| bytes.put_u32(count));
        bytes.put_u64(self.suspects_since.0);
        bytes.put_u64(self.resigned_after.unwrap_or(u64::MAX));
        bytes.into()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let ([RECORD_FORMAT, is_private], rest) = bytes.split_first_chunk()? else { return None };
        let (owner, mut rest) = rest.split_first_chunk()?;
        Some(Self {
            owner: SessionOwner(*owner),
            is_private: *is_private != 0,
            since: rest.try_get_u64().ok()?,
            claims: rest.try_get_u32().ok()?,
            holds: rest.try_get_u32().ok()?,
            jobs: rest.try_get_u32().ok()?,
            suspects: rest.try_get_u32().ok()?,
            suspects_since: LogTime(rest.try_get_u64().ok()?),
            resigned_after: Some(rest.try_get_u64().ok()?).filter(|index| *index != u64::MAX),
        })
    }
}

fn key_of(kind: u8, lease: u64, rest: &[u8]) -> Bytes {
    [INTERNAL_PREFIX, &[InternalSpace::Leases as u8, kind], &lease.to_be_bytes(), rest].concat().into()
}

/// Returns the key of the record of `lease`.
pub fn lease_key(lease: u64) -> Bytes {
    key_of(RECORD, lease, b"")
}

/// Returns the lease whose record has `key`.
pub(super) fn lease_with_key(key: &[u8]) -> Option<u64> {
    let id = InternalSpace::Leases.name_in(key)?.strip_prefix(&[RECORD])?;
    id.try_into().ok().map(u64::from_be_bytes)
}

/// Returns the range of the records of all leases.
pub(super) fn lease_records() -> Keys {
    Keys::Prefix(InternalSpace::Leases.key(&[RECORD]))
}

/// Returns the key by which `lease` lists its property `key`.
fn listing_of(lease: u64, key: &[u8]) -> Bytes {
    match key.strip_prefix(INTERNAL_PREFIX) {
        Some(name) => key_of(HOLD, lease, name),
        None => key_of(CLAIM, lease, key),
    }
}

impl TransactionOverlay<'_> {
    pub(super) fn lease(&self, id: u64) -> ReadResult<Option<LeaseRecord>> {
        Ok(self.value(&lease_key(id))?.and_then(|bytes| LeaseRecord::decode(&bytes)))
    }

    /// Returns whether the client of this transaction can still use the lease `id`, which has `record`.
    fn is_alive(&self, id: u64, record: &LeaseRecord) -> ReadResult<bool> {
        Ok(record.owner == self.owner && self.expiry(&lease_key(id))?.is_some_and(|end| end > self.now))
    }

    /// Returns the record to which new property can be added. A lease that has expired must first be freed.
    pub(super) fn open_lease(&self, terms: LeaseTerms) -> StepResult<LeaseRecord> {
        match self.lease(terms.id)? {
            Some(record) if self.is_alive(terms.id, &record)? => Ok(record),
            Some(_) => Err(AbortReason::LeaseEnding.into()),
            None => Ok(LeaseRecord {
                owner: self.owner,
                is_private: terms.is_private,
                since: self.version,
                claims: 0,
                holds: 0,
                jobs: 0,
                suspects: 0,
                suspects_since: LogTime(0),
                resigned_after: None,
            }),
        }
    }

    /// Gives `key` to the lease, stores its `record`, and moves its deadline.
    pub(super) fn own(&mut self, terms: LeaseTerms, mut record: LeaseRecord, key: &[u8]) -> StepResult {
        let listing = listing_of(terms.id, key);
        if is_internal(key) {
            record.holds = record.holds.saturating_add(1);
        } else if !self.contains_key(&listing)? {
            record.claims = record.claims.saturating_add(1);
        }
        if record.claims > CLAIMS_PER_LEASE_MAX {
            return Err(AbortReason::TooMany.into());
        }

        self.store_record(listing, Bytes::new())?;
        self.store_record(lease_key(terms.id), record.encode())?;
        self.set_ttl(&lease_key(terms.id), Some(terms.ttl_ms.into()));
        Ok(())
    }

    /// Takes `key` from `lease`, if that has it, and lets `update` change the record. The lease ends with its last property.
    pub(super) fn disown(
        &mut self,
        lease: u64,
        key: &[u8],
        update: impl FnOnce(&mut LeaseRecord),
    ) -> StepResult {
        let listing = listing_of(lease, key);
        if !self.contains_key(&listing)? {
            return Ok(());
        }
        self.remove_record(listing);

        let Some(mut record) = self.lease(lease)? else { return Ok(()) };
        let count = if is_internal(key) { &mut record.holds } else { &mut record.claims };
        *count = count.saturating_sub(1);
        update(&mut record);
        if record.claims == 0 && record.holds == 0 {
            self.remove_record(lease_key(lease));
            return Ok(());
        }
        self.store_record(lease_key(lease), record.encode())
    }

    /// Returns up to `limit` keys of one kind of property of `lease`.
    fn property(&mut self, kind: u8, lease: u64, limit: usize) -> ReadResult<Vec<Bytes>> {
        let prefix = key_of(kind, lease, b"");
        let start = if kind == HOLD { INTERNAL_PREFIX } else { b"" };
        let listings = self.first_keys(&prefix, &prefix, limit)?;
        Ok(listings.iter().map(|listing| [start, &listing[prefix.len()..]].concat().into()).collect())
    }

    /// Returns whether `key` is still as `lease` has stored it.
    fn is_claim_intact(&self, lease: u64, key: &[u8]) -> ReadResult<bool> {
        Ok(self.version_of(key)? == self.version_of(&listing_of(lease, key))?)
    }

    pub(super) fn renew(&mut self, terms: LeaseTerms) -> StepResult<Renewal> {
        let record = match self.lease(terms.id)? {
            Some(record) if self.is_alive(terms.id, &record)? => record,
            Some(_) | None => return Ok(Renewal { since: self.version, has_lost_claim: false }),
        };
        self.set_ttl(&lease_key(terms.id), Some(terms.ttl_ms.into()));

        let mut has_lost_claim = false;
        for key in self.property(CLAIM, terms.id, record.claims as usize)? {
            if !self.is_claim_intact(terms.id, &key)? {
                has_lost_claim = true;
            } else if self.expiry(&key)?.is_some_and(|end| end <= self.now) {
                // A read may have taken the key for absent.
                self.remove(key);
                has_lost_claim = true;
            } else {
                self.set_ttl(&key, Some(terms.ttl_ms.into()));
            }
        }
        Ok(Renewal { since: record.since, has_lost_claim })
    }

    /// Carries out [`Action::Resign`](super::Action::Resign).
    pub(super) fn resign(&mut self, id: u64, begun_through: u64) -> StepResult {
        match self.lease(id)? {
            Some(record) if self.is_alive(id, &record)? => {
                self.set_expiry(lease_key(id), self.now);
                let resigned_after = Some(begun_through.min(self.version));
                self.store_record(lease_key(id), LeaseRecord { resigned_after, ..record }.encode())
            }
            Some(_) | None => Ok(()),
        }
    }

    pub(super) fn claim(&mut self, terms: LeaseTerms, key: &Bytes, value: &Bytes) -> StepResult {
        if key.is_empty() || is_internal(key) {
            return Err(AbortReason::Outside.into());
        }
        self.own(terms, self.open_lease(terms)?, key)?;
        self.set_ttl(key, Some(terms.ttl_ms.into()));
        self.store(key.clone(), value.clone())
    }

    /// Carries out [`Action::Release`](super::Action::Release).
    pub(super) fn release(&mut self, lease: u64, token: u64, key: &Bytes) -> StepResult<u64> {
        if token == 0 || self.version_of(&listing_of(lease, key))? != token {
            return Ok(0);
        }
        self.free(lease, key)?;
        self.grant_after([key])?;
        Ok(if self.expiry(key)?.is_some() { self.version_of(key)? } else { 0 })
    }

    /// Frees one property of `lease`. [`Self::grant_after`] must follow.
    fn free(&mut self, lease: u64, key: &Bytes) -> StepResult {
        if InternalSpace::Jobs.name_in(key).is_some() {
            self.take_back(lease, key)?;
        } else if InternalSpace::Locks.name_in(key).is_some() {
            self.remove_record(key.clone());
        } else if !is_internal(key) && self.is_claim_intact(lease, key)? {
            self.remove(key.clone());
        }
        self.disown(lease, key, |_| ())
    }

    /// Frees up to `limit` properties of `lease`, which has expired at `end`. Returns their number.
    pub(super) fn free_expired_lease(&mut self, lease: u64, end: LogTime, limit: usize) -> StepResult<usize> {
        let mut keys = self.property(CLAIM, lease, limit)?;
        keys.extend(self.property(HOLD, lease, limit - keys.len())?);
        for key in &keys {
            match self.free(lease, key) {
                // A claimed key in a damaged block must not keep the other property. Its own TTL ends it.
                Err(TransactionStepFailure::TableRead(error))
                    if error.is_damage() && self.pairs.expires_unreadable() && !is_internal(key) =>
                {
                    self.disown(lease, key, |_| ())?;
                }
                freed => freed?,
            }
        }

        self.grant_after(&keys)?;

        if keys.len() < limit {
            self.remove_record(lease_key(lease));
        } else if self.contains_key(&lease_key(lease))? {
            self.set_expiry(lease_key(lease), end);
        }
        Ok(keys.len())
    }

    /// Returns the leases that have not expired, with their deadlines.
    fn living_leases(&mut self) -> ReadResult<Vec<(u64, LeaseRecord, LogTime)>> {
        let (prefix, mut living) = (InternalSpace::Leases.key(&[RECORD]), Vec::new());
        for key in self.first_keys(&prefix, &prefix, usize::MAX)? {
            if let Some(id) = lease_with_key(&key)
                && let (Some(record), Some(end)) = (self.lease(id)?, self.expiry(&key)?)
                && end > self.now
            {
                living.push((id, record, end));
            }
        }
        Ok(living)
    }

    /// Moves the deadlines of all leases, and the TTLs of their claims, over an outage of `outage_ms`.
    pub(super) fn postpone_leases(&mut self, outage_ms: u64) -> StepResult {
        let later = |end: LogTime| LogTime(end.0.saturating_add(outage_ms));
        for (id, record, end) in self.living_leases()? {
            self.set_expiry(lease_key(id), later(end));
            for key in self.property(CLAIM, id, record.claims as usize)? {
                if let Some(end) = self.expiry(&key)?.filter(|end| *end > self.now)
                    && self.is_claim_intact(id, &key)?
                {
                    self.set_expiry(key, later(end));
                }
            }
        }
        Ok(())
    }

    /// Carries out [`Request::EndPrivateLeases`](super::Request::EndPrivateLeases).
    pub(super) fn end_private_leases(&mut self, spares: bool) -> StepResult {
        for (id, record, _) in self.living_leases()?.into_iter().filter(|(_, record, _)| record.is_private) {
            if spares {
                self.store_record(lease_key(id), LeaseRecord { is_private: false, ..record }.encode())?;
            } else {
                self.set_expiry(lease_key(id), self.now);
            }
        }
        if !spares {
            for key in self.pairs.old_contenders(self.now)? {
                self.set_expiry(key, self.now);
            }
        }
        Ok(())
    }

    /// Removes all leases, with their claims and their contenders, whatever a salvage has left of them.
    pub(super) fn remove_all_leases(&mut self) -> StepResult {
        let claims = InternalSpace::Leases.key(&[CLAIM]);
        for listing in self.first_keys(&claims, &claims, usize::MAX)? {
            let key = listing.slice(listing.len().min(claims.len() + size_of::<u64>())..);
            if self.version_of(&key)? == self.version_of(&listing)? {
                self.remove(key);
            }
        }
        for prefix in [InternalSpace::Leases.key(b""), InternalSpace::Locks.key(b"")] {
            self.first_keys(&prefix, &prefix, usize::MAX)?.into_iter().for_each(|key| self.remove(key));
        }
        Ok(())
    }
}

impl PairStore {
    /// Returns the number of claimed keys whose TTLs have ended by `through`.
    pub(super) fn count_overdue_claims(&self, through: LogTime) -> ReadResult<usize> {
        let pairs = Self { hidden: None, ..self.clone() };
        let claims = InternalSpace::Leases.key(&[CLAIM]);
        let mut listed = Vec::new();
        pairs.for_each_key(&Keys::Prefix(claims.clone()), None, |listing, version| {
            listed.extend(listing.get(claims.len() + size_of::<u64>()..).map(|key| (key.to_vec(), version)));
            true
        })?;
        listed.into_iter().try_fold(0, |count, (key, version)| {
            Ok(count
                + usize::from(
                    pairs.expiry(&key)?.is_some_and(|end| end <= through) && pairs.version(&key)? == version,
                ))
        })
    }

    /// Returns whether an outage would postpone the TTL of `key`. This reads every lease's record.
    pub(super) fn is_leased(&self, key: &[u8]) -> ReadResult<bool> {
        let pairs = Self { hidden: None, ..self.clone() };
        let mut leases = Vec::new();
        pairs.for_each_key(&lease_records(), None, |record, _| {
            leases.extend(lease_with_key(record));
            true
        })?;

        let version = pairs.version(key)?;
        for lease in leases {
            if lease_key(lease) == key || pairs.version(&listing_of(lease, key))? == version {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl StateMachine {
    /// Returns whether a lease lives, or may: without the disk, that is not always known.
    pub(crate) fn may_have_leases(&self) -> bool {
        self.keys_with_ttl_count() > 0
            && !self.overlay().living_leases().is_ok_and(|living| living.is_empty())
    }

    /// Returns whether [`Request::EndPrivateLeases`](super::Request::EndPrivateLeases) would change the map.
    pub(crate) fn has_private_leases(&self, spares: bool) -> ReadResult<bool> {
        Ok(self.keys_with_ttl_count() > 0
            && (self.overlay().living_leases()?.iter().any(|(_, record, _)| record.is_private)
                || (!spares && !self.pairs.old_contenders(self.log_time)?.is_empty())))
    }
}
