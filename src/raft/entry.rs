//! The encoding of log entries. Storage treats a payload as plain bytes, and this module gives those bytes their
//! meaning.
//!
//! The first byte of a payload is the entry's kind, which determines the rest:
//!
//! | byte | kind          | rest                                                                                 |
//! |------|---------------|--------------------------------------------------------------------------------------|
//! | 0    | no-op         | nothing                                                                              |
//! | 1    | command       | opaque to Raft                                                                       |
//! | 2    | bootstrap     | [`BootstrapEntry`]; only at index 1                                                  |
//! | 3    | configuration | [`Configuration`](super::membership::configuration::Configuration): the new members  |
//! | 4    | span          | its number of indexes less one (1 to 255), then a command for each, opaque to Raft   |
//! | 5    | named no-op   | the random id of the leadership that it begins, 7 bytes   |
//! | 6..  | reserved      | refused, so that no member acts on an entry that it cannot read                      |
//!
//! A *span* is a single entry that carries several commands, and occupies one log index for each. The commands share
//! one header and checksum on disk, yet each write keeps a log index of its own, which serves as the version of its
//! key.
//!
//! For example, a span of three commands that is appended after index 7 occupies indexes 8, 9 and 10. Its position has
//! the last of these indexes. A log can end, match another log, be committed or be compacted at index 7 or 10, but
//! never at 8 or 9.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes, BytesMut};
use raftmap_storage::types::{ClusterId, Entry, Index, NodeId, Position, StaticMembership};

use super::membership::configuration::ConfigurationError;

/// The maximum number of voters in a bootstrap entry.
pub const VOTERS_MAX: usize = 64;
/// The maximum size of the replicated limits in a bootstrap entry, in bytes.
pub const ENCODED_LIMITS_BYTES_MAX: usize = 4096;

/// The minimum payload size of a span per index, in bytes. A shorter span is padded with zeros, so that the log's size
/// limit also bounds the memory and the replay time that the indexes cost.
pub const BYTES_PER_LOG_INDEX_MIN: usize = 64;
/// The bytes of a span that precede its commands: the kind and the count.
pub const MULTI_WRITE_SPAN_HEADER_BYTES: usize = 2;

// The first byte of each kind of entry.
const NO_OP_ENTRY_TAG: u8 = 0;
/// The first byte of a command's payload.
pub(crate) const COMMAND_ENTRY_TAG: u8 = 1;
const BOOTSTRAP_ENTRY_TAG: u8 = 2;
/// The first byte of a configuration entry.
pub const CONFIGURATION: u8 = 3;
const MULTI_WRITE_SPAN_TAG: u8 = 4;
const NAMED_NO_OP_TAG: u8 = 5;

/// The payload size of a no-op with an id, in bytes. With its padding, a no-op without an id takes as much of the log.
pub const NAMED_NO_OP_BYTES: usize = 8;

/// The format version of the bootstrap entry, which follows its kind.
const BOOTSTRAP_VERSION: u8 = 1;
/// The bytes of a bootstrap entry apart from its voter ids and its limits.
const BOOTSTRAP_FIXED_BYTES: usize = 24;

/// The kind of a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// A new leader's first entry, which changes nothing in the state machine (thesis 3.6.2, 6.4).
    NoOp,
    /// A command for the state machine.
    Command,
    /// The cluster's bootstrap settings.
    Bootstrap,
    /// A new cluster configuration.
    Configuration,
    /// Several commands, each with an index of its own.
    Span,
}

/// Why a payload is not a valid entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EntryKindError {
    /// The payload is empty.
    #[error("empty entry: a payload begins with its kind")]
    Empty,
    /// The first byte is a kind that only a later version knows.
    #[error("entry kind {0} is reserved: a newer version wrote the entry, upgrade this node")]
    Reserved(u8),
    /// A no-op has another length than its kind. Holds the payload's length.
    #[error("no-op entry of {0} bytes is malformed: a no-op entry has exactly one byte, or eight with an id")]
    NoOpTooLong(usize),
    /// A span has a single index, or lacks its padding. Holds the payload's length.
    #[error(
        "span entry of {0} bytes is malformed: it has several indexes, and {BYTES_PER_LOG_INDEX_MIN} bytes for each"
    )]
    SpanTooShort(usize),
}

