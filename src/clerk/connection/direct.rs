//! Requests to one fixed server of a client, past the state machine, which would turn to another server.

use std::sync::Arc;
use std::time::Duration;

use raftmap_net::ClientEndpoint;
use tokio::sync::mpsc;

use super::driver::Connection;
use super::link::{LocalServer, SendOutcome, ServerLink};
use crate::clerk::deadline::DeadlineCountdown;
use crate::clerk::error::{Error, Result};
use crate::clerk::machine::ServerId;
use crate::clerk::machine::servers::KNOWN_SERVERS_MAX;
use crate::clerk::{Clerk, NodeFailure};
use crate::wire::client::{Request, RequestBody, Response, ResponseBody};
use crate::wire::members::Address;

/// A node that stops at once responds to nothing, so a request that has waited this long is followed by a probe.
const LIVENESS_PROBE_DELAY: Duration = Duration::from_secs(1);
/// The request id of the probes. Other ids start at 1.
const LIVENESS_PROBE_REQUEST_ID: u64 = 0;

/// Sequential requests to the in-process node. Dropping this disconnects, and the node frees what it holds for the connection.
pub(crate) struct LocalNodeConnection {
    link: Arc<dyn LocalServer>,
    responses: mpsc::UnboundedReceiver<Response>,
    last_request_id: u64,
    deadline: Duration,
    failure: NodeFailure,
}

impl LocalNodeConnection {
    pub(crate) async fn request(&mut self, body: RequestBody) -> Result<ResponseBody> {
        self.send_and_wait(body).await.map_err(|error| self.failure.explain(error))
    }

    async fn send_and_wait(&mut self, body: RequestBody) -> Result<ResponseBody> {
        self.last_request_id += 1;
        let end = DeadlineCountdown::start(self.deadline);
        let mut request = Some(Request { id: self.last_request_id, body });
        loop {
            if let Some(request) = request.take()
                && self.link.send(request) == SendOutcome::Gone
            {
                return Err(Error::Stopped);
            }
            match tokio::time::timeout(LIVENESS_PROBE_DELAY.min(end.remaining()), self.responses.recv()).await
            {
                Ok(Some(response)) if response.id == self.last_request_id => return Ok(response.body?),
                Ok(Some(_probed)) => {}
                Ok(None) => return Err(Error::Stopped),
                Err(_) if end.remaining().is_zero() => {
                    return Err(Error::NoAnswer { deadline: self.deadline });
                }
                Err(_) => request = Some(Request { id: LIVENESS_PROBE_REQUEST_ID, body: RequestBody::Quota }),
            }
        }
    }
}

impl Clerk {
    /// A new connection to this client's in-process node, if it has one.
    pub(crate) fn connect_to_local_node(&self) -> Option<LocalNodeConnection> {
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

    /// The servers on the network that this client knows, and the endpoint with which it connects to them. A private map has none.
    pub(crate) fn remote_servers(&self) -> (Vec<Address>, Option<ClientEndpoint>) {
        let servers = self.shared.apply_input(|state, _| {
            (0..KNOWN_SERVERS_MAX)
                .filter_map(|server| state.machine.address(ServerId(server)).cloned())
                .collect()
        });
        (servers, self.shared.connector.endpoint())
    }

    /// The deadline of this handle's calls.
    pub(crate) fn call_timeout(&self) -> Duration {
        self.deadline
    }
}
