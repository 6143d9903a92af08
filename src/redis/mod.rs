//! A listener that speaks the Redis protocol, so that every language has a client. It holds **strings only**: no lists,
//! hashes, sets, streams or scripts. Each command is linearizable at whichever node it arrives, and a write is answered
//! once a majority has it on disk.
//!
//! Exactly once ends here: a client that sends a command again after a timeout has sent two.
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

// | file         | its job                                                    |
// |--------------|------------------------------------------------------------|
// | `resp`       | commands out of bytes, and replies into bytes              |
// | `connection` | one client's bytes in and out                              |
// | `places`     | how many connections there may be                          |
// | `session`    | what a connection remembers: its login, `WATCH` and `MULTI` |
// | `commands`   | every command, and who carries it out                      |
// | `strings`    | what each command does to its keys                         |
// | `expiry`     | times as commands name them                                |
// | `draft`      | commands worked out on keys that were read                 |
// | `store`      | reads those keys, and commits the draft                    |
// | `keyspace`   | commands over all keys                                     |
// | `events`     | subscriptions to changes                                   |
// | `about`      | what clients ask about the server when they connect        |
// | `glob`       | patterns of keys and channels                              |

mod about;
mod commands;
mod connection;
mod draft;
mod events;
mod expiry;
mod glob;
mod keyspace;
mod places;
#[doc(hidden)]
pub mod resp;
mod session;
mod store;
mod strings;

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

use self::keyspace::Cursors;
use self::places::{Place, Places};
use self::session::Session;
use self::store::Store;
use crate::Clerk;

/// How long a client has for its handshake, and again for its password.
const LOGIN: Duration = Duration::from_secs(10);
/// Before the next try where a connection cannot be accepted, as for want of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Where to listen, and for whom. Beyond loopback it takes TLS, and a password or client certificates.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// A TCP address.
    pub address: SocketAddr,
    /// A directory with `cert.pem` and `key.pem`. With a `ca.pem` in it, clients need certificates of that authority.
    pub tls: Option<PathBuf>,
    /// A file whose first line is the password of the user `default`.
    pub password_file: Option<PathBuf>,
}

/// Why nothing listens.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ListenError {
    /// Others could read and change the whole map. Name TLS files, and a password or an authority.
    #[error(
        "{address} is not on loopback: the Redis protocol needs TLS there, and a password file or a ca.pem for clients"
    )]
    Unprotected {
        /// Where it was to listen.
        address: SocketAddr,
    },
    /// Put the file right.
    #[error(transparent)]
    Tls(#[from] TcpTlsError),
    /// Put the file right.
    #[error("cannot read a password from {}", path.display())]
    Password {
        /// The file.
        path: PathBuf,
        /// Why not.
        source: io::Error,
    },
    /// Name another address, or end who has this one.
    #[error("cannot listen for clients of Redis on {address}")]
    Bind {
        /// Where it was to listen.
        address: SocketAddr,
        /// Why not.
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

/// Who gets in.
struct Access {
    tls: Option<TcpTls>,
    /// As it stands in its file, and without the blanks around it. Hashes are compared in constant time.
    password: Option<[blake3::Hash; 2]>,
}

/// What all connections share.
struct Server {
    access: Access,
    store: Store,
    cursors: Cursors,
}

impl Options {
    /// Open to everybody who reaches `address`.
    pub fn new(address: SocketAddr) -> Self {
        Self { address, tls: None, password_file: None }
    }

    /// Reads the files, and takes no address.
    ///
    /// # Errors
    /// As [`listen`].
    pub fn validate(&self) -> Result<(), ListenError> {
        self.access().map(drop)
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

/// Serves the keys of `clerk` on the runtime around it: all of a node's, or those [`within`](Clerk::within) a prefix.
///
/// # Errors
/// See [`ListenError`].
pub async fn listen(clerk: &Clerk, options: &Options) -> Result<Listener, ListenError> {
    let server = Server { access: options.access()?, store: Store::new(clerk), cursors: Cursors::new() };
    let unbound = |source| ListenError::Bind { address: options.address, source };
    let socket = TcpListener::bind(options.address).await.map_err(unbound)?;
    let address = socket.local_addr().map_err(unbound)?;
    Ok(Listener { address, task: tokio::spawn(accept(socket, server.into())) })
}

impl Listener {
    /// Where it listens.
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
                tracing::debug!(%error, "a client of Redis was not accepted");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn serve(stream: TcpStream, server: Arc<Server>, id: i64, place: Place) {
    let evicted = place.evicted.clone();
    let served = async {
        stream.set_nodelay(true)?;
        keep_alive(&stream)?;
        let stream: Pin<Box<dyn connection::Stream>> = match &server.access.tls {
            Some(tls) => Box::pin(tokio::time::timeout(LOGIN, tls.accept(stream)).await??),
            None => Box::pin(stream),
        };
        connection::serve(stream, Session::new(server.clone(), id), place).await
    };
    let ended = tokio::select! {
        ended = served => ended,
        () = evicted.notified() => Err(io::Error::other("it had not logged in, and made room for another")),
    };
    if let Err(error) = ended {
        tracing::debug!(id, %error, "a connection of Redis has ended");
    }
}
