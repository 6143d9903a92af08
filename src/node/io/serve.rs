//! The client side of the network: requests and responses, each client under the identity of its certificate.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use raftmap_net::{Certified, ClientService, ClientSession, Credit, Name, ReplySender};
use raftmap_storage::types::NodeId;
use tokio::sync::watch;

use super::clients::ReplyTo;
use super::inbox::{Inbox, Lane, Refused};
use super::permissions::Permissions;
use super::reachability::Reachability;
use super::remote_client::{Notices, Remote};
use crate::kv::Owner;
use crate::node::replica::{ClientId, Input};
use crate::node::shared::Shared;
use crate::raft::membership::request::{AdminError, AdminRequest, Joiner};
use crate::raft::{RoleKind, SoftState};
use crate::wire::client::{
    Ask, ClientHello, Refusal, Request, Response, ServerTiming, Welcome, decode_request,
};
use crate::wire::{WireError, pack};

/// The session owner for a certificate. It depends on cluster and role only, so a renewed certificate keeps its sessions.
pub fn owner(name: &Name) -> Owner {
    let digest = blake3::hash(name.to_string().as_bytes());
    let mut owner = Owner::default();
    owner.0.iter_mut().zip(digest.as_bytes()).for_each(|(to, from)| *to = *from);
    owner
}

/// Accepts client connections.
pub(in crate::node) struct Service {
    pub(in crate::node) shared: Arc<Shared>,
    pub(in crate::node) node: NodeId,
    pub(in crate::node) timing: ServerTiming,
    pub(in crate::node) soft: watch::Receiver<SoftState>,
    pub(in crate::node) reachability: Arc<Reachability>,
}

impl ClientService for Service {
    fn connected(
        &self,
        client: Certified,
        hello: Bytes,
        replies: ReplySender,
    ) -> Result<(Bytes, Box<dyn ClientSession>), String> {
        let hello = ClientHello::decode(&hello).map_err(|error| error.to_string())?;
        hello.check()?;
        let cluster = self.shared.cluster_id().into();
        let welcome = Welcome {
            node: self.node,
            era: self.shared.era().unwrap_or(0),
            cluster,
            timing: Some(self.timing),
        };
        let answer = welcome.encode(&hello).map_err(|error| error.to_string())?;
        let notices = hello.takes_cluster_id().then(|| Notices {
            shared: self.shared.clone(),
            node: self.node,
            timing: self.timing,
            told: Mutex::new(cluster),
            has_told_id: AtomicBool::new(cluster.id().is_some()),
        });
        let replies = Arc::new(Remote { replies, hello, notices, takes_packs: AtomicBool::new(false) });
        let connection = Connection {
            client: self.shared.clients.add(replies.clone()),
            owner: owner(&client.name),
            permissions: Permissions::of(client.name.role),
            key: client.fingerprint,
            replies,
            shared: self.shared.clone(),
            soft: self.soft.clone(),
            reachability: self.reachability.clone(),
        };
        Ok((answer, Box::new(connection)))
    }
}

struct Connection {
    client: ClientId,
    owner: Owner,
    permissions: Permissions,
    /// The fingerprint of the certificate's key.
    key: [u8; 32],
    replies: Arc<Remote>,
    shared: Arc<Shared>,
    soft: watch::Receiver<SoftState>,
    reachability: Arc<Reachability>,
}

impl Connection {
    /// Submits a join request after a probe of its address, by which the replica judges it.
    fn join(&self, id: u64, joiner: Joiner, length: usize) {
        let (shared, replies, client, owner) =
            (self.shared.clone(), self.replies.clone(), self.client, self.owner);
        self.reachability.probe(joiner.address.clone(), move || {
            let request = Request { id, body: Ask::AdminRequest(AdminRequest::Join(joiner)) };
            if let Err(refusal) = submit(&shared.inbox, client, owner, request, length) {
                replies.reply(Response { id, body: Err(refusal) });
            }
        });
    }
}

impl ClientSession for Connection {
    /// The inbox has its own bounds, so the flow-control credit is returned at once.
    fn request(&mut self, payload: Bytes, _credit: Credit) {
        let Some(messages) = pack::messages(&payload) else { return self.take(Ok(&payload)) };
        self.replies.takes_packs.store(true, Ordering::Relaxed);
        messages.for_each(|message| self.take(message));
    }
}

impl Connection {
    /// Decodes one request, and queues or refuses it.
    fn take(&self, message: Result<&[u8], WireError>) {
        let length = message.as_ref().map_or(0, |message| message.len());
        match message.and_then(decode_request) {
            Ok(request) => self.serve(request, length),
            Err(error) => {
                tracing::debug!(%error, "a request was refused");
                let body = Err(Refusal::BadRequest { what: error.to_string() });
                self.shared.clients.reply(self.client, Response { id: 0, body });
            }
        }
    }

    /// Queues or refuses a request that was `length` bytes long.
    fn serve(&self, request: Request, length: usize) {
        let ids = request.ids();
        let is_removed = |id| self.shared.admission().is_some_and(|admission| admission.is_removed(id));
        let served = match (self.permissions.check(&request.body, is_removed), request.body) {
            // Each write has its own outcome: the permitted ones go on.
            (Err(_), body @ Ask::WriteBatch(_)) => {
                return Request { id: request.id, body }
                    .singles()
                    .into_iter()
                    .for_each(|single| self.serve(single, 0));
            }
            (Err(refusal), _) => Err(refusal),
            (Ok(()), Ask::AdminRequest(AdminRequest::Revoke(key))) if key == self.key => {
                let what =
                    "cannot revoke the key that this request was sent with: use another identity".into();
                Err(Refusal::AdminRequest(AdminError::Refused(what)))
            }
            (Ok(()), Ask::AdminRequest(AdminRequest::Join(joiner)))
                if self.soft.borrow().role == RoleKind::Leader =>
            {
                return self.join(request.id, joiner, length);
            }
            (Ok(()), body) => {
                let request = Request { id: request.id, body };
                // A transaction of many short parts takes more memory than its encoding.
                let length = length.max(request.approximate_len());
                submit(&self.shared.inbox, self.client, self.owner, request, length)
            }
        };
        if let Err(refusal) = served {
            self.shared.clients.refuse(self.client, ids, &refusal);
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.shared.clients.remove(self.client);
    }
}

/// Queues a request in the inbox, or returns the refusal at once.
pub fn submit(
    inbox: &Inbox,
    client: ClientId,
    owner: Owner,
    request: Request,
    length: usize,
) -> Result<(), Refusal> {
    inbox.push(Lane::Client(length), Input::Client { client, owner, request }).map_err(
        |refused| match refused {
            Refused::Full => Refusal::Busy,
            Refused::Closed => Refusal::Stopping,
        },
    )
}
