//! Encodes and decodes the sections of a snapshot file: a header, checksummed chunks of content, and a trailer. This
//! module does no I/O. All integers are little-endian.
//!
//! The header has 72 bytes, plus either the voters (version 1), the *roster* (version 2), or the roster and the *fields*
//! (version 3). The roster is the encoded cluster configuration, and the fields are whatever else the caller records about
//! the snapshot. Both are opaque to this crate.
//!
//! | offset | bytes      | field                                                    |
//! |--------|------------|----------------------------------------------------------|
//! | 0      | 8          | magic `RAFTSNP\1`                                        |
//! | 8      | 4          | format version, 1 to 3                                   |
//! | 12     | 4          | length of this header, its CRC included                  |
//! | 16     | 8          | index                                                    |
//! | 24     | 8          | term                                                     |
//! | 32     | 16         | cluster id                                               |
//! | 48     | 8          | group id, 0                                              |
//! | 56     | 4          | version 1: voters, at most [`MEMBERS_MAX`]               |
//! |        |            | later: bytes of the roster, 1 to [`ROSTER_MAX`]          |
//! | 60     | 4          | learners, 0                                              |
//! | 64     | 8 * voters | version 1: their node ids, rising, none 0                |
//! |        | roster     | later: the roster                                        |
//! | …      | 1 or more  | version 3: the fields                                    |
//! | …      | 4          | reserved, 0                                              |
//! | …      | 4          | CRC-32 of every header byte before                       |
//!
//! The chunks follow without gaps, numbered from 0. A chunk starts with a CRC-32 (4 bytes) over its number (as 8 bytes)
//! and its content. Then comes the content: [`CHUNK`] bytes, or at least 1 in the last chunk. A snapshot with empty
//! content has no chunks.
//!
//! The trailer has 64 bytes:
//!
//! | offset | bytes | field                                    |
//! |--------|-------|------------------------------------------|
//! | 0      | 8     | magic `SNAPEND\1`                        |
//! | 8      | 8     | length of the content                    |
//! | 16     | 8     | length of the file                       |
//! | 24     | 32    | BLAKE3 of every byte before the trailer  |
//! | 56     | 4     | reserved, 0                              |
//! | 60     | 4     | CRC-32 of the trailer's bytes 0 to 59    |

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;

use super::SnapshotFileHeader;
use crate::types::{ClusterId, Index, NodeId, Position, StaticMembership, Term};

/// The number of content bytes in every chunk but the last.
pub const CHUNK: usize = 64 * 1024;

/// The maximum number of voters in a header.
pub const MEMBERS_MAX: usize = 500;

/// The maximum size in bytes of the encoded cluster configuration in a header, together with its further fields.
pub const ROSTER_MAX: usize = 32 * 1024;

/// The size of a chunk's checksum, which precedes its content.
pub(super) const CHUNK_CRC_BYTES: usize = 4;
/// The size of a full chunk in the file.
pub(super) const CHUNK_WITH_CRC_BYTES: usize = CHUNK_CRC_BYTES + CHUNK;

pub(crate) const SNAPSHOT_TRAILER_BYTES: usize = 64;
/// The size of a header without voters or a roster.
pub(super) const SNAPSHOT_HEADER_BYTES_MIN: usize = HEADER_FIXED_BYTES + HEADER_TAIL_BYTES;
/// The maximum size of a version 1 header, which has 8 bytes for each voter.
const SNAPSHOT_HEADER_BYTES_MAX: usize = SNAPSHOT_HEADER_BYTES_MIN + 8 * MEMBERS_MAX;
/// The maximum size of a header of version 2 or later.
const LATER_FORMAT_HEADER_BYTES_MAX: usize = SNAPSHOT_HEADER_BYTES_MIN + ROSTER_MAX;

/// The first bytes of a header. The last byte of each magic is a version.
pub(crate) const SNAPSHOT_MAGIC: [u8; 8] = *b"RAFTSNP\x01";
/// The first bytes of a trailer.
pub(crate) const TRAILER_MAGIC: [u8; 8] = *b"SNAPEND\x01";

