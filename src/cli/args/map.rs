//! The flags that select the map for a command: a cluster, or with `--dir` the directory of a private map.
//!
//! A [private map](raftmap::Node::open) lives inside the user's *program*. If the program shares the map, it is the
//! map's [host](raftmap::hosting::sharing), and other processes can join it as guests.
//!
//! With `--dir`, the command becomes a guest if there is a host. Without a host, the command must not keep the program
//! from starting, so what it does depends on its [`MapUse`]:
//!
//! - A command that reads opens the files directly, and takes no lock on the directory.
//! - A command that writes becomes the host, and gives way as soon as a program asks for the map.
//! - `watch` and `lock` wait for a host until `--timeout`, and then fail.
//!
//! The directory of a cluster's member is [refused](super::occupied), with the command line that reaches the cluster.
//!
//! In every other case the command gets a `Clerk`, the library's client, and uses it alike for a cluster and a
//! private map.

use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use raftmap::cluster::Monitor;
use raftmap::errors::StartError;
use raftmap::storage::OpenError;
use raftmap::storage::os::Occupant;
use raftmap::{Clerk, DirectoryUse, Node, OpenOptions};

use super::cluster::ClusterConnectionArgs;
use super::occupied::member_failure;
use crate::cli::exit::{CliExitCode, CliFailure, chain};

/// The pause between two attempts to open a map while another process has its directory.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The private map that the command has opened. It is kept here so that it runs until `main` calls
/// [`close_opened_map`].
static OPENED: Mutex<Option<Node>> = Mutex::new(None);

/// Which map a call goes to.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct MapArgs {
    /// The directory of a private map, in place of a cluster. A program that has it open must share it
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    #[command(flatten)]
    cluster: ClusterConnectionArgs,
}

/// Makes the cluster's flags, such as `timeout` and `cluster_id`, available directly.
impl Deref for MapArgs {
    type Target = ClusterConnectionArgs;

    fn deref(&self) -> &ClusterConnectionArgs {
        &self.cluster
    }
}

/// What a command does with the map, which determines how a private map is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MapUse {
    /// The command only reads.
    Read,
    /// The command writes.
    Write,
    /// The command watches for changes. Only a running program makes changes, so a private map must have a host.
    Watch,
    /// The command takes a lock, which coordinates it with a running program. So a private map must have a host.
    Lock,
}

/// A private map that the command has open.
pub(crate) struct OpenedMap {
    /// A client of the map, with the command's timeout.
    pub(crate) clerk: Clerk,
    /// The handle for reading the map's status.
    pub(crate) monitor: Monitor,
    /// Whether another process hosts the map. This is meaningful only for [`MapUse::Read`], because a command that
    /// writes may be the host itself.
    pub(crate) is_hosted: bool,
}

impl MapArgs {
    /// Returns a client of the selected map, with this command's timeout. Except for a watch, its calls fail once the
    /// map has been replaced by one with another cluster id, as after a restore.
    pub(crate) async fn open(&self, map_use: MapUse) -> Result<Clerk, CliFailure> {
        let clerk = match &self.dir {
            Some(dir) => self.open_dir(dir, map_use).await?.clerk,
            None => self.cluster.connect_allowing_cluster_change()?,
        };
        Ok(if map_use == MapUse::Watch { clerk } else { clerk.with_one_cluster() })
    }

    /// Opens the private map in `dir`, which stays open until [`close_opened_map`]. Fails if `--servers` is given too,
    /// or if the map does not have the id in `--cluster-id`.
    pub(crate) async fn open_dir(&self, dir: &Path, map_use: MapUse) -> Result<OpenedMap, CliFailure> {
        if self.cluster.has_servers_flag() {
            return Err(CliFailure::usage("--dir and --servers name different maps: give one of them"));
        }

        let OpenedNode { node, is_shared } = open_beside_program(dir, map_use, self.timeout).await?;
        let opened = OpenedMap {
            clerk: node.with_deadline(self.timeout),
            monitor: node.monitor(),
            is_hosted: is_shared,
        };
        *OPENED.lock().unwrap_or_else(PoisonError::into_inner) = Some(node);

        if let Some(pinned) = self.cluster_id
            && opened.clerk.cluster_id() != Some(pinned)
        {
            return Err(CliFailure::not_done(format!(
                "the map in {} does not have --cluster-id {pinned}",
                dir.display()
            )));
        }
        Ok(opened)
    }
}

/// The result of opening a private map.
struct OpenedNode {
    node: Node,
    /// Whether the node takes part in sharing the map, as its host or as a guest.
    is_shared: bool,
}

