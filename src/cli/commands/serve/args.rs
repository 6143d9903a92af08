//! The flags of `raftmap serve`, and their translation into the library's settings.
//!
//! [`ServeArgs`] yields three values, each validated before the node opens any file:
//!
//! - [`ServeArgs::node_config`]: the node's id, directory, address, timing and limits.
//! - [`ServeArgs::options`]: that configuration, together with how the node finds its cluster and behaves in it.
//! - [`ServeArgs::redis_options`]: the settings of the Redis listener, if there is one.
//!
//! A flag that is not given leaves the library's default in place. Without `--id`, the node runs *standalone*: as a
//! cluster of one, at a default directory and address.
//!
//! A few limits are *fixed at bootstrap*, when the cluster is first formed, and can never be changed. A likely mistake
//! in one of them, such as a forgotten unit, is therefore refused (see [`BootstrapSetting`]).

use std::ffi::OsString;
use std::net::ToSocketAddrs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raftmap::net::listen::{ListenAddress, all_interfaces};
use raftmap::settings::Repair;
use raftmap::{Address, NodeConfig, NodeOptions, redis};

use crate::cli::args::commas::{CommaList, comma_list_parser};
use crate::cli::args::members::parse_server_address;
use crate::cli::args::size::{self, SizeLimit};
use crate::cli::args::{duration, members, standalone};
use crate::cli::exit::{CliFailure, chain};
use crate::cli::terminal::systemd;

/// The shortest `--session-ttl`.
const SESSION_TTL_MIN: Duration = Duration::from_millis(100);
/// The smallest `--max-raft-state` that causes no warning, in bytes.
const USUAL_LOG_BYTES_MIN: u64 = 64 << 10;
/// The smallest `--limit-value` that causes no warning, in bytes. Any number up to 1,024 may have been meant as KiB.
const USUAL_VALUE_BYTES_MIN: u64 = 1_025;

// The headings of the flags in the help, which shows them in the order of the fields.
const NODE_FLAGS: &str = "This node";
const CLUSTER_FLAGS: &str = "Its cluster";
const RESOURCES_FLAGS: &str = "Memory and disk";
const MONITORING_FLAGS: &str = "Monitoring";
const REDIS_FLAGS: &str = "Redis listener";
const TIMING_FLAGS: &str = "Timing";
const LIMITS_FLAGS: &str = "Limits fixed at bootstrap";
const MAINTENANCE_FLAGS: &str = "Repair";

const SERVE_HELP: &str = "\
Exit codes: 0 stopped by SIGTERM or SIGINT (within 2 s; pending requests are answered unless the disk takes longer), 2 invalid \
configuration, 4 network error, 5 storage error, or the data directory is in use.

Each flag can be given as its variable instead; an empty variable counts as unset. Under systemd the node reports READY=1 once it \
listens, and its readiness as STATUS.

The node also stops when its terminal closes, unless it was started with nohup. Without a terminal SIGHUP is ignored; SIGUSR1 \
and SIGUSR2 always are. Logging never blocks the node: lines that are not read in time are dropped and counted. With \
--log-format json, each line has the fields timestamp, level, message and target.

The node raises its soft limit on open files by itself.

With --no-repair the node never deletes its tables, not even to make space for the leader's map.

On several machines, start each member with --join or --peers and the addresses of all members, then run `raftmap init` once. A \
node with --id and an empty data directory waits for that, or for its cluster to add it, even if it lists nobody. To add a member, \
start it with --join too. To replace a member, run its command line on a machine with an empty data directory: the node \
catches up from the others, and then becomes a voter.

Without --id the node runs standalone, as node 1. On loopback it bootstraps a cluster of one by itself; at any other address it \
waits for `raftmap init --peers 1=HOST:PORT`. Its data directory is raftmap/data in the user's state directory \
(XDG_STATE_HOME, or else ~/.local/state), unless --dir is given. It listens on 127.0.0.1:7238, or on RAFTMAP_ADDRESS, which is \
also where commands without --servers connect.

