//! Refuses the writes that would grow the map beyond what the voters can hold.
//!
//! A *bound* compares a number of bytes that are used with a limit. There are two ([`kinds`]): the quota on the size
//! of the map, and one on the disk space for another copy of the map.
//!
//! Only the leader checks the bounds, before it proposes a write. So applying an entry never fails on a bound, and
//! works alike in every release. [`WriteBounds::check`] is given a [`BoundsView`] of the replica, and takes these steps:
//!
//! 1. It computes each bound as it stands now ([`current`]).
//! 2. It *estimates* the most that the write could add, without reading the map. Usually that fits, and the bytes are
//!    *reserved* until the write is applied ([`reservations`]).
//! 3. Otherwise the write is *near* a bound, and its real growth is measured against the map ([`near`]). A write that
//!    frees as much as it adds still passes, and a lock may exceed the bound a little ([`headroom`]).
//! 4. Any other write is refused ([`refusals`]).
//!
//! For example, take a map of 990 bytes with a quota of 1,000. A put that adds 5 bytes passes in step 2. A transaction
//! that adds 50 bytes and deletes another key of 60 passes in step 3. A put that adds 20 bytes is refused.

mod current;
mod headroom;
mod kinds;
mod near;
pub(super) mod quota;
mod refusals;
mod reservations;
#[cfg(test)]
mod tests;
mod voter_limits;
mod warning;

use raftmap_storage::types::Index;

pub(super) use self::current::Disks;
use self::headroom::Headrooms;
use self::kinds::{Bound, Bounds, PerBound};
use self::near::NearWrite;
use self::quota::AutomaticQuota;
pub(super) use self::quota::{Resources, Voter};
use self::reservations::{Reservation, Reservations};
use self::voter_limits::VoterLimits;
use self::warning::NearlyFullWarning;
use super::disk::budget::DiskBudget;
use super::tables::ChangeOutlook;
use super::tables::sizes::TableSizeLimits;
use crate::kv::{FootprintGrowth, LogTime, StateMachine, WriteOperation, WriteRef};
use crate::wire::client::Refusal;
use crate::wire::quota::{Quota, QuotaSource};

/// The assumed growth of the map per byte of log, for an earlier leader's entries that are not applied yet.
const MAP_GROWTH_PER_LOG_BYTE: u64 = 4;
/// The share of the quota from which a long queue takes no more jobs.
const BACKLOG_QUOTA_PERCENT: u64 = 80;
/// A queue is long if its jobs take more than the quota divided by this number.
const BACKLOG_QUOTA_DIVISOR: u64 = 16;

/// The facts about the rest of the replica that [`WriteBounds`] needs, at the moment of a call.
#[derive(Clone, Copy)]
pub(super) struct BoundsView<'a> {
    /// The map as of the last applied entry.
    pub(super) map: &'a StateMachine,
    /// The quota that an operator has set, in bytes.
    pub(super) operator_quota: Option<u64>,
    /// The size of the log in bytes, while an earlier leader's entries in it may be unapplied.
    pub(super) inherited_log_bytes: Option<u64>,
    /// The time that the next entry will carry, by which keys expire.
    pub(super) log_time: LogTime,
    /// The disks, unless they are far from stopping a write.
    pub(super) disks: Option<Disks>,
}

/// The quota, and what a leader remembers about the bounds between writes.
#[derive(Debug)]
pub(super) struct WriteBounds {
    /// The quota that follows the weakest voter.
    automatic: AutomaticQuota,
    /// The other limits that follow from the voters' memory.
    voter_limits: VoterLimits,
    /// The bytes that the unapplied writes may add.
    reservations: Reservations,
    /// The allowance beyond each bound, for writes such as locks.
    headrooms: Headrooms,
    /// Whether the operator has been warned of a nearly reached bound.
    warning: NearlyFullWarning,
}

/// What the caller must do with a write that the bounds do not refuse.
#[derive(Debug)]
pub(super) enum Verdict {
    /// Propose the write, and pass the reservation to [`WriteBounds::reserve`].
    Fits(Reservation),
    /// Propose the write. Its conditions cannot be met, so it needs no reservation.
    ChangesNothing,
    /// Have a background job measure the write's growth on the disk, and check the write again with the result.
    NeedsMeasurement,
}

impl WriteBounds {
    /// Creates the bounds of a node with these `sizes`. There is no automatic quota before the first
    /// [`set_resources`](Self::set_resources).
    pub(super) fn new(sizes: TableSizeLimits) -> Self {
        Self {
            automatic: AutomaticQuota::default(),
            voter_limits: VoterLimits::new(sizes),
            reservations: Reservations::default(),
            headrooms: Headrooms::default(),
            warning: NearlyFullWarning::default(),
        }
    }

    /// Recomputes the limits from the voters' memory and disks. The caller must then call [`watch`](Self::watch).
    pub(super) fn set_resources(&mut self, map: &StateMachine, resources: &Resources<'_>) {
        self.voter_limits = VoterLimits::of(resources);
        self.automatic.update(map.footprint(), resources);
    }

    /// Brings the remembered state up to date after the limits or the map have changed. `reclaimable_bytes` is the disk
    /// space that a merge would free.
    pub(super) fn watch(&mut self, view: &BoundsView<'_>, reclaimable_bytes: u64) {
        let mut bounds = self.current(view);
        self.headrooms.follow(&bounds, self.reservations.total());

        // A short member logs its own warning, and this node's disk may have plenty of space.
        if view.disks.is_some_and(|disks| disks.holds_values) {
            bounds.merge = None;
        }
        self.warning.update(bounds, reclaimable_bytes);
    }

