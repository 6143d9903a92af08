//! Finds the sessions and locks that an earlier run of a private map has left behind.
//!
//! The clients of a [private map](crate::Node::open) end when its node does. After a restart, their sessions and locks
//! are of no use to anyone. The node removes them at once, instead of letting them block new clients until they expire.
//! This module tells the node what to remove.
//!
//! A client holds its locks, claims and registrations through a *lease*: it stores them as keys with a TTL, and keeps
//! renewing the TTL. To the map these look like any other key with a TTL. The client therefore *marks* the
//! transactions of its leases, with an extra condition that is always met. A key counts as *leased* while the last
//! transaction that set its TTL had the mark. A cluster needs the mark too, to [postpone](super::outage) leases.
//!
//! The set of leased keys is not replicated state. It changes no outcome, releases that do not know the mark ignore it,
//! and snapshots omit it. The node saves the set in a file of its own.

use bytes::Bytes;

use super::command::{LogTime, SessionId, SessionOwner};
use super::machine::StateMachine;
use super::query::scan::Keys;
use super::store::ttl::KEYS_EXPIRED_PER_TICK_MAX;
use super::transaction::{Condition, Transaction};

/// Who holds a lease. The discriminant is the version bound in the mark's condition. No log reaches such an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u64)]
pub enum LeaseKind {
    /// A client of a private map, which is gone when the map is next opened.
    Private = u64::from_be_bytes(*b"\xffleased!"),
    /// A client of a node with a network, which may outlive any run of that node.
    Remote = u64::from_be_bytes(*b"\xffremote!"),
}

impl LeaseKind {
    pub(crate) const BOTH: [Self; 2] = [Self::Private, Self::Remote];
}

/// A leased key, with the expiry time that its lease has set.
pub type LeasedKeyExpiry = (Bytes, LogTime);

impl Transaction {
    /// Marks the TTLs that this transaction sets as those of a lease. The mark must remain the last condition.
    #[doc(hidden)]
    #[must_use]
    pub fn with_lease_mark(self, kind: LeaseKind) -> Self {
        // An empty range always has zero keys, so the condition is always met.
        let keys = Keys::Range { start: Bytes::new(), end: Some(Bytes::new()) };
        self.when(Condition::Count { keys, pairs: 0..=0, since: kind as u64 })
    }

    /// Returns the kind of the lease whose TTLs this transaction sets, if it has a mark.
    pub(super) fn lease_kind(&self) -> Option<LeaseKind> {
        self.conditions.last()?.lease_kind()
    }
}

impl Condition {
    /// Returns the kind of lease if this condition is a mark. A mark has effect only as a transaction's last condition.
    pub(crate) fn lease_kind(&self) -> Option<LeaseKind> {
        let Self::Count { keys: Keys::Range { start, end: Some(end) }, since, .. } = self else {
            return None;
        };
        LeaseKind::BOTH.into_iter().find(|kind| *kind as u64 == *since && start == end)
    }
}

impl StateMachine {
    /// Returns the id and the owner of every session.
    pub(crate) fn session_owners(&self) -> impl Iterator<Item = (SessionId, SessionOwner)> {
        self.sessions.table.iter().map(|(id, session)| (*id, session.owner))
    }

    /// Returns the leased keys of one kind with their expiry times, in key order.
    pub(crate) fn leased_keys(&self, kind: LeaseKind) -> impl Iterator<Item = LeasedKeyExpiry> {
        let of_kind = self.pairs.ttls.leased.iter().filter(move |(_, (found, _))| *found == kind);
        of_kind.map(|(key, (_, end))| (Bytes::copy_from_slice(key), *end))
    }

    pub(crate) fn has_leased_keys(&self) -> bool {
        !self.pairs.ttls.leased.is_empty()
    }

    /// Marks a key as leased again, in a map that was loaded from a snapshot. May wait for the disk.
    ///
    /// Does nothing if the key's expiry time differs from the saved one, or cannot be read.
    pub(crate) fn restore_leased_key(&mut self, kind: LeaseKind, (key, end): &LeasedKeyExpiry) {
        let found = self.pairs.clone_allowing_blocking_reads().expiry(key);
        if found.is_ok_and(|found| found == Some(*end)) {
            self.pairs.mark_leased(kind, key, *end);
        }
    }

    /// Returns the number of tick entries needed to remove all keys that have expired by `now`, up to `ticks_max`.
    /// If counting them needs a table that cannot be read at once, assumes that every key with a TTL has expired.
    pub(crate) fn expiry_ticks_needed(&self, now: LogTime, ticks_max: usize) -> usize {
        let keys_max = self.keys_with_ttl_count().min(ticks_max * KEYS_EXPIRED_PER_TICK_MAX);
        let keys = self.pairs.expired_keys(now, keys_max).map_or(keys_max, |keys| keys.len());
        keys.div_ceil(KEYS_EXPIRED_PER_TICK_MAX)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use raftmap_storage::types::Position;

    use super::*;
    use crate::kv::{Limits, PrefixableKeys, Proposal, Request, RequestId, Transact};

    #[test]
    fn a_key_counts_as_leased_only_if_a_lease_transaction_last_set_its_ttl() {
        let mut map = StateMachine::new(Limits::default());
        let owner = SessionOwner::default();
        let ttl = Duration::MAX;
        map.apply(Position::new(1, 1), Proposal { at: LogTime(0), request: Request::Open { owner } })
            .unwrap();
        let mut check = |mut transaction: Transaction, is_leased: bool| {
            transaction.prepend_prefix(b"prefix/");
            let index = map.applied_index().0 + 1;
            let id = RequestId { session: SessionId(1), sequence: index, acked_below: index };
            let request = Request::Transact { owner, transact: Transact { id, transaction } };
            map.apply(Position::new(index, 1), Proposal { at: LogTime(0), request }).unwrap();
            assert_eq!(map.leased_keys(LeaseKind::Private).count(), usize::from(is_leased), "entry {index}");
        };
        let new = Transaction::new;
        check(new().put_for("k", "", ttl), false);
        check(
            new().when(Condition::absent("k")).put_for("k", "", ttl).with_lease_mark(LeaseKind::Private),
            false,
        );
        check(new().touch("k", ttl).with_lease_mark(LeaseKind::Private), true);
        check(new().replace("k", "other").append("k", "more"), true);
        let take_overs = [
            new().put_for("k", "", ttl),
            new().touch("k", ttl),
            new().keep("k"),
            new().put("k", ""),
            new().delete("k"),
        ];
        for take_over in take_overs {
            check(new().put_for("k", "", ttl).with_lease_mark(LeaseKind::Private), true);
            check(take_over, false);
        }
    }

    #[test]
    fn the_lease_mark_of_a_transaction_matches_its_golden_bytes() {
        let bytes = |kind| crate::codec::encode(&Transaction::new().with_lease_mark(kind), 64).unwrap();
        assert_eq!(bytes(LeaseKind::Private), b"\x01\x03\x01\0\x01\0\0\0\xfd!desael\xff\0");
        assert_eq!(bytes(LeaseKind::Remote), b"\x01\x03\x01\0\x01\0\0\0\xfd!etomer\xff\0");
    }
}
