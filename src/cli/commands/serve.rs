//! `raftmap serve`: runs a node until a signal or a fatal error stops it.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raftmap::net::IdentityError;
use raftmap::storage::os::{OsDir, OsFs};
use raftmap::storage::quota::Quota;
use raftmap::{Address, Fault, Node, NodeConfig, NodeOptions, Repair, StartError, StopReason, http, redis};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::cli::args::address::parse_address;
use crate::cli::args::commas::{Items, items};
use crate::cli::args::members::parse_server;
use crate::cli::args::size::{self, Bound};
use crate::cli::args::{duration, members, standalone};
use crate::cli::exit::{Exit, Failure, Outcome, chain};
use crate::cli::terminal::output::LISTENS;
use crate::cli::terminal::{output, signals, stderr, systemd};

/// Timeout of a graceful shutdown. The help promises two seconds, which also cover stopping the runtime and flushing stderr.
const STOP_MAX: Duration = Duration::from_millis(1_500);
/// How long to wait for a leader before logging a warning. The node then keeps waiting.
const READY_WAIT: Duration = Duration::from_secs(10);
/// Delay between two such waits. A stopping node fails the wait immediately, for as long as its disk I/O takes.
const READY_PAUSE: Duration = Duration::from_secs(1);
/// Polling interval for renewed certificate files.
const RENEWAL_PAUSE: Duration = Duration::from_secs(10);
/// The shortest `--session-ttl`.
const SESSION_TTL_MIN: Duration = Duration::from_millis(100);

const HELP: &str = "\
Exit codes: 0 stopped by SIGTERM or SIGINT (within 2 s; pending requests are answered unless the disk takes longer), 2 invalid \
configuration, 4 network error, 5 storage error, or the data directory is in use.

Each flag can be given as its variable instead; an empty variable counts as unset. Under systemd the node reports READY=1 once it \
listens, and its readiness as STATUS.

The node also stops when its terminal closes, unless it was started with nohup. Without a terminal SIGHUP is ignored; SIGUSR1 \
and SIGUSR2 always are. Logging never blocks the node: lines that are not read in time are dropped and counted.

On several machines, start each member with --join and the addresses of all members, then run `raftmap init` once. To add a \
member, start it with --join too. To replace a member, run its command line on a machine with an empty data directory: the node \
catches up from the others, and then becomes a voter.

Without --id and --peers the node runs standalone. Its data directory is raftmap/data in the user's state directory \
(XDG_STATE_HOME, or else ~/.local/state), unless --dir is given. It listens on 127.0.0.1:7238, or on RAFTMAP_ADDRESS, which is \
also where commands without --servers connect.

On loopback --identity is optional: the node creates a development identity in RAFTMAP_DEV_DIR, or else in raftmap/dev in the \
user's state directory (~/.local/state). Only commands that find the same identity can connect.

Examples:
  raftmap serve
  raftmap serve --id 1 --dir data/1 --listen 127.0.0.1:7001 \\
      --join 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003";

