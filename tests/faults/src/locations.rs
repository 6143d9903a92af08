//! One member whose data directory is in an unusual location: copied without a sync, in memory, inside a read-only root, or under
//! a file size limit. The member must serve or report why it cannot, and must never die by a signal.

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use support::RunningProcess;

use crate::cluster::MemberLayout;
use crate::device::{self, Mounted};
use crate::disk::FULL_DISK_CALL_TIMEOUT;
use crate::error::{Result, ScriptError, SetupContext};
use crate::process::{self, describe_exit, is_storage_exit};
use crate::tools;
use crate::work::CheckedWorkload;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(40);
const DISK_BYTES: u64 = 64 << 20;

/// The kind of location.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum UnusualLocation {
    /// The directory was copied to another disk without a sync, and then the power fails
    Copied,
    /// Memory, or an overlay that syncs nothing: the node warns at its start
    Volatile,
    /// File systems that count no blocks: they are not full
    Uncounted,
    /// A mount point in a root that cannot be written or synced
    ReadOnlyRoot,
    /// A limit on the size of files, beyond which a write raises a signal
    FileSize,
    /// `verify` on a read-only mount
    LookedAt,
    /// No temporary directory that can be written
    NoTemporary,
}

pub(crate) fn run(oddity: UnusualLocation) -> Result<()> {
    tools::require_root_and_tools(&[tools::MOUNT, tools::MKFS_EXT4])?;
    tools::require_device("/dev/loop-control")?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().enable_all().build().or_broken("starting a runtime")?;
    let scratch = tempfile::tempdir().or_broken("making a place")?;
    let scratch = scratch.path();
    runtime.block_on(async {
        match oddity {
            UnusualLocation::Copied => check_unsynced_copy_survives_power_cut(scratch).await,
            UnusualLocation::Volatile => check_volatile_storage_warning(scratch).await,
            UnusualLocation::Uncounted => check_file_systems_without_block_counts(scratch).await,
            UnusualLocation::ReadOnlyRoot => check_read_only_root(scratch).await,
            UnusualLocation::FileSize => check_file_size_limit(scratch).await,
            UnusualLocation::LookedAt => check_verify_on_read_only_mount(scratch).await,
            UnusualLocation::NoTemporary => check_without_temporary_directory(scratch).await,
        }
    })
}

/// Starts the only member below `dir`, which must serve.
async fn start_serving_member(
    dir: &Path,
    prefix: &[&str],
) -> Result<(MemberLayout, CheckedWorkload, RunningProcess)> {
    let members = MemberLayout::on_loopback(dir, 1)?;
    let prefix: Vec<String> = prefix.iter().map(ToString::to_string).collect();
    let (mut process, mut work) = (members.start(1, &prefix)?, CheckedWorkload::default());
    if !work.write_until_acked(&members.clerk(CALL_TIMEOUT)?, 40, &mut process, SCENARIO_TIMEOUT).await {
        let output = process.stderr();
        let last = output.lines().next_back().unwrap_or("nothing");
        return Err(ScriptError::CheckFailed(format!(
            "the member in {} does not serve; last line: {last}",
            dir.display()
        )));
    }
    Ok((members, work, process))
}

/// A copy of a mounted image equals the disk after a power cut.
async fn check_unsynced_copy_survives_power_cut(scratch: &Path) -> Result<()> {
    let (image, cut, at) = (scratch.join("disk.raw"), scratch.join("cut.raw"), scratch.join("disk"));
    let (mut members, mut work, mut process) = start_serving_member(&scratch.join("old"), &[]).await?;
    process.kill();
    device::make_ext4(&image, DISK_BYTES)?;
    let mounted = Mounted::mount(&image, &at)?;
    let (from, to) = (scratch.join("old/1"), at.join("1"));
    tools::run("cp", &["-r", &from.display().to_string(), &to.display().to_string()])?;
    members.dirs.insert(1, to);
    let mut process = members.start(1, &[])?;
    if !work.write_until_acked(&members.clerk(CALL_TIMEOUT)?, 3, &mut process, SCENARIO_TIMEOUT).await {
        return Err(ScriptError::CheckFailed("the copy does not serve".into()));
    }
    tools::run("cp", &["--sparse=always", &image.display().to_string(), &cut.display().to_string()])?;
    process.kill();
    drop(mounted);
    let _mounted = Mounted::mount(&cut, &at)?;
    work.check_after_restart(&members).await?;
    println!("copied: {} acknowledged, none lost with the power", work.acked);
    Ok(())
}

