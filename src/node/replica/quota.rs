//! The quota: a leader refuses a write that would grow the map beyond it.
//!
//! The leader decides before it proposes, so applying an entry works alike in every version. A quota set by an operator is stored
//! in the configuration. Otherwise it is derived from the smallest memory that a voter has reported in its latest handshake,
//! which `PEERS` keeps across restarts. The quota of a node that is alone follows its disk, if that allows more: its map moves to
//! tables. So does that of a cluster whose map has outgrown memory already.
//!
//! A write that does not grow the map on balance is never refused, and a few others may use the [headroom](super::headroom).

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use raftmap_storage::types::Index;

use super::Replica;
use super::headroom::{Headroom, Share};
use crate::kv::{Conditions, Growth, Request};
use crate::wire::client::Refusal;
use crate::wire::quota::{Quota, QuotaSource};

/// Memory reserved for the process itself, its queues and its log: this much, or half of the memory if that is less.
const RESERVED_BYTES: u64 = 512 << 20;
/// Copies of the map that must fit: the map, the image that a snapshot or backup holds while every pair is overwritten, and a
/// snapshot that is being installed.
const COPIES: u64 = 3;
/// The assumed growth of the map per byte of unapplied log entries.
const GROWTH_PER_LOG_BYTE: u64 = 4;

/// The default quota, given the smallest memory of any voter.
pub fn automatic_quota(memory: u64) -> u64 {
    (memory - RESERVED_BYTES.min(memory / 2)) / COPIES
}

#[derive(Debug, Default)]
pub(super) struct Accounting {
    /// The default quota, used if none is set.
    automatic: Option<u64>,
    /// The memory or the disk from which `automatic` follows.
    smallest: Option<QuotaSource>,
    /// The map was found far beyond the automatic quota, after an upgrade or with less memory, so that quota is doubled.
    was_found_larger: bool,
    /// For each entry that this leader has proposed and not applied, an upper bound of the bytes that it adds.
    reservations: VecDeque<(Index, u64)>,
    /// The sum of the bytes in `reservations`.
    reserved: u64,
    /// With tables: the same for the memory of TTLs, of the entries that add any.
    ttl_reservations: VecDeque<(Index, u64)>,
    reserved_for_ttls: u64,
    /// The entries of `reservations` that fit only by an exemption.
    exemptions: VecDeque<(Index, Exemption)>,
    /// The keys that the entries of `exemptions` free. No key is in two of them.
    freed: BTreeSet<Vec<u8>>,
    /// The bytes of headroom that the entries of `exemptions` take.
    in_headroom: u64,
    headroom: Headroom,
    /// The quota at the latest tick.
    limit: Option<u64>,
    has_warned: bool,
}

/// Why a write that adds more than the quota has left is proposed nevertheless.
#[derive(Debug)]
pub(super) struct Exemption {
    /// It frees these keys. Until it is applied no other write may change them, which would count on the same bytes.
    freed: Vec<Vec<u8>>,
    /// It takes this many bytes of the headroom.
    in_headroom: u64,
    /// Its conditions cannot be met, so it changes nothing.
    is_futile: bool,
}

impl Accounting {
    /// Counts `bytes`, the most that the proposed entry at `index` can add to the map, against the quota until `release`.
    pub(super) fn reserve(&mut self, index: Index, bytes: u64, exemption: Option<Exemption>) {
        if exemption.as_ref().is_some_and(|exemption| exemption.is_futile) {
            return;
        }
        self.reservations.push_back((index, bytes));
        self.reserved += bytes;
        if let Some(exemption) = exemption {
            self.freed.extend(exemption.freed.iter().cloned());
            self.in_headroom += exemption.in_headroom;
            self.exemptions.push_back((index, exemption));
        }
    }

    pub(super) fn reserve_for_ttls(&mut self, index: Index, bytes: u64) {
        if bytes > 0 {
            self.ttl_reservations.push_back((index, bytes));
            self.reserved_for_ttls += bytes;
        }
    }

    pub(super) fn reserved_for_ttls(&self) -> u64 {
        self.reserved_for_ttls
    }

    /// Frees the quota reserved for the entries up to `index`, which are applied or never will be.
    pub(super) fn release(&mut self, index: Index) {
        while let Some((_, bytes)) = self.reservations.front().copied().filter(|(at, _)| *at <= index) {
            self.reservations.pop_front();
            self.reserved -= bytes;
        }
        while let Some((_, bytes)) = self.ttl_reservations.front().copied().filter(|(at, _)| *at <= index) {
            self.ttl_reservations.pop_front();
            self.reserved_for_ttls -= bytes;
        }
        while let Some((_, exemption)) = self.exemptions.front().filter(|(at, _)| *at <= index) {
            exemption.freed.iter().for_each(|key| _ = self.freed.remove(key));
            self.in_headroom -= exemption.in_headroom;
            self.exemptions.pop_front();
        }
    }
}

impl Replica {
    /// The quota and its use, as this node sees them.
    pub fn quota(&self) -> Quota {
        let (set, automatic) = (self.raft.configuration().quota, self.accounting.automatic);
        let set_by = set.map(|_| QuotaSource::Setting).or(self.accounting.smallest);
        Quota { used: self.map.footprint(), limit: set.or(automatic), set, automatic, set_by }
    }

