//! The key-value pairs in memory: a copy-on-write tree of pages, TTLs, and the size that the quota counts.

pub(super) mod builder;
pub(super) mod footprint;
pub(super) mod key;
pub(super) mod page;
pub(super) mod pairs;
mod separators;
pub(super) mod tree;
pub(super) mod ttl;
