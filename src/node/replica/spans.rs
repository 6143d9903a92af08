//! Joins the writes of a round into [spans](entry): entries with an index for each write.
//!
//! A write joins a span only if the Raft core is sure to accept the result, so its position is known at once. Near any limit,
//! each write is proposed alone, and is accepted or refused alone.

use raftmap_storage::types::{Index, Position, SPAN_MAX};

use super::{Host, Replica};
use crate::kv::{Change, LogTime, SpanBuilder, SpanWrite};
use crate::raft::entry;
use crate::wire::client::Refusal;

/// The writes that have a position, and are not proposed yet. Empty between rounds.
#[derive(Debug, Default)]
pub(super) struct OpenSpan {
    writes: SpanBuilder,
    /// The payload bytes that it may reach.
    room: u64,
}

impl OpenSpan {
    fn has_room(&self, change: Change<'_>) -> bool {
        let count = self.writes.count() + 1;
        count as u64 <= SPAN_MAX && entry::span_len(count, self.writes.bytes_with(change)) as u64 <= self.room
    }
}

impl Replica {
    /// Gives a write that is within the limits the next index. [`Replica::propose_span`] must follow before any other entry.
    pub(super) fn append_write(
        &mut self,
        at: LogTime,
        write: SpanWrite<'_>,
        host: &mut impl Host,
    ) -> Result<Position, Refusal> {
        if self.span.writes.count() == 0 || !self.span.has_room(write.change) {
            self.propose_span(host);
            self.span.room = self.raft.room_for_span();
        }
        if !self.span.has_room(write.change) {
            let payload = self.payloads.encode_write(at, write);
            self.find_place(payload.len(), host)?;
            return self.append_payload(payload);
        }
        self.span.writes.push(at, write);
        let index = Index(self.raft.last_index().0 + self.span.writes.count() as u64);
        Ok(Position { index, term: self.soft.term })
    }

    /// Proposes the open span, if there is one. A single write becomes an ordinary entry.
    pub(super) fn propose_span(&mut self, host: &mut impl Host) {
        let writes = &mut self.span.writes;
        let payload = match writes.only() {
            None if writes.count() == 0 => return,
            None => {
                sometimes!("several writes shared an entry");
                entry::span_of(writes.count(), writes.bytes())
            }
            Some((at, write)) => self.payloads.encode_write(at, write),
        };
        writes.clear();
        let proposed = self.append_payload(payload);
        debug_assert!(proposed.is_ok(), "the span had room: {proposed:?}");
        if proposed.is_err() {
            self.waiting.lost_from(self.raft.last_index().next(), host);
        }
    }
}
