//! Locks, semaphores and elections, which are all one queue of *contenders* with a number of permits.
//!
//! A contender's key lies in [`InternalSpace::Locks`]. It has the lock's name, a slash, and the 19 digits of a push, so the queue
//! is in the order of arrival. The log index in those digits is the *fencing token*. The value has the number of permits, whether the
//! contender waits, and what it publishes:
//!
//! ```text
//! jobs/0000000000000011000   holds, with the token 0x11
//! jobs/0000000000000017000   waits
//! ```
//!
//! The holders are the first contenders, and all have the same number of permits. The entry that removes one *grants* its permit
//! to the next, by writing that contender's key. So a waiter watches only its own key, and a release wakes nobody else.

use bytes::Bytes;

use super::action::{Acquired, IfTaken, LeaseTerms};
use super::internal::{InternalSpace, LOCK_ESCAPE};
use super::layers::ReadResult;
use super::overlay::{StepResult, TransactionOverlay};
use super::query::scan::Keys;
use super::transaction::{AbortReason, PUSHED_KEY_SUFFIX_DIGITS, pushed_key};

/// The most permits of a semaphore.
pub const PERMITS_MAX: u16 = 1_000;
/// The digits with which the key of every contender goes on after its lock's slash.
pub(super) const FIRST_DIGITS: &[u8] = b"0000";
/// The bit of a value's first two bytes that says that the contender waits. The others are its number of permits.
const WAITS: u16 = 1 << 15;

/// Makes the keys of one lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockKeys {
    /// The start of each contender's key, and the key of [`Action::Acquire`](super::Action::Acquire).
    pub prefix: Bytes,
}

/// The value of a contender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contender<'a> {
    /// The number of permits that it has asked with.
    pub permits: u16,
    /// Whether it is not a holder yet.
    pub waits: bool,
    /// What others read while it holds the lock.
    pub published: &'a [u8],
}

impl<'a> Contender<'a> {
    pub(crate) fn encode(&self) -> Bytes {
        let head = self.permits | if self.waits { WAITS } else { 0 };
        [&head.to_be_bytes(), self.published].concat().into()
    }

    /// Decodes a stored value.
    pub fn decode(value: &'a [u8]) -> Self {
        let (head, published) =
            value.split_first_chunk().map_or((0, value), |(head, rest)| (u16::from_be_bytes(*head), rest));
        Self { permits: head & !WAITS, waits: head & WAITS != 0, published }
    }
}

impl LockKeys {
    /// Returns the keys of the lock whose whole name, with any handle's prefix, is `name`.
    pub fn of(name: &[u8]) -> Self {
        let mut escaped = Vec::new();
        for segment in name.split(|byte| *byte == b'/') {
            // The keys of the lock `orders/000017` would otherwise be in the queue of `orders`.
            if segment.starts_with(FIRST_DIGITS) || segment.starts_with(&[LOCK_ESCAPE]) {
                escaped.push(LOCK_ESCAPE);
            }
            escaped.extend_from_slice(segment);
            escaped.push(b'/');
        }
        Self { prefix: InternalSpace::Locks.key(&escaped) }
    }

    fn start(&self) -> Bytes {
        [&self.prefix, FIRST_DIGITS].concat().into()
    }

    /// Returns the range of the contenders.
    pub fn queue(&self) -> Keys {
        Keys::Prefix(self.start())
    }

    /// Returns the key of the contender that has arrived at the log index `token`.
    pub fn contender(&self, token: u64) -> Bytes {
        pushed_key(&self.prefix, token, 0)
    }

    /// Returns the token of the contender with `key`.
    pub fn token_in(&self, key: &[u8]) -> Option<u64> {
        let digits = key.strip_prefix(&self.prefix[..])?.strip_suffix(b"000")?;
        u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
    }
}

impl TransactionOverlay<'_> {
    /// Returns the first `limit` contenders of `lock`, each with its number of permits, and whether it waits.
    fn contenders(&mut self, lock: &LockKeys, limit: u16) -> ReadResult<Vec<(Bytes, u16, bool)>> {
        let start = lock.start();
        let keys = self.first_keys(&start, &start, limit.into())?;
        let describe = |key: Bytes| {
            let value = self.value(&key)?.unwrap_or_default();
            let Contender { permits, waits, .. } = Contender::decode(&value);
            Ok((key, permits, waits))
        };
        keys.into_iter().map(describe).collect()
    }

    pub(super) fn acquire(
        &mut self,
        terms: LeaseTerms,
        lock: &LockKeys,
        (permits, if_taken): (u16, IfTaken),
        published: &[u8],
    ) -> StepResult<Acquired> {
        let key = lock.contender(self.version);
        let is_lock = InternalSpace::Locks.name_in(&lock.prefix).is_some_and(|name| name.ends_with(b"/"));
        if !is_lock || !(1..=PERMITS_MAX).contains(&permits) || self.changed.contains_key(&key) {
            return Err(AbortReason::Outside.into());
        }

        let ahead = self.contenders(lock, permits)?;
        let is_free =
            ahead.len() < permits.into() && ahead.iter().all(|(_, other, waits)| *other == permits && !waits);
        let held_with = ahead.first().map_or(permits, |(_, permits, _)| *permits);
        let leaves = match if_taken {
            IfTaken::Leave => !is_free,
            IfTaken::Wait => false,
            IfTaken::WaitForSamePermits => held_with != permits,
        };
        if leaves {
            return Ok(Acquired::Left(held_with));
        }

        self.own(terms, self.open_lease(terms)?, &key)?;
        self.store(key, Contender { permits, waits: !is_free, published }.encode())?;
        Ok(if is_free { Acquired::Holds } else { Acquired::Waits })
    }

    /// Grants the free permits of each lock that has lost a contender. `removed` is sorted, and may have other keys too.
    pub(super) fn grant_after<'k>(&mut self, removed: impl IntoIterator<Item = &'k Bytes>) -> StepResult {
        let contenders = removed.into_iter().filter(|key| InternalSpace::Locks.name_in(key).is_some());
        let mut locks = Vec::from_iter(
            contenders.map(|key| key.slice(..key.len().saturating_sub(PUSHED_KEY_SUFFIX_DIGITS))),
        );
        locks.dedup();
        locks.into_iter().try_for_each(|prefix| self.grant(LockKeys { prefix }))
    }

    fn grant(&mut self, lock: LockKeys) -> StepResult {
        let mut first = self.contenders(&lock, 1)?;
        let Some(&(_, permits, _)) = first.first() else { return Ok(()) };
        if permits > 1 {
            first = self.contenders(&lock, permits.min(PERMITS_MAX))?;
        }

        for (key, _, waits) in first.into_iter().take_while(|(_, other, _)| *other == permits) {
            if waits {
                let value = self.value(&key)?.unwrap_or_default();
                self.store_record(key, Contender { waits: false, ..Contender::decode(&value) }.encode())?;
            }
        }
        Ok(())
    }
}
