//! The client side of the network: requests and responses, each client under the identity of its certificate.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use raftmap_net::{Certified, ClientService, ClientSession, Credit, Name, ReplySender, SendError};
use raftmap_storage::types::NodeId;
use tokio::sync::watch;

use super::clients::ReplyTo;
use super::inbox::{Inbox, Lane, Refused};
use super::permissions::Permissions;
use super::reachability::Reachability;
use crate::kv::{Owner, SnapshotResponse};
use crate::node::replica::{ClientId, Input};
use crate::node::shared::{Shared, lock};
use crate::raft::membership::request::{AdminError, AdminRequest, Joiner};
use crate::raft::{RoleKind, SoftState};
use crate::wire::client::{
    Answer, Ask, ClientHello, NodeCluster, Refusal, Request, Response, ServerTiming, Welcome, decode_request,
    encode_response,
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

struct Remote {
    replies: ReplySender,
    hello: ClientHello,
    /// `None` for a client of version 0.2.0 or earlier.
    notices: Option<Notices>,
    /// The client has sent a pack.
    takes_packs: AtomicBool,
}

/// Sends a client the cluster id, if the node learned it after the welcome.
struct Notices {
    shared: Arc<Shared>,
    node: NodeId,
    timing: ServerTiming,
    /// Locked until a notice is queued, so that no response of another thread overtakes it.
    told: Mutex<NodeCluster>,
    has_told_id: AtomicBool,
}

impl Notices {
    fn send_before(&self, response: &Response, hello: &ClientHello, replies: &ReplySender) {
        if response.proves_session() && self.has_told_id.load(Ordering::Acquire) {
            return;
        }
        let mut told = lock(&self.told);
        let cluster = self.shared.cluster_id().into();
        if cluster == *told {
            return;
        }
        let welcome = Welcome {
            node: self.node,
            era: self.shared.era().unwrap_or(0),
            cluster,
            timing: Some(self.timing),
        };
        if let Ok(notice) = welcome.encode_notice(hello) {
            replies.send(&[notice]);
            *told = cluster;
            self.has_told_id.store(cluster.id().is_some(), Ordering::Release);
        }
    }
}

impl ReplyTo for Remote {
    fn reply(&self, response: Response) {
        self.reply_all(&mut std::iter::once(response));
    }

    fn reply_all(&self, responses: &mut dyn Iterator<Item = Response>) {
        let (takes_packs, mut packed) = (self.takes_packs.load(Ordering::Relaxed), Vec::with_capacity(512));
        for mut response in responses {
            if let Some(notices) = &self.notices {
                notices.send_before(&response, &self.hello, &self.replies);
            }
            if let Err(refusal) = &mut response.body {
                self.hello.adapt(refusal);
            }
            let is_packed = takes_packs && response.suits_a_pack() && pack::encode(&response, &mut packed);
            if !is_packed || self.replies.try_send_packed(pack::START, &packed).is_err() {
                self.send_alone(response);
            }
        }
    }
}

impl Remote {
    fn send_alone(&self, response: Response) {
        let id = response.id;
        let bytes = encode_response(&response).or_else(|error| {
            let body = Err(Refusal::TooLarge { what: error.to_string() });
            encode_response(&Response { id, body })
        });
        let Ok(bytes) = bytes else { return };
        if !may_be_asked_again(&response) {
            self.replies.send(&[bytes]);
        } else if self.replies.try_send(&[bytes]) == Err(SendError::Busy) {
            // Backpressure: a client that requested much at once is not a slow reader, so it is told to retry.
            if let Ok(busy) = encode_response(&Response { id, body: Err(Refusal::Busy) }) {
                self.replies.send(&[busy]);
            }
        }
    }
}

/// Whether this responds to a read. Only those responses are large, and safe to request again.
fn may_be_asked_again(response: &Response) -> bool {
    match &response.body {
        // A repeated request would open a second one.
        Ok(Answer::Snapshot { response, .. }) => *response != SnapshotResponse::Opened,
        Ok(
            Answer::Got { .. }
            | Answer::Page { .. }
            | Answer::Len { .. }
            | Answer::Part { .. }
            | Answer::Selected { .. }
            | Answer::WatchResponse(_),
        ) => true,
        Ok(
            Answer::Opened { .. }
            | Answer::Closed
            | Answer::Written { .. }
            | Answer::WrittenBatch(_)
            | Answer::Transacted { .. }
            | Answer::TransactedBatch(_)
            | Answer::Status(_)
            | Answer::Digest { .. }
            | Answer::Metrics(_)
            | Answer::Image { .. }
            | Answer::Members(_)
            | Answer::NodeInfo(_)
            | Answer::ClusterInfo(_)
            | Answer::Quota(_)
            | Answer::Addresses(_)
            | Answer::Queued
            | Answer::Granted,
        )
        | Err(_) => false,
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
