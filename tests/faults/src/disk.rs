//! A running member's disk fills up, turns read-only, or fails writes or flushes. That member must refuse writes or stop, the
//! others must keep serving, and no acknowledged write may be lost.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use raftmap::Error;
use support::RunningProcess;

use crate::cluster::MemberLayout;
use crate::device::{self, Mounted};
use crate::error::{Result, ScriptError, SetupContext};
use crate::process::is_storage_exit;
use crate::tools;
use crate::work::CheckedWorkload;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The deadline of a write that must learn of a full disk. For two seconds after a snapshot, a member answers that it is busy
/// instead, because it expects space to become free.
pub(crate) const FULL_DISK_CALL_TIMEOUT: Duration = raftmap::clerk::DEFAULT_DEADLINE;
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(40);
const SMALL_DISK_BYTES: u64 = 16 << 20;
/// About the smallest disk that btrfs accepts.
const SMALL_BTRFS_BYTES: u64 = 128 << 20;

/// The fault to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum DiskFailure {
    /// A 16 MiB disk fills up, and has room again
    Full,
    /// The same on btrfs, a copy-on-write file system
    FullBtrfs,
    /// The same for all of three members at once
    FullCluster,
    /// ext4 finds an error and turns read-only
    ReadOnly,
    /// The device refuses writes
    Write,
    /// The device refuses flushes
    Flush,
}

pub(crate) fn run(failure: DiskFailure) -> Result<()> {
    tools::require_root_and_tools(&[tools::MOUNT, tools::MKFS_EXT4])?;
    tools::require_device("/dev/loop-control")?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().enable_all().build().or_broken("starting a runtime")?;
    let scratch = tempfile::tempdir().or_broken("making a place")?;
    runtime.block_on(async {
        match failure {
            DiskFailure::Full => {
                check_full_disk(scratch.path(), 1, |image| device::make_ext4(image, SMALL_DISK_BYTES)).await
            }
            DiskFailure::FullBtrfs | DiskFailure::FullCluster => {
                tools::require_root_and_tools(&[tools::MKFS_BTRFS])?;
                let count = if failure == DiskFailure::FullBtrfs { 1 } else { 3 };
                check_full_disk(scratch.path(), count, |image| device::make_btrfs(image, SMALL_BTRFS_BYTES))
                    .await
            }
            DiskFailure::ReadOnly => check_read_only_remount(scratch.path()).await,
            DiskFailure::Write | DiskFailure::Flush => {
                // A single node has the only copy of its acknowledged writes.
                for count in [1, 3] {
                    let scratch = scratch.path().join(count.to_string());
                    fs::create_dir(&scratch).or_broken("making a place")?;
                    check_device_errors(failure, count, &scratch).await?;
                }
                Ok(())
            }
        }
    })
}

// ---- A full disk ----

