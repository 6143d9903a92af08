//! Refuses the writes that would grow the map beyond what the voters can hold.
//!
//! There are three *bounds*. Each compares a number of bytes that are used with a limit:
//!
//! | bound | used | limit |
//! |---|---|---|
//! | the [quota](super::quota) | the size of the map | set by an operator, or by the weakest voter |
//! | the *TTL bound* | the memory that TTLs take | the memory that a voter has for them |
//! | the *merge bound* | the disk space for the tables and a merge of them all | the capacity of a disk |
//!
//! The last two apply only to a map that is larger than memory, and so keeps its pairs in *tables*, sorted files on
//! disk.
//!
//! Only the leader checks them, before it proposes a write. So applying an entry never fails on a bound, and works
//! alike in every release. [`Replica::check_bounds`] takes these steps:
//!
//! 1. It estimates the most that the write could add, without reading the map. Usually that fits, and the bytes are
//!    *reserved* until the write is applied.
//! 2. Otherwise it measures the write against the map. The *gross* growth is what the write adds, and the *net* growth
//!    subtracts what it frees under other keys. If the gross growth fits, so does the write.
//! 3. Otherwise the write needs an *exemption*. It gets one if its net growth is zero or fits, so a full map can always
//!    be shrunk. A few kinds of write, such as locks, may also use a small [headroom](super::headroom) beyond the
//!    bound.
//! 4. Any other write is refused: with `Busy` if waiting may help, and with `AtQuota` if not.
//!
//! For example, take a map of 990 bytes with a quota of 1,000. A put that adds 5 bytes passes, and reserves them. A
//! transaction that adds 50 bytes and deletes another key of 60 has a gross growth of 50 and a net growth of 0, so it
//! passes in step 3. A put that adds 8 bytes gets `Busy` while the first put is unapplied, and `AtQuota` afterwards.
//!
//! A write is *near* a bound if the estimate of step 1 does not fit that bound. `self.bounds` is the [`BoundsState`],
//! which holds the reservations. The limits themselves are computed for each write by `current_bounds`. In the names of
//! the `…_growth_bound` methods, "bound" only means an upper estimate.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use raftmap_storage::types::Index;

use super::headroom::{Headroom, HeadroomShare};
use crate::kv::{FootprintGrowth, Request, WriteConditionState, WriteRef};
use crate::node::core::replica::Replica;
use crate::node::core::tables::budget::DiskBudget;
use crate::node::core::tables::sizes::ttl_memory_limit;
use crate::wire::client::Refusal;
use crate::wire::quota::QuotaSource;

/// The assumed growth of the map per byte of log, for an earlier leader's entries that are not applied yet.
const MAP_GROWTH_PER_LOG_BYTE: u64 = 4;

/// How long writes get `Busy` while a follower could still free disk space by a merge, or catch up. After that, the
/// refusal names the follower.
const FOLLOWER_SPACE_TIMEOUT: Duration = Duration::from_secs(5);

/// A warning is logged when this many tenths of a bound are used.
const WARNING_TENTHS: u64 = 8;
/// The warning can be logged again once no bound has more than this many tenths used.
const WARNING_RESET_TENTHS: u64 = 7;

/// Names one of the three bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BoundKind {
    Quota,
    Ttls,
    Merge,
}

/// One value for each bound.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PerBound<T> {
    quota: T,
    ttls: T,
    merge: T,
}

impl<T> PerBound<T> {
    fn get(&self, kind: BoundKind) -> &T {
        match kind {
            BoundKind::Quota => &self.quota,
            BoundKind::Ttls => &self.ttls,
            BoundKind::Merge => &self.merge,
        }
    }

    fn get_mut(&mut self, kind: BoundKind) -> &mut T {
        match kind {
            BoundKind::Quota => &mut self.quota,
            BoundKind::Ttls => &mut self.ttls,
            BoundKind::Merge => &mut self.merge,
        }
    }
}

impl PerBound<Option<Bound>> {
    /// Returns the first bound of which more than `tenths` tenths are used.
    fn first_above(&self, tenths: u64) -> Option<Bound> {
        [self.quota, self.ttls, self.merge]
            .into_iter()
            .flatten()
            .find(|bound| bound.used > bound.limit / 10 * tenths)
    }
}

