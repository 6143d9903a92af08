//! The bodies of the fuzz targets in `fuzz/`.
//!
//! They live here so that `cargo test` runs the same code over the same corpora, without a nightly compiler. Each
//! target takes arbitrary bytes, and panics on a bug.
//!
//! - [`fuzz_wal_frame_decoder`] tests the decoding of a single *frame*, one record of the log on disk.
//! - [`fuzz_wal_recovery`] tests recovery on a whole directory, on an in-memory model disk.
//!
//! Random bytes almost never form a valid log. The second target therefore usually starts from a valid *template* log,
//! and reads its input as a list of edits to that log's files. Most edits only *damage* the log. Others *forge* it:
//! they also fix the checksums, and so may produce a different valid log.
//!
//! # Terms
//!
//! - A *segment* is one file of the log, and an *LSN* is a segment's id with an offset in that file.
//! - Each frame records the LSN before which the log was synced when the frame was built. The frame thereby *proves*
//!   those bytes durable.
//! - A segment's random *salt* and its id form the *seed* with which the checksums of its frame headers begin.
//! - The *offline check* (`verify`) tests a directory without changing it. *Salvage* reads what is left of a damaged
//!   log.
//! - A *fork* of the model disk is a copy that shows the files as they would be after a kill or a power cut.
//!
//! The file has the two targets first, then the edits, and last the builders of the templates.

#![allow(clippy::panic, reason = "a fuzz target tells what is wrong by panicking")]

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use bytes::Bytes;

use crate::error::OpenError;
use crate::lsn::{Lsn, SegmentId};
use crate::model::{ModelFs, PowerCutEffect};
use crate::node_file::DataDirIdentity;
use crate::record::{self, ChecksumSeed, FrameReadResult};
use crate::recover::{RecoveredLog, open, open_keeping};
use crate::salvage::salvage;
use crate::segment::{self, SegmentHeader};
use crate::snapshot;
use crate::types::{
    Batch, ClusterId, DiskId, Entry, FRAME_HEADER, HardState, Index, NodeId, Position, SnapshotMark,
    StaticMembership, Term, frame_len, payload_crc,
};
use crate::verify::{DumpLine, VerifiedDirectorySummary, dump, verify};
use crate::{Wal, WalOptions};

/// Fuzzes the frame decoder: no input makes it panic, and every accepted frame encodes to the same bytes again.
///
/// The input holds the segment's salt (8 bytes), its id (4) and the frame's offset (4), followed by the file's content.
pub fn fuzz_wal_frame_decoder(data: &[u8]) {
    let Some((head, file)) = data.split_first_chunk::<16>() else { return };
    let number = |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
    let salt = u64::from(number(0)) | u64::from(number(4)) << 32;
    let header = SegmentHeader {
        disk: DiskId::default(),
        id: SegmentId(u64::from(number(8))),
        salt,
        capacity: file.len() as u64,
    };
    let seed = ChecksumSeed::new(&header);
    // The remainder lies between 0 and the file's length. Round it down to a multiple of 8, where frames begin.
    let offset = u64::from(number(12)) % (file.len() as u64 + 1) / 8 * 8;

    // Neither decoding nor the scan for intact headers may panic on the raw bytes.
    assert_frame_round_trips(&seed, file, offset);
    record::highest_durable_lsn(&seed, file, offset);

    // Few inputs have valid checksums, so test again with the checksums fixed.
    let mut fixed = file.to_vec();
    if fix_frame_checksums(&seed, &mut fixed, offset) {
        let FrameReadResult::Valid(frame) = record::read_frame_at(&seed, &fixed, offset) else {
            panic!("a sealed frame is not valid");
        };

        // The scan must find this frame, unless the frame claims that bytes after itself were synced.
        let is_plausible = frame.durable <= header.id.at(offset);
        let found = record::highest_durable_lsn(&seed, &fixed, offset);
        assert!(found.is_some() || !is_plausible, "a valid frame proves no durable LSN");
        assert_frame_round_trips(&seed, &fixed, offset);
    }
}

