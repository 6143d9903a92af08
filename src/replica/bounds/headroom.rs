//! The *headroom*: a small allowance beyond a bound, such as the quota, for the writes that are needed to clean up a
//! full map.
//!
//! A program may have to take a lock before it deletes keys, and taking a lock is a write. If a full map refused that
//! write, the program could never make space.
//!
//! The more common a kind of write is, the smaller its *share* of the headroom. A cache or a queue that has filled the map and its own
//! share still leaves space for a lock:
//!
//! ```text
//! bound                                                 bound + headroom
//!   |---- claims, new TTLs ----|-- campaigns --|-- locks only --|
//!   0                         1/2             3/4               1
//! ```
//!
//! A *claim* is one of a lease, or stores a key with a TTL on a condition about that key, as Redis clients do.
//! A *campaign* enters an election, which is a lock
//! with a value.
//!
//! For example, a quota of 16 MiB has a headroom of 1 MiB. Plain puts are refused from 16 MiB on, claims from 16.5 MiB,
//! campaigns from 16.75 MiB, and locks from 17 MiB.

use super::kinds::{Bound, BoundKind, Bounds, PerBound};
use super::quota::QUOTA_OVERRUN_DIVISOR;
use crate::kv::{Action, Condition, FootprintGrowth, Request, TransactionWriteStep, WriteConditionState};

/// The headroom is the bound divided by this number, but within [`HEADROOM_BYTES_MIN`] and [`HEADROOM_BYTES_MAX`].
const HEADROOM_DIVISOR: u64 = 16;
/// The smallest usual headroom, which holds some 200 locks.
const HEADROOM_BYTES_MIN: u64 = 64 << 10;
/// The largest headroom.
const HEADROOM_BYTES_MAX: u64 = 16 << 20;
/// The longest value, in bytes, of a campaign or a claim that may use the headroom.
const HEADROOM_LOCK_VALUE_BYTES_MAX: usize = 1_024;

/// The headrooms of all bounds.
#[derive(Debug, Default)]
pub(super) struct Headrooms {
    per_bound: PerBound<Headroom>,
    /// The quota in bytes at the latest call of `follow`, to notice when it is lowered.
    previous_quota: Option<u64>,
    /// Whether the merge bound was reached at that call.
    was_merge_bound_reached: bool,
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

        // One large write or another program may take a disk far into its headroom at once.
        let reached = bounds.merge.filter(|merge| merge.used >= merge.limit);
        if let Some(merge) = reached
            && !self.was_merge_bound_reached
        {
            self.per_bound.merge.restart_at(merge.used);
        }
        self.was_merge_bound_reached = reached.is_some();

        if let Some(Bound { used, limit, .. }) = bounds.merge {
            self.per_bound.merge.update(used, used + reserved.merge, limit, None);
        }
    }

    /// Moves the headroom of one `kind` to the current state of its `bound`, and returns that headroom. See
    /// [`Headroom::update`] for `expected` and `automatic`.
    pub(super) fn updated(
        &mut self,
        kind: BoundKind,
        bound: Bound,
        expected: u64,
        automatic: Option<u64>,
    ) -> Headroom {
        let automatic = match kind {
            BoundKind::Quota => automatic,
            BoundKind::Merge => None,
        };

        let headroom = self.per_bound.get_mut(kind);
        headroom.update(bound.used, expected, bound.limit, automatic);
        *headroom
    }
}

/// The headroom of one bound.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Headroom {
    /// The size of the map at which the headroom begins. This is normally the bound. If the map was found beyond the
    /// bound and its headroom, it is the map's smallest size since then.
    start: u64,
    /// The size of the headroom.
    bytes: u64,
}

