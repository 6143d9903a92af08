//! What the runs of a private map leave behind: their sessions, and the keys of their leases.
//!
//! The key of a lock, a claim or a registration is stored like any other key with a TTL. So the client of a private map marks the
//! transactions of its leases, with a condition that is always met. A key is *leased* while its TTL was last set by such a
//! transaction. That is no replicated state: it changes no outcome, releases without the mark ignore it, and snapshots omit it.

use bytes::Bytes;

use super::command::{LogTime, SessionId, SessionOwner};
use super::machine::StateMachine;
use super::query::scan::Keys;
use super::store::ttl::KEYS_EXPIRED_PER_TICK_MAX;
use super::transaction::{Condition, Transaction};

/// The version bound of the mark's condition. No log reaches this index.
const LEASE_MARK: u64 = u64::from_be_bytes(*b"\xffleased!");

/// A leased key, with the expiry time that its lease has set.
pub type LeasedKeyExpiry = (Bytes, LogTime);

impl Transaction {
    /// Marks the TTLs that this transaction sets as those of a lease.
    #[doc(hidden)]
    #[must_use]
    pub fn with_lease_mark(self) -> Self {
        let keys = Keys::Range { start: Bytes::new(), end: Some(Bytes::new()) };
        self.when(Condition::Count { keys, pairs: 0..=0, since: LEASE_MARK })
    }

    pub(super) fn has_lease_mark(&self) -> bool {
        self.conditions.last().is_some_and(Condition::is_lease_mark)
    }
}

impl Condition {
    /// Whether this is the mark, which counts as a transaction's last condition.
    pub(super) fn is_lease_mark(&self) -> bool {
        matches!(self, Self::Count { since: LEASE_MARK, .. })
    }
}

impl StateMachine {
    /// All sessions, each with its owner.
    pub(crate) fn session_owners(&self) -> impl Iterator<Item = (SessionId, SessionOwner)> {
        self.sessions.table.iter().map(|(id, session)| (*id, session.owner))
    }

    /// The leased keys, in order.
    pub(crate) fn leased_keys(&self) -> impl Iterator<Item = LeasedKeyExpiry> {
        self.pairs.ttls.leased.iter().map(|(key, end)| (Bytes::copy_from_slice(key), *end))
    }

    /// Tells a map that was loaded from a snapshot of a leased key. Ignored if the key has another expiry time, or that
    /// cannot be read. May wait for the disk.
    pub(crate) fn restore_leased_key(&mut self, (key, end): &LeasedKeyExpiry) {
        if self.pairs.clone_allowing_blocking_reads().expiry(key).is_ok_and(|found| found == Some(*end)) {
            self.pairs.mark_leased(key, *end);
        }
    }

    /// How many ticks, up to `most`, remove all keys that have expired by `now`. Too many, if the count needs the disk.
    pub(crate) fn expiry_ticks_needed(&self, now: LogTime, most: usize) -> usize {
        let keys_max = self.keys_with_ttl_count().min(most * KEYS_EXPIRED_PER_TICK_MAX);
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
            assert_eq!(map.leased_keys().count(), usize::from(is_leased), "entry {index}");
        };
        let new = Transaction::new;
        check(new().put_for("k", "", ttl), false);
        check(new().when(Condition::absent("k")).put_for("k", "", ttl).with_lease_mark(), false);
        check(new().touch("k", ttl).with_lease_mark(), true);
        check(new().replace("k", "other").append("k", "more"), true);
        let take_overs = [
            new().put_for("k", "", ttl),
            new().touch("k", ttl),
            new().keep("k"),
            new().put("k", ""),
            new().delete("k"),
        ];
        for take_over in take_overs {
            check(new().put_for("k", "", ttl).with_lease_mark(), true);
            check(take_over, false);
        }
    }

    #[test]
    fn the_lease_mark_of_a_transaction_matches_its_golden_bytes() {
        let bytes = crate::codec::encode(&Transaction::new().with_lease_mark(), 64).unwrap();
        assert_eq!(bytes, b"\x01\x03\x01\0\x01\0\0\0\xfd!desael\xff\0");
    }
}
