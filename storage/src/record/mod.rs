//! The frames of the write-ahead log: how they are encoded, and how they are verified when read back.
//!
//! The log is stored in files called *segments*. A segment holds a sequence of *frames*, and each frame encodes one
//! [`WalRecord`], such as a log entry or a vote. The writer calls [`encode_wal_frame`]. Readers take two steps:
//! [`read_frame_at`] verifies the checksums, and [`WalFrame::record`] decodes the fields.
//!
//! | offset | bytes | field       | note                                                                  |
//! |--------|-------|-------------|-----------------------------------------------------------------------|
//! | 0      | 1     | kind        | see [`WalRecord`]; 0 where nothing was written                        |
//! | 1      | 1     | extra       | `extra_indexes`: how many indexes before `index` an entry spans       |
//! | 2      | 2     | reserved    | 0                                                                     |
//! | 4      | 4     | payload_len | bytes of payload; checked against the file before use                 |
//! | 8      | 8     | index       | of the entry the frame refers to, else 0                              |
//! | 16     | 8     | term        | likewise                                                              |
//! | 24     | 8     | durable_lsn | everything before it was on the disk when the frame was built         |
//! | 32     | 4     | payload_crc | CRC-32 of index, term, payload; an entry's is the leader's own        |
//! | 36     | 4     | header_crc  | CRC-32 of salt, segment id, offset, bytes 0..36: bound to its place   |
//! | 40     | n     | payload     | then zeros up to a multiple of 8                                      |
//!
//! Integers are little-endian. The header checksum covers the segment's random salt, its id and the frame's offset. A
//! frame that was copied, misdirected or left over from another file or offset therefore fails verification.
//!
//! An entry that carries several writes *spans* one log index for each. An entry for the indexes 6 to 8 has `index` 8
//! and `extra_indexes` 2. With a payload of 100 bytes, its frame takes 40 + 100 + 4 = 144 bytes. In all other kinds of
//! frames, `extra_indexes` is 0.
//!
//! `durable_lsn` is a position in the log (an [`Lsn`]) up to which everything was synced. It makes each frame a
//! *witness* for the bytes before that position. If those bytes later fail verification, recovery knows that they are
//! damaged, and not merely torn by a crash.
//!
//! A typical segment reads: OPEN, ENTRY, ENTRY, SYNCED, ENTRY, SYNCED, …, ENTRY, SEAL, and then zeros.

use std::ops::RangeInclusive;

use crate::lsn::{Lsn, SegmentId};
use crate::mend::{ByteFix, difference_before};
use crate::segment::{SEGMENT_HEADER_LEN, SegmentHeader};
use crate::types::{
    FRAME_ALIGN, FRAME_HEADER, HardState, Index, NodeId, Position, SnapshotId, SnapshotMark, Term, frame_len,
    payload_crc,
};

// The number that stands for each kind of record on disk.
const KIND_OPEN: u8 = 1;
const KIND_HARD_STATE: u8 = 2;
const KIND_TRUNCATE: u8 = 3;
pub(crate) const KIND_ENTRY: u8 = 4;
const KIND_SNAPSHOT: u8 = 5;
const KIND_SYNCED: u8 = 6;
const KIND_SEAL: u8 = 7;

/// The offset of `header_crc` in a frame header. That checksum covers all bytes before it.
const HEADER_CRC_OFFSET: usize = 36;
/// The offset of `payload_crc` in a frame header.
const PAYLOAD_CRC_OFFSET: usize = 32;
/// The size in bytes of the blocks in which a scan skips the zeros that fill the unused part of a segment.
pub(crate) const ZERO_BLOCK_BYTES: usize = 256;

// The sizes of the header, and of the payloads whose size is fixed.
pub(crate) const FRAME_HEADER_BYTES: usize = FRAME_HEADER as usize;
const SEGMENT_OPEN_PAYLOAD_BYTES: usize = 96;
const HARD_STATE_PAYLOAD_BYTES: usize = 16;
const SNAPSHOT_MARK_PAYLOAD_BYTES: usize = 48;
const SEAL_RECORD_PAYLOAD_BYTES: usize = 8;

