//! Keys with a TTL. Each has an expiry time in log time, and an entry at or after that time removes it. So all replicas agree,
//! reads need no clock, and nothing expires while there is no leader.

use imbl::{OrdMap, OrdSet};

use super::key::CompactKey;
use crate::kv::command::{LogTime, StateMachineRequest};

/// The maximum number of expired pairs that one write removes. Hundreds of writes are applied in a batch, and each waits for the
/// removals of all of them.
pub(in crate::kv) const KEYS_EXPIRED_PER_WRITE_MAX: usize = 1;
/// The maximum number of expired pairs that a tick removes.
pub(in crate::kv) const KEYS_EXPIRED_PER_TICK_MAX: usize = 1_024;

/// The maximum number of expired keys that an entry removes: more than it can give a TTL, so expiry keeps up with any load.
pub(in crate::kv) fn max_keys_expired_by(request: &StateMachineRequest) -> usize {
    match request {
        StateMachineRequest::Tick => KEYS_EXPIRED_PER_TICK_MAX,
        StateMachineRequest::Transact { transact, .. } => {
            KEYS_EXPIRED_PER_WRITE_MAX + transact.transaction.steps.len()
        }
        StateMachineRequest::Open { .. }
        | StateMachineRequest::Close { .. }
        | StateMachineRequest::Write { .. } => KEYS_EXPIRED_PER_WRITE_MAX,
    }
}

/// The expiry times of the keys with a TTL.
#[derive(Clone, Debug, Default)]
pub(in crate::kv) struct KeyExpiryIndex {
    pub(in crate::kv) expiries: OrdMap<CompactKey, LogTime>,
    queue: OrdSet<(LogTime, CompactKey)>,
    /// Bytes of the keys in `expiries`.
    pub(in crate::kv) key_bytes: u64,
    /// The keys in `expiries` that are [leased](crate::kv::leftovers). No replicated state.
    pub(in crate::kv) leased: OrdSet<CompactKey>,
}

impl KeyExpiryIndex {
    /// Lets maps without TTLs skip all TTL work.
    pub(in crate::kv) fn is_empty(&self) -> bool {
        self.expiries.is_empty()
    }

    /// The earliest expiry time, with its key.
    pub(in crate::kv) fn earliest_expiry(&self) -> Option<&(LogTime, CompactKey)> {
        self.queue.get_min()
    }

    /// The keys that have expired by `now`.
    pub(in crate::kv) fn expired_keys(&self, now: LogTime) -> impl Iterator<Item = &CompactKey> {
        self.queue.iter().take_while(move |(end, _)| *end <= now).map(|(_, key)| key)
    }

    /// Counts a key that has a TTL as leased, until its TTL is set again.
    pub(in crate::kv) fn mark_leased(&mut self, key: &[u8]) {
        self.leased.insert(CompactKey::copy(key));
    }

    /// Sets the expiry time of `key`; `None` removes its TTL.
    pub(in crate::kv) fn set(&mut self, key: &[u8], end: Option<LogTime>) {
        let before = match end {
            Some(end) => self.expiries.insert(CompactKey::copy(key), end),
            None => self.expiries.remove(key),
        };
        if let Some(before) = before {
            self.queue.remove(&(before, CompactKey::copy(key)));
            self.key_bytes -= key.len() as u64;
            self.leased.remove(key);
        }
        if let Some(end) = end {
            self.queue.insert((end, CompactKey::copy(key)));
            self.key_bytes += key.len() as u64;
        }
    }
}