On loopback --identity is optional: the node creates a development identity in RAFTMAP_DEV_DIR, or else in raftmap/dev in the \
user's state directory (~/.local/state). Only commands that find the same identity can connect.

All members must give a Redis database the same prefix, or clients would see different keys on each. A member that disagrees closes \
its Redis port. To change a prefix, restart each member with --redis and the new prefix, even one that has served Redis only in the \
past. The ports reopen after the last restart. Existing keys stay under the old prefix.

You can leave `--replace` on the command line. It applies again only if that member starts as a non-voter: after its removal, or \
while catching up. \
The replaced node exits a few seconds after the new member becomes a voter.

To cancel a replacement, remove the new member. Restarting it without --replace is not enough, because the leader may take ten \
seconds to learn of its new flags. If node 4 was started with `--replace 3`, and catches up within ten seconds of such a \
restart, node 3 is still removed.

The state directory is XDG_STATE_HOME, or else ~/.local/state; without HOME, the account's home directory is used. If none is \
available, the development identity is kept in dev-identity beside the node's data, and commands need RAFTMAP_DEV_DIR.

Clients learn the timing from the members, and find a new leader within about one heartbeat of its election, or 25 ms if that is \
less. They leave any server that has been silent for 300 ms.

Examples:
  raftmap serve
  raftmap serve --id 1 --dir data/1 --listen 127.0.0.1:7001 \\
      --join 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003";

#[derive(Debug, clap::Args)]
#[command(after_help = SERVE_HELP, group = clap::ArgGroup::new("members").multiple(true))]
pub(crate) struct ServeArgs {
    /// This member's id. With an id, the node never bootstraps a cluster by itself: `raftmap init` does that
    #[arg(long, env = "RAFTMAP_ID", value_parser = clap::value_parser!(u64).range(1..), requires_all = ["dir", "listen"])]
    #[arg(help_heading = NODE_FLAGS)]
    pub(super) id: Option<u64>,
    /// Data directory for the write-ahead log and snapshots: on a local disk, one per node; created if missing
    #[arg(long, env = "RAFTMAP_DIR", value_name = "DIR")]
    #[arg(help_heading = NODE_FLAGS)]
    dir: Option<PathBuf>,
    /// Listen address (UDP) for members and clients; :PORT means every interface, with IPv4 and IPv6
    #[arg(long, env = "RAFTMAP_LISTEN", value_name = "IP:PORT")]
    #[arg(help_heading = NODE_FLAGS)]
    listen: Option<ListenAddress>,
    /// The directory of `cert new-cluster`, or one with ca.pem, cert.pem and key.pem; required except on loopback
    #[arg(long, env = "RAFTMAP_IDENTITY", value_name = "DIR")]
    #[arg(help_heading = NODE_FLAGS)]
    identity: Option<PathBuf>,

    /// The members with their ids, including this one: this node joins their cluster, as with --join
    #[arg(long, env = "RAFTMAP_PEERS", value_name = "ID=HOST:PORT,…", value_parser = comma_list_parser(members::parse_member))]
    #[arg(requires_all = ["id", "dir", "listen"], group = "members")]
    #[arg(help_heading = CLUSTER_FLAGS)]
    peers: Vec<CommaList<(u64, Address)>>,
    /// Addresses of members: this node joins their cluster, or waits for `raftmap init`
    #[arg(long, env = "RAFTMAP_JOIN", value_name = "HOST:PORT,…", value_parser = comma_list_parser(parse_server_address))]
    #[arg(requires_all = ["id", "dir", "listen"], group = "members")]
    #[arg(help_heading = CLUSTER_FLAGS)]
    join: Vec<CommaList<Address>>,
    /// The address at which members and clients reach this node. Default: its own entry in --peers, or --listen
    #[arg(long, env = "RAFTMAP_ADVERTISE", value_name = "HOST:PORT", value_parser = parse_server_address)]
    #[arg(help_heading = CLUSTER_FLAGS)]
    advertise: Option<Address>,
    /// Replace the member with this id: that member is removed when this node becomes a voter
    #[arg(long, env = "RAFTMAP_REPLACE", value_name = "ID", value_parser = clap::value_parser!(u64).range(1..), requires = "members")]
    #[arg(help_heading = CLUSTER_FLAGS)]
    replace: Option<u64>,
    /// Join as a learner: hold a replica for reads, and never vote
    #[arg(long, env = "RAFTMAP_LEARNER", requires = "members", conflicts_with = "replace")]
    #[arg(help_heading = CLUSTER_FLAGS)]
    learner: bool,
    /// Vote, but transfer leadership as soon as another voter can take it: for a small third machine beside two large ones
    #[arg(long, env = "RAFTMAP_NO_LEAD")]
    #[arg(help_heading = CLUSTER_FLAGS)]
    no_lead: bool,

