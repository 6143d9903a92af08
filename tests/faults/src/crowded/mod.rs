//! Three members, each on a small disk of its own, are under a steady load while another program fills one disk or all three.
//!
//! One full disk must cost only its member. With three, writes must fail with an error that names a member. In either case no read
//! fails, nothing that was acknowledged is lost, and all members recover soon after the space is back.
//!
//! A member goes on for a while in the files that its log has preallocated. It has *met* its full disk once it says so, or once more
//! was written than those files hold.

mod load;

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use raftmap::Clerk;
use raftmap::admin;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use self::load::{EndedWrite, Load, VALUE_BYTES};
use crate::ballast::Ballast;
use crate::cluster::MemberLayout;
use crate::device;
use crate::error::{Result, ScriptError, SetupContext};
use crate::process::raftmap_program;
use crate::tools::{self, Tool};

/// About the smallest disk that xfs accepts.
const DISK_BYTES: u64 = 320 << 20;
/// The log bound. It is small, so that the load passes the preallocated files within seconds.
const LOG_BYTES: u64 = 4 << 20;
const SETUP_TIMEOUT: Duration = Duration::from_secs(30);
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// With one full disk, every write that begins this long after the disk became full must succeed.
const REFUSAL_TIME_MAX: Duration = Duration::from_secs(2);
/// All members must have recovered this long after the space is back.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(10);
/// The disks stay full for at least this long after they were met.
const OBSERVATION_TIME: Duration = Duration::from_secs(4);
/// The disks stay full for at most this long.
const FULL_TIME_MAX: Duration = Duration::from_secs(20);

/// Selects runs. Each flag that is left out stands for all its values.
#[derive(Debug, clap::Args)]
pub(crate) struct CrowdedArgs {
    /// Only this file system
    #[arg(long, value_enum)]
    fs: Option<FileSystem>,
    /// Only a map that is kept there
    #[arg(long, value_enum)]
    map: Option<MapPlace>,
    /// Only with this disk full
    #[arg(long, value_enum)]
    full: Option<FullDisks>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum FileSystem {
    Ext4,
    Xfs,
    Btrfs,
}

impl FileSystem {
    fn mkfs_tool(self) -> Tool {
        match self {
            Self::Ext4 => tools::MKFS_EXT4,
            Self::Xfs => tools::MKFS_XFS,
            Self::Btrfs => tools::MKFS_BTRFS,
        }
    }

