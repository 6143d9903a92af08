//! `raftmap serve`: a node in this process, until it is told to stop or must.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raftmap::net::IdentityError;
use raftmap::storage::os::OsFs;
use raftmap::storage::quota::Quota;
use raftmap::{Address, Fault, Node, NodeConfig, NodeOptions, Repair, StartError, StopReason, redis};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::calls::parse_address;
use crate::cli::args::commas::{Items, items};
use crate::cli::args::members::parse_server;
use crate::cli::args::size::{self, Bound};
use crate::cli::args::{duration, members, standalone};
use crate::cli::exit::{Exit, Failure, Outcome, chain};
use crate::cli::terminal::{output, signals};
use crate::cli::torture::cluster::nodes::LISTENS;

/// An orderly stop takes at most this long: SIGTERM promises two seconds, and the runtime and the last words
/// take theirs.
const STOP_MAX: Duration = Duration::from_millis(1_500);
/// How long to wait for a leader before saying so; there is no end to it.
const READY_WAIT: Duration = Duration::from_secs(10);
/// Between two such waits: a node that is stopping answers at once, for as long as its disk takes.
const READY_PAUSE: Duration = Duration::from_secs(1);
/// Between two looks at the files of its identity.
const RENEWAL_PAUSE: Duration = Duration::from_secs(10);

const HELP: &str = "\
Exit codes: 0 stopped by SIGTERM or SIGINT (within 2 s; pending calls are answered, unless its
disk takes longer), 2 the configuration is wrong, 4 the network refuses, 5 the storage refuses or is in use.

It stops as well when its terminal closes, unless it was started with nohup. Without a terminal
SIGHUP does nothing, as SIGUSR1 and SIGUSR2 never do. Nobody has to read its log: lines that are not
taken in time are dropped and counted.

On several machines start each member with --join and the addresses of all, then run `raftmap init`
once. A further member joins by the same flag, and a machine with an empty directory by the command
line of the one that it replaces: it catches up from the others, and then votes.

Without --id and --peers it runs alone. Its data lies in
raftmap/data of the user's state directory (XDG_STATE_HOME, otherwise ~/.local/state), unless --dir
names another one. It listens on 127.0.0.1:7238, or on RAFTMAP_ADDRESS, where commands without
--servers look for it.

On loopback it needs no --identity: it makes one in RAFTMAP_DEV_DIR, otherwise in raftmap/dev of the
user's state directory (~/.local/state), and only commands that find the same one can call it.

Examples:
  raftmap serve
  raftmap serve --id 1 --dir data/1 --listen 127.0.0.1:7001 \\
      --join 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003";

/// Open files that suffice for a node with all its Redis connections.
const FILES_WANTED: u64 = 8_192;