    /// Returns the quota, and how much of it `map` uses. An operator's quota takes precedence over the automatic one.
    #[inline]
    pub(super) fn quota(&self, map: &StateMachine, by_operator: Option<u64>) -> Quota {
        let automatic = self.automatic.bytes();
        let set_by = match by_operator {
            Some(_) => Some(QuotaSource::Setting),
            None => self.automatic.source(),
        };
        Quota { used: map.footprint(), limit: by_operator.or(automatic), set: by_operator, automatic, set_by }
    }

    /// Returns whether this node has tables, or another voter has too little memory for `map`.
    #[inline]
    pub(super) fn outgrows_a_voter(&self, map: &StateMachine) -> bool {
        map.has_tables() || map.footprint() > self.voter_limits.map_bytes
    }

    /// Returns the most that the unapplied writes may add to the map, in bytes.
    #[inline]
    pub(super) fn reserved_bytes(&self) -> u64 {
        self.reservations.total().quota
    }

    /// Returns how many appends and clears one entry may hold. Each may take much more memory than its own size.
    pub(super) fn amplifying_writes_max(&self) -> usize {
        self.voter_limits.amplifying_writes
    }

    /// Checks a write against all bounds. `measured` is the write's growth, if a background job has measured it.
    #[inline]
    pub(super) fn check(
        &mut self,
        view: &BoundsView<'_>,
        write: WriteRef<'_>,
        measured: Option<FootprintGrowth>,
    ) -> Result<Verdict, Refusal> {
        let amplifies = self.check_can_be_applied(view, write.operation)?;
        let bounds = self.current(view);
        check_backlog(view.map, write.operation, &bounds)?;
        let estimate = estimate_growth(write.operation, &bounds);

        // An earlier leader's entries have no reservations. Until they are applied, estimate their growth from the size
        // of the log.
        let mut reserved = self.reservations.total();
        reserved.quota += view.inherited_log_bytes.unwrap_or(0) * MAP_GROWTH_PER_LOG_BYTE;

        let exceeded = bounds.exceeded_by(reserved, estimate);
        if exceeded.is_empty() {
            if view.disks.is_some_and(|disks| disks.write_bytes_max.is_some_and(|max| estimate.merge > max)) {
                return Err(Refusal::NoSpace);
            }
            return Ok(Verdict::Fits(Reservation { bytes: estimate, exemption: None, amplifies }));
        }

        // While the map lacks an earlier leader's entries, a measurement against it would be unreliable.
        if view.inherited_log_bytes.is_some() {
            return Err(Refusal::Busy);
        }

        let stores_values = write.operation.stores_values();
        let write = NearWrite { request: write.into(), stores_values, amplifies, estimate, exceeded };
        self.check_near_write(view, &write, measured)
    }

    /// Checks that there is disk space or memory for the changes of `operation`, since even a delete takes some. Returns
    /// whether the write is an *amplifying* one on a cramped disk: an append or a clear, whose size is not known yet.
    #[inline]
    fn check_can_be_applied(
        &self,
        view: &BoundsView<'_>,
        operation: WriteOperation<'_>,
    ) -> Result<bool, Refusal> {
        let Some(disks) = &view.disks else { return Ok(false) };
        match disks.changes {
            ChangeOutlook::Flushed => Ok(false),
            ChangeOutlook::Held if !operation.may_amplify_writes() => Ok(false),
            ChangeOutlook::Held if self.reservations.has_amplifying_write() => Err(Refusal::Busy),
            ChangeOutlook::Held => Ok(true),
            ChangeOutlook::Refused => Err(Refusal::NoSpace),
        }
    }

    /// Counts the write that was proposed at `index` against the bounds, until it is released.
    #[inline]
    pub(super) fn reserve(&mut self, index: Index, reservation: Reservation) {
        self.reservations.add(index, reservation);
    }

    /// Releases the reservations of the writes up to `index`, which are applied or never will be.
    #[inline]
    pub(super) fn release_through(&mut self, index: Index) {
        self.reservations.release_through(index);
    }
}

/// Refuses a push to a long queue on a nearly full map. The rest of the quota is for the writes that cannot wait, such as sessions.
#[inline]
fn check_backlog(map: &StateMachine, operation: WriteOperation<'_>, bounds: &Bounds) -> Result<(), Refusal> {
    let Some(Bound { used, limit, .. }) = bounds.quota else { return Ok(()) };
    let mark = limit / 100 * BACKLOG_QUOTA_PERCENT;
    let is_long = |queue| map.queue_footprint(queue).is_ok_and(|bytes| bytes > limit / BACKLOG_QUOTA_DIVISOR);
    if used > mark && operation.queues_lengthened().any(is_long) {
        return Err(Refusal::AtQuota { used, quota: mark, set_by: QuotaSource::Backlog });
    }
    Ok(())
}

/// Returns the most bytes that `operation` can add to each bound, without reading the map.
#[inline]
fn estimate_growth(operation: WriteOperation<'_>, bounds: &Bounds) -> PerBound<u64> {
    let quota = operation.footprint_growth_bound();

    // A touch sets the TTL of an existing key. Far from the merge bound, the steps are not worth a look.
    let takes_disk = bounds.merge.is_none() || operation.stores_values() || operation.has_touch();
    PerBound { quota, merge: if takes_disk { DiskBudget::cost_of_write(quota) } else { 0 } }
}
