//! Decides when a host builds a view, what it holds, and how large it may grow.
//!
//! A view is built only once guests have spent about as much on slow reads as the build costs. So a short run never pays for
//! one, and writes that keep filling views cause no more work than the reads do.
//!
//! A guest keeps a retired view while a read snapshot needs it, or while it is suspended. All views together may take twice
//! the limit of one. If that leaves too little for another, guests read through the host.

use crate::wire::sharing::Urgency;

/// A request costs as much as putting this many pairs into a view.
const PAIRS_PER_REQUEST: u64 = 64;
/// A read of a table in the guest costs as much as putting this many pairs from tables into a view.
const PAIRS_PER_TABLE_READ: u64 = 8;
/// A view may take one part in this many of its map's memory. That is half of what the map reserves for its process.
const MEMORY_TO_VIEW_RATIO: u64 = 4;
const VIEW_BYTES_MAX: u64 = 256 << 20;
/// All views that guests keep may take this many times the limit of one view.
const ALL_VIEWS_TO_ONE_RATIO: u64 = 2;
/// A new view has at least this much space for changes, if the memory allows.
const SPARE_BYTES_MIN: u64 = 1 << 20;

/// What a view holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// All pairs.
    Whole,
    /// The changes that are in no table yet. Guests read the tables themselves.
    Recent,
}

/// What guests have asked for since the last build began.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Demand {
    /// Their requests, and their reads of tables.
    pub(super) slow_reads: u64,
    /// The highest urgency among their wishes.
    pub(super) urgency: Urgency,
}

/// The facts of the map that a plan needs.
#[derive(Clone, Copy, Debug)]
pub(super) struct MapFacts {
    pub(super) has_tables: bool,
    pub(super) pairs: u64,
    /// The memory that a view of all pairs needs.
    pub(super) whole_bytes: u64,
    /// At least the number of the recent changes.
    pub(super) recent_records: u64,
}

/// A view's entry in the [ledger](raftmap_process::shared_memory).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LedgerEntry {
    pub(super) line: usize,
    pub(super) capacity: u64,
}

/// What the earlier views leave for the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Allowance {
    /// A free line of the ledger.
    pub(super) line: usize,
    /// The most bytes of the view.
    pub(super) limit: u64,
    /// Whether it may be a whole one. The last of the memory is for the small views that further read snapshots need.
    pub(super) may_be_whole: bool,
}

/// Returns what is left beside the views in `ledger` and the `current` one, which guests may yet enter there. `limit` is that
/// of a single view. Returns `None` if no line is free.
pub(super) fn allowance(mut ledger: Vec<u64>, current: Option<LedgerEntry>, limit: u64) -> Option<Allowance> {
    if let Some(current) = current {
        *ledger.get_mut(current.line)? = current.capacity;
    }
    let kept: u64 = ledger.iter().sum();
    let retired = kept - current.map_or(0, |current| current.capacity);
    Some(Allowance {
        line: ledger.iter().position(|capacity| *capacity == 0)?,
        limit: (ALL_VIEWS_TO_ONE_RATIO * limit).saturating_sub(kept).min(limit),
        may_be_whole: retired <= limit / 2,
    })
}

/// Returns the most bytes that a view may take, in a map that may use `memory` bytes.
pub(super) fn limit_for(memory: u64) -> u64 {
    (memory / MEMORY_TO_VIEW_RATIO).min(VIEW_BYTES_MAX)
}

/// Returns the capacity for a view that needs `bytes` at first, or `None` if `limit` leaves too little space for changes.
pub(super) fn capacity_for(bytes: u64, limit: u64) -> Option<u64> {
    (bytes + bytes / 4 <= limit).then(|| (bytes + bytes.max(SPARE_BYTES_MIN)).min(limit))
}

/// Returns the view to build in place of the `current` one, if any. `is_first` says that the host has begun no whole view yet.
pub(super) fn plan(
    map: MapFacts,
    allowance: Allowance,
    demand: Demand,
    current: Option<Scope>,
    is_first: bool,
) -> Option<Scope> {
    let pays = |pairs: u64, per_read: u64| demand.slow_reads >= pairs / per_read;
    let has_stayed = demand.urgency == Urgency::Stayed;

    if map.has_tables
        && allowance.may_be_whole
        && current != Some(Scope::Whole)
        && demand.urgency != Urgency::Now
        && (pays(map.pairs, PAIRS_PER_TABLE_READ) || (has_stayed && is_first))
        && capacity_for(map.whole_bytes, allowance.limit).is_some()
    {
        return Some(Scope::Whole);
    }

    let is_due = demand.urgency >= Urgency::Stayed || pays(map.recent_records, PAIRS_PER_REQUEST);
    (current.is_none() && is_due).then_some(Scope::Recent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_view_is_built_once_it_pays_and_a_short_run_gets_no_whole_one() {
        use {Scope::*, Urgency::*};
        let map = MapFacts { has_tables: true, pairs: 80_000, whole_bytes: 800, recent_records: 6_400 };
        let check = |slow_reads, urgency, current, limit, is_first, wanted| {
            let allowance = Allowance { line: 0, limit, may_be_whole: true };
            assert_eq!(plan(map, allowance, Demand { slow_reads, urgency }, current, is_first), wanted);
        };

        check(99, Counted, None, 1_000, true, None);
        check(100, Counted, None, 1_000, true, Some(Recent));
        check(0, Now, None, 1_000, true, Some(Recent));
        check(10_000, Now, None, 1_000, true, Some(Recent));
        check(9_999, Counted, Some(Recent), 1_000, true, None);
        check(10_000, Counted, Some(Recent), 1_000, false, Some(Whole));
        check(10_000, Counted, Some(Recent), 999, false, None);
        check(10_000, Counted, Some(Whole), 1_000, false, None);
        check(0, Stayed, None, 1_000, true, Some(Whole));
        check(0, Stayed, None, 1_000, false, Some(Recent));

        let allowance = Allowance { line: 0, limit: 1_000, may_be_whole: false };
        assert_eq!(plan(map, allowance, Demand { slow_reads: 0, urgency: Stayed }, None, true), Some(Recent));
    }

    #[test]
    fn a_new_view_gets_what_the_kept_ones_and_the_current_one_leave() {
        let left = |ledger: [u64; 3], current| {
            allowance(ledger.into(), current, 100).map(|left| (left.line, left.limit, left.may_be_whole))
        };
        assert_eq!(left([0, 50, 0], None), Some((0, 100, true)));
        assert_eq!(left([100, 0, 70], None), Some((1, 30, false)));
        assert_eq!(left([0, 50, 0], Some(LedgerEntry { line: 0, capacity: 90 })), Some((2, 60, true)));
        assert_eq!(left([150, 150, 0], None), Some((2, 0, false)));
        assert_eq!(left([1, 1, 1], None), None);
    }
}
