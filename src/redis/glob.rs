//! Redis's glob patterns, which select keys in `KEYS` and `SCAN`, channels in `PSUBSCRIBE`, and settings in
//! `CONFIG GET`.
//!
//! Patterns match bytes, not characters:
//!
//! | element | matches |
//! |---|---|
//! | `*` | any bytes, or none |
//! | `?` | any one byte |
//! | `[a-c]`, `[^a]` | one byte that is in the class, or is not |
//! | `\x` | the byte `x`, even if it is special |

use bytes::Bytes;

use super::reply::{ErrorReply, err_reply};

/// The longest pattern. This bounds the time of a match, which is up to the pattern's length times the text's length.
const GLOB_PATTERN_BYTES_MAX: usize = 1_024;

/// A glob pattern of a permitted length. Any bytes are a valid pattern.
#[derive(Debug)]
pub(super) struct Glob(Bytes);

impl Glob {
    pub(super) fn new(pattern: &Bytes) -> Result<Self, ErrorReply> {
        match pattern.len() {
            ..=GLOB_PATTERN_BYTES_MAX => Ok(Self(pattern.clone())),
            _ => Err(err_reply(format!("a pattern has {GLOB_PATTERN_BYTES_MAX} bytes at most"))),
        }
    }

    /// Returns the bytes before the pattern's first special character. Every match begins with these bytes.
    pub(super) fn literal_prefix(&self) -> &[u8] {
        self.0.split(|byte| b"*?[\\".contains(byte)).next().unwrap_or_default()
    }

    /// Returns whether the pattern matches all of `text`.
    pub(super) fn matches(&self, text: &[u8]) -> bool {
        glob_matches(&self.0, text)
    }
}

/// Returns whether `pattern` matches all of `text`.
pub fn glob_matches(mut pattern: &[u8], mut text: &[u8]) -> bool {
    // The latest star: the pattern after it, and the text after what it has consumed so far. Only this star is ever
    // retried, because it can consume whatever an earlier star could.
    let mut star = None;

    loop {
        if let [b'*', rest @ ..] = pattern {
            pattern = rest;
            star = Some((rest, text));
            continue;
        }

        let [byte, later_text @ ..] = text else { return pattern.is_empty() };
        match (match_glob_byte(pattern, *byte), star) {
            (Some(rest), _) => {
                pattern = rest;
                text = later_text;
            }
            // After a mismatch, let the star consume one more byte, and try again from there.
            (None, Some((rest, [_, retry_text @ ..]))) => {
                pattern = rest;
                text = retry_text;
                star = Some((rest, retry_text));
            }
            (None, _) => return false,
        }
    }
}

/// If the pattern's first element matches `byte`, returns the rest of the pattern.
fn match_glob_byte(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (fits, rest) = match pattern {
        [] => return None,
        [b'?', rest @ ..] => (true, rest),
        [b'[', b'^', rest @ ..] => {
            let (is_listed, rest) = match_glob_class(rest, byte);
            (!is_listed, rest)
        }
        [b'[', rest @ ..] => match_glob_class(rest, byte),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => (*literal == byte, rest),
    };
    fits.then_some(rest)
}

/// Matches `byte` against a class. `pattern` starts after the opening `[` or `[^`. Returns whether the class lists the
/// byte, and the pattern after the closing `]`. An unclosed class ends with the pattern.
fn match_glob_class(mut pattern: &[u8], byte: u8) -> (bool, &[u8]) {
    let mut is_listed = false;
    loop {
        // Each member is a range, whose bounds may come in either order. A single byte is both bounds.
        let (from, to, rest) = match pattern {
            [b']', rest @ ..] | rest @ [] => return (is_listed, rest),
            [b'\\', literal, rest @ ..] => (literal, literal, rest),
            [from, b'-', to, rest @ ..] => (from, to, rest),
            [literal, rest @ ..] => (literal, literal, rest),
        };

        is_listed |= (from.min(to)..=from.max(to)).contains(&&byte);
        pattern = rest;
    }
}
