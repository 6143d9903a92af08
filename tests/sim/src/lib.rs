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
pub mod checker;
pub mod client;
pub mod client_connections;
pub mod clocks;
pub mod damage;
mod deadlines;
pub mod directory_faults;
pub mod disk_threads;
pub mod entries;
pub mod failure_allowance;
pub mod faults;
pub mod features;
pub mod final_checks;
mod founding;
pub mod history;
pub mod holders;
pub mod hot_key;
pub mod incarnations;
pub mod leader_requests;
pub mod lent_maps;
pub mod lifecycle;
pub mod marks;
pub mod members;
pub mod model;
pub mod nemesis;
pub mod net;
pub mod node;
pub mod old_logs;
pub mod operator;
pub mod peer_connections;
pub mod peer_messages;
pub mod private_effects;
pub mod probes;
pub mod progress;
pub mod queue;
pub mod reads;
pub mod recipes;
pub mod reduction;
pub mod replica_thread;
pub mod restore;
pub mod rng;
pub mod room;
pub mod script_observer;
pub mod seeds;
pub mod setup;
pub mod shadow;
pub mod sharing;
pub mod shrink;
mod snapshot_reader;
pub mod soak;
pub mod speed;
pub mod stamps;
pub mod table_damage;
pub mod table_jobs;
pub mod tables;
pub mod tally;
pub mod total_damage;
pub mod trace;
pub mod transfer;
pub mod wall_clocks;
pub mod world;
pub mod writer;
