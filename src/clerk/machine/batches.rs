//! Write batches: concurrent writes share one request, one timer and one response, which makes each write cheaper.
//!
//! 1. [`ClientMachine::write_in_batch`] adds a write to the *open* batch, if other writes are in flight.
//! 2. [`ClientMachine::flush_batch`] sends the open batch. That happens when the batch is full, before any other input
//!    to the state machine, or when the driver sees that no more writes are coming.
//! 3. [`ClientMachine::on_batch_response`] ends the writes that have succeeded, in order.
//!
//! A batch handles nothing but success. Before any other event that concerns one of its writes, such as a refusal, a
//! timeout, a lost connection or a dropped caller, the batch is *split* into ordinary calls. The logic for retries
//! therefore exists only once. Splitting is simple because all writes of a batch are on their first attempt, and have
//! consecutive call ids, request ids and sequence numbers.
//!
//! For example, a batch of three puts has the call ids 7 to 9, the request ids 20 to 22, and the sequence numbers 104
//! to 106. It is sent as request 20. A response reports success for request 20, which ends call 7. Then request 21 is
//! refused as busy, so the batch is split: calls 8 and 9 become ordinary calls that wait for requests 21 and 22.
//!
//! A *call* is one operation of the application, and its id identifies it to the caller. A *request id* matches a
//! response to its request. A *sequence number* lets the map execute a write only once, however often it is sent.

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

/// The most bytes of keys and values in a batched write. A larger write is sent alone, which saves copying it into the
/// batch.
pub(crate) const BATCHABLE_WRITE_BYTES_MAX: usize = 4_096;

/// How long after a response to several writes a new write counts as concurrent, even if no other is in flight. The
/// callers of those writes are likely to write again at about the same time.
const CONCURRENT_WRITES_WINDOW: Duration = Duration::from_millis(2);

/// The number of writes for which a new batch allocates its list of deadlines.
const BATCH_INITIAL_CAPACITY: usize = 16;

/// The open batch, and the batches that wait for their responses.
#[derive(Debug, Default)]
pub(super) struct WriteBatcher {
    /// Whether new writes may join a batch.
    is_enabled: bool,
    /// The time until which new writes count as concurrent: see [`CONCURRENT_WRITES_WINDOW`].
    expects_several_until: Duration,
    /// The batch that is being filled.
    open: Option<OpenWriteBatch>,
    /// The encoded writes of the open batch.
    builder: WriteBatchBuilder,
    /// The batches in flight, in the order of sending. They are therefore also sorted by call id, request id and time.
    sent: VecDeque<SentWriteBatch>,
    /// The number of writes that have not ended, in the open batch and the sent batches together.
    writes: usize,
    /// Whether any of those writes may need a timer. Writes to a private map without a deadline need none.
    is_timed: bool,
}

/// What is needed, besides the encoded writes, to turn a batch into ordinary calls.
#[derive(Debug)]
struct WriteBatchHeader {
    /// The call id of the first write.
    first_call: u64,
    /// The server that the batch is sent to.
    server: ServerId,
    /// The time at which the first write began.
    at: Duration,
    /// The [floor](ClientCall::floor) of the first write, which holds for the later ones too.
    floor: Index,
    /// The deadline of each write. All of them are later than the batch's timeout, so they need no timers.
    deadlines: Vec<Duration>,
}

/// A batch that further writes may still join.
#[derive(Debug)]
struct OpenWriteBatch {
    header: WriteBatchHeader,
    /// The session and sequence number of the first write.
    first_number: RequestId,
}

/// A batch that waits for its responses.
#[derive(Debug)]
struct SentWriteBatch {
    header: WriteBatchHeader,
    /// The request id of the first write.
    first_request: u64,
    batch: WriteBatch,
    /// The number of writes that have ended. These are always the first writes of the batch.
    ended: usize,
}

impl WriteBatcher {
    /// Returns the number of batched writes that have not ended.
    pub(super) fn writes_in_flight(&self) -> usize {
        self.writes
    }

    /// Returns the time at which the oldest batch times out, so that its server must be checked for silence.
    pub(super) fn next_timeout_at(&self) -> Option<Duration> {
        if !self.is_timed {
            return None;
        }

        let oldest = match self.sent.front() {
            Some(sent) => &sent.header,
            None => &self.open.as_ref()?.header,
        };
        Some(oldest.at + SERVER_SILENCE_TIMEOUT)
    }

