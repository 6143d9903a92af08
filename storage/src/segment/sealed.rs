//! Reads entries back from sealed segments.
//!
//! A *segment* is one file of the write-ahead log, and it is *sealed* when the log moves on to the next file. A sealed
//! segment never changes, so any thread can read it through a read-only map. This lets a node evict older entries from
//! memory, and read them back when they are needed, for example by a follower that lags.
//!
//! [`find`] selects the segment that holds an index. The segment looks up the entry's offset in its
//! [`EntryOffsetTable`], reads the frame (the entry's record on disk), and verifies its checksums.

use std::fmt;
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use bytes::Bytes;

use crate::error::{Damage, ReadError, UNREADABLE_TEXT};
use crate::fs::MappedFile;
use crate::lsn::SegmentId;
use crate::media::ReadFailure;
use crate::record::{self, ChecksumSeed, FrameReadResult, WalRecord, read_frame};
use crate::types::{Entry, Index};

/// The bytes that are read at once for consecutive entries, because each read is a system call.
const READ_AHEAD_BYTES: usize = 64 * 1024;

/// Maps each log index in one segment to the file offset of its entry. An entry that spans several indexes has the same
/// offset at each of them. Entries that a later frame of the same segment truncated are not included.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EntryOffsetTable {
    /// The index that `offsets[0]` belongs to. It has no meaning while `offsets` is empty.
    first: Index,
    /// The offsets of consecutive indexes.
    offsets: Vec<u32>,
}

impl EntryOffsetTable {
    /// Records that the next entry, which spans `indexes`, is stored at `offset`.
    pub(crate) fn push(&mut self, indexes: RangeInclusive<u64>, offset: u64) {
        if self.offsets.is_empty() {
            self.first = Index(*indexes.start());
        }
        self.offsets.extend(indexes.map(|_| offset as u32)); // Offsets are below `SEGMENT_CAPACITY_MAX`, 2^30.
    }

    /// Removes the entries above `last`.
    pub(crate) fn truncate(&mut self, last: Index) {
        self.offsets.truncate(last.next().0.saturating_sub(self.first.0) as usize);
    }

    pub(crate) fn clear(&mut self) {
        self.offsets.clear();
    }

    /// Returns the offset of the entry that spans `index`, or `None` if the segment does not hold it.
    pub(crate) fn offset(&self, index: Index) -> Option<u64> {
        let at = usize::try_from(index.0.checked_sub(self.first.0)?).ok()?;
        self.offsets.get(at).map(|&offset| u64::from(offset))
    }

    /// Yields the last index and the offset of each entry.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (Index, u64)> + '_ {
        let all = (0..).zip(&self.offsets).map(|(at, &offset)| (Index(self.first.0 + at), u64::from(offset)));
        all.filter(|(index, _)| !self.entry_spans_next_index(*index))
    }

    /// Returns whether the entry at `index` also spans the next index.
    fn entry_spans_next_index(&self, index: Index) -> bool {
        let Some(next_index) = index.0.checked_add(1) else { return false };
        let Some(next_offset) = self.offset(Index(next_index)) else { return false };
        self.offset(index) == Some(next_offset)
    }
}

/// A file of the log that is no longer written, mapped for reading.
///
/// The value is cheap to share. It stays readable after compaction has unlinked its file, and the file is not recycled
/// while the value exists.
///
/// After a truncation, several segments may hold the same index. The newest of them is authoritative, see [`find`]. A
/// segment whose last entry is not above the current snapshot is obsolete.
pub struct SealedSegment {
    path: PathBuf,
    id: SegmentId,
    /// The state with which the checksums of this segment's frame headers begin.
    seed: ChecksumSeed,
    table: EntryOffsetTable,
    /// The file's content. No slice of it may outlive `self`, so entries are copied out.
    file: Arc<dyn MappedFile>,
    /// A token that shows the writer whether the file is still mapped. It is declared after `file`, so that it is
    /// dropped after `file`.
    mapping: Arc<()>,
}

// The file is only read, so a panic leaves no broken state. The compiler cannot infer that for a `dyn MappedFile`.
impl std::panic::UnwindSafe for SealedSegment {}
impl std::panic::RefUnwindSafe for SealedSegment {}

impl SealedSegment {
    pub(crate) fn new(
        path: PathBuf,
        id: SegmentId,
        seed: ChecksumSeed,
        table: EntryOffsetTable,
        file: Arc<dyn MappedFile>,
    ) -> Self {
        Self { path, id, seed, table, file, mapping: Arc::new(()) }
    }

    pub(crate) fn file(&self) -> &dyn MappedFile {
        &*self.file
    }

    /// Returns a weak reference that dies when the file is no longer mapped, and so may be recycled.
    pub(crate) fn weak_mapping_token(&self) -> Weak<()> {
        Arc::downgrade(&self.mapping)
    }

    /// Returns the segment's number. Later segments have greater numbers.
    pub fn id(&self) -> u64 {
        self.id.0
    }

    /// Returns the path of the segment's file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the first index in the segment. If the segment holds no entry, the result is above
    /// [`SealedSegment::last`].
    pub fn first(&self) -> Index {
        match self.table.offsets.is_empty() {
            true => Index(1),
            false => self.table.first,
        }
    }

    /// Returns the last index in the segment, or 0 if it holds no entry.
    pub fn last(&self) -> Index {
        match self.table.offsets.len() as u64 {
            0 => Index(0),
            len => Index(self.table.first.0 + len - 1),
        }
    }

