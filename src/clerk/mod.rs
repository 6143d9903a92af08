//! The client: the same calls for an application that embeds a node and for one that talks to a cluster from
//! outside.
//!
//! [`Clerk`] is cheap to clone; all clones share one session and one connection to each server, and up to eight
//! clerks of a process share their connections. Its thinking is in `machine.rs`; `driver.rs` lends it a clock,
//! connections and callers. Here is what a caller sees.

mod attempt;
mod cluster;
pub(crate) mod connection;
pub(super) mod error;
pub mod lease;
pub mod machine;
mod members;
mod pending;
mod prefix;
mod quota;
mod reads;
mod transactions;
mod ttl;
pub mod watch;
mod writes;

#[cfg(test)]
mod tests;
#[cfg(test)]
mod world;

use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;

pub use self::attempt::Attempt;
pub use self::connection::connect::{ConnectError, ConnectOptions};
pub(crate) use self::connection::driver::LinkEvents;
use self::connection::driver::Shared;
use self::connection::link::{Connector, LocalServer};
use self::error::{Error, Result};
pub use self::lease::keeper::Lease;
pub use self::lease::lock::Lock;
pub use self::lease::register::Registration;
pub use self::machine::Reads;
use self::machine::{CallId, Ending, Machine, ServerAddress};
pub use self::members::MemberError;
pub use self::pending::Pending;
pub use self::watch::cursor::{Change, Event, Update, View};
pub use self::watch::mirror::Mirror;
pub use self::watch::stream::Watch;
pub use self::writes::{Compared, Written};
use crate::kv::{LimitError, WINDOW_MIN};
use crate::wire::client::Answer;

/// How long a call may take where nothing else is said.
pub const DEFAULT_DEADLINE: Duration = Duration::from_secs(5);

/// Writes of one clerk that may be unresolved at once; more wait for their turn. The map's own window is at
/// least as large.
const WINDOW: u64 = WINDOW_MIN as u64;

/// Stands for a call that was refused before it began. The machine counts its calls from 1.
const NO_CALL: CallId = CallId(0);

/// Calls on the replicated map.
///
/// Every call has a deadline and ends in one of three ways: with its result; with an error that means it was
/// definitely not done and never will be; or, writes only, with [`Error::Unknown`], whose [`Pending`] asks
/// again under the same number and so counts once. Calling the method again instead is a new request. Rarely,
/// a write that was unresolved for as long as a session lives ends as [`Error::SessionExpired`], and only the
/// data can tell; so does one that was unresolved when its cluster was begun anew or put back from a copy.
///
/// A `tokio::time::timeout` around a write throws its `Pending` away: whether the write happened is then
/// lost. Give the clerk a [deadline](Self::with_deadline) instead.
#[doc(alias("Client"))]
#[derive(Clone)]
pub struct Clerk {
    shared: Arc<Shared>,
    deadline: Duration,
    reads: Reads,
    /// What all of its keys begin with.
    prefix: Bytes,
    /// Its calls fail unless the client has changed its cluster exactly so often.
    bound: Option<u64>,
}

impl Clerk {
    /// A clerk of these servers. The first call connects; `connector` says with whose certificate.
    pub(crate) fn new(servers: Vec<ServerAddress>, connector: Connector) -> Self {
        let mut machine = Machine::with_random(servers, WINDOW, random);
        machine.keep_up();
        let shared = Shared::start(machine, connector);
        Self { shared, deadline: DEFAULT_DEADLINE, reads: Reads::Newest, prefix: Bytes::new(), bound: None }
    }

    /// Lends the clerk a node in this process, as its first server.
    pub(crate) fn attach(&self, local: impl FnOnce(LinkEvents) -> Arc<dyn LocalServer>) {
        self.shared.attach(local);
    }

    /// The same clerk with another deadline for its calls.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// let patient = map.with_deadline(std::time::Duration::from_secs(60));
    /// patient.put("color", "green").await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        Self { deadline, ..self.clone() }
    }

    /// Gives this clerk's session back to the cluster, if it has one. Later writes open a new one; a
    /// [`Pending`] of this one can then no longer be resolved. The last clone of a clerk does the same when
    /// it is dropped, but nobody learns whether that arrived.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// map.put("color", "green").await?;
    /// map.close_session().await?; // the next write opens another one
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// No server answered before the deadline, though one may have done it: if not, the session goes when it
    /// expires.
    pub async fn close_session(&self) -> Result<()> {
        self.call(|machine, now, deadline| machine.close_session(now, deadline)).await.map(drop)
    }

    async fn call(&self, begin: impl FnOnce(&mut Machine, Duration, Duration) -> CallId) -> Result<Answer> {
        let (id, ending) = self.begin(begin);
        let _guard = Forget { shared: &self.shared, id: Some(id) };
        ending.await.map_err(|_| Error::RuntimeEnded)?.into_result(self.deadline)
    }

    fn begin(
        &self,
        begin: impl FnOnce(&mut Machine, Duration, Duration) -> CallId,
    ) -> (CallId, oneshot::Receiver<Ending>) {
        let (sender, receiver) = oneshot::channel();
        let id = self.shared.act(|state, now| {
            if !state.machine.own_node_has_id() {
                state.identify_own_node(now);
            }
            if self.bound.is_some_and(|changes| changes != state.machine.cluster_changes()) {
                let _received_below = sender.send(Ending::ClusterChanged);
                return NO_CALL;
            }
            let id = begin(&mut state.machine, now, now.saturating_add(self.deadline));
            if self.bound.is_some() {
                state.machine.bind(id);
            }
            state.callers.insert(id, sender);
            id
        });
        (id, receiver)
    }
}

impl Ending {
    /// The answer, or why there is none; `deadline` is what the call was given.
    fn into_result(self, deadline: Duration) -> Result<Answer> {
        Err(match self {
            Self::Done(answer) => return Ok(answer),
            Self::NotDone(refusal) => refusal.into(),
            Self::NoAnswer | Self::Unknown => Error::NoAnswer { deadline },
            Self::Unreached(why) => Error::NotConnected { deadline, why },
            Self::LeaderUnreached { leader, address, why } => Error::LeaderUnreached { leader, address, why },
            Self::Full(limit) => Error::busy(limit),
            Self::ClusterChanged => Error::ClusterChanged,
            Self::Expired => Error::SessionExpired,
        })
    }
}

impl std::fmt::Debug for Clerk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Clerk").field("deadline", &self.deadline).finish_non_exhaustive()
    }
}

fn too_large(error: &LimitError) -> Error {
    Error::TooLarge(error.to_string())
}

fn unexpected(answer: &Answer) -> Error {
    Error::Protocol(format!("the server answered another question: {answer:?}"))
}

/// From the operating system, each time: a generator in this process would draw the same numbers in a copy of
/// the process.
fn random() -> u64 {
    getrandom::u64().unwrap_or_else(|_| RandomState::new().build_hasher().finish())
}

fn copy(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}

/// Forgets a call whose future is dropped before its end.
struct Forget<'a> {
    shared: &'a Arc<Shared>,
    id: Option<CallId>,
}

impl Forget<'_> {
    fn keep(mut self) {
        self.id = None;
    }
}

impl Drop for Forget<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.shared.forget(id);
        }
    }
}
