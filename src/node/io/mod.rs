//! The half of a node that waits: the replica's task and inbox, the connections to peers and clients, the files, and every thread.
//! It carries out what [`core`](super::core) has decided, and feeds the results back through the inbox.

pub mod clients;
mod clock_file;
pub mod cluster_name;
pub mod driver;
pub(super) mod effects;
pub(super) mod format;
pub(super) mod free_space;
pub mod inbox;
pub mod jobs;
pub(super) mod leader_client;
pub(super) mod local;
pub mod log_threads;
pub mod node_state;
pub mod peers;
pub(super) mod permissions;
pub(super) mod private_files;
pub mod process;
pub(super) mod reachability;
pub(super) mod remote_client;
pub(super) mod renewal;
pub(super) mod runtime;
pub mod serve;
pub mod snapshot;
pub mod state_files;
pub(super) mod table_threads;
pub mod ticker;
pub mod worker;