/// Asserts that the frame at `offset`, if it is valid, encodes to the same bytes again.
fn assert_frame_round_trips(seed: &ChecksumSeed, file: &[u8], offset: u64) {
    let FrameReadResult::Valid(frame) = record::read_frame_at(seed, file, offset) else { return };
    let Ok(record_read) = frame.record() else { return };

    let mut again = Vec::new();
    record::encode_wal_frame(&record_read, frame.durable, seed, offset, &mut again);
    let start = offset as usize;
    assert_eq!(
        file.get(start..start + again.len()),
        Some(&again[..]),
        "{record_read:?} has another encoding"
    );
}

/// Turns the bytes at `offset` into a frame with valid checksums. The frame's kind, index, term and payload stay
/// unchanged, as does an entry's number of indexes. Returns `false` if no header fits at `offset`, or if the kind is 0.
///
/// A frame has this layout, with little-endian numbers:
///
/// | bytes | content |
/// |---|---|
/// | 0 | the kind, or 0 where nothing was written |
/// | 1 | the number of additional indexes that an entry spans, otherwise 0 |
/// | 2..4 | reserved, 0 |
/// | 4..8 | the payload's length |
/// | 8..16 | the entry's index |
/// | 16..24 | the entry's term |
/// | 24..32 | the LSN before which the log was synced |
/// | 32..36 | the checksum of index, term and payload |
/// | 36..40 | the checksum of the bytes 0..36 |
/// | 40.. | the payload, padded with zeros to a multiple of 8 bytes |
fn fix_frame_checksums(seed: &ChecksumSeed, file: &mut [u8], offset: u64) -> bool {
    const FRAME_HEADER_LEN: usize = FRAME_HEADER as usize;
    let Some(frame) = file.get_mut(offset as usize..).filter(|frame| frame.len() >= FRAME_HEADER_LEN) else {
        return false;
    };
    if frame[0] == 0 {
        return false;
    }

    let (header, payload) = frame.split_at_mut(FRAME_HEADER_LEN);
    let field = |at: usize| {
        let mut number = [0; 8];
        number.copy_from_slice(&header[at..at + 8]);
        u64::from_le_bytes(number)
    };

    // The payload's length is the upper half of the first 8 bytes. Reduce the length so that the payload and its
    // padding fit into the file, and then clear the padding.
    let length = (field(0) >> 32) as usize % (payload.len() / 8 * 8 + 1);
    let (payload, rest) = payload.split_at_mut(length);
    let padding = rest.len().min(length.next_multiple_of(8) - length);
    rest[..padding].fill(0);

    // Checksum the index, the term and the payload. Clear the reserved bytes, which include byte 1 unless the frame is
    // an entry. Then store the length and the checksum.
    let crc = payload_crc(Position::new(field(8), field(16)), payload);
    let is_entry = header[0] == record::KIND_ENTRY;
    header[if is_entry { 2 } else { 1 }..4].fill(0);
    header[4..8].copy_from_slice(&(length as u32).to_le_bytes());
    header[32..36].copy_from_slice(&crc.to_le_bytes());

    // The header's own checksum comes last, because it covers the fields above.
    let crc = seed.header_crc(offset, &header[..36]);
    header[36..40].copy_from_slice(&crc.to_le_bytes());
    true
}

