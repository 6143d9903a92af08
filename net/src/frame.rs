//! The wire format of a frame, and the checks on received frames.
//!
//! A QUIC stream carries plain bytes. Frames divide these bytes into messages. A sender puts a [`header`] before each
//! payload, and a receiver feeds the stream to a [`FrameDecoder`].
//!
//! | offset | bytes  | field    | note                                             |
//! |--------|--------|----------|--------------------------------------------------|
//! | 0      | 4      | magic    | `rmap`                                           |
//! | 4      | 1      | version  | 1                                                |
//! | 5      | 1      | kind     | 1 to 15 are the transport's, from 16 on its user's |
//! | 6      | 2      | reserved | 0                                                |
//! | 8      | 4      | length   | of the payload, little-endian; limited by stream |
//! | 12     | 4      | crc      | CRC-32 of bytes 0 to 11 and the payload, little-endian |
//! | 16     | length | payload  |                                                  |
//!
//! TLS protects the bytes in transit; the CRC detects memory corruption on either side. A stream cannot recover from a malformed
//! frame, so the connection is closed.

use std::ops::RangeInclusive;

use bytes::{Bytes, BytesMut};
use raftmap_process::error::{apply, debug_with_message};

/// Size of the frame header in bytes.
pub const HEADER_LEN: usize = 16;
/// The first frame kind available to users of the transport. They may use every kind from this number to 255.
pub const FIRST_USER_KIND: u8 = 16;

/// A step of the introduction with which every connection begins.
pub(crate) const HELLO: u8 = 1;
/// A client's request to a node.
pub(crate) const REQUEST: u8 = 2;
/// A node's reply to a client.
pub(crate) const REPLY: u8 = 3;
/// The offer of a snapshot to a peer.
pub(crate) const SNAPSHOT_OFFER: u8 = 4;
/// The receiver's acceptance of a snapshot offer.
pub(crate) const SNAPSHOT_ACCEPT: u8 = 5;
/// The receiver's refusal of an offered or a received snapshot.
pub(crate) const SNAPSHOT_REFUSE: u8 = 6;
/// The receiver's confirmation that it has stored the whole snapshot.
pub(crate) const SNAPSHOT_DONE: u8 = 7;

const FRAME_MAGIC: [u8; 4] = *b"rmap";
const FRAME_VERSION: u8 = 1;
/// The offset of the checksum in the header. The checksum covers the bytes before it, and the payload.
const CRC_OFFSET: usize = 12;

/// Why a frame is malformed. The only remedy is to close its connection.
#[apply(debug_with_message)]
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The first four bytes are not the magic number.
    #[error("frame starts with {0:02x?}, not with raftmap's magic bytes: the sender uses another protocol")]
    Magic([u8; 4]),
    /// The frame version is not supported by this side.
    #[error(
        "frame has version {0}, this side supports {FRAME_VERSION}: run compatible raftmap versions on both sides"
    )]
    Version(u8),
    /// The frame kind is not allowed on this stream.
    #[error("frame of kind {0} is not allowed on this stream")]
    Kind(u8),
    /// The reserved bytes are not zero.
    #[error("frame has {0:#06x} in its reserved bytes, which must be 0: the sender is newer or faulty")]
    Reserved(u16),
    /// The claimed length is over the limit of the stream.
    #[error("frame of kind {kind} claims {length} bytes, the limit is {limit}")]
    Length {
        /// The frame's kind.
        kind: u8,
        /// The payload length that the header claims, in bytes.
        length: u32,
        /// The largest accepted payload, in bytes.
        limit: usize,
    },
    /// The checksum does not match.
    #[error(
        "frame of kind {kind} has checksum {found:08x}, its header says {claimed:08x}: the frame is corrupt"
    )]
    Checksum {
        /// The frame's kind.
        kind: u8,
        /// The checksum computed from the received bytes.
        found: u32,
        /// The checksum in the header.
        claimed: u32,
    },
    /// The stream ended after this many bytes of a frame.
    #[error("stream ended {0} bytes into a frame")]
    Truncated(usize),
}

/// A frame that passed its checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The frame type; see [`FIRST_USER_KIND`].
    pub kind: u8,
    /// The payload, a slice of the receive buffer: copy it if it is kept for long.
    pub payload: Bytes,
}

