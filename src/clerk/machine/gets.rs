//! Get batches: concurrent linearizable gets share one request, one timer and one response.
//!
//! 1. [`ClientMachine::start_get`] adds a get to the *open* batch, if several other calls are in flight.
//! 2. The batch is sent at the same moments as a [batch of writes](super::batches). It then becomes one ordinary call,
//!    which reads all its keys from one state, and is retried like any other read. That call has the id of the batch's
//!    first get.
//! 3. When the call ends, each get ends with its own value, or with the call's failure. If that failure may be the
//!    fault of a single key, each get is repeated alone.
//!
//! The request is made after all of its gets have begun, so its result is linearizable for each of them.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raftmap_storage::types::Index;

use super::calls::{CallKind, ClientCall};
use super::{CALLS_IN_FLIGHT_MAX, CallId, CallOutcome, ClientAction, ClientMachine, Reads};
use crate::kv::{ConditionalSelect, SelectResult, SelectTarget, SelectedKey};
use crate::wire::client::{Query, ReadStamp, Refusal, ResponseBody};

/// The most gets in one batch. With several batches in flight, the client and the server work at the same time.
const GETS_PER_BATCH_MAX: usize = 64;

/// The longest key of a batched get, in bytes. It keeps the request of a batch short.
const BATCHED_KEY_BYTES_MAX: usize = 512;

/// The number of calls in flight from which gets are batched. A few gets would save less than their wait for the flush.
const CALLS_BEFORE_BATCHING: usize = 4;

/// The most by which the deadlines in one batch differ. All of its gets end at the latest of them.
const DEADLINE_SPREAD_MAX: Duration = Duration::from_millis(5);

/// How long gets are sent alone after a batch had to be repeated get by get. The next batch would fare no better.
const PAUSE_AFTER_SPLIT: Duration = Duration::from_secs(1);

/// The open batch of gets, and the batches that wait for their responses.
#[derive(Debug, Default)]
pub(super) struct GetBatcher {
    open: Option<GetBatch>,
    /// The batches in flight, each under the id of its call.
    sent: BTreeMap<CallId, GetBatch>,
    /// The number of gets in all of these batches.
    gets: usize,
    /// The latest get that was sent alone.
    last_single: Option<CallId>,
    /// No get joins a batch before this time.
    paused_until: Duration,
}

#[derive(Debug)]
struct GetBatch {
    /// The gets, in the order of their ids.
    gets: Vec<BatchedGet>,
    /// The time at which the first get began.
    begun: Duration,
    /// The [floor](ClientCall::floor) of the first get.
    floor: Index,
    /// The stamp that each of the gets has taken after it began.
    stamp: Option<ReadStamp>,
    /// The deadline of the first get.
    first_deadline: Duration,
    /// The latest deadline of any get.
    deadline: Duration,
}

#[derive(Debug)]
struct BatchedGet {
    id: CallId,
    key: Bytes,
    /// Whether the caller has dropped the get.
    is_forgotten: bool,
}

impl GetBatch {
    fn accepts(&self, deadline: Duration, stamp: Option<ReadStamp>) -> bool {
        self.stamp == stamp && deadline.abs_diff(self.first_deadline) <= DEADLINE_SPREAD_MAX / 2
    }

    /// Returns a linearizable read of `query` for this batch, or for one of its gets.
    fn call_for(&self, query: Query) -> ClientCall {
        let mut call =
            ClientCall::new(CallKind::Read { query, begun: self.begun, stamp: self.stamp }, self.deadline);
        call.floor = self.floor;
        call
    }
}

impl GetBatcher {
    /// Returns the number of gets in the open batch.
    pub(super) fn open_count(&self) -> usize {
        self.open.as_ref().map_or(0, |open| open.gets.len())
    }

    /// Returns the number of batched gets, less the one call that stands for each sent batch.
    pub(super) fn gets_without_call(&self) -> usize {
        self.gets - self.sent.len()
    }
}