/// Fuzzes recovery on an arbitrary directory. Returns the directory's size in bytes, for
/// [`recovery_fuzz_memory_bound`].
///
/// Recovery must not panic, and both a second open and an earlier offline check must agree with it. If a template log
/// was damaged but not forged, the opened log must hold every entry that a later intact frame proves durable.
///
/// The first byte of the input selects a template, and each following 8 bytes are an edit, see `apply_edit`. If the
/// first byte is odd and above 127, the input instead holds the raw files of a directory, see
/// `directory_from_fuzz_input`.
pub fn fuzz_wal_recovery(data: &[u8]) -> u64 {
    let Some((&selector, rest)) = data.split_first() else { return 0 };
    // `template` is the intact log from which `fs` was made. It is `None` if the input was raw or forged, because
    // nothing is then known about what the log should hold.
    let (fs, template) = match selector {
        128.. if selector % 2 == 1 => (directory_from_fuzz_input(rest), None),
        _ => edit_template(selector, rest),
    };

    // Salvage and the offline check see the directory before recovery changes it.
    let size = fs.used();
    let proven = template.map(|template| template.proven_durable(&fs)).unwrap_or_default();
    check_salvaged_entries_equal_written(&fs, template);
    let checked = verify(fs.fork_after_process_kill(), fuzz_directory(), |_| ());

    // Recovery is idempotent, and its result survives a power cut.
    let first_open = open_and_read(&fs);
    let second_open = open_and_read(&fs.fork_after_process_kill());
    assert_eq!(first_open, second_open, "a second open finds another state");
    assert_eq!(
        first_open.is_ok(),
        open_and_read(&fs.fork_after_power_cut(PowerCutEffect::LoseAll)).is_ok(),
        "a power cut has changed the opened state"
    );

    // No provably synced entry is lost.
    if let Ok(OpenedState { snapshot, entries, .. }) = &first_open {
        let base = snapshot.map_or(Index(0), |snapshot| snapshot.position.index);
        let lost = proven.iter().find(|entry| entry.position.index > base && !entries.contains(entry));
        assert!(lost.is_none(), "{:?} is lost, although an intact frame proves that it was synced", lost);
    }

    assert_offline_check_agrees(checked, &first_open);
    size
}

/// Copies the template that `number` selects, and applies the edits in `input` to the copy. Returns the copy,
/// and the template unless an edit may have forged the log.
fn edit_template(number: u8, input: &[u8]) -> (ModelFs, Option<&'static TemplateLog>) {
    let templates = template_logs();
    let template = &templates[usize::from(number) % templates.len()];
    let fs = template.fs.fork_after_process_kill();

    let edits = input.as_chunks::<8>().0;
    let edits = &edits[..edits.len().min(EDITS_MAX)];
    for edit in edits {
        apply_edit(&fs, edit);
    }

    let is_forged = edits.iter().any(|[kind, ..]| CHECKSUM_FORGING_EDITS.contains(&(kind % EDIT_KIND_COUNT)));
    if is_forged { (fs, None) } else { (fs, Some(template)) }
}

/// Asserts that the offline check of a directory has the same result as opening it.
fn assert_offline_check_agrees(
    checked: Result<VerifiedDirectorySummary, OpenError>,
    opened: &Result<OpenedState, String>,
) {
    match (checked, opened) {
        (Ok(sound), Ok(opened)) => {
            assert_eq!(
                (sound.hard_state, sound.last, sound.snapshot),
                (opened.hard_state, opened.last, opened.snapshot),
                "the offline check finds another log"
            );
        }
        // Only opening checks that the directory belongs to this node. The error is kept as text, so that two results
        // can be compared, and is recognized by its wording.
        (_, Err(refused)) if refused.contains(" belongs to node ") => {}
        // Both refuse the directory, and must give the same message.
        (Err(error), Err(refused)) => {
            assert_eq!(&error.to_string(), refused, "the offline check gives another error");
            assert!(
                refused.contains(&*fuzz_directory().to_string_lossy()),
                "the error lacks the location: {refused}"
            );
        }
        // The directory is empty or its creation was interrupted: opening creates the log.
        (Err(_), Ok(opened)) => {
            assert_eq!(opened.last, Position::ZERO, "refused offline, opened with entries")
        }
        (Ok(_), Err(refused)) => panic!("passes the offline check, but does not open: {refused}"),
    }
}

/// Checks that the entries salvaged from `fs` equal those that were written. `template` is the intact log that `fs` was
/// made from, or `None` if the log was forged or given raw.
fn check_salvaged_entries_equal_written(fs: &ModelFs, template: Option<&TemplateLog>) {
    let Ok(mut found) = salvage(fs.fork_after_process_kill(), fuzz_directory(), OPEN_KEEPING_PAYLOAD_TAG)
    else {
        return;
    };

    // The last known entry, if it can be read, matches its checksum.
    let last = found.last(Index(u64::MAX));
    let mut read =
        |position: Position| found.entry(position.index).filter(|entry| entry.position == position);
    if let Some(entry) = read(last) {
        assert!(entry.is_intact(), "{entry:?}");
    }

    // An entry may be lost, but never altered.
    for entry in template.into_iter().flat_map(|template| &template.entries) {
        assert!(
            read(entry.position).is_none_or(|found| found == *entry),
            "another entry at {}",
            entry.position
        );
    }
}

