//! A member returns and needs entries that the others evicted from memory long ago, and the leader's disk reads them slowly or
//! not at all. Clients must hardly notice: there is at most one election, and writes are answered.

use std::fs::{self, OpenOptions};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use raftmap::Clerk;
use support::RunningProcess;

use crate::cluster::MemberLayout;
use crate::device::{self, Mounted};
use crate::error::{Result, ScriptError, SetupContext};
use crate::process::is_storage_exit;
use crate::tools;
use crate::work::CheckedWorkload;

const CALL_TIMEOUT: Duration = Duration::from_secs(1);
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(40);
const DISK_BYTES: u64 = 256 << 20;
/// The log bound. It gives segments of 8 MiB, and lets the old entries be evicted from memory before a snapshot compacts them.
const LOG_BYTES: u64 = 32 << 20;
/// Members stagger their first snapshots. Only this member takes its own late enough to keep all old entries in its log.
const LEADER: u64 = 1;
const OLD_ENTRIES: usize = 2_500;
const OLD_VALUE_BYTES: usize = 8_000;
const SLOW_READ_BYTES_PER_SECOND: u64 = 1 << 20;
/// The bytes that the leader must read from its slow disk for a run to count. Sending only a snapshot reads fewer.
const SLOW_READ_BYTES_MIN: u64 = 4 << 20;
/// How long clients write after the absent member has returned.
const OBSERVATION_TIME: Duration = Duration::from_secs(20);

/// The read fault to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ReadFault {
    /// 1 MiB a second, as a volume at its base rate
    Slow,
    /// One block is rotten, and the device says so
    Unreadable,
}

pub(crate) fn run(reading: ReadFault) -> Result<()> {
    tools::require_root_and_tools(&[tools::MOUNT, tools::MKFS_EXT4, tools::MKFS_BTRFS])?;
    tools::require_device("/dev/loop-control")?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().enable_all().build().or_broken("starting a runtime")?;
    let scratch = tempfile::tempdir().or_broken("making a place")?;
    runtime.block_on(check_catch_up_from_faulty_disk(reading, scratch.path()))
}