/// Returns the kind of the entry with this payload.
///
/// # Errors
/// If the payload is empty or malformed, or of a kind that this version does not know.
pub fn entry_kind(payload: &[u8]) -> Result<EntryKind, EntryKindError> {
    match payload {
        [] => Err(EntryKindError::Empty),
        [NO_OP_ENTRY_TAG] => Ok(EntryKind::NoOp),
        [NAMED_NO_OP_TAG, ..] if payload.len() == NAMED_NO_OP_BYTES => Ok(EntryKind::NoOp),
        [NO_OP_ENTRY_TAG | NAMED_NO_OP_TAG, ..] => Err(EntryKindError::NoOpTooLong(payload.len())),
        [COMMAND_ENTRY_TAG, ..] => Ok(EntryKind::Command),
        [BOOTSTRAP_ENTRY_TAG, ..] => Ok(EntryKind::Bootstrap),
        [CONFIGURATION, ..] => Ok(EntryKind::Configuration),
        [MULTI_WRITE_SPAN_TAG, 1..=u8::MAX, ..]
            if payload.len() as u64 >= log_indexes_spanned(payload) * BYTES_PER_LOG_INDEX_MIN as u64 =>
        {
            Ok(EntryKind::Span)
        }
        [MULTI_WRITE_SPAN_TAG, ..] => Err(EntryKindError::SpanTooShort(payload.len())),
        [reserved, ..] => Err(EntryKindError::Reserved(*reserved)),
    }
}

/// Returns the number of log indexes that an entry with this payload occupies. This is 1 for every kind but a span.
pub fn log_indexes_spanned(payload: &[u8]) -> u64 {
    match payload {
        [MULTI_WRITE_SPAN_TAG, count_minus_one, ..] => u64::from(*count_minus_one) + 1,
        _ => 1,
    }
}

/// Returns the first log index that an entry occupies.
pub fn first_index(entry: &Entry) -> Index {
    Index(entry.position.index.0.saturating_sub(log_indexes_spanned(&entry.payload) - 1))
}

/// Returns the position of each log index that an entry occupies, in order.
pub fn spanned_positions(entry: &Entry) -> impl Iterator<Item = Position> + use<> {
    let Position { index: last, term } = entry.position;
    (first_index(entry).0..=last.0).map(move |index| Position { index: Index(index), term })
}

/// Returns the padded payload size of a span with `count` commands, which together take `body_len` bytes.
pub fn span_payload_len(count: usize, body_len: usize) -> usize {
    (MULTI_WRITE_SPAN_HEADER_BYTES + body_len).max(count * BYTES_PER_LOG_INDEX_MIN)
}

/// The maximum size of a span on disk, including its header, in bytes. A larger span would save nothing more.
pub(super) const SPAN_FRAME_BYTES_MAX: u64 = 64 << 10;

/// Builds the payload of a span from `count` encoded commands in `body`.
///
/// `count` must be from 2 to [`SPAN_MAX`](raftmap_storage::types::SPAN_MAX). With any other count, [`entry_kind`]
/// refuses the result.
pub fn multi_write_span_payload(count: usize, body: &[u8]) -> Bytes {
    let length = span_payload_len(count, body.len());
    let count_minus_one = u8::try_from(count.wrapping_sub(1)).unwrap_or(0);

    let mut payload = Vec::with_capacity(length);
    payload.extend_from_slice(&[MULTI_WRITE_SPAN_TAG, count_minus_one]);
    payload.extend_from_slice(body);
    payload.resize(length, 0);
    payload.into()
}

/// Returns the number of commands in a span, and their bytes including the padding.
pub fn split_span_payload(payload: &[u8]) -> (usize, &[u8]) {
    (log_indexes_spanned(payload) as usize, payload.get(MULTI_WRITE_SPAN_HEADER_BYTES..).unwrap_or_default())
}

/// Returns the payload of a no-op.
pub fn no_op_payload() -> Bytes {
    Bytes::from_static(&[NO_OP_ENTRY_TAG])
}

/// Returns the payload of a no-op that begins a leadership, whose id is the low 56 bits of `id`.
pub fn named_no_op_payload(id: u64) -> Bytes {
    Bytes::copy_from_slice(&((id << u8::BITS) | u64::from(NAMED_NO_OP_TAG)).to_le_bytes())
}

/// Returns the id in the payload of a named no-op, or `None` for any other entry.
pub fn leadership_id(payload: &[u8]) -> Option<u64> {
    let bytes: [u8; NAMED_NO_OP_BYTES] = payload.try_into().ok()?;
    (bytes[0] == NAMED_NO_OP_TAG).then(|| u64::from_le_bytes(bytes) >> u8::BITS)
}

