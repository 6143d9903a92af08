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
// | `options`          | the listener's options and access control                 |
// | `resp`             | command parsing                                           |
// | `reply`            | replies and their encoding                                |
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
mod options;
mod queues;
mod reply;
#[doc(hidden)]
pub mod resp;
mod rounds;
#[cfg(feature = "redis-scripts")]
mod scripts;
mod session;
mod store;

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use raftmap_net::identity::tcp::keep_alive;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};

use self::connection_limit::{ConnectionLimiter, ConnectionPermit};
use self::database::RedisDatabase;
use self::handlers::cursors::ScanCursors;
use self::handlers::sentinel::HostAndPort;
use self::health::QuorumHealth;
#[cfg(not(feature = "redis-scripts"))]
use self::no_scripts::LuaScriptEngine;
use self::options::Credentials;
pub use self::options::{ListenError, Options};
#[cfg(feature = "redis-scripts")]
use self::scripts::LuaScriptEngine;
use self::session::RedisSession;
use self::store::RedisDatabaseStore;
use crate::Clerk;

/// The timeout of the TLS handshake, and separately of authentication.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The backoff after a failed `accept`, for example when file descriptors run out.
const BACKOFF_AFTER_FAILED_ACCEPT: Duration = Duration::from_millis(100);

/// A longer time for a command counts as this one, which an `Instant` can hold.
const COMMAND_DEADLINE_MAX: Duration = Duration::from_secs(365 * 86_400);

/// Serves clients until it is dropped.
#[derive(Debug)]
#[must_use = "dropping it closes all connections"]
pub struct Listener {
    address: SocketAddr,
    task: JoinHandle<()>,
}

/// What all connections share.
struct RedisServerState {
    access: Credentials,
    /// One for each database; never empty.
    stores: Vec<RedisDatabaseStore>,
    cursors: ScanCursors,
    health: QuorumHealth,
    advertised: Option<HostAndPort>,
}

/// Serves the keys of `clerk` on the current Tokio runtime: all of a node's keys, or those [`within`](Clerk::within) a prefix.
///
/// # Errors
/// See [`ListenError`].
pub async fn listen(clerk: &Clerk, options: &Options) -> Result<Listener, ListenError> {
    let options = &Options { deadline: options.deadline.min(COMMAND_DEADLINE_MAX), ..options.clone() };
    let scripts = LuaScriptEngine::new(options).map(Arc::new);
    let databases = RedisDatabase::from_prefixes(&options.prefixes)?.into_iter();
    let server = RedisServerState {
        access: options.load_access_control()?,
        stores: databases
            .map(|database| RedisDatabaseStore::new(clerk, database, scripts.clone(), options.deadline))
            .collect(),
        cursors: ScanCursors::new(),
        health: QuorumHealth::new(clerk),
        advertised: options.advertise.as_ref().and_then(HostAndPort::from_address),
    };
    let unbound = |source| ListenError::Bind { address: options.address, source };
    let socket = TcpListener::bind(options.address).await.map_err(unbound)?;
    let address = socket.local_addr().map_err(unbound)?;
    let server = Arc::new(server);
    let deadline = options.deadline;
    let task = tokio::spawn(async move {
        tokio::select! {
            () = accept_connections(socket, server.clone()) => {}
            never = server.health.monitor_quorum(&server.stores[0].database.subscriber_counts, deadline) => match never {},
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

async fn accept_connections(socket: TcpListener, server: Arc<RedisServerState>) {
    let mut connections = JoinSet::new();
    let limiter = Arc::new(ConnectionLimiter::new());
    for id in 1.. {
        let accepted = socket.accept().await;
        while connections.try_join_next().is_some() {}
        match accepted {
            Ok((stream, _)) => {
                if connections.len() >= limiter.connections_max {
                    limiter.evict_oldest_unauthenticated();
                    connections.join_next().await;
                }
                connections.spawn(serve_connection(stream, server.clone(), id, limiter.admit(id)));
            }
            Err(error) => {
                tracing::debug!(%error, "cannot accept a Redis connection");
                tokio::time::sleep(BACKOFF_AFTER_FAILED_ACCEPT).await;
            }
        }
    }
}

async fn serve_connection(
    stream: TcpStream,
    server: Arc<RedisServerState>,
    id: i64,
    permit: ConnectionPermit,
) {
    let evicted = permit.evicted.clone();
    let opened = tokio::time::Instant::now();
    let served = async {
        stream.set_nodelay(true)?;
        keep_alive(&stream)?;
        let own = server.advertised.clone().unwrap_or(stream.local_addr()?.into());
        let stream: Pin<Box<dyn connection::ClientStream>> = match &server.access.tls {
            Some(tls) => Box::pin(tokio::time::timeout(LOGIN_TIMEOUT, tls.accept(stream)).await??),
            None => Box::pin(stream),
        };
        let cut_off = server.health.wait_until_quorum_lost(opened);
        connection::serve_redis_session(stream, RedisSession::new(server.clone(), id, own), permit, cut_off)
            .await
    };
    let ended = tokio::select! {
        ended = served => ended,
        () = evicted.notified() => Err(io::Error::other("evicted before AUTH, because the connection limit was reached")),
    };
    if let Err(error) = ended {
        tracing::debug!(id, %error, "a Redis connection ended");
    }
}
