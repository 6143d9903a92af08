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
mod nodes;
mod operator;
mod ports;
mod processes;
mod program;
mod running;
mod wait;

pub use self::bulk::{Bulk, PAIRS_PER_MIB};
pub use self::command::{Ended, raftmap, run};
pub use self::load::Load;
pub use self::nodes::{Member, Nodes, TIMING, WAIT_UNIT, node_config};
pub use self::operator::{ALL, Gate, Init, PAST_BOOTSTRAP, files};
pub use self::ports::{free_address, free_addresses};
pub use self::processes::{Cluster, Identities, Layout, SHORT_WAITS, copy_dir};
pub use self::program::Program;
pub use self::running::{Alone, Running};
pub use self::wait::{
    DEADLINE, Observation, TIMEOUT, eventually, eventually_blocking, finishes, pause, pause_blocking,
    stays_pending,
};
