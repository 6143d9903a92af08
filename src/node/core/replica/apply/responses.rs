//! Collects the responses to applied entries. Consecutive writes of a client's batches share one response, if they are of one
//! kind.

use crate::kv::WRITES_PER_BATCH_MAX;
use crate::node::core::replica::{ClientId, Requester};
use crate::wire::client::{Refusal, Response, ResponseBody};

#[derive(Debug, Default)]
pub(super) struct ResponseBatcher {
    pub(super) list: Vec<(ClientId, Response)>,
    /// The number of requests that `list` answers.
    pub(super) request_count: usize,
}

impl ResponseBatcher {
    /// Adds the response to a request that came in a write batch, or alone.
    pub(in crate::node::core::replica) fn push(
        &mut self,
        Requester { client, id }: Requester,
        body: &Result<ResponseBody, Refusal>,
        is_batched: bool,
    ) {
        self.request_count += 1;
        let last = self.list.last_mut().filter(|(to, _)| *to == client);
        let last = last.and_then(|(_, last)| Some((id.checked_sub(last.id)?, last.body.as_mut().ok()?)));
        let goes_on = |position_in_batch: u64, length: usize| {
            position_in_batch == length as u64 && length < WRITES_PER_BATCH_MAX
        };
        let body = match (body, last) {
            _ if !is_batched => body.clone(),
            (
                &Ok(ResponseBody::Written { index, reply }),
                Some((position_in_batch, ResponseBody::WrittenBatch(batch))),
            ) if goes_on(position_in_batch, batch.len()) => {
                return batch.push((index, reply));
            }
            (
                &Ok(ResponseBody::Transacted { index, result }),
                Some((position_in_batch, ResponseBody::TransactedBatch(batch))),
            ) if goes_on(position_in_batch, batch.len()) => {
                return batch.push((index, result));
            }
            (&Ok(ResponseBody::Written { index, reply }), _) => {
                Ok(ResponseBody::WrittenBatch(new_result_list((index, reply))))
            }
            (&Ok(ResponseBody::Transacted { index, result }), _) => {
                Ok(ResponseBody::TransactedBatch(new_result_list((index, result))))
            }
            _ => body.clone(),
        };
        self.list.push((client, Response { id, body }));
    }
}

/// A list with room for the results that are likely to follow.
fn new_result_list<T>(first: T) -> Vec<T> {
    let mut list = Vec::with_capacity(16);
    list.push(first);
    list
}
