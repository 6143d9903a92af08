//! Power cuts of a private map that has outgrown its memory, and so writes, merges and unlinks tables throughout. The device
//! and the cuts are those of [`crate::power_cut`].

mod check;
mod files;
mod history;
mod load;

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use raftmap::OpenOptions;
use raftmap::storage::random::SplitMix64;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use self::files::TableChange;
use self::history::WriteHistory;
use self::load::Recording;
use crate::block_log::BlockLog;
use crate::device::{self, FileSystemKind, LoggedDevice};
use crate::error::{Result, ScriptError, SetupContext};
use crate::image::{DiskImage, PowerCut, UnflushedWrites};
use crate::ledger::BlockLogPosition;
use crate::power_cut::{create_scratch_dir, mount_cut};
use crate::skipped_syncs::SkippedSync;
use crate::{evidence, process};

const CUTS_PER_RECORDING: u64 = 50;
const CUTS_OF_CONTROL: u64 = 10;
/// A cut that aims at an open or at a change of the tables lies within this many block writes of it.
const CUT_DISTANCE_MAX: u64 = 16;
/// The map's directory on the device.
const MAP_DIR: &str = "map";

/// The arguments of `tables`.
#[derive(Debug, clap::Args)]
pub(crate) struct TablesArgs {
    /// The file system
    #[arg(long, value_enum, default_value = "ext4")]
    fs: FileSystemKind,
    /// Cuts of the honest disk
    #[arg(long, default_value_t = 200)]
    cuts: u64,
    /// Draws the load and the cuts
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Bytes of memory that the map is given
    #[arg(long, default_value_t = 1 << 20)]
    memory: u64,
    /// Open the map for each write, so that the cuts fall into opens and closes
    #[arg(long)]
    short_runs: bool,
    /// Where evidence of a red cut is kept
    #[arg(long, value_name = "DIR", default_value = "target/faults")]
    keep: PathBuf,
}

/// The expected state against which a cut is checked.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TablesLedger {
    memory: u64,
    history: WriteHistory,
}

/// The device as a cut left it. The next recording begins on it, so that the power fails again during recovery.
struct CutTablesDevice {
    /// The directory that holds the image, `left.raw`.
    place: TempDir,
    history: WriteHistory,
}

/// Sums over recordings.
#[derive(Debug, Default)]
struct Tally {
    cuts: u64,
    red: u64,
    /// Cuts in a recording that began on the image of an earlier cut.
    second: u64,
    /// This field and the next two count the cuts that left a table, an unfinished temporary file, and a superseded table.
    with_tables: u64,
    with_unfinished: u64,
    with_superseded: u64,
    /// This field and the next two count the changes of the tables between the first and the last cut of each recording.
    written: usize,
    merged: usize,
    unlinked: usize,
    /// The writes that were acknowledged before a cut, summed over all cuts.
    checked: usize,
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cuts, red, second, with_tables, with_unfinished, with_superseded, .. } = self;
        let Self { written, merged, unlinked, checked, .. } = self;
        write!(
            f,
            "{red} of {cuts} cuts red ({second} second); {with_tables} left tables, {with_unfinished} unfinished files, \
             {with_superseded} superseded tables; between the cuts {written} tables written, {merged} merges, \
             {unlinked} unlinks; {checked} acknowledged writes checked"
        )
    }
}

