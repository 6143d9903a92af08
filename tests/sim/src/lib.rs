//! Whole clusters in a world of their own: one thread, one seed, no clock but the world's. Real replicas,
//! real logs and snapshots on model disks that crash, real clerks; the network, the time and what goes wrong
//! are drawn from the seed.

#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    clippy::panic,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::print_stdout,
    reason = "all of this is a test: it says what is wrong by a panic, and nobody depends on it"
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
