//! The send queue of a stream: bounded in bytes, never blocking the sender, and drained in batches.
//!
//! Small parts are copied into one buffer, so that a hundred small frames cost one write. Large parts are not copied.

use std::collections::VecDeque;
use std::sync::Mutex;

use bytes::{Bytes, BytesMut};
use tokio::sync::Notify;

use crate::frame::{self, HEADER_LEN};
use crate::supervise::lock;

/// Parts up to this size are copied: the copy costs less than a chunk of their own would.
const COPY_MAX: usize = 4 * 1024;

/// Why a frame was not queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejected {
    /// The queue is closed: there is no connection.
    Closed,
    /// The frame would exceed the queue's byte limit or the frame size limit.
    Full,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    /// Limit on the bytes of all queued frames, including headers.
    pub(crate) queue: usize,
    /// Limit on the payload bytes of one frame.
    pub(crate) frame: usize,
}

/// A FIFO queue of encoded frames.
#[derive(Debug)]
pub(crate) struct SendQueue {
    bounds: Bounds,
    state: Mutex<State>,
    ready: Notify,
}

#[derive(Debug, Default)]
struct State {
    open: bool,
    /// Bytes in `chunks` and `tail`.
    queued: usize,
    /// Bytes taken by the writer and perhaps not yet written. They still count towards the limit.
    taken: usize,
    chunks: VecDeque<Bytes>,
    tail: BytesMut,
}

impl SendQueue {
    /// Creates a closed queue.
    pub(crate) fn new(bounds: Bounds) -> Self {
        SendQueue { bounds, state: Mutex::default(), ready: Notify::new() }
    }

    /// Opens the queue for a new stream, discarding frames left from the previous stream.
    pub(crate) fn open(&self) {
        *lock(&self.state) = State { open: true, ..State::default() };
    }

    /// Rejects frames from now on, and discards the queued ones.
    pub(crate) fn close(&self) {
        *lock(&self.state) = State::default();
    }

    pub(crate) fn limit(&self) -> usize {
        self.bounds.queue
    }

    /// Adds one frame whose payload is the concatenation of `parts`.
    pub(crate) fn push(&self, kind: u8, parts: &[Bytes]) -> Result<(), Rejected> {
        self.push_leaving(0, kind, parts)
    }

    /// As `push`, but only if `spare` bytes stay free afterwards. An empty queue ignores `spare`.
    pub(crate) fn push_leaving(&self, spare: usize, kind: u8, parts: &[Bytes]) -> Result<(), Rejected> {
        let length: usize = parts.iter().map(Bytes::len).sum();
        if length > self.bounds.frame {
            return Err(Rejected::Full);
        }
        let header = frame::header(kind, parts).ok_or(Rejected::Full)?;
        let mut state = lock(&self.state);
        if !state.open {
            return Err(Rejected::Closed);
        }
        let waiting = state.queued + state.taken;
        let spare = if waiting == 0 { 0 } else { spare };
        if waiting + HEADER_LEN + length > self.bounds.queue.saturating_sub(spare) {
            return Err(Rejected::Full);
        }
        let was_empty = state.queued == 0;
        state.queued += HEADER_LEN + length;
        state.add(&header, parts);
        drop(state);
        if was_empty {
            self.ready.notify_one();
        }
        Ok(())
    }

    /// Waits for frames and takes all of them. The previous batch now counts as written.
    pub(crate) async fn take(&self) -> Vec<Bytes> {
        self.take_up_to(usize::MAX).await
    }

    /// As `take`, but at most `most` bytes, which may end inside a frame. A batch counts towards the limit until all of it is
    /// written, so on a slow network a writer that takes everything halves the queue's capacity.
    pub(crate) async fn take_up_to(&self, most: usize) -> Vec<Bytes> {
        loop {
            if let Some(chunks) = lock(&self.state).take(most) {
                return chunks;
            }
            self.ready.notified().await;
        }
    }
}

impl State {
    fn add(&mut self, header: &[u8], parts: &[Bytes]) {
        self.tail.extend_from_slice(header);
        for part in parts {
            if part.len() <= COPY_MAX {
                self.tail.extend_from_slice(part);
            } else {
                self.flush_tail();
                self.chunks.push_back(part.clone());
            }
        }
    }

    fn flush_tail(&mut self) {
        if !self.tail.is_empty() {
            self.chunks.push_back(self.tail.split().freeze());
        }
    }