/// Returns the bytes of memory that [`fuzz_wal_recovery`] may use for a directory of `directory` bytes. The bound
/// allows for the model disk's copies and the log's own. The fixed part covers the template logs, which are built once.
pub fn recovery_fuzz_memory_bound(directory: u64) -> u64 {
    32 * directory + 8 * 1024 * 1024
}

/// What recovery has found in a directory.
#[derive(Debug, PartialEq)]
struct OpenedState {
    hard_state: HardState,
    last: Position,
    snapshot: Option<crate::types::SnapshotId>,
    /// The entries above the snapshot.
    entries: Vec<Entry>,
}

/// Opens the log and reads all of its entries. Returns the error's message if the log does not open.
fn open_and_read(fs: &ModelFs) -> Result<OpenedState, String> {
    let (wal, recovered, kept) = open_keeping(
        fs.clone(),
        fuzz_directory(),
        fuzz_identity(),
        fuzz_wal_options(),
        OPEN_KEEPING_PAYLOAD_TAG,
    )
    .map_err(|error| error.to_string())?;
    drop(wal);

    // Opening has collected exactly the entries that begin with the tag.
    let entries = every_entry(&recovered);
    let to_keep = entries.iter().filter(|entry| entry.payload.first() == Some(&OPEN_KEEPING_PAYLOAD_TAG));
    assert!(to_keep.eq(&kept), "kept {kept:?} of {entries:?}");
    let RecoveredLog { hard_state, last, snapshot, .. } = recovered;
    Ok(OpenedState { hard_state, last, snapshot, entries })
}

/// Returns the entries above the snapshot, and asserts that each entry the log reports can be read.
fn every_entry(recovered: &RecoveredLog) -> Vec<Entry> {
    let base = recovered.snapshot.map_or(0, |snapshot| snapshot.position.index.0);
    // An entry is either in the last segment, whose entries recovery returns, or in an earlier, sealed one.
    let read = |index| {
        let in_tail = recovered.tail.iter().find(|entry| entry.position.index == index).cloned();
        in_tail.or_else(|| crate::find(&recovered.sealed, index)?.entry(index).ok())
    };

    // An entry that spans several indexes is yielded at the last of them. The earlier indexes have length 0, but so has
    // an empty entry.
    let entries = (base + 1..).zip(&recovered.log).filter_map(|(index, meta)| {
        let entry = read(Index(index)).filter(|entry| entry.position.index.0 == index);
        assert!(entry.is_some() || meta.payload_len == 0, "entry {index} of an opened log is not there");
        entry
    });
    let entries: Vec<Entry> = entries.collect();

    assert!(recovered.log.is_empty() || entries.last().map(|entry| entry.position) == Some(recovered.last));
    entries
}

/// The first payload byte of the entries that `open_keeping` is asked to collect. Entry 9 of each template log begins
/// with it.
const OPEN_KEEPING_PAYLOAD_TAG: u8 = 9;

fn fuzz_directory() -> &'static Path {
    Path::new("/data")
}

fn fuzz_identity() -> DataDirIdentity {
    DataDirIdentity { cluster: ClusterId([7; 16]), node: NodeId(1) }
}

/// Returns options with tiny segments, so that a few entries fill several files.
fn fuzz_wal_options() -> WalOptions {
    WalOptions { segment_bytes: 8192, payload_max: 600, spares: 1, batch_bytes: 2048 }
}

/// Maps a byte of input to the path of a file that the directory may have.
fn file_name_for(number: u8) -> PathBuf {
    fuzz_directory().join(match number % 12 {
        // The file that identifies the directory.
        0 => "NODE".to_owned(),
        // The segments 1 to 6.
        1..=6 => segment::file_name(SegmentId(u64::from(number % 12))),
        // The snapshot that the templates 2 and 3 have, and a snapshot that no template has.
        7 => snapshot::file_name(Position::new(8, 1)),
        8 => snapshot::file_name(Position::new(3, 1)),
        // A leftover temporary file, and the lock file.
        9 => crate::names::temporary::temp_file_name(1),
        10 => "LOCK".to_owned(),
        // This name resembles a segment's, but is not valid.
        _ => "seg-1.wal".to_owned(),
    })
}

