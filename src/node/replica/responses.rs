//! Collects the responses to applied entries. Consecutive writes of a client's batches share one response.

use super::ClientId;
use crate::kv::BATCH_WRITES_MAX;
use crate::wire::client::{Answer, Refusal, Response};

#[derive(Debug, Default)]
pub(super) struct Responses {
    pub(super) list: Vec<(ClientId, Response)>,
    /// The number of requests that `list` answers.
    pub(super) answered: usize,
}

impl Responses {
    /// Adds the response to request `id`, which came in a write batch or alone.
    pub(super) fn push(
        &mut self,
        client: ClientId,
        id: u64,
        body: &Result<Answer, Refusal>,
        is_batched: bool,
    ) {
        self.answered += 1;
        let (&Ok(Answer::Written { index, reply }), true) = (body, is_batched) else {
            return self.list.push((client, Response { id, body: body.clone() }));
        };
        if let Some((to, Response { id: first, body: Ok(Answer::WrittenBatch(batch)) })) =
            self.list.last_mut()
            && *to == client
            && first.checked_add(batch.len() as u64) == Some(id)
            && batch.len() < BATCH_WRITES_MAX
        {
            return batch.push((index, reply));
        }
        let mut batch = Vec::with_capacity(16);
        batch.push((index, reply));
        self.list.push((client, Response { id, body: Ok(Answer::WrittenBatch(batch)) }));
    }
}
