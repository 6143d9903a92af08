//! A listener for the Redis protocol, so that every language has a client. It supports **strings only**: no lists,
//! hashes, sets or streams. Lua scripts need the feature `redis-scripts`. Each command is linearizable on any node, and
//! a write is acknowledged once a quorum has it on disk.
//!
//! Exactly-once semantics do not extend to this protocol: a command that a client resends after a timeout may be
//! applied twice.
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
//!
//! The listener is an ordinary client of the map, and each node, or *member*, of the cluster can run one. Commands that
//! must be atomic become one *transaction* of the map, which is one entry of the Raft log. A command that cannot be
//! finished within its *deadline* of 1.5 s is answered with an error.
//!
//! `raftmap serve` cannot open a private or shared map that a program has open. To serve such a map to Redis clients,
//! call [`listen`] in that program.
//!
//! The sections below are a reference for what goes beyond plain Redis.
//!
//! # Limits
//!
//! The manual's page of limits lists the limits that most clients meet. The remaining limits are:
//!
//! | item | limit |
//! |---|---|
//! | connections per node | 2,048, or fewer under a low limit on open files. The node keeps half of that limit for itself (64 to 256 descriptors), or a quarter if that is more |
//! | a connection beyond that number | closes the oldest unauthenticated connection |
//! | authenticated connections | 1,024, or seven eighths of the connections per node if that is less |
//! | an inline command | 64 KiB |
//! | keys that `DEL`, `UNLINK` and `EXISTS` take outside `MULTI` and scripts | any number |
//! | keys that a `MULTI` reads | 1,024. The keys of `DEL`, `INCR` and `EXPIRE` count as read |
//! | keys that a command or `MULTI` writes, and messages that it publishes | what fits into one transaction |
//! | data that a command, `MULTI` or script handles in all | 16 MiB. `PUBLISH` counts its pattern matching: `news.sport` against the pattern `news.*t` costs 5 × 2 bytes, their lengths after `news.` |
//! | unread replies | 32 MiB; the client is then disconnected |
//! | pattern; channel name | 1,024 bytes |
//! | `SCAN` cursors per node | 4,096 unused ones, and 4,096 used ones for retries; the oldest is then forgotten |
//! | what a library function costs a script | one instruction for 32 bytes that it copies or scans, and for each step of a pattern; 8 to 16 for a JSON value |
//! | nesting in `cjson` | 1,000 levels; 2,000 if a script raises the setting |
//! | nested tables in a script's reply | 32 levels |
//! | scripts that run at once per node | 4; others wait until their deadline |
//! | cached scripts per node | 1,024, and 8 MiB; the least recently used one is then evicted |
//!
//! # Databases
//!
//! Each of the [`Options::prefixes`] is one database. `SELECT` of another database is refused after `WATCH` or `MULTI`,
//! and `COPY` cannot copy a key to another database.
//!
//! # Access
//!
//! Without a password or client certificates, other users than the node's own and root get the error `DENIED`. So does
//! a client that closes its socket before the node has seen whose it is, so wait for the reply to a write. A password
//! does not admit other local users if every user could read its file when the listener started.
//!
//! A client certificate stops working when it expires, when its key is revoked, or when it belongs to a member that is
//! removed. Its open connections close within a few seconds.
//!
//! # Failover
//!
//! Each member acts as a sentinel that names itself as the master `raftmap`. List the members in the option `sentinels`
//! of ioredis, or `sentinelRootNodes` of node-redis.
//!
//! A member that has reached no quorum for 1.5 s names no master. It answers `PING` and `ROLE` with `TRYAGAIN`, and
//! reports `role:slave` in `INFO`.
//!
//! A Sentinel client looks for another master only when its connection ends, so a member that is cut off must close its
//! connections. The member checks for a quorum after a command has timed out, and every second while there are
//! subscribers. If it finds no quorum for 3 s, it closes all connections that were opened before those 3 s, each
//! between two commands. Clients thus leave a member that is cut off after about 5 s.
//!
//! A `SUBSCRIBE` that times out also closes its connection, because client libraries subscribe again after a lost
//! connection, but not after an error.
//!
//! # Smaller differences from Redis
//!
//! - **A timeout ends a pipeline.** After one command has timed out, the remaining commands get `TRYAGAIN` at once.
//! - **`WATCH` can miss a short-lived key.** It does not notice if an absent key is created and then deleted again. If
//!   the listener's client switches to another cluster, as after a restore, `EXEC` fails as if a watched key had changed.
//! - **Expiry timestamps are approximate.** The receiving node converts a timestamp to a TTL with its own clock, so
//!   `EXPIRETIME` may not return exactly what `EXPIREAT` was given.
//! - **Keyspace events exist only for database 0.** The events are `set`, `del` and `expired`. `EXPIRE` is reported as
//!   `set`.
//! - **`DEL`, `UNLINK` and `EXISTS` are atomic only if their keys fit into one transaction.** `KEYS` and `FLUSHDB` are not
//!   atomic. `DBSIZE`, `KEYS`, `SCAN` and `FLUSHDB` are refused inside `MULTI`. `KEYS`, `FLUSHDB` and a very large `DEL`
//!   may take longer than the deadline.
//! - **A `SCAN` cursor is valid only on the member that returned it.**
//! - **A `MULTI` is one log entry.** Up to 256 adjacent commands of a pipeline that use keys or publish also share one
//!   entry; a script joins only among the first 32. Events and watches report only each key's final result.
//! - **`PUBLISH` is a write,** and reaches the subscribers of all members. Its reply counts only the subscribers of the
//!   receiving member. Messages pass through the key `__raftmap__:published` of database 0, which other clients of the
//!   map see for a second.
//! - **A subscriber gets exactly the messages and events between its `SUBSCRIBE` and `UNSUBSCRIBE` or `RESET`, or is
//!   disconnected.** That holds at every member and across changes of leader, so these commands need a quorum. Under
//!   many concurrent writes, ending a subscription can take 5 s.
//! - `INCRBYFLOAT` adds exactly, to 17 decimals. `INFO` counts keys only if the section `keyspace` is named. Keys cannot be
//!   empty.
//!
//! # Scripts
//!
//! A script runs on the member that received it, and only its writes reach the log. If a key that the script has read
//! changes before the commit, the script runs again in a *turn*, during which it has its keys to itself. A script that a
//! busy machine cannot finish within the deadline gets `LOADING`, which is a script's form of `TRYAGAIN`.
//!
//! A script that *raises* an error changes nothing. A script that *returns* an error keeps its writes, as in Redis.
//!
//! Scripts also work inside `MULTI`. `SCRIPT` supports `LOAD`, `EXISTS` and `FLUSH`, and `SCRIPT KILL` always answers
//! `NOTBUSY`. Each member caches scripts separately, in memory. After the error `NOSCRIPT`, client libraries send the
//! script again.
//!
//! A script that reads a key which it has not declared runs again. For example, `redis.call('get', 'limit')` returns
//! nothing in the first run, which is discarded; the member then reads `limit`, and runs the script again. A renewal of
//! a TTL by a Rust client does not count as a change of a key. A script that reads a randomly named key asks for a new
//! key in each run, and so fails at its deadline or at the limit on the keys that it may read.
//!
//! Scripts and commands that wait for a common key at a member run one after another, and share a read and a commit.
//! Their writes get one version, and watches and keyspace events show only the last value. The removal of a key never
//! shares a commit with another client's write of that key.
//!
//! A script has no access to files, modules, coroutines, `load` or bytecode. It can use these names:
//!
//! | name | contents |
//! |---|---|
//! | `redis` | `call`, `pcall`, `error_reply`, `status_reply`, `sha1hex`; `log` and `replicate_commands` do nothing |
//! | commands | those on specific keys, `PUBLISH`, `TIME`, `PING`, `ECHO`; replies follow RESP2 |
//! | `string`, `math` | all of Lua 5.1, except `string.dump` and `string.gfind` |
//! | `table` | `concat`, `getn`, `insert`, `maxn`, `remove`, `sort` |
//! | `cjson` | `encode`, `decode`, `null`, `new`, and the functions for settings |
//! | functions | `assert`, `error`, `pcall`, `xpcall`, `pairs`, `ipairs`, `next`, `select`, `unpack`, `type`, `tonumber`, `tostring`, and those for raw access and metatables |
//!
//! A script is stopped at its limits on instructions, processor time and memory. `pcall` can catch only the error of
//! the memory limit. No limit depends on the machine's load. The work of library functions counts as instructions. The
//! limit on processor time bounds the work that cannot be counted, such as `..` and `<` on very long strings.
//!
//! - `SCRIPT` inside `MULTI` takes effect before the transaction, even if `EXEC` aborts.
//! - A script cannot return a table with a field that marks a RESP3 type, such as `map`, `set` or `double`.
//! - Of the flags on a `#!lua` line, only `no-writes` has an effect.
//!
//! ## Isolation
//!
//! No script can see or change what another has left, even after an error or a stop. Each run has its own globals,
//! libraries and metatable of strings. A script may change them, for example with `string.trim = ...`, and the changes
//! end with the run. Assigning to a new global is an error, as in Redis.
//!
//! `math.random` is unpredictable in each run. After `math.randomseed` it gives the sequence of POSIX's `lrand48`, on
//! every member, until the run ends.
//!
//! A listener has up to four threads for scripts. They start on demand and end with the listener. Each keeps a Lua
//! state of at most 1 MiB, with its latest compiled scripts. A script that fills this state, garbage included, starts
//! again in a new state with the whole limit on memory. Both runs count as its processor time.
//!
//! ## JSON
//!
//! `cjson` gives the results and errors of Redis 7.0.
//!
//! | value | JSON |
//! |---|---|
//! | `cjson.null`, `nil` | `null`, which decodes to `cjson.null` |
//! | a number | 14 significant digits, so large integers are rounded; NaN and infinity are errors |
//! | a table whose keys are all positive integers | an array, with `null` for gaps; an error if it is longer than 10 and more than half empty |
//! | any other table | an object; an empty table is `{}`, also one that was decoded from `[]` |
//!
//! Settings such as `cjson.encode_sparse_array(true)` last until the script ends, whereas Redis keeps them for later
//! scripts.