impl Headroom {
    /// Recomputes the size and the start of the headroom.
    ///
    /// All arguments are in bytes:
    ///
    /// - `used` is the map's size, and `expected` its largest size once the pending writes are applied.
    /// - `limit` is the size at which the bound refuses ordinary writes.
    /// - `automatic` is given only if the bound is the quota. It is the quota that the voters' memory and disks allow,
    ///   and equals `limit` unless an operator has set a quota.
    ///
    /// The headroom normally starts at `limit`. But say that a map of 20 MiB gets a quota of 16 MiB. A headroom from 16
    /// to 17 MiB would admit no lock, so it starts at 20 MiB. As keys are deleted, the start follows the map down to 16
    /// MiB.
    fn update(&mut self, used: u64, expected: u64, limit: u64, automatic: Option<u64>) {
        let usual = (limit / HEADROOM_DIVISOR).clamp(HEADROOM_BYTES_MIN, HEADROOM_BYTES_MAX);
        // A map that exceeds the automatic quota by more than an eighth has that quota doubled. Writes in the headroom
        // must not cause that, so the headroom is at most an eighth of the automatic quota, or of the limit if that is
        // higher.
        self.bytes = match automatic {
            Some(automatic) => usual.min(automatic.max(limit) / QUOTA_OVERRUN_DIVISOR),
            None => usual,
        };

        // A start above the limit follows the map down as it shrinks, until it is back at the limit.
        self.start = self.start.min(expected).max(limit);

        // Writes in the headroom cannot take the map this far. The quota was lowered, or the map was written without
        // one, so begin a new headroom at the map's size.
        if used > self.start.saturating_add(self.bytes) {
            self.start = used;
        }

        // For the same reason as above, a map near the automatic quota must not creep beyond it by a new headroom on
        // top of the old one. So unless the limit is higher or the map is already further, the headroom starts no
        // higher than that quota.
        if let Some(automatic) = automatic
            && limit <= automatic
            && used <= automatic + self.bytes
        {
            self.start = self.start.min(automatic);
        }
    }

    /// Makes the whole headroom available to a map of `used` bytes. Called when the quota is lowered, perhaps to a
    /// little less than the map's size.
    fn restart_at(&mut self, used: u64) {
        self.start = used;
    }

    /// Returns whether a write with this `share` may add `bytes` to a map of `used` bytes.
    pub(super) fn fits(&self, share: HeadroomShare, used: u64, bytes: u64) -> bool {
        // The variants of `HeadroomShare` have the values 2, 3 and 4.
        let quarters = share as u64;
        let allowance = self.bytes / 4 * quarters;
        bytes <= allowance && used + bytes <= self.start.saturating_add(allowance)
    }
}

/// How much of the headroom a write may fill. The discriminant is the number of quarters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HeadroomShare {
    /// For a claim, which is also how Redis clients lock; for a TTL on an existing key; for the reason of a failed job;
    /// and for a write whose conditions will probably fail.
    Half = 2,
    /// For a campaign in an election, and for taking or ending a job.
    ThreeQuarters = 3,
    /// For a lock, and for a permit of a semaphore.
    All = 4,
}

impl HeadroomShare {
    /// Returns the share of a write whose `growth` has been measured, or `None` if it may not use the headroom.
    pub(super) fn of(request: &Request, growth: &FootprintGrowth) -> Option<Self> {
        if let Some(share) = Self::of_shape(request) {
            return Some(share);
        }

        let is_harmless = growth.adds_only_ttls || growth.conditions != WriteConditionState::Met;
        if is_harmless { Some(Self::Half) } else { None }
    }

    /// Returns the share of a write on a lock or a job, or of a claim. Returns `None` for any other write.
    pub(super) fn of_shape(request: &Request) -> Option<Self> {
        let Request::Transact { transact, .. } = request else { return None };
        let (conditions, steps) = transact.transaction.parts();

        match steps {
            [TransactionWriteStep::Perform { action, value, .. }]
                if matches!(**action, Action::Acquire { .. } | Action::Claim(_)) =>
            {
                match **action {
                    _ if value.len() > HEADROOM_LOCK_VALUE_BYTES_MAX => None,
                    Action::Claim(_) => Some(Self::Half),
                    _ => Some(if value.is_empty() { Self::All } else { Self::ThreeQuarters }),
                }
            }
            [TransactionWriteStep::Put { key, value, ttl_ms: Some(_) }]
                if value.len() <= HEADROOM_LOCK_VALUE_BYTES_MAX =>
            {
                let is_guarded = conditions.iter().any(
                    |condition| matches!(condition, Condition::At { key: guarded, .. } if guarded == key),
                );
                if is_guarded { Some(Self::Half) } else { None }
            }
            // A worker must be able to take and end the jobs that have filled the map. Reasons stay, and must leave room for that.
            _ => steps.iter().try_fold(Self::ThreeQuarters, |share, step| match step {
                TransactionWriteStep::Perform { action, value, .. }
                    if matches!(**action, Action::Take { .. } | Action::End { .. }) =>
                {
                    Some(if value.is_empty() { share } else { Self::Half })
                }
                _ => None,
            }),
        }
    }
}
