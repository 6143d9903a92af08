//! The send queue of a stream: bounded in bytes, never blocking the sender, and drained in batches.
//!
//! Any thread may push frames into a [`SendQueue`]. One task, the *writer*, takes the queued bytes and writes them to a
//! QUIC stream. The queue keeps the writer's work small in two ways:
//!
//! - A payload is given as a list of *parts*. Headers and small parts are copied into one buffer, so that a hundred
//!   small frames cost one write. Large parts are queued without a copy.
//! - Small messages can be packed into a *shared frame*, which saves a header and a checksum for each. The shared frame
//!   accepts messages until it is full, another frame is pushed, or the writer takes it.
//!
//! The queued bytes lie in three places, from the oldest to the newest:
//!
//! ```text
//! chunks                 tail                            shared frame
//! ready for the writer | small parts being collected   | a payload that has no header yet
//! ```
//!
//! What the writer takes at once is a *batch*. A batch still counts towards the queue's capacity until the writer asks
//! for the next batch. A push may also demand `spare` bytes, its *headroom*, that must stay free for more important
//! frames. For example, with a capacity of 100 bytes, a batch of 30 and 20 queued, a frame of 40 bytes fits without
//! headroom, but not with a headroom of 25.

use std::collections::VecDeque;
use std::sync::Mutex;

use bytes::{Bytes, BytesMut};
use tokio::sync::Notify;

use crate::frame::{self, HEADER_LEN};
use crate::supervise::lock;

/// The largest part that is copied, in bytes. Up to this size, a copy costs less than a separate chunk.
const COPIED_PART_BYTES_MAX: usize = 4 * 1024;

/// Limits the cost of yielding in [`SendQueue::take_batch`] for a sender of single messages. A batch is *lone* if no
/// further message has joined it while the writer yielded. After this many lone batches in a row, the writer yields
/// only once in this many batches.
const LONE_MESSAGES_PER_COALESCE_RETRY: u32 = 16;

/// The largest payload of a frame that several small messages share, in bytes.
pub const PACK_BYTES_MAX: usize = 48 * 1024;

/// Why a frame was not queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EnqueueError {
    /// The queue is closed: there is no connection.
    Closed,
    /// The frame would exceed the queue's byte limit or the frame size limit.
    Full,
}

/// The size limits of a [`SendQueue`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct SendQueueLimits {
    /// Limit on the bytes of all queued frames, including headers.
    pub(crate) queue: usize,
    /// Limit on the payload bytes of one frame.
    pub(crate) frame: usize,
}

/// A FIFO queue of encoded frames, with any number of senders and one writer.
#[derive(Debug)]
pub(crate) struct SendQueue {
    bounds: SendQueueLimits,
    state: Mutex<SendQueueState>,
    /// Wakes the writer when the queue ceases to be empty.
    ready: Notify,
}

/// The contents of a [`SendQueue`].
#[derive(Debug, Default)]
struct SendQueueState {
    /// Whether the queue accepts frames, which it does while it has a stream.
    open: bool,
    /// The bytes that the writer has yet to take, including the future header of the shared frame.
    queued: usize,
    /// The bytes of the writer's latest batch. They may not have been written yet, so they count towards the limit
    /// until the writer asks for more.
    taken: usize,
    /// The oldest queued bytes, ready for the writer.
    chunks: VecDeque<Bytes>,
    /// The headers and small parts that follow `chunks`, copied into one buffer.
    tail: BytesMut,
    /// The kind and the payload so far of the shared frame, which follows `tail`. The payload is empty if there is no
    /// shared frame.
    pack: (u8, BytesMut),
    /// The number of lone batches in a row: calls of [`SendQueue::take_batch`] in which no further message has arrived.
    empty_gathers: u32,
}

impl SendQueue {
    /// Creates a closed queue.
    pub(crate) fn new(bounds: SendQueueLimits) -> Self {
        SendQueue { bounds, state: Mutex::default(), ready: Notify::new() }
    }

    /// Opens the queue for a new stream, discarding frames left from the previous stream.
    pub(crate) fn open(&self) {
        *lock(&self.state) = SendQueueState { open: true, ..SendQueueState::default() };
    }

    /// Rejects frames from now on, and discards the queued ones.
    pub(crate) fn close(&self) {
        *lock(&self.state) = SendQueueState::default();
    }

    /// Returns the limit on the bytes of all queued frames.
    pub(crate) fn capacity_bytes(&self) -> usize {
        self.bounds.queue
    }

    /// Adds one frame whose payload is the concatenation of `parts`.
    pub(crate) fn push(&self, kind: u8, parts: &[Bytes]) -> Result<(), EnqueueError> {
        self.push_if_headroom_remains(0, kind, parts)
    }