/// Open files that suffice for a node with all its Redis connections.
const FILES_WANTED: u64 = 8_192;

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct Args {
    /// This member's id
    #[arg(long, env = "RAFTMAP_ID", value_parser = clap::value_parser!(u64).range(1..), requires_all = ["dir", "listen"])]
    id: Option<u64>,
    /// Data directory for the write-ahead log and snapshots: on a local disk, one per node; created if missing
    #[arg(long, env = "RAFTMAP_DIR", value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Listen address (UDP) for members and clients
    #[arg(long, env = "RAFTMAP_LISTEN", value_name = "IP:PORT", value_parser = parse_address)]
    listen: Option<SocketAddr>,
    /// All initial members, including this one. Without --join, a quorum of them with empty data directories bootstraps a cluster
    #[arg(long, env = "RAFTMAP_PEERS", value_name = "ID=HOST:PORT,…", value_parser = items(members::parse))]
    #[arg(requires_all = ["id", "dir", "listen"])]
    peers: Vec<Items<(u64, Address)>>,
    /// Addresses of members: this node joins their cluster, or waits for `raftmap init`, and never bootstraps by itself
    #[arg(long, env = "RAFTMAP_JOIN", value_name = "HOST:PORT,…", value_parser = items(parse_server))]
    #[arg(requires_all = ["id", "dir", "listen"])]
    join: Vec<Items<Address>>,
    /// The address at which members and clients reach this node. Default: its own entry in --peers, or --listen
    #[arg(long, env = "RAFTMAP_ADVERTISE", value_name = "HOST:PORT", value_parser = parse_server)]
    advertise: Option<Address>,
    /// Replace the member with this id: that member is removed when this node becomes a voter
    #[arg(long, env = "RAFTMAP_REPLACE", alias = "instead-of", value_name = "ID", value_parser = clap::value_parser!(u64).range(1..), requires = "join")]
    replace: Option<u64>,
    /// Join as a learner: hold a replica for reads, and never vote
    #[arg(long, env = "RAFTMAP_LEARNER", requires = "join", conflicts_with = "replace")]
    learner: bool,
    /// Vote, but transfer leadership as soon as another voter can take it: for a small third machine beside two large ones
    #[arg(long, env = "RAFTMAP_NO_LEAD")]
    no_lead: bool,
    /// Refuse to start from a damaged data directory, instead of rebuilding it from the other members
    #[arg(long, env = "RAFTMAP_NO_REPAIR")]
    no_repair: bool,
    /// The running time in which all tables of a map that is larger than memory are read once, to find damage. Default: a week
    #[arg(long, env = "RAFTMAP_SCRUB_PERIOD", value_name = "DURATION", value_parser = duration::parse_positive)]
    scrub_period: Option<Duration>,
    /// How long the startup check waits for voters that are down: they may know that this data directory is stale. A restored
    /// node waits as long for its --join addresses. Default and minimum: twice --election-max
    #[arg(long, env = "RAFTMAP_STARTUP_WAIT", alias = "roll-call", value_name = "DURATION", value_parser = duration::parse_positive)]
    startup_wait: Option<Duration>,
    /// Highest protocol version to use. While any member is limited to 1, 2 or 3, all members can be rolled back to release
    /// 0.1.0, 0.2.0 or 0.3.0. Membership changes need 2. Concurrent writes share log entries with 3, and transactions with 4
    #[arg(long, env = "RAFTMAP_MAX_PROTOCOL", alias = "speak", value_name = "VERSION")]
    max_protocol: Option<u32>,
    /// Size limit of the log: at three quarters of it a snapshot is taken and the log is compacted. `never` keeps the whole log, and the map in memory.
    /// Default: 64MiB, or half the map's size (up to 2GiB) if that is larger and the disk has room
    #[arg(long, env = "RAFTMAP_MAX_RAFT_STATE", value_name = "SIZE", value_parser = size::parse_or_never)]
    max_raft_state: Option<Bound>,
    /// Directory with ca.pem, cert.pem and key.pem for mTLS; required except on loopback
    #[arg(long, env = "RAFTMAP_IDENTITY", value_name = "DIR")]
    identity: Option<PathBuf>,
    /// The leader's heartbeat interval [default: 50ms]
    #[arg(long, env = "RAFTMAP_HEARTBEAT", value_name = "DURATION", value_parser = duration::parse_short)]
    heartbeat: Option<Duration>,
    /// Minimum election timeout: time without a heartbeat before a follower starts an election [default: 250ms]
    #[arg(long, env = "RAFTMAP_ELECTION_MIN", value_name = "DURATION", value_parser = duration::parse_short)]
    election_min: Option<Duration>,
    /// Maximum election timeout: each follower picks a random timeout between the two [default: 500ms]
    #[arg(long, env = "RAFTMAP_ELECTION_MAX", value_name = "DURATION", value_parser = duration::parse_short)]
    election_max: Option<Duration>,
    /// Maximum key size; must be equal on all members, and is fixed at bootstrap [default: 4KiB]
    #[arg(long, env = "RAFTMAP_LIMIT_KEY", value_name = "SIZE", value_parser = parse_u32_size::<16>)]
    limit_key: Option<Fixed<u32>>,
    /// Maximum value size; must be equal on all members, and is fixed at bootstrap [default: 1MiB]
    #[arg(long, env = "RAFTMAP_LIMIT_VALUE", value_name = "SIZE", value_parser = parse_u32_size::<64>)]
    limit_value: Option<Fixed<u32>>,
    /// A client session expires after this long unused; must be equal on all members, and is fixed at bootstrap
    #[arg(long, env = "RAFTMAP_SESSION_TTL", value_name = "DURATION", value_parser = parse_session_ttl)]
    session_ttl: Option<Fixed<Duration>>,
    /// Size limit of the data directory, counting every file in it; at the limit the node behaves as on a full disk
    #[arg(long, env = "RAFTMAP_DISK_QUOTA", value_name = "SIZE", value_parser = size::parse_with_unit_below::<{ 1 << 20 }>)]
    disk_quota: Option<u64>,
    /// Memory that this node may use on a shared machine; a larger map goes on in tables on disk. At least 16MiB. Default: the
    /// smallest of RAM, the cgroup limit and ulimit
    #[arg(long, env = "RAFTMAP_MEMORY", value_name = "SIZE", value_parser = size::parse_with_unit_below::<{ 16 << 20 }>)]
    memory: Option<u64>,
    /// Serve /livez, /readyz, /metrics, /status and a status page on this TCP address: read only, no keys or values, and
    /// without authentication
    #[arg(long, env = "RAFTMAP_HTTP", value_name = "IP:PORT", value_parser = parse_address)]
    http: Option<SocketAddr>,
    /// Serve the Redis protocol (strings only) on this TCP address. Except on loopback, requires --redis-tls and either a
    /// password or client certificates
    #[arg(long, env = "RAFTMAP_REDIS", value_name = "IP:PORT", value_parser = parse_address)]
    redis: Option<SocketAddr>,
    /// Directory with cert.pem and key.pem for the Redis listener; if it also has a ca.pem, clients need certificates
    #[arg(long, env = "RAFTMAP_REDIS_TLS", value_name = "DIR", requires = "redis")]
    redis_tls: Option<PathBuf>,
    /// File whose first line is the Redis password
    #[arg(long, env = "RAFTMAP_REDIS_PASSWORD_FILE", value_name = "FILE", requires = "redis")]
    redis_password_file: Option<PathBuf>,
    /// Keep the keys of Redis clients under this prefix, so that they neither see nor flush other keys. Give several for
    /// databases 0, 1 and so on, the same on every member. Default: one database with all keys
    #[arg(
        long,
        env = "RAFTMAP_REDIS_PREFIX",
        value_name = "PREFIX",
        value_delimiter = ',',
        requires = "redis"
    )]
    redis_prefix: Vec<String>,
    /// The address of the Redis listener that SENTINEL gives to clients. Default: the one at which their connection arrived
    #[arg(long, env = "RAFTMAP_REDIS_ADVERTISE", value_name = "HOST:PORT", value_parser = parse_server, requires = "redis")]
    redis_advertise: Option<Address>,
    /// Refuse the Lua scripts of Redis clients (EVAL)
    #[arg(long, env = "RAFTMAP_REDIS_NO_SCRIPTS")]
    redis_no_scripts: bool,
    /// The format of everything on standard error; `json` is one object per line
    #[arg(long, env = "RAFTMAP_LOG_FORMAT", value_name = "FORMAT", default_value = "text")]
    pub(in crate::cli) log_format: LogFormat,
    /// Stop at EOF on standard input, so that the node exits with a parent that holds the pipe, even if the parent is killed
    #[arg(long, hide = true)]
    exit_with_stdin: bool,
    /// For tests: count the waits for bootstrap and replacement in this unit, not in maximum election timeouts
    #[arg(long, hide = true, value_name = "DURATION", value_parser = duration::parse_positive)]
    wait_unit: Option<Duration>,
    /// For tests: the time for a Redis command
    #[arg(long, hide = true, value_name = "DURATION", value_parser = duration::parse_positive)]
    redis_deadline: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(in crate::cli) enum LogFormat {
    Text,
    Json,
}