    /// Updates the automatic quota from the voters' memory, and warns once when the map has passed 80 % of its quota.
    pub(super) fn tend_quota(&mut self) {
        self.tables.set_memory(self.membership.memory());
        let (used, smallest) = (self.map.footprint(), self.membership.smallest_memory());
        let automatic = smallest.map(|(memory, _)| automatic_quota(memory));
        self.accounting.smallest = smallest.map(|(memory, node)| match self.private_time {
            Some(_) => QuotaSource::Process { memory },
            None => QuotaSource::Member { id: node.0, memory },
        });
        let (has_tables, on_disk) =
            (self.map.has_tables(), self.disk_quota().filter(|_| self.may_have_tables()));
        let is_alone = self.is_alone();
        let (accounting, is_set) = (&mut self.accounting, self.raft.configuration().quota.is_some());
        if let Some(quota) =
            automatic.filter(|quota| !is_set && !accounting.was_found_larger && used > quota + quota / 8)
        {
            accounting.was_found_larger = true;
            if !has_tables && on_disk.is_none() {
                tracing::warn!(
                    used,
                    quota,
                    "the map is larger than the memory allows with a margin, so its quota is doubled: memory may run out under load; \
                 delete keys, or add memory"
                );
            }
        }
        accounting.was_found_larger &= automatic.is_some_and(|quota| used > quota / 5 * 4);
        accounting.automatic =
            automatic.map(|quota| if accounting.was_found_larger && !has_tables { 2 * quota } else { quota });
        let follows_disk = is_alone || has_tables && accounting.was_found_larger;
        if let Some((quota, source)) =
            on_disk.filter(|(quota, _)| follows_disk && accounting.automatic.is_some_and(|it| it < *quota))
        {
            (accounting.automatic, accounting.smallest) = (Some(quota), Some(source));
        }

        let Quota { limit: Some(quota), set_by: Some(set_by), .. } = self.quota() else { return };
        if self.accounting.limit.replace(quota).is_some_and(|before| quota < before) {
            self.accounting.headroom.restart_at(used);
        }
        if used > quota / 5 * 4 && !std::mem::replace(&mut self.accounting.has_warned, true) {
            tracing::warn!(
                used,
                quota,
                %set_by,
                "the map uses more than 80 % of its quota, at which writes that grow it are refused: delete keys, add to what sets it, or \
                 see `Clerk::set_quota`"
            );
        }
        self.accounting.has_warned &= used > quota / 10 * 7;
    }

    /// The quota, if a request that adds at most `bound` bytes may not fit: it then needs a trial, and [`Self::check_near_quota`].
    #[inline]
    pub(super) fn quota_in_reach(&self, bound: u64) -> Result<Option<u64>, Refusal> {
        let Some(quota) = self.raft.configuration().quota.or(self.accounting.automatic) else {
            return Ok(None);
        };
        // Of an earlier leader's entries only the size is known, until they are applied.
        let has_caught_up = self.map.applied().term == self.soft.term;
        let inherited =
            if has_caught_up { 0 } else { self.raft.status().raft_state_bytes * GROWTH_PER_LOG_BYTE };
        if bound == 0 || self.map.footprint() + self.accounting.reserved + inherited + bound <= quota {
            return Ok(None);
        }
        if has_caught_up { Ok(Some(quota)) } else { Err(Refusal::Busy) }
    }

    /// Whether this leader may propose a request with this growth. Log time must have been read for its entry.
    #[cold]
    pub(super) fn check_near_quota(
        &mut self,
        now: Duration,
        quota: u64,
        request: &Request,
        growth: Growth,
    ) -> Result<Option<Exemption>, Refusal> {
        let is_expiry_due = self.map.next_key_expiry().is_some_and(|end| end <= self.expiry.latest());
        let (used, accounting) = (self.map.footprint(), &mut self.accounting);
        let expected = used + accounting.reserved;
        let is_futile = match growth.conditions {
            Conditions::Met => false,
            Conditions::Unmet => accounting.reservations.is_empty() && !is_expiry_due,
            Conditions::Outdated => true,
        };
        if is_futile {
            return Ok(Some(Exemption { freed: Vec::new(), in_headroom: 0, is_futile }));
        }
        if expected + growth.gross <= quota {
            return Ok(None);
        }
        let wait = || {
            sometimes!("a write near the quota waited for those before it");
            Err(Refusal::Busy)
        };
        if growth.changed.iter().any(|key| accounting.freed.contains(key)) {
            return wait();
        }
        if growth.gross == 0 {
            return Ok(None);
        }
        if growth.net == 0 || expected + growth.net <= quota {
            return Ok(Some(Exemption { freed: growth.freed, in_headroom: 0, is_futile }));
        }
        accounting.headroom.follow(used, expected, quota, accounting.automatic);
        let share = Share::of(request, &growth);
        let fits = |bytes| share.is_some_and(|share| accounting.headroom.fits(share, used, bytes));
        if fits(accounting.in_headroom + growth.net) {
            return Ok(Some(Exemption { freed: growth.freed, in_headroom: growth.net, is_futile }));
        }
        if used + growth.net <= quota || fits(growth.net) || growth.conditions == Conditions::Unmet {
            return wait();
        }
        let set_by = self.quota().set_by.unwrap_or(QuotaSource::Setting);
        if matches!(set_by, QuotaSource::Disk { .. }) {
            self.check_measured(now)?;
        }
        sometimes!("a write was refused for the quota");
        Err(Refusal::AtQuota { used, quota, set_by })
    }
}
