//! The buffers into which blocks are read.
//!
//! Many threads read blocks, so the buffers lie in the [heap](raftmap_process::heap) that all threads share. Otherwise
//! each thread's own heap would grow to the largest part of the block cache that it ever filled.

use bytes::Bytes;
use raftmap_process::heap::SharedBytes;

/// The least allowance for the gap that a buffer leaves beside it in the heap, in bytes.
const GAP_BYTES_MIN: usize = 256;

/// The allowance for a long buffer is one part in this many of its length.
const GAP_DIVISOR: usize = 16;

/// A buffer that has one owner until it becomes [`Bytes`].
pub(super) struct BlockBuffer(SharedBytes);

impl BlockBuffer {
    pub(super) fn new(length: usize) -> Self {
        Self(SharedBytes::zeroed(length))
    }
}

/// Returns the memory that the block cache charges for a buffer of `length` bytes.
pub(super) fn allocated_bytes_for(length: usize) -> usize {
    length + GAP_BYTES_MIN.max(length / GAP_DIVISOR)
}

impl AsRef<[u8]> for BlockBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl AsMut<[u8]> for BlockBuffer {
    fn as_mut(&mut self) -> &mut [u8] {
        self.0.get_mut().unwrap_or_else(|| unreachable!("a buffer is never cloned"))
    }
}

impl From<BlockBuffer> for Bytes {
    fn from(buffer: BlockBuffer) -> Self {
        Self::from_owner(buffer.0)
    }
}