/// The variables that configure `serve`. A command that starts nodes of its own must not pass them on.
pub(in crate::cli) fn variables() -> Vec<OsString> {
    let command = <Args as clap::Args>::augment_args(clap::Command::new("serve"));
    command
        .get_arguments()
        .filter_map(|arg| arg.get_env().map(OsString::from))
        .chain([systemd::SOCKET.into()])
        .collect()
}

/// Shells and systemd give a soft limit of 1,024 open files, and leave it to a server to take more.
fn raise_file_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(FILES_WANTED, |maximum| maximum.min(FILES_WANTED));
    if current.is_some_and(|current| current < wanted) {
        // A failure is harmless: the Redis listener reads the actual limit.
        let _refused = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum });
    }
}

/// A setting that is fixed at bootstrap.
#[derive(Clone, Debug)]
struct Fixed<T> {
    value: T,
    /// Why it is probably not what was meant.
    doubt: Option<String>,
}

impl<T: Copy> Fixed<T> {
    /// Only a new data directory refuses a doubtful value: an existing one starts with no other.
    fn for_directory(&self, flag: &str, dir: &Path) -> Result<T, Failure> {
        match self.doubt.as_ref().filter(|_| !dir.join("NODE").exists()) {
            Some(doubt) => Err(Failure::usage(format!("{flag}: {doubt}"))),
            None => Ok(self.value),
        }
    }
}

