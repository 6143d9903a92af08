//! The options of a private map.

/// The options of [`Node::open_with`](crate::Node::open_with) and [`Map::open_with`](crate::blocking::Map::open_with). None is
/// stored in the data directory, so each open may have other ones.
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
/// use raftmap::{OpenOptions, blocking::Map};
///
/// let map = Map::open_with(dir.path(), OpenOptions::new().memory(1 << 30).max_raft_state(4 << 20))?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct OpenOptions {
    pub(super) memory: Option<u64>,
    pub(super) max_raft_state: Option<u64>,
}

impl OpenOptions {
    /// The options of [`Node::open`](crate::Node::open).
    pub fn new() -> Self {
        Self::default()
    }

    /// The bytes of memory that the map may use, as [`NodeOptions::memory`](crate::NodeOptions::memory).
    #[must_use]
    pub fn memory(self, bytes: u64) -> Self {
        Self { memory: Some(bytes), ..self }
    }

    /// Bounds the log at this many bytes, as [`NodeConfig::max_raft_state`](crate::NodeConfig::max_raft_state). By default the
    /// bound grows with the map. A lower one means a smaller directory and a faster open, but more writing: each snapshot holds
    /// the whole map.
    #[doc(alias("log_bound"))]
    #[must_use]
    pub fn max_raft_state(self, bytes: u64) -> Self {
        Self { max_raft_state: Some(bytes), ..self }
    }
}
