//! Takes an inventory of a data directory, as the first step of recovery and of offline inspection.
//!
//! The survey sorts the directory's files by their names, and reads the identity file NODE. Of each *segment* (a file
//! of the log) it reads only the header and the first frame. In a used segment that frame is an OPEN record, with the
//! log's state at the start of the segment. The [walk](super::walk) chooses from these records where to begin reading
//! the log.
//!
//! A *frame* is one checksummed record of the log. Besides segments, the directory may have snapshot files,
//! [tables](crate::table), and temporary files that a crash has left.
//!
//! A segment gets its name only once its header is durable, so a bad header is always damage.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::error::{OpenError, is_no_space};
use crate::fs::{File, Fs, read_exact_at};
use crate::lsn::{Lsn, SegmentId};
use crate::media::{self, ReadFailure};
use crate::names::{self, temporary};
use crate::node_file::{self, DataDirIdentity, NodeFile};
use crate::record::{self, ChecksumSeed, FrameReadResult, SegmentOpenRecord, WalRecord};
use crate::segment::{self, SEGMENT_HEADER_LEN, SegmentHeader, SegmentHeaderError};
use crate::table::TableName;
use crate::types::{Index, Position, SnapshotId};
use crate::{snapshot, stop_mark};

/// The size in bytes of one read from a segment.
const READ_CHUNK_BYTES: usize = 1 << 20;
/// The size in bytes of the reads that locate a bad sector.
const BAD_SECTOR_PROBE_BYTES: usize = 512;

/// The inventory of a data directory.
#[derive(Debug)]
pub(crate) struct DataDirSurvey {
    pub(crate) dir: PathBuf,
    /// The content of the identity file.
    pub(crate) node: NodeFile,
    pub(crate) segments: BTreeMap<SegmentId, SurveyedSegment>,
    /// The positions in the names of the snapshot files. The files are not verified.
    pub(crate) snapshots: Vec<Position>,
    /// The last log index and the name of the snapshot or table that reaches furthest. If the log ends before that
    /// index, the caller may take it as a sign of lost entries.
    pub(crate) furthest_file: Option<(Index, String)>,
    /// Where the log ended at its last orderly stop, if a [stop mark](crate::stop_mark) records that.
    pub(crate) marked_end: Option<Lsn>,
    /// The names of the temporary files that an earlier run left behind.
    temp_files: Vec<String>,
}

/// A segment's header and first frame.
#[derive(Debug)]
pub(crate) struct SurveyedSegment {
    pub(crate) path: PathBuf,
    pub(crate) header: SegmentHeader,
    /// The first frame, if it is a valid OPEN.
    pub(crate) open: Option<SegmentOpenRecord>,
}

impl SurveyedSegment {
    /// Returns the state with which the checksums of this segment's frame headers begin.
    pub(crate) fn seed(&self) -> ChecksumSeed {
        ChecksumSeed::new(&self.header)
    }
}

/// Lists the directory, and reads NODE and the header and first frame of every segment. Changes nothing.
pub(crate) fn survey_data_dir<F: Fs>(fs: &F, dir: &Path) -> Result<DataDirSurvey, OpenError> {
    let names = fs.list(dir).map_err(OpenError::io("list", dir))?;
    survey_files(fs, dir, names)
}

/// Does the work of [`survey_data_dir`] for a directory that has just been listed, and has the files `names`.
pub(super) fn survey_files<F: Fs>(
    fs: &F,
    dir: &Path,
    names: Vec<String>,
) -> Result<DataDirSurvey, OpenError> {
    if !names.iter().any(|name| name == node_file::NODE_FILE_NAME) {
        super::create::check_directory_is_unused(fs, dir, &names)?;
        return Err(OpenError::Empty { path: dir.to_owned() });
    }
    let node = node_file::read_node_file(fs, dir)?;

    let mut segments = BTreeMap::new();
    let mut snapshots = Vec::new();
    let mut temp_files = Vec::new();
    let furthest_file = names.iter().filter_map(|name| Some((last_index_of(name)?, name.clone()))).max();
    let marked_end = stop_mark::furthest_end(&names, node.disk);

    // Sort the files by kind. Of these, only the segments are read.
    for name in names {
        if let Some(id) = segment::parse_file_name(&name) {
            segments.insert(id, survey_segment(fs, dir.join(name), id, &node)?);
        } else if let Some(position) = snapshot::parse_file_name(&name) {
            snapshots.push(position);
        } else if temporary::is_leftover_temp_file(fs, dir, &name, &node) {
            temp_files.push(name);
        } else if !is_known_name(&name) {
            tracing::warn!(
                dir = %dir.display(),
                name,
                "unknown file ignored"
            );
        }
    }

    Ok(DataDirSurvey {
        dir: dir.to_owned(),
        node,
        segments,
        snapshots,
        furthest_file,
        marked_end,
        temp_files,
    })
}

