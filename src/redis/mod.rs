//! A listener for the Redis protocol, so that every language has a client. It supports **strings only**: no lists, hashes, sets
//! or streams. Lua scripts need the feature `redis-scripts`. Each command is linearizable on any node, and a write is
//! acknowledged once a quorum has it on disk.
//!
//! Exactly-once semantics do not extend to this protocol: a command that a client resends after a timeout may be applied twice.
//!
//! ```
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
//! # let node = raftmap::local_cluster(1, dir.path()).await?.remove(0);
//! use raftmap::redis::{Options, listen};
//!
//! let listener = listen(&node, &Options::new("127.0.0.1:0".parse()?)).await?;
//! println!("redis-cli -p {}", listener.address().port());
//! # Ok(()) }
//! ```

// | file               | purpose                                                   |
// |--------------------|-----------------------------------------------------------|
// | `resp`             | command parsing and reply encoding                        |
// | `connection`       | one connection's I/O loop                                 |
// | `connection_limit` | connection limits                                         |
// | `session`          | per-connection state: login, pipelines, `WATCH`, `MULTI`  |
// | `commands`         | the command table                                         |
// | `handlers`         | the commands on keys, and those that describe the server  |
// | `scripts`          | Lua scripts                                               |
// | `draft`            | evaluates commands against keys that were read            |
// | `store`            | reads those keys, and commits the draft                   |
// | `database`         | the prefixes of numbered databases                        |
// | `channels`         | `PUBLISH`                                                 |
// | `events`           | subscriptions to messages and keyspace events             |
// | `health`           | whether a quorum is reachable, and when clients must go   |
// | `glob`             | key and channel patterns                                  |

#![cfg_attr(
    not(feature = "redis-scripts"),
    allow(dead_code, reason = "parts of drafts and replies serve only scripts")
)]

mod channels;
mod commands;
mod connection;
mod connection_limit;
mod database;
mod draft;
mod events;
mod glob;
mod handlers;
mod health;
#[cfg(not(feature = "redis-scripts"))]
mod no_scripts;
mod queues;
#[doc(hidden)]
pub mod resp;
mod rounds;
#[cfg(feature = "redis-scripts")]
mod scripts;
mod session;
mod store;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use raftmap_net::identity::tcp::{TcpTls, TcpTlsError, keep_alive};
use raftmap_net::is_loopback;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};

use self::connection_limit::{Place, Places};
use self::database::Database;
use self::handlers::cursors::Cursors;
use self::handlers::sentinel::Endpoint;
use self::health::Health;
#[cfg(not(feature = "redis-scripts"))]
use self::no_scripts::Scripts;
#[cfg(feature = "redis-scripts")]
use self::scripts::Scripts;
use self::session::Session;
use self::store::Store;
use crate::{Address, Clerk};

/// The timeout of the TLS handshake, and separately of authentication.
const LOGIN: Duration = Duration::from_secs(10);
/// The backoff after a failed `accept`, for example when file descriptors run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The listener's address and access control. A non-loopback address requires TLS, plus a password or client certificates.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// A TCP address.
    pub address: SocketAddr,
    /// A directory with `cert.pem` and `key.pem`. If it also has a `ca.pem`, clients need a certificate from that CA (mTLS).
    pub tls: Option<PathBuf>,
    /// A file whose first line is the password of the user `default`.
    pub password_file: Option<PathBuf>,
    /// The key prefix of each database, from database 0: up to 16, none of which begins with another. Clients neither see nor
    /// flush other keys. Empty by default: database 0 is the only one, and has all keys.
    pub prefixes: Vec<String>,
    /// The address that `SENTINEL` gives to clients. By default, the one at which their connection arrived.
    pub advertise: Option<Address>,
    /// Whether clients may run Lua scripts. True by default.
    #[cfg(feature = "redis-scripts")]
    pub scripts: bool,
    /// For tests on busy machines: the time for a command. Its scripts get a third of that as processor time.
    #[doc(hidden)]
    pub deadline: Duration,
}

/// A longer time for a command counts as this one, which an `Instant` can hold.
const DEADLINE_MAX: Duration = Duration::from_secs(365 * 86_400);

