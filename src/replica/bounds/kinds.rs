//! The two *bounds* on the growth of the map, and a container with one value for each.
//!
//! A bound compares a number of bytes that are used with a limit. The leader refuses a write that would exceed one.
//!
//! | bound             | used                                                  | limit                                        |
//! |-------------------|-------------------------------------------------------|----------------------------------------------|
//! | the *quota*       | the size of the map                                   | set by an operator, or by the weakest voter  |
//! | the *merge bound* | the disk space for the map and another copy of it     | the capacity of a disk                       |

use crate::wire::quota::QuotaSource;

/// Names one of the two bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BoundKind {
    Quota,
    Merge,
}

impl BoundKind {
    /// All kinds, in the order in which a write is checked against them.
    pub(super) const ALL: [Self; 2] = [Self::Quota, Self::Merge];
}

/// The current state of one bound.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bound {
    /// The bytes that count against the limit, as of the last applied entry.
    pub(super) used: u64,
    /// The most bytes that may be used.
    pub(super) limit: u64,
    /// Where the limit comes from, for the refusal. Despite its name, `QuotaSource` covers both bounds.
    pub(super) set_by: QuotaSource,
}

impl Bound {
    /// Returns whether a write of `bytes` stays within the limit, after the bytes that are `reserved` for earlier
    /// writes. A write that adds nothing always fits.
    #[inline]
    fn fits(&self, reserved: u64, bytes: u64) -> bool {
        bytes == 0 || self.used + reserved + bytes <= self.limit
    }
}

/// One value for each bound.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PerBound<T> {
    pub(super) quota: T,
    pub(super) merge: T,
}

impl<T> PerBound<T> {
    pub(super) fn get(&self, kind: BoundKind) -> &T {
        match kind {
            BoundKind::Quota => &self.quota,
            BoundKind::Merge => &self.merge,
        }
    }

    pub(super) fn get_mut(&mut self, kind: BoundKind) -> &mut T {
        match kind {
            BoundKind::Quota => &mut self.quota,
            BoundKind::Merge => &mut self.merge,
        }
    }
}

/// A set of bounds, with `None` for each bound that is not in the set.
pub(super) type Bounds = PerBound<Option<Bound>>;

impl Bounds {
    /// Returns the bounds that a write of `bytes` would exceed, after the bytes that are `reserved` for earlier writes.
    ///
    /// The write that reaches the merge bound still passes, within that bound's margin. So the disk becomes low on
    /// every member of its size, instead of being too small for some writes on the leader alone.
    #[inline]
    pub(super) fn exceeded_by(&self, reserved: PerBound<u64>, bytes: PerBound<u64>) -> Self {
        Self {
            quota: self.quota.filter(|bound| !bound.fits(reserved.quota, bytes.quota)),
            merge: self.merge.filter(|bound| !bound.fits(reserved.merge, bytes.merge.min(1))),
        }
    }

    /// Returns whether the set has no bound.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.quota.is_none() && self.merge.is_none()
    }
}
