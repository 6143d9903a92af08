//! The client, [`Clerk`]. It offers the same calls to an application that embeds a node and to one that connects over
//! the network.
//!
//! A *client* has one session and one connection to each server, and up to eight clients in a process share a
//! connection. A `Clerk` is a *handle* to a client: it is cheap to clone, and has its own settings, such as the
//! deadline and the key prefix. The cluster detects retries by the client's [session](crate::kv::SessionId).
//!
//! A call takes these steps:
//!
//! 1. A public method checks the arguments, and passes the call to `Clerk::start_call`. Most of this module's files add
//!    such methods to `Clerk`, one topic each.
//! 2. The state machine in `machine.rs` chooses a server, numbers the writes, and retries. It does no I/O.
//! 3. The driver in `connection/driver.rs` sends the requests, and feeds the responses and the time to the state
//!    machine.
//! 4. The state machine ends the call with a `CallOutcome`, which reaches the caller through a channel and becomes the
//!    result.
//!
//! # Terms
//!
//! - The in-process node may run a [private map](crate::Node::open) or a [shared map](crate::hosting::sharing). The
//!   field `Clerk::shared` is unrelated to the latter: it is the state that the handles of one client have in common.
//! - A *shared member* is a member of a cluster that several processes start, and that one of them runs.
//! - The *in-process node* is a node that runs in the client's own process. When it starts, it connects itself to its
//!   client through `attach_local_node` and the setters beside it.
//! - The in-process node publishes a [lent map](crate::kv::LentMap), so that reads need no request.
//! - A client *changes cluster* if its servers are restored. Versions and log indexes from before
//!   mean nothing afterwards.
//! - A *bound* handle fails after such a change, instead of following the client to the new cluster. Calls that consist
//!   of several requests use one.

// rustdoc lists the methods of `Clerk` in the order of these modules. The blank lines keep rustfmt from sorting them.
mod single_keys;

pub(crate) mod connection;

pub(crate) mod pairs;

mod reads;

mod read_snapshot;

mod ttl;

mod transaction;

pub mod watch;

pub mod lease;

pub(crate) mod queue;

mod bulk;

mod prefix;

mod pending;

mod cluster;

mod members;

mod quota;

// These modules add nothing to the page of `Clerk`.
pub(crate) mod clock;
mod close;
pub(crate) mod deadline;
pub(super) mod error;
mod internal;
pub mod machine;
mod readiness;
mod restarts;
mod same_map;
mod sharing;

#[cfg(test)]
mod tests;

use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use raftmap_process::fork::ForkGuarded;
use raftmap_storage::types::NodeId;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

pub use self::bulk::load::{BulkLoadStopCause, LoadError, Row};
pub use self::bulk::put_many::PutManyError;
pub(crate) use self::close::NodeFailure;
pub use self::connection::connect::{ConnectError, ConnectOptions};
pub(crate) use self::connection::driver::ConnectionEventForwarder;
use self::connection::driver::{ClientCore, ClientDriverState};
use self::connection::flush::{self, BatchDestination};
use self::connection::inline::CallerThreadReplica;
pub use self::connection::inline::{WaitRunner, allow_short_wait};
pub(crate) use self::connection::kept_list::KeptList;
use self::connection::link::{Connector, LocalServer};
use self::connection::shelf::LentMapCell;
use self::error::{Error, Result};
pub use self::lease::election::Election;
pub use self::lease::keeper::Lease;
pub use self::lease::lock::Lock;
pub use self::lease::register::Registration;
pub use self::machine::Reads;
use self::machine::{CallId, CallOutcome, ClientMachine, NO_DEADLINE, ServerAddress, ServerId};
pub use self::members::MemberError;
pub use self::pairs::Pairs;
pub use self::pairs::pages::Pages;
pub use self::pending::Pending;
pub use self::read_snapshot::Snapshot;
pub(crate) use self::restarts::Restarts;
pub use self::single_keys::{Compared, Written};
pub use self::transaction::attempt::Attempt;
pub(crate) use self::transaction::attempt::body::Body;
pub use self::transaction::turn::Turn;
pub use self::transaction::write_set::PushedKey;
pub use self::watch::cursor::{Change, Event, Update, View};
pub use self::watch::mirror::Mirror;
pub use self::watch::stream::Watch;
use crate::kv::{LimitError, Limits, SESSION_WINDOW_MIN};
use crate::wire::client::{Refusal, RequestBody, ResponseBody, ServerTiming};

/// The time that a call may take, unless [`Clerk::with_deadline`] sets another deadline. The calls of a private map
/// have no deadline.
pub const DEFAULT_DEADLINE: Duration = Duration::from_secs(5);

/// The maximum number of writes per client that have a sequence number and no known outcome. Further writes wait. Every
/// cluster remembers the results of at least this many writes per session.
const UNRESOLVED_WRITES_MAX: u64 = SESSION_WINDOW_MIN as u64;