// The listener is an ordinary client of the map: it translates Redis commands into calls of a `Clerk`. A command passes
// through these modules:
//
// 1. `connection` reads bytes from the socket, and `resp` splits them into the words of a command.
// 2. `commands` looks the command up in the command table.
// 3. `session` keeps the connection's state (login, pipelines, `WATCH`, `MULTI`), and dispatches the command.
// 4. `store` executes a simple command, such as `GET`, as one call of the `Clerk`. Any other command on keys goes to
//    `rounds`, which reads the keys, runs a function of `handlers` on a `draft` of a transaction, and commits the
//    draft.
// 5. `reply` encodes the result.
//
// The other modules are:
//
// | module             | purpose                                                      |
// |--------------------|--------------------------------------------------------------|
// | `options`          | the listener's options and access control                    |
// | `local_user`       | which user of this machine a connection belongs to           |
// | `certificates`     | when a client's certificate stops giving access              |
// | `connection_limit` | the limits on the number of connections                      |
// | `queues`           | groups the waiting commands by their keys                    |
// | `evaluation`       | runs the commands of several clients on one draft            |
// | `scripts`          | Lua scripts; `no_scripts` replaces it without that feature   |
// | `database`         | the prefixes of numbered databases                           |
// | `prefix_setting`   | keeps those prefixes the same in the whole cluster           |
// | `channels`         | `PUBLISH`                                                    |
// | `events`           | subscriptions to messages and keyspace events                |
// | `health`           | whether a quorum is reachable, and when to close connections |
// | `glob`             | key and channel patterns                                     |