/// Builds the payload of a command: its kind, followed by `body`.
pub fn command_payload(body: &[u8]) -> Bytes {
    let mut payload = BytesMut::with_capacity(1 + body.len());
    payload.put_u8(COMMAND_ENTRY_TAG);
    payload.put_slice(body);
    payload.freeze()
}

/// Returns the body of a command without copying it, or `None` for any other kind of entry.
pub fn command_body(payload: &Bytes) -> Option<Bytes> {
    match entry_kind(payload) {
        Ok(EntryKind::Command) => Some(payload.slice(1..)),
        Ok(EntryKind::NoOp | EntryKind::Bootstrap | EntryKind::Configuration | EntryKind::Span) | Err(_) => {
            None
        }
    }
}

/// The first entry of every log (index 1, term 1), which holds the cluster's initial settings.
///
/// The node that founds the cluster writes this entry with itself as the only voter, and a configuration after it. In a
/// stored log of cluster version 1, the entry lists all voters, and each of them has written it.
///
/// The payload consists of these fields, with little-endian integers:
///
/// | field                   | bytes                    |
/// |-------------------------|--------------------------|
/// | kind (2), format (1)    | 1 each                   |
/// | cluster name            | 16                       |
/// | number of voters        | 2                        |
/// | voter ids, ascending    | 8 each                   |
/// | length of the limits    | 4                        |
/// | limits                  | the rest of the payload  |
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootstrapEntry {
    /// The cluster name, which nodes must share to accept each other as peers.
    pub cluster: ClusterId,
    /// The initial voters: 1 to [`VOTERS_MAX`] ids, none of them 0.
    pub voters: BTreeSet<NodeId>,
    /// The limits that all members must apply to the map, in the map's own encoding. At most
    /// [`ENCODED_LIMITS_BYTES_MAX`] bytes.
    pub limits: Bytes,
}

/// Why a bootstrap entry cannot be decoded or encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BootstrapError {
    /// The entry is truncated.
    #[error("bootstrap entry ends early")]
    Short,
    /// The entry has this many trailing bytes.
    #[error("{0} trailing bytes after the bootstrap entry")]
    Trailing(usize),
    /// The payload is another kind of entry.
    #[error("the log's first entry is not a bootstrap entry")]
    OtherKind,
    /// The entry has an unsupported format version.
    #[error(
        "the log's first entry has format {0}, and this program reads format {BOOTSTRAP_VERSION}: upgrade this program"
    )]
    Version(u8),
    /// The entry has no voters, or more than [`VOTERS_MAX`].
    #[error("the bootstrap entry lists {0} voters: 1 to {VOTERS_MAX} are supported")]
    Voters(usize),
    /// A voter id is 0, or is not above the previous id.
    #[error("in the bootstrap entry, voter id {} is 0 or out of order", .0)]
    VoterOrder(NodeId),
    /// The limits are longer than [`ENCODED_LIMITS_BYTES_MAX`].
    #[error(
        "the cluster limits in the bootstrap entry take {0} bytes: at most {ENCODED_LIMITS_BYTES_MAX} are supported"
    )]
    Limits(usize),
    /// The configuration that follows the entry is invalid.
    #[error(transparent)]
    Configuration(#[from] ConfigurationError),
}

impl BootstrapEntry {
    /// Returns the log entry.
    ///
    /// # Errors
    /// When voters or limits are out of range.
    pub fn entry(&self) -> Result<Entry, BootstrapError> {
        Ok(Entry::new(Position::new(1, 1), self.encode()?))
    }

    /// Returns the BLAKE3 hash of the payload, by which the members of a version 1 log compare their settings.
    ///
    /// # Errors
    /// When voters or limits are out of range.
    pub fn hash(&self) -> Result<[u8; 32], BootstrapError> {
        Ok(*blake3::hash(&self.encode()?).as_bytes())
    }

    /// Returns the initial voters.
    pub fn membership(&self) -> StaticMembership {
        StaticMembership { voters: self.voters.clone() }
    }

