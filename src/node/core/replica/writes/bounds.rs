//! The one check of a write against all bounds on growth: the [quota](super::quota), the memory for TTLs, and the room for a merge.
//!
//! The leader decides before it proposes, so applying an entry works alike in every version. A write that adds nothing on balance
//! to what a bound measures is never refused by it, and a few others may use its [headroom](super::headroom).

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

/// The assumed growth of the map per byte of unapplied log entries.
const MAP_GROWTH_PER_LOG_BYTE: u64 = 4;

/// Writes wait this long for a follower that could merge its tables, or catch up. Then the refusal names the one without room.
const FOLLOWER_ROOM_TIMEOUT: Duration = Duration::from_secs(5);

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

#[derive(Clone, Copy, Debug)]
struct Bound {
    used: u64,
    limit: u64,
    set_by: QuotaSource,
}

impl Bound {
    /// Returns whether a write of `bytes` stays within the limit, after `pending` bytes of earlier writes. A write that adds
    /// nothing always fits.
    #[inline]
    fn fits(&self, pending: u64, bytes: u64) -> bool {
        bytes == 0 || self.used + pending + bytes <= self.limit
    }
}

/// What the writes that this leader has proposed, and not applied, take of the bounds.
#[derive(Debug, Default)]
pub(in crate::node::core::replica) struct BoundsState {
    /// For each of their entries, the most that it adds.
    reservations: VecDeque<(Index, PerBound<u64>)>,
    reserved: PerBound<u64>,
    /// The entries that fit only by an exemption.
    exemptions: VecDeque<(Index, Exemption)>,
    /// The keys that those free. No key is in two of them.
    freed_keys: BTreeSet<Vec<u8>>,
    headrooms: PerBound<Headroom>,
    /// The quota at the latest tick.
    quota: Option<u64>,
    has_warned: bool,
    /// Since when writes have waited for a follower to make room.
    follower_awaited_since: Option<Duration>,
}

/// What a write takes until it is applied.
#[derive(Debug)]
pub(super) enum Reservation {
    /// Its conditions cannot be met, so it changes nothing.
    None,
    Growth {
        bytes: PerBound<u64>,
        exemption: Option<Exemption>,
    },
}

/// Why a write that may add more than a bound has left is proposed nevertheless.
#[derive(Debug, Default)]
pub(super) struct Exemption {
    /// It frees these keys. Until it is applied no other write may change them, which would count on the same bytes.
    freed_keys: Vec<Vec<u8>>,
    headroom_bytes: PerBound<u64>,
}

impl BoundsState {
    /// Counts the proposed entry at `index` until [`release_through`](Self::release_through).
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

    /// Frees what is reserved for the entries up to `index`, which are applied or never will be.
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

    fn headroom_taken(&self, kind: BoundKind) -> u64 {
        self.exemptions.iter().map(|(_, exemption)| *exemption.headroom_bytes.get(kind)).sum()
    }
}

impl Replica {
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

    /// The room of this node, or of the follower that it lacks for a quorum. Either is measured by this node's need, which follows
    /// the writes at once.
    fn merge_bound(&self) -> Option<Bound> {
        let view = self.view();
        let own_id = self.membership.node_id();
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
        let (id, budget) = match follower {
            Some(follower) if !own.is_some_and(DiskBudget::is_low) => follower,
            _ => (own_id, own?),
        };
        let space = budget.capacity;
        let used = own.unwrap_or(budget).needed();
        let set_by =
            QuotaSource::Merge { id: (!view.is_sole_member).then_some(id.0), space, needed: budget.needed() };
        Some(Bound { used, limit: if id == own_id { space } else { space.min(used) }, set_by })
    }