    /// Memory that this node may use on a shared machine; a larger map goes on in tables on disk. At least 16MiB. Default: the
    /// smallest of RAM, the cgroup limit and ulimit
    #[arg(long, env = "RAFTMAP_MEMORY", value_name = "SIZE", value_parser = size::parse_size_with_unit::<{ 16 << 20 }>)]
    #[arg(help_heading = RESOURCES_FLAGS)]
    pub(in crate::cli) memory: Option<u64>,
    /// Size limit of the data directory, counting every file in it; at the limit the node behaves as on a full disk
    #[arg(long, env = "RAFTMAP_DISK_QUOTA", value_name = "SIZE", value_parser = size::parse_size_with_unit::<{ 1 << 20 }>)]
    #[arg(help_heading = RESOURCES_FLAGS)]
    pub(super) disk_quota: Option<u64>,
    /// Serve other machines although the data directory can lose its data: in memory (tmpfs), in a container's
    /// writable layer or emptyDir, or on NFS
    #[arg(long, env = "RAFTMAP_ALLOW_EPHEMERAL_STORAGE")]
    #[arg(help_heading = RESOURCES_FLAGS)]
    allow_ephemeral_storage: bool,
    /// Size limit of the log: at three quarters of it a snapshot is taken and the log is compacted. `never` keeps the whole log, and the map in memory.
    /// Default: 64MiB, or half the map's size (up to 2GiB) if that is larger and the disk has room
    #[arg(long, env = "RAFTMAP_MAX_RAFT_STATE", value_name = "SIZE", value_parser = size::parse_size_limit)]
    #[arg(help_heading = RESOURCES_FLAGS)]
    max_raft_state: Option<SizeLimit>,

    /// Serve /livez, /readyz, /metrics, /status and a status page on this TCP address: read only, no keys or values, and
    /// without authentication
    #[arg(long, env = "RAFTMAP_HTTP", value_name = "IP:PORT")]
    #[arg(help_heading = MONITORING_FLAGS)]
    pub(super) http: Option<ListenAddress>,
    /// The format of everything on standard error; `json` is one object per line
    #[arg(long, env = "RAFTMAP_LOG_FORMAT", value_name = "FORMAT", default_value = "text")]
    #[arg(help_heading = MONITORING_FLAGS)]
    pub(in crate::cli) log_format: LogFormat,

