//! The quota: a leader refuses a write that would grow the map beyond it.
//!
//! The leader decides before it proposes, so applying an entry works alike in every version. A quota set by an operator is stored
//! in the configuration. Otherwise it is the least that a voter can hold: what fits in its memory, or, from cluster version 4 on,
//! on its disk if that is more. Each voter reports both, and `PEERS` keeps them across restarts.
//!
//! A write that does not grow the map on balance is never refused, and a few others may use the [headroom](super::headroom).

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use raftmap_storage::types::{Index, NodeId};

use super::headroom::{HeadroomBeyondQuota, ShareOfHeadroomBeyondQuota};
use crate::kv::{FootprintGrowth, StateMachineRequest, WriteConditionState, WriteOperation};
use crate::node::replica::Replica;
use crate::node::tables::sizes::TableSizeLimits;
use crate::node::tables::space;
use crate::wire::client::Refusal;
use crate::wire::quota::{Quota, QuotaSource};

/// Memory reserved for the process itself, its queues and its log: this much, or half of the memory if that is less.
const PROCESS_RESERVED_MEMORY_BYTES: u64 = 512 << 20;
/// Copies of the map that must fit: the map, the image that a snapshot or backup holds while every pair is overwritten, and a
/// snapshot that is being installed.
const MAP_COPIES_BUDGETED_IN_MEMORY: u64 = 3;
/// The assumed growth of the map per byte of unapplied log entries.
const MAP_GROWTH_PER_LOG_BYTE: u64 = 4;

/// The default quota, given the smallest memory of any voter.
pub fn automatic_quota(memory: u64) -> u64 {
    (memory - PROCESS_RESERVED_MEMORY_BYTES.min(memory / 2)) / MAP_COPIES_BUDGETED_IN_MEMORY
}

#[derive(Debug, Default)]
pub(in crate::node::replica) struct QuotaAccounting {
    /// The default quota, used if none is set.
    automatic: Option<u64>,
    /// The memory or the disk from which `automatic` follows.
    automatic_source: Option<QuotaSource>,
    /// The bounds that the voter with the least memory needs the leader to keep.
    pub(super) strictest_limits: StrictestVoterTableLimits,
    /// The map was found far beyond the automatic quota, after an upgrade or with less memory, so the quota is at least
    /// twice what fits in memory.
    is_quota_doubled: bool,
    /// For each entry that this leader has proposed and not applied, an upper bound of the bytes that it adds.
    reservations: VecDeque<(Index, u64)>,
    /// The sum of the bytes in `reservations`.
    reserved_bytes: u64,
    /// With tables: the same for the memory of TTLs, of the entries that add any.
    ttl_reservations: VecDeque<(Index, u64)>,
    reserved_for_ttls: u64,
    /// The entries of `reservations` that fit only by an exemption.
    exemptions: VecDeque<(Index, QuotaExemption)>,
    /// The keys that the entries of `exemptions` free. No key is in two of them.
    freed_keys: BTreeSet<Vec<u8>>,
    /// The bytes of headroom that the entries of `exemptions` take.
    headroom_bytes: u64,
    headroom: HeadroomBeyondQuota,
    /// The quota at the latest tick.
    limit: Option<u64>,
    has_warned: bool,
}

/// The least of these [`TableSizeLimits`] among this node and the voters.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StrictestVoterTableLimits {
    map_bytes: u64,
    ttl_bytes: u64,
    pub(super) amplifying_writes: usize,
}

impl StrictestVoterTableLimits {
    /// `other` is the memory of another voter, if no voter has less.
    fn from_own_and_least_voter_memory(own: TableSizeLimits, other: Option<u64>) -> Self {
        let other = other.map(|memory| TableSizeLimits::for_memory(Some(memory)));
        Self {
            map_bytes: other.map_or(u64::MAX, |other| other.map_bytes),
            ttl_bytes: own.ttl_bytes.min(other.unwrap_or(own).ttl_bytes),
            amplifying_writes: own.amplifying_writes.min(other.unwrap_or(own).amplifying_writes),
        }
    }
}

