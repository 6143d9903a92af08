//! A pool that reuses the buffers of evicted blocks for the next blocks that are read.
//!
//! Many threads read blocks, and the allocator gives each thread a heap that seldom shrinks. If every block had a new
//! allocation, each heap would grow to the largest part of the block cache that its thread ever filled. Together, the
//! heaps would take far more memory than the cache's capacity.

use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;

/// The maximum number of spare buffers. Few are needed, because an eviction and the next read follow each other
/// closely.
const POOLED_BUFFERS_MAX: usize = 64;

/// Buffer lengths are rounded up to a multiple of this many bytes, so that blocks of similar size can reuse each
/// other's buffers.
const BUFFER_SIZE_STEP: usize = 256;

/// A long buffer may exceed the requested length by one part in this many.
const BUFFER_SLACK_DIVISOR: usize = 16;

/// The maximum total size of the spare buffers.
const BUFFER_POOL_TOTAL_BYTES_MAX: usize = 4 << 20;

/// The spare buffers, oldest first. Clones share the pool.
#[derive(Clone, Default)]
pub(super) struct BufferPool(Arc<Mutex<Vec<Vec<u8>>>>);

/// A buffer that returns to its pool when it is dropped.
pub(super) struct PooledBuffer {
    /// The allocation, which may be longer than requested.
    bytes: Vec<u8>,
    /// The requested length. Only this prefix of `bytes` is exposed.
    length: usize,
    spares: BufferPool,
}

impl BufferPool {
    /// Returns a buffer of `length` bytes with arbitrary content. Its allocation is at most [`allocated_bytes_for`]
    /// that length.
    pub(super) fn take(&self, length: usize) -> PooledBuffer {
        let bytes = match self.take_spare(length) {
            Some(spare) => spare,
            None => vec![0; length.next_multiple_of(BUFFER_SIZE_STEP)],
        };
        PooledBuffer { bytes, length, spares: self.clone() }
    }

    /// Removes and returns the most recent spare that holds `length` bytes and wastes little.
    #[inline]
    fn take_spare(&self, length: usize) -> Option<Vec<u8>> {
        let suitable_lengths = length..=allocated_bytes_for(length);
        let mut spares = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let position = spares.iter().rposition(|spare| suitable_lengths.contains(&spare.len()))?;
        Some(spares.remove(position))
    }
}

/// Returns the most memory that a buffer for `length` bytes may occupy. The block cache charges this amount.
pub(super) fn allocated_bytes_for(length: usize) -> usize {
    length + BUFFER_SIZE_STEP.max(length / BUFFER_SLACK_DIVISOR)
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

        // Free the oldest spares until the pool is within both limits.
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
