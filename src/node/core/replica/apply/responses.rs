//! Collects the responses to applied writes, and merges those that can travel together.
//!
//! A client may send many writes in one batch, with consecutive request ids. Their results are returned as a list in a
//! single response, which carries the id of the first. A new response begins when the client changes, an id is skipped,
//! the list is full, or a plain write follows a transaction or the reverse.

use crate::kv::WRITES_PER_BATCH_MAX;
use crate::node::core::replica::{ClientId, Requester};
use crate::wire::client::{Refusal, Response, ResponseBody};

/// The responses to applied writes, in the order in which they are to be sent.
#[derive(Debug, Default)]
pub(super) struct ResponseBatcher {
    pub(super) list: Vec<(ClientId, Response)>,
    /// The number of requests that `list` answers.
    pub(super) request_count: usize,
}

impl ResponseBatcher {
    /// Adds the response to one request. If the request came in a batch (`is_batched`), its result may be appended to
    /// the previous response.
    pub(in crate::node::core::replica) fn push(
        &mut self,
        Requester { client, id }: Requester,
        body: &Result<ResponseBody, Refusal>,
        is_batched: bool,
    ) {
        self.request_count += 1;

        // Find the previous response to this client, and how far this request's id is beyond its id.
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

/// Returns a list that holds `first`, with capacity for the results that are likely to follow.
fn new_result_list<T>(first: T) -> Vec<T> {
    let mut list = Vec::with_capacity(16);
    list.push(first);
    list
}