/// The format version whose header lists the voters.
const FORMAT_VERSION_WITH_VOTERS: u32 = 1;
/// The format version whose header holds a roster.
const FORMAT_VERSION_WITH_CONFIGURATION: u32 = 2;
/// The format version whose header holds a roster and fields.
const FORMAT_VERSION_WITH_FIELDS: u32 = 3;

/// The size of the header's fields before the voters or the roster.
const HEADER_FIXED_BYTES: usize = 64;
/// The size of the header's fields after the voters or the roster.
const HEADER_TAIL_BYTES: usize = 8;
/// The size of the checksum that ends a header or a trailer.
const CRC_BYTES: usize = 4;
/// The size of a magic without its last byte, which is a version.
const MAGIC_PREFIX_BYTES: usize = 7;

// The offsets of the fields, as in the tables at the top of this file.
const HEADER_VERSION_AT: usize = 8;
pub(super) const HEADER_LENGTH_AT: usize = 12;
const HEADER_INDEX_AT: usize = 16;
const HEADER_TERM_AT: usize = 24;
const HEADER_CLUSTER_AT: usize = 32;
const HEADER_GROUP_AT: usize = 48;
const HEADER_COUNT_AT: usize = 56;
const HEADER_LEARNERS_AT: usize = 60;
const TRAILER_CONTENT_LENGTH_AT: usize = 8;
const TRAILER_FILE_LENGTH_AT: usize = 16;
const TRAILER_DIGEST_AT: usize = 24;
const TRAILER_RESERVED_AT: usize = 56;

/// The reason why a header or a trailer was rejected.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SnapshotFormatError {
    /// The bytes are corrupt. The text describes the check that failed.
    Damaged(&'static str),
    /// The bytes are intact, but were written by a later version. The text names the unknown feature.
    Unsupported(&'static str),
}

/// The parts of a header that only the caller understands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OpaqueParts {
    /// Empty in version 1.
    pub(crate) roster: Bytes,
    /// Empty before version 3.
    pub(super) fields: Bytes,
}

/// The decoded trailer of a snapshot file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SnapshotTrailer {
    /// The length of the content in bytes, without the checksums of its chunks.
    pub(super) content: u64,
    /// The length of the whole file in bytes.
    pub(super) length: u64,
    /// The BLAKE3 hash of all bytes before the trailer.
    pub(super) digest: [u8; 32],
}

/// The positions of the chunks in a file. The lengths of the file and of its header fully determine them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SnapshotChunkLayout {
    /// The length of the header in bytes, and so the offset of the first chunk.
    pub(super) header: u64,
    /// The length of the content in bytes, without the checksums of its chunks.
    pub(super) content: u64,
    /// The number of chunks.
    pub(super) chunks: u64,
}

impl SnapshotChunkLayout {
    /// Computes the layout of a file of `length` bytes whose header has `header` bytes. Returns `None` if no snapshot
    /// can have that length.
    pub(super) fn of(length: u64, header: u64) -> Option<Self> {
        let body = length.checked_sub(header)?.checked_sub(SNAPSHOT_TRAILER_BYTES as u64)?;
        let chunks = body.div_ceil(CHUNK_WITH_CRC_BYTES as u64);

        // The last chunk must have at least one byte of content after its checksum.
        let last = body.checked_sub(chunks.saturating_sub(1) * CHUNK_WITH_CRC_BYTES as u64)?;
        if chunks > 0 && last <= CHUNK_CRC_BYTES as u64 {
            return None;
        }
        Some(Self { header, content: body - chunks * CHUNK_CRC_BYTES as u64, chunks })
    }

