//! Encodes and decodes messages and stored values, with limits on their size. No other module uses bincode directly.
//!
//! The format is bincode 2's standard configuration: little-endian, varint integers, enums by variant number, structs in field
//! order. A variant may therefore only be added at the end, which the golden tests of each format enforce. A struct that must be
//! able to gain fields uses the module `fields`.
//!
//! Input from a disk or a peer is untrusted. Its total length is checked first, and no length inside it is trusted
//! until that many bytes are present. Trailing bytes are refused. So is any encoding that is not *canonical*, that is,
//! not exactly what the encoder would have written, because equal values must have equal hashes.
//!
//! To keep a false length from causing a large allocation, fields use the helpers of this module:
//!
//! - Byte strings use `octets`, and text uses `text`. Both borrow from the input and then copy once, whereas `Vec<u8>`
//!   and `String` would allocate first.
//! - Lists use `deserialize_at_most`, because their elements may take more memory than input bytes.
//!
//! Public types use these helpers too, and a program may serialize those in any format. So a helper must also read what
//! cannot be borrowed, such as JSON's lists of numbers, escaped strings, or the input of a reader.

pub(crate) mod fields;

use std::fmt;
use std::marker::PhantomData;

use bincode::config;
use bincode::enc::write::{SizeWriter, Writer};
use bincode::error::EncodeError;
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use thiserror::Error;

/// The longest message in bytes, whatever limit the caller gives: 64 MiB.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The initial capacity of an encoding buffer, in bytes. Most messages fit, which avoids repeated reallocation.
const ENCODE_BUFFER_CAPACITY: usize = 128;

/// Why encoding or decoding failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CodecError {
    /// The message is longer than its limit. Nothing was read or written.
    #[error("message of {length} bytes is over the limit of {limit}")]
    TooLong {
        /// The length of the message in bytes.
        length: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// The bytes cannot be decoded: they are corrupt, or from a release with more variants.
    #[error("message of {length} bytes is malformed: {detail}")]
    Malformed {
        /// The length of the message in bytes.
        length: usize,
        /// The decoder's error.
        detail: String,
    },
    /// Bytes follow a complete value, which raftmap's encoder never produces.
    #[error("message has {extra} trailing bytes")]
    Trailing {
        /// The number of bytes after the value.
        extra: usize,
    },
    /// The format cannot represent the value. This indicates a bug in raftmap.
    #[error("value cannot be encoded: {detail}")]
    Unencodable {
        /// The encoder's error.
        detail: String,
    },
}

/// Encodes `value` in at most `limit` bytes.
pub(crate) fn encode<T: Serialize>(value: &T, limit: usize) -> Result<Vec<u8>, CodecError> {
    let mut out = Vec::with_capacity(ENCODE_BUFFER_CAPACITY);
    encode_into(value, &mut out, limit)?;
    Ok(out)
}

/// Appends the encoding of `value`, at most `limit` bytes, to `out`. On error `out` is unchanged.
pub(crate) fn encode_into<T: Serialize>(
    value: &T,
    out: &mut Vec<u8>,
    limit: usize,
) -> Result<(), CodecError> {
    let start = out.len();
    let written = bincode::serde::encode_into_std_write(value, out, config::standard());

    let limit = limit.min(MESSAGE_BYTES_MAX);
    let outcome = match written {
        Ok(length) if length > limit => Err(CodecError::TooLong { length, limit }),
        Ok(_) => Ok(()),
        Err(error) => Err(CodecError::Unencodable { detail: error.to_string() }),
    };

    if outcome.is_err() {
        out.truncate(start);
    }
    outcome
}

/// Returns the length of the encoding of `value` in bytes, without storing the encoding.
pub(crate) fn encoded_length<T: Serialize>(value: &T) -> usize {
    let mut size = SizeWriter::default();
    // The error can be ignored, because a value that cannot be encoded is refused before it is proposed to the log.
    let _encodable = bincode::serde::encode_into_writer(value, &mut size, config::standard());
    size.bytes_written
}

/// Returns the CRC-32 of the encoding of `value`, without storing the encoding.
pub(crate) fn checksum<T: Serialize>(value: &T) -> u32 {
    let mut checksum = ChecksumWriter(crc32fast::Hasher::new());
    let _encodable = bincode::serde::encode_into_writer(value, &mut checksum, config::standard());
    checksum.0.finalize()
}