// The sizes of whole frames in bytes, including header and padding.
pub(crate) const SEGMENT_OPEN_FRAME_LEN: u64 = frame_len(SEGMENT_OPEN_PAYLOAD_BYTES as u64);
pub(crate) const HARD_STATE_FRAME_LEN: u64 = frame_len(HARD_STATE_PAYLOAD_BYTES as u64);
pub(crate) const TRUNCATE_FRAME_LEN: u64 = frame_len(0);
pub(crate) const SNAPSHOT_MARK_FRAME_LEN: u64 = frame_len(SNAPSHOT_MARK_PAYLOAD_BYTES as u64);
pub(crate) const SYNCED_FRAME_LEN: u64 = frame_len(0);
pub(crate) const SEAL_FRAME_LEN: u64 = frame_len(SEAL_RECORD_PAYLOAD_BYTES as u64);

/// The bytes that are reserved at the end of a segment, so that a SYNCED and a SEAL frame always fit.
pub(crate) const SEGMENT_END_RESERVE_BYTES: u64 = SYNCED_FRAME_LEN + SEAL_FRAME_LEN;

/// The first frame of a segment: the log's state at the start of the segment, so that replay needs no older segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentOpenRecord {
    /// The end of the previous segment, after its SEAL frame. It is 0:0 in the first segment.
    pub(crate) previous: Lsn,
    /// The log's last entry.
    pub(crate) last: Position,
    /// The current term and vote.
    pub(crate) hard_state: HardState,
    /// The current snapshot, if any.
    pub(crate) snapshot: Option<SnapshotId>,
}

/// The content of one frame. Each variant gives the name that FORMAT.md and the comments use for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WalRecord<'a> {
    /// OPEN: the log's state at the start of a segment. It is the first frame of every segment, and occurs nowhere
    /// else.
    Open(SegmentOpenRecord),
    /// HARDSTATE: a new term or vote. The commit index is not stored, because Raft does not need it and a torn batch
    /// could contradict it.
    HardState(HardState),
    /// TRUNCATE: the log's new last entry. This is the only way to roll the log back.
    Truncate(Position),
    /// ENTRY: the next log entry. Besides the index of its position, it spans the `extra_indexes` indexes before.
    Entry { position: Position, extra_indexes: u8, payload: &'a [u8], payload_crc: u32 },
    /// SNAPSHOT: a snapshot file replaces all entries up to its position.
    Snapshot(SnapshotMark),
    /// SYNCED: a pure witness. It has no content, and only records that everything before it was synced.
    Synced,
    /// SEAL: the last frame of a segment. The log continues in the segment `next`, whose file is already durable.
    Seal { next: SegmentId },
}

impl WalRecord<'_> {
    /// Returns the number that stands for this kind of record on disk.
    pub(crate) fn kind(&self) -> u8 {
        match self {
            WalRecord::Open(_) => KIND_OPEN,
            WalRecord::HardState(_) => KIND_HARD_STATE,
            WalRecord::Truncate(_) => KIND_TRUNCATE,
            WalRecord::Entry { .. } => KIND_ENTRY,
            WalRecord::Snapshot(_) => KIND_SNAPSHOT,
            WalRecord::Synced => KIND_SYNCED,
            WalRecord::Seal { .. } => KIND_SEAL,
        }
    }
}

/// Returns the name that FORMAT.md gives to a kind of record.
pub(crate) fn kind_name(kind: u8) -> &'static str {
    match kind {
        KIND_OPEN => "OPEN",
        KIND_HARD_STATE => "HARDSTATE",
        KIND_TRUNCATE => "TRUNCATE",
        KIND_ENTRY => "ENTRY",
        KIND_SNAPSHOT => "SNAPSHOT",
        KIND_SYNCED => "SYNCED",
        KIND_SEAL => "SEAL",
        _ => "unknown kind",
    }
}

/// The checksum state after a segment's salt and id, with which every header checksum in that segment begins. It is
/// computed once per segment, and cloned for each frame.
#[derive(Clone, Debug)]
pub(crate) struct ChecksumSeed {
    segment: SegmentId,
    hasher: crc32fast::Hasher,
}