fn parse_u32_size<const UNIT_BELOW: u64>(text: &str) -> Result<Fixed<u32>, String> {
    let bytes = size::parse(text)?;
    let value =
        u32::try_from(bytes).map_err(|_| format!("`{text}` is {bytes} bytes, more than {}", u32::MAX))?;
    Ok(Fixed { value, doubt: size::parse_with_unit_below::<UNIT_BELOW>(text).err() })
}

fn parse_session_ttl(text: &str) -> Result<Fixed<Duration>, String> {
    let value = duration::parse_positive(text)?;
    let doubt =
        format!("`{text}` ends a session before its first write: at least {SESSION_TTL_MIN:?} is needed");
    Ok(Fixed { value, doubt: (value < SESSION_TTL_MIN).then_some(doubt) })
}

/// Warns of sizes that are valid as bytes, and are more often meant in a larger unit.
fn warn_of_small_sizes(config: &NodeConfig) {
    let sizes = [
        (
            "--max-raft-state",
            config.max_raft_state,
            64 << 10,
            "the whole map is written to disk every few writes",
        ),
        (
            "--limit-value",
            Some(config.limits.value_bytes.into()),
            1_025,
            "a cluster keeps that limit for good",
        ),
    ];
    for (flag, bytes, usual_from, consequence) in sizes {
        if let Some(bytes) = bytes.filter(|bytes| *bytes < usual_from) {
            tracing::warn!("{flag} is only {bytes} bytes, and {consequence}: is its unit missing?");
        }
    }
}

impl Args {
    fn config(&self) -> Result<NodeConfig, Failure> {
        let dir = self.dir.clone().map_or_else(standalone::directory, Ok)?;
        let listen = self.listen.map_or_else(standalone::address, Ok)?;
        let mut config = NodeConfig::new(self.id.unwrap_or(standalone::ID), dir, listen);
        config.max_raft_state = self.max_raft_state.map_or(config.max_raft_state, |bound| bound.0);
        config.identity = self.identity.clone();
        config.timing.heartbeat = self.heartbeat.unwrap_or(config.timing.heartbeat);
        config.timing.election_min = self.election_min.unwrap_or(config.timing.election_min);
        config.timing.election_max = self.election_max.unwrap_or(config.timing.election_max);
        if let Some(bytes) = &self.limit_key {
            config.limits.key_bytes = bytes.for_directory("--limit-key", &config.dir)?;
        }
        if let Some(bytes) = &self.limit_value {
            config.limits.value_bytes = bytes.for_directory("--limit-value", &config.dir)?;
        }
        if let Some(ttl) = &self.session_ttl {
            let ttl = ttl.for_directory("--session-ttl", &config.dir)?;
            config.limits.session_ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        }
        Ok(config)
    }

