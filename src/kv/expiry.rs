//! Removes what has expired, a bounded amount in each entry.
//!
//! Most keys with a TTL just disappear. Three kinds have *consequences*, each of which counts as one removed key:
//!
//! | key | consequence |
//! |---|---|
//! | the record of a [lease](super::leases) | its property is freed |
//! | the alarm of a [queue](super::jobs) | delayed jobs become due |
//! | a contender of an [earlier release](super::old_locks) | the next one is granted the lock |
//!
//! If the consequences take several entries, the key gets its old expiry time again, and so stays first in line.

use bytes::Bytes;

use super::command::{LogTime, SessionId, SessionOwner};

use super::jobs::{QueueKeys, QueuePart};
use super::layers::ReadResult;
use super::leases::lease_with_key;
use super::machine::StateMachine;
use super::overlay::{StepResult, TransactionOverlay};
use super::query::history::KeyChangeObserver;
use super::store::ttl::KEYS_EXPIRED_PER_TICK_MAX;

impl TransactionOverlay<'_> {
    /// Carries out up to `limit` consequences of the expiry of `key` at `end`, and returns their number.
    fn expire(&mut self, key: &Bytes, end: LogTime, limit: usize) -> StepResult<usize> {
        if let Some(lease) = lease_with_key(key) {
            return self.free_expired_lease(lease, end, limit);
        }
        if let Some((queue, QueuePart::Alarm)) = QueueKeys::parse(key) {
            return self.ring_alarm(queue, end, limit);
        }
        self.remove_record(key.clone());
        self.grant_after([key])?;
        Ok(1)
    }
}

impl StateMachine {
    /// Removes up to `limit` of the keys that have expired, earliest first, and tells `observer` of each change.
    #[inline]
    pub(super) fn remove_expired(
        &mut self,
        mut limit: usize,
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<()> {
        while self.pairs.may_have_expired_keys(self.log_time) {
            let (removed, next) = self.pairs.remove_expired(self.log_time, limit, observer)?;
            let Some((key, end)) = next else { break };
            limit -= removed;
            limit -= self.expire_with_consequences(&key, end, limit, observer)?.max(1);
            if limit == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Carries out up to `limit` consequences of the expiry of `key`, which has lost its TTL already. Returns their number.
    fn expire_with_consequences(
        &mut self,
        key: &Bytes,
        end: LogTime,
        limit: usize,
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<usize> {
        if let Some(count) = self.change(observer, |overlay| overlay.expire(key, end, limit))? {
            return Ok(count);
        }
        self.pairs.remove_expired_pair(key, observer).map(|()| 1)
    }

    /// Returns the number of tick entries needed to remove all keys that have expired by `now`, up to `ticks_max`.
    /// If counting them needs a table that cannot be read at once, assumes that every key with a TTL has expired.
    pub(crate) fn expiry_ticks_needed(&self, now: LogTime, ticks_max: usize) -> usize {
        let keys_max = self.keys_with_ttl_count().min(ticks_max * KEYS_EXPIRED_PER_TICK_MAX);
        let keys = self.pairs.expired_keys(now, keys_max).map_or(keys_max, |keys| keys.len());
        keys.div_ceil(KEYS_EXPIRED_PER_TICK_MAX)
    }

    /// Returns the id and the owner of every session.
    pub(crate) fn session_owners(&self) -> impl Iterator<Item = (SessionId, SessionOwner)> {
        self.sessions.table.iter().map(|(id, session)| (*id, session.owner))
    }
}
