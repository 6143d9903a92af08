//! One of three members is on a btrfs that is set to compress, in each way that there is. Its log must be exempt from
//! copy-on-write all the same, so that the member can vote when another program has filled the disk.
//!
//! A log may also have files that are not exempt, as a copying tool or an earlier release leaves them. On a full disk that member
//! must count as failed, and once there is space it must replace those files.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use raftmap::Clerk;
use support::RunningProcess;

use crate::ballast::Ballast;
use crate::cluster::MemberLayout;
use crate::device::{self, Mounted};
use crate::error::{Result, ScriptError, SetupContext};
use crate::tools;
use crate::work::CheckedWorkload;

const SCENARIO_TIMEOUT: Duration = Duration::from_secs(20);
const DISK_BYTES: u64 = 128 << 20;
/// The member on the btrfs.
const MEMBER: u64 = 3;
const LEADER: u64 = 1;
/// Enough writes to go through all of the log's files many times.
const WRITES_TO_RENEW_THE_LOG: u64 = 200;

/// Shell commands that configure the compression of the mount point `$0`.
const SETTINGS: [&str; 6] = [
    "chattr +c \"$0\"",
    "chattr +m \"$0\"",
    "btrfs property set \"$0\" compression zstd",
    "btrfs property set \"$0\" compression none",
    "mount -o remount,compress=zstd \"$0\"",
    "mount -o remount,compress-force=zstd \"$0\"",
];

pub(crate) fn run() -> Result<()> {
    tools::require_root_and_tools(&[tools::MOUNT, tools::MKFS_BTRFS, tools::MKFS_EXT4, tools::FALLOCATE])?;
    tools::require_device("/dev/loop-control")?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().enable_all().build().or_broken("starting a runtime")?;
    runtime.block_on(async {
        for setting in SETTINGS {
            println!("after {setting}:");
            check_vote_on_full_disk(Cluster::start(setting).await?).await?;
        }
        println!("with files that are copied on write:");
        check_old_files(Cluster::start(SETTINGS[0]).await?).await
    })
}

/// Three members that serve. The fields are dropped in their order.
struct Cluster {
    processes: BTreeMap<u64, RunningProcess>,
    members: MemberLayout,
    clerk: Clerk,
    work: CheckedWorkload,
    disk: PathBuf,
    _mounted: Mounted,
    _scratch: tempfile::TempDir,
}

impl Cluster {
    async fn start(setting: &str) -> Result<Self> {
        let scratch = tempfile::tempdir().or_broken("making a place")?;
        let (image, disk) = (scratch.path().join("disk.raw"), scratch.path().join("disk"));
        device::make_btrfs(&image, DISK_BYTES)?;
        let mounted = Mounted::mount(&image, &disk)?;
        tools::run("sh", &["-c", setting, &disk.display().to_string()])?;

        let mut members = MemberLayout::on_loopback(scratch.path(), 3)?;
        members.dirs.insert(MEMBER, disk.join("data"));
        let mut cluster = Self {
            processes: members.start_all()?,
            clerk: members.clerk(SCENARIO_TIMEOUT)?,
            members,
            work: CheckedWorkload::default(),
            disk,
            _mounted: mounted,
            _scratch: scratch,
        };
        cluster.write(5).await?;
        cluster.wait_until_tolerates(1).await?;
        cluster.clerk.transfer_leadership(Some(LEADER)).await.or_broken("choosing the leader")?;
        Ok(cluster)
    }

    async fn write(&mut self, count: u64) -> Result<()> {
        for _ in 0..count {
            let written = self.work.write(&self.clerk).await;
            written.map_err(|error| ScriptError::CheckFailed(format!("a write fails: {error}")))?;
        }
        Ok(())
    }