/// Builds a directory from raw input. Each file is given as a number for its name (1 byte), its length (2 bytes), and
/// its content.
fn directory_from_fuzz_input(mut data: &[u8]) -> ModelFs {
    let fs = ModelFs::new(1);
    while let Some(([number, low, high], rest)) = data.split_first_chunk::<3>() {
        let length = usize::from(u16::from_le_bytes([*low, *high])).min(rest.len());
        let (content, later) = rest.split_at(length);
        fs.put(&file_name_for(*number), content.to_vec());
        data = later;
    }
    fs
}

/// The number of edits that one input can make. The rest of the input is ignored.
const EDITS_MAX: usize = 64;
/// The number of kinds of edits that `apply_edit` knows.
const EDIT_KIND_COUNT: u8 = 10;
/// The kinds of edits that fix checksums, and so may produce a different valid log: 8 fixes a frame, and 9 a file's
/// header.
const CHECKSUM_FORGING_EDITS: [u8; 2] = [8, 9];

/// Applies one edit to a file. An edit of a missing file does nothing. The 8 bytes of an edit are:
///
/// - 1 byte for the kind, which selects an arm of the `match` below;
/// - 1 byte that selects the file, see `file_name_for`;
/// - 2 bytes for a value, whose meaning depends on the kind;
/// - 4 bytes for an offset in the file.
fn apply_edit(fs: &ModelFs, step: &[u8; 8]) {
    let [kind, number, low, high, at @ ..] = *step;
    let path = file_name_for(number);
    let value = u16::from_le_bytes([low, high]);
    let offset = u32::from_le_bytes(at) as usize;
    let Some(bytes) = fs.peek(&path) else { return };
    let offset = offset % (bytes.len() + 1);

    match kind % EDIT_KIND_COUNT {
        // Flip one bit.
        0 => drop(fs.flip(&path, offset, low)),
        // Overwrite one byte, or two.
        1 => edit_file(fs, &path, |bytes| overwrite_bytes(bytes, offset, &[low])),
        2 => edit_file(fs, &path, |bytes| overwrite_bytes(bytes, offset, &value.to_le_bytes())),
        // Cut the file short, or extend it with zeros.
        3 => edit_file(fs, &path, |bytes| bytes.truncate(offset)),
        4 => edit_file(fs, &path, |bytes| bytes.resize(bytes.len() + usize::from(value), 0)),
        // Delete the file, or copy it to another name.
        5 => fs.delete(&path),
        6 => fs.put(&file_name_for(low), bytes),
        // Zero a range.
        7 => edit_file(fs, &path, |bytes| overwrite_bytes(bytes, offset, &vec![0; usize::from(value)])),
        // Fix the checksums of one frame.
        8 => edit_file(fs, &path, |bytes| fix_checksums_in_segment(bytes, offset as u64 / 8 * 8)),
        // Kind 9: fix the checksum of a segment's header, or of the identity file NODE. Both have 60 bytes of fields,
        // followed by their checksum.
        _ => edit_file(fs, &path, |bytes| {
            let crc = bytes.get(..60).map(crc32fast::hash).unwrap_or_default();
            overwrite_bytes(bytes, 60, &crc.to_le_bytes());
        }),
    }
}

fn edit_file(fs: &ModelFs, path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    fs.damage(path, |bytes| {
        change(bytes);
        true
    });
}

/// Copies `new` to `offset` of `bytes`, as far as it fits.
fn overwrite_bytes(bytes: &mut [u8], offset: usize, new: &[u8]) {
    let there = bytes.get_mut(offset..).unwrap_or_default();
    let length = there.len().min(new.len());
    there[..length].copy_from_slice(&new[..length]);
}

/// Fixes the checksums of the frame at `offset`, if `bytes` is a segment with a valid header.
fn fix_checksums_in_segment(bytes: &mut [u8], offset: u64) {
    if let Ok(header) =
        SegmentHeader::decode(bytes.get(..segment::SEGMENT_HEADER_LEN as usize).unwrap_or_default())
    {
        fix_frame_checksums(&ChecksumSeed::new(&header), bytes, offset);
    }
}