/// Mounts `kind` with `options` at `at`, until the value is dropped.
fn mount(kind: &str, options: &str, at: &Path) -> Result<Mounted> {
    Mounted::mount_with_args(&["-t", kind, "-o", options, "none"], at)
}

async fn check_volatile_storage_warning(scratch: &Path) -> Result<()> {
    let (disk, at) = (scratch.join("disk.raw"), scratch.join("disk"));
    device::make_ext4(&disk, DISK_BYTES)?;
    let _disk = Mounted::mount(&disk, &at)?;
    let path = |name: &str| at.join(name).display().to_string();
    for name in ["lower", "upper", "work", "upper-2", "work-2"] {
        fs::create_dir(at.join(name)).or_broken("making an overlay's layers")?;
    }
    let layers = format!("lowerdir={},upperdir={},workdir={}", path("lower"), path("upper"), path("work"));
    let sound = layers.replace("/upper", "/upper-2").replace("/work", "/work-2");
    let scenes = [
        ("overlay", format!("{layers},volatile"), Some("volatile")),
        ("tmpfs", "size=64m".to_owned(), Some("in memory")),
        ("overlay", sound, None),
    ];
    for (nth, (kind, options, expected)) in scenes.into_iter().enumerate() {
        let dir = scratch.join(format!("scene-{nth}"));
        let _mounted = mount(kind, &options, &dir)?;
        let (_, _, process) = start_serving_member(&dir, &[]).await?;
        let output = process.stderr();
        let reported = output.lines().find(|line| line.contains("ERROR"));
        match (reported, expected) {
            (Some(reported), Some(expected)) if reported.contains(expected) => println!("{kind}: {reported}"),
            (None, None) => println!("{kind}: nothing to say"),
            (reported, _) => {
                return Err(ScriptError::CheckFailed(format!("{kind} ({options}): it says {reported:?}")));
            }
        }
    }
    Ok(())
}

async fn check_file_systems_without_block_counts(scratch: &Path) -> Result<()> {
    for (kind, options) in [("ramfs", "mode=700"), ("tmpfs", "size=0")] {
        let dir = scratch.join(kind);
        let _mounted = mount(kind, options, &dir)?;
        let (_, work, _process) = start_serving_member(&dir, &[]).await?;
        println!("{kind} ({options}): {} acknowledged", work.acked);
    }
    Ok(())
}

async fn check_read_only_root(scratch: &Path) -> Result<()> {
    tools::require_root_and_tools(&[("mksquashfs", "squashfs-tools")])?;
    let (tree, image, root) = (scratch.join("tree"), scratch.join("root.squashfs"), scratch.join("root"));
    fs::create_dir_all(tree.join("data")).or_broken("making a root")?;
    fs::create_dir(scratch.join("volume")).or_broken("making a volume")?;
    let (from, to) = (tree.display().to_string(), image.display().to_string());
    tools::run("mksquashfs", &[&from, &to, "-quiet", "-no-progress"])?;
    let _root = Mounted::mount_with_args(&["-o", "loop,ro", &to], &root)?;
    if File::open(&root).and_then(|root| root.sync_all()).is_ok() {
        return Err(ScriptError::Skipped("needs a kernel that refuses to sync a squashfs".into()));
    }
    let data = root.join("data");
    let _volume =
        Mounted::mount_with_args(&["--bind", &scratch.join("volume").display().to_string()], &data)?;
    // The data directory is the mount point itself, as is common for services.
    let members = {
        let mut members = MemberLayout::on_loopback(&root, 1)?;
        members.dirs.insert(1, data);
        members
    };
    let (mut process, mut work) = (members.start(1, &[])?, CheckedWorkload::default());
    if !work.write_until_acked(&members.clerk(CALL_TIMEOUT)?, 20, &mut process, SCENARIO_TIMEOUT).await {
        return Err(ScriptError::CheckFailed(format!("it does not serve: {}", process.stderr())));
    }
    process.kill();
    work.check_after_restart(&members).await?;
    println!("read-only root: {} acknowledged", work.acked);
    Ok(())
}