/// Why a write that adds more than the quota has left is proposed nevertheless.
#[derive(Debug)]
pub(super) struct QuotaExemption {
    /// It frees these keys. Until it is applied no other write may change them, which would count on the same bytes.
    freed_keys: Vec<Vec<u8>>,
    /// It takes this many bytes of the headroom.
    headroom_bytes: u64,
    /// Its conditions cannot be met, so it changes nothing.
    cannot_succeed: bool,
}

impl QuotaAccounting {
    pub(in crate::node::replica) fn new(own: TableSizeLimits) -> Self {
        Self {
            strictest_limits: StrictestVoterTableLimits::from_own_and_least_voter_memory(own, None),
            ..Self::default()
        }
    }

    /// Counts `bytes`, the most that the proposed entry at `index` can add to the map, against the quota until `release`.
    pub(super) fn reserve(&mut self, index: Index, bytes: u64, exemption: Option<QuotaExemption>) {
        if exemption.as_ref().is_some_and(|exemption| exemption.cannot_succeed) {
            return;
        }
        self.reservations.push_back((index, bytes));
        self.reserved_bytes += bytes;
        if let Some(exemption) = exemption {
            self.freed_keys.extend(exemption.freed_keys.iter().cloned());
            self.headroom_bytes += exemption.headroom_bytes;
            self.exemptions.push_back((index, exemption));
        }
    }

    pub(super) fn reserve_for_ttls(&mut self, index: Index, bytes: u64) {
        if bytes > 0 {
            self.ttl_reservations.push_back((index, bytes));
            self.reserved_for_ttls += bytes;
        }
    }

    /// Frees the quota reserved for the entries up to `index`, which are applied or never will be.
    pub(in crate::node::replica) fn release_through(&mut self, index: Index) {
        while let Some((_, bytes)) = self.reservations.front().copied().filter(|(at, _)| *at <= index) {
            self.reservations.pop_front();
            self.reserved_bytes -= bytes;
        }
        while let Some((_, bytes)) = self.ttl_reservations.front().copied().filter(|(at, _)| *at <= index) {
            self.ttl_reservations.pop_front();
            self.reserved_for_ttls -= bytes;
        }
        while let Some((_, exemption)) = self.exemptions.front().filter(|(at, _)| *at <= index) {
            exemption.freed_keys.iter().for_each(|key| _ = self.freed_keys.remove(key));
            self.headroom_bytes -= exemption.headroom_bytes;
            self.exemptions.pop_front();
        }
    }
}

impl Replica {
    /// The quota and its use, as this node sees them.
    pub fn quota(&self) -> Quota {
        let (set, automatic) = (self.raft.configuration().quota, self.quota_accounting.automatic);
        let set_by = set.map(|_| QuotaSource::Setting).or(self.quota_accounting.automatic_source);
        Quota { used: self.map.footprint(), limit: set.or(automatic), set, automatic, set_by }
    }

    /// Whether this node has tables, or another voter has too little memory for the map.
    #[inline]
    pub(super) fn map_exceeds_a_voters_memory(&self) -> bool {
        space::has_outgrown(&self.map, self.quota_accounting.strictest_limits.map_bytes)
    }

    /// Whether this leader may propose a write to such a map. Returns the most memory that the write adds in TTLs.
    pub(super) fn check_table_bounds(
        &mut self,
        now: Duration,
        operation: WriteOperation<'_>,
    ) -> Result<u64, Refusal> {
        if operation.stores_values() {
            self.tables.check_room(now, &self.map, self.view())?;
            self.tables.check_quorum_room(&self.map, self.raft.configuration(), self.transfers.reports())?;
        }
        let growth = self.map.ttl_bytes_growth_bound(operation);
        let half_share = self.quota_accounting.strictest_limits.ttl_bytes;
        let quota = if operation.looks_like_lock_queue_join() {
            half_share * 2
        } else {
            space::ttl_memory_limit(&self.map, half_share)
        };
        let used = self.map.ttl_bytes();
        if growth == 0 || used + self.quota_accounting.reserved_for_ttls + growth <= quota {
            return Ok(growth);
        }
        sometimes!("a TTL was refused at the memory limit for TTLs");
        Err(if used + growth <= quota {
            Refusal::Busy
        } else {
            Refusal::AtQuota { used, quota, set_by: QuotaSource::Ttls }
        })
    }