/// Run a node.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct Args {
    /// This member's id
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..), requires_all = ["dir", "listen"])]
    id: Option<u64>,
    /// Where its log and snapshots live: a local disk, one directory a node; made where it is missing
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Where it listens (UDP), for members and clients
    #[arg(long, value_name = "IP:PORT", value_parser = parse_address)]
    listen: Option<SocketAddr>,
    /// All members, this one included: without --join, a majority with empty directories bootstraps a cluster by itself
    #[arg(long, value_name = "ID=HOST:PORT,…", value_parser = items(members::parse))]
    #[arg(requires_all = ["id", "dir", "listen"])]
    peers: Vec<Items<(u64, Address)>>,
    /// Addresses of members: this node joins their cluster, or waits for `raftmap init`, and never bootstraps by itself
    #[arg(long, value_name = "HOST:PORT,…", value_parser = items(parse_server))]
    #[arg(requires_all = ["id", "dir", "listen"])]
    join: Vec<Items<Address>>,
    /// Where members and clients reach this node; otherwise its own entry in --peers, or --listen
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_server)]
    advertise: Option<Address>,
    /// When this node has its vote, that member loses its own and is out: a machine is exchanged
    #[arg(long, alias = "instead-of", value_name = "ID", value_parser = clap::value_parser!(u64).range(1..), requires = "join")]
    replace: Option<u64>,
    /// Hold a copy for reads, and never have a vote
    #[arg(long, requires = "join", conflicts_with = "replace")]
    learner: bool,
    /// Do not start from a damaged directory; otherwise the others fill it anew
    #[arg(long)]
    no_repair: bool,
    /// At a restart, wait this long for voters that are down: they may know that this disk has lost something.
    /// Otherwise, and at least, twice --election-max
    #[arg(long, alias = "roll-call", value_name = "DURATION", value_parser = duration::parse_positive)]
    startup_wait: Option<Duration>,
    /// Speak protocols up to this one; while one member is told 1, all may go back to the version before, and
    /// members cannot change
    #[arg(long, alias = "speak", value_name = "VERSION")]
    max_protocol: Option<u32>,
    /// Bound of the log in bytes, at which the map is snapshotted; `never` keeps the whole log. Otherwise 64MiB,
    /// or half of the map where that is more
    #[arg(long, value_name = "SIZE", value_parser = size::parse_or_never)]
    max_raft_state: Option<Bound>,
    /// Directory with ca.pem, cert.pem and key.pem; needed outside of loopback
    #[arg(long, env = "RAFTMAP_IDENTITY", value_name = "DIR")]
    identity: Option<PathBuf>,
    /// Time between two heartbeats of a leader [default: 50ms]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_positive)]
    heartbeat: Option<Duration>,
    /// Shortest time without a heartbeat after which a follower starts an election [default: 250ms]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_positive)]
    election_min: Option<Duration>,
    /// Longest such time: each follower draws one in between [default: 500ms]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_positive)]
    election_max: Option<Duration>,
    /// Longest key; must be equal on all members, and is fixed when the cluster is made [default: 4KiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_u32_size)]
    limit_key: Option<u32>,
    /// Longest value; must be equal on all members, and is fixed when the cluster is made [default: 1MiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_u32_size)]
    limit_value: Option<u32>,
    /// A session unused for this long expires; must be equal on all members, and is fixed when the cluster is
    /// made
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_positive)]
    session_ttl: Option<Duration>,
    /// Largest size of the directory, whatever is in it; at it the node behaves as on a full disk
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    disk_quota: Option<u64>,
    /// Memory that this node may use, where it shares its machine: the quota of the map follows from it. Otherwise the
    /// smallest of RAM, the cgroup's limit and ulimit
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    memory: Option<u64>,
    /// Speak the Redis protocol here (TCP): strings only. Beyond loopback it needs --redis-tls, and a password or
    /// client certificates
    #[arg(long, value_name = "IP:PORT", value_parser = parse_address)]
    redis: Option<SocketAddr>,
    /// Directory with cert.pem and key.pem for clients of Redis; with a ca.pem in it they need certificates
    #[arg(long, value_name = "DIR", requires = "redis")]
    redis_tls: Option<PathBuf>,
    /// File whose first line is their password
    #[arg(long, value_name = "FILE", requires = "redis")]
    redis_password_file: Option<PathBuf>,
    /// Stop when standard input ends: a parent that holds the pipe takes its nodes with it, however it goes
    #[arg(long, hide = true)]
    exit_with_stdin: bool,
}

/// Shells and systemd give a soft limit of 1,024 open files, and leave it to a server to take more.
fn raise_file_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(FILES_WANTED, |maximum| maximum.min(FILES_WANTED));
    if current.is_some_and(|current| current < wanted) {
        // The Redis listener reads the limit that there is.
        let _refused = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum });
    }
}