    /// Adds one frame whose payload is the concatenation of `parts`, but only if `spare` bytes of the queue stay free
    /// afterwards. An empty queue ignores `spare`.
    pub(crate) fn push_if_headroom_remains(
        &self,
        spare: usize,
        kind: u8,
        parts: &[Bytes],
    ) -> Result<(), EnqueueError> {
        let length: usize = parts.iter().map(Bytes::len).sum();
        if length > self.bounds.frame {
            return Err(EnqueueError::Full);
        }

        let header = frame::header(kind, parts).ok_or(EnqueueError::Full)?;

        let mut state = lock(&self.state);
        let was_empty = state.queued == 0;
        state.reserve(HEADER_LEN + length, self.bounds.queue, spare)?;

        // The shared frame is older, so it must come first.
        state.finish_shared_frame();
        state.add(&header, parts);
        drop(state);

        // The writer sleeps only on an empty queue.
        if was_empty {
            self.ready.notify_one();
        }
        Ok(())
    }

    /// Appends `message` to the shared frame. If there is no shared frame of this `kind`, or the message does not fit,
    /// begins a new shared frame. `start` is a prefix that each shared frame has once, so the payload becomes `start`,
    /// `message`, `message`, and so on.
    ///
    /// Fails unless `spare` bytes of the queue stay free afterwards. An empty queue ignores `spare`.
    pub(crate) fn push_into_shared_frame(
        &self,
        spare: usize,
        kind: u8,
        start: &[u8],
        message: &[u8],
    ) -> Result<(), EnqueueError> {
        let payload_max = PACK_BYTES_MAX.min(self.bounds.frame);
        if start.len() + message.len() > payload_max {
            return Err(EnqueueError::Full);
        }

        let mut state = lock(&self.state);
        let was_empty = state.queued == 0;
        if state.shared_frame_accepts(kind, message.len(), payload_max) {
            state.reserve(message.len(), self.bounds.queue, spare)?;
        } else {
            state.reserve(HEADER_LEN + start.len() + message.len(), self.bounds.queue, spare)?;
            state.begin_shared_frame(kind, start);
        }

        let (_, payload) = &mut state.pack;
        payload.extend_from_slice(message);
        drop(state);

        // The writer sleeps only on an empty queue.
        if was_empty {
            self.ready.notify_one();
        }
        Ok(())
    }

    /// Waits for frames and takes all of them. The previous batch now counts as written.
    pub(crate) async fn take(&self) -> Vec<Bytes> {
        self.take_up_to(usize::MAX).await
    }

    /// Waits for frames and takes all of them, but first yields to the runtime's other tasks, so that their messages
    /// leave in the same packets.
    ///
    /// Yielding costs a pass through the runtime's scheduler and a system call. While it gathers no further messages,
    /// it is therefore tried only now and then.
    pub(crate) async fn take_batch(&self) -> Vec<Bytes> {
        // Wait for the first message.
        let (queued_before, lone_batches) = loop {
            {
                let mut state = lock(&self.state);
                state.taken = 0;
                if state.queued > 0 {
                    break (state.queued, state.empty_gathers);
                }
            }
            self.ready.notified().await;
        };

        let should_yield = lone_batches < LONE_MESSAGES_PER_COALESCE_RETRY
            || lone_batches.is_multiple_of(LONE_MESSAGES_PER_COALESCE_RETRY);
        if should_yield {
            raftmap_process::held::yield_now().await;
        }

        // Remember whether further messages have arrived in the meantime.
        {
            let mut state = lock(&self.state);
            let has_grown = state.queued > queued_before;
            state.empty_gathers = if has_grown { 0 } else { lone_batches.wrapping_add(1) };
        }

        self.take().await
    }

    /// Waits for frames and takes at most `most` bytes, which may end inside a frame. The previous batch now counts as
    /// written.
    ///
    /// A batch counts towards the limit until all of it is written. On a slow network, a writer that always took
    /// everything would therefore halve the queue's usable capacity.
    pub(crate) async fn take_up_to(&self, most: usize) -> Vec<Bytes> {
        loop {
            if let Some(chunks) = lock(&self.state).take(most) {
                return chunks;
            }
            self.ready.notified().await;
        }
    }
}

impl SendQueueState {
    /// Counts `bytes` as queued, which the caller must then add. Fails if the queue is closed, or if less than
    /// `spare` of its `capacity` would stay free. An empty queue ignores `spare`.
    #[inline]
    fn reserve(&mut self, bytes: usize, capacity: usize, spare: usize) -> Result<(), EnqueueError> {
        if !self.open {
            return Err(EnqueueError::Closed);
        }

        let used = self.queued + self.taken;
        let usable = if used == 0 { capacity } else { capacity.saturating_sub(spare) };
        if used + bytes > usable {
            return Err(EnqueueError::Full);
        }

        self.queued += bytes;
        Ok(())
    }

