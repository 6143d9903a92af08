//! The key prefixes that a *restricted* client may read and write, as its certificate states them.
//!
//! The rights follow the client's name in the certificate's URI, with each prefix percent-encoded:
//! `client/billing?v=1&read=users/&write=bills/`. This module only writes and parses that text. The node enforces the
//! rights.
//!
//! A restricted certificate has the key usage [`RESTRICTED_KEY_USAGE_OID`] in place of `clientAuth`, so a listener that
//! does not know about rights refuses it.

use std::fmt;
use std::str::FromStr;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use raftmap_process::error::{apply, debug_with_message};

/// The extended key usage of a restricted client's certificate, derived from a UUID.
pub(crate) const RESTRICTED_KEY_USAGE_OID: &[u64] =
    &[1, 2, 840, 113556, 1, 8000, 2554, 23723, 40471, 4504, 18681, 47908, 2117151, 9567012];
/// [`RESTRICTED_KEY_USAGE_OID`] in DER, without tag and length.
pub(crate) const RESTRICTED_KEY_USAGE_DER: &[u8] = &[
    42, 134, 72, 134, 247, 20, 1, 190, 64, 147, 122, 129, 185, 43, 130, 188, 23, 163, 24, 129, 145, 121, 130,
    246, 36, 129, 129, 156, 31, 132, 199, 246, 36,
];

/// The text with which all rights begin.
const RIGHTS_FORMAT_VERSION: &str = "v=1";
/// The bytes of a prefix that are percent-encoded: all but letters, digits and the usual separators in keys.
const PERCENT_ENCODED_CHARS: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'/').remove(b':').remove(b'-').remove(b'.').remove(b'_');
/// The most prefixes in one certificate. The certificate travels in every handshake, and the prefixes are searched for
/// every key of a request.
const PREFIXES_MAX: usize = 32;
/// The length of the longest prefix, in bytes.
const PREFIX_BYTES_MAX: usize = 256;

/// What a restricted client may access. The default is nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rights {
    /// The prefixes of the keys that may only be read.
    read: Vec<Vec<u8>>,
    /// The prefixes of the keys that may be read and written.
    write: Vec<Vec<u8>>,
}

/// The prefixes do not fit into a certificate.
#[apply(debug_with_message)]
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "a certificate holds up to {PREFIXES_MAX} prefixes of up to {PREFIX_BYTES_MAX} bytes: use fewer or shorter ones"
)]
#[non_exhaustive]
pub struct RightsError;

impl Rights {
    /// Creates rights to read the keys that start with a prefix in either list, and to write the keys that start with a
    /// prefix in `write`. The empty prefix matches every key.
    ///
    /// A writable key is always readable, because the result of a write reveals what was stored.
    ///
    /// # Errors
    /// Fails if there are more than 32 prefixes, or if a prefix has more than 256 bytes.
    pub fn new(read: Vec<Vec<u8>>, write: Vec<Vec<u8>>) -> Result<Self, RightsError> {
        let rights = Self { read, write };
        let fits = rights.readable().count() <= PREFIXES_MAX
            && rights.readable().all(|prefix| prefix.len() <= PREFIX_BYTES_MAX);
        if fits { Ok(rights) } else { Err(RightsError) }
    }

    /// Returns the prefixes of the keys that may be read, including the writable keys.
    pub fn readable(&self) -> impl Iterator<Item = &[u8]> {
        self.read.iter().map(Vec::as_slice).chain(self.writable())
    }

    /// Returns the prefixes of the keys that may be written.
    pub fn writable(&self) -> impl Iterator<Item = &[u8]> {
        self.write.iter().map(Vec::as_slice)
    }
}

impl fmt::Display for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(RIGHTS_FORMAT_VERSION)?;
        for prefix in &self.read {
            write!(f, "&read={}", percent_encode(prefix, PERCENT_ENCODED_CHARS))?;
        }
        for prefix in &self.write {
            write!(f, "&write={}", percent_encode(prefix, PERCENT_ENCODED_CHARS))?;
        }
        Ok(())
    }
}

/// Accepts only what [`Display`](fmt::Display) writes, so a right of a later version is never ignored.
impl FromStr for Rights {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parsed = Self::new(decode_prefixes(text, "read="), decode_prefixes(text, "write="));

        // Writing the rights again must give the same text, which rejects unknown parts and other spellings.
        match parsed {
            Ok(rights) if rights.to_string() == text => Ok(rights),
            _ => Err(format!(
                "rights {text:?} are not {RIGHTS_FORMAT_VERSION}, then &read=PREFIX, then &write=PREFIX"
            )),
        }
    }
}

/// Returns the decoded values of the parts of `text` that begin with `label`. Stops one past the limit, which is
/// enough to show that there are too many.
fn decode_prefixes(text: &str, label: &str) -> Vec<Vec<u8>> {
    let values = text.split('&').filter_map(|part| part.strip_prefix(label));
    values.take(PREFIXES_MAX + 1).map(|value| percent_decode_str(value).collect()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rights_match_their_golden_text_and_other_spellings_are_refused() {
        let rights = Rights::new(vec![b"users/".into(), b"".into()], vec![b"a&write= \xff%".into()]).unwrap();
        let text = "v=1&read=users/&read=&write=a%26write%3D%20%FF%25";
        assert_eq!((rights.to_string(), text.parse()), (text.into(), Ok(rights)));
        for other in [
            "",
            "v=2&read=a",
            "read=a",
            "v=1&read=a&admin=1",
            "v=1&write=a&read=b",
            "v=1&read=%61",
            "v=1&read=a b",
        ] {
            assert!(other.parse::<Rights>().is_err(), "{other}");
        }
        assert_eq!(Rights::new(vec![vec![]; 33], vec![]), Err(RightsError));
        assert_eq!(Rights::new(vec![], vec![vec![0; 257]]), Err(RightsError));
    }
}
