//! Power cuts of a whole cluster on one real file system. A *recording* logs the block writes of a run under load. For each
//! *cut*, the device is rebuilt as a power cut at one point of that log would leave it, and is then mounted, recovered and
//! checked against the ledger.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use raftmap::storage::random::SplitMix64;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use crate::block_log::BlockLog;
use crate::check::Violation;
use crate::device::{self, FileSystemKind, LoggedDevice, Mounted};
use crate::error::{Result, ScriptError, SetupContext};
use crate::image::{DiskImage, PowerCut, UnflushedWrites};
use crate::ledger::{BlockLogPosition, Ledger, SharedLedger};
use crate::skipped_syncs::SkippedSync;
use crate::{check, elections, evidence, load, restart};

const CUTS_PER_RECORDING: u64 = 50;
/// The number of cuts in each recording of a negative control.
const CUTS_PER_CONTROL: u64 = 60;
/// The most recordings that a negative control may take to lose an acknowledged write or vote.
const RECORDINGS_PER_CONTROL: u64 = 10;
/// The number of a negative control's failing cuts that are printed.
const CONTROL_FAILURES_PRINTED: u64 = 2;
/// The cluster is restarted and checked after one cut in this many.
const CUTS_PER_RESTART: u64 = 10;
/// The fewest log segments that a recording must use to be conclusive.
const SEGMENTS_MIN: u64 = 4;

/// The arguments of `power-cut`.
#[derive(Debug, clap::Args)]
pub(crate) struct PowerCutArgs {
    /// The file system
    #[arg(long, value_enum, default_value = "ext4")]
    fs: FileSystemKind,
    /// Cuts of the honest disk
    #[arg(long, default_value_t = 200)]
    cuts: u64,
    /// Which control runs with them; all three where it is not given
    #[arg(long, value_enum)]
    control: Option<Control>,
    /// Only ordered and torn cuts, without subsets of the unflushed writes
    #[arg(long)]
    ordered: bool,
    /// Draws the load and the cuts
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Seconds of load in each recording
    #[arg(long, default_value_t = 6)]
    seconds: u64,
    /// Results are added to this file, a JSON line each
    #[arg(long, value_name = "FILE")]
    tally: Option<PathBuf>,
    /// Where evidence of a red cut is kept
    #[arg(long, value_name = "DIR", default_value = "target/faults")]
    keep: PathBuf,
}

/// The negative control, a disk that skips syncs, which runs after the cuts of the correct disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Control {
    None,
    LazyFsync,
    NoDirFsync,
    NoVoteSync,
}

impl PowerCutArgs {
    fn skipped_syncs(&self) -> Vec<SkippedSync> {
        match self.control {
            None => SkippedSync::ALL.into(),
            Some(Control::None) => vec![],
            Some(Control::LazyFsync) => vec![SkippedSync::LazyFsync],
            Some(Control::NoDirFsync) => vec![SkippedSync::NoDirFsync],
            Some(Control::NoVoteSync) => vec![SkippedSync::NoVoteSync],
        }
    }
}

/// The device after a cut, on which the next recording begins, so that the power fails again during recovery.
struct CutDevice {
    image: PathBuf,
    ledger: Ledger,
    /// The directory that holds `image`, and is deleted on drop.
    _place: TempDir,
}

/// The counts of one recording, which are one line of the `--tally` file, or the sums of several recordings.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Tally {
    fs: String,
    control: String,
    seed: u64,
    cuts: u64,
    subsets: u64,
    /// Cuts in a recording that began on the image of an earlier cut.
    #[serde(default)]
    second: u64,
    /// Cuts with a violation of any kind.
    red: u64,
    /// Cuts that lost an acknowledged write or the votes of an election.
    lost: u64,
    restarts: u64,
    acked: u64,
    /// The writes that were acknowledged before a cut, summed over all cuts.
    checked: u64,
    elected: u64,
    crashes: u64,
    segments: u64,
    /// Purged segments that were reused. Older tally files lack this field.
    #[serde(default)]
    recycled: u64,
    snapshots: u64,
    block_writes: u64,
    seconds: f64,
}

impl Tally {
    fn add(&mut self, other: &Self) {
        self.cuts += other.cuts;
        self.subsets += other.subsets;
        self.second += other.second;
        self.red += other.red;
        self.lost += other.lost;
        self.restarts += other.restarts;
        self.acked += other.acked;
        self.checked += other.checked;
        self.elected += other.elected;
        self.crashes += other.crashes;
        self.segments += other.segments;
        self.recycled += other.recycled;
        self.snapshots += other.snapshots;
        self.block_writes += other.block_writes;
        self.seconds += other.seconds;
    }
}