    /// Returns whether there is a shared frame of `kind` that stays within `payload_max` if it grows by `bytes`.
    #[inline]
    fn shared_frame_accepts(&self, kind: u8, bytes: usize, payload_max: usize) -> bool {
        let (shared_kind, payload) = &self.pack;
        !payload.is_empty() && *shared_kind == kind && payload.len() + bytes <= payload_max
    }

    /// Finishes the current shared frame, and begins a new one of `kind` whose payload starts with `start`.
    #[inline]
    fn begin_shared_frame(&mut self, kind: u8, start: &[u8]) {
        self.finish_shared_frame();

        let (shared_kind, payload) = &mut self.pack;
        *shared_kind = kind;
        payload.extend_from_slice(start);
    }

    /// Appends an encoded frame, copying its header and its small parts. The caller accounts for the bytes.
    fn add(&mut self, header: &[u8], parts: &[Bytes]) {
        self.tail.extend_from_slice(header);

        for part in parts {
            if part.len() <= COPIED_PART_BYTES_MAX {
                self.tail.extend_from_slice(part);
            } else {
                self.flush_tail();
                self.chunks.push_back(part.clone());
            }
        }
    }

    /// Gives the shared frame, if there is one, its header and appends it like any other frame.
    fn finish_shared_frame(&mut self) {
        let (kind, payload) = &mut self.pack;
        if payload.is_empty() {
            return;
        }

        // Only a payload of 4 GiB or more has no header, and a shared frame is far shorter.
        let parts = [payload.split().freeze()];
        if let Some(header) = frame::header(*kind, &parts) {
            self.add(&header, &parts);
        }
    }

    /// Moves the copied bytes in `tail` to the end of `chunks`.
    fn flush_tail(&mut self) {
        if !self.tail.is_empty() {
            self.chunks.push_back(self.tail.split().freeze());
        }
    }