    /// Returns the numbers of the chunks that overlap this byte range of the file.
    pub(super) fn chunks_overlapping(&self, bytes: Range<u64>) -> Range<u64> {
        let first = bytes.start.saturating_sub(self.header) / CHUNK_WITH_CRC_BYTES as u64;
        let end = bytes.end.saturating_sub(self.header).div_ceil(CHUNK_WITH_CRC_BYTES as u64);
        first..end.min(self.chunks)
    }

    /// Returns the file offset and the length of chunk `number`, including its checksum.
    pub(super) fn chunk(&self, number: u64) -> (u64, usize) {
        let content = self.content.saturating_sub(number * CHUNK as u64).min(CHUNK as u64);
        (self.header + number * CHUNK_WITH_CRC_BYTES as u64, CHUNK_CRC_BYTES + content as usize)
    }
}

/// Computes the checksum of chunk `number`. The checksum covers the number too, so that swapped chunks are detected.
pub(super) fn chunk_crc(number: u64, content: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&number.to_le_bytes());
    hasher.update(content);
    hasher.finalize()
}

/// Verifies `chunk`, a checksum followed by content, as chunk `number`. Returns the content, or `None` if the checksum
/// does not match.
pub(super) fn verify_chunk(number: u64, chunk: &[u8]) -> Option<&[u8]> {
    let (crc, content) = chunk.split_first_chunk::<CHUNK_CRC_BYTES>()?;
    (u32::from_le_bytes(*crc) == chunk_crc(number, content)).then_some(content)
}

/// Encodes a header. If `roster` is not empty, it is stored with `fields` instead of the voters. The caller must have checked
/// [`MEMBERS_MAX`] and [`ROSTER_MAX`].
pub(super) fn encode_header(header: &SnapshotFileHeader, roster: &[u8], fields: &[u8]) -> Vec<u8> {
    let voters: Vec<u8> = header.membership.voters.iter().flat_map(|voter| voter.0.to_le_bytes()).collect();
    let (version, count, members) = match (roster, fields) {
        ([], _) => (FORMAT_VERSION_WITH_VOTERS, header.membership.voters.len(), voters),
        (_, []) => (FORMAT_VERSION_WITH_CONFIGURATION, roster.len(), roster.to_vec()),
        (_, _) => (FORMAT_VERSION_WITH_FIELDS, roster.len(), [roster, fields].concat()),
    };
    let length = SNAPSHOT_HEADER_BYTES_MIN + members.len();

    let mut bytes = Vec::with_capacity(length);
    bytes.extend_from_slice(&SNAPSHOT_MAGIC);
    bytes.extend_from_slice(&version.to_le_bytes());
    bytes.extend_from_slice(&(length as u32).to_le_bytes());
    bytes.extend_from_slice(&header.position.index.0.to_le_bytes());
    bytes.extend_from_slice(&header.position.term.0.to_le_bytes());
    bytes.extend_from_slice(&header.cluster.0);

    // The group id is always 0, as are the number of learners and the reserved field below.
    bytes.extend_from_slice(&0u64.to_le_bytes());
    bytes.extend_from_slice(&(count as u32).to_le_bytes());
    bytes.extend_from_slice(&0u32.to_le_bytes());
    bytes.extend_from_slice(&members);
    bytes.extend_from_slice(&0u32.to_le_bytes());
    append_crc(bytes)
}

/// Returns the length that a header claims to have, after checking its magic and the bounds of that length. `start`
/// must hold at least the header's first [`SNAPSHOT_HEADER_BYTES_MIN`] bytes.
pub(super) fn header_len(start: &[u8]) -> Result<usize, SnapshotFormatError> {
    if !start.starts_with(&SNAPSHOT_MAGIC[..MAGIC_PREFIX_BYTES]) {
        return Err(SnapshotFormatError::Damaged("the header's magic is not there"));
    }

    let length = u32_at(start, HEADER_LENGTH_AT)? as usize;
    let length_max = match u32_at(start, HEADER_VERSION_AT)? {
        FORMAT_VERSION_WITH_VOTERS => SNAPSHOT_HEADER_BYTES_MAX,
        _ => LATER_FORMAT_HEADER_BYTES_MAX,
    };
    if !(SNAPSHOT_HEADER_BYTES_MIN..=length_max).contains(&length) {
        return Err(SnapshotFormatError::Damaged("the header's length is out of bounds"));
    }
    Ok(length)
}

