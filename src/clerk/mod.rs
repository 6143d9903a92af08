//! The client: the same calls for an application that embeds a node and for one that talks to a cluster from
//! outside.
//!
//! [`Clerk`] is cheap to clone; all clones share one session and one connection to each server, and up to eight
//! clerks of a process share their connections. Its thinking is in `machine.rs`; `driver.rs` lends it a clock,
//! connections and callers. Here is what a caller sees.
//!
//! | file      | its job                                                                     |
//! |-----------|-----------------------------------------------------------------------------|
//! | `driver`  | lends the machine a clock, connections and callers                          |
//! | `machine` | numbering, retries under the same number, redirects, how each call ends     |
//! | `servers` | which servers are connected, which were silent, which one is asked now      |
//! | `numbers` | the numbers of one session, and which are unresolved                        |
//! | `members` | who the members are, and who shall be                                       |
//! | `reads`   | calls that read, and how new what they find must be                         |
//! | `within`  | several maps in one, by prefixes                                            |
//! | `transactions` | several keys at once, and numbers that are added to                    |
//! | `attempt` | reading and writing in one transaction, again where others came first       |
//! | `lives`   | keys that go by themselves                                                  |
//! | `lease`   | keys that are there as long as this process is                              |
//! | `lock`    | locks, permits and elections                                                |
//! | `leasing` | what a holder may be sure of, and whose turn it is                          |
//! | `register` | a key that is there while its process lives                                 |
//! | `following` | what answers make of a copy, and of a stream of events                      |
//! | `follower` | a copy that stays up to date                                                |
//! | `watch`   | each change, in order                                                       |
//! | `awake`   | a clock that runs on while the machine sleeps                               |
//! | `link`    | how a server is reached: over QUIC, or straight into a node of this process |
//! | `line`    | a connection, and the clerks that share it                                  |
//! | `world`   | scripted servers, for tests                                                 |

mod attempt;
mod awake;
mod driver;
mod follower;
pub mod following;
mod lease;
pub mod leasing;
mod line;
pub(crate) mod link;
mod lives;
mod lock;
pub mod machine;
mod members;
pub mod numbers;
mod reads;
mod register;
pub mod servers;
mod transactions;
mod watch;
mod within;

#[cfg(test)]
mod tests;
#[cfg(test)]
mod world;

use std::hash::{BuildHasher, Hasher, RandomState};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftmap_net::{ClientEndpoint, Identity, IdentityError, Role, TlsError, is_loopback};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

pub use self::attempt::Attempt;
pub(crate) use self::driver::LinkEvents;
use self::driver::Shared;
pub use self::follower::Follower;
pub use self::following::{Change, Event, Update, View};
pub use self::lease::Lease;
use self::link::{Connector, LocalServer};
pub use self::lock::Lock;
pub use self::machine::Reads;
use self::machine::{CallId, Ending, Machine, ServerAddress};
pub use self::members::MemberError;
pub use self::register::Registration;
pub use self::watch::Watch;
use crate::error::{Error, Result};
use crate::kv::{Command, LimitError, Limits, Prefixed, Reply, Transacted, WINDOW_MIN};
use crate::wire::client::Answer;
use crate::wire::members::Address;

/// How long a call may take where nothing else is said.
pub const DEFAULT_DEADLINE: Duration = Duration::from_secs(5);

/// Writes of one clerk that may be unresolved at once; more wait for their turn. The map's own window is at
/// least as large.
const WINDOW: u64 = WINDOW_MIN as u64;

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
#[derive(Clone)]
pub struct Clerk {
    shared: Arc<Shared>,
    deadline: Duration,
    reads: Reads,
    /// What all of its keys begin with.
    prefix: Bytes,
}

/// How a clerk shows who it is.
#[derive(Clone, Debug, Default)]
pub struct ConnectOptions {
    /// Directory with `ca.pem`, `cert.pem`, `key.pem`; `None` uses the development identity, on loopback
    /// addresses only.
    pub identity: Option<PathBuf>,
}

/// Why a clerk could not be made.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// No servers were named.
    #[error("no servers: name at least one address")]
    NoServers,
    /// There is no identity, or it cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The identity's parts do not fit together.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

