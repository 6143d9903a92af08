//! The node alone: what `raftmap serve` runs without another word, and where commands without servers ask.
//!
//! Its data lies in the user's state directory and not in the current one: a second start finds the same keys
//! from wherever it is typed.

use std::env;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use raftmap::storage::os::OsFs;
use raftmap::{ConnectOptions, NodeConfig};

use crate::cli::commands::calls::parse_address;
use crate::cli::exit::{Exit, Failure};

/// Its id.
pub(crate) const ID: u64 = 1;
/// Where it listens. None of the ports that the examples give to clusters: it would answer in place of a
/// member that is down for a moment.
const PORT: u16 = 7238;
/// Another address, for the node and for the commands that look for it.
const ADDRESS: &str = "RAFTMAP_ADDRESS";
/// A node that has just been started has its address within this long.
const START_MAX: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(20);
/// A node on this machine that is well says how it is within this long.
const ANSWER_MAX: Duration = Duration::from_secs(1);

/// Where the node listens.
pub(crate) fn address() -> Result<SocketAddr, Failure> {
    match set(ADDRESS) {
        None => Ok((Ipv4Addr::LOCALHOST, PORT).into()),
        Some(text) => parse_address(&text.to_string_lossy())
            .map_err(|error| Failure::usage(format!("{ADDRESS}: {error}"))),
    }
}

/// Where its data lies: beside the development identity.
pub(crate) fn directory() -> Result<PathBuf, Failure> {
    // The users of many services have the name of one that was never made.
    let home = || env::home_dir().filter(|home| home.is_dir());
    let state = set("XDG_STATE_HOME").map(PathBuf::from);
    let state = state.or_else(|| home().map(|home| home.join(".local/state")));
    state.map(|state| state.join("raftmap/data")).ok_or_else(|| {
        Failure::usage("there is no home directory to keep the data in: name a directory with --dir DIR")
    })
}

/// A variable of the environment. Empty is unset.
fn set(name: &str) -> Option<OsString> {
    env::var_os(name).filter(|value| !value.is_empty())
}

/// The node's address for a command that was told no servers. One that is being started gets its moment, or
/// `patience`.
pub(crate) fn find(patience: Duration) -> Result<SocketAddr, Failure> {
    let address = address()?;
    let end = Instant::now() + patience.min(START_MAX);
    while is_free(address) {
        if Instant::now() >= end {
            return Err(Failure::not_done(format!(
                "no node runs at {address}: start one with `raftmap serve`, or name those of a cluster with \
                 --servers IP:PORT,… or RAFTMAP_SERVERS"
            )));
        }
        std::thread::sleep(POLL);
    }
    Ok(address)
}

/// An address of this machine that can be had has nobody else on it.
fn is_free(address: SocketAddr) -> bool {
    UdpSocket::bind(address).is_ok()
}

fn is_taken(address: SocketAddr) -> bool {
    UdpSocket::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

/// Says at once who has the node's address, unless it is what is left of this node: a start waits for that to
/// end.
pub(crate) async fn refuse_second(config: &NodeConfig) -> Result<(), Failure> {
    let listen = config.listen;
    if !is_taken(listen) {
        return Ok(());
    }
    let options = ConnectOptions { identity: config.identity.clone() };
    let answers = raftmap::admin::status(listen, &options, ANSWER_MAX).await.is_ok();
    match raftmap::storage::in_use(&OsFs, &config.dir) {
        Some(in_use) if answers => {
            let words = format!("a node runs already and answers at {listen}; {in_use}");
            Err(Failure::new(Exit::Storage, words).and("to run another one, name --dir and --listen"))
        }
        None if is_taken(listen) => {
            let who = if answers { "another node" } else { "another program, or another user's node," };
            Err(Failure::not_done(format!(
                "{who} has the address {listen}: choose one with --listen IP:PORT, or with {ADDRESS}, where commands \
                 look as well"
            )))
        }
        Some(_) | None => Ok(()),
    }
}

/// Where the data of a node that runs lies, and a command that reaches it as it is typed.
pub(crate) fn first_words(config: &NodeConfig) -> String {
    let dir = std::path::absolute(&config.dir).unwrap_or_else(|_| config.dir.clone());
    let data = format!("raftmap: its data lies in {}", dir.display());
    if config.identity.is_some() {
        // Whoever has certificates has commands that show them.
        return data;
    }
    let found = set("RAFTMAP_SERVERS").is_none() && address().is_ok_and(|address| address == config.listen);
    let servers = if found { String::new() } else { format!(" --servers {}", config.listen) };
    format!("{data}\nraftmap: try it in another terminal: raftmap put color green{servers}")
}
