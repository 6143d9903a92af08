//! One heap for the pages and the cached blocks of all maps in a process, whichever thread allocates them.
//!
//! glibc gives each thread an *arena*, and only that arena's threads can reuse what is freed in it. An arena also keeps
//! its first 64 MiB mapped for good. The library's threads come and go, and each takes whichever arena is free. So a map
//! that is loaded again and again would leave its size behind in every arena, until the process is out of memory.
//!
//! The allocator's settings belong to the program. A map's pages and blocks, which are most of its memory, are
//! therefore [`SharedBytes`] in a heap of the library's own. That heap maps *segments* from the system as it grows, and
//! unmaps those that have become empty.
//!
//! The program's allocator serves instead on systems without glibc, and whenever no segment can be mapped. Under
//! `ulimit -v`, an arena may still have space then.

#![allow(unsafe_code)] // `Arc` takes no allocator on stable Rust; the argument stands beside each call

use std::alloc::{self, Layout};
use std::cell::Cell;
use std::ops::Deref;
use std::ptr::{self, NonNull};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::{fmt, slice};

use dlmalloc::Dlmalloc;

use crate::fork::{Origin, PerProcess};
use crate::lock;

/// A new segment adds one part in this many to the heap, so that a large heap has few segments.
const GROWTH_DIVISOR: usize = 16;
/// The least size that a new segment aims at.
const SEGMENT_BYTES_MIN: usize = 256 << 10;
/// The greatest size that a new segment aims at. Other threads wait while a segment is unmapped.
const SEGMENT_BYTES_MAX: usize = 16 << 20;
/// The heap looks for empty segments each time its use has fallen by this many bytes. That is several of the longest
/// values, so that overwriting one does not map and unmap a segment each time.
const TRIM_STEP_BYTES: usize = 4 << 20;
/// The heap also looks once the fall is this many times what remains. Pages are freed in no order, so most segments of
/// a closing map become empty only with its last pages.
const TRIM_FALL_RATIO: usize = 4;

/// Whether new bytes come from the library's heap.
static USES_OWN_HEAP: AtomicBool =
    AtomicBool::new(cfg!(all(target_os = "linux", target_env = "gnu", not(miri))));

static HEAP: PerProcess<Heap> = PerProcess::new();

/// Makes all later [`SharedBytes`] come from the program's allocator. This is for tests that count its bytes.
pub fn use_global_allocator() {
    USES_OWN_HEAP.store(false, Ordering::Relaxed);
}

/// Reference-counted bytes, like an `Arc<[u8]>` in the library's heap.
pub struct SharedBytes {
    /// The start of the allocation, in which `length` bytes follow the header.
    header: NonNull<Header>,
    length: usize,
}

struct Header {
    references: AtomicUsize,
    /// The heap that has the allocation, or `None` for the program's allocator.
    heap: Option<&'static Heap>,
}

// SAFETY: as in an `Arc<[u8]>`, the count is atomic, and the bytes change only through their sole owner.
unsafe impl Send for SharedBytes {}
// SAFETY: as above.
unsafe impl Sync for SharedBytes {}

impl SharedBytes {
    /// Returns `length` zeros.
    #[inline]
    pub fn zeroed(length: usize) -> Self {
        let new = Self::uninitialized(length);
        // SAFETY: the allocation has `length` bytes there, and no other owner.
        unsafe { new.start().write_bytes(0, length) };
        new
    }

    /// Returns a copy of `first`, followed by `second`.
    #[inline]
    pub fn concat(first: &[u8], second: &[u8]) -> Self {
        let new = Self::uninitialized(first.len() + second.len());
        // SAFETY: the allocation is new, and exactly as long as both slices.
        unsafe {
            new.start().copy_from_nonoverlapping(first.as_ptr(), first.len());
            new.start().add(first.len()).copy_from_nonoverlapping(second.as_ptr(), second.len());
        }
        new
    }

    /// Allocates `length` bytes, all of which the caller must write before they are read.
    fn uninitialized(length: usize) -> Self {
        let layout = layout_of(length);
        let heap = USES_OWN_HEAP.load(Ordering::Relaxed).then(|| HEAP.get());
        let own = heap.and_then(|heap| heap.allocate(layout));

        // SAFETY: the layout is not empty, because it includes the header.
        let start = own.or_else(|| NonNull::new(unsafe { alloc::alloc(layout) }));
        let header = start.unwrap_or_else(|| alloc::handle_alloc_error(layout)).cast::<Header>();
        // SAFETY: the allocation is new, and has the size and the alignment for a header.
        unsafe { header.write(Header { references: AtomicUsize::new(1), heap: own.and(heap) }) };
        Self { header, length }
    }

    /// Returns the bytes for a change, unless they are shared.
    #[inline]
    pub fn get_mut(&mut self) -> Option<&mut [u8]> {
        // Acquire, so that the reads of all earlier owners precede the change.
        let is_unshared = self.header().references.load(Ordering::Acquire) == 1;
        // SAFETY: the only owner is borrowed exclusively for as long as the slice lives.
        is_unshared.then(|| unsafe { slice::from_raw_parts_mut(self.start(), self.length) })
    }