/// Returns whether a node may have created a file of this name in its directory.
fn is_known_name(name: &str) -> bool {
    names::is_reserved_name(name)
        || [names::RESTORE_MARKER_FILE, names::HOST_LOCK_FILE, names::MEMBER_NOTE_FILE].contains(&name)
}

/// Returns the last log index that a snapshot or table of this name covers, or `None` for any other name.
fn last_index_of(name: &str) -> Option<Index> {
    match snapshot::parse_file_name(name) {
        Some(position) => Some(position.index),
        None => TableName::parse(name).map(|table| Index(table.through)),
    }
}

impl DataDirSurvey {
    /// Returns the segment `id`, which the log needs. A missing segment is therefore damage.
    pub(crate) fn segment(&self, id: SegmentId) -> Result<&SurveyedSegment, OpenError> {
        let missing =
            || OpenError::damaged(&self.dir.join(segment::file_name(id)), 0, "the segment is missing");
        self.segments.get(&id).ok_or_else(missing)
    }

    /// Checks that the directory belongs to the `wanted` cluster and node.
    pub(super) fn check_identity(&self, wanted: DataDirIdentity) -> Result<(), OpenError> {
        let found = self.node.identity;
        if found == wanted {
            return Ok(());
        }

        Err(OpenError::WrongIdentity {
            path: self.dir.join(node_file::NODE_FILE_NAME),
            found_cluster: found.cluster,
            found_node: found.node,
            wanted_cluster: wanted.cluster,
            wanted_node: wanted.node,
        })
    }

    /// Unlinks the leftover temporary files, to which nothing refers. If the file system needs space even to unlink,
    /// they stay until the next open.
    pub(super) fn remove_temp_files<F: Fs>(&self, fs: &F) -> Result<(), OpenError> {
        for name in &self.temp_files {
            let path = self.dir.join(name);
            match fs.remove(&path) {
                Err(error) if is_no_space(&error) => {
                    tracing::warn!(
                        path = %path.display(),
                        "no space to unlink an unfinished file"
                    );
                }
                removed => removed.map_err(OpenError::io("unlink", &path))?,
            }
        }
        Ok(())
    }

    /// Syncs the segments, NODE and the directory before recovery relies on their content. A killed process leaves
    /// bytes in the page cache that are not durable. So does copying or restoring a directory, which affects NODE too.
    ///
    /// The segment `tail`, in which the log ends, is left out, because the repair always syncs it.
    pub(super) fn sync_all_but<F: Fs>(&self, fs: &F, tail: SegmentId) -> Result<(), OpenError> {
        let node = self.dir.join(node_file::NODE_FILE_NAME);
        let segments = self.segments.values().filter(|segment| segment.header.id != tail);
        for path in segments.map(|segment| &segment.path).chain([&node]) {
            sync_file(fs, path)?;
        }
        fs.sync_dir(&self.dir).map_err(OpenError::io("sync", &self.dir))
    }

    /// Syncs the current snapshot, once the log has identified it. A missing file is reported later, by its verification.
    pub(super) fn sync_snapshot<F: Fs>(
        &self,
        fs: &F,
        snapshot: Option<&SnapshotId>,
    ) -> Result<(), OpenError> {
        let Some(snapshot) = snapshot else { return Ok(()) };
        if !self.snapshots.contains(&snapshot.position) {
            return Ok(());
        }
        sync_file(fs, &self.dir.join(snapshot::file_name(snapshot.position)))
    }
}

fn sync_file<F: Fs>(fs: &F, path: &Path) -> Result<(), OpenError> {
    let file = fs.open(path, false).map_err(OpenError::io("open", path))?;
    file.sync_data().map_err(OpenError::io("sync", path))
}

