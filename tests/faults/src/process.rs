//! A member as its own process: the `raftmap` command, built with this program, optionally under a wrapper command.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use raftmap::{Clerk, ConnectOptions, NodeConfig};

use crate::cluster::VALUE_BYTES;
use crate::device::Mounted;
use crate::error::{Result, ScriptError, SetupContext};

/// The members' log bound. It gives segments of 72 KiB, and a snapshot after about fifteen large values.
pub(crate) const LOG_BYTES: u64 = 64 * 1024;
/// The command's exit code for a storage failure.
pub(crate) const STORAGE_EXIT_CODE: i32 = 5;

/// The members' directories, addresses and certificates.
#[derive(Clone, Debug)]
pub(crate) struct MemberLayout {
    pub(crate) dirs: BTreeMap<u64, PathBuf>,
    pub(crate) addresses: BTreeMap<u64, SocketAddr>,
    /// The directory with the identities `node-1`, `node-2`, … and `client`. `None` on loopback, which needs no certificates.
    pub(crate) identities: Option<PathBuf>,
    /// The log bound: [`LOG_BYTES`], unless a script changes it.
    pub(crate) log_bytes: u64,
}

impl MemberLayout {
    /// `count` members on loopback, with directories below `dir`.
    pub(crate) fn on_loopback(dir: &Path, count: u64) -> Result<Self> {
        let addresses = raftmap::free_addresses(count).or_broken("finding free ports")?;
        let dirs = addresses.keys().map(|id| (*id, dir.join(id.to_string()))).collect();
        Ok(Self { dirs, addresses, identities: None, log_bytes: LOG_BYTES })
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
    pub(crate) fn config(&self, id: u64) -> NodeConfig {
        let mut config = NodeConfig::new(id, &self.dirs[&id], self.addresses[&id]);
        config.peers = self.addresses.clone();
        config.max_raft_state = Some(self.log_bytes);
        config.limits.value_bytes = VALUE_BYTES;
        config
    }

    /// Starts member `id` under the wrapper command `prefix`, which must `exec` the member, so that the child's
    /// pid is the member's.
    pub(crate) fn start(&self, id: u64, prefix: &[String]) -> Result<MemberProcess> {
        let peers: Vec<String> =
            self.addresses.iter().map(|(id, address)| format!("{id}={address}")).collect();
        let program = raftmap_program()?.display().to_string();
        let mut args = prefix.to_vec();
        args.extend([program, "serve".into(), "--exit-with-stdin".into()]);
        args.extend(["--id".into(), id.to_string(), "--dir".into(), self.dirs[&id].display().to_string()]);
        args.extend(["--listen".into(), self.addresses[&id].to_string(), "--peers".into(), peers.join(",")]);
        args.extend(["--max-raft-state".into(), self.log_bytes.to_string()]);
        args.extend(["--limit-value".into(), VALUE_BYTES.to_string()]);
        if let Some(dir) = &self.identities {
            args.extend(["--identity".into(), dir.join(format!("node-{id}")).display().to_string()]);
        }
        let output = tempfile::tempfile().or_broken("creating a file for a member's stderr")?;
        let stderr = output.try_clone().or_broken("creating a file for a member's stderr")?;
        let child = Command::new(&args[0])
            .args(&args[1..])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(stderr)
            .spawn()
            .or_broken(&format!("starting {}", args[0]))?;
        Ok(MemberProcess { child, stderr_file: output })
    }

    pub(crate) fn start_all(&self) -> Result<BTreeMap<u64, MemberProcess>> {
        self.addresses.keys().map(|id| Ok((*id, self.start(*id, &[])?))).collect()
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

pub(crate) fn raftmap_program() -> Result<PathBuf> {
    let own = std::env::current_exe().or_broken("finding this program")?;
    // This program is built as an example, and Cargo puts `examples/` beside the binaries.
    let program = own.parent().unwrap_or(&own).with_file_name("raftmap");
    match program.is_file() {
        true => Ok(program),
        false => Err(ScriptError::Skipped(format!(
            "needs {}: `cargo build --bin raftmap`, with --release where this was built so",
            program.display()
        ))),
    }
}

/// A member's process, which is killed on drop.
#[derive(Debug)]
pub(crate) struct MemberProcess {
    child: Child,
    /// The member's stderr, in an unnamed temporary file outside the disk under test.
    stderr_file: File,
}

/// How a member ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProcessExit {
    Killed,
    Code(i32),
}

impl ProcessExit {
    fn of(status: ExitStatus) -> Self {
        match (status.code(), status.signal()) {
            (Some(code), _) => Self::Code(code),
            (None, _) => Self::Killed,
        }
    }
}

impl MemberProcess {
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn try_exit(&mut self) -> Option<ProcessExit> {
        self.child.try_wait().ok().flatten().map(ProcessExit::of)
    }

    pub(crate) fn wait(&mut self, timeout: Duration) -> Option<ProcessExit> {
        let begin = Instant::now();
        while begin.elapsed() < timeout {
            if let Some(ended) = self.try_exit() {
                return Some(ended);
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        None
    }

    /// The member's stderr so far.
    pub(crate) fn stderr(&self) -> Result<String> {
        let length = self.stderr_file.metadata().or_broken("reading a member's stderr")?.len();
        let mut bytes = vec![0; usize::try_from(length).unwrap_or(usize::MAX)];
        // The member shares this file's offset, so the read must not move it.
        self.stderr_file.read_exact_at(&mut bytes, 0).or_broken("reading a member's stderr")?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Sends SIGKILL, and waits for the exit.
    pub(crate) fn kill(&mut self) {
        let _ended = self.child.kill().and_then(|()| self.child.wait());
    }

    pub(crate) fn signal(&self, name: &str) -> Result<()> {
        crate::tools::run("kill", &["-s", name, &self.pid().to_string()])
    }

    /// The process's resident anonymous memory (`RssAnon`), in MiB.
    pub(crate) fn anonymous_rss_mib(&self) -> Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid()))
            .or_broken("reading a member's memory")?;
        let kib = status
            .lines()
            .find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next()?.parse::<u64>().ok());
        kib.map(|kib| kib >> 10).ok_or(ScriptError::CheckFailed("a member has ended".into()))
    }

    /// The id of the process's thread that is called `name`.
    pub(crate) fn thread_id(&self, name: &str) -> Option<u32> {
        let tasks = std::fs::read_dir(format!("/proc/{}/task", self.pid())).ok()?;
        tasks.flatten().find_map(|task| {
            let comm = std::fs::read_to_string(task.path().join("comm")).ok()?;
            (comm.trim() == name).then(|| task.file_name().to_string_lossy().parse().ok())?
        })
    }
}

impl Drop for MemberProcess {
    fn drop(&mut self) {
        self.kill();
    }
}