    /// Returns the number of owners.
    #[inline]
    pub fn reference_count(&self) -> usize {
        self.header().references.load(Ordering::Relaxed)
    }

    /// Returns whether both own the same allocation.
    #[inline]
    pub fn is_same_allocation(&self, other: &Self) -> bool {
        self.header == other.header
    }

    #[inline]
    fn header(&self) -> &Header {
        // SAFETY: the header is initialized, and lives for as long as any owner.
        unsafe { self.header.as_ref() }
    }

    #[inline]
    fn start(&self) -> *mut u8 {
        self.header.as_ptr().wrapping_add(1).cast()
    }

    /// Frees the allocation.
    ///
    /// # Safety
    /// The last owner is being dropped.
    unsafe fn free(&mut self) {
        let layout = layout_of(self.length);
        let start = self.header.as_ptr().cast();
        let heap = self.header().heap;
        // SAFETY: the header names the allocator that has returned `start` for this layout.
        unsafe {
            match heap {
                Some(heap) => heap.free(start, layout),
                None => alloc::dealloc(start, layout),
            }
        }
    }
}

/// Returns the layout of a header with `length` bytes after it.
fn layout_of(length: usize) -> Layout {
    Layout::from_size_align(size_of::<Header>().saturating_add(length), align_of::<Header>())
        .unwrap_or_else(|_| unreachable!("no page or block is as large as half of the address space"))
}

impl Clone for SharedBytes {
    #[inline]
    fn clone(&self) -> Self {
        // Only leaked clones could overflow the count, which would free bytes that are in use.
        if self.header().references.fetch_add(1, Ordering::Relaxed) > isize::MAX as usize {
            std::process::abort();
        }
        Self { header: self.header, length: self.length }
    }
}

impl Drop for SharedBytes {
    #[inline]
    fn drop(&mut self) {
        // Release and acquire, so that the reads of all owners precede the reuse of the memory.
        if self.header().references.fetch_sub(1, Ordering::AcqRel) == 1 {
            // SAFETY: this was the last owner.
            unsafe { self.free() };
        }
    }
}

impl Deref for SharedBytes {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        // SAFETY: the bytes are initialized, and cannot change while this owner is borrowed.
        unsafe { slice::from_raw_parts(self.start(), self.length) }
    }
}

impl AsRef<[u8]> for SharedBytes {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Default for SharedBytes {
    fn default() -> Self {
        Self::zeroed(0)
    }
}

impl fmt::Debug for SharedBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        <[u8]>::fmt(self, f)
    }
}

/// The heap of one process.
struct Heap {
    origin: Origin,
    state: Mutex<HeapState>,
}

struct HeapState {
    allocator: Dlmalloc<Segments>,
    /// The size of all allocations.
    used_bytes: usize,
    /// By how many bytes the use is below its peak since the heap was last trimmed.
    fallen_bytes: usize,
}

impl Default for Heap {
    fn default() -> Self {
        let allocator = Dlmalloc::new_with_allocator(Segments::default());
        Self {
            origin: Origin::current(),
            state: Mutex::new(HeapState { allocator, used_bytes: 0, fallen_bytes: 0 }),
        }
    }
}

impl Heap {
    /// Returns `None` if the heap is full, and the system refuses a further segment.
    fn allocate(&self, layout: Layout) -> Option<NonNull<u8>> {
        let mut state = lock(&self.state);
        // SAFETY: the size and the alignment are those of a layout that is not empty.
        let start = NonNull::new(unsafe { state.allocator.malloc(layout.size(), layout.align()) })?;

        state.used_bytes += layout.size();
        state.fallen_bytes = state.fallen_bytes.saturating_sub(layout.size());
        Some(start)
    }

    /// # Safety
    /// [`allocate`](Self::allocate) has returned `start` for `layout`, and nothing uses that memory again.
    unsafe fn free(&self, start: *mut u8, layout: Layout) {
        // A forked child leaves its parent's heap alone, which a thread that it lacks may have locked.
        if self.origin.is_ancestor() {
            return;
        }

        let mut state = lock(&self.state);
        // SAFETY: the caller vouches for the allocation.
        unsafe { state.allocator.free(start, layout.size(), layout.align()) };

        state.used_bytes -= layout.size();
        state.fallen_bytes += layout.size();
        if state.fallen_bytes >= TRIM_STEP_BYTES.min(TRIM_FALL_RATIO * state.used_bytes) {
            state.fallen_bytes = 0;
            // SAFETY: a trim unmaps only memory that is free.
            unsafe { state.allocator.trim(0) };
        }
    }
}

/// Maps and unmaps the segments of a heap.
#[derive(Default)]
struct Segments {
    /// The size of all segments.
    mapped_bytes: Cell<usize>,
    /// The tag of the newest segment. The allocator joins neighbours with equal tags, and could then unmap neither
    /// without the other. So each segment has its own, which is even, because an odd tag forbids unmapping.
    tag: Cell<u32>,
}

