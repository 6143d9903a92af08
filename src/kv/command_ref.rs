//! Commands that borrow their key and value, so that nothing is copied from a log entry until the map stores it.
//!
//! Most writes are single commands, so [`CommandRef`] encodes and decodes them by hand instead of through serde. It
//! must accept exactly the commands that [`Proposal::decode`](super::Proposal::decode) accepts, and produce the same
//! bytes. The tests compare the two implementations.
//!
//! The module also computes a command's *fingerprint*: a fast checksum by which a client's session tells a retry from a
//! different command with the same sequence number.

use bytes::Bytes;

use super::command::{Command, WriteFingerprint};
use super::limits::{LimitError, Limits};
use crate::codec::{ZeroCopyDecoder, put_length_prefixed, put_varint};

// The bincode tags of the variants of `Command`.
const PUT_TAG: u64 = 0;
const APPEND_TAG: u64 = 1;
const DELETE_TAG: u64 = 2;
const COMPARE_AND_PUT_TAG: u64 = 3;

/// A [`Command`] that borrows its key and value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CommandRef<'a> {
    /// The kind of change.
    pub(crate) verb: MapCommandKind,
    pub(crate) key: &'a [u8],
    /// The value to store or append. Empty for a delete.
    pub(crate) value: &'a [u8],
}

/// The variants of [`Command`], without their keys and values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MapCommandKind {
    Put,
    Append,
    Delete,
    CompareAndPut { version: u64 },
}

impl MapCommandKind {
    /// Returns the bincode tag of the corresponding variant of [`Command`].
    #[inline]
    fn tag(self) -> u64 {
        match self {
            Self::Put => PUT_TAG,
            Self::Append => APPEND_TAG,
            Self::Delete => DELETE_TAG,
            Self::CompareAndPut { .. } => COMPARE_AND_PUT_TAG,
        }
    }
}

impl<'a> From<&'a Command> for CommandRef<'a> {
    fn from(command: &'a Command) -> Self {
        match command {
            Command::Put { key, value } => Self { verb: MapCommandKind::Put, key, value },
            Command::Append { key, value } => Self { verb: MapCommandKind::Append, key, value },
            Command::Delete { key } => Self { verb: MapCommandKind::Delete, key, value: &[] },
            Command::CompareAndPut { key, version, value } => {
                Self { verb: MapCommandKind::CompareAndPut { version: *version }, key, value }
            }
        }
    }
}

impl From<CommandRef<'_>> for Command {
    /// Copies the key and the value into one allocation.
    fn from(CommandRef { verb, key, value }: CommandRef<'_>) -> Self {
        let mut value = Bytes::from([key, value].concat());
        let key = value.split_to(key.len());
        match verb {
            MapCommandKind::Put => Self::Put { key, value },
            MapCommandKind::Append => Self::Append { key, value },
            MapCommandKind::Delete => Self::Delete { key },
            MapCommandKind::CompareAndPut { version } => Self::CompareAndPut { key, version, value },
        }
    }
}

impl<'a> CommandRef<'a> {
    /// Decodes a [`Command`] from the front of `rest`, or returns `None` if the bytes are malformed.
    #[inline]
    pub(super) fn read(rest: &mut ZeroCopyDecoder<'a>) -> Option<Self> {
        let tag = rest.read_varint()?;
        let key = rest.read_length_prefixed()?;

        let verb = match tag {
            PUT_TAG => MapCommandKind::Put,
            APPEND_TAG => MapCommandKind::Append,
            DELETE_TAG => MapCommandKind::Delete,
            COMPARE_AND_PUT_TAG => MapCommandKind::CompareAndPut { version: rest.read_varint()? },
            _ => return None,
        };

        let value = if verb == MapCommandKind::Delete { &[] } else { rest.read_length_prefixed()? };
        Some(Self { verb, key, value })
    }

    /// Appends the command to `out`, in the bincode encoding of a [`Command`].
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        // A number as small as a tag is encoded in one byte.
        out.push(self.verb.tag() as u8);

        put_length_prefixed(out, self.key);
        if let MapCommandKind::CompareAndPut { version } = self.verb {
            put_varint(out, version);
        }
        if self.verb != MapCommandKind::Delete {
            put_length_prefixed(out, self.value);
        }
    }

    /// Returns a checksum of the command's kind, expected version, key and value.
    pub(super) fn fingerprint(&self) -> WriteFingerprint {
        let version = match self.verb {
            MapCommandKind::CompareAndPut { version } => version,
            MapCommandKind::Put | MapCommandKind::Append | MapCommandKind::Delete => 0,
        };

        let sum = folded_multiply(self.verb.tag() ^ HASH_CONSTANTS[0], version ^ HASH_CONSTANTS[1]);
        let sum = hash_bytes(sum, self.key);
        let sum = hash_bytes(sum, self.value);

        // Fold the 64 bits into 32.
        WriteFingerprint((sum ^ (sum >> 32)) as u32)
    }

    /// Checks the lengths of the key and the value against `limits`. See [`Command::check`].
    pub(crate) fn check(&self, limits: &Limits) -> Result<(), LimitError> {
        limits.check_key(self.key)?;
        limits.check_value(self.value.len() as u64)
    }
}

/// Odd numbers without a bit pattern, taken from SplitMix64.
const HASH_CONSTANTS: [u64; 3] = [0x9E37_79B9_7F4A_7C15, 0xBF58_476D_1CE4_E5B9, 0x94D0_49BB_1331_11EB];

/// Multiplies two numbers into 128 bits, and returns the XOR of the product's two halves.
fn folded_multiply(one: u64, other: u64) -> u64 {
    let product = u128::from(one) * u128::from(other);
    product as u64 ^ (product >> 64) as u64
}

/// Mixes `bytes` and their length into the checksum `sum`, and returns the new checksum.
///
/// As in XXH3, the two halves of each 16-byte block are masked according to the block's position and multiplied with
/// each other, so no multiplication waits for another. The hash only has to detect accidents, because all clients of a
/// session have the same owner.
fn hash_bytes(mut sum: u64, bytes: &[u8]) -> u64 {
    let (blocks, rest) = bytes.as_chunks::<16>();
    let mut masks = (HASH_CONSTANTS[0], HASH_CONSTANTS[1]);
    let mut add = |block: u128| {
        sum = sum.wrapping_add(folded_multiply(block as u64 ^ masks.0, (block >> 64) as u64 ^ masks.1));
        masks = (masks.0.wrapping_add(HASH_CONSTANTS[1]), masks.1.wrapping_add(HASH_CONSTANTS[2]));
    };

    // Mix in the whole blocks, and then the remaining bytes as one short block.
    for block in blocks.iter() {
        add(u128::from_le_bytes(*block));
    }
    add(rest.iter().fold(0, |block, byte| (block << 8) | u128::from(*byte)));

    folded_multiply(sum ^ HASH_CONSTANTS[2], bytes.len() as u64 ^ HASH_CONSTANTS[0])
}
