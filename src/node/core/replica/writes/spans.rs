//! Joins the writes of a round into [spans](entry): entries with an index for each write.
//!
//! A write joins a span only if the Raft core is sure to accept the result, so its position is known at once. Near any limit,
//! each write is proposed alone, and is accepted or refused alone. So is a transaction below cluster version 4.

use bytes::Bytes;
use raftmap_storage::types::{Index, Position, SPAN_MAX};

use crate::kv::{LogTime, SpanBuilder, WriteOperation, WriteRef};
use crate::node::core::replica::{Replica, ReplicaHost};
use crate::node::core::sizes::entry_payload_max;
use crate::raft::entry::{self, COMMAND_ENTRY_TAG};
use crate::wire::client::Refusal;

/// The writes that have a position, and are not proposed yet. Empty between rounds.
#[derive(Debug, Default)]
pub(in crate::node::core::replica) struct OpenSpan {
    writes: SpanBuilder,
    /// The payload bytes that it may reach.
    bytes_max: u64,
    /// How many more appends and clears it may take.
    amplifying_writes_left: usize,
}

impl OpenSpan {
    fn has_room(&self, operation: WriteOperation<'_>) -> bool {
        let count = self.writes.count() + 1;
        count as u64 <= SPAN_MAX
            && self.amplifying_writes_left > 0
            && entry::span_payload_len(count, self.writes.bytes_bound_with(operation)) as u64
                <= self.bytes_max
    }
}

impl Replica {
    /// Gives a write that is within the limits the next index. [`Replica::propose_open_span`] must follow before any other entry.
    pub(super) fn append_write(
        &mut self,
        at: LogTime,
        write: WriteRef<'_>,
        host: &mut impl ReplicaHost,
    ) -> Result<Position, Refusal> {
        let may_join = !write.operation.is_transaction()
            || self.raft.newest_irrevocable_configuration().cluster_version.has_transaction_spans();
        if !may_join && self.open_span.writes.count() > 0 {
            sometimes!("a transaction ended a span below cluster version 4");
        }
        if self.open_span.writes.count() == 0 || !self.open_span.has_room(write.operation) {
            self.propose_open_span(host);
            // The Raft core of a node that began with an empty log allows any limits. That of a restarted follower does not.
            let room = self.raft.span_room().min(entry_payload_max(self.map.limits()) as u64);
            self.open_span.bytes_max = room;
            self.open_span.amplifying_writes_left = self.voter_limits.amplifying_writes;
        }
        if !(may_join && self.open_span.has_room(write.operation)) {
            return self.append_entry(write.encode_entry_payload(COMMAND_ENTRY_TAG, at).into(), host);
        }
        self.open_span.writes.push(at, write);
        if self.map_outgrows_a_voter() || self.raft.configuration().quota.is_some() {
            self.open_span.amplifying_writes_left -= usize::from(write.operation.may_amplify_writes());
        }
        let index = Index(self.raft.last_index().0 + self.open_span.writes.count() as u64);
        Ok(Position { index, term: self.soft_state.term })
    }

    /// Appends an ordinary entry behind the writes that have their positions.
    pub(super) fn append_entry(
        &mut self,
        payload: Bytes,
        host: &mut impl ReplicaHost,
    ) -> Result<Position, Refusal> {
        self.propose_open_span(host);
        self.reserve_entry_space(payload.len(), host)?;
        self.append_payload(payload)
    }

    /// Proposes the open span, if there is one. A single write becomes an ordinary entry.
    pub(super) fn propose_open_span(&mut self, host: &mut impl ReplicaHost) {
        let writes = &mut self.open_span.writes;
        let payload = match writes.single_write() {
            None if writes.count() == 0 => return,
            None => {
                sometimes!("several writes shared an entry");
                entry::multi_write_span_payload(writes.count(), writes.bytes())
            }
            Some((at, write)) => write.encode_entry_payload(COMMAND_ENTRY_TAG, at).into(),
        };
        writes.clear();
        let proposed = self.append_payload(payload);
        debug_assert!(proposed.is_ok(), "the span had room: {proposed:?}");
        if proposed.is_err() {
            self.pending.fail_writes_from(self.raft.last_index().next(), host);
        }
    }
}
