//! The map that the in-process node lends to its client, and which reads it may serve.
//!
//! The replica decides when the map is lent (`node/core/replica/reads/lending.rs`). A read that the loan does not serve goes through the
//! replica's inbox, as that of a remote client does.

use std::time::Duration;

use raftmap_storage::types::Index;

use super::{ClientMachine, Reads};
use crate::kv::{
    LogTime, ReadResult, ReadSnapshotId, ReadSnapshotRequest, ReadSnapshotStates, SelectTarget, StateMachine,
};
use crate::wire::client::{Query, ResponseBody};

/// A node's applied state. It shares its memory with the node's map, and never changes.
#[derive(Clone, Debug)]
pub struct LentMap {
    /// The map, without its sessions.
    pub map: StateMachine,
    /// The node's read snapshots.
    pub snapshots: ReadSnapshotStates,
    /// The node alone is a quorum, and has applied all that is committed. The loan ends before either changes.
    pub is_linearizable: bool,
    /// A leader's clock. On any other node TTLs are measured from the last entry.
    pub clock: Option<LentClock>,
}

/// Log time during a loan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LentClock {
    /// At the start of the loan.
    pub log_time: LogTime,
    /// The leader renews the loan within this time, unless its process is paused. A cluster's log time then stands still too.
    pub runs_for: Duration,
    /// The machine's uptime after which the loan serves no read, because keys may have expired that the node has not removed.
    pub deadline: Option<Duration>,
}

impl LentClock {
    /// The log time when the loan has lasted for `age`. `None`: a private map has not renewed the loan in time, and only its
    /// replica knows how much of the delay counts.
    fn log_time_after(self, age: Duration) -> Option<LogTime> {
        let counted_ms = age.min(self.runs_for).as_millis() as u64;
        (age <= self.runs_for || self.deadline.is_none())
            .then_some(LogTime(self.log_time.0.saturating_add(counted_ms)))
    }
}

/// What a client knows of the log, and so what its reads must see.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadFreshnessFloor {
    /// The highest log index that the client knows.
    pub seen: Index,
    /// When its latest quorum-confirmed read began: `seen` covers all writes that were acknowledged before then.
    pub confirmed: Option<Duration>,
}

impl ReadFreshnessFloor {
    /// Whether `seen` covers every write that was acknowledged more than `age` before `now`.
    pub(super) fn is_fresher_than(self, age: Duration, now: Duration) -> bool {
        self.confirmed.is_some_and(|begun| now.saturating_sub(begun) < age)
    }
}

impl LentMap {
    /// Whether this state is as fresh as `reads` requires, for a client with this floor.
    pub fn is_fresh_enough(
        &self,
        reads: Reads,
        floor: ReadFreshnessFloor,
        now: impl FnOnce() -> Duration,
    ) -> bool {
        let needs_no_quorum = || match reads {
            Reads::Newest => false,
            Reads::Within(age) => floor.is_fresher_than(age, now()),
            Reads::Own | Reads::Any => true,
        };
        self.map.applied_index() >= floor.seen && (self.is_linearizable || needs_no_quorum())
    }

    /// Whether the loan's deadline has passed. Only a private map with TTLs has one, so no other read asks for the `uptime`.
    #[inline]
    pub fn is_overdue(&self, uptime: impl FnOnce() -> Duration) -> bool {
        self.clock.and_then(|clock| clock.deadline).is_some_and(|deadline| uptime() > deadline)
    }

    /// The answer to `query`, when the loan has lasted for `age`. `None`: the query changes what the replica holds, waits, or
    /// needs the replica's clock.
    ///
    /// # Errors
    /// A table cannot be read, or not without waiting: see [`LentMap::blocking_clone_for`].
    pub fn serve_query(
        &self,
        query: &Query,
        age: impl FnOnce() -> Duration,
    ) -> ReadResult<Option<ResponseBody>> {
        let map = &self.map;
        let index = self.map.applied_index();
        Ok(match query {
            Query::Get { key } => Some(ResponseBody::Got { index, found: map.get(key)? }),
            Query::Scan(scan) => Some(ResponseBody::Page { index, page: map.scan(scan)? }),
            Query::Len => Some(ResponseBody::Len { index, pairs: map.len() as u64 }),
            Query::Select(select) => {
                let clock = if matches!(select.wanted, SelectTarget::Ttls(_)) { self.clock } else { None };
                let Some(now) = clock.map_or(Some(map.log_time()), |clock| clock.log_time_after(age()))
                else {
                    return Ok(None);
                };
                Some(ResponseBody::Selected { index, selected: map.select(select, now)? })
            }
            Query::Snapshot(request) => match &**request {
                ReadSnapshotRequest::Read(id, read) => self
                    .snapshots
                    .read(*id, read)?
                    .map(|response| ResponseBody::Snapshot { index: id.index, response }),
                ReadSnapshotRequest::Open { .. } | ReadSnapshotRequest::Close(_) => None,
            },
            Query::WatchRequest(_) | Query::Entry { .. } => None,
        })
    }

    /// What `query` needs of this state, for a thread that may wait for the disk.
    #[must_use]
    pub fn blocking_clone_for(&self, query: &Query) -> Self {
        self.blocking_clone(if let Query::Snapshot(request) = query { request.id() } else { None })
    }

    /// The map and one of the read snapshots, for a thread that may wait for the disk.
    pub(in crate::clerk) fn blocking_clone(&self, snapshot: Option<ReadSnapshotId>) -> Self {
        Self {
            map: self.map.clone_allowing_blocking_reads(),
            snapshots: self.snapshots.blocking_clone_of(snapshot),
            ..*self
        }
    }
}

impl ClientMachine {
    /// What this client's reads must see.
    pub fn read_floor(&self) -> ReadFreshnessFloor {
        ReadFreshnessFloor { seen: self.seen, confirmed: self.confirmed }
    }

    /// Records that a caller has read a lent map at `index`, so that no later read sees less.
    pub fn record_lent_read(&mut self, index: Index) {
        self.mark_cluster_used();
        self.record_response_index(index);
    }
}