/// A writer that feeds its bytes to a checksum.
struct ChecksumWriter(crc32fast::Hasher);

impl Writer for ChecksumWriter {
    fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        self.0.update(bytes);
        Ok(())
    }
}

/// Decodes one canonically encoded value from all of `bytes`, which may be at most `limit` long.
pub(crate) fn decode<'de, T>(bytes: &'de [u8], limit: usize) -> Result<T, CodecError>
where
    T: Serialize + Deserialize<'de>,
{
    let value = decode_without_canonical_check(bytes, limit)?;
    check_canonical(&value, bytes)?;
    Ok(value)
}

/// Decodes like [`decode`], but skips the check for a canonical encoding, which encodes the value again. Use it only
/// for bytes that are neither stored nor hashed.
pub(crate) fn decode_without_canonical_check<'de, T: Deserialize<'de>>(
    bytes: &'de [u8],
    limit: usize,
) -> Result<T, CodecError> {
    let length = bytes.len();
    let limit = limit.min(MESSAGE_BYTES_MAX);
    if length > limit {
        return Err(CodecError::TooLong { length, limit });
    }

    // bincode limits memory rather than bytes read, and a one-byte integer may take up to 16 bytes. Its limit is a
    // compile-time constant, so messages are sorted into three size classes. Each class allows 16 bytes of memory per
    // byte of its longest message.
    match length {
        0..=0xFFF => decode_with_memory_limit::<T, 0x1_0000>(bytes),
        0x1000..=0xF_FFFF => decode_with_memory_limit::<T, 0x100_0000>(bytes),
        _ => decode_with_memory_limit::<T, { 16 * MESSAGE_BYTES_MAX }>(bytes),
    }
}

/// Refuses non-canonical encodings, such as a small number in a long varint, or a set out of order or with duplicates.
fn check_canonical<T: Serialize>(value: &T, bytes: &[u8]) -> Result<(), CodecError> {
    let same = bincode::serde::encode_into_writer(value, ComparingWriter(bytes), config::standard());
    same.map_err(|_| CodecError::Malformed {
        length: bytes.len(),
        detail: "not the canonical encoding".into(),
    })
}

/// A writer that compares instead of storing. It holds the bytes that are still expected, and fails at the first
/// difference.
struct ComparingWriter<'a>(&'a [u8]);

impl Writer for ComparingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        self.0 = self.0.strip_prefix(bytes).ok_or(EncodeError::Other("another spelling"))?;
        Ok(())
    }
}

/// Decodes one value from all of `bytes`, and fails if that would take more than `MEMORY` bytes of memory.
fn decode_with_memory_limit<'de, T: Deserialize<'de>, const MEMORY: usize>(
    bytes: &'de [u8],
) -> Result<T, CodecError> {
    let decoded = bincode::serde::borrow_decode_from_slice(bytes, config::standard().with_limit::<MEMORY>());
    let (value, read) =
        decoded.map_err(|error| CodecError::Malformed { length: bytes.len(), detail: error.to_string() })?;

    match bytes.len().saturating_sub(read) {
        0 => Ok(value),
        extra => Err(CodecError::Trailing { extra }),
    }
}

/// Encodes a field of [`bytes::Bytes`]. Use it as `#[serde(with = "crate::codec::octets")]`.
pub(crate) mod octets {
    use std::fmt;

