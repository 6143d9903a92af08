//! A connection to one server for a series of requests, without the retries and redirects of a client.

use std::net::SocketAddr;
use std::time::Duration;

use raftmap_net::ClientEndpoint;
use tokio::sync::mpsc;

use crate::clerk::connection::link::{ConnectionListener, Connector, SendOutcome, ServerLink};
use crate::clerk::error::{Error, Result};
use crate::clerk::machine::servers::ConnectFailureKind;
use crate::wire::WireError;
use crate::wire::client::{ReportedClusterId, Request, RequestBody, Response, ResponseBody};

/// Handshake attempts before a refusal counts as final. A busy server also aborts a handshake that takes too long.
const HANDSHAKE_ATTEMPTS_MAX: u32 = 5;

/// Sequential requests to one server, each with its own timeout.
pub(crate) struct AdminConnection {
    server: SocketAddr,
    timeout: Duration,
    link: ServerLink,
    /// Dropping the connector closes its connections.
    _connector: Connector,
    responses: mpsc::UnboundedReceiver<Result<Response, WireError>>,
    last_request_id: u64,
}

impl AdminConnection {
    pub(crate) async fn connect(
        server: SocketAddr,
        endpoint: ClientEndpoint,
        timeout: Duration,
    ) -> Result<Self> {
        let (sender, responses) = mpsc::unbounded_channel();
        let connector = Connector::new(endpoint);
        let mut handshakes = 1;
        let link = loop {
            match connector.connect(server, timeout, ResponseForwarder(sender.clone())).await {
                Ok(link) => break link,
                Err(failure)
                    if failure.cause == ConnectFailureKind::Refusal
                        && handshakes < HANDSHAKE_ATTEMPTS_MAX =>
                {
                    handshakes += 1
                }
                Err(failure) => return Err(Error::Unreachable { server, why: failure.why }),
            }
        };
        Ok(Self { server, timeout, link, _connector: connector, responses, last_request_id: 0 })
    }

    /// Whether the server can decode the requests that version 0.3.0 added.
    pub(crate) fn server_supports_0_3(&self) -> bool {
        self.link.cluster_info().cluster != ReportedClusterId::NotReported
    }

    pub(crate) async fn request(&mut self, body: RequestBody) -> Result<ResponseBody> {
        let unreachable = |why: String| Error::Unreachable { server: self.server, why };
        self.last_request_id += 1;
        if self.link.send(Request { id: self.last_request_id, body }) != SendOutcome::Sent {
            return Err(unreachable("connection closed".into()));
        }
        let answer = tokio::time::timeout(self.timeout, self.responses.recv()).await;
        let answer = answer.map_err(|_| Error::NoAnswer { deadline: self.timeout })?;
        let response = answer.ok_or_else(|| unreachable("connection closed".into()))?;
        match response.map_err(|error| Error::Protocol(error.to_string()))? {
            // A server responds with id 0 to a request that it cannot decode.
            Response { id: 0, .. } => {
                Err(Error::Unsupported(format!("{} is too old, upgrade it", self.server)))
            }
            response => response.body.map_err(Error::from),
        }
    }
}

/// Forwards responses to a channel, which closes when the connection ends and drops this listener.
struct ResponseForwarder(mpsc::UnboundedSender<Result<Response, WireError>>);

impl ConnectionListener for ResponseForwarder {
    fn on_response(&self, response: Result<Response, WireError>) {
        let _gone = self.0.send(response);
    }

    fn on_closed(&self) {}
}