/// Returns the length in the `start` of a header that may be damaged, limited to that of the longest header.
pub(super) fn claimed_header_len(start: &[u8]) -> Option<usize> {
    Some(LATER_FORMAT_HEADER_BYTES_MAX.min(u32_at(start, HEADER_LENGTH_AT).ok()? as usize))
}

/// Decodes a header. `bytes` must have exactly the length that the header claims. Only version 1 has a set of voters.
pub(super) fn decode_header(bytes: &[u8]) -> Result<(SnapshotFileHeader, OpaqueParts), SnapshotFormatError> {
    if header_len(bytes)? != bytes.len() || !has_valid_crc(bytes) {
        return Err(SnapshotFormatError::Damaged("the header's checksum does not match"));
    }

    // The checksum matches, so unknown values mean a later format and not damage.
    let version = u32_at(bytes, HEADER_VERSION_AT)?;
    let is_known_version = matches!(version, FORMAT_VERSION_WITH_VOTERS..=FORMAT_VERSION_WITH_FIELDS);
    if !bytes.starts_with(&SNAPSHOT_MAGIC) || !is_known_version {
        return Err(SnapshotFormatError::Unsupported("a format version"));
    }
    if u64_at(bytes, HEADER_GROUP_AT)? != 0 || u32_at(bytes, HEADER_LEARNERS_AT)? != 0 {
        return Err(SnapshotFormatError::Unsupported("a group or learners"));
    }

    let reserved_at = bytes.len() - HEADER_TAIL_BYTES;
    let members = bytes.get(HEADER_FIXED_BYTES..reserved_at).unwrap_or_default();
    let count = u32_at(bytes, HEADER_COUNT_AT)? as usize;
    let (voters, opaque) = if version == FORMAT_VERSION_WITH_VOTERS {
        (decode_voters(members, count)?, OpaqueParts::default())
    } else {
        (BTreeSet::new(), split_opaque_parts(members, count, version)?)
    };

    // A later format may also use the reserved field.
    if u32_at(bytes, reserved_at)? != 0 {
        return Err(SnapshotFormatError::Unsupported("a header field"));
    }

    let index = Index(u64_at(bytes, HEADER_INDEX_AT)?);
    let term = Term(u64_at(bytes, HEADER_TERM_AT)?);
    let header = SnapshotFileHeader {
        position: Position { index, term },
        cluster: ClusterId(array_at(bytes, HEADER_CLUSTER_AT)?),
        membership: StaticMembership { voters },
    };
    Ok((header, opaque))
}

/// Splits `bytes` into a roster of `roster_length` bytes and the fields, which exactly the versions from 3 on have.
fn split_opaque_parts(
    bytes: &[u8],
    roster_length: usize,
    version: u32,
) -> Result<OpaqueParts, SnapshotFormatError> {
    match bytes.split_at_checked(roster_length) {
        Some((roster, fields))
            if !roster.is_empty() && fields.is_empty() == (version < FORMAT_VERSION_WITH_FIELDS) =>
        {
            Ok(OpaqueParts { roster: Bytes::copy_from_slice(roster), fields: Bytes::copy_from_slice(fields) })
        }
        Some(_) | None => {
            Err(SnapshotFormatError::Damaged("the header's length does not fit its configuration"))
        }
    }
}

