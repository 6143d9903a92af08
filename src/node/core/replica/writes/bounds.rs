//! Refuses the writes that would grow the map beyond what the voters can hold.
//!
//! A *bound* compares a number of bytes that are used with a limit. There are three ([`kinds`]): the quota on the size
//! of the map, one on the memory for TTLs, and one on the disk space for merging the map's files.
//!
//! Only the leader checks the bounds, before it proposes a write. So applying an entry never fails on a bound, and
//! works alike in every release. [`Replica::check_bounds`] takes these steps:
//!
//! 1. It computes each bound as it stands now ([`current`]).
//! 2. It *estimates* the most that the write could add, without reading the map. Usually that fits, and the bytes are
//!    *reserved* until the write is applied ([`reservations`]).
//! 3. Otherwise the write is *near* a bound, and its real growth is measured against the map ([`near`]). A write that
//!    frees as much as it adds still passes ([`exemptions`]), and a lock may exceed the bound a little ([`headrooms`]).
//! 4. Any other write is refused ([`refusals`]).
//!
//! For example, take a map of 990 bytes with a quota of 1,000. A put that adds 5 bytes passes in step 2. A transaction
//! that adds 50 bytes and deletes another key of 60 passes in step 3. A put that adds 20 bytes is refused.

mod current;
mod exemptions;
mod headrooms;
mod kinds;
mod near;
mod refusals;
mod reservations;
mod warning;

use std::time::Duration;

use raftmap_storage::types::Index;

use self::headrooms::Headrooms;
use self::kinds::{Bounds, PerBound};
use self::near::NearWrite;
use self::refusals::FollowerWait;
use self::reservations::{Reservation, Reservations};
use self::warning::NearlyFullWarning;
use crate::kv::{FootprintGrowth, WriteOperation, WriteRef};
use crate::node::core::replica::Replica;
use crate::node::core::tables::budget::DiskBudget;
use crate::wire::client::Refusal;

/// The assumed growth of the map per byte of log, for an earlier leader's entries that are not applied yet.
const MAP_GROWTH_PER_LOG_BYTE: u64 = 4;

/// What the leader remembers about the bounds between writes.
#[derive(Debug, Default)]
pub(in crate::node::core::replica) struct BoundsState {
    /// The bytes that the unapplied writes may add.
    reservations: Reservations,
    /// The allowance beyond each bound, for writes such as locks.
    headrooms: Headrooms,
    /// How long writes have waited for a follower to free disk space.
    follower_wait: FollowerWait,
    /// Whether the operator has been warned of a nearly reached bound.
    warning: NearlyFullWarning,
}

impl BoundsState {
    /// Counts the write that was proposed at `index` against the bounds, until it is released.
    #[inline]
    pub(super) fn reserve(&mut self, index: Index, reservation: Reservation) {
        self.reservations.add(index, reservation);
    }

    /// Releases the reservations of the writes up to `index`, which are applied or never will be.
    #[inline]
    pub(in crate::node::core::replica) fn release_through(&mut self, index: Index) {
        self.reservations.release_through(index);
    }
}

/// What the caller must do with a write that the bounds do not refuse.
#[derive(Debug)]
pub(super) enum Verdict {
    /// Propose the write, and pass the reservation to [`BoundsState::reserve`].
    Fits(Reservation),
    /// Propose the write. Its conditions cannot be met, so it needs no reservation.
    ChangesNothing,
    /// Have a background job measure the write's growth on the disk, and check the write again with the result.
    NeedsMeasurement,
}

impl Replica {
    /// Checks a write against all bounds. `measured` is the write's growth, if a background job has measured it.
    ///
    /// The caller must already have read the log time, the clock by which keys expire, for the write's entry.
    #[inline]
    pub(super) fn check_bounds(
        &mut self,
        now: Duration,
        write: WriteRef<'_>,
        measured: Option<FootprintGrowth>,
    ) -> Result<Verdict, Refusal> {
        let bounds = self.current_bounds();
        let estimate = self.estimate_growth(write.operation, &bounds);

        // An earlier leader's entries have no reservations. Until they are applied, estimate their growth from the size
        // of the log.
        let mut reserved = self.bounds.reservations.total();
        let has_caught_up = self.has_applied_current_term();
        if !has_caught_up {
            reserved.quota += self.raft.raft_state_bytes() * MAP_GROWTH_PER_LOG_BYTE;
        }

        let exceeded = bounds.exceeded_by(reserved, estimate);
        if exceeded.is_empty() {
            return Ok(Verdict::Fits(Reservation { bytes: estimate, exemption: None }));
        }

        // While the map lacks an earlier leader's entries, a measurement against it would be unreliable.
        if !has_caught_up {
            return Err(Refusal::Busy);
        }

        let stores_values = write.operation.stores_values();
        let write = NearWrite { request: write.into(), stores_values, estimate, exceeded };
        self.check_near_write(now, &write, measured)
    }

    /// Returns the most bytes that `operation` can add to each bound, without reading the map.
    #[inline]
    fn estimate_growth(&self, operation: WriteOperation<'_>, bounds: &Bounds) -> PerBound<u64> {
        let mut estimate = PerBound { quota: operation.footprint_growth_bound(), ttls: 0, merge: 0 };
        if bounds.ttls.is_some() {
            estimate.ttls = self.map.ttl_bytes_growth_bound(operation);
        }
        if self.takes_table_space(operation) {
            estimate.merge = DiskBudget::cost_of_write(estimate.quota);
        }
        estimate
    }

    /// Returns whether `operation` adds to the tables, the files in which a voter keeps a map that outgrows its memory.
    #[inline]
    fn takes_table_space(&self, operation: WriteOperation<'_>) -> bool {
        if !self.map_outgrows_a_voter() {
            return false;
        }
        // A touch sets the TTL of an existing key.
        operation.stores_values() || (self.map.allows_ttls_in_tables() && operation.has_touch())
    }

    /// Brings the remembered state up to date after the limits or the map have changed.
    pub(super) fn watch_bounds(&mut self) {
        let bounds = self.current_bounds();
        self.bounds.follower_wait.end_if_relieved(bounds.merge);
        self.bounds.headrooms.follow(&bounds, self.bounds.reservations.total());
        self.warn_if_nearly_full(bounds);
    }
}