    /// The quota that a voter's disk allows, if its map may move to tables.
    fn voter_disk_quota(&self, voter: NodeId) -> Option<(u64, QuotaSource)> {
        let view = self.view();
        let room = match voter == self.membership.node_id() {
            true => self.tables.room_for_quota(&self.map, view),
            false => self.membership.peer_disk_bytes_for_tables(voter),
        }?;
        let memories =
            self.raft.configuration().voters().map(|voter| self.membership.memory_limit_of(voter.id));
        let source = QuotaSource::Disk { id: (!view.is_sole_member).then_some(voter.0), space: room };
        Some((space::disk_quota(room, view, memories), source))
    }

    /// What the voter with this memory can hold, but at least `least`, and why.
    fn voter_map_capacity_bytes(&self, memory: u64, voter: NodeId, least: u64) -> (u64, QuotaSource) {
        let (on_disk, in_memory) = (self.voter_disk_quota(voter), automatic_quota(memory).max(least));
        on_disk.filter(|(quota, _)| *quota > in_memory).unwrap_or(match self.private_time {
            Some(_) => (in_memory, QuotaSource::Process { memory }),
            None => (in_memory, QuotaSource::Member { id: voter.0, memory }),
        })
    }

    /// The least that a voter can hold.
    fn smallest_voter_capacity(&self, least: u64) -> Option<(u64, QuotaSource)> {
        let capacities = self
            .membership
            .voter_memory_limits()
            .map(|(memory, id)| self.voter_map_capacity_bytes(memory, id, least));
        capacities.min_by_key(|(quota, _)| *quota)
    }

    /// Updates the automatic quota from the voters' memory and disks, and warns once when the map has passed 80 % of its quota.
    pub(in crate::node::replica) fn update_quota(&mut self) {
        self.tables.set_memory_limit(self.membership.own_memory_limit());
        let (used, smallest) = (self.map.footprint(), self.membership.smallest_voter_memory());
        let view = self.view();
        let other =
            smallest.filter(|(_, voter)| view.cluster_allows_tables && *voter != self.membership.node_id());
        self.quota_accounting.strictest_limits = StrictestVoterTableLimits::from_own_and_least_voter_memory(
            *self.tables.sizes(),
            other.map(|(memory, _)| memory),
        );
        let in_memory = smallest.map(|(memory, _)| automatic_quota(memory));
        let is_set = self.raft.configuration().quota.is_some();
        let capacity = self.smallest_voter_capacity(0).map(|(quota, _)| quota);
        if let Some(quota) = capacity
            .filter(|quota| !is_set && !self.quota_accounting.is_quota_doubled && used > quota + quota / 8)
        {
            self.quota_accounting.is_quota_doubled = true;
            let may_move = view.cluster_allows_tables || self.tables.are_allowed(&self.map, view);
            if !may_move || self.config.max_raft_state.is_none() {
                tracing::warn!(
                    used,
                    quota,
                    "the map is larger than the memory allows with a margin, so its quota is doubled: memory may run out under load; \
                 delete keys, or add memory"
                );
            }
        }
        self.quota_accounting.is_quota_doubled &= in_memory.is_some_and(|quota| used > quota / 5 * 4);
        // A leader can have its first table before it knows the other disks, and those may be small.
        let is_doubled =
            self.quota_accounting.is_quota_doubled && !space::is_bounded_by_own_disk(&self.map, view);
        let least = in_memory.filter(|_| is_doubled).map_or(0, |quota| quota * 2);
        (self.quota_accounting.automatic, self.quota_accounting.automatic_source) =
            self.smallest_voter_capacity(least).unzip();

        let Quota { limit: Some(quota), set_by: Some(set_by), .. } = self.quota() else { return };
        if self.quota_accounting.limit.replace(quota).is_some_and(|before| quota < before) {
            self.quota_accounting.headroom.restart_at(used);
        }
        if used > quota / 5 * 4 && !std::mem::replace(&mut self.quota_accounting.has_warned, true) {
            tracing::warn!(
                used,
                quota,
                %set_by,
                "the map uses more than 80 % of its quota, at which writes that grow it are refused: delete keys, add to what sets it, or \
                 see `Clerk::set_quota`"
            );
        }
        self.quota_accounting.has_warned &= used > quota / 10 * 7;
    }

