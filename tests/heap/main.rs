//! What the map (`map`) and its sessions (`sessions`) take of the heap, counted by the allocator.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test that cannot go on has failed"
)]

mod counted;
mod map;
mod sessions;
