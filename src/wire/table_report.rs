//! The report that members send each other about their [tables](crate::replica::tables) and disks.
//!
//! The leader uses these reports to choose what to send a lagging member, to derive the quota, and to refuse writes
//! before a quorum runs out of disk space.

use crate::codec::fields::tagged_fields;

/// The state of a member's tables and disk. The member sends it on each new connection, and whenever it changes. The
/// default value describes a member that keeps a map of any size in memory, and is not sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberTableReport {
    /// The log index up to which the member has the map in tables, as recorded by its latest durable snapshot. The
    /// member can be sent just the changes after this index. 0 means that it needs the whole map.
    pub base: u64,
    /// The size of the map, in bytes, at which the member moves it from memory to tables. `None` if it never does.
    pub map_bytes: Option<u64>,
    /// The size in bytes of the disk from which the default quota follows. `None` if it is unknown, or if the
    /// member may not use tables yet.
    pub disk_space: Option<u64>,
    /// Whether the disk lacks the space for another copy of the map, without which deletes could not free any space.
    /// A member whose merge is about to free that space may say so too, but does not call itself impaired.
    pub is_low_on_space: bool,
    /// The member's applied index, if one of its tables is damaged. The member applies nothing after this index, and
    /// needs the whole map as of a later index.
    pub damaged_at: Option<u64>,
}

tagged_fields!(MemberTableReport {
    1 => base: u64 = 0,
    2 => map_bytes: Option<u64> = None,
    3 => disk_space: Option<u64> = None,
    4 => is_low_on_space: bool = false,
    5 => damaged_at: Option<u64> = None,
});
