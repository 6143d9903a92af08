//! Looking at one server, leader or not: its status, its counters, and the digest of its map. And [`init`], which bootstraps a
//! cluster.

mod init;
#[doc(hidden)]
pub mod init_plan;

use std::net::SocketAddr;
use std::time::Duration;

use raftmap_net::ClientEndpoint;
use tokio::sync::mpsc;

pub use self::init::{InitError, Initialized, init, init_with_progress};
use crate::clerk::ConnectOptions;
use crate::clerk::connection::link::{Connector, Handed, Link, Listener};
use crate::clerk::error::{Error, Result};
use crate::clerk::machine::servers::Cause;
#[doc(hidden)]
pub use crate::compat::in_admin::*;
use crate::wire::WireError;
use crate::wire::client::{Answer, Ask, Metrics, NodeStatus, Request, Response};
use crate::wire::cluster::ClusterInfo;
use crate::wire::members::{Members, NodeInfo};

/// Handshakes before a server's refusal is believed. A server also breaks off one that takes too long, as it does on
/// a busy machine.
const HANDSHAKES_MAX: u32 = 5;

/// The status of the node at `server`.
///
/// # Errors
/// [`Error::NoAnswer`] if it was silent for `timeout`; others if it refused, or there is no identity to show
/// it.
pub async fn status(server: SocketAddr, options: &ConnectOptions, timeout: Duration) -> Result<NodeStatus> {
    match ask(server, options, timeout, Ask::Status).await? {
        Answer::Status(status) => Ok(*status),
        other => Err(Error::Protocol(format!("a status was asked for: {other:?}"))),
    }
}

/// What the node at `server` has counted since it started.
///
/// # Errors
/// As [`status`]; [`Error::Unsupported`] if the node is of version 0.1.0, which has no answer to this.
pub async fn metrics(server: SocketAddr, options: &ConnectOptions, timeout: Duration) -> Result<Metrics> {
    match ask(server, options, timeout, Ask::Metrics).await? {
        Answer::Metrics(metrics) => Ok(metrics),
        other => Err(Error::Protocol(format!("figures were asked for: {other:?}"))),
    }
}

/// The members, as the node at `server` knows them. [`Clerk::members`](crate::Clerk::members) asks their leader,
/// who knows more.
///
/// # Errors
/// As [`metrics`].
pub async fn members(server: SocketAddr, options: &ConnectOptions, timeout: Duration) -> Result<Members> {
    match ask(server, options, timeout, Ask::Members).await? {
        Answer::Members(members) => Ok(*members),
        other => Err(Error::Protocol(format!("the members were asked for: {other:?}"))),
    }
}

/// What the node at `server` waits for, why it is filled anew, and whom it refuses.
///
/// # Errors
/// As [`metrics`].
pub async fn node_info(server: SocketAddr, options: &ConnectOptions, timeout: Duration) -> Result<NodeInfo> {
    match ask(server, options, timeout, Ask::NodeInfo).await? {
        Answer::NodeInfo(node_info) => Ok(*node_info),
        other => Err(Error::Protocol(format!("the node was asked about itself: {other:?}"))),
    }
}

/// Which cluster the node at `server` belongs to.
///
/// # Errors
/// As [`status`]; [`Error::Unsupported`] if the node is of version 0.2.0 or earlier.
pub async fn cluster_info(
    server: SocketAddr,
    options: &ConnectOptions,
    timeout: Duration,
) -> Result<ClusterInfo> {
    match ask(server, options, timeout, Ask::ClusterInfo).await? {
        Answer::ClusterInfo(info) => Ok(info),
        other => Err(Error::Protocol(format!("the node was asked for its cluster: {other:?}"))),
    }
}

/// The applied index of the node at `server`, and the BLAKE3 of its map and sessions there: equal on all
/// nodes that have applied the same entries.
///
/// # Errors
/// As [`status`].
pub async fn digest(
    server: SocketAddr,
    options: &ConnectOptions,
    timeout: Duration,
) -> Result<(u64, [u8; 32])> {
    match ask(server, options, timeout, Ask::Digest).await? {
        Answer::Digest { applied, digest } => Ok((applied.0, digest)),
        other => Err(Error::Protocol(format!("a digest was asked for: {other:?}"))),
    }
}

async fn ask(server: SocketAddr, options: &ConnectOptions, timeout: Duration, body: Ask) -> Result<Answer> {
    let endpoint = options.endpoint(&[server.into()])?;
    let conversation = async { Conversation::begin(server, endpoint, timeout).await?.ask(body).await };
    tokio::select! {
        // A handshake's own time ends at the same moment, and would say something else.
        biased;
        () = tokio::time::sleep(timeout) => Err(Error::NoAnswer { deadline: timeout }),
        answer = conversation => answer,
    }
}

/// One question after another to one server, each with so much time.
pub(crate) struct Conversation {
    server: SocketAddr,
    timeout: Duration,
    link: Link,
    /// Connections end with it.
    _connector: Connector,
    answers: mpsc::UnboundedReceiver<Result<Response, WireError>>,
    asked: u64,
}

impl Conversation {
    pub(crate) async fn begin(
        server: SocketAddr,
        endpoint: ClientEndpoint,
        timeout: Duration,
    ) -> Result<Self> {
        let (sender, answers) = mpsc::unbounded_channel();
        let connector = Connector::new(endpoint);
        let mut handshakes = 1;
        let link = loop {
            match connector.connect(server, timeout, Answers(sender.clone())).await {
                Ok(link) => break link,
                Err(failure) if failure.cause == Cause::Refusal && handshakes < HANDSHAKES_MAX => {
                    handshakes += 1
                }
                Err(failure) => return Err(Error::Unreachable { server, why: failure.why }),
            }
        };
        Ok(Self { server, timeout, link, _connector: connector, answers, asked: 0 })
    }

    pub(crate) async fn ask(&mut self, body: Ask) -> Result<Answer> {
        let unreachable = |why: String| Error::Unreachable { server: self.server, why };
        self.asked += 1;
        if self.link.send(Request { id: self.asked, body }) != Handed::Sent {
            return Err(unreachable("it hung up".into()));
        }
        let answer = tokio::time::timeout(self.timeout, self.answers.recv()).await;
        let answer = answer.map_err(|_| Error::NoAnswer { deadline: self.timeout })?;
        let response = answer.ok_or_else(|| unreachable("it hung up".into()))?;
        match response.map_err(|error| Error::Protocol(error.to_string()))? {
            // The id of what a server cannot read.
            Response { id: 0, .. } => {
                Err(Error::Unsupported(format!("{} is too old, upgrade it", self.server)))
            }
            response => response.body.map_err(Error::from),
        }
    }
}

/// Passes on what comes, until the connection ends and lets go of it.
struct Answers(mpsc::UnboundedSender<Result<Response, WireError>>);

impl Listener for Answers {
    fn heard(&self, response: Result<Response, WireError>) {
        let _gone = self.0.send(response);
    }

    fn ended(&self) {}
}