    /// Waits until the leader hears the member on the btrfs, and the cluster tolerates `failures`.
    async fn wait_until_tolerates(&self, failures: u32) -> Result<()> {
        let begin = Instant::now();
        while begin.elapsed() < SCENARIO_TIMEOUT {
            if let Ok(members) = self.clerk.members().await {
                let silence_ms = members.get(MEMBER).and_then(|member| member.heard_ms);
                if members.tolerates == Some(failures) && silence_ms.is_some_and(|silence| silence < 200) {
                    return Ok(());
                }
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Err(ScriptError::CheckFailed(format!("the cluster does not come to tolerate {failures} failures")))
    }

    fn dir(&self) -> &Path {
        &self.members.dirs[&MEMBER]
    }

    /// Returns the lines of `lsattr` for the member's log files that are copied on write.
    fn copied_segments(&self) -> Result<Vec<String>> {
        // A file may vanish while it is listed.
        let list = "lsattr \"$0\"/*.wal 2>/dev/null; true";
        let listed = tools::output_of("sh", &["-c", list, &self.dir().display().to_string()])?;
        if listed.is_empty() {
            return Err(ScriptError::SetupFailed("lsattr lists no log file".into()));
        }
        let is_exempt = |line: &str| line.split(' ').next().is_some_and(|flags| flags.contains('C'));
        Ok(listed.lines().filter(|line| !is_exempt(line)).map(String::from).collect())
    }

    fn check_segments_are_exempt(&self) -> Result<()> {
        match self.copied_segments()?.as_slice() {
            [] => Ok(()),
            copied => Err(ScriptError::CheckFailed(format!("log files are copied on write: {copied:?}"))),
        }
    }
}

async fn check_vote_on_full_disk(mut cluster: Cluster) -> Result<()> {
    cluster.check_segments_are_exempt()?;
    let ballast = Ballast::fill(&cluster.disk)?;

    // A read needs a new leader, and so the vote of the member whose disk is full.
    let leader = cluster.members.leader().await?;
    if leader == MEMBER {
        return Err(ScriptError::SetupFailed("the member on the btrfs leads".into()));
    }
    cluster.processes.remove(&leader);
    cluster.work.check_read_back(&cluster.clerk).await?;
    println!("  the log is exempt, and the member has voted on its full disk");
    ballast.remove()
}

async fn check_old_files(mut cluster: Cluster) -> Result<()> {
    cluster.processes.remove(&MEMBER);
    let old = cluster.disk.join("old");
    fs::rename(cluster.dir(), &old).or_broken("moving the data directory")?;
    let paths = [&old, cluster.dir()].map(|path| path.display().to_string());
    tools::run("cp", &["-r", "--preserve=mode", "--reflink=never", "--sparse=never", &paths[0], &paths[1]])?;
    tools::run("sync", &["-f", &paths[1]])?;

    // With any free space, the start itself would replace the file that is being written.
    let ballast = Ballast::fill(&cluster.disk)?;
    cluster.processes.insert(MEMBER, cluster.members.start(MEMBER, &[])?);
    let address = cluster.members.addresses[&MEMBER];
    let status = raftmap::admin::status(address, &cluster.members.options(), SCENARIO_TIMEOUT).await;
    status.map_err(|error| ScriptError::CheckFailed(format!("the member does not start: {error}")))?;
    for _ in 0..10 {
        cluster.wait_until_tolerates(0).await?;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let old_segments = cluster.copied_segments()?;
    if old_segments.is_empty() {
        return Err(ScriptError::SetupFailed("no log file is copied on write".into()));
    }
    println!("  the member counts as failed on its full disk");

    // The log reuses files only on a disk with space, which btrfs shows after a sync.
    ballast.remove()?;
    tools::run("sync", &["-f", &paths[1]])?;
    cluster.wait_until_tolerates(1).await?;
    for _ in 0..WRITES_TO_RENEW_THE_LOG {
        cluster.write(1).await?;
        if let Some(reused) = cluster.copied_segments()?.iter().find(|line| !old_segments.contains(line)) {
            return Err(ScriptError::CheckFailed(format!("a new log file is copied on write: {reused}")));
        }
    }
    cluster.check_segments_are_exempt()?;
    println!("  with space again, it has replaced those files");
    cluster.work.check_read_back(&cluster.clerk).await
}