/// The current state of one bound.
#[derive(Clone, Copy, Debug)]
struct Bound {
    /// The bytes that count against the limit, as of the last applied entry.
    used: u64,
    /// The most bytes that may be used.
    limit: u64,
    /// Where the limit comes from, for the refusal. Despite its name, `QuotaSource` covers all three bounds.
    set_by: QuotaSource,
}

impl Bound {
    /// Returns whether a write of `bytes` stays within the limit, after `pending` bytes of earlier writes. A write that
    /// adds nothing always fits.
    #[inline]
    fn fits(&self, pending: u64, bytes: u64) -> bool {
        bytes == 0 || self.used + pending + bytes <= self.limit
    }
}

/// The leader's account of the bounds, mainly of the writes that are proposed but not yet applied.
#[derive(Debug, Default)]
pub(in crate::node::core::replica) struct BoundsState {
    /// The most that each unapplied write adds, by log index.
    reservations: VecDeque<(Index, PerBound<u64>)>,
    /// The sum of `reservations`.
    reserved: PerBound<u64>,
    /// The exemptions of the unapplied writes, by log index.
    exemptions: VecDeque<(Index, Exemption)>,
    /// The keys that the writes in `exemptions` free. No key is in two exemptions.
    freed_keys: BTreeSet<Vec<u8>>,
    /// The allowance beyond each bound, for writes such as locks.
    headrooms: PerBound<Headroom>,
    /// The quota's limit at the latest update, to notice when it is lowered.
    quota: Option<u64>,
    /// Whether the warning about a nearly reached bound has been logged.
    has_warned: bool,
    /// Since when writes have waited for a follower to free disk space.
    follower_awaited_since: Option<Duration>,
}

/// What a write takes of the bounds until it is applied.
#[derive(Debug)]
pub(super) enum Reservation {
    /// The write is accepted, but reserves nothing: its conditions cannot be met, so it will not change the map.
    None,
    /// The write may grow the map.
    Growth {
        /// The most that the write adds to each bound.
        bytes: PerBound<u64>,
        /// `Some` if the write's gross growth exceeds a bound.
        exemption: Option<Exemption>,
    },
}

/// Lets a write pass although its gross growth exceeds a bound.
#[derive(Debug, Default)]
pub(super) struct Exemption {
    /// The keys that the write frees. Until it is applied, no other write near the bound may change them, because both
    /// writes would count on the same bytes.
    freed_keys: Vec<Vec<u8>>,
    /// The bytes that the write takes from each bound's headroom.
    headroom_bytes: PerBound<u64>,
}

/// Whether a write fits into the headroom of a bound.
#[derive(Clone, Copy, Debug)]
enum HeadroomFit {
    /// The write fits, even beside all unapplied writes.
    Now,
    /// Only the unapplied writes are in the way, and they may take less than they have reserved.
    AfterEarlierWrites,
    /// The write does not fit, or may not use the headroom.
    Never,
}

impl BoundsState {
    /// Counts the write that was proposed at `index`, until [`release_through`](Self::release_through) releases it.
    pub(super) fn reserve(&mut self, index: Index, reservation: Reservation) {
        let Reservation::Growth { bytes, exemption } = reservation else { return };
        self.reservations.push_back((index, bytes));
        self.reserved.quota += bytes.quota;
        self.reserved.ttls += bytes.ttls;
        self.reserved.merge += bytes.merge;

        if let Some(exemption) = exemption {
            self.freed_keys.extend(exemption.freed_keys.iter().cloned());
            self.exemptions.push_back((index, exemption));
        }
    }

    /// Releases the reservations of the writes up to `index`, which are applied or never will be.
    pub(in crate::node::core::replica) fn release_through(&mut self, index: Index) {
        while let Some((_, bytes)) = pop_through(&mut self.reservations, index) {
            self.reserved.quota -= bytes.quota;
            self.reserved.ttls -= bytes.ttls;
            self.reserved.merge -= bytes.merge;
        }

        while let Some((_, exemption)) = pop_through(&mut self.exemptions, index) {
            for key in &exemption.freed_keys {
                self.freed_keys.remove(key);
            }
        }
    }

