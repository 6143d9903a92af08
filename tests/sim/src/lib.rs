//! Deterministic simulation of whole clusters, on one thread and a simulated clock. Replicas, logs, snapshots and clients are
//! the real ones, on model disks that crash. The seed determines the network, the timing and the faults. One such run is a
//! *world*.

#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    clippy::panic,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::print_stdout,
    reason = "all of this is a test: it reports failures by a panic, and has no outside users"
)]

pub mod atlas;
pub mod client;
pub mod clocks;
pub mod damage;
pub mod dice;
pub mod disk_threads;
pub mod end;
pub mod entries;
pub mod excuse;
pub mod faults;
pub mod history;
pub mod hot_key;
pub mod incarnations;
pub mod less;
pub mod life;
pub mod loans;
pub mod marks;
pub mod meetings;
pub mod members;
pub mod mishaps;
pub mod model;
pub mod nemesis;
pub mod net;
pub mod node;
pub mod operator;
pub mod probes;
pub mod process;
pub mod promises;
pub mod questions;
pub mod queue;
pub mod reads;
pub mod recipes;
pub mod restore;
pub mod rot;
pub mod seeds;
pub mod setup;
pub mod shadow;
pub mod shrink;
mod snapshot_reader;
pub mod soak;
pub mod speed;
pub mod table_jobs;
pub mod tables;
pub mod tally;
pub mod tap;
pub mod total;
pub mod trace;
pub mod transfer;
pub mod watch;
pub mod world;
pub mod writer;
