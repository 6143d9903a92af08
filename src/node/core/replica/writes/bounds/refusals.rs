//! Chooses the refusal for a write that does not fit a [bound](super) on the map's growth.
//!
//! A client retries after `Busy`, but reports `AtQuota` to the application. So a write gets `Busy` whenever the
//! obstacle may be temporary:
//!
//! | obstacle                                       | what may remove it                               |
//! |------------------------------------------------|--------------------------------------------------|
//! | the bytes reserved for unapplied writes        | those writes add less than they have reserved    |
//! | this node's disk                               | a snapshot, a merge, or a fresh measurement      |
//! | a follower's disk                              | the follower merges its tables within 5 seconds  |
//! | the memory for TTLs                            | an upgrade of the cluster moves the TTLs to disk |
//!
//! *Tables* are the sorted files in which a large map is kept. A *merge* rewrites them without the overwritten and
//! deleted pairs, and the *merge bound* keeps the disk space for it free.
//!
//! A bound's `set_by`, a [`QuotaSource`], says where its limit comes from. `sometimes!` only marks a rare branch, so
//! that tests can check that they reach it.

use std::time::Duration;

use super::kinds::Bound;
use crate::node::core::replica::Replica;
use crate::wire::client::Refusal;
use crate::wire::quota::QuotaSource;

/// How long writes get `Busy` while a follower could still free disk space by a merge, or catch up. After that, the
/// refusal names the follower.
const FOLLOWER_SPACE_TIMEOUT: Duration = Duration::from_secs(5);

/// Times how long writes have waited for a follower to free disk space.
#[derive(Debug, Default)]
pub(super) struct FollowerWait {
    /// When the first write had to wait. `None` while no write waits.
    since: Option<Duration>,
}

impl FollowerWait {
    /// Begins the wait unless it has begun already, and returns the time at which it runs out.
    fn begin(&mut self, now: Duration) -> Duration {
        *self.since.get_or_insert(now) + FOLLOWER_SPACE_TIMEOUT
    }

    /// Ends the wait if the `merge` bound is no longer reached, or no longer applies.
    pub(super) fn end_if_relieved(&mut self, merge: Option<Bound>) {
        if merge.is_none_or(|merge| merge.used < merge.limit) {
            self.since = None;
        }
    }
}

/// Returns the refusal for a write that may fit once the earlier writes are applied.
pub(super) fn wait_for_earlier_writes() -> Refusal {
    sometimes!("a write near the quota waited for earlier writes");
    Refusal::Busy
}

impl Replica {
    /// Returns the refusal for a write whose growth of `bytes` does not fit `bound`. Also begins whatever may relieve
    /// the bound.
    pub(super) fn refuse_at(&mut self, now: Duration, bound: Bound, bytes: u64) -> Refusal {
        // Only the reservations of unapplied writes are in the way, and those may be too high.
        if bound.used + bytes <= bound.limit {
            return wait_for_earlier_writes();
        }

        let should_retry = self.begin_relief(now, bound.set_by);
        if should_retry {
            return Refusal::Busy;
        }

        // The merge bound is reported in terms of the disk: `used` is the space that is needed with this write, and
        // `quota` is the capacity of the disk.
        if let QuotaSource::Merge { id, space: capacity, needed } = bound.set_by {
            sometimes!("a write was refused to keep room for a merge");
            let reported_need = self.disk_need_to_report(needed + bytes, capacity);
            return Refusal::AtQuota {
                used: reported_need,
                quota: capacity,
                set_by: QuotaSource::Merge { id, space: capacity, needed: reported_need },
            };
        }

        sometimes!("a write was refused for the quota");
        Refusal::AtQuota { used: bound.used, quota: bound.limit, set_by: bound.set_by }
    }

    /// Returns the bytes that a refusal says are needed on a disk of `capacity` bytes. `needed` is what the tables,
    /// their merge and the refused write need.
    ///
    /// The result is `needed`, unless that is within the capacity. This happens if a follower's disk is large enough,
    /// but the follower has yet to merge. A refusal that says "900 MB needed, 1,000 MB available" would make no sense.
    /// So the result is then a full disk plus the output of that merge: 1,300 MB for an output of 300 MB.
    fn disk_need_to_report(&self, needed: u64, capacity: u64) -> u64 {
        if needed > capacity {
            return needed;
        }

        capacity + self.map.bytes_after_full_merge()
    }

    /// Begins whatever may relieve the bound that is `set_by`. Returns `true` if relief may come soon, so that the
    /// write should be retried, and `false` if the write should fail.
    fn begin_relief(&mut self, now: Duration, set_by: QuotaSource) -> bool {
        let view = self.view();

        match set_by {
            // This node's disk sets the quota.
            QuotaSource::Disk { id, .. } if self.is_own_disk(id) => {
                // The pairs are on disk twice, in the tables and in a snapshot's file. The next snapshot frees that
                // file.
                if self.tables.has_pairs_twice() && !view.is_disk_full {
                    return true;
                }
                // An old measurement of the disk justifies no refusal. `confirm_measurement` then requests a new one.
                let is_measurement_fresh = self.tables.confirm_measurement(now);
                !is_measurement_fresh
            }

            // This node's disk sets the merge bound. The call may request a merge or a new measurement, and returns
            // whether space may soon be free.
            QuotaSource::Merge { id, .. } if self.is_own_disk(id) => {
                self.tables.make_space_for_write(now, &self.map, view)
            }

            // A follower whose disk would be large enough after a merge gets some time for it.
            QuotaSource::Merge { space: capacity, needed, .. } if needed < capacity => {
                let deadline = self.bounds.follower_wait.begin(now);
                now < deadline
            }

            // From cluster version 5 on, TTLs go into tables too, and this bound ends. The call lets a sole member
            // upgrade at once, and returns whether that version is reached or about to be.
            QuotaSource::Ttls => self.request_version_5(),

            // Waiting does not help against another member's disk that is too small, an operator's quota (`Setting`),
            // or the memory of a voter (`Member`) or of this process (`Process`).
            QuotaSource::Disk { .. }
            | QuotaSource::Merge { .. }
            | QuotaSource::Setting
            | QuotaSource::Member { .. }
            | QuotaSource::Process { .. } => false,
        }
    }

    /// Returns whether the disk of the member `id` is this node's. A sole member's disk is named without an id.
    fn is_own_disk(&self, id: Option<u64>) -> bool {
        id.is_none_or(|id| id == self.membership.node_id().0)
    }
}
