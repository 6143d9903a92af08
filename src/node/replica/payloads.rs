//! Encodes a leader's proposals. Small payloads share a block of memory, which is freed with the last of its entries.

use bytes::{Bytes, BytesMut};

use crate::codec::CodecError;
use crate::kv::{Limits, LogTime, Proposal, SpanWrite};
use crate::raft::entry::COMMAND;

const BLOCK_BYTES: usize = 16 << 10;
/// A longer payload has its own allocation, so that little of a block is left unused.
const SHARED_MAX: usize = BLOCK_BYTES / 16;

#[derive(Debug, Default)]
pub(super) struct Payloads {
    /// The payload being encoded.
    scratch: Vec<u8>,
    /// What is left of the current block.
    block: BytesMut,
}

impl Payloads {
    pub(super) fn encode(&mut self, proposal: &Proposal, limits: &Limits) -> Result<Bytes, CodecError> {
        self.scratch.clear();
        self.scratch.push(COMMAND);
        proposal.encode_into(&mut self.scratch, limits)?;
        Ok(self.finish())
    }

    /// As [`encode`](Self::encode), for a write that is within the limits.
    pub(super) fn encode_write(
        &mut self,
        at: LogTime,
        SpanWrite { owner, id, change }: SpanWrite<'_>,
    ) -> Bytes {
        self.scratch.clear();
        self.scratch.push(COMMAND);
        change.encode_proposal(at, owner, id, &mut self.scratch);
        self.finish()
    }

    fn finish(&mut self) -> Bytes {
        if self.scratch.len() > SHARED_MAX {
            // Without spare capacity, which would stay in memory as long as the entry does.
            return std::mem::take(&mut self.scratch).into_boxed_slice().into();
        }
        if self.block.capacity() < self.scratch.len() {
            self.block = BytesMut::with_capacity(BLOCK_BYTES);
        }
        self.block.extend_from_slice(&self.scratch);
        self.block.split().freeze()
    }
}