    /// Moves the headrooms to the current `bounds`. The quota's headroom is otherwise updated only when a write needs
    /// it.
    fn update_headrooms(&mut self, bounds: &PerBound<Option<Bound>>) {
        if let Some(quota) = bounds.quota
            && let Some(previous_limit) = self.quota
            && quota.limit < previous_limit
        {
            self.headrooms.quota.restart_at(quota.used);
        }
        self.quota = bounds.quota.map(|quota| quota.limit);

        if let Some(Bound { used, limit, .. }) = bounds.ttls {
            self.headrooms.ttls.update(used, used + self.reserved.ttls, limit, None);
        }
        if let Some(Bound { used, limit, .. }) = bounds.merge {
            self.headrooms.merge.update(used, used + self.reserved.merge, limit, None);
        }
    }

    /// Logs a warning when one of `bounds` has just become nearly full.
    fn warn_if_nearly_full(&mut self, bounds: &PerBound<Option<Bound>>) {
        if bounds.first_above(WARNING_RESET_TENTHS).is_none() {
            self.has_warned = false;
        }
        if self.has_warned {
            return;
        }
        let Some(Bound { used, limit, set_by }) = bounds.first_above(WARNING_TENTHS) else { return };
        self.has_warned = true;

        let bound = match set_by {
            QuotaSource::Merge { .. } => {
                "the tables and their merge need more than 80 % of the disk, at which writes are refused"
            }
            QuotaSource::Ttls => "TTLs take more than 80 % of their memory, at which new ones are refused",
            QuotaSource::Setting
            | QuotaSource::Member { .. }
            | QuotaSource::Process { .. }
            | QuotaSource::Disk { .. } => {
                "the map uses more than 80 % of its quota, at which writes that grow it are refused"
            }
        };
        tracing::warn!(used, quota = limit, %set_by, "{bound}: delete keys, add to what sets it, or see `Clerk::set_quota`");
    }

    /// Returns the bytes that unapplied writes take from the headroom of one bound.
    fn headroom_taken(&self, kind: BoundKind) -> u64 {
        self.exemptions.iter().map(|(_, exemption)| *exemption.headroom_bytes.get(kind)).sum()
    }
}

impl Replica {
    /// Returns the state of each bound, or `None` for a bound that does not apply to this map.
    #[inline]
    fn current_bounds(&self) -> PerBound<Option<Bound>> {
        let quota = self.quota();
        let set_by = quota.set_by.unwrap_or(QuotaSource::Setting);
        let quota = quota.limit.map(|limit| Bound { used: quota.used, limit, set_by });
        if !self.map_outgrows_a_voter() {
            return PerBound { quota, ttls: None, merge: None };
        }

        let limit = ttl_memory_limit(&self.map, self.voter_limits.ttl_bytes);
        let ttls = limit.map(|limit| Bound { used: self.map.ttl_bytes(), limit, set_by: QuotaSource::Ttls });
        PerBound { quota, ttls, merge: self.merge_bound() }
    }

    /// Returns the bound that keeps disk space free for a merge, or `None` if no disk's size is known.
    ///
    /// `used` is the disk space that this node needs to merge all of its tables. The limit is one of these:
    ///
    /// - Normally it is the capacity of this node's disk.
    /// - If no quorum can keep up without a follower whose disk is low, the limit is at most `used`. The bound then
    ///   counts as reached, and `set_by` names that follower.
    fn merge_bound(&self) -> Option<Bound> {
        let view = self.view();
        let own_id = self.membership.node_id();
        // A `DiskBudget` has the `capacity` of a disk, and the part of it that is `needed` for a merge.
        let own = self.tables.budget(&self.map, view);

        let is_connected = |id| id == own_id || self.membership.is_connected_peer(id);
        let is_behind = |id| id != own_id && self.raft.is_behind_snapshot(id);
        let follower = self.tables.follower_without_space(
            &self.map,
            view,
            self.raft.configuration(),
            |id| self.transfers.report_of(id),
            is_connected,
            is_behind,
        );

        // If this node's own disk is low too, it takes precedence.
        let (id, budget) = match follower {
            Some(follower) if !own.is_some_and(DiskBudget::is_low) => follower,
            _ => (own_id, own?),
        };

        // Prefer this node's figure for `used`, because it reflects new writes at once. A follower's report lags.
        let space = budget.capacity;
        let used = own.unwrap_or(budget).needed();
        let limit = if id == own_id { space } else { space.min(used) };
        let set_by =
            QuotaSource::Merge { id: (!view.is_sole_member).then_some(id.0), space, needed: budget.needed() };
        Some(Bound { used, limit, set_by })
    }

