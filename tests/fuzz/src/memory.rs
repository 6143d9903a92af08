//! A counting allocator, with which a target bounds the memory of a piece of work.

use peak_alloc::PeakAlloc;

#[global_allocator]
static HEAP: PeakAlloc = PeakAlloc;

/// The heap bytes that any decoder may use beyond a multiple of its input's size.
pub const SLACK: usize = 64 * 1024;

/// Runs `work`, and panics if its peak heap usage exceeds the usage before it by more than `bound` bytes.
pub fn within<T>(bound: usize, label: &str, work: impl FnOnce() -> T) -> T {
    let (result, taken) = taken(work);
    assert!(taken <= bound, "{label}: {taken} bytes of heap, {bound} are allowed");
    result
}

/// Runs `work`, and returns its peak heap usage in bytes.
pub fn taken<T>(work: impl FnOnce() -> T) -> (T, usize) {
    raftmap_process::heap::use_global_allocator();
    HEAP.reset_peak_usage();
    let before = HEAP.current_usage();
    let result = work();
    (result, HEAP.peak_usage().saturating_sub(before))
}
