//! The files that reproduce a failed power cut: the device's initial image, its block log, the ledger and the cuts.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::block_log::BlockLog;
use crate::error::{Result, ScriptError, SetupContext};
use crate::image::{DiskImage, PowerCut};
use crate::tools;

/// Copies the recording in `work` and its ledger to `dir`, and adds a cut that failed with `message`.
pub(crate) fn save_failed_cut(
    dir: &Path,
    work: &Path,
    ledger: &impl Serialize,
    cut: &PowerCut,
    message: &str,
) -> Result<()> {
    fs::create_dir_all(dir).or_broken("keeping evidence")?;
    if !dir.join("ledger.json").exists() {
        for name in ["base.raw", "log.raw"] {
            let (from, to) = (work.join(name).display().to_string(), dir.join(name).display().to_string());
            tools::run("cp", &["--sparse=always", &from, &to])?;
        }
        let text = serde_json::to_vec(ledger).or_broken("writing the ledger")?;
        fs::write(dir.join("ledger.json"), text).or_broken("writing the ledger")?;
    }
    let mut file = File::options()
        .append(true)
        .create(true)
        .open(dir.join("cuts.json"))
        .or_broken("keeping evidence")?;
    let text = serde_json::to_string(&(cut, message)).or_broken("keeping evidence")?;
    writeln!(file, "{text}").or_broken("keeping evidence")?;
    println!("  kept; again with: cargo faults replay {}", dir.display());
    Ok(())
}

/// The ledger that was kept in `dir`.
pub(crate) fn load_ledger<L: DeserializeOwned>(dir: &Path) -> Result<L> {
    let text = fs::read(dir.join("ledger.json")).or_broken("reading the ledger")?;
    serde_json::from_slice(&text).or_broken("reading the ledger")
}

/// Repeats the cuts that were saved in `dir`. `judge` describes a cut's violations, or returns an empty string if it has none.
pub(crate) fn replay(
    dir: &Path,
    judge: impl Fn(&DiskImage, &BlockLog, &PowerCut) -> Result<String>,
) -> Result<()> {
    tools::require_root_and_tools(&[tools::MOUNT])?;
    let log = BlockLog::read(&dir.join("log.raw"))?;
    let cuts = fs::read_to_string(dir.join("cuts.json")).or_broken("reading the cuts")?;
    let mut red = 0;
    for text in cuts.lines() {
        let (cut, _): (PowerCut, String) = serde_json::from_str(text).or_broken("reading the cuts")?;
        let mut image = DiskImage::read(&dir.join("base.raw"))?;
        image.apply_log_until(&log, DiskImage::entries_needed_for(&log, &cut))?;
        let message = judge(&image, &log, &cut)?;
        println!("{cut:?}: {}", if message.is_empty() { "green" } else { &message });
        red += usize::from(!message.is_empty());
    }
    match red {
        0 => Ok(()),
        _ => Err(ScriptError::CheckFailed(format!("{red} cuts"))),
    }
}
