//! Chooses the refusal for a write that does not fit a [bound](super) on the map's growth.
//!
//! A client retries after `Busy`, but reports `AtQuota` to the application. So a write gets `Busy` whenever the
//! obstacle may be temporary:
//!
//! | obstacle                                       | what may remove it                               |
//! |------------------------------------------------|--------------------------------------------------|
//! | the bytes reserved for unapplied writes        | those writes add less than they have reserved    |
//! | this node's disk                               | a snapshot, a merge, or a fresh measurement      |
//! | a follower's disk                              | the follower merges its tables                   |
//! | the memory for TTLs                            | an upgrade of the cluster moves the TTLs to disk |
//!
//! *Tables* are the sorted files in which a large map is kept. A *merge* rewrites them without the overwritten and
//! deleted pairs, and the *merge bound* keeps the disk space for it free.
//!
//! A bound's `set_by`, a [`QuotaSource`], says where its limit comes from. `sometimes!` only marks a rare branch, so
//! that tests can check that they reach it.

use std::time::Duration;

use super::kinds::Bound;
use super::{BoundsView, WriteBounds};
use crate::wire::client::Refusal;
use crate::wire::quota::QuotaSource;

/// How long writes get `Busy` while a follower could still free disk space by a merge, or catch up. After that, the
/// refusal names the follower.
const FOLLOWER_SPACE_TIMEOUT: Duration = Duration::from_secs(5);
/// The same while this node's own files are in the way. The log keeps its spare files for ten seconds.
const OWN_SPACE_TIMEOUT: Duration = Duration::from_secs(15);
/// Both timeouts grow by the time of a merge of the map at this speed, in bytes per second.
const SLOW_MERGE_SPEED: u64 = 8 << 20;

/// Times how long writes have waited for a member to free disk space.
#[derive(Debug, Default)]
pub(super) struct SpaceWait {
    /// When the first write had to wait. `None` while no write waits.
    since: Option<Duration>,
    /// The bytes that the latest waiting write needs.
    bytes: u64,
}

impl SpaceWait {
    /// Begins the wait for `bytes` unless it has begun already, and returns how long it has lasted.
    fn begin(&mut self, now: Duration, bytes: u64) -> Duration {
        self.bytes = bytes;
        now.saturating_sub(*self.since.get_or_insert(now))
    }

    /// Ends the wait if its write would fit the `merge` bound, or if that bound no longer applies.
    pub(super) fn end_if_relieved(&mut self, merge: Option<Bound>) {
        if merge.is_none_or(|merge| merge.used.saturating_add(self.bytes) <= merge.limit) {
            self.since = None;
        }
    }
}

/// What the rest of the replica may do so that a write fits soon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::node::core) enum Relief {
    /// Measure this node's disk again, which may raise the quota.
    Measure,
    /// Free space on this node's disk, or find it by a new measurement.
    MakeSpace,
    /// Upgrade to cluster version 5, at which TTLs go into tables and need no bound.
    MoveTtls,
}

/// Why a write cannot be proposed now.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::node::core) struct Obstacle {
    /// The refusal if no relief comes.
    refusal: Refusal,
    relief: Option<Relief>,
}

impl Obstacle {
    /// An obstacle that ends by itself.
    pub(super) const TEMPORARY: Self = Self { refusal: Refusal::Busy, relief: None };
    /// A disk that deleting keys cannot relieve.
    pub(super) const NO_SPACE: Self = Self { refusal: Refusal::NoSpace, relief: Some(Relief::MakeSpace) };

    /// Returns the refusal for the client. `begin` begins a relief, and returns whether it may help soon.
    pub(in crate::node::core) fn into_refusal(self, begin: impl FnOnce(Relief) -> bool) -> Refusal {
        let is_relief_coming = self.relief.is_some_and(begin);
        if is_relief_coming {
            return Refusal::Busy;
        }

        if let Refusal::AtQuota { set_by: QuotaSource::Merge { .. }, .. } = self.refusal {
            sometimes!("a write was refused to keep room for a merge");
        } else if let Refusal::AtQuota { .. } = self.refusal {
            sometimes!("a write was refused for the quota");
        }
        self.refusal
    }
}