    /// Lets the headrooms follow the bounds, and warns once when 80 % of any bound is used.
    pub(super) fn watch_bounds(&mut self) {
        let view = self.view();
        let mut bounds = self.current_bounds();
        let quota = bounds.quota;
        let state = &mut self.bounds;
        if bounds.merge.is_none_or(|room| room.used < room.limit) {
            state.follower_awaited_since = None;
        }
        let before = std::mem::replace(&mut state.quota, quota.map(|quota| quota.limit));
        if let Some(quota) = quota.filter(|quota| before.is_some_and(|before| quota.limit < before)) {
            state.headrooms.quota.restart_at(quota.used);
        }
        if let Some(Bound { used, limit, .. }) = bounds.ttls {
            state.headrooms.ttls.update(used, used + state.reserved.ttls, limit, None);
        }
        if let Some(Bound { used, limit, .. }) = bounds.merge {
            state.headrooms.merge.update(used, used + state.reserved.merge, limit, None);
        }
        if let Some(room) = &mut bounds.merge {
            // Merges keep what is superseded within the room.
            room.used = room.used.saturating_sub(self.tables.reclaimable_file_bytes(&self.map, view));
        }
        let all = [bounds.quota, bounds.ttls, bounds.merge];
        let fullest = |tenths: u64| all.iter().flatten().find(|bound| bound.used > bound.limit / 10 * tenths);
        if let Some(Bound { used, limit, set_by }) = fullest(8)
            && !std::mem::replace(&mut state.has_warned, true)
        {
            let bound = match set_by {
                QuotaSource::Merge { .. } => {
                    "the tables and their merge need more than 80 % of the disk, at which writes are refused"
                }
                QuotaSource::Ttls => {
                    "TTLs take more than 80 % of their memory, at which new ones are refused"
                }
                QuotaSource::Setting
                | QuotaSource::Member { .. }
                | QuotaSource::Process { .. }
                | QuotaSource::Disk { .. } => {
                    "the map uses more than 80 % of its quota, at which writes that grow it are refused"
                }
            };
            tracing::warn!(used, quota = limit, %set_by, "{bound}: delete keys, add to what sets it, or see `Clerk::set_quota`");
        }
        state.has_warned &= fullest(7).is_some();
    }

    /// What a write takes, if this leader may propose it. `None`: it is near a bound, and its trial needs the disk. `tried` is the
    /// result of that. Log time must have been read for its entry.
    #[inline]
    pub(super) fn admit(
        &mut self,
        now: Duration,
        write: WriteRef<'_>,
        tried: Option<FootprintGrowth>,
    ) -> Result<Option<Reservation>, Refusal> {
        let bounds = self.current_bounds();
        let mut bytes = PerBound { quota: write.operation.footprint_growth_bound(), ttls: 0, merge: 0 };
        if bounds.ttls.is_some() {
            bytes.ttls = self.map.ttl_bytes_growth_bound(write.operation);
        }
        let stores_values = write.operation.stores_values();
        if self.map_outgrows_a_voter()
            && (stores_values || self.map.allows_ttls_in_tables() && write.operation.has_touch())
        {
            bytes.merge = DiskBudget::cost_of_write(bytes.quota);
        }
        let mut pending = self.bounds.reserved;
        // Of an earlier leader's entries only the size is known, until they are applied.
        let has_caught_up = self.map.applied().term == self.soft_state.term;
        if !has_caught_up {
            pending.quota += self.raft.raft_state_bytes() * MAP_GROWTH_PER_LOG_BYTE;
        }
        let near = PerBound {
            quota: bounds.quota.filter(|bound| !bound.fits(pending.quota, bytes.quota)),
            ttls: bounds.ttls.filter(|bound| !bound.fits(pending.ttls, bytes.ttls)),
            merge: bounds.merge.filter(|bound| !bound.fits(pending.merge, bytes.merge)),
        };
        match near {
            PerBound { quota: None, ttls: None, merge: None } => {
                Ok(Some(Reservation::Growth { bytes, exemption: None }))
            }
            _ if !has_caught_up => Err(Refusal::Busy),
            _ => self.admit_near_bounds(now, &write.into(), stores_values, near, bytes, tried),
        }
    }

