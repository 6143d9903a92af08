//! Joins the writes of one replication round into as few log entries as possible.
//!
//! A [span](entry) is one log entry that holds several writes, and takes a log index for each. It saves the cost of
//! handling each write as an entry of its own.
//!
//! The leader adds writes to the *open span*, and proposes it when it is full or the round ends. Each write needs its
//! log position as soon as it is added, before the Raft core has seen it. So a write joins the span only if the core is
//! sure to accept the result. Near any limit, each write is proposed alone, and is accepted or refused alone.

use bytes::Bytes;
use raftmap_storage::types::{Index, Position, SPAN_MAX};

use crate::kv::{LogTime, SpanBuilder, WriteOperation, WriteRef};
use crate::raft::entry::{self, COMMAND_ENTRY_TAG};
use crate::replica::machine::{Replica, ReplicaEnvironment};
use crate::replica::sizes::entry_payload_max;
use crate::wire::client::Refusal;

/// The writes that have been given a log position, but are not proposed yet. Empty between rounds.
#[derive(Debug, Default)]
pub(in crate::replica::machine) struct OpenSpan {
    writes: SpanBuilder,
    /// The size that the span's payload may reach, in bytes.
    bytes_max: u64,
    /// How many more appends and clears the span may take. Applying those may take much more memory than their own
    /// size.
    amplifying_writes_left: usize,
}

impl OpenSpan {
    /// Returns whether `operation` can be added without exceeding any limit of the span.
    fn fits(&self, operation: WriteOperation<'_>) -> bool {
        let count = self.writes.count() + 1;
        count as u64 <= SPAN_MAX
            && self.amplifying_writes_left > 0
            && entry::span_payload_len(count, self.writes.bytes_bound_with(operation)) as u64
                <= self.bytes_max
    }
}

impl Replica {
    /// Gives `write` the next log index and the log time `at`, and returns its position.
    ///
    /// The write may only have joined the open span, so [`Replica::propose_open_span`] must be called before any other
    /// entry is proposed.
    pub(super) fn append_write(
        &mut self,
        at: LogTime,
        write: WriteRef<'_>,
        effects: &mut impl ReplicaEnvironment,
    ) -> Result<Position, Refusal> {
        // Begin a new span if none is open, or the open span is full.
        if self.open_span.writes.count() == 0 || !self.open_span.fits(write.operation) {
            self.propose_open_span(effects);
            // Keep within the map's limit on entries too. The Raft core of a node that began with an empty log accepts
            // any size, but that of a restarted follower does not.
            let bytes_max = self.raft.free_span_bytes().min(entry_payload_max(self.map.limits()) as u64);
            self.open_span.bytes_max = bytes_max;
            self.open_span.amplifying_writes_left = self.bounds.amplifying_writes_max();
        }

        // Beside a damaged table, each write is tried alone.
        if !self.open_span.fits(write.operation) || self.needs_trials() {
            return self.append_entry(write.encode_entry_payload(COMMAND_ENTRY_TAG, at).into(), effects);
        }

        self.open_span.writes.push(at, write);

        // Appends and clears are limited only if the map is short of memory, or an operator has limited its size.
        let limits_amplifying_writes =
            self.bounds.outgrows_a_voter(&self.map) || self.raft.configuration().quota.is_some();
        if limits_amplifying_writes && write.operation.may_amplify_writes() {
            self.open_span.amplifying_writes_left -= 1;
        }

        // The span will follow the log's last entry, and this write is its last so far.
        let index = Index(self.raft.last_index().0 + self.open_span.writes.count() as u64);
        Ok(Position { index, term: self.soft_state.term })
    }

    /// Appends an ordinary entry, after the writes in the open span.
    pub(super) fn append_entry(
        &mut self,
        payload: Bytes,
        effects: &mut impl ReplicaEnvironment,
    ) -> Result<Position, Refusal> {
        self.propose_open_span(effects);
        self.reserve_entry_space(payload.len(), effects)?;
        self.append_payload(payload)
    }

    /// Proposes the open span, if there is one. A single write becomes an ordinary entry.
    pub(in crate::replica::machine) fn propose_open_span(&mut self, effects: &mut impl ReplicaEnvironment) {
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

        // The span was sized so that the Raft core accepts it. If the core refuses it anyway, its writes must not wait
        // for ever.
        let proposed = self.append_payload(payload);
        debug_assert!(proposed.is_ok(), "the span had room: {proposed:?}");
        if proposed.is_err() {
            self.pending.fail_writes_from(self.raft.last_index().next(), effects);
        }
    }
}