    use bytes::Bytes;
    use serde::de::{Error, SeqAccess, Visitor};
    use serde::{Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(bytes: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(bytes)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
        deserializer.deserialize_bytes(OctetsVisitor)
    }

    struct OctetsVisitor;

    impl<'de> Visitor<'de> for OctetsVisitor {
        type Value = Bytes;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a byte string")
        }

        fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Bytes, E> {
            Ok(Bytes::copy_from_slice(bytes))
        }

        fn visit_str<E: Error>(self, text: &str) -> Result<Bytes, E> {
            self.visit_bytes(text.as_bytes())
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Bytes, A::Error> {
            let mut bytes = Vec::<u8>::new();
            while let Some(byte) = sequence.next_element()? {
                bytes.push(byte);
            }
            Ok(bytes.into())
        }
    }
}

/// Encodes a field of `Option<Bytes>`. Use it as `#[serde(with = "crate::codec::optional_octets")]`.
pub(crate) mod optional_octets {
    use bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(crate) fn serialize<S: Serializer>(bytes: &Option<Bytes>, serializer: S) -> Result<S::Ok, S::Error> {
        bytes.as_deref().serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Bytes>, D::Error> {
        #[derive(Deserialize)]
        #[serde(transparent)]
        struct Octets(#[serde(with = "super::octets")] Bytes);

        Ok(Option::<Octets>::deserialize(deserializer)?.map(|octets| octets.0))
    }
}

/// Encodes a field of `String`. Use it as `#[serde(with = "crate::codec::text")]`.
pub(crate) mod text {
    use std::fmt;

    use serde::de::{Error, Visitor};
    use serde::{Deserialize, Deserializer, Serializer};

    /// A string that is decoded by this module, for use inside an `Option` or a map.
    #[derive(Deserialize)]
    #[serde(transparent)]
    pub(crate) struct Text(#[serde(deserialize_with = "deserialize")] pub(crate) String);

    pub(crate) fn serialize<S: Serializer>(text: &str, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(text)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
        deserializer.deserialize_str(TextVisitor)
    }

    struct TextVisitor;

    impl Visitor<'_> for TextVisitor {
        type Value = String;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a string")
        }

        fn visit_str<E: Error>(self, text: &str) -> Result<String, E> {
            Ok(text.to_owned())
        }
    }
}

/// Encodes a field of `BTreeMap<String, u64>`, such as a node's metrics. Use it as
/// `#[serde(with = "crate::codec::named_numbers")]`.
pub(crate) mod named_numbers {
    use std::collections::BTreeMap;
    use std::fmt;

    use serde::de::{Error, MapAccess, Visitor};
    use serde::{Deserializer, Serialize, Serializer};

    use super::text::Text;

    /// The most names that are decoded. Real messages have a few dozen.
    const NAMES_MAX: usize = 4096;

    pub(crate) fn serialize<S: Serializer>(
        numbers: &BTreeMap<String, u64>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        numbers.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<BTreeMap<String, u64>, D::Error> {
        deserializer.deserialize_map(NumbersVisitor)
    }

    struct NumbersVisitor;

    impl<'de> Visitor<'de> for NumbersVisitor {
        type Value = BTreeMap<String, u64>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "a map of at most {NAMES_MAX} numbers")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
            let mut numbers = Vec::new();
            while let Some((Text(name), number)) = entries.next_entry()? {
                if numbers.len() == NAMES_MAX {
                    return Err(A::Error::invalid_length(NAMES_MAX + 1, &self));
                }
                numbers.push((name, number));
            }
            Ok(numbers.into_iter().collect())
        }
    }
}

/// Decodes a field of `Vec<T>`, and refuses a list of more than `MAX` elements. Memory is allocated only as elements
/// are decoded. Use it as `#[serde(deserialize_with = "crate::codec::deserialize_at_most::<MAX, _, _>")]`.
pub(crate) fn deserialize_at_most<'de, const MAX: usize, T, D>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    T: Deserialize<'de>,
    D: Deserializer<'de>,
{
    deserializer.deserialize_seq(BoundedVecVisitor::<T, MAX>(PhantomData))
}

/// The serde visitor behind [`deserialize_at_most`].
struct BoundedVecVisitor<T, const MAX: usize>(PhantomData<T>);

impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for BoundedVecVisitor<T, MAX> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a list of at most {MAX} elements")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Vec<T>, A::Error> {
        let mut elements = Vec::new();
        while let Some(element) = sequence.next_element()? {
            if elements.len() == MAX {
                return Err(A::Error::invalid_length(MAX + 1, &self));
            }
            elements.push(element);
        }
        Ok(elements)
    }
}

/// A cursor that reads bincode's encoding by hand, without serde and without copies, for the hot path of applying a
/// write. It holds the bytes that have not been read yet.
///
/// Every method returns `None` if the input ends early or is not canonical.
pub(crate) struct ZeroCopyDecoder<'a>(pub(crate) &'a [u8]);