/// Runs the `tables` script: the cuts, and then the negative control.
pub(crate) fn run(args: &TablesArgs) -> Result<()> {
    device::require_power_cut_tools(args.fs)?;
    process::raftmap_program()?;
    let (fs, begin) = (args.fs.name(), Instant::now());
    let (mut tally, mut seed, mut left) = (Tally::default(), args.seed, None);
    while tally.cuts < args.cuts {
        let cuts = CUTS_PER_RECORDING.min(args.cuts - tally.cuts);
        left = record_and_check_cuts(args, None, seed, cuts, left, &mut tally)?;
        println!("{fs} through seed {seed}, {:.0} s: {tally}", begin.elapsed().as_secs_f64());
        if tally.red > 0 {
            return Err(ScriptError::CheckFailed(format!("{} cuts, seed {seed}", tally.red)));
        }
        seed += 1;
    }
    let mut control = Tally::default();
    record_and_check_cuts(args, Some(SkippedSync::LazyFsync), seed, CUTS_OF_CONTROL, None, &mut control)?;
    println!("{fs} control {}: {} of {} cuts red", SkippedSync::LazyFsync.name(), control.red, control.cuts);
    if control.red == 0 {
        return Err(ScriptError::CheckFailed("the control lost nothing: the cuts prove nothing".into()));
    }
    if tally.with_tables == 0 || [tally.written, tally.merged, tally.unlinked].contains(&0) {
        return Err(ScriptError::SetupFailed("no table, no merge or no unlink lay between the cuts".into()));
    }
    println!("{fs}: {tally}");
    Ok(())
}

/// Makes one recording, and checks its cuts. The recording begins on `left` if there is one, and otherwise returns one of its own
/// cuts for the next recording to begin on.
fn record_and_check_cuts(
    args: &TablesArgs,
    lie: Option<SkippedSync>,
    seed: u64,
    cuts: u64,
    left: Option<CutTablesDevice>,
    tally: &mut Tally,
) -> Result<Option<CutTablesDevice>> {
    let (work, is_second) = (create_scratch_dir()?, left.is_some());
    let recording = record_load(args, lie, seed, left, work.path())?;
    let log = BlockLog::read(&work.path().join("log.raw"))?;
    let mut cuts = draw_cuts(&recording, seed, cuts);
    cuts.sort_by_key(|cut| DiskImage::entries_needed_for(&log, cut));
    tally.written += count_changes_between_cuts(&recording, &cuts, TableChange::Written);
    tally.merged += count_changes_between_cuts(&recording, &cuts, TableChange::Merged);
    tally.unlinked += count_changes_between_cuts(&recording, &cuts, TableChange::Unlinked);
    let ledger = TablesLedger { memory: args.memory, history: recording.history };
    let mut image = DiskImage::read(&work.path().join("base.raw"))?;
    let mut next = None;
    for (nth, cut) in cuts.iter().enumerate() {
        image.apply_log_until(&log, DiskImage::entries_needed_for(&log, cut))?;
        tally.second += u64::from(is_second);
        let superseded_before = tally.with_superseded;
        match check_cut(&image, &log, cut, &ledger, work.path(), tally)? {
            // The next recording begins on a cut that left superseded tables, since recovery then has the most to do. If there is
            // no such cut, it begins on the middle one.
            Ok(history) => {
                let is_wanted =
                    tally.with_superseded > superseded_before || next.is_none() && nth >= cuts.len() / 2;
                if is_wanted && !is_second {
                    let scratch = create_scratch_dir()?;
                    image.write_cut(&log, cut, &scratch.path().join("left.raw"))?;
                    next = Some(CutTablesDevice { place: scratch, history });
                }
            }
            Err(message) => {
                if lie.is_none() || tally.red == 0 {
                    println!(
                        "  {} {} {cut:?}: {message}",
                        args.fs.name(),
                        lie.map_or("honest", SkippedSync::name)
                    );
                }
                if lie.is_none() {
                    let dir = args.keep.join(format!("tables-{}-{seed}", args.fs.name()));
                    evidence::save_failed_cut(&dir, work.path(), &ledger, cut, &message)?;
                }
                tally.red += 1;
            }
        }
    }
    Ok(next)
}

/// Runs the load on a logged device below `work`.
fn record_load(
    args: &TablesArgs,
    lie: Option<SkippedSync>,
    seed: u64,
    left: Option<CutTablesDevice>,
    work: &Path,
) -> Result<Recording> {
    let image = left.as_ref().map(|left| left.place.path().join("left.raw"));
    let device = LoggedDevice::start(args.fs, image.as_deref(), work)?;
    let (dir, options) = (device.dir().join(MAP_DIR), OpenOptions::new().memory(args.memory));
    let runtime = tokio::runtime::Runtime::new().or_broken("starting a runtime")?;
    runtime.block_on(load::run(
        &dir,
        device.open_block_log()?,
        &options,
        if args.short_runs { load::SHORT_RUNS } else { load::LONG_RUNS },
        lie,
        seed,
        left.map(|left| left.history),
    ))
}