#![cfg_attr(
    not(feature = "redis-scripts"),
    allow(dead_code, reason = "parts of drafts and replies serve only scripts")
)]

mod certificates;
mod channels;
mod commands;
mod connection;
mod connection_limit;
mod database;
mod draft;
mod evaluation;
mod events;
mod glob;
mod handlers;
mod health;
mod local_user;
#[cfg(not(feature = "redis-scripts"))]
mod no_scripts;
mod options;
mod prefix_setting;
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
use raftmap_process::ParentOnly;
use raftmap_process::runtime::{Boxed, boxed};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};

use self::certificates::CertificateChecker;
use self::connection_limit::{ConnectionLimiter, ConnectionPermit};
use self::database::RedisDatabase;
#[doc(hidden)]
pub use self::glob::glob_matches;
use self::handlers::cursors::ScanCursors;
use self::handlers::sentinel::HostAndPort;
use self::health::QuorumHealth;
#[cfg(not(feature = "redis-scripts"))]
use self::no_scripts::LuaScriptEngine;
use self::options::Credentials;
pub use self::options::{ListenError, Options};
use self::prefix_setting::PrefixSetting;
#[cfg(feature = "redis-scripts")]
use self::scripts::LuaScriptEngine;
use self::session::RedisSession;
use self::store::RedisDatabaseStore;
use crate::Clerk;