fn parse_u32_size(text: &str) -> Result<u32, String> {
    let bytes = size::parse(text)?;
    u32::try_from(bytes).map_err(|_| format!("`{text}` is {bytes} bytes, more than {}", u32::MAX))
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
        config.limits.key_bytes = self.limit_key.unwrap_or(config.limits.key_bytes);
        config.limits.value_bytes = self.limit_value.unwrap_or(config.limits.value_bytes);
        if let Some(ttl) = self.session_ttl {
            config.limits.session_ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        }
        Ok(config)
    }

    fn redis(&self) -> Result<Option<redis::Options>, Failure> {
        let Some(mut options) = self.redis.map(redis::Options::new) else { return Ok(None) };
        (options.tls, options.password_file) = (self.redis_tls.clone(), self.redis_password_file.clone());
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
        if self.no_repair {
            options = options.repair(Repair::Never);
        }
        if let Some(wait) = self.startup_wait {
            options = options.startup_wait(wait);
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
    let (config, redis) = (args.config()?, args.redis()?);
    let options = args.options(config.clone())?;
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
    loop {
        let node = tokio::select! {
            node = start(options.clone(), disk_quota) => node.map_err(refused)?,
            // Reading a large log and map takes its time, and nobody was answered yet.
            signal = &mut asked => {
                tell(&format!("stops at {signal}, before it served"));
                return Ok(Exit::Done);
            }
        };
        let _redis = speak_redis(&node, redis.as_ref(), tell).await?;
        tell(&format!("{LISTENS} {listen}"));
        first_words.iter().for_each(|words| output::note(words));

        let ready = async || {
            while_gaining(async || node.wait_ready(READY_WAIT).await, async || gains(&node).await).await
        };
        let why = tokio::select! {
            fault = node.stop_reason() => {
                // The next start has it filled, or says why that cannot be.
                if let Some(fault) = fault.as_ref().filter(|_| lacks_something(&config.dir)) {
                    tell(&format!("starts again: {fault}"));
                    continue;
                }
                return Err(stopped(fault));
            }
            signal = &mut asked => signal,
            () = signals::stdin_ended(), if exit_with_stdin => "the end of its parent",
            never = tell_when_ready(id, ready) => match never {},
            never = renew_identity(async || node.reload_identity().await, tell) => match never {},
        };
        tell(&format!("stops at {why}"));
        return stop(node, tell).await;
    }
}

async fn speak_redis(
    node: &Node,
    options: Option<&redis::Options>,
    tell: impl Fn(&str),
) -> Result<Option<redis::Listener>, Failure> {
    let Some(options) = options else { return Ok(None) };
    let listener = redis::listen(node, options).await.map_err(|error| Failure::not_done(chain(&error)))?;
    tell(&format!("speaks the Redis protocol on {}", listener.address()));
    Ok(Some(listener))
}

/// Whether others have shown that there was more in this directory.
fn lacks_something(dir: &Path) -> bool {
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
            // What is acknowledged is on disk; ending here is what SIGKILL would do.
            tell(&format!("does not come to an end within {STOP_MAX:?} and is cut off"));
            Ok(Exit::Done)
        }
    }
}

async fn start(options: NodeOptions, disk_quota: Option<u64>) -> Result<Node, StartError> {
    match disk_quota {
        Some(bytes) => Node::start_on(Quota::new(OsFs, bytes), options).await,
        None => Node::start(options).await,
    }
}

/// Asks again for as long as the node gains: a silent majority is not why one that is being filled does not serve.
async fn while_gaining<T: PartialEq>(
    ready: impl AsyncFn() -> raftmap::Result<()>,
    gains: impl AsyncFn() -> T,
) -> raftmap::Result<()> {
    loop {
        let before = gains().await;
        match ready().await {
            Err(raftmap::Error::NoAnswer { .. }) if gains().await != before => {}
            ended => return ended,
        }
    }
}

/// How much of a snapshot has come, and how much of the log is applied.
async fn gains(node: &Node) -> Option<impl PartialEq + use<>> {
    let filled = node.metrics().await.ok()?.counters.get("node_filled_bytes_now").copied();
    Some((filled, node.node_status().await.ok()?.applied))
}

/// Says once that the node serves, then waits for ever.
async fn tell_when_ready(id: u64, ready: impl AsyncFn() -> raftmap::Result<()>) -> std::convert::Infallible {
    while let Err(error) = ready().await {
        tracing::warn!(node = id, %error, "not ready yet");
        tokio::time::sleep(READY_PAUSE).await;
    }
    output::note(&format!("raftmap: node {id} is ready"));
    std::future::pending().await
}

/// Takes another certificate when its files are there, for ever. What is wrong with them is told once.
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
                    tell("has another certificate and uses it from now on");
                }
                None
            }
            Err(error) => Some(chain(&error)),
        };
        if let Some(why) = trouble.as_ref().filter(|_| trouble != told) {
            tell(&format!("keeps to the certificate it has, until its files are in order: {why}"));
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
            ("--max-raft-state 999", "999 bytes is below the least, 1000"),
            ("--election-min 100ms", "100ms is below four heartbeats, 200ms"),
            ("--peers 2=127.0.0.1:7002", "not among its own peers"),
            ("--peers 1=127.0.0.1:7001,1=127.0.0.1:7002", "node 1 is listed twice"),
            ("--limit-value 5GiB", "5368709120 bytes, more than 4294967295"),
            ("--limit-value 1025KiB", "value_bytes"),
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

    #[tokio::test]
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