    fn redis(&self) -> Result<Option<redis::Options>, Failure> {
        let Some(mut options) = self.redis.map(redis::Options::new) else { return Ok(None) };
        (options.tls, options.password_file) = (self.redis_tls.clone(), self.redis_password_file.clone());
        (options.prefixes, options.advertise) = (self.redis_prefix.clone(), self.redis_advertise.clone());
        options.scripts = !self.redis_no_scripts;
        options.deadline = self.redis_deadline.unwrap_or(options.deadline);
        options.validate().map_err(|error| Failure::usage(chain(&error)))?;
        Ok(Some(options))
    }

    fn options(self, config: NodeConfig) -> Result<NodeOptions, Failure> {
        let mut options = NodeOptions::of(config).join(self.join.concat());
        if !self.peers.is_empty() {
            options = options.peers(members::collect(self.peers.concat()).map_err(Failure::usage)?);
        }
        if self.max_raft_state.is_none() {
            options = options.let_log_follow_map();
        }
        if let Some(address) = self.advertise {
            options = options.advertise(address);
        }
        if let Some(id) = self.replace {
            options = options.replacing(id);
        }
        if self.learner {
            options = options.without_vote();
        }
        if self.no_lead {
            options = options.no_lead();
        }
        if self.no_repair {
            options = options.repair(Repair::Never);
        }
        if let Some(period) = self.scrub_period {
            options = options.scrub_period(period);
        }
        if let Some(wait) = self.startup_wait {
            options = options.startup_wait(wait);
        }
        if let Some(unit) = self.wait_unit {
            options = options.wait_unit(unit);
        }
        if let Some(bytes) = self.memory {
            options = options.memory(bytes);
        }
        if let Some(protocol) = self.max_protocol {
            options = options.max_protocol(protocol);
        }
        options.validate().map_err(|error| Failure::usage(chain(&error)))?;
        Ok(options)
    }
}

/// Runs a node until it is asked to stop, or stops by itself.
pub(crate) async fn run(args: Args) -> Outcome {
    let (exit_with_stdin, disk_quota, alone) = (args.exit_with_stdin, args.disk_quota, args.id.is_none());
    raise_file_limit();
    let (config, redis, http) = (args.config()?, args.redis()?, args.http);
    let options = args.options(config.clone())?;
    warn_of_small_sizes(&config);
    let (id, listen, first_words) =
        (config.id, config.listen, alone.then(|| standalone::first_words(&config)));
    // Before anything is opened, so that an early signal is not missed.
    let asked = signals::ignore_reloads().and_then(|()| signals::asked_to_stop());
    let asked = asked.map_err(|error| Failure::not_done(chain(&error)))?;
    let mut asked = std::pin::pin!(asked);
    if alone {
        standalone::refuse_second(&config).await?;
    }
    let tell = |words: &str| output::note(&format!("raftmap: node {id} {words}"));
    let http = serve_http(http, tell).await?;
    loop {
        http.iter().for_each(|http| http.show(None));
        let node = tokio::select! {
            node = start(options.clone(), &config.dir, disk_quota) => node.map_err(refused)?,
            // Loading a large log and map is slow, and safe to abandon: no request has been answered yet.
            signal = &mut asked => {
                tell(&format!("stops at {signal}, before it served"));
                return Ok(Exit::Done);
            }
        };
        http.iter().for_each(|http| http.show(Some(node.monitor())));
        let _redis = serve_redis(&node, redis.as_ref(), tell).await?;
        tell(&format!("{LISTENS} {listen}"));
        first_words.iter().for_each(|words| output::note(words));

        let ready = async || {
            while_gaining(async || node.wait_ready(READY_WAIT).await, async || gains(&node).await).await
        };
        let why = tokio::select! {
            fault = node.stop_reason() => {
                // The restart rebuilds a stale data directory from the other members. Without the mark on disk, as on a full one, it
                // would stop for the same reason again.
                let is_rebuilt = matches!(fault, Some(StopReason::GaveWay(_))) || is_marked_stale(&config.dir);
                if let Some(fault) = fault.as_ref().filter(|_| is_rebuilt) {
                    tell(&format!("starts again: {fault}"));
                    continue;
                }
                return Err(stopped(fault));
            }
            signal = &mut asked => signal,
            () = signals::stdin_ended(), if exit_with_stdin => "the end of its parent",
            never = tell_when_ready(id, ready) => match never {},
            never = systemd::report(node.monitor()) => match never {},
            never = renew_identity(async || node.reload_identity().await, tell) => match never {},
        };
        tell(&format!("stops at {why}"));
        systemd::stopping();
        return stop(node, tell).await;
    }
}

