//! Measures a write that is *near* a bound on the map's growth. There are three bounds, each in bytes:
//!
//! - `quota` limits the size of the map.
//! - `ttls` limits the memory that TTLs take.
//! - `merge` keeps enough of the disk free to merge the map's files, which drops overwritten and deleted values.
//!
//! The leader first [checks](super) each write by an *estimate*: the most that the write could add, whatever the map
//! holds. A write is near a bound if that estimate does not fit. The estimate is often too high. For example, a put of
//! 100 bytes that replaces a value of 90 bytes adds only 10.
//!
//! So this module tries the write on a copy of the map, and hands the real growth to [`exemptions`](super::exemptions),
//! which decides. The growth has two figures:
//!
//! - The *gross* growth is what the write adds under the keys that it stores.
//! - The *net* growth subtracts what the write frees under other keys, and is never below zero.
//!
//! A full map must still let a program take a lock in order to clean up. So a few kinds of write may use a *share* of
//! the *headroom*, a small allowance beyond each bound.

use std::time::Duration;

use super::Verdict;
use super::exemptions::MeasuredWrite;
use super::kinds::{Bounds, PerBound};
use super::reservations::Reservation;
use crate::kv::{FootprintGrowth, Request, WriteConditionState};
use crate::node::core::replica::Replica;
use crate::node::core::replica::writes::headroom::HeadroomShare;
use crate::node::core::tables::budget::DiskBudget;
use crate::wire::client::Refusal;

/// A write whose estimate exceeds at least one bound.
#[derive(Debug)]
pub(super) struct NearWrite {
    pub(super) request: Request,
    /// False for a write that only deletes keys or sets TTLs.
    pub(super) stores_values: bool,
    /// The most bytes that the write can add to each bound.
    pub(super) estimate: PerBound<u64>,
    /// The bounds that the estimate exceeds.
    pub(super) exceeded: Bounds,
}

impl NearWrite {
    /// Converts the write's `growth` of the map into bytes for each bound.
    fn with_growth(&self, growth: FootprintGrowth) -> MeasuredWrite {
        // The measurement has only a net figure for TTLs, so the estimate stands in for their gross growth.
        let gross =
            PerBound { quota: growth.gross, ttls: self.estimate.ttls, merge: self.disk_bytes(growth.gross) };
        let net = PerBound { quota: growth.net, ttls: growth.ttl_net, merge: self.disk_bytes(growth.net) };
        let share = HeadroomShare::of(&self.request, &growth);

        MeasuredWrite { growth, gross, net, share }
    }

    /// Returns the disk space that the write takes if it grows the map by `map_bytes`.
    fn disk_bytes(&self, map_bytes: u64) -> u64 {
        if self.stores_values {
            // A value is written in full, whatever it replaces.
            self.estimate.merge
        } else {
            // Renewing a TTL takes no disk space, but a key's first TTL does.
            DiskBudget::cost_of_write(map_bytes)
        }
    }
}

impl Replica {
    /// Decides on a write that is near a bound. `measured` is its growth, if a background job has measured it.
    #[cold]
    pub(super) fn check_near_write(
        &mut self,
        now: Duration,
        write: &NearWrite,
        measured: Option<FootprintGrowth>,
    ) -> Result<Verdict, Refusal> {
        // A stored value takes its full disk space until the next merge, even if it overwrites another. Measuring could
        // not lower its cost to the merge bound, so refuse it at once. The exception is a write that may use the
        // headroom. `of_shape` recognizes such a write, for example a lock, from the request alone.
        if let Some(merge) = write.exceeded.merge
            && write.stores_values
            && HeadroomShare::of_shape(&write.request).is_none()
        {
            return Err(self.refuse_at(now, merge, write.estimate.merge));
        }

        // Measuring fails if it needs a block of the disk that is not in the cache. A job brings the blocks there, but
        // the map may change while it runs. So the job's own result counts only if a block is missing even then.
        let Some(growth) = self.map.growth_of(&write.request).ok().or(measured) else {
            return Ok(Verdict::NeedsMeasurement);
        };

        if self.conditions_must_fail(growth.conditions) {
            return Ok(Verdict::ChangesNothing);
        }

        let exemption = self.check_measured_write(now, &write.with_growth(growth), write.exceeded)?;

        // Reserve the estimate until the write is applied, because earlier writes may yet change its real growth. If
        // one of them deletes the old value of 90 bytes, a put of 100 bytes adds all 100.
        Ok(Verdict::Fits(Reservation { bytes: write.estimate, exemption }))
    }

    /// Returns whether a write's conditions, which are now in the given state, are sure to fail when it is applied.
    pub(in crate::node::core::replica) fn conditions_must_fail(
        &self,
        conditions: WriteConditionState,
    ) -> bool {
        match conditions {
            WriteConditionState::Met => false,
            // An earlier write or an expiry could still make the conditions hold.
            WriteConditionState::Unmet => self.bounds.reservations.is_empty() && !self.is_key_expiry_due(),
            // An outdated condition asks for a past version of a key, and can never hold.
            WriteConditionState::Outdated => true,
        }
    }
}
