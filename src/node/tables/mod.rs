//! The work on a large map's tables that runs outside the replica's task: cold reads, batches of entries, merges, unlinks and the scrub.

pub mod damage;
pub mod jobs;
pub mod sizes;
pub(super) mod threads;
