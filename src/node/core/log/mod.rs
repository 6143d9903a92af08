//! The node's side of the write-ahead log: the writer, and reads of entries evicted from memory.

pub mod evicted;
pub mod sync_times;
pub mod writer;