// SAFETY: `alloc` returns new private mappings, which are page-aligned and zeroed, and stay until they are freed.
unsafe impl dlmalloc::Allocator for Segments {
    fn alloc(&self, needed: usize) -> (*mut u8, usize, u32) {
        // A multiple of what is needed leaves no large rest unused, if more long values follow.
        let wanted = (self.mapped_bytes.get() / GROWTH_DIVISOR).clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX);
        let size = needed * (wanted / needed).max(1);

        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: the system chooses the address, so the mapping replaces nothing.
        let start =
            unsafe { libc::mmap(ptr::null_mut(), size, access, libc::MAP_PRIVATE | libc::MAP_ANON, -1, 0) };
        if start == libc::MAP_FAILED {
            return (ptr::null_mut(), 0, 0);
        }

        self.mapped_bytes.set(self.mapped_bytes.get() + size);
        self.tag.set(self.tag.get().wrapping_add(2));
        (start.cast(), size, self.tag.get())
    }

    fn remap(&self, _start: *mut u8, _old_size: usize, _new_size: usize, _can_move: bool) -> *mut u8 {
        ptr::null_mut()
    }

    fn free_part(&self, start: *mut u8, old_size: usize, new_size: usize) -> bool {
        self.free(start.wrapping_add(new_size), old_size - new_size)
    }

    #[allow(clippy::not_unsafe_ptr_arg_deref, reason = "the trait declares the method safe")]
    fn free(&self, start: *mut u8, size: usize) -> bool {
        // SAFETY: only the allocator calls this, for memory that it has from `alloc` and no longer uses.
        let is_unmapped = unsafe { libc::munmap(start.cast(), size) } == 0;
        if is_unmapped {
            self.mapped_bytes.set(self.mapped_bytes.get() - size);
        }
        is_unmapped
    }

    fn can_release_part(&self, _tag: u32) -> bool {
        true
    }

    fn allocates_zeros(&self) -> bool {
        true
    }

    fn page_size(&self) -> usize {
        // The allocator maps and unmaps multiples of 64 KiB, which are whole pages on every supported system.
        64 << 10
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mapped_bytes(heap: &Heap) -> usize {
        lock(&heap.state).allocator.allocator().mapped_bytes.get()
    }

    #[test]
    fn bytes_change_only_while_they_have_one_owner() {
        let mut bytes = SharedBytes::concat(b"ab", b"c");
        let clone = bytes.clone();
        assert!(bytes.get_mut().is_none() && bytes.is_same_allocation(&clone));

        std::thread::spawn(move || assert_eq!(&*clone, b"abc")).join().unwrap();
        bytes.get_mut().unwrap()[0] = b'x';
        assert_eq!((&*bytes, bytes.reference_count()), (&b"xbc"[..], 1));

        drop(bytes);
        assert_eq!((&*SharedBytes::zeroed(3), &*SharedBytes::default()), (&[0; 3][..], &[][..]));
    }

    #[test]
    fn a_heap_maps_little_more_than_it_holds_and_unmaps_what_is_freed_around_a_survivor() {
        const TOTAL: usize = 48 << 20;
        let heap = Heap::default();
        for length in [1_000, 70_000, 600_000, 1 << 20] {
            let layout = layout_of(length);
            let mut starts: Vec<_> = (0..TOTAL / length).map(|_| heap.allocate(layout).unwrap()).collect();
            assert!(mapped_bytes(&heap) < TOTAL / 4 * 5, "{} bytes for {length}", mapped_bytes(&heap));

            let _survivor = starts.swap_remove(starts.len() / 2);
            for start in starts {
                // SAFETY: each allocation is freed once.
                unsafe { heap.free(start.as_ptr(), layout) };
            }
            assert!(mapped_bytes(&heap) < TOTAL / 4, "{} bytes after {length}", mapped_bytes(&heap));
        }
    }

    #[test]
    fn a_heap_that_is_emptied_in_no_order_unmaps_its_segments() {
        const COUNT: usize = 20_000;
        let heap = Heap::default();
        let layout = layout_of(500);
        let starts: Vec<_> = (0..COUNT).map(|_| heap.allocate(layout).unwrap()).collect();
        for number in 0..COUNT {
            // SAFETY: the step is a prime, so each allocation is freed once.
            unsafe { heap.free(starts[number * 7_919 % COUNT].as_ptr(), layout) };
        }
        assert!(mapped_bytes(&heap) <= SEGMENT_BYTES_MIN, "{} bytes", mapped_bytes(&heap));
    }

    #[test]
    fn a_forked_child_frees_nothing_in_the_heap_of_its_parent() {
        let heap = Heap { origin: Origin::ANCESTOR, ..Heap::default() };
        let start = heap.allocate(layout_of(1)).unwrap();
        // SAFETY: the allocation is freed once.
        unsafe { heap.free(start.as_ptr(), layout_of(1)) };
        assert_eq!(lock(&heap.state).used_bytes, layout_of(1).size());
    }
}