/// The timeout of the TLS handshake, and separately of authentication.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The backoff after a failed `accept`, for example when file descriptors run out.
const BACKOFF_AFTER_FAILED_ACCEPT: Duration = Duration::from_millis(100);

/// The upper bound on `Options::deadline`. Adding a much longer time to an `Instant` could overflow.
const COMMAND_DEADLINE_MAX: Duration = Duration::from_secs(365 * 86_400);

/// A running Redis listener, which serves clients until it is dropped.
#[derive(Debug)]
#[must_use = "dropping it closes all connections"]
pub struct Listener {
    address: SocketAddr,
    task: JoinHandle<()>,
}

/// The state that all connections of one listener share.
struct RedisServerState {
    /// The TLS configuration and the password.
    access: Credentials,
    certificates: CertificateChecker,
    prefixes: PrefixSetting,
    /// The store of each database, indexed by the database's number. Database 0 always exists.
    stores: Vec<RedisDatabaseStore>,
    /// Whether the listener was given a prefix, and with it the keys that `FLUSHDB` may delete.
    may_flush: bool,
    cursors: ScanCursors,
    health: QuorumHealth,
    /// The address that `SENTINEL` gives to clients, if the options name one.
    advertised: Option<HostAndPort>,
}

/// Serves the keys of `clerk` on the current Tokio runtime: all of a node's keys, or those [`within`](Clerk::within) a
/// prefix.
///
/// # Errors
/// See [`ListenError`].
pub async fn listen(clerk: &Clerk, options: &Options) -> Result<Listener, ListenError> {
    listen_boxed(clerk, options).await
}

/// Keeps the listener from being compiled again in the caller's crate.
#[inline(never)]
fn listen_boxed<'a>(clerk: &'a Clerk, options: &'a Options) -> Boxed<'a, Result<Listener, ListenError>> {
    boxed(start_listener(clerk, options))
}

async fn start_listener(clerk: &Clerk, options: &Options) -> Result<Listener, ListenError> {
    let options = &Options { deadline: options.deadline.min(COMMAND_DEADLINE_MAX), ..options.clone() };
    let scripts = LuaScriptEngine::new(options).map(Arc::new);
    let databases = RedisDatabase::from_prefixes(&options.prefixes)?.into_iter();
    let server = RedisServerState {
        access: options.load_access_control()?,
        certificates: CertificateChecker::new(clerk.with_deadline(options.deadline)),
        prefixes: PrefixSetting::new(clerk, options),
        stores: databases
            .map(|database| RedisDatabaseStore::new(clerk, database, scripts.clone(), options.deadline))
            .collect(),
        may_flush: !options.prefixes.is_empty() || !clerk.key_prefix().is_empty(),
        cursors: ScanCursors::new(),
        health: QuorumHealth::new(clerk),
        advertised: options.advertise.as_ref().and_then(HostAndPort::from_address),
    };

    if !raftmap_net::is_loopback(options.address)
        && let Some(dir) = clerk.dir_that_must_last().get()
        && let Some(place) = crate::storage::os::ephemeral_storage(dir)
    {
        return Err(ListenError::EphemeralStorage { dir: dir.clone(), place, address: options.address });
    }

    let bind_error = |source| ListenError::Bind { address: options.address, source };
    let socket =
        ParentOnly::open_async(raftmap_net::listen::listen_tcp(options.address)).await.map_err(bind_error)?;
    let address = socket.local_addr().map_err(bind_error)?;
    if !server.access.authenticates_clients() {
        local_user::check_users_are_known(address)
            .map_err(|source| ListenError::UnknownUsers { address, source })?;
    }

    let server = Arc::new(server);

    // One task accepts connections, and monitors the quorum and the prefixes. It owns the connections' tasks, so they end with it.
    let Options { deadline, replace_prefixes, .. } = *options;
    let task = tokio::spawn(boxed(async move {
        tokio::select! {
            () = accept_connections(socket, server.clone()) => {}
            never = server.prefixes.follow(replace_prefixes) => match never {},
            never = server.health.monitor_quorum(&server.stores[0].database.subscriber_counts, deadline) => match never {},
        }
    }));
    Ok(Listener { address, task })
}

