//! Lets a monitor ask a shared member about itself, whichever process runs it.
//!
//! A request goes to the node in this process if there is one, and otherwise over the network to this machine's member.
//! Unlike a call on the map, it must never be answered by another member. While no process runs the member, a request
//! waits for the next one that does.

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::admin::AdminConnection;
use crate::clerk::DEFAULT_DEADLINE;
use crate::clerk::connection::link::Connector;
use crate::clerk::error::{Error, Result};
use crate::server::io::node_state::lock;
use crate::server::options::NodeOptions;
use crate::server::running::RunningNode;
use crate::wire::client::{RequestBody, ResponseBody};
use crate::wire::members::Address;

/// How long a handshake or a short request may take before it is tried again. A killed process closes no connection.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two attempts.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(50);

/// The way to a shared member.
pub(crate) struct MemberAccess {
    id: u64,
    /// The member's address on this machine, and its advertised address. The second serves a process that shares the
    /// directory but not the network, as in another container.
    addresses: [Address; 2],
    connector: Connector,
    /// What this process does about the member.
    state: Mutex<OwnPart>,
    /// A connection to the member on which no request is outstanding.
    idle_connection: Mutex<Option<AdminConnection>>,
}

// A connection is only kept after a complete request, so a panic leaves nothing half done.
impl UnwindSafe for MemberAccess {}
impl RefUnwindSafe for MemberAccess {}

/// This process's part in running the member.
#[derive(Clone, Debug)]
pub(crate) enum OwnPart {
    /// Another process runs the member, or none does at the moment.
    Client,
    /// This process runs the member as this node.
    Runs(Weak<RunningNode>),
    /// This process is about to start the member again. The text says why the member is down.
    Restarts(String),
}

impl MemberAccess {
    pub(crate) fn new(options: &NodeOptions, connector: Connector) -> Self {
        Self {
            id: options.config.id,
            addresses: [options.address_on_own_machine().into(), options.advertised_address()],
            connector,
            state: Mutex::new(OwnPart::Client),
            idle_connection: Mutex::new(None),
        }
    }

    pub(crate) fn set_own_part(&self, part: OwnPart) {
        *lock(&self.state) = part;
        *lock(&self.idle_connection) = None;
    }

    /// Records that another process holds the directory, so that a failure in this one no longer explains a silence.
    pub(crate) fn forget_own_failure(&self) {
        *lock(&self.state) = OwnPart::Client;
    }

    /// Returns the endpoint for asking other members under this member's identity.
    pub(crate) fn endpoint(&self) -> Option<raftmap_net::ClientEndpoint> {
        self.connector.endpoint()
    }

    /// Returns the node, if this process runs the member.
    pub(crate) fn node_in_this_process(&self) -> Option<Arc<RunningNode>> {
        match &*lock(&self.state) {
            OwnPart::Runs(node) => node.upgrade(),
            OwnPart::Client | OwnPart::Restarts(_) => None,
        }
    }

    /// Returns the error for a member that does not answer.
    pub(crate) fn silence_error(&self) -> Error {
        let Self { id, addresses: [address, _], .. } = self;
        let why = match &*lock(&self.state) {
            OwnPart::Restarts(why) => format!("node {id} is down, and will be started again: {why}"),
            OwnPart::Runs(_) => format!("node {id} does not answer in time"),
            OwnPart::Client => format!(
                "node {id} does not answer at {address}: the process that holds its data directory (see `LOCK` there) is \
                 still loading it, is paused, was started with other addresses, or logs why the node is down"
            ),
        };
        Error::NotReady { why }
    }

    /// Sends a request to the member, and repeats it while the member passes to another process.
    pub(crate) async fn request(&self, body: RequestBody) -> Result<ResponseBody> {
        let began = Instant::now();
        let mut addresses = self.addresses.iter().cycle();

        while let Some(address) = addresses.next().filter(|_| began.elapsed() < DEFAULT_DEADLINE) {
            let response = match self.node_in_this_process() {
                Some(node) => node.link.request(body.clone()).await,
                None => self.request_over_network(address, body.clone()).await,
            };
            match response {
                Err(
                    Error::Stopped
                    | Error::NodeFailed { .. }
                    | Error::Unreachable { .. }
                    | Error::NoAnswer { .. },
                ) => sleep(ATTEMPT_PAUSE).await,
                response => return response,
            }
        }
        Err(self.silence_error())
    }

    /// Returns whether another process runs the member, and answers at once.
    pub(crate) async fn answers(&self) -> bool {
        self.request_over_network(&self.addresses[0], RequestBody::Status).await.is_ok()
    }

    /// Returns whether another member at one of the `servers` serves this process, and so accepts its certificate.
    pub(crate) async fn reaches_other_member(&self, servers: &[Address]) -> bool {
        for address in servers {
            if let Ok(mut connection) =
                AdminConnection::connect_by_name(address, &self.connector, ATTEMPT_TIMEOUT).await
                && connection.node() != Some(self.id)
                && connection.request_within(ATTEMPT_TIMEOUT, RequestBody::Status).await.is_ok()
            {
                return true;
            }
        }
        false
    }

    /// Makes one attempt, on the idle connection or else on a new one to `address`.
    async fn request_over_network(&self, address: &Address, body: RequestBody) -> Result<ResponseBody> {
        let idle = lock(&self.idle_connection).take();
        let mut connection = match idle {
            Some(connection) => connection,
            None => match AdminConnection::connect_by_name(address, &self.connector, ATTEMPT_TIMEOUT).await {
                Ok(connection) if connection.node() == Some(self.id) => connection,
                Ok(_) | Err(_) => return Err(Error::NoAnswer { deadline: ATTEMPT_TIMEOUT }),
            },
        };

        // These two read the whole map. The connection's own idle timeout ends their wait for a killed process.
        let is_slow = matches!(body, RequestBody::Digest | RequestBody::Compact);
        let response =
            connection.request_within(if is_slow { Duration::MAX } else { ATTEMPT_TIMEOUT }, body).await?;
        *lock(&self.idle_connection) = Some(connection);
        Ok(response)
    }
}

impl std::fmt::Debug for MemberAccess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MemberAccess").field("id", &self.id).finish_non_exhaustive()
    }
}