    /// Returns whether the segment holds the entry at `index`.
    pub fn holds(&self, index: Index) -> bool {
        self.table.offset(index).is_some()
    }

    /// Reads the unverified frame at `offset`: as many bytes as its header claims, or up to the end of the file.
    fn frame(&self, offset: usize) -> io::Result<Bytes> {
        let header = self.file.read(offset, record::FRAME_HEADER_BYTES)?;
        self.file.read(offset, record::frame_len_in_header(&header))
    }

    /// Reads the entry that spans `index`, verifies both checksums and copies the payload to the heap. Blocks on the disk.
    ///
    /// # Errors
    /// [`ReadError::Absent`] if the segment does not hold the entry, [`ReadError::Damaged`] if it is corrupt or unreadable.
    pub fn entry(&self, index: Index) -> Result<Entry, ReadError> {
        self.verified_entry(index, |offset| self.frame(offset))
    }

    /// Reads and verifies each entry in the range like [`SealedSegment::entry`], but with fewer reads from the disk.
    pub fn entries(
        &self,
        indexes: RangeInclusive<Index>,
    ) -> impl Iterator<Item = Result<Entry, ReadError>> + '_ {
        let mut reader = ReadAhead { segment: self, start: 0, buffer: Ok(Bytes::new()) };

        // Yield an entry that spans several indexes only once.
        let last = indexes.end().0;
        let is_last_of_entry =
            move |index: &u64| *index == last || !self.table.entry_spans_next_index(Index(*index));

        (indexes.start().0..=last)
            .filter(is_last_of_entry)
            .map(move |index| self.verified_entry(Index(index), |offset| reader.frame(offset)))
    }

    /// Verifies and decodes the entry at `index`. `frame_at` is given the entry's offset, and reads its frame.
    fn verified_entry(
        &self,
        index: Index,
        frame_at: impl FnOnce(usize) -> io::Result<Bytes>,
    ) -> Result<Entry, ReadError> {
        let absent = || ReadError::Absent { path: self.path.clone(), index };
        let offset = self.table.offset(index).ok_or_else(absent)?;
        let damaged = |entry, what: String| {
            Err(ReadError::Damaged(Damage { path: self.path.clone(), offset, entry, what }))
        };

        let bytes = match frame_at(offset as usize).map_err(ReadFailure::from) {
            Ok(bytes) => bytes,
            Err(ReadFailure::Media(error)) => {
                return damaged(None, format!("entry {index} cannot be read: {error}"));
            }
            Err(ReadFailure::Other(error)) => {
                return damaged(None, format!("{UNREADABLE_TEXT} of entry {index}: {error}"));
            }
        };

        let frame = match read_frame(&self.seed, &bytes, offset) {
            FrameReadResult::Valid(frame) => frame,
            FrameReadResult::Zero => return damaged(None, format!("zeros instead of entry {index}")),
            FrameReadResult::Bad { position, what, .. } => return damaged(position, what.to_owned()),
        };

        // The frame is intact, but must also be the requested entry.
        match frame.record() {
            Ok(WalRecord::Entry { position, extra_indexes, payload, payload_crc })
                if record::indexes_of_entry(position, extra_indexes).contains(&index.0) =>
            {
                Ok(Entry { position, payload: Bytes::copy_from_slice(payload), payload_crc })
            }
            Ok(_) | Err(_) => {
                damaged(Some(frame.position), format!("another frame instead of entry {index}"))
            }
        }
    }
}

/// Reads consecutive frames of a segment through a buffer.
struct ReadAhead<'a> {
    segment: &'a SealedSegment,
    /// The offset in the segment at which `buffer` begins.
    start: usize,
    /// The bytes of the last read-ahead, or its error.
    buffer: io::Result<Bytes>,
}

impl ReadAhead<'_> {
    /// Reads the unverified frame at `offset`.
    fn frame(&mut self, offset: usize) -> io::Result<Bytes> {
        // After a failed read-ahead, read frame by frame. A bad sector must not fail the entries before it, and
        // must not be tried again for each of them.
        let Ok(bytes) = &self.buffer else { return self.segment.frame(offset) };
        if let Some(at) = offset.checked_sub(self.start)
            && let Some(frame) = buffered_frame(bytes, at)
        {
            return Ok(frame);
        }

        self.start = offset;
        self.buffer = self.segment.file.read(offset, READ_AHEAD_BYTES);
        if let Ok(bytes) = &self.buffer
            && let Some(frame) = buffered_frame(bytes, 0)
        {
            return Ok(frame);
        }

        // The read-ahead has failed, or the frame is larger than the buffer.
        self.segment.frame(offset)
    }
}

/// Returns the frame at offset `at` of `bytes`, if `bytes` contains all of its claimed length.
fn buffered_frame(bytes: &Bytes, at: usize) -> Option<Bytes> {
    let rest = bytes.get(at..)?;
    let length = record::frame_len_in_header(rest.get(..record::FRAME_HEADER_BYTES)?);
    (length <= rest.len()).then(|| bytes.slice(at..at + length))
}

/// Omits the content, which may be megabytes.
impl fmt::Debug for SealedSegment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = f.debug_struct("SealedSegment");
        out.field("path", &self.path)
            .field("first", &self.first())
            .field("last", &self.last())
            .finish_non_exhaustive()
    }
}

/// Returns the segment with the current version of the entry at `index`, which is the newest segment that holds the
/// index. `sealed` must be ordered oldest first.
pub fn find(sealed: &[Arc<SealedSegment>], index: Index) -> Option<&Arc<SealedSegment>> {
    sealed.iter().rev().find(|segment| segment.holds(index))
}
