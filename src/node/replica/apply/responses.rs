//! Collects the responses to applied entries. Consecutive writes of a client's batches share one response, if they are of one
//! kind.

use crate::kv::BATCH_WRITES_MAX;
use crate::node::replica::{Asker, ClientId};
use crate::wire::client::{Answer, Refusal, Response};

#[derive(Debug, Default)]
pub(super) struct Responses {
    pub(super) list: Vec<(ClientId, Response)>,
    /// The number of requests that `list` answers.
    pub(super) answered: usize,
}

impl Responses {
    /// Adds the response to a request that came in a write batch, or alone.
    pub(in crate::node::replica) fn push(
        &mut self,
        Asker { client, id }: Asker,
        body: &Result<Answer, Refusal>,
        is_batched: bool,
    ) {
        self.answered += 1;
        let last = self.list.last_mut().filter(|(to, _)| *to == client);
        let last = last.and_then(|(_, last)| Some((id.checked_sub(last.id)?, last.body.as_mut().ok()?)));
        let goes_on = |place: u64, length: usize| place == length as u64 && length < BATCH_WRITES_MAX;
        let body = match (body, last) {
            _ if !is_batched => body.clone(),
            (&Ok(Answer::Written { index, reply }), Some((place, Answer::WrittenBatch(batch))))
                if goes_on(place, batch.len()) =>
            {
                return batch.push((index, reply));
            }
            (&Ok(Answer::Transacted { index, result }), Some((place, Answer::TransactedBatch(batch))))
                if goes_on(place, batch.len()) =>
            {
                return batch.push((index, result));
            }
            (&Ok(Answer::Written { index, reply }), _) => Ok(Answer::WrittenBatch(begun((index, reply)))),
            (&Ok(Answer::Transacted { index, result }), _) => {
                Ok(Answer::TransactedBatch(begun((index, result))))
            }
            _ => body.clone(),
        };
        self.list.push((client, Response { id, body }));
    }
}

/// A list with room for the results that are likely to follow.
fn begun<T>(first: T) -> Vec<T> {
    let mut list = Vec::with_capacity(16);
    list.push(first);
    list
}