/// Of eight cuts, two lie anywhere, one at an acknowledgement, one in an open, and four near a change of the tables: a
/// written table, a merge twice, and an unlink.
fn draw_cuts(recording: &Recording, seed: u64, cuts: u64) -> Vec<PowerCut> {
    let Recording { history, changes, begin, opens, end } = recording;
    let mut random = SplitMix64(seed ^ 0x0c07);
    let acks: Vec<BlockLogPosition> =
        history.0.iter().flatten().map(|write| write.acked).filter(|at| *at > 0).collect();
    let near = |wanted: TableChange, random: &mut SplitMix64| {
        let seen: Vec<_> = changes.seen.iter().filter(|(_, change)| *change == wanted).collect();
        random
            .pick(&seen)
            .map(|(at, _)| (at + random.below(2 * CUT_DISTANCE_MAX)).saturating_sub(CUT_DISTANCE_MAX))
    };
    let cut = |nth| {
        let aimed = match nth % 8 {
            0 | 4 => near(TableChange::Merged, &mut random),
            1 => near(TableChange::Written, &mut random),
            2 => near(TableChange::Unlinked, &mut random),
            3 => random.pick(&acks).copied(),
            5 => random.pick(opens).map(|at| at + random.below(2 * CUT_DISTANCE_MAX)),
            _ => None,
        };
        let at = aimed.unwrap_or_else(|| begin + random.below(end - begin + 1)).clamp(*begin, *end);
        let tear = match random.below(10) {
            0..3 => UnflushedWrites::Ordered,
            3..5 => UnflushedWrites::Torn,
            _ => UnflushedWrites::Subset,
        };
        PowerCut { at: usize::try_from(at).unwrap_or(usize::MAX), tear, seed: random.draw() }
    };
    (0..cuts).map(cut).collect()
}

/// The number of `wanted` changes between the first cut and the last.
fn count_changes_between_cuts(recording: &Recording, cuts: &[PowerCut], wanted: TableChange) -> usize {
    let moments = || cuts.iter().map(|cut| cut.at as BlockLogPosition);
    let range = moments().min().unwrap_or(0)..moments().max().unwrap_or(0);
    recording.changes.seen.iter().filter(|(at, change)| *change == wanted && range.contains(at)).count()
}

/// Makes one cut, and counts what it left. The result is that of [`check::check_surviving_writes`].
fn check_cut(
    image: &DiskImage,
    log: &BlockLog,
    cut: &PowerCut,
    ledger: &TablesLedger,
    work: &Path,
    tally: &mut Tally,
) -> Result<std::result::Result<WriteHistory, String>> {
    let (scratch, at) = (work.join("cut"), cut.at as BlockLogPosition);
    let _mounted = mount_cut(image, log, cut, &scratch)?;
    let dir = scratch.join(MAP_DIR);
    let tables = files::list_tables(&dir);
    tally.cuts += 1;
    tally.with_tables += u64::from(!tables.is_empty());
    tally.with_unfinished += u64::from(files::has_temporary_file(&dir));
    tally.with_superseded += u64::from(files::has_superseded(&tables));
    tally.checked += ledger.history.acked_count(at);
    let options = OpenOptions::new().memory(ledger.memory);
    Ok(check::check_surviving_writes(&process::raftmap_program()?, &dir, &options, &ledger.history, at))
}

/// Repeats the failed cuts that were saved in `dir`, and checks them against `ledger`.
pub(crate) fn replay(dir: &Path, ledger: &TablesLedger) -> Result<()> {
    evidence::replay(dir, |image, log, cut| {
        Ok(check_cut(image, log, cut, ledger, dir, &mut Tally::default())?.err().unwrap_or_default())
    })
}