impl ChecksumSeed {
    pub(crate) fn new(header: &SegmentHeader) -> Self {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&header.salt.to_le_bytes());
        hasher.update(&header.id.0.to_le_bytes());
        Self { segment: header.id, hasher }
    }

    /// Derives the seed of the segment `file` from its first frame, if that is an intact OPEN. The salt is not needed.
    pub(crate) fn of_first_frame(segment: SegmentId, file: &[u8]) -> Option<Self> {
        let header = bytes_from(file, SEGMENT_HEADER_LEN).first_chunk::<FRAME_HEADER_BYTES>()?;
        let unseeded = Self { segment, hasher: crc32fast::Hasher::new() };
        let difference = unseeded.header_crc(SEGMENT_HEADER_LEN, &header[..HEADER_CRC_OFFSET])
            ^ le32(header, HEADER_CRC_OFFSET);

        let initial = difference_before(size_of::<u64>() + HEADER_CRC_OFFSET, difference);
        let seed = Self { segment, hasher: crc32fast::Hasher::new_with_initial(initial) };
        let first = read_frame_at(&seed, file, SEGMENT_HEADER_LEN);
        matches!(first, FrameReadResult::Valid(WalFrame { kind: KIND_OPEN, .. })).then_some(seed)
    }

    /// Returns the checksum of the frame header at `offset`. `fields` are the header's bytes before the checksum.
    pub(crate) fn header_crc(&self, offset: u64, fields: &[u8]) -> u32 {
        let mut hasher = self.hasher.clone();
        hasher.update(&offset.to_le_bytes());
        hasher.update(fields);
        hasher.finalize()
    }
}

/// Appends `record` to `out`, encoded as the frame at `offset` of the segment that `seed` belongs to. Everything before
/// the LSN `durable` must already be synced.
pub(crate) fn encode_wal_frame(
    record: &WalRecord<'_>,
    durable: Lsn,
    seed: &ChecksumSeed,
    offset: u64,
    out: &mut Vec<u8>,
) {
    // The header depends on the payload, so leave space for the header and encode the payload first.
    let start = out.len();
    out.resize(start + FRAME_HEADER_BYTES, 0);
    let (position, crc) = encode_payload(record, out);
    let payload_len = out.len() - start - FRAME_HEADER_BYTES;
    let crc = crc.unwrap_or_else(|| payload_crc(position, &out[start + FRAME_HEADER_BYTES..]));
    out.resize(start + frame_len(payload_len as u64) as usize, 0);

    // Fill in the header. The module's documentation has the layout.
    let header = &mut out[start..start + FRAME_HEADER_BYTES];
    header[0] = record.kind();
    if let WalRecord::Entry { extra_indexes, .. } = record {
        header[1] = *extra_indexes;
    }
    header[4..8].copy_from_slice(&(payload_len as u32).to_le_bytes());
    header[8..16].copy_from_slice(&position.index.0.to_le_bytes());
    header[16..24].copy_from_slice(&position.term.0.to_le_bytes());
    header[24..32].copy_from_slice(&durable.0.to_le_bytes());
    header[32..36].copy_from_slice(&crc.to_le_bytes());

    let header_crc = seed.header_crc(offset, &header[..HEADER_CRC_OFFSET]);
    header[HEADER_CRC_OFFSET..].copy_from_slice(&header_crc.to_le_bytes());
}

/// Appends the payload of `record` to `out`. Returns the position for the frame's header, and the payload's checksum if
/// the record already has one, as an entry does.
fn encode_payload(record: &WalRecord<'_>, out: &mut Vec<u8>) -> (Position, Option<u32>) {
    match record {
        WalRecord::Open(open) => {
            // The previous segment's end, the vote and flags, the term, the snapshot's id, and a reserved number.
            let snapshot = open.snapshot.unwrap_or(NO_SNAPSHOT);
            put_u64(out, open.previous.0);
            put_hard_state(out, &open.hard_state, open.snapshot.is_some());
            put_u64(out, open.hard_state.term.0);
            put_u64(out, snapshot.position.index.0);
            put_u64(out, snapshot.position.term.0);
            put_u64(out, snapshot.length);
            out.extend_from_slice(&snapshot.digest);
            put_u64(out, 0);
            (open.last, None)
        }
        WalRecord::HardState(hard_state) => {
            // The term goes into the frame's header.
            put_hard_state(out, hard_state, false);
            (Position { index: Index(0), term: hard_state.term }, None)
        }
        WalRecord::Truncate(to) => (*to, None),
        WalRecord::Entry { position, payload, payload_crc, .. } => {
            out.extend_from_slice(payload);
            (*position, Some(*payload_crc))
        }
        WalRecord::Snapshot(mark) => {
            // The snapshot's position goes into the frame's header.
            put_u64(out, mark.snapshot.length);
            out.extend_from_slice(&mark.snapshot.digest);
            put_u64(out, u64::from(mark.reset));
            (mark.snapshot.position, None)
        }
        WalRecord::Synced => (Position::ZERO, None),
        WalRecord::Seal { next } => {
            put_u64(out, next.0);
            (Position::ZERO, None)
        }
    }
}

