//! Direct access to a client's servers, bypassing its state machine.
//!
//! The state machine retries a request at whichever server responds. That does not suit a backup, whose requests must
//! all reach the one node that holds its image. So a backup opens a [`LocalNodeConnection`] to the node in this
//! process, or takes the client's list of remote servers and connects to one of them itself.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raftmap_net::ClientEndpoint;
use tokio::sync::mpsc;

use super::driver::Connection;
use super::link::{LocalServer, SendOutcome, ServerLink, SharedFiles};
use crate::clerk::deadline::DeadlineCountdown;
use crate::clerk::error::{Error, Result};
use crate::clerk::machine::ServerId;
use crate::clerk::machine::servers::KNOWN_SERVERS_MAX;
use crate::clerk::{Clerk, NodeFailure};
use crate::wire::client::{Request, RequestBody, Response, ResponseBody};
use crate::wire::members::Address;

/// How long a request waits for its response before a probe is sent. A node that stops abruptly responds to nothing,
/// and only a failed send reveals that it is gone.
const LIVENESS_PROBE_DELAY: Duration = Duration::from_secs(1);

/// A connection to the in-process node, for one request at a time. Dropping it disconnects, and the node then frees
/// what it holds for the connection.
pub(crate) struct LocalNodeConnection {
    link: Arc<dyn LocalServer>,
    responses: mpsc::UnboundedReceiver<Response>,
    last_request_id: u64,
    /// How long each request may take.
    deadline: Duration,
    /// The cause with which the node has failed, if it does fail. It makes for a better error than "stopped".
    failure: NodeFailure,
}

impl LocalNodeConnection {
    /// Returns the map's files, if the node is the host of a shared map and this client is its guest.
    pub(crate) fn shared_files(&self) -> Option<SharedFiles> {
        self.link.shared_files()
    }

    /// Sends a request, and waits for its response until the deadline.
    pub(crate) async fn request(&mut self, body: RequestBody) -> Result<ResponseBody> {
        self.send_and_wait(body).await.map_err(|error| self.failure.explain(error))
    }

    async fn send_and_wait(&mut self, body: RequestBody) -> Result<ResponseBody> {
        let countdown = DeadlineCountdown::start(self.deadline);
        let id = self.send(body)?;

        loop {
            let wait = LIVENESS_PROBE_DELAY.min(countdown.remaining());
            let received = tokio::time::timeout(wait, self.responses.recv()).await;
            match received {
                Ok(Some(response)) if response.id == id => return Ok(response.body?),
                // This responds to a probe, or to an earlier request that has timed out.
                Ok(Some(_)) => {}
                Ok(None) => return Err(Error::Stopped),
                Err(_) if countdown.remaining().is_zero() => {
                    return Err(Error::NoAnswer { deadline: self.deadline });
                }
                // The node has been silent for a while. Send a cheap request to see whether it is still there.
                Err(_) => _ = self.send(RequestBody::Quota)?,
            }
        }
    }

    /// Passes a request to the node, and returns its id. Fails if the node has stopped.
    ///
    /// Even a probe has an id of its own, because the host of a shared map hangs up on two open requests with one id.
    fn send(&mut self, body: RequestBody) -> Result<u64> {
        self.last_request_id += 1;
        match self.link.send(Request { id: self.last_request_id, body }) {
            SendOutcome::Sent | SendOutcome::Busy => Ok(self.last_request_id),
            SendOutcome::Gone => Err(Error::Stopped),
        }
    }
}

impl Clerk {
    /// Opens a new connection to this client's in-process node. Returns `None` if the client has no such node, or
    /// cannot connect to it.
    pub(crate) fn connect_to_local_node(&self) -> Option<LocalNodeConnection> {
        // An in-process node is always the first server.
        let first = self.shared.apply_input(|state, _| state.links.first().cloned().flatten());
        let Connection { link: ServerLink::Local(node), .. } = first? else { return None };

        let (sender, responses) = mpsc::unbounded_channel();
        Some(LocalNodeConnection {
            link: node.connect(sender)?,
            responses,
            last_request_id: 0,
            deadline: self.deadline,
            failure: self.shared.node_failure.get().cloned().unwrap_or_default(),
        })
    }

    /// Returns the addresses of the remote servers that this client knows, and the endpoint with which it connects to
    /// them. A private map has neither.
    pub(crate) fn remote_servers(&self) -> (Vec<Address>, Option<ClientEndpoint>) {
        let servers = self.shared.apply_input(|state, _| {
            (0..KNOWN_SERVERS_MAX)
                .filter_map(|server| state.machine.address(ServerId(server)).cloned())
                .collect()
        });
        (servers, self.shared.connector.endpoint())
    }

    /// Reads the identity from `dir` again whenever a server refuses it, for a client whose node no longer does.
    pub(crate) fn follow_identity_files(&self, dir: Option<&Path>) {
        self.shared.connector.follow_identity_files(dir);
    }

    /// Returns how long a call of this handle may take.
    pub(crate) fn call_timeout(&self) -> Duration {
        self.deadline
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Mutex;

    use super::*;

    /// A node that answers nothing, and keeps the ids of the requests.
    #[derive(Default)]
    struct SilentNode(Mutex<Vec<u64>>);

    impl LocalServer for SilentNode {
        fn send(&self, request: Request) -> SendOutcome {
            self.0.lock().unwrap().push(request.id);
            SendOutcome::Sent
        }
    }

    #[tokio::test(start_paused = true)]
    async fn no_two_probes_of_a_silent_node_share_an_id() {
        let node = Arc::<SilentNode>::default();
        let (sender, responses) = mpsc::unbounded_channel();
        let mut connection = LocalNodeConnection {
            link: node.clone(),
            responses,
            last_request_id: 0,
            deadline: Duration::MAX,
            failure: NodeFailure::default(),
        };
        let answer_late = async {
            tokio::time::sleep(LIVENESS_PROBE_DELAY * 7 / 2).await;
            let ids = node.0.lock().unwrap().clone();
            sender.send(Response { id: ids[3], body: Ok(ResponseBody::Closed) }).unwrap();
            sender.send(Response { id: ids[0], body: Ok(ResponseBody::Queued) }).unwrap();
            ids
        };

        let (answer, ids) = tokio::join!(connection.request(RequestBody::Status), answer_late);
        assert_eq!(answer.unwrap(), ResponseBody::Queued);
        assert_eq!(BTreeSet::from_iter(&ids).len(), 4, "{ids:?}");
    }
}