    /// Encodes the entry's payload. Equal values give equal bytes.
    ///
    /// # Errors
    /// When voters or limits are out of range.
    pub fn encode(&self) -> Result<Bytes, BootstrapError> {
        check_voter_count(self.voters.len())?;
        if self.voters.contains(&NodeId(0)) {
            return Err(BootstrapError::VoterOrder(NodeId(0)));
        }
        if self.limits.len() > ENCODED_LIMITS_BYTES_MAX {
            return Err(BootstrapError::Limits(self.limits.len()));
        }

        let voter_bytes = size_of::<u64>() * self.voters.len();
        let mut bytes = BytesMut::with_capacity(BOOTSTRAP_FIXED_BYTES + voter_bytes + self.limits.len());
        bytes.put_u8(BOOTSTRAP_ENTRY_TAG);
        bytes.put_u8(BOOTSTRAP_VERSION);
        bytes.put_slice(&self.cluster.0);

        bytes.put_u16_le(self.voters.len() as u16); // at most VOTERS_MAX
        for voter in self.voters.iter() {
            bytes.put_u64_le(voter.0);
        }

        bytes.put_u32_le(self.limits.len() as u32); // at most ENCODED_LIMITS_BYTES_MAX
        bytes.put_slice(&self.limits);
        Ok(bytes.freeze())
    }

    /// Decodes the payload of a bootstrap entry.
    ///
    /// # Errors
    /// When the bytes are not exactly what [`Self::encode`] writes.
    pub fn decode(payload: &[u8]) -> Result<Self, BootstrapError> {
        let mut input = BootstrapEntryDecoder(payload);
        if input.array::<1>()? != [BOOTSTRAP_ENTRY_TAG] {
            return Err(BootstrapError::OtherKind);
        }

        let [version] = input.array()?;
        if version != BOOTSTRAP_VERSION {
            return Err(BootstrapError::Version(version));
        }

        let cluster = ClusterId(input.array()?);

        // Voter ids must ascend, so that each set of voters has a single encoding.
        let count = usize::from(u16::from_le_bytes(input.array()?));
        check_voter_count(count)?;
        let mut voters = BTreeSet::new();
        for _ in 0..count {
            let voter = NodeId(u64::from_le_bytes(input.array()?));
            if voter <= voters.last().copied().unwrap_or(NodeId(0)) {
                return Err(BootstrapError::VoterOrder(voter));
            }
            voters.insert(voter);
        }

        let length = u32::from_le_bytes(input.array()?) as usize;
        if length > ENCODED_LIMITS_BYTES_MAX {
            return Err(BootstrapError::Limits(length));
        }
        let limits = Bytes::copy_from_slice(input.take(length)?);

        match input.0.len() {
            0 => Ok(Self { cluster, voters, limits }),
            trailing => Err(BootstrapError::Trailing(trailing)),
        }
    }
}

/// Checks that a bootstrap entry can have `count` voters.
fn check_voter_count(count: usize) -> Result<(), BootstrapError> {
    if (1..=VOTERS_MAX).contains(&count) { Ok(()) } else { Err(BootstrapError::Voters(count)) }
}

/// A cursor over a bootstrap entry, which holds the bytes that have not been decoded yet.
struct BootstrapEntryDecoder<'a>(&'a [u8]);

