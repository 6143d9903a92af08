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
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use self::files::Change;
use self::history::History;
use self::load::Recording;
use crate::block_log::BlockLog;
use crate::device::{self, Kind, Logged};
use crate::error::{Result, Scenery, Stop};
use crate::image::{Cut, Image, Tear};
use crate::ledger::Moment;
use crate::liar::Lie;
use crate::power_cut::{mount_cut, place};
use crate::random::Random;
use crate::{evidence, process};

const CUTS_PER_RECORDING: u64 = 50;
const CUTS_OF_CONTROL: u64 = 10;
/// A cut that aims at an open or at a change of the tables lies within this many block writes of it.
const NEAR: u64 = 16;
/// The map's directory on the device.
const MAP: &str = "map";

/// The arguments of `tables`.
#[derive(Debug, clap::Args)]
pub(crate) struct Asked {
    /// The file system
    #[arg(long, value_enum, default_value = "ext4")]
    fs: Kind,
    /// Cuts of the honest disk
    #[arg(long, default_value_t = 200)]
    cuts: u64,
    /// Draws the load and the cuts
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Bytes of memory that the map is given
    #[arg(long, default_value_t = 1 << 20)]
    memory: u64,
    /// Where evidence of a red cut is kept
    #[arg(long, value_name = "DIR", default_value = "target/faults")]
    keep: PathBuf,
}

/// The expected state against which a cut is checked.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Ledger {
    memory: u64,
    history: History,
}

/// The device as a cut left it, for the next recording to begin with: the power fails again during recovery.
struct Left {
    /// Holds `left.raw`.
    place: TempDir,
    history: History,
}