/// Returns the header of a frame whose payload is the concatenation of `parts`, or `None` if the payload's length
/// exceeds a `u32`.
pub fn header(kind: u8, parts: &[Bytes]) -> Option<[u8; HEADER_LEN]> {
    let length: usize = parts.iter().map(Bytes::len).sum();
    let mut header = [0; HEADER_LEN];
    let (checked, crc_field) = header.split_at_mut(CRC_OFFSET);

    checked[..4].copy_from_slice(&FRAME_MAGIC);
    checked[4] = FRAME_VERSION;
    checked[5] = kind;
    checked[8..].copy_from_slice(&u32::try_from(length).ok()?.to_le_bytes());

    let mut crc = crc32fast::Hasher::new();
    crc.update(checked);
    for part in parts {
        crc.update(part);
    }
    crc_field.copy_from_slice(&crc.finalize().to_le_bytes());

    Some(header)
}

/// An incremental decoder that turns a stream's bytes into complete, checked frames.
///
/// Memory use depends on the bytes received, never on the length that a header claims.
#[derive(Debug)]
pub struct FrameDecoder {
    /// The frame kinds that are accepted.
    kinds: RangeInclusive<u8>,
    /// The largest accepted payload, in bytes.
    limit: usize,
    /// The received bytes that have not been returned as a frame. They begin at a frame boundary.
    buffer: BytesMut,
}

/// A header that passed every check which needs no payload.
struct CheckedFrameHeader {
    kind: u8,
    /// The length of the payload, in bytes.
    length: usize,
    crc: u32,
}

impl FrameDecoder {
    /// Creates a decoder that accepts frames of the given `kinds` with at most `limit` payload bytes.
    pub fn new(kinds: RangeInclusive<u8>, limit: usize) -> Self {
        FrameDecoder { kinds, limit, buffer: BytesMut::new() }
    }

    /// Changes the accepted kinds and size limit, from the next frame on.
    pub fn accept(&mut self, kinds: RangeInclusive<u8>, limit: usize) {
        self.kinds = kinds;
        self.limit = limit;
    }

    /// Adds received bytes. Call [`next`](Self::next) until it gives `None` before adding more.
    pub fn extend(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Reserves capacity for `bytes` more bytes, so that adding them in pieces does not reallocate the buffer.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        self.buffer.reserve(bytes);
    }

