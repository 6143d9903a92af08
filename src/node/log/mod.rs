//! The node's side of the write-ahead log: the writer, its threads, and reads of entries evicted from memory.

pub mod evicted;
pub mod sync_times;
pub mod threads;
pub mod writer;