async fn serve_http(
    address: Option<SocketAddr>,
    tell: impl Fn(&str),
) -> Result<Option<http::Listener>, Failure> {
    let Some(address) = address else { return Ok(None) };
    let unbound = |error| {
        Failure::not_done(format!("cannot listen for HTTP on {address}: {error}; choose another --http"))
    };
    let listener = http::listen(address).await.map_err(unbound)?;
    listener.append_metrics(|| {
        let (name, dropped) = ("raftmap_log_lines_dropped_total", stderr::dropped());
        format!("# HELP {name} Log lines that standard error did not take in time.\n# TYPE {name} counter\n{name} {dropped}\n")
    });
    tell(&format!("serves its status at http://{}", listener.address()));
    Ok(Some(listener))
}

async fn serve_redis(
    node: &Node,
    options: Option<&redis::Options>,
    tell: impl Fn(&str),
) -> Result<Option<redis::Listener>, Failure> {
    let Some(options) = options else { return Ok(None) };
    let listener = redis::listen(node, options).await.map_err(|error| Failure::not_done(chain(&error)))?;
    tell(&format!("speaks the Redis protocol on {}", listener.address()));
    Ok(Some(listener))
}

/// Whether other members have shown that this data directory has lost state.
fn is_marked_stale(dir: &Path) -> bool {
    raftmap::storage::forgot::words(&OsFs, dir).is_ok_and(|words| words.is_some())
}

async fn stop(node: Node, tell: impl Fn(&str)) -> Outcome {
    match tokio::time::timeout(STOP_MAX, node.shutdown()).await {
        Ok(Ok(())) => Ok(Exit::Done),
        Ok(Err(fault @ (Fault::Thread(_) | Fault::Network(_)))) => {
            Err(Failure::not_done(format!("the node stopped: {fault}")))
        }
        Ok(Err(fault)) => Err(Failure::new(Exit::Storage, format!("the node stopped: {fault}"))),
        Err(_) => {
            // Acknowledged writes are durable, so exiting here is as safe as SIGKILL.
            tell(&format!("did not shut down within {STOP_MAX:?}: exiting anyway"));
            Ok(Exit::Done)
        }
    }
}

async fn start(options: NodeOptions, dir: &Path, disk_quota: Option<u64>) -> Result<Node, StartError> {
    match disk_quota {
        Some(bytes) => Node::start_on(Quota::new(OsDir::new(dir), bytes), options).await,
        None => Node::start(options).await,
    }
}

/// Retries `ready` while the node makes progress: a node that is still catching up should not report a missing quorum.
async fn while_gaining<T: PartialEq>(
    ready: impl AsyncFn() -> raftmap::Result<()>,
    gains: impl AsyncFn() -> T,
) -> raftmap::Result<()> {
    loop {
        let before = gains().await;
        match ready().await {
            Err(raftmap::Error::NoAnswer { .. } | raftmap::Error::NotReady { .. })
                if gains().await != before => {}
            ended => return ended,
        }
    }
}