async fn check_catch_up_from_faulty_disk(reading: ReadFault, scratch: &Path) -> Result<()> {
    let leader_image = scratch.join(format!("{LEADER}.raw"));
    let medium = scratch.join("medium.raw");
    let _medium = match reading {
        ReadFault::Slow => None,
        ReadFault::Unreadable => Some(place_on_checksummed_medium(&leader_image, &medium)?),
    };
    let (mut members, _disks) =
        MemberLayout::on_disks(scratch, 3, |image| device::make_ext4(image, DISK_BYTES))?;
    members.log_bytes = LOG_BYTES;
    // The cgroup is declared before the processes, so that it is dropped after them: only an empty cgroup can be removed.
    let group;
    let mut processes = members.start_all()?;
    let (clerk, mut work) = (members.clerk(SCENARIO_TIMEOUT)?, CheckedWorkload::default());
    work.write(&clerk)
        .await
        .map_err(|error| ScriptError::SetupFailed(format!("the cluster does not serve: {error}")))?;
    let leader = clerk.transfer_leadership(Some(LEADER)).await.or_broken("choosing the leader")?;
    let away = leader % 3 + 1;
    processes.remove(&away);
    write_old_entries(&clerk).await?;

    let dir = &members.dirs[&leader];
    tools::run("sync", &["-f", &dir.display().to_string()])?;
    group = match reading {
        ReadFault::Slow => Some(ReadThrottleCgroup::create(device_number(dir)?)?),
        ReadFault::Unreadable => {
            tools::run("sync", &["-f", &leader_image.display().to_string()])?;
            corrupt_old_entry(&medium)?;
            tools::run("dd", &[&format!("if={}", leader_image.display()), "iflag=nocache", "count=0"])?;
            None
        }
    };
    drop_segments_from_page_cache(dir)?;
    if let (Some(group), Some(process)) = (&group, processes.get(&leader)) {
        group.add_process(process)?;
    }
    let term = leader_term(&members).await?;
    let back = members.start(away, &[])?;
    let (begin, clerk) = (Instant::now(), members.clerk(CALL_TIMEOUT)?);
    let before = (work.acked, work.failed);
    while begin.elapsed() < OBSERVATION_TIME {
        let _counted = work.write(&clerk).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    processes.insert(away, back);
    for (id, process) in &mut processes {
        let Some(ended) = process.try_exit() else { continue };
        let output = process.stderr();
        let last = output.lines().next_back().unwrap_or("nothing");
        // The leader with the damaged disk may stop, if its last message gives the reason.
        let in_words = is_storage_exit(ended) && last.contains("cannot be read");
        if reading == ReadFault::Slow || *id != leader || !in_words {
            return Err(ScriptError::CheckFailed(format!(
                "member {id} ended with {ended}; last line: {last}"
            )));
        }
        println!("the leader stopped with the message: {last}");
    }
    let (good, bad) = (work.acked - before.0, work.failed - before.1);
    let risen = self::leader_term(&members).await? - term;
    println!("{reading:?}: {good} writes answered within a second, {bad} not; the term rose by {risen}");
    if bad * 10 > good || risen > 1 {
        return Err(ScriptError::CheckFailed("the others notice that the leader reads".into()));
    }
    work.check_read_back(&members.clerk(SCENARIO_TIMEOUT)?).await?;
    require_fault_was_hit(group.as_ref(), &processes[&leader])
}

/// Makes `image` a link to a file on a new btrfs, whose own image is `medium`. Once a byte of `medium` is changed, btrfs refuses
/// to read it, and so the disk in `image` has a bad block.
fn place_on_checksummed_medium(image: &Path, medium: &Path) -> Result<Mounted> {
    let at = medium.with_extension("mounted");
    device::make_btrfs(medium, 2 * DISK_BYTES)?;
    let mounted = Mounted::mount(medium, &at)?;
    std::os::unix::fs::symlink(at.join("disk.raw"), image).or_broken("linking a disk image")?;
    Ok(mounted)
}

/// A run shows nothing if the returning member has caught up without the leader's reading the old entries from its disk.
fn require_fault_was_hit(throttle: Option<&ReadThrottleCgroup>, leader: &RunningProcess) -> Result<()> {
    let was_hit = match throttle {
        Some(throttle) => {
            let bytes = throttle.bytes_read()?;
            println!("the leader read {} KiB from its slow disk", bytes >> 10);
            bytes >= SLOW_READ_BYTES_MIN
        }
        None => leader.stderr().contains("cannot be read"),
    };
    was_hit.then_some(()).ok_or(ScriptError::SetupFailed("the leader has not read the old entries".into()))
}

/// Writes [`OLD_ENTRIES`] values, each with a unique marker by which it can be found on the device.
async fn write_old_entries(clerk: &Clerk) -> Result<()> {
    let mut writes = tokio::task::JoinSet::new();
    for nth in 0..OLD_ENTRIES {
        while writes.len() >= 32 {
            check_write_result(writes.join_next().await)?;
        }
        let clerk = clerk.clone();
        writes.spawn(async move { clerk.put(format!("old-{}", nth % 200), value(nth)).await });
    }
    while !writes.is_empty() {
        check_write_result(writes.join_next().await)?;
    }
    Ok(())
}

fn check_write_result<T>(
    ended: Option<std::result::Result<std::result::Result<T, raftmap::Error>, tokio::task::JoinError>>,
) -> Result<()> {
    match ended {
        Some(Ok(Ok(_))) | None => Ok(()),
        Some(Ok(Err(error))) => Err(ScriptError::SetupFailed(format!("writing old entries: {error}"))),
        Some(Err(error)) => Err(ScriptError::SetupFailed(format!("writing old entries: {error}"))),
    }
}

fn value(nth: usize) -> Vec<u8> {
    let mut value = entry_marker(nth).into_bytes();
    value.resize(OLD_VALUE_BYTES, b'.');
    value
}

fn entry_marker(nth: usize) -> String {
    format!("[old entry {nth:06}]")
}

async fn leader_term(members: &MemberLayout) -> Result<u64> {
    let leader = members.addresses[&members.leader().await?];
    let status = raftmap::admin::status(leader, &members.options(), SCENARIO_TIMEOUT).await;
    status
        .map(|status| status.term.0)
        .map_err(|error| ScriptError::CheckFailed(format!("the leader does not answer: {error}")))
}

/// Changes a byte in the marker of an early entry, directly on the device.
fn corrupt_old_entry(image: &Path) -> Result<()> {
    const STEP: usize = 1 << 20;
    let doing = "looking for an entry on the device";
    let file = OpenOptions::new().read(true).write(true).open(image).or_broken(doing)?;
    let (mark, mut window, mut at, mut found) = (entry_marker(3).into_bytes(), Vec::new(), 0, false);
    let reader = &file;
    loop {
        let kept = window.len();
        let read = reader.take(STEP as u64).read_to_end(&mut window).or_broken(doing)?;
        for place in
            window.windows(mark.len()).enumerate().filter(|(_, bytes)| *bytes == mark).map(|(at, _)| at)
        {
            file.write_all_at(b"{", at + place as u64).or_broken(doing)?;
            found = true;
        }
        if read == 0 {
            break;
        }
        let gone = (kept + read).saturating_sub(mark.len() - 1);
        window.drain(..gone);
        at += gone as u64;
    }
    found.then_some(()).ok_or(ScriptError::SetupFailed("the old entry is not on the device".into()))
}

/// Drops the segments from the page cache, except for the active segment and the spare after it.
fn drop_segments_from_page_cache(dir: &Path) -> Result<()> {
    let files = fs::read_dir(dir).or_broken("listing a member's files")?.flatten().map(|file| file.path());
    let mut segments: Vec<PathBuf> =
        files.filter(|file| file.extension().is_some_and(|kind| kind == "wal")).collect();
    segments.sort();
    segments.truncate(segments.len().saturating_sub(2));
    segments.iter().try_for_each(|segment| {
        tools::run("dd", &[&format!("if={}", segment.display()), "iflag=nocache", "count=0"])
    })
}

/// The device that holds `dir`, as `major:minor`.
fn device_number(dir: &Path) -> Result<String> {
    let device = fs::metadata(dir).or_broken("looking at the disk")?.dev();
    let (major, minor) = ((device >> 8) & 0xFFF, (device & 0xFF) | ((device >> 12) & 0xFFF00));
    Ok(format!("{major}:{minor}"))
}

/// The bytes that have been read from a block device. The kernel's third counter has them in sectors.
fn bytes_read_from_device(device: &str) -> Result<u64> {
    let counters =
        fs::read_to_string(format!("/sys/dev/block/{device}/stat")).or_broken("reading a disk's counters")?;
    let sectors = counters.split_whitespace().nth(2).unwrap_or_default();
    Ok(sectors.parse::<u64>().or_broken("reading a disk's counters")? * 512)
}

/// A cgroup, v1 or v2, that throttles its processes' reads from one device.
struct ReadThrottleCgroup {
    dir: PathBuf,
    device: String,
    bytes_read_before: u64,
}

impl ReadThrottleCgroup {
    fn create(device: String) -> Result<Self> {
        let old = Path::new("/sys/fs/cgroup/blkio");
        let (root, file, limit) = match old.exists() {
            true => (old, "blkio.throttle.read_bps_device", format!("{device} {SLOW_READ_BYTES_PER_SECOND}")),
            false => {
                (Path::new("/sys/fs/cgroup"), "io.max", format!("{device} rbps={SLOW_READ_BYTES_PER_SECOND}"))
            }
        };
        let dir = root.join(format!("raftmap-faults-{}", std::process::id()));
        let group = Self { dir, bytes_read_before: bytes_read_from_device(&device)?, device };
        let made = fs::create_dir(&group.dir).and_then(|()| fs::write(group.dir.join(file), limit));
        made.map(|()| group)
            .map_err(|error| ScriptError::Skipped(format!("cgroups do not slow disks here: {error}")))
    }

    /// The bytes read from the device since this cgroup was created.
    fn bytes_read(&self) -> Result<u64> {
        Ok(bytes_read_from_device(&self.device)? - self.bytes_read_before)
    }

    fn add_process(&self, process: &RunningProcess) -> Result<()> {
        fs::write(self.dir.join("cgroup.procs"), process.pid().to_string())
            .or_broken("slowing a member's disk")
    }
}

impl Drop for ReadThrottleCgroup {
    fn drop(&mut self) {
        let _left = fs::remove_dir(&self.dir);
    }
}
