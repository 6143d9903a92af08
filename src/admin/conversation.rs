//! A connection to one specific server, for a series of requests.
//!
//! The ordinary client, `Clerk`, retries its requests and follows redirects to the leader. That is wrong for questions
//! about one node, such as its status, and for downloading a backup that only one member holds. An [`AdminConnection`]
//! sends each request once, to one server, and waits for the response.

use std::net::SocketAddr;
use std::time::Duration;

use raftmap_net::ClientEndpoint;
use tokio::sync::mpsc;

use crate::clerk::connection::link::{ConnectionListener, Connector, SendOutcome, ServerLink};
use crate::clerk::connection::names::{Unreached, reach_by_name};
use crate::clerk::error::{Error, Result, chain};
use crate::clerk::machine::servers::ConnectFailureKind;
use crate::wire::WireError;
use crate::wire::client::{Request, RequestBody, Response, ResponseBody};
use crate::wire::members::Address;
use crate::wire::protocol::OTHER_PROTOCOL;

/// The number of refused handshakes after which the refusal counts as final. One refusal proves little, because a busy
/// server also aborts a handshake that takes too long.
const HANDSHAKE_ATTEMPTS_MAX: u32 = 5;

/// Sequential requests to one server, each with its own timeout.
pub(crate) struct AdminConnection {
    server: SocketAddr,
    /// How long the server may take to answer one request.
    timeout: Duration,
    /// The sending side of the connection.
    link: ServerLink,
    /// Dropping the connector closes its connections.
    _connector: Connector,
    /// The receiving side of the connection. The channel closes when the connection ends.
    responses: mpsc::UnboundedReceiver<Result<Response, WireError>>,
    /// The id of the latest request. Ids begin at 1.
    last_request_id: u64,
}

impl AdminConnection {
    /// Connects to `server` from the local `endpoint`. `timeout` applies to each handshake, and later to each request.
    pub(crate) async fn connect(
        server: SocketAddr,
        endpoint: ClientEndpoint,
        timeout: Duration,
    ) -> Result<Self> {
        Self::connect_with(server, Connector::new(endpoint), timeout).await
    }

    /// Connects to whichever address of `name` answers. If all fail, the first failure counts, because a refusal
    /// arrives before a silence is noticed.
    pub(crate) async fn connect_by_name(
        name: &Address,
        connector: &Connector,
        timeout: Duration,
    ) -> Result<Self, Unreached<Error>> {
        reach_by_name(name, |server| Self::connect_with(server, connector.with_new_pool(), timeout)).await
    }

    async fn connect_with(server: SocketAddr, connector: Connector, timeout: Duration) -> Result<Self> {
        let (sender, responses) = mpsc::unbounded_channel();

        let mut handshakes = 1;
        let link = loop {
            let failure = match connector.connect(server, timeout, ResponseForwarder(sender.clone())).await {
                Ok(link) => break link,
                Err(failure) => failure,
            };

            let may_retry = failure.cause == ConnectFailureKind::Refusal
                && !failure.why.contains(OTHER_PROTOCOL)
                && handshakes < HANDSHAKE_ATTEMPTS_MAX;
            if !may_retry {
                return Err(Error::Unreachable { server, why: failure.why });
            }
            handshakes += 1;
        };

        Ok(Self { server, timeout, link, _connector: connector, responses, last_request_id: 0 })
    }

    /// Returns the address at which the server has answered.
    pub(crate) fn server(&self) -> SocketAddr {
        self.server
    }

    /// Returns the id of the node that has answered.
    pub(crate) fn node(&self) -> Option<u64> {
        self.link.remote_node().map(|node| node.0)
    }

    /// Sends a request, and waits for the response. A refusal by the server is returned as an error.
    ///
    /// Responses are not matched by id, so the connection must not be used again after a timeout.
    pub(crate) async fn request(&mut self, body: RequestBody) -> Result<ResponseBody> {
        self.request_within(self.timeout, body).await
    }

    /// Sends a request like [`request`](Self::request), with a `timeout` of its own.
    pub(crate) async fn request_within(
        &mut self,
        timeout: Duration,
        body: RequestBody,
    ) -> Result<ResponseBody> {
        let unreachable = |why: String| Error::Unreachable { server: self.server, why };

        self.last_request_id += 1;
        let outcome = self.link.send(Request { id: self.last_request_id, body });
        if outcome != SendOutcome::Sent {
            return Err(unreachable("connection closed".into()));
        }

        let response = match tokio::time::timeout(timeout, self.responses.recv()).await {
            Ok(Some(Ok(response))) => response,
            Ok(Some(Err(undecodable))) => return Err(Error::Protocol(undecodable.to_string())),
            Ok(None) => return Err(unreachable("connection closed".into())),
            Err(_elapsed) => return Err(Error::NoAnswer { deadline: timeout }),
        };

        response.body.map_err(Error::from)
    }
}

impl Unreached<Error> {
    /// Describes the first failure in a few words. `silence` stands for a server that has not answered in time.
    pub(crate) fn describe(self, silence: &str) -> String {
        match self {
            Self::Unresolved(why) => why,
            Self::Failed(errors) => match errors.into_iter().next() {
                None | Some(Error::NoAnswer { .. }) => silence.into(),
                Some(error) => chain(&error),
            },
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