/// Returns the template logs, which are built once:
///
/// 0. a log that was just created;
/// 1. a log with a few entries;
/// 2. a log with several segments and a snapshot;
/// 3. a log whose process was killed after a truncation;
/// 4. a log that ends in a recycled segment, and has a recycled spare;
/// 5. a log with entries that span several indexes.
fn template_logs() -> &'static [TemplateLog] {
    static TEMPLATES: OnceLock<Vec<TemplateLog>> = OnceLock::new();
    let made = |fs: Option<ModelFs>| {
        TemplateLog::of(fs.unwrap_or_else(|| panic!("a template log cannot be written")))
    };

    TEMPLATES.get_or_init(|| {
        (0..4)
            .map(build_basic_template)
            .chain([wal_with_recycled_segments(), wal_with_entries_spanning_several_indexes()])
            .map(made)
            .collect()
    })
}

/// A template log, with its entries and the locations of its frames.
struct TemplateLog {
    fs: ModelFs,
    entries: Vec<Entry>,
    frames: Vec<LocatedFrame>,
}

/// A frame and its location.
struct LocatedFrame {
    at: Lsn,
    bytes: Vec<u8>,
    /// The entry that the frame refers to.
    position: Position,
    /// The LSN before which the frame proves everything synced.
    durable: Lsn,
}

impl TemplateLog {
    /// Reads the frames and entries of the intact log in `fs`.
    fn of(fs: ModelFs) -> Self {
        let mut frames = Vec::new();
        let show = |line| {
            if let DumpLine::Frame { at, position, payload_len, durable, .. } = line {
                let bytes = bytes_at(&fs, at, frame_len(payload_len)).unwrap_or_default();
                frames.push(LocatedFrame { at, bytes, position, durable });
            }
        };
        assert!(
            dump(fs.fork_after_process_kill(), fuzz_directory(), show).is_ok(),
            "a template log is intact"
        );

        let entries = open_and_read(&fs.fork_after_process_kill())
            .map_or_else(|error| panic!("{error}"), |opened| opened.entries);
        Self { fs, entries, frames }
    }

    /// Returns the entries that are proven durable by a frame which is still intact in `fs`.
    fn proven_durable(&self, fs: &ModelFs) -> Vec<&Entry> {
        let intact = |frame: &&LocatedFrame| {
            bytes_at(fs, frame.at, frame.bytes.len() as u64).is_some_and(|bytes| bytes == frame.bytes)
        };
        let durable = self.frames.iter().filter(intact).map(|frame| frame.durable).max().unwrap_or_default();

        // An entry is proven if its frame ends within the durable part of the log.
        let on_disk = |entry: &&Entry| {
            let mut frames = self.frames.iter().filter(|frame| frame.position == entry.position);
            frames.any(|frame| frame.at.0 + frame.bytes.len() as u64 <= durable.0)
        };
        self.entries.iter().filter(on_disk).collect()
    }
}

/// Returns `length` bytes of the log from the LSN `at` on, or `None` if the file is missing or too short.
fn bytes_at(fs: &ModelFs, at: Lsn, length: u64) -> Option<Vec<u8>> {
    let bytes = fs.peek(&fuzz_directory().join(segment::file_name(at.segment_id())))?;
    let start = at.offset() as usize;
    bytes.get(start..start + length as usize).map(<[u8]>::to_vec)
}

/// Builds the template `number`, from 0 to 3, as listed at `template_logs`. Like the builders below, it returns `None`
/// if any call fails.
fn build_basic_template(number: u64) -> Option<ModelFs> {
    let fs = ModelFs::new(number);
    let (mut wal, _) = open(fs.clone(), fuzz_directory(), fuzz_identity(), fuzz_wal_options()).ok()?;

    // The templates 0 to 3 have 0, 3, 20 and 9 entries. Those that reach entry 8 get a snapshot there.
    let entries = [0, 3, 20, 9][number as usize % 4];
    for index in 1..=entries {
        append(&mut wal, index)?;
        if index == 8 {
            // Template 2 has a snapshot with a cluster configuration (any bytes will do), and template 3 one without.
            mark_snapshot(&fs, &mut wal, index, if number == 2 { b"roster" } else { b"" })?;
        }
    }

    // Template 3 is killed with its last frame unsynced. The others stop cleanly, and then lose power.
    if number == 3 {
        // Remove entry 9. The batch number 100 is arbitrary.
        wal.push(100, Batch { truncate: Some(Position::new(8, 1)), ..Batch::default() }).ok()?;
        let _ = wal.sync().ok()?;
        return Some(fs.fork_after_process_kill());
    }

    wal.sync_last_witness().ok()?;
    drop(wal);
    Some(fs.fork_after_power_cut(PowerCutEffect::LoseAll))
}