/// Runs `count` members, each on a small disk of its own. With the disks full, writes must be refused and reads served. Writes
/// must resume once space is freed.
async fn check_full_disk(scratch: &Path, count: u64, make: impl Fn(&Path) -> Result<()>) -> Result<()> {
    let (members, _disks) = MemberLayout::on_disks(scratch, count, make)?;
    let ballast: Vec<PathBuf> = members.dirs.values().map(|dir| dir.with_file_name("ballast")).collect();
    let mut others = members.start_all()?;
    let mut process = others.remove(&1).ok_or(ScriptError::SetupFailed("no first member".into()))?;
    let (clerk, mut work) = (members.clerk(FULL_DISK_CALL_TIMEOUT)?, CheckedWorkload::default());
    require_served(work.write_until_acked(&clerk, 20, &mut process, SCENARIO_TIMEOUT).await, "before")?;

    ballast.iter().try_for_each(|ballast| fill_disk(ballast))?;
    let (before, begin) = (work.acked, Instant::now());
    let refusal = loop {
        match work.write(&clerk).await {
            Ok(()) if work.acked > before + 2_000 => {
                return Err(ScriptError::SetupFailed("the disk does not fill up".into()));
            }
            Ok(()) => {}
            // The write was accepted before the disk was known to be full, and waits for space.
            Err(Error::Unknown(_)) if begin.elapsed() < SCENARIO_TIMEOUT => {}
            Err(error) => break error,
        }
    };
    // A cluster names the members that lack space.
    let is_for_space = match &refusal {
        Error::QuotaExceeded { set_by: Some(raftmap::cluster::QuotaSource::Merge { .. }), .. } => true,
        other => count == 1 && matches!(other, Error::NoSpace),
    };
    if !is_for_space {
        return Err(ScriptError::CheckFailed(format!("a full disk is answered with: {refusal}")));
    }
    work.check_read_back(&clerk).await?;
    for process in others.values_mut().chain([&mut process]) {
        if let Some(ended) = process.try_exit() {
            return Err(ScriptError::CheckFailed(format!("a member ended with {ended} on a full disk")));
        }
    }
    println!("full: {} writes went before the refusal; reads went on", work.acked - before);

    for ballast in &ballast {
        // On a full btrfs even an unlink needs space, so the file is truncated first.
        File::create(ballast).and_then(|_| fs::remove_file(ballast)).or_broken("removing the ballast")?;
    }
    require_served(
        work.write_until_acked(&clerk, 20, &mut process, SCENARIO_TIMEOUT).await,
        "once there is room again, without a restart",
    )?;
    work.check_read_back(&clerk).await?;
    process.kill();
    others.clear();
    work.check_after_restart(&members).await?;
    println!("full: served again by itself; {} acknowledged, none lost", work.acked);
    Ok(())
}

/// Writes to `ballast` until not even a sector fits on the disk.
fn fill_disk(ballast: &Path) -> Result<()> {
    let mut file = File::create(ballast).or_broken("making the ballast")?;
    for piece in [vec![0; 64 << 10], vec![0; 4 << 10], vec![0; 512]] {
        while file.write_all(&piece).and_then(|()| file.sync_data()).is_ok() {}
    }
    Ok(())
}

fn require_served(did: bool, when: &str) -> Result<()> {
    did.then_some(()).ok_or(ScriptError::CheckFailed(format!("the cluster does not serve {when}")))
}

// ---- One failing disk, under a single node or one of three members ----

/// A layout of `count` members, with member 1's directory on `mounted` and the others in `scratch`.
fn members_with_first_on_mount(mounted: &Path, count: u64, scratch: &Path) -> Result<MemberLayout> {
    let mut members = MemberLayout::on_loopback(scratch, count)?;
    members.dirs.insert(1, mounted.join("1"));
    Ok(members)
}

/// Starts all members, and waits for 30 acknowledged writes. Returns member 1 and the others.
async fn start_and_write(
    members: &MemberLayout,
    work: &mut CheckedWorkload,
) -> Result<(RunningProcess, std::collections::BTreeMap<u64, RunningProcess>)> {
    let mut others = members.start_all()?;
    let mut first = others.remove(&1).ok_or(ScriptError::SetupFailed("no first member".into()))?;
    let clerk = members.clerk(CALL_TIMEOUT)?;
    require_served(work.write_until_acked(&clerk, 30, &mut first, SCENARIO_TIMEOUT).await, "before")?;
    Ok((first, others))
}

/// Checks that the member `hit` exits with [`STORAGE_EXIT_CODE`], and that the others, if any, still serve.
async fn check_only_failing_member_stops(
    members: &MemberLayout,
    work: &mut CheckedWorkload,
    hit: &mut RunningProcess,
    others: &mut std::collections::BTreeMap<u64, RunningProcess>,
) -> Result<()> {
    let clerk = members.clerk(CALL_TIMEOUT)?;
    let begin = Instant::now();
    let ended = loop {
        let _counted = work.write(&clerk).await;
        match hit.try_exit() {
            Some(ended) => break ended,
            None if begin.elapsed() > SCENARIO_TIMEOUT => {
                return Err(ScriptError::CheckFailed(
                    "the member with the failing disk does not stop".into(),
                ));
            }
            None => {}
        }
    };
    if !is_storage_exit(ended) {
        return Err(ScriptError::CheckFailed(format!("the member with the failing disk ended with {ended}")));
    }
    println!("the member stopped by itself after {:.1} s", begin.elapsed().as_secs_f64());
    let Some(second) = others.get_mut(&2) else { return Ok(()) };
    require_served(work.write_until_acked(&clerk, 20, second, SCENARIO_TIMEOUT).await, "with two of three")?;
    work.check_read_back(&clerk).await
}