/// Why the listener could not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ListenError {
    /// Any host that reaches the address could read and change the whole map. Configure TLS, and a password or a client CA.
    #[error(
        "{address} is not on loopback: the Redis protocol needs TLS there, and a password file or a ca.pem for clients"
    )]
    Unprotected {
        /// The requested address.
        address: SocketAddr,
    },
    /// The TLS files cannot be loaded.
    #[error(transparent)]
    Tls(#[from] TcpTlsError),
    /// The password file cannot be read, or its first line is not a valid password.
    #[error("cannot read a password from {}", path.display())]
    Password {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// [`Options::prefixes`] has too many prefixes, an empty or overlong one, or two that overlap.
    #[error("invalid prefixes for the Redis databases: {why}")]
    #[non_exhaustive]
    Prefixes {
        /// The rule that they break.
        why: String,
    },
    /// The address cannot be bound. Choose another one, or stop the process that uses it.
    #[error("cannot listen for Redis clients on {address}")]
    Bind {
        /// The requested address.
        address: SocketAddr,
        /// The cause.
        source: io::Error,
    },
}

/// Serves clients until it is dropped.
#[derive(Debug)]
#[must_use = "dropping it closes all connections"]
pub struct Listener {
    address: SocketAddr,
    task: JoinHandle<()>,
}

struct Access {
    tls: Option<TcpTls>,
    /// Hashes of the password as written in its file, and with whitespace trimmed. Hashes are compared in constant time.
    password: Option<[blake3::Hash; 2]>,
}

/// What all connections share.
struct Server {
    access: Access,
    /// One for each database; never empty.
    stores: Vec<Store>,
    cursors: Cursors,
    health: Health,
    advertised: Option<Endpoint>,
}

impl Options {
    /// Options without TLS or a password: any client that reaches `address` has full access.
    pub fn new(address: SocketAddr) -> Self {
        Self {
            address,
            tls: None,
            password_file: None,
            prefixes: Vec::new(),
            advertise: None,
            #[cfg(feature = "redis-scripts")]
            scripts: true,
            deadline: store::DEADLINE,
        }
    }

    /// Checks the options and reads their files, without binding the address.
    ///
    /// # Errors
    /// As [`listen`].
    pub fn validate(&self) -> Result<(), ListenError> {
        Database::all(&self.prefixes).and(self.access()).map(drop)
    }

    fn access(&self) -> Result<Access, ListenError> {
        let tls = self.tls.as_deref().map(TcpTls::load).transpose()?;
        let read = |path: &Path| {
            password(path).map_err(|source| ListenError::Password { path: path.into(), source })
        };
        let password = self.password_file.as_deref().map(read).transpose()?;
        let is_protected = tls.as_ref().is_some_and(|tls| tls.checks_clients() || password.is_some());
        match is_protected || is_loopback(self.address) {
            true => Ok(Access { tls, password }),
            false => Err(ListenError::Unprotected { address: self.address }),
        }
    }
}

fn password(path: &Path) -> io::Result<[blake3::Hash; 2]> {
    let text = io::read_to_string(io::Read::take(std::fs::File::open(path)?, 4_096))?;
    match text.trim_start_matches('\u{feff}').lines().next() {
        Some(line) if line.len() <= 1_024 && !line.trim().is_empty() => {
            Ok([line, line.trim()].map(|word| blake3::hash(word.as_bytes())))
        }
        Some(_) | None => Err(io::Error::other("its first line must have 1 to 1,024 bytes")),
    }
}

/// Serves the keys of `clerk` on the current Tokio runtime: all of a node's keys, or those [`within`](Clerk::within) a prefix.
///
/// # Errors
/// See [`ListenError`].
pub async fn listen(clerk: &Clerk, options: &Options) -> Result<Listener, ListenError> {
    let options = &Options { deadline: options.deadline.min(DEADLINE_MAX), ..options.clone() };
    let scripts = Scripts::new(options).map(Arc::new);
    let databases = Database::all(&options.prefixes)?.into_iter();
    let server = Server {
        access: options.access()?,
        stores: databases
            .map(|database| Store::new(clerk, database, scripts.clone(), options.deadline))
            .collect(),
        cursors: Cursors::new(),
        health: Health::new(clerk),
        advertised: options.advertise.as_ref().and_then(Endpoint::of),
    };
    let unbound = |source| ListenError::Bind { address: options.address, source };
    let socket = TcpListener::bind(options.address).await.map_err(unbound)?;
    let address = socket.local_addr().map_err(unbound)?;
    let (server, deadline) = (Arc::new(server), options.deadline);
    let task = tokio::spawn(async move {
        tokio::select! {
            () = accept(socket, server.clone()) => {}
            never = server.health.guard(&server.stores[0].database.audience, deadline) => match never {},
        }
    });
    Ok(Listener { address, task })
}

impl Listener {
    /// The bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn accept(socket: TcpListener, server: Arc<Server>) {
    let (mut connections, places) = (JoinSet::new(), Arc::new(Places::new()));
    for id in 1.. {
        let accepted = socket.accept().await;
        while connections.try_join_next().is_some() {}
        match accepted {
            Ok((stream, _)) => {
                if connections.len() >= places.connections_max {
                    places.evict();
                    connections.join_next().await;
                }
                connections.spawn(serve(stream, server.clone(), id, places.take(id)));
            }
            Err(error) => {
                tracing::debug!(%error, "cannot accept a Redis connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn serve(stream: TcpStream, server: Arc<Server>, id: i64, place: Place) {
    let (evicted, opened) = (place.evicted.clone(), tokio::time::Instant::now());
    let served = async {
        stream.set_nodelay(true)?;
        keep_alive(&stream)?;
        let own = server.advertised.clone().unwrap_or(stream.local_addr()?.into());
        let stream: Pin<Box<dyn connection::Stream>> = match &server.access.tls {
            Some(tls) => Box::pin(tokio::time::timeout(LOGIN, tls.accept(stream)).await??),
            None => Box::pin(stream),
        };
        let cut_off = server.health.cut_off_since(opened);
        connection::serve(stream, Session::new(server.clone(), id, own), place, cut_off).await
    };
    let ended = tokio::select! {
        ended = served => ended,
        () = evicted.notified() => Err(io::Error::other("evicted before AUTH, because the connection limit was reached")),
    };
    if let Err(error) = ended {
        tracing::debug!(id, %error, "a Redis connection ended");
    }
}