/// The id of a call that was refused before it began. The state machine's ids start at 1.
const REFUSED_BEFORE_START_CALL_ID: CallId = CallId(0);

/// A client of the replicated map.
///
/// The client must be able to reach the advertised address of every member, because any member may become the leader.
///
/// # Outcomes
///
/// Waiting for a lock, or for the next change of a watch, has no deadline. Any other request ends by its deadline, in one
/// of three ways:
///
/// - With its result.
/// - With an error that means it had no effect and never will.
/// - For writes only, with [`Error::Unknown`]. That error's [`Pending`] retries with the same sequence number, so the
///   write is applied once. Calling the method again instead would be a new write. A [`resolving`](Self::resolving)
///   client does that retry by itself.
///
/// Rarely, a write ends as [`Error::SessionExpired`], and only reading the data shows its outcome. That happens if it
/// stays unresolved until its session expires, or while its cluster is restored or loses its history.
///
/// The calls of a [private map](crate::Node::open) have no deadline unless one is set. They wait for the disk, and end
/// as unknown only if the disk fails, the node [crashes](crate::Node::crash), or it stops while a write in its log
/// waits for disk space.
///
/// # Timeouts, retries and cancellation
///
/// A `tokio::time::timeout` around a write discards its `Pending`, and with it the way to learn the write's outcome.
/// Give the client a [deadline](Self::with_deadline) instead.
///
/// At the quota and on a full disk, a retry returns the write's result if an earlier attempt was applied. Otherwise it
/// returns `Error::QuotaExceeded` or `Error::NoSpace`, and no earlier attempt can take effect after that.
///
/// Any future can be dropped at any time. A write is then applied once or not at all, and what the call held on a
/// member is released: a read snapshot at once, the request of a watch or a mirror within five seconds.
///
/// A call fails before its deadline if waiting cannot help: the certificate belongs to another cluster, the servers have
/// [lost what the client has seen](Error::HistoryLost), or the node or runtime has stopped. Watches, mirrors and waits
/// for a lock fail in the same cases.
///
/// # Cloned processes
///
/// A client that outlives its cluster never gets another client's result. Restart a client whose process was cloned,
/// for example by a VM snapshot: both clones number their writes alike. If each then sends `add("n", 1)`, the cluster
/// takes the second for a retry and adds only once. After the leader has installed a snapshot, one clone may even get
/// the response to the other's different write.
///
/// # Limits
///
/// A connection bounds the data in flight:
///
/// | item | limit |
/// |---|---|
/// | responses in flight to one client | 1 MiB, so 100 MiB/s at a round trip of 10 ms |
/// | requests in flight from one client | 64 KiB; on a long link up to 1 MiB, from a pool of 32 MiB per member. A connection returns its part when it closes, or has sent that much at a low rate |
#[doc(alias("Client"))]
#[derive(Clone)]
pub struct Clerk {
    /// The state that all handles of the client share: the state machine, its driver and the connections.
    shared: ForkGuarded<Arc<ClientCore>>,
    /// The time that each call of this handle may take, or [`NO_DEADLINE`].
    deadline: Duration,
    /// How long after its deadline a write with an unknown outcome is retried.
    resolves_for: Duration,
    /// The consistency level of this handle's reads.
    reads: Reads,
    /// The prefix of all keys of this handle.
    prefix: Bytes,
    /// Whether the library has made this handle for itself, so that it may write internal keys.
    is_internal: bool,
    /// Whether the handle works in the body of a transaction of its own map.
    is_allowed_in_bodies: bool,
    /// The cluster to which this handle is bound, identified by the number of times that the client had changed cluster
    /// before. The handle's calls fail once the client has left that cluster. If `None`, the handle follows the client.
    bound_cluster: Option<u64>,
    /// Whether the client serves a private map. A shared map counts as private.
    is_private: bool,
    /// Whether the client serves a shared map.
    is_shared: bool,
    /// Whether the client belongs to a member that several processes share.
    shares_member: bool,
}

impl Clerk {
    /// Creates a client of `servers`. The first call connects, with the certificate of `connector`.
    pub(crate) fn new(servers: Vec<ServerAddress>, connector: Connector) -> Self {
        let mut machine = ClientMachine::with_random_sequences(servers, UNRESOLVED_WRITES_MAX, random_u64);
        machine.enable_periodic_member_refresh();
        Self::from_machine(machine, connector)
    }

    /// Creates the client of a private map, whose calls have no deadline unless one is set.
    pub(crate) fn for_private_map(connector: Connector) -> Self {
        let mut machine = ClientMachine::with_random_sequences(
            vec![ServerAddress::Local { alias: None }],
            UNRESOLVED_WRITES_MAX,
            random_u64,
        );
        machine.make_private();

        Self { deadline: NO_DEADLINE, is_private: true, ..Self::from_machine(machine, connector) }
    }