    /// Returns the position in `sent` of the batch that contains `id`, which is a call id or a request id. `first`
    /// returns the id of the same kind for a batch's first write.
    fn find_sent_batch(&self, id: u64, first: impl Fn(&SentWriteBatch) -> u64) -> Option<usize> {
        // Only the last batch that starts at or before `id` can contain it.
        let at = self.sent.partition_point(|sent| first(sent) <= id).checked_sub(1)?;
        let sent = self.sent.get(at)?;

        let offset = id - first(sent);
        if offset < sent.batch.count() as u64 { Some(at) } else { None }
    }
}

impl ClientMachine {
    /// Sets whether concurrent writes and gets share requests. If they do, the driver must call
    /// [`flush_batch`](Self::flush_batch) soon whenever [`open_batch_len`](Self::open_batch_len) is not 0.
    pub fn set_batching(&mut self, is_enabled: bool) {
        self.flush_batch();
        self.batches.is_enabled = is_enabled && !self.is_read_only;
    }

    pub(super) fn is_batching(&self) -> bool {
        self.batches.is_enabled
    }

    /// Returns the number of writes or [gets](super::gets) in the open batch. At most one batch is open.
    pub fn open_batch_len(&self) -> usize {
        self.batches.open.as_ref().map_or(self.get_batches.open_count(), |open| open.header.deadlines.len())
    }

    /// Returns the server that the open batch will be sent to, or `None` if no batch is open.
    pub fn open_batch_destination(&self) -> Option<ServerId> {
        match &self.batches.open {
            Some(open) => Some(open.header.server),
            None => (self.get_batches.open_count() > 0).then(|| self.servers.current()),
        }
    }

    /// Sends the open batch, if there is one.
    #[inline]
    pub fn flush_batch(&mut self) {
        self.flush_write_batch();
        self.flush_get_batch();
    }

    /// Sends the open batch if it is one of writes.
    pub(super) fn flush_write_batch(&mut self) {
        let Some(OpenWriteBatch { header, first_number }) = self.batches.open.take() else { return };
        let batch = self.batches.builder.take_batch(first_number);

        // Each write has a request id of its own, so that the server can answer the writes separately.
        let first_request = self.next_request;
        self.next_request += batch.count() as u64;

        self.servers.record_request(header.at, header.server);
        let request = Request { id: first_request, body: RequestBody::WriteBatch(batch.clone()) };
        self.outputs.push(ClientAction::Send(header.server, request));
        self.batches.sent.push_back(SentWriteBatch { header, first_request, batch, ended: 0 });
    }

    /// Starts a write as part of the open batch. Returns `None` if the write must be started as an ordinary call.
    ///
    /// A write is only batched beside concurrent writes, so that a lone write does not wait for a flush.
    pub(in crate::clerk) fn write_in_batch(
        &mut self,
        now: Duration,
        deadline: Duration,
        write: UnencodedWrite<'_>,
    ) -> Option<CallId> {
        self.flush_get_batch();
        let now = self.now.max(now);
        let server = self.servers.current();
        if !self.batches.is_enabled || !self.has_concurrent_writes(now) {
            return None;
        }

        // A deadline before the batch's timeout would need its own timer.
        let is_batchable =
            write.pair_bytes_bound() <= BATCHABLE_WRITE_BYTES_MAX && deadline > now + SERVER_SILENCE_TIMEOUT;
        if !is_batchable || !self.can_batch_writes_to(server) {
            return None;
        }

        // Without a free sequence number, the write must wait as an ordinary call.
        let id = CallId(self.next_call);
        let number = self.numbers.assign_next(id)?;
        self.now = now;
        self.next_call = id.0 + 1;

        // If the write does not fit into the open batch, send that batch and begin another.
        let fits = self.batches.builder.try_push(write);
        if !fits {
            self.flush_batch();
            self.batches.builder.try_push(write);
        }

        let floor = self.floor_for_new_call();
        let open = self.batches.open.get_or_insert_with(|| {
            let deadlines = Vec::with_capacity(BATCH_INITIAL_CAPACITY);
            let header = WriteBatchHeader { first_call: id.0, server, at: now, floor, deadlines };
            OpenWriteBatch { header, first_number: number }
        });
        open.header.deadlines.push(deadline);

        let others_need_timer = self.batches.is_timed && self.batches.writes > 0;
        self.batches.is_timed = others_need_timer || self.needs_timer(deadline);
        self.batches.writes += 1;

        if self.open_batch_len() == WRITES_PER_BATCH_MAX {
            self.flush_batch();
        }
        Some(id)
    }

    /// Returns whether other writes are in flight, or are expected in a moment.
    #[inline]
    fn has_concurrent_writes(&self, now: Duration) -> bool {
        if now < self.batches.expects_several_until {
            return true;
        }

        let Some(latest_write) = self.numbers.highest_unresolved_call() else { return false };
        match self.calls.get(latest_write) {
            // A parked write has already ended as unknown, and only keeps its number for a later retry.
            Some(call) => !call.is_parked(),
            // The write is part of a batch.
            None => true,
        }
    }