    /// Returns the next whole frame, or `None` if more bytes are needed.
    ///
    /// # Errors
    /// Returns a [`FrameError`] as early as possible: a bad header is rejected without waiting for its payload.
    #[expect(
        clippy::should_implement_trait,
        reason = "a failed decoder has no next item, so it is no iterator"
    )]
    pub fn next(&mut self) -> Result<Option<Frame>, FrameError> {
        let Some(header) = self.check_header()? else { return Ok(None) };
        let frame_len = HEADER_LEN + header.length;
        if self.buffer.len() < frame_len {
            return Ok(None);
        }

        let frame = self.buffer.split_to(frame_len).freeze();
        let payload = frame.slice(HEADER_LEN..);

        let mut crc = crc32fast::Hasher::new();
        crc.update(&frame[..CRC_OFFSET]);
        crc.update(&payload);
        let found = crc.finalize();
        if found != header.crc {
            return Err(FrameError::Checksum { kind: header.kind, found, claimed: header.crc });
        }

        Ok(Some(Frame { kind: header.kind, payload }))
    }

    /// Returns the payload length of the partly received frame, or `None` until its header is complete.
    ///
    /// # Errors
    /// Returns a [`FrameError`] if the header is malformed.
    pub fn partial_frame_payload_len(&self) -> Result<Option<usize>, FrameError> {
        Ok(self.check_header()?.map(|header| header.length))
    }

    /// Checks that the stream is at a frame boundary, where it may end.
    ///
    /// # Errors
    /// Returns [`FrameError::Truncated`] if a part of a frame is buffered.
    pub fn finish(&self) -> Result<(), FrameError> {
        if self.buffer.is_empty() { Ok(()) } else { Err(FrameError::Truncated(self.buffer.len())) }
    }

    /// Parses and checks the header at the start of the buffer. Returns `None` until the header is complete.
    fn check_header(&self) -> Result<Option<CheckedFrameHeader>, FrameError> {
        let Some(header) = self.buffer.first_chunk::<HEADER_LEN>() else { return Ok(None) };

        // The bytes of the magic (m), the reserved field (r), the length (l) and the checksum (c).
        let [m0, m1, m2, m3, version, kind, r0, r1, l0, l1, l2, l3, c0, c1, c2, c3] = *header;

        if [m0, m1, m2, m3] != FRAME_MAGIC {
            return Err(FrameError::Magic([m0, m1, m2, m3]));
        }
        if version != FRAME_VERSION {
            return Err(FrameError::Version(version));
        }
        if !self.kinds.contains(&kind) {
            return Err(FrameError::Kind(kind));
        }
        if [r0, r1] != [0, 0] {
            return Err(FrameError::Reserved(u16::from_le_bytes([r0, r1])));
        }

        let length = u32::from_le_bytes([l0, l1, l2, l3]);
        if length as usize > self.limit {
            return Err(FrameError::Length { kind, length, limit: self.limit });
        }

        Ok(Some(CheckedFrameHeader {
            kind,
            length: length as usize,
            crc: u32::from_le_bytes([c0, c1, c2, c3]),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(kind: u8, payload: &[u8]) -> Vec<u8> {
        let mut bytes = header(kind, &[Bytes::copy_from_slice(payload)]).unwrap().to_vec();
        bytes.extend_from_slice(payload);
        bytes
    }

    fn decode(bytes: &[u8]) -> Result<Option<Frame>, FrameError> {
        let mut decoder = FrameDecoder::new(16..=20, 1024);
        decoder.extend(bytes);
        decoder.next()
    }

    #[test]
    fn a_wire_frame_matches_the_golden_bytes() {
        let golden = b"rmap\x01\x10\x00\x00\x05\x00\x00\x00\x34\x6d\xed\x33hello";
        assert_eq!(encode(16, b"hello"), golden, "a later version must still read this");
        let frame = decode(golden).unwrap().unwrap();
        assert_eq!((frame.kind, &frame.payload[..]), (16, &b"hello"[..]));
    }

    #[test]
    fn a_header_for_several_parts_equals_the_header_for_their_concatenation() {
        let parts = [Bytes::from_static(b"he"), Bytes::new(), Bytes::from_static(b"llo")];
        assert_eq!(header(16, &parts).unwrap(), encode(16, b"hello")[..HEADER_LEN]);
    }

    #[test]
    fn frames_decode_alike_however_the_stream_is_split() {
        let stream = [encode(16, b"one"), encode(17, b""), encode(20, &[7; 1024])].concat();
        for step in [1, 2, 3, 15, 16, 17, 40, stream.len()] {
            let mut decoder = FrameDecoder::new(16..=20, 1024);
            let mut seen = Vec::new();
            for chunk in stream.chunks(step) {
                decoder.extend(chunk);
                while let Some(frame) = decoder.next().unwrap() {
                    seen.push((frame.kind, frame.payload.len()));
                }
            }
            assert_eq!(seen, [(16, 3), (17, 0), (20, 1024)], "in steps of {step}");
            assert_eq!(decoder.finish(), Ok(()));
        }
    }

    #[test]
    fn every_flipped_bit_in_a_wire_frame_is_detected() {
        let sound = encode(16, b"some payload");
        for bit in 0..sound.len() * 8 {
            let mut damaged = sound.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            // With a longer length the decoder waits for more bytes. The end of the stream then reveals the damage.
            assert!(!matches!(decode(&damaged), Ok(Some(_))), "bit {bit} was not detected");
        }
    }

    #[test]
    fn a_truncated_frame_is_found_at_the_end_of_the_stream() {
        let sound = encode(16, b"some payload");
        for cut in 1..sound.len() {
            let mut decoder = FrameDecoder::new(16..=20, 1024);
            decoder.extend(&sound[..cut]);
            assert_eq!(decoder.next(), Ok(None));
            assert_eq!(decoder.finish(), Err(FrameError::Truncated(cut)));
        }
    }

    #[test]
    fn an_oversized_frame_length_is_refused_without_an_allocation() {
        for length in [1025, u32::MAX] {
            let mut bytes = encode(16, b"");
            bytes[8..12].copy_from_slice(&length.to_le_bytes());
            assert_eq!(decode(&bytes), Err(FrameError::Length { kind: 16, length, limit: 1024 }));
        }
        let mut decoder = FrameDecoder::new(16..=20, usize::MAX);
        let mut bytes = encode(16, b"");
        bytes[8..12].copy_from_slice(&u32::MAX.to_le_bytes());
        decoder.extend(&bytes);
        assert_eq!(decoder.next(), Ok(None));
        assert!(decoder.buffer.capacity() < 1024, "only received bytes are allocated");
    }

    #[test]
    fn each_corrupt_frame_header_field_gives_its_own_error() {
        let damage = |at: usize, value: u8| {
            let mut bytes = encode(16, b"x");
            bytes[at] = value;
            decode(&bytes).unwrap_err()
        };
        assert_eq!(damage(0, b'R'), FrameError::Magic(*b"Rmap"));
        assert_eq!(damage(4, 2), FrameError::Version(2));
        assert_eq!(damage(5, 21), FrameError::Kind(21));
        assert_eq!(damage(5, HELLO), FrameError::Kind(HELLO));
        assert_eq!(damage(7, 1), FrameError::Reserved(256));
        assert!(matches!(damage(16, b'y'), FrameError::Checksum { kind: 16, .. }));
    }
}
