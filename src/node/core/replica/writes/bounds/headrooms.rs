//! Keeps one headroom for each bound on the map's growth, and tells whether a write fits into it.
//!
//! A *bound*, such as the quota, compares a number of bytes that are used with a limit. Its *headroom* is a small
//! allowance beyond that limit, for the writes that a program needs to clean up a full map, such as taking a lock. Each
//! kind of write may fill only its *share* of the headroom. [`Headroom`] computes the sizes.
//!
//! For example, a quota of 16 MiB has a headroom of 1 MiB. Plain puts are refused from 16 MiB on, but locks only from
//! 17 MiB on.
//!
//! Limits change with the voters' memory and disks, so a headroom must be updated before it is used.

use super::kinds::{Bound, BoundKind, Bounds, PerBound};
use crate::node::core::replica::Replica;
use crate::node::core::replica::writes::headroom::{Headroom, HeadroomShare};

/// The headrooms of all bounds.
#[derive(Debug, Default)]
pub(super) struct Headrooms {
    per_bound: PerBound<Headroom>,
    /// The quota in bytes at the latest call of `follow`, to notice when it is lowered.
    previous_quota: Option<u64>,
}

impl Headrooms {
    /// Moves the headrooms to the current `bounds`. `reserved` is the most that the unapplied writes add.
    pub(super) fn follow(&mut self, bounds: &Bounds, reserved: PerBound<u64>) {
        // A lowered quota gets a fresh headroom. Otherwise the quota's headroom is updated only when a write needs it.
        if let Some(quota) = bounds.quota
            && let Some(previous_quota) = self.previous_quota
            && quota.limit < previous_quota
        {
            self.per_bound.quota.restart_at(quota.used);
        }
        self.previous_quota = bounds.quota.map(|quota| quota.limit);

        if let Some(Bound { used, limit, .. }) = bounds.ttls {
            self.per_bound.ttls.update(used, used + reserved.ttls, limit, None);
        }
        if let Some(Bound { used, limit, .. }) = bounds.merge {
            self.per_bound.merge.update(used, used + reserved.merge, limit, None);
        }
    }
}

/// Whether a write fits into the headroom of a bound.
#[derive(Clone, Copy, Debug)]
pub(super) enum HeadroomFit {
    /// The write fits, even beside all unapplied writes.
    Now,
    /// Only the unapplied writes are in the way, and they may take less than they have reserved.
    AfterEarlierWrites,
    /// The write does not fit, or may not use the headroom.
    Never,
}

impl Replica {
    /// Moves the headroom of one `kind` to the current state of its `bound`.
    pub(super) fn update_headroom(&mut self, kind: BoundKind, bound: Bound) {
        // The quota's headroom must not take the map far beyond what the voters can hold, which is the automatic quota.
        let automatic_quota = match kind {
            BoundKind::Quota => self.quota_state.automatic_bytes(),
            BoundKind::Ttls | BoundKind::Merge => None,
        };

        // This is the most that is used once all unapplied writes are applied.
        let expected = bound.used + *self.bounds.reservations.total().get(kind);

        let headroom = self.bounds.headrooms.per_bound.get_mut(kind);
        headroom.update(bound.used, expected, bound.limit, automatic_quota);
    }

    /// Returns whether `bytes` fit into a write's `share` of the headroom of `bound`. A write without a share may not
    /// use the headroom.
    pub(super) fn headroom_fit(
        &self,
        kind: BoundKind,
        bound: Bound,
        share: Option<HeadroomShare>,
        bytes: u64,
    ) -> HeadroomFit {
        let Some(share) = share else { return HeadroomFit::Never };
        let headroom = self.bounds.headrooms.per_bound.get(kind);
        let taken = self.bounds.reservations.headroom_taken(kind);

        if headroom.fits(share, bound.used, taken + bytes) {
            HeadroomFit::Now
        } else if headroom.fits(share, bound.used, bytes) {
            HeadroomFit::AfterEarlierWrites
        } else {
            HeadroomFit::Never
        }
    }
}