/// The all-zero value that an OPEN record stores if the log has no snapshot.
const NO_SNAPSHOT: SnapshotId = SnapshotId { position: Position::ZERO, length: 0, digest: [0; 32] };
/// The flag that marks the vote field of an OPEN or HARDSTATE record as set.
const HAS_VOTE_FLAG: u64 = 1;
/// The flag that marks the snapshot fields of an OPEN record as set.
const HAS_SNAPSHOT_FLAG: u64 = 2;

fn put_u64(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(&number.to_le_bytes());
}

/// Appends the vote, followed by the flags that say whether there is a vote and a snapshot. The term is stored
/// elsewhere.
fn put_hard_state(out: &mut Vec<u8>, hard_state: &HardState, has_snapshot: bool) {
    let (vote, vote_flag) = match hard_state.vote {
        Some(node) => (node.0, HAS_VOTE_FLAG),
        None => (0, 0),
    };
    let snapshot_flag = if has_snapshot { HAS_SNAPSHOT_FLAG } else { 0 };

    put_u64(out, vote);
    put_u64(out, vote_flag | snapshot_flag);
}

/// A frame whose header and payload match their checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WalFrame<'a> {
    /// The number of the record's kind, which may be unknown to this release.
    pub(crate) kind: u8,
    /// The number of indexes that an entry spans before the index of `position`.
    pub(crate) extra_indexes: u8,
    /// The entry that the frame refers to. Fields that do not apply are 0.
    pub(crate) position: Position,
    /// Everything before this LSN was synced when the frame was built.
    pub(crate) durable: Lsn,
    pub(crate) payload: &'a [u8],
    pub(crate) payload_crc: u32,
}

/// The result of reading a frame at some offset of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FrameReadResult<'a> {
    /// The frame is intact.
    Valid(WalFrame<'a>),
    /// Nothing was written here: the header is all zeros.
    Zero,
    /// The bytes are neither a valid frame nor zeros.
    Bad {
        /// The number of the frame's kind, if the header is intact.
        kind: Option<u8>,
        /// The position in the frame's header, if the header is intact.
        position: Option<Position>,
        /// A description of the check that failed.
        what: &'static str,
    },
}

/// Reads the frame at `offset` of `file`, which is a whole segment including its header.
pub(crate) fn read_frame_at<'a>(seed: &ChecksumSeed, file: &'a [u8], offset: u64) -> FrameReadResult<'a> {
    read_frame(seed, bytes_from(file, offset), offset)
}

/// Returns the part of `file` from `offset` on, which is empty if the file ends before `offset`.
fn bytes_from(file: &[u8], offset: u64) -> &[u8] {
    let Ok(offset) = usize::try_from(offset) else { return &[] };
    file.get(offset..).unwrap_or_default()
}

/// Reads the frame at the start of `rest`, which is the available part of a segment from `offset` on.
pub(crate) fn read_frame<'a>(seed: &ChecksumSeed, rest: &'a [u8], offset: u64) -> FrameReadResult<'a> {
    // Verify the header first, because the payload's length cannot be trusted before that.
    let Some(header) = rest.first_chunk::<FRAME_HEADER_BYTES>() else {
        return match rest.iter().all(|&byte| byte == 0) {
            true => FrameReadResult::Zero,
            false => FrameReadResult::Bad { kind: None, position: None, what: "bytes after the last frame" },
        };
    };
    if header.iter().all(|&byte| byte == 0) {
        return FrameReadResult::Zero;
    }
    let Some(fields) = decode_header_fields(seed, header, offset) else {
        return FrameReadResult::Bad {
            kind: None,
            position: None,
            what: "the frame header does not match its checksum",
        };
    };

    // Verify the payload and its padding.
    let bad = |what| FrameReadResult::Bad { kind: Some(fields.kind), position: Some(fields.position), what };
    let padded_len = fields.payload_len.next_multiple_of(FRAME_ALIGN as usize);
    let Some(padded) = rest[FRAME_HEADER_BYTES..].get(..padded_len) else {
        return bad("the frame reaches beyond the end of the file");
    };
    let (payload, padding) = padded.split_at(fields.payload_len);
    if payload_crc(fields.position, payload) != fields.payload_crc {
        return bad("the payload does not match its checksum");
    }
    if padding.iter().any(|&byte| byte != 0) {
        return bad("the padding after the payload is not zero");
    }

    let FrameHeaderFields { kind, extra_indexes, position, durable, payload_crc, .. } = fields;
    FrameReadResult::Valid(WalFrame { kind, extra_indexes, position, durable, payload, payload_crc })
}

