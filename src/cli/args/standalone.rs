//! The defaults of the *standalone node*: the cluster of one that `raftmap serve` runs when it is given no arguments.
//!
//! Commands without `--servers` connect to this node, so both sides take its address from here. Its data directory is
//! in the user's state directory, so a restart finds the same keys from any working directory.
//!
//! Nodes speak QUIC over UDP, where a missing listener shows only as a timeout. To learn at once whether a local node
//! is running, this module tries to bind the node's address itself.

use std::env;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use raftmap::storage::os::OsFs;
use raftmap::{ConnectOptions, NodeConfig};

use super::address::parse_listen_address;
use crate::cli::exit::{CliExitCode, CliFailure};

/// The node id of the standalone node.
pub(crate) const STANDALONE_NODE_ID: u64 = 1;
/// The default port of the standalone node. It differs from the ports in the cluster examples, so that this node never
/// answers in place of a member that is briefly down.
const STANDALONE_PORT: u16 = 7238;
/// The environment variable that overrides the address, for both the node and the commands.
const STANDALONE_ADDRESS_VARIABLE: &str = "RAFTMAP_ADDRESS";
/// How long a node that was just started may take to bind its address.
const STANDALONE_BIND_WAIT_MAX: Duration = Duration::from_secs(1);
/// The interval at which a command checks whether the node has bound its address.
const STANDALONE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The timeout of the status request that finds out whether a node or another program occupies an address.
const STANDALONE_STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the address of the standalone node: the value of `RAFTMAP_ADDRESS`, or else the default port on loopback.
pub(crate) fn standalone_address() -> Result<SocketAddr, CliFailure> {
    match non_empty_env_variable(STANDALONE_ADDRESS_VARIABLE) {
        None => Ok((Ipv4Addr::LOCALHOST, STANDALONE_PORT).into()),
        Some(text) => parse_listen_address(&text.to_string_lossy())
            .map_err(|error| CliFailure::usage(format!("{STANDALONE_ADDRESS_VARIABLE}: {error}"))),
    }
}

/// Returns the default data directory: `raftmap/data` in `$XDG_STATE_HOME`, or else in `~/.local/state`. The
/// certificates that nodes on loopback use by default are stored next to it.
pub(crate) fn default_data_directory() -> Result<PathBuf, CliFailure> {
    if let Some(state) = non_empty_env_variable("XDG_STATE_HOME") {
        return Ok(PathBuf::from(state).join("raftmap/data"));
    }

    // Service accounts often have a home directory that does not exist.
    match env::home_dir() {
        Some(home) if home.is_dir() => Ok(home.join(".local/state").join("raftmap/data")),
        Some(_) | None => Err(CliFailure::usage(
            "there is no home directory to keep the data in: name a directory with --dir DIR",
        )),
    }
}

/// Returns the value of an environment variable, or `None` if it is unset or empty.
fn non_empty_env_variable(name: &str) -> Option<OsString> {
    env::var_os(name).filter(|value| !value.is_empty())
}

/// Returns the address for a command without `--servers`, once a process listens on it. The node may have been started
/// a moment ago, so this waits for the shorter of `timeout` and [`STANDALONE_BIND_WAIT_MAX`] before it fails.
pub(crate) fn wait_for_standalone_node(timeout: Duration) -> Result<SocketAddr, CliFailure> {
    let address = standalone_address()?;
    let deadline = Instant::now() + timeout.min(STANDALONE_BIND_WAIT_MAX);

    while can_bind(address) {
        if Instant::now() >= deadline {
            return Err(CliFailure::not_done(format!(
                "no node runs at {address}: start one with `raftmap serve`, or name those of a cluster with \
                 --servers IP:PORT,… or RAFTMAP_SERVERS"
            )));
        }
        std::thread::sleep(STANDALONE_POLL_INTERVAL);
    }
    Ok(address)
}

/// Returns whether the address is local and can be bound, which means that no node listens on it.
fn can_bind(address: SocketAddr) -> bool {
    UdpSocket::bind(address).is_ok()
}

/// Returns whether binding the address fails because another socket has it.
fn is_address_in_use(address: SocketAddr) -> bool {
    UdpSocket::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

/// Fails at once, naming the cause, if the address on which the node is to listen is in use. The exception is a
/// previous process of this node that is still exiting, for which the node's startup waits.
pub(crate) async fn check_address_is_free(config: &NodeConfig) -> Result<(), CliFailure> {
    let listen = config.listen;
    if !is_address_in_use(listen) {
        return Ok(());
    }

    // Identify the occupant by whether it answers as a node, and whether this node's data directory is locked.
    let options = ConnectOptions { identity: config.identity.clone() };
    let answers = raftmap::admin::status(listen, &options, STANDALONE_STATUS_TIMEOUT).await.is_ok();
    match raftmap::storage::in_use(&OsFs, &config.dir) {
        Some(in_use) if answers => {
            let message = format!("a node runs already and answers at {listen}; {in_use}");
            Err(CliFailure::new(CliExitCode::Storage, message)
                .append_message("to run another one, name --dir and --listen"))
        }
        None if is_address_in_use(listen) => {
            let owner = if answers { "another node" } else { "another program, or another user's node," };
            Err(CliFailure::not_done(format!(
                "{owner} has the address {listen}: choose one with --listen IP:PORT, or with {STANDALONE_ADDRESS_VARIABLE}, where commands \
                 look as well"
            )))
        }
        // Either the directory's holder does not answer and is presumably exiting, or the address has become free.
        Some(_) | None => Ok(()),
    }
}

/// Returns the lines that the standalone node prints at startup: its data directory, and a command to try against it.
pub(crate) fn standalone_startup_hint(config: &NodeConfig) -> Vec<String> {
    let dir = std::path::absolute(&config.dir).unwrap_or_else(|_| config.dir.clone());
    let data = format!("raftmap: its data directory is {}", dir.display());
    if config.identity.is_some() {
        // A node with its own certificates needs `--identity` on commands, so the sample command would not work.
        return vec![data];
    }

    // The sample command needs `--servers` unless it would find this node by default.
    let is_default_server = non_empty_env_variable("RAFTMAP_SERVERS").is_none()
        && standalone_address().is_ok_and(|address| address == config.listen);
    let servers = if is_default_server { String::new() } else { format!(" --servers {}", config.listen) };
    vec![data, format!("raftmap: try it in another terminal: raftmap put color green{servers}")]
}