    /// Updates the headrooms to the current bounds, and warns once when 80 % of any bound is used.
    pub(super) fn watch_bounds(&mut self) {
        let view = self.view();
        let mut bounds = self.current_bounds();
        if bounds.merge.is_none_or(|merge| merge.used < merge.limit) {
            self.bounds.follower_awaited_since = None;
        }
        self.bounds.update_headrooms(&bounds);

        // Overwritten and deleted pairs do not count for the warning, because merges drop them in time.
        if let Some(merge) = &mut bounds.merge {
            merge.used = merge.used.saturating_sub(self.tables.reclaimable_file_bytes(&self.map, view));
        }
        self.bounds.warn_if_nearly_full(&bounds);
    }

    /// Checks a write against all bounds, and returns what must be reserved for it.
    ///
    /// - `Ok(Some(_))`: the write is accepted. That includes [`Reservation::None`].
    /// - `Ok(None)`: undecided. The write is near a bound, and measuring its growth needs the disk. The caller has a
    ///   job measure it, and calls again with the result as `measured`.
    /// - `Err(_)`: the write is refused.
    ///
    /// The caller must already have read the log time for the write's entry.
    #[inline]
    pub(super) fn check_bounds(
        &mut self,
        now: Duration,
        write: WriteRef<'_>,
        measured: Option<FootprintGrowth>,
    ) -> Result<Option<Reservation>, Refusal> {
        let bounds = self.current_bounds();

        // Estimate the most that the write can add to each bound.
        let mut bytes = PerBound { quota: write.operation.footprint_growth_bound(), ttls: 0, merge: 0 };
        if bounds.ttls.is_some() {
            bytes.ttls = self.map.ttl_bytes_growth_bound(write.operation);
        }

        // A write takes disk space if it stores a value, or if it sets a TTL (a *touch*) while TTLs are kept in tables.
        let stores_values = write.operation.stores_values();
        if self.map_outgrows_a_voter()
            && (stores_values || (self.map.allows_ttls_in_tables() && write.operation.has_touch()))
        {
            bytes.merge = DiskBudget::cost_of_write(bytes.quota);
        }

        // An earlier leader's entries have no reservations. Until they are applied, estimate their growth from the size
        // of the log.
        let mut pending = self.bounds.reserved;
        let has_caught_up = self.has_applied_current_term();
        if !has_caught_up {
            pending.quota += self.raft.raft_state_bytes() * MAP_GROWTH_PER_LOG_BYTE;
        }

        // Keep only the bounds that the estimate exceeds.
        let near = PerBound {
            quota: bounds.quota.filter(|bound| !bound.fits(pending.quota, bytes.quota)),
            ttls: bounds.ttls.filter(|bound| !bound.fits(pending.ttls, bytes.ttls)),
            merge: bounds.merge.filter(|bound| !bound.fits(pending.merge, bytes.merge)),
        };
        match near {
            PerBound { quota: None, ttls: None, merge: None } => {
                Ok(Some(Reservation::Growth { bytes, exemption: None }))
            }
            // The map lacks an earlier leader's entries, so a measurement against it would be unreliable.
            _ if !has_caught_up => Err(Refusal::Busy),
            _ => self.check_near_bounds(now, &write.into(), stores_values, near, bytes, measured),
        }
    }

    /// Takes steps 2 to 4 for a write that is near a bound. The result is that of [`Self::check_bounds`].
    ///
    /// `bytes` is the write's estimated size, and `near` has only the bounds that this estimate exceeds.
    /// `stores_values` is false for a write that only deletes keys or sets TTLs.
    #[cold]
    fn check_near_bounds(
        &mut self,
        now: Duration,
        request: &Request,
        stores_values: bool,
        near: PerBound<Option<Bound>>,
        bytes: PerBound<u64>,
        measured: Option<FootprintGrowth>,
    ) -> Result<Option<Reservation>, Refusal> {
        // Even an overwrite takes disk space until the next merge, so measuring the write could not help. Only a write
        // that may use the headroom because of its shape, such as a lock, goes on.
        if let Some(merge) = near.merge
            && stores_values
            && HeadroomShare::of_shape(request).is_none()
        {
            return Err(self.refusal_at(now, merge, bytes.merge));
        }

        // Measuring fails if it needs a block that is not in the cache.
        let growth = match measured {
            Some(growth) => growth,
            None => match self.map.growth_of(request) {
                Ok(growth) => growth,
                Err(_) => return Ok(None),
            },
        };

        // A write whose conditions fail adds nothing.
        if self.conditions_must_fail(&growth) {
            return Ok(Some(Reservation::None));
        }

        // A write without values only sets TTLs. A renewal takes no disk space, but a key's first TTL does.
        let on_disk = |growth| if stores_values { bytes.merge } else { DiskBudget::cost_of_write(growth) };
        let gross = PerBound { quota: growth.gross, ttls: bytes.ttls, merge: on_disk(growth.gross) };
        let net = PerBound { quota: growth.net, ttls: growth.ttl_net, merge: on_disk(growth.net) };

        let exemption = self.check_measured_growth(now, request, &growth, near, gross, net)?;
        Ok(Some(Reservation::Growth { bytes, exemption }))
    }

