//! Faults of one member's machine: too little memory, unreadable files, or a wall clock that jumps by years. The other members
//! must keep serving, and no acknowledged write may be lost.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::cluster::MemberLayout;
use crate::error::{Result, ScriptError, SetupContext};
use crate::process::{describe_exit, is_killed, is_storage_exit};
use crate::tools;
use crate::work::CheckedWorkload;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(60);
/// The memory that a member may use beyond its usage when it first serves.
const SPARE_MEMORY: u64 = 6 << 20;

/// The fault of the member's machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum HostFault {
    /// A memory limit that the map outgrows: the kernel kills the member
    Memory,
    /// The wall clock leaps a year ahead, then to a year ago
    Clock,
    /// Each file of a member in turn is unreadable, as after a copy by root
    Forbidden,
}

pub(crate) fn run(fault: HostFault) -> Result<()> {
    tools::require_root_and_tools(&[])?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().enable_all().build().or_broken("starting a runtime")?;
    let scratch = tempfile::tempdir().or_broken("making a place")?;
    runtime.block_on(async {
        match fault {
            HostFault::Memory => check_out_of_memory_kill(scratch.path()).await,
            HostFault::Clock => check_wall_clock_jumps(scratch.path()).await,
            HostFault::Forbidden => check_unreadable_files(scratch.path()).await,
        }
    })
}

/// A memory cgroup, v1 or v2, that is removed on drop.
struct MemoryCgroup {
    dir: PathBuf,
    limit_file: &'static str,
    usage_file: &'static str,
}

impl MemoryCgroup {
    fn create() -> Result<Self> {
        let name = format!("raftmap-faults-{}", std::process::id());
        let (root, limit, used) = match Path::new("/sys/fs/cgroup/memory/memory.limit_in_bytes").exists() {
            true => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes", "memory.usage_in_bytes"),
            false => ("/sys/fs/cgroup", "memory.max", "memory.current"),
        };
        let group = Self { dir: Path::new(root).join(name), limit_file: limit, usage_file: used };
        let made = fs::create_dir(&group.dir).is_ok() && group.dir.join(limit).exists();
        made.then_some(group)
            .ok_or(ScriptError::Skipped("the memory controller of cgroups is not to be had".into()))
    }

    fn used_bytes(&self) -> Result<u64> {
        let text =
            fs::read_to_string(self.dir.join(self.usage_file)).or_broken("reading the memory in use")?;
        text.trim().parse().or_broken("reading the memory in use")
    }

    fn set_limit(&self, bytes: u64) -> Result<()> {
        fs::write(self.dir.join(self.limit_file), bytes.to_string()).or_broken("limiting memory")
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        let _left = fs::remove_dir(&self.dir);
    }
}

async fn check_out_of_memory_kill(scratch: &Path) -> Result<()> {
    let group = MemoryCgroup::create()?;
    let members = MemberLayout::on_loopback(scratch, 3)?;
    let enter = format!("echo $$ > {}/cgroup.procs; exec \"$@\"", group.dir.display());
    let prefix = ["sh", "-c", &enter, "sh"].map(String::from);
    let mut limited = members.start(1, &prefix)?;
    let mut others = vec![members.start(2, &[])?, members.start(3, &[])?];
    members.bootstrap()?;
    let (clerk, mut work) = (members.clerk(CALL_TIMEOUT)?, CheckedWorkload::default());
    if !work.write_until_acked(&clerk, 20, &mut limited, SCENARIO_TIMEOUT).await {
        return Err(ScriptError::SetupFailed("the cluster does not serve before".into()));
    }
    let limit = group.used_bytes()? + SPARE_MEMORY;
    group.set_limit(limit)?;
    let (begin, mut grown) = (Instant::now(), 0);
    let ended = loop {
        if clerk.put(format!("grown-{grown}"), vec![b'x'; 8_000]).await.is_ok() {
            grown += 1;
        }
        match limited.try_exit() {
            Some(ended) => break ended,
            None if begin.elapsed() > SCENARIO_TIMEOUT * 2 => {
                return Err(ScriptError::SetupFailed(format!(
                    "{grown} large values did not exhaust {limit} bytes"
                )));
            }
            None => {}
        }
    };
    if !is_killed(ended) {
        return Err(ScriptError::CheckFailed(format!("out of memory, the member ended with {ended}")));
    }
    println!("memory: killed by the kernel at {limit} bytes, after {grown} large values");
    let served = work.write_until_acked(&clerk, 20, &mut others[0], SCENARIO_TIMEOUT).await;
    if !served {
        return Err(ScriptError::CheckFailed("two of three do not serve".into()));
    }
    work.check_read_back(&clerk).await?;
    for nth in 0..grown {
        let found = clerk
            .get(format!("grown-{nth}"))
            .await
            .map_err(|error| ScriptError::CheckFailed(error.to_string()))?;
        if found.is_none() {
            return Err(ScriptError::CheckFailed(format!("grown-{nth} was acknowledged, and is gone")));
        }
    }
    others.clear();
    work.check_after_restart(&members).await?;
    println!("memory: {} and {grown} acknowledged, none lost", work.acked);
    Ok(())
}

