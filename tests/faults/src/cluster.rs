//! The members of a script, as processes of the `raftmap` command or as nodes in this process.
//!
//! The clusters of `support` own their directories, have long election timeouts, and panic if a node does not start. A script puts
//! each directory on a disk of its choice, needs the default timing, and must tell a failed check from a failed setup.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use raftmap::errors::StartError;
use raftmap::{Clerk, ConnectOptions, Node, NodeConfig, NodeOptions};
use support::RunningProcess;

use crate::device::Mounted;
use crate::error::{Result, ScriptError, SetupContext};
use crate::process::raftmap_program;
use crate::skipped_syncs::{SkippedSync, SyncSkippingFs};

/// The number of members whose power is cut.
pub(crate) const NODES: u64 = 3;
/// Their log bound. It is small, so that segments (64 KiB) and snapshots are created and deleted within seconds.
pub(crate) const POWER_CUT_LOG_BYTES: u64 = 256 * 1024;
/// The log bound in the other scripts. It gives segments of 72 KiB, and a snapshot after about fifteen large values.
pub(crate) const LOG_BYTES: u64 = 64 * 1024;
/// The limit on a value's size.
pub(crate) const VALUE_BYTES: u32 = 8 * 1024;

const START_DEADLINE: Duration = Duration::from_secs(10);
const INIT_DEADLINE: Duration = Duration::from_secs(60);

/// The members' directories, addresses and certificates. A single member is standalone, and several need `init`.
#[derive(Clone, Debug)]
pub(crate) struct MemberLayout {
    pub(crate) dirs: BTreeMap<u64, PathBuf>,
    pub(crate) addresses: BTreeMap<u64, SocketAddr>,
    /// The directory with the identities `node-1`, `node-2`, … and `client`. `None` on loopback, which needs no certificates.
    pub(crate) identities: Option<PathBuf>,
    /// The log bound: [`LOG_BYTES`], unless a script changes it.
    pub(crate) log_bytes: u64,
    /// The limit on a key's size for members in this process. `None`: the default.
    pub(crate) key_bytes: Option<u32>,
    /// More flags for members that are processes.
    pub(crate) serve_flags: &'static [&'static str],
}

impl MemberLayout {
    /// `count` members on loopback, with directories below `dir`.
    pub(crate) fn on_loopback(dir: &Path, count: u64) -> Result<Self> {
        let addresses = raftmap::free_addresses(count).or_broken("finding free ports")?;
        let dirs = addresses.keys().map(|id| (*id, dir.join(id.to_string()))).collect();
        Ok(Self {
            dirs,
            addresses,
            identities: None,
            log_bytes: LOG_BYTES,
            key_bytes: None,
            serve_flags: &[],
        })
    }

    /// The members whose power is cut, in the subdirectories `1`, `2` and `3` of `dir`.
    pub(crate) fn for_power_cuts(dir: &Path) -> Result<Self> {
        Ok(Self { log_bytes: POWER_CUT_LOG_BYTES, key_bytes: Some(64), ..Self::on_loopback(dir, NODES)? })
    }

    /// Like [`Self::on_loopback`], but each data directory is `data` on a disk of its own, whose image `make` creates.
    pub(crate) fn on_disks(
        scratch: &Path,
        count: u64,
        make: impl Fn(&Path) -> Result<()>,
    ) -> Result<(Self, Vec<Mounted>)> {
        let (mut members, mut disks) = (Self::on_loopback(scratch, count)?, Vec::new());
        for (id, dir) in &mut members.dirs {
            let (image, at) = (scratch.join(format!("{id}.raw")), scratch.join(format!("disk-{id}")));
            make(&image)?;
            disks.push(Mounted::mount(&image, &at)?);
            *dir = at.join("data");
        }
        Ok((members, disks))
    }

    /// The configuration for running member `id` in this process, with the limits that [`Self::start`] gives it.
    fn config(&self, id: u64) -> NodeOptions {
        let mut config = NodeConfig::new(id, &self.dirs[&id], self.addresses[&id]);
        config.peers = self.addresses.clone();
        config.max_raft_state = Some(self.log_bytes);
        config.limits.value_bytes = VALUE_BYTES;
        config.limits.key_bytes = self.key_bytes.unwrap_or(config.limits.key_bytes);
        NodeOptions::of(config).standalone()
    }