    /// Returns whether the conditions of the write that was measured as `growth` are sure to fail.
    fn conditions_must_fail(&self, growth: &FootprintGrowth) -> bool {
        match growth.conditions {
            WriteConditionState::Met => false,
            // An earlier write or an expiry could still make the conditions hold.
            WriteConditionState::Unmet => self.bounds.reservations.is_empty() && !self.is_key_expiry_due(),
            // An outdated condition asks for a past version of a key, and can never hold.
            WriteConditionState::Outdated => true,
        }
    }

    /// Takes steps 2 to 4 for each bound in `near`. Returns the exemption that the write needs, or `None` if it passes
    /// without one.
    ///
    /// `growth` is the measurement, with the keys that the write changes and frees. `gross` and `net` are its bytes for
    /// each bound. For each bound, the first of these rules that applies decides:
    ///
    /// 1. The gross growth fits: pass.
    /// 2. An unapplied write frees a key that this write changes: `Busy`.
    /// 3. The write adds nothing: pass.
    /// 4. The net growth is zero or fits: pass with an exemption.
    /// 5. Otherwise the headroom decides.
    fn check_measured_growth(
        &mut self,
        now: Duration,
        request: &Request,
        growth: &FootprintGrowth,
        near: PerBound<Option<Bound>>,
        gross: PerBound<u64>,
        net: PerBound<u64>,
    ) -> Result<Option<Exemption>, Refusal> {
        // The part of the headroom that this kind of write may fill. Most writes have none.
        let share = HeadroomShare::of(request, growth);
        let has_unmet_conditions = growth.conditions == WriteConditionState::Unmet;

        // The write must pass each bound that it is near. `expected` is the most that is used once all earlier writes
        // are applied.
        let mut exemption: Option<Exemption> = None;
        for kind in [BoundKind::Quota, BoundKind::Ttls, BoundKind::Merge] {
            let Some(bound) = *near.get(kind) else { continue };
            let (gross, net) = (*gross.get(kind), *net.get(kind));
            let expected = bound.used + *self.bounds.reserved.get(kind);
            // Rule 1.
            if expected + gross <= bound.limit {
                continue;
            }

            // Rule 2. Two transactions that delete the same key would both count on its bytes, which are freed once.
            if growth.changed.iter().any(|key| self.bounds.freed_keys.contains(key)) {
                return Err(wait_for_earlier_writes());
            }

            // Rule 3.
            if gross == 0 {
                continue;
            }

            // Rule 4. From here on the write counts on the keys that it frees, so the exemption records them.
            let exemption = exemption
                .get_or_insert_with(|| Exemption { freed_keys: growth.freed.clone(), ..Default::default() });
            if net == 0 || expected + net <= bound.limit {
                continue;
            }

            // Rule 5.
            match self.check_headroom(kind, bound, share, net) {
                HeadroomFit::Now => *exemption.headroom_bytes.get_mut(kind) = net,
                HeadroomFit::AfterEarlierWrites => return Err(wait_for_earlier_writes()),
                // Once the earlier writes are applied, a write with unmet conditions may need nothing.
                HeadroomFit::Never if has_unmet_conditions => return Err(wait_for_earlier_writes()),
                HeadroomFit::Never => return Err(self.refusal_at(now, bound, net)),
            }
        }

        Ok(exemption)
    }