    /// Serve the Redis protocol (strings only) on this TCP address. Except on loopback, requires --redis-tls and either a
    /// password or client certificates. Without those, only this user and root may connect
    #[arg(long, env = "RAFTMAP_REDIS", value_name = "IP:PORT")]
    #[arg(help_heading = REDIS_FLAGS)]
    redis: Option<ListenAddress>,
    /// Directory with cert.pem and key.pem for the Redis listener; if it also has a ca.pem, clients need certificates
    #[arg(long, env = "RAFTMAP_REDIS_TLS", value_name = "DIR", requires = "redis")]
    #[arg(help_heading = REDIS_FLAGS)]
    redis_tls: Option<PathBuf>,
    /// File whose first line is the Redis password
    #[arg(long, env = "RAFTMAP_REDIS_PASSWORD_FILE", value_name = "FILE", requires = "redis")]
    #[arg(help_heading = REDIS_FLAGS)]
    redis_password_file: Option<PathBuf>,
    /// Keep the keys of Redis clients under this prefix, so that they neither see nor flush other keys. Give several for
    /// databases 0, 1 and so on, the same on every member. Default: one database with all keys, which FLUSHDB may delete only
    /// if the prefix '' is given
    #[arg(
        long,
        env = "RAFTMAP_REDIS_PREFIX",
        value_name = "PREFIX",
        value_delimiter = ',',
        requires = "redis"
    )]
    #[arg(help_heading = REDIS_FLAGS)]
    redis_prefix: Vec<String>,
    /// Make this node's prefixes those of the cluster. Members with other prefixes then refuse their Redis clients
    #[arg(long, env = "RAFTMAP_REDIS_REPLACE_PREFIXES", requires = "redis")]
    #[arg(help_heading = REDIS_FLAGS)]
    redis_replace_prefixes: bool,
    /// The address of the Redis listener that SENTINEL gives to clients. Default: the one at which their connection arrived
    #[arg(long, env = "RAFTMAP_REDIS_ADVERTISE", value_name = "HOST:PORT", value_parser = parse_server_address, requires = "redis")]
    #[arg(help_heading = REDIS_FLAGS)]
    redis_advertise: Option<Address>,
    /// Refuse the Lua scripts of Redis clients (EVAL)
    #[arg(long, env = "RAFTMAP_REDIS_NO_SCRIPTS")]
    #[arg(help_heading = REDIS_FLAGS)]
    redis_no_scripts: bool,

    /// The leader's heartbeat interval [default: 50ms]
    #[arg(long, env = "RAFTMAP_HEARTBEAT", value_name = "DURATION", value_parser = duration::parse_short_duration)]
    #[arg(help_heading = TIMING_FLAGS)]
    heartbeat: Option<Duration>,
    /// Minimum election timeout: time without a heartbeat before a follower starts an election [default: 250ms]
    #[arg(long, env = "RAFTMAP_ELECTION_MIN", value_name = "DURATION", value_parser = duration::parse_short_duration)]
    #[arg(help_heading = TIMING_FLAGS)]
    election_min: Option<Duration>,
    /// Maximum election timeout: each follower picks a random timeout between the two [default: 500ms]
    #[arg(long, env = "RAFTMAP_ELECTION_MAX", value_name = "DURATION", value_parser = duration::parse_short_duration)]
    #[arg(help_heading = TIMING_FLAGS)]
    election_max: Option<Duration>,
    /// How long the startup check waits for voters that are down: they may know that this data directory is stale. Default
    /// and minimum: twice --election-max
    #[arg(long, env = "RAFTMAP_STARTUP_WAIT", value_name = "DURATION", value_parser = duration::parse_positive_duration)]
    #[arg(help_heading = TIMING_FLAGS)]
    startup_wait: Option<Duration>,

    /// Maximum key size; fixed at bootstrap, by the member with the lowest id [default: 4KiB]
    #[arg(long, env = "RAFTMAP_LIMIT_KEY", value_name = "SIZE", value_parser = parse_u32_size::<16>)]
    #[arg(help_heading = LIMITS_FLAGS)]
    limit_key: Option<BootstrapSetting<u32>>,
    /// Maximum value size; fixed at bootstrap, by the member with the lowest id [default: 1MiB]
    #[arg(long, env = "RAFTMAP_LIMIT_VALUE", value_name = "SIZE", value_parser = parse_u32_size::<64>)]
    #[arg(help_heading = LIMITS_FLAGS)]
    limit_value: Option<BootstrapSetting<u32>>,
    /// A client session expires after this long unused; fixed at bootstrap, by the member with the lowest id
    #[arg(long, env = "RAFTMAP_SESSION_TTL", value_name = "DURATION", value_parser = parse_session_ttl)]
    #[arg(help_heading = LIMITS_FLAGS)]
    session_ttl: Option<BootstrapSetting<Duration>>,

    /// Refuse to start from a damaged data directory, instead of rebuilding it from the other members
    #[arg(long, env = "RAFTMAP_NO_REPAIR")]
    #[arg(help_heading = MAINTENANCE_FLAGS)]
    no_repair: bool,
    /// The running time in which all tables of the map are read once, to find damage. Default: a week
    #[arg(long, env = "RAFTMAP_SCRUB_PERIOD", value_name = "DURATION", value_parser = duration::parse_positive_duration)]
    #[arg(help_heading = MAINTENANCE_FLAGS)]
    scrub_period: Option<Duration>,

    /// Stop at EOF on standard input, so that the node exits with a parent that holds the pipe, even if the parent is killed
    #[arg(long, hide = true)]
    pub(super) exit_with_stdin: bool,
    /// For tests: count the wait before a replacement in this unit, not in maximum election timeouts
    #[arg(long, hide = true, value_name = "DURATION", value_parser = duration::parse_positive_duration)]
    wait_unit: Option<Duration>,
    /// For tests: start as after a boot with the clock this far ahead
    #[arg(long, hide = true, value_name = "DURATION", value_parser = duration::parse_positive_duration)]
    boot_clock_ahead: Option<Duration>,
    /// For tests: the time for a Redis command
    #[arg(long, hide = true, value_name = "DURATION", value_parser = duration::parse_positive_duration)]
    redis_deadline: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(in crate::cli) enum LogFormat {
    Text,
    Json,
}

