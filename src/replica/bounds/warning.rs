//! Warns the operator before a [bound](super) on the map's growth, such as the quota, begins to refuse writes.
//!
//! The warning is logged once, when more than 80 % of any bound is used. It can be logged again only after every bound
//! has fallen to 70 %, so a map that hovers around 80 % does not fill the log.

use super::kinds::{Bound, Bounds};
use crate::wire::quota::QuotaSource;

/// A warning is logged when this many tenths of a bound are used.
const WARNING_TENTHS: u64 = 8;
/// The warning can be logged again once no bound has more than this many tenths used.
const WARNING_RESET_TENTHS: u64 = 7;

/// The state of the warning about a nearly reached bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum NearlyFullWarning {
    /// The warning will be logged when a bound is nearly reached.
    #[default]
    Armed,
    /// The warning has been logged, and is not repeated.
    Logged,
}

impl NearlyFullWarning {
    /// Logs a warning if one of `bounds` has just become nearly full. A merge would free `reclaimable` bytes.
    pub(super) fn update(&mut self, mut bounds: Bounds, reclaimable: u64) {
        // Overwritten and deleted pairs on the disk do not count, because merges drop them in time.
        if let Some(merge) = &mut bounds.merge {
            merge.used = merge.used.saturating_sub(reclaimable);
        }

        if first_above(&bounds, WARNING_RESET_TENTHS).is_none() {
            *self = Self::Armed;
        }

        if *self == Self::Armed
            && let Some(bound) = first_above(&bounds, WARNING_TENTHS)
        {
            *self = Self::Logged;
            log_warning(bound);
        }
    }
}

/// Returns the first of `bounds` of which more than `tenths` tenths are used.
fn first_above(bounds: &Bounds, tenths: u64) -> Option<Bound> {
    [bounds.quota, bounds.merge].into_iter().flatten().find(|bound| bound.used > bound.limit / 10 * tenths)
}

/// Logs that a bound is nearly reached, and what the operator can do.
fn log_warning(Bound { used, limit, set_by }: Bound) {
    let bound = match set_by {
        QuotaSource::Merge { .. } => {
            "the map and another copy of it need more than 80 % of the disk space that this node has for them"
        }
        QuotaSource::Setting
        | QuotaSource::Ttls
        | QuotaSource::Backlog
        | QuotaSource::Member { .. }
        | QuotaSource::Process { .. }
        | QuotaSource::Disk { .. } => {
            "the map uses more than 80 % of its quota, at which writes that grow it are refused"
        }
    };
    tracing::warn!(
        used,
        quota = limit,
        %set_by,
        "{bound}: delete keys, add to what sets it, or see `Clerk::set_quota`"
    );
}