/// Builds template 4, in which the log has *recycled* segments: it has reused the files of obsolete segments for new
/// ones. Each segment has a second page of frames, because recycling clears only the first.
fn wal_with_recycled_segments() -> Option<ModelFs> {
    let fs = ModelFs::new(4);
    let (mut wal, _) = open(
        fs.clone(),
        fuzz_directory(),
        fuzz_identity(),
        WalOptions { segment_bytes: 12288, ..fuzz_wal_options() },
    )
    .ok()?;
    wal.recycle_segments(u64::MAX);

    // A snapshot after every 18 entries makes older segments obsolete. By entry 56, two of them have been recycled.
    for index in 1..=56 {
        append(&mut wal, index)?;
        if index % 18 == 0 {
            mark_snapshot(&fs, &mut wal, index, b"")?;
        }
    }

    assert!(wal.counters().named().contains(&("log_segments_recycled", 2)));
    Some(fs.fork_after_process_kill())
}

/// Builds template 5, in which every entry but the first spans three indexes.
fn wal_with_entries_spanning_several_indexes() -> Option<ModelFs> {
    let fs = ModelFs::new(5);
    let (mut wal, _) = open(fs.clone(), fuzz_directory(), fuzz_identity(), fuzz_wal_options()).ok()?;
    // A payload's first byte is the entry's index, see `append`. So the entries end at 1, 4, 7 and so on.
    wal.allow_spans(|payload| if payload.first() > Some(&1) { 3 } else { 1 });

    for index in (1..=58).step_by(3) {
        append(&mut wal, index)?;
        if index == 7 {
            mark_snapshot(&fs, &mut wal, index, b"")?;
        }
    }
    Some(fs.fork_after_process_kill())
}

/// Durably appends an entry at `index`. Its payload repeats the index's low byte, and has 0 to 560 bytes, which stays
/// below `payload_max`.
fn append(wal: &mut Wal<ModelFs>, index: u64) -> Option<()> {
    let hard_state = (index == 1).then_some(HardState { term: Term(1), vote: Some(NodeId(1)) });
    let payload = Bytes::from(vec![index as u8; 40 * (index as usize % 15)]);
    let entries = vec![Entry::new(Position::new(index, 1), payload)];
    wal.push(index, Batch { hard_state, entries, ..Batch::default() }).ok()?;
    sync(wal)
}

/// Syncs and runs maintenance jobs until the queue is empty.
fn sync(wal: &mut Wal<ModelFs>) -> Option<()> {
    while wal.queued() {
        let _ = wal.sync().ok()?;
        while let Some(job) = wal.next_maintenance_job() {
            wal.finish_maintenance_job(job.run().ok()?).ok()?;
        }
    }
    Some(())
}

/// Writes a snapshot at `index` with the encoded configuration `roster`, and records it in the log.
fn mark_snapshot(fs: &ModelFs, wal: &mut Wal<ModelFs>, index: u64, roster: &[u8]) -> Option<()> {
    let membership = StaticMembership { voters: [NodeId(1)].into() };
    let header = snapshot::SnapshotFileHeader {
        position: Position::new(index, 1),
        cluster: fuzz_identity().cluster,
        membership,
    };
    let mut writer =
        snapshot::SnapshotFileWriter::with_roster(fs.clone(), fuzz_directory(), header, roster).ok()?;
    writer.write(b"content").ok()?;

    let mark = SnapshotMark { snapshot: writer.publish().ok()?, reset: false };
    // A batch's number is only a label that `sync` reports back, so its value does not matter here.
    wal.push(50 + index, Batch { snapshot: Some(mark), ..Batch::default() }).ok()?;
    sync(wal)
}