    /// Brings the headroom of one bound up to date, and checks whether `net` bytes fit into a write's `share` of it.
    fn check_headroom(
        &mut self,
        kind: BoundKind,
        bound: Bound,
        share: Option<HeadroomShare>,
        net: u64,
    ) -> HeadroomFit {
        let expected = bound.used + *self.bounds.reserved.get(kind);
        let automatic = if kind == BoundKind::Quota { self.voter_limits.automatic_quota() } else { None };
        self.bounds.headrooms.get_mut(kind).update(bound.used, expected, bound.limit, automatic);

        let Some(share) = share else { return HeadroomFit::Never };
        let headroom = self.bounds.headrooms.get(kind);
        if headroom.fits(share, bound.used, self.bounds.headroom_taken(kind) + net) {
            HeadroomFit::Now
        } else if headroom.fits(share, bound.used, net) {
            HeadroomFit::AfterEarlierWrites
        } else {
            HeadroomFit::Never
        }
    }

    /// Returns the refusal for a write whose `net` growth does not fit a bound. The refusal is `Busy` if a retry may
    /// succeed.
    fn refusal_at(&mut self, now: Duration, Bound { used, limit, set_by }: Bound, net: u64) -> Refusal {
        // Only the reservations of unapplied writes are in the way, and those may be too high.
        if used + net <= limit {
            return wait_for_earlier_writes();
        }

        let is_temporary = self.try_to_relieve_bound(now, set_by);
        if is_temporary {
            return Refusal::Busy;
        }

        match set_by {
            QuotaSource::Merge { id, space, needed } => {
                sometimes!("a write was refused to keep room for a merge");
                // Report a need that exceeds the disk's capacity, `space`, so that the refusal makes sense to its
                // reader. That is normally `needed` plus this write. If that sum fits, the disk belongs to a follower
                // that has yet to merge. Report its capacity plus the output of that merge instead.
                let needed = if needed + net > space {
                    needed + net
                } else {
                    space + self.map.bytes_after_full_merge()
                };
                Refusal::AtQuota {
                    used: needed,
                    quota: space,
                    set_by: QuotaSource::Merge { id, space, needed },
                }
            }
            _ => {
                sometimes!("a write was refused for the quota");
                Refusal::AtQuota { used, quota: limit, set_by }
            }
        }
    }

    /// Begins whatever may lift the bound that is `set_by`, and returns whether a write should wait for that.
    fn try_to_relieve_bound(&mut self, now: Duration, set_by: QuotaSource) -> bool {
        let own_id = self.membership.node_id().0;
        let is_own = |id: Option<u64>| id.is_none_or(|id| id == own_id);
        let view = self.view();

        match set_by {
            // This node's disk sets the quota. The write waits if the next snapshot will free a file that duplicates
            // the tables, or if the disk must be measured again because the last measurement is too old.
            QuotaSource::Disk { id, .. } if is_own(id) => {
                let expects_space = self.tables.has_pairs_twice() && !view.is_disk_full;
                expects_space || !self.tables.confirm_measurement(now)
            }
            // This node's disk sets the merge bound. The write waits if the tables can free space for it.
            QuotaSource::Merge { id, .. } if is_own(id) => {
                self.tables.make_space_for_write(now, &self.map, view)
            }

            // A follower that would have enough space after a merge gets some time for it.
            QuotaSource::Merge { space, needed, .. } if needed < space => {
                let since = *self.bounds.follower_awaited_since.get_or_insert(now);
                now < since + FOLLOWER_SPACE_TIMEOUT
            }

            // From cluster version 5 on, TTLs go into tables too, and this bound ends. Ask for that version, and let
            // the write wait if the upgrade is about to happen.
            QuotaSource::Ttls => self.rises_to_version_5(),

            QuotaSource::Disk { .. }
            | QuotaSource::Merge { .. }
            | QuotaSource::Setting
            | QuotaSource::Member { .. }
            | QuotaSource::Process { .. } => false,
        }
    }
}

/// Removes and returns the first element of `queue`, if its log index is at most `index`.
fn pop_through<T>(queue: &mut VecDeque<(Index, T)>, index: Index) -> Option<(Index, T)> {
    let (first, _) = queue.front()?;
    if *first <= index { queue.pop_front() } else { None }
}

/// Returns the refusal for a write that may fit once the earlier writes are applied.
fn wait_for_earlier_writes() -> Refusal {
    sometimes!("a write near the quota waited for earlier writes");
    Refusal::Busy
}