    /// Returns whether an ordinary write would be sent at once, to a server of this client's cluster.
    fn can_batch_writes_to(&self, server: ServerId) -> bool {
        self.calls.are_all_sent()
            && self.call_count() < CALLS_IN_FLIGHT_MAX
            && self.servers.current_is_up()
            && !self.has_unknown_cluster_id(server)
    }

    /// Handles the results of successful writes with consecutive request ids, starting at `first`. `to_response` turns a
    /// result into the response that the write would have got alone.
    pub(super) fn on_batch_response<R>(
        &mut self,
        server: ServerId,
        first: u64,
        results: Vec<(Index, R)>,
        to_response: impl Fn(Index, R) -> ResponseBody,
    ) {
        if results.len() > 1 {
            self.batches.expects_several_until = self.now + CONCURRENT_WRITES_WINDOW;
        }

        for (request, (index, result)) in (first..=u64::MAX).zip(results) {
            let answer = to_response(index, result);
            match self.take_batched_write(request, index) {
                Some(id) => {
                    self.freshness.record_response(index);
                    self.outputs.push(ClientAction::Finish(id, CallOutcome::Done(answer)));
                }
                // The write's batch has been split, an earlier write of that batch has not ended, or `index` is too low.
                None => self.on_single_response(server, request, Ok(answer)),
            }
        }
    }

    /// Removes the write with this request id from its batch, and returns its call id. Returns `None` if the write is
    /// in no batch, is not the next of its batch to end, or was answered at an `index` below its floor.
    fn take_batched_write(&mut self, request: u64, index: Index) -> Option<CallId> {
        let at = self.batches.find_sent_batch(request, |sent| sent.first_request)?;
        let sent = self.batches.sent.get_mut(at)?;
        let next_to_end = sent.first_request + sent.ended as u64;
        if request != next_to_end || index < sent.header.floor {
            return None;
        }

        let id = CallId(sent.header.first_call + sent.ended as u64);
        self.numbers.mark_resolved(sent.batch.request_id_at(sent.ended));
        sent.ended += 1;
        self.batches.writes -= 1;

        if sent.ended == sent.batch.count() {
            self.batches.sent.remove(at);
        }
        Some(id)
    }

    /// Splits the batch that contains this request, if any.
    pub(super) fn split_batch_of_request(&mut self, request: u64) {
        if let Some(at) = self.batches.find_sent_batch(request, |sent| sent.first_request) {
            self.split_sent_batch(at);
        }
    }

    /// Splits the batch that contains this call, if any.
    pub(super) fn split_batch_of_call(&mut self, call: CallId) {
        if let Some(at) = self.batches.find_sent_batch(call.0, |sent| sent.header.first_call) {
            self.split_sent_batch(at);
        }
    }

    /// Splits the batches whose timeout has passed.
    pub(super) fn split_timed_out_batches(&mut self) {
        while let Some(oldest) = self.batches.sent.front()
            && oldest.header.at + SERVER_SILENCE_TIMEOUT <= self.now
        {
            self.split_sent_batch(0);
        }
    }

    /// Splits every sent batch.
    pub(super) fn split_all_batches(&mut self) {
        while !self.batches.sent.is_empty() {
            self.split_sent_batch(0);
        }
    }

    /// Replaces the sent batch at position `at` by an ordinary call for each write that has not ended, as if each had
    /// been sent alone.
    fn split_sent_batch(&mut self, at: usize) {
        let Some(SentWriteBatch { header, first_request, batch, ended }) = self.batches.sent.remove(at)
        else {
            return;
        };
        sometimes!("a write batch was split into single calls");
        self.batches.writes -= batch.count() - ended;

        let writes = batch.operations().zip(header.deadlines);
        for (position, ((number, operation), deadline)) in (0..).zip(writes).skip(ended) {
            let id = CallId(header.first_call + position);
            let request = first_request + position;
            let payload = match operation {
                WriteOperation::Command(command) => WritePayload::Command(command.into()),
                WriteOperation::Transaction(transaction) => WritePayload::Transaction(transaction.into()),
            };

            // The write was sent to the current cluster, so it must not continue in another: it is *bound*.
            let mut call = ClientCall::new(CallKind::Write { number: Some(number), payload }, deadline);
            call.floor = header.floor;
            call.is_bound = true;
            call.attempts.push(request);
            self.requests.insert(request, id);
            self.calls.insert(id, call);

            let check_at = self.first_silence_check_at(header.at);
            self.calls.set_state(id, CallState::Sent { server: header.server, at: header.at, check_at });
        }
    }
}