/// Catch-up progress: the snapshot bytes received, and the applied index.
async fn gains(node: &Node) -> Option<impl PartialEq + use<>> {
    let filled = node.metrics().await.ok()?.counters.get("node_filled_bytes_now").copied();
    Some((filled, node.node_status().await.ok()?.applied))
}

/// Reports once that the node is ready, and never returns.
async fn tell_when_ready(id: u64, ready: impl AsyncFn() -> raftmap::Result<()>) -> std::convert::Infallible {
    while let Err(error) = ready().await {
        match error {
            raftmap::Error::NotReady { .. } => tracing::info!(node = id, "not ready yet: {error}"),
            _ => tracing::warn!(node = id, %error, "not ready yet"),
        }
        tokio::time::sleep(READY_PAUSE).await;
    }
    output::note(&format!("raftmap: node {id} is ready"));
    std::future::pending().await
}

/// Reloads the certificate whenever its files change, and never returns. A repeated error is reported only once.
async fn renew_identity(
    reload: impl AsyncFn() -> Result<bool, IdentityError>,
    tell: impl Fn(&str),
) -> std::convert::Infallible {
    let mut told = None;
    loop {
        tokio::time::sleep(RENEWAL_PAUSE).await;
        let trouble = match reload().await {
            Ok(renewed) => {
                if renewed {
                    tell("has loaded a new certificate and uses it from now on");
                }
                None
            }
            Err(error) => Some(chain(&error)),
        };
        if let Some(why) = trouble.as_ref().filter(|_| trouble != told) {
            tell(&format!("keeps its current certificate until the new files are valid: {why}"));
        }
        told = trouble;
    }
}

fn refused(error: StartError) -> Failure {
    let words = chain(&error);
    match error {
        error if error.is_storage() => Failure::new(Exit::Storage, words),
        StartError::Network(_) | StartError::NotReady(_) => Failure::not_done(words),
        _ => Failure::usage(words),
    }
}