impl ConnectOptions {
    /// Opens connections that nobody else uses.
    pub(crate) fn endpoint(&self, servers: &[Address]) -> Result<ClientEndpoint, ConnectError> {
        let identity = self.identity_for(servers)?;
        Ok(ClientEndpoint::new(identity, raftmap_net::Limits::default(), &Handle::current())?)
    }

    fn identity_for(&self, servers: &[Address]) -> Result<Identity, ConnectError> {
        if servers.is_empty() {
            return Err(ConnectError::NoServers);
        }
        // One server beyond this machine is enough to ask for a real identity. Where a name leads beyond it, the
        // development identity is refused later.
        let beyond = servers.iter().filter_map(Address::socket).find(|server| !is_loopback(*server));
        let address = beyond.unwrap_or((Ipv4Addr::LOCALHOST, 0).into());
        // Where the development identity is used, whoever runs a node may do with it what they like.
        let role = Role::Client(format!("operator-{}", std::process::id()));
        Ok(Identity::resolve(self.identity.as_deref(), address, &role)?)
    }
}

/// What came of [`Clerk::compare_and_put`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compared {
    /// The version matched; the value is stored.
    Swapped {
        /// The key's new version.
        version: u64,
    },
    /// The version did not match; nothing changed.
    Mismatch {
        /// The key's version; 0 where it is absent.
        current: u64,
    },
}

impl Clerk {
    /// A clerk of the cluster that these servers belong to; one of them is enough, all of them is better. The
    /// first call connects. The clerk lives on this tokio runtime: when that has ended, its calls end at
    /// once, reads as [`Error::RuntimeEnded`] and writes as [`Error::Unknown`].
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # use raftmap::{Node, NodeConfig};
    /// use raftmap::{Clerk, ConnectOptions};
    ///
    /// # let server = raftmap::free_addresses(1)?[&1];
    /// # let _node = Node::start(NodeConfig::new(1, dir.path(), server)).await?;
    /// let clerk = Clerk::connect(&[server], &ConnectOptions::default())?;
    /// clerk.put("color", "green").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`ConnectError`]: nothing was sent.
    ///
    /// # Panics
    /// Outside of a tokio runtime with its time and I/O drivers.
    pub fn connect(servers: &[SocketAddr], options: &ConnectOptions) -> Result<Self, ConnectError> {
        let servers: Vec<Address> = servers.iter().copied().map(Address::from).collect();
        Self::connect_by_name(&servers, options)
    }

    /// As [`connect`](Self::connect), to servers that may have names. A name is looked up before each connection,
    /// so that a server may move.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # use raftmap::{Node, NodeConfig};
    /// use raftmap::{Clerk, ConnectOptions};
    ///
    /// # let server = raftmap::free_addresses(1)?[&1];
    /// # let port = server.port();
    /// # let _node = Node::start(NodeConfig::new(1, dir.path(), server)).await?;
    /// let clerk = Clerk::connect_by_name(&[format!("localhost:{port}").parse()?], &ConnectOptions::default())?;
    /// clerk.put("color", "green").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`connect`](Self::connect).
    ///
    /// # Panics
    /// As [`connect`](Self::connect).
    pub fn connect_by_name(servers: &[Address], options: &ConnectOptions) -> Result<Self, ConnectError> {
        let connector = Connector::shared(options.identity_for(servers)?)?;
        let servers = servers.iter().cloned().map(ServerAddress::Remote).collect();
        Ok(Self::new(servers, connector))
    }