/// Runs the `power-cut` script: the cuts, and then the negative controls.
pub(crate) fn run(args: &PowerCutArgs) -> Result<()> {
    device::require_power_cut_tools(args.fs)?;
    elections::install();
    let mut sum = Tally::default();
    let (mut seed, mut left) = (args.seed, None);
    while sum.cuts < args.cuts {
        let cuts = CUTS_PER_RECORDING.min(args.cuts - sum.cuts);
        let tally = record_and_check_cuts(args, None, seed, cuts, &mut left)?;
        println!("{}", format_tally(&tally));
        append_tally(args, &tally)?;
        sum.add(&tally);
        if tally.red > 0 {
            return Err(ScriptError::CheckFailed(format!(
                "{} of {} cuts, seed {seed}",
                tally.red, tally.cuts
            )));
        }
        seed += 1;
    }
    if sum.cuts > 0 && sum.recycled == 0 {
        return Err(ScriptError::SetupFailed(
            "no segment was recycled: ask for more --seconds or --cuts".into(),
        ));
    }
    for lie in args.skipped_syncs() {
        run_negative_control(args, lie)?;
    }
    println!(
        "{} cuts on {}, 0 red, {} acknowledged writes found again",
        sum.cuts,
        args.fs.name(),
        sum.checked
    );
    print_totals(args)
}

/// Cuts the power of a disk that skips the sync `lie`, and fails unless some cut detects a loss.
fn run_negative_control(args: &PowerCutArgs, lie: SkippedSync) -> Result<()> {
    let mut sum = Tally::default();
    for nth in 0..RECORDINGS_PER_CONTROL {
        let tally = record_and_check_cuts(args, Some(lie), args.seed + nth, CUTS_PER_CONTROL, &mut None)?;
        println!("{}", format_tally(&tally));
        append_tally(args, &tally)?;
        sum.add(&tally);
        if sum.lost > 0 {
            return Ok(());
        }
    }
    Err(ScriptError::CheckFailed(format!(
        "the control {} lost nothing in {} cuts: the cuts prove nothing",
        lie.name(),
        sum.cuts
    )))
}

fn format_tally(tally: &Tally) -> String {
    let Tally { fs, control, seed, cuts, subsets, red, lost, restarts, acked, elected, crashes, .. } = tally;
    format!(
        "{fs} {control} seed {seed}: {red} of {cuts} cuts red, {lost} with a loss ({subsets} subsets, {} second, {restarts} restarts); \
         {acked} acknowledged, {elected} elections, {crashes} crashes, {} segments, {} recycled, {} snapshots, \
         {} block writes; {:.1} s",
        tally.second, tally.segments, tally.recycled, tally.snapshots, tally.block_writes, tally.seconds
    )
}

fn append_tally(args: &PowerCutArgs, tally: &Tally) -> Result<()> {
    let Some(path) = &args.tally else { return Ok(()) };
    if let Some(folder) = path.parent() {
        fs::create_dir_all(folder).or_broken("making the tally's folder")?;
    }
    let mut file = File::options().append(true).create(true).open(path).or_broken("opening the tally")?;
    let text = serde_json::to_string(tally).or_broken("writing the tally")?;
    writeln!(file, "{text}").or_broken("writing the tally")
}

/// Prints the totals of the `--tally` file, which includes earlier runs.
fn print_totals(args: &PowerCutArgs) -> Result<()> {
    let Some(path) = &args.tally else { return Ok(()) };
    let text = fs::read_to_string(path).or_broken("reading the tally")?;
    let mut sums = std::collections::BTreeMap::<(String, String), Tally>::new();
    for tally in text.lines().filter_map(|line| serde_json::from_str::<Tally>(line).ok()) {
        sums.entry((tally.fs.clone(), tally.control.clone())).or_default().add(&tally);
    }
    for ((fs, control), sum) in sums {
        println!(
            "total {fs} {control}: {} of {} cuts red, {} with a loss; {} subsets, {} second, {} restarts, {} acknowledged writes checked",
            sum.red, sum.cuts, sum.lost, sum.subsets, sum.second, sum.restarts, sum.checked
        );
    }
    Ok(())
}

/// A directory in memory if possible, because there are many cuts and the images are large.
pub(crate) fn create_scratch_dir() -> Result<TempDir> {
    let memory = Path::new("/dev/shm");
    let scratch = if memory.is_dir() { memory } else { Path::new("/tmp") };
    tempfile::Builder::new().prefix("raftmap-faults-").tempdir_in(scratch).or_broken("making a place")
}