impl<'a> ZeroCopyDecoder<'a> {
    /// Reads the next `N` bytes.
    pub(crate) fn read_byte_array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (array, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*array)
    }

    /// Reads a varint, which must be in its canonical (shortest) encoding.
    ///
    /// A first byte up to 250 is the number itself. The bytes 251, 252 and 253 announce a little-endian number of 2, 4
    /// and 8 bytes.
    #[inline]
    pub(crate) fn read_varint(&mut self) -> Option<u64> {
        let [first] = self.read_byte_array()?;

        // `least` is the smallest number that needs an encoding of this length.
        let (number, least) = match first {
            ..=250 => return Some(first.into()),
            251 => (u16::from_le_bytes(self.read_byte_array()?).into(), 251),
            252 => (u32::from_le_bytes(self.read_byte_array()?).into(), 1 << 16),
            253 => (u64::from_le_bytes(self.read_byte_array()?), 1 << 32),
            254.. => return None,
        };
        (number >= least).then_some(number)
    }

    /// Reads a signed number, which is encoded in zigzag order: 0, -1, 1, -2 and so on.
    pub(crate) fn read_zigzag_varint(&mut self) -> Option<i64> {
        self.read_varint().map(|number| (number >> 1).cast_signed() ^ -(number & 1).cast_signed())
    }

    /// Reads an `Option`, using `read` for its content. The outer `None` means that the input is invalid, and
    /// `Some(None)` that the value is absent.
    pub(crate) fn read_option<T>(&mut self, read: impl FnOnce(&mut Self) -> Option<T>) -> Option<Option<T>> {
        match self.read_byte_array()? {
            [0] => Some(None),
            [1] => read(self).map(Some),
            _ => None,
        }
    }

    /// Reads a value of a type without lists or text, in its canonical encoding.
    pub(crate) fn read_small<T: Serialize + Deserialize<'a>>(&mut self) -> Option<T> {
        let (value, length) = bincode::serde::borrow_decode_from_slice(self.0, config::standard()).ok()?;
        self.0 = self.0.get(length..)?;
        (encoded_length(&value) == length).then_some(value)
    }

    /// Reads a byte string: its length as a varint, and then its bytes.
    #[inline]
    pub(crate) fn read_length_prefixed(&mut self) -> Option<&'a [u8]> {
        let length = usize::try_from(self.read_varint()?).ok()?;
        let (octets, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(octets)
    }
}

/// Appends a varint, as [`ZeroCopyDecoder::read_varint`] reads it.
#[inline]
pub(crate) fn put_varint(out: &mut Vec<u8>, number: u64) {
    let [a, b, c, d, e, f, g, h] = number.to_le_bytes();
    match number {
        ..=250 => out.push(a),
        251..=0xFFFF => out.extend_from_slice(&[251, a, b]),
        0x1_0000..=0xFFFF_FFFF => out.extend_from_slice(&[252, a, b, c, d]),
        _ => out.extend_from_slice(&[253, a, b, c, d, e, f, g, h]),
    }
}