    /// Releases the previous batch, and takes up to `most` bytes as the next batch. Returns `None` if nothing is
    /// queued.
    fn take(&mut self, most: usize) -> Option<Vec<Bytes>> {
        self.taken = 0;
        if self.queued == 0 {
            return None;
        }

        // Gather all queued bytes in `chunks`.
        self.finish_shared_frame();
        self.flush_tail();

        self.taken = self.queued.min(most);
        self.queued -= self.taken;

        // Move whole chunks into the batch, and split the last chunk if it is too long.
        let mut batch = Vec::new();
        let mut left = self.taken;
        while left > 0
            && let Some(mut chunk) = self.chunks.pop_front()
        {
            if chunk.len() > left {
                self.chunks.push_front(chunk.split_off(left));
            }
            left -= chunk.len();
            batch.push(chunk);
        }

        Some(batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::{Frame, FrameDecoder};

    fn open(limit: usize) -> SendQueue {
        let queue = SendQueue::new(SendQueueLimits { queue: limit, frame: 1 << 20 });
        queue.open();
        queue
    }

    fn frames(chunks: &[Bytes]) -> Vec<Frame> {
        let mut decoder = FrameDecoder::new(16..=255, 1 << 20);
        for chunk in chunks.iter() {
            decoder.extend(chunk);
        }
        std::iter::from_fn(|| decoder.next().unwrap()).collect()
    }

    #[tokio::test]
    async fn small_frames_are_coalesced_and_large_parts_are_not_copied() {
        let queue = open(1 << 20);
        let large = Bytes::from(vec![9; COPIED_PART_BYTES_MAX + 1]);
        queue.push(16, &[Bytes::from_static(b"a"), Bytes::from_static(b"b")]).unwrap();
        queue.push(17, &[Bytes::from_static(b"c")]).unwrap();
        queue.push(18, &[Bytes::from_static(b"d"), large.clone()]).unwrap();
        queue.push(19, &[]).unwrap();
        let chunks = queue.take().await;
        assert_eq!(chunks.len(), 3);
        assert_eq!(chunks[1].as_ptr(), large.as_ptr(), "large parts are not copied");
        let seen: Vec<_> = frames(&chunks).iter().map(|frame| (frame.kind, frame.payload.len())).collect();
        assert_eq!(seen, [(16, 2), (17, 1), (18, COPIED_PART_BYTES_MAX + 2), (19, 0)]);
    }

    #[tokio::test]
    async fn the_send_queue_waits_to_coalesce_concurrent_messages_but_rarely_for_lone_messages() {
        let queue = open(1 << 20);
        let yields = |count, has_company: bool| {
            let yields_once = |_: &u32| {
                queue.push(16, &[]).unwrap();
                let mut gather = std::pin::pin!(queue.take_batch());
                let mut context = std::task::Context::from_waker(std::task::Waker::noop());
                let has_yielded = gather.as_mut().poll(&mut context).is_pending();
                if has_yielded && has_company {
                    queue.push(16, &[]).unwrap();
                }
                assert!(!has_yielded || gather.poll(&mut context).is_ready());
                has_yielded
            };
            (0..count).filter(yields_once).count()
        };
        assert_eq!(
            [yields(16, false), yields(65, false), yields(15, true), yields(50, true)],
            [16, 5, 0, 50]
        );
    }

    #[tokio::test]
    async fn small_messages_share_a_frame_in_order_and_within_its_limit() {
        let queue = open(1 << 20);
        for message in [&b"a"[..], b"b"] {
            queue.push_into_shared_frame(0, 16, b">", message).unwrap();
        }
        queue.push(16, &[Bytes::from_static(b"c")]).unwrap();
        queue.push_into_shared_frame(0, 16, b">", b"d").unwrap();
        queue.push_into_shared_frame(0, 16, b">", &[0; PACK_BYTES_MAX - 1]).unwrap();
        assert_eq!(queue.push_into_shared_frame(0, 16, b">", &[0; PACK_BYTES_MAX]), Err(EnqueueError::Full));
        let seen: Vec<_> = frames(&queue.take_batch().await).into_iter().map(|frame| frame.payload).collect();
        assert_eq!(seen[..3], [&b">ab"[..], b"c", b">d"]);
        assert_eq!((seen.len(), seen[3].len()), (4, PACK_BYTES_MAX));
    }

    #[tokio::test]
    async fn bytes_taken_by_the_writer_count_towards_the_queue_limit_until_written() {
        let queue = open(100);
        let payload = [Bytes::from_static(&[0; 34])];
        assert_eq!(queue.push(16, &payload), Ok(()));
        assert_eq!(queue.push(16, &payload), Ok(()));
        assert_eq!(queue.push(16, &payload), Err(EnqueueError::Full));
        queue.take().await;
        assert_eq!(queue.push(16, &payload), Err(EnqueueError::Full), "the writer may still hold them");
        assert!(lock(&queue.state).take(usize::MAX).is_none());
        assert_eq!(queue.push(16, &payload), Ok(()), "the writer came back, so they are written");
    }

    #[tokio::test]
    async fn a_partial_take_frees_queue_space_part_by_part() {
        let queue = open(4 * (COPIED_PART_BYTES_MAX + 100));
        let payload = |byte| [Bytes::from(vec![byte; COPIED_PART_BYTES_MAX + 1])];
        for byte in 0..4 {
            queue.push(16, &payload(byte)).unwrap();
        }
        let mut chunks = queue.take_up_to(5_000).await;
        assert_eq!(chunks.concat().len(), 5_000);
        assert_eq!(queue.push(16, &payload(4)), Err(EnqueueError::Full));
        chunks.extend(queue.take_up_to(1).await);
        assert_eq!(queue.push(16, &payload(4)), Ok(()), "the first part is written");
        chunks.extend(queue.take().await);
        let seen: Vec<_> = frames(&chunks).into_iter().map(|frame| [frame.payload]).collect();
        assert!(seen == [0, 1, 2, 3, 4].map(payload));
    }

    #[test]
    fn a_push_that_must_leave_a_reserve_is_refused_before_an_ordinary_push() {
        let queue = open(100);
        let payload = [Bytes::from_static(&[0; 34])];
        assert_eq!(queue.push_if_headroom_remains(99, 16, &payload), Ok(()), "the queue was empty");
        assert_eq!(queue.push_if_headroom_remains(25, 16, &payload), Err(EnqueueError::Full));
        assert_eq!(queue.push(16, &payload), Ok(()));
    }

    #[test]
    fn a_closed_send_queue_refuses_frames_and_discards_the_queued_frames() {
        let queue = open(1000);
        queue.push(16, &[Bytes::from_static(b"old")]).unwrap();
        queue.close();
        assert_eq!(queue.push(16, &[]), Err(EnqueueError::Closed));
        queue.open();
        assert!(
            lock(&queue.state).take(usize::MAX).is_none(),
            "a new stream starts with nothing of the old one"
        );
    }

    #[test]
    fn a_frame_over_the_frame_size_limit_is_refused() {
        let queue = SendQueue::new(SendQueueLimits { queue: 1000, frame: 3 });
        queue.open();
        assert_eq!(queue.push(16, &[Bytes::from_static(b"1234")]), Err(EnqueueError::Full));
        assert_eq!(queue.push(16, &[Bytes::from_static(b"123")]), Ok(()));
    }
}