/// Makes one recording, and checks its cuts. The recording begins on the device in `left` if there is one, and otherwise stores
/// its middle cut there.
fn record_and_check_cuts(
    args: &PowerCutArgs,
    lie: Option<SkippedSync>,
    seed: u64,
    cuts: u64,
    left: &mut Option<CutDevice>,
) -> Result<Tally> {
    let begin = Instant::now();
    let work = create_scratch_dir()?;
    let second = left.take();
    let (ledger, segments, snapshots) = record_load(args, lie, seed, second.as_ref(), work.path())?;
    let log = BlockLog::read(&work.path().join("log.raw"))?;
    if !load::has_enough_activity(&ledger) || segments < SEGMENTS_MIN {
        let (acked, elected) =
            (ledger.new_acknowledgement_positions().len(), ledger.new_election_positions().len());
        return Err(ScriptError::SetupFailed(format!(
            "too little happened to count: {acked} writes, {elected} elections, {segments} segments, {snapshots} snapshots"
        )));
    }
    let mut tally = Tally {
        fs: args.fs.name().into(),
        control: lie.map_or("none", SkippedSync::name).into(),
        seed,
        acked: ledger.new_acknowledgement_positions().len() as u64,
        elected: ledger.new_election_positions().len() as u64,
        crashes: ledger.crashes,
        recycled: ledger.recycled,
        segments,
        snapshots,
        block_writes: log.entries.iter().filter(|entry| entry.length > 0).count() as u64,
        ..Tally::default()
    };
    let mut image = DiskImage::read(&work.path().join("base.raw"))?;
    for (nth, cut) in (1..).zip(draw_cuts(args, lie, &ledger, &log, seed, cuts)) {
        image.apply_log_until(&log, DiskImage::entries_needed_for(&log, &cut))?;
        let restarts = lie.is_none() && nth % CUTS_PER_RESTART == 0;
        let broken = check_cut(&image, &log, &cut, &ledger, work.path(), restarts)?;
        tally.cuts += 1;
        tally.subsets += u64::from(cut.tear == UnflushedWrites::Subset);
        tally.second += u64::from(second.is_some());
        if second.is_none() && nth == cuts.div_ceil(2) {
            *left = Some(save_cut_device(&image, &log, &cut, &ledger)?);
        }
        tally.restarts += u64::from(restarts);
        tally.checked +=
            ledger.acked.iter().filter(|acked| acked.at <= cut.at as BlockLogPosition).count() as u64;
        if broken.is_empty() {
            continue;
        }
        tally.red += 1;
        tally.lost += u64::from(broken.iter().any(|broken| matches!(broken, Violation::Lost(_))));
        if lie.is_none() || tally.red <= CONTROL_FAILURES_PRINTED {
            println!("  {} {} {cut:?}: {}", args.fs.name(), tally.control, join_violations(&broken));
        }
        if lie.is_none() {
            let dir = args.keep.join(format!("{}-{seed}", args.fs.name()));
            evidence::save_failed_cut(&dir, work.path(), &ledger, &cut, &join_violations(&broken))?;
        }
    }
    tally.seconds = begin.elapsed().as_secs_f64();
    Ok(tally)
}

fn save_cut_device(image: &DiskImage, log: &BlockLog, cut: &PowerCut, ledger: &Ledger) -> Result<CutDevice> {
    let scratch = create_scratch_dir()?;
    let path = scratch.path().join("left.raw");
    image.write_cut(log, cut, &path)?;
    Ok(CutDevice {
        image: path,
        ledger: ledger.clone().after_power_cut(cut.at as BlockLogPosition),
        _place: scratch,
    })
}

/// Runs the load on a logged device in `work`. Returns the ledger, member 1's highest segment id, and the number of snapshots.
fn record_load(
    args: &PowerCutArgs,
    lie: Option<SkippedSync>,
    seed: u64,
    left: Option<&CutDevice>,
    work: &Path,
) -> Result<(Ledger, u64, u64)> {
    let device = LoggedDevice::start(args.fs, left.map(|left| left.image.as_path()), work)?;
    let book =
        SharedLedger::new(device.open_block_log()?, left.map(|left| left.ledger.clone()).unwrap_or_default());
    let ledger = load::run(&device.dir(), lie, seed, Duration::from_secs(args.seconds), &book)?;
    let names = fs::read_dir(device.dir().join("1")).or_broken("listing a member's directory")?;
    let names = names.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    let ids = names.filter_map(|name| name.strip_prefix("seg-")?.strip_suffix(".wal").map(str::to_owned));
    let segments = ids.filter_map(|id| u64::from_str_radix(&id, 16).ok()).max().unwrap_or(0);
    let made: std::collections::BTreeSet<_> = ledger
        .shown
        .iter()
        .filter(|shown| shown.at > 0 && shown.snapshot > 0)
        .map(|shown| (shown.node, shown.snapshot))
        .collect();
    Ok((ledger, segments, made.len() as u64))
}

