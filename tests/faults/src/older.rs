//! A member returns and needs entries that the others evicted from memory long ago, and the leader's disk reads them slowly or
//! not at all. Clients must not notice: the leader keeps its term, and writes are answered.

use std::fs::{self, OpenOptions};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use raftmap::Clerk;

use crate::device;
use crate::error::{Result, Scenery, Stop};
use crate::process::{Ended, Members, Process, STORAGE};
use crate::tools;
use crate::work::Work;

const CALL: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(40);
const DISK: u64 = 256 << 20;
/// With it, segments take 8 MiB, and the entries below leave the heap before a snapshot replaces them.
const LOG_BYTES: u64 = 32 << 20;
const OLD: usize = 2_500;
const OLD_BYTES: usize = 8_000;
/// Bytes a second that the slow disk gives back.
const SLOW: u64 = 1 << 20;
/// How long the others are watched.
const WATCHED: Duration = Duration::from_secs(20);

/// The read fault to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Reading {
    /// 1 MiB a second, as a volume at its base rate
    Slow,
    /// One block is rotten, and the file system says so
    Unreadable,
}

pub(crate) fn run(reading: Reading) -> Result<()> {
    tools::need(&[tools::MOUNT, tools::MKFS_EXT4, tools::MKFS_BTRFS])?;
    tools::need_device("/dev/loop-control")?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().enable_all().build().or_broken("starting a runtime")?;
    let place = tempfile::tempdir().or_broken("making a place")?;
    runtime.block_on(comes_back(reading, place.path()))
}

