//! The half of a node that does I/O: its threads, its connections and its files.
//!
//! The [replica](crate::replica) makes every decision, but never waits for anything. This module carries those
//! decisions out, and feeds the results back to the replica as inputs:
//!
//! 1. Requests from clients (`serve`, `local`), messages from other members (`peers`) and the results of background
//!    work all go into one queue, the `inbox`.
//! 2. The `driver` takes the inputs out of the inbox, and passes them to the replica with the ticks of the `ticker`.
//! 3. The replica acts through its `effects`. These hand log entries to the `log_threads`, slow work to `jobs`,
//!    messages to `peers`, and responses to `clients`.
//!
//! `node_state` has what all threads of a node share, and `snapshot` follows a snapshot from one node to another.

mod address_space;
pub mod clients;
pub(crate) mod clocks;
pub mod cluster_name;
pub mod driver;
pub(crate) mod effects;
pub mod inbox;
pub mod jobs;
pub(crate) mod leader_client;
pub(crate) mod local;
pub mod log_threads;
pub(crate) mod memory;
pub mod node_state;
mod pace;
pub mod peers;
pub(crate) mod permissions;
pub mod process;
pub(crate) mod reachability;
pub(crate) mod remote_client;
pub(crate) mod renewal;
pub(crate) mod runtime;
pub mod serve;
pub(crate) mod signals;
pub mod snapshot;
pub mod state_files;
pub(crate) mod table_threads;
pub mod ticker;
pub mod timings;
pub(crate) mod views;
pub mod worker;
