//! The clusters and the waiting that all suites share.
//!
//! A test judges outcomes, never time: it must pass on a machine that is many times slower than expected. Every call and every
//! wait therefore gets [`DEADLINE`], and every node gets the long election timeouts of [`TIMING`]. An election may still
//! happen at any moment.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    missing_docs,
    reason = "a test that cannot go on has failed, and this is no public API"
)]

mod bulk;
mod command;
mod load;
mod locks;
mod nodes;
mod noise;
mod operator;
mod ports;
mod prerequisites;
mod processes;
mod program;
mod queues;
mod rivals;
mod rot;
mod running;
mod volume;
mod wait;

pub use self::bulk::{BulkPairs, PAIRS_PER_MIB};
pub use self::command::{CommandOutput, raftmap_command, run, with_environment_of};
pub use self::load::AppendLoad;
pub use self::locks::{contenders, expire_locks, lock_keys};
pub use self::nodes::{Member, Nodes, TIMING, WAIT_UNIT, node_config};
pub use self::noise::noise;
pub use self::operator::{PeerGate, RunningInit, THREE_IDS, read_data_files};
pub use self::ports::{free_address, free_addresses};
pub use self::prerequisites::{skips_without, skips_without_root, skips_without_tmpfs};
pub use self::processes::{Cluster, ClusterFiles, Identities, SHORT_WAITS, copy_dir, link_dir};
pub use self::program::{Program, cargo_build};
pub use self::queues::{expire_holds, queue_keys};
pub use self::rivals::{in_other_task, on_other_thread};
pub use self::rot::RottingMap;
pub use self::running::{RunningProcess, SingleNode};
pub use self::volume::Volume;
pub use self::wait::{
    DEADLINE, Observation, TIMEOUT, assert_stays_pending, eventually, eventually_blocking,
    finishes_within_deadline, pause, pause_blocking, within_deadline,
};