/// Opens the map in `dir`, and tries again until `timeout` while another process is in the way.
async fn open_beside_program(
    dir: &Path,
    map_use: MapUse,
    timeout: Duration,
) -> Result<OpenedNode, CliFailure> {
    // A member of a larger cluster never turns into a private map, so it is not waited for.
    let found = DirectoryUse::of(dir);
    let needs_host = matches!(map_use, MapUse::Watch | MapUse::Lock);
    let exit = if needs_host { CliExitCode::NotDone } else { CliExitCode::Storage };
    if found.runs_member_of_others()
        && let Some(failure) = member_failure(&found, dir, exit)
    {
        return Err(failure);
    }

    let began = Instant::now();
    loop {
        let error = match try_open(dir, map_use, timeout).await {
            Ok(opened) => return Ok(opened),
            Err(error) => error,
        };

        // These errors can end by themselves: a program may be about to share the map, or to close it.
        let is_temporary = matches!(
            error,
            StartError::NoHost { .. }
                | StartError::NotShared { .. }
                | StartError::Storage(OpenError::InUse { .. })
        );
        if !is_temporary || began.elapsed() >= timeout {
            return Err(open_failure(&error, dir, map_use));
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Makes one attempt to open the map in `dir` in the way that `map_use` needs.
async fn try_open(dir: &Path, map_use: MapUse, timeout: Duration) -> Result<OpenedNode, StartError> {
    // - `lock_timeout`: the caller retries, so only the shared open for writing waits for the directory's lock.
    // - `for_command`: if this process becomes the host, it gives way to any program.
    let options = OpenOptions::new().lock_timeout(Duration::ZERO).for_command(timeout);
    let open_shared =
        async |options| Ok(OpenedNode { node: Node::open_with(dir, options).await?, is_shared: true });
    let open_unshared =
        async |options| Ok(OpenedNode { node: Node::open_with(dir, options).await?, is_shared: false });

    match map_use {
        // `guest` only joins a host, whereas `shared` may also become the host.
        MapUse::Watch => open_shared(options.read_only().guest()).await,
        MapUse::Lock => open_shared(options.guest()).await,
        // Without a host, read the files directly.
        MapUse::Read => match open_shared(options.clone().read_only().shared()).await {
            Err(StartError::NoHost { .. }) => open_unshared(options.read_only()).await,
            joined => joined,
        },
        // Without a host, the command becomes the host until a program starts.
        MapUse::Write => match open_shared(options.clone().shared().lock_timeout(timeout)).await {
            // Sharing is impossible if the directory cannot hold a socket or cannot be locked, so no program shares
            // this map either. If the error has another cause, the second open reports it again.
            Err(StartError::Storage(OpenError::Io { .. }) | StartError::ForeignFile { .. }) => {
                open_unshared(options).await
            }
            joined => joined,
        },
    }
}

/// Turns an error from opening the map in `dir` into a message with advice, and an exit code.
fn open_failure(error: &StartError, dir: &Path, map_use: MapUse) -> CliFailure {
    let found = DirectoryUse::of(dir);
    let no_host = |advice: &str| {
        CliFailure::not_done(format!("no process shares the map in {}, and {advice}", dir.display()))
    };

    match error {
        StartError::NoHost { obstacle, .. } => {
            member_failure(&found, dir, CliExitCode::NotDone).unwrap_or_else(|| match obstacle {
                Some(obstacle) => no_host(obstacle),
                None if map_use == MapUse::Write => no_host(
                    "only the owner of its files writes to them, since another user's would lock the program out: run this command \
                     as that user, with write access",
                ),
                None => {
                    no_host("this command needs one: start a program that opens it with `OpenOptions::shared`")
                }
            })
        }
        StartError::NotReady(why) => CliFailure::not_done(format!(
            "cannot use the map in {}: {why}; try again, or with a longer --timeout",
            dir.display()
        )),
        StartError::NoMap { .. } => CliFailure::usage(chain(error)),
        StartError::Storage(OpenError::InUse { .. }) | StartError::NotAlone { .. } => {
            member_failure(&found, dir, CliExitCode::Storage).unwrap_or_else(|| {
                // The directory may lack the file in which a node says how to reach it.
                let may_be_node = matches!(error, StartError::NotAlone { .. }) || found.occupant == Occupant::UnsharedWriter;
                if may_be_node {
                    storage_failure(error).append_message("a node of `raftmap serve` is reached with --servers")
                } else {
                    storage_failure(error)
                }
            })
        }
        _ => storage_failure(error),
    }
}

fn storage_failure(error: &StartError) -> CliFailure {
    CliFailure::new(CliExitCode::Storage, chain(error))
}

/// Closes the map of `--dir`, if the command has opened one. Errors are ignored, because the map's writes are durable
/// already.
pub(crate) async fn close_opened_map() {
    let opened = OPENED.lock().unwrap_or_else(PoisonError::into_inner).take();
    if let Some(node) = opened {
        let _logged_already = node.shutdown().await;
    }
}