    /// Starts the driver of `machine` on the current tokio runtime, and returns a handle with the default settings.
    fn from_machine(machine: ClientMachine, connector: Connector) -> Self {
        let shared = ClientCore::start(machine, connector);
        flush::start_flush_task(&shared, BatchDestination::Remote, &Handle::current());

        Self {
            shared: ForkGuarded::new(shared),
            deadline: DEFAULT_DEADLINE,
            resolves_for: Duration::ZERO,
            reads: Reads::Newest,
            prefix: Bytes::new(),
            is_internal: false,
            is_allowed_in_bodies: false,
            bound_cluster: None,
            is_private: false,
            is_shared: false,
            shares_member: false,
        }
    }

    /// Returns whether this is the client of a private map, whose only server is in this process or in the host of a
    /// shared map.
    pub(crate) fn is_private(&self) -> bool {
        self.is_private
    }

    /// Returns the place for the data directory of this client's node, which is set if the directory must be on lasting
    /// storage for the node to serve other machines.
    pub(crate) fn dir_that_must_last(&self) -> &std::sync::OnceLock<std::path::PathBuf> {
        &self.shared.dir_that_must_last
    }

    /// Returns whether the calls of this handle have a deadline.
    pub(crate) fn has_deadline(&self) -> bool {
        self.deadline != NO_DEADLINE
    }

    /// Makes every write of this client fail with [`Error::ReadOnly`].
    pub(crate) fn refuse_writes(&self) {
        self.shared.apply_input(|state, _| state.machine.refuse_writes());
    }

    /// Returns a handle for requests that the client makes by itself, such as renewals, and gives up after `deadline`.
    /// On a private map these requests have no deadline, because there is no other server to try.
    pub(super) fn with_retry_deadline(&self, deadline: Duration) -> Self {
        self.with_deadline(if self.is_private { NO_DEADLINE } else { deadline })
    }

    /// Starts a task on the node's own `runtime` that sends the batches of writes for the in-process node.
    pub(crate) fn flush_local_batches_on(&self, runtime: &Handle) {
        flush::start_flush_task(&self.shared, BatchDestination::InProcess, runtime);
    }

    /// Lets blocking callers run `replica` *inline*, on their own threads. The replica is the part of the in-process
    /// node that serves requests. Running it inline saves a write two thread switches.
    pub(crate) fn set_inline_replica(&self, replica: Weak<dyn CallerThreadReplica>) {
        let _set_once = self.shared.replica.set(replica);
    }

    /// Gives the client the cell in which the in-process node publishes its lent map. Callers then read that clone of
    /// the map on their own threads.
    pub(crate) fn set_lent_map_cell(&self, cell: Arc<LentMapCell>) {
        self.shared.lent_map_reader.attach(cell);
    }

    /// Attaches the in-process node as the client's first server. `local` gets the receiver of the node's responses,
    /// and returns the link to the node.
    pub(crate) fn attach_local_node(
        &self,
        local: impl FnOnce(ConnectionEventForwarder) -> Arc<dyn LocalServer>,
    ) {
        self.shared.attach_local_node(local);
    }

    /// Tells the client the id and the timing of the in-process node. A remote server reports both when a client
    /// connects.
    pub(crate) fn set_local_node_timing(&self, node: NodeId, timing: ServerTiming) {
        self.shared.apply_input(|state, _| state.machine.on_welcome(ServerId(0), node, Some(timing)));
    }

    /// Starts a call with [`start_call`](Self::start_call), and waits for its response. Writes use `finish_write`
    /// instead, which can also report an unknown outcome.
    async fn run_call(
        &self,
        begin: impl FnOnce(&mut ClientMachine, Duration, Duration) -> CallId,
    ) -> Result<ResponseBody> {
        let StartedCall { id, receiver } = self.start_call(begin);

        // The guard cancels the call if this future is dropped while it waits.
        let guard = CallGuard { shared: &self.shared, id: Some(id) };
        let outcome = receiver.await.map_err(|_| self.shutdown_error())?;
        guard.disarm();

        outcome.into_result(self.deadline).map_err(|error| self.explain_stop(error))
    }

    /// Runs a request that concerns a node or the cluster instead of the map's keys, such as listing the members.
    async fn run_node_call(&self, request: RequestBody) -> Result<ResponseBody> {
        self.run_call(|machine, now, deadline| machine.start_node_call(now, deadline, request)).await
    }

