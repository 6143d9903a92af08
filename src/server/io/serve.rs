//! Serves the clients that connect over the network.
//!
//! 1. `ClientAcceptor` reads the client's *hello*, its first message, and answers with a *welcome* that describes
//!    this node.
//! 2. The connection gets a `RequestHandler`, which decodes each request and checks it against the permissions in the
//!    client's certificate.
//! 3. [`submit_request`] puts the request into the replica's inbox, or refuses it if the inbox is full.
//! 4. The replica's response goes back through the connection's `RemoteSink`.

use std::sync::Arc;

use bytes::Bytes;
use raftmap_net::{
    CertificateName, CertificateRole, CertifiedPeer, ClientService, ClientSession, ReceiveCredit, ReplySender,
};
use raftmap_storage::types::NodeId;
use tokio::sync::watch;

use super::clients::ResponseSink;
use super::inbox::{Inbox, InboxLane, InboxPushError};
use super::permissions::ClientPermissions;
use super::reachability::AddressProber;
use super::remote_client::{ClusterNotifier, RemoteSink, RemovalCheck};
use crate::kv::SessionOwner;
use crate::raft::membership::request::{AdminError, AdminRequest, JoinRequest};
use crate::raft::{RoleKind, SoftState};
use crate::replica::machine::{ClientId, ReplicaInput};
use crate::server::io::node_state::SharedNodeState;
use crate::wire::client::{
    ClientHello, Refusal, Request, RequestBody, Response, ServerTiming, decode_request,
    refuse_unknown_request,
};
use crate::wire::{WireError, pack};

/// Returns the identity that owns the client sessions which are opened with this certificate. It is a hash of the
/// cluster name and the role alone, so a renewed certificate keeps its sessions.
pub fn session_owner_for_certificate(name: &CertificateName) -> SessionOwner {
    let digest = blake3::hash(name.to_string().as_bytes());
    let mut owner = SessionOwner::default();
    for (to, from) in owner.0.iter_mut().zip(digest.as_bytes()) {
        *to = *from;
    }
    owner
}

/// Accepts client connections.
pub(crate) struct ClientAcceptor {
    pub(crate) shared: Arc<SharedNodeState>,
    /// This node's id.
    pub(crate) node: NodeId,
    /// The node's timing, which each client is told in the welcome.
    pub(crate) timing: ServerTiming,
    /// The node's current role, term and leader.
    pub(crate) soft_state: watch::Receiver<SoftState>,
    /// Checks the address of a node that asks to join.
    pub(crate) prober: Arc<AddressProber>,
}

impl ClientService for ClientAcceptor {
    fn connected(
        &self,
        client: CertifiedPeer,
        hello: Bytes,
        replies: ReplySender,
    ) -> Result<(Bytes, Box<dyn ClientSession>), String> {
        let ClientHello {} = ClientHello::decode(&hello).map_err(|error| match error {
            WireError::OtherProtocol(other) => other.refusal("the client", &format!("node {}", self.node)),
            error => error.to_string(),
        })?;

        let (notifier, welcome) = ClusterNotifier::new(self.shared.clone(), self.node, self.timing);
        let response = welcome.encode().map_err(|error| error.to_string())?;
        let removal = match client.name.role {
            CertificateRole::Node(id) => Some(RemovalCheck::new(self.shared.clone(), NodeId(id))),
            CertificateRole::Client(_) => None,
        };
        let replies = Arc::new(RemoteSink { replies, notifier, removal });

        let connection = RequestHandler {
            client: self.shared.clients.add(replies.clone()),
            node: self.node,
            owner: session_owner_for_certificate(&client.name),
            permissions: ClientPermissions::for_role(client.name.role),
            key_fingerprint: client.fingerprint,
            replies,
            shared: self.shared.clone(),
            soft_state: self.soft_state.clone(),
            prober: self.prober.clone(),
        };
        Ok((response, Box::new(connection)))
    }
}

/// Handles the requests on one client's connection. Dropping it disconnects the client.
struct RequestHandler {
    client: ClientId,
    /// This node's id.
    node: NodeId,
    /// The identity that owns the client's sessions.
    owner: SessionOwner,
    permissions: ClientPermissions,
    /// The fingerprint of the certificate's key.
    key_fingerprint: [u8; 32],
    replies: Arc<RemoteSink>,
    shared: Arc<SharedNodeState>,
    soft_state: watch::Receiver<SoftState>,
    prober: Arc<AddressProber>,
}

