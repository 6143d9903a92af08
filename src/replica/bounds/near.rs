//! Decides on a write that is *near* a bound on the map's growth, such as the quota.
//!
//! The leader first [checks](super) each write by an *estimate*: the most that the write could add, whatever the map
//! holds. A write is near a bound if that estimate does not fit. The estimate is often too high. For example, a put of
//! 100 bytes that replaces a value of 90 bytes adds only 10.
//!
//! So this module tries the write on a copy of the map, and decides by the real growth.
//!
//! A full map must not refuse the writes that would clean it up. So a write that exceeds a bound gets an *exemption* in
//! two cases:
//!
//! - It frees enough under other keys. What it adds is its *gross* growth, and what remains after subtracting the freed
//!   bytes is its *net* growth.
//! - It is a write such as a lock, and fits into the *headroom*, a small allowance beyond the bound.
//!
//! For example, take a map of 990 bytes with a quota of 1,000:
//!
//! | write                                    | gross | net | result                       |
//! |------------------------------------------|-------|-----|------------------------------|
//! | replaces a value of 90 bytes with 95     | 5     | 5   | passes                       |
//! | adds 50 bytes and deletes a key of 60    | 50    | 0   | is exempt                    |
//! | takes a lock of 300 bytes                | 300   | 300 | is exempt, in the headroom   |
//! | adds 50 bytes                            | 50    | 50  | is refused                   |

use super::headroom::HeadroomShare;
use super::kinds::{Bound, BoundKind, Bounds, PerBound};
use super::refusals::{refusal_at, wait_for_earlier_writes};
use super::reservations::{Exemption, Reservation};
use super::{BoundsView, Verdict, WriteBounds};
use crate::kv::{FootprintGrowth, Request, WriteConditionState};
use crate::replica::disk::budget::DiskBudget;
use crate::wire::client::Refusal;

/// A write whose estimate exceeds at least one bound.
#[derive(Debug)]
pub(super) struct NearWrite {
    pub(super) request: Request,
    /// False for a write that only deletes keys or sets TTLs.
    pub(super) stores_values: bool,
    /// See [`Reservation::amplifies`].
    pub(super) amplifies: bool,
    /// The most bytes that the write can add to each bound.
    pub(super) estimate: PerBound<u64>,
    /// The bounds that the estimate exceeds.
    pub(super) exceeded: Bounds,
}