    /// The quota, if a request that adds at most `bound` bytes may not fit: it then needs a trial, and [`Self::check_growth_fits_quota`].
    #[inline]
    pub(super) fn quota_if_request_may_exceed(&self, bound: u64) -> Result<Option<u64>, Refusal> {
        let Some(quota) = self.raft.configuration().quota.or(self.quota_accounting.automatic) else {
            return Ok(None);
        };
        // Of an earlier leader's entries only the size is known, until they are applied.
        let has_caught_up = self.map.applied().term == self.soft_state.term;
        let inherited =
            if has_caught_up { 0 } else { self.raft.status().raft_state_bytes * MAP_GROWTH_PER_LOG_BYTE };
        if bound == 0
            || self.map.footprint() + self.quota_accounting.reserved_bytes + inherited + bound <= quota
        {
            return Ok(None);
        }
        if has_caught_up { Ok(Some(quota)) } else { Err(Refusal::Busy) }
    }

    /// Whether this leader may propose a request with this growth. Log time must have been read for its entry.
    #[cold]
    pub(super) fn check_growth_fits_quota(
        &mut self,
        now: Duration,
        quota: u64,
        request: &StateMachineRequest,
        growth: FootprintGrowth,
    ) -> Result<Option<QuotaExemption>, Refusal> {
        let is_expiry_due = self.map.next_key_expiry().is_some_and(|end| end <= self.expiry.latest());
        let (used, accounting) = (self.map.footprint(), &mut self.quota_accounting);
        let expected = used + accounting.reserved_bytes;
        let cannot_succeed = match growth.conditions {
            WriteConditionState::Met => false,
            WriteConditionState::Unmet => accounting.reservations.is_empty() && !is_expiry_due,
            WriteConditionState::Outdated => true,
        };
        if cannot_succeed {
            return Ok(Some(QuotaExemption { freed_keys: Vec::new(), headroom_bytes: 0, cannot_succeed }));
        }
        if expected + growth.gross <= quota {
            return Ok(None);
        }
        let wait = || {
            sometimes!("a write near the quota waited for earlier writes");
            Err(Refusal::Busy)
        };
        if growth.changed.iter().any(|key| accounting.freed_keys.contains(key)) {
            return wait();
        }
        if growth.gross == 0 {
            return Ok(None);
        }
        if growth.net == 0 || expected + growth.net <= quota {
            return Ok(Some(QuotaExemption { freed_keys: growth.freed, headroom_bytes: 0, cannot_succeed }));
        }
        accounting.headroom.update(used, expected, quota, accounting.automatic);
        let share = ShareOfHeadroomBeyondQuota::for_request(request, &growth);
        let fits = |bytes| share.is_some_and(|share| accounting.headroom.fits(share, used, bytes));
        if fits(accounting.headroom_bytes + growth.net) {
            return Ok(Some(QuotaExemption {
                freed_keys: growth.freed,
                headroom_bytes: growth.net,
                cannot_succeed,
            }));
        }
        if used + growth.net <= quota || fits(growth.net) || growth.conditions == WriteConditionState::Unmet {
            return wait();
        }
        let set_by = self.quota().set_by.unwrap_or(QuotaSource::Setting);
        if matches!(set_by, QuotaSource::Disk { id, .. } if id.is_none_or(|id| id == self.membership.node_id().0))
        {
            self.tables.check_measurement(now)?;
        }
        sometimes!("a write was refused for the quota");
        Err(Refusal::AtQuota { used, quota, set_by })
    }
}