async fn check_unreadable_files(scratch: &Path) -> Result<()> {
    tools::require_root_and_tools(&[tools::SETPRIV])?;
    let members = MemberLayout::on_loopback(scratch, 1)?;
    // Without its capabilities, root is subject to file modes.
    let prefix = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"].map(String::from);
    let (clerk, mut work, dir) =
        (members.clerk(CALL_TIMEOUT)?, CheckedWorkload::default(), &members.dirs[&1]);
    if !work.write_until_acked(&clerk, 40, &mut members.start(1, &prefix)?, SCENARIO_TIMEOUT).await {
        return Err(ScriptError::SetupFailed("the member does not serve before".into()));
    }
    let mode = |path: &Path, mode| {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).or_broken("setting a mode")
    };
    for kind in ["LOCK", "NODE", "seg-", "snap-", ""] {
        let files = fs::read_dir(dir).or_broken("listing its files")?.flatten();
        let files =
            files.filter(|file| file.file_name().to_string_lossy().starts_with(kind)).map(|file| file.path());
        let paths: Vec<_> = if kind.is_empty() { vec![dir.clone()] } else { files.collect() };
        paths.iter().try_for_each(|path| mode(path, 0))?;
        let mut refused = members.start(1, &prefix)?;
        let (ended, output) = (refused.wait_exit(SCENARIO_TIMEOUT), refused.stderr());
        let is_named = output.contains(&*dir.to_string_lossy()) && (kind == "LOCK" || output.contains(kind));
        if !ended.is_some_and(is_storage_exit)
            || !is_named
            || !output.contains("ermission denied")
            || output.contains("damaged")
        {
            return Err(ScriptError::CheckFailed(format!(
                "without {paths:?} it ends with {}: {output}",
                describe_exit(ended)
            )));
        }
        print!("{output}");
        paths.iter().try_for_each(|path| mode(path, 0o700))?;
    }
    work.check_after_restart(&members).await
}

async fn check_wall_clock_jumps(scratch: &Path) -> Result<()> {
    let library = fs::read_dir("/usr/lib").or_broken("looking for libfaketime")?.flatten();
    let library =
        library.map(|entry| entry.path().join("faketime/libfaketime.so.1")).find(|path| path.exists());
    let library =
        library.ok_or(ScriptError::Skipped("needs libfaketime.so.1 (Debian package faketime)".into()))?;
    let members = MemberLayout::on_loopback(scratch, 3)?;
    let offset = scratch.join("offset");
    fs::write(&offset, "+0d\n").or_broken("setting the clock")?;
    let prefix = [
        "env".to_owned(),
        format!("LD_PRELOAD={}", library.display()),
        format!("FAKETIME_TIMESTAMP_FILE={}", offset.display()),
        "FAKETIME_NO_CACHE=1".to_owned(),
        "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned(),
    ];
    let mut leaping = members.start(1, &prefix)?;
    let mut others = vec![members.start(2, &[])?, members.start(3, &[])?];
    members.bootstrap()?;
    let (clerk, mut work) = (members.clerk(CALL_TIMEOUT)?, CheckedWorkload::default());
    for leap in ["+0d", "+365d", "-365d", "+0d"] {
        // The member whose clock jumps must lead, or the other two could serve without it.
        clerk
            .with_deadline(SCENARIO_TIMEOUT)
            .transfer_leadership(Some(1))
            .await
            .or_broken("choosing the leader")?;
        fs::write(&offset, format!("{leap}\n")).or_broken("setting the clock")?;
        check_clock_is_shifted(&prefix, leap)?;
        if !work.write_until_acked(&clerk, 40, &mut leaping, SCENARIO_TIMEOUT).await {
            return Err(ScriptError::CheckFailed(format!(
                "the cluster does not serve with one clock at {leap}"
            )));
        }
        work.check_read_back(&clerk).await?;
    }
    // The member must also restart and rejoin with a wrong clock.
    leaping.kill();
    fs::write(&offset, "-365d\n").or_broken("setting the clock")?;
    let mut leaping = members.start(1, &prefix)?;
    others.truncate(1);
    if !work.write_until_acked(&clerk, 20, &mut leaping, SCENARIO_TIMEOUT).await {
        return Err(ScriptError::CheckFailed(
            "the cluster does not serve with a member started a year ago".into(),
        ));
    }
    drop(leaping);
    others.clear();
    work.check_after_restart(&members).await?;
    println!("clock: {} acknowledged, none lost, {} calls failed", work.acked, work.failed);
    Ok(())
}

/// Checks that libfaketime really shifts the clock by `leap`.
fn check_clock_is_shifted(prefix: &[String], leap: &str) -> Result<()> {
    let output = std::process::Command::new(&prefix[0]).args(&prefix[1..]).args(["date", "+%s"]).output();
    let text = String::from_utf8_lossy(&output.or_broken("starting date")?.stdout).into_owned();
    let shown: i64 = text.trim().parse().or_broken("reading the leapt clock")?;
    let now = std::time::UNIX_EPOCH.elapsed().or_broken("reading the clock")?.as_secs();
    let days = (shown - i64::try_from(now).unwrap_or(0) + 43_200).div_euclid(86_400);
    match leap.trim_end_matches('d').parse::<i64>() {
        Ok(wanted) if days == wanted => Ok(()),
        Ok(_) | Err(_) => {
            Err(ScriptError::SetupFailed(format!("the clock is off by {days} days, not {leap}")))
        }
    }
}