impl NearWrite {
    /// Converts the write's `growth` of the map into bytes for each bound.
    fn with_growth(&self, growth: FootprintGrowth) -> MeasuredWrite {
        let gross = PerBound { quota: growth.gross, merge: self.disk_bytes(growth.gross) };
        let net = PerBound { quota: growth.net, merge: self.disk_bytes(growth.net) };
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

/// What a write would do to the map if it were applied next.
#[derive(Debug)]
struct MeasuredWrite {
    /// The keys that the write changes and frees, and whether its conditions are met.
    growth: FootprintGrowth,
    /// The gross growth for each bound, in bytes.
    gross: PerBound<u64>,
    /// The net growth for each bound, in bytes.
    net: PerBound<u64>,
    /// The part of a headroom that this kind of write may fill. Most writes may fill none.
    share: Option<HeadroomShare>,
}

/// How a write passes one bound.
#[derive(Clone, Copy, Debug)]
enum Pass {
    /// The gross growth fits, or is zero.
    Fits,
    /// The write needs an exemption. `headroom_bytes` is zero if the keys that it frees are enough.
    Exempt { headroom_bytes: u64 },
}

impl WriteBounds {
    /// Decides on a write that is near a bound. `measured` is its growth, if a background job has measured it.
    #[cold]
    pub(super) fn check_near_write(
        &mut self,
        view: &BoundsView<'_>,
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
            return Err(refusal_at(merge, write.estimate.merge));
        }

        // Measuring fails if it needs a block of the disk that is not in the cache. A job brings the blocks there, but
        // the map may change while it runs. So the job's own result counts only if a block is missing even then.
        let Some(growth) = view.map.growth_of(&write.request).ok().or(measured) else {
            return Ok(Verdict::NeedsMeasurement);
        };

        if self.conditions_must_fail(view, growth.conditions) {
            return Ok(Verdict::ChangesNothing);
        }

        let exemption = self.check_measured_write(&write.with_growth(growth), write.exceeded)?;

        // Reserve the estimate until the write is applied, because earlier writes may yet change its real growth. If
        // one of them deletes the old value of 90 bytes, a put of 100 bytes adds all 100.
        Ok(Verdict::Fits(Reservation { bytes: write.estimate, exemption, amplifies: write.amplifies }))
    }

    /// Returns whether a write's conditions, which are now in the given state, are sure to fail when it is applied.
    pub(in crate::replica) fn conditions_must_fail(
        &self,
        view: &BoundsView<'_>,
        conditions: WriteConditionState,
    ) -> bool {
        match conditions {
            WriteConditionState::Met => false,
            // An earlier write or an expiry could still make the conditions hold.
            WriteConditionState::Unmet => {
                self.reservations.is_empty()
                    && view.map.next_key_expiry().is_none_or(|end| end > view.log_time)
            }
            // An outdated condition asks for a past version of a key, and can never hold.
            WriteConditionState::Outdated => true,
        }
    }

    /// Checks a write against each of `bounds`. Returns the exemption that it needs, or `None` if it passes without
    /// one.
    fn check_measured_write(
        &mut self,
        write: &MeasuredWrite,
        bounds: Bounds,
    ) -> Result<Option<Exemption>, Refusal> {
        let mut exemption: Option<Exemption> = None;

        for kind in BoundKind::ALL {
            let Some(bound) = *bounds.get(kind) else { continue };
            match self.check_one_bound(write, kind, bound)? {
                Pass::Fits => {}
                Pass::Exempt { headroom_bytes } => {
                    let exemption = exemption.get_or_insert_with(|| Exemption {
                        freed_keys: write.growth.freed.clone(),
                        headroom_bytes: PerBound::default(),
                    });
                    *exemption.headroom_bytes.get_mut(kind) = headroom_bytes;
                }
            }
        }

        Ok(exemption)
    }

    /// Checks a write against `bound`, which is of the given `kind`.
    fn check_one_bound(
        &mut self,
        write: &MeasuredWrite,
        kind: BoundKind,
        bound: Bound,
    ) -> Result<Pass, Refusal> {
        let gross = *write.gross.get(kind);
        let net = *write.net.get(kind);

        // This is the most that is used once all earlier writes are applied.
        let expected = bound.used + *self.reservations.total().get(kind);
        if expected + gross <= bound.limit {
            return Ok(Pass::Fits);
        }

        // Two writes that delete the same key would both count on its bytes, which are freed only once.
        if self.reservations.frees_any_of(&write.growth.changed) {
            return Err(wait_for_earlier_writes());
        }

        // Even a map beyond its bound accepts a write that does not grow it.
        if gross == 0 {
            return Ok(Pass::Fits);
        }
        if net == 0 || expected + net <= bound.limit {
            return Ok(Pass::Exempt { headroom_bytes: 0 });
        }

        // Only the headroom is left.
        let headroom = self.headrooms.updated(kind, bound, expected, self.automatic.bytes());
        let fits = |bytes| write.share.is_some_and(|share| headroom.fits(share, bound.used, bytes));
        if fits(self.reservations.headroom_taken(kind) + net) {
            return Ok(Pass::Exempt { headroom_bytes: net });
        }

        // The unapplied writes may take less than they have reserved. And once they are applied, a write with unmet
        // conditions may need nothing.
        if fits(net) || write.growth.conditions == WriteConditionState::Unmet {
            return Err(wait_for_earlier_writes());
        }
        Err(refusal_at(bound, net))
    }
}
