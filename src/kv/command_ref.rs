//! Commands that borrow their key and value: nothing is copied from a log entry until the map stores it.
//!
//! Most writes are commands, so this path avoids serde. It accepts exactly the commands that
//! [`Proposal::decode`](super::Proposal::decode) accepts, and encodes the same bytes; the tests compare the two.

use bytes::Bytes;

use super::command::{Command, Fingerprint};
use super::limits::{LimitError, Limits};
use crate::codec::{Reader, put_number, put_octets};

/// A [`Command`] that borrows its key and value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Change<'a> {
    pub(crate) verb: Verb,
    pub(crate) key: &'a [u8],
    /// Empty for a delete.
    pub(crate) value: &'a [u8],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verb {
    Put,
    Append,
    Delete,
    CompareAndPut { version: u64 },
}

impl<'a> From<&'a Command> for Change<'a> {
    fn from(command: &'a Command) -> Self {
        match command {
            Command::Put { key, value } => Self { verb: Verb::Put, key, value },
            Command::Append { key, value } => Self { verb: Verb::Append, key, value },
            Command::Delete { key } => Self { verb: Verb::Delete, key, value: &[] },
            Command::CompareAndPut { key, version, value } => {
                Self { verb: Verb::CompareAndPut { version: *version }, key, value }
            }
        }
    }
}

impl From<Change<'_>> for Command {
    /// Copies the key and the value into one allocation.
    fn from(Change { verb, key, value }: Change<'_>) -> Self {
        let mut value = Bytes::from([key, value].concat());
        let key = value.split_to(key.len());
        match verb {
            Verb::Put => Self::Put { key, value },
            Verb::Append => Self::Append { key, value },
            Verb::Delete => Self::Delete { key },
            Verb::CompareAndPut { version } => Self::CompareAndPut { key, version, value },
        }
    }
}

impl<'a> Change<'a> {
    /// Decodes a [`Command`], whose variants are matched by their bincode tags.
    #[inline]
    pub(super) fn read(rest: &mut Reader<'a>) -> Option<Self> {
        let tag = rest.number()?;
        let key = rest.octets()?;
        let verb = match tag {
            0 => Verb::Put,
            1 => Verb::Append,
            2 => Verb::Delete,
            3 => Verb::CompareAndPut { version: rest.number()? },
            _ => return None,
        };
        let value = if verb == Verb::Delete { &[] } else { rest.octets()? };
        Some(Self { verb, key, value })
    }

    /// Appends the encoding of the [`Command`].
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.push(match self.verb {
            Verb::Put => 0,
            Verb::Append => 1,
            Verb::Delete => 2,
            Verb::CompareAndPut { .. } => 3,
        });
        put_octets(out, self.key);
        if let Verb::CompareAndPut { version } = self.verb {
            put_number(out, version);
        }
        if self.verb != Verb::Delete {
            put_octets(out, self.value);
        }
    }

    /// See [`Command::fingerprint`].
    pub(super) fn fingerprint(&self) -> Fingerprint {
        let (kind, version) = match self.verb {
            Verb::Put => (0, 0),
            Verb::Append => (1, 0),
            Verb::Delete => (2, 0),
            Verb::CompareAndPut { version } => (3, version),
        };
        let sum = absorb(absorb(mix(kind ^ ODD[0], version ^ ODD[1]), self.key), self.value);
        Fingerprint((sum ^ sum >> 32) as u32)
    }

    /// See [`Command::check`].
    pub(crate) fn check(&self, limits: &Limits) -> Result<(), LimitError> {
        limits.check_key(self.key)?;
        limits.check_value(self.value.len() as u64)
    }
}

/// Odd numbers without a pattern: those of SplitMix64.
const ODD: [u64; 3] = [0x9E37_79B9_7F4A_7C15, 0xBF58_476D_1CE4_E5B9, 0x94D0_49BB_1331_11EB];

/// Both halves of the product, folded into one.
fn mix(one: u64, other: u64) -> u64 {
    let product = u128::from(one) * u128::from(other);
    product as u64 ^ (product >> 64) as u64
}

/// Adds `bytes` and their length to a checksum. As in XXH3, each block is masked by its position and multiplied by itself, so no
/// multiplication waits for another. Only accidents are guarded against: a session's clients have one owner.
fn absorb(mut sum: u64, bytes: &[u8]) -> u64 {
    let (blocks, rest) = bytes.as_chunks::<16>();
    let mut masks = (ODD[0], ODD[1]);
    let mut add = |block: u128| {
        sum = sum.wrapping_add(mix(block as u64 ^ masks.0, (block >> 64) as u64 ^ masks.1));
        masks = (masks.0.wrapping_add(ODD[1]), masks.1.wrapping_add(ODD[2]));
    };
    blocks.iter().for_each(|block| add(u128::from_le_bytes(*block)));
    add(rest.iter().fold(0, |block, byte| block << 8 | u128::from(*byte)));
    mix(sum ^ ODD[2], bytes.len() as u64 ^ ODD[0])
}
