//! The report that members send each other about their [tables](crate::replica::tables) and disks.
//!
//! The leader uses these reports to choose what to send a lagging member, to derive the quota, and to refuse writes
//! before a quorum runs out of disk space.

use serde::{Deserialize, Serialize};

/// The state of a member's tables and disk. The member sends it on each new connection, and whenever it changes. The
/// default value describes a member that keeps a map of any size in memory, and is not sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberTableReport {
    /// The log index up to which the member has the map in tables, as recorded by its latest durable snapshot. The
    /// member can be sent just the changes after this index. 0 means that it needs the whole map.
    pub base: u64,
    /// The size of the map, in bytes, at which the member moves it from memory to tables. `None` if it never does.
    pub map_bytes: Option<u64>,
    /// The disk from which the default quota follows, in bytes: see [`marked_size`]. `None` if it is unknown, or if the
    /// member may not use tables yet.
    pub disk_space: Option<u64>,
    /// Whether the disk lacks the space for another copy of the map, without which deletes could not free any space.
    /// A member whose merge is about to free that space may say so too, but does not call itself impaired.
    pub is_low_on_space: bool,
    /// The member's applied index, if one of its tables is damaged. The member applies nothing after this index, and
    /// needs the whole map as of a later index.
    pub damaged_at: Option<u64>,
}

/// Releases up to 0.7.0 round a capacity down to seven bits, so from this many bytes on theirs is even.
const ROUNDED_CAPACITY_MIN: u64 = 128;

/// Returns the [`disk_space`](MemberTableReport::disk_space) for a disk of `size` bytes. The lowest bit marks a size.
pub fn mark_as_size(size: u64) -> u64 {
    size | 1
}

/// Returns the size of the disk that a reported `disk_space` states. Returns `None` for the figure of a release up to
/// 0.7.0, which is the free space plus the member's own files, and so shrinks as other programs fill the disk.
pub fn marked_size(disk_space: u64) -> Option<u64> {
    let is_marked = disk_space >= ROUNDED_CAPACITY_MIN && disk_space % 2 == 1;
    is_marked.then(|| disk_space - 1)
}
