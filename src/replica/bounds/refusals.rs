//! Chooses the refusal for a write that does not fit a [bound](super) on the map's growth.
//!
//! A client retries after `Busy`, but reports `AtQuota` to the application. So a write gets `Busy` if only the bytes that
//! are reserved for unapplied writes are in its way. The replica also turns a refusal for disk space into
//! `Busy` while a member can still help.

use super::kinds::Bound;
use crate::wire::client::Refusal;
use crate::wire::quota::QuotaSource;

/// Returns the refusal for a write that may fit once the earlier writes are applied.
pub(super) fn wait_for_earlier_writes() -> Refusal {
    sometimes!("a write near the quota waited for earlier writes");
    Refusal::Busy
}

/// Returns the refusal for a write whose growth of `bytes` does not fit `bound`.
pub(super) fn refusal_at(bound: Bound, bytes: u64) -> Refusal {
    // Only the reservations of unapplied writes are in the way, and those may be too high.
    if bound.used + bytes <= bound.limit {
        return wait_for_earlier_writes();
    }

    if !matches!(bound.set_by, QuotaSource::Merge { .. }) {
        sometimes!("a write was refused for the quota");
    }
    Refusal::AtQuota { used: bound.used, quota: bound.limit, set_by: bound.set_by }
}