    /// A clerk of these servers. The first call connects; `connector` says with whose certificate.
    pub(crate) fn new(servers: Vec<ServerAddress>, connector: Connector) -> Self {
        let mut machine = Machine::with_random(servers, WINDOW, random);
        machine.keep_up();
        let shared = Shared::start(machine, connector);
        Self { shared, deadline: DEFAULT_DEADLINE, reads: Reads::Newest, prefix: Bytes::new() }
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

    /// Stores `value` under `key` and returns its version once a majority of the cluster has it on disk.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// let first = map.put("color", "red").await?;
    /// let second = map.put("color", "green").await?;
    /// assert!(first < second); // versions rise
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Unknown`] when the deadline passed first: the write may still happen. Its [`Pending`] asks
    /// again under the same number and so counts once; a second `put` would be a new request.
    /// [`Error::SessionExpired`]: see there. Any other error: not done.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<u64> {
        self.write(Command::Put { key: copy(key), value: copy(value) }).await?.put()
    }

    /// Appends `value` to what `key` holds, creating it where it is absent; returns the new version.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// map.append("journal", "one line\n").await?;
    /// map.append("journal", "and another\n").await?;
    /// assert_eq!(map.get("journal").await?.ok_or("absent")?.value, "one line\nand another\n");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`put`](Self::put); [`Error::TooLarge`] also where the result would be over the limit of a value.
    pub async fn append(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<u64> {
        self.write(Command::Append { key: copy(key), value: copy(value) }).await?.append()
    }

    /// Removes `key`; returns whether it was there.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// map.put("color", "green").await?;
    /// assert!(map.delete("color").await?);
    /// assert!(!map.delete("color").await?); // there was nothing left to remove
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        self.write(Command::Delete { key: copy(key) }).await?.delete()
    }

    /// Stores `value` if `key` is at `version`; 0 means absent. Versions are log indices: they rise, with
    /// gaps. They belong to one log. Where a cluster was begun anew or put back from a copy, a version that
    /// was read before may be another value's: restart whatever holds versions.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// use raftmap::Compared;
    ///
    /// let version = map.put("count", "1").await?;
    /// assert!(matches!(map.compare_and_put("count", version, "2").await?, Compared::Swapped { .. }));
    /// // Whoever read the first version comes too late.
    /// assert!(matches!(map.compare_and_put("count", version, "2").await?, Compared::Mismatch { .. }));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`put`](Self::put). A version that does not match is no error but [`Compared::Mismatch`].
    pub async fn compare_and_put(
        &self,
        key: impl AsRef<[u8]>,
        version: u64,
        value: impl AsRef<[u8]>,
    ) -> Result<Compared> {
        self.write(Command::CompareAndPut { key: copy(key), version, value: copy(value) }).await?.compared()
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

    /// A write in its general form.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// use raftmap::Command;
    ///
    /// let written = map.write(Command::Put { key: "color".into(), value: "green".into() }).await?;
    /// assert_eq!(written.version(), Some(written.index));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn write(&self, mut command: Command) -> Result<Written> {
        // An empty key is refused also where the prefix would hide that.
        if !command.key().is_empty() {
            command.put_behind(&self.prefix);
        }
        // What fits into no frame would be tried until the deadline.
        command.check(&Limits::WIDEST).map_err(|error| too_large(&error))?;
        let id = self.begin(|machine, now, deadline| machine.write(now, deadline, command));
        self.finish_write(id).await.and_then(written)
    }

    /// The answer to what has a number.
    async fn finish_write(&self, (id, ending): (CallId, oneshot::Receiver<Ending>)) -> Result<Answer> {
        let guard = Forget { shared: &self.shared, id: Some(id) };
        let doubt = match ending.await {
            Ok(Ending::Unknown) if self.shared.has_nobody() => Doubt::Stopped,
            Ok(Ending::Unknown) => Doubt::Deadline,
            Ok(ending) => return ending.into_result(self.deadline),
            // Without its runtime the clerk has no connection on which an answer could come.
            Err(_) => Doubt::RuntimeEnded,
        };
        guard.keep();
        Err(Error::Unknown(Pending { clerk: self.clone(), id: Some(id), doubt }))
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
            let id = begin(&mut state.machine, now, now.saturating_add(self.deadline));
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
            Self::Expired => Error::SessionExpired,
        })
    }
}

impl std::fmt::Debug for Clerk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Clerk").field("deadline", &self.deadline).finish_non_exhaustive()
    }
}

/// A write that was executed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    /// Its place in the log.
    pub index: u64,
    /// What came of it.
    pub reply: Reply,
}

impl Written {
    /// The version that the key has by this write: of a put, an append, and a compare-and-put that matched.
    /// `None` where nothing was stored: a version that did not match, a removal.
    pub fn version(&self) -> Option<u64> {
        match self.reply {
            Reply::Put { version } | Reply::Append { version, .. } | Reply::Swapped { version } => {
                Some(version)
            }
            Reply::Delete { .. } | Reply::Mismatch { .. } | Reply::OutsideLimits(_) => None,
        }
    }

    /// The new version, of a put.
    ///
    /// # Errors
    /// [`Error::Protocol`]: it was another kind of write. So with the next three.
    pub fn put(self) -> Result<u64> {
        match self.reply {
            Reply::Put { version } => Ok(version),
            other => Err(another(&other)),
        }
    }

    /// The new version, of an append.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub fn append(self) -> Result<u64> {
        match self.reply {
            Reply::Append { version, .. } => Ok(version),
            other => Err(another(&other)),
        }
    }

    /// Whether the key was there, of a delete.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub fn delete(self) -> Result<bool> {
        match self.reply {
            Reply::Delete { existed } => Ok(existed),
            other => Err(another(&other)),
        }
    }

    /// Whether the version matched, of a compare-and-put.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub fn compared(self) -> Result<Compared> {
        match self.reply {
            Reply::Swapped { version } => Ok(Compared::Swapped { version }),
            Reply::Mismatch { current } => Ok(Compared::Mismatch { current }),
            other => Err(another(&other)),
        }
    }
}

fn written(answer: Answer) -> Result<Written> {
    let (index, reply) = match answer {
        Answer::Written { reply: Reply::OutsideLimits(limit), .. } => return Err(too_large(&limit)),
        Answer::Written { index, reply } => (index, reply),
        Answer::Transacted { index, result } => match result.map_err(Error::Undone)? {
            Transacted::Done { version, .. } => (index, Reply::Put { version }),
            Transacted::Unmet { current, .. } => (index, Reply::Mismatch { current }),
        },
        other => return Err(unexpected(&other)),
    };
    Ok(Written { index: index.0, reply })
}

fn another(reply: &Reply) -> Error {
    Error::Protocol(format!("the server answered another question: {reply:?}"))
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

/// A write whose outcome is unknown. It keeps its number: asking again can never execute it twice. Dropping
/// it gives the number up: the write may still be executed later, but once at most.
///
/// A session has room for 1,024 numbers from its lowest unresolved one on. A `Pending` that is held while
/// that many later writes go through makes further ones wait for it; at their deadline they end as
/// [`Error::Busy`].
#[derive(Debug)]
pub struct Pending {
    clerk: Clerk,
    id: Option<CallId>,
    doubt: Doubt,
}

/// Why it is unknown what became of a write.
#[derive(Clone, Copy, Debug)]
enum Doubt {
    Deadline,
    /// The node in this process has stopped, and the clerk knows no other.
    Stopped,
    RuntimeEnded,
}

impl Pending {
    /// Why the outcome is unknown, and what to do.
    pub(crate) fn why(&self) -> &'static str {
        match self.doubt {
            Doubt::Deadline => {
                "the deadline passed after the write had been sent; resolve it under the same number"
            }
            Doubt::Stopped => "the node stopped before it answered; start it again and read the data",
            Doubt::RuntimeEnded => {
                "the tokio runtime of this clerk has ended; read the data with a clerk on one that runs"
            }
        }
    }

    /// Asks again under the same number, for at most `deadline`; executes the write if it had not been.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// use raftmap::Error;
    ///
    /// let version = match map.append("journal", "one line\n").await {
    ///     // Sent, but not answered in time. To append again could add the line twice; this cannot.
    ///     Err(Error::Unknown(pending)) => pending.resolve(std::time::Duration::from_secs(60)).await?.append()?,
    ///     result => result?,
    /// };
    /// assert!(version > 0);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Unknown`] again when that deadline passes too; [`Error::SessionExpired`] when the cluster has
    /// forgotten the session, so that nobody can say any more.
    ///
    /// Of a transaction it says [`Reply::Put`] where it was done, and [`Reply::Mismatch`] where a condition was not
    /// met; [`transacted`](Self::transacted) says more.
    pub async fn resolve(self, deadline: Duration) -> Result<Written> {
        self.ask_again(deadline).await.and_then(written)
    }

    async fn ask_again(mut self, deadline: Duration) -> Result<Answer> {
        let Some(id) = self.id.take() else { return Err(Error::Stopped) };
        let (sender, receiver) = oneshot::channel();
        self.clerk.shared.act(|state, now| {
            state.callers.insert(id, sender);
            state.machine.resume(now, id, now.saturating_add(deadline));
        });
        self.clerk.with_deadline(deadline).finish_write((id, receiver)).await
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        if let Some(id) = self.id.take() {
            self.clerk.shared.forget(id);
        }
    }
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