    /// Starts a call, without waiting for its outcome.
    ///
    /// `begin(machine, now, deadline)` enters the call into the state machine, and returns its id. Both times are
    /// readings of the client's clock: `now` is the current time, and `deadline` is the time at which the call gives
    /// up.
    ///
    /// The call is refused without running `begin` in a forked child process, on a closed client, and on a bound handle
    /// whose cluster has changed. The caller learns of that through the receiver, as for any other outcome.
    fn start_call(
        &self,
        begin: impl FnOnce(&mut ClientMachine, Duration, Duration) -> CallId,
    ) -> StartedCall {
        let (sender, receiver) = oneshot::channel();
        let mut id = REFUSED_BEFORE_START_CALL_ID;
        // `apply_input` below runs this closure under the client's lock, before it returns. The closure overwrites `id`
        // unless it refuses the call.
        let input = |state: &mut ClientDriverState, now: Duration| {
            // The client's tasks do not exist in a forked child. Returning drops the sender, which the caller reports
            // as `Error::Forked`.
            if self.is_forked() {
                return;
            }
            if self.shared.is_closed() {
                let _received_below = sender.send(CallOutcome::NotDone(Refusal::Stopping));
                return;
            }

            // A bound handle must not reach another cluster. Learn the in-process node's cluster before comparing.
            if !state.machine.has_local_cluster_id() {
                state.poll_local_cluster_id(now);
            }
            if let Some(bound) = self.bound_cluster
                && bound != state.machine.cluster_changes()
            {
                let _received_below = sender.send(CallOutcome::ClusterChanged);
                return;
            }

            // Begin the call, and register the channel for its outcome.
            id = begin(&mut state.machine, now, now.saturating_add(self.deadline));
            if self.bound_cluster.is_some() {
                state.machine.bind_to_cluster(id);
            }
            state.callers.insert(id, sender);
        };

        // A blocking caller may run the replica on its own thread. A hung disk would then hold the caller beyond any
        // deadline, so only a call without a deadline does so.
        if self.has_deadline() || self.is_forked() {
            self.shared.apply_input(input);
        } else {
            self.shared.apply_input_inline(input);
        }
        StartedCall { id, receiver }
    }
}

/// A call that has been started, and whose outcome has not been received yet.
struct StartedCall {
    id: CallId,
    /// The channel on which the outcome arrives. It closes without an outcome if the client or its runtime ends.
    receiver: oneshot::Receiver<CallOutcome>,
}

impl CallOutcome {
    /// Converts the outcome into the call's result. `deadline` is the time that the call was allowed, for error
    /// messages.
    fn into_result(self, deadline: Duration) -> Result<ResponseBody> {
        Err(match self {
            Self::Done(answer) => return Ok(answer),
            Self::NotDone(refusal) => refusal.into(),
            Self::NoAnswer | Self::Unknown => Error::NoAnswer { deadline },
            Self::Unreached(why) => Error::NotConnected { deadline, why },
            Self::LeaderUnreached { leader, address, why } => Error::LeaderUnreached { leader, address, why },
            Self::Full(limit) => Error::busy(limit),
            Self::ClusterChanged => Error::ClusterChanged,
            Self::HistoryLost(why) => Error::HistoryLost { why },
            Self::ReadOnly => Error::ReadOnly,
            Self::Expired => Error::SessionExpired,
        })
    }
}

impl std::fmt::Debug for Clerk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let deadline = self.has_deadline().then_some(self.deadline);
        f.debug_struct("Clerk")
            .field("deadline", &deadline)
            .field("is_private", &self.is_private())
            .finish_non_exhaustive()
    }
}

/// Returns the error for a key or value that is outside a limit.
///
/// The client checks keys only against the highest limit that any map can have. This map's limit is not known here and
/// is usually far lower, so the message for a long key names the default limit instead.
fn too_large_error(error: &LimitError) -> Error {
    Error::TooLarge(match error {
        LimitError::KeyTooLong { length, .. } => format!(
            "{} {length} bytes is over the map's limit, which is {} by default",
            LimitError::KEY_TOO_LONG_MESSAGE_PREFIX,
            Limits::default().key_bytes
        ),
        _ => error.to_string(),
    })
}

/// Returns the error for a response that does not fit the request.
fn unexpected_response(response: &impl std::fmt::Debug) -> Error {
    Error::Protocol(format!("unexpected response from the server: {response:?}"))
}

/// Returns a random number from the operating system. A generator within the process would repeat its numbers in a
/// clone of the process, such as a restored VM snapshot.
fn random_u64() -> u64 {
    getrandom::u64().unwrap_or_else(|_| RandomState::new().build_hasher().finish())
}

fn copy_to_bytes(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}

/// Removes a call from the state machine if the caller's future is dropped before the call has ended.
struct CallGuard<'a> {
    shared: &'a Arc<ClientCore>,
    /// The call to remove, or `None` once the guard is disarmed.
    id: Option<CallId>,
}

impl CallGuard<'_> {
    /// Drops the guard, and leaves the call in the state machine.
    fn disarm(mut self) {
        self.id = None;
    }
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.shared.forget_call(id);
        }
    }
}
