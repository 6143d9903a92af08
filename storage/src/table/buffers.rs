//! The buffers of evicted blocks, kept for the next ones.
//!
//! Blocks are read by many threads, and an allocator gives each thread a heap that seldom shrinks. If every block had a new
//! allocation, each heap would in time grow to the share of the cache that its thread once had, and their sum far beyond the cache.

use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;

/// The most spare buffers. An eviction and the next read follow each other closely.
const POOLED_BUFFERS_MAX: usize = 64;
/// Buffers are a multiple of this long, so that similar blocks fit into each other's.
const BUFFER_SIZE_STEP: usize = 256;
/// The most bytes of all spares.
const BUFFER_POOL_TOTAL_BYTES_MAX: usize = 4 << 20;

/// Spare buffers. Clones share them.
#[derive(Clone, Default)]
pub(super) struct BufferPool(Arc<Mutex<Vec<Vec<u8>>>>);

/// A buffer that becomes a spare when it is dropped.
pub(super) struct PooledBuffer {
    bytes: Vec<u8>,
    length: usize,
    spares: BufferPool,
}

impl BufferPool {
    /// A buffer of `length` bytes with any content. It takes at most [`allocated_bytes_for`] that length.
    pub(super) fn take(&self, length: usize) -> PooledBuffer {
        let mut spares = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let fitting =
            spares.iter().rposition(|spare| (length..=allocated_bytes_for(length)).contains(&spare.len()));
        let spare = fitting.map(|at| spares.remove(at));
        drop(spares);
        let bytes = spare.unwrap_or_else(|| vec![0; length.next_multiple_of(BUFFER_SIZE_STEP)]);
        PooledBuffer { bytes, length, spares: self.clone() }
    }
}

/// The most memory of a buffer for this many bytes.
pub(super) fn allocated_bytes_for(length: usize) -> usize {
    length + BUFFER_SIZE_STEP.max(length / 16)
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[..self.length]
    }
}

impl AsMut<[u8]> for PooledBuffer {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[..self.length]
    }
}

impl From<PooledBuffer> for Bytes {
    fn from(buffer: PooledBuffer) -> Self {
        Self::from_owner(buffer)
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let mut spares = self.spares.0.lock().unwrap_or_else(PoisonError::into_inner);
        spares.push(std::mem::take(&mut self.bytes));
        while spares.len() > POOLED_BUFFERS_MAX
            || spares.iter().map(Vec::len).sum::<usize>() > BUFFER_POOL_TOTAL_BYTES_MAX
        {
            spares.remove(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spares_above_the_limit_of_bytes_displace_the_oldest() {
        let pool = BufferPool::default();
        let half = BUFFER_POOL_TOTAL_BYTES_MAX / 2;
        let mut buffers = [(); 3].map(|()| pool.take(half));
        for (buffer, mark) in buffers.iter_mut().zip(1..) {
            buffer.as_mut()[0] = mark;
        }
        drop(buffers);
        let marks: Vec<_> = pool.0.lock().unwrap().iter().map(|spare| spare[0]).collect();
        assert_eq!(marks, [2, 3]);
    }
}