async fn check_file_size_limit(scratch: &Path) -> Result<()> {
    tools::require_root_and_tools(&[("prlimit", "util-linux")])?;
    let members = MemberLayout::on_loopback(&scratch.join("refused"), 1)?;
    let prefix = ["prlimit", "--fsize=40000"].map(String::from);
    let mut process = members.start(1, &prefix)?;
    let (ended, output) = (process.wait_exit(SCENARIO_TIMEOUT), process.stderr());
    if !ended.is_some_and(is_storage_exit) || !output.contains("ulimit -f") {
        return Err(ScriptError::CheckFailed(format!(
            "without room for a segment it ended with {}: {output}",
            describe_exit(ended)
        )));
    }
    // The limit leaves room for segments, but the snapshots soon outgrow it.
    let (members, work, mut process) =
        start_serving_member(&scratch.join("tight"), &["prlimit", "--fsize=90000"]).await?;
    let clerk = members.clerk(FULL_DISK_CALL_TIMEOUT)?;
    let mut refused = None;
    for nth in 0..200 {
        refused = clerk.put(format!("more-{nth}"), vec![b'x'; 8_000]).await.err();
        if refused.is_some() {
            break;
        }
    }
    let Some(raftmap::Error::NoSpace) = refused else {
        return Err(ScriptError::CheckFailed(format!(
            "a log that cannot be replaced by a snapshot answers {refused:?}"
        )));
    };
    work.check_read_back(&clerk).await?;
    if let Some(ended) = process.try_exit() {
        return Err(ScriptError::CheckFailed(format!("it ended with {ended}")));
    }
    println!("file size: refused with a message; with room only for segments it reports a full disk");
    Ok(())
}

async fn check_verify_on_read_only_mount(scratch: &Path) -> Result<()> {
    let (members, _, mut process) = start_serving_member(scratch, &[]).await?;
    process.kill();
    let (dir, at) = (members.dirs[&1].display().to_string(), scratch.join("read-only"));
    let _bound = Mounted::mount_with_args(&["--bind", &dir], &at)?;
    tools::run("mount", &["-o", "remount,ro,bind", &at.display().to_string()])?;
    if File::create(at.join("probe")).is_ok() {
        return Err(ScriptError::SetupFailed("the mount is not read-only".into()));
    }
    let program = process::raftmap_program()?.display().to_string();
    for look in ["verify", "dump"] {
        let looked = tools::run(&program, &["log", look, "--dir", &at.display().to_string()]);
        looked.map_err(|error| ScriptError::CheckFailed(format!("on a read-only mount: {error}")))?;
    }
    println!("looked at: sound on a read-only mount");
    Ok(())
}

async fn check_without_temporary_directory(scratch: &Path) -> Result<()> {
    let at = scratch.join("tmp");
    let _mounted = mount("tmpfs", "ro", &at)?;
    let (_, work, _process) =
        start_serving_member(scratch, &["env", &format!("TMPDIR={}", at.display())]).await?;
    println!("no temporary directory: {} acknowledged", work.acked);
    Ok(())
}
