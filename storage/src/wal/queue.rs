//! The queue of frames that wait to be written to the log.
//!
//! A *frame* is one record of the log on disk. `Wal::push` splits each batch into one [`QueuedWalOp`] per frame, so
//! that `Wal::sync` can end a write after any frame. The queue validates a batch on arrival with the rules of
//! [`LogState`], which recovery applies too. The writer therefore never produces a sequence of frames that those rules
//! would reject.
//!
//! For example, batch 7 with a new term and two entries becomes three operations, and only the third carries the
//! number 7. Whichever write takes that operation has completed the batch.

use std::collections::VecDeque;

use crate::error::StoreError;
use crate::record::{HARD_STATE_FRAME_LEN, SNAPSHOT_MARK_FRAME_LEN, TRUNCATE_FRAME_LEN, WalRecord};
use crate::state::LogState;
use crate::types::{Batch, Entry, HardState, Position, SnapshotMark};

/// One frame that waits to be written.
#[derive(Debug)]
pub(super) enum QueuedWalOp {
    /// A new term or vote.
    HardState(HardState),
    /// The removal of all entries after this position.
    Truncate(Position),
    /// An entry, and the number of indexes that it spans before the index of its position.
    Entry(Entry, u8),
    /// The record that makes a snapshot the current one.
    Snapshot(SnapshotMark),
    /// An empty batch, which has no frame but still causes a sync.
    Nothing,
}

impl QueuedWalOp {
    /// Returns the record to encode, or `None` for an empty batch.
    pub(super) fn record(&self) -> Option<WalRecord<'_>> {
        match self {
            QueuedWalOp::HardState(hard_state) => Some(WalRecord::HardState(*hard_state)),
            QueuedWalOp::Truncate(to) => Some(WalRecord::Truncate(*to)),
            &QueuedWalOp::Entry(Entry { position, ref payload, payload_crc }, extra_indexes) => {
                Some(WalRecord::Entry { position, extra_indexes, payload, payload_crc })
            }
            QueuedWalOp::Snapshot(mark) => Some(WalRecord::Snapshot(*mark)),
            QueuedWalOp::Nothing => None,
        }
    }

    /// Returns the size in bytes of the encoded frame.
    pub(super) fn frame_len(&self) -> u64 {
        match self {
            QueuedWalOp::HardState(_) => HARD_STATE_FRAME_LEN,
            QueuedWalOp::Truncate(_) => TRUNCATE_FRAME_LEN,
            QueuedWalOp::Entry(entry, _) => entry.frame_len(),
            QueuedWalOp::Snapshot(_) => SNAPSHOT_MARK_FRAME_LEN,
            QueuedWalOp::Nothing => 0,
        }
    }

    /// Applies the operation to `state`. An error describes why the operation may not follow that state.
    pub(super) fn apply(&self, state: &mut LogState) -> Result<(), String> {
        match self {
            QueuedWalOp::HardState(hard_state) => state.set_hard_state(*hard_state),
            QueuedWalOp::Truncate(to) => state.truncate(*to),
            QueuedWalOp::Entry(entry, extra_indexes) => state.append(entry.position, *extra_indexes),
            QueuedWalOp::Snapshot(mark) => state.apply_snapshot_mark(mark),
            QueuedWalOp::Nothing => Ok(()),
        }
    }
}

/// The frames that wait to be written, in write order.
pub(super) struct WalWriteQueue {
    /// The queued operations. The last operation of each batch carries the batch's number.
    ops: VecDeque<(QueuedWalOp, Option<u64>)>,
    /// The total size of the queued frames, in bytes.
    bytes: u64,
    /// The log's state after the last queued frame.
    planned: LogState,
    /// Returns the number of log indexes that an entry with the given payload spans.
    pub(super) span_of: fn(&[u8]) -> u64,
}

impl WalWriteQueue {
    /// Creates an empty queue for a log that is in `state`.
    pub(super) fn new(state: LogState) -> Self {
        Self { ops: VecDeque::new(), bytes: 0, planned: state, span_of: |_| 1 }
    }

    /// Validates a batch and queues all of it. After an error, nothing is queued.
    pub(super) fn push(&mut self, number: u64, batch: Batch, payload_max: u32) -> Result<(), StoreError> {
        let too_large =
            batch.entries.iter().find(|entry| entry.payload.len() as u64 > u64::from(payload_max));
        if let Some(Entry { position, payload, .. }) = too_large {
            let len = payload.len() as u64;
            let max = u64::from(payload_max);
            return Err(StoreError::TooLarge { index: position.index, len, max });
        }

        // Validate the operations one by one, and roll back the whole batch if any of them does not follow.
        let len_before = self.ops.len();
        let state_before = self.planned;
        let mut ops = batch_to_ops(batch, self.span_of).peekable();
        while let Some(op) = ops.next() {
            if let Err(what) = op.apply(&mut self.planned) {
                self.ops.truncate(len_before);
                self.planned = state_before;
                return Err(StoreError::OutOfOrder { number, what });
            }

            let completed_batch = if ops.peek().is_none() { Some(number) } else { None };
            self.ops.push_back((op, completed_batch));
        }

        self.bytes += self.ops.range(len_before..).map(|(op, _)| op.frame_len()).sum::<u64>();

        // An empty batch needs a placeholder to carry its number.
        if self.ops.len() == len_before {
            self.ops.push_back((QueuedWalOp::Nothing, Some(number)));
        }
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// Returns the total size of the queued frames, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn front(&self) -> Option<&QueuedWalOp> {
        self.ops.front().map(|(op, _)| op)
    }

    /// Removes and returns the first operation. The number is that of the batch which the operation completes, or
    /// `None` if more of its batch follows.
    pub(super) fn pop_with_batch_number(&mut self) -> Option<(QueuedWalOp, Option<u64>)> {
        let (op, completed_batch) = self.ops.pop_front()?;
        self.bytes -= op.frame_len();
        Some((op, completed_batch))
    }
}

/// Splits a batch into its operations, in an order in which every prefix is a valid Raft state.
fn batch_to_ops(batch: Batch, span_of: fn(&[u8]) -> u64) -> impl Iterator<Item = QueuedWalOp> {
    let Batch { hard_state, truncate, entries, snapshot } = batch;
    let head = hard_state.map(QueuedWalOp::HardState).into_iter().chain(truncate.map(QueuedWalOp::Truncate));
    let entries = entries.into_iter().map(move |entry| {
        // If the number of indexes is out of range, assume a single index. The entry then fails to follow its
        // predecessor, and is refused for that.
        let extra_indexes = u8::try_from(span_of(&entry.payload).wrapping_sub(1)).unwrap_or(0);
        QueuedWalOp::Entry(entry, extra_indexes)
    });
    head.chain(entries).chain(snapshot.map(QueuedWalOp::Snapshot))
}