impl RequestHandler {
    /// Probes the address of a joining node, and then submits its request, which the replica judges by the probe's
    /// result. `id` is the request's id, and `length` its size in bytes.
    fn probe_and_submit_join(&self, id: u64, joiner: JoinRequest, length: usize) {
        let shared = self.shared.clone();
        let replies = self.replies.clone();
        let client = self.client;
        let owner = self.owner;

        self.prober.probe(joiner.address.clone(), move || {
            let request = Request { id, body: RequestBody::AdminRequest(AdminRequest::Join(joiner)) };
            if let Err(refusal) = submit_request(&shared.inbox, client, owner, request, length) {
                replies.reply(Response { id, body: Err(refusal) });
            }
        });
    }
}

impl ClientSession for RequestHandler {
    /// Serves a frame with one request, or with a *pack* of several. The inbox has its own bounds, so the flow-control
    /// credit is returned at once.
    fn request(&mut self, payload: Bytes, _credit: ReceiveCredit) {
        let Some(messages) = pack::split_packed_client_frame(&payload) else {
            return self.decode_and_serve(Ok(&payload));
        };

        for message in messages {
            self.decode_and_serve(message);
        }
    }
}

impl RequestHandler {
    /// Decodes one request, and queues or refuses it.
    fn decode_and_serve(&self, message: Result<&[u8], WireError>) {
        let bytes = *message.as_ref().unwrap_or(&&[][..]);
        match message.and_then(decode_request) {
            Ok(request) => self.authorize_and_submit(request, bytes.len()),
            Err(error) => {
                // If not even the request's id can be read, the refusal gets id 0.
                tracing::debug!(%error, "a request was refused");
                let body = Err(Refusal::BadRequest { what: error.to_string() });
                let response = refuse_unknown_request(bytes).unwrap_or(Response { id: 0, body });
                self.shared.clients.reply(self.client, response);
            }
        }
    }

    /// Checks the client's permissions, and then queues or refuses the request. `length` is the request's encoded size
    /// in bytes.
    fn authorize_and_submit(&self, request: Request, length: usize) {
        let ids = request.response_ids();
        let allowed = if self.replies.is_for_removed_node() {
            self.permissions.check_removed(&request.body, self.node)
        } else {
            self.permissions.check(&request.body)
        };

        let served = match (allowed, request.body) {
            // Each write of a batch has its own outcome, so split the batch and let the permitted writes go on.
            (Err(_), body @ RequestBody::WriteBatch(_)) => {
                let batch = Request { id: request.id, body };
                for single in batch.into_singles() {
                    self.authorize_and_submit(single, 0);
                }
                return;
            }
            (Err(refusal), _) => Err(refusal),
            (Ok(()), RequestBody::AdminRequest(AdminRequest::Revoke(key))) if key == self.key_fingerprint => {
                let what =
                    "cannot revoke the key that this request was sent with: use another identity".into();
                Err(Refusal::AdminRequest(AdminError::Refused(what)))
            }
            (Ok(()), RequestBody::AdminRequest(AdminRequest::Join(joiner)))
                if self.soft_state.borrow().role == RoleKind::Leader =>
            {
                return self.probe_and_submit_join(request.id, joiner, length);
            }
            (Ok(()), body) => {
                let request = Request { id: request.id, body };
                // A transaction of many short parts takes more memory than its encoding.
                let length = length.max(request.approximate_len());
                submit_request(&self.shared.inbox, self.client, self.owner, request, length)
            }
        };

        if let Err(refusal) = served {
            self.shared.clients.refuse(self.client, ids, &refusal);
        }
    }
}

impl Drop for RequestHandler {
    fn drop(&mut self) {
        self.shared.clients.remove(self.client);
    }
}

/// Queues a request in the inbox, where it counts as `length` bytes. Returns the refusal if the inbox is full or
/// closed.
pub fn submit_request(
    inbox: &Inbox,
    client: ClientId,
    owner: SessionOwner,
    request: Request,
    length: usize,
) -> Result<(), Refusal> {
    inbox.push(InboxLane::Client(length), ReplicaInput::Client { client, owner, request }).map_err(
        |refused| match refused {
            InboxPushError::Full => Refusal::Busy,
            InboxPushError::Closed => Refusal::Stopping,
        },
    )
}