/// Returns whether the frame at `offset` was written by a later release: its header is intact, but has a kind or fields
/// that this release never writes. Such a frame is neither torn nor damaged.
///
/// Call this only for an offset at which a frame must begin, because other bytes may pass for a header by chance.
pub(crate) fn is_later_frame(seed: &ChecksumSeed, file: &[u8], offset: u64) -> bool {
    let rest = bytes_from(file, offset);
    let Some(header) = rest.first_chunk::<FRAME_HEADER_BYTES>() else { return false };
    if !matches_header_crc(seed, header, offset) {
        return false;
    }

    // The header was written like this. It remains to tell whether this release could have written it.
    match read_frame(seed, rest, offset) {
        FrameReadResult::Valid(frame) => frame.record().is_err(),
        // The caller may have read only as many bytes as this release's OPEN has, so judge by the length.
        FrameReadResult::Bad { kind: Some(KIND_OPEN), .. } => {
            frame_len_in_header(header) as u64 != SEGMENT_OPEN_FRAME_LEN
        }
        // A known kind with a bad payload is torn or damaged.
        FrameReadResult::Bad { kind: Some(KIND_HARD_STATE..=KIND_SEAL), .. } | FrameReadResult::Zero => false,
        // The kind is unknown, or a reserved field is set.
        FrameReadResult::Bad { .. } => true,
    }
}

/// Returns the changes of one byte that may make the frame at `offset` valid, if its header or its padding is
/// damaged. The payload's checksum confirms such a change. Nothing could confirm a change of the payload itself.
pub(crate) fn possible_fixes(seed: &ChecksumSeed, file: &[u8], offset: u64) -> Vec<ByteFix> {
    let rest = bytes_from(file, offset);
    let (Some(header), FrameReadResult::Bad { .. }) = (rest.first_chunk(), read_frame(seed, rest, offset))
    else {
        return Vec::new();
    };
    let Some(fields) = decode_header_fields(seed, header, offset) else {
        let crc_at = offset + HEADER_CRC_OFFSET as u64;
        let computed = seed.header_crc(offset, &header[..HEADER_CRC_OFFSET]);
        return ByteFix::candidates(offset..crc_at, crc_at, computed ^ le32(header, HEADER_CRC_OFFSET))
            .collect();
    };

    let padded = rest.get(FRAME_HEADER_BYTES..frame_len_in_header(header)).unwrap_or_default();
    let padding = padded.get(fields.payload_len..).unwrap_or_default();
    let padding_at = offset + (FRAME_HEADER_BYTES + fields.payload_len) as u64;
    let in_padding = (padding_at..).zip(padding).map(|(offset, &mask)| ByteFix { offset, mask });
    in_padding.filter(|fix| fix.mask != 0).collect()
}

/// Returns the frame length that `header` claims, without verifying the header.
pub(crate) fn frame_len_in_header(header: &[u8]) -> usize {
    let Some(header) = header.first_chunk::<FRAME_HEADER_BYTES>() else { return FRAME_HEADER_BYTES };
    let payload_len = le32(header, 4) as usize;
    payload_len.next_multiple_of(FRAME_ALIGN as usize).saturating_add(FRAME_HEADER_BYTES)
}

/// Returns how many earlier indexes `header` claims for its entry, without verifying the header.
pub(crate) fn extra_indexes_in_header(header: &[u8]) -> u8 {
    header.get(1).copied().unwrap_or(0)
}

/// Returns all indexes of an entry that ends at `position` and spans `extra_indexes` earlier indexes.
pub(crate) fn indexes_of_entry(position: Position, extra_indexes: u8) -> RangeInclusive<u64> {
    position.index.0.saturating_sub(extra_indexes.into())..=position.index.0
}

/// The fields of a frame header that matches its checksum. The payload is not verified yet.
struct FrameHeaderFields {
    kind: u8,
    extra_indexes: u8,
    payload_len: usize,
    position: Position,
    durable: Lsn,
    payload_crc: u32,
}

