//! Creates a new log in an unused directory.
//!
//! Creation takes two steps. First the log's first file (*segment*) is published, with the OPEN frame that begins every
//! segment. Then the identity file NODE is published. Nothing is acknowledged before NODE is durable, so an interrupted
//! creation can safely start over.
//!
//! The rest of this module tells an interrupted creation from a used directory that has lost files, which must never be
//! overwritten.
//!
//! | the directory has | verdict |
//! |---|---|
//! | no NODE, and at most a first segment with only its OPEN frame | unused: create the log |
//! | no NODE, but any other file of a data directory | damaged: refuse it |
//! | NODE, no snapshot, and no frame but the first OPEN | perhaps incomplete: create it again, with the same id |
//! | NODE, and anything else | a log: open it as it is |
//!
//! A *frame* is one record of the log. A data directory is known by its [disk id](crate::node_file).

use std::path::Path;

use crate::error::OpenError;
use crate::fs::Fs;
use crate::lsn::{Lsn, SegmentId};
use crate::names::is_data_dir_file_name;
use crate::node_file::{self, DataDirIdentity, NodeFile};
use crate::options::WalOptions;
use crate::record::{
    self, ChecksumSeed, FrameReadResult, SEGMENT_OPEN_FRAME_LEN, SegmentOpenRecord, WalRecord,
};
use crate::segment::{self, SEGMENT_HEADER_LEN, SegmentHeader};
use crate::snapshot;
use crate::types::{DiskId, HardState, Position, Term};
use crate::wal::WalMaintenanceProgress;

use super::survey::read_segment;

/// The OPEN frame of a new log.
const FIRST_OPEN_RECORD: SegmentOpenRecord = SegmentOpenRecord {
    previous: Lsn(0),
    last: Position::ZERO,
    hard_state: HardState { term: Term(0), vote: None },
    snapshot: None,
};

/// The offset in a segment at which its OPEN frame ends.
const OPEN_FRAME_END: u64 = SEGMENT_HEADER_LEN + SEGMENT_OPEN_FRAME_LEN;

/// Creates the first segment and NODE, unless the directory, which has the files `names`, already has a log.
/// Returns whether it created them.
pub(super) fn create_if_absent<F: Fs>(
    fs: &F,
    dir: &Path,
    names: &[String],
    identity: DataDirIdentity,
    options: &WalOptions,
) -> Result<bool, OpenError> {
    let disk = if names.iter().any(|name| name == node_file::NODE_FILE_NAME) {
        match incomplete_directory_id(fs, dir, identity, names)? {
            Some(disk) => disk,
            None => return Ok(false),
        }
    } else {
        check_directory_is_unused(fs, dir, names)?;
        DiskId(fs.entropy().map_err(OpenError::io("generate an id for", dir))?)
    };

    // Publish the first segment. The salt makes the checksums of its frames differ from those of any other file.
    let salt = segment::random_checksum_salt(fs).map_err(OpenError::io("generate a salt for", dir))?;
    let header = SegmentHeader { disk, id: SegmentId::FIRST, salt, capacity: options.segment_bytes };
    let open = WalRecord::Open(FIRST_OPEN_RECORD);
    let mut frame = Vec::new();
    record::encode_wal_frame(&open, Lsn(0), &ChecksumSeed::new(&header), SEGMENT_HEADER_LEN, &mut frame);
    segment::create_segment(fs, dir, &header, &frame, &WalMaintenanceProgress::default())?;

    node_file::write_node_file(fs, dir, &NodeFile::new(disk, identity))?;
    Ok(true)
}

/// Returns the disk id of a directory whose creation may be incomplete, or `None` if the directory must be opened as it
/// is.
///
/// Every complete open writes a SYNCED frame, so a directory that has NODE and only the initial OPEN frame was never
/// opened to the end. Its creation may have failed at the last directory sync. The names may then be visible and yet
/// missing from the disk, and no later sync would put them there. Only a new rename does, so the files are created
/// again.
fn incomplete_directory_id<F: Fs>(
    fs: &F,
    dir: &Path,
    identity: DataDirIdentity,
    names: &[String],
) -> Result<Option<DiskId>, OpenError> {
    let node = node_file::read_node_file(fs, dir)?;
    if node.identity != identity || names.iter().any(|name| snapshot::parse_file_name(name).is_some()) {
        return Ok(None);
    }

    let ids: Vec<SegmentId> = names.iter().filter_map(|name| segment::parse_file_name(name)).collect();
    if ids.first() != Some(&SegmentId::FIRST) {
        return Ok(None);
    }

    for id in ids {
        let (header, bytes) = read_segment(fs, &dir.join(segment::file_name(id)), id)?;
        if header.disk != node.disk || !is_as_created(&header, &bytes) {
            return Ok(None);
        }
    }

    Ok(Some(node.disk))
}

/// Returns whether a segment has no frames other than those that it was created with: the initial OPEN frame in
/// the first segment, and none in any later segment.
fn is_as_created(header: &SegmentHeader, bytes: &[u8]) -> bool {
    let seed = ChecksumSeed::new(header);
    if header.id != SegmentId::FIRST {
        return !has_frames_from(&seed, bytes, SEGMENT_HEADER_LEN);
    }

    let FrameReadResult::Valid(first_frame) = record::read_frame_at(&seed, bytes, SEGMENT_HEADER_LEN) else {
        return false;
    };
    first_frame.record() == Ok(WalRecord::Open(FIRST_OPEN_RECORD))
        && !has_frames_from(&seed, bytes, OPEN_FRAME_END)
}

/// Returns whether a segment shows any trace of a frame from `offset` on.
fn has_frames_from(seed: &ChecksumSeed, bytes: &[u8], offset: u64) -> bool {
    // Look for a valid frame at `offset`, for a frame of a later format there, and for an intact frame header anywhere
    // after it. The cheap first test suffices for a directory in use. The last test scans the whole file.
    matches!(record::read_frame_at(seed, bytes, offset), FrameReadResult::Valid(_))
        || record::is_later_frame(seed, bytes, offset)
        || record::highest_durable_lsn(seed, bytes, offset).is_some()
}

/// Checks that a directory without NODE, whose files are `names`, has never been used.
///
/// A first segment with nothing but its OPEN frame is left from an interrupted creation. Any other file of a data
/// directory shows a used directory that has lost its NODE, which is damage.
pub(super) fn check_directory_is_unused<F: Fs>(
    fs: &F,
    dir: &Path,
    names: &[String],
) -> Result<(), OpenError> {
    for name in names.iter().filter(|name| is_data_dir_file_name(name)) {
        if segment::parse_file_name(name) == Some(SegmentId::FIRST) {
            let (header, bytes) = read_segment(fs, &dir.join(name), SegmentId::FIRST)?;
            // This scan finds any intact frame header after the OPEN frame.
            let later_frame =
                record::highest_durable_lsn(&ChecksumSeed::new(&header), &bytes, OPEN_FRAME_END);
            if later_frame.is_none() {
                continue;
            }
        }

        let what = format!("missing from a used directory, which still has {name}");
        return Err(OpenError::damaged(&dir.join(node_file::NODE_FILE_NAME), 0, what));
    }
    Ok(())
}
