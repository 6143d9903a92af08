//! The log on the model disk: crashed at every call, with every call failing, with every bit flipped, and at
//! random.
//!
//! Every test checks that the recovered state is one that the log was in, no older than the last acknowledged one. So nothing
//! acknowledged is missing, term and vote never go back, there is no hole, and no entry is invented or returns after a
//! truncation. A recovered state persists through any crash before the next write.
//!
//! By default each test takes a sample that ends within seconds; `RAFTMAP_EXHAUSTIVE=1` takes everything. A failure prints the
//! command that reproduces it.

#![allow(
    clippy::panic,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::print_stdout,
    reason = "all of this is a test, also what stands outside of #[test] functions"
)]

mod bounds;
mod damage;
mod explore;
mod failing_calls;
mod failing_syncs;
mod flipped_bits;
mod full_disk;
mod growth;
mod history;
mod random;
mod reappearing_frames;
mod recycling;
mod stray_writes;
mod tables;
mod world;

/// Whether the run is exhaustive.
fn exhaustive() -> bool {
    std::env::var_os("RAFTMAP_EXHAUSTIVE").is_some()
}

/// `few`, or `all` in an exhaustive run.
fn sample(few: u64, all: u64) -> u64 {
    if exhaustive() { all } else { few }
}
