//! Snapshots and backups, written, received and loaded outside the replica's task.

pub mod backup;
pub mod load;
pub(in crate::node) mod pace;
pub mod receive;
pub mod save;
pub(in crate::node) mod send;
pub mod stream;
pub mod tables;
