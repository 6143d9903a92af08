//! The stop mark: an empty file whose name says where the log ended at its last orderly stop.
//!
//! The mark detects an incomplete copy of a data directory. The log's files are preallocated and written in place, so a
//! tool that compares sizes and times may skip a file that has changed. The copy would then hold an older log that
//! looks intact. But no tool skips a new name, and recovery refuses a log that ends before its mark.
//!
//! A log never shrinks below a byte that was durable, so every mark stays true. An old mark therefore need not be
//! removed before the log continues.
//!
//! A mark at which the log still [ends](is_at_end) also shows that the log's last writer has closed it. A node may
//! run without writing to its log, so its start [withdraws](withdrawn) that claim.

use std::io;
use std::path::Path;

use crate::fs::{File, Fs, read_exact_at};
use crate::lsn::Lsn;
use crate::record::{self, ChecksumSeed, FRAME_HEADER_BYTES, FrameReadResult, WalRecord};
use crate::segment::{self, IoFailure, SEGMENT_HEADER_LEN, SegmentHeader};
use crate::types::{DiskId, FRAME_ALIGN};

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

/// Returns the name that makes the mark `name` no sign of a close, or `None` if it is none. The new mark lies one byte
/// earlier, inside the last frame, and so detects a shorter log just as well.
pub(crate) fn withdrawn(name: &str) -> Option<String> {
    let (disk, end) = parse_file_name(name)?;
    is_between_frames(end).then(|| file_name(disk, Lsn(end.0.saturating_sub(1))))
}

fn is_between_frames(lsn: Lsn) -> bool {
    lsn.offset().is_multiple_of(FRAME_ALIGN)
}

/// Returns whether the log of `disk` has no content after its mark at `end`. `open` opens a file of the directory by its
/// name. This reads only a few headers, however long the log is.
pub(crate) fn is_at_end<F: File>(
    disk: DiskId,
    end: Lsn,
    open: impl Fn(&str) -> io::Result<F>,
) -> io::Result<bool> {
    if !is_between_frames(end) {
        return Ok(false);
    }
    let open_segment = |id| match open(&segment::file_name(id)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    };

    // A segment is purged only after the log has left it.
    let Some(marked) = open_segment(end.segment_id())? else { return Ok(false) };
    if may_have_content(&marked, disk, end.offset())? {
        return Ok(false);
    }

    // If the mark follows a SEAL frame, the log continues in the next segment.
    match open_segment(end.segment_id().plus(1))? {
        Some(next) => Ok(!may_have_content(&next, disk, SEGMENT_HEADER_LEN)?),
        None => Ok(true),
    }
}

/// Returns whether the segment `file` has a frame other than SYNCED at `offset`, or is no intact segment of `disk`.
fn may_have_content(file: &impl File, disk: DiskId, mut offset: u64) -> io::Result<bool> {
    let length = file.len()?;
    let read = |offset: u64, wanted: usize| {
        let mut bytes = vec![0; length.saturating_sub(offset).min(wanted as u64) as usize];
        read_exact_at(file, &mut bytes, offset).map(|()| bytes)
    };
    let seed = match SegmentHeader::decode(&read(0, SEGMENT_HEADER_LEN as usize)?) {
        Ok(header) if header.disk == disk => ChecksumSeed::new(&header),
        Ok(_) | Err(_) => return Ok(true),
    };

    loop {
        match record::read_frame(&seed, &read(offset, FRAME_HEADER_BYTES)?, offset) {
            // A writer may put its mark before its last witness.
            FrameReadResult::Valid(frame) if matches!(frame.record(), Ok(WalRecord::Synced)) => {
                offset += frame.len();
            }
            // Only the header was read, so a frame with a payload is not valid. Its kind shows that the header is.
            FrameReadResult::Valid(_) | FrameReadResult::Bad { kind: Some(_), .. } => return Ok(true),
            FrameReadResult::Zero | FrameReadResult::Bad { kind: None, .. } => return Ok(false),
        }
    }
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
        let withdrawn_name = withdrawn(&name).unwrap();
        assert_eq!(withdrawn_name, "end-000102030405060708090a0b0c0d0e0f-0000000300001087");
        assert_eq!(withdrawn(&withdrawn_name), None);
        let names = [name, file_name(disk, Lsn(7)), file_name(DiskId([9; 16]), Lsn(u64::MAX))];
        assert_eq!(furthest_end(&names, disk), Some(Lsn(3 << 32 | 0x1088)));
    }
}
