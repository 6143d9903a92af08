//! The names of temporary files, and how recovery recognizes those that a crash has left behind.
//!
//! Recovery must never delete another program's file. A temporary name therefore consists of `tmp-`, a number in 16 hex
//! digits, `-`, and a checksum of the number in 8 hex digits. No other file has such a name by accident, so the name
//! alone justifies deleting the file.
//!
//! Releases up to 0.3.0 used `tmp-` and six letters or digits, a pattern that a user's `tmp-report` matches too. A file
//! with such a *legacy* name is deleted only before the migration, and if its content proves that it is a leftover.

use std::path::Path;

use crate::fs::{File, Fs, read_exact_at};
use crate::node_file::NodeFile;
use crate::segment::{self, SEGMENT_HEADER_LEN, SegmentHeader};
use crate::snapshot;
use crate::types::DiskId;

const TEMP_FILE_PREFIX: &str = "tmp-";
/// The number of hex digits after the prefix that hold a temporary file's number.
const NUMBER_DIGITS: usize = 16;
/// The number of random letters or digits after the prefix in a legacy name.
const LEGACY_RANDOM_CHARS: usize = 6;

/// Returns the name of the temporary file with this number.
pub(crate) fn temp_file_name(number: u64) -> String {
    format!(
        "{TEMP_FILE_PREFIX}{number:016x}-{:08x}",
        crc32fast::hash(format!("raftmap {number:016x}").as_bytes())
    )
}

/// Returns whether [`temp_file_name`] produces this name for some number.
pub(crate) fn is_temporary(name: &str) -> bool {
    let Some(rest) = name.strip_prefix(TEMP_FILE_PREFIX) else { return false };
    let Some(digits) = rest.get(..NUMBER_DIGITS) else { return false };
    let Ok(number) = u64::from_str_radix(digits, 16) else { return false };
    temp_file_name(number) == name
}

/// Returns whether the file `name` is certainly a temporary file that was left in the data directory `dir`. `node` is
/// its file NODE.
pub(crate) fn is_leftover_temp_file(fs: &impl Fs, dir: &Path, name: &str, node: &NodeFile) -> bool {
    let may_have_legacy_names = node.earlier_format().is_some();
    is_temporary(name)
        || (may_have_legacy_names && is_legacy_temp_file(fs, dir, name, node.disk) == Some(true))
}

/// Returns `Some(true)` if the file is a leftover with a legacy name. Returns `None` if the name does not match, or if
/// the file cannot be read or identified.
///
/// Only the large kinds of files are recognized: a segment (log file) that was kept for reuse after compaction, an
/// unused segment, and a snapshot that lacks its trailer. A complete snapshot or a used segment may be an operator's
/// copy, and stays.
fn is_legacy_temp_file(fs: &impl Fs, dir: &Path, name: &str, disk: DiskId) -> Option<bool> {
    // A segment that was kept for reuse has its old name after the six random characters.
    let (random, suffix) = name.strip_prefix(TEMP_FILE_PREFIX)?.split_at_checked(LEGACY_RANDOM_CHARS)?;
    let was_kept_for_reuse = segment::parse_file_name(suffix).is_some();
    let is_legacy_name =
        random.bytes().all(|byte| byte.is_ascii_alphanumeric()) && (was_kept_for_reuse || suffix.is_empty());
    if !is_legacy_name {
        return None;
    }

    let file = fs.open(&dir.join(name), false).ok()?;
    let length = file.len().ok()?;
    let mut head = vec![0; length.min(2 * SEGMENT_HEADER_LEN) as usize];
    read_exact_at(&file, &mut head, 0).ok()?;

    // A snapshot is a leftover only if it is incomplete.
    if head.starts_with(&snapshot::SNAPSHOT_MAGIC) {
        let trailer_offset = length.saturating_sub(snapshot::SNAPSHOT_TRAILER_BYTES as u64);
        let mut magic = [0; snapshot::TRAILER_MAGIC.len()];
        read_exact_at(&file, &mut magic, trailer_offset).ok()?;
        return Some(magic != snapshot::TRAILER_MAGIC);
    }

    // A segment must belong to this directory, and have been kept for reuse or hold no frames.
    let (header, frames) = head.split_at_checked(SEGMENT_HEADER_LEN as usize)?;
    let header = SegmentHeader::decode(header).ok()?;
    let is_unused = frames.iter().all(|byte| *byte == 0);
    Some(header.disk == disk && (was_kept_for_reuse || is_unused))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsn::SegmentId;
    use crate::model::ModelFs;

    const DISK: DiskId = DiskId([1; 16]);

    fn is_deleted(name: &str, content: &[u8]) -> bool {
        let fs = ModelFs::new(1);
        let dir = Path::new("/data");
        fs.create_dir_all(dir).unwrap();
        fs.put(&dir.join(name), content.to_vec());
        is_temporary(name) || is_legacy_temp_file(&fs, dir, name, DISK) == Some(true)
    }

    fn segment(disk: DiskId, frames: u8) -> Vec<u8> {
        let mut bytes = SegmentHeader { disk, id: SegmentId(2), salt: 3, capacity: 65_536 }.encode().to_vec();
        bytes.resize(SEGMENT_HEADER_LEN as usize, 0);
        bytes.resize(65_536, frames);
        bytes
    }

    #[test]
    fn only_temporary_names_with_a_valid_checksum_count_as_leftovers() {
        assert_eq!(temp_file_name(0xAB), "tmp-00000000000000ab-e15d21c1");
        assert!(is_deleted(&temp_file_name(0xAB), b""));
        for other in
            ["tmp-", "tmp-report", "tmp-00000000000000ab-00000000", &format!("{}.bak", temp_file_name(0xAB))]
        {
            assert!(!is_deleted(other, b"") && !is_deleted(other, b"text"), "{other}");
        }
    }

    #[test]
    fn a_temporary_file_of_an_earlier_release_is_recognized_by_its_content() {
        let purged = "tmp-sdcLIOseg-0000000000000006.wal";
        assert!(is_deleted(purged, &segment(DISK, 7)) && is_deleted("tmp-sdcLIO", &segment(DISK, 0)));
        assert!(!is_deleted(purged, &segment(DiskId([2; 16]), 7)) && !is_deleted(purged, b"text"));
        assert!(
            !is_deleted("tmp-backup", &segment(DISK, 7)) && !is_deleted("tmp-backups", &segment(DISK, 0))
        );

        let unfinished = [&snapshot::SNAPSHOT_MAGIC[..], &[7; 500]].concat();
        let whole = [&unfinished[..], &snapshot::TRAILER_MAGIC, &[7; 56]].concat();
        assert!(is_deleted("tmp-sdcLIO", &unfinished) && !is_deleted("tmp-backup", &whole));
    }

    #[test]
    fn an_unused_segment_under_a_name_that_no_release_gave_is_kept() {
        for name in ["tmp-my.old", "tmp-sdcLIO.old"] {
            assert!(!is_deleted(name, &segment(DISK, 0)), "{name}");
        }
    }
}
