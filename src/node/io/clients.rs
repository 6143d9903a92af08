//! The connected clients, and the destination of each one's responses.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use crate::node::replica::ClientId;
use crate::node::shared::lock;
use crate::wire::client::Response;

/// The destination of a client's responses. Never blocks.
pub trait ReplyTo: Send + Sync {
    /// Sends a response, which is lost if the client has disconnected.
    fn reply(&self, response: Response);

    /// Sends several responses, in order.
    fn reply_all(&self, responses: &mut dyn Iterator<Item = Response>) {
        responses.for_each(|response| self.reply(response));
    }
}

/// The connected clients. Bounded by the connections that the network layer accepts.
#[derive(Default)]
pub struct Clients {
    next: AtomicU64,
    connected: Mutex<HashMap<ClientId, Arc<dyn ReplyTo>>>,
}

impl Clients {
    /// A client has connected.
    pub fn add(&self, reply_to: Arc<dyn ReplyTo>) -> ClientId {
        let id = ClientId(self.next.fetch_add(1, Ordering::Relaxed));
        lock(&self.connected).insert(id, reply_to);
        id
    }

    /// A client has disconnected.
    pub fn remove(&self, id: ClientId) {
        lock(&self.connected).remove(&id);
    }

    /// Whether a client is still connected.
    pub fn has(&self, id: ClientId) -> bool {
        lock(&self.connected).contains_key(&id)
    }

    /// Responds to a client, if it is still connected.
    pub fn reply(&self, id: ClientId, response: Response) {
        let found = lock(&self.connected).get(&id).cloned();
        if let Some(reply_to) = found {
            reply_to.reply(response);
        }
    }

    /// As [`reply`](Self::reply) for each response, with one call for each run of responses to the same client.
    pub fn reply_all(&self, responses: Vec<(ClientId, Response)>) {
        let mut responses = responses.into_iter().peekable();
        while let Some(&(id, _)) = responses.peek() {
            let mut run =
                std::iter::from_fn(|| responses.next_if(|(to, _)| *to == id)).map(|(_, response)| response);
            let found = lock(&self.connected).get(&id).cloned();
            found.into_iter().for_each(|reply_to| reply_to.reply_all(&mut run));
            run.for_each(drop);
        }
    }
}

impl std::fmt::Debug for Clients {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Clients")
    }
}