    #[cold]
    fn admit_near_bounds(
        &mut self,
        now: Duration,
        request: &Request,
        stores_values: bool,
        bounds: PerBound<Option<Bound>>,
        bytes: PerBound<u64>,
        tried: Option<FootprintGrowth>,
    ) -> Result<Option<Reservation>, Refusal> {
        // An overwrite takes room too, so no trial could help.
        if let Some(room) = bounds.merge
            && stores_values
            && HeadroomShare::of_shape(request).is_none()
        {
            return Err(self.refusal_at(now, room, bytes.merge));
        }
        let Ok(growth) = tried.map_or_else(|| self.map.growth_of(request), Ok) else { return Ok(None) };
        let is_expiry_due = self.map.next_key_expiry().is_some_and(|end| end <= self.expiry.latest());
        let cannot_succeed = match growth.conditions {
            WriteConditionState::Met => false,
            WriteConditionState::Unmet => self.bounds.reservations.is_empty() && !is_expiry_due,
            WriteConditionState::Outdated => true,
        };
        if cannot_succeed {
            return Ok(Some(Reservation::None));
        }
        let share = HeadroomShare::of(request, &growth);
        // A renewal takes no room, and a key's first TTL does.
        let on_disk = |growth| if stores_values { bytes.merge } else { DiskBudget::cost_of_write(growth) };
        let gross = PerBound { quota: growth.gross, ttls: bytes.ttls, merge: on_disk(growth.gross) };
        let net = PerBound { quota: growth.net, ttls: growth.ttl_net, merge: on_disk(growth.net) };
        let mut exemption: Option<Exemption> = None;
        for kind in [BoundKind::Quota, BoundKind::Ttls, BoundKind::Merge] {
            let Some(bound @ Bound { used, limit, .. }) = *bounds.get(kind) else { continue };
            let (gross, net) = (*gross.get(kind), *net.get(kind));
            let expected = used + *self.bounds.reserved.get(kind);
            if expected + gross <= limit {
                continue;
            }
            if growth.changed.iter().any(|key| self.bounds.freed_keys.contains(key)) {
                return Err(wait_for_earlier_writes());
            }
            if gross == 0 {
                continue;
            }
            let exemption = exemption
                .get_or_insert_with(|| Exemption { freed_keys: growth.freed.clone(), ..Default::default() });
            if net == 0 || expected + net <= limit {
                continue;
            }
            let automatic = if kind == BoundKind::Quota { self.voter_limits.automatic_quota() } else { None };
            self.bounds.headrooms.get_mut(kind).update(used, expected, limit, automatic);
            let fits =
                |bytes| share.is_some_and(|share| self.bounds.headrooms.get(kind).fits(share, used, bytes));
            if fits(self.bounds.headroom_taken(kind) + net) {
                *exemption.headroom_bytes.get_mut(kind) = net;
            } else if fits(net) || growth.conditions == WriteConditionState::Unmet {
                return Err(wait_for_earlier_writes());
            } else {
                return Err(self.refusal_at(now, bound, net));
            }
        }
        Ok(Some(Reservation::Growth { bytes, exemption }))
    }

    /// The refusal of a write that adds `net` bytes. It is `Busy` while the bound may yet have room for them.
    fn refusal_at(&mut self, now: Duration, Bound { used, limit, set_by }: Bound, net: u64) -> Refusal {
        if used + net <= limit {
            return wait_for_earlier_writes();
        }
        let own_id = self.membership.node_id().0;
        let is_own = |id: Option<u64>| id.is_none_or(|id| id == own_id);
        let view = self.view();
        let is_passing = match set_by {
            QuotaSource::Disk { id, .. } => {
                let expects_space = self.tables.has_pairs_twice() && !view.is_disk_full;
                is_own(id) && (expects_space || !self.tables.confirm_measurement(now))
            }
            QuotaSource::Merge { id, .. } if is_own(id) => {
                self.tables.make_space_for_write(now, &self.map, view)
            }
            QuotaSource::Merge { space, needed, .. } => {
                needed < space
                    && now < *self.bounds.follower_awaited_since.get_or_insert(now) + FOLLOWER_ROOM_TIMEOUT
            }
            QuotaSource::Ttls => self.rises_to_version_5(),
            QuotaSource::Setting | QuotaSource::Member { .. } | QuotaSource::Process { .. } => false,
        };
        match set_by {
            _ if is_passing => Refusal::Busy,
            QuotaSource::Merge { id, space, needed } => {
                sometimes!("a write was refused to keep room for a merge");
                // A follower that has not merged needs at most the room for that.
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
}

fn pop_through<T>(queue: &mut VecDeque<(Index, T)>, index: Index) -> Option<(Index, T)> {
    queue.front().filter(|(at, _)| *at <= index)?;
    queue.pop_front()
}

fn wait_for_earlier_writes() -> Refusal {
    sometimes!("a write near the quota waited for earlier writes");
    Refusal::Busy
}