impl Listener {
    /// Returns the address that was bound.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Accepts connections for ever, and serves each in a task of its own.
async fn accept_connections(socket: ParentOnly<TcpListener>, server: Arc<RedisServerState>) {
    let mut connections = JoinSet::new();
    let limiter = Arc::new(ConnectionLimiter::new());

    for id in 1..=i64::MAX {
        let accepted = ParentOnly::open_async(async { Ok(socket.accept().await?.0) }).await;

        // Reap the finished tasks, so that `connections` holds only open connections.
        while connections.try_join_next().is_some() {}

        match accepted {
            Ok(stream) => {
                // At the limit, close an unauthenticated connection, and wait until a descriptor is free.
                if connections.len() >= limiter.connections_max {
                    limiter.evict_oldest_unauthenticated();
                    connections.join_next().await;
                }
                connections.spawn(boxed(serve_connection(stream, server.clone(), id, limiter.admit(id))));
            }
            Err(error) => {
                tracing::debug!(%error, "cannot accept a Redis connection");
                tokio::time::sleep(BACKOFF_AFTER_FAILED_ACCEPT).await;
            }
        }
    }
}

/// Performs the TLS handshake, if TLS is configured, and checks the client's user or certificate. Then serves the client
/// until the connection ends or is evicted, or the certificate is refused.
async fn serve_connection(
    stream: ParentOnly<TcpStream>,
    server: Arc<RedisServerState>,
    id: i64,
    permit: ConnectionPermit,
) {
    let evicted = permit.evicted.clone();
    let opened = tokio::time::Instant::now();

    let served = async {
        stream.set_nodelay(true)?;
        keep_alive(&stream)?;
        let own_address =
            server.advertised.clone().unwrap_or(raftmap_net::listen::unmapped(stream.local_addr()?).into());
        let mut admitted = server.access.check_local_user(stream.peer_addr()?, stream.local_addr()?);

        let (stream, certificate): (Pin<Box<dyn connection::ClientStream>>, _) = match &server.access.tls {
            Some(tls) => {
                let (stream, certificate) =
                    tokio::time::timeout(LOGIN_TIMEOUT, tls.accept_client(stream)).await??;
                (Box::pin(stream), certificate)
            }
            None => (Box::pin(stream), None),
        };
        if let Some(certificate) = &certificate {
            admitted = admitted.and(server.certificates.check(certificate, opened).await);
        }
        if let Err(why) = admitted {
            permit.warn(&format!("a Redis client is refused: {why}"));
            return connection::refuse(stream, &why).await;
        }
        if let Err(why) = server.prefixes.check().await {
            return connection::refuse(stream, &why).await;
        }

        let cut_off = server.health.wait_until_quorum_lost(opened);
        let session = RedisSession::new(server.clone(), id, own_address);
        tokio::select! {
            ended = connection::serve_redis_session(stream, session, permit, cut_off) => ended,
            why = server.prefixes.wait_until_refused() => Err(io::Error::other(why)),
            Some(why) = async { Some(server.certificates.wait_until_refused(certificate.as_ref()?).await) } => {
                Err(io::Error::other(why))
            }
        }
    };

    let ended = tokio::select! {
        ended = served => ended,
        () = evicted.notified() => Err(io::Error::other("evicted before AUTH, because the connection limit was reached")),
    };
    if let Err(error) = ended {
        tracing::debug!(id, %error, "a Redis connection ended");
    }
}