async fn check_read_only_remount(scratch: &Path) -> Result<()> {
    let (image, at) = (scratch.join("disk.raw"), scratch.join("disk"));
    device::make_ext4(&image, 64 << 20)?;
    tools::run("tune2fs", &["-e", "remount-ro", &image.display().to_string()])?;
    let mounted = Mounted::mount(&image, &at)?;
    let trigger = ext4_error_trigger_path(&at)?;
    let members = members_with_first_on_mount(&at, 3, scratch)?;
    let mut work = CheckedWorkload::default();
    let (mut hit, mut others) = start_and_write(&members, &mut work).await?;
    fs::write(&trigger, "1").or_broken("having ext4 find an error")?;
    if File::create(at.join("probe")).is_ok() {
        return Err(ScriptError::SetupFailed("the file system is not read-only".into()));
    }
    check_only_failing_member_stops(&members, &mut work, &mut hit, &mut others).await?;
    check_log_names_read_only(&hit.stderr())?;
    others.clear();
    drop(mounted);
    tools::run(
        "sh",
        &["-c", "e2fsck -fy \"$0\" >/dev/null 2>&1; [ $? -lt 4 ]", &image.display().to_string()],
    )?;
    let _mounted = Mounted::mount(&image, &at)?;
    work.check_after_restart(&members).await?;
    println!("read-only: {} acknowledged, none lost", work.acked);
    Ok(())
}

/// The log of the stopped member must give the reason: its file system is read-only.
fn check_log_names_read_only(output: &str) -> Result<()> {
    match output.lines().any(|line| line.contains("Read-only file system")) {
        true => Ok(()),
        false => {
            let last = output.lines().next_back().unwrap_or("nothing");
            Err(ScriptError::CheckFailed(format!(
                "the log does not mention the read-only file system; last line: {last}"
            )))
        }
    }
}

/// The sysfs file that makes the ext4 mounted at `at` report a file system error.
fn ext4_error_trigger_path(at: &Path) -> Result<PathBuf> {
    let mounts = fs::read_to_string("/proc/self/mounts").or_broken("reading the mounts")?;
    let at = at.display().to_string();
    let device = mounts.lines().filter_map(|line| line.split_once(' '));
    let device =
        device.filter(|(_, rest)| rest.starts_with(&format!("{at} "))).map(|(device, _)| device).next_back();
    let name = device.and_then(|device| device.strip_prefix("/dev/"));
    let name = name.ok_or(ScriptError::SetupFailed("the mount's device is not known".into()))?;
    let path = PathBuf::from(format!("/sys/fs/ext4/{name}/trigger_fs_error"));
    match path.exists() {
        true => Ok(path),
        false => Err(ScriptError::Skipped(format!("this kernel has no {}", path.display()))),
    }
}

async fn check_device_errors(failure: DiskFailure, count: u64, scratch: &Path) -> Result<()> {
    tools::require_root_and_tools(&[tools::STORAGE_DAEMON, tools::FUSE, tools::SETPRIV])?;
    tools::require_device("/dev/fuse")?;
    let image = scratch.join("disk.raw");
    device::make_ext4(&image, 64 << 20)?;
    let mut disk = SwitchableDevice::start(failure, scratch)?;
    let at = scratch.join("disk");
    let mounted = Mounted::mount(&scratch.join("export.img"), &at)?;
    let members = members_with_first_on_mount(&at, count, scratch)?;
    let mut work = CheckedWorkload::default();
    let (mut hit, mut others) = start_and_write(&members, &mut work).await?;
    disk.switch_backend("failing")?;
    check_only_failing_member_stops(&members, &mut work, &mut hit, &mut others).await?;
    others.clear();
    // The device keeps failing to the end, so the kernel's dirty pages are lost with it.
    drop(mounted);
    drop(disk);
    // A fresh device, so that no page is served from the kernel's cache.
    let _mounted = Mounted::mount(&image, &at)?;
    work.check_after_restart(&members).await?;
    println!("{failure:?} refused, {count} members: {} acknowledged, none lost", work.acked);
    Ok(())
}

