//! The flags that name a map: a cluster, or with `--dir` the directory of a private map.
//!
//! The command never hosts: it is a guest of the program that does. Without one, a short call opens the map itself.

use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use raftmap::cluster::Monitor;
use raftmap::errors::StartError;
use raftmap::storage::OpenError;
use raftmap::storage::os::{Access, SharedDir};
use raftmap::{Clerk, Node, OpenOptions};

use super::cluster::ClusterConnectionArgs;
use crate::cli::exit::{CliExitCode, CliFailure, chain};

/// The pause between two attempts while another process has the directory.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// How long guests without a host get to take over.
const TAKEOVER_WAIT: Duration = Duration::from_secs(1);

/// The map that the command has opened, until [`close_opened_map`].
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

impl Deref for MapArgs {
    type Target = ClusterConnectionArgs;

    fn deref(&self) -> &ClusterConnectionArgs {
        &self.cluster
    }
}

/// What a command does with the map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MapUse {
    Read,
    Write,
    /// These two run for long, and would keep the program out of a map that they had opened.
    Watch,
    Lock,
}

impl MapUse {
    fn options(self) -> OpenOptions {
        let options = OpenOptions::new().lock_timeout(Duration::ZERO).keep_clock();
        match self {
            Self::Read | Self::Watch => options.read_only(),
            Self::Write | Self::Lock => options,
        }
    }
}

/// A private map that the command has open.
pub(crate) struct OpenedMap {
    pub(crate) clerk: Clerk,
    pub(crate) monitor: Monitor,
    /// Another process hosts it.
    pub(crate) is_hosted: bool,
}

impl MapArgs {
    /// A client with this command's timeout. Except for a watch, its calls fail once the map is another one.
    pub(crate) async fn open(&self, map_use: MapUse) -> Result<Clerk, CliFailure> {
        let clerk = match &self.dir {
            Some(dir) => self.open_dir(dir, map_use).await?.clerk,
            None => self.cluster.connect_allowing_cluster_change()?,
        };
        Ok(if map_use == MapUse::Watch { clerk } else { clerk.with_one_cluster() })
    }

    pub(crate) async fn open_dir(&self, dir: &Path, map_use: MapUse) -> Result<OpenedMap, CliFailure> {
        if self.cluster.has_servers_flag() {
            return Err(CliFailure::usage("--dir and --servers name different maps: give one of them"));
        }
        let (node, is_hosted) = open_beside_program(dir, map_use, self.timeout).await?;
        let opened =
            OpenedMap { clerk: node.with_deadline(self.timeout), monitor: node.monitor(), is_hosted };
        *OPENED.lock().unwrap_or_else(PoisonError::into_inner) = Some(node);
        match self.cluster_id.filter(|pinned| opened.clerk.cluster_id() != Some(*pinned)) {
            Some(pinned) => Err(CliFailure::not_done(format!(
                "the map in {} does not have --cluster-id {pinned}",
                dir.display()
            ))),
            None => Ok(opened),
        }
    }
}

/// Also returns whether the command is a guest.
async fn open_beside_program(
    dir: &Path,
    map_use: MapUse,
    timeout: Duration,
) -> Result<(Node, bool), CliFailure> {
    let began = Instant::now();
    loop {
        let join = Node::open_with(dir, map_use.options().guest());
        let joined = tokio::time::timeout(timeout, join).await.map_err(|_| {
            CliFailure::not_done(format!(
                "the process that hosts {} has not answered within {timeout:?}: it is stopped or still recovers; try again, or with \
                 a longer --timeout",
                dir.display()
            ))
        })?;
        let obstacle = match joined {
            Ok(node) => return Ok((node, true)),
            // The command must not take the directory from the guest that is about to take over.
            Err(error @ StartError::NoHost { .. })
                if began.elapsed() < TAKEOVER_WAIT && SharedDir::new(dir).has_guests() =>
            {
                CliFailure::not_done(chain(&error))
            }
            Err(StartError::NoHost { .. }) => match open_alone(dir, map_use).await? {
                Ok(node) => return Ok((node, false)),
                Err(obstacle) => obstacle,
            },
            Err(error @ StartError::NoMap { .. }) => return Err(CliFailure::usage(chain(&error))),
            Err(error) => storage_failure(&error),
        };
        if began.elapsed() >= timeout {
            return Err(obstacle);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Opens a map that no process hosts. The inner error may pass, when a program that is starting or taking over begins to listen.
async fn open_alone(dir: &Path, map_use: MapUse) -> Result<Result<Node, CliFailure>, CliFailure> {
    let no_host = |advice: &str| {
        CliFailure::not_done(format!("no process shares the map in {}, and {advice}", dir.display()))
    };
    let is_owner =
        || SharedDir::new(dir).prove_access(Access::Write).is_ok_and(|proof| proof.allows_hosting());
    match map_use {
        MapUse::Watch | MapUse::Lock => {
            return Ok(Err(no_host(
                "this command needs one: start a program that opens it with `OpenOptions::shared`",
            )));
        }
        MapUse::Write if !is_owner() => {
            return Ok(Err(no_host(
                "only the owner of its files writes to them, since another user's would lock the program out: run this command as \
                 that user, with write access",
            )));
        }
        MapUse::Read | MapUse::Write => {}
    }
    match Node::open_with(dir, map_use.options()).await {
        Ok(node) => Ok(Ok(node)),
        Err(error @ StartError::Storage(OpenError::InUse { .. })) => Ok(Err(
            storage_failure(&error).append_message("a node of `raftmap serve` is reached with --servers")
        )),
        Err(error @ StartError::NotAlone { .. }) => {
            Err(storage_failure(&error).append_message("its cluster is reached with --servers"))
        }
        Err(error) => Err(storage_failure(&error)),
    }
}

fn storage_failure(error: &StartError) -> CliFailure {
    CliFailure::new(CliExitCode::Storage, chain(error))
}

/// Closes the map of `--dir`, if the command has opened one. Its writes are durable already.
pub(crate) async fn close_opened_map() {
    let opened = OPENED.lock().unwrap_or_else(PoisonError::into_inner).take();
    if let Some(node) = opened {
        let _logged_already = node.shutdown().await;
    }
}
