//! Zero-copy decoding of a write from its log entry: nothing is copied until the map stores it.
//!
//! Most entries are writes, so this path avoids serde. It accepts exactly the writes that
//! [`Proposal::decode`](super::Proposal::decode) accepts; the tests compare the two.

use super::command::{Command, Fingerprint, LogTime, Owner, RequestId, SessionId};
use super::limits::{LimitError, Limits};
use crate::codec::Reader;

/// A [`Command`] that borrows its key and value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Change<'a> {
    pub(super) verb: Verb,
    pub(super) key: &'a [u8],
    /// Empty for a delete.
    pub(super) value: &'a [u8],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verb {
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

impl Change<'_> {
    /// See [`Command::fingerprint`].
    pub(super) fn fingerprint(&self) -> Fingerprint {
        let (kind, version) = match self.verb {
            Verb::Put => (0, 0),
            Verb::Append => (1, 0),
            Verb::Delete => (2, 0),
            Verb::CompareAndPut { version } => (3, version),
        };
        let mut head = [kind; 17];
        head[1..9].copy_from_slice(&version.to_le_bytes());
        head[9..].copy_from_slice(&(self.key.len() as u64).to_le_bytes());
        let mut checksum = crc32fast::Hasher::new();
        [&head, self.key, self.value].into_iter().for_each(|part| checksum.update(part));
        Fingerprint(checksum.finalize())
    }

    /// See [`Command::check`].
    pub(super) fn check(&self, limits: &Limits) -> Result<(), LimitError> {
        limits.check_key(self.key)?;
        limits.check_value(self.value.len() as u64)
    }
}

/// Decodes the write in an encoded [`Proposal`](super::Proposal), with its log time and owner. `None` for another kind of request
/// and for malformed bytes; `Proposal::decode` distinguishes those.
pub(super) fn read<'a>(bytes: &'a [u8], limits: &Limits) -> Option<(LogTime, Owner, RequestId, Change<'a>)> {
    if bytes.len() > limits.proposal_bytes() {
        return None;
    }
    let mut rest = Reader(bytes);
    let at = LogTime(rest.number()?);
    // `Request` and `Command` variants are matched by their bincode tags.
    if rest.number()? != 2 {
        return None;
    }
    let owner = Owner(rest.array()?);
    let session = SessionId(rest.number()?);
    let id = RequestId { session, sequence: rest.number()?, acked_below: rest.number()? };
    let kind = rest.number()?;
    let key = rest.octets()?;
    let verb = match kind {
        0 => Verb::Put,
        1 => Verb::Append,
        2 => Verb::Delete,
        3 => Verb::CompareAndPut { version: rest.number()? },
        _ => return None,
    };
    let value = if verb == Verb::Delete { &[] } else { rest.octets()? };
    let change = Change { verb, key, value };
    rest.0.is_empty().then_some((at, owner, id, change))
}
