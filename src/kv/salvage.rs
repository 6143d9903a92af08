//! What a salvage needs in order to put a map together from the parts of a damaged data directory.

use std::sync::Arc;

use bytes::Bytes;
use raftmap_storage::table::{Table, TablePart, TableRecord};
use raftmap_storage::types::Position;

use super::command::{LogTime, Proposal, SessionId, SessionOwner};
use super::internal::InternalCounts;
use super::layers::ReadResult;
use super::limits::Limits;
use super::machine::StateMachine;
use super::overlay::TransactionOverlay;
use super::query::history::KeyEffect;
use super::snapshot::format::NEWEST_SNAPSHOT_FORMAT_VERSION;
use super::store::pairs::PairStore;
use super::store::ttl::{Ttls, max_keys_expired_by};

/// The sizes that a snapshot states, counted from the records of a table that holds the whole map.
#[derive(Default)]
pub(crate) struct RecordCounts {
    pairs: usize,
    internal: InternalCounts,
    bytes: u64,
    ttls: usize,
    ttl_key_bytes: u64,
}

impl RecordCounts {
    /// Counts a pair or an expiry.
    pub(crate) fn add(&mut self, TableRecord { part, key, value, .. }: TableRecord<'_>) {
        if part == TablePart::Pairs {
            self.pairs += 1;
            self.internal.add(key, 1);
            self.bytes += (key.len() + value.len()) as u64;
        } else {
            self.ttls += 1;
            self.ttl_key_bytes += key.len() as u64;
        }
    }
}

impl StateMachine {
    /// Returns an empty map that stands in for a lost snapshot at `position`. It has no sessions.
    pub(crate) fn in_place_of_snapshot(limits: Limits, position: Position, log_time: LogTime) -> Self {
        let version = NEWEST_SNAPSHOT_FORMAT_VERSION;
        Self { version, applied: position, log_time, ..Self::new(limits) }
    }

    /// Returns a map with this map's sessions, time and position, and with the pairs and TTLs of `table`.
    pub(crate) fn with_records_of(&self, table: Table, counts: &RecordCounts) -> Self {
        let index = self.applied.index.0;
        let ttls = Ttls { count: counts.ttls, key_bytes: counts.ttl_key_bytes, ..Ttls::default() };
        let mut pairs = PairStore {
            length: counts.pairs,
            internal: counts.internal,
            bytes: counts.bytes,
            ttls: Arc::new(ttls),
            ..PairStore::default()
        };
        pairs.set_tables(vec![table], index);
        Self { pairs: pairs.clone_allowing_blocking_reads(), ..self.clone() }
    }

    /// Returns up to `keys_max` keys with a TTL from `start` on, each with its expiry time.
    pub(crate) fn expiries_from(&self, start: &[u8], keys_max: usize) -> ReadResult<Vec<(Bytes, LogTime)>> {
        self.pairs.expiries_from(start, keys_max)
    }

    /// Returns the expired keys that the entry of `proposal` would remove before its request runs.
    pub(crate) fn keys_expired_by(&self, proposal: &Proposal) -> ReadResult<Vec<Bytes>> {
        self.pairs.expired_keys(self.log_time.max(proposal.at), max_keys_expired_by(&proposal.request))
    }

    /// Removes all leases with their locks, and builds the queues again, because some of their keys may be lost or outdated.
    pub(crate) fn mend_leases_and_queues(&mut self) -> ReadResult<()> {
        let mend = |overlay: &mut TransactionOverlay<'_>| {
            overlay.remove_all_leases().and_then(|()| overlay.rebuild_queues())
        };
        self.change(&mut |_: &[u8], _: KeyEffect<'_>| {}, mend).map(drop)
    }

    /// Opens the session `id` at the log time `at` unless the map has it. The entry that opened it is lost.
    pub(crate) fn reopen_session(&mut self, id: SessionId, owner: SessionOwner, at: LogTime) {
        if !self.sessions.table.contains_key(&id) {
            self.sessions.open(id, owner, self.log_time.max(at), &self.limits);
        }
    }
}