/// Decodes `count` node ids, which must be nonzero and strictly ascending.
fn decode_voters(bytes: &[u8], count: usize) -> Result<BTreeSet<NodeId>, SnapshotFormatError> {
    let (ids, rest) = bytes.as_chunks::<8>();
    if ids.len() != count || !rest.is_empty() {
        return Err(SnapshotFormatError::Damaged("the header's length does not fit its voters"));
    }

    let voters: Vec<u64> = ids.iter().map(|id| u64::from_le_bytes(*id)).collect();
    if voters.first() == Some(&0) || !voters.is_sorted_by(|low, high| low < high) {
        return Err(SnapshotFormatError::Damaged("the header's fields are out of order"));
    }
    Ok(voters.into_iter().map(NodeId).collect())
}

/// Encodes a trailer, including its checksum.
pub(super) fn encode_trailer(trailer: &SnapshotTrailer) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(SNAPSHOT_TRAILER_BYTES);
    bytes.extend_from_slice(&TRAILER_MAGIC);
    bytes.extend_from_slice(&trailer.content.to_le_bytes());
    bytes.extend_from_slice(&trailer.length.to_le_bytes());
    bytes.extend_from_slice(&trailer.digest);
    bytes.extend_from_slice(&0u32.to_le_bytes());
    append_crc(bytes)
}

/// Decodes and checks the last [`SNAPSHOT_TRAILER_BYTES`] of a file.
pub(super) fn decode_trailer(bytes: &[u8]) -> Result<SnapshotTrailer, SnapshotFormatError> {
    if !bytes.starts_with(&TRAILER_MAGIC[..MAGIC_PREFIX_BYTES]) {
        return Err(SnapshotFormatError::Damaged(
            "the trailer is not there: the file was cut short or overwritten",
        ));
    }
    if bytes.len() != SNAPSHOT_TRAILER_BYTES || !has_valid_crc(bytes) {
        return Err(SnapshotFormatError::Damaged("the trailer's checksum does not match"));
    }

    // The checksum matches, so unknown values mean a later format and not damage.
    if !bytes.starts_with(&TRAILER_MAGIC) || u32_at(bytes, TRAILER_RESERVED_AT)? != 0 {
        return Err(SnapshotFormatError::Unsupported("a trailer format"));
    }

    Ok(SnapshotTrailer {
        content: u64_at(bytes, TRAILER_CONTENT_LENGTH_AT)?,
        length: u64_at(bytes, TRAILER_FILE_LENGTH_AT)?,
        digest: array_at(bytes, TRAILER_DIGEST_AT)?,
    })
}

/// Returns whether `head` begins with an intact header of a later format. The rest of such a file may have any layout.
pub(crate) fn is_later_snapshot(head: &[u8]) -> bool {
    let Ok(length) = header_len(head) else { return false };
    let Some(header) = head.get(..length) else { return false };
    matches!(decode_header(header), Err(SnapshotFormatError::Unsupported(_)))
}

/// Where a file has a snapshot's trailer. This helps to tell a damaged backup from one that was altered in transit, for
/// example by a copy in text mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrailerLocation {
    /// The trailer is at the end of the file. It may be damaged.
    InPlace,
    /// More bytes follow the trailer, or the file's length differs from the length that the trailer records. The file
    /// has gained or lost bytes, which a failing disk does not cause.
    Moved,
    /// The file has no complete trailer.
    Absent,
}

impl TrailerLocation {
    /// Locates the trailer in `tail`, the last bytes of a file of `length` bytes.
    pub(crate) fn of(tail: &[u8], length: u64) -> Self {
        let Some((bytes_after, candidate)) = trailer_candidates(tail).next() else { return Self::Absent };
        if bytes_after > 0 {
            return Self::Moved;
        }

        match decode_trailer(candidate) {
            Ok(trailer) if trailer.length != length => Self::Moved,
            Ok(_) | Err(_) => Self::InPlace,
        }
    }

    /// Searches a long `tail` of a file of `length` bytes that has no trailer near its end, but may have been padded.
    /// The content may hold any bytes, so only an intact trailer at the position that it records counts.
    pub(crate) fn find_before_padding(tail: &[u8], length: u64) -> Self {
        for (bytes_after, candidate) in trailer_candidates(tail) {
            if let Ok(trailer) = decode_trailer(candidate)
                && trailer.length == length - bytes_after as u64
            {
                return Self::Moved;
            }
        }
        Self::Absent
    }
}