impl<'a> BootstrapEntryDecoder<'a> {
    /// Consumes the next `length` bytes.
    fn take(&mut self, length: usize) -> Result<&'a [u8], BootstrapError> {
        let (taken, rest) = self.0.split_at_checked(length).ok_or(BootstrapError::Short)?;
        self.0 = rest;
        Ok(taken)
    }

    /// Consumes the next `N` bytes as an array.
    fn array<const N: usize>(&mut self) -> Result<[u8; N], BootstrapError> {
        let (taken, rest) = self.0.split_first_chunk().ok_or(BootstrapError::Short)?;
        self.0 = rest;
        Ok(*taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bootstrap() -> BootstrapEntry {
        BootstrapEntry {
            cluster: ClusterId([7; 16]),
            voters: [NodeId(3), NodeId(1), NodeId(2)].into(),
            limits: Bytes::from_static(b"limits"),
        }
    }

    #[test]
    fn the_first_payload_byte_determines_the_entry_kind() {
        let check = |payload: &[u8], expected: Result<EntryKind, EntryKindError>| {
            assert_eq!(entry_kind(payload), expected)
        };
        check(&[], Err(EntryKindError::Empty));
        check(&[0], Ok(EntryKind::NoOp));
        let named = [5, 7, 6, 5, 4, 3, 2, 1];
        check(&named, Ok(EntryKind::NoOp));
        check(&named[..7], Err(EntryKindError::NoOpTooLong(7)));
        assert_eq!(named_no_op_payload(0xff01_0203_0405_0607), named[..]);
        assert_eq!(leadership_id(&named), Some(0x01_0203_0405_0607));
        check(&[0, 0], Err(EntryKindError::NoOpTooLong(2)));
        check(&[1], Ok(EntryKind::Command));
        check(&[1, 9, 9], Ok(EntryKind::Command));
        check(&[2], Ok(EntryKind::Bootstrap));
        check(&[3, 1], Ok(EntryKind::Configuration));
        check(&[4], Err(EntryKindError::SpanTooShort(1)));
        check(&multi_write_span_payload(1, b"a"), Err(EntryKindError::SpanTooShort(64)));
        check(&multi_write_span_payload(2, b"ab"), Ok(EntryKind::Span));
        check(&multi_write_span_payload(2, b"ab")[..127], Err(EntryKindError::SpanTooShort(127)));
        check(&multi_write_span_payload(256, b"ab"), Ok(EntryKind::Span));
        check(&multi_write_span_payload(257, b"ab"), Err(EntryKindError::SpanTooShort(257 * 64)));
        check(&[6], Err(EntryKindError::Reserved(6)));
        check(&[255, 1], Err(EntryKindError::Reserved(255)));
    }

    #[test]
    fn span_encoding_matches_the_golden_bytes() {
        assert_eq!(multi_write_span_payload(3, b"abc"), [&[4, 2][..], b"abc", &[0; 187]].concat());
        assert_eq!(multi_write_span_payload(2, &[7; 200]), [&[4, 1][..], &[7; 200]].concat());
    }

    #[test]
    fn a_command_payload_decodes_to_its_body() {
        assert_eq!(command_body(&command_payload(b"put")), Some(Bytes::from_static(b"put")));
        assert_eq!(command_body(&no_op_payload()), None);
    }

    #[test]
    fn bootstrap_encoding_matches_the_golden_bytes() {
        let bytes = bootstrap().encode().unwrap();
        let mut golden = vec![2, 1];
        golden.extend([7; 16]);
        golden.extend([3, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0]);
        golden.extend([6, 0, 0, 0]);
        golden.extend(b"limits");
        assert_eq!(bytes, golden);
        assert_eq!(BootstrapEntry::decode(&bytes), Ok(bootstrap()));
    }

    #[test]
    fn a_truncated_or_extended_bootstrap_entry_is_refused() {
        let bytes = bootstrap().encode().unwrap();
        for length in 0..bytes.len() {
            assert_eq!(
                BootstrapEntry::decode(&bytes[..length]),
                Err(BootstrapError::Short),
                "cut to {length}"
            );
        }
        let longer = [&bytes[..], &[0]].concat();
        assert_eq!(BootstrapEntry::decode(&longer), Err(BootstrapError::Trailing(1)));
    }

    #[test]
    fn a_bootstrap_entry_with_out_of_range_fields_is_refused() {
        let none = BootstrapEntry { voters: BTreeSet::new(), ..bootstrap() };
        assert_eq!(none.encode(), Err(BootstrapError::Voters(0)));
        let many = BootstrapEntry { voters: (1..=65).map(NodeId).collect(), ..bootstrap() };
        assert_eq!(many.encode(), Err(BootstrapError::Voters(65)));
        let zero = BootstrapEntry { voters: [NodeId(0)].into(), ..bootstrap() };
        assert_eq!(zero.encode(), Err(BootstrapError::VoterOrder(NodeId(0))));
        let long =
            BootstrapEntry { limits: Bytes::from(vec![0; ENCODED_LIMITS_BYTES_MAX + 1]), ..bootstrap() };
        assert_eq!(long.encode(), Err(BootstrapError::Limits(ENCODED_LIMITS_BYTES_MAX + 1)));
        let mut swapped = bootstrap().encode().unwrap().to_vec();
        swapped[20] = 5; // the first id, now above the second
        assert_eq!(BootstrapEntry::decode(&swapped), Err(BootstrapError::VoterOrder(NodeId(2))));
        let decoded = |at: usize, value: u8| {
            let mut bytes = bootstrap().encode().unwrap().to_vec();
            bytes[at] = value;
            BootstrapEntry::decode(&bytes)
        };
        assert_eq!(decoded(0, 1), Err(BootstrapError::OtherKind));
        assert_eq!(decoded(1, 2), Err(BootstrapError::Version(2)));
        assert_eq!(decoded(47, 1), Err(BootstrapError::Limits((1 << 24) + 6)));
        swapped[18] = 255; // the number of voters
        assert_eq!(BootstrapEntry::decode(&swapped), Err(BootstrapError::Voters(255)));
    }
}
