//! The replica's surroundings: its task and inbox, connections to peers and clients, and small files.

pub mod clients;
mod clock_file;
pub mod driver;
pub(super) mod free_space;
pub(super) mod host;
pub mod inbox;
pub(super) mod leader_client;
pub(super) mod local;
pub mod peers;
pub(super) mod permissions;
pub(super) mod private_files;
pub mod process;
pub(super) mod reachability;
pub(super) mod remote_client;
pub(super) mod renewal;
pub(super) mod runtime;
pub mod serve;
pub mod state_files;
pub mod ticker;
pub mod worker;