/// Returns the names of the environment variables that configure `serve`. A command that starts nodes of its own must
/// not pass them on.
pub(in crate::cli) fn serve_environment_variables() -> Vec<OsString> {
    let command = <ServeArgs as clap::Args>::augment_args(clap::Command::new("serve"));
    command
        .get_arguments()
        .filter_map(|arg| arg.get_env().map(OsString::from))
        .chain([systemd::SYSTEMD_SOCKET_VARIABLE.into()])
        .collect()
}

/// The value of a flag that is fixed when the cluster is bootstrapped.
#[derive(Clone, Debug)]
struct BootstrapSetting<T> {
    value: T,
    /// The reason why the value is probably a mistake, if it is.
    objection: Option<String>,
}

impl<T: Copy> BootstrapSetting<T> {
    /// Returns the value of `flag`, or refuses a doubtful value if the data directory `dir` is new.
    ///
    /// An existing directory, which has a file `NODE`, starts only with the value that it was created with, so that
    /// value must be accepted.
    fn checked_limit(&self, flag: &str, dir: &Path) -> Result<T, CliFailure> {
        if let Some(objection) = &self.objection
            && !dir.join("NODE").exists()
        {
            return Err(CliFailure::usage(format!("{flag}: {objection}")));
        }
        Ok(self.value)
    }
}

/// Parses a size limit. A number below `UNIT_BELOW` without a unit is doubtful, because the user has probably forgotten
/// the unit.
fn parse_u32_size<const UNIT_BELOW: u64>(text: &str) -> Result<BootstrapSetting<u32>, String> {
    let bytes = size::parse_byte_size(text)?;
    let value =
        u32::try_from(bytes).map_err(|_| format!("`{text}` is {bytes} bytes, more than {}", u32::MAX))?;
    Ok(BootstrapSetting { value, objection: size::parse_size_with_unit::<UNIT_BELOW>(text).err() })
}

/// Parses the value of `--session-ttl`, which is doubtful below [`SESSION_TTL_MIN`].
fn parse_session_ttl(text: &str) -> Result<BootstrapSetting<Duration>, String> {
    let value = duration::parse_positive_duration(text)?;
    let objection =
        format!("`{text}` ends a session before its first write: at least {SESSION_TTL_MIN:?} is needed");
    Ok(BootstrapSetting { value, objection: (value < SESSION_TTL_MIN).then_some(objection) })
}