/// Returns the obstacle for a write that may fit once the earlier writes are applied.
pub(super) fn wait_for_earlier_writes() -> Obstacle {
    sometimes!("a write near the quota waited for earlier writes");
    Obstacle::TEMPORARY
}

impl WriteBounds {
    /// Returns the obstacle for a write whose growth of `bytes` does not fit `bound`.
    pub(super) fn obstacle_at(
        &mut self,
        now: Duration,
        view: &BoundsView<'_>,
        bound: Bound,
        bytes: u64,
    ) -> Obstacle {
        // Only the reservations of unapplied writes are in the way, and those may be too high.
        if bound.used + bytes <= bound.limit {
            return wait_for_earlier_writes();
        }

        // `AtQuota` would advise deleting keys.
        let is_set_by_disk = matches!(bound.set_by, QuotaSource::Disk { .. } | QuotaSource::Merge { .. });
        if is_set_by_disk && view.disks.is_some_and(|disks| disks.is_past_shrinking) {
            return Obstacle::NO_SPACE;
        }

        let relief = relief_for(view, bound.set_by);
        if let Some(timeout) = space_timeout(view, bound.set_by, bytes) {
            let waited = self.space_wait.begin(now, bytes);
            if waited < timeout {
                return Obstacle { refusal: Refusal::Busy, relief };
            }
        }
        Obstacle { refusal: final_refusal(view, bound, bytes), relief }
    }
}

/// Returns what this node can do about a bound that is `set_by`.
fn relief_for(view: &BoundsView<'_>, set_by: QuotaSource) -> Option<Relief> {
    match set_by {
        // Where this node's memory sets the quota, its disk would allow more once space is freed.
        QuotaSource::Process { .. } => Some(Relief::Measure),
        QuotaSource::Member { id, .. } if is_own(view, Some(id)) => Some(Relief::Measure),
        QuotaSource::Disk { id, .. } if is_own(view, id) => Some(Relief::Measure),
        QuotaSource::Merge { id, .. } if is_own(view, id) => Some(Relief::MakeSpace),
        QuotaSource::Ttls => Some(Relief::MoveTtls),
        QuotaSource::Disk { .. }
        | QuotaSource::Merge { .. }
        | QuotaSource::Setting
        | QuotaSource::Member { .. } => None,
    }
}

/// Returns how long a write of `bytes` waits for the disk that a bound is `set_by`. Returns `None` unless that disk is
/// large enough, and only its member's own files are in the way.
fn space_timeout(view: &BoundsView<'_>, set_by: QuotaSource, bytes: u64) -> Option<Duration> {
    let QuotaSource::Merge { id, space: capacity, needed } = set_by else { return None };
    let merge_time = Duration::from_secs(view.map.bytes_after_full_merge() / SLOW_MERGE_SPEED);

    if is_own(view, id) {
        let is_temporary = view.disks?.is_own_shortage_temporary(view.map.footprint(), bytes);
        is_temporary.then_some(OWN_SPACE_TIMEOUT + merge_time)
    } else {
        (needed < capacity).then_some(FOLLOWER_SPACE_TIMEOUT + merge_time)
    }
}

/// Returns whether the member `id` is this node. A sole member is named without an id.
fn is_own(view: &BoundsView<'_>, id: Option<u64>) -> bool {
    id.is_none_or(|id| id == view.own_id.0)
}

/// Returns the refusal that tells the application that `bytes` do not fit `bound`.
fn final_refusal(view: &BoundsView<'_>, bound: Bound, bytes: u64) -> Refusal {
    let QuotaSource::Merge { id, space: capacity, needed } = bound.set_by else {
        return Refusal::AtQuota { used: bound.used, quota: bound.limit, set_by: bound.set_by };
    };

    // The merge bound is reported in terms of the disk. A follower's disk may be large enough once that follower has
    // merged, but "900 MB needed, 1,000 MB available" would make no sense. It needs its full disk plus that merge.
    let mut needed = needed + bytes;
    if needed <= capacity {
        needed = capacity + view.map.bytes_after_full_merge();
    }
    Refusal::AtQuota {
        used: needed,
        quota: capacity,
        set_by: QuotaSource::Merge { id, space: capacity, needed },
    }
}