    /// Starts member `id` in this process, on a disk that skips the sync `lie`. A storage error fails the check. Other errors, such
    /// as a port or a directory that is still in use, are retried until [`START_DEADLINE`].
    pub(crate) async fn start_node(&self, id: u64, lie: Option<SkippedSync>) -> Result<Node> {
        let begin = Instant::now();
        loop {
            let started = match lie {
                None => Node::start(self.config(id)).await,
                Some(lie) => Node::start_on(SyncSkippingFs(lie), self.config(id)).await,
            };
            match started {
                Ok(node) => return Ok(node),
                Err(error) if error.is_storage() && !is_directory_in_use(&error) => {
                    return Err(ScriptError::CheckFailed(format!("node {id} does not start: {error}")));
                }
                Err(error) if begin.elapsed() > START_DEADLINE => {
                    return Err(ScriptError::SetupFailed(format!("node {id} does not start: {error}")));
                }
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    }

    /// Starts all members in this process, and bootstraps their cluster unless it exists. A power cut may precede its bootstrap.
    pub(crate) async fn start_nodes(&self, lie: Option<SkippedSync>) -> Result<BTreeMap<u64, Node>> {
        let mut nodes = BTreeMap::new();
        for &id in self.addresses.keys() {
            nodes.insert(id, self.start_node(id, lie).await?);
        }

        if let Some(first) = nodes.get(&1) {
            let serves = first.init_cluster(INIT_DEADLINE).await;
            serves
                .map_err(|error| ScriptError::CheckFailed(format!("the cluster does not serve: {error}")))?;
        }
        Ok(nodes)
    }

    /// Starts member `id` under the wrapper command `prefix`, which must `exec` the member, so that the child's
    /// pid is the member's.
    pub(crate) fn start(&self, id: u64, prefix: &[String]) -> Result<RunningProcess> {
        let program = raftmap_program()?.display().to_string();
        let mut args = prefix.to_vec();
        args.extend([program, "serve".into(), "--exit-with-stdin".into()]);
        args.extend(["--dir".into(), self.dirs[&id].display().to_string()]);
        args.extend(["--listen".into(), self.addresses[&id].to_string()]);
        if self.addresses.len() > 1 {
            args.extend(["--id".into(), id.to_string(), "--peers".into(), self.peers()]);
        }
        args.extend(["--max-raft-state".into(), self.log_bytes.to_string()]);
        args.extend(["--limit-value".into(), VALUE_BYTES.to_string()]);
        args.extend(self.serve_flags.iter().map(ToString::to_string));
        if let Some(dir) = &self.identities {
            args.extend(["--identity".into(), dir.join(format!("node-{id}")).display().to_string()]);
        }
        Ok(RunningProcess::start(Command::new(&args[0]).args(&args[1..]).stdin(Stdio::piped())))
    }

    /// Starts all members as processes, and bootstraps their cluster if they are new.
    pub(crate) fn start_all(&self) -> Result<BTreeMap<u64, RunningProcess>> {
        let is_new = !self.dirs.values().any(|dir| dir.join("NODE").exists());
        let mut processes = BTreeMap::new();
        for &id in self.addresses.keys() {
            processes.insert(id, self.start(id, &[])?);
        }

        if is_new && processes.len() > 1 {
            self.bootstrap()?;
        }
        Ok(processes)
    }

    /// Runs `raftmap init` on the members, which must be running.
    pub(crate) fn bootstrap(&self) -> Result<()> {
        let mut init = Command::new(raftmap_program()?);
        init.args(["init", "--peers", &self.peers(), "--timeout", &format!("{}s", INIT_DEADLINE.as_secs())]);
        if let Some(dir) = &self.identities {
            init.arg("--identity").arg(dir.join("node-1"));
        }

        let output = init.output().or_broken("running init")?;
        if !output.status.success() {
            let why = String::from_utf8_lossy(&output.stderr);
            return Err(ScriptError::SetupFailed(format!("init has failed: {why}")));
        }
        Ok(())
    }

    /// The value of `--peers`.
    fn peers(&self) -> String {
        Vec::from_iter(self.addresses.iter().map(|(id, address)| format!("{id}={address}"))).join(",")
    }

    pub(crate) fn clerk(&self, deadline: Duration) -> Result<Clerk> {
        let servers: Vec<_> = self.addresses.values().copied().collect();
        let clerk = Clerk::connect(&servers, &self.options()).or_broken("making a clerk")?;
        Ok(clerk.with_deadline(deadline))
    }

    pub(crate) fn options(&self) -> ConnectOptions {
        ConnectOptions { identity: self.identities.as_ref().map(|dir| dir.join("client")) }
    }

    /// The id of the member that reports itself as leader in the highest term.
    pub(crate) async fn leader(&self) -> Result<u64> {
        let mut leaders = BTreeMap::new();
        for address in self.addresses.values() {
            let status = raftmap::admin::status(*address, &self.options(), Duration::from_secs(2)).await;
            if let Ok(status) = status.as_ref()
                && status.role == "leader"
            {
                leaders.insert(status.term, status.id.0);
            }
        }
        leaders.pop_last().map(|(_, id)| id).ok_or(ScriptError::SetupFailed("there is no leader".into()))
    }
}

/// A node that is shutting down still holds the lock.
fn is_directory_in_use(error: &StartError) -> bool {
    matches!(error, StartError::Storage(raftmap::storage::OpenError::InUse { .. }))
}
