//! Write batches: concurrent commands and transactions share one request, one timer and one response.
//!
//! A batch is only a compact form of writes that are each on their first attempt, with consecutive call ids, request ids and
//! sequence numbers. It handles nothing but their success. Whatever else concerns one of its writes, such as a refusal, a timer, a
//! lost connection or a dropped caller, first splits the batch into the ordinary calls that it stands for.
//!
//! A batch stays open from one write to the next. It is sent when it is full, before any other input, or on [`ClientMachine::flush_batch`].

use std::collections::VecDeque;
use std::time::Duration;

use raftmap_storage::types::Index;

use super::calls::{CallKind, CallState, ClientCall, WritePayload};
use super::servers::SERVER_SILENCE_TIMEOUT;
use super::{CALLS_IN_FLIGHT_MAX, CallId, CallOutcome, ClientAction, ClientMachine, ServerId};
use crate::kv::{
    RequestId, UnencodedWrite, WRITES_PER_BATCH_MAX, WriteBatch, WriteBatchBuilder, WriteOperation,
};
use crate::wire::client::{Request, RequestBody, ResponseBody};

/// A write whose keys and values are longer goes alone, which saves copying them.
pub(crate) const BATCHABLE_WRITE_BYTES_MAX: usize = 4_096;

/// How long after a response to several writes the next ones count as concurrent.
const CONCURRENT_WRITES_WINDOW: Duration = Duration::from_millis(2);

#[derive(Debug, Default)]
pub(super) struct WriteBatcher {
    is_enabled: bool,
    /// Until then the callers of several writes that ended together are expected to write again.
    expects_several_until: Duration,
    open: Option<(WriteBatchHeader, RequestId)>,
    commands: WriteBatchBuilder,
    /// In order of sending, and therefore of ids and times.
    sent: VecDeque<SentWriteBatch>,
    /// The writes in all batches that have not ended.
    writes: usize,
    /// One of those writes may need a timer.
    is_timed: bool,
}

/// What the writes of a batch have in common.
#[derive(Debug)]
struct WriteBatchHeader {
    first_call: u64,
    server: ServerId,
    /// When the first write began.
    at: Duration,
    /// Of each write. None is before the batch's timer.
    deadlines: Vec<Duration>,
}

#[derive(Debug)]
struct SentWriteBatch {
    head: WriteBatchHeader,
    first_request: u64,
    batch: WriteBatch,
    /// So many writes, from the first on, have ended.
    ended: usize,
}

impl WriteBatcher {
    pub(super) fn writes_in_flight(&self) -> usize {
        self.writes
    }

    /// When the oldest batch has waited so long that its server must be checked.
    pub(super) fn next_timeout_at(&self) -> Option<Duration> {
        if !self.is_timed {
            return None;
        }
        let oldest = self.sent.front().map(|sent| &sent.head).or(self.open.as_ref().map(|(head, _)| head));
        oldest.map(|head| head.at + SERVER_SILENCE_TIMEOUT)
    }

    /// The position of the sent batch that has a write with this id, where `first` gives the id of a batch's first write.
    fn find_sent_batch(&self, id: u64, first: impl Fn(&SentWriteBatch) -> u64) -> Option<usize> {
        let at = self.sent.partition_point(|sent| first(sent) <= id).checked_sub(1)?;
        self.sent.get(at).filter(|sent| id - first(sent) < sent.batch.count() as u64).map(|_| at)
    }
}

impl ClientMachine {
    /// Sets whether concurrent writes share requests. If so, the driver must call [`flush_batch`](Self::flush_batch) soon whenever
    /// [`open_batch_write_count`](Self::open_batch_write_count) is not 0.
    pub fn set_batching(&mut self, is_enabled: bool) {
        self.flush_batch();
        self.batches.is_enabled = is_enabled && !self.is_read_only;
    }

    /// The number of writes in the open batch.
    pub fn open_batch_write_count(&self) -> usize {
        self.batches.open.as_ref().map_or(0, |(head, _)| head.deadlines.len())
    }

    /// The server to which the open batch will go.
    pub fn open_batch_destination(&self) -> Option<ServerId> {
        self.batches.open.as_ref().map(|(head, _)| head.server)
    }

    /// Sends the open batch.
    pub fn flush_batch(&mut self) {
        let Some((head, first)) = self.batches.open.take() else { return };
        let batch = self.batches.commands.take_batch(first);
        let first_request = self.next_request;
        self.next_request += batch.count() as u64;
        self.servers.record_request(head.at, head.server);
        let request = Request { id: first_request, body: RequestBody::WriteBatch(batch.clone()) };
        self.outputs.push(ClientAction::Send(head.server, request));
        self.batches.sent.push_back(SentWriteBatch { head, first_request, batch, ended: 0 });
    }