    fn make(self, image: &Path) -> Result<()> {
        match self {
            Self::Ext4 => device::make_ext4(image, DISK_BYTES),
            Self::Xfs => device::make_xfs(image, DISK_BYTES),
            Self::Btrfs => device::make_btrfs(image, DISK_BYTES),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum MapPlace {
    Memory,
    Tables,
}

impl MapPlace {
    /// The election timeouts are long enough that a busy machine does not change the leader.
    fn serve_flags(self) -> &'static [&'static str] {
        match self {
            Self::Memory => &["--memory=1GiB", "--election-min=600ms", "--election-max=1200ms"],
            Self::Tables => &["--memory=32MiB", "--election-min=600ms", "--election-max=1200ms"],
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum FullDisks {
    Follower,
    Leader,
    All,
}

pub(crate) fn run(args: &CrowdedArgs) -> Result<()> {
    for fs in selected(args.fs) {
        tools::require_root_and_tools(&[tools::MOUNT, tools::FALLOCATE, fs.mkfs_tool()])?;
    }
    tools::require_device("/dev/loop-control")?;
    raftmap_program()?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().enable_all().build().or_broken("starting a runtime")?;

    let (mut runs, mut red, mut without_verdict) = (0, 0, 0);
    for fs in selected(args.fs) {
        for map in selected(args.map) {
            for full in selected(args.full) {
                let mut figures = Vec::new();
                let verdict = runtime.block_on(run_once(fs, map, full, &mut figures));

                runs += 1;
                match verdict {
                    Ok(()) => {}
                    Err(ScriptError::CheckFailed(_)) => red += 1,
                    Err(ScriptError::SetupFailed(_) | ScriptError::Skipped(_)) => without_verdict += 1,
                }
                let name = format!("{fs:?} {map:?} {full:?}").to_lowercase();
                let verdict = verdict.map_or_else(|error| error.to_string(), |()| "green".into());
                println!("{name}: {}: {verdict}", figures.join("; "));
            }
        }
    }

    match (red, without_verdict) {
        (0, 0) => Ok(()),
        (0, _) => Err(ScriptError::SetupFailed(format!("{without_verdict} of {runs} runs"))),
        _ => Err(ScriptError::CheckFailed(format!("{red} of {runs} runs"))),
    }
}

fn selected<T: ValueEnum>(only: Option<T>) -> Vec<T> {
    only.map_or_else(|| T::value_variants().to_vec(), |only| vec![only])
}

/// Makes one run, and adds to `figures` what it has measured.
async fn run_once(fs: FileSystem, map: MapPlace, full: FullDisks, figures: &mut Vec<String>) -> Result<()> {
    let scratch = tempfile::tempdir().or_broken("making a place")?;
    let (mut members, _disks) = MemberLayout::on_disks(scratch.path(), 3, |image| fs.make(image))?;
    members.log_bytes = LOG_BYTES;
    members.serve_flags = map.serve_flags();
    let mut processes = members.start_all()?;
    let clerk = members.clerk(SETUP_TIMEOUT)?;
    let mut load = Load::start(&clerk).await?;
    wait_until_settled(&members, &clerk, &load, map).await?;

    let leader = members.leader().await?;
    let full_ids = match full {
        FullDisks::Follower => vec![leader % 3 + 1],
        FullDisks::Leader => vec![leader],
        FullDisks::All => vec![1, 2, 3],
    };
    let ballast = fill_disks(&members, &full_ids).await?;
    let full_at = Instant::now();
    let met_after = wait_while_full(&members, &load, &full_ids, full_at).await?;

    // A write that waits for space must not be rescued by the cleanup.
    let paused = load.pause().await;
    let writes = writes_since(&load, full_at);
    figures.push(describe_full_time(&full_ids, full_at, met_after, &writes));
    ballast.into_iter().try_for_each(Ballast::remove)?;
    drop(paused);

    let recovery = wait_for_recovery(&members, &clerk, &load, RECOVERY_TIME_MAX).await;
    if let Ok(took) = recovery {
        figures.push(format!("recovered in {:.1} s", took.as_secs_f64()));
    }

    // The gravest failure is reported first.
    for (id, process) in &mut processes {
        if let Some(status) = process.try_exit() {
            let log = process.stderr();
            let last_line = log.lines().next_back().unwrap_or_default();
            return Err(ScriptError::CheckFailed(format!("member {id} ended with {status}: {last_line}")));
        }
    }
    figures.push(format!("{} reads", load.record().reads));
    load.stop_and_read_back().await?;
    recovery.map_err(|why| ScriptError::CheckFailed(format!("ten seconds after the cleanup, {why}")))?;
    check_maps_are_equal(&members).await?;

    match full {
        FullDisks::Follower | FullDisks::Leader => check_writes_went_on(&writes, full_at)?,
        FullDisks::All if met_after.is_some() => check_refusal_names_member(&writes)?,
        FullDisks::All => {}
    }
    match met_after {
        Some(_) => Ok(()),
        None => Err(ScriptError::SetupFailed("too little was written to meet the full disk".into())),
    }
}

/// Waits until all members keep up with the load, and have the map where the run wants it.
async fn wait_until_settled(members: &MemberLayout, clerk: &Clerk, load: &Load, map: MapPlace) -> Result<()> {
    let begin = Instant::now();
    for dir in members.dirs.values() {
        let has_tables = || file_bytes(dir, |name| name.starts_with("table-")) > 0;
        while has_tables() != (map == MapPlace::Tables) {
            if begin.elapsed() > SETUP_TIMEOUT {
                return Err(ScriptError::SetupFailed(format!("the map is not in {map:?}")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    wait_for_recovery(members, clerk, load, SETUP_TIMEOUT).await.map(drop).or_broken("before the fault")
}

/// Fills the disks of the members `ids`, all at once.
async fn fill_disks(members: &MemberLayout, ids: &[u64]) -> Result<Vec<Ballast>> {
    let start = |id| {
        let disk = members.dirs[id].with_file_name("");
        spawn_blocking(move || Ballast::fill(&disk))
    };
    let mut ballast = Vec::new();
    for filling in Vec::from_iter(ids.iter().map(start)) {
        ballast.push(filling.await.or_broken("filling a disk")??);
    }
    Ok(ballast)
}

/// Waits until the members `ids` have met their full disks and were observed since. With three full disks, also waits for an error
/// that names a member. Returns how long it took to meet the disks, or `None` if that has not happened.
async fn wait_while_full(
    members: &MemberLayout,
    load: &Load,
    ids: &[u64],
    full_at: Instant,
) -> Result<Option<Duration>> {
    // The files that the log keeps for reuse have temporary names.
    let is_log = |name: &str| !name.starts_with("table-") && !name.starts_with("snap-");
    let log_bytes = ids.iter().map(|id| file_bytes(&members.dirs[id], is_log)).max().unwrap_or(0);
    if log_bytes == 0 {
        return Err(ScriptError::SetupFailed("the member has no log".into()));
    }

    let is_one_disk = ids.len() == 1;
    let mut met_after = None;
    while full_at.elapsed() < FULL_TIME_MAX {
        sleep(POLL_INTERVAL).await;
        let writes = writes_since(load, full_at);
        let acked = writes.iter().filter(|write| write.failure.is_none()).count();

        let has_passed_log = (acked * VALUE_BYTES) as u64 > log_bytes;
        let is_noticed =
            if is_one_disk { says_no_space(members, ids[0]).await } else { acked < writes.len() };
        if met_after.is_none() && (has_passed_log || is_noticed) {
            met_after = Some(full_at.elapsed());
        }

        let is_observed = met_after.is_some_and(|met_after| full_at.elapsed() > met_after + OBSERVATION_TIME);
        let is_decided = if is_one_disk {
            is_observed || check_writes_went_on(&writes, full_at).is_err()
        } else {
            is_observed && check_refusal_names_member(&writes).is_ok()
        };
        if is_decided {
            break;
        }
    }
    Ok(met_after)
}

async fn says_no_space(members: &MemberLayout, id: u64) -> bool {
    let status = admin::status(members.addresses[&id], &members.options(), STATUS_TIMEOUT).await;
    status.is_ok_and(|status| status.no_space)
}

/// Returns how long it takes until new keys are stored, one failure is tolerated and all members have caught up. If that does not
/// happen within `limit`, the error says what is missing.
async fn wait_for_recovery(
    members: &MemberLayout,
    clerk: &Clerk,
    load: &Load,
    limit: Duration,
) -> std::result::Result<Duration, String> {
    let begin = Instant::now();
    let clerk = clerk.with_deadline(STATUS_TIMEOUT);
    let mut missing = "the cluster has only just recovered".to_owned();
    loop {
        sleep(POLL_INTERVAL).await;
        let outcome = check_is_sound(members, &clerk, &writes_since(load, begin)).await;
        match outcome {
            _ if begin.elapsed() > limit => return Err(outcome.err().unwrap_or(missing)),
            Ok(()) => return Ok(begin.elapsed()),
            Err(why) => missing = why,
        }
    }
}

async fn check_is_sound(
    members: &MemberLayout,
    clerk: &Clerk,
    writes: &[EndedWrite],
) -> std::result::Result<(), String> {
    let latest = writes.iter().rfind(|write| write.is_new_key).ok_or("no write of a new key has ended")?;
    if let Some(failure) = &latest.failure {
        return Err(format!("a write fails: {failure}"));
    }

    let committed = clerk.read_index().await.map_err(|error| format!("a read fails: {error}"))?;
    let tolerates = clerk.members().await.map_err(|error| format!("no leader answers: {error}"))?.tolerates;
    if tolerates != Some(1) {
        return Err(format!("the cluster tolerates {tolerates:?} failures"));
    }

    for (id, address) in &members.addresses {
        let status = admin::status(*address, &members.options(), STATUS_TIMEOUT).await;
        let status = status.map_err(|error| format!("member {id} is silent: {error}"))?;
        if status.applied.0 < committed || status.no_space {
            let (applied, no_space) = (status.applied, status.no_space);
            return Err(format!("member {id} is at {applied} of {committed}, with no_space {no_space}"));
        }
    }
    Ok(())
}

/// Checks that all members come to the same map, once the load has ended.
async fn check_maps_are_equal(members: &MemberLayout) -> Result<()> {
    let begin = Instant::now();
    loop {
        let mut digests = Vec::new();
        for (id, address) in &members.addresses {
            let digest = admin::digest(*address, &members.options(), SETUP_TIMEOUT).await;
            digests.push(digest.map_err(|error| ScriptError::CheckFailed(format!("member {id}: {error}")))?);
        }

        if digests.iter().all(|digest| *digest == digests[0]) {
            return Ok(());
        }
        if begin.elapsed() > RECOVERY_TIME_MAX {
            return Err(ScriptError::CheckFailed(format!("the members' maps differ: {digests:?}")));
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn check_writes_went_on(writes: &[EndedWrite], full_at: Instant) -> Result<()> {
    for write in writes.iter().filter(|write| write.began > full_at + REFUSAL_TIME_MAX) {
        if let Some(failure) = &write.failure {
            let seconds = (write.began - full_at).as_secs_f64();
            return Err(ScriptError::CheckFailed(format!(
                "a write that began after {seconds:.1} s fails: {failure}"
            )));
        }
    }
    Ok(())
}

/// Checks the latest write of a new key. Earlier ones may have failed otherwise, while the members still hoped for space.
fn check_refusal_names_member(writes: &[EndedWrite]) -> Result<()> {
    let latest = writes.iter().rfind(|write| write.is_new_key);
    match latest.and_then(|write| write.failure.as_deref()) {
        Some(failure) if names_member(failure) => Ok(()),
        Some(failure) => Err(ScriptError::CheckFailed(format!("the error names no member: {failure}"))),
        None => Err(ScriptError::CheckFailed("new keys are not refused on three full disks".into())),
    }
}

/// Returns whether `message` has a member's id, as in "node 2" or "members 1, 2 and 3".
fn names_member(message: &str) -> bool {
    let words = Vec::from_iter(message.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty()));
    words.windows(2).any(|pair| matches!(pair, ["node" | "nodes" | "member" | "members", "1" | "2" | "3"]))
}

fn writes_since(load: &Load, since: Instant) -> Vec<EndedWrite> {
    load.record().writes.iter().filter(|write| write.began >= since).cloned().collect()
}

fn describe_full_time(
    ids: &[u64],
    full_at: Instant,
    met_after: Option<Duration>,
    writes: &[EndedWrite],
) -> String {
    let failed = writes.iter().filter(|write| write.failure.is_some()).count();
    let slowest = writes.iter().map(|write| write.took).max().unwrap_or_default();
    let met = met_after.map_or("not met".into(), |after| format!("met after {:.1} s", after.as_secs_f64()));
    format!(
        "disks {ids:?} full for {:.1} s, {met}; {} writes stored, {failed} failed, slowest {:.2} s",
        full_at.elapsed().as_secs_f64(),
        writes.len() - failed,
        slowest.as_secs_f64(),
    )
}

/// Returns the size of the files in `dir` whose names are `wanted`.
fn file_bytes(dir: &Path, wanted: impl Fn(&str) -> bool) -> u64 {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    let wanted = files.filter(|file| wanted(&file.file_name().to_string_lossy()));
    wanted.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_id_after_a_word_for_a_member_names_one() {
        assert!(names_member("the disk of node 2, which has 17 bytes"));
        assert!(names_member("members 1, 2 and 3 have no space"));
        assert!(!names_member("give that node more memory: 3 of 2 bytes are used"));
        assert!(!names_member("no space left for the log"));
    }
}