fn stopped(reason: Option<StopReason>) -> Failure {
    let Some(reason) = reason else { return Failure::not_done("the node stopped without being asked to") };
    let is_transient = matches!(reason, StopReason::Thread(_) | StopReason::Network(_));
    Failure::new(
        if is_transient { Exit::NotDone } else { Exit::Storage },
        format!("the node stopped: {reason}"),
    )
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    fn config(more: &str) -> Result<NodeConfig, String> {
        let line = format!("serve --id 1 --dir d --listen 127.0.0.1:7001 {more}");
        let parsed = Line::try_parse_from(line.split_whitespace()).map_err(|error| error.to_string())?;
        let told =
            parsed.args.config().and_then(|config| parsed.args.options(config.clone()).map(|_| config));
        told.map_err(|failure| format!("{failure:?}"))
    }

    #[test]
    fn arguments_become_the_configuration() {
        let config = config(
            "--peers 1=127.0.0.1:7001,2=127.0.0.1:7002 --max-raft-state 1KiB --heartbeat 20ms --election-min 100ms \
             --election-max 200ms --limit-key 1KiB --limit-value 512KiB --session-ttl 10m",
        )
        .expect("sound");
        assert_eq!(config.max_raft_state, Some(1_024));
        assert_eq!(config.timing.heartbeat, Duration::from_millis(20));
        assert_eq!(config.timing.election_max, Duration::from_millis(200));
        assert_eq!((config.limits.key_bytes, config.limits.value_bytes), (1_024, 512 << 10));
        assert_eq!(config.limits.session_ttl_ms, 600_000);
    }

    #[test]
    fn an_existing_directory_starts_with_the_small_limits_of_its_bootstrap() {
        let dir = tempfile::tempdir().expect("a directory");
        let limits =
            [parse_u32_size::<16>("12").expect("a size"), parse_u32_size::<16>("12B").expect("a size")];
        let taken = || limits.each_ref().map(|limit| limit.for_directory("--limit-key", dir.path()).ok());
        assert_eq!(taken(), [None, Some(12)]);
        std::fs::write(dir.path().join("NODE"), "").expect("a file");
        assert_eq!(taken(), [Some(12); 2]);
    }

    #[test]
    fn every_flag_has_its_variable() {
        for arg in <Line as clap::CommandFactory>::command().get_arguments().filter(|arg| !arg.is_hide_set())
        {
            let name =
                format!("RAFTMAP_{}", arg.get_long().expect("a flag").to_uppercase().replace('-', "_"));
            assert_eq!(arg.get_env(), Some(name.as_ref()));
        }
    }

    #[test]
    fn what_is_not_said_has_the_library_s_default() {
        let (said, default) =
            (config("").expect("sound"), NodeConfig::new(1, "d", ([127, 0, 0, 1], 7001).into()));
        assert_eq!(
            (said.max_raft_state, said.timing, said.limits),
            (default.max_raft_state, default.timing, default.limits)
        );
        assert_eq!(config("--max-raft-state never").expect("sound").max_raft_state, None);
    }

    #[test]
    fn a_configuration_that_does_not_fit_is_refused_with_both_numbers() {
        for (more, words) in [
            ("--max-raft-state 999", "999 bytes is below the minimum, 1000"),
            ("--election-min 100ms", "100ms is below four heartbeats, 200ms"),
            ("--peers 2=127.0.0.1:7002", "not among its own peers"),
            ("--peers 1=127.0.0.1:7001,1=127.0.0.1:7002", "node 1 is listed twice"),
            ("--limit-value 5GiB", "5368709120 bytes, more than 4294967295"),
            ("--limit-value 1025KiB", "value_bytes"),
            ("--limit-value 1", "write 1KiB, 1MiB"),
            ("--limit-key 4", "write 4KiB"),
            ("--memory 4096", "4096MiB"),
            ("--memory 0", "no bytes at all"),
            ("--memory 4MiB", "below the minimum of 16 MiB"),
            ("--disk-quota 2048", "2048MiB"),
            ("--election-max 500m", "write 500ms"),
            ("--session-ttl 1ms", "at least 100ms"),
        ] {
            let message = config(more).expect_err(more);
            assert!(message.contains(words), "{more}: {message}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_certificate_is_looked_at_for_ever_and_what_is_wrong_with_it_told_once() {
        let (looks, told) = (Cell::new(0), RefCell::new(Vec::new()));
        let reload = async || {
            looks.set(looks.get() + 1);
            match looks.get() {
                1 | 6 => Ok(false),
                2..=4 | 7 => Err(IdentityError::NodeId),
                5 => Ok(true),
                _ => std::future::pending().await,
            }
        };
        let tell = |words: &str| told.borrow_mut().push(words.split(' ').next().map(str::to_owned));
        assert!(tokio::time::timeout(RENEWAL_PAUSE * 9, renew_identity(reload, tell)).await.is_err());
        let words = ["keeps", "has", "keeps"].map(|word| Some(word.to_owned()));
        assert_eq!((looks.get(), told.into_inner().as_slice()), (8, words.as_slice()));
    }

    #[tokio::test]
    async fn no_majority_is_missed_while_the_node_is_being_filled() {
        let asked = Cell::new(0);
        let unanswered = async || {
            asked.set(asked.get() + 1);
            Err(raftmap::Error::NoAnswer { deadline: READY_WAIT })
        };
        assert!(while_gaining(unanswered, async || asked.get().min(2)).await.is_err());
        assert_eq!(asked.get(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_is_stopping_is_not_asked_on_and_on() {
        let asked = Cell::new(0);
        let stopping = async || {
            asked.set(asked.get() + 1);
            assert!(asked.get() < 100, "it is asked without a pause");
            Err(raftmap::Error::Stopped)
        };
        assert!(tokio::time::timeout(READY_PAUSE / 10, tell_when_ready(1, stopping)).await.is_err());
        assert_eq!(asked.get(), 1);
    }
}
