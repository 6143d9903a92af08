//! Tests on real clocks that take too long for `cargo test`, or need a tool that not every machine has.
//! `.ci/full slow` runs them; by hand: `cargo slow --test slow`.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test that cannot go on has failed"
)]

#[cfg(target_os = "linux")]
#[path = "../embedding/child.rs"]
mod child;
#[path = "../heap/counted.rs"]
mod counted;

mod addresses;
mod advice;
mod bootstrap;
mod bounds;
mod certificates;
mod clerks;
mod commands;
mod copies;
mod crowded_disks;
mod damage;
mod demo;
mod descriptors;
mod directories;
mod duplicate_ids;
#[cfg(target_os = "linux")]
mod ended_access;
mod ephemeral_mounts;
mod failing;
mod heap;
mod init;
mod inputs;
mod large;
mod locks;
mod mapreduce;
mod members;
mod monitoring;
mod no_lead;
mod offline;
mod operator_logs;
mod pipes;
mod process;
mod quota;
mod readers;
mod redis;
mod reloads;
mod restarts;
mod restore;
mod rights;
#[allow(dead_code, reason = "tests/timed uses the rest")]
mod runs;
mod salvage;
mod second_mounts;
mod secrets;
mod service;
mod session_heap;
mod shared_maps;
mod shared_member;
mod slow_disks;
mod slow_fs;
#[cfg(target_os = "linux")]
mod terminal;
mod torture;
mod transactions;
mod transfer;
mod transport;