async fn comes_back(reading: Reading, place: &Path) -> Result<()> {
    let (mut members, _disks) = Members::on_disks(place, 3, |image| match reading {
        Reading::Slow => device::make_ext4(image, DISK),
        Reading::Unreadable => device::make_btrfs(image, DISK),
    })?;
    members.log_bytes = LOG_BYTES;
    // Before the processes, so that it goes after them: only an empty group can be removed.
    let group;
    let mut processes = members.start_all()?;
    let (clerk, mut work) = (members.clerk(PATIENCE)?, Work::default());
    work.write(&clerk).await.map_err(|error| Stop::Broken(format!("the cluster does not serve: {error}")))?;
    let leader = members.leader().await?;
    let away = leader % 3 + 1;
    processes.remove(&away);
    write_old(&clerk).await?;

    let dir = &members.dirs[&leader];
    tools::run("sync", &["-f", &dir.display().to_string()])?;
    group = match reading {
        Reading::Slow => Some(Group::make(fs::metadata(dir).or_broken("looking at the disk")?.dev())?),
        Reading::Unreadable => {
            rot(&place.join(format!("{leader}.raw")))?;
            None
        }
    };
    forget(dir)?;
    if let (Some(group), Some(process)) = (&group, processes.get(&leader)) {
        group.enter(process)?;
    }
    let term = term(&members).await?;
    let back = members.start(away, &[])?;
    let (begin, clerk) = (Instant::now(), members.clerk(CALL)?);
    let before = (work.acked, work.failed);
    while begin.elapsed() < WATCHED {
        let _counted = work.write(&clerk).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    processes.insert(away, back);
    for (id, process) in &mut processes {
        let Some(ended) = process.ended() else { continue };
        let said = process.said()?;
        let last = said.lines().next_back().unwrap_or("nothing");
        // Whose disk is damaged may stop, if it says so.
        let in_words = ended == Ended::Code(STORAGE) && last.contains("cannot be read");
        if reading == Reading::Slow || *id != leader || !in_words {
            return Err(Stop::Red(format!("member {id} ended with {ended:?}; last line: {last}")));
        }
        println!("the leader stopped with the message: {last}");
    }
    let (good, bad) = (work.acked - before.0, work.failed - before.1);
    let risen = self::term(&members).await? - term;
    println!("{reading:?}: {good} writes answered within a second, {bad} not; the term rose by {risen}");
    if bad * 10 > good || risen > 1 {
        return Err(Stop::Red("the others notice that the leader reads".into()));
    }
    work.reads_back(&members.clerk(PATIENCE)?).await
}

/// Values that each have a mark of their own.
async fn write_old(clerk: &Clerk) -> Result<()> {
    let mut writes = tokio::task::JoinSet::new();
    for nth in 0..OLD {
        while writes.len() >= 32 {
            written(writes.join_next().await)?;
        }
        let clerk = clerk.clone();
        writes.spawn(async move { clerk.put(format!("old-{}", nth % 200), value(nth)).await });
    }
    while !writes.is_empty() {
        written(writes.join_next().await)?;
    }
    Ok(())
}

fn written<T>(
    ended: Option<std::result::Result<std::result::Result<T, raftmap::Error>, tokio::task::JoinError>>,
) -> Result<()> {
    match ended {
        Some(Ok(Ok(_))) | None => Ok(()),
        Some(Ok(Err(error))) => Err(Stop::Broken(format!("writing old entries: {error}"))),
        Some(Err(error)) => Err(Stop::Broken(format!("writing old entries: {error}"))),
    }
}

fn value(nth: usize) -> Vec<u8> {
    let mut value = mark(nth).into_bytes();
    value.resize(OLD_BYTES, b'.');
    value
}

fn mark(nth: usize) -> String {
    format!("[old entry {nth:06}]")
}

async fn term(members: &Members) -> Result<u64> {
    let leader = members.addresses[&members.leader().await?];
    let status = raftmap::admin::status(leader, &members.options(), PATIENCE).await;
    status
        .map(|status| status.term.0)
        .map_err(|error| Stop::Red(format!("the leader does not answer: {error}")))
}

/// Changes a byte in the marker of an early entry, directly on the device.
fn rot(image: &Path) -> Result<()> {
    const STEP: usize = 1 << 20;
    let doing = "looking for an entry on the device";
    let file = OpenOptions::new().read(true).write(true).open(image).or_broken(doing)?;
    let (mark, mut window, mut at, mut found) = (mark(3).into_bytes(), Vec::new(), 0, false);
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
    found.then_some(()).ok_or(Stop::Broken("the old entry is not on the device".into()))
}

/// Drops the segments from the page cache, except for the active segment and the spare after it.
fn forget(dir: &Path) -> Result<()> {
    let files = fs::read_dir(dir).or_broken("listing a member's files")?.flatten().map(|file| file.path());
    let mut segments: Vec<PathBuf> =
        files.filter(|file| file.extension().is_some_and(|kind| kind == "wal")).collect();
    segments.sort();
    segments.truncate(segments.len().saturating_sub(2));
    segments.iter().try_for_each(|segment| {
        tools::run("dd", &[&format!("if={}", segment.display()), "iflag=nocache", "count=0"])
    })
}

/// A cgroup whose members read slowly from one device, version 1 or 2.
struct Group(PathBuf);

impl Group {
    fn make(device: u64) -> Result<Self> {
        let (major, minor) = ((device >> 8) & 0xFFF, (device & 0xFF) | ((device >> 12) & 0xFFF00));
        let old = Path::new("/sys/fs/cgroup/blkio");
        let (root, file, limit) = match old.exists() {
            true => (old, "blkio.throttle.read_bps_device", format!("{major}:{minor} {SLOW}")),
            false => (Path::new("/sys/fs/cgroup"), "io.max", format!("{major}:{minor} rbps={SLOW}")),
        };
        let group = Self(root.join(format!("raftmap-faults-{}", std::process::id())));
        let made = fs::create_dir(&group.0).and_then(|()| fs::write(group.0.join(file), limit));
        made.map(|()| group)
            .map_err(|error| Stop::Skipped(format!("cgroups do not slow disks here: {error}")))
    }

    fn enter(&self, process: &Process) -> Result<()> {
        fs::write(self.0.join("cgroup.procs"), process.pid().to_string()).or_broken("slowing a member's disk")
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        let _left = fs::remove_dir(&self.0);
    }
}
