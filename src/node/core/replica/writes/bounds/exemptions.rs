//! Decides whether a write passes a bound on the map's growth, such as the quota, once its growth has been measured.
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

use std::time::Duration;

use super::headrooms::HeadroomFit;
use super::kinds::{Bound, BoundKind, Bounds, PerBound};
use super::refusals::wait_for_earlier_writes;
use super::reservations::Exemption;
use crate::kv::{FootprintGrowth, WriteConditionState};
use crate::node::core::replica::Replica;
use crate::node::core::replica::writes::headroom::HeadroomShare;
use crate::wire::client::Refusal;

/// What a write would do to the map if it were applied next.
#[derive(Debug)]
pub(super) struct MeasuredWrite {
    /// The keys that the write changes and frees, and whether its conditions are met.
    pub(super) growth: FootprintGrowth,
    /// The gross growth for each bound, in bytes.
    pub(super) gross: PerBound<u64>,
    /// The net growth for each bound, in bytes.
    pub(super) net: PerBound<u64>,
    /// The part of a headroom that this kind of write may fill. Most writes may fill none.
    pub(super) share: Option<HeadroomShare>,
}

/// How a write passes one bound.
#[derive(Clone, Copy, Debug)]
enum Pass {
    /// The gross growth fits, or is zero.
    Fits,
    /// The write needs an exemption. `headroom_bytes` is zero if the keys that it frees are enough.
    Exempt { headroom_bytes: u64 },
}

impl Replica {
    /// Checks a write against each of `bounds`. Returns the exemption that it needs, or `None` if it passes without
    /// one.
    pub(super) fn check_measured_write(
        &mut self,
        now: Duration,
        write: &MeasuredWrite,
        bounds: Bounds,
    ) -> Result<Option<Exemption>, Refusal> {
        let mut exemption: Option<Exemption> = None;

        for kind in BoundKind::ALL {
            let Some(bound) = *bounds.get(kind) else { continue };
            match self.check_one_bound(now, write, kind, bound)? {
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
        now: Duration,
        write: &MeasuredWrite,
        kind: BoundKind,
        bound: Bound,
    ) -> Result<Pass, Refusal> {
        let gross = *write.gross.get(kind);
        let net = *write.net.get(kind);

        // This is the most that is used once all earlier writes are applied.
        let expected = bound.used + *self.bounds.reservations.total().get(kind);
        if expected + gross <= bound.limit {
            return Ok(Pass::Fits);
        }

        // Two writes that delete the same key would both count on its bytes, which are freed only once.
        if self.bounds.reservations.frees_any_of(&write.growth.changed) {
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
        self.update_headroom(kind, bound);
        let has_unmet_conditions = write.growth.conditions == WriteConditionState::Unmet;
        match self.headroom_fit(kind, bound, write.share, net) {
            HeadroomFit::Now => Ok(Pass::Exempt { headroom_bytes: net }),
            HeadroomFit::AfterEarlierWrites => Err(wait_for_earlier_writes()),
            // Once the earlier writes are applied, a write with unmet conditions may need nothing.
            HeadroomFit::Never if has_unmet_conditions => Err(wait_for_earlier_writes()),
            HeadroomFit::Never => Err(self.refuse_at(now, bound, net)),
        }
    }
}