/// Draws the cuts, sorted by the number of log entries that each needs applied to the image.
fn draw_cuts(
    args: &PowerCutArgs,
    lie: Option<SkippedSync>,
    ledger: &Ledger,
    log: &BlockLog,
    seed: u64,
    cuts: u64,
) -> Vec<PowerCut> {
    let mut random = SplitMix64(seed ^ 0x0c07);
    let end = ledger.end.min(log.entries.len() as u64);
    let mut drawn: Vec<PowerCut> = draw_cut_positions(ledger, end, cuts, &mut random)
        .into_iter()
        .map(|at| {
            let tear = match random.below(10) {
                0..3 => UnflushedWrites::Ordered,
                3..5 => UnflushedWrites::Torn,
                _ if args.ordered || lie.is_some() => UnflushedWrites::Ordered,
                _ => UnflushedWrites::Subset,
            };
            PowerCut { at: usize::try_from(at.min(end)).unwrap_or(usize::MAX), tear, seed: random.draw() }
        })
        .collect();
    drawn.sort_by_key(|cut| DiskImage::entries_needed_for(log, cut));
    drawn
}

/// When to cut: a third anywhere, a third at an acknowledgement, and a third at an election; half of the latter a few writes
/// later. Inherited records are not targeted, because they all lie at position 0.
fn draw_cut_positions(
    ledger: &Ledger,
    end: BlockLogPosition,
    cuts: u64,
    random: &mut SplitMix64,
) -> Vec<BlockLogPosition> {
    let (acked, elected) = (ledger.new_acknowledgement_positions(), ledger.new_election_positions());
    let moment = |nth| {
        let promise = match nth % 3 {
            0 => None,
            1 => random.pick(&acked),
            _ => random.pick(&elected),
        };
        match promise {
            Some(at) => at + random.below(2) * random.below(6),
            None => random.below(end + 1),
        }
    };
    (0..cuts).map(moment).collect()
}

/// Mounts the device at `scratch` as `cut` left it.
pub(crate) fn mount_cut(
    image: &DiskImage,
    log: &BlockLog,
    cut: &PowerCut,
    scratch: &Path,
) -> Result<Mounted> {
    let path = scratch.with_file_name(format!("cut-{}-{:x}.raw", cut.at, cut.seed));
    image.write_cut(log, cut, &path)?;
    let mounted = Mounted::mount(&path, scratch)?;
    // The loop device keeps the unlinked file until the unmount.
    fs::remove_file(&path).or_broken("removing an image")?;
    Ok(mounted)
}

/// Mounts the device as `cut` left it, and returns the violations. With `restarts`, the cluster is also restarted and checked.
fn check_cut(
    image: &DiskImage,
    log: &BlockLog,
    cut: &PowerCut,
    ledger: &Ledger,
    work: &Path,
    restarts: bool,
) -> Result<Vec<Violation>> {
    let scratch = work.join("cut");
    let mounted = mount_cut(image, log, cut, &scratch)?;
    let at = cut.at as BlockLogPosition;
    let mut broken = check::find_violations_on_disk(&scratch, ledger, at);
    if restarts && broken.is_empty() {
        broken = restart::find_violations_after_restart(&scratch, ledger, at)?;
    }
    drop(mounted);
    Ok(broken)
}

fn join_violations(broken: &[Violation]) -> String {
    broken.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

/// Repeats the failed cuts that were saved in `dir`.
pub(crate) fn replay(dir: &Path) -> Result<()> {
    let ledger: Ledger = evidence::load_ledger(dir)?;
    evidence::replay(dir, |image, log, cut| {
        Ok(join_violations(&check_cut(image, log, cut, &ledger, dir, true)?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ledger::Election;

    #[test]
    fn power_cuts_are_placed_at_the_elections_of_the_current_recording() {
        let elected = |at| Election { at, term: at, node: 1 };
        let before = Ledger { elected: (1..100).map(elected).collect(), ..Ledger::default() };
        let mut ledger = before.after_power_cut(50);
        ledger.elected.push(elected(1_000));
        let drawn = draw_cut_positions(&ledger, 2_000, 300, &mut SplitMix64(1));
        let at_elections: Vec<BlockLogPosition> = drawn.into_iter().skip(2).step_by(3).collect();
        assert!(at_elections.iter().all(|at| (1_000..1_006).contains(at)), "{at_elections:?}");
    }
}