    fn take(&mut self, most: usize) -> Option<Vec<Bytes>> {
        self.taken = 0;
        if self.queued == 0 {
            return None;
        }
        self.flush_tail();
        self.taken = self.queued.min(most);
        self.queued -= self.taken;
        let (mut taken, mut left) = (Vec::new(), self.taken);
        while left > 0
            && let Some(mut chunk) = self.chunks.pop_front()
        {
            if chunk.len() > left {
                self.chunks.push_front(chunk.split_off(left));
            }
            left -= chunk.len();
            taken.push(chunk);
        }
        Some(taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::{Decoder, Frame};

    fn open(limit: usize) -> SendQueue {
        let queue = SendQueue::new(Bounds { queue: limit, frame: 1 << 20 });
        queue.open();
        queue
    }

    fn frames(chunks: &[Bytes]) -> Vec<Frame> {
        let mut decoder = Decoder::new(16..=255, 1 << 20);
        chunks.iter().for_each(|chunk| decoder.extend(chunk));
        std::iter::from_fn(|| decoder.next().unwrap()).collect()
    }

    #[tokio::test]
    async fn small_frames_leave_together_and_large_parts_uncopied() {
        let queue = open(1 << 20);
        let large = Bytes::from(vec![9; COPY_MAX + 1]);
        queue.push(16, &[Bytes::from_static(b"a"), Bytes::from_static(b"b")]).unwrap();
        queue.push(17, &[Bytes::from_static(b"c")]).unwrap();
        queue.push(18, &[Bytes::from_static(b"d"), large.clone()]).unwrap();
        queue.push(19, &[]).unwrap();
        let chunks = queue.take().await;
        assert_eq!(chunks.len(), 3);
        assert_eq!(chunks[1].as_ptr(), large.as_ptr(), "large parts are not copied");
        let seen: Vec<_> = frames(&chunks).iter().map(|frame| (frame.kind, frame.payload.len())).collect();
        assert_eq!(seen, [(16, 2), (17, 1), (18, COPY_MAX + 2), (19, 0)]);
    }

    #[tokio::test]
    async fn what_the_writer_holds_still_counts() {
        let queue = open(100);
        let payload = [Bytes::from_static(&[0; 34])];
        assert_eq!(queue.push(16, &payload), Ok(()));
        assert_eq!(queue.push(16, &payload), Ok(()));
        assert_eq!(queue.push(16, &payload), Err(Rejected::Full));
        queue.take().await;
        assert_eq!(queue.push(16, &payload), Err(Rejected::Full), "the writer may still hold them");
        assert!(lock(&queue.state).take(usize::MAX).is_none());
        assert_eq!(queue.push(16, &payload), Ok(()), "the writer came back, so they are written");
    }

    #[tokio::test]
    async fn what_is_taken_in_parts_makes_room_in_parts() {
        let queue = open(4 * (COPY_MAX + 100));
        let payload = |byte| [Bytes::from(vec![byte; COPY_MAX + 1])];
        (0..4).for_each(|byte| queue.push(16, &payload(byte)).unwrap());
        let mut chunks = queue.take_up_to(5_000).await;
        assert_eq!(chunks.concat().len(), 5_000);
        assert_eq!(queue.push(16, &payload(4)), Err(Rejected::Full));
        chunks.extend(queue.take_up_to(1).await);
        assert_eq!(queue.push(16, &payload(4)), Ok(()), "the first part is written");
        chunks.extend(queue.take().await);
        let seen: Vec<_> = frames(&chunks).into_iter().map(|frame| [frame.payload]).collect();
        assert!(seen == [0, 1, 2, 3, 4].map(payload));
    }

    #[test]
    fn what_leaves_room_is_refused_before_what_need_not() {
        let queue = open(100);
        let payload = [Bytes::from_static(&[0; 34])];
        assert_eq!(queue.push_leaving(99, 16, &payload), Ok(()), "the queue was empty");
        assert_eq!(queue.push_leaving(25, 16, &payload), Err(Rejected::Full));
        assert_eq!(queue.push(16, &payload), Ok(()));
    }

    #[test]
    fn a_closed_queue_takes_nothing_and_forgets() {
        let queue = open(1000);
        queue.push(16, &[Bytes::from_static(b"old")]).unwrap();
        queue.close();
        assert_eq!(queue.push(16, &[]), Err(Rejected::Closed));
        queue.open();
        assert!(
            lock(&queue.state).take(usize::MAX).is_none(),
            "a new stream starts with nothing of the old one"
        );
    }

    #[test]
    fn a_frame_over_its_own_limit_is_refused() {
        let queue = SendQueue::new(Bounds { queue: 1000, frame: 3 });
        queue.open();
        assert_eq!(queue.push(16, &[Bytes::from_static(b"1234")]), Err(Rejected::Full));
        assert_eq!(queue.push(16, &[Bytes::from_static(b"123")]), Ok(()));
    }
}
