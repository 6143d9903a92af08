//! The path from a client in the node's own process to the node, which bypasses the network.
//!
//! Requests go straight into the replica's inbox, and responses come back through a [`ResponseSink`]. Nothing is
//! encoded, and no permission is checked. [`LocalGateway`] serves two kinds of callers:
//!
//! - A `NodeLink` sends single requests, and awaits each response.
//! - A `Clerk` opens a connection, which it uses like a connection over the network.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::{mpsc, oneshot};

use super::clients::ResponseSink;
use super::inbox::InboxLane;
use super::serve;
use crate::clerk::ConnectionEventForwarder;
use crate::clerk::connection::link::{ConnectionListener, LocalServer, SendOutcome};
use crate::clerk::error::{Error, Result};
use crate::clerk::machine::ServerClusterInfo;
use crate::kv::SessionOwner;
use crate::replica::machine::{ClientId, ReplicaInput, Requester};
use crate::server::io::node_state::{SharedNodeState, lock};
use crate::wire::client::{Refusal, Request, RequestBody, Response, ResponseBody};

/// The entry point for requests from this process.
#[derive(Clone, Debug)]
pub(crate) struct LocalGateway {
    shared: Arc<SharedNodeState>,
    /// The identity that owns the client sessions which are opened through this gateway.
    owner: SessionOwner,
    pending_calls: Arc<HandleRequests>,
    /// The client id under which the responses to `pending_calls` arrive.
    handle_client_id: ClientId,
}

/// The requests of a `NodeLink` that await their responses.
#[derive(Debug, Default)]
struct HandleRequests {
    next_id: AtomicU64,
    /// The channel for each response, by request id.
    waiting: Mutex<HashMap<u64, oneshot::Sender<Response>>>,
}

impl ResponseSink for HandleRequests {
    fn reply(&self, response: Response) {
        let waiting = lock(&self.waiting).remove(&response.id);
        if let Some(waiting) = waiting {
            let _gone = waiting.send(response);
        }
    }
}

impl LocalGateway {
    pub(crate) fn new(shared: Arc<SharedNodeState>, owner: SessionOwner) -> Self {
        let pending_calls = Arc::new(HandleRequests::default());
        let handle_client_id = shared.clients.add(pending_calls.clone());
        Self { shared, owner, pending_calls, handle_client_id }
    }

    /// Sends a request to this node, and waits for the response.
    pub(crate) async fn request(&self, body: RequestBody) -> Result<ResponseBody> {
        self.submit_and_wait(|Requester { client, id }| {
            serve::submit_request(&self.shared.inbox, client, self.owner, Request { id, body }, 0)
        })
        .await
    }

    /// Gives the replica an input that no client can send, and waits for the response. `input` builds the input from
    /// the address to which the replica must respond.
    pub(crate) async fn request_by_input(
        &self,
        input: impl FnOnce(Requester) -> ReplicaInput,
    ) -> Result<ResponseBody> {
        self.submit_and_wait(|requester| {
            self.shared.inbox.push(InboxLane::Internal, input(requester)).map_err(|_| Refusal::Stopping)
        })
        .await
    }

    /// Calls `submit` with the address for a new request's response, and waits for that response.
    async fn submit_and_wait(
        &self,
        submit: impl FnOnce(Requester) -> Result<(), Refusal>,
    ) -> Result<ResponseBody> {
        let id = self.pending_calls.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, receiver) = oneshot::channel();
        lock(&self.pending_calls.waiting).insert(id, sender);

        // A refusal at the inbox takes the same way as a response from the replica.
        if let Err(refusal) = submit(Requester { client: self.handle_client_id, id }) {
            self.pending_calls.reply(Response { id, body: Err(refusal) });
        }

        let response = receiver.await.map_err(|_| Error::Stopped)?;
        response.body.map_err(Error::from)
    }

    /// Opens an in-process connection for a client, which receives its responses through `events`.
    pub(crate) fn open_in_process_connection(
        &self,
        events: ConnectionEventForwarder,
    ) -> Arc<dyn LocalServer> {
        let client = self.shared.clients.add(Arc::new(LocalSink { events }));
        Arc::new(LocalConnection { shared: self.shared.clone(), owner: self.owner, client })
    }
}

/// Delivers the responses of an in-process connection to its client.
struct LocalSink {
    events: ConnectionEventForwarder,
}

impl ResponseSink for LocalSink {
    fn reply(&self, response: Response) {
        self.events.deliver_responses([response]);
    }

    fn reply_all(&self, responses: &mut dyn Iterator<Item = Response>) {
        self.events.deliver_responses(responses);
    }

    fn notify_node_stopped(&self, has_answered_all: bool) {
        if has_answered_all { self.events.on_node_stopped() } else { self.events.on_closed() }
    }
}

/// Closes the in-process connections that are left when the replica's task ends, even by a panic. Their clients cannot
/// know whether the unanswered requests have taken effect.
pub(super) struct LocalLinksGuard<'a>(pub(super) &'a SharedNodeState);

impl Drop for LocalLinksGuard<'_> {
    fn drop(&mut self) {
        self.0.clients.notify_node_stopped(false);
    }
}

impl ResponseSink for mpsc::UnboundedSender<Response> {
    fn reply(&self, response: Response) {
        let _gone = self.send(response);
    }
}

/// The sending side of an in-process connection. Dropping it disconnects the client.
struct LocalConnection {
    shared: Arc<SharedNodeState>,
    owner: SessionOwner,
    client: ClientId,
}

impl LocalServer for LocalConnection {
    fn cluster_info(&self) -> ServerClusterInfo {
        // The client of an empty node uses any cluster at the node's addresses. That of a trial restore must not use production.
        if let Some((id, era)) = self.shared.admission().and_then(|admission| admission.restored_copy()) {
            return ServerClusterInfo { cluster: Some(id), era: Some(era) };
        }
        ServerClusterInfo { cluster: self.shared.cluster_id(), era: self.shared.restore_epoch() }
    }

    fn connect(&self, responses: mpsc::UnboundedSender<Response>) -> Option<Arc<dyn LocalServer>> {
        let client = self.shared.clients.add(Arc::new(responses));
        Some(Arc::new(Self { shared: self.shared.clone(), owner: self.owner, client }))
    }

    fn send(&self, request: Request) -> SendOutcome {
        let ids = request.response_ids();
        let length = request.approximate_len();

        // The request counts as sent even if the inbox is closed. The connection must stay open, because responses to
        // earlier requests may still come.
        if let Err(refusal) =
            serve::submit_request(&self.shared.inbox, self.client, self.owner, request, length)
        {
            self.shared.clients.refuse(self.client, ids, &refusal);
        }
        SendOutcome::Sent
    }
}

impl Drop for LocalConnection {
    fn drop(&mut self) {
        self.shared.clients.remove(self.client);
    }
}