/// Warns of sizes that are valid as bytes, but so small that a larger unit was probably meant.
pub(super) fn warn_of_small_sizes(config: &NodeConfig) {
    if let Some(bytes) = config.max_raft_state
        && bytes < USUAL_LOG_BYTES_MIN
    {
        warn_of_small_size("--max-raft-state", bytes, "the whole map is written to disk every few writes");
    }

    let value_bytes = u64::from(config.limits.value_bytes);
    if value_bytes < USUAL_VALUE_BYTES_MIN {
        warn_of_small_size("--limit-value", value_bytes, "a cluster keeps that limit for good");
    }
}

fn warn_of_small_size(flag: &str, bytes: u64, consequence: &str) {
    tracing::warn!("{flag} is only {bytes} bytes, and {consequence}: was a larger unit meant?");
}

/// Returns whether this machine resolves `address` to loopback.
fn is_on_loopback(address: &Address) -> bool {
    address.as_str().to_socket_addrs().is_ok_and(|mut found| found.any(raftmap::net::is_loopback))
}

impl ServeArgs {
    /// Takes `--listen NAME:PORT` for the name by which other machines call this node, if the name means loopback only
    /// here. The node then listens on every interface, and advertises the name.
    pub(super) fn widen_loopback_name(&mut self) {
        let Some(ListenAddress { socket, name_on_loopback: Some(name), .. }) = &self.listen else { return };
        let Ok(name) = name.parse::<Address>() else { return };

        let peers = self.peers.concat().into_iter().map(|(_, address)| address);
        let has_other_machines = peers.chain(self.join.concat()).any(|member| !is_on_loopback(&member));
        if !has_other_machines || self.identity.is_none() {
            return;
        }

        let everywhere = all_interfaces(socket.port());
        tracing::info!(
            "{name} is the loopback address {socket} on this machine, so the node listens on {everywhere}"
        );
        self.listen = Some(everywhere.into());
        if self.peers.is_empty() {
            self.advertise.get_or_insert(name);
        }
    }

    /// Returns the node's basic configuration, with the defaults of a standalone node for a missing id, directory or
    /// address.
    pub(super) fn node_config(&self) -> Result<NodeConfig, CliFailure> {
        let dir = self.dir.clone().map_or_else(standalone::default_data_directory, Ok)?;
        let listen = match self.listen.clone() {
            Some(listen) => listen.into_socket(),
            None => standalone::standalone_address()?,
        };
        let mut config = NodeConfig::new(self.id.unwrap_or(standalone::STANDALONE_NODE_ID), dir, listen);

        config.max_raft_state = self.max_raft_state.map_or(config.max_raft_state, |bound| bound.0);
        config.identity = self.identity.clone();

        config.timing.heartbeat = self.heartbeat.unwrap_or(config.timing.heartbeat);
        config.timing.election_min = self.election_min.unwrap_or(config.timing.election_min);
        config.timing.election_max = self.election_max.unwrap_or(config.timing.election_max);

        if let Some(bytes) = &self.limit_key {
            config.limits.key_bytes = bytes.checked_limit("--limit-key", &config.dir)?;
        }
        if let Some(bytes) = &self.limit_value {
            config.limits.value_bytes = bytes.checked_limit("--limit-value", &config.dir)?;
        }
        if let Some(ttl) = &self.session_ttl {
            let ttl = ttl.checked_limit("--session-ttl", &config.dir)?;
            config.limits.session_ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        }

        Ok(config)
    }

    /// Returns the validated settings of the Redis listener, or `None` without `--redis`.
    pub(super) fn redis_options(&self) -> Result<Option<redis::Options>, CliFailure> {
        let Some(mut options) = self.redis.clone().map(|listen| redis::Options::new(listen.into_socket()))
        else {
            return Ok(None);
        };

        options.tls = self.redis_tls.clone();
        options.password_file = self.redis_password_file.clone();
        options.prefixes = self.redis_prefix.clone();
        options.replace_prefixes = self.redis_replace_prefixes || self.id.is_none();
        options.advertise = self.redis_advertise.clone();
        options.scripts = !self.redis_no_scripts;
        options.deadline = self.redis_deadline.unwrap_or(options.deadline);

        options.validate().map_err(|error| CliFailure::usage(chain(&error)))?;
        Ok(Some(options))
    }

