//! Snapshots and backups, written, received and loaded outside the replica's task.

pub mod backup;
pub mod jobs;
pub mod load;
pub(super) mod pace;
pub mod receive;
pub mod save;
pub(super) mod send;
pub mod stream;
pub mod tables;