/// Decodes the frame header at `offset`. Returns `None` if the header is not intact.
fn decode_header_fields(
    seed: &ChecksumSeed,
    header: &[u8; FRAME_HEADER_BYTES],
    offset: u64,
) -> Option<FrameHeaderFields> {
    // Do the cheap tests first, because recovery tries to decode a header at every eighth byte.
    // No frame has the kind 0, or a non-zero reserved field.
    if header[0] == 0 || header[2..4] != [0; 2] {
        return None;
    }
    if !matches_header_crc(seed, header, offset) {
        return None;
    }

    Some(FrameHeaderFields {
        kind: header[0],
        extra_indexes: header[1],
        payload_len: le32(header, 4) as usize,
        position: Position { index: Index(le64(header, 8)), term: Term(le64(header, 16)) },
        durable: Lsn(le64(header, 24)),
        payload_crc: le32(header, PAYLOAD_CRC_OFFSET),
    })
}

/// Returns whether the frame header at `offset` matches its own checksum.
fn matches_header_crc(seed: &ChecksumSeed, header: &[u8; FRAME_HEADER_BYTES], offset: u64) -> bool {
    seed.header_crc(offset, &header[..HEADER_CRC_OFFSET]) == le32(header, HEADER_CRC_OFFSET)
}

/// Reads the little-endian `u32` at offset `at` of a frame header.
fn le32(bytes: &[u8; FRAME_HEADER_BYTES], at: usize) -> u32 {
    let mut number = [0; 4];
    number.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(number)
}

/// Reads the little-endian `u64` at offset `at` of a frame header.
fn le64(bytes: &[u8; FRAME_HEADER_BYTES], at: usize) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(number)
}

/// Scans `file` from `offset` on for the intact frame header with the highest `durable_lsn`. Returns that LSN and the
/// header's offset, or `None` if there is no intact header.
///
/// A header alone is a valid witness: the writer knew what was synced, whether or not the payload reached the disk.
pub(crate) fn highest_durable_lsn(seed: &ChecksumSeed, file: &[u8], offset: u64) -> Option<(Lsn, u64)> {
    let witnesses = intact_headers(seed, file, offset).map(|(at, fields)| (fields.durable, at));
    witnesses.reduce(|highest, next| if highest.0 < next.0 { next } else { highest })
}

/// Scans `file` from `offset` on for intact frame headers, and returns the offset at which the last of their frames
/// claims to end. Returns `None` if there is no intact header.
pub(crate) fn last_intact_header_end(seed: &ChecksumSeed, file: &[u8], offset: u64) -> Option<u64> {
    intact_headers(seed, file, offset).map(|(at, fields)| at + frame_len(fields.payload_len as u64)).max()
}

/// Searches every aligned offset of `file` from `offset` on, and yields each intact frame header with its offset.
///
/// A header whose `durable_lsn` is above its own LSN is skipped. The writer never produces such a header, so it
/// consists of payload bytes that match the checksum by chance.
fn intact_headers(
    seed: &ChecksumSeed,
    file: &[u8],
    offset: u64,
) -> impl Iterator<Item = (u64, FrameHeaderFields)> {
    let mut next = offset.next_multiple_of(FRAME_ALIGN) as usize;
    std::iter::from_fn(move || {
        while let Some(header) = file.get(next..).and_then(|rest| rest.first_chunk::<FRAME_HEADER_BYTES>()) {
            // Most of a file is zeros: skip them in blocks.
            if file[next..].starts_with(&[0; ZERO_BLOCK_BYTES]) {
                next += ZERO_BLOCK_BYTES;
                continue;
            }

            let at = next as u64;
            next += FRAME_ALIGN as usize;
            if header[0] != 0
                && let Some(fields) = decode_header_fields(seed, header, at)
                && fields.durable <= seed.segment.at(at)
            {
                return Some((at, fields));
            }
        }
        None
    })
}

impl<'a> WalFrame<'a> {
    /// Returns the frame's size in bytes, including header and padding.
    pub(crate) fn len(&self) -> u64 {
        frame_len(self.payload.len() as u64)
    }

    /// Decodes the frame's record. An error means that the checksums are valid but the fields are not, so the frame is
    /// of a later format.
    pub(crate) fn record(&self) -> Result<WalRecord<'a>, String> {
        let Self { kind, extra_indexes, position, payload, payload_crc, .. } = *self;