    /// Combines `config` with the remaining flags, and validates the result.
    pub(super) fn options(self, config: NodeConfig) -> Result<NodeOptions, CliFailure> {
        let mut options = NodeOptions::of(config).join(self.join.concat());
        if self.id.is_none() {
            options = options.standalone();
        }
        if !self.peers.is_empty() {
            options = options
                .peers(members::collect_addresses_by_id(self.peers.concat()).map_err(CliFailure::usage)?);
        }

        // Under its default limit the log may grow with the map. A limit that the user gives must hold, even if it
        // equals the default.
        if self.max_raft_state.is_some() {
            options = options.keep_log_bound();
        }

        // The node's place in the cluster.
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

        // Repair, timing and limits.
        if self.no_repair {
            options = options.repair(Repair::Never);
        }
        if let Some(period) = self.scrub_period {
            options = options.scrub_period(period);
        }
        if let Some(wait) = self.startup_wait {
            options = options.startup_wait(wait);
        }
        if let Some(ahead) = self.boot_clock_ahead {
            options = options.boot_clock_ahead(ahead);
        }
        if let Some(unit) = self.wait_unit {
            options = options.wait_unit(unit);
        }
        if let Some(bytes) = self.memory {
            options = options.memory(bytes);
        }
        if self.allow_ephemeral_storage {
            options = options.allow_ephemeral_storage();
        }

        options.validate().map_err(|error| CliFailure::usage(chain(&error)))?;
        Ok(options)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        args: ServeArgs,
    }

    fn config(more: &str) -> Result<NodeConfig, String> {
        let line = format!("serve --id 1 --dir d --listen 127.0.0.1:7001 {more}");
        let parsed = TestCli::try_parse_from(line.split_whitespace()).map_err(|error| error.to_string())?;
        let result =
            parsed.args.node_config().and_then(|config| parsed.args.options(config.clone()).map(|_| config));
        result.map_err(|failure| format!("{failure:?}"))
    }

    #[test]
    fn serve_flags_are_copied_into_the_node_configuration() {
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
    fn a_small_limit_without_a_unit_is_refused_only_for_a_new_data_directory() {
        let dir = tempfile::tempdir().expect("a directory");
        let limits =
            [parse_u32_size::<16>("12").expect("a size"), parse_u32_size::<16>("12B").expect("a size")];
        let taken = || limits.each_ref().map(|limit| limit.checked_limit("--limit-key", dir.path()).ok());
        assert_eq!(taken(), [None, Some(12)]);
        std::fs::write(dir.path().join("NODE"), "").expect("a file");
        assert_eq!(taken(), [Some(12); 2]);
    }

    #[test]
    fn every_serve_flag_has_an_environment_variable() {
        for arg in
            <TestCli as clap::CommandFactory>::command().get_arguments().filter(|arg| !arg.is_hide_set())
        {
            let name =
                format!("RAFTMAP_{}", arg.get_long().expect("a flag").to_uppercase().replace('-', "_"));
            assert_eq!(arg.get_env(), Some(name.as_ref()));
        }
    }

    #[test]
    fn omitted_serve_flags_take_the_defaults_of_the_library() {
        let parsed = config("").expect("sound");
        let default = NodeConfig::new(1, "d", ([127, 0, 0, 1], 7001).into());
        assert_eq!(
            (parsed.max_raft_state, parsed.timing, parsed.limits),
            (default.max_raft_state, default.timing, default.limits)
        );
        assert_eq!(config("--max-raft-state never").expect("sound").max_raft_state, None);
    }

    #[test]
    fn an_invalid_serve_configuration_is_refused_with_the_value_and_its_limit() {
        for (more, expected) in [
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
            assert!(message.contains(expected), "{more}: {message}");
        }
    }
}