/// Searches `tail` backwards for slices that have a trailer's magic and length. Yields the number of bytes that follow
/// each slice, and the slice.
fn trailer_candidates(tail: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let slices = tail.windows(SNAPSHOT_TRAILER_BYTES).rev().enumerate();
    slices.filter(|(_, bytes)| bytes.starts_with(&TRAILER_MAGIC))
}

/// Appends the CRC-32 of `bytes`.
fn append_crc(mut bytes: Vec<u8>) -> Vec<u8> {
    let crc = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&crc.to_le_bytes());
    bytes
}

/// Returns whether `bytes` ends with the CRC-32 of all bytes before it.
fn has_valid_crc(bytes: &[u8]) -> bool {
    let Some((before, crc)) = bytes.split_last_chunk::<CRC_BYTES>() else { return false };
    u32::from_le_bytes(*crc) == crc32fast::hash(before)
}

/// Returns the `N` bytes at offset `at`, or an error if `bytes` is too short.
fn array_at<const N: usize>(bytes: &[u8], at: usize) -> Result<[u8; N], SnapshotFormatError> {
    let field = bytes.get(at..at + N).and_then(|field| field.try_into().ok());
    field.ok_or(SnapshotFormatError::Damaged("the header ends within a field"))
}

fn u32_at(bytes: &[u8], at: usize) -> Result<u32, SnapshotFormatError> {
    array_at(bytes, at).map(u32::from_le_bytes)
}

