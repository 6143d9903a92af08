//! Lets the condition of a held lock be committed under any prefix.
//!
//! `Lock::held` returns a plain [`Condition::At`], whose key lacks the prefix of the lock's lease. A handle with another
//! prefix would prepend its own, and so test a key that does not exist. The client therefore lists its locks by their
//! versions, and gives a lock's condition the prefix of that lock.
//!
//! For example, a lease under `a/` has claimed `shard` at version 7, and a handle under `b/` commits the condition that
//! `shard` is at version 7. The client sends it for `a/shard`. The condition cannot have been meant for `b/shard`: a
//! version is the log index of a write, and the write at index 7 has stored only the lock's key.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::queue::LeasedKey;
use crate::clerk::Clerk;
use crate::kv::{Condition, PrefixableKeys, Transaction};

/// The client's count of cluster changes when a lock was acquired, and the version of the lock's key.
type LockId = (u64, u64);

/// The keys of all `Lock` values of one client.
#[derive(Debug, Default)]
pub(in crate::clerk) struct LockKeys(Mutex<BTreeMap<LockId, LockKey>>);

/// The two parts of a lock's key in the map.
#[derive(Debug)]
struct LockKey {
    /// The prefix of the lock's lease.
    prefix: Bytes,
    /// The key that the lock's condition has.
    key: Bytes,
}

impl LockKeys {
    /// Locks the list. A forked child must not call this, because a thread of its parent may have held the mutex.
    fn lock(&self) -> MutexGuard<'_, BTreeMap<LockId, LockKey>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Keeps a lock in the [`LockKeys`] of its client until it is dropped.
#[derive(Debug)]
pub(super) struct ListedLock {
    clerk: Clerk,
    id: LockId,
}

impl ListedLock {
    /// Lists the lock whose key is `entry`. `clerk` has the lease's prefix, and is bound to the key's cluster.
    pub(super) fn new(clerk: &Clerk, entry: &LeasedKey) -> Self {
        let id = (clerk.cluster_changes(), entry.version);
        let key = LockKey { prefix: clerk.prefix.clone(), key: entry.key.clone() };
        clerk.shared.lock_keys.lock().insert(id, key);
        Self { clerk: clerk.clone(), id }
    }
}

impl Drop for ListedLock {
    fn drop(&mut self) {
        if !self.clerk.is_forked() {
            self.clerk.shared.lock_keys.lock().remove(&self.id);
        }
    }
}

impl Clerk {
    /// Returns `condition` with its key under the prefix of its lock, or `None` if it is not the condition of one of
    /// this client's locks.
    pub(in crate::clerk) fn resolve_lock_condition(&self, condition: &Condition) -> Option<Condition> {
        let Condition::At { key, version: version @ 1.. } = condition else { return None };
        if self.is_forked() {
            return None;
        }

        let id = (self.cluster_changes(), *version);
        let locks = self.shared.lock_keys.lock();
        let lock = locks.get(&id).filter(|lock| lock.key == key)?;

        let mut resolved = condition.clone();
        resolved.prepend_prefix(&lock.prefix);
        Some(resolved)
    }

    /// Prepends this handle's prefix to the keys of `transaction`, but to the condition of a lock that lock's prefix.
    pub(in crate::clerk) fn prefix_transaction(&self, transaction: &mut Transaction) {
        let mut of_locks = Vec::new();
        for (position, condition) in transaction.conditions_mut().iter().enumerate() {
            if let Some(resolved) = self.resolve_lock_condition(condition) {
                of_locks.push((position, resolved));
            }
        }

        if !self.prefix.is_empty() {
            transaction.prepend_prefix(&self.prefix);
        }
        for (position, resolved) in of_locks {
            transaction.conditions_mut()[position] = resolved;
        }
    }
}
