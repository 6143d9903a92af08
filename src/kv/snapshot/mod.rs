//! The content of a Raft snapshot: the map's whole state as a stream of bytes.
//!
//! The same content serves to compact the log, to bring a lagging member up to date, as a backup, and to compare
//! members by a digest. This module handles only the bytes. Files and checksums belong to the storage crate.
//!
//! - `format` defines the records.
//! - `write` serializes a point-in-time image of the map.
//! - `read` validates a content and rebuilds the map.
//! - `outline` iterates over the pairs of a content that is too large to load.

pub(super) mod format;
pub(super) mod outline;
pub(super) mod read;
pub(super) mod salvage;
pub(super) mod write;