    /// Starts a write as part of a batch. `None`: it must be an ordinary call. A write without concurrent ones is, so that
    /// it does not wait for a flush, except within [`CONCURRENT_WRITES_WINDOW`] of a response to several writes.
    pub(in crate::clerk) fn write_in_batch(
        &mut self,
        now: Duration,
        deadline: Duration,
        write: UnencodedWrite<'_>,
    ) -> Option<CallId> {
        let now = self.now.max(now);
        let server = self.servers.current();
        let is_in_flight = |id| !self.calls.get(id).is_some_and(ClientCall::is_parked);
        let is_concurrent = now < self.batches.expects_several_until
            || self.numbers.highest_unresolved_call().is_some_and(is_in_flight);
        let is_known = matches!(write, UnencodedWrite::Command(_)) || self.servers.supports_0_4(server);
        let suits = is_known
            && write.pair_bytes_bound() <= BATCHABLE_WRITE_BYTES_MAX
            && deadline > now + SERVER_SILENCE_TIMEOUT;
        if !(self.batches.is_enabled && is_concurrent && suits && self.can_batch_writes_to(server)) {
            return None;
        }
        let id = CallId(self.next_call);
        let number = self.numbers.assign_next(id)?;
        self.now = now;
        self.next_call = id.0 + 1;
        if !self.batches.commands.try_push(write) {
            self.flush_batch();
            self.batches.commands.try_push(write);
        }
        let head =
            || WriteBatchHeader { first_call: id.0, server, at: now, deadlines: Vec::with_capacity(16) };
        let (head, _) = self.batches.open.get_or_insert_with(|| (head(), number));
        head.deadlines.push(deadline);
        self.batches.is_timed =
            self.batches.is_timed && self.batches.writes > 0 || !self.needs_no_timer(deadline);
        self.batches.writes += 1;
        if self.open_batch_write_count() == WRITES_PER_BATCH_MAX {
            self.flush_batch();
        }
        Some(id)
    }

    /// Whether an ordinary write would be sent at once, to a server of this client's cluster that knows batches.
    fn can_batch_writes_to(&self, server: ServerId) -> bool {
        self.calls.are_all_sent()
            && self.calls.len() + self.batches.writes < CALLS_IN_FLIGHT_MAX
            && self.servers.current_is_up()
            && self.servers.supports_0_3(server)
            && !self.has_unknown_cluster_id(server)
    }

    /// Ends the writes whose requests have the ids from `first` on.
    pub(super) fn on_batch_response<R>(
        &mut self,
        server: ServerId,
        first: u64,
        results: Vec<(Index, R)>,
        answer: impl Fn(Index, R) -> ResponseBody,
    ) {
        if results.len() > 1 {
            self.batches.expects_several_until = self.now + CONCURRENT_WRITES_WINDOW;
        }
        for (request, (index, result)) in (first..=u64::MAX).zip(results) {
            let answer = answer(index, result);
            match self.take_batched_write(request) {
                Some(id) => {
                    self.record_response_index(index);
                    self.outputs.push(ClientAction::Finish(id, CallOutcome::Done(answer)));
                }
                None => self.on_single_response(server, request, Ok(answer)),
            }
        }
    }

    /// Removes the write of this request from its batch, if it is the next to end there.
    fn take_batched_write(&mut self, request: u64) -> Option<CallId> {
        let at = self.batches.find_sent_batch(request, |sent| sent.first_request)?;
        let sent =
            self.batches.sent.get_mut(at).filter(|sent| sent.first_request + sent.ended as u64 == request)?;
        let id = CallId(sent.head.first_call + sent.ended as u64);
        self.numbers.mark_resolved(sent.batch.request_id_at(sent.ended));
        sent.ended += 1;
        self.batches.writes -= 1;
        if sent.ended == sent.batch.count() {
            self.batches.sent.remove(at);
        }
        Some(id)
    }

    /// Splits the batch of this request, if it is part of one.
    pub(super) fn split_batch_of_request(&mut self, request: u64) {
        if let Some(at) = self.batches.find_sent_batch(request, |sent| sent.first_request) {
            self.split_sent_batch(at);
        }
    }

    /// Splits the batch of this call, if it is part of one.
    pub(super) fn split_batch_of_call(&mut self, call: CallId) {
        if let Some(at) = self.batches.find_sent_batch(call.0, |sent| sent.head.first_call) {
            self.split_sent_batch(at);
        }
    }

    /// Splits the batches whose timers are due.
    pub(super) fn split_timed_out_batches(&mut self) {
        while self.batches.sent.front().is_some_and(|sent| sent.head.at + SERVER_SILENCE_TIMEOUT <= self.now)
        {
            self.split_sent_batch(0);
        }
    }

    pub(super) fn split_all_batches(&mut self) {
        while !self.batches.sent.is_empty() {
            self.split_sent_batch(0);
        }
    }

    /// Replaces a sent batch by the calls that its writes would be if each had been sent alone.
    fn split_sent_batch(&mut self, at: usize) {
        let Some(SentWriteBatch { head, first_request, batch, ended }) = self.batches.sent.remove(at) else {
            return;
        };
        sometimes!("a write batch was split into single calls");
        self.batches.writes -= batch.count() - ended;
        for (position, ((number, operation), deadline)) in
            (0..).zip(batch.operations().zip(head.deadlines)).skip(ended)
        {
            let id = CallId(head.first_call + position);
            let request = first_request + position;
            let change = match operation {
                WriteOperation::Command(change) => WritePayload::Command(change.into()),
                WriteOperation::Transaction(transaction) => WritePayload::Transaction(transaction.into()),
            };
            let mut call = ClientCall::new(CallKind::Write { number: Some(number), change }, deadline);
            call.is_bound = true;
            call.attempts.push(request);
            self.requests.insert(request, id);
            self.calls.insert(id, call);
            self.calls.set_state(
                id,
                CallState::Sent {
                    server: head.server,
                    at: head.at,
                    check: self.first_silence_check_at(head.at),
                },
            );
        }
    }
}
