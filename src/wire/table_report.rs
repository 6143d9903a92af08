//! What members of protocol 4 tell each other of their tables.

use serde::{Deserialize, Serialize};

/// A member's tables and disk. It is sent on each new connection, and whenever it changes. The default, which is not sent, is that
/// of a member that keeps every map in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberTableReport {
    /// The member can take the changes after this index in place of a whole map: its recorded snapshot is there, and has its pairs
    /// in tables. 0: it needs the whole map.
    pub base: u64,
    /// The size of a map from which on the member has it in tables. `None`: it never moves to tables.
    pub map_bytes: Option<u64>,
    /// The bytes that its disk has for tables. `None`: they are not known, or the cluster version does not allow tables yet.
    pub disk_space: Option<u64>,
    /// Its disk lacks room for a merge of all tables.
    pub is_low_on_space: bool,
    /// A table is damaged: the member applies nothing after this index, and needs the whole map at a later one.
    pub damaged_at: Option<u64>,
}
