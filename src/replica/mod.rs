//! The part of a node that makes decisions. It has no thread, socket, clock or source of randomness. The same inputs
//! therefore always lead to the same decisions, and a simulator can run whole clusters reproducibly.
//!
//! The [`machine`] takes one input at a time, such as a request, a message or a tick of the clock. It asks for whatever
//! must happen outside through the traits of [`effects`]. The [`server`](crate::server) implements these traits with real
//! threads, and the simulator with simulated threads.
//!
//! | module         | decides                                                                      |
//! |----------------|------------------------------------------------------------------------------|
//! | [`machine`]    | what each input leads to; it owns the Raft core, the map and the parts below |
//! | [`membership`] | which peers are admitted, and how a node bootstraps or joins a cluster       |
//! | `bounds`       | whether a write may grow the map, by the quota and the disks                 |
//! | [`disk`]       | whether a member is short of disk space, and what its leader does then       |
//! | `log_bound`    | how long the log may grow before a snapshot is due                           |
//! | [`tables`]     | when a map's tables are written, merged and repaired                         |
//! | [`transfers`]  | what a leader sends to a member that needs a snapshot                        |
//! | [`log`]        | when the write-ahead log is written and synced                               |
//!
//! Work that needs the disk is described by a value, called a *job*. The code of some jobs is here too, beside
//! the code that asks for them, but only a thread of the server or the simulator runs that code.

#![allow(
    rustdoc::private_intra_doc_links,
    reason = "this module is hidden, and its comments link to the homes of terms"
)]

mod backoff;
mod bounds;
pub mod cluster_view;
pub mod disk;
pub mod effects;
mod health;
pub mod log;
mod log_bound;
pub mod machine;
pub mod membership;
pub mod sizes;
pub mod stop;
pub mod tables;
#[cfg(test)]
mod tests;
pub(crate) mod ticks;
pub mod transfers;