        // Each kind leaves some fields unused, and those must be 0. Only an entry can span several indexes.
        let record = match kind {
            KIND_ENTRY => Some(WalRecord::Entry { position, extra_indexes, payload, payload_crc }),
            _ if extra_indexes > 0 => None,
            KIND_OPEN => decode_open(position, payload).map(WalRecord::Open),
            KIND_HARD_STATE if position.index == Index(0) => {
                decode_hard_state(position.term, payload).map(WalRecord::HardState)
            }
            KIND_TRUNCATE if payload.is_empty() => Some(WalRecord::Truncate(position)),
            KIND_SNAPSHOT => decode_snapshot(position, payload).map(WalRecord::Snapshot),
            KIND_SYNCED if payload.is_empty() && position == Position::ZERO => Some(WalRecord::Synced),
            KIND_SEAL if position == Position::ZERO => decode_seal(payload),
            KIND_HARD_STATE | KIND_TRUNCATE | KIND_SYNCED | KIND_SEAL => None,
            _ => return Err(format!("frame of unknown kind {kind}")),
        };

        record.ok_or_else(|| {
            format!(
                "{} frame with fields that are never written, {} bytes of payload",
                kind_name(kind),
                payload.len()
            )
        })
    }
}

/// A cursor that takes fixed-size fields off the front of a payload. Its methods return `None` if the payload is too
/// short.
struct FieldReader<'a>(&'a [u8]);

impl FieldReader<'_> {
    fn bytes<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (bytes, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*bytes)
    }

    fn number(&mut self) -> Option<u64> {
        self.bytes().map(u64::from_le_bytes)
    }

    /// Takes the vote and the flags. Returns the vote and whether the snapshot flag is set, or `None` for values that
    /// this release never writes.
    fn take_vote_field(&mut self) -> Option<(Option<NodeId>, bool)> {
        let vote = self.number()?;
        let flags = self.number()?;
        if flags & !(HAS_VOTE_FLAG | HAS_SNAPSHOT_FLAG) != 0 {
            return None;
        }

        let has_vote = flags & HAS_VOTE_FLAG != 0;
        let has_snapshot = flags & HAS_SNAPSHOT_FLAG != 0;
        match (has_vote, vote) {
            (true, node) => Some((Some(NodeId(node)), has_snapshot)),
            (false, 0) => Some((None, has_snapshot)),
            (false, _) => None,
        }
    }
}

/// Decodes the payload of an OPEN frame. `last` is the position in the frame's header.
fn decode_open(last: Position, payload: &[u8]) -> Option<SegmentOpenRecord> {
    let mut fields = FieldReader(payload);
    let previous = Lsn(fields.number()?);
    let (vote, has_snapshot) = fields.take_vote_field()?;
    let hard_state = HardState { term: Term(fields.number()?), vote };
    let position = Position { index: Index(fields.number()?), term: Term(fields.number()?) };
    let snapshot = SnapshotId { position, length: fields.number()?, digest: fields.bytes()? };
    let reserved = fields.number()?;
    if !fields.0.is_empty() || reserved != 0 {
        return None;
    }

    let snapshot = match has_snapshot {
        true => Some(snapshot),
        false if snapshot == NO_SNAPSHOT => None,
        false => return None,
    };
    Some(SegmentOpenRecord { previous, last, hard_state, snapshot })
}

/// Decodes the payload of a HARDSTATE frame. `term` is the term in the frame's header.
fn decode_hard_state(term: Term, payload: &[u8]) -> Option<HardState> {
    let mut fields = FieldReader(payload);
    let (vote, has_snapshot) = fields.take_vote_field()?;
    (fields.0.is_empty() && !has_snapshot).then_some(HardState { term, vote })
}

/// Decodes the payload of a SNAPSHOT frame. `position` is the position in the frame's header.
fn decode_snapshot(position: Position, payload: &[u8]) -> Option<SnapshotMark> {
    let mut fields = FieldReader(payload);
    let snapshot = SnapshotId { position, length: fields.number()?, digest: fields.bytes()? };
    let flags = fields.number()?;
    (fields.0.is_empty() && flags <= 1).then_some(SnapshotMark { snapshot, reset: flags == 1 })
}

/// Decodes the payload of a SEAL frame.
fn decode_seal(payload: &[u8]) -> Option<WalRecord<'static>> {
    let mut fields = FieldReader(payload);
    let next = fields.number()?;
    fields.0.is_empty().then_some(WalRecord::Seal { next: SegmentId(next) })
}

#[cfg(test)]
mod tests;
