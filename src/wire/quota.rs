//! The quota of the map, as a node reports it.

use serde::{Deserialize, Serialize};

/// The size and quota of the map. All sizes are bytes of keys and values, plus the overhead of each pair and each TTL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Quota {
    /// The map's size.
    pub used: u64,
    /// The quota in force: the one that is set, or else the automatic one. `None`: there is neither.
    pub limit: Option<u64>,
    /// The quota that an operator has set.
    pub set: Option<u64>,
    /// The quota that follows from the smallest memory of a voter. `None`: no voter's memory is known.
    pub automatic: Option<u64>,
}
