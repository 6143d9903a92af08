//! The key-value pairs in memory.
//!
//! - `pairs` is the entry point: it looks keys up, and executes commands.
//! - `tree` is the copy-on-write B+tree that holds the pairs. Its leaves are in `page`, and the keys of its inner nodes
//!   in `separators` and `key`. `builder` bulk-loads a tree from a snapshot.
//! - `ttl` tracks the keys that expire.
//! - `footprint` measures the map, and the effect of a write, for the quota.

pub(super) mod builder;
pub(super) mod footprint;
pub(super) mod key;
pub(super) mod page;
pub(super) mod pairs;
mod separators;
pub(super) mod tree;
pub(super) mod ttl;