/// A device whose errors are switched on and off while it is mounted.
struct SwitchableDevice {
    daemon: Child,
    monitor: UnixStream,
    export: PathBuf,
}

impl SwitchableDevice {
    fn start(failure: DiskFailure, scratch: &Path) -> Result<Self> {
        let path = |name: &str| scratch.join(name).display().to_string();
        File::create(scratch.join("export.img")).or_broken("making a mount point")?;
        let kind = if failure == DiskFailure::Flush { "flush" } else { "write" };
        let rules = format!(
            "inject-error.0.event=none,inject-error.0.iotype={kind},inject-error.0.errno=5,inject-error.0.once=off"
        );
        let daemon = Command::new("setpriv")
            .args(["--pdeathsig", "KILL", "qemu-storage-daemon"])
            .args(["--chardev", &format!("socket,path={},server=on,wait=off,id=words", path("monitor"))])
            .args(["--monitor", "chardev=words"])
            .args(["--blockdev", &format!("driver=file,node-name=disk,filename={}", path("disk.raw"))])
            .args(["--blockdev", "driver=raw,node-name=sound,file=disk"])
            .args(["--blockdev", &format!("driver=blkdebug,node-name=failing,image=sound,{rules}")])
            .args(["--blockdev", "driver=raw,node-name=switched,file=sound"])
            .args(["--export"])
            .arg(format!("type=fuse,id=out,node-name=switched,mountpoint={},writable=on", path("export.img")))
            .stdin(Stdio::null())
            .spawn()
            .or_broken("starting qemu-storage-daemon")?;
        let monitor = connect_to_monitor(&scratch.join("monitor"))?;
        let mut disk = Self { daemon, monitor, export: scratch.join("export.img") };
        disk.run_qmp_command("qmp_capabilities", "{}")?;
        let begin = Instant::now();
        while fs::metadata(&disk.export).or_broken("looking at the export")?.len() == 0 {
            if begin.elapsed() > SCENARIO_TIMEOUT {
                return Err(ScriptError::SetupFailed("qemu-storage-daemon shows no device".into()));
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(disk)
    }

    fn switch_backend(&mut self, to: &str) -> Result<()> {
        let options = format!(r#"{{"options":[{{"driver":"raw","node-name":"switched","file":"{to}"}}]}}"#);
        self.run_qmp_command("blockdev-reopen", &options)
    }

    fn run_qmp_command(&mut self, command: &str, arguments: &str) -> Result<()> {
        let doing = format!("asking qemu-storage-daemon for {command}");
        writeln!(self.monitor, r#"{{"execute":"{command}","arguments":{arguments}}}"#).or_broken(&doing)?;
        for line in BufReader::new(self.monitor.try_clone().or_broken(&doing)?).lines() {
            let line = line.or_broken(&doing)?;
            match () {
                () if line.contains("\"return\"") => return Ok(()),
                () if line.contains("\"error\"") => {
                    return Err(ScriptError::SetupFailed(format!("{doing}: {line}")));
                }
                // Other lines are QMP's greeting and its events.
                () => {}
            }
        }
        Err(ScriptError::SetupFailed(format!("{doing}: it says nothing")))
    }
}

fn connect_to_monitor(path: &Path) -> Result<UnixStream> {
    let begin = Instant::now();
    loop {
        match UnixStream::connect(path) {
            Ok(stream) => {
                stream.set_read_timeout(Some(SCENARIO_TIMEOUT)).or_broken("setting up the monitor")?;
                return Ok(stream);
            }
            Err(_) if begin.elapsed() < SCENARIO_TIMEOUT => std::thread::sleep(Duration::from_millis(10)),
            Err(error) => {
                return Err(ScriptError::SetupFailed(format!("qemu-storage-daemon's monitor: {error}")));
            }
        }
    }
}

impl Drop for SwitchableDevice {
    fn drop(&mut self) {
        let _asked = self.run_qmp_command("quit", "{}");
        let _ended = self.daemon.kill().and_then(|()| self.daemon.wait());
        let _unmounted = tools::run("umount", &["-l", &self.export.display().to_string()]);
    }
}