/// Sums over recordings.
#[derive(Debug, Default)]
struct Tally {
    cuts: u64,
    red: u64,
    /// Cuts on a device that an earlier cut had left.
    second: u64,
    /// Cuts that left a table, an unfinished temporary file, a superseded table.
    with_tables: u64,
    with_unfinished: u64,
    with_superseded: u64,
    /// Changes of the tables between the first and the last cut of a recording.
    written: usize,
    merged: usize,
    unlinked: usize,
    /// Acknowledged writes that were due at a cut, over all cuts.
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

/// Runs what is asked for.
pub(crate) fn run(asked: &Asked) -> Result<()> {
    device::need(asked.fs)?;
    process::program()?;
    let (fs, begin) = (asked.fs.name(), Instant::now());
    let (mut tally, mut seed, mut left) = (Tally::default(), asked.seed, None);
    while tally.cuts < asked.cuts {
        let cuts = CUTS_PER_RECORDING.min(asked.cuts - tally.cuts);
        left = one_recording(asked, None, seed, cuts, left, &mut tally)?;
        println!("{fs} through seed {seed}, {:.0} s: {tally}", begin.elapsed().as_secs_f64());
        if tally.red > 0 {
            return Err(Stop::Red(format!("{} cuts, seed {seed}", tally.red)));
        }
        seed += 1;
    }
    let mut control = Tally::default();
    one_recording(asked, Some(Lie::LazyFsync), seed, CUTS_OF_CONTROL, None, &mut control)?;
    println!("{fs} control {}: {} of {} cuts red", Lie::LazyFsync.name(), control.red, control.cuts);
    if control.red == 0 {
        return Err(Stop::Red("the control lost nothing: the cuts prove nothing".into()));
    }
    if tally.with_tables == 0 || [tally.written, tally.merged, tally.unlinked].contains(&0) {
        return Err(Stop::Broken("no table, no merge or no unlink lay between the cuts".into()));
    }
    println!("{fs}: {tally}");
    Ok(())
}

/// One recording and its cuts. It begins with `left`; without that, it returns one of its own cuts.
fn one_recording(
    asked: &Asked,
    lie: Option<Lie>,
    seed: u64,
    cuts: u64,
    left: Option<Left>,
    tally: &mut Tally,
) -> Result<Option<Left>> {
    let (work, is_second) = (place()?, left.is_some());
    let recording = record(asked, lie, seed, left, work.path())?;
    let log = BlockLog::read(&work.path().join("log.raw"))?;
    let mut cuts = draw(&recording, seed, cuts);
    cuts.sort_by_key(|cut| Image::base(&log, cut));
    tally.written += between(&recording, &cuts, Change::Written);
    tally.merged += between(&recording, &cuts, Change::Merged);
    tally.unlinked += between(&recording, &cuts, Change::Unlinked);
    let ledger = Ledger { memory: asked.memory, history: recording.history };
    let mut image = Image::read(&work.path().join("base.raw"))?;
    let mut next = None;
    for (nth, cut) in cuts.iter().enumerate() {
        image.advance(&log, Image::base(&log, cut))?;
        tally.second += u64::from(is_second);
        let superseded_before = tally.with_superseded;
        match one_cut(&image, &log, cut, &ledger, work.path(), tally)? {
            // Recovery has most to do beside superseded tables. Failing such a cut, the middle one serves.
            Ok(history) => {
                let is_wanted =
                    tally.with_superseded > superseded_before || next.is_none() && nth >= cuts.len() / 2;
                if is_wanted && !is_second {
                    let place = place()?;
                    image.write_cut(&log, cut, &place.path().join("left.raw"))?;
                    next = Some(Left { place, history });
                }
            }
            Err(words) => {
                if lie.is_none() || tally.red == 0 {
                    println!("  {} {} {cut:?}: {words}", asked.fs.name(), lie.map_or("honest", Lie::name));
                }
                if lie.is_none() {
                    let dir = asked.keep.join(format!("tables-{}-{seed}", asked.fs.name()));
                    evidence::keep(&dir, work.path(), &ledger, cut, &words)?;
                }
                tally.red += 1;
            }
        }
    }
    Ok(next)
}

/// Runs the load on a logged device below `work`.
fn record(asked: &Asked, lie: Option<Lie>, seed: u64, left: Option<Left>, work: &Path) -> Result<Recording> {
    let image = left.as_ref().map(|left| left.place.path().join("left.raw"));
    let device = Logged::start(asked.fs, image.as_deref(), work)?;
    let (dir, options) = (device.dir().join(MAP), OpenOptions::new().memory(asked.memory));
    let runtime = tokio::runtime::Runtime::new().or_broken("starting a runtime")?;
    runtime.block_on(load::run(&dir, device.log()?, &options, lie, seed, left.map(|left| left.history)))
}

/// Of eight cuts, two lie anywhere, one at an acknowledgement, one in an open, and four near a change of the tables: a
/// written table, a merge twice, and an unlink.
fn draw(recording: &Recording, seed: u64, cuts: u64) -> Vec<Cut> {
    let Recording { history, changes, begin, opens, end } = recording;
    let mut random = Random::new(seed ^ 0x0c07);
    let acks: Vec<Moment> =
        history.0.iter().flatten().map(|write| write.acked).filter(|at| *at > 0).collect();
    let near = |wanted: Change, random: &mut Random| {
        let seen: Vec<_> = changes.seen.iter().filter(|(_, change)| *change == wanted).collect();
        random.pick(&seen).map(|(at, _)| (at + random.below(2 * NEAR)).saturating_sub(NEAR))
    };
    let cut = |nth| {
        let aimed = match nth % 8 {
            0 | 4 => near(Change::Merged, &mut random),
            1 => near(Change::Written, &mut random),
            2 => near(Change::Unlinked, &mut random),
            3 => random.pick(&acks).copied(),
            5 => random.pick(opens).map(|at| at + random.below(2 * NEAR)),
            _ => None,
        };
        let at = aimed.unwrap_or_else(|| begin + random.below(end - begin + 1)).clamp(*begin, *end);
        let tear = match random.below(10) {
            0..3 => Tear::Ordered,
            3..5 => Tear::Torn,
            _ => Tear::Subset,
        };
        Cut { at: usize::try_from(at).unwrap_or(usize::MAX), tear, seed: random.next() }
    };
    (0..cuts).map(cut).collect()
}

/// The number of such changes between the first cut and the last.
fn between(recording: &Recording, cuts: &[Cut], wanted: Change) -> usize {
    let moments = || cuts.iter().map(|cut| cut.at as Moment);
    let range = moments().min().unwrap_or(0)..moments().max().unwrap_or(0);
    recording.changes.seen.iter().filter(|(at, change)| *change == wanted && range.contains(at)).count()
}

/// Makes one cut, and counts what it left. The result is that of [`check::survivors`].
fn one_cut(
    image: &Image,
    log: &BlockLog,
    cut: &Cut,
    ledger: &Ledger,
    work: &Path,
    tally: &mut Tally,
) -> Result<std::result::Result<History, String>> {
    let (place, at) = (work.join("cut"), cut.at as Moment);
    let _mounted = mount_cut(image, log, cut, &place)?;
    let dir = place.join(MAP);
    let tables = files::tables(&dir);
    tally.cuts += 1;
    tally.with_tables += u64::from(!tables.is_empty());
    tally.with_unfinished += u64::from(files::has_unfinished(&dir));
    tally.with_superseded += u64::from(files::has_superseded(&tables));
    tally.checked += ledger.history.acked(at);
    let options = OpenOptions::new().memory(ledger.memory);
    Ok(check::survivors(&process::program()?, &dir, &options, &ledger.history, at))
}

/// Repeats the red cuts that were kept in `dir` with `ledger`.
pub(crate) fn replay(dir: &Path, ledger: &Ledger) -> Result<()> {
    evidence::replay(dir, |image, log, cut| {
        Ok(one_cut(image, log, cut, ledger, dir, &mut Tally::default())?.err().unwrap_or_default())
    })
}
