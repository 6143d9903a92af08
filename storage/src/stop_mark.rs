//! The stop mark: an empty file whose name says where the log ended at its last orderly stop.
//!
//! The mark detects an incomplete copy of a data directory. The log's files are preallocated and written in place, so a
//! tool that compares sizes and times may skip a file that has changed. The copy would then hold an older log that
//! looks intact. But no tool skips a new name, and recovery refuses a log that ends before its mark.
//!
//! A log never shrinks below a byte that was durable, so every mark stays true. An old mark therefore need not be
//! removed before the log continues.

use std::path::Path;

use crate::fs::{File, Fs};
use crate::lsn::Lsn;
use crate::segment::IoFailure;
use crate::types::DiskId;

const PREFIX: &str = "end-";

/// Returns the name of the mark for a log that ends at `end`, in the directory with the id `disk`. The name is
/// `end-<disk id>-<LSN>`, in 32 and 16 hex digits.
pub(crate) fn file_name(disk: DiskId, end: Lsn) -> String {
    format!("{PREFIX}{:032x}-{:016x}", u128::from_be_bytes(disk.0), end.0)
}

/// Returns the disk id and the LSN in a mark's name, or `None` for any name that [`file_name`] does not produce.
pub(crate) fn parse_file_name(name: &str) -> Option<(DiskId, Lsn)> {
    let (disk, end) = name.strip_prefix(PREFIX)?.split_once('-')?;
    let disk = DiskId(u128::from_str_radix(disk, 16).ok()?.to_be_bytes());
    let end = Lsn(u64::from_str_radix(end, 16).ok()?);
    (file_name(disk, end) == name).then_some((disk, end))
}

/// Returns the furthest end that any of the files `names` marks for the directory `disk`.
///
/// Marks with another disk id are ignored. An earlier release leaves them behind when it replaces a damaged log by a
/// new log.
pub(crate) fn furthest_end(names: &[String], disk: DiskId) -> Option<Lsn> {
    let marks = names.iter().filter_map(|name| parse_file_name(name));
    marks.filter(|(marked, _)| *marked == disk).map(|(_, end)| end).max()
}

/// Marks that the log reaches `end`, and removes all other marks. Everything before `end` must be durable.
pub(crate) fn write<F: Fs>(fs: &F, dir: &Path, disk: DiskId, end: Lsn) -> Result<(), IoFailure> {
    let name = file_name(disk, end);
    let path = dir.join(&name);
    let names = fs.list(dir).map_err(IoFailure::without_effect("list", dir))?;

    // Give the latest mark's file the new name too. That needs no sync: whichever of the two names a power cut leaves is
    // true, and a log opens without any. Some file systems have no hard links.
    let is_marked = furthest_end(&names, disk)
        .is_some_and(|marked| marked == end || fs.link(&dir.join(file_name(disk, marked)), &path).is_ok());
    if !is_marked {
        create(fs, dir, &path)?;
    }

    // An older mark stays true, so a failure to remove it does no harm.
    for older in names.iter().filter(|other| **other != name && parse_file_name(other).is_some()) {
        let _stays_true = fs.remove(&dir.join(older));
    }
    Ok(())
}

/// Durably creates an empty file at `path`, which lies in `dir`.
fn create<F: Fs>(fs: &F, dir: &Path, path: &Path) -> Result<(), IoFailure> {
    let temp = fs.temp(dir).map_err(IoFailure::without_effect("make", path))?;
    temp.sync_data().map_err(IoFailure::without_effect("sync", path))?;
    fs.persist(temp, path).map_err(IoFailure::on_entry_change("name", path))?;
    fs.sync_dir(dir).map_err(IoFailure::on_directory_change("sync", dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_matches_the_golden_one_and_counts_only_in_its_own_directory() {
        let disk = DiskId(std::array::from_fn(|at| at as u8));
        let name = file_name(disk, Lsn(3 << 32 | 0x1088));
        assert_eq!(name, "end-000102030405060708090a0b0c0d0e0f-0000000300001088");
        assert_eq!(parse_file_name(&name.to_uppercase().replace("END", "end")), None);
        let names = [name, file_name(disk, Lsn(7)), file_name(DiskId([9; 16]), Lsn(u64::MAX))];
        assert_eq!(furthest_end(&names, disk), Some(Lsn(3 << 32 | 0x1088)));
    }
}