/// Appends a byte string, as [`ZeroCopyDecoder::read_length_prefixed`] reads it.
#[inline]
pub(crate) fn put_length_prefixed(out: &mut Vec<u8>, octets: &[u8]) {
    put_varint(out, octets.len() as u64);
    out.extend_from_slice(octets);
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct SampleMessage {
        number: u64,
        #[serde(with = "octets")]
        body: Bytes,
        #[serde(with = "optional_octets")]
        postscript: Option<Bytes>,
    }

    fn sample_message(body: &'static [u8]) -> SampleMessage {
        SampleMessage {
            number: 300,
            body: Bytes::from_static(body),
            postscript: Some(Bytes::from_static(b"ps")),
        }
    }

    #[test]
    fn the_codec_matches_the_golden_bytes() {
        let bytes = encode(&sample_message(b"hi"), 100).unwrap();
        assert_eq!(bytes, [251, 44, 1, 2, b'h', b'i', 1, 2, b'p', b's']);
        assert_eq!(decode::<SampleMessage>(&bytes, 100), Ok(sample_message(b"hi")));
    }

    #[test]
    fn an_oversized_message_is_refused_by_encode_and_decode_and_leaves_the_buffer_unchanged() {
        let mut out = vec![7];
        assert_eq!(
            encode_into(&sample_message(b"hi"), &mut out, 9),
            Err(CodecError::TooLong { length: 10, limit: 9 })
        );
        assert_eq!(out, [7]);
        encode_into(&sample_message(b"hi"), &mut out, 10).unwrap();
        assert_eq!(decode::<SampleMessage>(&out[1..], 9), Err(CodecError::TooLong { length: 10, limit: 9 }));
    }

    #[test]
    fn a_truncated_message_or_trailing_bytes_are_refused() {
        let mut bytes = encode(&sample_message(b"hi"), 100).unwrap();
        for cut in 0..bytes.len() {
            assert!(
                matches!(decode::<SampleMessage>(&bytes[..cut], 100), Err(CodecError::Malformed { .. })),
                "{cut}"
            );
        }
        bytes.push(0);
        assert_eq!(decode::<SampleMessage>(&bytes, 100), Err(CodecError::Trailing { extra: 1 }));
    }

    #[test]
    fn a_byte_string_longer_than_its_message_is_refused() {
        // The body claims 2^62 bytes.
        let claim = [1, 253, 0, 0, 0, 0, 0, 0, 0, 64, b'x'];
        assert!(matches!(
            decode::<SampleMessage>(&claim, 100),
            Err(CodecError::Malformed { length: 11, .. })
        ));
    }

    #[test]
    fn a_string_longer_than_its_message_is_refused_without_an_allocation() {
        // A plain `String` allocates before it is read, unlike `text` and `octets`. This one claims 2^62 bytes.
        let claim = [253, 0, 0, 0, 0, 0, 0, 0, 64, b'x'];
        assert!(matches!(decode::<String>(&claim, 100), Err(CodecError::Malformed { length: 10, .. })));
    }

    #[test]
    fn messages_of_every_size_class_round_trip() {
        for length in [0, 0xF00, 0x1000, 0xF_FF00, 0x10_0000, 0x120_0000] {
            let sent =
                SampleMessage { number: u64::MAX, body: Bytes::from(vec![9; length]), postscript: None };
            let bytes = encode(&sent, MESSAGE_BYTES_MAX).unwrap();
            assert!(decode::<SampleMessage>(&bytes, MESSAGE_BYTES_MAX) == Ok(sent), "{length}");
        }
        // Small integers are where memory exceeds bytes most.
        for length in [0xF00, 0xF_F000] {
            let dense = vec![0_u128; length];
            let bytes = encode(&dense, MESSAGE_BYTES_MAX).unwrap();
            assert!(decode::<Vec<u128>>(&bytes, MESSAGE_BYTES_MAX) == Ok(dense), "{length}");
        }
    }

    #[test]
    fn non_canonical_encodings_are_refused() {
        let bytes = encode(&sample_message(b"hi"), 100).unwrap();
        // 300 in a varint of four bytes instead of two; and of eight.
        for long in [&[252, 44, 1, 0, 0][..], &[253, 44, 1, 0, 0, 0, 0, 0, 0]] {
            let other = [long, &bytes[3..]].concat();
            let refused = decode::<SampleMessage>(&other, 100).unwrap_err();
            assert!(refused.to_string().contains("canonical encoding"), "{refused}");
        }
        type Set = std::collections::BTreeSet<u8>;
        assert_eq!(decode::<Set>(&[2, 7, 9], 100), Ok([7, 9].into()));
        for other in [[2, 9, 7], [2, 7, 7]] {
            assert!(decode::<Set>(&other, 100).is_err(), "{other:?}");
        }
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Pages {
        #[serde(with = "text")]
        title: String,
        #[serde(deserialize_with = "deserialize_at_most::<3, _, _>")]
        numbers: Vec<u16>,
    }

    #[test]
    fn a_list_longer_than_its_bound_is_refused() {
        for (length, fits) in [(0, true), (3, true), (4, false)] {
            let bytes = encode(&Pages { title: "x".into(), numbers: vec![7; length] }, 100).unwrap();
            assert_eq!(decode::<Pages>(&bytes, 100).is_ok(), fits, "{length}");
        }
    }
}
