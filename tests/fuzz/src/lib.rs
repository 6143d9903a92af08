//! The bodies of the fuzz targets, in ordinary code: `fuzz/` runs them under libFuzzer, and
//! `tests/fuzz_corpora.rs` replays `fuzz/corpus` through them. Each takes any bytes, and panics
//! where the code is wrong.
//!
//! Linking this crate installs a counting allocator (see [`memory`]), so the targets run one at a time.

#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    clippy::panic,
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "all of this is a test: it reports failures by panics, and no product code depends on it"
)]

mod client_messages;
mod config;
mod frame;
mod input;
pub mod memory;
mod message;
mod messages;
mod raft_step;
mod resp;
mod session_table;
mod snapshot;
mod span;
mod table;
mod view;
mod wal;

// Models shared with other tests, under the module names that those use.
use raftmap::raft;
#[path = "../../../storage/tests/crash/history.rs"]
#[allow(dead_code, unreachable_pub, reason = "other tests use the rest")]
mod history;
#[path = "../../../storage/tests/crash/world.rs"]
#[allow(dead_code, unreachable_pub, reason = "other tests use the rest")]
mod world;

/// A fuzz target: its name, which its corpus and its binary share, and the function that runs one input.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    pub name: &'static str,
    pub run: fn(&[u8]),
}

/// All fuzz targets.
pub const TARGETS: &[Target] = &[
    Target { name: "record", run: wal::record },
    Target { name: "wal_open", run: wal::wal_open },
    Target { name: "wal_ops", run: wal::wal_ops },
    Target { name: "frame", run: frame::frame },
    Target { name: "message", run: message::message },
    Target { name: "snapshot", run: snapshot::snapshot },
    Target { name: "table", run: table::table },
    Target { name: "view", run: view::view },
    Target { name: "raft_step", run: raft_step::raft_step },
    Target { name: "session_table", run: session_table::session_table },
    Target { name: "span", run: span::span },
    Target { name: "config", run: config::config },
    Target { name: "resp", run: resp::resp },
];

/// Runs one input through the target of that name.
pub fn run(name: &str, data: &[u8]) {
    let target = TARGETS.iter().find(|target| target.name == name);
    (target.unwrap_or_else(|| panic!("no fuzz target {name}")).run)(data);
}