fn u64_at(bytes: &[u8], at: usize) -> Result<u64, SnapshotFormatError> {
    array_at(bytes, at).map(u64::from_le_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> Vec<u8> {
        with_roster(b"")
    }

    fn with_roster(roster: &[u8]) -> Vec<u8> {
        with_fields(roster, b"")
    }

    fn with_fields(roster: &[u8], fields: &[u8]) -> Vec<u8> {
        let membership = StaticMembership { voters: [NodeId(1), NodeId(2), NodeId(3)].into() };
        let header =
            SnapshotFileHeader { position: Position::new(7, 2), cluster: ClusterId([1; 16]), membership };
        encode_header(&header, roster, fields)
    }

    /// Changes a field and fixes the checksum, so that only the value is wrong.
    fn resealed(mut bytes: Vec<u8>, at: usize, value: &[u8]) -> Vec<u8> {
        bytes[at..at + value.len()].copy_from_slice(value);
        bytes.truncate(bytes.len() - CRC_BYTES);
        append_crc(bytes)
    }

    #[test]
    fn a_snapshot_header_with_a_valid_checksum_and_invalid_fields_is_refused() {
        let sound = header();
        assert_eq!(decode_header(&sound).unwrap().0.membership.voters.len(), 3);
        let of = |at: usize, value: &[u8]| decode_header(&resealed(header(), at, value)).unwrap_err();
        let damaged = |at: usize, value: &[u8], text: &str| match of(at, value) {
            SnapshotFormatError::Damaged(what) => assert!(what.contains(text), "{what}"),
            SnapshotFormatError::Unsupported(what) => panic!("{what}"),
        };
        let unsupported =
            |at: usize, value: &[u8]| assert!(matches!(of(at, value), SnapshotFormatError::Unsupported(_)));
        damaged(0, b"OTHERSNP", "magic");
        damaged(12, &(sound.len() as u32 + 8).to_le_bytes(), "checksum");
        damaged(12, &(SNAPSHOT_HEADER_BYTES_MAX as u32 + 1).to_le_bytes(), "out of bounds");
        damaged(12, &(SNAPSHOT_HEADER_BYTES_MIN as u32 - 1).to_le_bytes(), "out of bounds");
        unsupported(8, &4u32.to_le_bytes());
        unsupported(48, &1u64.to_le_bytes());
        unsupported(60, &1u32.to_le_bytes());
        damaged(56, &2u32.to_le_bytes(), "does not fit its voters");
        damaged(64, &0u64.to_le_bytes(), "out of order");
        damaged(64, &2u64.to_le_bytes(), "out of order");
        damaged(72, &4u64.to_le_bytes(), "out of order");
        unsupported(sound.len() - HEADER_TAIL_BYTES, &1u32.to_le_bytes());
        unsupported(7, &[2]);
        assert!(matches!(decode_header(&sound[..sound.len() - 1]), Err(SnapshotFormatError::Damaged(_))));
    }

    #[test]
    fn a_snapshot_header_holds_either_voters_or_an_encoded_configuration() {
        let sound = with_roster(b"roster");
        let (found, OpaqueParts { roster, .. }) = decode_header(&sound).unwrap();
        assert!(found.membership.voters.is_empty() && found.position == Position::new(7, 2));
        assert_eq!(&roster[..], b"roster");
        let damaged =
            |at: usize, value: &[u8], text: &str| match decode_header(&resealed(sound.clone(), at, value)) {
                Err(SnapshotFormatError::Damaged(what)) => assert!(what.contains(text), "{what}"),
                other => panic!("{other:?}"),
            };
        damaged(8, &1u32.to_le_bytes(), "does not fit its voters");
        damaged(56, &5u32.to_le_bytes(), "does not fit its configuration");
        damaged(56, &0u32.to_le_bytes(), "does not fit its configuration");
        damaged(12, &(LATER_FORMAT_HEADER_BYTES_MAX as u32 + 1).to_le_bytes(), "out of bounds");
        assert!(
            is_later_snapshot(&resealed(sound.clone(), sound.len() - HEADER_TAIL_BYTES, &[1]))
                && !is_later_snapshot(&sound)
        );
        let empty = resealed(with_roster(b""), 8, &2u32.to_le_bytes());
        assert!(decode_header(&empty).is_err(), "three voters are no roster of three bytes");
        let longest = with_roster(&[7; ROSTER_MAX]);
        assert_eq!(
            (longest.len(), decode_header(&longest).unwrap().1.roster.len()),
            (LATER_FORMAT_HEADER_BYTES_MAX, ROSTER_MAX)
        );
    }

    #[test]
    fn a_snapshot_header_has_fields_exactly_from_version_3_on() {
        let sound = with_fields(b"roster", b"fields");
        let opaque = OpaqueParts { roster: "roster".into(), fields: "fields".into() };
        assert_eq!(decode_header(&sound).unwrap().1, opaque);

        let without_fields = resealed(with_roster(b"roster"), HEADER_VERSION_AT, &[3]);
        let changed =
            [(HEADER_VERSION_AT, 2), (HEADER_COUNT_AT, 0), (HEADER_COUNT_AT, 12), (HEADER_COUNT_AT, 13)];
        for header in
            changed.map(|(at, value)| resealed(sound.clone(), at, &[value])).iter().chain([&without_fields])
        {
            assert!(matches!(decode_header(header), Err(SnapshotFormatError::Damaged(_))), "{header:?}");
        }
    }

    #[test]
    fn a_snapshot_trailer_with_a_valid_checksum_and_invalid_fields_is_refused() {
        let trailer = SnapshotTrailer { content: 5, length: 150, digest: [3; 32] };
        let sound = encode_trailer(&trailer);
        assert_eq!(decode_trailer(&sound), Ok(trailer));
        assert!(decode_trailer(&resealed(sound.clone(), 56, &[1])).is_err());
        assert!(decode_trailer(&resealed(sound.clone(), 0, b"X")).is_err());
        assert!(decode_trailer(&append_crc(sound.clone())).is_err(), "longer than a trailer");
        assert!(decode_trailer(&sound[..SNAPSHOT_TRAILER_BYTES - 1]).is_err());
    }
}
