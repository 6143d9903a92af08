//! What the map (`map`) and its sessions (`sessions`) take of the heap, counted by the allocator.

#![allow(clippy::expect_used, clippy::panic, reason = "a test that cannot go on has failed")]

mod map;
mod sessions;

use std::sync::{Mutex, MutexGuard, PoisonError};

use peak_alloc::PeakAlloc;

#[global_allocator]
static HEAP: PeakAlloc = PeakAlloc;

/// One test at a time: the heap is everybody's.
fn alone() -> MutexGuard<'static, ()> {
    static ALONE: Mutex<()> = Mutex::new(());
    ALONE.lock().unwrap_or_else(PoisonError::into_inner)
}