/// Reads the header and first frame of the segment `id`, and checks that the segment belongs to `node`'s directory.
fn survey_segment<F: Fs>(
    fs: &F,
    path: PathBuf,
    id: SegmentId,
    node: &NodeFile,
) -> Result<SurveyedSegment, OpenError> {
    let file = fs.open(&path, false).map_err(OpenError::io("open", &path))?;
    let header = read_header(&file, &path, id)?;
    if header.disk != node.disk {
        let what = format!("made for directory {}, this one is {}", header.disk, node.disk);
        return Err(OpenError::damaged(&path, 0, what));
    }

    // Read the first frame. One that a later release wrote is not damage, and gets its own error.
    let mut head = vec![0; (SEGMENT_HEADER_LEN + record::SEGMENT_OPEN_FRAME_LEN) as usize];
    read_at(&file, &path, &mut head)?;
    if record::is_later_frame(&ChecksumSeed::new(&header), &head, SEGMENT_HEADER_LEN) {
        return Err(OpenError::newer_frame_format_error(&path));
    }

    // A first frame other than a valid OPEN only means that the log cannot start in this segment. The walk decides
    // later whether that is damage.
    let open = match record::read_frame_at(&ChecksumSeed::new(&header), &head, SEGMENT_HEADER_LEN) {
        FrameReadResult::Valid(frame) => match frame.record() {
            Ok(WalRecord::Open(open)) => Some(open),
            Ok(_) | Err(_) => None,
        },
        FrameReadResult::Zero | FrameReadResult::Bad { .. } => None,
    };
    Ok(SurveyedSegment { path, header, open })
}

/// Reads the header of the segment `id`, and checks the file's name and length against it.
fn read_header(file: &impl File, path: &Path, id: SegmentId) -> Result<SegmentHeader, OpenError> {
    let len = file.len().map_err(OpenError::io("read", path))?;
    if len < segment::SEGMENT_CAPACITY_MIN {
        return Err(OpenError::damaged(path, len, format!("{len} bytes is too short for a segment")));
    }

    let mut block = vec![0; SEGMENT_HEADER_LEN as usize];
    read_at(file, path, &mut block)?;
    let header = match SegmentHeader::decode(&block) {
        Ok(header) => header,
        Err(SegmentHeaderError::Version(found)) => {
            let supported = segment::SEGMENT_FORMAT_VERSION;
            return Err(OpenError::Version { path: path.to_owned(), found, supported });
        }
        Err(SegmentHeaderError::Later) => {
            return Err(OpenError::Unsupported { path: path.to_owned(), what: "a header format" });
        }
        Err(SegmentHeaderError::Bad(what)) => return Err(OpenError::damaged(path, 0, what)),
    };

    if header.id != id {
        let what = format!("this is {}, under another name", segment::file_name(header.id));
        return Err(OpenError::damaged(path, 0, what));
    }
    if header.capacity != len {
        let what = format!("{len} bytes long, but its header says {}", header.capacity);
        return Err(OpenError::damaged(path, len.min(header.capacity), what));
    }

    Ok(header)
}

/// Reads a whole segment, and returns its header and all of its bytes. The header's capacity is checked first, so this
/// allocates no more than the file's actual length.
pub(super) fn read_segment<F: Fs>(
    fs: &F,
    path: &Path,
    id: SegmentId,
) -> Result<(SegmentHeader, Vec<u8>), OpenError> {
    let file = fs.open(path, false).map_err(OpenError::io("open", path))?;
    let header = read_header(&file, path, id)?;
    let mut bytes = vec![0; header.capacity as usize];
    read_at(&file, path, &mut bytes)?;
    Ok((header, bytes))
}

/// Fills `buf` from the start of the file. Bytes that the disk reports as lost are damage.
fn read_at(file: &impl File, path: &Path, buf: &mut [u8]) -> Result<(), OpenError> {
    for (number, piece) in buf.chunks_mut(READ_CHUNK_BYTES).enumerate() {
        let offset = (number * READ_CHUNK_BYTES) as u64;
        match media::read_detecting_media_errors(file, piece, offset) {
            Ok(()) => {}
            Err(ReadFailure::Media(error)) => {
                let offset = first_unreadable(file, piece, offset);
                return Err(OpenError::damaged(path, offset, format!("cannot be read: {error}")));
            }
            Err(ReadFailure::Other(error)) => return Err(OpenError::io("read", path)(error)),
        }
    }
    Ok(())
}

/// Finds the sector that made the read of `piece` at `offset` fail, by reading sector by sector. Returns that sector's
/// offset, or `offset` if every sector can be read now.
fn first_unreadable(file: &impl File, piece: &mut [u8], offset: u64) -> u64 {
    for (number, sector) in piece.chunks_mut(BAD_SECTOR_PROBE_BYTES).enumerate() {
        let sector_offset = offset + (number * BAD_SECTOR_PROBE_BYTES) as u64;
        if read_exact_at(file, sector, sector_offset).is_err() {
            return sector_offset;
        }
    }
    offset
}
