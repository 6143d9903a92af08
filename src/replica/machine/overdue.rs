//! Keeps requests from meeting a key whose TTL has ended, while its [removal](super::removals) lags behind.
//!
//! A key is *overdue* from 250 ms after the end of its TTL. Most of the time no key is, and a request pays one comparison.
//! Otherwise:
//!
//! - **A write whose result depends on an overdue key gets `Busy`,** and the removal hurries. So no entry brings an
//!   overdue key back.
//! - **A read treats a key as absent if it was overdue at the last applied entry.** The leader's clock alone is not enough,
//!   because a renewal of the key may still be on its way through the log.
//! - **A read gets `Busy` if that does not hide a key that has long expired,** or if it would scan over hidden keys, of
//!   which there may be millions.
//! - **On a full disk no entry can be written,** so reads go by the leader's clock, and never wait.

use raftmap_storage::table::Direction;

use super::Replica;
use crate::kv::{
    Condition, HiddenKeys, LogTime, MirrorLoadProgress, ReadSnapshotRequest, SelectTarget, StateMachine,
    WriteOperation,
};
use crate::wire::client::{Query, Refusal};

/// How long after the end of its TTL a key is overdue.
const OVERDUE_AFTER_MS: u64 = 250;
/// How long after the end of its TTL a read may still find a key.
const READABLE_FOR_MS: u64 = 750;

impl Replica {
    /// Refuses a write with the log time `at` if its result may depend on an overdue key.
    #[inline]
    pub(super) fn check_no_overdue_key(
        &mut self,
        write: WriteOperation<'_>,
        at: LogTime,
    ) -> Result<(), Refusal> {
        let through = before(at, OVERDUE_AFTER_MS);
        if self.map.may_have_overdue_keys(through) && self.map.may_depend_on_overdue(write, through) {
            sometimes!("a write waited for the removal of an overdue key");
            self.removals.hurry();
            return Err(Refusal::Busy);
        }
        Ok(())
    }

    /// Returns whether some key may be overdue by now.
    #[inline]
    pub(super) fn may_have_overdue_keys(&self) -> bool {
        self.map.may_have_overdue_keys(before(self.log_time_for_ttls(), OVERDUE_AFTER_MS))
    }

    /// Returns the keys that reads must treat as absent.
    pub(super) fn hidden_keys(&self) -> Option<HiddenKeys> {
        if !self.may_have_overdue_keys() {
            return None;
        }

        let is_stuck = self.is_leader() && !self.may_expire_keys();
        let time = if is_stuck { self.log_time_for_ttls() } else { self.map.log_time() };
        Some(HiddenKeys { through: before(time, OVERDUE_AFTER_MS), spares_leases: is_stuck })
    }

    /// Calls `read` while the map hides those keys.
    #[inline]
    pub(super) fn without_overdue_keys<T>(&mut self, read: impl FnOnce(&mut Self) -> T) -> T {
        self.map.hide(self.hidden_keys());
        let result = read(self);
        self.map.hide(None);
        result
    }

    /// Refuses a read that must wait for the removal of overdue keys.
    pub(super) fn check_read_of_overdue_keys(&mut self, query: &Query) -> Result<(), Refusal> {
        if self.may_expire_keys()
            && must_wait_for_removal(query, &self.map, self.hidden_keys(), self.log_time_for_ttls())
        {
            sometimes!("a read waited for the removal of an overdue key");
            self.removals.hurry();
            return Err(Refusal::Busy);
        }
        Ok(())
    }
}

/// Returns whether `query` may meet an overdue key that is not among the `hidden` ones. `present` is the log time.
fn must_wait_for_removal(
    query: &Query,
    map: &StateMachine,
    hidden: Option<HiddenKeys>,
    present: LogTime,
) -> bool {
    let hidden = hidden.map_or(LogTime(0), |hidden| hidden.through);
    let expired = before(present, READABLE_FOR_MS);
    let through = expired.max(hidden);
    if !map.may_have_overdue_keys(through) {
        return false;
    }

    let hides_all = expired <= hidden;
    let meets_key = |key: &[u8]| !hides_all && map.may_be_overdue(key, through);
    match query {
        Query::Get { key } => meets_key(key),
        Query::Len => !hides_all,
        Query::Scan(scan) => map.may_scan_overdue(scan, Direction::Ascending, through),
        Query::Select(select) => {
            let is_tested = |condition: &Condition| {
                (!hides_all || matches!(condition, Condition::Count { .. }))
                    && map.may_test_overdue(condition, through)
            };
            select.conditions.iter().any(is_tested)
                || match &select.wanted {
                    SelectTarget::Keys(keys) | SelectTarget::Ttls(keys) => {
                        keys.iter().any(|key| meets_key(&key.0))
                    }
                    SelectTarget::Page(scan) | SelectTarget::KeyPage(scan) | SelectTarget::Outlines(scan) => {
                        map.may_scan_overdue(scan, Direction::Ascending, through)
                    }
                    SelectTarget::PageBack(scan) => {
                        map.may_scan_overdue(scan, Direction::Descending, through)
                    }
                }
        }
        Query::Snapshot(request) => matches!(**request, ReadSnapshotRequest::Open { .. }),
        // A mirror must not load an overdue key. A watch reports a key's removal when it happens.
        Query::WatchRequest(watch) => {
            watch.through != MirrorLoadProgress::All && map.may_have_overdue_in(&watch.keys, through)
        }
        Query::Entry { .. } => false,
    }
}

fn before(time: LogTime, millis: u64) -> LogTime {
    LogTime(time.0.saturating_sub(millis))
}