impl ClientMachine {
    /// Starts a linearizable get of `key`, as part of a batch if possible. For `stamp`, see
    /// [`start_stamped_read`](Self::start_stamped_read).
    pub fn start_get(
        &mut self,
        now: Duration,
        deadline: Duration,
        key: Bytes,
        stamp: Option<ReadStamp>,
    ) -> CallId {
        if key.len() > BATCHED_KEY_BYTES_MAX || !self.can_batch_gets(now) {
            let id = self.start_stamped_read(now, deadline, Query::Get { key }, Reads::Newest, stamp);
            self.get_batches.last_single = Some(id);
            return id;
        }

        // The call ids of a batch of writes must be consecutive.
        self.flush_write_batch();
        self.now = self.now.max(now);
        if self.get_batches.open.as_ref().is_some_and(|open| !open.accepts(deadline, stamp)) {
            self.flush_get_batch();
        }

        let id = CallId(self.next_call);
        self.next_call += 1;
        let floor = self.floor_for_new_call();
        let new =
            || GetBatch { gets: Vec::new(), begun: now, floor, stamp, first_deadline: deadline, deadline };
        let open = self.get_batches.open.get_or_insert_with(new);
        open.gets.push(BatchedGet { id, key, is_forgotten: false });
        open.deadline = open.deadline.max(deadline);
        self.get_batches.gets += 1;

        if self.get_batches.open_count() == GETS_PER_BATCH_MAX {
            self.flush_get_batch();
        }
        id
    }

    /// Returns whether other gets are in flight, and a batch could be sent at once. A private map never batches gets,
    /// because nearly all of them need no request.
    fn can_batch_gets(&self, now: Duration) -> bool {
        let batches = &self.get_batches;
        let has_single_get = batches.last_single.is_some_and(|id| self.calls.get(id).is_some());
        let is_busy = batches.gets > 0 || (has_single_get && self.calls.len() >= CALLS_BEFORE_BATCHING);

        is_busy
            && self.is_batching()
            && !self.is_private
            && batches.paused_until <= now
            && self.call_count() < CALLS_IN_FLIGHT_MAX
            && self.servers.current_is_up()
    }

    /// Turns the open batch into a call, and sends that.
    pub(super) fn flush_get_batch(&mut self) {
        let Some(batch) = self.get_batches.open.take() else { return };
        let Some(id) = batch.gets.first().map(|get| get.id) else { return };

        let keys = batch.gets.iter().map(|get| SelectedKey(get.key.clone())).collect();
        let select = ConditionalSelect { conditions: Vec::new(), wanted: SelectTarget::Keys(keys) };
        self.calls.insert(id, batch.call_for(Query::Select(select)));
        self.get_batches.sent.insert(id, batch);
        self.send_ready_calls();
    }

    /// Reports the outcome of the call `id`, which has been removed. If it is the call of a batch, ends its gets.
    pub(super) fn report_outcome(&mut self, id: CallId, outcome: CallOutcome) {
        let Some(batch) = self.get_batches.sent.remove(&id) else {
            return self.outputs.push(ClientAction::Finish(id, outcome));
        };
        self.get_batches.gets -= batch.gets.len();

        match outcome {
            CallOutcome::Done(ResponseBody::Selected { index, selected: SelectResult::Values(values) })
                if values.len() == batch.gets.len() =>
            {
                sometimes!("several gets shared a request");
                for (get, found) in batch.gets.iter().zip(values) {
                    if !get.is_forgotten {
                        let got = CallOutcome::Done(ResponseBody::Got { index, found });
                        self.outputs.push(ClientAction::Finish(get.id, got));
                    }
                }
            }
            // The values are too long together, a key is refused, or the server cannot read several keys.
            CallOutcome::Done(_)
            | CallOutcome::NotDone(
                Refusal::PermissionDenied { .. }
                | Refusal::TooLarge { .. }
                | Refusal::BadRequest { .. }
                | Refusal::Damaged { .. }
                | Refusal::AdminRequest(_),
            ) => {
                self.get_batches.paused_until = self.now + PAUSE_AFTER_SPLIT;
                for get in batch.gets.iter().filter(|get| !get.is_forgotten) {
                    self.calls.insert(get.id, batch.call_for(Query::Get { key: get.key.clone() }));
                }
            }
            failure => {
                for get in batch.gets.iter().filter(|get| !get.is_forgotten) {
                    self.outputs.push(ClientAction::Finish(get.id, failure.clone()));
                }
            }
        }
    }

    /// Returns the call to remove after the caller has dropped the call `id`. For a batched get, that is the call of its
    /// batch once all of its gets are dropped, and `None` until then. No batch may be open.
    pub(super) fn call_to_forget(&mut self, id: CallId) -> Option<CallId> {
        let Some((&call, batch)) = self.get_batches.sent.range_mut(..=id).next_back() else {
            return Some(id);
        };
        let Some(get) = batch.gets.iter_mut().find(|get| get.id == id) else { return Some(id) };

        get.is_forgotten = true;
        if batch.gets.iter().any(|get| !get.is_forgotten) {
            return None;
        }
        self.get_batches.gets -= batch.gets.len();
        self.get_batches.sent.remove(&call);
        Some(call)
    }
}
