//! The in-process path from a client to its node, which bypasses the network.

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
use crate::node::core::replica::{ClientId, ReplicaInput, Requester};
use crate::node::io::node_state::{SharedNodeState, lock};
use crate::wire::client::{Refusal, Request, RequestBody, Response, ResponseBody};

#[derive(Clone, Debug)]
pub(in crate::node) struct LocalGateway {
    shared: Arc<SharedNodeState>,
    owner: SessionOwner,
    pending_calls: Arc<HandleRequests>,
    handle_client_id: ClientId,
}

/// Pending requests of the `Node` handle itself.
#[derive(Debug, Default)]
struct HandleRequests {
    next_id: AtomicU64,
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
    pub(in crate::node) fn new(shared: Arc<SharedNodeState>, owner: SessionOwner) -> Self {
        let pending_calls = Arc::new(HandleRequests::default());
        let handle_client_id = shared.clients.add(pending_calls.clone());
        Self { shared, owner, pending_calls, handle_client_id }
    }

    /// Sends a request to this node.
    pub(in crate::node) async fn request(&self, body: RequestBody) -> Result<ResponseBody> {
        self.submit_and_wait(|Requester { client, id }| {
            serve::submit_request(&self.shared.inbox, client, self.owner, Request { id, body }, 0)
        })
        .await
    }

    /// Gives the replica an input that no client can send, and waits for its response.
    pub(in crate::node) async fn request_by_input(
        &self,
        input: impl FnOnce(Requester) -> ReplicaInput,
    ) -> Result<ResponseBody> {
        self.submit_and_wait(|requester| {
            self.shared.inbox.push(InboxLane::Internal, input(requester)).map_err(|_| Refusal::Stopping)
        })
        .await
    }

    async fn submit_and_wait(
        &self,
        submit: impl FnOnce(Requester) -> Result<(), Refusal>,
    ) -> Result<ResponseBody> {
        let id = self.pending_calls.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, receiver) = oneshot::channel();
        lock(&self.pending_calls.waiting).insert(id, sender);
        if let Err(refusal) = submit(Requester { client: self.handle_client_id, id }) {
            self.pending_calls.reply(Response { id, body: Err(refusal) });
        }
        let response = receiver.await.map_err(|_| Error::Stopped)?;
        response.body.map_err(Error::from)
    }

    /// Opens an in-process connection for a client.
    pub(in crate::node) fn open_in_process_connection(
        &self,
        events: ConnectionEventForwarder,
    ) -> Arc<dyn LocalServer> {
        let client = self.shared.clients.add(Arc::new(LocalSink { events }));
        Arc::new(LocalConnection { shared: self.shared.clone(), owner: self.owner, client })
    }
}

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

/// Ends the in-process links that are left when the replica's task ends, however that happens. Their requests are then in doubt.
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

struct LocalConnection {
    shared: Arc<SharedNodeState>,
    owner: SessionOwner,
    client: ClientId,
}

impl LocalServer for LocalConnection {
    fn cluster_info(&self) -> ServerClusterInfo {
        ServerClusterInfo {
            cluster: self.shared.cluster_id().into(),
            era: self.shared.restore_epoch(),
            is_since_0_4: true,
            is_since_0_5: true,
        }
    }

    fn connect(&self, responses: mpsc::UnboundedSender<Response>) -> Option<Arc<dyn LocalServer>> {
        let client = self.shared.clients.add(Arc::new(responses));
        Some(Arc::new(Self { shared: self.shared.clone(), owner: self.owner, client }))
    }

    fn send(&self, request: Request) -> SendOutcome {
        let ids = request.response_ids();
        let length = request.approximate_len();
        // A closed inbox does not end the link: the responses to earlier requests may still come.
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
